//! Types for the `/v1/restore` routes, which restore a snapshot on all servers of a cluster.
//!
//! Users start a restore with a [`RestoreRequest`], and follow it with [`RestoreOutcome`]. The types from
//! [`PrepareRequest`] onward belong to the protocol between servers, which `docs/internals/restore.md` describes. Every
//! `operation` field holds the ID of a restore.

use std::collections::BTreeMap;

use quorate_base::error::ErrorReport;
use quorate_base::raft::LogPosition;
use quorate_config::server_url::ServerUrl;
use quorate_pki::backup::stream::{AgeHeader, FileKey};
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::authenticity::SignatureState;
use quorate_plan::restore::hazards::RestoredContents;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_plan::restore::note::{self, NoteKind, PlanNote};
use quorate_plan::restore_vote::{AcceptorState, RestoreDecision, RestoredEtcdStatus, VoteMessage};
use quorate_snapshot::archive::recent::DiscardedChanges;
use quorate_snapshot::leases::DroppedLeases;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::provenance::BackupOrigin;
use serde::{Deserialize, Serialize};

use crate::requester::Requester;

/// The request for `POST /v1/restore`, which starts or undoes a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "each is an option of its own")]
pub struct RestoreRequest {
    /// The name, base name, path or URL of the snapshot. It is empty for an undo.
    pub snapshot: String,
    /// The ID of a restore to undo by returning to the data from before it. An empty string selects the last restore.
    #[serde(default)]
    pub undo: Option<String>,
    /// S3 options by name, which override the server's configuration.
    #[serde(default)]
    pub s3: BTreeMap<String, String>,
    /// Set if `snapshot` is a file that the client has built from an earlier state of this folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspect_folder: Option<quorate_plan::suspect_folder::SuspectFolder>,
    /// The node names of servers that do not need to respond.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Whether to also exclude every server that does not respond.
    #[serde(default)]
    pub exclude_unreachable: bool,
    /// Whether a minority of the servers may restore if the cluster has no quorum. They then form a new cluster, as
    /// after a reset.
    #[serde(default)]
    pub without_quorum: bool,
    #[serde(default)]
    pub dry_run: bool,
    /// Whether a dry run skips the trial restore, and keeps the backup for the restore that follows.
    #[serde(default)]
    pub preview: bool,
    /// Whether a dry run with the trial restore keeps the backup too.
    #[serde(default)]
    pub stages_backup: bool,
    /// Whether to continue if a time may select outdated data.
    #[serde(default)]
    pub accept_loss: bool,
    /// Whether to also restore leases and the keys that are attached to them. An undo always restores them.
    #[serde(default)]
    pub keep_leases: bool,
    /// Whether to accept a plain copy of `member/snap/db`, which has no checksum.
    #[serde(default)]
    pub skip_hash_check: bool,
    /// Whether to restore the snapshot even if it has no keys.
    #[serde(default)]
    pub allow_empty: bool,
    /// The key of the snapshot's file, which the client has unwrapped from the response to `POST /v1/restore/header`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_key: Option<FileKey>,
    /// Who has asked for this, for the server's log.
    #[serde(default = "Requester::unknown")]
    pub requested_by: Requester,
}

/// Whether a server takes part in a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RestoreRole {
    /// The server restores the snapshot.
    Restores,
    /// The server does not take part, and copies the restored data when it returns.
    Excluded,
}

/// One server in a [`RestorePlan`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreServer {
    pub node: String,
    pub role: RestoreRole,
    /// The free space on the server's data disk in bytes, if it is known.
    #[serde(default)]
    pub free: Option<u64>,
    /// The number of bytes that the server needs until the restore is complete.
    #[serde(default)]
    pub needed: u64,
}

/// The response to `POST /v1/restore`, which describes the restore. It is sent before any etcd is stopped.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestorePlan {
    /// The random ID of the restore, or `None` for a dry run.
    pub operation: Option<String>,
    /// The location of the snapshot.
    pub snapshot: String,
    /// A name that refers to exactly this data, whatever is saved later. Pass it to the restore that follows a preview.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact_name: Option<String>,
    /// Describes the backup. It is `None` for an undo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<BackupOrigin>,
    /// What that backup lacks of the current data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<RestoreLoss>,
    /// In a plan, the prefixes of those changes, if the archive has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discards: Option<DiscardedChanges>,
    pub revision: i64,
    /// In a plan, roughly the revision from which the cluster will continue, if the restore bumps the revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bumped_revision: Option<i64>,
    /// The number of keys, including quorate's own keys.
    pub keys: u64,
    /// The size in bytes of the database that each server builds.
    pub db_size: u64,
    pub servers: Vec<RestoreServer>,
    /// The leases and attached keys that are not restored.
    #[serde(default)]
    pub dropped: DroppedLeases,
    /// Warnings and other messages for the user.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The kinds of the first `notes`. Add notes at the end, or with [`Self::prepend_notes`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub note_kinds: Vec<NoteKind>,
    /// Those of the `notes` that are about the choice of the snapshot, such as a missing signature.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub source_notes: Vec<String>,
    /// True if the data has keys under `/registry/`. One of the `notes` then lists the Kubernetes components to stop.
    #[serde(default)]
    pub kubernetes: bool,
    /// True if authentication is enabled now, but not in the restored data. One of the `notes` then warns about that.
    #[serde(default)]
    pub disables_auth: bool,
    /// True if the members differ in their data, so that an undo would have to choose a side, and will be refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_split: bool,
    /// The other servers, if the datastore is a shared database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sharing: Option<SharingServers>,
}

impl RestorePlan {
    pub fn prepend_notes(&mut self, first: impl IntoIterator<Item = PlanNote>) {
        note::prepend(&mut self.notes, &mut self.note_kinds, first);
    }

    #[must_use]
    pub fn notes_with_kinds(&self) -> Vec<PlanNote> {
        note::with_kinds(&self.notes, &self.note_kinds)
    }
}

/// The node names of the other servers of a shared database. They load the restored data from the database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharingServers {
    pub running: Vec<String>,
    pub stopped: Vec<String>,
}

/// A server's progress in the current step of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepProgress {
    pub step: String,
    /// The number of bytes processed.
    pub done: u64,
    /// The total number of bytes, or 0 if the step is not measured.
    pub total: u64,
}

/// The response to `GET /v1/restore`, which reports the state of the last cluster-wide restore that the server took
/// part in.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RestoreOutcome {
    pub operation: Option<String>,
    /// The time at which the restore was requested, in RFC 3339 format.
    #[serde(default)]
    pub started: Option<String>,
    /// The node names of the participating servers.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// The progress of each server, by node name.
    #[serde(default)]
    pub progress: BTreeMap<String, StepProgress>,
    /// The participants that do not respond, if the remaining servers cannot decide without them.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// Whether the restore was committed or rolled back. It is `None` until the servers have decided.
    pub decision: Option<RestoreDecision>,
    /// The reason for a rollback, if the responding server has one.
    pub failure: Option<ErrorReport>,
}

/// An item in the response to `GET /v1/restore/undoable`, which lists the restores whose previous data is still on this
/// server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UndoableRestore {
    pub operation: String,
    /// The start time, in RFC 3339 format.
    pub started: String,
    /// The name of the snapshot, or `None` if the restore was itself an undo.
    pub snapshot: Option<String>,
    /// The revision right after the restore. It is `None` if an earlier version of quorate ran the restore, or if the
    /// data has since been replaced again.
    pub restored_revision: Option<i64>,
}

/// The request for `POST /v1/restore/decide`, which makes the receiving server take over as coordinator and propose an
/// outcome.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DecideRequest {
    /// The ID of the restore, or an empty string for the last restore.
    pub operation: String,
    pub decision: RestoreDecision,
    /// The node names of servers whose etcd does not need to be running on the restored data.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Who has asked for this, for the server's log.
    #[serde(default = "Requester::unknown")]
    pub requested_by: Requester,
}

/// The request for `POST /v1/restore/prepare`, which makes a server build the new cluster's data while its etcd keeps
/// serving. The response is a stream that ends with a [`PrepareResponse`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "each is an option of its own")]
pub struct PrepareRequest {
    pub operation: String,
    /// The node on which the restore was requested. It provides the snapshot.
    pub coordinator: String,
    /// The time at which the restore was requested, in RFC 3339 format.
    pub started: String,
    /// The file name of the snapshot.
    pub snapshot: String,
    /// True if the file is the database from before an earlier restore, which has no checksum.
    #[serde(default, rename = "is_database")]
    pub is_undo: bool,
    /// Whether the file may be a plain copy of `member/snap/db`, which has no checksum.
    #[serde(default)]
    pub skip_hash_check: bool,
    /// Whether to drop leases. All servers must do the same, and earlier versions ignore this field and always keep
    /// leases.
    #[serde(default)]
    pub drop_leases: bool,
    /// Whether the snapshot may have no keys.
    #[serde(default)]
    pub allow_empty: bool,
    /// The size of the snapshot file, in bytes.
    pub size: u64,
    /// The amount to add to the revision.
    pub bump: u64,
    /// The revision of the current data, which the new revision must exceed.
    pub above: i64,
    /// The number of members before the restore, including excluded members.
    pub members: usize,
    /// The members of the new cluster.
    pub servers: Vec<NewClusterMember>,
    /// etcd's `initial-cluster-token`.
    pub cluster_token: String,
    /// The key of the snapshot's file, if it is encrypted. A server keeps it in memory until it has built its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_key: Option<FileKey>,
    /// The timeline and revision of the snapshot, for the new timeline's record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<ArchivePoint>,
    /// The end of the history that the snapshot is part of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_end: Option<ArchivePoint>,
    /// The folder that the servers must avoid, if the cluster is or was restored with `--s3-as-of`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspect_folder: Option<quorate_plan::suspect_folder::SuspectFolder>,
}

/// A member of the cluster that a restore creates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewClusterMember {
    pub node: String,
    /// The etcd member name.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub control_url: ServerUrl,
}

/// A summary of the data that a server has prepared. It must be identical on all servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareResponse {
    pub revision: i64,
    /// The number of keys, including quorate's own keys.
    pub keys: u64,
    /// etcd's checksum of all keys and values.
    pub hash_kv: u32,
    #[serde(default)]
    pub dropped: DroppedLeases,
    /// Describes the data for the plan. This field is not sent, because earlier versions do not have it.
    #[serde(skip)]
    pub contents: RestoredContents,
}

/// The request for routes that need only the ID of a restore, such as `POST /v1/restore/snapshot`, `/v1/restore/stop`
/// and `/v1/restore/discard`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreOperationRequest {
    pub operation: String,
}

/// The request for `POST /v1/restore/locate`, which looks for a snapshot on a server. If the server has it, it offers
/// the file at `/v1/restore/snapshot`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocateRequest {
    pub operation: String,
    /// The name or base name of the snapshot.
    pub snapshot: String,
}

/// The response to `POST /v1/restore/locate`. The response is null instead if the server has no such snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FoundSnapshot {
    pub name: String,
    /// The size of the file, in bytes.
    pub size: u64,
    /// The creation time, in Unix seconds.
    #[serde(default)]
    pub created: u64,
    /// The revision of the snapshot, or 0 if it is unknown.
    pub revision: i64,
    #[serde(default)]
    pub manifest: Option<Manifest>,
    /// The result of checking the manifest's signature on that server, which may know more former tokens.
    #[serde(default)]
    pub signature: Option<SignatureState>,
    /// The encryption header of the file, if it has one.
    #[serde(default)]
    pub header: Option<AgeHeader>,
    /// The warnings from that server's search, such as the snapshots that it skipped.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The response to `POST /v1/restore/header`, and the request for `POST /v1/restore/unwrap`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The snapshot's encryption header, or `None` if the snapshot is not encrypted.
    pub header: Option<AgeHeader>,
}

/// The response to `POST /v1/restore/retired`, which reports how recent a server's data from before a restore is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RetiredDataResponse {
    /// The position of the last WAL entry in that data, or `None` if it has no entries.
    pub last_entry: Option<LogPosition>,
}

/// The request for `POST /v1/restore/vote`, which carries one message in the vote on whether to commit or roll back.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VoteRequest {
    pub operation: String,
    pub message: VoteMessage,
}

/// A server's state in a prepared restore, which is the response to `POST /v1/restore/stop` and `POST
/// /v1/restore/vote`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteResponse {
    pub node: String,
    /// The server's state in the vote.
    pub voter: AcceptorState,
    /// The state of the server's etcd on the restored data.
    pub etcd: RestoredEtcdStatus,
}
