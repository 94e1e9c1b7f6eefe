//! Types for `GET /v1/status`, which returns everything that `quorate status` shows. `docs/reference/json.md` documents
//! the fields.

use quorate_base::clock;
use quorate_base::text::string_enum::OpenEnum;
use quorate_base::version::EtcdVersion;
use quorate_config::Datastore;
use quorate_config::encryption::{EncryptionConfig, EncryptionMode};
use quorate_config::server_url::ServerUrl;
use quorate_etcd::child::handle::ChildState;
use quorate_pki::CertificateExpiry;
use quorate_pki::backup::KeyId;
use quorate_plan::archive::name::Timeline;
use quorate_plan::at_risk::DataAtRisk;
use quorate_plan::at_risk::check::BucketCheck;
use quorate_plan::client_access::ClientAccess;
use quorate_plan::compaction_check::StoredHash;
use quorate_plan::condition::{HealthCondition, HealthProblem};
use quorate_plan::data_split::DataSplit;
use quorate_plan::doubt::{AgreedPoint, CompactionHash, DoubtMark};
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::history::stored::StoredData;
use quorate_plan::incident::{Incident, ServerEvidence};
use quorate_plan::member_faults::MemberFaults;
use quorate_plan::server_setup::ServerSetup;
use quorate_plan::space::outlook::SpaceOutlook;
use quorate_plan::witness::CopyRecord;
use quorate_snapshot::manifest::{EncryptionKey, ManifestEncryption};
use serde::{Deserialize, Serialize};

use crate::archive::ArchiveStatus;
use crate::drills::DrillOutcome;
use crate::external::ExternalStatus;
use crate::maintenance::MaintenanceMode;
use crate::members::{MemberRole, QuorumSummary};
use crate::retired::RetiredData;
use crate::rolling::LocalRollingStatus;

/// The response to `GET /v1/status`, which describes a server and its view of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerStatus {
    /// True if `health` is `healthy`.
    pub healthy: bool,
    /// The overall health: `healthy`, `degraded` or `unhealthy`.
    #[serde(default = "not_sent")]
    pub health: HealthCondition,
    /// The message of the most severe problem.
    pub reason: Option<String>,
    /// The current problems, most severe first.
    #[serde(default)]
    pub problems: Vec<HealthProblem>,
    /// Warnings about security, the token, exported certificates and ignored settings, which do not affect `health`.
    #[serde(default)]
    pub warnings: Vec<SecurityWarning>,
    /// The node name of the responding server.
    pub node: String,
    pub client_url: String,
    pub local_client_url: String,
    pub peer_url: String,
    /// The URLs that clients can use, which are the local URL followed by the URLs of the other voters.
    #[serde(default)]
    pub client_urls: Vec<String>,
    /// The URLs on which this server listens for clients without a certificate.
    #[serde(default)]
    pub client_listeners: Vec<ClientListenerStatus>,
    /// The options that a reload found changed, but that only take effect at the next restart.
    #[serde(default)]
    pub pending_restart: Vec<String>,
    /// The path of the data directory.
    pub data_dir: String,
    pub launcher: LauncherStatus,
    pub etcd: EtcdProcessStatus,
    /// Set if the server backs up an external etcd instead of running its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalStatus>,
    /// The datastore that holds the data.
    #[serde(default)]
    pub datastore: Datastore,
    /// The datastore in the configuration, which applies only to a server without data.
    #[serde(default)]
    pub configured_datastore: Datastore,
    /// The recorded cluster ID, in hexadecimal. Unlike `member`, it is available even while etcd is not responding.
    #[serde(default)]
    pub cluster_id: Option<String>,
    /// The status of the local member, or `None` while etcd is not responding.
    pub member: Option<MemberStatus>,
    /// All servers in the cluster, as seen by this server.
    #[serde(default)]
    pub servers: Vec<ServerView>,
    /// The time at which the other servers were last polled, in RFC 3339 format. It is `None` on a standalone server.
    #[serde(default)]
    pub servers_seen: Option<String>,
    #[serde(default)]
    pub size: QuorumSummary,
    /// The number of additional voters that the cluster can lose. It equals `size.failures_tolerated`.
    #[serde(default)]
    pub failures_tolerated: usize,
    #[serde(default)]
    pub snapshots: SnapshotsStatus,
    /// How backups are encrypted and signed. Earlier versions do not report it.
    #[serde(default)]
    pub encryption: Option<EncryptionStatus>,
    /// The archive of changes, if it is on.
    #[serde(default)]
    pub archive: Option<ArchiveStatus>,
    /// What would be lost if all servers died now. Earlier versions do not report it.
    #[serde(default)]
    pub at_risk: Option<DataAtRisk>,
    /// The voters whose compactions cannot be compared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uncompared: Vec<UncomparedMember>,
    /// This server's last check of the bucket. Only the response for the other servers has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_check: Option<BucketCheck>,
    /// The settings that should be the same on all servers. Only `/v1/status/own` includes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup: Option<ServerSetup>,
    /// The faults of the local member. Only the response for the other servers has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_faults: Option<MemberFaults>,
    /// This server's evidence about elections and stalls. Only the response for the other servers has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<ServerEvidence>,
    /// The recent elections and stalls of the cluster, newest first.
    #[serde(default)]
    pub incidents: Vec<Incident>,
    pub certificates: Vec<CertificateValidity>,
    /// True if the server tells the chain of a CA from the CAs that it trusts, which 0.6.0 and earlier do not.
    #[serde(default)]
    pub limits_trust: bool,
    /// The cluster's maintenance mode, while it is on.
    #[serde(default)]
    pub maintenance: Option<MaintenanceMode>,
    /// The last rolling operation, and this server's step in it.
    #[serde(default)]
    pub rolling: Option<LocalRollingStatus>,
    pub disk: DiskStatus,
    /// When the database will be full, and what fills it.
    #[serde(default)]
    pub space: SpaceOutlook,
    /// The data directories that resets and restores have retired, newest first.
    #[serde(default)]
    pub old_data: Vec<RetiredData>,
}

/// Returns the default for `health`, because earlier versions send only `healthy`.
const fn not_sent() -> HealthCondition {
    HealthCondition::Unhealthy
}

impl ServerStatus {
    /// Returns the server's health. Unlike the `health` field, this is also correct for a healthy server that runs an
    /// earlier version.
    #[must_use]
    pub const fn condition(&self) -> HealthCondition {
        if self.healthy { HealthCondition::Healthy } else { self.health }
    }

    /// Returns why the server should not receive clients, or `None` if it is ready.
    #[must_use]
    pub fn why_not_ready(&self) -> Option<&str> {
        if self.problems.is_empty() {
            // The earliest versions list no problems.
            return (self.condition() == HealthCondition::Unhealthy).then(|| self.reason.as_deref().unwrap_or("?"));
        }
        self.problems.iter().find(|problem| problem.prevents_readiness()).map(|problem| problem.message.as_str())
    }
}

/// A URL from `client-urls-password` or `client-urls-open`, and whether it is being served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientListenerStatus {
    pub url: String,
    pub access: ClientAccess,
    pub is_served: bool,
    /// The reason why the URL is not being served.
    pub reason: Option<String>,
    /// Set if other machines can reach the URL, and it is open or unencrypted.
    pub warning: Option<String>,
}

/// Which parts of a server respond to requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reachability {
    /// The server's control API responds.
    ControlApi,
    /// Only the server's etcd responds.
    Etcd,
    /// Neither the control API nor etcd responds.
    #[default]
    No,
}

/// One server in the cluster, as seen by the responding server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "each is a field of the response")]
pub struct ServerView {
    pub node: String,
    /// The member ID, in hexadecimal.
    pub id: String,
    /// The member name, which is empty until the server's etcd has started.
    pub name: String,
    pub role: MemberRole,
    pub is_learner: bool,
    /// True for the responding server.
    pub is_self: bool,
    pub reachable: Reachability,
    /// True if another service than quorate runs the member, because the cluster is only partly adopted.
    #[serde(default)]
    pub is_unmanaged: bool,
    /// The reason why the server's etcd or control API is not responding.
    pub reason: Option<String>,
    /// The health that the server reports for itself.
    pub health: Option<HealthCondition>,
    pub control_url: Option<ServerUrl>,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    /// The server's quorate version.
    pub version: Option<String>,
    pub etcd_version: Option<String>,
    pub revision: Option<i64>,
    /// The number of entries in the leader's log that the member has not applied yet.
    pub raft_lag: Option<u64>,
    /// The size of the database file, in bytes.
    pub db_size: Option<i64>,
    /// The number of bytes in the database file that are in use.
    pub db_in_use: Option<i64>,
    /// The round-trip time of a small request to the server's control API.
    pub round_trip_ms: Option<f64>,
    /// How far the server's clock is ahead of the responding server's clock.
    pub clock_offset_ms: Option<i64>,
    /// The certificates of another server, if its control API responds.
    #[serde(default)]
    pub certificates: Vec<CertificateValidity>,
    /// The newest good snapshot of another server, if its control API responds.
    #[serde(default)]
    pub last_snapshot: Option<GoodSnapshot>,
    /// True if another server has not read its snapshot directory yet, so that `last_snapshot` is unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_listing_snapshots: bool,
    /// The last snapshot that another server has uploaded, if its control API responds.
    #[serde(default)]
    pub last_upload: Option<GoodSnapshot>,
}

/// The part of the response to `GET /v1/status/own` that a server reads when it polls another server.
#[derive(Clone, Debug, Deserialize)]
pub struct PolledStatus {
    /// The current node name, which may have changed since the member was added.
    #[serde(default)]
    pub node: String,
    pub health: HealthCondition,
    /// The problems of the polled server itself, most severe first.
    #[serde(default)]
    pub problems: Vec<HealthProblem>,
    pub launcher: LauncherStatus,
    pub member: Option<MemberStatus>,
    #[serde(default)]
    pub certificates: Vec<CertificateValidity>,
    #[serde(default)]
    pub encryption: Option<EncryptionStatus>,
    #[serde(default)]
    pub archive: Option<ArchiveStatus>,
    #[serde(default)]
    pub bucket_check: Option<BucketCheck>,
    #[serde(default)]
    pub setup: Option<ServerSetup>,
    #[serde(default)]
    pub at_risk: Option<DataAtRisk>,
    #[serde(default)]
    pub member_faults: MemberFaults,
    #[serde(default)]
    pub evidence: Option<ServerEvidence>,
    #[serde(default)]
    pub space: SpaceOutlook,
    #[serde(default)]
    pub snapshots: SnapshotsStatus,
}

impl PolledStatus {
    /// Checks whether the server considers itself the uploader of the archive.
    #[must_use]
    pub fn is_uploading(&self) -> bool {
        self.archive.as_ref().is_some_and(|archive| archive.is_uploading)
    }
}

/// The status of the `quorate server` process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LauncherStatus {
    pub version: String,
    pub pid: u32,
    /// The start time, in RFC 3339 format.
    pub started: String,
    /// True if this server has created the cluster, and has yet to restart etcd with its final settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_founding: bool,
}

/// The status of the etcd process that the server supervises.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EtcdProcessStatus {
    /// The state: `stopped`, `starting`, `learner`, `ready`, `stopping`, `backoff`, `failed` or `external`.
    pub state: OpenEnum<ChildState>,
    /// The process ID, while etcd is running.
    pub pid: Option<i32>,
    pub version: String,
    /// The next minor version of etcd, if the server's executable embeds it and it is no newer than a new cluster's.
    #[serde(default)]
    pub available_upgrade: Option<EtcdVersion>,
    /// The path of the etcd executable.
    pub binary: String,
    /// The value of `etcd-binary`, if it was set by a flag or an environment variable. Other commands cannot find such
    /// a value in the configuration files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_binary: Option<String>,
    /// The start time of the process, in RFC 3339 format.
    pub started: Option<String>,
    /// The time that etcd took to become ready.
    pub ready_after_ms: Option<u64>,
    pub restarts: u64,
    /// A description of the last unexpected exit.
    pub last_exit: Option<String>,
    /// etcd's most recent log lines, while it is not healthy.
    pub last_lines: Vec<String>,
    /// The number of etcd's log lines that were dropped by rate limiting.
    pub dropped_lines: u64,
}

/// The status of the server's own etcd member. Sizes are in bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberStatus {
    pub name: String,
    /// The member ID, in hexadecimal.
    pub id: String,
    /// The cluster ID, in hexadecimal.
    pub cluster_id: String,
    /// A counter that increases with every reset, restore or deliberate start of a new cluster.
    pub epoch: u64,
    /// The number of members, including learners.
    pub members: usize,
    pub is_leader: bool,
    /// The leader's member ID, in hexadecimal.
    pub leader_id: String,
    pub revision: i64,
    pub db_size: i64,
    pub db_in_use: i64,
    /// The database quota, or 0 if there is no limit.
    pub db_quota: u64,
    /// The active alarms, such as `NOSPACE`.
    pub alarms: Vec<String>,
}

/// The name and expiry of a certificate or CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateValidity {
    pub name: String,
    /// The expiry time, in RFC 3339 format.
    pub expires: String,
    pub days_left: u64,
}

impl From<&CertificateExpiry> for CertificateValidity {
    fn from(expiry: &CertificateExpiry) -> Self {
        Self {
            name: expiry.name.into(),
            expires: clock::rfc3339(expiry.not_after),
            days_left: expiry.days_left().unwrap_or(0),
        }
    }
}

/// The status of a server's snapshots, uploads and restore drills.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotsStatus {
    pub dir: String,
    /// The latest snapshot that passed verification and has not changed since.
    pub last_good: Option<GoodSnapshot>,
    /// True if the server has not read its snapshot directory yet, so that `last_good` is unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unlisted: bool,
    /// The last time that any snapshot passed verification, in RFC 3339 format.
    pub last_verified: Option<String>,
    /// The number of failures since the last successful snapshot.
    pub failures: u64,
    pub last_failure: Option<String>,
    /// The time of the next scheduled snapshot, in RFC 3339 format. It is set only once etcd is serving.
    pub next: Option<String>,
    /// Whether snapshots are scheduled, or `None` if that is unknown.
    #[serde(default)]
    pub is_scheduled: Option<bool>,
    /// The status of uploads to S3, if they are enabled or any are pending.
    #[serde(default)]
    pub s3: Option<UploadsStatus>,
    /// The status of restore drills, if any have run or are scheduled.
    #[serde(default)]
    pub drill: Option<DrillsStatus>,
    /// The timelines with backups that may be from this cluster, but are not in its history.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_timelines: Vec<String>,
    /// Whether the bucket shows which timelines the current timeline replaces. It is `None` without S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline_record: Option<RecordUpload>,
    /// The timeline that the server is serving, if the archive is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
    /// When the server first served on its present machine, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_start_ms: Option<u64>,
    /// The data that the member had on disk when the server started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_at_start: Option<StoredData>,
    /// What the server knows about the agreement of the members, on which it depends whether their backups are right.
    #[serde(default, skip_serializing_if = "AgreementStatus::is_empty")]
    pub agreement: AgreementStatus,
    /// Set if the cluster was restored with `--s3-as-of`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspect_folder: Option<quorate_plan::suspect_folder::SuspectFolder>,
}

/// When a server's member last agreed with a quorum, and which members have had wrong data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgreementStatus {
    pub agreed: Option<AgreedPoint>,
    /// The hashes of the member's last compactions. Some may be invalid, so they only ever prove an agreement.
    pub compactions: Vec<CompactionHash>,
    /// The member that this is about. It is empty until the member has served, and in quorate 0.7.0 and earlier.
    pub member_id: String,
    /// The valid hashes of the member's last compactions. They are missing in quorate 0.7.0 and earlier.
    pub stored_hashes: Option<Vec<StoredHash>>,
    /// Why the member never has such hashes.
    pub why_uncompared: Option<String>,
    /// Set if the member has copied its data from another member.
    pub copy: Option<CopyRecord>,
    /// A difference between members that no quorum could settle.
    pub split: Option<DataSplit>,
    /// The marks on the members of this cluster.
    pub marks: Vec<DoubtMark>,
}

/// A voter whose keys and values are not compared with the other members'.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncomparedMember {
    pub node: String,
    pub reason: String,
}

impl UncomparedMember {
    #[must_use]
    pub fn description(&self) -> String {
        format!("the data of {} is not compared with the other members, because {}", self.node, self.reason)
    }
}

impl AgreementStatus {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// How far the upload of the current timeline's record has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RecordUpload {
    Uploaded,
    /// The last attempt has failed, and the server keeps retrying.
    Failed,
    #[default]
    #[serde(other)]
    Pending,
}

impl RecordUpload {
    /// Returns the warning for an operator whose restore is complete, unless the bucket has its record.
    #[must_use]
    pub fn warning(self) -> Option<&'static str> {
        (self != Self::Uploaded).then_some(
            "the bucket has no record of this operation yet, and the server keeps trying to upload it. If all servers \
             are lost before then, a recovery from the bucket brings back the replaced data",
        )
    }
}

/// How a server encrypts and signs its backups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionStatus {
    /// The value of `etcd-snapshot-encryption`: `off`, `token` or `recipients`.
    pub mode: String,
    pub recipients: Vec<EncryptionKey>,
    /// The ID of the current token's key, if the mode is `token`.
    pub token_key: Option<KeyId>,
    /// True if an operator is known to have a copy of the current token.
    pub is_token_copied: bool,
    /// True if `latest`, base names and retention ignore backups without a valid signature.
    pub requires_signature: bool,
    /// The number of unencrypted snapshots in the snapshot directory, once it has been listed.
    pub plain_snapshots: Option<usize>,
}

impl EncryptionStatus {
    /// Returns the part of the status that follows from the configuration alone.
    #[must_use]
    pub fn of_config(config: &EncryptionConfig) -> Self {
        Self {
            mode: config.mode.word().to_owned(),
            recipients: config.recipients.iter().map(EncryptionKey::of_recipient).collect(),
            requires_signature: config.is_on() || config.requires_signature,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn is_on(&self) -> bool {
        self.mode != EncryptionMode::Off.word()
    }

    #[must_use]
    pub fn uses_token(&self) -> bool {
        self.mode == EncryptionMode::Token.word()
    }

    /// Describes who can decrypt new backups, such as `the token and 1 recipient`.
    #[must_use]
    pub fn describe_keys(&self) -> String {
        let token = self.uses_token().then(|| EncryptionKey { kind: "token".to_owned(), ..EncryptionKey::default() });
        ManifestEncryption { keys: token.into_iter().chain(self.recipients.iter().cloned()).collect(), seal: None }
            .to_string()
    }
}

/// The status of a server's restore drills.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DrillsStatus {
    /// The last drill, or the last drill of the bucket if only that has failed.
    pub last: Option<DrillOutcome>,
    /// This server's last drill of the newest state in its bucket.
    #[serde(default)]
    pub bucket: Option<DrillOutcome>,
    /// Why this server has postponed or skipped the last scheduled drill of its bucket.
    #[serde(default)]
    pub bucket_note: Option<String>,
    /// True if this server would drill its bucket on the schedule, and has not had to postpone or skip that.
    #[serde(default)]
    pub covers_bucket: bool,
    /// The time of the last successful drill, in RFC 3339 format.
    pub last_success: Option<String>,
    /// The total number of failed drills.
    pub failures: u64,
    /// The time of the next scheduled drill, in RFC 3339 format.
    pub next: Option<String>,
}

/// The status of a server's uploads to S3.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UploadsStatus {
    /// The destination as `s3://bucket/folder/`, or an empty string if it is unknown.
    pub place: String,
    pub pending: Vec<PendingUpload>,
    /// The latest uploaded snapshot. Its `name` is its URL.
    pub last: Option<GoodSnapshot>,
    /// The time of the latest upload, in RFC 3339 format.
    pub last_at: Option<String>,
}

/// A snapshot that is waiting to be uploaded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PendingUpload {
    pub name: String,
    /// The time since which the upload has been pending, in RFC 3339 format.
    pub since: String,
    pub failures: u32,
    pub last_failure: Option<String>,
}

/// A summary of a snapshot that passed verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoodSnapshot {
    pub name: String,
    /// The creation time, in RFC 3339 format.
    pub created: String,
    /// The stored size in bytes, after any compression.
    pub size: u64,
    pub revision: i64,
}

/// The status of the disk that holds the data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskStatus {
    /// The free space in bytes, if it is known.
    pub free: Option<u64>,
    /// The p99 latency of small synced writes, measured at startup.
    pub fsync_p99_ms: Option<f64>,
}
