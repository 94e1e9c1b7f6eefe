//! Turns a moment into an ordinary snapshot with a manifest, which every command that reads snapshots can then use.
//! Commands reach it through `crate::fetch`.
//!
//! A replay only succeeds once both its base and its result have been verified. If a base or a segment is damaged, the
//! replay starts again with another copy.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{self, BoxFuture};
use quorate_base::durable::PathContext as _;
use quorate_base::error::{AppError, in_one_line};
use quorate_base::job::{CancelOnDrop, JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_base::text::string_enum::StringEnum as _;
use quorate_base::{clock, durable};
use quorate_plan::archive::index::{BaseSnapshot, StoredSegment};
use quorate_plan::archive::resolve::{ArchivePoint, choose_base};
use quorate_plan::archive::users::AuthVersion;
use quorate_plan::drill::BackupCopy;

pub use crate::archive::attempt::ReplayHistory;
use crate::archive::attempt::{ExpectedBase, ReplayOutcome, ReplayRequest, not_as_signed, open_base, verify_base};
use crate::archive::attempt_error::AttemptError;
use crate::archive::describe::zoned_time;
use crate::archive::downloads::SegmentDownloads;
use crate::archive::protect::SegmentOpenError;
use crate::archive::reader::{ArchiveReader, OriginNotes};
use crate::archive::replay::{DEFAULT_LEASE_TTL, ReplayFacts, check_space};
use crate::archive::segment::RevisionTime;
use crate::file::SnapshotFile;
use crate::inspect::summary::DatabaseSummary;
use crate::manifest::{Manifest, VerificationResult};
use crate::progress::{FetchStep, StepProgress, with_progress};
use crate::status::SnapshotStatus;
use crate::store::remote::RemoteSnapshot;
use crate::store::source::SnapshotSource;
use crate::verify::{SnapshotUsage, VerifiedFile, VerifiedSnapshot};
use crate::{list, manifest};

/// The `reason` in the manifest of a replayed snapshot.
pub const REPLAYED_REASON: &str = "replayed";
/// The maximum number of damaged files that a replay works around.
const MAX_ATTEMPTS: usize = 20;

/// Where and how to replay a moment.
#[derive(Clone, Debug)]
pub struct ReplayOptions {
    /// An existing private directory for the result and for downloads. The caller removes it.
    pub dir: PathBuf,
    pub history: ReplayHistory,
    /// If this is not empty, the result may lack all keys without this prefix, so it must never be restored.
    pub prefix: Vec<u8>,
    pub usage: SnapshotUsage,
    pub job: JobControl,
}

impl ReplayOptions {
    /// Returns the options for a replay of all keys.
    #[must_use]
    pub const fn new(dir: PathBuf, history: ReplayHistory, job: JobControl) -> Self {
        Self { dir, history, prefix: Vec::new(), usage: SnapshotUsage::Shared, job }
    }
}

/// A verified snapshot of a moment. Its manifest is also stored beside it.
#[derive(Debug)]
pub struct ReplayedSnapshot {
    pub path: PathBuf,
    pub open: VerifiedFile,
    pub manifest: Manifest,
    pub point: ArchivePoint,
    pub copy: BackupCopy,
    /// States the revision, its time, and what it was built from.
    pub summary: String,
    /// What the operator should know before relying on the snapshot.
    pub notes: Vec<String>,
}

/// Receives the amount of work that is done and the total, in bytes.
pub type ReplayProgress<'a> = dyn FnMut(u64, u64) + Send + 'a;

/// A base that is available as a local file.
struct BaseFile {
    path: PathBuf,
    manifest: Manifest,
    source: SnapshotSource,
}

impl BaseFile {
    /// Returns a note if the file, whose hash is `sha256`, is not the file that its manifest was signed for.
    fn replaced_note(&self, base: &BaseSnapshot, sha256: &str) -> Option<String> {
        (self.manifest.signature.is_some() && self.manifest.sha256 != sha256).then(|| not_as_signed(&base.name))
    }
}

impl ArchiveReader {
    /// Writes a snapshot of `point`. `shown` names the moment in errors.
    pub async fn replay(
        &mut self,
        point: &ArchivePoint,
        shown: &str,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<ReplayedSnapshot, AppError> {
        self.replay_in_steps(point, shown, options, &mut |_, done, all| progress(done, all)).await
    }

    /// Like [`Self::replay`], but tells `progress` whether the files are still being downloaded.
    pub(crate) fn replay_in_steps<'a>(
        &'a mut self,
        point: &'a ArchivePoint,
        shown: &'a str,
        options: &'a ReplayOptions,
        progress: &'a mut StepProgress<'a>,
    ) -> BoxFuture<'a, Result<ReplayedSnapshot, AppError>> {
        Box::pin(async move {
            let mut key_missing = None;
            let mut downloads = SegmentDownloads::create(&options.dir)?;

            for _ in 0..MAX_ATTEMPTS {
                // Without a damaged base, the segments after the base before it are needed too.
                self.catalog.list_around(point).await?;
                self.avoid_damaged(point);
                let Some(base) = choose_base(self.index(), point).cloned() else {
                    return Err(key_missing.unwrap_or_else(|| self.unreachable(shown, point)));
                };

                match self.attempt(&base, point, options, &mut downloads, progress).await {
                    Ok((mut replayed, origin)) => {
                        self.add_origin_notes(origin);
                        self.warn_if_contested(point);
                        replayed.notes.extend(self.notes());
                        return Ok(replayed);
                    }
                    Err(AttemptError::Base(failure)) => {
                        self.discard_base(&base, in_one_line(&failure.to_report().message_with_causes()));
                    }
                    Err(AttemptError::BaseUnavailable(failure)) => {
                        key_missing.get_or_insert(failure);
                        let is_closed = |one: &BaseSnapshot| {
                            self.manifest_of(one).is_some_and(|one| !self.catalog.keys.might_open(one))
                        };
                        let bases =
                            self.catalog.facts.index.bases.iter().filter(|other| **other != base && !is_closed(other));
                        self.catalog.facts.index.bases = bases.cloned().collect();
                    }
                    Err(AttemptError::Segment(segment, SegmentOpenError::Unusable(why))) => {
                        self.discard(&segment, &why)?;
                    }
                    Err(AttemptError::Segment(segment, SegmentOpenError::KeyMissing)) => {
                        return Err(self.key_missing(&segment));
                    }
                    Err(AttemptError::Other(failure)) => return Err(failure),
                }
            }

            let unusable = self.unusable_files().map(AppError::from);
            Err(key_missing.or(unusable).unwrap_or_else(|| self.unreachable(shown, point)))
        })
    }

    /// Returns the path of `base`, and downloads it into `dir` if it is in the bucket.
    async fn fetch_base(
        &self,
        base: &BaseSnapshot,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<BaseFile, AppError> {
        let bucket = if base.is_local { None } else { self.catalog.bucket.as_ref() };
        let Some(bucket) = bucket else {
            let path = self.catalog.local.base_path(base);
            let manifest = list::at(&path).and_then(|listed| listed.manifest).unwrap_or_default();
            return Ok(BaseFile {
                source: SnapshotSource::file(&path, path.parent().unwrap_or(&path)),
                path,
                manifest,
            });
        };
        let object = Box::new(RemoteSnapshot::head(bucket.store_of(base), &base.name).await?);
        let mut path = options.dir.join(INPUT_DIR).join(&base.name);
        if !path.exists() {
            path = object.fetch(&options.dir.join(INPUT_DIR), &options.job, progress).await?;
        }
        let manifest = object.manifest().cloned().unwrap_or_default();
        Ok(BaseFile { source: SnapshotSource::Download { path: path.clone(), object }, path, manifest })
    }

    /// Returns when a revision was received, if a segment has it.
    async fn time_of(&self, point: &ArchivePoint) -> Option<RevisionTime> {
        let stored = self.index().segment_with(&point.timeline, point.revision)?;
        let segment = self.decode(stored, self.fetch(stored).await.ok()?).await.ok()?.ok()?;
        Some(segment.revision(point.revision)?.time)
    }

    /// Makes `base` available as a local file. Also returns the SHA-256 that it must have, if signatures are enforced.
    async fn provide_base(
        &self,
        base: &BaseSnapshot,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<(BaseFile, Option<String>), AttemptError> {
        durable::create_dir(&options.dir.join(INPUT_DIR), durable::PRIVATE_DIR_MODE)?;
        let mut found = self.fetch_base(base, options, progress).await.map_err(AttemptError::of_base)?;
        if self.catalog.is_enforced {
            // The store's manifest may have been replaced since its signature was checked.
            found.manifest = self.manifest_of(base).cloned().unwrap_or_default();
        }
        let signed_sha256 = self.catalog.is_enforced.then(|| found.manifest.sha256.clone());
        Ok((found, signed_sha256))
    }

    /// Verifies and opens `base`, or drops it from the index and returns `None` if it is damaged. This blocks.
    pub(super) async fn open_base_file(
        &mut self,
        base: &BaseSnapshot,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<Option<SnapshotFile>, AppError> {
        let open = async {
            let (found, signed_sha256) = self.provide_base(base, options, progress).await?;
            let expected = ExpectedBase {
                hashes: found.source.hashes(),
                revision: base.revision,
                signed_sha256: signed_sha256.as_ref(),
            };
            let mut report = |done, all| {
                progress(done, all);
                options.job.flow()
            };
            let verified = open_base(&found.path)
                .and_then(|file| Ok((verify_base(&file, None, expected, &mut report, |_| ())?.0, file)));
            if matches!(verified, Err(AttemptError::Base(_))) {
                found.source.record_if_corrupt().await;
            }

            let (VerifiedSnapshot { sha256, .. }, file) = verified?;
            // An open file outlives its name, so a walk only ever keeps one download. If the removal fails, as it can
            // on NFS, the caller still removes the whole directory later.
            let _ = durable::remove_dir_all(&options.dir.join(INPUT_DIR));

            let mut origin = self.origin_notes(Some((base, &found.manifest)), &[]);
            origin.unsigned = origin.unsigned.or(found.replaced_note(base, &sha256));
            Ok((file, origin))
        };

        match open.await {
            Ok((file, origin)) => {
                self.add_origin_notes(origin);
                Ok(Some(file))
            }
            Err(AttemptError::Base(failure)) => {
                self.discard_base(base, failure.to_report().message);
                Ok(None)
            }
            Err(AttemptError::BaseUnavailable(failure) | AttemptError::Other(failure)) => Err(failure),
            Err(AttemptError::Segment(segment, _)) => Err(self.key_missing(&segment)),
        }
    }

    /// Replays `point` from `base`. Also returns a note if some of the files are not validly signed.
    async fn attempt(
        &self,
        base: &BaseSnapshot,
        point: &ArchivePoint,
        options: &ReplayOptions,
        downloads: &mut SegmentDownloads,
        progress: &mut StepProgress<'_>,
    ) -> Result<(ReplayedSnapshot, OriginNotes), AttemptError> {
        let cover = self.index().cover(&point.timeline, base.revision + 1, point.revision);
        if !cover.missing.is_empty() {
            return Err(self.unreachable(&point.to_string(), point).into());
        }
        let cover: Vec<StoredSegment> = cover.segments.into_iter().cloned().collect();
        let copy = BackupCopy::of_files(cover.iter().map(|segment| segment.is_local).chain([base.is_local]));

        // An earlier attempt may have left some of the files, so only the rest needs space and counts as progress.
        let inputs = options.dir.join(INPUT_DIR);
        let base_download = if base.is_local || inputs.join(&base.name).exists() { 0 } else { base.size };
        let segment_download: u64 = cover.iter().filter(|one| downloads.lacks(one)).map(|one| one.size).sum();
        let download = base_download + segment_download;
        check_space(&options.dir, download)?;
        durable::create_dir(&inputs, durable::PRIVATE_DIR_MODE)?;

        // The base and the segments are downloaded side by side. Neither download is abandoned if the other fails,
        // because the next attempt reuses the files.
        let of_base = AtomicU64::new(0);
        let of_segments = AtomicU64::new(0);
        let mut base_progress = |done, _| of_base.store(done, Ordering::Relaxed);
        let fetching = future::join(
            Box::pin(self.provide_base(base, options, &mut base_progress)),
            Box::pin(downloads.fetch(self, &cover, &of_segments)),
        );
        let (found, segments) = with_progress(fetching, || {
            let done = of_base.load(Ordering::Relaxed) + of_segments.load(Ordering::Relaxed);
            progress(FetchStep::Download, done.min(download), download);
        })
        .await;
        let (found, signed_sha256) = found?;
        let segments = segments?;

        let total = found.manifest.database_size + cover.iter().map(|one| one.size).sum::<u64>();
        let mut origin = self.origin_notes(Some((base, &found.manifest)), &cover);

        // A search by time has already read this revision. The replay must arrive at the same digest, or the time
        // would belong to other data.
        let timed = self.timed.as_ref().filter(|timed| timed.point == *point);
        let passes = std::sync::Arc::new(AtomicU64::new(1));
        let request = ReplayRequest {
            base: found.path.clone(),
            base_hashes: found.source.hashes(),
            is_base_downloaded: matches!(found.source, SnapshotSource::Download { .. }),
            signed_sha256,
            segments,
            keys: self.catalog.keys.clone(),
            target: point.revision,
            digest: timed.map(|timed| timed.digest.clone()),
            history: options.history,
            prefix: options.prefix.clone(),
            usage: options.usage,
            passes: passes.clone(),
        };

        // The replay runs on its own thread, which would outlive an interrupted command without `CancelOnDrop`.
        let path = options.dir.join(format!("revision-{}-{}", point.revision, point.timeline));
        let job = CancelOnDrop(JobControl::default());
        let working = blocking({
            let path = path.clone();
            let job = job.0.clone();
            let base_revision = base.revision;
            move || request.run(base_revision, &cover, &path, &job)
        });
        let done = with_progress(working, || {
            let replayed = job.0.done() / passes.load(Ordering::Relaxed).max(1);
            progress(FetchStep::Replay, replayed.min(total), total);
        })
        .await?;

        // A damaged base is marked, so that later restores and the pruner do not rely on it.
        if matches!(done, Err(AttemptError::Base(_))) {
            found.source.record_if_corrupt().await;
        }
        let ReplayOutcome { open, mut facts, base_sha256 } = done?;

        // This only frees space early. On NFS, it fails while a file that was unpacked there is still open.
        let _ = durable::remove_dir_all(&inputs);

        // Only the replay has hashed the base, so a file that differs from its manifest is noticed this late.
        origin.unsigned = found.replaced_note(base, &base_sha256).or(origin.unsigned);

        // The replay has no time for a revision that the base already contains, so the archive is asked for it.
        facts.time = timed.map(|timed| timed.time).or(facts.time);
        if facts.time.is_none() {
            facts.time = self.time_of(point).await;
        }
        let time_ms = facts.time.map_or(base.created_ms, |time| time.ms);

        // After a rotation, the base's seal has revoked CAs or a revoked token. A restore then uses the seal in the
        // data.
        let seal = if facts.has_replaced_seal { None } else { self.catalog.keys.seal_of(&found.manifest) };
        let manifest = describe_result(Manifest { seal, ..found.manifest }, &open.verified, time_ms)?;
        manifest.write(&options.dir)?;

        // A late time is when the change was archived, which is only an upper bound for when it was made.
        let when = if facts.time.is_none_or(|time| time.is_late) { "from before" } else { "as of" };
        let summary =
            format!("the data {when} {}{}", zoned_time(time_ms), super::describe::revision_suffix(point.revision));
        let users = self.users_note(&open.verified, base);
        let notes = users.into_iter().chain(leases_note(facts)).collect();

        Ok((ReplayedSnapshot { path, open, manifest, point: point.clone(), copy, summary, notes }, origin))
    }

    /// Returns a note if the users and roles of the moment may differ from those in `base`, which it was replayed from.
    fn users_note(&self, verified: &VerifiedSnapshot, base: &BaseSnapshot) -> Option<String> {
        let DatabaseSummary { auth_revision, auth_enabled, .. } = verified.inspection;
        let own = AuthVersion { revision: auth_revision.max(1), is_enabled: auth_enabled };
        let order = |one: &BaseSnapshot| (one.revision, one.created_ms);
        let later = self.index().bases_of(&base.timeline).filter(|other| order(other) > order(base));
        let next = later.min_by_key(|other| order(other));
        let changed = next.and_then(|next| Some((next, self.manifest_of(next)?.auth.filter(|auth| *auth > own)?)));
        let as_of =
            format!("users and roles are as of {}, because only snapshots record them", zoned_time(base.created_ms));
        let Some((next, auth)) = changed else { return auth_enabled.then_some(as_of) };
        let what = if auth.is_enabled && !auth_enabled { "Authentication was enabled" } else { "They were changed" };
        Some(format!("{as_of}. {what} before {}, and this data lacks that change", zoned_time(next.created_ms)))
    }

    pub(super) fn origin_notes(
        &self,
        base: Option<(&BaseSnapshot, &Manifest)>,
        cover: &[StoredSegment],
    ) -> OriginNotes {
        let dispute = self.catalog.dispute_of_files(base.map(|(base, _)| base), cover);
        OriginNotes {
            unsigned: self.unsigned_note(base, cover),
            disputed: dispute.map(|dispute| dispute.to_string()),
            contested: None,
        }
    }

    /// Returns a note for the files that no signature vouches for.
    fn unsigned_note(&self, base: Option<(&BaseSnapshot, &Manifest)>, cover: &[StoredSegment]) -> Option<String> {
        if self.catalog.keys.token.is_none() {
            let is_protected = base.is_some_and(|(base, manifest)| manifest.signature.is_some() || base.is_encrypted);
            return is_protected.then(|| "cannot confirm who wrote the archive, because no token was given".to_owned());
        }
        let of_base = base.and_then(|(base, manifest)| {
            Some((escape_control(&base.name), self.catalog.keys.check_signature(&base.name, Some(manifest)).doubt()?))
        });
        let of_segment = |one: &StoredSegment| {
            Some((self.location(one), self.catalog.keys.check_segment_signature(&one.name).doubt()?))
        };
        let mut doubts = of_base.into_iter().chain(cover.iter().filter_map(of_segment));
        let (file, why) = doubts.next()?;
        let others = match doubts.count() {
            0 => String::new(),
            count => format!(". In all, {} files of this replay have no valid signature", count + 1),
        };
        Some(format!("cannot confirm that this cluster wrote {file}, because {why}{others}"))
    }
}

/// The subdirectory for downloaded bases, which is removed after the replay.
const INPUT_DIR: &str = "inputs";

/// Returns the manifest of a replayed snapshot. It has the origin and the seal of the base's manifest.
fn describe_result(base: Manifest, verified: &VerifiedSnapshot, time_ms: u64) -> Result<Manifest, AppError> {
    let path = &verified.path;
    let inspection = &verified.inspection;
    let found = std::fs::metadata(path).on("stat", path)?;

    Ok(Manifest {
        name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        size: verified.stored_size,
        created: clock::rfc3339(UNIX_EPOCH + Duration::from_millis(time_ms)),
        created_millis: u16::try_from(time_ms % 1000).ok(),
        revision: inspection.revision,
        keys: inspection.keys,
        total_keys: inspection.total_pairs,
        database_size: verified.database_size,
        sha256: verified.sha256.clone(),
        hash_kv: inspection.hash_kv,
        compression: String::new(),
        encryption: None,
        signature: None,
        reason: REPLAYED_REASON.to_owned(),
        slot: None,
        kubernetes: Some(inspection.has_kubernetes_keys),
        verification: Some(VerificationResult {
            status: SnapshotStatus::Good.keyword().into(),
            at: clock::rfc3339(clock::now()),
            size: found.len(),
            modified: manifest::modified(&found),
            finding: None,
        }),
        held: false,
        compact_revision: inspection.compact_revision,
        ..base
    })
}

fn leases_note(facts: ReplayFacts) -> Option<String> {
    let count = facts.guessed_leases;
    (count > 0)
        .then(|| format!("the TTL of {count} of the leases was not recorded, and is set to {DEFAULT_LEASE_TTL} s"))
}
