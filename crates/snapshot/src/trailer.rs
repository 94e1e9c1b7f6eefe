//! Checks a snapshot's trailer, which is the SHA-256 that etcd appends to the database. Also provides helpers that hash
//! a file in chunks.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use aws_lc_rs::digest::{self, Context, Digest};

/// The length of the trailer, which is the SHA-256 that follows the database in a snapshot.
pub const TRAILER_BYTES: u64 = 32;

/// The length of the trailer in bytes.
const TRAILER_LENGTH: usize = 32;

/// The hashes of a file that were computed while it was written, so that a verification need not compute them again.
#[derive(Clone, Copy, Debug)]
pub struct FileHashes {
    /// The SHA-256 of all but the last 32 bytes. In an uncompressed snapshot, those bytes must equal it.
    pub(crate) body: Digest,
    pub(crate) whole: Digest,
}

/// Hashes a snapshot that arrives in pieces. It holds back the last 32 bytes, because they may turn out to be the
/// trailer.
pub(super) struct TrailerCheck {
    context: Context,
    held_back: Vec<u8>,
    total: u64,
}

/// The reason why a snapshot's trailer is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrailerError {
    /// The data is too short, or its length leaves no room for a trailer after the last page.
    Missing,
    /// The trailer is not the SHA-256 of the database.
    Mismatch,
}

impl TrailerCheck {
    pub(super) fn new() -> Self {
        Self { context: Context::new(&digest::SHA256), held_back: Vec::with_capacity(2 * TRAILER_LENGTH), total: 0 }
    }

    /// Adds the next piece of the snapshot.
    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.total += bytes.len() as u64;
        let (body, end) = bytes.split_at(bytes.len().saturating_sub(TRAILER_LENGTH));
        let surplus = (self.held_back.len() + end.len()).saturating_sub(TRAILER_LENGTH);
        // If `body` is not empty, `end` is a full 32 bytes long, so all bytes held back so far are hashed here.
        self.context.update(&self.held_back[..surplus]);
        self.held_back.drain(..surplus);
        self.context.update(body);
        self.held_back.extend_from_slice(end);
    }

    /// Returns the number of bytes added so far.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn into_hashes(mut self) -> FileHashes {
        let body = self.context.clone().finish();
        self.context.update(&self.held_back);
        FileHashes { body, whole: self.context.finish() }
    }

    /// Checks the trailer, and returns the SHA-256 of the whole snapshot, including the trailer, in hexadecimal.
    pub(super) fn finish(mut self) -> Result<String, TrailerError> {
        // Pages are multiples of 512 bytes (`hasChecksum` in etcd's `etcdutl/snapshot`).
        if self.total <= TRAILER_BYTES || self.total % 512 != TRAILER_BYTES {
            return Err(TrailerError::Missing);
        }
        if self.context.clone().finish().as_ref() != self.held_back.as_slice() {
            return Err(TrailerError::Mismatch);
        }
        self.context.update(&self.held_back);
        Ok(hex::encode(self.context.finish().as_ref()))
    }
}

const CHUNK_BYTES: usize = 1 << 18;

/// Adds the first `length` bytes of `file` to the hash. `goes_on` receives the number of bytes hashed so far, and
/// returns false to stop early.
pub fn feed(context: &mut Context, file: &File, length: u64, goes_on: impl Fn(u64) -> bool) -> io::Result<()> {
    let mut at = 0;
    for_each_chunk(file, length, |piece| {
        context.update(piece);
        at += piece.len() as u64;
        goes_on(at)
    })
}

/// Passes the first `length` bytes of `file` to `take` in chunks, and stops early if `take` returns false.
pub fn for_each_chunk(file: &File, length: u64, take: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
    for_each_chunk_in(file, 0..length, take)
}

/// Passes a byte range of `file` to `take` in chunks, and stops early if `take` returns false.
pub(crate) fn for_each_chunk_in(file: &File, range: Range<u64>, mut take: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut at = range.start;
    while at < range.end {
        let wanted = usize::try_from(range.end - at).unwrap_or(usize::MAX).min(buffer.len());
        file.read_exact_at(&mut buffer[..wanted], at)?;
        at += wanted as u64;
        if !take(&buffer[..wanted]) {
            break;
        }
    }
    Ok(())
}

/// Returns the SHA-256 of a whole file, in hexadecimal.
pub fn file_sha256(path: &std::path::Path) -> std::io::Result<String> {
    let file = quorate_base::host::open_regular(path)?;
    let mut context = Context::new(&digest::SHA256);
    feed(&mut context, &file, file.metadata()?.len(), |_| true)?;
    Ok(hex::encode(context.finish().as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(parts: &[&[u8]]) -> Result<String, TrailerError> {
        let mut check = TrailerCheck::new();
        for part in parts {
            check.update(part);
        }
        assert_eq!(check.total(), parts.iter().map(|part| part.len() as u64).sum::<u64>());
        check.finish()
    }

    #[test]
    fn the_hash_is_found_wherever_the_stream_is_cut() {
        let database: Vec<u8> = (0..=255).cycle().take(1024).collect();
        let whole = [database.as_slice(), digest::digest(&digest::SHA256, &database).as_ref()].concat();
        let sha256 = hex::encode(digest::digest(&digest::SHA256, &whole).as_ref());
        for size in [1, 7, 31, 32, 33, 64, 500, 1024, 1056] {
            let parts: Vec<&[u8]> = whole.chunks(size).collect();
            assert_eq!(checked(&parts).as_ref(), Ok(&sha256), "{size}");
        }
        assert_eq!(checked(&[&whole[..1024]]), Err(TrailerError::Missing));
        assert_eq!(checked(&[&whole[..32]]), Err(TrailerError::Missing));
        let mut broken = whole.clone();
        broken[5] ^= 1;
        assert_eq!(checked(&[&broken]), Err(TrailerError::Mismatch));
    }
}
