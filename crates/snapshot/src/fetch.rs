//! Turns a name into a local file. Every command and page that reads a backup goes through this module.
//!
//! [`SnapshotLocator::resolve`] decides once which data a name refers to, and downloads nothing.
//! [`ResolvedBackup::fetch`] then provides exactly that data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PendingDir};
use quorate_base::error::AppError;
use quorate_base::error::ErrorReport;
use quorate_base::job::{JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_plan::archive::moment::{ArchivePosition, Moment, is_moment};
use quorate_plan::archive::resolve::{ArchivePoint, choose_base};
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_plan::snapshot_name::ENCRYPTED_EXTENSION;
use quorate_plan::snapshot_select;

use crate::archive::error::ArchiveError;
use crate::archive::reader::{ArchiveFreshness, ArchiveReader};
use crate::archive::restore::{ReplayHistory, ReplayOptions, ReplayedSnapshot};
use crate::catalog::{Catalog, LaterSeals, records};
use crate::doubt;
use crate::list::{self, ListedSnapshot, SnapshotStatus};
use crate::manifest::Manifest;
pub use crate::progress::FetchStep;
use crate::store::locate::{SearchMatch, SnapshotLocator};
use crate::store::notice::SearchLog;
use crate::store::remote::RemoteSnapshot;
use crate::store::s3::store::S3Store;
use crate::store::select::LocatedSnapshot;
use crate::store::source::SnapshotSource;
use crate::verify::{SnapshotUsage, VerifiedFile};

/// How long the restore of a named file waits for the bucket, which it only needs to describe the file's history.
const PROVENANCE_TIMEOUT: Duration = Duration::from_secs(10);

enum ResolvedData {
    Snapshot { located: LocatedSnapshot, manifest: Option<Box<Manifest>>, catalog: Option<Box<Catalog>> },
    Moment { reader: Box<ArchiveReader>, point: ArchivePoint },
}

/// The data that a name refers to.
pub struct ResolvedBackup {
    data: ResolvedData,
    /// The name as the operator has typed it.
    named: String,
    /// The time that selects the users and roles, if its revision is not enough.
    pinned_time: Option<Moment>,
    snapshot_dir: PathBuf,
    /// True if the bucket has failed during the search.
    is_unseen: bool,
    /// The warnings of the search for a snapshot. The locator's `notify` has already received them.
    pub notes: Vec<String>,
}

/// A private directory for a download or a replay.
#[derive(Debug)]
pub struct ScratchDir {
    pub path: PathBuf,
    /// Removes the directory when it is dropped. Without it, the caller removes the directory.
    pub pending: Option<PendingDir>,
}

impl ScratchDir {
    /// Creates a temporary directory in `parent`. It first removes those with this `label` that other processes have
    /// left behind.
    pub fn temporary(parent: &Path, label: &str) -> Result<Self, AppError> {
        let _ = durable::sweep_named(parent, label);
        Ok(durable::create_pending_dir(&parent.join(label))?.into())
    }
}

impl From<PendingDir> for ScratchDir {
    fn from(dir: PendingDir) -> Self {
        Self { path: dir.path().to_path_buf(), pending: Some(dir) }
    }
}

/// How to fetch a backup.
#[derive(Clone, Debug, Default)]
pub struct FetchOptions {
    /// How much history a moment has.
    pub history: ReplayHistory,
    /// Who reads the file of a moment.
    pub usage: SnapshotUsage,
    /// Also downloads a snapshot that no key here opens.
    pub accepts_unopened: bool,
    pub job: JobControl,
}

/// A backup that is available as a local file. A temporary file is deleted when this value is dropped.
#[derive(Debug)]
pub struct FetchedBackup {
    pub path: PathBuf,
    pub manifest: Option<Manifest>,
    /// The path, URL or revision to show in messages.
    pub shown: String,
    /// For a moment, its time and its revision.
    pub summary: Option<String>,
    /// What the operator should know about a moment.
    pub notes: Vec<String>,
    /// Set for a moment, because a replay verifies its result.
    pub open: Option<Box<VerifiedFile>>,
    pub source: SnapshotSource,
    pub scratch: Option<ScratchDir>,
}

impl FetchedBackup {
    /// Describes a file that is in none of this server's stores.
    #[must_use]
    pub fn unlisted(path: PathBuf, shown: String, scratch: ScratchDir) -> Self {
        let source = SnapshotSource::Unlisted;
        let scratch = Some(scratch);
        Self { path, manifest: None, shown, summary: None, notes: Vec::new(), open: None, source, scratch }
    }
}

/// Where the data of a restore comes from.
#[derive(Clone, Debug, Default)]
pub struct Provenance {
    /// The timeline and revision of the data, if its manifest names a cluster.
    pub point: Option<ArchivePoint>,
    /// The end of the history that the data is part of.
    pub history_end: Option<ArchivePoint>,
    /// The last revision that this server may share with the data, if that is from another timeline of its cluster ID.
    pub shared_revision: Option<i64>,
    pub later: LaterSeals,
    /// Set if `latest` has selected a snapshot whose data a restore has discarded.
    pub discarded: Option<ErrorReport>,
    /// Set if later revisions may also have been written before the time that the operator has named, or if only
    /// doubtful backups have the newest writes.
    pub uncertain: Option<ErrorReport>,
    /// Set if `latest` or `@latest` has selected the data of an external etcd that had lost writes.
    pub contested: Option<ErrorReport>,
    /// Says how to give up the other histories, if the data is from one of several.
    pub choice_note: Option<String>,
    /// True if that time is after the end of the archive, so that a server may have later revisions from before it.
    pub is_past_end: bool,
    /// Names the timeline, its servers, and who began it.
    pub timeline: Option<String>,
    /// Like `timeline`, but without the ID. It is only set if the backups have no other history.
    pub cluster: Option<String>,
    /// Names the timeline and its servers, and any newer data that `latest` has passed over.
    pub notes: Vec<String>,
}

/// The data that a restore brings in, as its plan describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct BackupOrigin {
    /// A name that refers to this data on this server, whatever is saved later.
    pub name: String,
    /// The path or URL of the snapshot, or `None` for a moment.
    pub location: Option<String>,
    /// For a moment, its time and its revision.
    pub moment: Option<String>,
    pub revision: Option<i64>,
    /// Set if this server's writes differ from the data's after this revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_revision: Option<i64>,
    /// When the snapshot was taken, or when the moment's revision was written, in RFC 3339 format.
    pub time: Option<String>,
    /// The ID of the cluster that the data is from, in hexadecimal.
    pub cluster_id: Option<String>,
    /// Names the timeline, its servers, and who began it.
    pub timeline: Option<String>,
    /// Like `timeline`, but without the ID. It is only set if the backups have no other history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// True if the requested time is after the end of the archive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_past_end: bool,
}

impl BackupOrigin {
    /// `location` is ignored if `moment` is set.
    #[must_use]
    pub fn new(
        name: String,
        location: String,
        moment: Option<String>,
        manifest: Option<&Manifest>,
        provenance: &Provenance,
    ) -> Self {
        Self {
            name,
            location: moment.is_none().then_some(location),
            moment,
            revision: provenance.point.as_ref().map(|point| point.revision).or(manifest.map(|found| found.revision)),
            shared_revision: provenance.shared_revision,
            time: manifest.map(|manifest| manifest.created.clone()),
            cluster_id: provenance.point.as_ref().map(|point| point.timeline.cluster_id.clone()),
            timeline: provenance.timeline.clone(),
            cluster: provenance.cluster.clone(),
            is_past_end: provenance.is_past_end,
        }
    }

    /// Returns what is lost if this backup replaces the data of the cluster `cluster_id`, which is at `revision`.
    #[must_use]
    pub fn loss(&self, cluster_id: &str, revision: i64, keeps_leases: bool) -> RestoreLoss {
        let is_same_cluster = self.cluster_id.as_deref() == Some(cluster_id);
        let own = if is_same_cluster { self.shared_revision.or(self.revision) } else { None };
        RestoreLoss::new(own, revision, !keeps_leases)
    }

    /// Checks whether `note` only repeats this description.
    #[must_use]
    pub fn is_repeated_by(&self, note: &str) -> bool {
        let origin =
            self.revision.zip(self.timeline.as_ref()).map(|(revision, timeline)| origin_note(revision, timeline));
        origin.into_iter().chain(self.moment_note()).any(|repeated| repeated == note)
    }

    /// Names the data briefly: a moment without its revision, or a snapshot by its name if it is on this server.
    #[must_use]
    pub fn short_name(&self) -> &str {
        if let Some(moment) = &self.moment {
            return self
                .revision
                .and_then(|revision| moment.strip_suffix(&crate::archive::describe::revision_suffix(revision)))
                .unwrap_or(moment);
        }
        self.location.as_ref().filter(|location| !location.starts_with('/')).unwrap_or(&self.name)
    }

    #[must_use]
    pub fn moment_note(&self) -> Option<String> {
        self.moment.as_ref().map(|moment| format!("the source is {moment}"))
    }
}

fn origin_note(revision: i64, timeline: &str) -> String {
    format!("the data is revision {revision} of {timeline}")
}

impl Provenance {
    /// Describes the data at `point`. `is_latest` is true if the operator has asked for the newest snapshot.
    fn of_point(catalog: &Catalog, point: ArchivePoint, is_latest: bool) -> Self {
        let timeline = catalog.describe_timeline(&point.timeline);
        let mut notes = vec![origin_note(point.revision, &timeline)];
        notes.extend(catalog.copy_note(&point));
        notes.extend(catalog.move_note(&point));

        let mut found = Self {
            timeline: Some(timeline),
            cluster: catalog.describe_only_cluster(&point.timeline),
            contested: if is_latest { catalog.rollback_question(&point) } else { None },
            choice_note: catalog.choice_note(&point),
            notes,
            ..Self::default()
        };

        if let Some(history) = catalog.history_with(&point.timeline) {
            let revision = catalog.graph.summary(&history.head).last_revision;
            found.history_end = Some(ArchivePoint { timeline: history.head.clone(), revision });
            found.later = catalog.later_seals(&history, &point);
            if is_latest
                && catalog.graph.shortfall(&catalog.facts, &history, &point) == Some(BackupShortfall::Discarded)
            {
                found.discarded = catalog.shortfall(&history, &point, "the data in the newest snapshot");
                found.notes.extend(found.discarded.as_ref().map(|report| report.message.clone()));
            }
            if is_latest {
                found.notes.extend(catalog.newer_point_note(&history, &point));
                found.uncertain = catalog.doubtful_shortfall(&history);
            }
        }
        Self { shared_revision: catalog.shared_revision(&point), point: Some(point), ..found }
    }

    /// Describes the snapshot that has this manifest, and that the operator has called `named`.
    #[must_use]
    pub fn of_snapshot(catalog: &Catalog, manifest: Option<&Manifest>, named: &str) -> Self {
        let Some(manifest) = manifest else { return Self::default() };
        let Some(timeline) = catalog.timeline_of(&listed_from(manifest)) else { return Self::default() };
        let point = ArchivePoint { timeline, revision: manifest.revision };
        let mut found = Self::of_point(catalog, point, snapshot_select::is_latest(named));

        let mut listed = listed_from(manifest);
        // The search has already warned about a snapshot whose own manifest is flagged.
        if doubt::flag(&catalog.facts.marks, &mut listed) {
            found.notes.extend(listed.manifest.as_ref().and_then(doubt::warning));
        }
        found
    }

    /// Fails if quorate has chosen the data, although an external etcd had lost writes before it.
    pub fn refuse_contested(&self) -> Result<(), AppError> {
        self.contested.clone().map_or(Ok(()), |report| Err(report.into()))
    }

    /// Fails if a time may have selected outdated data.
    pub fn refuse_uncertain(&self) -> Result<(), AppError> {
        self.uncertain.clone().map_or(Ok(()), |report| Err(report.into()))
    }
}

/// Returns the entry that a listing would have for the snapshot with this manifest.
#[must_use]
pub fn listed_from(manifest: &Manifest) -> ListedSnapshot {
    ListedSnapshot {
        name: manifest.name.clone(),
        size: manifest.size,
        created: clock::parse_rfc3339(&manifest.created).map_or(0, clock::unix_seconds),
        status: SnapshotStatus::Unverified,
        manifest: Some(manifest.clone()),
    }
}

/// Returns the manifest of an object, which is flagged if the bucket has a mark that makes the snapshot doubtful.
async fn flagged_manifest(object: &RemoteSnapshot, data: &DataDir) -> Option<Manifest> {
    let mut listed = listed_from(object.manifest()?);
    doubt::flag(&records::try_marks_in_bucket(&S3Store::new(object.bucket().clone(), data)).await, &mut listed);
    listed.manifest
}

impl SnapshotLocator {
    /// Decides which data `named` refers to. It is a path, a URL, the name of a snapshot, or a moment such as `@-15m`.
    /// `flush` is only awaited for a moment, and should make a running server store its pending changes.
    pub async fn resolve(
        &self,
        named: &str,
        flush: impl Future<Output = ArchiveFreshness>,
    ) -> Result<ResolvedBackup, AppError> {
        let shown = escape_control(named.trim());
        let mut log = SearchLog::new(self.notify);
        let mut pinned_time = None;

        let data = if is_moment(named) {
            let moment = crate::archive::local_moment::parse(named)?;
            let freshness = Box::pin(flush).await;
            let mut reader = Box::new(Box::pin(ArchiveReader::open(self)).await?);
            let point = reader.resolve(&moment, &shown, freshness).await?;
            if let ArchivePosition::Time(at_ms) = moment.position
                && Box::pin(reader.exclude_later_users(&point, at_ms)).await?
            {
                pinned_time = Some(Moment { timeline: Some(point.timeline.clone()), ..moment });
            }
            ResolvedData::Moment { reader, point }
        } else {
            let SearchMatch { snapshot: located, mut catalog } = self.search(named, &mut log).await?;
            let manifest = match &located {
                LocatedSnapshot::Local(path) => {
                    let path = path.clone();
                    blocking(move || list::at(&path)?.manifest).await?
                }
                // The flag of an object is not in its manifest, and a catalog has already skipped a doubtful object.
                LocatedSnapshot::Remote(there) if catalog.is_none() => flagged_manifest(there, &self.data).await,
                LocatedSnapshot::Remote(there) => there.manifest().cloned(),
            };
            log.warn(manifest.as_ref().and_then(doubt::warning));

            if let (Some(catalog), Some(listed)) = (&mut catalog, manifest.as_ref().map(listed_from))
                && !catalog.is_chosen_by(named.rsplit('/').next().unwrap_or(named), &listed)
            {
                let is_remote = matches!(located, LocatedSnapshot::Remote(_));
                Box::pin(catalog.refuse_contested_snapshot(&listed, is_remote)).await?;
            }
            ResolvedData::Snapshot { located, manifest: manifest.map(Box::new), catalog }
        };

        let snapshot_dir = self.snapshot_dir().to_path_buf();
        Ok(ResolvedBackup { data, named: shown, pinned_time, snapshot_dir, is_unseen: log.is_unseen, notes: log.notes })
    }
}

impl ResolvedBackup {
    /// Returns the snapshot, or `None` for a moment.
    #[must_use]
    pub fn snapshot(&self) -> Option<&LocatedSnapshot> {
        if let ResolvedData::Snapshot { located, .. } = &self.data { Some(located) } else { None }
    }

    /// Returns the snapshot's manifest, if it has one.
    #[must_use]
    pub fn manifest(&self) -> Option<&Manifest> {
        if let ResolvedData::Snapshot { manifest, .. } = &self.data { manifest.as_deref() } else { None }
    }

    /// Returns the file name of the snapshot, or `@REVISION:TIMELINE`.
    #[must_use]
    pub fn name(&self) -> String {
        match &self.data {
            ResolvedData::Snapshot { located: LocatedSnapshot::Local(path), .. } => {
                path.file_name().unwrap_or_default().to_string_lossy().into_owned()
            }
            ResolvedData::Snapshot { located: LocatedSnapshot::Remote(there), .. } => there.name().to_owned(),
            ResolvedData::Moment { point, .. } => point.to_string(),
        }
    }

    /// Returns a name that refers to this data on this server, whatever is saved later: a path, a URL, or
    /// `@REVISION:TIMELINE`.
    #[must_use]
    pub fn location(&self) -> String {
        match &self.data {
            ResolvedData::Snapshot { located: LocatedSnapshot::Local(path), .. } => path.display().to_string(),
            ResolvedData::Snapshot { located: LocatedSnapshot::Remote(there), .. } => there.url(),
            ResolvedData::Moment { point, .. } => point.to_string(),
        }
    }

    /// Returns a name that refers to this data on this server, whatever is saved later. It is only a path or a URL if
    /// the operator has given one, because a bare name keeps the checks of the signature that a path would skip.
    #[must_use]
    pub fn exact_name(&self) -> String {
        match &self.pinned_time {
            Some(time) => time.to_string(),
            None if self.named.contains('/') => self.location(),
            None => self.name(),
        }
    }

    /// Checks whether the snapshot, or the base of the moment, is encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        match &self.data {
            ResolvedData::Snapshot { .. } => self.name().ends_with(ENCRYPTED_EXTENSION),
            ResolvedData::Moment { reader, point } => {
                choose_base(&reader.catalog.facts.index, point).is_some_and(|base| base.is_encrypted)
            }
        }
    }

    /// Finds out where the data comes from. If the stores cannot be listed, the result is less complete.
    pub async fn provenance(&self, locator: &SnapshotLocator) -> Provenance {
        let (located, manifest) = match &self.data {
            ResolvedData::Moment { reader, point } => {
                let moment = crate::archive::local_moment::parse(&self.named).ok();
                let is_newest =
                    moment.is_some_and(|one| one.position == ArchivePosition::Latest && one.timeline.is_none());
                return Provenance {
                    contested: if is_newest { reader.catalog.rollback_question(point) } else { None },
                    uncertain: reader.uncertainty(point, &self.named).map(|error| ErrorReport::of(&error)),
                    is_past_end: reader.is_past_end,
                    ..Provenance::of_point(&reader.catalog, point.clone(), false)
                };
            }
            ResolvedData::Snapshot { manifest: None, .. } => return Provenance::default(),
            ResolvedData::Snapshot { catalog: Some(catalog), .. } => {
                return Provenance::of_snapshot(catalog, self.manifest(), &self.named);
            }
            ResolvedData::Snapshot { located, manifest, .. } => (located, manifest.as_deref()),
        };

        let listing = async {
            match located {
                LocatedSnapshot::Remote(there) => locator.bucket_catalog(there.bucket().clone()).await,
                LocatedSnapshot::Local(_) if self.is_unseen => locator.local_catalog().await,
                LocatedSnapshot::Local(_) => locator.catalog().await,
            }
        };
        let catalog = match tokio::time::timeout(PROVENANCE_TIMEOUT, Box::pin(listing)).await {
            Ok(Ok(catalog)) => Ok(catalog),
            Ok(Err(_)) | Err(_) => locator.local_catalog().await,
        };
        catalog.map(|catalog| Provenance::of_snapshot(&catalog, manifest, &self.named)).unwrap_or_default()
    }

    /// Makes the data available as a local file, and reports its progress to the job in `options`. `scratch` is only
    /// called for a download or a replay.
    pub async fn fetch(
        self,
        options: &FetchOptions,
        scratch: impl FnOnce(FetchStep) -> Result<ScratchDir, AppError>,
    ) -> Result<FetchedBackup, AppError> {
        let shown = self.location();
        let job = &options.job;

        let (located, manifest) = match self.data {
            ResolvedData::Snapshot { located, manifest, .. } => (located, manifest.map(|manifest| *manifest)),
            ResolvedData::Moment { mut reader, point } => {
                let scratch = scratch(FetchStep::Replay)?;
                let replay = ReplayOptions::new(scratch.path.clone(), options.history, job.clone());
                let replay = ReplayOptions { usage: options.usage, ..replay };
                let progress = &mut |step: FetchStep, done, all| job.report(step.label(), done, all);

                let ReplayedSnapshot { path, open, manifest, summary, notes, .. } = tokio::select! {
                    replayed = reader.replay_in_steps(&point, &self.named, &replay, progress) => replayed?,
                    () = job.cancelled() => return Err(ArchiveError::Cancelled.into()),
                };

                let file = FetchedBackup::unlisted(path, format!("@{}", point.revision), scratch);
                let manifest = Some(manifest);
                let summary = Some(summary);
                let open = Some(Box::new(open));
                return Ok(FetchedBackup { manifest, summary, notes, open, ..file });
            }
        };

        let (source, path, scratch) = match located {
            LocatedSnapshot::Local(path) => (SnapshotSource::file(&path, &self.snapshot_dir), path, None),
            LocatedSnapshot::Remote(object) => {
                let scratch = scratch(FetchStep::Download)?;
                let progress = &mut job.step_reporter(FetchStep::Download.label());
                let path = if options.accepts_unopened {
                    object.fetch_as_stored(&scratch.path, job, progress).await?
                } else {
                    Box::pin(object.fetch(&scratch.path, job, progress)).await?
                };
                (SnapshotSource::Download { path: path.clone(), object }, path, Some(scratch))
            }
        };

        Ok(FetchedBackup { path, manifest, shown, summary: None, notes: Vec::new(), source, scratch, open: None })
    }
}
