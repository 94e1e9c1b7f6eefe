//! Runs one attempt of a replay on files that are available locally: it verifies the base, writes the result, and
//! verifies the result.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use quorate_base::durable;
use quorate_base::job::JobControl;
use quorate_base::text::escape_control;
use quorate_plan::archive::index::StoredSegment;

use crate::archive::attempt_error::AttemptError;
use crate::archive::downloads::SegmentFile;
use crate::archive::error::ArchiveError;
use crate::archive::replay::{Replay, ReplayError, ReplayFacts};
use crate::archive::segment::RevisionDigest;
use crate::file::{self, SnapshotFile};
use crate::inspect::ProgressCallback;
use crate::inspect::summary::DatabaseSummary;
use crate::protection::keyring::BackupKeys;
use crate::trailer::FileHashes;
use crate::verify::{SnapshotUsage, VerifiedFile, VerifyOptions, verify_while};

/// A base counts as compact if it has at most one free page or outdated record for this many that are in use.
const MAX_WASTE_DIVISOR: u64 = 8;

/// How much history a replayed snapshot has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplayHistory {
    /// Only the newest version of each key.
    #[default]
    Dropped,
    /// Like `Dropped`, but a downloaded base that is compact and needs no changes is used as it is.
    Optional,
    /// Every version in the base and in the segments.
    Kept,
    /// What a compaction at this revision would have left.
    CompactedAt(i64),
}

pub(super) fn not_as_signed(name: &str) -> String {
    format!("{} is not the file that was saved and signed under this name", escape_control(name))
}

/// The blocking part of a replay.
pub(super) struct ReplayRequest {
    pub base: PathBuf,
    pub base_hashes: Option<FileHashes>,
    pub is_base_downloaded: bool,
    /// The SHA-256 that the base must have, if signatures are enforced.
    pub signed_sha256: Option<String>,
    pub segments: Vec<SegmentFile>,
    pub keys: Arc<BackupKeys>,
    pub target: i64,
    pub digest: Option<RevisionDigest>,
    pub history: ReplayHistory,
    pub prefix: Vec<u8>,
    pub usage: SnapshotUsage,
    /// Receives the number of times that the replay expects to read its input.
    pub passes: Arc<AtomicU64>,
}

/// The result of a [`ReplayRequest`].
pub(super) struct ReplayOutcome {
    pub open: VerifiedFile,
    pub facts: ReplayFacts,
    pub base_sha256: String,
}

/// Verifies the base at `path`, which must have this revision and, if it is given, this SHA-256. `work` runs while the
/// base is still being hashed.
pub(super) fn verify_base<T>(
    path: &Path,
    hashes: Option<FileHashes>,
    revision: i64,
    signed_sha256: Option<&String>,
    progress: &mut ProgressCallback<'_>,
    work: impl FnOnce(&SnapshotFile, &DatabaseSummary) -> T,
) -> Result<(VerifiedFile, T), AttemptError> {
    let file = file::open(path).map_err(|error| AttemptError::of_base(error.into()))?;
    let (verified, result) =
        verify_while(&file, hashes, VerifyOptions::default(), progress, |summary| work(&file, summary))
            .map_err(|error| AttemptError::of_base(error.into()))?;
    let why = if signed_sha256.is_some_and(|signed| *signed != verified.sha256) {
        not_as_signed(&path.display().to_string())
    } else if verified.inspection.revision != revision {
        format!("{} does not have the revision in its manifest", path.display())
    } else {
        return Ok((VerifiedFile { file, verified }, result));
    };
    Err(AttemptError::Base(ArchiveError::Damaged(vec![why]).into()))
}

impl ReplayRequest {
    /// Checks whether the base itself can be the result. If a compaction would free much of it, it is rewritten,
    /// so that the restored data does not exceed its quota.
    fn is_satisfied_by(&self, base: &DatabaseSummary) -> bool {
        let is_target = base.revision == self.target && self.digest.is_none();
        let is_compact = base.pages.free_pages <= base.pages.used_pages / MAX_WASTE_DIVISOR
            && base.total_pairs <= base.leases + base.keys + base.keys / MAX_WASTE_DIVISOR;
        is_target
            && is_compact
            && self.history == ReplayHistory::Optional
            && self.is_base_downloaded
            && base.alarms.is_empty()
    }

    /// Verifies the base, writes the snapshot to `to`, and verifies it. `cover` lists the origin of each segment.
    pub(super) fn run(
        &self,
        base_revision: i64,
        cover: &[StoredSegment],
        to: &Path,
        job: &JobControl,
    ) -> Result<ReplayOutcome, AttemptError> {
        let (mut base, replayed) = verify_base(
            &self.base,
            self.base_hashes,
            base_revision,
            self.signed_sha256.as_ref(),
            &mut |_, _| job.flow(),
            |base, summary| (!self.is_satisfied_by(summary)).then(|| self.write(base, summary, to, job)),
        )?;
        let base_sha256 = base.verified.sha256.clone();

        match replayed {
            None => {
                durable::rename(&self.base, to)?;
                base.file.path = to.to_path_buf();
                base.verified.path = to.to_path_buf();
                Ok(ReplayOutcome { open: base, facts: ReplayFacts::default(), base_sha256 })
            }
            Some(Ok((open, facts))) => Ok(ReplayOutcome { open, facts, base_sha256 }),
            Some(Err(ReplayError::Segment(index, why))) => {
                Err(AttemptError::Segment(Box::new(cover[index].clone()), why))
            }
            Some(Err(ReplayError::Base)) => Err(AttemptError::Base(
                ArchiveError::Damaged(vec![format!("{} has a different history", self.base.display())]).into(),
            )),
            Some(Err(ReplayError::Other(failure))) => Err(AttemptError::Other(failure)),
        }
    }

    fn write(
        &self,
        base: &SnapshotFile,
        summary: &DatabaseSummary,
        to: &Path,
        job: &JobControl,
    ) -> Result<(VerifiedFile, ReplayFacts), ReplayError> {
        let compact = match self.history {
            ReplayHistory::Dropped | ReplayHistory::Optional => Some(self.target).filter(|target| *target > 1),
            ReplayHistory::Kept => None,
            ReplayHistory::CompactedAt(revision) => Some(revision.min(self.target)),
        };
        let compact = compact.max(summary.compact_revision);

        let replay = Replay {
            base,
            summary,
            segments: &self.segments,
            keys: &self.keys,
            target: self.target,
            digest: self.digest.as_ref(),
            compact,
            prefix: &self.prefix,
            writes_back: self.usage == SnapshotUsage::Private,
            job,
            passes: &self.passes,
            adds_leases: true,
        };

        durable::remove_file(to)?;
        let facts = replay.write(to)?;
        Ok((VerifiedFile::complete(to, self.usage, job)?, facts))
    }
}
