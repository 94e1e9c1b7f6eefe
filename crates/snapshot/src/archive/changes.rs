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
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::graph::History;

use crate::archive::reader::{ArchiveReader, MAX_CONCURRENT_READS};
use crate::archive::segment::{ArchivedRevision, RevisionTime, SegmentFault};
use crate::kubernetes;

/// The maximum number of keys that are listed for one revision.
const MAX_LISTED_KEYS: usize = 100;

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

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeKind {
    Deleted,
    Created,
    Updated,
}

impl ChangeKind {
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Created => "created",
            Self::Updated => "updated",
        }
    }
}

/// The selected keys that one revision has changed in the same way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    pub count: u64,
    /// The first keys, in the order in which they were written.
    pub keys: Vec<Vec<u8>>,
    /// The lowest key.
    pub first: Vec<u8>,
    /// The highest key.
    pub last: Vec<u8>,
}

/// The selected changes of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionChanges {
    pub point: ArchivePoint,
    pub time: RevisionTime,
    /// True if the cluster's data lacks the revision, because of a restore or a fork.
    pub is_discarded: bool,
    /// True if a clone has written the revision, or if it was lost in a rollback.
    pub is_diverged: bool,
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
    /// Says why the current cluster may lack some of these changes, although no restore has discarded them.
    pub warning: Option<String>,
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

/// The state of a search through one timeline, from its newest revision to its oldest.
struct Search<'a> {
    filter: &'a ChangeFilter,
    timeline: &'a Timeline,
    /// The matching revisions, newest first. It holds one more than the limit if there are more.
    found: Vec<RevisionChanges>,
    /// The cluster's data lacks the revisions after this one.
    last_current: i64,
    /// The revisions after this one are on the other side of a fork.
    last_own: i64,
    /// The newest revision that has not been searched yet.
    next: i64,
    is_complete: bool,
    begun: Instant,
    hidden: u64,
    stopped_at: Option<(i64, u64)>,
}

impl Search<'_> {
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

            let keys = changes.entry(kind).or_default();
            let key = change.record.key;
            if keys.count == 0 || key < keys.first.as_slice() {
                key.clone_into(&mut keys.first);
            }
            if key > keys.last.as_slice() {
                key.clone_into(&mut keys.last);
            }
            if keys.keys.len() < MAX_LISTED_KEYS {
                keys.keys.push(key.to_vec());
            }
            keys.count += 1;
        }

        if !changes.is_empty() {
            let point = ArchivePoint { timeline: self.timeline.clone(), revision: revision.revision };
            let is_discarded = revision.revision > self.last_current;
            let is_diverged = revision.revision > self.last_own;
            self.found.push(RevisionChanges { point, time: revision.time, is_discarded, is_diverged, changes });
        }
    }
}

impl ArchiveReader {
    /// Returns the timelines whose changes `filter` selects, including those from before a fork.
    pub fn listed_history(&self, filter: &ChangeFilter) -> Result<History, AppError> {
        let history = self.select(filter.timeline.as_ref(), "the list of changes")?;
        Ok(if filter.timeline.is_none() { self.catalog.graph.with_shared_past(history) } else { history })
    }

    /// Returns the newest changes that `filter` selects.
    pub async fn changes(&mut self, filter: &ChangeFilter) -> Result<ChangeList, AppError> {
        self.list_changes(filter, false).await
    }

    /// Like [`Self::changes`], but only searches the revisions that the cluster's data lacks.
    pub async fn discarded_changes(&mut self, filter: &ChangeFilter) -> Result<ChangeList, AppError> {
        self.list_changes(filter, true).await
    }

    async fn list_changes(&mut self, filter: &ChangeFilter, only_discarded: bool) -> Result<ChangeList, AppError> {
        let history = self.listed_history(filter)?;
        let mut list = ChangeList { is_at_start: true, ..ChangeList::default() };
        let begun = clock::monotonic();
        let spans = self.catalog.graph.spans(&history);
        for timeline in &history.past {
            let span = spans.iter().find(|span| span.end.timeline == *timeline);
            let last_kept = span.map_or(0, |span| if span.is_cut { span.end.revision } else { i64::MAX });
            let last_own = self.catalog.last_own_revision(&history, timeline).unwrap_or(i64::MAX);
            let last_current = last_kept.min(last_own);

            let first = if only_discarded { last_current.saturating_add(1) } else { 0 };
            let revisions = first.max(*filter.revisions.start())..=*filter.revisions.end();
            if only_discarded && revisions.is_empty() {
                continue;
            }

            let mut search = Search {
                filter: &ChangeFilter { revisions, ..filter.clone() },
                timeline,
                found: Vec::new(),
                last_current,
                last_own,
                next: *filter.revisions.end(),
                is_complete: false,
                begun,
                hidden: 0,
                stopped_at: None,
            };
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
            if let Some(note) = newest.and_then(|change| self.contested_note(&change.point)) {
                list.warning.get_or_insert(note);
            }
        }

        Ok(ChangeList { has_more: surplus > 0, stopped_at: list.stopped_at.filter(|_| surplus == 0), ..list })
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

    /// Continues a search down to the revision `first`, or until it finds a damaged segment, which it returns.
    async fn search(
        &self,
        search: &mut Search<'_>,
        first: i64,
    ) -> Result<Option<(StoredSegment, SegmentFault)>, AppError> {
        let cover = self.index().cover(search.timeline, first, search.next).segments.into_iter().rev();
        let cover: Vec<_> = cover.filter(|one| one.name.first_ms <= *search.filter.times.end()).cloned().collect();
        let fetches = stream::iter(cover).map(|stored| async move { (self.fetch(&stored).await, stored) });
        let mut fetches = fetches.buffered(MAX_CONCURRENT_READS);
        while let Some((file, stored)) = fetches.next().await {
            if !search.wants(stored.name.last, stored.name.last_ms) {
                search.is_complete = true;
                break;
            }
            let segment = match self.decode(&stored, file?).await? {
                Ok(segment) => segment,
                Err(why) => return Ok(Some((stored, why))),
            };
            let newest = search.next;
            segment.revisions().rev().filter(|one| one.revision <= newest).for_each(|one| search.visit(&one));
        }
        Ok(None)
    }
}
