//! Types for `/v1/rolling` and `/v1/disruption`.
//!
//! A rolling operation runs on every server, one server at a time. A disruption is a short period in which a server
//! stops serving, and the other servers must allow it first.

use quorate_base::error::ErrorReport;
use quorate_config::server_url::ServerUrl;
use quorate_plan::rolling::{DisruptionRequest, StepState};
use serde::{Deserialize, Serialize};

use crate::maintenance::DefragResult;

/// The request for `POST /v1/disruption`, which asks another server to allow a disruption. It is repeated for as long
/// as the disruption lasts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AllowDisruptionRequest {
    /// The ID of this attempt.
    pub id: String,
    #[serde(flatten)]
    pub disruption: DisruptionRequest,
}

/// The request for `POST /v1/disruption/end`, which reports that a disruption has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EndDisruptionRequest {
    pub node: String,
    /// The ID of the attempt. `None` ends any disruption of the node, and is sent by a server that has restarted in the
    /// meantime.
    pub id: Option<String>,
}

/// The action that each server performs in a rolling operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RollingAction {
    /// Defragment the database.
    Defrag,
    /// Compact the history, defragment, and disarm NOSPACE.
    Free,
    /// Replace the server's keys and certificates.
    RenewCertificates,
    /// Trust the new CAs in addition to the current CAs. This is the first step of a CA rotation.
    TrustCa,
    /// Reissue the certificates from the new CAs. This is the second step of a CA rotation.
    SignWithCa,
    /// Stop trusting the old CAs. This is the last step of a CA rotation.
    DropOldCa,
    /// Restart quorate and its etcd, using the executables and configuration that are now on disk.
    Restart,
}

impl RollingAction {
    /// Checks whether a server that misses the operation would be left with keys or CAs that the other servers have
    /// replaced.
    #[must_use]
    pub const fn needs_every_server(self) -> bool {
        !matches!(self, Self::Defrag | Self::Free | Self::Restart)
    }
}

/// A rolling operation. Each server performs the action once the other servers allow it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingOperation {
    /// The random ID of the operation.
    pub id: String,
    pub act: RollingAction,
    /// The node on which the operation was requested.
    pub ordered_on: String,
    /// The start time, in RFC 3339 format.
    pub started: String,
    /// For a CA rotation, the hexadecimal SHA-256 of the certificate of the CA concerned.
    #[serde(default)]
    pub authority: Option<String>,
    /// The hexadecimal SHA-256 of that CA's public key, if no new CAs are staged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority_key: Option<String>,
    /// The participating servers, in the order that was planned when the operation started.
    pub servers: Vec<RollingServer>,
    /// The node names of servers that use the shared database but were not running, and so do not take part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<String>,
}

/// A server that takes part in a rolling operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingServer {
    pub node: String,
    pub control_url: ServerUrl,
}

/// The request for `POST /v1/rolling`, which starts a rolling operation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RollingRequest {
    pub act: RollingAction,
    /// Whether to only report what would be done, and whether the members would allow it.
    #[serde(default)]
    pub is_dry_run: bool,
}

/// One server's progress in a rolling operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingStep {
    pub node: String,
    /// The state of the step. It is `None` if the operation was not started, or if the server does not respond.
    pub state: Option<StepState>,
    /// The result of the step, if it defragmented the database.
    #[serde(default)]
    pub defragmented: Option<DefragResult>,
    #[serde(default)]
    pub failure: Option<ErrorReport>,
}

/// The last rolling operation and this server's step in it, which are available without contacting other servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalRollingStatus {
    pub operation: RollingOperation,
    pub step: RollingStep,
}

/// The response to `/v1/rolling`, which reports a rolling operation and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingStatus {
    /// The last operation, or `None` if there has not been one.
    pub operation: Option<RollingOperation>,
    /// The progress of each participating server.
    pub steps: Vec<RollingStep>,
}
