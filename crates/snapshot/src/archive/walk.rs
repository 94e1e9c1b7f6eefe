//! Walks through the current history of a cluster, from its newest change to its oldest.
//!
//! The walk follows each timeline back to the point that its data came from, so it never delivers a change that a
//! restore has discarded. It only crosses a fork where the data proves that both timelines are the same. It takes each
//! revision from a local segment, from the bucket, or from the history in a later base. A revision that none of them
//! has is reported as a gap, and is never skipped silently.

use futures_util::future::join_all;
use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_boltdb::keyspace::KeyChange;
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::clock::CLOCK_TOLERANCE_MS;
use quorate_plan::archive::index::{BaseSnapshot, StoredSegment};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;

use crate::archive::base::{BaseHistory, OpenBase};
use crate::archive::changes::ChangeFilter;
use crate::archive::gap::{GapKind, HistoryGap};
use crate::archive::reader::{ArchiveReader, MAX_CONCURRENT_READS};
use crate::archive::restore::{ReplayOptions, ReplayProgress};
use crate::archive::segment::{ArchivedRevision, RevisionDigest, RevisionTime, Segment, SegmentFault};
use crate::archive::uncommitted::ResetBoundary;
use crate::catalog::Catalog;

/// The number of timelines that a walk follows. Forged records could otherwise lead it in a circle.
const MAX_TIMELINES: usize = 10_000;
/// A walk reads ahead by this many bytes, or by as many as it has already read. Most walks end after a few segments.
const MIN_READ_AHEAD_BYTES: u64 = 1 << 20;

/// What a walk has come to.
pub(super) enum WalkStep {
    /// The next step reads a segment of this many bytes. [`HistoryWalk::latest_ms`] already has its time.
    Upcoming(u64),
    Changes(ChangeChunk),
    /// [`HistoryWalk::open_base`] may have the values that the keys had at this point.
    Base,
    /// The walk continues before the gap, if the archive has anything there.
    Gap(HistoryGap),
}

/// The changes of consecutive revisions.
pub(super) struct ChangeChunk {
    pub timeline: Timeline,
    first: i64,
    last: i64,
    source: ChunkSource,
}

enum ChunkSource {
    Segment(Segment),
    /// A base has no times, so its revisions count as late.
    Base(BaseHistory, RevisionTime),
}

impl ChangeChunk {
    /// Checks whether the chunk only has the changes that were wanted from a base.
    pub(super) const fn is_from_base(&self) -> bool {
        matches!(self.source, ChunkSource::Base(..))
    }

    /// Returns the revisions, newest first.
    pub(super) fn revisions(&self) -> Box<dyn Iterator<Item = ArchivedRevision<'_>> + '_> {
        match &self.source {
            ChunkSource::Segment(segment) => {
                Box::new((self.first..=self.last).rev().filter_map(|revision| segment.revision(revision)))
            }
            ChunkSource::Base(history, time) => {
                Box::new((history.revisions.iter().rev()).map(|(revision, records)| ArchivedRevision {
                    revision: *revision,
                    time: *time,
                    records,
                }))
            }
        }
    }
}

/// Where a walk may put downloads, and which changes it takes from a base.
pub(super) struct BaseAccess<'a> {
    pub options: &'a ReplayOptions,
    pub is_wanted: &'a (dyn Fn(&KeyChange<'_>) -> bool + Sync),
    pub progress: &'a mut ReplayProgress<'a>,
}

pub(super) struct HistoryWalk<'a> {
    pub reader: &'a mut ArchiveReader,
    /// Only its timeline and the end of its period matter here.
    filter: &'a ChangeFilter,
    /// Without it, the walk only reads segments.
    access: Option<BaseAccess<'a>>,
    /// The newest revision that has not been delivered yet.
    pub position: ArchivePoint,
    /// A time by which that revision had been written, in Unix milliseconds.
    pub latest_ms: u64,
    /// The digest that the later changes expect of that revision.
    digest: Option<RevisionDigest>,
    /// The segments that lead down to the next base, oldest first, and the newest of them with their files.
    planned: Vec<StoredSegment>,
    fetched: Vec<(StoredSegment, Result<Vec<u8>, SegmentFault>)>,
    /// The start of the interval that was listed last.
    listed_from: Option<ArchivePoint>,
    /// The reset that has ended the current timeline, unless the filter names that timeline.
    reset: Option<ResetBoundary>,
    /// The oldest base of the timelines that the walk has left.
    later_base: Option<BaseSnapshot>,
    opened: Option<OpenBase>,
    /// A base that an earlier walk has verified.
    spare: Option<OpenBase>,
    /// Where [`WalkStep::Base`] was last delivered.
    offered_at: Option<ArchivePoint>,
    /// Where [`WalkStep::Upcoming`] was last delivered.
    announced_at: Option<ArchivePoint>,
    behind: Option<HistoryGap>,
    timelines_left: usize,
    bytes_read: u64,
}

impl<'a> HistoryWalk<'a> {
    /// Starts at the end of `filter`'s period. `live` is the revision that the archive must have reached.
    pub(super) fn new(
        reader: &'a mut ArchiveReader,
        filter: &'a ChangeFilter,
        live: Option<&ClusterHead>,
        access: Option<BaseAccess<'a>>,
    ) -> Result<Self, AppError> {
        let timeline = reader.select(filter.timeline.as_ref(), "the list of changes")?.head;
        let revision = reader.index().last_revision(&timeline).unwrap_or(0);
        let end_ms = reader.index().last_written_ms(&timeline);
        let now_ms = clock::unix_millis(clock::now());

        let is_open_ended =
            filter.timeline.is_none() && *filter.revisions.end() > revision && *filter.times.end() >= end_ms;
        let is_behind = |live: &&ClusterHead| live.cluster_id != timeline.cluster_id || live.revision > revision;
        let behind = live.filter(|live| is_open_ended && is_behind(live)).map(|live| {
            let is_same = live.cluster_id == timeline.cluster_id;
            HistoryGap {
                kind: GapKind::Behind,
                timeline: if is_same { timeline.clone() } else { Timeline::first(&live.cluster_id) },
                first: is_same.then_some(revision + 1),
                last: live.revision,
                from_ms: if is_same { end_ms } else { 0 },
                to_ms: now_ms,
            }
        });

        let position = ArchivePoint { timeline, revision };
        let mut walk = Self {
            reader,
            filter,
            access,
            position: position.clone(),
            latest_ms: now_ms.max(end_ms).max(*filter.times.start()),
            digest: None,
            planned: Vec::new(),
            fetched: Vec::new(),
            listed_from: None,
            reset: None,
            later_base: None,
            opened: None,
            spare: None,
            offered_at: None,
            announced_at: None,
            behind,
            timelines_left: MAX_TIMELINES,
            bytes_read: 0,
        };

        walk.enter(position);
        Ok(walk)
    }

    fn parent(&self) -> Option<ArchivePoint> {
        self.reader.catalog.graph.parent(&self.position.timeline).cloned()
    }

    /// Returns the revision that the current timeline began with, unless it has been bumped.
    fn floor(&self) -> i64 {
        self.parent().map_or(1, |parent| parent.revision)
    }

    /// Returns when the current timeline began, in Unix milliseconds, or 0 if no record says so.
    pub(super) fn began_ms(&self) -> u64 {
        self.reader.catalog.graph.summary(&self.position.timeline).origin.as_ref().map_or(0, |origin| origin.time_ms)
    }

    fn jump_to(&mut self, revision: i64) {
        (self.position.revision, self.digest) = (revision, None);
        self.planned.clear();
        self.fetched.clear();
    }

    /// Continues at `point`, or at the end of the period if that is earlier.
    fn enter(&mut self, point: ArchivePoint) {
        let until_ms = *self.filter.times.end();
        let intervals = self.reader.catalog.intervals(&point.timeline);
        let revision = point.revision.min(*self.filter.revisions.end()).min(intervals.last_before(until_ms));

        let is_named = self.filter.timeline.as_ref() == Some(&point.timeline);
        self.reset = self.reader.reset_boundary(&point.timeline).filter(|_| !is_named);
        self.position.timeline = point.timeline;

        let is_later = self.began_ms() > until_ms.saturating_add(CLOCK_TOLERANCE_MS);
        self.jump_to(if is_later { revision.min(self.floor()) } else { revision });
    }

    /// Returns the next step, or `None` at the end of the history.
    pub(super) async fn next(&mut self) -> Result<Option<WalkStep>, AppError> {
        if let Some(gap) = self.behind.take() {
            return Ok(Some(WalkStep::Gap(gap)));
        }

        while self.timelines_left > 0 {
            let at_base = self.reader.base_from(&self.position).filter(|base| base.revision == self.position.revision);
            if let Some(base) = at_base {
                self.latest_ms = self.latest_ms.min(base.created_ms);
                if self.offer_base() {
                    return Ok(Some(WalkStep::Base));
                }
            }

            if self.position.revision <= self.floor() {
                self.leave_timeline();
            } else if let Some(size) = Box::pin(self.announce_segment()).await? {
                return Ok(Some(WalkStep::Upcoming(size)));
            } else if let Some(chunk) = Box::pin(self.next_segment()).await? {
                return Ok(Some(WalkStep::Changes(chunk)));
            } else if self.offer_base() {
                return Ok(Some(WalkStep::Base));
            } else if let Some(step) = Box::pin(self.cross_missing()).await? {
                return Ok(Some(step));
            }
        }

        Ok(None)
    }

    /// Returns true unless a base has already been offered at this position.
    fn offer_base(&mut self) -> bool {
        self.offered_at.replace(self.position.clone()).as_ref() != Some(&self.position)
    }

    /// Returns the reset that has kept the revision at the position, if the previous cluster may not have committed it.
    /// Other servers' files may have other writes there, so the walk does not use them.
    fn uncommitted(&self) -> Option<&ResetBoundary> {
        self.reset.as_ref().filter(|reset| (reset.committed + 1..=reset.kept).contains(&self.position.revision))
    }

    /// Returns the point before the oldest revision that the next chunk may have, if it must be above `floor`.
    ///
    /// If other servers have archived the revisions of the uncommitted writes, those writes form their own chunks, on
    /// the timeline after the reset. A command that names the previous timeline would select the other servers' writes.
    fn chunk_start(&self, floor: i64) -> ArchivePoint {
        match self.uncommitted().filter(|_| self.reader.contesting_reset(&self.position).is_some()) {
            Some(reset) => ArchivePoint { timeline: reset.successor.clone(), revision: floor.max(reset.committed) },
            None => ArchivePoint { timeline: self.position.timeline.clone(), revision: floor },
        }
    }

    fn leave_timeline(&mut self) {
        let start = ArchivePoint { timeline: self.position.timeline.clone(), revision: 0 };
        self.later_base = self.reader.base_from(&start).or(self.later_base.take());
        match self.parent() {
            Some(parent) => {
                self.timelines_left -= 1;
                self.enter(parent);
            }
            None => self.timelines_left = 0,
        }
    }

    /// Finds the segments that lead down from the current position, and returns the revision at which they end.
    async fn plan_segments(&mut self) -> Result<i64, AppError> {
        let ArchivePoint { timeline, revision: last } = self.position.clone();
        let interval = self.reader.catalog.intervals(&timeline).ending_with(last);
        let floor = self.floor().max(*interval.start());
        let start = ArchivePoint { timeline: timeline.clone(), revision: *interval.start() };
        // Listing an interval again would bring back the segments that have been dropped.
        if self.listed_from.replace(start.clone()) != Some(start) {
            self.reader.catalog.forget_older_segments(&timeline);
            self.reader.catalog.list_range(&timeline, &interval).await?;
        }
        if self.fetched.is_empty() && self.planned.is_empty() {
            if self.filter.timeline.as_ref() == Some(&timeline) {
                self.reader.keep_previous_side(&self.position);
            }

            let index = self.reader.index();
            self.planned = if let Some(reset) = self.uncommitted() {
                let own = index.segments_of(&timeline).filter(|one| one.name.contains(last) && reset.has_written(one));
                own.max_by_key(|one| one.is_local).cloned().into_iter().collect()
            } else {
                index.cover(&timeline, floor + 1, last).segments.into_iter().cloned().collect()
            };
        }
        Ok(floor)
    }

    /// Returns the size of the segment at the current position, unless there is none or it has been announced.
    async fn announce_segment(&mut self) -> Result<Option<u64>, AppError> {
        if self.announced_at.replace(self.position.clone()).as_ref() == Some(&self.position) {
            return Ok(None);
        }
        self.plan_segments().await?;
        let next = self.fetched.last().map(|(stored, _)| stored).or(self.planned.last());
        let Some(next) = next.filter(|next| (next.name.first..=next.name.last).contains(&self.position.revision))
        else {
            return Ok(None);
        };
        self.latest_ms = self.latest_ms.min(next.name.last_ms);
        Ok(Some(next.size))
    }

    /// Reads the segment that has the revision at the current position, if there is one.
    async fn next_segment(&mut self) -> Result<Option<ChangeChunk>, AppError> {
        let last = self.position.revision;
        // Each round drops one segment from the index, so this loop ends.
        loop {
            let floor = self.plan_segments().await?;
            if self.fetched.is_empty() {
                let limit = self.bytes_read.max(MIN_READ_AHEAD_BYTES);
                let mut bytes = 0;
                let fitting = self.planned.iter().rev().take(MAX_CONCURRENT_READS).take_while(|stored| {
                    bytes += stored.size;
                    bytes <= limit
                });
                let count = fitting.count().max(1);
                let batch = self.planned.split_off(self.planned.len().saturating_sub(count));
                let files = join_all(batch.iter().map(|stored| self.reader.fetch(stored))).await;
                self.fetched = batch.into_iter().zip(files.into_iter().collect::<Result<Vec<_>, _>>()?).collect();
            }

            // Segments overlap, so a newer segment may have covered all of this one.
            let Some((stored, file)) = self.fetched.pop_if(|(stored, _)| stored.name.last >= last) else {
                return Ok(None);
            };
            if stored.name.first > last {
                continue;
            }

            let is_continued = |segment: &Segment| self.digest.is_none() || self.digest == segment.digest(last);
            match self.reader.decode(&stored, file).await? {
                Ok(segment) if !is_continued(&segment) => {
                    let why = format!("the changes after revision {last} do not continue its history");
                    self.reader.discard(&stored, &SegmentFault::Damaged(why))?;
                }
                Ok(segment) if self.uncommitted().is_none() && self.reader.drop_if_late(&stored, &segment) => {}
                Ok(segment) => return Ok(Some(self.deliver(&stored, segment, floor))),
                Err(why) => self.reader.discard(&stored, &why)?,
            }

            self.planned.clear();
            self.fetched.clear();
        }
    }

    fn deliver(&mut self, stored: &StoredSegment, segment: Segment, floor: i64) -> ChangeChunk {
        let start = self.chunk_start(floor);
        let first = stored.name.first.max(start.revision + 1);
        let last = self.position.revision;
        self.latest_ms = segment.revision(first).map_or(self.latest_ms, |oldest| oldest.time.ms);
        (self.position.revision, self.digest) = (first - 1, segment.digest(first - 1));
        self.reader.add_origin_notes(self.reader.origin_notes(None, std::slice::from_ref(stored)));
        self.bytes_read += stored.size;
        if let Some(access) = &mut self.access {
            (access.progress)(self.bytes_read, 0);
        }
        ChangeChunk { timeline: start.timeline, first, last, source: ChunkSource::Segment(segment) }
    }

    /// Returns the base that the last chunk was taken from.
    pub(super) const fn opened_base(&self) -> Option<&OpenBase> {
        self.opened.as_ref()
    }

    /// Hands the open base over to a later walk, so that it does not have to be verified again.
    pub(super) fn into_base(self) -> Option<OpenBase> {
        self.opened.or(self.spare)
    }

    /// Takes the result of [`Self::into_base`].
    pub(super) fn reuse_base(&mut self, base: Option<OpenBase>) {
        self.spare = base;
    }

    /// Returns the base in which to look for the data at the current position.
    fn choose_base(&self) -> Option<BaseSnapshot> {
        let own = self.reader.base_from(&self.position).filter(|_| self.uncommitted().is_none());
        own.or_else(|| self.later_base.clone())
    }

    /// Opens the oldest base that is not older than the current position. Returns `None` if there is no usable base.
    pub(super) async fn open_base(&mut self) -> Result<Option<&OpenBase>, AppError> {
        // Each round drops one base from the index, so this loop ends.
        while let Some(base) = self.choose_base() {
            let Some(access) = &mut self.access else { return Ok(None) };
            if self.opened.as_ref().is_some_and(|open| open.base == base) {
                return Ok(self.opened.as_ref());
            }
            self.opened = None;
            let open = match self.spare.take_if(|spare| spare.base == base) {
                Some(spare) => Some(spare),
                None => Box::pin(self.reader.open_base(&base, access.options, access.progress)).await?,
            };
            let expected = if base.revision == self.position.revision { self.digest.as_ref() } else { None };
            let found = expected.and_then(|_| open.as_ref()?.last_digest());
            if found.is_some() && found.as_ref() != expected {
                self.reader.discard_base(&base, format!("{} has a different history", base.name));
            } else {
                self.opened = open;
            }
            self.later_base.take_if(|later| *later == base && self.opened.is_none());
        }
        Ok(None)
    }

    /// Continues on the timeline that the current timeline has forked from, and returns true, if the open base proves
    /// that both have the same data at the current revision.
    async fn cross_fork(&mut self) -> Result<bool, AppError> {
        let Catalog { graph, facts, .. } = &self.reader.catalog;
        let revision = self.position.revision;
        let fork = graph.fork_point(facts, &self.position.timeline).filter(|fork| revision <= fork.revision);
        let Some(point) = fork.map(|fork| ArchivePoint { revision, ..fork }) else { return Ok(false) };

        let Some(base) = &self.opened else { return Ok(false) };
        let Some(digest) = self.reader.digest_if_shared(base, &point).await? else { return Ok(false) };

        // That base has the values which the keys had here, whereas a later base of the other timeline may not.
        self.later_base = Some(base.base.clone());
        self.timelines_left -= 1;
        self.enter(point);
        if self.position.revision == revision {
            self.digest = Some(digest);
        }
        Ok(true)
    }

    /// Gets past revisions that no segment has. Returns `None` if the walk has only moved on.
    async fn cross_missing(&mut self) -> Result<Option<WalkStep>, AppError> {
        if let Some(before) = self.reader.catalog.served.before_bump(&self.position) {
            self.jump_to(before);
            return Ok(None);
        }

        let ArchivePoint { timeline, revision: last } = self.position.clone();
        let floor = self.floor();
        let index = self.reader.index();
        let of_segments = index.segments_of(&timeline).map(|segment| (segment.name.last, segment.name.last_ms));
        let ends = of_segments.chain(index.bases_of(&timeline).map(|base| (base.revision, base.created_ms)));

        // Another server's segment is usable up to the last committed revision.
        let committed = self.uncommitted().map(|reset| reset.committed);
        let shared =
            committed.and_then(|revision| Some((revision, index.segment_with(&timeline, revision)?.name.first_ms)));

        let below = ends.chain(shared).filter(|(revision, _)| (floor..last).contains(revision)).max();
        let (resumes_at, from_ms) = below.unwrap_or((floor, self.began_ms()));
        if from_ms > self.filter.times.end().saturating_add(CLOCK_TOLERANCE_MS) {
            self.jump_to(resumes_at);
            return Ok(None);
        }

        let (oldest, is_bumped) =
            self.open_base().await?.map_or((last, false), |open| (open.oldest, open.begins_with_bump));
        if oldest < last
            && let Some(open) = &self.opened
            && let Some(access) = &self.access
        {
            let start = self.chunk_start(oldest.max(resumes_at));
            let history = open.history(start.revision + 1..=last, access.is_wanted)?;
            let first = history.first;
            let time = RevisionTime { ms: self.latest_ms, is_late: true };
            self.jump_to(first - 1);
            let source = ChunkSource::Base(history, time);
            return Ok(Some(WalkStep::Changes(ChangeChunk { timeline: start.timeline, first, last, source })));
        }

        if below.is_none() && Box::pin(self.cross_fork()).await? {
            return Ok(None);
        }

        // The bump that began a later timeline says nothing about this timeline.
        let is_bumped = is_bumped && self.opened.as_ref().is_some_and(|open| open.base.timeline == timeline);
        let has_parent = self.parent().is_some();
        self.jump_to(resumes_at);
        let has_earlier = self.reader.catalog.graph.history(&timeline).past.len() > 1;
        if is_bumped && below.is_none() && (has_parent || !has_earlier) {
            return Ok(None);
        }

        let kind = if below.is_some() || has_parent { GapKind::Missing } else { GapKind::Start };
        let first = (below.is_some() && !is_bumped).then(|| resumes_at + 1);
        let from_ms = if kind == GapKind::Start { 0 } else { from_ms };
        Ok(Some(WalkStep::Gap(HistoryGap { kind, timeline, first, last, from_ms, to_ms: self.latest_ms })))
    }
}
