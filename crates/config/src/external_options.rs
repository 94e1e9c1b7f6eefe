//! Reads the options for an external etcd, and warns about the options that have no effect with it.

use quorate_base::datastore_endpoint::{self, EtcdUrl};

use crate::external::{EtcdLogin, ExternalEtcdConfig, PasswordSource};
use crate::layers::{OptionParser, ResolvedOptions};
use crate::model::Config;
use crate::options;
use crate::options::OptionSpec;
use crate::problem::ConfigProblem;

/// The options that only apply to an etcd that quorate runs.
const OWN_ETCD_OPTIONS: [&OptionSpec; 8] = [
    &options::SERVER,
    &options::CLUSTER_INIT,
    &options::CLIENT_CERTIFICATES,
    &options::CLIENT_URLS_PASSWORD,
    &options::CLIENT_URLS_OPEN,
    &options::ROOT_PASSWORD_FILE,
    &options::RESTORE_IF_NEW,
    &options::ETCD_DEFRAG_THRESHOLD,
];

fn endpoints(resolved: &ResolvedOptions) -> Option<Vec<EtcdUrl>> {
    datastore_endpoint::external_etcd(&resolved.one(&options::DATASTORE_ENDPOINT)?.0)?.ok()
}

/// Sets [`Config::external`] if `datastore-endpoint` names an external etcd, and clears the options that have no effect
/// in that case. A server that has data of its own (`has_data`) keeps running on that data.
pub(super) fn apply(builder: &mut OptionParser<'_>, config: &mut Config, has_data: bool) {
    if has_data {
        return;
    }
    let Some(endpoints) = endpoints(builder.resolved) else { return };

    for pair in [
        [&options::DATASTORE_CERTFILE, &options::DATASTORE_KEYFILE],
        [&options::DATASTORE_USER, &options::DATASTORE_PASSWORD_FILE],
    ] {
        for [set, missing] in [pair, [pair[1], pair[0]]] {
            if builder.resolved.is_set(set) && !builder.resolved.is_set(missing) {
                let message = format!("`{}` also requires `{}`", set.name, missing.name);
                builder.problem(builder.resolved.origin(set), message);
            }
        }
    }

    let user = builder.parse_single(&options::DATASTORE_USER, |text| Some(text.to_owned()));
    let password = builder.path(&options::DATASTORE_PASSWORD_FILE).map(PasswordSource::File);
    config.external = Some(ExternalEtcdConfig {
        endpoints,
        ca_file: builder.path(&options::DATASTORE_CAFILE),
        cert_file: builder.path(&options::DATASTORE_CERTFILE),
        key_file: builder.path(&options::DATASTORE_KEYFILE),
        login: user.zip(password).map(|(user, password)| EtcdLogin { user, password }),
    });

    config.servers.clear();
    config.cluster_init = false;
    config.client_certificates.clear();
    config.client_urls.clear();

    // RKE2 may be using the default port on the same host, so only listen if something needs the port.
    config.is_remote_configured = builder.resolved.is_set(&options::SUPERVISOR_PORT)
        || config.dashboard.as_ref().is_some_and(|dashboard| dashboard.own.is_none());
}

/// Warns about options that have no effect, and about a password that is sent unencrypted.
pub(super) fn warnings(resolved: &ResolvedOptions, config: &Config) -> Vec<ConfigProblem> {
    let ignored = |spec: &OptionSpec, why: &str| {
        let warning =
            || ConfigProblem::no_effect(resolved.origin(spec), format!("`{}` has no effect, {why}", spec.name));
        resolved.is_set(spec).then(warning)
    };
    let Some(external) = &config.external else {
        let unused = if endpoints(resolved).is_some() {
            let why = "because this server already has its own data. To monitor that etcd, use another `data-dir`";
            ignored(&options::DATASTORE_ENDPOINT, why)
        } else {
            ignored(&options::DATASTORE_USER, "because `datastore-endpoint` is not the URL of an etcd")
        };
        return unused.into_iter().collect();
    };
    let plaintext = external.plaintext_warning();
    let plaintext = plaintext.map(|text| ConfigProblem::new(resolved.origin(&options::DATASTORE_USER), text));
    let unused =
        OWN_ETCD_OPTIONS.into_iter().filter_map(|spec| ignored(spec, "because quorate does not run this etcd"));
    unused.chain(plaintext).collect()
}
