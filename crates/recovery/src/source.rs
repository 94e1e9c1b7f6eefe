//! Keeps the snapshot of a restore open from the plan until the new data is built, so that it is unpacked, hashed and
//! searched only once.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use quorate_base::error::AppError;
use quorate_base::host;
use quorate_base::job::blocking;
use quorate_boltdb::page::ReadError;
use quorate_snapshot::browse::BrowseError;
use quorate_snapshot::fetch::FetchedBackup;
use quorate_snapshot::file::{self, SnapshotFile};
use quorate_snapshot::inspect::ProgressCallback;
use quorate_snapshot::store::source::SnapshotSource;
use quorate_snapshot::trailer::FileHashes;
use quorate_snapshot::verify::{self, VerifiedSnapshot, VerifyError, VerifyOptions};
use tokio::sync::OnceCell;

use crate::stored_values::StoredValues;

/// What earlier steps have found out about the snapshot of an operation. The default is nothing.
#[derive(Debug, Default)]
pub struct SnapshotInput {
    hashes: Option<FileHashes>,
    is_temporary: bool,
    open: Option<Arc<SourceSnapshot>>,
    /// The result of a verification after which the file was closed.
    verified: OnceLock<VerifiedSnapshot>,
}

impl SnapshotInput {
    /// If `keeps_download` is set, a downloaded snapshot is left unchanged, so that another attempt can use it.
    pub(crate) fn of(fetched: &mut FetchedBackup, keeps_download: bool) -> Self {
        let is_kept = keeps_download && matches!(fetched.source, SnapshotSource::Download { .. });
        let is_temporary = fetched.scratch.is_some() && !is_kept;
        let mut input = Self { hashes: fetched.source.hashes(), is_temporary, ..Self::default() };
        if let Some(open) = fetched.open.take() {
            input.keep(open.file, open.verified.into());
        }
        input
    }

    /// Describes a file that is not kept open, because its unpacked copy would occupy a running server's disk. If it
    /// has been `verified`, the build checks that it still has the same contents. A temporary file is consumed.
    #[must_use]
    pub fn closed(verified: OnceLock<VerifiedSnapshot>, is_temporary: bool) -> Self {
        Self { is_temporary, verified, ..Self::default() }
    }

    /// Returns the verification that [`Self::closed`] was given.
    #[must_use]
    pub fn into_verified(self) -> OnceLock<VerifiedSnapshot> {
        self.verified
    }

    fn keep(&mut self, file: SnapshotFile, verified: OnceLock<VerifiedSnapshot>) -> Arc<SourceSnapshot> {
        let hashes = self.hashes;
        let is_temporary = self.is_temporary;
        let source = SourceSnapshot { file, is_temporary, hashes, verified, values: OnceCell::new() };
        self.open.insert(Arc::new(source)).clone()
    }

    /// Opens the snapshot, which is at `path`, unless it is open already.
    pub(crate) async fn open(&mut self, path: PathBuf) -> Result<Arc<SourceSnapshot>, AppError> {
        if let Some(open) = &self.open {
            return Ok(open.clone());
        }
        let file = blocking(move || file::open(&path)).await??;
        Ok(self.keep(file, self.verified.clone()))
    }
}

/// The open snapshot of a restore.
#[derive(Debug)]
pub(crate) struct SourceSnapshot {
    pub file: SnapshotFile,
    /// True if the file is a download or a replay that nothing else uses.
    pub is_temporary: bool,
    hashes: Option<FileHashes>,
    verified: OnceLock<VerifiedSnapshot>,
    values: OnceCell<StoredValues>,
}

impl SourceSnapshot {
    pub(crate) fn verified(&self) -> Option<&VerifiedSnapshot> {
        self.verified.get()
    }

    /// Checks whether the file itself may become the new database.
    pub(crate) fn is_movable(&self) -> bool {
        // A file keeps the SELinux label and the attributes of its first directory, so it must be from beside the data.
        // An encrypted snapshot may have been decrypted elsewhere.
        self.is_temporary && !self.file.is_encrypted
    }

    /// Predicts whether a build in `dir` will move the database instead of copying it.
    pub(crate) fn will_move_to(&self, dir: &Path) -> bool {
        let Ok(database) = self.file.database.metadata() else { return false };
        let Ok(target) = dir.metadata() else { return false };

        let mount_point = |path| host::disk::mount_of(path).map(|mount| mount.point);
        // A link cannot cross bind mounts, and NFS cannot link the unnamed file that a snapshot is unpacked into.
        let can_link = database.dev() == target.dev()
            && mount_point(&self.file.path) == mount_point(dir)
            && host::network_file_system(dir).is_none();
        self.is_movable() && self.verified().is_some() && can_link
    }

    /// Verifies the snapshot, unless that has been done. This blocks.
    pub(crate) fn verify(
        &self,
        demands: VerifyOptions,
        progress: &mut ProgressCallback<'_>,
    ) -> Result<&VerifiedSnapshot, VerifyError> {
        if let Some(verified) = self.verified() {
            return Ok(verified);
        }
        let verified = verify::verify_open(&self.file, self.hashes, demands, progress)?;
        Ok(self.verified.get_or_init(|| verified))
    }

    /// Returns quorate's own values. There are none if the snapshot is corrupt, which building the data reports later.
    pub(crate) async fn values(self: &Arc<Self>) -> Result<&StoredValues, AppError> {
        let source = self.clone();
        let read = move || match StoredValues::read(&source.file) {
            Err(BrowseError::Read(error @ ReadError::Io { .. })) => {
                Err(VerifyError::of(error, &source.file.path, None))
            }
            values => Ok(values.unwrap_or_default()),
        };
        self.values.get_or_try_init(|| async { Ok(blocking(read).await??) }).await
    }
}
