//! Finds the commit stamps in a write-ahead log without letting SQLite open it (sqlite.org/fileformat.html, "The
//! Write-Ahead Log").

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::stamp::{CommitStamp, PAGE_NUMBER};

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
/// The first word of a log. Its lowest bit is set if the checksums read big-endian words.
const MAGIC: u32 = 0x377f_0682;

/// The commit stamps that a write-ahead log contains.
#[derive(Clone, Debug, Default)]
pub(super) struct WalStamps {
    /// The stamps of the commits that SQLite will recover, in order.
    pub committed: Vec<CommitStamp>,
    /// The stamps in the frames that SQLite will ignore. Those frames are left over from earlier use of the log, belong
    /// to an unfinished commit, or follow a damaged frame.
    pub ignored: Vec<CommitStamp>,
}

/// SQLite's running checksum over the header and all frames.
struct Checksum {
    sums: [u32; 2],
    is_big_endian: bool,
}

impl Checksum {
    fn add(&mut self, bytes: &[u8]) {
        let word = |bytes| if self.is_big_endian { u32::from_be_bytes(bytes) } else { u32::from_le_bytes(bytes) };
        let [mut first, mut second] = self.sums;
        for [even, odd] in bytes.as_chunks::<4>().0.as_chunks::<2>().0 {
            first = first.wrapping_add(word(*even)).wrapping_add(second);
            second = second.wrapping_add(word(*odd)).wrapping_add(first);
        }
        self.sums = [first, second];
    }

    fn matches(&self, stored: &[u8]) -> bool {
        self.sums == [word_at(stored, 0), word_at(stored, 4)]
    }
}

fn word_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u32::from_be_bytes(*word))
}

/// Fills `buffer` with the bytes at `offset`. Returns false if the file is too short.
pub(super) fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
    match file.read_exact_at(buffer, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

/// Reads the stamps from the log of a database with this page size.
pub(super) fn read(log: &File, page_size: usize) -> io::Result<WalStamps> {
    let mut found = WalStamps::default();
    let mut header = [0; HEADER_BYTES];
    if !read_at(log, &mut header, 0)? {
        return Ok(found);
    }

    let magic = word_at(&header, 0);
    let mut checksum = Checksum { sums: [0; 2], is_big_endian: magic & 1 == 1 };
    checksum.add(&header[..24]);
    let mut is_valid = magic & !1 == MAGIC && checksum.matches(&header[24..]);

    let mut frame = vec![0; FRAME_HEADER_BYTES + page_size];
    let mut offset = HEADER_BYTES as u64;
    while read_at(log, &mut frame, offset)? {
        offset += frame.len() as u64;
        let (head, page) = frame.split_at(FRAME_HEADER_BYTES);
        if is_valid {
            checksum.add(&head[..8]);
            checksum.add(page);
            let has_same_salt = head[8..16] == header[16..24];
            is_valid = has_same_salt && checksum.matches(&head[16..]);
        }

        if word_at(head, 0) == PAGE_NUMBER {
            found.ignored.extend(CommitStamp::in_page(page).filter(|stamp| stamp.commit > 0));
        }
        // Only the last frame of a transaction contains the size of the database.
        if is_valid && word_at(head, 4) != 0 {
            found.committed.append(&mut found.ignored);
        }
    }

    Ok(found)
}
