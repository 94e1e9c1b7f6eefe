//! Keeps a reset or restore from going to a data directory that the service does not use.
//!
//! An operator can also configure the service in its unit, with `Environment=` or with flags in `ExecStart=`. Commands
//! never apply those settings. They only look for lines that select other data.

use std::path::{Path, PathBuf};

use quorate_base::{environment, host};

use crate::files::main_file;
use crate::load::ConfigErrors;
use crate::model::Config;
use crate::options::{CONFIG_VARIABLE, DATA_DIR, WORKING_DIR};
use crate::problem::{ConfigProblem, OptionOrigin, ProblemKind};
use crate::raw_options::{RawOptions, print_config_command};

/// The files that `systemd/quorate-server.service` loads. A later file overrides an earlier file.
pub(super) const ENVIRONMENT_FILES: [&str; 3] =
    ["/etc/default/quorate-server", "/etc/sysconfig/quorate-server", "/etc/quorate/server.env"];
/// The operator's own copy of the unit. Its drop-in files are in a directory beside it.
const UNIT: &str = "/etc/systemd/system/quorate-server.service";

/// What the unit sets in place of the configuration.
#[derive(Debug, Default, PartialEq, Eq)]
struct UnitSettings {
    /// From `ExecStart=`, which overrides the environment files.
    flags: UnitPaths,
    /// From `Environment=`, which the environment files override.
    variables: UnitPaths,
    other_environment_file: Option<OptionOrigin>,
}

/// The paths in one kind of setting, each with the line that sets it.
#[derive(Debug, Default, PartialEq, Eq)]
struct UnitPaths {
    data_dir: Option<(String, OptionOrigin)>,
    config: Option<(String, OptionOrigin)>,
}

/// Checks whether the unit selects the configuration file at `path`.
pub(super) fn selects_config(path: &Path) -> bool {
    let unit = UnitSettings::read();
    unit.flags.config.or(unit.variables.config).is_some_and(|(in_unit, _)| is_at(&in_unit, path))
}

/// Returns the warnings that a reset or restore must print before it changes anything, because it may lack some of the
/// service's settings.
///
/// # Errors
/// Fails if the unit names another data directory, unless the command was given its directory explicitly.
pub fn check_recovery(given: &RawOptions, config: &Config) -> Result<Vec<ConfigProblem>, ConfigErrors> {
    if !given.is_for_service {
        return Ok(Vec::new());
    }
    let of_files = given.notes.iter().filter(|note| note.kind == ProblemKind::ServiceEnvironment);
    let mut warnings: Vec<ConfigProblem> = of_files.cloned().collect();
    let dir_origin = given.options.get(DATA_DIR.name).map(|(_, origin)| origin);
    if dir_origin.is_some_and(|origin| !origin.is_file()) {
        return Ok(warnings);
    }

    let UnitSettings { flags, mut variables, other_environment_file } = UnitSettings::read();
    if dir_origin.is_some() {
        variables.data_dir = None;
    }
    if environment::file_variable(CONFIG_VARIABLE).is_some() {
        variables.config = None;
    }

    let data_dir = flags.data_dir.or(variables.data_dir);
    if let Some((dir, origin)) = data_dir.filter(|(dir, _)| !is_at(dir, &config.data_dir)) {
        let message = format!(
            "the service uses the data directory {dir}, but this command would use {}. Move the service's settings to \
             the configuration file, or pass them as flags, including --data-dir",
            config.data_dir.display()
        );
        let problem = ConfigProblem::new(origin, message);
        // systemd expands variables and specifiers, so such a value may still be this directory.
        if !dir.contains(['$', '%']) {
            return Err(ConfigErrors { problems: vec![problem], check: print_config_command(given) });
        }
        warnings.push(problem);
    }

    let unit_config = flags.config.or(variables.config);
    let other_config = unit_config.filter(|(path, _)| !is_at(path, &main_file(given))).map(|(_, origin)| origin);
    let message = "this command does not read the settings that this line gives the service; pass them as flags";
    let unread = other_config.into_iter().chain(other_environment_file);
    warnings.extend(unread.map(|origin| ConfigProblem::new(origin, message)));
    Ok(warnings)
}

fn is_at(in_unit: &str, path: &Path) -> bool {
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
    fn read() -> Self {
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
            Some((pair[1].to_owned(), origin.clone()))
        };

        let (paths, data_dir, config) = match key {
            "Environment" => (&mut self.variables, after(&[&DATA_DIR.variable()]), after(&[CONFIG_VARIABLE])),
            "ExecStart" => (&mut self.flags, after(&["--data-dir", "-d"]), after(&["--config"])),
            "EnvironmentFile" => {
                if !value.is_empty() && !ENVIRONMENT_FILES.contains(&value.trim_start_matches('-')) {
                    self.other_environment_file = Some(origin.clone());
                }
                return;
            }
            _ => return,
        };

        // An empty value resets the setting.
        if value.is_empty() {
            *paths = UnitPaths::default();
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
                unit.flags.data_dir.or(unit.variables.data_dir).map(|(dir, _)| dir).as_deref(),
                expected,
                "{text}"
            );
        }
    }
}
