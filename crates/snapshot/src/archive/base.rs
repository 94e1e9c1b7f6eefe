//! Reads a base directly, without a replay. Like any snapshot of etcd, a base has every change since the last
//! compaction, so it can stand in for segments that are missing before it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use quorate_base::error::AppError;
use quorate_boltdb::keyspace::{self, KeyChange};
use quorate_boltdb::recent::RecentRecords;
use quorate_plan::archive::index::BaseSnapshot;
use quorate_plan::archive::resolve::{ArchivePoint, choose_base};

use crate::archive::reader::ArchiveReader;
use crate::archive::restore::{ReplayOptions, ReplayProgress};
use crate::archive::segment::{ArchivedRevision, RevisionDigest, RevisionHasher, append_record};
use crate::browse::{self, BrowseError};
use crate::file::SnapshotFile;
use crate::verify::VerifyError;

/// The size of the changes that are taken from a base at a time. A single revision may exceed it.
const MAX_HISTORY_BYTES: usize = 64 << 20;
/// A larger revision is not compared with the segment that follows it.
const MAX_COMPARED_BYTES: usize = 16 << 20;

/// A base that has been verified.
#[derive(Debug)]
pub(super) struct OpenBase {
    pub base: BaseSnapshot,
    pub file: SnapshotFile,
    /// The oldest revision whose state it has. It has all changes after that revision.
    pub oldest: i64,
    /// True if a restore has bumped the revision to `oldest`.
    pub begins_with_bump: bool,
}

/// The changes that were taken from a base.
pub(super) struct BaseHistory {
    /// Each revision that has any of the wanted changes, with their records, oldest first.
    pub revisions: VecDeque<(i64, Vec<u8>)>,
    /// The first revision that has been covered.
    pub first: i64,
}

/// The data as it was at some point of the archive.
#[derive(Debug)]
pub struct ArchivedState {
    pub file: SnapshotFile,
    /// The revision at which to read `file`, unless that is its newest revision.
    pub revision: Option<i64>,
}

/// Converts an error from reading a file that has just been verified.
pub(super) fn read_error(file: &SnapshotFile) -> impl Fn(BrowseError) -> AppError {
    move |error| match error {
        BrowseError::Read(error) => VerifyError::of(error, &file.path, None).into(),
        other => VerifyError::Read { path: file.path.clone(), source: std::io::Error::other(other) }.into(),
    }
}

impl OpenBase {
    pub(super) fn new(base: BaseSnapshot, file: SnapshotFile) -> Result<Self, AppError> {
        let oldest = browse::revision_range(&file).map_err(read_error(&file))?.compacted.unwrap_or(1);
        let begins_with_bump = browse::is_revision_bump(&file, oldest).map_err(read_error(&file))?;
        Ok(Self { base, file, oldest, begins_with_bump })
    }

    /// Returns the digest of the last revision, unless it has been compacted or is very large.
    pub(super) fn last_digest(&self) -> Option<RevisionDigest> {
        let last = RecentRecords::read(&self.file.database, self.base.revision - 1, MAX_COMPARED_BYTES).ok()?;
        let mut hasher = RevisionHasher::default();
        for (key, value) in &last.0 {
            hasher.add(key, value);
        }
        (!last.0.is_empty()).then(|| hasher.finish())
    }

    /// Checks whether the base had exactly the result of `archived` at that revision. A compaction to that revision
    /// keeps its writes, but may remove its deletions.
    pub(super) fn has_result_of(&self, archived: &ArchivedRevision<'_>) -> Result<bool, AppError> {
        let revision = archived.revision;
        if !(self.oldest..=self.base.revision).contains(&revision) {
            return Ok(false);
        }

        let mut expected = BTreeMap::new();
        for change in archived.changes() {
            let result = change.record.is_put().then(|| (revision, change.value.to_vec()));
            expected.insert(change.record.key.to_vec(), result);
        }

        let mut found: BTreeMap<_, _> = expected.keys().map(|key| (key.clone(), None)).collect();
        let collect = |change: &KeyChange<'_>| {
            let written_in = change.record.revision.main;
            if written_in == revision || found.contains_key(change.record.key) {
                let result = change.record.is_put().then(|| (written_in, change.value.to_vec()));
                found.insert(change.record.key.to_vec(), result);
            }
        };
        browse::for_each_change(&self.file, Some(revision), collect).map_err(read_error(&self.file))?;

        Ok(found == expected)
    }

    /// Returns the newest changes in `range` that `is_wanted` accepts.
    pub(super) fn history(
        &self,
        range: RangeInclusive<i64>,
        is_wanted: &(dyn Fn(&KeyChange<'_>) -> bool + Sync),
    ) -> Result<BaseHistory, AppError> {
        let mut history = BaseHistory { revisions: VecDeque::new(), first: *range.start() };
        let mut bytes = 0;
        let mut key = Vec::new();
        let mut value = Vec::new();

        let collect = |change: &KeyChange<'_>| {
            let revision = change.record.revision.main;
            if !range.contains(&revision) || !is_wanted(change) {
                return;
            }

            if history.revisions.back().is_none_or(|(last, _)| *last != revision) {
                while bytes > MAX_HISTORY_BYTES
                    && let Some((dropped, records)) = history.revisions.pop_front()
                {
                    bytes -= records.len();
                    history.first = dropped + 1;
                }
                history.revisions.push_back((revision, Vec::new()));
            }

            keyspace::encode(change, &mut key, &mut value);
            if let Some((_, records)) = history.revisions.back_mut() {
                let before = records.len();
                append_record(records, &key, &value);
                bytes += records.len() - before;
            }
        };

        browse::for_each_change(&self.file, None, collect).map_err(read_error(&self.file))?;
        Ok(history)
    }
}

impl ArchiveReader {
    /// Returns the oldest base at or after `point`, and prefers a local copy.
    pub(super) fn base_from(&self, point: &ArchivePoint) -> Option<BaseSnapshot> {
        let later = self.index().bases_of(&point.timeline).filter(|base| base.revision >= point.revision);
        later.min_by_key(|base| (base.revision, !base.is_local, base.created_ms)).cloned()
    }

    /// Returns the later bases whose history may have `point`, in the order in which to try them before a replay.
    fn bases_before_replay(&self, point: &ArchivePoint) -> Vec<BaseSnapshot> {
        if choose_base(self.index(), point).is_some() {
            return Vec::new();
        }

        // Only the server that was reset has all of the kept revisions in segments.
        let reset = self.reset_boundary(&point.timeline).filter(|reset| point.revision <= reset.kept);
        let same_data = reset.filter(|_| self.contesting_reset(point).is_none());
        let start = same_data.map(|reset| ArchivePoint { timeline: reset.successor, revision: point.revision });
        let after_reset = start.and_then(|start| self.base_from(&start));

        self.base_from(point).into_iter().chain(after_reset).collect()
    }

    /// Verifies and opens `base`. Returns `None` if it is damaged. This blocks.
    pub(super) async fn open_base(
        &mut self,
        base: &BaseSnapshot,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<Option<OpenBase>, AppError> {
        let Some(file) = self.open_base_file(base, options, progress).await? else { return Ok(None) };
        Ok(Some(OpenBase::new(base.clone(), file)?))
    }

    /// Opens the data at `point`, for reading its keys. `shown` names the moment in errors.
    pub async fn open_state(
        &mut self,
        point: &ArchivePoint,
        shown: &str,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<ArchivedState, AppError> {
        self.catalog.list_around(point).await?;
        for later in self.bases_before_replay(point) {
            if let Some(open) = self.open_base(&later, options, progress).await?
                && open.oldest <= point.revision
            {
                self.warn_if_contested(point);
                return Ok(ArchivedState { file: open.file, revision: Some(point.revision) });
            }
        }

        let replayed = Box::pin(self.replay(point, shown, options, progress)).await?;
        Ok(ArchivedState { file: replayed.open.file, revision: None })
    }
}
