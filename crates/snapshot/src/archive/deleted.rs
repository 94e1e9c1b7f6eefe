//! Finds the last deletion in the current history, and the value that each of its keys had, in one walk.
//!
//! A deletion only records its key. The walk therefore continues until it has passed each key's last write, or has
//! reached a base, unless the running datastore still has that write. Only that write shows whether the key had a
//! lease, so deletions are grouped as it becomes known.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_boltdb::keyspace::KeyChange;
use quorate_boltdb::walk::CONTINUE;
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::deletions::{self, Deletion, MAX_PAUSE_MS};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;

use crate::archive::base::{OpenBase, read_error};
use crate::archive::changes::ChangeFilter;
use crate::archive::gap::{GapKind, HistoryGap};
use crate::archive::live::{KEYS_PER_REQUEST, LiveHistory, as_change};
use crate::archive::namespace_search::NamespaceSearch;
use crate::archive::reader::ArchiveReader;
use crate::archive::restore::{ReplayOptions, ReplayProgress};
use crate::archive::segment::{ArchivedRevision, RevisionTime};
use crate::archive::spool::ValueSpool;
use crate::archive::terminating::{TerminatingObject, TerminatingSearch};
use crate::archive::walk::{BaseAccess, ChangeChunk, HistoryWalk, WalkStep};
use crate::browse::{self, BrowseError, SnapshotValue, ValueDetail};
use crate::inspect::key_tracking::KeyHasher;
use crate::kubernetes::object::{ObjectMeta, is_encrypted};
use crate::kubernetes::{self, namespace_named_by};

/// If the period has no start, the other deletions are counted for this many milliseconds before the selected one.
const RELATED_DELETION_MS: u64 = 3_600_000;
/// The size of the segments that are read only for that count, so that it does not delay the repair of a busy cluster.
const MAX_RELATED_BYTES: u64 = 2 << 20;
/// The number of keys that are looked up in the running datastore. The archive is faster for more keys.
const MAX_LIVE_KEYS: usize = 100_000;

/// How long a hint searches for the writes that show which of the deleted keys had leases.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);

/// What to search the current history for.
#[derive(Clone, Copy, Debug)]
pub struct HistoryQuery<'a> {
    pub filter: &'a ChangeFilter,
    /// The revision that etcd had before the archive was flushed.
    pub live: Option<&'a ClusterHead>,
    pub datastore: Option<&'a LiveHistory>,
    /// Whether to continue past missing revisions.
    pub accepts_gaps: bool,
}

/// What a search is looking for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchGoal {
    LastDeletion,
    /// Every deletion in the period.
    AllDeletions,
    /// The last revision that has written or deleted a key without a lease.
    LastChange,
}

/// A change that a search has come across.
#[derive(Clone, Debug)]
pub struct FoundChange {
    pub point: ArchivePoint,
    pub time: RevisionTime,
}

/// The result of a search for deleted keys.
#[derive(Debug)]
pub struct DeletedKeys {
    /// The selected revisions. Their keys all had leases if no other keys were deleted.
    pub selected: Option<Deletion>,
    /// Each of those revisions, newest first.
    pub parts: Vec<Deletion>,
    /// True if the last selected revision was recorded late, so that it was made before its recorded time.
    pub is_late: bool,
    /// The timeline of each deleting revision, newest first, with the last such revision.
    timelines: Vec<(Timeline, i64)>,
    /// The name of the Kubernetes namespace, if that is what `selected` has deleted.
    pub namespace: Option<String>,
    /// The earliest time at which the selected deletion can have begun, if its first revision was recorded late.
    pub earliest_ms: Option<u64>,
    /// The earlier deletions in the period, or else in the hour before the earliest time at which the selected deletion
    /// can have begun, newest first.
    pub others: Vec<Deletion>,
    /// True if a gap has kept `others` from being complete.
    pub may_have_others: bool,
    /// Set if `others` only reaches back to this time in Unix milliseconds, because the archive is large.
    pub others_from_ms: Option<u64>,
    /// True if later deletions were passed over, because all of their keys had leases.
    pub has_later_expiries: bool,
    /// The gaps that can affect the result. Unless gaps are accepted, the search has stopped at the first gap.
    pub gaps: Vec<HistoryGap>,
    /// The number of selected keys whose values are lost in a gap.
    pub lost: usize,
    /// The selected key without a lease that was overwritten last. A key whose whole name is the filter's prefix takes
    /// precedence over longer keys.
    pub last_update: Option<(Vec<u8>, FoundChange)>,
    /// The result for [`SearchGoal::LastChange`].
    pub last_change: Option<FoundChange>,
    /// For that goal, the searched revisions that have changed the key whose whole name is the filter's prefix.
    pub named_key_revisions: Vec<i64>,
    /// The selected revisions, and the expiries directly around them.
    listed: Deletion,
    pub values: ValueSpool,
    /// The Kubernetes objects that were marked for deletion in the searched revisions, and not removed.
    pub terminating: BTreeMap<Vec<u8>, TerminatingObject>,
    /// The last base that the search has verified.
    pub(super) opened: Option<OpenBase>,
}

impl DeletedKeys {
    /// Returns the timeline on which the deleting `revision` was written.
    #[must_use]
    pub fn timeline_of(&self, revision: i64) -> Option<&Timeline> {
        let found = self.timelines.iter().rfind(|(_, last)| *last >= revision);
        found.or(self.timelines.first()).map(|(timeline, _)| timeline)
    }

    /// Returns the keys of the selected deletion, including those that had a lease.
    pub fn keys(&self, detail: ValueDetail) -> Result<BTreeMap<Vec<u8>, SnapshotValue>, BrowseError> {
        self.values.keys(|_, deleted_in| self.listed.contains(deleted_in), detail)
    }

    /// Returns those of the keys that are Kubernetes objects, each with the revision that has deleted it.
    pub(super) fn deleted_objects(&self) -> Result<BTreeMap<Vec<u8>, i64>, BrowseError> {
        let mut objects = BTreeMap::new();
        self.values.each(|deleted_in, change| {
            let is_candidate =
                self.listed.contains(deleted_in) && kubernetes::is_in_registry(change.record.key) && change.lease == 0;
            if is_candidate && (is_encrypted(change.value) || ObjectMeta::of(change.value).is_some()) {
                objects.insert(change.record.key.to_vec(), deleted_in);
            }
            CONTINUE
        })?;
        Ok(objects)
    }
}

/// A revision that has deleted selected keys.
#[derive(Clone, Copy, Debug)]
struct DeletingRevision {
    revision: i64,
    ms: u64,
    is_late: bool,
    /// The number of its keys whose last write has not been found yet.
    pending: u32,
    /// The number of its keys that had no lease, and have not been deleted again.
    keys: u32,
    /// True if any of its keys had no lease.
    is_manual: bool,
}

impl DeletingRevision {
    const fn as_deletion(&self) -> Deletion {
        Deletion::at(self.revision, self.ms, self.keys as usize + self.pending as usize)
    }
}

/// What is known about the last write to a deleted key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastWrite {
    Pending,
    /// A base has it at this revision, unless it has a later write too.
    Candidate(i64),
    Found {
        is_leased: bool,
    },
}

/// Consecutive late revisions, from the first to the last that has deleted keys.
struct LateRun {
    gap: HistoryGap,
    /// True until the walk has reached an earlier revision with an exact time.
    is_open: bool,
}

/// Identifies a key in 80 bits, so that long keys need no more memory than short keys.
type KeyId = (u64, u16);

struct DeletionSearch<'a> {
    filter: &'a ChangeFilter,
    goal: SearchGoal,
    hasher: KeyHasher,
    /// For each key, the position of its newest deletion in `revisions`.
    keys: HashMap<KeyId, (u32, LastWrite)>,
    /// Older deletions of keys whose last write was still pending.
    repeated: Vec<(usize, KeyId)>,
    pending: usize,
    /// The revisions, newest first. Those before `grouped` have been considered for `selected`.
    revisions: Vec<DeletingRevision>,
    grouped: usize,
    selected: Option<Deletion>,
    /// True once a pause has ended `selected`.
    is_closed: bool,
    namespace: NamespaceSearch,
    terminating: TerminatingSearch,
    timelines: Vec<(Timeline, i64)>,
    late: Vec<LateRun>,
    last_update: Option<(Vec<u8>, FoundChange)>,
    /// The last write without a lease, for [`SearchGoal::LastChange`].
    last_write: Option<FoundChange>,
    /// For that goal, the oldest write so far that has overwritten each key with a leased value.
    leasing: HashMap<KeyId, FoundChange>,
    named_key_revisions: Vec<i64>,
    /// The number of keys that may still be looked up in the running datastore.
    live_keys_left: usize,
    values: ValueSpool,
}

fn is_selected(filter: &ChangeFilter, change: &KeyChange<'_>) -> bool {
    // Events would never expire if they were copied back.
    filter.selects(change) && !(filter.namespace.is_some() && kubernetes::is_event(change.record.key))
}

impl DeletionSearch<'_> {
    fn id(&self, change: &KeyChange<'_>) -> KeyId {
        let hash = self.hasher.hash(change.record.key);
        (hash.high, hash.low)
    }

    /// Checks whether a revision that was received at `ms` could still belong to the selected deletion.
    fn continues_to(&self, ms: u64) -> bool {
        match self.goal {
            SearchGoal::LastDeletion => self.selected.is_none_or(|selected| selected.continues_to(ms)),
            SearchGoal::AllDeletions => true,
            SearchGoal::LastChange => self.selected.is_none(),
        }
    }

    /// Returns the earliest time at which `deletion` can have begun, if its first revision was recorded late.
    fn earliest_ms(&self, deletion: Deletion) -> Option<u64> {
        let first = deletion.first_revision;
        let run = self.late.iter().find(|run| run.gap.first <= Some(first) && first <= run.gap.last)?;
        Some(run.gap.from_ms.min(deletion.first_ms))
    }

    /// Checks whether a revision that was received at `ms` would be counted among the other deletions.
    fn counts(&self, ms: u64) -> bool {
        // A late revision has the time at which an outage ended, which can be long after the rest of its deletion.
        let began_ms = |selected: Deletion| self.earliest_ms(selected).unwrap_or(selected.first_ms);
        let is_related = |selected| ms.saturating_add(RELATED_DELETION_MS) >= began_ms(selected);
        self.filter.has_start() || self.selected.is_none_or(is_related)
    }

    /// Extends the selected deletion by the revisions whose keys are all known.
    fn advance(&mut self) {
        while let Some(next) = self.revisions.get(self.grouped).copied() {
            self.is_closed |= !self.continues_to(next.ms);
            if self.is_closed || next.pending > 0 || !self.repeated.is_empty() {
                return;
            }
            match &mut self.selected {
                _ if !next.is_manual => {}
                Some(selected) => selected.extend(next.as_deletion()),
                None => self.selected = Some(next.as_deletion()),
            }
            self.grouped += 1;
        }
    }

    fn is_in_period(&self, walk: &HistoryWalk<'_>) -> bool {
        walk.position.revision >= *self.filter.revisions.start() && walk.latest_ms >= *self.filter.times.start()
    }

    /// Checks whether the changes that `walk` has yet to deliver can affect the selected keys or their values.
    fn needs(&self, walk: &HistoryWalk<'_>) -> bool {
        let is_unfinished = self.grouped < self.revisions.len();
        let has_more = self.last_write.is_none() && self.is_in_period(walk) && self.continues_to(walk.latest_ms);
        !self.is_closed && (is_unfinished || has_more)
    }

    /// Checks whether those changes can affect how the deletions that have been found are described.
    fn is_unsettled(&self, walk: &HistoryWalk<'_>) -> bool {
        self.pending > 0 || self.namespace.is_open(walk.latest_ms) || self.late.last().is_some_and(|run| run.is_open)
    }

    /// Checks whether those changes can affect anything else in the result.
    fn wants(&self, walk: &HistoryWalk<'_>) -> bool {
        self.is_unsettled(walk) || (self.is_in_period(walk) && self.counts(walk.latest_ms))
    }

    /// `began_ms` is when the chunk's timeline began.
    fn visit(&mut self, chunk: &ChangeChunk, began_ms: u64, archived: &ArchivedRevision<'_>) -> Result<(), AppError> {
        let ArchivedRevision { revision, time, .. } = *archived;
        let timeline = &chunk.timeline;
        if let Some(run) = self.late.last_mut().filter(|run| run.is_open && !time.is_late) {
            run.gap.from_ms = run.gap.from_ms.max(time.ms);
            run.is_open = false;
        }

        let is_in_range = self.filter.revisions.contains(&revision) && self.last_write.is_none();
        let is_in_period = is_in_range && self.filter.times.contains(&time.ms);
        let is_tracked = is_in_period && (!self.is_closed || self.counts(time.ms));
        let may_be_namespace =
            self.goal == SearchGoal::LastDeletion && (self.revisions.is_empty() || self.filter.namespace.is_some());
        let found = || FoundChange { point: ArchivePoint { timeline: timeline.clone(), revision }, time };

        for change in archived.changes() {
            let is_selected = is_selected(self.filter, &change);
            let is_deletion = is_selected && change.record.is_tombstone;
            self.namespace.visit(&change, time.ms, is_deletion && is_tracked && may_be_namespace);
            if self.goal != SearchGoal::LastChange && kubernetes::overlaps_registry(&self.filter.prefix) {
                self.terminating.visit(&change, || found().point);
            }
            if self.goal == SearchGoal::LastChange && change.record.key == self.filter.prefix {
                self.named_key_revisions.push(revision);
            }
            if is_deletion && is_in_range && time.is_late {
                self.add_late(chunk, began_ms, revision, time.ms);
            }

            if is_deletion && is_tracked {
                self.add_deletion(timeline, &change, time);
            } else if is_selected && change.record.is_put() {
                let is_manual = is_in_period && change.lease == 0;
                let is_named = |key: &[u8]| key == self.filter.prefix;
                let is_preferred =
                    self.last_update.as_ref().is_none_or(|(other, _)| is_named(change.record.key) && !is_named(other));
                if is_manual && is_preferred && change.version > 1 {
                    self.last_update = Some((change.record.key.to_vec(), found()));
                }
                if is_manual && self.goal == SearchGoal::LastChange {
                    // A write that has attached a lease to this key has also replaced a value without a lease.
                    let leasing = self.leasing.remove(&self.id(&change));
                    self.last_write.get_or_insert_with(|| leasing.unwrap_or_else(found));
                } else if is_in_period && self.goal == SearchGoal::LastChange && change.version > 1 {
                    self.leasing.insert(self.id(&change), found());
                }
                self.add_write(&change, LastWrite::Pending)?;
            }
        }

        self.advance();
        Ok(())
    }

    fn add_late(&mut self, chunk: &ChangeChunk, began_ms: u64, revision: i64, ms: u64) {
        if self.late.last().is_none_or(|run| !run.is_open) {
            let kind = GapKind::Late;
            let timeline = chunk.timeline.clone();
            let gap = HistoryGap { kind, timeline, first: None, last: revision, from_ms: 0, to_ms: ms };
            self.late.push(LateRun { gap, is_open: true });
        }
        if let Some(run) = self.late.last_mut() {
            (run.gap.first, run.gap.from_ms) = (Some(revision), began_ms.min(ms));
        }
    }

    fn add_deletion(
        &mut self,
        timeline: &Timeline,
        change: &KeyChange<'_>,
        RevisionTime { ms, is_late }: RevisionTime,
    ) {
        let revision = change.record.revision.main;
        if self.revisions.last().is_none_or(|last| last.revision != revision) {
            self.revisions.push(DeletingRevision { revision, ms, is_late, pending: 0, keys: 0, is_manual: false });
        }
        if self.timelines.last().is_none_or(|(last, _)| last != timeline) {
            self.timelines.push((timeline.clone(), revision));
        }

        let at = self.revisions.len() - 1;
        let id = self.id(change);
        match self.keys.get(&id) {
            None => {
                self.keys.insert(id, (u32::try_from(at).unwrap_or(u32::MAX), LastWrite::Pending));
                self.revisions[at].pending += 1;
                self.pending += 1;
            }
            // The newer deletion decides the value. A key that had a lease then is assumed to have always had one.
            Some((_, LastWrite::Found { is_leased })) => self.revisions[at].is_manual |= !is_leased,
            Some(_) => self.repeated.push((at, id)),
        }
    }

    /// Takes `change` as the last write to its key, if that is in the state `expected`.
    fn add_write(&mut self, change: &KeyChange<'_>, expected: LastWrite) -> Result<(), AppError> {
        let id = self.id(change);
        let is_leased = change.lease != 0;
        let Some((at, state)) = self.keys.get_mut(&id).filter(|(_, state)| *state == expected) else { return Ok(()) };
        *state = LastWrite::Found { is_leased };
        let deleting = &mut self.revisions[*at as usize];
        (deleting.pending, deleting.keys) = (deleting.pending - 1, deleting.keys + u32::from(!is_leased));
        deleting.is_manual |= !is_leased;
        self.pending -= 1;
        if !self.is_closed {
            self.values.push(deleting.revision, change)?;
        }
        Ok(())
    }

    /// Looks up the keys that `chunk` has deleted without having written them. `before` is the point before the chunk.
    async fn add_live(
        &mut self,
        live: &LiveHistory,
        chunk: &ChangeChunk,
        before: &ArchivePoint,
    ) -> Result<(), AppError> {
        let is_pending = |change: &KeyChange<'_>| {
            change.record.is_tombstone
                && self.keys.get(&self.id(change)).is_some_and(|(at, state)| {
                    *state == LastWrite::Pending && self.revisions[*at as usize].revision == change.record.revision.main
                })
        };
        let changes = chunk.revisions().flat_map(|revision| revision.changes());
        let keys: Vec<&[u8]> = changes.filter(is_pending).map(|change| change.record.key).collect();

        for batch in keys.chunks(KEYS_PER_REQUEST) {
            let Some(pairs) = live.keys_at(before, batch).await else {
                self.live_keys_left = 0;
                break;
            };
            pairs.iter().try_for_each(|pair| self.add_write(&as_change(pair), LastWrite::Pending))?;
            self.live_keys_left = self.live_keys_left.saturating_sub(batch.len());
        }

        self.advance();
        Ok(())
    }

    /// Looks up the pending keys in `base`. The walk must have delivered every revision between it and the deletions.
    fn add_base(&mut self, base: &OpenBase) -> Result<(), AppError> {
        let find = |change: &KeyChange<'_>| {
            let id = self.id(change);
            let revision = change.record.revision.main;
            if let Some((at, state @ (LastWrite::Pending | LastWrite::Candidate(_)))) = self.keys.get_mut(&id) {
                let deleted_in = self.revisions[*at as usize].revision;
                // A compaction removes the writes before a deletion that it has passed.
                if change.record.is_put() && revision < deleted_in && base.oldest < deleted_in {
                    *state = LastWrite::Candidate(revision);
                }
            }
        };
        browse::for_each_change(&base.file, None, find).map_err(read_error(&base.file))?;

        let mut result = Ok(());
        let take = |change: &KeyChange<'_>| {
            if result.is_ok() && change.record.is_put() {
                result = self.add_write(change, LastWrite::Candidate(change.record.revision.main));
            }
        };
        browse::for_each_change(&base.file, None, take).map_err(read_error(&base.file))?;

        for (at, id) in std::mem::take(&mut self.repeated) {
            let is_leased = matches!(self.keys.get(&id), Some((_, LastWrite::Found { is_leased: true })));
            self.revisions[at].is_manual |= !is_leased;
        }

        self.advance();
        result
    }

    /// Returns the first run of late revisions whose real times could have led to another selection.
    fn late_run(&self, selected: Option<Deletion>) -> Option<&LateRun> {
        let is_grouped = self.goal == SearchGoal::LastDeletion && *self.filter.revisions.start() <= 1;
        let is_part = |one: &&DeletingRevision| one.keys > 0 && selected.is_some_and(|all| all.contains(one.revision));
        let has_parts = is_grouped && self.revisions.iter().filter(is_part).count() > 1;
        self.late.iter().find(|LateRun { gap, .. }| {
            let overlaps = |all: Deletion| gap.last >= all.first_revision && gap.first <= Some(all.last_revision);
            let limits = [self.filter.times.start(), self.filter.times.end()];
            gap.to_ms.saturating_sub(gap.from_ms) > MAX_PAUSE_MS
                && ((has_parts && selected.is_some_and(overlaps))
                    || limits.into_iter().any(|limit| gap.from_ms < *limit && *limit < gap.to_ms))
        })
    }

    /// Returns the newest revision that has written or deleted a key without a lease.
    fn last_change(&self) -> Option<FoundChange> {
        let deletion = self.revisions.iter().find(|one| one.is_manual || one.pending > 0).and_then(|one| {
            let (timeline, _) = self.timelines.iter().rfind(|(_, last)| *last >= one.revision)?;
            let point = ArchivePoint { timeline: timeline.clone(), revision: one.revision };
            Some(FoundChange { point, time: RevisionTime { ms: one.ms, is_late: one.is_late } })
        });
        deletion.or_else(|| self.last_write.clone())
    }

    fn finish(mut self, mut gaps: Vec<HistoryGap>, may_have_others: bool) -> Result<DeletedKeys, AppError> {
        self.values.finish()?;

        // A key whose value is lost may not have had a lease.
        let is_manual = |one: &&DeletingRevision| one.is_manual || one.pending > 0;
        let group = |part: &[DeletingRevision]| {
            deletions::group(part.iter().filter(is_manual).map(DeletingRevision::as_deletion))
        };

        let (open, closed) = self.revisions.split_at(if self.is_closed { self.grouped } else { self.revisions.len() });
        let mut groups = group(open);
        let mut others =
            groups.split_off(if self.goal == SearchGoal::AllDeletions { groups.len() } else { groups.len().min(1) });
        others.extend(group(closed));
        others.retain(|other| other.keys > 0 && self.counts(other.last_ms));

        let manual = groups.into_iter().reduce(|mut all, earlier| {
            all.extend(earlier);
            all
        });
        let expired = || deletions::group(self.revisions.iter().map(DeletingRevision::as_deletion)).first().copied();
        let selected = manual.or_else(expired);

        let mut listed = selected.unwrap_or_default();
        let is_adjacent = |one: &&DeletingRevision| {
            selected.is_some_and(|all| all.continues_to(one.ms) && one.ms <= all.last_ms.saturating_add(MAX_PAUSE_MS))
        };
        for one in open.iter().filter(is_adjacent).filter(|one| !is_manual(one)) {
            listed.first_revision = listed.first_revision.min(one.revision);
            listed.last_revision = listed.last_revision.max(one.revision);
        }

        let lost = self.revisions.iter().filter(|one| listed.contains(one.revision)).map(|one| one.pending as usize);
        let namespace = self.namespace.marked().filter(|(_, found)| listed.contains(found.last_revision));
        let earliest_ms = selected.and_then(|all| self.earliest_ms(all));
        if let Some((_, whole)) = &namespace {
            others.retain(|other| other.last_revision < whole.first_revision || other.may_continue_at(earliest_ms));
        }
        let selected_keys = if namespace.is_some() { None } else { selected };
        gaps.extend(self.late_run(selected_keys).map(|run| run.gap.clone()));

        let parts = open.iter().filter(|one| listed.contains(one.revision));
        let last_revision = selected.map(|all| all.last_revision);
        Ok(DeletedKeys {
            is_late: self.revisions.iter().any(|one| one.is_late && Some(one.revision) == last_revision),
            earliest_ms,
            parts: parts.map(DeletingRevision::as_deletion).collect(),
            last_change: self.last_change(),
            lost: lost.sum(),
            has_later_expiries: self.revisions.first().is_some_and(|newest| !listed.contains(newest.revision)),
            selected: namespace.as_ref().map(|(_, whole)| *whole).or(selected),
            namespace: namespace.map(|(name, _)| name),
            timelines: self.timelines,
            named_key_revisions: self.named_key_revisions,
            last_update: self.last_update,
            values: self.values,
            terminating: self.terminating.found,
            opened: None,
            others,
            may_have_others,
            others_from_ms: None,
            gaps,
            listed,
        })
    }
}

impl ArchiveReader {
    /// Returns the deletion that `undelete` would select and its timeline, if its keys can be brought back. This is
    /// only a hint, so it opens no base and never fails.
    pub async fn last_deletion(&mut self, filter: &ChangeFilter) -> Option<(Timeline, DeletedKeys)> {
        let query = HistoryQuery { filter, live: None, datastore: None, accepts_gaps: true };
        let found = Box::pin(self.search_history(query, SearchGoal::LastDeletion, None, &mut |_, _| {})).await.ok()?;
        let deletion = found.selected.filter(|deletion| deletion.keys > 0 || found.namespace.is_some())?;
        let timeline = found.timeline_of(deletion.last_revision)?.clone();
        let history = self.select(found.timeline_of(deletion.first_revision), "the deletion").ok()?;
        self.timelines_with(&history, deletion.first_revision - 1).await.ok()?.first()?;
        Some((timeline, found))
    }

    /// Searches the current history from the end of the query's period towards its start. Without `options`, the result
    /// is only good for a hint.
    pub async fn search_history(
        &mut self,
        query: HistoryQuery<'_>,
        goal: SearchGoal,
        options: Option<&ReplayOptions>,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<DeletedKeys, AppError> {
        // The writes are needed too, because they have the values.
        let filter = &ChangeFilter { only_deletions: false, ..query.filter.clone() };
        let mut search = DeletionSearch {
            filter,
            goal,
            hasher: KeyHasher::default(),
            keys: HashMap::new(),
            repeated: Vec::new(),
            pending: 0,
            revisions: Vec::new(),
            grouped: 0,
            selected: None,
            is_closed: false,
            namespace: NamespaceSearch::default(),
            terminating: TerminatingSearch::default(),
            timelines: Vec::new(),
            late: Vec::new(),
            last_update: None,
            last_write: None,
            leasing: HashMap::new(),
            named_key_revisions: Vec::new(),
            live_keys_left: MAX_LIVE_KEYS,
            values: ValueSpool::create()?,
        };

        let is_wanted = &|change: &KeyChange<'_>| {
            let is_namespace = namespace_named_by(change.record.key).is_some();
            is_selected(filter, change)
                && (change.record.is_tombstone || is_namespace || goal == SearchGoal::LastChange)
        };
        let progress = &mut |done, all| progress(done, all);
        let begun = clock::monotonic();
        let access = options.map(|options| BaseAccess { options, is_wanted, progress });
        let mut walk = HistoryWalk::new(self, filter, query.live, access)?;

        let mut gaps = Vec::new();
        let mut may_have_others = false;
        let mut related_bytes = 0;
        let mut others_from_ms = None;
        loop {
            let is_needed = search.needs(&walk);
            let is_done = if options.is_some() {
                !is_needed && (goal == SearchGoal::LastChange || !search.wants(&walk))
            } else {
                let is_past =
                    search.revisions.last().is_some_and(|last| !last.as_deletion().continues_to(walk.latest_ms));
                let is_late = begun.elapsed() > HINT_TIMEOUT * if is_past { 1 } else { 5 };
                (!is_needed || is_late) && !search.namespace.is_open(walk.latest_ms)
            };
            if is_done {
                break;
            }

            let base = match walk.next().await? {
                None => break,
                Some(WalkStep::Upcoming(size)) => {
                    let is_optional = !search.needs(&walk) && !search.is_unsettled(&walk) && !filter.has_start();
                    related_bytes += if is_optional && search.wants(&walk) { size } else { 0 };
                    if related_bytes > MAX_RELATED_BYTES {
                        others_from_ms = Some(walk.latest_ms);
                        break;
                    }
                    None
                }
                Some(WalkStep::Changes(chunk)) => {
                    chunk.revisions().try_for_each(|revision| search.visit(&chunk, walk.began_ms(), &revision))?;
                    if let Some(live) = query.datastore
                        && !chunk.is_from_base()
                        && (1..=search.live_keys_left).contains(&search.pending)
                    {
                        Box::pin(search.add_live(live, &chunk, &walk.position)).await?;
                    }
                    // The chunk lacks the writes, so the walk must not get past them before they have been looked up.
                    if chunk.is_from_base() { walk.opened_base() } else { None }
                }
                Some(WalkStep::Base) if search.pending > 0 => walk.open_base().await?,
                Some(WalkStep::Base) => None,
                Some(WalkStep::Gap(gap)) if is_needed => {
                    gaps.push(gap);
                    if !query.accepts_gaps {
                        break;
                    }
                    None
                }
                Some(WalkStep::Gap(gap)) => {
                    may_have_others = gap.kind != GapKind::Start && search.counts(gap.to_ms);
                    break;
                }
            };

            if search.pending > 0
                && let Some(base) = base
            {
                search.add_base(base)?;
            }
        }

        Ok(DeletedKeys { others_from_ms, opened: walk.into_base(), ..search.finish(gaps, may_have_others)? })
    }
}
