//! Finds the configuration for RKE1's commands, which are usually given a `cluster.yml`.
//!
//! That file describes a cluster, and rarely says where this machine's server keeps its data. The service's own
//! configuration then supplies the rest, so that a restore never goes to a directory that the service does not use.

use std::path::{Path, PathBuf};

use quorate_base::datadir::lock;
use quorate_base::environment;
use quorate_base::host::HostFacts;
use quorate_config::options::{self, OPTIONS, OptionSpec};
use quorate_config::{Config, OptionOrigin, RawOptions, service};

/// RKE1's environment variable for the path of the configuration file.
const RKE_CONFIG: &str = "RKE_CONFIG";
/// RKE1's default configuration file, which is used if quorate's own file does not exist.
const CLUSTER_YML: &str = "cluster.yml";

/// Adds the configuration file and the service's environment to the flags and variables in `given`. Call this before
/// any thread is started.
pub(super) fn add_configuration(mut given: RawOptions) -> RawOptions {
    given.config = given.config.or_else(rke1_config);

    let given = service::with_environment(given);
    if given.is_for_service {
        return given;
    }
    over_service_configuration(&given).unwrap_or(given)
}

/// Checks whether a command is meant for this machine's server, and that server is not running.
pub(super) fn is_local_server_stopped(config: &Config) -> bool {
    config.etcd_server.is_none() && !lock::is_taken(&config.data())
}

/// Returns `$RKE_CONFIG` if it is set, or `./cluster.yml` if that file exists and quorate's default configuration file
/// does not.
fn rke1_config() -> Option<(PathBuf, OptionOrigin)> {
    if let Some(path) = environment::var(RKE_CONFIG).filter(|path| !path.is_empty()) {
        return Some((path.into(), OptionOrigin::Environment(RKE_CONFIG.to_owned())));
    }

    let here = PathBuf::from(CLUSTER_YML);
    let is_wanted = !Path::new(options::DEFAULT_CONFIG).exists() && here.is_file();
    is_wanted.then(|| (here, OptionOrigin::CommandLine(options::CONFIG.to_owned())))
}

/// Returns the service's configuration, completed by the `cluster.yml` in `given`. Returns `None` if that file
/// leads to a server by itself, or if the service has no configuration.
fn over_service_configuration(given: &RawOptions) -> Option<RawOptions> {
    let host = HostFacts::observe();
    let loaded = quorate_config::load_for_command(given, &host);
    let names_no_data = loaded.resolved.has_cluster_yml && !loaded.resolved.is_set(&options::DATA_DIR);
    if !names_no_data || !is_local_server_stopped(&loaded.config.ok()?) {
        return None;
    }

    let mut merged = service::with_environment(RawOptions { config: None, ..given.clone() });
    let has_variables = merged.config.is_some() || merged.options.values().any(|(_, origin)| origin.is_file());
    let has_file = ["", ".d"].iter().any(|ending| Path::new(&format!("{}{ending}", options::DEFAULT_CONFIG)).exists());
    if !has_variables && !has_file {
        return None;
    }

    let of_service = quorate_config::load_for_command(&merged, &host).resolved;
    let has_bucket = [&options::ETCD_S3_BUCKET, &options::ETCD_S3_CONFIG_FILE]
        .into_iter()
        .any(|spec| of_service.origin(spec).is_file());
    let is_decided = |spec: &OptionSpec| {
        // The bucket, the endpoint and the keys belong together.
        let is_other_bucket = has_bucket && spec.name.starts_with(options::ETCD_S3.name);
        // The service has stored its snapshots in its own directory, whether or not that is RKE1's directory.
        is_other_bucket || *spec == options::ETCD_SNAPSHOT_DIR || of_service.is_set(spec)
    };

    for spec in OPTIONS.iter().filter(|spec| !is_decided(spec)) {
        let origin = loaded.resolved.origin(spec);
        if origin.is_file() {
            let texts = loaded.resolved.all(spec).iter().map(|(text, _)| text.clone()).collect();
            merged.options.entry(spec.name).or_insert((texts, origin));
        }
    }
    Some(merged)
}
