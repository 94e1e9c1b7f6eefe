//! Describes the keys that `quorate undelete` writes or skips, as text and as JSON.

use quorate_api::copy_back::CopyBackSummary;
use quorate_api::keys::PlannedKey;
use quorate_base::text::{capitalize, plural};
use quorate_plan::archive::deletions::Deletion;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;
use quorate_recovery::copy_back::search::deletion::{FoundDeletion, UndeletePlan};
use serde::Serialize;

use crate::cli::etcd_snapshot::copy_back::key_list::{KeyItems, PlanText};
use crate::cli::etcd_snapshot::sentences::format_sentence;
use crate::cli::key_argument::shortened_key;
use crate::cli::output;

/// A deletion in the JSON output.
#[derive(Serialize)]
struct DeletionItem {
    timeline: Timeline,
    first_revision: i64,
    last_revision: i64,
    first_time: String,
    time: String,
    /// True if the deletion was recorded late, so that it was made before `time`.
    is_late: bool,
}

fn format_time(ms: u64) -> String {
    to_utc(ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

impl DeletionItem {
    fn new(FoundDeletion { timeline, deletion, is_late }: &FoundDeletion) -> Self {
        Self {
            timeline: timeline.clone(),
            first_revision: deletion.first_revision,
            last_revision: deletion.last_revision,
            first_time: format_time(deletion.first_ms),
            time: format_time(deletion.last_ms),
            is_late: *is_late,
        }
    }
}

pub(super) fn to_text(plan: &UndeletePlan, summary: &CopyBackSummary, values: &[PlannedKey]) -> String {
    let mut text = PlanText::new(summary.dry_run);
    let when = format!("deleted {}", plan.heading);
    if plan.wanted.keys.is_empty() {
        text.sentence(&format!("There is nothing to bring back from the keys {when}"));
    }
    text.section("Bring back", [&when, &when], plan.wanted.keys.keys());
    text.section("Skip", ["that exists again", "that exist again"], plan.wanted.existing.iter());
    text.section("Skip", ["that had a lease, and would never expire"; 2], plan.wanted.leased.iter());
    text.section("Skip", ["that Kubernetes would delete again"; 2], plan.wanted.left_out.keys());
    if let Some(advice) = &plan.lease_advice {
        text.sentence(&capitalize(advice));
    }
    text.values(values);

    if output::is_verbose() {
        text.sentence(&match &plan.deletion {
            Some(FoundDeletion { timeline, deletion: Deletion { first_revision, last_revision, .. }, .. }) => {
                format!("The deletion spans revisions {first_revision} to {last_revision} of the timeline {timeline}")
            }
            None => format!("The values come from {}", plan.source),
        });
    }

    for note in plan.notes.iter().filter(|note| plan.lease_advice.as_ref() != Some(*note)) {
        text.warning(note);
    }
    text.text
}

/// Describes the keys that were written. It repeats that other deletions remain, because a script may only keep the
/// result.
pub(super) fn describe_result(plan: &UndeletePlan, summary: &CopyBackSummary) -> String {
    let mut text = format!("Brought back {}. No other key was changed.\n", plural(summary.copied, "key"));
    if !summary.changed.is_empty() {
        let keys = plural(summary.changed.len(), "key");
        let example = summary.changed.first().map_or_default(|key| shortened_key(key));
        text +=
            &format_sentence(&format!("Skipped {keys} that clients created again in the meantime, such as {example}"));
    }

    text + &match plan.others.len() {
        0 if plan.others_from_ms.is_some() => "Any earlier deletions are not included.\n".to_owned(),
        0 => String::new(),
        1 => "1 other deletion is not included.\n".to_owned(),
        count => format!("{count} other deletions are not included.\n"),
    }
}

pub(super) fn to_json<'a>(
    plan: &'a UndeletePlan,
    summary: &'a CopyBackSummary,
    values: &'a [PlannedKey],
) -> impl Serialize {
    #[derive(Serialize)]
    struct Report<'a, K, E, L, T> {
        dry_run: bool,
        complete: bool,
        source: &'a str,
        deletion: Option<DeletionItem>,
        other_deletions: usize,
        other_deleted_keys: usize,
        #[serde(skip_serializing_if = "Option::is_none")]
        others_searched_from: Option<String>,
        keys: K,
        copied: usize,
        skipped_existing: E,
        skipped_leased: L,
        skipped_terminating: T,
        notes: &'a [String],
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        values: &'a [PlannedKey],
    }

    Report {
        dry_run: summary.dry_run,
        complete: summary.complete && plan.wanted.check_complete().is_ok(),
        source: &plan.source,
        deletion: plan.deletion.as_ref().map(DeletionItem::new),
        other_deletions: plan.others.len(),
        other_deleted_keys: plan.others.iter().map(|other| other.keys).sum(),
        others_searched_from: plan.others_from_ms.map(format_time),
        keys: KeyItems(plan.wanted.keys.keys()),
        copied: summary.copied,
        skipped_existing: KeyItems(plan.wanted.existing.iter().chain(&summary.changed)),
        skipped_leased: KeyItems(plan.wanted.leased.iter()),
        skipped_terminating: KeyItems(plan.wanted.left_out.keys()),
        notes: &plan.notes,
        values,
    }
}
