//! Selects the settings that a server stores with its backups, and turns them back into a configuration file for a new
//! machine.
//!
//! Anyone who can read the bucket can read these settings. They therefore never include secrets, paths or commands.
//! The URLs for clients without a certificate are recorded, but never applied, because the new network may be less
//! private than the old network.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use quorate_plan::client_access::ClientAccess;
use quorate_plan::history::record::SavedSettings;

use crate::layers::ResolvedOptions;
use crate::options::{self, OPTIONS, OptionSpec};
use crate::{ClientUrl, Config, Datastore, RawOptions, files, s3};

/// The drop-in file that is written if the main file exists already.
const DROP_IN_NAME: &str = "50-restored.yaml";

/// The options whose values are saved.
const SAVED: [&str; 23] = [
    "supervisor-port",
    "metrics-port",
    "tls-san",
    "etcd-client-port",
    "etcd-peer-port",
    "etcd-metrics-port",
    "etcd-quota-backend-bytes",
    "etcd-disable-snapshots",
    "etcd-snapshot-schedule-cron",
    "etcd-snapshot-name",
    "etcd-snapshot-compress",
    "etcd-snapshot-encryption",
    "etcd-snapshot-require-signature",
    "etcd-snapshot-retention",
    "etcd-snapshot-retention-policy",
    "etcd-archive",
    "etcd-archive-interval",
    "etcd-archive-retention",
    "etcd-archive-max-size",
    "etcd-s3-archive",
    "etcd-s3-retention",
    "etcd-s3-storage-class",
    "etcd-s3-only",
];

const CLIENT_URL_KINDS: [ClientAccess; 2] = [ClientAccess::Password, ClientAccess::Open];

/// The options that a new machine does not need to be told about. It has its own values, or the restore provides them.
const IRRELEVANT: [&str; 15] = [
    "data-dir",
    "node-name",
    "node-ip",
    "advertise-host",
    "restore-if-new",
    "debug",
    "log-format",
    "token",
    "token-file",
    "server",
    "cluster-init",
    "new-cluster",
    "etcd-binary",
    "etcd-version",
    "etcd-snapshot-recipients-file",
];

/// The options that lead to the bucket. Whoever reads the saved settings has already supplied them.
const CONNECTION: [&OptionSpec; 15] = [
    &options::ETCD_S3,
    &options::ETCD_S3_ENDPOINT,
    &options::ETCD_S3_ENDPOINT_CA,
    &options::ETCD_S3_SKIP_SSL_VERIFY,
    &options::ETCD_S3_ACCESS_KEY,
    &options::ETCD_S3_SECRET_KEY,
    &options::ETCD_S3_SESSION_TOKEN,
    &options::ETCD_S3_BUCKET,
    &options::ETCD_S3_BUCKET_LOOKUP_TYPE,
    &options::ETCD_S3_REGION,
    &options::ETCD_S3_FOLDER,
    &options::ETCD_S3_INSECURE,
    &options::ETCD_S3_PROXY,
    &options::ETCD_S3_TIMEOUT,
    &options::ETCD_S3_CONFIG_FILE,
];

/// Checks whether a restore on a new machine must name an option that was set but not saved. That is the default.
fn is_reported_if_omitted(name: &str) -> bool {
    !IRRELEVANT.contains(&name) && CONNECTION.iter().all(|spec| spec.name != name)
}

/// Checks whether a value may be saved, and may be applied on a new machine.
#[must_use]
pub fn is_saved(name: &str, values: &[String]) -> bool {
    let is_local_datastore = |text: &String| text.parse() == Ok(Datastore::Sqlite) || text == "etcd";
    SAVED.contains(&name)
        || (name == options::DATASTORE_ENDPOINT.name && values.iter().all(is_local_datastore))
        || (name == options::ETCD_S3_SSE.name && !values.iter().any(|text| s3::is_path(name, text)))
}

pub(super) fn collect(resolved: &ResolvedOptions, config: &Config) -> SavedSettings {
    let mut saved = SavedSettings::default();
    for spec in OPTIONS.iter().filter(|spec| resolved.is_set(spec)) {
        let values: Vec<String> = resolved.all(spec).iter().map(|(text, _)| text.clone()).collect();
        if is_saved(spec.name, &values) {
            saved.options.insert(spec.name.to_owned(), values);
        } else if is_reported_if_omitted(spec.name) {
            saved.omitted.push(spec.name.to_owned());
            // No version applies these values, because `is_saved` rejects them.
            if is_client_url_option(spec.name) {
                saved.options.insert(spec.name.to_owned(), values);
            }
        }
    }
    saved.recipients = config.snapshot.encryption.recipient_lines();
    saved
}

fn is_client_url_option(name: &str) -> bool {
    CLIENT_URL_KINDS.iter().any(|access| access.option() == name)
}

/// Returns the lines of configuration that serve the recorded URLs for clients without a certificate, for each kind of
/// URL that is not among the `served` URLs. An address for which `is_local` is false is replaced with `node_ip`, and
/// is named in a comment.
#[must_use]
pub fn client_url_lines(
    saved: &SavedSettings,
    served: &[ClientUrl],
    node_ip: IpAddr,
    is_local: impl Fn(IpAddr) -> bool,
) -> Vec<String> {
    let mut lines = Vec::new();
    for access in CLIENT_URL_KINDS.into_iter().filter(|access| served.iter().all(|url| url.access != *access)) {
        let recorded = saved.options.get(access.option()).into_iter().flatten();

        let mut urls: Vec<String> = Vec::new();
        let mut replaced = Vec::new();
        for mut url in recorded.filter_map(|text| ClientUrl::parse(text, access).ok()) {
            let address = url.address.ip();
            if !address.is_unspecified() && !is_local(address) {
                url.address = SocketAddr::new(node_ip, url.address.port());
                replaced.push(address.to_string());
            }
            let quoted = format!("\"{url}\"");
            if !urls.contains(&quoted) {
                urls.push(quoted);
            }
        }

        let comment = if replaced.is_empty() { String::new() } else { format!(" # was {}", replaced.join(", ")) };
        if !urls.is_empty() {
            lines.push(format!("{}: [{}]{comment}", access.option(), urls.join(", ")));
        }
    }
    lines
}

/// Returns the file to which a restore writes its settings: the main file if that is missing, and otherwise a drop-in.
#[must_use]
pub fn file_to_write(given: &RawOptions) -> PathBuf {
    let main = files::main_file(given);
    if main.exists() { files::drop_in_dir(&main).join(DROP_IN_NAME) } else { main }
}

/// Formats the values of each option as a configuration file, in the order of the option table.
#[must_use]
pub fn to_yaml(values: &BTreeMap<&'static str, Vec<String>>) -> String {
    let entry = |spec: &OptionSpec| {
        let texts = values.get(spec.name)?;
        let value = if spec.is_list() { serde_yaml::to_value(texts) } else { serde_yaml::to_value(texts.first()?) };
        serde_yaml::to_string(&BTreeMap::from([(spec.name, value.ok()?)])).ok()
    };
    let entries: String = OPTIONS.iter().filter_map(entry).collect();
    format!("# Written by quorate restore. You may edit this file.\n{entries}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_path_or_command_is_saved() {
        for spec in SAVED.map(|name| options::find(name).unwrap()) {
            assert!(!spec.secret && spec.kind != options::OptionKind::Path, "{}", spec.name);
        }
        assert!(IRRELEVANT.iter().all(|name| options::find(name).is_some()));
        for (name, value, expected) in [
            ("on-event", "reboot", false),
            ("client-urls-open", "http://0.0.0.0:2379", false),
            ("heartbeat-url", "https://hc-ping.com/secret", false),
            ("etcd-binary", "/tmp/etcd", false),
            ("datastore-endpoint", "sqlite://", true),
            ("datastore-endpoint", "postgres://user:secret@db/etcd", false),
            ("datastore-endpoint", "https://10.0.0.1:2379", false),
            ("etcd-s3-sse", "aws:kms", true),
            ("etcd-s3-sse", "sse-c:/etc/key", false),
        ] {
            assert_eq!(is_saved(name, &[value.to_owned()]), expected, "{name}: {value}");
        }
    }

    #[test]
    fn option_that_no_list_has_is_reported_as_omitted() {
        for (name, expected) in
            [("etcd-s3-new-option", true), ("etcd-s3-sse", true), ("etcd-s3-bucket", false), ("node-name", false)]
        {
            assert_eq!(is_reported_if_omitted(name), expected, "{name}");
        }
    }

    #[test]
    fn client_urls_move_to_the_address_of_the_new_machine() {
        let node_ip: IpAddr = "10.2.0.1".parse().unwrap();
        let is_local = |address: IpAddr| address.is_loopback() || address == node_ip;
        let open = ClientUrl::parse("http://127.0.0.1:1", ClientAccess::Open).unwrap();

        for (recorded, expected) in [
            ("http://[::]:2379", r#"["http://[::]:2379"]"#),
            ("http://localhost:2379 $(reboot)", r#"["http://127.0.0.1:2379"]"#),
            ("http://10.0.0.1:2379 http://10.1.0.1:2379", r#"["http://10.2.0.1:2379"] # was 10.0.0.1, 10.1.0.1"#),
        ] {
            let values = recorded.split(' ').map(str::to_owned).collect();
            let saved = SavedSettings { options: [("client-urls-open".into(), values)].into(), ..Default::default() };

            assert_eq!(client_url_lines(&saved, &[], node_ip, is_local), [format!("client-urls-open: {expected}")]);
            assert!(client_url_lines(&saved, &[open], node_ip, is_local).is_empty());
        }
    }
}
