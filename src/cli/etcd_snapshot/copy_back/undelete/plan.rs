//! The keys that `quorate undelete` writes or skips, and their description as text and as JSON.

use quorate_api::copy_back::CopyBackSummary;
use quorate_api::keys::PlannedKey;
use quorate_plan::archive::deletions::Deletion;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;
use quorate_recovery::copy_back::plan::RepairPlan;
use quorate_snapshot::browse::ValueSource;
use serde::Serialize;

use crate::cli::etcd_snapshot::copy_back::key_list::{KeyItems, PlanText};

/// A deletion in the JSON output.
#[derive(Serialize)]
pub(super) struct DeletionItem {
    timeline: Timeline,
    first_revision: i64,
    last_revision: i64,
    first_time: String,
    time: String,
    /// True if the deletion was recorded late, so that it was made before `time`.
    is_late: bool,
}

impl DeletionItem {
    pub(super) fn new(timeline: Timeline, deletion: &Deletion, is_late: bool) -> Self {
        let [first_time, time] = [deletion.first_ms, deletion.last_ms]
            .map(|ms| to_utc(ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true));
        Self {
            timeline,
            first_revision: deletion.first_revision,
            last_revision: deletion.last_revision,
            first_time,
            time,
            is_late,
        }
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
    pub wanted: RepairPlan,
    pub notes: Vec<String>,
}

impl UndeletePlan {
    pub(super) fn to_text(&self, summary: &CopyBackSummary, values: &[PlannedKey]) -> String {
        let (mut plan, when) = (PlanText::new(summary.dry_run), format!("deleted {}", self.heading));
        if self.wanted.keys.is_empty() {
            plan.row("copy back", &format!("0 keys {when}"));
        }
        plan.keys("copy back", [&when, &when], self.wanted.keys.keys());
        plan.keys("skip", ["that exists again", "that exist again"], self.wanted.existing.iter());
        plan.keys("skip", ["that had a lease, and would never expire"; 2], self.wanted.leased.iter());
        plan.values(values);
        plan.notes(&self.notes);
        plan.text
    }

    pub(super) fn to_json<'a>(&'a self, summary: &CopyBackSummary, values: &'a [PlannedKey]) -> impl Serialize {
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
            #[serde(skip_serializing_if = "<[_]>::is_empty")]
            values: &'a [PlannedKey],
        }
        Report {
            dry_run: summary.dry_run,
            complete: summary.complete,
            source: &self.source,
            deletion: &self.deletion,
            other_deletions: self.others.len(),
            other_deleted_keys: self.others.iter().map(|other| other.keys).sum(),
            keys: KeyItems(self.wanted.keys.keys()),
            copied: summary.copied,
            skipped_existing: KeyItems(self.wanted.existing.iter()),
            skipped_leased: KeyItems(self.wanted.leased.iter()),
            notes: &self.notes,
            values,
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
