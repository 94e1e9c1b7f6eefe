//! Decides which server uploads the archive, and what it uploads.
//!
//! There is no lock. Every server has its own copy of the changes, and learns from the uploader what the bucket has. A
//! server takes over if the bucket lacks changes that it has had for some time, which also covers a server with bad
//! credentials. Two uploaders do no harm, because a revision has the same changes on every server.

use std::collections::HashSet;
use std::time::Duration;

use crate::archive::index::{ArchiveIndex, BaseSnapshot, StoredSegment};
use crate::archive::name::{SegmentName, Timeline};
use crate::archive::outline::{IndexOutline, add_to_outline};
use crate::archive::resolve::{ArchivePoint, choose_base};
use crate::archive::retention::order;
use crate::at_risk::check::SafePoint;

/// The files that a bucket lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingFiles {
    /// The segments, oldest first.
    pub segments: Vec<StoredSegment>,
    pub base: Option<BaseSnapshot>,
    /// True if the bucket can restore the newest change without `base`, which only replaces an old base.
    pub has_older_base: bool,
}

impl MissingFiles {
    /// Returns when the oldest file was complete that a restore of the newest change needs, in Unix milliseconds.
    #[must_use]
    pub fn oldest_ms(&self) -> Option<u64> {
        let segments = self.segments.iter().map(|segment| segment.name.last_ms);
        let base = if self.has_older_base { None } else { self.base.as_ref() };
        segments.chain(base.map(|base| base.created_ms)).min()
    }

    /// Returns the earliest time at which the first missing write may have been made, in Unix milliseconds. The servers
    /// end their segments at different revisions, so `bucket` can have the beginning of the oldest missing segment.
    #[must_use]
    pub fn first_write_ms(&self, bucket: &ArchiveIndex) -> Option<u64> {
        let oldest = &self.segments.first()?.name;
        let run = bucket.runs(&oldest.timeline).into_iter().find(|run| (run.first..=run.last).contains(&oldest.first));
        Some(run.map_or(0, |run| run.last_ms).clamp(oldest.first_ms.min(oldest.last_ms), oldest.last_ms))
    }
}

/// Returns the local files that the bucket needs to restore `timeline`. A base is only uploaded for the `current`
/// timeline: if the bucket has none that reaches the newest change, or if its base is more than `max_base_age_ms`
/// older.
#[must_use]
pub fn missing_files(
    local: &ArchiveIndex,
    bucket: &ArchiveIndex,
    timeline: &Timeline,
    is_current: bool,
    max_base_age_ms: u64,
) -> MissingFiles {
    let last_revision = if is_current { local.last_revision(timeline) } else { None };
    let mut has_older_base = false;
    let base = last_revision.and_then(|revision| {
        let end = ArchivePoint { timeline: timeline.clone(), revision };
        let ours = choose_base(local, &end)?;

        let segments = local.segments_of(timeline).chain(bucket.segments_of(timeline)).cloned().collect();
        // Ordinary snapshots have their own retention and storage class.
        let bases = bucket.bases.iter().filter(|base| base.is_archive_base).cloned().collect();
        let merged = ArchiveIndex { segments, bases };

        let is_ahead = merged.bases_of(timeline).any(|base| base.revision >= revision);
        let is_recent = |base: &BaseSnapshot| ours.created_ms.saturating_sub(base.created_ms) <= max_base_age_ms;
        let theirs = choose_base(&merged, &end);
        if is_ahead || theirs.is_some_and(is_recent) {
            return None;
        }

        has_older_base = theirs.is_some();
        Some(ours.clone())
    });

    // Segments before the oldest base would be useless, and pruning would delete them again.
    let start = bucket.bases_of(timeline).chain(&base).map(|base| base.revision).min().unwrap_or(i64::MAX);
    let runs = bucket.runs(timeline);
    let is_missing = |segment: &&StoredSegment| {
        let name = &segment.name;
        let run = runs.get(runs.partition_point(|run| run.last < name.last));
        // Do not send segments again that the bucket has pruned.
        let is_pruned = runs.first().is_some_and(|oldest| name.last < oldest.first)
            && bucket.bases_of(timeline).any(|base| base.revision >= name.last && base.revision + 1 >= runs[0].first);
        name.last > start && !is_pruned && run.is_none_or(|run| run.first > name.first.max(start + 1))
    };

    // If the timeline's cluster has continued, it would take a provisional segment for writes that it has lost.
    let confirmed = local.segments_of(timeline).filter(|segment| !segment.name.is_provisional());
    let mut segments: Vec<StoredSegment> = confirmed.filter(is_missing).cloned().collect();
    segments.sort_by_key(|segment| segment.name.last);
    MissingFiles { segments, base, has_older_base }
}

/// Returns the same as [`missing_files`], but only goes through the hours of `local` that the bucket lacks a part of.
#[must_use]
pub fn missing_outlined(
    local: &ArchiveIndex,
    outline: &IndexOutline,
    bucket: &ArchiveIndex,
    timeline: &Timeline,
    is_current: bool,
    max_base_age_ms: u64,
) -> MissingFiles {
    let missing = |local: &ArchiveIndex| missing_files(local, bucket, timeline, is_current, max_base_age_ms);
    let entries: HashSet<_> =
        missing(&outline.condense(local, |_| false)).segments.into_iter().map(|one| one.name).collect();
    missing(&outline.condense(local, |entry| entries.contains(entry)))
}

/// Returns the newest of the archive's own `local` bases, if a recovery from the bucket would otherwise have to replay
/// more bytes of segments than that base has. Uploading such bases therefore at most doubles the size of the bucket.
#[must_use]
pub fn outweighed_base<'a>(
    local: &'a ArchiveIndex,
    bucket: &ArchiveIndex,
    timeline: &Timeline,
) -> Option<&'a BaseSnapshot> {
    let ours = local.bases_of(timeline).filter(|base| base.is_archive_base).max_by_key(|base| order(base))?;
    let theirs = bucket.bases_of(timeline).map(|base| base.revision).max()?;

    let is_between = |one: &&StoredSegment| one.name.first > theirs && one.name.last <= ours.revision;
    let weight = bucket.segments_of(timeline).filter(is_between).map(|one| one.size).fold(0, u64::saturating_add);
    let own_weight = local.segments_of(timeline).filter(is_between).map(|one| one.size).fold(0, u64::saturating_add);
    // The local archive may have been pruned, and the bucket's outline cannot divide an hour.
    (weight.max(own_weight) > ours.size).then_some(ours)
}

/// Returns an outline of the changes that another server's `safe` point proves to be in the bucket, and that `bucket`
/// does not list yet. Its size is estimated from the `local` segments.
#[must_use]
pub fn vouched_changes(local: &ArchiveIndex, bucket: &ArchiveIndex, safe: &SafePoint) -> Option<StoredSegment> {
    let ArchivePoint { timeline, revision: last } = &safe.point;
    let after_base = safe.base_revision? + 1;
    let run = bucket.runs(timeline).into_iter().find(|run| (run.first..=run.last).contains(&after_base));
    let first = Some(run.map_or(after_base, |run| run.last + 1)).filter(|first| first <= last)?;
    let size = local.segments_of(timeline).filter(|own| (first..=*last).contains(&own.name.last)).map(|own| own.size);
    let empty = SegmentName::empty(timeline.clone(), String::new(), first);
    let name = SegmentName { last: *last, first_ms: safe.time_ms, last_ms: safe.time_ms, ..empty };
    let mut outline = Vec::new();
    add_to_outline(&mut outline, StoredSegment { name, size: size.sum(), is_local: false });
    outline.pop()
}

/// Returns how old a write may get before a server uploads it in place of the uploader. `interval` is
/// `etcd-archive-interval`, and `grace` is the time that an upload may take. The `successor` is the leader while no
/// server claims to be uploading.
#[must_use]
pub fn takeover_delay(interval: Duration, grace: Duration, is_successor: bool) -> Duration {
    interval + if is_successor { grace / 5 } else { grace }
}

/// What a server knows after it has listed the bucket.
#[derive(Clone, Copy, Debug)]
pub struct UploaderFacts<'a> {
    pub node: &'a str,
    pub was_uploading: bool,
    pub is_leader: bool,
    /// The writer of the newest segment in the bucket.
    pub newest_writer: Option<&'a str>,
    /// The writers of the segments that other servers have added since the previous listing.
    pub new_writers: &'a [String],
    /// True if the bucket lacks a file that another uploader should have sent by now.
    pub is_overdue: bool,
}

/// Decides whether this server uploads each new segment until its next listing.
#[must_use]
pub fn should_upload(facts: &UploaderFacts<'_>) -> bool {
    // Of two active uploaders, the one with the larger name stops.
    let yields = facts.new_writers.iter().any(|writer| writer.as_str() < facts.node);
    let is_expected = facts.newest_writer.map_or(facts.is_leader, |writer| writer == facts.node);
    facts.is_overdue || (!yields && (facts.was_uploading || is_expected))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::archive::fixtures::{any_index, any_slow_index, index, is_restorable, ms, timeline};
    use crate::archive::name::provisional_writer;

    #[test]
    fn provisional_segment_is_not_uploaded() {
        let mut local = index(&[1], &[(2, 9), (10, 12), (13, 14)]);
        local.segments[2].name.writer = provisional_writer("node1");
        let bucket = index(&[1], &[(2, 9)]);
        let timeline = &local.bases[0].timeline;

        let missing = missing_outlined(&local, &IndexOutline::of(&local), &bucket, timeline, false, u64::MAX);
        assert_eq!(missing.segments, local.segments[1..2]);
    }

    #[test]
    fn only_useful_files_are_uploaded() {
        let local = index(&[1, 15], &[(2, 9), (10, 19), (20, 29)]);
        for (bucket, is_current, segments, base) in [
            (index(&[], &[]), true, &[19, 29][..], Some(15)),
            (index(&[], &[]), false, &[], None),
            (index(&[9], &[]), true, &[19, 29], None),
            (index(&[9], &[(8, 25)]), false, &[29], None),
            (index(&[1], &[(2, 12), (13, 40)]), true, &[], Some(15)),
            (index(&[1, 19], &[(20, 29)]), true, &[], None),
        ] {
            let missing = missing_files(&local, &bucket, &timeline(), is_current, ms(10));
            assert_eq!(missing.segments.iter().map(|one| one.name.last).collect::<Vec<_>>(), segments, "{bucket:?}");
            assert_eq!(missing.base.map(|base| base.revision), base, "{bucket:?}");
        }
    }

    #[test]
    fn a_server_waits_from_the_first_write_that_the_bucket_lacks() {
        let local = index(&[1], &[(2, 9), (10, 19)]);
        for (uploaded, expected) in [(5, Some(5)), (9, Some(10)), (14, Some(14)), (19, None)] {
            let bucket = index(&[1], &[(2, uploaded)]);
            let missing = missing_files(&local, &bucket, &timeline(), true, u64::MAX);
            assert_eq!(missing.first_write_ms(&bucket), expected.map(ms), "{uploaded}");
        }
    }

    /// A large base takes long to upload, but the bucket is up to date if an older base and its segments cover
    /// everything.
    #[test]
    fn only_a_base_that_the_bucket_needs_makes_it_fall_behind() {
        let local = index(&[1, 15], &[(2, 19)]);
        for (bucket, expected) in [(index(&[1], &[(2, 19)]), None), (index(&[], &[(2, 19)]), Some(ms(15)))] {
            let missing = missing_files(&local, &bucket, &timeline(), true, ms(10));
            assert_eq!((missing.base.is_some(), missing.oldest_ms()), (true, expected));
        }
    }

    #[test]
    fn a_base_is_uploaded_once_the_segments_outweigh_it() {
        let segments = [(2, 9), (10, 19), (20, 29), (30, 39)];
        for (what, theirs, ours, size, expected) in [
            ("three segments against a smaller base", &[1][..], 29, 29, true),
            ("three segments against a base of their size", &[1], 29, 30, false),
            ("the segments after the base do not count", &[1], 9, 15, false),
            ("the bucket has a later base", &[1, 19], 29, 15, false),
            ("the bucket has this base", &[1, 29], 29, 0, false),
            ("the bucket needs a base anyway", &[], 29, 0, false),
        ] {
            let mut local = index(&[ours], &segments);
            local.bases[0].size = size;
            assert_eq!(outweighed_base(&local, &index(theirs, &segments), &timeline()).is_some(), expected, "{what}");
        }
    }

    proptest! {
        #[test]
        fn an_outline_finds_the_same_missing_files(local in any_slow_index(), bucket in any_slow_index()) {
            let outlined = missing_outlined(&local, &IndexOutline::of(&local), &bucket, &timeline(), true, ms(3000));
            prop_assert_eq!(outlined, missing_files(&local, &bucket, &timeline(), true, ms(3000)));
        }

        #[test]
        fn a_safe_point_only_vouches_for_the_changes_after_its_base(
            bucket in any_index(),
            base in 1i64..60,
            length in 0i64..20,
        ) {
            let point = ArchivePoint { timeline: timeline(), revision: base + length };
            let safe = SafePoint { point, time_ms: 1, base_revision: Some(base), users: None };
            let mut extended = bucket.clone();
            extended.segments.extend(vouched_changes(&bucket, &bucket, &safe));
            for revision in 1..90 {
                let has = |index: &ArchiveIndex| index.segment_with(&timeline(), revision).is_some();
                prop_assert_eq!(has(&extended), has(&bucket) || (base + 1..=base + length).contains(&revision));
            }
            prop_assert_eq!(vouched_changes(&bucket, &extended, &safe), None);
        }

        #[test]
        fn one_round_makes_the_newest_change_restorable(local in any_index(), mut bucket in any_index()) {
            let missing = missing_files(&local, &bucket, &timeline(), true, u64::MAX);
            bucket.segments.extend(missing.segments);
            bucket.bases.extend(missing.base);
            if let Some(end) = local.last_revision(&timeline()).filter(|end| is_restorable(&local, *end)) {
                prop_assert!((end..70).any(|revision| is_restorable(&bucket, revision)));
            }
        }

        #[test]
        fn uploaders_converge_to_one(mut uploading in prop::array::uniform3(any::<bool>()), newest in 0usize..3) {
            let nodes = ["a", "b", "c"];
            for _ in 0..3 {
                let active: Vec<String> = (0..3).filter(|at| uploading[*at]).map(|at| nodes[at].to_owned()).collect();
                let newest_writer = Some(active.get(newest % active.len().max(1)).map_or("gone", String::as_str));
                uploading = [0, 1, 2].map(|at| should_upload(&UploaderFacts {
                    node: nodes[at],
                    was_uploading: uploading[at],
                    is_leader: at == newest,
                    newest_writer,
                    new_writers: &active,
                    is_overdue: active.is_empty(),
                }));
            }
            prop_assert_eq!(uploading.iter().filter(|is_uploading| **is_uploading).count(), 1);
        }
    }
}
