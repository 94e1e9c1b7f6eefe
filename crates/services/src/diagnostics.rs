//! Collects this server's part of `quorate doctor --report`. Everything is taken from a list of allowed items, so a new
//! option or metric stays out of the report until it is known to be harmless.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::diagnostics::ServerDiagnostics;
use quorate_base::host::{self, HostFacts};
use quorate_base::job::blocking;
use quorate_config::RawOptions;
use quorate_config::options::{OPTIONS, OptionKind, OptionSpec};

use crate::state::ServerState;

const TIMEOUT: Duration = Duration::from_secs(2);
const MASK: &str = "***";
const METRIC_PREFIXES: [&str; 7] = [
    "etcd_server_",
    "etcd_disk_wal_fsync_",
    "etcd_disk_backend_commit_",
    "etcd_network_",
    "etcd_mvcc_db_",
    "etcd_debugging_mvcc_keys_total",
    "process_",
];
/// The labels that etcd fills in itself. Other labels can come from clients.
const METRIC_LABELS: [&str; 7] = ["le", "To", "From", "Local", "Remote", "ConnectionType", "server_version"];
/// For each fact about the machine, its file and the number of lines to take.
const HOST_FILES: [(&str, &str, usize); 7] = [
    ("kernel", "/proc/sys/kernel/osrelease", 1),
    ("uptime", "/proc/uptime", 1),
    ("load", "/proc/loadavg", 1),
    ("memory", "/proc/meminfo", 3),
    ("cpu_pressure", "/proc/pressure/cpu", 2),
    ("io_pressure", "/proc/pressure/io", 2),
    ("memory_pressure", "/proc/pressure/memory", 2),
];

/// Returns the value of an option as the report shows it.
fn masked(spec: &OptionSpec, value: &str) -> String {
    use OptionKind::{Bytes, Choice, Compression, Count, Cron, Duration, Encryption, Millis, Number, Port, Retention};
    let is_plain = matches!(
        spec.kind,
        OptionKind::Switch
            | Port
            | Millis
            | Bytes
            | Cron
            | Count
            | Number
            | Duration
            | Retention
            | Compression
            | Encryption
            | Choice(_)
    );

    match value.split_once('=') {
        _ if spec.secret => MASK.to_owned(),
        _ if is_plain => value.to_owned(),
        Some((flag, given)) if spec.kind == OptionKind::KeyValue => {
            let is_number = given.starts_with(|c: char| c.is_ascii_digit()) && given.len() <= 12;
            let is_quantity = is_number && given.chars().all(|c| c.is_ascii_digit() || "hms.".contains(c));
            format!("{flag}={}", if is_quantity || matches!(given, "true" | "false") { given } else { MASK })
        }
        _ => MASK.to_owned(),
    }
}

/// Returns the options that are set in `given` and in the configuration files as they are now. This blocks.
#[must_use]
pub fn settings(given: &RawOptions) -> BTreeMap<String, Vec<String>> {
    let loaded = quorate_config::load(given, &HostFacts::observe());
    // In an invalid configuration, a secret may have been given to the wrong option.
    let shown = |spec, value: &str| if loaded.config.is_ok() { masked(spec, value) } else { MASK.to_owned() };
    let values = |spec| loaded.resolved.all(spec).iter().map(|(value, _)| shown(spec, value)).collect();
    OPTIONS
        .iter()
        .filter(|spec| loaded.resolved.is_set(spec))
        .map(|spec| (spec.name.to_owned(), values(spec)))
        .collect()
}

/// Describes this machine. This blocks.
#[must_use]
pub fn host_facts() -> BTreeMap<String, String> {
    let read = |(name, path, lines): (&str, &str, usize)| {
        let text = String::from_utf8(host::read_small(path.as_ref()).ok()?).ok()?;
        let words: Vec<&str> = text.lines().take(lines).flat_map(str::split_whitespace).collect();
        Some((name.to_owned(), words.join(" ")))
    };
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let known = [("architecture".to_owned(), std::env::consts::ARCH.to_owned()), ("cpus".to_owned(), cpus.to_string())];
    HOST_FILES.into_iter().filter_map(read).chain(known).collect()
}

fn is_allowed_metric(line: &str) -> bool {
    let labels = line.split_once('{').map_or("", |(_, rest)| rest);
    let is_allowed = |label: &str| label.split_once('=').is_none_or(|(name, _)| METRIC_LABELS.contains(&name));
    METRIC_PREFIXES.iter().any(|prefix| line.starts_with(prefix)) && labels.split(',').all(is_allowed)
}

/// Collects the diagnostics. A part that does not respond is left empty.
pub async fn collect(state: &ServerState) -> ServerDiagnostics {
    let given = state.settings.given.clone();
    let read = tokio::time::timeout(TIMEOUT, blocking(move || (host_facts(), settings(&given))));
    let (read, page) = tokio::join!(read, state.context.metrics.page(Duration::ZERO, TIMEOUT));
    let (host, settings) = read.ok().and_then(Result::ok).unwrap_or_default();
    let lines = page.iter().flat_map(|page| page.lines()).filter(|line| is_allowed_metric(line));
    ServerDiagnostics { settings, host, metrics: lines.map(str::to_owned).collect() }
}

#[cfg(test)]
mod tests {
    use quorate_config::options;

    use super::*;

    #[test]
    fn only_quantities_and_keywords_are_shown() {
        for (spec, value, expected) in [
            (&options::ETCD_ELECTION_TIMEOUT, "5000", "5000"),
            (&options::TOKEN, "12345", MASK),
            (&options::ON_EVENT, "curl https://hook/SECRET", MASK),
            (&options::ETCD_ARG, "snapshot-count=1000", "snapshot-count=1000"),
            (&options::ETCD_ARG, "auth-token=jwt,priv-key=SECRET", "auth-token=***"),
        ] {
            assert_eq!(masked(spec, value), expected);
        }
        assert!(is_allowed_metric(r#"etcd_network_active_peers{Local="a",Remote="b"} 1"#));
        assert!(!is_allowed_metric(r#"etcd_server_client_requests_total{client_api_version="SECRET"} 1"#));
    }
}
