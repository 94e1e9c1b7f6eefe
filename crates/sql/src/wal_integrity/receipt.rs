//! Reads and encodes the receipt in `state.lock`, which is the stamp of the last commit that is known to be durable.
//!
//! The receipt is written after the commit and never synced. A power failure can therefore leave an older or torn
//! receipt, but never a receipt that is ahead of the database. A backup taken while the server runs can have a receipt
//! that is ahead, so a receipt is valid only in the file that it was written to.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::time::UNIX_EPOCH;

use quorate_base::checksum::crc32c;
use quorate_base::clock;

use super::stamp::{self, CommitStamp};
use super::wal_reader::read_at;

const RECEIPT_BYTES: usize = stamp::ENCODED_BYTES + 8;

/// Evidence from the lock file that a commit was durable.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitReceipt {
    pub stamp: CommitStamp,
    /// Whether the machine has not rebooted since the receipt was written, so that no later receipt can have been lost.
    pub is_latest: bool,
}

/// Checksums that identify the lock file and the boot in which a receipt is written.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReceiptOrigin {
    file: [u8; 4],
    boot: [u8; 4],
}

impl ReceiptOrigin {
    pub(super) fn of(lock: &File) -> io::Result<Self> {
        let found = lock.metadata()?;
        // Use the creation time because inode numbers are reused. Leave out the device number, which may change with a
        // reboot.
        let created = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        let checksum = |text: String| crc32c(text.as_bytes()).to_be_bytes();
        Ok(Self { file: checksum(format!("{} {}", found.ino(), created.as_nanos())), boot: checksum(clock::boot_id()) })
    }

    /// Returns the contents of the lock file after the commit with this stamp.
    pub(super) fn receipt(self, stamp: CommitStamp) -> Vec<u8> {
        [&stamp.encode()[..], &self.file, &self.boot].concat()
    }
}

/// Reads the receipt from a lock file. Returns `None` if it is missing, is torn, or was copied from another file.
pub(super) fn read(lock: &File) -> io::Result<Option<CommitReceipt>> {
    let mut bytes = [0; RECEIPT_BYTES];
    let origin = ReceiptOrigin::of(lock)?;
    if !read_at(lock, &mut bytes, 0)? || !bytes[stamp::ENCODED_BYTES..].starts_with(&origin.file) {
        return Ok(None);
    }
    Ok(CommitStamp::decode(&bytes).map(|stamp| CommitReceipt { stamp, is_latest: bytes.ends_with(&origin.boot) }))
}
