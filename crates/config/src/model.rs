//! Defines [`Config`], the typed configuration, and its sections.
//!
//! Most fields hold the value of the option with a similar name. The `options` module has the help text for each
//! option.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use quorate_base::compression::Compression;
use quorate_base::datadir::DataDir;
use quorate_base::datastore_endpoint::{Datastore, SharedDatabaseConfig};
use quorate_base::faults;
use quorate_base::host::SystemUser;
use quorate_base::secret::Secret;
use quorate_pki::SubjectAltNames;
use quorate_plan::command::CliInvocation;
use quorate_plan::initial_backup::InitialBackup;
use quorate_plan::retention::RetentionPolicy;
use quorate_plan::schedule::Schedule;
use quorate_plan::snapshot_name::NamePrefix;

use crate::client_certificates::ClientCertificate;
use crate::client_url::ClientUrl;
use crate::encryption::EncryptionConfig;
use crate::external::ExternalEtcdConfig;
use crate::heartbeat_url::HeartbeatUrl;
use crate::s3::S3Config;
use crate::server_url::ServerUrl;
use crate::value_types::EtcdArg;

/// The format of quorate's log output (`log-format`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

/// The options that control how etcd runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdConfig {
    /// The path of the etcd binary. If this is `None`, quorate searches for one.
    pub binary: Option<PathBuf>,
    /// The minor version in `etcd-version`, with a patch number of 0.
    pub version: Option<quorate_base::version::EtcdVersion>,
    /// The user that runs etcd, if it differs from the user that runs quorate.
    pub user: Option<SystemUser>,
    /// Additional etcd flags from `etcd-arg`.
    pub args: Vec<EtcdArg>,
    pub client_port: u16,
    pub peer_port: u16,
    /// The port for etcd's metrics and health endpoints, which use plain HTTP on loopback.
    pub metrics_port: u16,
    /// Whether etcd also serves its metrics on the node's address.
    pub expose_metrics: bool,
    /// The heartbeat interval, if it is set explicitly.
    pub heartbeat_millis: Option<u32>,
    /// The election timeout, if it is set explicitly.
    pub election_millis: Option<u32>,
    /// The database quota from `etcd-quota-backend-bytes`. `etcd-arg` can override it, so see
    /// [`Self::effective_quota`].
    pub quota_backend_bytes: u64,
    /// True if `etcd-quota-backend-bytes` is set explicitly.
    pub is_quota_set: bool,
}

/// The options for taking, storing and pruning snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// The snapshot directory, if it is set explicitly. [`Self::place`] returns the effective directory.
    pub dir: Option<PathBuf>,
    /// The compression format for new snapshots.
    pub packing: Compression,
    /// The number of scheduled snapshots to keep, or 0 to keep all.
    pub retention: u32,
    /// The additional retention rules from `etcd-snapshot-retention-policy`.
    pub rules: RetentionPolicy,
    /// The snapshot schedule, or `None` if scheduled snapshots are disabled.
    pub schedule: Option<Schedule>,
    /// The base name of scheduled snapshots.
    pub base: NamePrefix,
    /// The schedule for restore drills, if they are enabled.
    pub drill: Option<Schedule>,
    /// The shell command to run when a scheduled snapshot or drill fails.
    pub on_failure: Option<String>,
    /// Whether to copy large databases directly from disk instead of streaming them from etcd.
    pub copy: bool,
    /// The time limit for taking a snapshot, if there is one.
    pub timeout: Option<Duration>,
    pub s3: S3Config,
    pub archive: ArchiveConfig,
    pub encryption: EncryptionConfig,
    /// The paths to keep with the backups. It is `None` if the operator has not decided, and empty if there are none.
    pub host_files: Option<Vec<PathBuf>>,
    /// The settings that are stored with the backups, for a restore on a new machine.
    pub saved: quorate_plan::history::record::SavedSettings,
    /// True if the schedule comes from RKE1's `cluster.yml`. The server then also writes RKE1's log messages, because
    /// other programs may wait for them.
    pub is_rke1: bool,
    /// True if there is an RKE1 `cluster.yml`. Each on-demand snapshot then gets a symbolic link with just its base
    /// name, which is the file name that RKE1's documentation uses.
    pub links_plain_names: bool,
}

/// The options for the archive of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveConfig {
    pub is_on: bool,
    /// The value of `etcd-s3-archive`. [`SnapshotConfig::uploads_archive`] also considers the other options.
    pub uploads: bool,
    /// True if `etcd-s3-archive` is not set, so that [`SnapshotConfig::with_cluster_default`] decides `uploads`.
    pub has_default_uploads: bool,
    /// The longest time for which a change waits before it is written.
    pub interval: Duration,
    pub retention: Duration,
    /// The maximum size on this server, in bytes.
    pub max_size: u64,
}

impl ArchiveConfig {
    #[must_use]
    pub fn retention_ms(&self) -> u64 {
        u64::try_from(self.retention.as_millis()).unwrap_or(u64::MAX)
    }
}

/// The options for automatic defragmentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MaintenanceConfig {
    pub auto_defrag: bool,
    /// The number of reclaimable bytes that triggers a defragmentation. If this is `None`, the server defragments only
    /// near the quota.
    pub defrag_threshold: Option<u64>,
}

/// The options for the web dashboard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DashboardConfig {
    /// The file that contains the password for read-only access.
    pub password_file: Option<PathBuf>,
    /// The dashboard's own certificate and port. If this is `None`, the dashboard shares the port and certificate of
    /// the control API.
    pub own: Option<DashboardCertificate>,
}

/// A certificate that the dashboard uses instead of the cluster's certificate, and the separate port that this
/// requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DashboardCertificate {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub port: u16,
}

impl SnapshotConfig {
    /// Returns the settings to store with the backups, or `None` while they lack the recipients.
    #[must_use]
    pub fn settings_to_save(&self) -> Option<&quorate_plan::history::record::SavedSettings> {
        self.encryption.unread_recipients().is_none().then_some(&self.saved)
    }

    /// Checks whether the archive of changes is sent to the bucket.
    #[must_use]
    pub fn uploads_archive(&self) -> bool {
        self.archive.is_on && self.archive.uploads && self.s3.is_on
    }

    /// Returns these settings for a cluster that does or does not upload its archive by default.
    #[must_use]
    pub fn with_cluster_default(&self, uploads: bool) -> Self {
        let uploads = if self.archive.has_default_uploads { uploads } else { self.archive.uploads };
        Self { archive: ArchiveConfig { uploads, ..self.archive.clone() }, ..self.clone() }
    }

    /// Returns the snapshot directory, which defaults to `server/db/snapshots` in the data directory.
    #[must_use]
    pub fn place(&self, data: &DataDir) -> PathBuf {
        self.dir.clone().unwrap_or_else(|| data.snapshots())
    }

    /// Returns the retention policy for local snapshots, which combines the retention count with the additional rules.
    #[must_use]
    pub fn policy(&self) -> RetentionPolicy {
        RetentionPolicy { last: self.rules.last.or(Some(self.retention)), ..self.rules }
    }

    /// Returns the retention policy for snapshots in S3. It equals the local policy unless `etcd-s3-retention` is set.
    #[must_use]
    pub fn s3_policy(&self, s3: &S3Config) -> RetentionPolicy {
        match s3.retention {
            // Keep all snapshots, regardless of the local rules.
            Some(0) => RetentionPolicy::default(),
            Some(count) => RetentionPolicy { last: Some(count), ..self.rules },
            None => self.policy(),
        }
    }
}

impl EtcdConfig {
    /// Returns the value of an etcd flag in `etcd-arg`.
    #[must_use]
    pub fn argument(&self, key: &str) -> Option<&str> {
        self.args.iter().find(|arg| arg.key == key).map(|arg| arg.value.as_str())
    }

    /// Checks whether the operator has chosen how much history etcd keeps.
    #[must_use]
    pub fn has_compaction_setting(&self) -> bool {
        ["auto-compaction-mode", "auto-compaction-retention"].into_iter().any(|key| self.argument(key).is_some())
    }

    /// Returns the quota in bytes, taking `etcd-arg` into account, or 0 if there is no limit.
    #[must_use]
    pub fn effective_quota(&self) -> u64 {
        let Some(given) = self.argument("quota-backend-bytes") else { return self.quota_backend_bytes };
        // As in etcd's server/storage/quota.go, 0 selects the default and a negative value disables the limit.
        match given.parse::<i64>() {
            Ok(0) => ETCD_DEFAULT_QUOTA,
            Ok(bytes) => u64::try_from(bytes).unwrap_or(0),
            Err(_) => self.quota_backend_bytes,
        }
    }
}

const ETCD_DEFAULT_QUOTA: u64 = 2 << 30;

/// The default heartbeat interval for a cluster with several members.
pub const DEFAULT_HEARTBEAT_MILLIS: u32 = 100;

/// The default election timeout for a cluster with several members.
pub const DEFAULT_ELECTION_MILLIS: u32 = 1000;

/// The complete, validated configuration of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "each is an option of its own")]
pub struct Config {
    /// The flags to include in suggested commands, so that those commands act on this server.
    pub invocation: CliInvocation,
    /// The drop-in file that `quorate adopt` has written, if it exists.
    pub adopted_file: Option<PathBuf>,
    /// The absolute path of the data directory.
    pub data_dir: PathBuf,
    /// Whether debug logging is enabled for quorate and etcd.
    pub debug: bool,
    pub log_format: LogFormat,
    /// The name of this server, which is a DNS label. The etcd member name starts with it.
    pub node_name: String,
    /// The host name in lowercase, including any domain.
    pub host_name: String,
    /// True if `node-ip` is not set, and the host has neither the recorded address nor a default route.
    pub is_offline: bool,
    /// The server's recorded address, if `node-ip` is not set and the host lacks that address.
    pub missing_address: Option<IpAddr>,
    /// The addresses of this node. There is always at least one, and etcd uses the first.
    pub node_ips: Vec<IpAddr>,
    /// The DNS name that replaces the first address in the URLs that this server advertises.
    pub advertise_host: Option<String>,
    /// The external addresses of this node, which are added to the certificates.
    pub node_external_ips: Vec<IpAddr>,
    /// The address of the remote listener. If this is `None`, the first node address is used.
    pub bind_address: Option<IpAddr>,
    /// The port of the remote listener, which serves the control API to other servers and remote commands.
    pub supervisor_port: u16,
    /// The port for quorate's own metrics and health endpoints.
    pub metrics_port: u16,
    /// The address for `metrics_port`. If this is `None`, loopback is used.
    pub metrics_bind_address: Option<IpAddr>,
    /// The shell command to run when a problem starts or ends.
    pub on_event: Option<String>,
    /// The URL to request while the server is serving and its backups are current.
    pub heartbeat_url: Option<HeartbeatUrl>,
    /// The dashboard's options, or `None` if it is disabled.
    pub dashboard: Option<DashboardConfig>,
    /// Additional DNS names and IP addresses for the certificates.
    pub tls_sans: Vec<String>,
    /// The client certificates that this server issues and renews for applications.
    pub client_certificates: Vec<ClientCertificate>,
    /// The URLs from `client-urls-password` and `client-urls-open`, on which clients need no certificate.
    pub client_urls: Vec<ClientUrl>,
    /// The file with the password with which the server enables authentication.
    pub root_password_file: Option<PathBuf>,
    /// The servers of the cluster to join, or all the founders of a new cluster, including this server.
    pub servers: Vec<ServerUrl>,
    /// True if `--server` was passed with an empty value.
    pub is_server_empty: bool,
    /// True if this server bootstraps a cluster that other servers will join.
    pub cluster_init: bool,
    /// True if any option enables the remote listener.
    pub is_remote_configured: bool,
    /// The token from `token` or `token-file`. This is also `None` if the token file does not exist yet.
    pub token: Option<Secret>,
    /// The path of the token file. This is `None` if `token` comes from a source with higher precedence.
    pub token_file: Option<PathBuf>,
    /// The datastore to use if the server has no data yet. Existing data stays in its current datastore.
    pub datastore: Datastore,
    /// True if `datastore-endpoint` is set explicitly.
    pub is_datastore_set: bool,
    /// The connection settings of the shared database, if `datastore-endpoint` names one.
    pub shared: Option<SharedDatabaseConfig>,
    /// The external etcd that this server backs up instead of running its own, if `datastore-endpoint` names one.
    pub external: Option<ExternalEtcdConfig>,
    pub etcd: EtcdConfig,
    pub snapshot: SnapshotConfig,
    pub maintenance: MaintenanceConfig,
    /// Whether to start an empty cluster even though the data directory has a record of a cluster whose data is gone.
    pub new_cluster: bool,
    /// Whether the server stays up, and retries, if it refuses to start.
    pub waits_on_refusal: bool,
    /// The backup to restore instead of creating an empty cluster.
    pub restore_if_new: Option<InitialBackup>,
    /// Whether to make this server the only member of a new cluster.
    pub cluster_reset: bool,
    /// The file or environment variable that sets `cluster-reset`, if it was not passed as a flag. Unlike a flag, such
    /// a setting also applies to the next start.
    pub cluster_reset_in: Option<String>,
    /// The snapshot to restore with `cluster_reset`.
    pub cluster_reset_restore_path: Option<String>,
    /// The fixed revision bump of a restore. See [`Self::revision_bump`].
    pub cluster_reset_bump_revision: u64,
    /// True if `cluster-reset-bump-revision` is not set, so that a restore derives the new revision from the clock.
    pub bumps_by_clock: bool,
    /// The number of retired data directories to keep.
    pub etcd_old_retention: u32,
    /// The remote server to send commands to, instead of the local server.
    pub etcd_server: Option<ServerUrl>,
    /// The token for `etcd_server`, from `etcd-token` or `etcd-token-file`.
    pub etcd_token: Option<Secret>,
}

impl Config {
    /// Checks whether this server backs up an external etcd. The running server may have that setting as a flag. This
    /// blocks.
    #[must_use]
    pub fn backs_up_external_etcd(&self) -> bool {
        self.external.is_some() || self.data().external().exists()
    }

    /// Turns S3 off or on again, as this server's record of a suspect folder requires. This blocks.
    pub fn avoid_suspect_folder(&mut self) {
        self.snapshot.s3 = self.snapshot.s3.avoiding(crate::s3::suspect_file::load(&self.data()).as_ref());
    }

    /// Returns the value of `cluster-reset-bump-revision`, or `None` if the new revision is derived from the clock.
    #[must_use]
    pub fn revision_bump(&self) -> Option<u64> {
        (!self.bumps_by_clock).then_some(self.cluster_reset_bump_revision)
    }

    /// Returns the configured quota in bytes, or 0 if there is none. The quota of an external etcd is only configured
    /// if `etcd-arg` repeats it.
    #[must_use]
    pub fn known_quota(&self) -> u64 {
        let is_unknown = self.external.is_some() && self.etcd.argument("quota-backend-bytes").is_none();
        if is_unknown { 0 } else { self.etcd.effective_quota() }
    }

    /// Returns the data directory, which provides the paths of the server's files.
    #[must_use]
    pub fn data(&self) -> DataDir {
        DataDir::new(&self.data_dir).with_etcd_user(self.etcd.user.clone())
    }

    /// Returns the configured datastore. If `datastore-endpoint` is not set, returns `present`, the datastore that
    /// currently holds the data.
    #[must_use]
    pub fn datastore_or(&self, present: Datastore) -> Datastore {
        if self.is_datastore_set { self.datastore } else { present }
    }

    /// Returns the subject alternative names for the server and peer certificates, which are the node name, the node's
    /// addresses, the addresses of its client URLs with TLS, `advertise-host` and `tls-san`.
    #[must_use]
    pub fn certificate_names(&self) -> SubjectAltNames {
        let relayed = self.client_urls.iter().filter(|url| url.is_tls);
        let relayed = relayed.map(|url| url.advertised_ip.unwrap_or(url.address.ip()));
        let relayed = relayed.filter(|address| !address.is_unspecified() && !address.is_loopback());

        let own = self.node_ips.iter().chain(&self.node_external_ips).copied();
        let addresses: Vec<String> = own.chain(relayed).map(|address| address.to_string()).collect();
        let names =
            std::iter::once(&self.node_name).chain(&addresses).chain(&self.advertise_host).chain(&self.tls_sans);
        SubjectAltNames::new(names.map(String::as_str))
    }

    /// Returns the URL at which other servers reach this server's control API.
    #[must_use]
    pub fn control_url(&self) -> ServerUrl {
        match self.bind_address.filter(|address| !address.is_unspecified() && self.advertise_host.is_none()) {
            Some(bound) => ServerUrl::new(bound, self.supervisor_port),
            None => self.advertised_url(self.supervisor_port),
        }
    }

    /// Returns the URL at which other hosts reach `port` on the first node address. Its host is `advertise-host`, if
    /// that is set.
    #[must_use]
    pub fn advertised_url(&self, port: u16) -> ServerUrl {
        ServerUrl { host: self.advertise_host.clone().unwrap_or_else(|| self.node_ip().to_string()), port }
    }

    /// Makes this process reach the server's own listeners without resolving `advertise-host`.
    pub fn register_own_listeners(&self) {
        let Some(name) = &self.advertise_host else { return };
        let register = |address, port| quorate_base::host::register_own_listener(name, (address, port).into());

        let bound = self.bind_address.filter(|address| !address.is_unspecified());
        register(bound.unwrap_or(self.node_ip()), self.supervisor_port);
        if self.external.is_none() {
            register(self.node_ip(), self.etcd.client_port);
            register(self.node_ip(), self.etcd.peer_port);
        }
    }

    /// Returns the URL that clients of `listener` discover for this server.
    #[must_use]
    pub fn advertised_client_url(&self, listener: &ClientUrl) -> String {
        listener.advertised(self.node_ip(), &self.advertised_url(0).host)
    }

    /// Checks whether `url` has one of this server's own IP addresses and its `supervisor-port`.
    ///
    /// DNS names and external addresses do not count, because they may lead to a load balancer in front of all servers.
    /// `launcher::start::founders` identifies those URLs by connecting to them.
    #[must_use]
    pub fn has_address(&self, url: &ServerUrl) -> bool {
        let is_own = |address| self.node_ips.contains(&address) || self.bind_address == Some(address);
        url.port == self.supervisor_port && url.address().is_some_and(is_own)
    }

    /// Checks whether this server's remote listener binds to the given address and port, in which case no other program
    /// can listen there.
    #[must_use]
    pub fn listens_on(&self, address: IpAddr, port: u16) -> bool {
        let is_bound = match self.bind_address {
            Some(any) if any.is_unspecified() => address.is_loopback() || self.node_ips.contains(&address),
            Some(bound) => bound == address,
            None => self.node_ip() == address,
        };
        is_bound && port == self.supervisor_port
    }

    /// Checks whether `url` may refer to this server, judging by its port and by all of the server's names and
    /// addresses. Use this for the URLs in `server`, which may be any alias or a load balancer.
    #[must_use]
    pub fn is_own(&self, url: &ServerUrl) -> bool {
        let is_alias = url.address().is_none() && self.tls_sans.iter().any(|name| name.eq_ignore_ascii_case(&url.host));
        self.may_have_published(url) || (is_alias && url.port == self.supervisor_port)
    }

    /// Checks whether a URL that some server has published for itself may be this server's. `tls-san` says nothing
    /// about that, because an adopted or restored server can have the names of other servers there.
    #[must_use]
    pub fn may_have_published(&self, url: &ServerUrl) -> bool {
        let mut addresses = self.node_ips.iter().chain(&self.node_external_ips).chain(&self.bind_address);
        let mut names = [&self.node_name, &self.host_name].into_iter().chain(&self.advertise_host);
        let is_ours = match url.address() {
            Some(address) => addresses.any(|own| *own == address),
            None => names.any(|name| name.eq_ignore_ascii_case(&url.host)),
        };
        is_ours && url.port == self.supervisor_port
    }

    /// Checks whether `server` lists several URLs. If such a list includes this server, the listed servers bootstrap a
    /// cluster together. A single URL always refers to a cluster to join.
    #[must_use]
    pub const fn is_founder(&self) -> bool {
        self.servers.len() > 1
    }

    /// Returns `(heartbeat interval, election timeout)` in milliseconds for a cluster with several members, taking
    /// `etcd-arg` into account.
    #[must_use]
    pub fn cluster_timing(&self) -> (u32, u32) {
        let argument = |key| self.etcd.argument(key).and_then(|text| text.parse().ok());
        let heartbeat = argument("heartbeat-interval").or(self.etcd.heartbeat_millis);
        let election = argument("election-timeout").or(self.etcd.election_millis);
        (heartbeat.unwrap_or(DEFAULT_HEARTBEAT_MILLIS), election.unwrap_or_else(|| self.default_election_millis()))
    }

    /// Returns [`DEFAULT_ELECTION_MILLIS`], unless a test has raised it to avoid elections on a busy machine. A SQL
    /// datastore has no elections, and only derives the shortest lease from it.
    fn default_election_millis(&self) -> u32 {
        if !self.datastore.is_etcd() {
            return DEFAULT_ELECTION_MILLIS;
        }

        let usual = Duration::from_millis(DEFAULT_ELECTION_MILLIS.into());
        u32::try_from(faults::tunable("QUORATE_TEST_ELECTION_MS", usual).as_millis()).unwrap_or(DEFAULT_ELECTION_MILLIS)
    }

    /// Returns the server's recorded address, if it has fallen back to loopback because the host is offline.
    #[must_use]
    pub fn awaited_address(&self) -> Option<IpAddr> {
        if self.is_offline { self.missing_address } else { None }
    }

    /// Extends the timeout of a request to another server, according to the election timeout.
    #[must_use]
    pub fn peer_timeout(&self, usual: std::time::Duration) -> std::time::Duration {
        quorate_plan::timeout::for_peer(usual, self.cluster_timing().1)
    }

    /// Returns the address that etcd advertises and, in addition to loopback, listens on.
    #[must_use]
    pub fn node_ip(&self) -> IpAddr {
        self.node_ips.first().copied().unwrap_or(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST))
    }
}
