//! Lists the older segments when a lookup needs them, and forgets the bucket's again once a search has passed them.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::archive::index::{ArchiveIndex, StoredSegment};
use quorate_plan::archive::intervals::{BaseIntervals, divide_into_pages, unlisted};
use quorate_plan::archive::name::{SegmentName, Timeline};
use quorate_plan::archive::outline::add_to_outline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::archive::users::AuthVersion;
use quorate_plan::history::graph::History;

use crate::archive::store::check_segment_count;
use crate::catalog::{Catalog, stores};

/// A timeline with more segments than this is not searched for a user's key, because quorate itself rarely writes.
const MAX_KEYLESS_SEGMENTS: usize = 64;
/// Nor is a timeline with a larger segment.
const MAX_KEYLESS_SEGMENT_BYTES: u64 = 1 << 20;
/// The number of ignored files that are kept for messages.
const MAX_IGNORED_FILES: usize = 100_000;

fn overlaps(name: &SegmentName, revisions: &RangeInclusive<i64>) -> bool {
    name.last >= *revisions.start() && name.first <= *revisions.end()
}

impl Catalog {
    pub(crate) fn intervals(&self, timeline: &Timeline) -> BaseIntervals {
        BaseIntervals::of(&self.facts.index, timeline)
    }

    /// Adds the segments that have any of the revisions in `wanted`, unless they have been listed before.
    pub(crate) async fn list_range(
        &mut self,
        timeline: &Timeline,
        wanted: &RangeInclusive<i64>,
    ) -> Result<(), AppError> {
        self.list_local_range(timeline, wanted).await?;
        self.list_bucket_range(timeline, wanted).await
    }

    /// Returns a function that finds the local segments of `timeline` that count, have any of the revisions in
    /// `wanted`, and have not been listed. Returns `None` if the whole timeline was listed at once.
    pub(super) fn unlisted_locally(
        &self,
        timeline: &Timeline,
        wanted: RangeInclusive<i64>,
    ) -> Option<impl FnOnce() -> Vec<SegmentName> + Send + use<>> {
        let older = self.older_locally.get(timeline)?.clone();
        let listed = self.listed_locally.get(timeline)?.clone();
        let ends = self.local_ends.iter().filter(|end| end.timeline == *timeline);
        let end = ends.map(|end| end.revision).min().unwrap_or(i64::MAX);

        Some(move || {
            let names = older.names_from(*wanted.start()).filter(|name| name.last <= end && overlaps(name, &wanted));
            names.filter(|name| !listed.iter().any(|range| overlaps(name, range))).collect()
        })
    }

    async fn list_local_range(&mut self, timeline: &Timeline, wanted: &RangeInclusive<i64>) -> Result<(), AppError> {
        let Some(find_names) = self.unlisted_locally(timeline, wanted.clone()) else { return Ok(()) };
        let listed = self.listed_locally.entry(timeline.clone()).or_default();
        if unlisted(wanted, listed).is_empty() {
            return Ok(());
        }

        let local = self.local.clone();
        let found =
            blocking(move || find_names().into_iter().filter_map(|name| local.stat_segment(name)).collect()).await?;
        listed.push(wanted.clone());
        self.add_segments(found)
    }

    /// Checks segments that have just been listed, and adds those that count.
    fn add_segments(&mut self, found: Vec<StoredSegment>) -> Result<(), AppError> {
        let checked = self.check.split(found);
        self.facts.index.segments.extend(checked.index.segments);

        let named: HashSet<&String> = self.ignored.iter().map(|file| &file.shown).collect();
        let new: Vec<_> = checked.doubts.into_iter().filter(|file| !named.contains(&file.shown)).collect();
        self.ignored.extend(new.into_iter().take(MAX_IGNORED_FILES.saturating_sub(self.ignored.len())));

        Ok(check_segment_count(self.facts.index.segments.len())?)
    }

    async fn list_bucket_range(&mut self, timeline: &Timeline, wanted: &RangeInclusive<i64>) -> Result<(), AppError> {
        let Some(bucket) = self.bucket.clone() else { return Ok(()) };
        let Some(listed) = self.listed.get(timeline).cloned() else { return Ok(()) };

        for range in unlisted(wanted, &listed) {
            // Neighbouring ranges share the segments that straddle their border.
            let is_listed = |segment: &StoredSegment| listed.iter().any(|other| overlaps(&segment.name, other));

            let parts = divide_into_pages(&self.facts.index.segments, timeline, &range);
            let mut found = Box::pin(stores::list_parts(&bucket, timeline, parts)).await?.segments;
            found.retain(|segment| !is_listed(segment));
            self.add_segments(found)?;

            self.listed.entry(timeline.clone()).or_default().push(range);
        }

        Ok(())
    }

    /// Lists the segments between the two bases around `point`, which are all that a replay of it can need.
    pub(crate) async fn list_around(&mut self, point: &ArchivePoint) -> Result<(), AppError> {
        let Some(range) = self.intervals(&point.timeline).around_revision(point.revision) else { return Ok(()) };
        self.list_range(&point.timeline, &range).await
    }

    /// Lists the segments that may have been written at `at_ms`, and their neighbours.
    pub(crate) async fn list_around_time(&mut self, timeline: &Timeline, at_ms: u64) -> Result<(), AppError> {
        for range in self.intervals(timeline).around_time(at_ms) {
            self.list_range(timeline, &range).await?;
        }
        Ok(())
    }

    /// Lists the segments after the newest base of each timeline. They are only missing if a base was ignored later.
    pub(super) async fn list_tails(&mut self) -> Result<(), AppError> {
        for timeline in self.listed.keys().chain(self.listed_locally.keys()).cloned().collect::<Vec<_>>() {
            if let Some(tail) = self.intervals(&timeline).tail() {
                self.list_range(&timeline, &tail).await?;
            }
        }
        Ok(())
    }

    /// Lists the segments after the newest base in the bucket, which [`Self::newest_in_bucket`] needs. Otherwise, the
    /// listing may only begin at a newer base on this server.
    pub async fn list_bucket_tails(&mut self) -> Result<(), AppError> {
        let bases = self.facts.index.bases.iter().filter(|base| !base.is_local).cloned().collect();
        let index = ArchiveIndex { segments: Vec::new(), bases };
        for timeline in self.listed.keys().cloned().collect::<Vec<_>>() {
            if let Some(tail) = BaseIntervals::of(&index, &timeline).tail() {
                self.list_bucket_range(&timeline, &tail).await?;
            }
        }
        Ok(())
    }

    /// Forgets the bucket's segments of `timeline` that lie before its tail, so that a search through a year of them
    /// needs little memory. They remain part of [`Self::seen`].
    pub(crate) fn forget_older_segments(&mut self, timeline: &Timeline) {
        let Some(listed) = self.listed.get_mut(timeline) else { return };
        listed.truncate(1);
        let from = listed.first().map_or(0, |tail| *tail.start());
        let is_older =
            |one: &mut StoredSegment| !one.is_local && one.name.timeline == *timeline && one.name.last < from;
        let mut older: Vec<StoredSegment> = self.facts.index.segments.extract_if(.., is_older).collect();
        older.sort_by_key(|segment| segment.name.last);
        for segment in older {
            add_to_outline(&mut self.passed, segment);
        }
    }

    /// Returns all files that have been listed so far. Some of the segments may only be outlined.
    #[must_use]
    pub fn seen(&self) -> ArchiveIndex {
        let mut index = self.facts.index.clone();
        index.segments.extend(self.passed.iter().cloned());
        index
    }

    /// Reads the segments of each head that has no snapshot with a user's key, and notes the heads whose segments have
    /// none either. Returns true if there is such a head. A timeline that cannot be read counts as holding keys.
    pub(super) async fn find_keyless_timelines(&mut self) -> bool {
        let with_keys = self.facts.snapshots.iter().filter(|snapshot| snapshot.has_keys);
        let with_keys: HashSet<Timeline> = with_keys.map(|one| self.graph.placement.timeline_of(one)).collect();
        for timeline in self.graph.heads().into_iter().filter(|head| !with_keys.contains(head)) {
            if self.is_keyless(&timeline).await == Some(true) {
                self.facts.keyless.insert(timeline);
            }
        }
        !self.facts.keyless.is_empty()
    }

    /// Checks whether `history` is of a cluster that was created empty, and whose backups have no client's key or user.
    pub async fn is_unused(&self, history: &History) -> bool {
        let mut snapshots = self.facts.snapshots.iter().filter(|one| one.cluster_id == history.head.cluster_id);
        history.past.len() == 1
            && self.graph.summary(&history.head).was_created()
            && snapshots.all(|one| !one.has_keys && self.users_of(&one.name).is_some_and(AuthVersion::is_initial))
            && Box::pin(self.is_keyless(&history.head)).await == Some(true)
    }

    async fn is_keyless(&self, timeline: &Timeline) -> Option<bool> {
        if self.facts.doubtful.iter().any(|backup| backup.timeline == *timeline) {
            return None;
        }

        let mut segments: Vec<StoredSegment> = self.facts.index.segments_of(timeline).cloned().collect();
        segments.retain(|segment| segment.is_local);
        if let Some(bucket) = &self.bucket
            && self.listed.contains_key(timeline)
        {
            segments.extend(self.check.clone().split(bucket.pages(timeline, 0).next().await.ok()??).index.segments);
        }
        if segments.len() > MAX_KEYLESS_SEGMENTS || segments.iter().any(|one| one.size > MAX_KEYLESS_SEGMENT_BYTES) {
            return None;
        }

        for stored in segments {
            let file = match &self.bucket {
                Some(bucket) if !stored.is_local => Box::pin(bucket.read(&stored)).await.ok()??,
                _ => self.local.read(&stored.name).ok()?,
            };
            let segment = self.keys.open_segment(&stored.name, &file).ok()?;
            let mut changes = segment.revisions().flat_map(|revision| revision.changes());
            if changes.any(|change| !change.record.key.starts_with(QUORATE_KEY_PREFIX.as_bytes())) {
                return Some(false);
            }
        }
        Some(true)
    }
}
