//! Reads the number of entries that a zip archive declares in its end record.
//!
//! If two entries have the same name, some zip readers show the first and others show the second. Reading the count
//! separately makes it possible to reject such an archive. See APPNOTE.TXT 4.3.16, and also 4.3.14 and 4.3.15 for
//! archives with more than 65,534 entries.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// The length of the end-of-central-directory record, without its comment.
const END_RECORD_BYTES: usize = 22;
const MAX_COMMENT_BYTES: u64 = 65535;
/// The length of the locator that points to the end record of a Zip64 archive.
const ZIP64_LOCATOR_BYTES: usize = 20;

/// Returns the number of entries that the end record of a zip archive declares, or `None` if there is no valid end
/// record.
pub fn count_entries(file: &File) -> io::Result<Option<u64>> {
    let size = file.metadata()?.len();
    let from = size.saturating_sub(END_RECORD_BYTES as u64 + MAX_COMMENT_BYTES);
    let mut tail = vec![0; usize::try_from(size - from).map_err(io::Error::other)?];
    file.read_exact_at(&mut tail, from)?;
    if tail.len() < END_RECORD_BYTES {
        return Ok(None);
    }

    let is_end = |at: &usize| {
        let comment = tail.get(at + 20..at + 22).map(|bytes| usize::from(u16::from_le_bytes([bytes[0], bytes[1]])));
        tail[*at..].starts_with(b"PK\x05\x06") && comment == Some(tail.len() - at - END_RECORD_BYTES)
    };
    let Some(at) = (0..=tail.len() - END_RECORD_BYTES).rev().find(is_end) else { return Ok(None) };

    let count = u16::from_le_bytes([tail[at + 10], tail[at + 11]]);
    if count != u16::MAX {
        return Ok(Some(u64::from(count)));
    }

    let Some(locator) = (from + at as u64).checked_sub(ZIP64_LOCATOR_BYTES as u64) else { return Ok(None) };
    let mut bytes = [0; ZIP64_LOCATOR_BYTES];
    file.read_exact_at(&mut bytes, locator)?;
    if !bytes.starts_with(b"PK\x06\x07") {
        return Ok(Some(u64::from(count)));
    }

    let large = bytes[8..16].try_into().map_or(u64::MAX, u64::from_le_bytes);
    let mut bytes = [0; 40];
    file.read_exact_at(&mut bytes, large)?;
    let count = bytes[32..40].try_into().map_or(u64::MAX, u64::from_le_bytes);
    Ok(bytes.starts_with(b"PK\x06\x06").then_some(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_end_record_has_no_entries() {
        let mut file = tempfile::tempfile().unwrap();
        io::Write::write_all(&mut file, b"PK\x05\x06").unwrap();
        assert_eq!(count_entries(&file).unwrap(), None);
    }
}
