//! Makes the crates of the workspace appear as one program, `quorate`, in log lines and log filters.

use tracing_subscriber::filter::Targets;

/// The `target` of all log lines from quorate itself.
pub const PROGRAM: &str = "quorate";

/// Returns the `target` of a log line: `quorate` for every crate of the workspace, and otherwise the first segment of
/// the module path.
pub fn displayed(module_path: &str) -> &str {
    let crate_name = module_path.split("::").next().unwrap_or_default();
    if crate_name.starts_with("quorate_") { PROGRAM } else { crate_name }
}

/// The modules that had another name in 0.3.0 or 0.4.0, with their current paths.
const MOVED_MODULES: [(&str, &str); 17] = [
    ("quorate_server::services", "quorate_services"),
    ("quorate::server", "quorate_services"),
    ("quorate::server::cluster::survey_client", "quorate_recovery::survey"),
    ("quorate::server::restore_all::vote", "quorate_recovery::vote"),
    ("quorate::server::snapshots::known", "quorate_recovery::known_backups"),
    ("quorate::client", "quorate_api::client"),
    ("quorate::http::dashboard", "quorate_dashboard"),
    ("quorate::http::dashboard::hosting", "quorate_server::http::dashboard"),
    ("quorate::http::remote::session", "quorate_api::session"),
    ("quorate::launcher::kine_import", "quorate_recovery::offline::kine_import"),
    ("quorate::launcher::reset", "quorate::cli::reset"),
    ("quorate::launcher::reset", "quorate_recovery::offline"),
    ("quorate::launcher::reset_guard", "quorate_recovery::offline::peers"),
    ("quorate::launcher::start::ca_recovery", "quorate_recovery::ca_recovery"),
    ("quorate::launcher::start::permissions", "quorate_recovery::data_lock"),
    ("quorate::launcher::start::shared_database", "quorate_recovery::shared_database"),
    ("quorate::launcher::systemd", "quorate_base::systemd"),
];

/// Extends directives such as `quorate::snapshot=debug` to the crate that contains the module. The plain directive
/// `quorate` already covers every crate, because filters match by prefix.
pub fn with_workspace_crates(filter: Targets) -> Targets {
    let mut directives: Vec<_> = filter.iter().collect();
    // A later directive replaces an earlier directive for the same target, so put the most specific last.
    directives.sort_by_key(|(target, _)| target.len());
    let added: Vec<_> = directives
        .into_iter()
        .flat_map(|(target, level)| current_targets(target).into_iter().map(move |target| (target, level)))
        .collect();
    filter.with_targets(added)
}

/// Returns the module paths that a directive for `target` must also cover.
fn current_targets(target: &str) -> Vec<String> {
    if !target.starts_with("quorate::") && !target.starts_with("quorate_server") {
        return Vec::new();
    }
    let crates = ["quorate_", "quorate_base::", "quorate_etcd::", "quorate_server::", "quorate_sql::"];
    let moved = MOVED_MODULES.iter().filter_map(|(old, new)| match target.strip_prefix(old) {
        Some(rest) => Some(format!("{new}{rest}")),
        None => old.starts_with(target).then(|| (*new).to_owned()),
    });
    let Some(module) = target.strip_prefix("quorate::") else { return moved.collect() };
    // `quorate::server` only covers the services, and not the whole crate of that name.
    let in_crates = crates.iter().map(|prefix| format!("{prefix}{module}")).filter(|path| path != "quorate_server");
    in_crates.chain(moved).collect()
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn workspace_crates_log_as_quorate() {
        for (module_path, target) in [
            ("quorate_services::storage", "quorate"),
            ("quorate_snapshot::store::s3", "quorate"),
            ("etcd", "etcd"),
            ("aws_config::imds", "aws_config"),
        ] {
            assert_eq!(displayed(module_path), target);
        }
    }

    #[test]
    fn module_filters_reach_workspace_crates() {
        let directives = "quorate=info,quorate::snapshot::store=debug,quorate::child=off";
        let filter = with_workspace_crates(directives.parse().unwrap());
        assert!(filter.would_enable("quorate_pki::leaf", &Level::INFO));
        assert!(filter.would_enable("quorate_snapshot::store::s3", &Level::DEBUG));
        assert!(!filter.would_enable("quorate_snapshot::save", &Level::DEBUG));
        assert!(!filter.would_enable("quorate_etcd::child::supervisor", &Level::ERROR));
    }

    #[test]
    fn filters_for_the_server_crate_reach_the_services() {
        for target in ["quorate_server", "quorate_server::services::storage", "quorate::services"] {
            let filter = with_workspace_crates(format!("quorate=info,{target}=debug").parse().unwrap());
            assert!(filter.would_enable("quorate_services::storage", &Level::DEBUG), "{target}");
            assert!(!filter.would_enable("quorate_snapshot::save", &Level::DEBUG), "{target}");
        }
    }

    #[test]
    fn filters_of_a_release_reach_the_modules_that_have_moved() {
        let directives = "quorate=info,quorate::server=debug,quorate::http=off,quorate::http::dashboard=warn";
        let filter = with_workspace_crates(directives.parse().unwrap());
        for (module_path, level, is_enabled) in [
            ("quorate_services::storage", Level::DEBUG, true),
            ("quorate_recovery::vote", Level::DEBUG, true),
            ("quorate_server::launcher::start", Level::DEBUG, false),
            ("quorate_recovery::swap", Level::DEBUG, false),
            ("quorate_server::http::relay", Level::ERROR, false),
            ("quorate_api::session", Level::ERROR, false),
            ("quorate_dashboard::sessions", Level::WARN, true),
            ("quorate_server::http::dashboard", Level::WARN, true),
        ] {
            assert_eq!(filter.would_enable(module_path, &level), is_enabled, "{module_path}");
        }
    }
}
