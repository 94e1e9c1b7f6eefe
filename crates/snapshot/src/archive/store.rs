//! The places where the archive is kept: the hidden directory `.changes` in the snapshot directory, and the folder of
//! the same name in the bucket.
//!
//! Each timeline has a subdirectory with its segments. The snapshots that are taken only for the archive are in
//! `.changes/bases`, so they are never listed, chosen as `latest` or counted by the retention of other snapshots.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate_base::durable::{PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PathContext as _, WriteError};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::{durable, faults, host};
use quorate_plan::archive::index::{ArchiveIndex, BaseSnapshot, StoredSegment};
use quorate_plan::archive::name::{SegmentName, Timeline};
use quorate_plan::doubt::DoubtMark;

use crate::archive::error::ArchiveError;
use crate::archive::listing::{ArchiveListing, KnownFiles, UncheckedListing};
use crate::archive::protect::{ProtectedSegment, check_hash};
use crate::archive::segment::{MAX_SEGMENT_BYTES, SegmentFault};
use crate::manifest::ManifestState;
use crate::protection::key_files;
use crate::store::SnapshotStore as _;
use crate::store::local::LocalStore;
use crate::store::s3::error::{S3Error, S3ErrorKind};
use crate::store::s3::index::{self, SegmentFinding};
use crate::store::s3::pagination::ObjectPages;
use crate::store::s3::send::send_snapshot;
use crate::store::s3::store::S3Store;
use crate::store::s3::upload::MultipartState;
use crate::store::s3::verify;
use crate::store::s3::{download, listing};
use crate::{doubt, list, manifest};

/// The name of the archive's directory, and of its folder in the bucket.
pub const ARCHIVE_DIR: &str = ".changes";
pub(crate) const BASES_DIR: &str = ".changes/bases";
/// Larger segments are downloaded as a stream instead of in a single request.
const MAX_SINGLE_READ_BYTES: u64 = 24 << 20;
/// The number of segments that one lookup may hold in memory. That is eight months at the default interval.
const MAX_LISTED_SEGMENTS: usize = 2_000_000;
/// A catalog begins with at least this many of the newest local segments of each timeline.
const MIN_RECENT_SEGMENTS: usize = 1000;

/// The file names of the local segments that a listing has left out. They are kept, because reading a directory with a
/// week of segments takes longer than the rest of a lookup.
#[derive(Clone, Debug)]
pub(crate) struct OlderSegments {
    timeline: Timeline,
    /// The segments end before this revision.
    pub until: i64,
    /// The last revision and the name of each file.
    files: Arc<[(i64, String)]>,
}

impl OlderSegments {
    /// Returns the names of the segments that end at or after `revision`, in any order.
    pub(crate) fn names_from(&self, revision: i64) -> impl Iterator<Item = SegmentName> {
        let files = self.files.iter().filter(move |(last, _)| *last >= revision);
        files.filter_map(|(_, file)| SegmentName::parse_file(&self.timeline, file))
    }
}
/// Encryption adds 16 bytes to every 64 KiB, and a header.
const MAX_FILE_BYTES: u64 = MAX_SEGMENT_BYTES as u64 + (1 << 20);

/// The archive in the snapshot directory at this path. Its methods block, unless they are asynchronous.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalArchive(pub PathBuf);

pub(crate) fn entries(dir: &Path) -> Result<Vec<std::fs::DirEntry>, WriteError> {
    crate::share::check(dir)?;
    match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.and_then(Iterator::collect).on("read", dir),
    }
}

/// Reads a segment's file, up to the maximum size of a segment.
pub(super) fn read_segment_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    host::open_file(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl LocalArchive {
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.0.join(ARCHIVE_DIR)
    }

    /// Returns the directory for the snapshots that are taken only for the archive.
    #[must_use]
    pub fn bases_dir(&self) -> PathBuf {
        self.0.join(BASES_DIR)
    }

    #[must_use]
    pub fn base_path(&self, base: &BaseSnapshot) -> PathBuf {
        if base.is_archive_base { self.bases_dir() } else { self.0.clone() }.join(&base.name)
    }

    #[must_use]
    pub fn segment_path(&self, name: &SegmentName) -> PathBuf {
        self.root().join(name.path())
    }

    fn timeline_dirs(&self) -> Result<Vec<(Timeline, PathBuf)>, WriteError> {
        let parse = |entry: std::fs::DirEntry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()));
        Ok(entries(&self.root())?.into_iter().filter_map(parse).collect())
    }

    /// Lists the segments and the snapshots. It is empty if the directory does not exist.
    pub fn list(&self) -> Result<ArchiveListing, WriteError> {
        self.list_without(Vec::new())
    }

    /// Like [`Self::list`], but sets aside the files that `marks` make doubtful.
    pub fn list_without(&self, marks: Vec<DoubtMark>) -> Result<ArchiveListing, WriteError> {
        Ok(self.list_unchecked()?.check(&KnownFiles { marks, ..KnownFiles::default() }))
    }

    fn list_unchecked(&self) -> Result<UncheckedListing, WriteError> {
        let mut listing = self.find_snapshots()?;
        for (timeline, _) in self.timeline_dirs()? {
            listing.segments.extend(self.segments(&timeline)?);
        }
        self.learn_keys(&listing);
        Ok(listing)
    }

    /// Lists the snapshots, and of a long timeline only the segments that end at or after its newest base. Also returns
    /// the names of the other segments of each such timeline.
    pub(crate) fn list_recent(&self) -> Result<(UncheckedListing, BTreeMap<Timeline, OlderSegments>), WriteError> {
        let mut listing = self.find_snapshots()?;
        let mut older = BTreeMap::new();
        for (timeline, _) in self.timeline_dirs()? {
            let mut files = self.segment_files(&timeline)?;

            let bases = listing.snapshots.iter().filter_map(|found| found.base.as_ref());
            let newest_base = bases.filter(|base| base.timeline == timeline).map(|base| base.revision).max();
            if let Some(base) = newest_base
                && let Some(at) = files.len().checked_sub(MIN_RECENT_SEGMENTS)
            {
                let start = base.min(files.select_nth_unstable_by_key(at, |(last, _)| *last).1.0);
                let files = files.extract_if(.., |(last, _)| *last < start).collect();
                older.insert(timeline.clone(), OlderSegments { timeline: timeline.clone(), until: start, files });
            }

            listing.segments.extend(
                files.iter().filter_map(|(_, file)| self.stat_segment(SegmentName::parse_file(&timeline, file)?)),
            );
        }
        self.learn_keys(&listing);
        Ok((listing, older))
    }

    /// Returns the files of `timeline` that may be segments, each with its last revision.
    fn segment_files(&self, timeline: &Timeline) -> Result<Vec<(i64, String)>, WriteError> {
        let dir = self.root().join(timeline.to_string());
        crate::share::check(&dir)?;
        let entries = match std::fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.on("read", &dir)?,
        };

        let mut files = Vec::new();
        for entry in entries {
            let Ok(file) = entry.on("read", &dir)?.file_name().into_string() else { continue };
            files.extend(SegmentName::last_revision_in(&file).map(|last| (last, file)));
        }
        Ok(files)
    }

    /// Adds the size to the name of a segment. Returns `None` if the segment has been deleted.
    pub(crate) fn stat_segment(&self, name: SegmentName) -> Option<StoredSegment> {
        let size = self.segment_path(&name).symlink_metadata().ok()?.len();
        Some(StoredSegment { name, size, is_local: true })
    }

    /// Returns the segments of `timeline`, in any order.
    fn segments(&self, timeline: &Timeline) -> Result<Vec<StoredSegment>, WriteError> {
        let files = self.segment_files(timeline)?;
        let names = files.into_iter().filter_map(|(_, file)| SegmentName::parse_file(timeline, &file));
        Ok(names.filter_map(|name| self.stat_segment(name)).collect())
    }

    /// Lists only the snapshots, which is much faster than listing the segments as well.
    pub fn list_bases(&self, known: &KnownFiles) -> Result<ArchiveListing, WriteError> {
        let listing = self.find_snapshots()?;
        self.learn_keys(&listing);
        Ok(listing.check(known))
    }

    /// Reads the keys of former tokens, if a file in `listing` may need them.
    fn learn_keys(&self, listing: &UncheckedListing) {
        if self.0.join(key_files::KEYS_DIR).exists() && listing.has_unknown_signer() {
            key_files::learn_from_dir(&self.0);
        }
    }

    fn find_snapshots(&self) -> Result<UncheckedListing, WriteError> {
        let mut listing = UncheckedListing::default();
        listing.add_snapshots(list::list(&self.0)?, true, false);
        listing.add_snapshots(list::list(&self.bases_dir())?, true, true);
        Ok(listing)
    }

    pub fn read(&self, name: &SegmentName) -> Result<Vec<u8>, WriteError> {
        let path = self.segment_path(name);
        read_segment_file(&path).on("read", &path)
    }

    /// Reads a segment that a running server may have pruned since it was listed.
    pub(super) fn read_listed(&self, name: &SegmentName) -> Result<Vec<u8>, SegmentFault> {
        let read = faults::point("archive::read").and_then(|()| read_segment_file(&self.segment_path(name)));

        // Pruning neither leaves a broken link nor removes the whole archive, as an unmounted share does.
        let is_absent =
            || self.segment_path(name).symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        read.map_err(|error| {
            if is_absent() && self.root().is_dir() { SegmentFault::Pruned } else { SegmentFault::of_read(&error) }
        })
    }

    /// Reads a segment's file, and checks that it is intact. This needs no key.
    pub fn read_intact(&self, name: &SegmentName) -> Result<ProtectedSegment, SegmentFault> {
        let bytes = self.read(name).map_err(|error| SegmentFault::of_read(&error.source))?;
        check_hash(name, &bytes).map(|()| ProtectedSegment { name: name.clone(), bytes })
    }

    /// Writes a segment durably. The snapshot directory must exist.
    pub fn write(&self, ProtectedSegment { name, bytes }: &ProtectedSegment) -> Result<StoredSegment, WriteError> {
        let dir = self.root().join(name.timeline.to_string());
        crate::share::check(&dir)?;
        if !dir.is_dir() {
            durable::create_dir(&self.root(), PRIVATE_DIR_MODE)?;
            durable::create_dir(&dir, PRIVATE_DIR_MODE)?;
        }
        durable::write_file(&self.segment_path(name), bytes, PRIVATE_FILE_MODE)?;
        Ok(StoredSegment { name: name.clone(), size: bytes.len() as u64, is_local: true })
    }

    /// Removes what interrupted writes have left behind, and any of the archive's own bases that is unusable.
    pub fn sweep(&self) -> Result<(), WriteError> {
        for (_, dir) in self.timeline_dirs()? {
            let _ = durable::sweep(&dir);
        }
        let dir = self.bases_dir();
        for listed in list::list(&dir)? {
            // Another server that shares the directory may be about to write the manifest.
            let age = quorate_base::clock::unix_seconds(quorate_base::clock::now()).saturating_sub(listed.created);
            let is_abandoned = age > 3600 && manifest::Manifest::find(&dir, &listed.name) == ManifestState::Absent;
            if is_abandoned || (listed.condition().is_unusable() && !listed.is_doubtful()) {
                durable::remove_file(&dir.join(&listed.name))?;
                manifest::remove(&dir, &listed.name)?;
            }
        }
        Ok(())
    }

    /// Deletes the provisional segments of the cluster `cluster_id`. Call this before adding to that cluster's archive,
    /// because the cluster may have other writes at their revisions.
    pub fn remove_provisional(&self, cluster_id: &str) -> Result<(), WriteError> {
        let mut paths = Vec::new();
        for (timeline, _) in self.timeline_dirs()? {
            if timeline.cluster_id != cluster_id {
                continue;
            }
            let files = self.segment_files(&timeline)?;
            let names = files.iter().filter_map(|(_, file)| SegmentName::parse_file(&timeline, file));
            paths.extend(names.filter(SegmentName::is_provisional).map(|name| self.segment_path(&name)));
        }
        durable::remove_files(&paths)
    }

    /// Deletes segments and the archive's own bases.
    pub async fn remove(&self, pruned: ArchiveIndex) -> Result<(), AppError> {
        let names: Vec<String> = pruned.bases.into_iter().map(|base| base.name).collect();
        if !names.is_empty() {
            LocalStore(self.bases_dir()).remove(&names).await?.failed.map_or(Ok(()), Err)?;
        }
        let paths: Vec<PathBuf> = pruned.segments.iter().map(|segment| self.segment_path(&segment.name)).collect();
        Ok(blocking(move || durable::remove_files(&paths)).await??)
    }
}

async fn check(listing: UncheckedListing, known: KnownFiles) -> Result<ArchiveListing, AppError> {
    Ok(blocking(move || listing.check(&known)).await?)
}

/// Fails if a lookup has listed more segments than may be held in memory.
pub(crate) fn check_segment_count(count: usize) -> Result<(), ArchiveError> {
    if count > MAX_LISTED_SEGMENTS { Err(ArchiveError::TooManySegments(MAX_LISTED_SEGMENTS)) } else { Ok(()) }
}

/// The segments of one timeline in a bucket, in the order of their last revisions.
pub(crate) struct SegmentPages {
    objects: ObjectPages,
    /// The key of the archive's folder.
    root: String,
    /// The keys of the segments so far that have to be retrieved before they can be read.
    pub(crate) cold: Vec<String>,
}

impl SegmentPages {
    /// Shortens the next page, for a caller that may only need its first segment.
    pub(crate) const fn shorten_next_page(&mut self) {
        self.objects.next_page_size = Some(10);
    }

    /// Returns the next page, which may be empty, or `None` after the last page.
    pub(crate) fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<StoredSegment>>, S3Error>> {
        Box::pin(async move {
            let Some(page) = self.objects.next().await? else { return Ok(None) };
            self.cold.extend(page.objects.iter().filter(|object| object.is_cold).map(|object| object.key.clone()));
            let segments = page.objects.into_iter().filter_map(|object| {
                let name = SegmentName::parse(object.key.strip_prefix(&self.root)?)?;
                Some(StoredSegment { name, size: object.size, is_local: false })
            });
            Ok(Some(segments.collect()))
        })
    }
}

/// The archive in the bucket of this snapshot store.
#[derive(Clone, Debug)]
pub struct BucketArchive(pub S3Store);

impl BucketArchive {
    pub(crate) fn key(&self, path: &str) -> String {
        self.0.bucket.key(&format!("{ARCHIVE_DIR}/{path}"))
    }

    #[must_use]
    pub fn url(&self, name: &SegmentName) -> String {
        self.0.bucket.url(&self.key(&name.path()))
    }

    pub(crate) fn bases(&self) -> S3Store {
        self.0.subfolder(BASES_DIR, "bases")
    }

    /// Returns the store that has `base`.
    #[must_use]
    pub fn store_of(&self, base: &BaseSnapshot) -> S3Store {
        if base.is_archive_base { self.bases() } else { self.0.clone() }
    }

    /// Flags the snapshots and bases that `marks` make doubtful.
    pub async fn flag_doubtful(&self, marks: &[DoubtMark]) -> Result<(), AppError> {
        doubt::flag_in_folder(&self.0, marks).await?;
        doubt::flag_in_folder(&self.bases(), marks).await
    }

    /// Returns the timelines that have segments.
    pub(crate) async fn timelines(&self) -> Result<Vec<Timeline>, S3Error> {
        let root = self.key("");
        let parse = |folder: &String| folder.strip_prefix(&root)?.strip_suffix('/')?.parse().ok();
        Ok(self.0.bucket.list_folders(&root).await?.iter().filter_map(parse).collect())
    }

    /// Lists the segments of `timeline` that end at the revision `from` or later, without checking their signatures.
    pub(crate) fn pages(&self, timeline: &Timeline, from: i64) -> SegmentPages {
        let folder = self.key(&format!("{timeline}/"));
        let after = self.key(&format!("{timeline}/{from:019}"));
        SegmentPages { objects: self.0.bucket.stream_after(&folder, after), root: self.key(""), cold: Vec::new() }
    }

    /// Returns the names on the last page of the segments of `timeline` that end at the revision `from` or later,
    /// without checking their signatures. `on_page` is called whenever the bucket has responded.
    pub async fn last_segment_names(
        &self,
        timeline: &Timeline,
        from: i64,
        mut on_page: impl FnMut() + Send,
    ) -> Result<Vec<SegmentName>, S3Error> {
        let mut last = Vec::new();
        let mut pages = self.pages(timeline, from);
        while let Some(page) = pages.next().await? {
            on_page();
            if !page.is_empty() {
                last = page;
            }
        }
        Ok(last.into_iter().map(|segment| segment.name).collect())
    }

    /// Lists only the snapshots.
    pub async fn list_bases(&self, known: KnownFiles) -> Result<ArchiveListing, AppError> {
        check(self.learn_keys(self.find_snapshots().await?).await?, known).await
    }

    /// Lists only the segments of `timeline` that end at the revision `from` or later.
    pub async fn list_from(
        &self,
        timeline: &Timeline,
        from: i64,
        known: KnownFiles,
    ) -> Result<ArchiveListing, AppError> {
        let mut listing = UncheckedListing::default();
        let mut pages = self.pages(timeline, from);
        while let Some(page) = pages.next().await? {
            listing.segments.extend(page);
            check_segment_count(listing.segments.len())?;
        }
        check(self.learn_keys(listing).await?, known).await
    }

    /// Reads the keys of former tokens, if a file in `listing` may need them.
    pub(crate) async fn learn_keys(&self, listing: UncheckedListing) -> Result<UncheckedListing, AppError> {
        let (is_needed, listing) = blocking(move || (listing.has_unknown_signer(), listing)).await?;
        if is_needed
            && let Err(error) = Box::pin(key_files::learn_from_bucket(&self.0.bucket)).await
            && !error.is_of_one_object()
        {
            return Err(error.into());
        }
        Ok(listing)
    }

    async fn find_snapshots(&self) -> Result<UncheckedListing, AppError> {
        let mut listing = UncheckedListing::default();
        listing.add_snapshots(self.0.list().await?, false, false);
        listing.add_snapshots(self.bases().list().await?, false, true);
        Ok(listing)
    }

    /// Downloads a segment. Returns `None` if it no longer exists, or is larger than any segment.
    pub fn read<'a>(&'a self, segment: &'a StoredSegment) -> BoxFuture<'a, Result<Option<Vec<u8>>, S3Error>> {
        Box::pin(async move {
            let bucket = &self.0.bucket;
            let key = self.key(&segment.name.path());
            if segment.size <= MAX_SINGLE_READ_BYTES {
                return bucket.read(&key).await;
            }
            let object = match download::head(bucket, &key).await {
                Ok(object) if object.size <= MAX_FILE_BYTES => object,
                Err(error) if error.kind != S3ErrorKind::NoObject => return Err(error),
                _ => return Ok(None),
            };
            let mut stream = download::stream(bucket, &object).await?;
            let mut bytes = Vec::new();
            while let Some(chunk) = stream.next().await? {
                bytes.extend_from_slice(&chunk);
            }
            Ok(Some(bytes))
        })
    }

    /// Uploads a segment. The store checks it against its MD5.
    pub async fn write(&self, ProtectedSegment { name, bytes }: ProtectedSegment) -> Result<StoredSegment, S3Error> {
        let size = bytes.len() as u64;
        let content_type = if name.is_encrypted { "application/octet-stream" } else { "application/zstd" };
        self.0.bucket.write(&self.key(&name.path()), bytes, content_type).await?;
        Ok(StoredSegment { name, size, is_local: false })
    }

    /// Records that the damaged segment `name` has been uploaded again.
    pub async fn record_replaced(&self, name: &SegmentName) -> Result<(), S3Error> {
        let bases = self.bases();
        let finding = SegmentFinding { name: name.clone(), is_damaged: false };
        index::record_segments(&bases.bucket, bases.cache.as_deref(), &[finding]).await
    }

    /// Returns the key that `base` has as one of the archive's own bases.
    #[must_use]
    pub fn base_key(&self, base: &BaseSnapshot) -> String {
        self.bases().bucket.key(&base.name)
    }

    /// Uploads a local snapshot as one of the archive's own bases. `notify` receives the ID of a multipart upload.
    pub async fn write_base(
        &self,
        local: &LocalArchive,
        base: &BaseSnapshot,
        notify: impl Fn(&str, MultipartState),
    ) -> Result<BaseSnapshot, AppError> {
        let path = local.base_path(base);
        let dir = path.parent().unwrap_or(&path).to_path_buf();
        let found = blocking(move || {
            let manifest = list::at(&path).and_then(|listed| listed.manifest);
            manifest.ok_or(io::Error::from(io::ErrorKind::NotFound)).on("read the manifest of", &path)
        });
        let manifest = found.await??;

        let bases = self.bases();
        let sent = send_snapshot(&bases.bucket, &dir, &manifest, notify, &Arc::default()).await?;
        listing::write_manifest(&bases.bucket, &manifest, &sent).await?;
        Box::pin(verify::record_replaced(&bases, &base.name)).await?;
        Ok(BaseSnapshot { is_local: false, is_archive_base: true, ..base.clone() })
    }

    /// Deletes segments and the archive's own bases. Objects that an object lock protects are left for a later attempt.
    pub async fn remove(&self, pruned: &ArchiveIndex) -> Result<(), AppError> {
        let names: Vec<String> = pruned.bases.iter().map(|base| base.name.clone()).collect();
        self.bases().remove(&names).await?.failed.map_or(Ok(()), Err)?;
        let keys: Vec<String> = pruned.segments.iter().map(|segment| self.key(&segment.name.path())).collect();
        let refused = self.0.bucket.delete(&keys).await?.into_iter().map(|(_, error)| error);
        refused.into_iter().find(|error| error.kind != S3ErrorKind::Locked).map_or(Ok(()), |error| Err(error.into()))
    }
}
