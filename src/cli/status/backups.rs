//! Says what can be restored, and from where, for `quorate status`.

use console::Style;
use quorate_api::archive::{ArchiveStatus, ArchiveStoreStatus};
use quorate_api::drills::DrillOutcome;
use quorate_api::health_summary::HealthSummary;
use quorate_api::status::{DrillsStatus, GoodSnapshot, ServerStatus, SnapshotsStatus, UploadsStatus};
use quorate_base::error::in_one_line;
use quorate_base::text::{escape_control, format_bytes};
use quorate_snapshot::archive::describe::zoned_second;

use super::encryption;
use super::rows::{age, future, painted, past};
use crate::cli::output::plural;

/// A store that lags by no more than this is up to date. The row `at risk` has the exact lag of the bucket.
const MAX_LAG_SECONDS: u64 = 60;
/// Two stores are described together if their periods differ by no more than this.
const MAX_DIFFERENCE_MS: u64 = 60_000;

/// The moments that one store of the archive can restore. The times are in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RestorablePeriod {
    from_ms: u64,
    /// The last moment, unless the store is up to date.
    to_ms: Option<u64>,
    gaps: usize,
    /// The oldest moment from before the last restore or reset.
    earlier_ms: Option<u64>,
}

impl RestorablePeriod {
    fn of(archive: &ArchiveStatus, store: &ArchiveStoreStatus, is_serving: bool) -> Option<Self> {
        let current = || store.windows.iter().filter(|window| Some(&window.timeline) == archive.timeline.as_ref());
        let is_base_missing = store.is_base_missing || (archive.is_base_missing && *store == archive.local);
        let is_current = is_serving && !is_base_missing && store.seconds_behind() <= MAX_LAG_SECONDS;

        Some(Self {
            from_ms: current().next()?.from_ms,
            to_ms: if is_current { None } else { current().map(|window| window.to_ms).max() },
            gaps: current().count() - 1,
            earlier_ms: archive.earlier_start_ms(store),
        })
    }

    /// Returns the period that both stores can restore, if their periods are nearly the same.
    fn shared_with(self, other: Self) -> Option<Self> {
        let is_close = |one: Option<u64>, other: Option<u64>| match (one, other) {
            (Some(one), Some(other)) => one.abs_diff(other) <= MAX_DIFFERENCE_MS,
            _ => one == other,
        };
        let shared = Self {
            from_ms: self.from_ms.max(other.from_ms),
            to_ms: self.to_ms.min(other.to_ms),
            gaps: self.gaps,
            earlier_ms: self.earlier_ms.max(other.earlier_ms),
        };

        let is_alike = self.gaps == other.gaps
            && is_close(Some(self.from_ms), Some(other.from_ms))
            && is_close(self.to_ms, other.to_ms)
            && is_close(self.earlier_ms, other.earlier_ms);
        (is_alike && shared.to_ms.is_none_or(|to_ms| to_ms >= shared.from_ms)).then_some(shared)
    }

    /// `place` says where the moments are stored.
    fn describe(self, place: &str) -> String {
        let from = zoned_second(self.from_ms);
        let moments = match self.to_ms.map(zoned_second) {
            None => format!("any moment since {from}"),
            Some(to) if to == from => format!("the data as of {to}"),
            Some(to) => format!("any moment from {from} to {to}"),
        };

        let gaps = if self.gaps == 0 { String::new() } else { format!(", except for {}", plural(self.gaps, "gap")) };
        let earlier = self.earlier_ms.map(|ms| format!("; older moments go back to {}", zoned_second(ms)));
        format!("{moments}{gaps}, {place}{}", earlier.unwrap_or_default())
    }
}

/// Returns the lines of the row `backups`: what can be restored, followed by any failures.
pub(super) fn lines(status: &ServerStatus, health: &HealthSummary) -> Vec<String> {
    let mut lines = restorable(status, health);
    if let Some((last, encryption)) = lines.last_mut().zip(status.encryption.as_ref()) {
        // Backups from before a change of the setting stay as they are.
        *last += if encryption.mode == "off" { "; encryption is off" } else { "; encryption is on" };
    }
    lines.extend(snapshot_warnings(&status.snapshots, health));

    if let Some(archive) = &status.archive {
        let lacks_snapshot = |store: &ArchiveStoreStatus| store.is_base_missing && !store.windows.is_empty();
        if lacks_snapshot(&archive.local) || archive.s3.as_ref().is_some_and(lacks_snapshot) {
            lines.push("there is a gap, so newer changes need a new snapshot".to_owned());
        }
        if archive.is_limited_by_size {
            lines.push("the size limit shortens the period on this server".to_owned());
        }
        let failures =
            std::iter::once(&archive.local).chain(&archive.s3).filter_map(|store| store.last_failure.as_ref());
        let unreported = failures.filter(|why| !is_reported(why, health));
        lines.extend(unreported.map(|why| format!("changes could not be stored; last error: {}", escape_control(why))));
    }

    let failed = status.snapshots.drill.iter().filter(|drills| drills.last.as_ref().is_some_and(|last| !last.passed));
    lines.extend(failed.map(|drills| format!("the last restore drill {}", drill(drills))));
    lines.extend(status.encryption.as_ref().and_then(encryption::plain_snapshots_warning));
    lines
}

fn restorable(status: &ServerStatus, health: &HealthSummary) -> Vec<String> {
    let is_serving = status.member.is_some() || (status.external.is_some() && status.why_not_ready().is_none());
    let archive = status.archive.as_ref();
    let local = archive.and_then(|archive| RestorablePeriod::of(archive, &archive.local, is_serving));
    let bucket = archive.and_then(|archive| RestorablePeriod::of(archive, archive.s3.as_ref()?, is_serving));
    let s3 = status.snapshots.s3.as_ref();
    let place = s3.map_or_else(|| "S3".to_owned(), destination);

    if let Some(shared) = local.zip(bucket).and_then(|(local, bucket)| local.shared_with(bucket)) {
        return vec![shared.describe(&format!("here and in {place}"))];
    }

    let here =
        local.map_or_else(|| snapshots(&status.snapshots, health, false), |local| local.describe("on this server"));
    let there = bucket.map(|bucket| bucket.describe(&format!("in {place}")));
    std::iter::once(here).chain(there.or_else(|| s3.map(|s3| uploads(s3, health, false)))).collect()
}

fn destination(s3: &UploadsStatus) -> String {
    if s3.place.is_empty() { "S3, whose settings are invalid".to_owned() } else { escape_control(&s3.place) }
}

fn describe_snapshot(snapshot: &GoodSnapshot, is_verbose: bool) -> String {
    if !is_verbose {
        return age(&snapshot.created);
    }
    format!("{}, revision {}, {}", past(&snapshot.created), snapshot.revision, format_bytes(snapshot.size))
}

/// Describes the last good snapshot of any server, and the next scheduled snapshot of this server.
pub(super) fn snapshots(snapshots: &SnapshotsStatus, health: &HealthSummary, is_verbose: bool) -> String {
    let last = match &health.snapshot {
        Some(last) => format!("last good snapshot {}", describe_snapshot(last, is_verbose)),
        None if health.is_listing_snapshots => "a server is still listing its snapshots".to_owned(),
        None if health.restorable_from_ms.is_some() => {
            "no snapshot on the running servers, except in the archive".into()
        }
        None => "no running server has a good snapshot yet".to_owned(),
    };

    let next = match (&snapshots.next, snapshots.is_scheduled) {
        (Some(at), _) => format!("next {}", future(at, is_verbose)),
        (None, Some(true)) => "the next snapshot will be scheduled once etcd is serving".to_owned(),
        (None, _) => "no schedule".to_owned(),
    };
    format!("{last}; {next}")
}

/// Describes the last snapshot that any server has uploaded.
pub(super) fn uploads(s3: &UploadsStatus, health: &HealthSummary, is_verbose: bool) -> String {
    let place = destination(s3);
    match &health.upload {
        Some(last) => format!("last upload to {place} {}", describe_snapshot(last, is_verbose)),
        None => format!("for the backups in {place}, see quorate backups"),
    }
}

/// Returns a line for failed snapshots, for snapshots that wait for their upload, and for backups of another history.
pub(super) fn snapshot_warnings(snapshots: &SnapshotsStatus, health: &HealthSummary) -> Vec<String> {
    let mut lines = Vec::new();

    if let Some(failure) = &snapshots.last_failure
        && snapshots.failures > 0
    {
        lines.push(format!("{} FAILED in a row; last error: {failure}", plural(snapshots.failures, "snapshot")));
    }

    let pending = snapshots.s3.as_ref().map_or_default(|s3| s3.pending.as_slice());
    if let Some(first) = pending.iter().max_by_key(|pending| pending.failures) {
        let why = first.last_failure.as_deref().map(in_one_line).filter(|why| !is_reported(why, health));
        let why = why.map_or_default(|why| format!("; last error: {}", escape_control(&why)));
        lines.push(format!("{} NOT YET UPLOADED{why}", plural(pending.len(), "snapshot")));
    }

    if !snapshots.other_timelines.is_empty() {
        let others = snapshots.other_timelines.join(", ");
        lines
            .push(format!("also found backups that are not in this cluster's history ({others}); see quorate backups"));
    }
    lines
}

/// Checks whether a problem already shows the error `why`.
fn is_reported(why: &str, health: &HealthSummary) -> bool {
    health.causes.iter().any(|problem| problem.message.contains(why))
}

fn drill_result(last: &DrillOutcome) -> String {
    let copy = last.copy.map_or_default(|copy| format!(" ({})", copy.describe()));
    let tested = format!("{}: {}{copy}", past(&last.at), escape_control(&last.snapshot));
    if last.passed {
        return format!("passed {tested}");
    }

    let failed = painted("FAILED", &Style::new().red().bold());
    format!("{failed} {tested}: {}", escape_control(last.failure.as_deref().unwrap_or("?")))
}

/// Formats the results of the last restore drills, and the time of the next drill.
pub(super) fn drill(drill: &DrillsStatus) -> String {
    let mut parts = vec![drill.last.as_ref().map_or_else(|| "none yet".to_owned(), drill_result)];
    if drill.last.as_ref().is_some_and(|last| !last.passed) && drill.last != drill.bucket {
        parts.push(format!("last passed: {}", drill.last_success.as_deref().map_or_else(|| "never".into(), past)));
    }

    parts.extend(drill.bucket.as_ref().filter(|_| drill.bucket != drill.last).map(drill_result));
    parts.extend(drill.bucket_note.as_ref().map(|note| format!("the drill of the bucket is {}", escape_control(note))));
    parts.extend(drill.next.as_ref().map(|at| format!("next {}", future(at, true))));
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use quorate_plan::archive::index::ArchiveWindow;
    use quorate_plan::archive::name::Timeline;

    use super::*;

    fn period(from_ms: u64, to_ms: Option<u64>, gaps: usize) -> RestorablePeriod {
        RestorablePeriod { from_ms, to_ms, gaps, earlier_ms: None }
    }

    #[test]
    fn period_only_reaches_the_present_if_the_store_is_up_to_date() {
        let timeline = Timeline::first("c1");
        let window = |from_ms, to_ms| ArchiveWindow {
            timeline: timeline.clone(),
            first_revision: 1,
            last_revision: 2,
            from_ms,
            to_ms,
        };
        let archive = ArchiveStatus { timeline: Some(timeline.clone()), ..ArchiveStatus::default() };
        let store = ArchiveStoreStatus { windows: vec![window(1, 2)], ..ArchiveStoreStatus::default() };

        for (store, is_serving, expected) in [
            (store.clone(), true, Some(period(1, None, 0))),
            (store.clone(), false, Some(period(1, Some(2), 0))),
            (ArchiveStoreStatus { lag_seconds: 61, ..store.clone() }, true, Some(period(1, Some(2), 0))),
            (ArchiveStoreStatus { is_base_missing: true, ..store.clone() }, true, Some(period(1, Some(2), 0))),
            (ArchiveStoreStatus { windows: vec![window(1, 2), window(5, 6)], ..store }, true, Some(period(1, None, 1))),
            (ArchiveStoreStatus::default(), true, None),
        ] {
            assert_eq!(RestorablePeriod::of(&archive, &store, is_serving), expected, "{store:?}");
        }
    }

    #[test]
    fn shared_period_never_claims_more_than_either_store() {
        for (one, other, expected) in [
            (period(1, None, 0), period(9, None, 0), Some(period(9, None, 0))),
            (period(1, Some(50), 0), period(9, Some(40), 0), Some(period(9, Some(40), 0))),
            (period(1, Some(5), 0), period(9, Some(40), 0), None),
            (period(1, None, 0), period(1, Some(40), 0), None),
            (period(1, None, 0), period(70_000, None, 0), None),
            (period(1, None, 0), period(1, None, 1), None),
        ] {
            assert_eq!(one.shared_with(other), expected);
            assert_eq!(other.shared_with(one), expected);
        }
    }
}
