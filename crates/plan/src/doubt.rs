//! Decides which backups are doubtful, because their member was later found to have wrong data.
//!
//! A *mark* names the member, and the last point at which its data provably agreed with a quorum. Everything that the
//! member has backed up since is doubtful. A doubtful backup is never chosen automatically, and a mark never deletes
//! it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::agreement::DataDifference;
use crate::archive::index::{ArchiveIndex, StoredSegment};
use crate::archive::name::{SegmentName, Timeline};
use crate::archive::upload::MissingFiles;
use crate::membership::quorum;

/// A manifest's time is rounded down to a whole second.
const MANIFEST_PRECISION_MS: u64 = 1000;
/// How long after a mark the bucket is refilled, and the member's snapshots are covered. Without a limit, a refill
/// could undo the bucket's pruning forever.
const RECENT_PERIOD_MS: u64 = 24 * 3_600_000;

/// A point at which a member had the same hash as a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AgreedPoint {
    /// The last revision that the hash covers.
    pub revision: i64,
    /// When the member began to compute the hash, in Unix milliseconds by its own clock.
    pub time_ms: u64,
}

/// The hash that etcd has computed during a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionHash {
    #[serde(flatten)]
    pub point: AgreedPoint,
    pub hash: u32,
}

/// Returns the newest of a member's `own` compactions for which a quorum has the same hash. `others` has the
/// compactions of each other voter, and `voters` is the number of all voters.
#[must_use]
pub fn agreed_compaction(own: &[CompactionHash], others: &[&[CompactionHash]], voters: usize) -> Option<AgreedPoint> {
    let is_shared = |own: &&CompactionHash| {
        let is_same = |other: &CompactionHash| (other.point.revision, other.hash) == (own.point.revision, own.hash);
        1 + others.iter().filter(|theirs| theirs.iter().any(is_same)).count() >= quorum(voters)
    };
    own.iter().filter(is_shared).map(|one| one.point).max()
}

/// States that a member's data differed from a quorum's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoubtMark {
    pub cluster_id: String,
    pub member_id: String,
    /// The `node-name` of the member's server.
    pub node: String,
    /// The other names under which the member may have written segments.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_nodes: BTreeSet<String>,
    pub difference: DataDifference,
    /// Without it, all of the member's backups are doubtful.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreed: Option<AgreedPoint>,
    /// The `node-name` of the server that has found the difference.
    pub found_by: String,
    /// When the difference was proven, in Unix milliseconds. The server's later segments are from its next member.
    pub found_ms: u64,
}

impl DoubtMark {
    #[must_use]
    pub fn is_about(&self, cluster_id: &str, member_id: &str) -> bool {
        self.cluster_id == cluster_id && self.member_id == member_id
    }

    /// Checks whether `now_ms` is before this mark, or less than a day after it.
    #[must_use]
    pub fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.found_ms) < RECENT_PERIOD_MS
    }

    /// Checks whether data up to `revision`, read at `time_ms`, is not covered by the last agreement.
    fn is_unproven(&self, revision: i64, time_ms: u64) -> bool {
        self.agreed.is_none_or(|agreed| revision > agreed.revision || time_ms >= agreed.time_ms)
    }

    /// Checks whether a snapshot of the marked member is doubtful. `created_ms` is the time in its manifest.
    #[must_use]
    pub fn covers_snapshot(&self, revision: i64, created_ms: u64) -> bool {
        // A cluster that returns to an older image has the same member IDs, so a mark must not apply forever.
        self.is_recent(created_ms) && self.is_unproven(revision, created_ms.saturating_add(MANIFEST_PRECISION_MS))
    }

    /// Checks whether a snapshot of the marked member can be doubtful, if it was taken at some time after `after_ms`.
    #[must_use]
    pub fn may_cover_snapshot(&self, revision: i64, after_ms: u64) -> bool {
        // A member that has lost writes may have fallen below the revision at which it last agreed.
        let may_have_gone_back = self.difference != DataDifference::Values;
        self.is_recent(after_ms) && (may_have_gone_back || self.agreed.is_none_or(|agreed| revision >= agreed.revision))
    }

    /// Checks whether a segment of any server is from the period that this mark is about.
    fn is_in_period(&self, name: &SegmentName) -> bool {
        name.timeline.cluster_id == self.cluster_id
            && name.first_ms <= self.found_ms
            && self.is_unproven(name.last, name.last_ms)
    }

    #[must_use]
    pub fn covers_segment(&self, name: &SegmentName) -> bool {
        let node = name.node();
        (node == self.node || self.former_nodes.iter().any(|former| former == node)) && self.is_in_period(name)
    }
}

/// A snapshot or a segment that a mark has set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DoubtfulBackup {
    pub timeline: Timeline,
    /// The last revision in the backup, as its member counted.
    pub revision: i64,
    /// When the backup was made, in Unix milliseconds.
    pub time_ms: u64,
    pub node: String,
    /// Set if its member's revisions differed from the cluster's. It is when that was found, in Unix milliseconds.
    pub miscounted_until_ms: Option<u64>,
}

impl DoubtfulBackup {
    /// Checks whether this backup may have writes that the good backups lack. They end at `revision`, and the last of
    /// them was made at `time_ms`.
    #[must_use]
    pub fn may_be_newer_than(&self, revision: i64, time_ms: u64) -> bool {
        // If the revisions cannot be compared, only a good backup from after the mark is certainly newer.
        self.miscounted_until_ms.map_or(self.revision > revision, |until_ms| until_ms >= time_ms)
    }
}

/// Returns how a member differs according to `marks`. If they disagree, the difference that is safest to assume wins.
#[must_use]
pub fn difference_of(marks: &[DoubtMark], cluster_id: &str, member_id: &str) -> Option<DataDifference> {
    marks.iter().filter(|mark| mark.is_about(cluster_id, member_id)).map(|mark| mark.difference).max()
}

/// Returns when the member that `mark` is about was last found to have other revisions than the cluster, if ever.
#[must_use]
pub fn miscounted_until_ms(marks: &[DoubtMark], mark: &DoubtMark) -> Option<u64> {
    let own = marks.iter().filter(|other| other.is_about(&mark.cluster_id, &mark.member_id));
    own.filter(|other| other.difference != DataDifference::Values).map(|other| other.found_ms).max()
}

/// Returns the time after which a healthy server needs a new base of `timeline`, in Unix milliseconds.
#[must_use]
pub fn last_found_ms(marks: &[DoubtMark], timeline: &Timeline) -> Option<u64> {
    // Several servers mark the same member, which needs only one base.
    let own = || marks.iter().filter(|mark| mark.cluster_id == timeline.cluster_id);
    let first_ms = |mark: &DoubtMark| own().find(|first| first.member_id == mark.member_id).map(|first| first.found_ms);
    own().filter_map(first_ms).max()
}

/// Checks whether `index` has one of the archive's own bases from after the last mark, or needs none.
#[must_use]
pub fn has_base_since_marks(marks: &[DoubtMark], index: &ArchiveIndex, timeline: &Timeline) -> bool {
    last_found_ms(marks, timeline)
        .is_none_or(|found_ms| index.bases_of(timeline).any(|base| base.is_archive_base && base.created_ms > found_ms))
}

/// Returns the files of a healthy server that replace the doubtful files of `timeline` in the bucket. The segments are
/// ordered newest first, so that the restorable window grows backwards without a gap.
#[must_use]
pub fn refill(
    marks: &[DoubtMark],
    local: &ArchiveIndex,
    bucket: &ArchiveIndex,
    timeline: &Timeline,
    now_ms: u64,
) -> MissingFiles {
    let marks: Vec<&DoubtMark> = marks.iter().filter(|mark| mark.is_recent(now_ms)).collect();
    let is_wanted = |one: &&StoredSegment| marks.iter().any(|mark| mark.is_in_period(&one.name));
    let Some(first) = local.segments_of(timeline).filter(is_wanted).map(|one| one.name.first).min() else {
        return MissingFiles::default();
    };

    let oldest_there = bucket.bases_of(timeline).map(|base| base.revision).min().unwrap_or(i64::MAX);
    let before_period = local.bases_of(timeline).filter(|base| base.revision < first).max_by_key(|base| base.revision);
    let start = before_period.or(local.bases_of(timeline).min_by_key(|base| base.revision));
    let base = start.filter(|base| oldest_there >= first && base.revision < oldest_there).cloned();

    // The period can only be restored with the segments between it and its base.
    let own_base = bucket.bases_of(timeline).map(|base| base.revision).filter(|revision| *revision < first).max();
    let from = own_base.unwrap_or(oldest_there);
    let last = local.segments_of(timeline).filter(is_wanted).map(|one| one.name.last).max().unwrap_or(0);
    let runs = bucket.runs(timeline);
    let is_missing = |one: &&StoredSegment| {
        let name = &one.name;
        let is_there =
            || runs.iter().any(|run| run.first <= name.first.max(from.saturating_add(1)) && name.last <= run.last);
        name.last > from && name.last <= last && !is_there()
    };

    let mut segments: Vec<StoredSegment> = local.segments_of(timeline).filter(is_missing).cloned().collect();
    segments.sort_by_key(|one| std::cmp::Reverse(one.name.last));
    MissingFiles { segments, base, has_older_base: false }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::archive::fixtures::{any_index, index, is_restorable, ms, timeline};

    fn mark(agreed: Option<i64>, found: i64) -> DoubtMark {
        DoubtMark {
            cluster_id: timeline().cluster_id,
            member_id: "c3".into(),
            node: "n3".into(),
            former_nodes: ["old".to_owned()].into(),
            difference: DataDifference::Values,
            agreed: agreed.map(|revision| AgreedPoint { revision, time_ms: ms(revision + 10) }),
            found_by: "n1".into(),
            found_ms: ms(found),
        }
    }

    #[test]
    fn snapshot_is_only_proven_if_the_agreement_covers_its_revision_and_its_time() {
        for (agreed, revision, second, is_doubtful) in [
            (Some(20), 20, 25, false),
            (Some(20), 21, 25, true),
            (Some(20), 20, 30, true),
            (None, 1, 1, true),
            (None, 1, 100_000, false),
        ] {
            assert_eq!(mark(agreed, 50).covers_snapshot(revision, ms(second)), is_doubtful, "{revision} {second}");
        }
    }

    proptest! {
        #[test]
        fn doubtful_snapshot_is_suspected_without_its_time(
            revision in 20..40i64,
            second in 0..200_000i64,
            after in 0..200_000i64,
        ) {
            let mark = mark(Some(20), 50);
            let is_doubtful = mark.covers_snapshot(revision, ms(second));
            prop_assert!(!is_doubtful || mark.may_cover_snapshot(revision, ms(after.min(second))));
            prop_assert!(!mark.may_cover_snapshot(19, ms(after)));
            prop_assert!(!mark.may_cover_snapshot(revision, ms(100_000)));

            let behind = DoubtMark { difference: DataDifference::Behind, ..mark };
            let is_doubtful = behind.covers_snapshot(19, ms(second));
            prop_assert!(!is_doubtful || behind.may_cover_snapshot(19, ms(after.min(second))));
        }
    }

    #[test]
    fn mark_covers_the_segments_of_its_server_until_it_was_found() {
        for (writer, range, is_doubtful) in [
            ("n3", (10, 20), false),
            ("n3", (15, 21), true),
            ("old", (15, 21), true),
            ("n1", (15, 21), false),
            ("n3", (50, 55), true),
            ("n3", (51, 55), false),
        ] {
            let name = SegmentName { writer: writer.into(), ..index(&[], &[range]).segments[0].name.clone() };
            assert_eq!(mark(Some(20), 50).covers_segment(&name), is_doubtful, "{writer} {range:?}");
        }
    }

    #[test]
    fn compaction_only_counts_if_a_quorum_has_its_hash() {
        let at = |revision, hash| CompactionHash { point: AgreedPoint { revision, time_ms: 1 }, hash };
        let own = [at(10, 1), at(20, 2)];
        for (others, voters, expected) in [
            (&[&own[..], &[]][..], 3, Some(20)),
            (&[&[at(10, 1), at(20, 3)], &[at(20, 3)]], 3, Some(10)),
            (&[&[at(30, 2)]], 3, None),
            (&[&own[..]], 5, None),
        ] {
            assert_eq!(agreed_compaction(&own, others, voters).map(|point| point.revision), expected, "{others:?}");
        }
    }

    #[test]
    fn doubtful_backup_is_newer_unless_the_good_backups_disprove_it() {
        for (miscounted_until_ms, revision, is_newer) in
            [(None, 21, true), (None, 20, false), (Some(9), 18, true), (Some(1), 18, false), (Some(1), 26, false)]
        {
            let node = "n3".to_owned();
            let backup = DoubtfulBackup { timeline: timeline(), revision, time_ms: 0, node, miscounted_until_ms };
            assert_eq!(backup.may_be_newer_than(20, 5), is_newer, "{backup:?}");
        }
    }

    #[test]
    fn refill_sends_a_base_before_the_period_and_then_its_segments() {
        let local = index(&[1, 15, 40], &[(2, 9), (10, 19), (20, 29), (30, 40), (41, 45)]);
        for (agreed, bucket, now, base, segments) in [
            (Some(19), index(&[40], &[(41, 45)]), 50, Some(15), &[][..]),
            (Some(19), index(&[15, 40], &[(41, 45)]), 50, None, &[40, 29, 19]),
            (Some(19), index(&[1, 40], &[(2, 19), (41, 45)]), 50, None, &[40, 29]),
            (None, index(&[40], &[]), 50, Some(1), &[]),
            (Some(19), index(&[1], &[(2, 45)]), 50, None, &[]),
            (None, index(&[40], &[]), 100_000, None, &[]),
        ] {
            let missing = refill(&[mark(agreed, 40)], &local, &bucket, &timeline(), ms(now));
            assert_eq!(missing.base.map(|base| base.revision), base, "{bucket:?}");
            assert_eq!(missing.segments.iter().map(|one| one.name.last).collect::<Vec<_>>(), segments, "{bucket:?}");
        }
    }

    proptest! {
        #[test]
        fn refill_ends_and_restores_the_period(mut bucket in any_index(), agreed in prop::option::of(1i64..60)) {
            let local = index(&[1, 15, 40], &[(2, 9), (10, 19), (20, 29), (30, 40), (41, 60)]);
            let marks = [mark(agreed, 60)];
            for _ in 0..2 {
                let missing = refill(&marks, &local, &bucket, &timeline(), ms(60));
                bucket.segments.extend(missing.segments);
                bucket.bases.extend(missing.base);
            }

            prop_assert_eq!(refill(&marks, &local, &bucket, &timeline(), ms(60)), MissingFiles::default());
            prop_assert!((agreed.unwrap_or(1) + 1..=60).all(|revision| is_restorable(&bucket, revision)));
        }
    }
}
