//! Completes the connection settings of a shared database from the environment and from files, and validates the
//! result. It never connects to the database.

use quorate_base::datadir::DataDir;
use quorate_base::datastore_endpoint::{
    DatabaseEndpoint, Datastore, LibpqEnvironment, ResolveContext, SharedDatabaseConfig, TlsFile,
};
use quorate_base::host::files::read_small;

use crate::layers::{LoadPurpose, ResolvedOptions};
use crate::model::Config;
use crate::options;
use crate::problem::ConfigProblem;

/// Checks whether this server's data is in a shared database, even if its local copy is missing.
pub(super) fn is_in_use(config: &Config) -> bool {
    let data = DataDir::new(&config.data_dir);
    data.datastore().map_or_else(|| data.shared().exists(), Datastore::is_shared)
}

/// Completes [`Config::shared`], adds its errors to `problems`, and returns its warnings.
///
/// Nothing is reported for commands, because they do not connect to the database, and may run without the server's
/// environment and permissions.
pub(super) fn resolve(
    resolved: &ResolvedOptions,
    config: &mut Config,
    reader: LoadPurpose,
    problems: &mut Vec<ConfigProblem>,
) -> Vec<ConfigProblem> {
    // An endpoint that cannot be parsed has already been reported.
    if !config.datastore.is_shared() {
        return Vec::new();
    }

    let previous = match read_small(&DataDir::new(&config.data_dir).shared()) {
        Ok(text) if is_in_use(config) => SharedDatabaseConfig::of_json(&text),
        _ => None,
    };

    let has_other_user = config.etcd.user.is_some();
    let Some(shared) = &mut config.shared else { return Vec::new() };
    let environment = LibpqEnvironment::observe();
    let outcome =
        shared.resolve(&ResolveContext { environment: &environment, previous: previous.as_ref(), has_other_user });
    if reader == LoadPurpose::Command {
        return Vec::new();
    }

    let spec = &options::DATASTORE_ENDPOINT;
    let problem =
        |text: String| ConfigProblem::new(resolved.origin(spec), format!("`{}` {text}", spec.name)).about(spec);
    match outcome {
        Ok(warnings) => {
            problems.extend(file_problems(resolved, shared));
            let warning = |text| ConfigProblem::new(resolved.origin(spec), format!("`{}`: {text}", spec.name));
            warnings.into_iter().map(warning).collect()
        }
        Err(error) => {
            problems.push(problem(format!("cannot be used: {error}")));
            Vec::new()
        }
    }
}

/// Checks the TLS files now, because the server would otherwise wait for the database without ever being able to
/// connect.
fn file_problems(resolved: &ResolvedOptions, shared: &SharedDatabaseConfig) -> Vec<ConfigProblem> {
    let Some(endpoint) = shared.endpoint().ok().filter(DatabaseEndpoint::may_use_tls) else { return Vec::new() };
    let errors = [endpoint.authorities().err(), endpoint.client_certificate().err()];
    let problems = errors.into_iter().flatten().map(|error| {
        let (option, parameter) = match error.file {
            TlsFile::Ca => (&options::DATASTORE_CAFILE, "sslrootcert"),
            TlsFile::Certificate => (&options::DATASTORE_CERTFILE, "sslcert"),
            TlsFile::Key => (&options::DATASTORE_KEYFILE, "sslkey"),
        };
        let (spec, detail) = if resolved.is_set(option) {
            (option, error.to_string())
        } else {
            (&options::DATASTORE_ENDPOINT, format!("`{parameter}`: {error}"))
        };
        ConfigProblem::new(resolved.origin(spec), format!("`{}` cannot be used: {detail}", spec.name)).about(spec)
    });
    problems.collect()
}
