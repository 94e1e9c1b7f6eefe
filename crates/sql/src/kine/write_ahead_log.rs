//! Detects writes in a SQLite write-ahead log that SQLite has ignored (sqlite.org/fileformat.html#walformat).
//!
//! SQLite stops at the first frame with a wrong checksum, and reports nothing, because a crash leaves such a frame too.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

const HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u64 = 24;
/// The first three bytes of a log. The fourth byte selects the byte order of the checksums.
const MAGIC: [u8; 3] = [0x37, 0x7f, 0x06];

/// Checks whether `log` has a commit or an incomplete frame after its first `used` frames, or an invalid header.
pub(super) fn has_unused_part(log: &File, used: u64) -> io::Result<bool> {
    let size = log.metadata()?.len();
    let mut header = [0; 24];
    if size < HEADER_BYTES {
        return Ok(true);
    }

    log.read_exact_at(&mut header, 0)?;
    let page_bytes = u32::from_be_bytes([header[8], header[9], header[10], header[11]]);
    if !header.starts_with(&MAGIC) || page_bytes < 512 {
        return Ok(true);
    }

    let frame_bytes = FRAME_HEADER_BYTES + u64::from(page_bytes);
    let mut offset = HEADER_BYTES + used * frame_bytes;
    while offset + FRAME_HEADER_BYTES <= size {
        let mut frame = [0; 16];
        log.read_exact_at(&mut frame, offset)?;
        // A frame with another salt is left over from before the last checkpoint.
        let is_current = frame[8..] == header[16..];
        let is_commit = frame[4..8] != [0; 4];
        if is_current && (is_commit || offset + frame_bytes > size) {
            return Ok(true);
        }
        offset += frame_bytes;
    }

    Ok(false)
}
