//! Keeps the snapshot of a restore open from the plan until the new data is built, so that it is unpacked, hashed and
//! searched only once.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_boltdb::page::ReadError;
use quorate_snapshot::browse::BrowseError;
use quorate_snapshot::fetch::FetchedBackup;
use quorate_snapshot::file::{self, SnapshotFile};
use quorate_snapshot::inspect::ProgressCallback;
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
}

impl SnapshotInput {
    pub(crate) fn of(fetched: &mut FetchedBackup) -> Self {
        let is_temporary = fetched.scratch.as_ref().is_some_and(|scratch| scratch.pending.is_some());
        let mut input = Self { hashes: fetched.source.hashes(), is_temporary, open: None };
        if let Some(open) = fetched.open.take() {
            input.keep(open.file, open.verified.into());
        }
        input
    }

    fn keep(&mut self, file: SnapshotFile, verified: OnceLock<VerifiedSnapshot>) -> Arc<SourceSnapshot> {
        let (hashes, is_temporary) = (self.hashes, self.is_temporary);
        let source = SourceSnapshot { file, is_temporary, hashes, verified, values: OnceCell::new() };
        self.open.insert(Arc::new(source)).clone()
    }

    /// Opens the snapshot, which is at `path`, unless it is open already.
    pub(crate) async fn open(&mut self, path: PathBuf) -> Result<Arc<SourceSnapshot>, AppError> {
        if let Some(open) = &self.open {
            return Ok(open.clone());
        }
        let file = blocking(move || file::open(&path)).await??;
        Ok(self.keep(file, OnceLock::new()))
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
