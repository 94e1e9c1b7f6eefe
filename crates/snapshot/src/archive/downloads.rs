//! Makes the segments of a replay available locally.
//!
//! All downloads go into one unnamed file, because creating and deleting thousands of small files can take longer than
//! the replay itself. Nothing is checked here. A segment is compared with the hash in its name whenever it is opened.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt as _, stream};
use quorate_base::durable::{self, WriteError};
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::name::SegmentName;

use crate::archive::attempt_error::AttemptError;
use crate::archive::reader::{ArchiveReader, MAX_CONCURRENT_READS};
use crate::archive::store::read_segment_file;

/// Most segments are so small that only the latency counts, so a replay downloads up to this many at the same time.
const MAX_CONCURRENT_DOWNLOADS: usize = 64;
/// The memory for those downloads, unless [`MAX_CONCURRENT_READS`] segments need more.
const MAX_DOWNLOAD_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug)]
enum SegmentLocation {
    Local(PathBuf),
    Downloaded { file: Arc<File>, offset: u64, length: usize },
}

/// A segment that is available locally.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub name: SegmentName,
    location: SegmentLocation,
}

impl SegmentFile {
    /// Returns the segment as it is stored. This blocks.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        match &self.location {
            SegmentLocation::Local(path) => read_segment_file(path),
            SegmentLocation::Downloaded { file, offset, length } => {
                let mut bytes = Vec::new();
                bytes.try_reserve_exact(*length)?;
                bytes.resize(*length, 0);
                file.read_exact_at(&mut bytes, *offset).map(|()| bytes)
            }
        }
    }
}

/// The segments that a replay has downloaded, in any of its attempts.
#[derive(Debug)]
pub(super) struct SegmentDownloads {
    file: Arc<File>,
    dir: PathBuf,
    size: u64,
    locations: HashMap<SegmentName, SegmentLocation>,
}

impl SegmentDownloads {
    pub(super) fn create(dir: &Path) -> Result<Self, WriteError> {
        let file = Arc::new(durable::create_anonymous(dir)?);
        Ok(Self { file, dir: dir.to_path_buf(), size: 0, locations: HashMap::new() })
    }

    /// Checks whether `segment` still has to be downloaded.
    pub(super) fn lacks(&self, segment: &StoredSegment) -> bool {
        !segment.is_local && !self.locations.contains_key(&segment.name)
    }

    /// Makes all of `cover` available, and adds the size of each download to `downloaded`.
    pub(super) async fn fetch(
        &mut self,
        reader: &ArchiveReader,
        cover: &[StoredSegment],
        downloaded: &AtomicU64,
    ) -> Result<Vec<SegmentFile>, AttemptError> {
        let missing: Vec<StoredSegment> = cover.iter().filter(|segment| self.lacks(segment)).cloned().collect();
        let largest = missing.iter().map(|segment| segment.size).fold(1, u64::max);
        let fitting = usize::try_from(MAX_DOWNLOAD_BYTES / largest).unwrap_or(usize::MAX);
        let mut responses = stream::iter(missing)
            .map(|segment| async move { (reader.fetch(&segment).await, segment) })
            .buffer_unordered(fitting.clamp(MAX_CONCURRENT_READS, MAX_CONCURRENT_DOWNLOADS));

        while let Some((response, segment)) = responses.next().await {
            let bytes = response?.map_err(|why| AttemptError::Segment(Box::new(segment.clone()), why.into()))?;
            let offset = self.size;
            let length = bytes.len();
            durable::write_at(&self.file, &self.dir, &bytes, offset)?;
            self.size += length as u64;
            self.locations
                .insert(segment.name, SegmentLocation::Downloaded { file: self.file.clone(), offset, length });
            downloaded.fetch_add(segment.size, Ordering::Relaxed);
        }

        let locate = |StoredSegment { name, is_local, .. }: &StoredSegment| {
            let location = match self.locations.get(name) {
                Some(download) if !is_local => download.clone(),
                _ => SegmentLocation::Local(reader.catalog.local.segment_path(name)),
            };
            SegmentFile { name: name.clone(), location }
        };
        Ok(cover.iter().map(locate).collect())
    }
}
