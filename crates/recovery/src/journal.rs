//! Reads and writes `server/db/restore/journal.json`. It records the phase of a reset, restore or undo, so that the
//! next start can finish the operation or roll it back.
//!
//! Version 2 has the phases `prepared`, `swapped`, `verified` and `committed`, and the ID of an operation that spans
//! several servers. Version 1 can still be read. Its phase `trying` was written before the swap, so it maps to
//! `prepared`, and its phase `passed` maps to `verified`.

use std::io;
use std::path::{Path, PathBuf};

pub use quorate_api::recovery::OperationKind;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{PRIVATE_FILE_MODE, PathContext as _, WriteError};
use quorate_base::error::diagnostic;
use quorate_base::raft::LogPosition;
use quorate_base::text::json_file;
use quorate_base::{durable, faults, host, shell};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::incarnation::{Incarnation, ended_last};
use quorate_plan::restore::JournalPhase;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use serde::{Deserialize, Serialize};

/// The version of the journal format that this version of quorate writes.
const JOURNAL_VERSION: u32 = 2;

/// The values that etcd must report for newly built data in order to pass the gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedData {
    pub revision: i64,
    /// The number of keys, including quorate's own keys.
    pub keys: u64,
    pub hash_kv: u32,
    /// The size of the database in bytes.
    pub size: u64,
}

impl ExpectedData {
    /// Returns the expected values for a database of `size` bytes with this summary.
    #[must_use]
    pub fn of(inspection: &DatabaseSummary, size: u64) -> Self {
        Self { revision: inspection.revision, keys: inspection.all_keys(), hash_kv: inspection.hash_kv, size }
    }
}

/// The durable record of a recovery operation that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryJournal {
    pub version: u32,
    #[serde(alias = "act")]
    pub kind: OperationKind,
    /// The ID of the restore of all servers that this operation belongs to. If it is set, the coordinator decides
    /// whether to commit or roll back.
    #[serde(default)]
    pub operation: Option<String>,
    pub phase: JournalPhase,
    /// When the operation started, in RFC 3339 format.
    #[serde(alias = "begun")]
    pub started: String,
    /// The path of the data in use.
    pub current: PathBuf,
    /// The path of the new data before the swap.
    pub staged: PathBuf,
    /// The path to which the previous data is moved, or `None` if there was no data.
    pub old: Option<PathBuf>,
    /// The directory for the operation's temporary files.
    pub work: PathBuf,
    /// The cluster record from before the operation.
    pub before: Option<ClusterRecord>,
    /// The cluster record to write at the commit. It lists all members of the new cluster.
    pub after: ClusterRecord,
    /// The values that etcd must report. It is `None` for an undo, which reuses retired data instead of building new
    /// data.
    #[serde(default)]
    pub expected: Option<ExpectedData>,
}

/// The journal exists but cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}, the journal of an interrupted reset or restore", path.display())]
pub struct JournalUnreadable {
    path: PathBuf,
    source: io::Error,
}

diagnostic! { JournalUnreadable {
    Self { path, .. } => JournalUnreadable(
        "the current data is in db/etcd, and the previous data is in the newest db/etcd-old-… directory. Check which \
         directory is intact: quorate etcd-snapshot verify --skip-hash-check DIR/member/snap/db. Make that \
         directory db/etcd, then run: mv {0} {0}-broken. If you replaced db/etcd, also move server/cluster.json \
         aside",
        shell::quote_path(path.parent().unwrap_or(path))
    ),
}}

impl RecoveryJournal {
    /// Creates a journal in the `prepared` phase, without writing it.
    #[must_use]
    pub fn begin(kind: OperationKind, started: String, paths: RecoveryPaths, after: ClusterRecord) -> Self {
        let RecoveryPaths { current, staged, old, work } = paths;
        Self {
            version: JOURNAL_VERSION,
            kind,
            operation: None,
            phase: JournalPhase::Prepared,
            started,
            current,
            staged,
            old,
            work,
            before: None,
            after,
            expected: None,
        }
    }

    /// Records that the previous incarnation of the cluster ends now, unless its end is already recorded. Any write
    /// that its quorum commits later was acknowledged without this server.
    ///
    /// `last` is the final position in the previous WAL. It can be later than the recorded position, because clients
    /// may have kept writing after the new data was built, until etcd was stopped.
    pub fn end_life(&mut self, last: Option<LogPosition>) {
        let ended = self.before.as_ref().map(|before| &before.cluster_id);
        if let Some(life) = self.after.lives.iter_mut().rfind(|life| Some(&life.cluster_id) == ended) {
            life.end_now();
            // The default position means that the new data contains nothing from that WAL, so it must not be advanced.
            if life.ended_at != Some(LogPosition::default()) && life.restored.is_none() {
                life.ended_at = life.ended_at.max(last);
            }
        }
    }

    /// Records that the incarnations which the previous recovery has ended only end now, together with the result of
    /// that recovery, because it has never been served.
    pub(crate) fn end_lives_again(&mut self) {
        let Some(before) = &self.before else { return };
        let ended: Vec<&String> = ended_last(&before.lives).map(|life| &life.cluster_id).collect();
        let mut now = Incarnation::default();
        now.end_now();

        for life in &mut self.after.lives {
            if life.cluster_id == before.cluster_id || ended.contains(&&life.cluster_id) {
                life.ended = now.ended;
                life.ended_since_boot.clone_from(&now.ended_since_boot);
            }
        }
    }

    /// Reads the journal. Returns `None` if no operation is in progress.
    ///
    /// # Errors
    /// If the journal cannot be read, or was written by a newer version of quorate.
    pub fn read(data: &DataDir) -> Result<Option<Self>, JournalUnreadable> {
        let path = data.restore_journal();
        let read = host::read_versioned::<Self>(&path, JOURNAL_VERSION)
            .map_err(|source| JournalUnreadable { path, source })?;
        // Any later write of this journal uses the current format.
        Ok(read.map(|journal| Self { version: JOURNAL_VERSION, ..journal }))
    }

    pub fn write(&self, data: &DataDir) -> Result<(), WriteError> {
        durable::write_file(&data.restore_journal(), &json_file(self), PRIVATE_FILE_MODE)
    }
}

/// Passes the fault point `restore::<name>`. An injected fault is reported as a failure to do `act` on `path`.
pub(super) fn fault_point(name: &str, act: &'static str, path: &Path) -> Result<(), WriteError> {
    faults::point(&format!("restore::{name}")).on(act, path)
}

/// The paths that a swap uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPaths {
    /// The path of the data in use.
    pub current: PathBuf,
    /// The path of the new data before the swap.
    pub staged: PathBuf,
    /// The path to which the data in use is moved, or `None` if there is no data.
    pub old: Option<PathBuf>,
    /// The directory for the operation's temporary files.
    pub work: PathBuf,
}

/// The names under which these items were released.
#[doc(hidden)]
pub use self::RecoveryJournal as Journal;

#[cfg(test)]
mod tests {
    use super::*;

    /// A journal as commit 1b4c942 wrote it.
    const VERSION_1: &str = r#"{"version":1,"act":"restore","phase":"PHASE","begun":"2026-11-25T17:35:27Z",
        "current":"/d/server/db/etcd","staged":"/d/server/db/restore/etcd","old":"/d/server/db/etcd-old-1","work":"/d/server/db/restore",
        "before":null,"after":{"cluster_id":"c","epoch":2,"member_id":"m","member_name":"n","members":1,"control_urls":[],
        "etcd_version":"3.5.30"}}"#;

    fn parse(text: &str) -> Result<RecoveryJournal, JournalUnreadable> {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::new(root.path());
        std::fs::create_dir_all(data.restore()).unwrap();
        std::fs::write(data.restore_journal(), text).unwrap();
        RecoveryJournal::read(&data).map(Option::unwrap)
    }

    #[test]
    fn version_1_is_read() {
        for (word, phase) in [("trying", JournalPhase::Prepared), ("passed", JournalPhase::Verified)] {
            let read = parse(&VERSION_1.replace("PHASE", word)).unwrap();
            assert_eq!((read.phase, read.kind, read.operation.as_ref()), (phase, OperationKind::Restore, None));
            assert_eq!((read.version, read.after.member_count(), read.expected), (JOURNAL_VERSION, 1, None));
            let written = serde_json::to_string(&read).unwrap();
            assert_eq!(parse(&written).unwrap(), read);
        }
    }

    #[test]
    fn another_version_is_refused() {
        for version in ["0", "3"] {
            let text = VERSION_1.replacen('1', version, 1).replace("PHASE", "trying");
            assert!(parse(&text).is_err(), "{version}");
        }
    }
}
