//! The destination of a snapshot while it is being written.

use std::fs::File;
use std::path::PathBuf;

use quorate_base::compression::Compression;
use quorate_base::durable::WriteError;

use crate::save::compress::SnapshotCompressor;
use crate::save::request::ProtectedRequest;
use crate::save::space::{DiskSpaceError, SpaceCheckedWriter};

/// Writes a snapshot to an uncompressed file, a compressed file, or both. Both are used if a compressed snapshot needs
/// an uncompressed copy for inspection.
pub struct SnapshotSink {
    raw: Option<(File, SpaceCheckedWriter)>,
    /// The request, if it asks for compression.
    request: Option<ProtectedRequest>,
    packer: Option<SnapshotCompressor>,
    written: u64,
}

impl std::fmt::Debug for SnapshotSink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sink").field("written", &self.written).finish_non_exhaustive()
    }
}

impl SnapshotSink {
    /// Creates a sink that writes only to the uncompressed `file`.
    #[must_use]
    pub fn raw(file: File, pace: SpaceCheckedWriter) -> Self {
        Self { raw: Some((file, pace)), request: None, packer: None, written: 0 }
    }

    /// Creates a sink that compresses as `request` specifies, and also writes the uncompressed data to `raw` if it is
    /// given, which is a file and the directory that it is in.
    pub(super) fn new(request: &ProtectedRequest, raw: Option<(File, PathBuf)>) -> Self {
        let raw = raw.map(|(file, dir)| (file, SpaceCheckedWriter::new(&dir)));
        let request = (request.packing != Compression::Raw).then(|| request.clone());
        Self { raw, request, packer: None, written: 0 }
    }

    /// Prepares the outputs for a snapshot of `bytes` bytes. Call this before the first write.
    pub(super) fn begin(&mut self, bytes: u64) -> Result<(), DiskSpaceError> {
        if let Some((file, pace)) = &self.raw {
            pace.reserve(file, bytes)?;
        }
        if let Some(request) = &self.request {
            self.packer = Some(SnapshotCompressor::begin(request, bytes)?);
        }
        Ok(())
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), DiskSpaceError> {
        quorate_base::faults::point("snapshot::write").map_err(|source| WriteError {
            act: "write",
            path: PathBuf::from("a snapshot"),
            source,
        })?;
        if let Some((file, pace)) = &mut self.raw {
            pace.write(file, bytes)?;
        }
        if let Some(packer) = &mut self.packer {
            packer.write(bytes)?;
        }
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Pauses so that etcd can use the disk. A compressed file grows too slowly to need this.
    pub(super) fn yield_disk(&mut self) {
        if let Some((file, pace)) = &mut self.raw {
            pace.yield_disk(file);
        }
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Returns the uncompressed file, if there is one.
    pub(super) fn file(&self) -> Option<&File> {
        self.raw.as_ref().map(|(file, _)| file)
    }

    pub(super) fn take_compressor(&mut self) -> Option<SnapshotCompressor> {
        self.packer.take()
    }
}
