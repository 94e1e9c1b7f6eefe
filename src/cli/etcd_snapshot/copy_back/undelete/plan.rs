//! The keys that `quorate undelete` writes or skips, and their description as text and as JSON.

use quorate_api::copy_back::CopyBackSummary;
use quorate_base::error::AppError;
use quorate_plan::archive::deletions::Deletion;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;
use quorate_recovery::copy_back::namespaces::SelectedKeys;
use quorate_recovery::copy_back::writer::KeyWriter;
use quorate_recovery::copy_back::{ExistingKeys, KeysToWrite};
use quorate_snapshot::browse::{SnapshotValue, ValueSource};
use serde::Serialize;

use crate::cli::etcd_snapshot::copy_back::key_list::{KeyItems, PlanText};
use crate::cli::etcd_snapshot::copy_back::selection::KeySelection;

/// A deletion in the JSON output.
#[derive(Serialize)]
pub(super) struct DeletionItem {
    timeline: Timeline,
    first_revision: i64,
    last_revision: i64,
    time: String,
    /// True if the deletion was recorded late, so that it was made before `time`.
    is_late: bool,
}

impl DeletionItem {
    pub(super) fn new(timeline: Timeline, deletion: &Deletion, is_late: bool) -> Self {
        let time = to_utc(deletion.last_ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true);
        Self { timeline, first_revision: deletion.first_revision, last_revision: deletion.last_revision, time, is_late }
    }
}

/// The deleted keys, sorted by what has to be done with them.
pub(super) struct UndeletePlan {
    /// `None` if the keys come from a snapshot, because there is no archive.
    pub deletion: Option<DeletionItem>,
    /// The flags that select exactly this deletion, each with a leading space.
    pub limits: String,
    /// The other deletions that are not included.
    pub others: Vec<Deletion>,
    /// Describes when the keys were deleted, or which snapshot has them.
    pub heading: String,
    /// Names the data from before the deletion.
    pub source: String,
    pub values: Box<dyn ValueSource>,
    pub wanted: KeysToWrite,
    pub leased: Vec<Vec<u8>>,
    pub existing: Vec<Vec<u8>>,
    pub summary: CopyBackSummary,
    pub notes: Vec<String>,
}

impl UndeletePlan {
    /// Compares `keys`, whose values are in `values`, with etcd. `see` receives the revision in which each key that
    /// exists was created there.
    pub(super) fn compare(
        keys: SelectedKeys,
        values: Box<dyn ValueSource>,
        selection: &KeySelection,
        writer: &mut KeyWriter<'_>,
        mut see: impl FnMut(&SnapshotValue, i64),
    ) -> Result<Self, AppError> {
        let mut summary = CopyBackSummary { namespaces: selection.namespaces.clone(), ..CopyBackSummary::default() };
        let mut existing = Vec::new();
        let range_prefix = selection.range_prefix();
        let mut wanted =
            KeysToWrite::compare(keys, range_prefix, ExistingKeys::Keep, writer, &mut summary, |saved, live| {
                existing.push(live.key().to_vec());
                see(saved, live.create_revision());
            })?;
        let leased = wanted.keys.extract_if(.., |_, value| value.lease != 0).map(|(key, _)| key).collect();
        summary.keys = wanted.keys.len() + existing.len();
        let (limits, heading, source) = (String::new(), String::new(), String::new());
        let (deletion, others, notes) = (None, Vec::new(), Vec::new());
        Ok(Self { deletion, limits, others, heading, source, values, wanted, leased, existing, summary, notes })
    }

    pub(super) fn to_text(&self) -> String {
        let (mut plan, when) = (PlanText::new(self.summary.dry_run), format!("deleted {}", self.heading));
        if self.wanted.keys.is_empty() {
            plan.row("copy back", &format!("0 keys {when}"));
        }
        plan.keys("copy back", [&when, &when], self.wanted.keys.keys());
        plan.keys("skip", ["that exists again", "that exist again"], self.existing.iter());
        plan.keys("skip", ["that had a lease, and would never expire"; 2], self.leased.iter());
        plan.notes(&self.notes);
        plan.text
    }

    pub(super) fn to_json(&self) -> impl Serialize {
        #[derive(Serialize)]
        struct Report<'a, K, L> {
            dry_run: bool,
            complete: bool,
            source: &'a str,
            deletion: &'a Option<DeletionItem>,
            other_deletions: usize,
            other_deleted_keys: usize,
            keys: K,
            copied: usize,
            skipped_existing: L,
            skipped_leased: L,
            notes: &'a [String],
        }
        Report {
            dry_run: self.summary.dry_run,
            complete: self.summary.complete,
            source: &self.source,
            deletion: &self.deletion,
            other_deletions: self.others.len(),
            other_deleted_keys: self.others.iter().map(|other| other.keys).sum(),
            keys: KeyItems(self.wanted.keys.keys()),
            copied: self.summary.copied,
            skipped_existing: KeyItems(self.existing.iter()),
            skipped_leased: KeyItems(self.leased.iter()),
            notes: &self.notes,
        }
    }

    /// Returns a sentence, with a leading space, for a result that must not be mistaken for all deleted keys.
    pub(super) fn others_reminder(&self) -> String {
        match self.others.len() {
            0 => String::new(),
            1 => " 1 other deletion is not included.".to_owned(),
            count => format!(" {count} other deletions are not included."),
        }
    }
}
