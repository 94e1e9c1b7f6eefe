//! Parses the etcd 3.6 flags that apply to this server.
//!
//! The launcher passes the same flags as it does to etcd. Each flag is either used, ignored because it concerns only
//! Raft or bbolt, or rejected. An ignored flag causes a warning, unless it is one of the flags that the launcher always
//! sets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quorate_base::text::duration::parse_go;

use super::api::tls::TlsFiles;
use super::log::LogLevel;

/// How the server treats a flag that it accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlagSupport {
    Used,
    /// The launcher always sets the flag, and it has no effect here, so it is ignored without a warning.
    Silent,
    /// The flag tunes a feature that this server does not have, so it is ignored with a warning.
    Ignored,
}

use FlagSupport::{Ignored, Silent, Used};

const FLAGS: &[(&str, FlagSupport)] = &[
    ("name", Used),
    ("data-dir", Used),
    ("listen-client-urls", Used),
    ("advertise-client-urls", Used),
    ("initial-advertise-peer-urls", Used),
    ("listen-metrics-urls", Used),
    ("initial-cluster-state", Used),
    ("initial-cluster-token", Used),
    ("cert-file", Used),
    ("key-file", Used),
    ("trusted-ca-file", Used),
    ("client-cert-auth", Used),
    ("client-crl-file", Used),
    ("tls-min-version", Used),
    ("tls-max-version", Used),
    ("quota-backend-bytes", Used),
    ("auto-compaction-mode", Used),
    ("auto-compaction-retention", Used),
    ("max-txn-ops", Used),
    ("max-request-bytes", Used),
    ("max-concurrent-streams", Used),
    ("watch-progress-notify-interval", Used),
    (SHARED_DATASTORE_FILE, Used),
    (BUMP_REVISION_TO, Used),
    (LOGIN_KEY_FILE, Used),
    (LOGIN_SOCKET, Used),
    (REVISION_BUMP, Used),
    ("log-level", Used),
    ("heartbeat-interval", Used),
    ("election-timeout", Used),
    ("logger", Silent),
    ("log-outputs", Silent),
    ("log-format", Silent),
    ("listen-peer-urls", Silent),
    ("peer-cert-file", Silent),
    ("peer-key-file", Silent),
    ("peer-trusted-ca-file", Silent),
    ("peer-client-cert-auth", Silent),
    ("initial-cluster", Silent),
    ("pre-vote", Silent),
    ("snapshot-count", Used),
    ("feature-gates", Silent),
    ("backend-batch-interval", Ignored),
    ("backend-batch-limit", Ignored),
    ("backend-bbolt-freelist-type", Ignored),
    ("compaction-batch-limit", Ignored),
    ("compaction-sleep-interval", Ignored),
    ("enable-grpc-gateway", Ignored),
    ("grpc-keepalive-interval", Ignored),
    ("grpc-keepalive-min-time", Ignored),
    ("grpc-keepalive-timeout", Ignored),
    ("initial-election-tick-advance", Ignored),
    ("max-learners", Ignored),
    ("max-snapshots", Ignored),
    ("max-wals", Ignored),
    ("metrics", Ignored),
    ("raft-read-timeout", Ignored),
    ("raft-write-timeout", Ignored),
    ("snapshot-catchup-entries", Ignored),
    ("warning-apply-duration", Ignored),
    ("warning-unary-request-duration", Ignored),
];

/// The default for `max-concurrent-streams`, which etcd does not limit by default. A kube-apiserver has at most 600
/// requests in flight, spread over many connections.
const DEFAULT_CONCURRENT_STREAMS: u32 = 10_000;

/// The flag that names the file with the address of the shared database. etcd does not have this flag.
pub const SHARED_DATASTORE_FILE: &str = "shared-datastore-file";
/// The flag that makes the server bump its revision to the given value and compact the history before it serves
/// clients. etcd does not have this flag.
pub const BUMP_REVISION_TO: &str = "bump-revision-to";
/// The flag that names the file with the key that signs login tokens. etcd does not have this flag.
pub const LOGIN_KEY_FILE: &str = "login-key-file";
/// The flag that names a Unix socket on which every client must log in, even while authentication is disabled. etcd
/// does not have this flag.
pub const LOGIN_SOCKET: &str = "login-socket";
/// The flag that passes on `cluster-reset-bump-revision`. etcd does not have this flag.
pub const REVISION_BUMP: &str = "revision-bump";

/// The scheme of a listen URL for a Unix socket. As in etcd, the rest of the URL is the socket's path.
const UNIX_SCHEME: &str = "unix://";

/// An unknown, invalid or missing flag. The launcher shows the first line of the message to the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FlagError {
    /// The message is the same as in Go's `flag` package.
    #[error("flag provided but not defined: -{0}")]
    Unknown(String),
    #[error("invalid value {value:?} for flag -{name}: {why}")]
    Value { name: String, value: String, why: &'static str },
    #[error("flag -{0} is required")]
    Missing(&'static str),
}

/// The automatic compaction policy, from `auto-compaction-mode` and `auto-compaction-retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AutoCompaction {
    Off,
    /// Compacts the revisions that are older than this duration.
    Periodic(Duration),
    /// Keeps this many revisions, and compacts the rest.
    Revisions(i64),
}

/// An address to listen on, from a listen URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListenAddress {
    /// Whether the listener uses TLS.
    pub is_secure: bool,
    pub address: SocketAddr,
}

/// The parsed command line of the server.
#[derive(Clone, Debug)]
pub(crate) struct ServerFlags {
    pub name: String,
    pub data_dir: PathBuf,
    pub client_listeners: Vec<ListenAddress>,
    /// The paths of the Unix sockets in `listen-client-urls`.
    pub client_sockets: Vec<PathBuf>,
    pub metrics_listeners: Vec<ListenAddress>,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    /// Whether the server may create a new datastore. This is false with `initial-cluster-state=existing`.
    pub is_new: bool,
    pub cluster_token: String,
    pub tls: TlsFiles,
    /// The storage quota in bytes, or `None` for no limit.
    pub quota: Option<u64>,
    pub compaction: AutoCompaction,
    /// The value of `max-txn-ops`.
    pub txn_operations: usize,
    /// The value of `max-request-bytes`.
    pub request_bytes: usize,
    /// The limit on HTTP/2 streams per connection.
    pub concurrent_streams: u32,
    /// How often idle watches get a progress notification.
    pub progress_interval: Duration,
    /// The file with the address of the shared database, or `None` for the SQLite datastore.
    pub shared: Option<PathBuf>,
    /// The number of journal entries after which the leader stores a new image in the shared database.
    pub snapshot_count: i64,
    /// The value of [`BUMP_REVISION_TO`], or 0 if the flag is not set.
    pub bump_revision_to: i64,
    /// The value of [`LOGIN_KEY_FILE`].
    pub login_key: Option<PathBuf>,
    /// The value of [`LOGIN_SOCKET`].
    pub login_socket: Option<PathBuf>,
    /// The value of [`REVISION_BUMP`].
    pub revision_bump: Option<u64>,
    pub log_level: LogLevel,
    /// The value of `heartbeat-interval`. It only affects the minimum lease TTL.
    pub heartbeat: Duration,
    /// The value of `election-timeout`. It only affects leases.
    pub election: Duration,
    /// The flags that were set but have no effect. The server logs a warning for each.
    pub ignored: Vec<String>,
}

/// Returns the names of all accepted flags, for `--help`.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().map(|(name, _)| *name)
}

/// The unparsed flag values by name.
struct FlagValues(BTreeMap<String, String>);

impl FlagValues {
    /// Returns the value of a flag. An empty value counts as unset.
    fn non_empty(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn invalid_value(&self, name: &str, why: &'static str) -> FlagError {
        FlagError::Value { name: name.into(), value: self.0.get(name).cloned().unwrap_or_default(), why }
    }

    fn parsed<T: std::str::FromStr>(&self, name: &str, default: T) -> Result<T, FlagError> {
        let value =
            self.non_empty(name).map(str::parse).transpose().map_err(|_| self.invalid_value(name, "parse error"))?;
        Ok(value.unwrap_or(default))
    }

    fn duration(&self, name: &str, default: Duration) -> Result<Duration, FlagError> {
        let value =
            self.non_empty(name).map(|text| parse_go(text).ok_or_else(|| self.invalid_value(name, "parse error")));
        value.unwrap_or(Ok(default))
    }

    fn millis(&self, name: &str, default: u64) -> Result<Duration, FlagError> {
        self.parsed(name, default).map(Duration::from_millis)
    }

    fn urls(&self, name: &str) -> Vec<String> {
        self.non_empty(name).unwrap_or_default().split(',').filter(|url| !url.is_empty()).map(str::to_owned).collect()
    }

    /// Parses a flag that contains a list of listen URLs, and returns those for TCP.
    fn listeners(&self, name: &str) -> Result<Vec<ListenAddress>, FlagError> {
        let one = |url: &String| {
            let (scheme, address) = url.split_once("://")?;
            let is_secure = match scheme {
                "https" => true,
                "http" => false,
                _ => return None,
            };
            let address = address.replace("localhost:", "127.0.0.1:");
            Some(ListenAddress { is_secure, address: address.trim_end_matches('/').parse().ok()? })
        };
        self.urls(name)
            .iter()
            .filter(|url| !url.starts_with(UNIX_SCHEME))
            .map(one)
            .collect::<Option<_>>()
            .ok_or_else(|| self.invalid_value(name, "expected URLs with IP addresses"))
    }
}

impl ServerFlags {
    /// Parses arguments of the form `--key=value`. A bare `--key` means `--key=true`.
    pub fn parse(arguments: &[String]) -> Result<Self, FlagError> {
        let mut given = BTreeMap::new();
        let mut ignored = Vec::new();
        for argument in arguments {
            let plain = argument.trim_start_matches('-');
            let (name, value) = plain.split_once('=').unwrap_or((plain, "true"));
            match FLAGS.iter().find(|(known, _)| *known == name) {
                None => return Err(FlagError::Unknown(name.to_owned())),
                Some((_, Ignored)) => ignored.push(name.to_owned()),
                Some(_) => {}
            }
            given.insert(name.to_owned(), value.to_owned());
        }

        let given = FlagValues(given);
        let file = |name: &str| given.non_empty(name).map(PathBuf::from);
        let heartbeat = given.millis("heartbeat-interval", 100)?;
        let election = given.millis("election-timeout", 1000)?;

        Ok(Self {
            name: given.non_empty("name").unwrap_or("default").to_owned(),
            data_dir: file("data-dir").unwrap_or_default(),
            client_listeners: given.listeners("listen-client-urls")?,
            client_sockets: given
                .urls("listen-client-urls")
                .iter()
                .filter_map(|url| url.strip_prefix(UNIX_SCHEME))
                .map(PathBuf::from)
                .collect(),
            metrics_listeners: given.listeners("listen-metrics-urls")?,
            client_urls: given.urls("advertise-client-urls"),
            peer_urls: given.urls("initial-advertise-peer-urls"),
            is_new: given.non_empty("initial-cluster-state") != Some("existing"),
            cluster_token: given.non_empty("initial-cluster-token").unwrap_or("etcd-cluster").to_owned(),
            tls: TlsFiles {
                certificate: file("cert-file").unwrap_or_default(),
                key: file("key-file").unwrap_or_default(),
                authority: file("trusted-ca-file"),
                is_certificate_required: given.parsed("client-cert-auth", false)?,
                revoked: file("client-crl-file"),
                versions: tls_versions(&given)?,
            },
            quota: quota(&given)?,
            compaction: compaction(&given)?,
            txn_operations: given.parsed("max-txn-ops", 128)?,
            request_bytes: given.parsed("max-request-bytes", 1_572_864)?,
            concurrent_streams: match given.parsed("max-concurrent-streams", DEFAULT_CONCURRENT_STREAMS)? {
                // grpc-go treats 0 as unlimited.
                0 => u32::MAX,
                limit => limit,
            },
            progress_interval: given
                .duration("watch-progress-notify-interval", Duration::from_secs(600))?
                .max(Duration::from_millis(100)),
            shared: file(SHARED_DATASTORE_FILE),
            snapshot_count: given.parsed("snapshot-count", 10_000)?,
            bump_revision_to: given.parsed(BUMP_REVISION_TO, 0)?,
            login_key: file(LOGIN_KEY_FILE),
            login_socket: file(LOGIN_SOCKET),
            revision_bump: given.non_empty(REVISION_BUMP).map(|_| given.parsed(REVISION_BUMP, 0)).transpose()?,
            log_level: LogLevel::parse(given.non_empty("log-level").unwrap_or("info"))
                .ok_or_else(|| given.invalid_value("log-level", "unknown level"))?,
            heartbeat,
            election,
            ignored,
        })
    }

    /// Checks that the flags required for serving are set. `--version` works without them.
    pub fn check_complete(&self) -> Result<(), FlagError> {
        let is_secure = self.client_listeners.iter().any(|listener| listener.is_secure);
        match self {
            _ if self.data_dir.as_os_str().is_empty() => Err(FlagError::Missing("data-dir")),
            _ if self.client_listeners.is_empty() => Err(FlagError::Missing("listen-client-urls")),
            _ if self.peer_urls.is_empty() => Err(FlagError::Missing("initial-advertise-peer-urls")),
            _ if is_secure && self.tls.certificate.as_os_str().is_empty() => Err(FlagError::Missing("cert-file")),
            _ => Ok(()),
        }
    }

    /// Returns the minimum lease TTL in seconds, which is one and a half election timeouts in whole ticks (etcd
    /// `server.go`, `minTTL`).
    #[must_use]
    pub fn shortest_lease(&self) -> i64 {
        let ticks = self.election.as_millis() / self.heartbeat.as_millis().max(1);
        let millis = 3 * ticks / 2 * self.heartbeat.as_millis();
        i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX).max(1)
    }
}

fn tls_versions(given: &FlagValues) -> Result<Vec<&'static rustls::SupportedProtocolVersion>, FlagError> {
    let number = |name: &str, default: u8| match given.non_empty(name) {
        None => Ok(default),
        Some("TLS1.2") => Ok(2),
        Some("TLS1.3") => Ok(3),
        Some(_) => Err(given.invalid_value(name, "expected TLS1.2 or TLS1.3")),
    };
    let least = number("tls-min-version", 2)?;
    let most = number("tls-max-version", 3)?;
    let all = [(2, &rustls::version::TLS12), (3, &rustls::version::TLS13)];
    let versions: Vec<_> =
        all.into_iter().filter(|(one, _)| (least..=most).contains(one)).map(|(_, version)| version).collect();
    if versions.is_empty() {
        Err(given.invalid_value("tls-min-version", "must not be newer than tls-max-version"))
    } else {
        Ok(versions)
    }
}

/// Parses `quota-backend-bytes`. As in etcd, 0 means 2 GiB and a negative number means no limit
/// (`server/storage/quota.go`).
fn quota(given: &FlagValues) -> Result<Option<u64>, FlagError> {
    const DEFAULT: u64 = 2 << 30;
    let bytes: i64 = given.parsed("quota-backend-bytes", 0)?;
    Ok(match u64::try_from(bytes) {
        Ok(0) => Some(DEFAULT),
        bytes => bytes.ok(),
    })
}

/// Parses the auto-compaction flags. A retention without a unit means hours or revisions, depending on the mode (etcd
/// `server/embed/etcd.go`, `parseCompactionRetention`).
fn compaction(given: &FlagValues) -> Result<AutoCompaction, FlagError> {
    const RETENTION: &str = "auto-compaction-retention";
    let Some(text) = given.non_empty(RETENTION) else { return Ok(AutoCompaction::Off) };
    let wrong = || given.invalid_value(RETENTION, "expected a positive duration or number of hours");
    let number = text.parse::<i64>().ok();
    match (given.non_empty("auto-compaction-mode").unwrap_or("periodic"), number) {
        (_, Some(0)) => Ok(AutoCompaction::Off),
        ("revision", Some(count)) if count > 0 => Ok(AutoCompaction::Revisions(count)),
        ("periodic", Some(hours)) if hours > 0 => {
            Ok(AutoCompaction::Periodic(Duration::from_secs(hours.unsigned_abs().saturating_mul(3600))))
        }
        ("periodic", None) => {
            parse_go(text).filter(|time| !time.is_zero()).map(AutoCompaction::Periodic).ok_or_else(wrong)
        }
        ("periodic", _) => Err(wrong()),
        ("revision", _) => Err(given.invalid_value(RETENTION, "expected a positive number of revisions")),
        _ => Err(given.invalid_value("auto-compaction-mode", "expected periodic or revision")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ServerFlags, FlagError> {
        ServerFlags::parse(&text.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flags_mean_what_they_mean_to_etcd() {
        let flags = parse("--name=n --listen-client-urls=https://127.0.0.1:2379,http://[::1]:1 --max-wals=3").unwrap();
        assert_eq!(
            flags.client_listeners,
            [
                ListenAddress { is_secure: true, address: "127.0.0.1:2379".parse().unwrap() },
                ListenAddress { is_secure: false, address: "[::1]:1".parse().unwrap() }
            ]
        );
        assert_eq!(
            (flags.quota, flags.shortest_lease(), flags.ignored.as_slice()),
            (Some(2 << 30), 2, &["max-wals".to_owned()][..])
        );
        assert_eq!(parse("--quota-backend-bytes=-1").unwrap().quota, None);
        for (text, expected) in
            [("", 10_000), ("--max-concurrent-streams=7", 7), ("--max-concurrent-streams=0", u32::MAX)]
        {
            assert_eq!(parse(text).unwrap().concurrent_streams, expected, "{text}");
        }
        // The launcher uses these values for a single member.
        assert_eq!(parse("--heartbeat-interval=20 --election-timeout=100").unwrap().shortest_lease(), 1);
        for (text, expected) in [
            ("", AutoCompaction::Off),
            ("--auto-compaction-retention=0", AutoCompaction::Off),
            ("--auto-compaction-retention=1h", AutoCompaction::Periodic(Duration::from_secs(3600))),
            ("--auto-compaction-retention=2", AutoCompaction::Periodic(Duration::from_secs(7200))),
            ("--auto-compaction-retention=500 --auto-compaction-mode=revision", AutoCompaction::Revisions(500)),
        ] {
            assert_eq!(parse(text).unwrap().compaction, expected, "{text}");
        }
        for (text, said) in [
            ("--no-such=1", "flag provided but not defined: -no-such"),
            ("--force-new-cluster", "flag provided but not defined: -force-new-cluster"),
            ("--max-txn-ops=x", "invalid value \"x\" for flag -max-txn-ops: parse error"),
            ("--tls-min-version=TLS1.1", "expected TLS1.2 or TLS1.3"),
            ("--auto-compaction-mode=revision --auto-compaction-retention=1h", "number of revisions"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(said), "{text}");
        }
    }
}
