//! A snapshot that has been located in object storage, and the code that downloads it.
//!
//! Each download is checked against the checksums that the object or its manifest provides. An object that turns out to
//! be corrupt is recorded as such in the bucket.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_lc_rs::digest::{self, Context};
use futures_util::future::BoxFuture;
use quorate_base::durable::PRIVATE_DIR_MODE;
use quorate_base::error::{AppError, ErrorCode, ErrorReport};
use quorate_base::job::{JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_base::{clock, durable, log_failure};
use quorate_boltdb::walk::CONTINUE;
use quorate_pki::backup::stream::{self, AgeHeader};

use crate::list::SnapshotStatus;
use crate::manifest::Manifest;
use crate::protection::decrypt::KeyMissing;
use crate::protection::key_files;
use crate::protection::keyring::BackupKeys;
use crate::store::error::LocateError;
use crate::store::s3;
use crate::store::s3::download::RemoteObject;
use crate::store::s3::error::S3Error;
use crate::store::s3::store::S3Store;
use crate::store::s3::{download, listing};
use crate::trailer::{FileHashes, file_sha256};
use crate::verify::VerifyOptions;
use crate::{list, verify};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How much of an object is searched for the end of an encryption header.
const MAX_HEADER_SEARCH_BYTES: usize = 256 << 10;

/// A snapshot that has been found in a bucket and can be downloaded.
#[derive(Debug)]
pub struct RemoteSnapshot {
    store: S3Store,
    remote: RemoteObject,
    name: String,
    manifest: Option<Manifest>,
    /// Set once a download has computed them.
    pub(super) hashes: OnceLock<FileHashes>,
}

impl RemoteSnapshot {
    /// Looks up the object `name` and its manifest, without downloading the snapshot.
    pub(crate) async fn head(store: S3Store, name: &str) -> Result<Self, S3Error> {
        let bucket = &store.bucket;
        let mut manifest = None;
        let mut remote = download::head(bucket, &bucket.key(name)).await?;
        // The object's own metadata survives even if the object is copied without its manifest.
        remote.sha256 = remote.metadata.get(s3::SHA256_METADATA_KEY).filter(|sha256| !sha256.is_empty()).cloned();
        if let Some(described) = listing::read_manifest(bucket, name).await? {
            let is_same = described.object.etag == remote.etag && !described.object.crc64nvme.is_empty();
            if is_same {
                remote.crc64nvme = Some(described.object.crc64nvme);
            }
            // Even if the object has been rewritten, it must still contain the snapshot that the manifest describes.
            remote.sha256 =
                Some(described.manifest.sha256.clone()).filter(|sha256| !sha256.is_empty()).or(remote.sha256);
            // A CRC and an ETag can be forged, so only the SHA-256 ties a download to its signature.
            remote.matches_manifest = is_same && described.manifest.signature.is_none();
            key_files::learn_from_bucket_for(bucket, vec![&described.manifest]).await?;
            manifest = Some(described.manifest);
        }
        Ok(Self { store, remote, name: name.to_owned(), manifest, hashes: OnceLock::new() })
    }

    #[must_use]
    pub fn manifest(&self) -> Option<&Manifest> {
        self.manifest.as_ref()
    }

    pub(crate) fn bucket(&self) -> &s3::Bucket {
        &self.store.bucket
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn url(&self) -> String {
        self.store.bucket.url(&self.remote.key)
    }

    /// Checks that the local file at `path` has the same contents as this object. If they differ, the name is
    /// ambiguous.
    pub(super) async fn check_same_contents(&self, path: &Path) -> Result<(), AppError> {
        let known = path.parent().zip(path.file_name()).and_then(|(dir, name)| list::one(dir, name));
        let size = known.as_ref().map_or(0, |known| known.size);
        // The checksum in a manifest is valid only while the file is unchanged.
        let known = known.filter(|known| known.status == SnapshotStatus::Good);
        let ours =
            known.and_then(|known| known.manifest).map(|manifest| manifest.sha256).filter(|sha256| !sha256.is_empty());
        if size == self.remote.size {
            let (theirs, ours) = match &self.remote.sha256 {
                Some(theirs) => (theirs.clone(), ours),
                // No checksum is recorded for the object, so both copies have to be read.
                None => (self.stream_sha256().await?, None),
            };
            let ours = if let Some(known) = ours {
                known
            } else {
                let path = path.to_path_buf();
                blocking(move || file_sha256(&path)).await?.unwrap_or_default()
            };
            if ours == theirs {
                return Ok(());
            }
        }
        Err(LocateError::Ambiguous { name: escape_control(&self.name), here: path.to_path_buf(), there: self.url() }
            .into())
    }

    /// Reads the start of the object, and returns its encryption header. Returns `None` if the object is not encrypted
    /// or its header is damaged.
    pub async fn read_header(&self) -> Result<Option<AgeHeader>, AppError> {
        if self.remote.size == 0 || self.manifest.as_ref().is_some_and(|manifest| manifest.encryption.is_none()) {
            return Ok(None);
        }
        let mut object = download::stream(&self.store.bucket, &self.remote).await?;
        let mut start = Vec::new();
        while start.len() < MAX_HEADER_SEARCH_BYTES
            && let Some(chunk) = object.next().await?
        {
            start.extend_from_slice(&chunk);
        }
        Ok(stream::is_encrypted(&start).then(|| AgeHeader::read(&mut &start[..]).ok()).flatten())
    }

    /// Streams the object and returns its SHA-256 in hexadecimal.
    pub(crate) async fn stream_sha256(&self) -> Result<String, AppError> {
        let mut stream = download::stream(&self.store.bucket, &self.remote).await?;
        let mut hash = Context::new(&digest::SHA256);
        while let Some(chunk) = stream.next().await? {
            hash.update(&chunk);
        }
        Ok(hex::encode(hash.finish().as_ref()))
    }

    /// Verifies the download at `path`. If the download is corrupt, it records the object as corrupt.
    pub(super) async fn record_if_download_is_corrupt(&self, path: &Path) {
        let skip_hash = self.manifest.as_ref().is_none_or(|manifest| manifest.reason.is_empty());
        let file = path.to_path_buf();
        let verified = blocking(move || verify::verify(&file, VerifyOptions { skip_hash }, &mut |_, _| CONTINUE));
        let Ok(Err(error)) = verified.await else { return };
        if error.is_damage() {
            let finding = error.to_string().replace(&path.display().to_string(), &self.url());
            self.record_corrupt(Some(finding)).await;
        }
    }

    /// Records the object as corrupt. If there is no `finding` yet, it streams the object again and records it only if
    /// that confirms the damage.
    pub(super) async fn record_corrupt(&self, finding: Option<String>) {
        let all = match listing::list(&self.store.bucket, self.store.cache.as_deref()).await {
            Ok(all) => all,
            Err(error) => {
                log_failure!(
                    warn,
                    ErrorReport::of(&error),
                    location = self.url(),
                    "cannot record that the snapshot is corrupt"
                );
                return;
            }
        };

        // The object may have been replaced since it was downloaded.
        let is_same_version = |etag: &str| etag.is_empty() || self.remote.etag.is_empty() || etag == self.remote.etag;
        let found = all.iter().find(|found| found.listed.name == self.name && is_same_version(&found.object.etag));
        let Some(found) = found.filter(|found| found.listed.status != SnapshotStatus::Corrupt) else { return };

        let finding = match finding {
            Some(finding) => finding,
            None => match s3::verify::verify(&self.store.bucket, found, |_| {}).await {
                Err(error) if error.is_damage() => error.to_string(),
                _ => return,
            },
        };

        s3::verify::record_corrupt(&self.store, &all, found, finding).await;
    }

    /// Downloads the snapshot into `dir`, resuming an earlier attempt if possible, and returns its path. `progress`
    /// receives the number of bytes done and the total.
    ///
    /// After a checksum mismatch, the object is read once more to distinguish a corrupt object from a transfer error. A
    /// corrupt object is recorded as such.
    pub async fn fetch(
        &self,
        dir: &Path,
        job: &JobControl,
        progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<PathBuf, AppError> {
        let encrypted = self.manifest.as_ref().filter(|manifest| manifest.encryption.is_some());
        if encrypted.is_some_and(|manifest| !BackupKeys::load().might_open(manifest)) {
            return Err(KeyMissing::new(&self.url(), encrypted).into());
        }
        self.fetch_as_stored(dir, job, progress).await
    }

    /// Like [`Self::fetch`], but also downloads a snapshot that no key here opens.
    pub fn fetch_as_stored<'a>(
        &'a self,
        dir: &'a Path,
        job: &'a JobControl,
        progress: &'a mut (dyn FnMut(u64, u64) + Send),
    ) -> BoxFuture<'a, Result<PathBuf, AppError>> {
        Box::pin(async move {
            let fetched = self.download(dir, job, progress).await;
            if fetched.as_ref().is_err_and(|failure| failure.code() == ErrorCode::S3ChecksumMismatch) {
                tokio::select! {
                    () = Box::pin(self.record_corrupt(None)) => {}
                    () = job.cancelled() => {}
                }
            }
            fetched
        })
    }

    async fn download(
        &self,
        dir: &Path,
        job: &JobControl,
        progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<PathBuf, AppError> {
        durable::create_dir_all(dir, PRIVATE_DIR_MODE)?;
        let to = dir.join(Path::new(&self.name).file_name().unwrap_or_default());

        tracing::info!(from = self.url(), size = self.remote.size, "downloading the snapshot");
        let begun = clock::monotonic();

        let done = Arc::new(AtomicU64::new(0));
        let downloading = download::download_and_hash(&self.store.bucket, &self.remote, &to, &done);
        let mut downloading = std::pin::pin!(downloading);
        loop {
            tokio::select! {
                fetched = &mut downloading => {
                    if let Some(hashes) = fetched? {
                        self.hashes.get_or_init(|| hashes);
                    }
                    progress(self.remote.size.max(1), self.remote.size.max(1));
                    break;
                }
                () = job.cancelled() => return Err(LocateError::Cancelled.into()),
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                    progress(done.load(Ordering::Relaxed), self.remote.size.max(1));
                }
            }
        }

        tracing::info!(took_ms = begun.elapsed().as_millis(), "downloaded the snapshot and verified its checksum");
        Ok(to.clone())
    }
}
