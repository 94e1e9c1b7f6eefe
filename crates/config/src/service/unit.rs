//! Finds the settings that an operator has added to the service's unit, with `Environment=`, `EnvironmentFile=` or
//! flags in `ExecStart=`. Commands never apply them, so this only looks for the lines that select other data.

use std::path::{Path, PathBuf};

use quorate_base::host;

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
    /// From `ExecStart=`, which overrides the environment files.
    pub flags: ServicePaths,
    /// From `Environment=`, which the environment files override.
    pub variables: ServicePaths,
    /// The environment files that the service loads after the usual files, or in their place.
    pub other_environment_files: Vec<NamedPath>,
    /// True if an empty `EnvironmentFile=` keeps the service from loading the usual files.
    pub drops_usual_files: bool,
}

/// The paths that one kind of setting gives the service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ServicePaths {
    pub data_dir: Option<NamedPath>,
    pub config: Option<NamedPath>,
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
        let Some((key, value)) = setting.split_once('=').map(|(key, value)| (key.trim(), value.trim())) else { return };
        let words: Vec<&str> = value.split([' ', '\t', '=', '"', '\'']).filter(|word| !word.is_empty()).collect();
        let after = |names: &[&str]| {
            let pair = words.windows(2).rfind(|pair| names.contains(&pair[0]))?;
            Some(NamedPath { path: pair[1].to_owned(), origin: origin.clone() })
        };

        let (paths, data_dir, config) = match key {
            "Environment" => (&mut self.variables, after(&[&DATA_DIR.variable()]), after(&[CONFIG_VARIABLE])),
            "ExecStart" => (&mut self.flags, after(&["--data-dir", "-d"]), after(&["--config"])),
            "EnvironmentFile" => {
                let path = value.trim_start_matches('-');
                if path.is_empty() {
                    self.other_environment_files.clear();
                    self.drops_usual_files = true;
                } else if self.drops_usual_files || !ENVIRONMENT_FILES.contains(&path) {
                    self.other_environment_files.push(NamedPath { path: path.to_owned(), origin: origin.clone() });
                }
                return;
            }
            _ => return,
        };

        // An empty value resets the setting.
        if value.is_empty() {
            *paths = ServicePaths::default();
        }
        paths.data_dir = data_dir.or(paths.data_dir.take());
        paths.config = config.or(paths.config.take());
    }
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
        assert_eq!(read(include_str!("../../../../systemd/quorate-server.service")), UnitSettings::default());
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
            ("# Environment=QUORATE_DATA_DIR=/srv/x", None),
            ("ExecStartPre=/usr/bin/install -d /srv/x", None),
            ("RequiresMountsFor=/srv/x", None),
        ] {
            let unit = read(text);
            assert_eq!(
                unit.flags.data_dir.or(unit.variables.data_dir).map(|dir| dir.path).as_deref(),
                expected,
                "{text}"
            );
        }
    }
}
