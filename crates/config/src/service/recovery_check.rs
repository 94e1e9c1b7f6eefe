//! Keeps a reset or restore from going to a data directory that the service does not use.

use std::path::Path;

use super::unit::{ENVIRONMENT_FILES, NamedPath, ServicePaths, UnitSettings, is_at};
use crate::files::{self, main_file};
use crate::load::ConfigErrors;
use crate::model::Config;
use crate::options::{DATA_DIR, DEFAULT_DATA_DIR, WORKING_DIR};
use crate::problem::{ConfigProblem, ProblemKind};
use crate::raw_options::{RawOptions, print_config_command};

/// Returns the warnings that a reset or restore must print before it changes anything, because it may lack some of the
/// service's settings.
///
/// # Errors
/// Fails if the command has the service's configuration, but the unit leads to another data directory. A directory that
/// the command was given explicitly is always accepted.
pub fn check_recovery(given: &RawOptions, config: &Config) -> Result<Vec<ConfigProblem>, ConfigErrors> {
    let of_files = given.notes.iter().filter(|note| note.kind == ProblemKind::ServiceEnvironment);
    let mut warnings: Vec<ConfigProblem> = of_files.cloned().collect();

    let is_explicit = given.options.get(DATA_DIR.name).is_some_and(|(_, origin)| !origin.is_file());
    let is_other_server = !given.is_for_service && config.data_dir != Path::new(DEFAULT_DATA_DIR);
    if is_explicit || is_other_server {
        return Ok(warnings);
    }

    let unit = UnitSettings::read();
    let service = paths_of_service(&unit);
    if let Some(dir) = service.data_dir.filter(|dir| !is_at(&dir.path, &config.data_dir)) {
        let message = format!(
            "the service uses the data directory {}, but this command would use {}. To act on the service's data, \
             pass its settings as flags, including --data-dir",
            dir.path,
            config.data_dir.display()
        );
        let problem = ConfigProblem::new(dir.origin, message);
        if given.is_for_service {
            return Err(ConfigErrors { problems: vec![problem], check: print_config_command(given) });
        }
        warnings.push(problem);
    }

    if given.is_for_service {
        let other_config = service.config.filter(|named| !is_at(&named.path, &main_file(given)));
        let message = "this command does not read the settings that this line gives the service; pass them as flags";
        let is_unusual = |named: &NamedPath| !ENVIRONMENT_FILES.contains(&named.path.as_str());
        let unread = other_config.into_iter().chain(unit.other_environment_files.into_iter().filter(is_unusual));
        warnings.extend(unread.map(|named| ConfigProblem::new(named.origin, message)));

        warnings.extend(service.wrapper.map(|wrapper| {
            let dir = config.data_dir.display();
            let message = format!(
                "this command uses the data directory {dir}, and does not run {}; if that program gives the service \
                 other settings, pass them as flags",
                wrapper.path
            );
            ConfigProblem::new(wrapper.origin, message)
        }));
    }
    Ok(warnings)
}

/// Returns the service's data directory if it is known, and its configuration file if that is not the default.
fn paths_of_service(unit: &UnitSettings) -> ServicePaths {
    let mut paths = super::paths_in_unit(unit);
    if paths.data_dir.is_none() {
        paths.data_dir = data_dir_in(paths.config.as_ref());
    }
    paths
}

/// Returns the data directory that a configuration file selects, or `None` if that file has any problem.
fn data_dir_in(config: Option<&NamedPath>) -> Option<NamedPath> {
    // A file whose name only the service can expand may select any directory.
    if let Some(NamedPath { path, origin }) = config
        && path.contains(['$', '%', '`'])
    {
        return Some(NamedPath { path: format!("that {path} selects"), origin: origin.clone() });
    }

    let file = config.map(|named| (Path::new(WORKING_DIR).join(&named.path), named.origin.clone()));
    let only_file = RawOptions { config: file, ..RawOptions::default() };

    let mut problems = Vec::new();
    let values = files::read_files(&only_file, None, &mut problems);
    let resolved = crate::layers::resolve(&only_file, &values, &mut problems);

    let (dir, origin) = resolved.one(&DATA_DIR)?;
    let origin = config.map_or(origin, |named| &named.origin);
    // The meaning of a relative path is only settled when the whole configuration is loaded.
    let is_certain = problems.is_empty() && dir.starts_with('/');
    is_certain.then(|| NamedPath { path: dir.clone(), origin: origin.clone() })
}
