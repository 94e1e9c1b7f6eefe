//! Reads the files of the archive in all stores of a catalog. `lookup` resolves a moment, and `restore` replays it.
//!
//! A damaged file is dropped from the index as soon as it is found. Another copy then takes its place, or it becomes a
//! gap, so a moment is either exact or refused. A file that no key opens is not damaged, so it is never dropped.

use std::collections::BTreeSet;

use quorate_base::error::{AppError, ErrorCode, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_etcd::cluster::record_file;
use quorate_plan::archive::index::{ArchiveIndex, BaseSnapshot, StoredSegment};
use quorate_plan::archive::name::{SegmentName, Timeline};
use quorate_plan::archive::resolve::{ArchivePoint, NearestWindows, choose_base, nearest_to_revision};
use quorate_plan::authenticity::SignatureState;
use quorate_plan::history::choose::HistoryChoice;
use quorate_plan::history::graph::History;
use quorate_plan::incarnation::Incarnation;

use crate::archive::damage::SegmentInspector;
use crate::archive::error::ArchiveError;
use crate::archive::listing::{IgnoredFile, describe_ignored};
use crate::archive::protect::SegmentOpenError;
use crate::archive::segment::{RevisionDigest, RevisionTime, Segment, SegmentFault};
use crate::catalog::Catalog;
use crate::manifest::Manifest;
use crate::protection::decrypt::KeyMissing;
use crate::store::locate::SnapshotLocator;

/// The number of segments that are downloaded at the same time.
pub(super) const MAX_CONCURRENT_READS: usize = 16;
/// Servers that record a revision on time differ by at most this many milliseconds.
const MAX_RECEIVE_DELAY_MS: u64 = 2000;

/// Whether the archive has all of etcd's changes at the time when it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ArchiveFreshness {
    /// No server could be asked, or its etcd is not serving.
    #[default]
    Unknown,
    Current,
    /// etcd has changes that could not be archived.
    Behind,
}

/// A revision as one segment has recorded it. A replay must arrive at the same changes, even if it uses other segments.
#[derive(Clone, Debug)]
pub(super) struct TimedRevision {
    pub point: ArchivePoint,
    pub time: RevisionTime,
    pub digest: RevisionDigest,
}

/// The warnings about who has written some files of the archive.
#[derive(Debug, Default)]
pub(super) struct OriginNotes {
    /// Names a file that no signature vouches for.
    pub unsigned: Option<String>,
    /// Names a server whose data may have been wrong.
    pub disputed: Option<String>,
    /// Names a reset that may have kept other writes than the archive has.
    pub contested: Option<String>,
}

/// The archive in the snapshot directory and in the bucket.
#[derive(Debug)]
pub struct ArchiveReader {
    pub catalog: Catalog,
    /// Describes each damaged or unreadable file that has been dropped from the index.
    pub(super) unusable: Vec<String>,
    /// True if one of those files is known to be damaged.
    has_damage: bool,
    /// The warnings about the files that have been read.
    origin: OriginNotes,
    /// Says why the time that was last resolved may have later changes than its revision.
    pub doubt: Option<String>,
    /// True if the time that was last resolved is after the end of its timeline's archive.
    pub is_past_end: bool,
    /// The revision that a time was last resolved to, as the segment that gave the time has it.
    pub(super) timed: Option<TimedRevision>,
    /// What the operator should know about the result, apart from what [`Self::notes`] adds.
    pub(super) notes: Vec<String>,
    /// The segments in the bucket that were known to be damaged when it was listed.
    damaged: BTreeSet<SegmentName>,
    inspector: SegmentInspector,
    /// The earlier incarnations of this server's cluster.
    pub(super) incarnations: Vec<Incarnation>,
}

impl ArchiveReader {
    /// Lists the stores that `locator` searches. If the bucket fails and the local archive is not empty, it continues
    /// with a note.
    pub async fn open(locator: &SnapshotLocator) -> Result<Self, AppError> {
        let mut catalog = locator.catalog().await?;
        if catalog.facts.index.bases.is_empty() {
            catalog.require_all_stores()?;
        }

        // An unreadable record must not prevent a restore.
        let record = record_file::load(&locator.data).ok().flatten().unwrap_or_default();
        let is_served = catalog.viewer.timeline.as_ref().is_some_and(|own| own.cluster_id == record.cluster_id);
        let incarnations = if is_served { record.lives } else { Vec::new() };

        // A moment is exact or refused, so a damaged segment is tried like any other, instead of ending the archive.
        Ok(Self {
            damaged: std::mem::take(&mut catalog.facts.damaged),
            inspector: SegmentInspector::new(catalog.recorded_damage.segments().collect()),
            incarnations,
            catalog,
            unusable: Vec::new(),
            has_damage: false,
            origin: OriginNotes::default(),
            doubt: None,
            is_past_end: false,
            timed: None,
            notes: Vec::new(),
        })
    }

    /// Returns what the operator should know about the results so far.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let unseen = self.catalog.bucket_failure.iter().map(|failure| {
            format!("only the local archive is used, because the bucket cannot be searched: {}", failure.message)
        });
        let avoided = self.unusable.iter().map(|file| format!("{file}, so it was not used"));
        let OriginNotes { unsigned, disputed, contested } = &self.origin;
        let own = unsigned.iter().chain(disputed).chain(contested).chain(&self.notes).chain(&self.doubt).cloned();
        unseen.chain(describe_ignored(self.ignored())).chain(own).chain(avoided).collect()
    }

    /// Adds the notes about files that have been read. Only the first note of each kind is kept.
    pub(super) fn add_origin_notes(&mut self, notes: OriginNotes) {
        self.origin.unsigned = self.origin.unsigned.take().or(notes.unsigned);
        self.origin.disputed = self.origin.disputed.take().or(notes.disputed);
        self.origin.contested = self.origin.contested.take().or(notes.contested);
    }

    /// Returns the files of all clusters, as far as they have been listed.
    pub(super) fn index(&self) -> &ArchiveIndex {
        &self.catalog.facts.index
    }

    /// Returns the segments and bases that are not used because of their signatures, as far as they have been listed.
    #[must_use]
    pub fn ignored(&self) -> &[IgnoredFile] {
        &self.catalog.ignored
    }

    /// Checks whether `timeline` belongs to this server's cluster, before or after any restore.
    #[must_use]
    pub fn is_own(&self, timeline: &Timeline) -> bool {
        self.catalog.choice.chosen().is_some_and(|history| history.contains(timeline))
    }

    /// Returns a history with just the timeline `only`, or else this cluster's history. `shown` names the request in
    /// errors.
    ///
    /// # Errors
    /// If that history has no archive, or if several histories could be this cluster's.
    pub fn select(&self, only: Option<&Timeline>, shown: &str) -> Result<History, AppError> {
        let archived = self.catalog.archived_timelines();
        let has_archive = |history: &History| history.past.iter().any(|timeline| archived.contains(timeline));
        let history = match (only, &self.catalog.choice) {
            (Some(only), _) => {
                Some(History { head: only.clone(), past: vec![only.clone()], abandoned: BTreeSet::new() })
            }
            (None, HistoryChoice::Several(all)) if all.iter().any(has_archive) => {
                return Err(self.catalog.ambiguous(shown, all, ErrorCode::NoArchive).into());
            }
            (None, choice) => choice.chosen().cloned(),
        };

        let newest = history.as_ref().and_then(|history| self.catalog.newest(history)?.snapshot);
        if let Some(history) = history.filter(|history| has_archive(history) || !self.unusable.is_empty()) {
            return Ok(history);
        }

        let ignored = self.ignored();
        let error = if ignored.is_empty() || !archived.is_empty() {
            let newest_snapshot = newest.map(|snapshot| escape_control(&snapshot.name));
            ArchiveError::Empty { places: self.catalog.places.clone(), newest_snapshot }
        } else if ignored.iter().any(|file| file.is_encrypted && file.signature == SignatureState::UnknownKey) {
            ArchiveError::OtherToken
        } else {
            ArchiveError::Untrusted(describe_ignored(ignored))
        };
        Err(self.missing(shown, &error))
    }

    /// Returns the files of `history`, as far as they have been listed.
    pub(super) fn index_of(&self, history: &History) -> ArchiveIndex {
        let mut index = self.index().clone();
        index.retain_timelines(|timeline| history.contains(timeline));
        index
    }

    /// Returns the error for data that was not found. If the bucket could not be listed, the data may well be there, so
    /// the bucket's error is returned instead.
    pub(super) fn missing(&self, shown: &str, error: &ArchiveError) -> AppError {
        if let Some(failure) = self.catalog.bucket_failure.clone() {
            let message = format!("{shown} is not in the local archive, and the bucket cannot be searched");
            let because = [vec![failure.message.clone()], failure.because.clone(), self.unusable.clone()].concat();
            return ErrorReport { message, because, ..failure }.into();
        }
        let mut report = ErrorReport::of(error);
        report.because.extend(self.catalog.choice.chosen().iter().flat_map(|own| self.catalog.rival_notes(own)));
        report.into()
    }

    pub(super) fn manifest_of(&self, base: &BaseSnapshot) -> Option<&Manifest> {
        self.catalog.manifests().find(|manifest| manifest.name == base.name && manifest.revision == base.revision)
    }

    pub(super) fn location(&self, segment: &StoredSegment) -> String {
        escape_control(&match &self.catalog.bucket {
            Some(bucket) if !segment.is_local => bucket.url(&segment.name),
            _ => self.catalog.local.segment_path(&segment.name).display().to_string(),
        })
    }

    /// Returns the contents of a segment's file. The outer error means that the store has failed, and the inner error
    /// that only this file is unusable.
    pub(super) async fn fetch(&self, segment: &StoredSegment) -> Result<Result<Vec<u8>, SegmentFault>, AppError> {
        if !segment.is_local
            && let Some(bucket) = &self.catalog.bucket
        {
            return match self.inspector.read(bucket, segment).await {
                Err(error) if error.is_of_one_object() => Ok(Err(SegmentFault::Unreadable(error.why().to_owned()))),
                read => Ok(read?.ok_or_else(|| SegmentFault::Unreadable("it has been deleted".to_owned()))),
            };
        }
        let local = self.catalog.local.clone();
        let name = segment.name.clone();
        Ok(blocking(move || local.read_listed(&name)).await?)
    }

    /// Checks, decrypts and decodes what [`Self::fetch`] has returned.
    pub(super) async fn try_decode(
        &self,
        segment: &StoredSegment,
        file: Result<Vec<u8>, SegmentFault>,
    ) -> Result<Result<Segment, SegmentOpenError>, AppError> {
        let name = segment.name.clone();
        let keys = self.catalog.keys.clone();
        Ok(blocking(move || keys.open_segment(&name, &file?)).await?)
    }

    /// Like [`Self::try_decode`], but a missing key is an outer error, so that it is never taken for damage.
    pub(super) async fn decode(
        &self,
        segment: &StoredSegment,
        file: Result<Vec<u8>, SegmentFault>,
    ) -> Result<Result<Segment, SegmentFault>, AppError> {
        match self.try_decode(segment, file).await? {
            Ok(read) => Ok(Ok(read)),
            Err(SegmentOpenError::Unusable(why)) => Ok(Err(why)),
            Err(SegmentOpenError::KeyMissing) => Err(self.key_missing(segment)),
        }
    }

    /// Returns the error for a segment that no key opens. A segment does not list its keys, so the error names the keys
    /// of the closest encrypted snapshot, unless that snapshot can be opened.
    pub(super) fn key_missing(&self, segment: &StoredSegment) -> AppError {
        let encrypted = self.index().bases_of(&segment.name.timeline).filter(|base| base.is_encrypted);
        let closest = encrypted.min_by_key(|base| base.created_ms.abs_diff(segment.name.last_ms));
        let manifest =
            closest.and_then(|base| self.manifest_of(base)).filter(|found| !self.catalog.keys.can_open(found));
        KeyMissing::new(&self.location(segment), manifest).into()
    }

    /// Drops an unusable copy of a segment from the index. It fails if memory has run out, because that would also
    /// affect every other copy.
    pub(super) fn discard(&mut self, segment: &StoredSegment, why: &SegmentFault) -> Result<(), ArchiveError> {
        let location = self.location(segment);
        match why {
            SegmentFault::OutOfMemory => return Err(ArchiveError::OutOfMemory(location)),
            SegmentFault::Damaged(why) => self.add_damage(format!("{location} is unusable: {why}")),
            SegmentFault::Unreadable(why) => self.unusable.push(format!("{location} cannot be read: {why}")),
            SegmentFault::Pruned => {}
        }
        self.catalog.facts.index.segments.retain(|other| other != segment);
        Ok(())
    }

    /// Lets the catalog leave out the damaged segments again, so that it never suggests a moment that needs them. Call
    /// this once the moment has been resolved.
    pub(crate) fn account_for_damage(&mut self) {
        self.catalog.facts.damaged.clone_from(&self.damaged);
    }

    /// Drops the segments that are known to be damaged from the index, if `point` can be replayed without them.
    pub(super) fn avoid_damaged(&mut self, point: &ArchivePoint) {
        if self.damaged.is_empty() {
            return;
        }

        let mut intact = self.index().clone();
        intact.segments.retain(|segment| segment.is_local || !self.damaged.contains(&segment.name));
        if choose_base(&intact, point).is_some() {
            self.catalog.facts.index = intact;
        }
    }

    /// Drops a damaged copy of a base from the index.
    pub(super) fn discard_base(&mut self, base: &BaseSnapshot, description: String) {
        self.add_damage(description);
        self.catalog.facts.index.bases.retain(|other| other != base);
    }

    fn add_damage(&mut self, description: String) {
        self.unusable.push(description);
        self.has_damage = true;
    }

    /// Drops a segment with late revisions from the index if other servers' segments have all of its revisions, because
    /// those may have the exact times. Returns whether it has.
    pub(super) fn drop_if_late(&mut self, stored: &StoredSegment, segment: &Segment) -> bool {
        let name = &stored.name;
        if !segment.revisions().any(|revision| revision.time.is_late) {
            return false;
        }

        let is_other = |one: &StoredSegment| {
            one.name.writer != name.writer && one.name.last >= name.first && one.name.first <= name.last
        };
        let others = self.index().segments_where(&name.timeline, is_other);
        // The server that recorded a revision first has the best time for it.
        let is_earlier = others.segments.iter().any(|one| one.name.first_ms + MAX_RECEIVE_DELAY_MS < name.first_ms);
        let is_replaced = is_earlier && others.cover(&name.timeline, name.first, name.last).missing.is_empty();
        self.catalog.facts.index.segments.retain(|other| !is_replaced || other.name != *name);
        is_replaced
    }

    /// Returns the error for the files that have been dropped from the index, if there are any.
    #[must_use]
    pub fn unusable_files(&self) -> Option<ArchiveError> {
        let files = Some(self.unusable.clone()).filter(|files| !files.is_empty())?;
        Some(if self.has_damage { ArchiveError::Damaged(files) } else { ArchiveError::Unreadable(files) })
    }

    /// Reads a segment, or discards it and returns `None` if it is unusable.
    pub(super) async fn read_or_discard(&mut self, segment: &StoredSegment) -> Result<Option<Segment>, AppError> {
        match self.decode(segment, self.fetch(segment).await?).await? {
            Ok(read) => Ok(Some(read)),
            Err(why) => Ok(self.discard(segment, &why).map(|()| None)?),
        }
    }

    /// Returns the error for a moment that cannot be restored. A damaged file takes precedence over `why`, and so does
    /// a segment that the store refuses to serve, because the archive may well be complete.
    pub(super) fn gap(&self, moment: &str, why: &str, nearest: NearestWindows) -> AppError {
        if let Some(refusal) = self.inspector.refusal().filter(|_| !self.has_damage) {
            let message = format!("{moment} cannot be restored now: {}", refusal.message);
            return ErrorReport { message, ..refusal }.into();
        }

        let why = if self.unusable.is_empty() { why.to_owned() } else { self.unusable.join(", and ") };
        let why = [vec![why], describe_ignored(self.ignored())].concat().join("; ");
        self.missing(moment, &ArchiveError::Gap { moment: moment.to_owned(), why, nearest: Box::new(nearest) })
    }

    /// Returns the error for a revision that no base reaches.
    pub(super) fn unreachable(&self, moment: &str, point: &ArchivePoint) -> AppError {
        let mut nearest = nearest_to_revision(&self.index().all_windows(&point.timeline), point.revision);
        if let (None, Some(own)) = (&nearest.before, self.catalog.choice.chosen()) {
            let windows = self.index_of(own).windows().into_iter().filter(|window| window.timeline != point.timeline);
            let end_ms = self.index().last_written_ms(&point.timeline);
            nearest.before = windows.filter(|window| window.to_ms <= end_ms).max_by_key(|window| window.to_ms);
        }
        let may_be_skipped = self.catalog.graph.parent(&point.timeline).is_some()
            && self.index().bases_of(&point.timeline).all(|base| base.revision > point.revision);
        let skipped = if may_be_skipped { ", or a reset or restore has skipped that revision" } else { "" };
        self.gap(
            moment,
            &format!("a snapshot or some of the changes before it are missing from the archive{skipped}"),
            nearest,
        )
    }
}
