//! Tells apart the segments of two writers on one timeline. A clone and its original share their timeline until one of
//! them notices, and versions before 0.6.0 never noticed.
//!
//! Such a timeline has no newest state, and a time on it is ambiguous. A revision selects the writer that stopped
//! there, or the only writer that reached it.

use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::snapshot_name::{ON_DEMAND, stem};

use crate::archive::describe::zoned_second;
use crate::archive::protect::RevisionEvidence;
use crate::catalog::Catalog;
use crate::list::ListedSnapshot;

/// The number of segments that are compared at one revision.
const MAX_COMPARED_SEGMENTS: usize = 8;
/// How far back the search for a second writer goes, if the servers would have noticed that writer themselves.
const MAX_SEARCHED_INTERVALS: usize = 12;
const MAX_SEARCHED_SEGMENTS: usize = 2000;
/// How far back the search goes on timelines from before 0.6.0, because those versions did not detect a second writer.
const MAX_SEARCHED_AGE_MS: u64 = 7 * 24 * 3_600_000;

#[derive(Debug, thiserror::Error)]
#[error("two copies of the cluster have written different changes to the timeline {timeline}")]
struct MixedTimeline {
    timeline: Timeline,
    /// Describes the end of each writer.
    ends: Vec<String>,
}

diagnostic! { MixedTimeline {
    Self { ends, .. } if ends.len() > 1 => SnapshotAmbiguous("name the end that you want: {}", ends.join(" or ")),
    Self { timeline, .. } => SnapshotAmbiguous(
        "both end at the same revision, so move the clone's last file out of the bucket's .changes/{timeline}/. To find the files \
         that disagree, run: quorate etcd-snapshot verify --changes"
    ),
}}

#[derive(Debug, thiserror::Error)]
#[error(
    "the newest matching snapshot, {0}, may be from a copy of the cluster, or have writes that were lost in a rollback"
)]
struct DivergedSnapshot(String);

diagnostic! { DivergedSnapshot {
    Self(name) => SnapshotAmbiguous(
        "to use that snapshot anyway, give its full name, {name}. To find this cluster's own backups, run: quorate backups"
    ),
}}

impl Catalog {
    /// Checks whether the operator has chosen `snapshot` by typing `word`. As in RKE1, a base name counts if the
    /// operator has given it to only this snapshot, unless a copy of this cluster may have taken it.
    pub(crate) fn is_chosen_by(&self, word: &str, snapshot: &ListedSnapshot) -> bool {
        let Some(manifest) = &snapshot.manifest else { return false };
        let is_own_name = word == manifest.base && word != ON_DEMAND && manifest.slot.is_none();
        let is_unique = self.manifests().all(|other| other.base != word || other.name == manifest.name);
        let is_of_copy = self.timeline_of(snapshot).is_some_and(|timeline| {
            let point = ArchivePoint { timeline, revision: manifest.revision };
            self.choice.candidates().iter().any(|own| self.graph.is_of_copy(&self.facts, own, &point))
        });
        stem(word) == stem(&manifest.name) || (is_own_name && is_unique && !is_of_copy)
    }

    /// Fails if `snapshot`, which quorate has chosen, may have been written by another copy of the cluster.
    pub(crate) async fn refuse_contested_snapshot(
        &mut self,
        snapshot: &ListedSnapshot,
        is_remote: bool,
    ) -> Result<(), AppError> {
        let Some(timeline) = self.timeline_of(snapshot) else { return Ok(()) };
        let Some(manifest) = &snapshot.manifest else { return Ok(()) };

        let point = ArchivePoint { timeline, revision: manifest.revision };
        if self.choice.candidates().iter().any(|own| self.graph.is_diverged(&self.facts, own, &point)) {
            return Err(DivergedSnapshot(escape_control(&snapshot.name)).into());
        }
        if is_remote {
            Box::pin(self.refuse_mixed(&point)).await?;
        }
        Ok(())
    }

    /// Fails if two writers disagree on the newest state, or if an external etcd has lost writes before it.
    pub async fn refuse_contested_newest(&mut self) -> Result<(), AppError> {
        let Some(newest) = self.choice.chosen().and_then(|history| self.newest(history)) else { return Ok(()) };
        if let Some(question) = self.rollback_question(&newest.point) {
            return Err(question.into());
        }
        Box::pin(self.refuse_mixed(&newest.point)).await
    }

    /// Returns what `segment` reveals about `revision`. A damaged file is reported when it is needed for a replay.
    async fn evidence_in(&self, segment: &StoredSegment, revision: i64) -> Result<Option<RevisionEvidence>, AppError> {
        let name = segment.name.clone();
        let keys = self.keys.clone();
        let local = self.local.clone();
        if name.last == revision && keys.former.is_empty() && keys.check_segment_signature(&name).is_valid() {
            return Ok(Some(RevisionEvidence::EndOf(name)));
        }

        let downloaded = match &self.bucket {
            Some(bucket) if !segment.is_local => Some(bucket.read(segment).await?.unwrap_or_default()),
            _ => None,
        };
        let read = move || keys.evidence(&name, &downloaded.or_else(|| local.read(&name).ok())?, revision);
        Ok(blocking(read).await?)
    }

    /// Returns the segments that have `revision`, and prefers a local copy of each.
    fn versions_of(&self, timeline: &Timeline, revision: i64) -> Vec<&StoredSegment> {
        let mut all: Vec<_> =
            self.facts.index.segments_of(timeline).filter(|one| one.name.contains(revision)).collect();
        all.sort_by_key(|one| (&one.name, !one.is_local));
        all.dedup_by(|one, other| one.name == other.name);
        all.truncate(MAX_COMPARED_SEGMENTS);
        all
    }

    /// Returns the segments that have other changes at `revision` than `segment` has or continues.
    async fn contradicting(&self, segment: &StoredSegment, revision: i64) -> Result<Vec<StoredSegment>, AppError> {
        let all = self.versions_of(&segment.name.timeline, revision);
        let mut found = Vec::new();
        if all.len() > 1
            && let Some(own) = self.evidence_in(segment, revision).await?
        {
            for other in all {
                let theirs = if other.name == segment.name { None } else { self.evidence_in(other, revision).await? };
                if theirs.and_then(|theirs| self.keys.differs(&own, &theirs)) == Some(true) {
                    found.push(other.clone());
                }
            }
        }
        Ok(found)
    }

    async fn is_disputed(&self, timeline: &Timeline, revision: i64) -> Result<bool, AppError> {
        let Some(first) = self.versions_of(timeline, revision).first().copied() else { return Ok(false) };
        Ok(!self.contradicting(first, revision).await?.is_empty())
    }

    /// Returns the listed revisions at which a writer has stopped, and another writer has different changes.
    async fn disputed_ends(&self, timeline: &Timeline) -> Result<Vec<i64>, AppError> {
        let mut found = Vec::new();
        for revision in self.facts.index.writer_ends(timeline) {
            found.extend(self.is_disputed(timeline, revision).await?.then_some(revision));
        }
        Ok(found)
    }

    /// Returns the segment that `revision` selects, or `None` if it could mean either writer.
    async fn selected_by(&self, timeline: &Timeline, revision: i64) -> Result<Option<StoredSegment>, AppError> {
        if !self.is_disputed(timeline, revision).await? {
            return Ok(self.facts.index.segment_with(timeline, revision).cloned());
        }
        let Some(next) = self.facts.index.segment_with(timeline, revision + 1) else { return Ok(None) };
        if self.is_disputed(timeline, revision + 1).await? {
            return Ok(None);
        }
        Ok(self.contradicting(next, revision).await?.pop())
    }

    async fn mixed_error(&self, timeline: &Timeline, mut revisions: Vec<i64>) -> AppError {
        revisions.splice(..0, self.facts.index.last_revision(timeline));
        revisions.dedup();
        let mut ends = Vec::new();
        for revision in revisions {
            let last = self.selected_by(timeline, revision).await.ok().flatten();
            let time = last.map(|last| format!(" (written at {})", zoned_second(last.name.last_ms)));
            ends.push(format!(
                "--to={}{}",
                ArchivePoint { timeline: timeline.clone(), revision },
                time.unwrap_or_default()
            ));
        }
        MixedTimeline { timeline: timeline.clone(), ends }.into()
    }

    /// Fails if two writers disagree at or before `point`, which quorate has chosen.
    pub(crate) async fn refuse_mixed(&mut self, point: &ArchivePoint) -> Result<(), AppError> {
        let ArchivePoint { timeline, revision } = point;

        // One writer's snapshot would otherwise hide where the other writer has stopped.
        let intervals = self.intervals(timeline);
        let mut base = intervals.around_revision(*revision).map_or(0, |after| *after.start());
        for _ in 0..MAX_SEARCHED_INTERVALS {
            let listed = self.facts.index.segments_of(timeline).filter(|segment| !segment.is_local).count();
            if base > 0 && listed < MAX_SEARCHED_SEGMENTS {
                let earlier = intervals.ending_with(base);
                self.list_range(timeline, &earlier).await?;
                base = *earlier.start();
            }
        }

        let mut records = self.settings_records.iter().map(|known| &known.record);
        if !records.any(|record| record.timeline == *timeline && record.machine.is_some()) {
            let since_ms = self.written_ms(point).saturating_sub(MAX_SEARCHED_AGE_MS);
            let recent = self.facts.index.bases_of(timeline).filter(|one| one.created_ms >= since_ms);
            let oldest = recent.map(|one| one.revision).fold(base, i64::min);
            self.list_range(timeline, &(*intervals.ending_with(oldest).start()..=base)).await?;
        }

        let ends = self.disputed_ends(timeline).await?;
        if ends.iter().any(|end| end <= revision) || (!ends.is_empty() && self.is_disputed(timeline, *revision).await?)
        {
            return Err(self.mixed_error(timeline, ends).await);
        }

        self.refuse_contested_move(point)
    }

    /// Returns roughly when `point` was written, in Unix milliseconds.
    pub(crate) fn written_ms(&self, point: &ArchivePoint) -> u64 {
        let restorable = self.graph.restorable(&self.facts, point);
        restorable.map_or_else(|| self.graph.summary(&point.timeline).last_ms, |found| found.time_ms)
    }

    /// Drops the segments that do not lead to `point`, which the operator has named.
    pub(crate) async fn keep_branch_of(&mut self, point: &ArchivePoint) -> Result<(), AppError> {
        let timeline = &point.timeline;
        let mut revision = point.revision;
        let ends = self.disputed_ends(timeline).await?;
        if ends.is_empty() || self.versions_of(timeline, revision).is_empty() {
            return Ok(());
        }

        // A base can be from either writer, and the replay only notices that if it applies a segment to it.
        if self.is_disputed(timeline, revision).await? {
            self.facts.index.bases.retain(|base| base.timeline != *timeline || base.revision != revision);
            self.list_around(point).await?;
        }

        let Some(mut kept) = self.selected_by(timeline, revision).await? else {
            return Err(self.mixed_error(timeline, ends).await);
        };

        let mut branch = std::collections::HashSet::new();
        loop {
            revision = kept.name.first - 1;
            let others = self.contradicting(&kept, revision).await?;
            branch.insert(kept.name);
            let Some(earlier) = self.versions_of(timeline, revision).into_iter().find(|one| !others.contains(one))
            else {
                break;
            };
            kept = earlier.clone();
        }

        self.facts.index.segments.retain(|one| one.name.timeline != *timeline || branch.contains(&one.name));
        Ok(())
    }
}
