//! Formats the times and windows of the archive for messages.

use chrono::Local;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::resolve::NearestWindows;

/// Formats Unix milliseconds as local time with its offset from UTC, as in `2026-03-02 14:03:07.412 +01:00`.
#[must_use]
pub fn zoned_time(ms: u64) -> String {
    to_utc(ms).with_timezone(&Local).format("%Y-%m-%d %H:%M:%S%.3f %:z").to_string()
}

/// Like [`zoned_time`], but without the milliseconds.
#[must_use]
pub fn zoned_second(ms: u64) -> String {
    to_utc(ms).with_timezone(&Local).format("%Y-%m-%d %H:%M:%S %:z").to_string()
}

/// Returns the words that end the description of a moment.
pub(crate) fn revision_suffix(revision: i64) -> String {
    format!(", at revision {revision}")
}

/// Returns the next step for a moment that cannot be restored.
pub(super) fn nearest_moments(nearest: &NearestWindows) -> String {
    let describe = |window: &ArchiveWindow, revision: i64, ms: u64| {
        format!("@{revision}:{} ({})", window.timeline, zoned_time(ms))
    };
    let before = nearest.before.as_ref().map(|window| describe(window, window.last_revision, window.to_ms));
    let after = nearest.after.as_ref().map(|window| describe(window, window.first_revision, window.from_ms));
    let list = "To list what can be restored, run: quorate etcd-snapshot changes --windows";
    match (before, after) {
        (Some(before), Some(after)) => format!("the nearest restorable moments are {before} and {after}. {list}"),
        (Some(before), None) => format!("the nearest earlier moment that can be restored is {before}. {list}"),
        (None, Some(after)) => format!("the nearest later moment that can be restored is {after}. {list}"),
        (None, None) => "use a snapshot instead. To list the snapshots, run: quorate etcd-snapshot ls".to_owned(),
    }
}
