//! Verifies a snapshot that can only be read sequentially, such as a download from object storage. It computes the
//! SHA-256 of the stored bytes, and checks the archive and etcd's trailer.
//!
//! It does not walk the database's pages. A correct trailer shows that the file is intact, and its structure was
//! verified when it was saved.
//!
//! Zip archives are parsed by hand. Go writes an entry's sizes after its data, and the `zip` crate supports that only
//! for seekable input.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use aws_lc_rs::digest::{self, Context};
use flate2::bufread::{DeflateDecoder, MultiGzDecoder};
use quorate_base::checksum::Crc32;
use quorate_base::compression::{Compression, FORMAT_DETECTION_BYTES, ForeignFormat};
use quorate_base::text::format_bytes;
use quorate_boltdb::page::MetaPage;
use quorate_pki::backup::stream::{self, AgeHeader, DecryptError};

use crate::file;
use crate::file::TRAILER_BYTES;
use crate::protection::keyring::BackupKeys;
use crate::trailer::{TrailerCheck, TrailerError};

/// The signature of a zip local file header (APPNOTE.TXT 4.3.7). Any other signature, such as that of the central
/// directory (4.3.12), ends the entries.
const LOCAL_HEADER_SIGNATURE: [u8; 4] = *b"PK\x03\x04";
/// The signature of a zip data descriptor (APPNOTE.TXT 4.3.9).
const DESCRIPTOR_SIGNATURE: [u8; 4] = *b"PK\x07\x08";
/// The flag of an encrypted zip entry.
const FLAG_ENCRYPTED: u16 = 1;
/// The flag of a zip entry whose CRC and sizes follow its data.
const FLAG_SIZES_FOLLOW: u16 = 1 << 3;

/// The sizes, checksum and compression of a snapshot that has passed streaming verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamSummary {
    pub stored_size: u64,
    /// The SHA-256 of the stored file, in hexadecimal.
    pub sha256: String,
    pub packing: Compression,
    /// The size of the database without its trailer, in bytes.
    pub database_size: u64,
    pub encryption: StreamEncryption,
}

/// Whether a streamed snapshot is encrypted, and whether its contents could be checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEncryption {
    Plain,
    Opened,
    /// No key here opens it, so only its size and its SHA-256 are known.
    Unopened,
}

/// The reason why a streamed snapshot failed verification.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The source failed, so nothing is known about the snapshot itself.
    #[error("cannot read the snapshot")]
    Read(#[source] io::Error),
    /// The contents differ from what was saved.
    #[error("{0}")]
    Corrupt(String),
    /// The data has a recognizable format that is not a snapshot.
    #[error("it is {}, not a snapshot", .0.name)]
    Foreign(ForeignFormat),
}

fn corrupt(what: impl Into<String>) -> StreamError {
    StreamError::Corrupt(what.into())
}

/// Hashes and counts the bytes that are read through it. It also keeps the source's first I/O error, which the decoders
/// would otherwise report as corruption.
struct HashingReader<R> {
    from: R,
    hash: Context,
    count: u64,
    failed: Option<io::Error>,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.from.read(buffer) {
            Ok(count) => {
                self.hash.update(&buffer[..count]);
                self.count += count as u64;
                Ok(count)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Err(error),
            Err(error) => {
                let seen = io::Error::new(error.kind(), error.to_string());
                self.failed.get_or_insert(error);
                Err(seen)
            }
        }
    }
}

/// Reads a snapshot to its end, and checks its archive format and its trailer.
pub fn verify(from: impl Read) -> Result<StreamSummary, StreamError> {
    let tap = HashingReader { from, hash: Context::new(&digest::SHA256), count: 0, failed: None };
    let mut stored = BufReader::with_capacity(1 << 18, tap);
    let checked = verify_encrypted_or_plain(&mut stored);
    let drained = checked.and_then(|checked| {
        io::copy(&mut stored, &mut io::sink()).map_err(StreamError::Read)?;
        Ok(checked)
    });
    let tap = stored.into_inner();
    if let Some(error) = tap.failed {
        return Err(StreamError::Read(error));
    }
    let ((packing, database_size), encryption) = drained?;
    Ok(StreamSummary {
        stored_size: tap.count,
        sha256: hex::encode(tap.hash.finish().as_ref()),
        packing,
        database_size,
        encryption,
    })
}

fn verify_encrypted_or_plain(stored: &mut impl BufRead) -> Result<((Compression, u64), StreamEncryption), StreamError> {
    // A single read may return fewer bytes than it takes to recognize the format.
    let mut head = Vec::new();
    stored.take(FORMAT_DETECTION_BYTES as u64).read_to_end(&mut head).map_err(StreamError::Read)?;
    let mut stored = head.as_slice().chain(stored);
    if !stream::is_encrypted(&head) {
        return Ok((verify_any_format(&mut stored)?, StreamEncryption::Plain));
    }
    let plain =
        AgeHeader::read(&mut stored).and_then(|header| header.decrypt(&BackupKeys::load().file_key(&header)?, stored));
    match plain {
        Ok(plain) => {
            let mut plain = BufReader::new(plain);
            let checked = verify_any_format(&mut plain)?;
            // The end of the file is only authenticated once it has been read.
            io::copy(&mut plain, &mut io::sink()).map_err(StreamError::Read)?;
            Ok((checked, StreamEncryption::Opened))
        }
        Err(DecryptError::NoKey) => Ok(((Compression::Raw, 0), StreamEncryption::Unopened)),
        Err(error) => Err(corrupt(error.to_string())),
    }
}

/// Verifies the snapshot in any format. Returns its compression and the size of its database.
fn verify_any_format(stored: &mut impl BufRead) -> Result<(Compression, u64), StreamError> {
    let begun = stored.fill_buf().map_err(StreamError::Read)?;
    let compression = Compression::detect(begun);
    let database_size = match compression {
        Compression::Zip => verify_zip(stored)?,
        Compression::Zstd => {
            let decoder = zstd::stream::Decoder::with_buffer(stored).map_err(StreamError::Read)?;
            verify_database(decoder, true)?.0
        }
        Compression::Gzip => verify_database(MultiGzDecoder::new(stored), true)?.0,
        Compression::Raw => verify_database(stored, false)?.0,
    };
    Ok((compression, database_size))
}

/// Checks the trailer of a database, which may come from an archive. Returns the size of the database and the CRC-32 of
/// all bytes read.
fn verify_database(mut from: impl Read, is_packed: bool) -> Result<(u64, u32), StreamError> {
    let mut check = TrailerCheck::new();
    let mut crc = Crc32::new();
    let mut buffer = vec![0; 1 << 18];
    let mut begun = Vec::with_capacity(FORMAT_DETECTION_BYTES);

    loop {
        let total = check.total();
        let bytes = match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => &buffer[..count],
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(corrupt(format!("unpacking failed after {total} bytes: {error}"))),
        };

        crc.update(bytes);
        if begun.len() < FORMAT_DETECTION_BYTES {
            begun.extend(bytes.iter().take(FORMAT_DETECTION_BYTES - begun.len()));
            if begun.len() == FORMAT_DETECTION_BYTES
                && let Some(foreign) = ForeignFormat::detect(&begun)
            {
                return Err(StreamError::Foreign(foreign));
            }
        }

        check.update(bytes);
        // An archive of a few megabytes can expand to terabytes of zeros.
        let most = file::max_database_bytes(&begun);
        if is_packed && check.total() > most {
            return Err(corrupt(format!("it unpacks to more than {most} bytes, the maximum size for its database")));
        }
    }

    let total = check.total();
    if let Some(foreign) = ForeignFormat::detect(&begun) {
        return Err(StreamError::Foreign(foreign));
    }

    let needed = MetaPage::read(&begun, 0).ok().and_then(|head| head.length());
    if let Some(needed) = needed.filter(|needed| *needed > total) {
        return Err(corrupt(format!("truncated: it has {} of {}", format_bytes(total), format_bytes(needed))));
    }

    match check.finish() {
        Ok(_) => Ok((total - TRAILER_BYTES, crc.value())),
        Err(TrailerError::Missing) => {
            Err(corrupt(format!("its database has {total} bytes and no trailing SHA-256, so it cannot be verified")))
        }
        Err(TrailerError::Mismatch) => Err(corrupt("the trailing SHA-256 does not match the database")),
    }
}

/// Verifies the database in a zip archive and returns its size. RKE1's `*.rkestate` entry is skipped.
fn verify_zip(stored: &mut impl BufRead) -> Result<u64, StreamError> {
    let mut found = None;
    while let Some(entry) = ZipEntry::read(stored)? {
        let is_state = entry.name.ends_with(b".rkestate") || entry.name.ends_with(b"/");
        let crc = if is_state {
            entry.read_content(stored, skip_entry)?
        } else if found.is_some() {
            return Err(corrupt("the archive contains several files, so the database cannot be identified"));
        } else {
            let (size, crc) = entry.read_content(stored, |content| verify_database(content, true))?;
            found = Some(size);
            crc
        };
        entry.check_crc(stored, crc)?;
    }
    found.ok_or_else(|| corrupt("the archive contains no database"))
}

/// Reads a skipped entry to its end and returns its CRC-32.
fn skip_entry(content: &mut dyn Read) -> Result<u32, StreamError> {
    let mut crc = Crc32::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        match content.read(&mut buffer).map_err(|error| corrupt(format!("cannot read the archive: {error}")))? {
            0 => return Ok(crc.value()),
            count => crc.update(&buffer[..count]),
        }
    }
}

/// The local header of an entry in a zip archive.
struct ZipEntry {
    name: Vec<u8>,
    flags: u16,
    method: u16,
    crc: u32,
    size: u64,
}

impl ZipEntry {
    /// Reads the next local header. Returns `None` at the start of the central directory.
    fn read(stored: &mut impl BufRead) -> Result<Option<Self>, StreamError> {
        let mut header = [0; 30];
        let cut_off = |error: io::Error| corrupt(format!("the archive is truncated: {error}"));

        stored.read_exact(&mut header[..4]).map_err(cut_off)?;
        if header[..4] != LOCAL_HEADER_SIGNATURE {
            return Ok(None);
        }

        stored.read_exact(&mut header[4..]).map_err(cut_off)?;
        let short = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
        let long = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);

        let mut name = vec![0; usize::from(short(26))];
        stored.read_exact(&mut name).map_err(cut_off)?;
        let mut extra = vec![0; usize::from(short(28))];
        stored.read_exact(&mut extra).map_err(cut_off)?;

        let entry = Self {
            name,
            flags: short(6),
            method: short(8),
            crc: long(14),
            size: zip64_compressed_size(&extra, long(18), long(22)),
        };

        if entry.flags & FLAG_ENCRYPTED != 0 {
            return Err(corrupt("the archive is encrypted"));
        }
        Ok(Some(entry))
    }

    /// Passes the entry's decompressed contents to `read`.
    fn read_content<T>(
        &self,
        stored: &mut impl BufRead,
        read: impl FnOnce(&mut dyn Read) -> Result<T, StreamError>,
    ) -> Result<T, StreamError> {
        match self.method {
            8 => read(&mut DeflateDecoder::new(stored)),
            0 if self.flags & FLAG_SIZES_FOLLOW == 0 => read(&mut stored.take(self.size)),
            0 => Err(corrupt("the archive does not contain the size of a stored entry")),
            other => Err(corrupt(format!("the archive uses the unsupported compression method {other}"))),
        }
    }

    /// Reads the data descriptor if there is one, and checks the entry's CRC-32 against `crc`.
    fn check_crc(&self, stored: &mut impl BufRead, crc: u32) -> Result<(), StreamError> {
        let mut expected = self.crc;
        if self.flags & FLAG_SIZES_FOLLOW != 0 {
            let cut_off = |error: io::Error| corrupt(format!("the archive is truncated: {error}"));
            let mut word = [0; 4];
            stored.read_exact(&mut word).map_err(cut_off)?;
            if word == DESCRIPTOR_SIGNATURE {
                stored.read_exact(&mut word).map_err(cut_off)?;
            }
            expected = u32::from_le_bytes(word);
            // The two sizes have either 4 or 8 bytes each. The next signature, which starts with `PK`, shows which it
            // is.
            let mut sizes = [0; 8];
            stored.read_exact(&mut sizes).map_err(cut_off)?;
            let next = stored.fill_buf().map_err(StreamError::Read)?;
            if !next.starts_with(b"PK") {
                stored.read_exact(&mut sizes).map_err(cut_off)?;
            }
        }
        if expected == crc {
            return Ok(());
        }
        Err(corrupt("the CRC-32 in the archive does not match its content"))
    }
}

/// Returns the compressed size of an entry, which a Zip64 archive stores in the extra field (APPNOTE.TXT 4.5.3).
fn zip64_compressed_size(mut extra: &[u8], packed: u32, unpacked: u32) -> u64 {
    if packed != u32::MAX {
        return u64::from(packed);
    }
    while let [id_low, id_high, length_low, length_high, rest @ ..] = extra {
        let length = usize::from(u16::from_le_bytes([*length_low, *length_high]));
        let Some(field) = rest.get(..length) else { break };
        if u16::from_le_bytes([*id_low, *id_high]) == 1 {
            let at = if unpacked == u32::MAX { 8 } else { 0 };
            if let Some(bytes) = field.get(at..at + 8).and_then(|bytes| bytes.try_into().ok()) {
                return u64::from_le_bytes(bytes);
            }
        }
        extra = &rest[length..];
    }
    u64::from(packed)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Returns data in etcd's snapshot format: pages followed by their SHA-256.
    fn snapshot(pages: usize) -> Vec<u8> {
        let mut bytes: Vec<u8> = (0..pages * 4096).map(|at| (at / 7 % 251).to_le_bytes()[0]).collect();
        let hash = digest::digest(&digest::SHA256, &bytes);
        bytes.extend(hash.as_ref());
        bytes
    }

    fn zipped(content: &[u8], method: zip::CompressionMethod) -> Vec<u8> {
        let mut archive = zip::ZipWriter::new(io::Cursor::new(Vec::new()));
        let options = zip::write::SimpleFileOptions::default().compression_method(method);
        archive.start_file("db", options).unwrap();
        archive.write_all(content).unwrap();
        archive.finish().unwrap().into_inner()
    }

    fn gzipped(content: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn each_packing_is_read_to_its_end() {
        let raw = snapshot(100);
        for (stored, packing) in [
            (raw.clone(), Compression::Raw),
            (zstd::encode_all(&raw[..], 1).unwrap(), Compression::Zstd),
            (gzipped(&raw), Compression::Gzip),
            (zipped(&raw, zip::CompressionMethod::Deflated), Compression::Zip),
            (zipped(&raw, zip::CompressionMethod::Stored), Compression::Zip),
        ] {
            let found = verify(&stored[..]).unwrap();
            let sha256 = hex::encode(digest::digest(&digest::SHA256, &stored).as_ref());
            let expected = StreamSummary {
                stored_size: stored.len() as u64,
                sha256,
                packing,
                database_size: 409_600,
                encryption: StreamEncryption::Plain,
            };
            assert_eq!(found, expected);
            // A truncated or modified file must fail verification.
            for at in [stored.len() / 3, stored.len() / 2, stored.len() * 2 / 3] {
                assert!(verify(&stored[..at]).is_err(), "{packing:?} cut off at {at}");
                let mut changed = stored.clone();
                changed[at] ^= 0x10;
                assert!(verify(&changed[..]).is_err(), "{packing:?} changed at {at}");
            }
        }
        assert!(
            matches!(verify(&raw[..raw.len() - 32]), Err(StreamError::Corrupt(why)) if why.contains("no trailing SHA-256"))
        );
        assert!(verify(&b""[..]).is_err());
        assert!(matches!(verify(&b"<Error><Code>"[..]), Err(StreamError::Foreign(_))));
    }

    #[test]
    fn an_interrupted_download_is_not_damage() {
        struct Breaks(u64);
        impl Read for Breaks {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                self.0 += 1;
                if self.0 > 3 {
                    return Err(io::Error::other("gone"));
                }
                buffer.fill(1);
                Ok(buffer.len())
            }
        }
        assert!(matches!(verify(Breaks(0)), Err(StreamError::Read(_))));
    }
}
