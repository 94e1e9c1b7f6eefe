//! Lists what changed and when.
//!
//! The segments are read from the newest to the oldest, so listing recent changes is fast however large the archive is.
//! A change does not record who made it, because etcd's watch stream carries no identity.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_boltdb::keyspace::KeyChange;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::archive::changed_keys::{ChangeKind, ChangedKeys};
use quorate_plan::archive::fate::{ChangeFate, TimelineCuts};
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::reading_order::{SegmentPart, newest_first};
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::graph::History;

use crate::archive::gap::HistoryGap;
use crate::archive::kept_writes::KeptWrites;
use crate::archive::reader::{ArchiveReader, MAX_CONCURRENT_READS};
use crate::archive::segment::{ArchivedRevision, RevisionTime, SegmentFault};
use crate::kubernetes;

/// Selects changes.
#[derive(Clone, Debug)]
pub struct ChangeFilter {
    /// quorate's own keys are only included if this starts with `/quorate/`.
    pub prefix: Vec<u8>,
    /// Selects only the key that equals `prefix`.
    pub is_exact: bool,
    /// The keys to leave out.
    pub excepted: BTreeSet<Vec<u8>>,
    /// Selects a Kubernetes namespace and the objects in it.
    pub namespace: Option<String>,
    pub only_deletions: bool,
    /// Makes a list leave out Kubernetes' routine writes, unless the prefix is more specific than `/registry/`. An idle
    /// cluster writes nothing else, so the search then ends after this time.
    pub hides_routine: Option<Duration>,
    /// The range of times, in Unix milliseconds.
    pub times: RangeInclusive<u64>,
    pub revisions: RangeInclusive<i64>,
    pub timeline: Option<Timeline>,
    /// The maximum number of revisions. The newest revisions are returned.
    pub limit: usize,
}

impl Default for ChangeFilter {
    fn default() -> Self {
        Self {
            prefix: Vec::new(),
            is_exact: false,
            excepted: BTreeSet::new(),
            namespace: None,
            only_deletions: false,
            hides_routine: None,
            times: 0..=u64::MAX,
            revisions: 1..=i64::MAX / 2,
            timeline: None,
            limit: 100,
        }
    }
}

impl ChangeFilter {
    /// Checks whether the period has a start.
    #[must_use]
    pub fn has_start(&self) -> bool {
        *self.times.start() > 0 || *self.revisions.start() > 1
    }

    pub(super) fn selects(&self, change: &KeyChange<'_>) -> bool {
        let key = change.record.key;
        let is_hidden =
            key.starts_with(QUORATE_KEY_PREFIX.as_bytes()) && !self.prefix.starts_with(QUORATE_KEY_PREFIX.as_bytes());
        let is_in = |name: &String| kubernetes::namespace_of(key) == Some(name);
        key.starts_with(&self.prefix)
            && (!self.is_exact || key == self.prefix)
            && !self.excepted.contains(key)
            && !is_hidden
            && (change.record.is_tombstone || !self.only_deletions)
            && self.namespace.as_ref().is_none_or(is_in)
    }
}

/// The selected changes of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionChanges {
    pub point: ArchivePoint,
    pub time: RevisionTime,
    pub fate: ChangeFate,
    /// Set if the revision before this one is on another timeline.
    pub timeline_before: Option<Timeline>,
    pub changes: BTreeMap<ChangeKind, ChangedKeys>,
}

/// The result of a search for changes.
#[derive(Clone, Debug, Default)]
pub struct ChangeList {
    /// The matching revisions, oldest first.
    pub revisions: Vec<RevisionChanges>,
    /// True if older revisions also match.
    pub has_more: bool,
    /// The number of routine writes that were left out.
    pub hidden: u64,
    /// If the time has run out among routine writes, the oldest revision that was searched, with its time.
    pub stopped_at: Option<(i64, u64)>,
    /// True if the search has reached the oldest segment of every timeline.
    pub is_at_start: bool,
    /// Says that the list has changes from the cluster before a reset, or may lack the changes that a reset has kept.
    pub warnings: Vec<String>,
    /// The selected revisions at which a reset has kept writes that are not in the archive.
    pub unarchived: Vec<HistoryGap>,
    /// The revisions of each timeline for which the segments have been listed.
    searched: BTreeMap<Timeline, RangeInclusive<i64>>,
}

impl ChangeList {
    /// Checks whether the search would have found a segment with one of the revisions from `first` to `last`.
    #[must_use]
    pub fn has_searched(&self, timeline: &Timeline, first: i64, last: i64) -> bool {
        self.searched.get(timeline).is_some_and(|range| first <= *range.end() && last >= *range.start())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchScope {
    All,
    Lacking,
    PossiblyKept,
}

/// The state of a search through one timeline, from its newest revision to its oldest.
struct Search<'a> {
    filter: &'a ChangeFilter,
    timeline: &'a Timeline,
    /// The matching revisions, newest first. It holds one more than the limit if there are more.
    found: Vec<RevisionChanges>,
    cuts: TimelineCuts,
    /// Set if a reset has ended the timeline, and its cluster has archived later revisions.
    reset: Option<&'a KeptWrites>,
    /// The newest revision that has not been searched yet.
    next: i64,
    is_complete: bool,
    begun: Instant,
    hidden: u64,
    stopped_at: Option<(i64, u64)>,
}

impl<'a> Search<'a> {
    fn new(filter: &'a ChangeFilter, timeline: &'a Timeline, cuts: TimelineCuts, begun: Instant) -> Self {
        Self {
            filter,
            timeline,
            found: Vec::new(),
            cuts,
            reset: None,
            next: *filter.revisions.end(),
            is_complete: false,
            begun,
            hidden: 0,
            stopped_at: None,
        }
    }

    /// Checks whether anything can still be learned from changes at or before this revision and time.
    fn wants(&self, revision: i64, time_ms: u64) -> bool {
        let is_in_range = revision >= *self.filter.revisions.start() && time_ms >= *self.filter.times.start();
        is_in_range && self.found.len() <= self.filter.limit && self.stopped_at.is_none()
    }

    fn visit(&mut self, revision: &ArchivedRevision<'_>) {
        self.next = revision.revision - 1;

        let filter = self.filter;
        let is_in_range = filter.revisions.contains(&revision.revision) && filter.times.contains(&revision.time.ms);
        if !is_in_range || self.found.len() > filter.limit || self.stopped_at.is_some() {
            return;
        }

        let timeout = filter.hides_routine.filter(|_| filter.prefix.len() <= kubernetes::REGISTRY_PREFIX.len());
        if self.hidden > 0 && timeout.is_some_and(|timeout| self.begun.elapsed() > timeout) {
            self.stopped_at = Some((revision.revision, revision.time.ms));
        }

        let mut changes: BTreeMap<ChangeKind, ChangedKeys> = BTreeMap::new();
        for change in revision.changes().filter(|change| filter.selects(change)) {
            if timeout.is_some() && kubernetes::is_routine(change.record.key) {
                self.hidden += u64::from(self.found.len() < filter.limit);
                continue;
            }

            let kind = match change.version {
                0 => ChangeKind::Deleted,
                1 => ChangeKind::Created,
                _ => ChangeKind::Updated,
            };
            changes.entry(kind).or_default().add(change.record.key);
        }

        if !changes.is_empty() {
            let point = ArchivePoint { timeline: self.timeline.clone(), revision: revision.revision };
            let fate = self.cuts.fate(revision.revision);
            self.found.push(RevisionChanges { point, time: revision.time, fate, timeline_before: None, changes });
        }
    }
}

impl ArchiveReader {
    /// Returns the timelines whose changes `filter` selects, including those from before a fork or a reset.
    pub fn listed_history(&self, filter: &ChangeFilter) -> Result<History, AppError> {
        let history = self.select(filter.timeline.as_ref(), "the list of changes")?;
        Ok(if filter.timeline.is_none() { self.catalog.graph.with_kept_past(history) } else { history })
    }

    /// Returns the newest changes that `filter` selects.
    pub async fn changes(&mut self, filter: &ChangeFilter) -> Result<ChangeList, AppError> {
        self.list_changes(filter, SearchScope::All).await
    }

    /// Like [`Self::changes`], but only searches the revisions that the cluster's data lacks.
    pub async fn discarded_changes(&mut self, filter: &ChangeFilter) -> Result<ChangeList, AppError> {
        self.list_changes(filter, SearchScope::Lacking).await
    }

    /// Like [`Self::changes`], but only searches the revisions that the cluster's data may have.
    pub async fn kept_changes(&mut self, filter: &ChangeFilter) -> Result<ChangeList, AppError> {
        self.list_changes(filter, SearchScope::PossiblyKept).await
    }

    async fn list_changes(&mut self, filter: &ChangeFilter, scope: SearchScope) -> Result<ChangeList, AppError> {
        let history = self.listed_history(filter)?;
        let mut list = ChangeList { is_at_start: true, ..ChangeList::default() };
        let begun = clock::monotonic();
        let spans = self.catalog.graph.spans(&history);

        // A named timeline is listed alone and without marks, but the writes that its reset has kept are part of it.
        if scope != SearchScope::Lacking
            && let Some(named) = &filter.timeline
            && let Some(kept) = self.reset_record(named).and_then(|record| record.parent.clone())
            && let Some(reset) = Box::pin(self.kept_writes(&kept.timeline, &filter.revisions)).await?
            && reset.boundary.successor == *named
        {
            self.add_kept_writes(&mut list, filter, &kept.timeline, &reset, TimelineCuts::NONE);
        }

        for timeline in &history.past {
            let span = spans.iter().find(|span| span.end.timeline == *timeline);
            let reset = match filter.timeline {
                Some(_) => None,
                None => Box::pin(self.kept_writes(timeline, &filter.revisions)).await?,
            };
            let cuts = TimelineCuts {
                fork: self.catalog.last_own_revision(&history, timeline).unwrap_or(i64::MAX),
                restore: span.map_or(0, |span| if span.is_cut { span.end.revision } else { i64::MAX }),
                reset: reset.as_ref().map(|reset| reset.cut),
            };

            if scope != SearchScope::Lacking
                && let Some(reset) = &reset
            {
                self.add_kept_writes(&mut list, filter, timeline, reset, cuts);
            }

            let first = *filter.revisions.start();
            let last = *filter.revisions.end();
            let revisions = match scope {
                SearchScope::All => first..=last,
                SearchScope::Lacking => first.max(cuts.last_possibly_kept().saturating_add(1))..=last,
                SearchScope::PossiblyKept => first..=last.min(cuts.last_possibly_kept()),
            };
            if scope != SearchScope::All && revisions.is_empty() {
                continue;
            }

            let filter = ChangeFilter { revisions, ..filter.clone() };
            let mut search = Search { reset: reset.as_ref(), ..Search::new(&filter, timeline, cuts, begun) };
            list.searched.insert(timeline.clone(), self.search_timeline(&mut search).await?);
            list.is_at_start &= !search.is_complete;
            list.revisions.extend(search.found);
            list.hidden += search.hidden;
            list.stopped_at = search.stopped_at;
            if list.stopped_at.is_some() {
                break;
            }
        }
        list.revisions.sort_by_key(|one| (one.time.ms, one.point.revision));
        let surplus = list.revisions.len().saturating_sub(filter.limit);
        list.revisions.drain(..surplus);

        // If any change of a timeline is contested, then so is its newest change.
        for timeline in &history.past {
            let newest = list.revisions.iter().rfind(|change| change.point.timeline == *timeline);
            list.warnings.extend(newest.and_then(|change| self.contested_note(&change.point)));
        }

        let oldest = if surplus > 0 { list.revisions.first() } else { None };
        let from_ms = oldest.map_or(*filter.times.start(), |oldest| oldest.time.ms);
        list.unarchived.retain(|gap| gap.overlaps(&filter.revisions, &(from_ms..=*filter.times.end())));
        for gap in &list.unarchived {
            let revisions = gap.revisions();
            let lacking = format!("the writes that a reset has kept at {revisions}");
            list.warnings.push(format!("the list may be incomplete, because this archive lacks {lacking}"));
        }

        Ok(ChangeList { has_more: surplus > 0, stopped_at: list.stopped_at.filter(|_| surplus == 0), ..list })
    }

    /// Lists the writes that `reset` has kept at the contested revisions of `previous`. They are listed on the later
    /// timeline, because `previous` names the other cluster's writes.
    fn add_kept_writes(
        &self,
        list: &mut ChangeList,
        filter: &ChangeFilter,
        previous: &Timeline,
        reset: &KeptWrites,
        cuts: TimelineCuts,
    ) {
        // The writes are in memory, so this search needs no time limit.
        let filter = ChangeFilter { hides_routine: filter.hides_routine.and(Some(Duration::MAX)), ..filter.clone() };
        let cuts = TimelineCuts { reset: None, ..cuts };
        let mut search = Search::new(&filter, &reset.boundary.successor, cuts, clock::monotonic());
        reset.revisions().for_each(|revision| search.visit(&revision));

        if let Some(first) = search.found.last_mut().filter(|one| one.point.revision == reset.cut.shared + 1) {
            first.timeline_before = Some(previous.clone());
        }

        list.revisions.extend(search.found);
        list.hidden += search.hidden;
        list.unarchived.extend(self.unarchived_writes(previous, reset));
    }

    /// Searches one interval between two bases after the other, so that only what is read has to be listed. Returns
    /// the revisions that it has listed.
    async fn search_timeline(&mut self, search: &mut Search<'_>) -> Result<RangeInclusive<i64>, AppError> {
        let timeline = search.timeline;
        let intervals = self.catalog.intervals(search.timeline);
        search.next = search.next.min(intervals.last_before(*search.filter.times.end()));
        let mut first = search.next;
        let last = search.next;
        while search.next > 0 && !search.is_complete {
            let interval = intervals.ending_with(search.next);
            first = *interval.start();
            self.catalog.list_range(timeline, &interval).await?;
            // Each round drops one damaged segment from the index, so this loop ends.
            while let Some((segment, why)) = self.search(search, first + 1).await? {
                self.discard(&segment, &why)?;
            }
            self.catalog.forget_older_segments(timeline);
            search.next = search.next.min(first);
        }
        Ok(first..=last)
    }

    /// Returns the segments that continue a search down to the revision `first`, newest first.
    fn plan_search(&self, search: &Search<'_>, first: i64) -> Vec<SegmentPart> {
        let plan = |index, allowed| newest_first(index, search.timeline, &(first..=search.next), &allowed);
        let Some(reset) = search.reset else { return plan(self.index(), 0..=i64::MAX) };

        // The writes that the reset has kept at the contested revisions are listed separately.
        let previous = self.index().segments_where(search.timeline, |segment| !reset.boundary.has_written(segment));
        let later = plan(self.index(), reset.boundary.kept + 1..=i64::MAX);
        [later, plan(&previous, reset.contested()), plan(self.index(), 0..=reset.cut.shared)].concat()
    }

    /// Continues a search down to the revision `first`, or until it finds a damaged segment, which it returns.
    async fn search(
        &self,
        search: &mut Search<'_>,
        first: i64,
    ) -> Result<Option<(StoredSegment, SegmentFault)>, AppError> {
        let mut planned = self.plan_search(search, first);
        planned.retain(|part| part.segment.name.first_ms <= *search.filter.times.end());

        let fetches = stream::iter(planned).map(|part| async move { (self.fetch(&part.segment).await, part) });
        let mut fetches = fetches.buffered(MAX_CONCURRENT_READS);
        while let Some((file, SegmentPart { segment: stored, allowed })) = fetches.next().await {
            if !search.wants(stored.name.last, stored.name.last_ms) {
                search.is_complete = true;
                break;
            }
            let segment = match self.decode(&stored, file?).await? {
                Ok(segment) => segment,
                Err(why) => return Ok(Some((stored, why))),
            };
            let wanted = *allowed.start()..=search.next.min(*allowed.end());
            segment.revisions().rev().filter(|one| wanted.contains(&one.revision)).for_each(|one| search.visit(&one));
        }
        Ok(None)
    }
}
