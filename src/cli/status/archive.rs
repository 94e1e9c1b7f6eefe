//! Describes the archive of changes for `quorate status --verbose`.

use quorate_api::archive::{ArchiveStatus, ArchiveStoreStatus};
use quorate_base::text::{escape_control, format_bytes, short_age};
use quorate_snapshot::archive::describe::zoned_second;

use crate::cli::output::plural;

/// Returns the lines of the row `changes`.
pub(super) fn lines(archive: &ArchiveStatus) -> Vec<String> {
    let limited = if archive.is_limited_by_size { "; the size limit shortens this window" } else { "" };
    // Servers before 0.4.0 only report a missing base for the whole archive.
    let local = ArchiveStoreStatus { is_base_missing: archive.is_base_missing, ..archive.local.clone() };
    let bucket = archive.s3.as_ref().map(|store| format!("in S3: {}", describe(archive, store)));
    std::iter::once(format!("{}{limited}", describe(archive, &local))).chain(bucket).collect()
}

fn describe(archive: &ArchiveStatus, store: &ArchiveStoreStatus) -> String {
    let current = store.windows.iter().find(|window| Some(&window.timeline) == archive.timeline.as_ref());
    let earlier = archive.earlier_start_ms(store).map(zoned_second);
    let Some(oldest) = current else {
        // A store that has failed may never have been listed.
        return match &store.last_failure {
            Some(why) => format!("nothing is known to be restorable: {}", escape_control(why)),
            None if archive.timeline.is_none() => "not checked yet".to_owned(),
            None => earlier.map_or_else(
                || "nothing is known to be restorable yet".to_owned(),
                |from| format!("so far, only earlier timelines are known to be restorable, back to {from}"),
            ),
        };
    };

    let from = zoned_second(oldest.from_ms);
    let earlier = earlier.map_or_default(|from| format!("; the oldest moment of earlier timelines is {from}"));
    let to = match store.seconds_behind() {
        0 if store.is_base_missing => "the last gap".to_owned(),
        0 => "now".to_owned(),
        seconds => format!("{} ago", short_age(seconds)),
    };

    let gaps = match store.gaps.max(usize::from(store.is_base_missing)) {
        0 => "no gaps".to_owned(),
        gaps => plural(gaps, "gap"),
    };
    let baseless = if store.is_base_missing { "; newer changes need a new snapshot" } else { "" };
    let size = format_bytes(store.bytes);
    let failure = store.last_failure.as_ref().map(|why| format!("; last error: {}", escape_control(why)));
    let failure = failure.unwrap_or_default();

    format!("restorable from {from} to {to} (revision {}); {size}, {gaps}{baseless}{earlier}{failure}", store.revision)
}
