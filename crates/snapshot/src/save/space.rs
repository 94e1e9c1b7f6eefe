//! Writes snapshot files without filling the disk or delaying etcd's own writes.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::durable::WriteError;
use quorate_base::error::{OutOfSpace, diagnostic};
use quorate_base::{clock, durable, host, shell};

/// The number of bytes that are written between two checks of the free space.
const SPACE_CHECK_BYTES: u64 = 32 << 20;

/// The number of bytes in each writeback request. At most twice this amount is in flight.
const WRITEBACK_BYTES: u64 = 1 << 20;

/// The longest pause after a writeback request. The pauses therefore add up to at most five seconds for each GiB.
const MAX_PAUSE: Duration = Duration::from_millis(5);

/// The disk space that must remain free, because etcd's WAL is probably on the same disk.
pub(super) const RESERVED_FREE_BYTES: u64 = 96 << 20;

/// The disk has too little free space, or a write failed.
#[derive(Debug, thiserror::Error)]
pub enum DiskSpaceError {
    #[error(transparent)]
    Space(#[from] OutOfSpace),
    #[error(transparent)]
    Write(#[from] WriteError),
}

diagnostic! { DiskSpaceError [Space, Write] {
}}

/// Checks that `dir` has room for `needed` more bytes in addition to the reserve.
pub(super) fn check_space(dir: &Path, needed: u64) -> Result<(), DiskSpaceError> {
    let needed = needed.saturating_add(RESERVED_FREE_BYTES);
    let remedy = format!(
        "free up space in {0} (check with du -sh {0}/*), or choose another directory with --dir",
        shell::quote_path(dir)
    );
    Ok(OutOfSpace::check("a snapshot", needed, host::free_bytes(dir), dir, remedy)?)
}

/// Writes to a file, and fails before the disk becomes full.
///
/// Space is preallocated where possible, and nothing is synced until the end. Otherwise etcd's fsyncs, which its
/// clients wait for, would also have to wait for the snapshot data. On ext4, this halves the p99 latency of puts.
///
/// Writeback runs continuously in small ranges. In measurements, a single final fsync of several gigabytes delayed the
/// slowest put by 0.6 s, and unbounded writeback delayed every put by a full disk queue.
#[derive(Debug)]
pub struct SpaceCheckedWriter {
    dir: PathBuf,
    /// The number of bytes written since the last check of the free space.
    unchecked: u64,
    written: u64,
    /// The offset up to which writeback has been requested.
    handed_over: u64,
    /// The range of the most recent writeback request.
    on_its_way: std::ops::Range<u64>,
}

impl SpaceCheckedWriter {
    /// Creates a writer for a file in `dir`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_path_buf(), unchecked: 0, written: 0, handed_over: 0, on_its_way: 0..0 }
    }

    /// Preallocates `bytes` bytes in `file`.
    pub(super) fn reserve(&self, file: &File, bytes: u64) -> Result<(), DiskSpaceError> {
        Ok(durable::preallocate(file, bytes).map_err(|error| self.write_error(error))?)
    }

    /// Waits for the pending writeback, and then leaves the disk idle for as long as that took. Otherwise, a copy that
    /// is faster than the disk keeps its queue full, and each of etcd's fsyncs has to wait in that queue.
    pub(super) fn yield_disk(&mut self, file: &File) {
        if !self.on_its_way.is_empty() {
            let begun = clock::monotonic();
            durable::write_back(file, 0..0, std::mem::take(&mut self.on_its_way));
            std::thread::sleep(begun.elapsed().min(MAX_PAUSE));
        }
    }

    fn write_error(&self, source: io::Error) -> WriteError {
        WriteError { act: "write a snapshot to", path: self.dir.clone(), source }
    }

    pub(super) fn write(&mut self, file: &mut File, bytes: &[u8]) -> Result<(), DiskSpaceError> {
        file.write_all(bytes).map_err(|error| self.write_error(error))?;
        self.unchecked += bytes.len() as u64;
        self.written += bytes.len() as u64;
        if self.written - self.handed_over >= WRITEBACK_BYTES {
            let range = self.handed_over..self.written;
            durable::write_back(file, range.clone(), std::mem::replace(&mut self.on_its_way, range));
            self.handed_over = self.written;
        }
        if self.unchecked >= SPACE_CHECK_BYTES {
            self.unchecked = 0;
            check_space(&self.dir, 0)?;
        }
        Ok(())
    }
}
