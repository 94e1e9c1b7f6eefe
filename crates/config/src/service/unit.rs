//! Finds the settings that an operator has added to the service's unit, with `Environment=`, `EnvironmentFile=` or
//! flags in `ExecStart=`. Commands never apply them, so this only looks for the lines that select other data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_base::environment::FileVariable;
use quorate_base::host;

use super::unit_syntax::{expand_command, expand_specifiers, split_words};
use super::wrapper;
use crate::options::{CONFIG_VARIABLE, DATA_DIR, WORKING_DIR};
use crate::problem::OptionOrigin;

/// The files that `systemd/quorate-server.service` loads. A later file overrides an earlier file.
pub(super) const ENVIRONMENT_FILES: [&str; 3] =
    ["/etc/default/quorate-server", "/etc/sysconfig/quorate-server", "/etc/quorate/server.env"];
/// The operator's own copy of the unit. Its drop-in files are in a directory beside it.
const UNIT: &str = "/etc/systemd/system/quorate-server.service";

/// What the unit sets in place of the configuration.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UnitSettings {
    /// The words of `ExecStart=`, and its line. Its flags override all variables.
    command: Option<(Vec<String>, OptionOrigin)>,
    /// From `Environment=`, which the environment files override.
    variables: BTreeMap<String, NamedPath>,
    /// The environment files that the service loads after the usual files, or in their place.
    pub other_environment_files: Vec<NamedPath>,
    /// True if an empty `EnvironmentFile=` keeps the service from loading the usual files.
    drops_usual_files: bool,
}

/// The paths that flags or variables give the service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ServicePaths {
    pub data_dir: Option<NamedPath>,
    pub config: Option<NamedPath>,
    /// The program in `ExecStart=`, if that is not quorate itself. It may pass settings that cannot be seen.
    pub wrapper: Option<NamedPath>,
}

/// A path as it was written, and the line that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedPath {
    pub path: String,
    pub origin: OptionOrigin,
}

/// Checks whether the service would find `path` under the name `in_unit`.
pub(super) fn is_at(in_unit: &str, path: &Path) -> bool {
    is_same_file(&Path::new(WORKING_DIR).join(in_unit), path)
}

pub(super) fn is_same_file(one: &Path, other: &Path) -> bool {
    let resolved = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
    resolved(one) == resolved(other)
}

/// Returns the operator's unit files, in the order in which systemd applies them.
fn unit_files() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(format!("{UNIT}.d")).into_iter().flatten().flatten();
    let is_drop_in = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "conf");

    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_drop_in).collect();
    paths.sort();
    paths.insert(0, UNIT.into());
    paths
}

impl UnitSettings {
    pub(super) fn read() -> Self {
        let mut unit = Self::default();
        for path in unit_files() {
            unit.add_file(&path, &String::from_utf8_lossy(&host::read_small(&path).unwrap_or_default()));
        }
        unit
    }

    fn add_file(&mut self, path: &Path, text: &str) {
        let mut setting = String::new();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.starts_with(['#', ';']) {
                continue;
            }

            setting = format!("{setting} {}", line.trim_end_matches('\\'));
            if !line.ends_with('\\') {
                let origin = OptionOrigin::File { path: path.to_path_buf(), line: number };
                self.add_setting(&std::mem::take(&mut setting), &origin);
            }
        }
    }

    fn add_setting(&mut self, setting: &str, origin: &OptionOrigin) {
        let Some((key, value)) = setting.split_once('=') else { return };
        let value = expand_specifiers(value.trim());
        let named = |path: &str| NamedPath { path: path.to_owned(), origin: origin.clone() };

        // An empty value resets a setting.
        match key.trim() {
            "ExecStart" => self.command = Some((split_words(&value), origin.clone())),
            "Environment" if value.is_empty() => self.variables.clear(),
            "Environment" => {
                for (name, value) in split_words(&value).iter().filter_map(|word| word.split_once('=')) {
                    self.variables.insert(name.to_owned(), named(value));
                }
            }
            "StateDirectory" => {
                self.variables.insert("STATE_DIRECTORY".to_owned(), named(&format!("/var/lib/{value}")));
            }
            "EnvironmentFile" if value.is_empty() => {
                self.other_environment_files.clear();
                self.drops_usual_files = true;
            }
            "EnvironmentFile" => {
                let path = value.trim_start_matches('-');
                if self.drops_usual_files || !ENVIRONMENT_FILES.contains(&path) {
                    self.other_environment_files.push(named(path));
                }
            }
            _ => {}
        }
    }

    /// Returns the environment files that the service loads, in order.
    pub(super) fn environment_files(&self) -> Vec<&Path> {
        let usual = if self.drops_usual_files { &[][..] } else { &ENVIRONMENT_FILES };
        let added = self.other_environment_files.iter().map(|named| named.path.as_str());
        usual.iter().copied().chain(added).map(Path::new).collect()
    }

    /// Returns the paths that the service gets from its flags or, failing that, from its variables. `in_files` has the
    /// variables of its environment files.
    pub(super) fn paths(&self, in_files: &BTreeMap<String, FileVariable>) -> ServicePaths {
        let variable = |name: &str| match in_files.get(name) {
            Some(FileVariable { value, path, line }) => {
                Some(NamedPath { path: value.clone(), origin: OptionOrigin::File { path: path.clone(), line: *line } })
            }
            None => self.variables.get(name).cloned(),
        };
        let value = |name: &str| variable(name).map(|named| named.path);

        let mut words = self.command.as_ref().map_or_default(|(words, _)| expand_command(words, value));
        let named = |path: &str| Some(NamedPath { path: path.to_owned(), origin: self.command.as_ref()?.1.clone() });
        let is_quorate = |word: &String| Path::new(word).ends_with("quorate");

        let mut wrapper = None;
        let program = self.command.as_ref().and_then(|(words, _)| words.first());
        if let Some(program) = program.filter(|program| !is_quorate(program) || wrapper::is_script(program)) {
            wrapper = named(program);
            words = wrapper::inline_scripts(&words, &value);
        }

        // The words before quorate's own belong to a wrapper, such as `ionice -c2`.
        let start = words.iter().position(|word| word == "server");
        let arguments = &words[start.unwrap_or(0)..];
        let setting = |flags: &[&str], name: &str| {
            let assigned = || words.iter().rev().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            let found = flag_value(arguments, flags).or_else(assigned).and_then(named).or_else(|| variable(name));
            found.filter(|named| !named.path.is_empty())
        };

        ServicePaths {
            data_dir: setting(&["--data-dir", "-d"], &DATA_DIR.variable()),
            config: setting(&["--config", "-c"], CONFIG_VARIABLE),
            wrapper,
        }
    }
}

/// Returns the last value that `arguments` give to the flag with one of these names.
fn flag_value<'a>(arguments: &'a [String], names: &[&str]) -> Option<&'a str> {
    let value_at = |index: usize, name: &str| match arguments[index].strip_prefix(name)? {
        "" => arguments.get(index + 1).map(String::as_str),
        attached if name.starts_with("--") => attached.strip_prefix('='),
        attached => Some(attached.trim_start_matches('=')),
    };
    (0..arguments.len()).rev().find_map(|index| names.iter().find_map(|name| value_at(index, name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> UnitSettings {
        let mut unit = UnitSettings::default();
        unit.add_file(Path::new("override.conf"), text);
        unit
    }

    #[test]
    fn shipped_unit_selects_nothing() {
        let unit = read(include_str!("../../../../systemd/quorate-server.service"));
        assert_eq!(unit.paths(&BTreeMap::new()), ServicePaths::default());
        assert_eq!(unit.environment_files(), ENVIRONMENT_FILES.map(Path::new));
    }

    #[test]
    fn data_directory_is_found_in_variables_and_flags() {
        for (text, expected) in [
            ("Environment=QUORATE_DATA_DIR=/srv/x", Some("/srv/x")),
            ("Environment = A=1 \"QUORATE_DATA_DIR=/srv/x\"\r\n", Some("/srv/x")),
            ("ExecStart=\nExecStart=/usr/bin/quorate server \\\n  --data-dir /srv/x --debug", Some("/srv/x")),
            ("ExecStart=/usr/bin/quorate server -d=/srv/x", Some("/srv/x")),
            ("ExecStart=quorate server -d /old\nExecStart=\nExecStart=quorate server", None),
            ("Environment=QUORATE_DATA_DIR=/srv/x\nExecStart=\nExecStart=quorate server", Some("/srv/x")),
            ("ExecStart=quorate server -d /srv/x\nEnvironment=QUORATE_DATA_DIR=/srv/y", Some("/srv/x")),
            ("Environment=DIR=/srv/x\nExecStart=quorate server --data-dir=${DIR}", Some("/srv/x")),
            ("ExecStart=quorate server $OPTIONS\nEnvironment=\"OPTIONS=--debug -d/srv/x\"", Some("/srv/x")),
            ("Environment=IN_FILE=--debug\nExecStart=quorate server $IN_FILE", Some("/srv/file")),
            ("ExecStart=quorate server -d %S/quorate", Some("/var/lib/quorate")),
            ("StateDirectory=etcd\nExecStart=quorate server -d $STATE_DIRECTORY", Some("/var/lib/etcd")),
            ("ExecStart=/bin/sh -c 'exec quorate server $IN_FILE'", Some("/srv/file")),
            ("Environment=QUORATE_DATA_DIR=/srv/x\nEnvironment=", None),
            ("ExecStart=/usr/bin/env bash -l -c 'cd /; exec quorate server -d /srv/x'", Some("/srv/x")),
            ("ExecStart=/usr/bin/wrapper -d /tmp /usr/bin/quorate server", None),
            ("ExecStart=/usr/bin/env QUORATE_DATA_DIR=/srv/x quorate server", Some("/srv/x")),
            ("ExecStart=/opt/none/wrapper server --data-dir /srv/x", Some("/srv/x")),
            ("ExecStart=/opt/none/wrapper --data-dir /srv/x", Some("/srv/x")),
            ("# Environment=QUORATE_DATA_DIR=/srv/x", None),
            ("ExecStartPre=/usr/bin/install -d /srv/x", None),
            ("RequiresMountsFor=/srv/x", None),
        ] {
            let in_file = FileVariable { value: "--data-dir /srv/file".into(), path: "server.env".into(), line: 1 };
            let paths = read(text).paths(&[("IN_FILE".to_owned(), in_file)].into());
            assert_eq!(paths.data_dir.map(|dir| dir.path).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn data_directory_is_found_in_a_wrapper_script() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("quorate");
        let sourced = dir.path().join("settings");
        std::fs::write(&sourced, "export QUORATE_DATA_DIR=/srv/sourced\n").unwrap();

        for (body, expected) in [
            ("exec /usr/bin/quorate server --data-dir /srv/x \"$@\"", Some("/srv/x")),
            ("# Don't use -d /srv/old\r\nexec quorate server \\\r\n  -d /srv/x\r\n", Some("/srv/x")),
            ("DIR=/srv/x\nexec quorate server -d \"$DIR\"", Some("/srv/x")),
            ("exec quorate server -d /srv/$(hostname)", Some("/srv/$(hostname)")),
            ("export QUORATE_DATA_DIR=/srv/x\nexec quorate server", Some("/srv/x")),
            (&format!(". {}\nexec quorate server", sourced.display()), Some("/srv/sourced")),
            (&format!(". {}\nexec quorate server", script.display()), None),
            ("install -d /run/secrets\nexec quorate server", None),
            ("[ -d /var/lib/quorate ] || install -d /run/quorate\nquorate server\nrm -d /run/secrets", None),
        ] {
            std::fs::write(&script, format!("#!/bin/sh\n{body}\n")).unwrap();
            for line in ["SCRIPT", "SCRIPT server", "/sbin/runuser -u quorate -- SCRIPT /srv/quorate"] {
                let line = format!("ExecStart={line}").replace("SCRIPT", script.to_str().unwrap());
                let paths = read(&line).paths(&BTreeMap::new());
                assert_eq!(paths.data_dir.map(|dir| dir.path).as_deref(), expected, "{line}: {body}");
                assert!(paths.wrapper.is_some(), "{line}: {body}");
            }
        }
    }
}
