//! Makes a relative path in the service's files mean the same for a command as for the service, which starts in `/`.

use std::path::{Path, PathBuf};

use quorate_base::secret::is_secret_instead_of_file;

use crate::layers::ResolvedOptions;
use crate::options::{DATA_DIR, ETCD_SNAPSHOT_DIR, OPTIONS, OptionKind, WORKING_DIR};
use crate::problem::{ConfigProblem, OptionOrigin, ProblemKind};

/// Resolves the relative paths that belong to the service, and returns a warning for each directory that still depends
/// on the working directory. `is_for_service` is true if the configuration files are the service's files.
pub(super) fn resolve(resolved: &mut ResolvedOptions, is_for_service: bool) -> Vec<ConfigProblem> {
    let mut warnings = Vec::new();

    for spec in OPTIONS.iter().filter(|spec| spec.kind == OptionKind::Path) {
        for (text, origin) in resolved.all_mut(spec) {
            // The last two kinds of value are rejected later.
            if text.starts_with('/') || text.starts_with('~') || is_secret_instead_of_file(spec.name, text) {
                continue;
            }

            let path = PathBuf::from(&*text);
            if let Some(of_service) = service_path(&path, origin, is_for_service, Path::exists) {
                *text = of_service.to_string_lossy().into_owned();
            } else if matches!(origin, OptionOrigin::File { .. }) && [DATA_DIR, ETCD_SNAPSHOT_DIR].contains(spec) {
                let here = std::path::absolute(&path).unwrap_or(path);
                let message = format!(
                    "`{}` is relative, so it depends on the working directory, and here means {}; use the full path",
                    spec.name,
                    here.display()
                );
                let kind = if here.exists() { ProblemKind::Other } else { ProblemKind::SuspiciousValue };
                warnings.push(ConfigProblem::new(origin.clone(), message).about(spec).with_kind(kind));
            }
        }
    }
    warnings
}

/// Returns what the relative `path` means to the service, or `None` if it is relative to this process.
fn service_path(
    path: &Path,
    origin: &OptionOrigin,
    is_for_service: bool,
    exists: impl Fn(&Path) -> bool,
) -> Option<PathBuf> {
    let of_service = Path::new(WORKING_DIR).join(path);
    let applies = match origin {
        OptionOrigin::EnvironmentFile { .. } => true,
        // A server that is started by hand may use the same configuration file in another directory.
        OptionOrigin::File { .. } => is_for_service && exists(&of_service) && !exists(path),
        OptionOrigin::Default | OptionOrigin::Environment(_) | OptionOrigin::CommandLine(_) => false,
    };
    applies.then_some(of_service)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_services_paths_are_relative_to_the_root() {
        let file = OptionOrigin::File { path: "config.yaml".into(), line: 1 };
        let variable = OptionOrigin::EnvironmentFile { path: "server.env".into(), line: 1 };
        let flag = OptionOrigin::CommandLine("data-dir".into());

        for (origin, is_for_service, existing, is_from_root) in [
            (&variable, true, &["data"][..], true),
            (&file, true, &["/data"], true),
            (&file, true, &["/data", "data"], false),
            (&file, true, &[], false),
            (&file, false, &["/data"], false),
            (&flag, true, &["/data"], false),
        ] {
            let exists = |path: &Path| existing.contains(&path.to_str().unwrap());
            let found = service_path(Path::new("data"), origin, is_for_service, exists);
            assert_eq!(found, is_from_root.then(|| "/data".into()), "{origin} {is_for_service} {existing:?}");
        }
    }
}
