//! Turns a name into a local file. Every command and page that reads a backup goes through this module.
//!
//! [`SnapshotLocator::resolve`] decides once which data a name refers to, and downloads nothing.
//! [`ResolvedBackup::fetch`] then provides exactly that data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PendingDir};
use quorate_base::error::{AppError, ErrorCode, ErrorReport};
use quorate_base::job::{JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_config::s3::{S3Target, suspect_file};
use quorate_plan::archive::moment::{ArchivePosition, Moment, is_moment};
use quorate_plan::archive::resolve::{ArchivePoint, choose_base};
use quorate_plan::drill::BackupCopy;
use quorate_plan::snapshot_name::{self, ENCRYPTED_EXTENSION};
use quorate_plan::suspect_folder::SuspectFolder;

use crate::archive::error::ArchiveError;
use crate::archive::reader::{ArchiveFreshness, ArchiveReader};
use crate::archive::restore::{ReplayHistory, ReplayOptions, ReplayedSnapshot};
use crate::catalog::describe::NamedAs;
use crate::catalog::{Catalog, records};
use crate::doubt;
use crate::host_files::sources::{HostFileSources, SourceBucket};
use crate::list;
pub use crate::list::listed_from;
use crate::manifest::{METADATA_DIR, Manifest};
pub use crate::progress::FetchStep;
use crate::provenance::Provenance;
use crate::store::folder::{self, FolderName};
use crate::store::locate::{SearchMatch, SnapshotLocator};
use crate::store::notice::SearchLog;
use crate::store::remote::RemoteSnapshot;
use crate::store::s3::Bucket;
use crate::store::s3::store::S3Store;
use crate::store::select::LocatedSnapshot;
use crate::store::source::SnapshotSource;
use crate::verify::{SnapshotUsage, VerifiedFile};

/// How long the restore of a named file waits for the bucket, which it only needs to describe the file's history.
const PROVENANCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces `PROVENANCE_TIMEOUT` for a file without a manifest, which may not be from these stores at all.
const COPY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a listing may take before the bucket is probed, and how long that probe may take.
const PROBE_DELAY: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

enum ResolvedData {
    Snapshot { located: LocatedSnapshot, manifest: Option<Box<Manifest>>, catalog: Option<Box<Catalog>> },
    Moment { reader: Box<ArchiveReader>, point: ArchivePoint },
}

impl ResolvedData {
    fn bucket(&self) -> Option<&Bucket> {
        match self {
            Self::Snapshot { located: LocatedSnapshot::Remote(there), .. } => Some(there.bucket()),
            Self::Snapshot { .. } => None,
            Self::Moment { reader, .. } => reader.catalog.bucket.as_ref().map(|archive| &archive.0.bucket),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("--s3-as-of only applies to backups in a bucket, but {0} is on this machine")]
struct NotInBucket(String);

quorate_base::error::diagnostic!(NotInBucket => Usage("name a backup in the bucket, or omit --s3-as-of"));

#[derive(Debug, thiserror::Error)]
#[error("{0} may have forged backups, because this cluster was restored from its earlier state")]
struct MayBeForged(String);

quorate_base::error::diagnostic!(MayBeForged => SnapshotAmbiguous(
    "add --s3-as-of with a time before the intrusion. If nobody has tampered with the folder, add --accept-loss instead"
));

/// Returns the folder of `target`, or its parent if that is where the archive keeps its bases.
fn main_folder(target: &S3Target) -> &str {
    target.folder.strip_suffix(crate::archive::store::BASES_DIR).unwrap_or(&target.folder).trim_end_matches('/')
}

/// The data that a name refers to.
pub struct ResolvedBackup {
    data: ResolvedData,
    /// The folder that has the data, if it is read as it was at an earlier time.
    past_view: Option<S3Target>,
    /// The name as the operator has typed it, without `folder`.
    named: String,
    /// The folder with its trailing slash, if the name was that of a whole folder or of a moment in it.
    folder: String,
    /// Set if the newest state in `folder` is not the newest state that its backups prove to have existed.
    shortfall: Option<ErrorReport>,
    /// The time that selects the users and roles, if its revision is not enough.
    pinned_time: Option<Moment>,
    snapshot_dir: PathBuf,
    /// Where the host files that belong to the data are.
    pub host_files: HostFileSources,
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
    pub copy: BackupCopy,
    pub scratch: Option<ScratchDir>,
}

impl FetchedBackup {
    /// Describes a file that is in none of this server's stores.
    #[must_use]
    pub fn unlisted(path: PathBuf, shown: String, scratch: ScratchDir) -> Self {
        let source = SnapshotSource::Unlisted;
        let scratch = Some(scratch);
        let copy = BackupCopy::Local;
        Self { path, manifest: None, shown, summary: None, notes: Vec::new(), open: None, source, copy, scratch }
    }
}

/// Returns the manifest of an object, which is flagged if the bucket has a mark that makes the snapshot doubtful.
async fn flagged_manifest(object: &RemoteSnapshot, data: &DataDir) -> Option<Manifest> {
    let mut listed = listed_from(object.manifest()?);
    doubt::flag(&records::try_marks_in_bucket(&S3Store::new(object.bucket().clone(), data)).await, &mut listed);
    listed.manifest
}

/// Checks whether a folder has failed to resolve because it has no backups at all, not even unusable ones.
#[must_use]
pub fn is_empty_folder(failure: &AppError) -> bool {
    failure.code() == ErrorCode::NoGoodSnapshot && failure.to_report().because.is_empty()
}

impl SnapshotLocator {
    /// Decides which data `named` refers to. It is a path, a URL, the name of a snapshot, a moment such as `@-15m`, a
    /// folder of backups, or a moment in such a folder. `flush` is only awaited for a moment in this server's archive,
    /// and should make a running server store its pending changes.
    pub async fn resolve(
        &self,
        named: &str,
        flush: impl Future<Output = ArchiveFreshness>,
    ) -> Result<ResolvedBackup, AppError> {
        let mut resolved = self.resolve_anywhere(named, flush).await?;

        let mut log = SearchLog::new(self.notify);
        log.warn(resolved.manifest().and_then(doubt::warning));
        log.warn(resolved.shortfall.as_ref().map(|shortfall| shortfall.message.clone()));
        resolved.notes.append(&mut log.notes);
        Ok(resolved)
    }

    /// Like [`Self::resolve`], for a restore or an export. The hazards are only in the provenance, and are not logged.
    pub async fn resolve_with_provenance(
        &self,
        named: &str,
        flush: impl Future<Output = ArchiveFreshness>,
    ) -> Result<(ResolvedBackup, Provenance), AppError> {
        let resolved = self.resolve_anywhere(named, flush).await?;
        let mut provenance = Box::pin(resolved.provenance(self)).await;

        let standing = &mut provenance.standing;
        standing.doubt = standing.doubt.take().or_else(|| resolved.manifest().and_then(doubt::warning));
        if let Some(beside) = Box::pin(resolved.provenance_beside_file(self)).await {
            if standing.newer.is_none() {
                standing.newer = beside.standing.newer;
                standing.newer_command = beside.standing.newer_command;
            }
            standing.discarded = standing.discarded.take().or(beside.standing.discarded);
            standing.doubt = standing.doubt.take().or(beside.standing.doubt);

            let lists = provenance.newest_members.take().into_iter().chain(beside.newest_members);
            provenance.newest_members = lists.max_by_key(|list| list.time);
        }
        provenance.manifest = resolved.manifest().cloned().map(Box::new);
        Ok((resolved, provenance))
    }

    /// Completes if the bucket does not respond to a single request, and never otherwise. That tells an unreachable
    /// bucket from a long listing.
    async fn bucket_is_silent(&self) {
        tokio::time::sleep(PROBE_DELAY).await;

        let probe = async { crate::store::s3::head(&self.connect(None).await.ok()?, METADATA_DIR).await.ok() };
        if !self.s3.is_on || tokio::time::timeout(PROBE_TIMEOUT, probe).await.is_ok() {
            std::future::pending::<()>().await;
        }
    }

    async fn resolve_anywhere(
        &self,
        named: &str,
        flush: impl Future<Output = ArchiveFreshness>,
    ) -> Result<ResolvedBackup, AppError> {
        if let Some(name) = FolderName::parse(named) {
            return Box::pin(self.resolve_in_folder(&name)).await;
        }

        // A URL that names no snapshot may be a folder without its trailing slash.
        match Box::pin(self.resolve_in_stores(named, flush)).await {
            Err(missing) if missing.code() == ErrorCode::SnapshotNotFound && named.starts_with("s3://") => {
                match Box::pin(self.resolve_in_folder(&FolderName::whole(named))).await {
                    Err(failure) if is_empty_folder(&failure) => Err(missing),
                    of_folder => of_folder,
                }
            }
            resolved => resolved,
        }
    }

    async fn resolve_in_folder(&self, name: &FolderName) -> Result<ResolvedBackup, AppError> {
        let locator = self.within(name)?;
        let folder = name.folder.clone();

        // No running server writes to the folder on request.
        let unflushed = std::future::ready(ArchiveFreshness::Unknown);
        if let Some(moment) = name.moment.as_ref().filter(|_| !name.is_newest_state()) {
            return Ok(ResolvedBackup { folder, ..locator.resolve_in_stores(moment, unflushed).await? });
        }

        let newest = locator.newest_state(&folder).await?;
        let mut resolved = locator.resolve_in_stores(&newest.name, unflushed).await?;

        let mut log = SearchLog::new(self.notify);
        for note in newest.notes {
            log.warn(Some(note));
        }
        resolved.notes.append(&mut log.notes);

        if let ResolvedData::Snapshot { catalog, .. } = &mut resolved.data {
            *catalog = Some(Box::new(newest.catalog));
        }
        Ok(ResolvedBackup { folder, shortfall: newest.shortfall, ..resolved })
    }

    async fn resolve_in_stores(
        &self,
        named: &str,
        flush: impl Future<Output = ArchiveFreshness>,
    ) -> Result<ResolvedBackup, AppError> {
        let shown = escape_control(named.trim());
        let mut log = SearchLog::new(self.notify);
        let mut pinned_time = None;
        let mut named_ms = None;

        let data = if is_moment(named) {
            let moment = crate::archive::local_moment::parse(named)?;
            let freshness = Box::pin(flush).await;
            let mut reader = Box::new(Box::pin(ArchiveReader::open(self)).await?);
            let point = reader.resolve(&moment, &shown, freshness).await?;
            if let ArchivePosition::Time(at_ms) = moment.position {
                named_ms = Some(at_ms);
                if Box::pin(reader.exclude_later_users(&point, at_ms)).await? {
                    pinned_time = Some(Moment { timeline: Some(point.timeline.clone()), ..moment });
                }
            }
            reader.account_for_damage();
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

            if let (Some(catalog), Some(listed)) = (&mut catalog, manifest.as_ref().map(listed_from))
                && !catalog.is_chosen_by(named.rsplit('/').next().unwrap_or(named), &listed)
            {
                let is_remote = matches!(located, LocatedSnapshot::Remote(_));
                Box::pin(catalog.refuse_contested_snapshot(&listed, is_remote)).await?;
            }
            ResolvedData::Snapshot { located, manifest: manifest.map(Box::new), catalog }
        };

        let past_view = data.bucket().map(Bucket::target).filter(|target| target.as_of_ms.is_some()).cloned();
        if self.s3.is_past_view() && past_view.is_none() {
            return Err(NotInBucket(shown).into());
        }

        let snapshot_dir = self.snapshot_dir().to_path_buf();
        Ok(ResolvedBackup {
            host_files: HostFileSources { time_ms: named_ms, ..self.host_file_sources(&data) },
            data,
            past_view,
            named: shown,
            folder: String::new(),
            shortfall: None,
            pinned_time,
            snapshot_dir,
            is_unseen: log.is_unseen,
            notes: log.notes,
        })
    }

    /// Selects the stores that `data` is from. A backup from elsewhere never gets this server's host files.
    fn host_file_sources(&self, data: &ResolvedData) -> HostFileSources {
        let own_dir = self.snapshot_dir().to_path_buf();
        if let Some(bucket) = data.bucket() {
            let is_local_too = matches!(data, ResolvedData::Moment { .. }) && !self.s3.is_asked;
            let folder = bucket.with_folder(main_folder(bucket.target()));
            return HostFileSources {
                dir: is_local_too.then_some(own_dir),
                bucket: Some(SourceBucket::Responding(Box::new(folder))),
                time_ms: None,
            };
        }

        match data {
            ResolvedData::Snapshot { located: LocatedSnapshot::Local(path), .. } if !path.starts_with(&own_dir) => {
                HostFileSources { dir: path.parent().map(Path::to_path_buf), ..HostFileSources::default() }
            }
            _ => HostFileSources::of_server(own_dir, &self.s3, self.provider.clone()),
        }
    }
}

impl ResolvedBackup {
    /// Returns the record that keeps a cluster away from the folder, if this backup is from an earlier state of it.
    fn suspect_folder(&self, data: &DataDir) -> Option<SuspectFolder> {
        let target = self.past_view.as_ref()?;
        Some(suspect_file::new_record(data, &target.bucket, main_folder(target), target.as_of_ms?))
    }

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

    /// Returns which copy of a snapshot this is. For a moment, that is only known once it has been replayed.
    #[must_use]
    pub fn copy(&self) -> Option<BackupCopy> {
        self.snapshot().map(|located| match located {
            LocatedSnapshot::Local(_) => BackupCopy::Local,
            LocatedSnapshot::Remote(_) => BackupCopy::Bucket,
        })
    }

    /// Fails if the name was that of a folder, and its backups prove that there was a newer state than they can
    /// restore.
    pub fn require_newest(&self) -> Result<(), AppError> {
        self.shortfall.clone().map_or(Ok(()), |shortfall| Err(shortfall.into()))
    }

    /// Returns the folder with its trailing slash, if the name was that of a whole folder or of a moment in it.
    #[must_use]
    pub fn folder(&self) -> Option<&str> {
        Some(self.folder.as_str()).filter(|folder| !folder.is_empty())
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
            ResolvedData::Moment { point, .. } => format!("{}{point}", self.folder),
        }
    }

    /// Returns a name that refers to this data on this server, whatever is saved later. It is only a path or a URL if
    /// the operator has given one, because a bare name keeps the checks of the signature that a path would skip.
    #[must_use]
    pub fn exact_name(&self) -> String {
        match &self.pinned_time {
            Some(time) => format!("{}{time}", self.folder),
            None if self.named.contains('/') || !self.folder.is_empty() => self.location(),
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
        let mut found = Box::pin(self.provenance_in_stores(locator)).await;

        found.host_files = self.host_files.clone();
        found.suspect_folder = self.suspect_folder(&locator.data);
        if let Some(folder) = &found.suspect_folder {
            let (url, time) = (folder.url(), crate::archive::describe::zoned_second(folder.as_of_ms));
            let note = format!(
                "this reads {url} as it was at {time}. Forged backups have valid signatures, so choose a time before the \
                 intrusion, and not just before the deletion"
            );
            found.notes.insert(0, note);

            let exact = quorate_plan::archive::moment::to_utc(folder.as_of_ms)
                .to_rfc3339_opts(chrono::SecondsFormat::Millis, true);
            found.standing.newer_command =
                found.standing.newer_command.map(|command| format!("{command} --s3-as-of={exact}"));
        }

        found.notes.extend(self.intrusion_note(&locator.data));

        let forged = self.present_suspect_folder().map(|folder| ErrorReport::of(&folder));
        Provenance { uncertain: forged.or(found.uncertain.clone()).or(self.shortfall.clone()), ..found }
    }

    /// Returns a warning if the data is disputed, or is a copy of a doubtful snapshot. Unlike [`Self::provenance`], it
    /// never waits for the bucket for a local file.
    pub async fn dispute_warning(&self, locator: &SnapshotLocator) -> Option<String> {
        let dispute = match &self.data {
            ResolvedData::Snapshot { located: LocatedSnapshot::Local(_), manifest, catalog: None } => {
                let catalog = locator.local_catalog().await.ok()?;
                let Some(manifest) = manifest else { return catalog.warning_for_copy(&self.name()) };
                catalog.dispute_of_snapshot(&listed_from(manifest))
            }
            _ => Box::pin(self.provenance_in_stores(locator)).await.disputed,
        };
        dispute.map(|dispute| dispute.to_string())
    }

    /// Returns a warning if a moment may have other writes than a reset has kept. The notes of a fetch include it.
    #[must_use]
    pub fn contested_warning(&self) -> Option<String> {
        let ResolvedData::Moment { reader, point } = &self.data else { return None };
        reader.contested_note(point)
    }

    /// Returns a warning if the data is from the period that a restore with `--s3-as-of` has left out.
    fn intrusion_note(&self, data: &DataDir) -> Option<String> {
        if self.past_view.is_some() {
            return None;
        }

        let record = suspect_file::load(data).filter(|record| !record.is_confirmed)?;
        let time_ms = match &self.data {
            ResolvedData::Moment { reader, point } => reader.catalog.written_ms(point),
            ResolvedData::Snapshot { .. } => listed_from(self.manifest()?).created.saturating_mul(1000),
        };

        (record.as_of_ms < time_ms && time_ms < record.restored_ms - record.restored_ms % 1000).then(|| {
            let as_of = crate::archive::describe::zoned_second(record.as_of_ms);
            format!("this data may have an attacker's writes, because an earlier restore went back to {as_of}")
        })
    }

    /// Returns the error for a backup from the present state of a folder that may have forged backups.
    fn present_suspect_folder(&self) -> Option<MayBeForged> {
        let mut target = self.data.bucket()?.target().clone();
        target.folder = main_folder(&target).to_owned();
        (target.as_of_ms.is_none() && target.is_suspect()).then(|| MayBeForged(target.to_string()))
    }

    /// Compares a named file with the other backups in its directory, if that is a copy of a folder of backups.
    async fn provenance_beside_file(&self, locator: &SnapshotLocator) -> Option<Provenance> {
        let Some(LocatedSnapshot::Local(path)) = self.snapshot() else { return None };
        let dir = path.parent().filter(|dir| !locator.dirs.iter().any(|own| own == dir))?;
        if !self.folder.is_empty() || self.manifest().is_none() || !folder::has_backups(dir) {
            return None;
        }

        let name = FolderName::whole(dir.to_str()?);
        let catalog = locator.within(&name).ok()?.catalog().await.ok()?;
        Some(Provenance::of_snapshot_in(&catalog, self.manifest(), false, &name.folder))
    }

    async fn provenance_in_stores(&self, locator: &SnapshotLocator) -> Provenance {
        let (located, manifest) = match &self.data {
            ResolvedData::Moment { reader, point } => {
                let moment = crate::archive::local_moment::parse(&self.named).ok();
                let is_newest =
                    moment.is_some_and(|one| one.position == ArchivePosition::Latest && one.timeline.is_none());
                let named = NamedAs { folder: &self.folder, is_moment: true, ..NamedAs::default() };
                return Provenance {
                    contested: if is_newest { reader.catalog.rollback_question(point) } else { None },
                    uncertain: reader.uncertainty(point, &self.named).map(|error| ErrorReport::of(&error)),
                    disputed: reader.catalog.dispute_of_point(point),
                    is_past_end: reader.is_past_end,
                    ..Provenance::of_point(&reader.catalog, point.clone(), named)
                };
            }
            ResolvedData::Snapshot { manifest: None, located, .. } => {
                if matches!(located, LocatedSnapshot::Remote(_)) || snapshot_name::taken_at(&self.name()).is_none() {
                    return Provenance::default();
                }
                (located, None)
            }
            ResolvedData::Snapshot { catalog: Some(catalog), .. } if !self.folder.is_empty() => {
                return Provenance::of_snapshot_in(catalog, self.manifest(), false, &self.folder);
            }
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

        // A bucket that has the snapshot responds, so its listing is worth waiting for, however slow it is.
        let limit = match (located, manifest) {
            (LocatedSnapshot::Remote(_), _) => Duration::MAX,
            (LocatedSnapshot::Local(_), Some(_)) => PROVENANCE_TIMEOUT,
            (LocatedSnapshot::Local(_), None) => COPY_LOOKUP_TIMEOUT,
        };
        let listed = tokio::select! {
            listed = tokio::time::timeout(limit, Box::pin(listing)) => listed.ok().and_then(Result::ok),
            () = Box::pin(locator.bucket_is_silent()), if matches!(located, LocatedSnapshot::Local(_)) => None,
        };
        let catalog = match listed {
            Some(catalog) => Ok(catalog),
            None => locator.local_catalog().await,
        };
        let Ok(catalog) = catalog else { return Provenance::default() };

        let mut found = Provenance::of_snapshot(&catalog, manifest, &self.named);
        if manifest.is_none() {
            found.standing.doubt = catalog.warning_for_copy(&self.name());
        }
        found
    }

    /// Makes the data available as a local file, and reports its progress to the job in `options`. `scratch` is only
    /// called for a download or a replay.
    pub async fn fetch(
        self,
        options: &FetchOptions,
        scratch: impl FnOnce(FetchStep) -> Result<ScratchDir, AppError>,
    ) -> Result<FetchedBackup, AppError> {
        let shown = self.location();
        let copy = self.copy().unwrap_or(BackupCopy::Local);
        let job = &options.job;

        let (located, manifest) = match self.data {
            ResolvedData::Snapshot { located, manifest, .. } => (located, manifest.map(|manifest| *manifest)),
            ResolvedData::Moment { mut reader, point } => {
                let scratch = scratch(FetchStep::Replay)?;
                let replay = ReplayOptions::new(scratch.path.clone(), options.history, job.clone());
                let replay = ReplayOptions { usage: options.usage, ..replay };
                let progress = &mut |step: FetchStep, done, all| job.report(step.label(), done, all);

                let ReplayedSnapshot { path, open, manifest, copy, summary, notes, .. } = tokio::select! {
                    replayed = reader.replay_in_steps(&point, &self.named, &replay, progress) => replayed?,
                    () = job.cancelled() => return Err(ArchiveError::Cancelled.into()),
                };

                let file = FetchedBackup::unlisted(path, format!("@{}", point.revision), scratch);
                let manifest = Some(manifest);
                let summary = Some(summary);
                let open = Some(Box::new(open));
                return Ok(FetchedBackup { manifest, summary, notes, open, copy, ..file });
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

        Ok(FetchedBackup { path, manifest, shown, summary: None, notes: Vec::new(), source, copy, scratch, open: None })
    }
}
