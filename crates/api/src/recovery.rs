//! Types for the `/v1/recovery` routes, with which a command hands a reset, restore or undo to a server that holds the
//! lock on the data directory. A command that finds the server stopped does the same work itself, with the same types.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_base::error::ErrorReport;
use quorate_base::version::EtcdVersion;
use quorate_config::Datastore;
use quorate_plan::command::CliInvocation;
use quorate_plan::history::record::SavedSettings;
use quorate_plan::restore::hazards::{BackupReview, RestoredContents};
use quorate_plan::restore::intent::RestoreIntent;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_plan::restore::method::RestoreSituation;
use quorate_plan::restore::note::{self, NoteKind, PlanNote};
use quorate_snapshot::archive::recent::DiscardedChanges;
use quorate_snapshot::leases::DroppedLeases;
use quorate_snapshot::provenance::BackupOrigin;
use serde::{Deserialize, Serialize};

use crate::requester::Requester;
use crate::retired::RetiredData;

/// Where to look for backups, and the keys that open them, in addition to the server's own settings.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupAccess {
    /// S3 options by name.
    pub s3: BTreeMap<String, String>,
    /// Whether to ignore the backups on this server.
    pub is_bucket_only: bool,
    /// The age private keys, one per line. The server forgets them when the request ends.
    pub identities: String,
    /// The token on the command line. The server rejects the request if it has another token.
    pub token: Option<String>,
}

/// The values are secret.
impl std::fmt::Debug for BackupAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupAccess").finish_non_exhaustive()
    }
}

/// The request for `POST /v1/recovery/assess`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AssessRequest {
    pub access: BackupAccess,
    /// Whether to list the backups.
    pub needs_backups: bool,
    /// Whether to check the server's own data, and compare it with the backups and any shared database.
    pub needs_comparison: bool,
    /// Whether to skip the wait for an election, because another check makes or has made it.
    pub is_quick: bool,
}

/// The response to `POST /v1/recovery/assess`, which describes a server, its cluster and its backups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "each is a separate fact")]
pub struct RecoveryAssessment {
    pub situation: RestoreSituation,
    pub node: String,
    /// The other servers in the cluster record, whether or not they respond.
    pub other_nodes: Vec<String>,
    /// The other members that respond.
    pub responding: Vec<String>,
    /// The ID of the cluster that this server belongs to, in hexadecimal.
    pub cluster_id: String,
    /// The newest revision of this server's data, or 0 if it is unknown.
    pub revision: i64,
    /// Why this server's data is damaged, or why the shared database is unreachable.
    pub fault: Option<ErrorReport>,
    /// The name of the newest state in the backups.
    pub newest: Option<String>,
    /// The revision of that state.
    pub newest_revision: i64,
    /// The ID of that state's cluster, in hexadecimal.
    pub newest_cluster_id: String,
    /// True if this server is the only member of a cluster that nothing has ever used.
    pub is_unused: bool,
    /// True if `@latest` refers to that state.
    pub is_archive_end: bool,
    /// Set if the backups prove that there was a newer state than `newest`.
    pub shortfall: Option<ErrorReport>,
    /// Set if the backups prove that there was a newer state than this server's intact data.
    pub own_shortfall: Option<ErrorReport>,
    /// Set if this server's intact data, or a local backup that the request has left out, is newer than `newest`.
    pub newer_own_data: Option<ErrorReport>,
    /// True if this cluster's backups have been found, but all of them are damaged.
    pub has_only_damage: bool,
    /// Why the newest state is unknown.
    pub backups_failure: Option<ErrorReport>,
    /// True if the server is configured to upload its backups.
    pub uploads: bool,
    /// True if the backups include an archive of changes.
    pub has_archive: bool,
    /// True if the backups are encrypted, or must be signed.
    pub is_protected: bool,
    /// The settings that the cluster has saved with its backups, if they are signed with the token.
    pub settings: Option<SavedSettings>,
    /// The data that an undo would bring back.
    pub previous: Option<RetiredData>,
    /// What the search for the newest state has passed over.
    pub notes: Vec<String>,
}

/// What a [`RecoverRequest`] asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestedRecovery {
    #[default]
    Reset,
    /// Restore the snapshot or moment with this name.
    Restore(String),
    /// Return to the retired data with this name, or else to the newest retired data.
    Undo(Option<String>),
    Rejoin,
    /// Let a server without data start an empty cluster.
    NewCluster,
}

/// The request for `POST /v1/recovery`. Most fields stand for the flag of `quorate server` with the same name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "each field is a separate command-line flag")]
pub struct RecoverRequest {
    pub action: RequestedRecovery,
    pub access: BackupAccess,
    pub dry_run: bool,
    pub skip_hash_check: bool,
    pub allow_empty: bool,
    pub keep_leases: bool,
    pub no_pre_restore_snapshot: bool,
    pub new_identity: bool,
    #[serde(flatten)]
    pub intent: RestoreIntent,
    pub bump_revision: Option<u64>,
    /// Whether an undo is followed by a reset, if the previous data has no quorum on its own.
    pub resets_after_undo: bool,
    /// The servers whose data is no obstacle.
    pub excluded: Vec<String>,
    /// Whether to roll back an undecided restore of all servers first, provided that it is still stalled.
    pub leaves_stalled_restore: bool,
    /// Whether a dry run keeps the backup that it has fetched, because the restore is likely to follow.
    pub stages_backup: bool,
    /// True if the plan treats this server as a new machine, because nothing has ever used its cluster.
    pub replaces_unused: bool,
    /// Who has asked for this, for the server's log.
    #[serde(default = "Requester::unknown")]
    pub requested_by: Requester,
}

/// The kind of operation that replaces a server's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    /// Makes this server the only member and keeps its data (`--cluster-reset`).
    Reset,
    /// Replaces the data with a snapshot (`--cluster-reset` with `--cluster-reset-restore-path`).
    Restore,
    /// Returns to retired data (`--undo-reset`).
    Undo,
    /// Moves the data to another datastore (`quorate datastore migrate`).
    Migration,
}

impl OperationKind {
    /// Returns the name of the operation for use in messages.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Reset => "cluster reset",
            Self::Restore => "restore",
            Self::Undo => "undo",
            Self::Migration => "migration",
        }
    }
}

/// Describes what a recovery operation did, or what it would do in a dry run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "each is a separate fact")]
pub struct RecoveryReport {
    pub kind: Option<OperationKind>,
    /// The datastore that holds the data after the operation.
    pub datastore: Datastore,
    /// The version of etcd that runs on the data after the operation, unless it is in a SQL datastore.
    pub etcd_version: Option<EtcdVersion>,
    /// The snapshot that was restored, the source of an import, or the retired data that an undo brought back.
    pub from: Option<PathBuf>,
    /// Describes the backup that was restored.
    pub origin: Option<BackupOrigin>,
    /// What that backup lacks of the current data.
    pub loss: Option<RestoreLoss>,
    /// In a plan, the prefixes of those changes, if the archive has them.
    pub discards: Option<DiscardedChanges>,
    /// In a reset, the last revision that the member had applied, without the rest of its log.
    #[serde(skip)]
    pub applied_revision: Option<i64>,
    /// The path to which the previous data was moved, or `None` if there was no data.
    pub old: Option<PathBuf>,
    /// The safety snapshot of the previous data.
    pub pre_restore_snapshot: Option<PathBuf>,
    /// The size of the new database in bytes.
    pub size: u64,
    /// The revision of the source data, and the revision after the operation.
    pub revision: Option<(i64, i64)>,
    /// The number of user keys in the new data.
    pub keys: Option<u64>,
    /// The number of members before the operation.
    pub members_before: usize,
    /// The number of servers that the restored data names. The members of a moment come from its base, which is older.
    #[serde(skip)]
    pub source_servers: usize,
    pub cleared_alarms: Vec<String>,
    /// The leases and keys that the restore dropped.
    pub dropped: DroppedLeases,
    /// Whether the operation returns a Kubernetes cluster to an earlier state.
    pub has_kubernetes_keys: bool,
    /// True if authentication is enabled in the newly built data.
    pub is_auth_enabled: bool,
    /// The disk space that the operation needs and the space that is free, in bytes.
    pub space: Option<(u64, u64)>,
    /// Whether new CAs were created. The servers and clients of the previous cluster do not trust them.
    pub has_new_cas: bool,
    /// Whether that was only necessary because no token was given for the CAs in the snapshot.
    pub lacked_token: bool,
    /// The `--etcd-binary` that was given, if the previous data had another minor version or did not exist.
    pub needed_etcd: Option<String>,
    /// Whether an isolated etcd ran on the data and passed the gate.
    pub is_verified: bool,
    /// Additional messages for the operator.
    pub notes: Vec<String>,
    /// The kinds of the first `notes`. Add notes at the end, or with [`Self::prepend_notes`].
    pub note_kinds: Vec<NoteKind>,
    /// True if the backup is from the cluster whose data it replaces. `origin` passes this on.
    #[serde(skip)]
    pub is_own_backup: bool,
    /// Describes the new data, for the coordinator of a restore of all servers.
    #[serde(skip)]
    pub contents: RestoredContents,
    /// The other servers that did not respond before the operation. They may still be running the cluster without this
    /// server.
    pub silent: Vec<String>,
    /// For an undo, the ID of the cluster whose data is brought back, in hexadecimal.
    pub returns_to: Option<String>,
    /// The nodes that are running the cluster that this server returns to or joins.
    pub serving: Vec<String>,
    /// Whether the data was only retired, so that the server can join the cluster again.
    pub is_rejoin: bool,
    /// The options to repeat in the suggested commands.
    pub invocation: CliInvocation,
}

impl RecoveryReport {
    pub fn prepend_notes(&mut self, first: impl IntoIterator<Item = impl Into<PlanNote>>) {
        note::prepend(&mut self.notes, &mut self.note_kinds, first.into_iter().map(Into::into));
    }

    #[must_use]
    pub fn notes_with_kinds(&self) -> Vec<PlanNote> {
        let mut notes = note::with_kinds(&self.notes, &self.note_kinds);

        // An undo, and a server of version 0.7.0 or earlier, only report these two hazards in their fields.
        let contents = RestoredContents {
            has_kubernetes_keys: self.has_kubernetes_keys,
            alarms: self.cleared_alarms.clone(),
            ..RestoredContents::default()
        };
        let of_fields = BackupReview::default().notes(&contents);
        notes.extend(of_fields.into_iter().filter(|note| !self.note_kinds.contains(&note.kind)));
        notes
    }

    pub fn remove_note(&mut self, kind: NoteKind) {
        if let Some(index) = self.note_kinds.iter().position(|other| *other == kind) {
            self.note_kinds.remove(index);
            self.notes.remove(index);
        }
    }

    /// Checks whether the operation replaces any data, on this server or in a shared database.
    #[must_use]
    pub fn replaces_data(&self) -> bool {
        self.old.is_some() || self.datastore.is_shared()
    }
}
