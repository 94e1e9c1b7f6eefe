//! Compresses and optionally encrypts a snapshot while it is being written, and then checks that the file unpacks to
//! the same contents.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{self, Context};
use flate2::read::MultiGzDecoder;
use parking_lot::Mutex;
use quorate_base::checksum::crc32c_append;
use quorate_base::compression::Compression;
use quorate_base::durable::{PRIVATE_FILE_MODE, PendingFile, WriteError};
use quorate_base::{clock, durable};
use quorate_pki::backup::stream::{AgeHeader, EncryptingWriter, FileKey};
use quorate_plan::snapshot_name::compose;

use crate::save::error::SaveError;
use crate::save::request::{ProtectedRequest, step};
use crate::save::space::{DiskSpaceError, SpaceCheckedWriter};

/// The number of bytes that each zstd thread compresses at a time.
const ZSTD_JOB_BYTES: u32 = 1 << 20;

/// Writes a compressed snapshot to a hidden file.
pub(super) struct SnapshotCompressor {
    draft: PendingFile,
    encoder: Encoder,
    packing: Compression,
    /// The real reason why writing failed. It is stored here because the encoders can only return I/O errors.
    failure: Arc<Mutex<Option<DiskSpaceError>>>,
    content: ContentChecksum,
}

enum Encoder {
    Zstd(Box<zstd::stream::Encoder<'static, SpaceCheckedOutput>>),
    Encrypted(Box<zstd::stream::Encoder<'static, EncryptingWriter<SpaceCheckedOutput>>>),
    Zip(Box<zip::ZipWriter<SpaceCheckedOutput>>),
}

/// The length and CRC of the uncompressed data. A CRC is enough to detect disk and library errors, at a tenth of the
/// cost of SHA-256.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ContentChecksum {
    bytes: u64,
    crc: u32,
}

impl ContentChecksum {
    fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.crc = crc32c_append(self.crc, bytes);
    }
}

/// A compressed snapshot that has been synced and read back, but not yet renamed.
pub(super) struct CompressedFile {
    pub(super) draft: PendingFile,
    pub(super) stored_size: u64,
    /// The SHA-256 of the compressed file, in hexadecimal.
    pub(super) sha256: String,
}

impl SnapshotCompressor {
    /// Creates the file for a snapshot whose uncompressed size is `bytes`.
    pub(super) fn begin(request: &ProtectedRequest, bytes: u64) -> Result<Self, DiskSpaceError> {
        let (draft, file) =
            PendingFile::create(&request.dir, &format!("{}-{}-packed", request.base, request.node), PRIVATE_FILE_MODE)?;
        let failure = Arc::default();
        let out =
            SpaceCheckedOutput { file, pace: SpaceCheckedWriter::new(&request.dir), failure: Arc::clone(&failure) };
        let begun = create_encoder(request, bytes, out);
        let encoder = begun.map_err(|source| compression_error(draft.path(), source))?;
        Ok(Self { draft, encoder, packing: request.packing, failure, content: ContentChecksum::default() })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), DiskSpaceError> {
        self.content.add(bytes);
        let written = match &mut self.encoder {
            Encoder::Zstd(encoder) => encoder.write_all(bytes),
            Encoder::Encrypted(encoder) => encoder.write_all(bytes),
            Encoder::Zip(encoder) => encoder.write_all(bytes),
        };
        written.map_err(|source| take_write_error(&self.failure, self.draft.path(), source))
    }

    /// Completes the file, syncs it, and checks that it decompresses correctly.
    pub(super) fn finish(self, request: &ProtectedRequest) -> Result<CompressedFile, SaveError> {
        let Self { draft, encoder, packing, failure, content } = self;
        let key = if let Encoder::Encrypted(encoder) = &encoder { Some(encoder.get_ref().file_key()) } else { None };
        let ended = match encoder {
            Encoder::Encrypted(encoder) => encoder.finish().and_then(EncryptingWriter::finish),
            Encoder::Zstd(encoder) => encoder.finish(),
            Encoder::Zip(encoder) => encoder.finish().map_err(io::Error::other),
        };
        let out = ended.map_err(|source| take_write_error(&failure, draft.path(), source))?.file;
        step(request, "packed", draft.path())?;
        durable::sync(&out, draft.path())?;
        step(request, "packed_synced", draft.path())?;
        let (found, sha256) = read_back(draft.path(), packing, key.as_ref()).map_err(SaveError::NotReadBack)?;
        if found != content {
            return Err(SaveError::NotReadBack(io::Error::other("its content differs from the input")));
        }
        let stored_size = out.metadata().map_err(|source| compression_error(draft.path(), source))?.len();
        Ok(CompressedFile { draft, stored_size, sha256 })
    }
}

fn compression_error(path: &Path, source: io::Error) -> DiskSpaceError {
    WriteError { act: "write the compressed snapshot to", path: path.to_path_buf(), source }.into()
}

/// Returns the stored write error if there is one, and otherwise the encoder's own error.
fn take_write_error(failure: &Mutex<Option<DiskSpaceError>>, path: &Path, source: io::Error) -> DiskSpaceError {
    let known = failure.lock().take();
    known.unwrap_or_else(|| compression_error(path, source))
}

fn create_encoder(request: &ProtectedRequest, bytes: u64, out: SpaceCheckedOutput) -> io::Result<Encoder> {
    if request.packing == Compression::Zip {
        let mut archive = zip::ZipWriter::new(out);
        let options = zip::write::SimpleFileOptions::default().large_file(bytes >= u64::from(u32::MAX));
        let inside = compose(&request.base, &request.node, clock::unix_seconds(clock::now()), Compression::Raw);
        archive.start_file(inside, options).map_err(io::Error::other)?;
        return Ok(Encoder::Zip(Box::new(archive)));
    }
    if request.is_encrypted() {
        let out = EncryptingWriter::begin(&request.protection.recipients, out)?;
        return Ok(Encoder::Encrypted(Box::new(zstd_encoder(bytes, out)?)));
    }
    Ok(Encoder::Zstd(Box::new(zstd_encoder(bytes, out)?)))
}

fn zstd_encoder<W: Write>(bytes: u64, out: W) -> io::Result<zstd::stream::Encoder<'static, W>> {
    let mut encoder = zstd::stream::Encoder::new(out, zstd::DEFAULT_COMPRESSION_LEVEL)?;
    encoder.include_checksum(true)?;
    encoder.set_pledged_src_size(Some(bytes))?;
    encoder.include_contentsize(true)?;
    let threads = std::thread::available_parallelism().map_or(1, |count| count.get().min(4));
    encoder.multithread(u32::try_from(threads).unwrap_or(1))?;
    // Each thread has one job in memory and one queued.
    encoder.set_parameter(zstd::stream::raw::CParameter::JobSize(ZSTD_JOB_BYTES))?;
    Ok(encoder)
}

/// Adapts a `SpaceCheckedWriter` to the `Write` trait that the encoders need.
struct SpaceCheckedOutput {
    file: File,
    pace: SpaceCheckedWriter,
    failure: Arc<Mutex<Option<DiskSpaceError>>>,
}

impl Write for SpaceCheckedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.pace.write(&mut self.file, bytes) {
            Ok(()) => Ok(bytes.len()),
            Err(why) => {
                *self.failure.lock() = Some(why);
                Err(io::Error::other("cannot write the compressed snapshot"))
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl io::Seek for SpaceCheckedOutput {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

/// Reads the file back. Returns the checksum of its decompressed contents and the SHA-256 of the file itself. `key`
/// is the key of an encrypted file.
fn read_back(path: &Path, packing: Compression, key: Option<&FileKey>) -> io::Result<(ContentChecksum, String)> {
    let path: PathBuf = path.to_path_buf();
    std::thread::scope(|scope| {
        let hash = scope.spawn(|| -> io::Result<String> {
            let mut context = Context::new(&digest::SHA256);
            for_each_chunk(File::open(&path)?, |bytes| context.update(bytes))?;
            Ok(hex::encode(context.finish().as_ref()))
        });

        let mut content = ContentChecksum::default();
        let mut add = |bytes: &[u8]| content.add(bytes);
        match (packing, key) {
            (_, Some(key)) => {
                let mut file = io::BufReader::new(File::open(&path)?);
                let plain = AgeHeader::read(&mut file).and_then(|header| header.decrypt(key, file));
                for_each_chunk(zstd::stream::Decoder::new(plain.map_err(io::Error::other)?)?, &mut add)?;
            }
            (Compression::Raw, None) => for_each_chunk(File::open(&path)?, &mut add)?,
            (Compression::Gzip, None) => for_each_chunk(MultiGzDecoder::new(File::open(&path)?), &mut add)?,
            (Compression::Zstd, None) => for_each_chunk(zstd::stream::Decoder::new(File::open(&path)?)?, &mut add)?,
            (Compression::Zip, None) => {
                let mut archive = zip::ZipArchive::new(File::open(&path)?).map_err(io::Error::other)?;
                for_each_chunk(archive.by_index(0).map_err(io::Error::other)?, &mut add)?;
            }
        }

        let hash = hash.join().map_err(|_| io::Error::other("a worker thread panicked"))??;
        Ok((content, hash))
    })
}

fn for_each_chunk(mut from: impl Read, mut each: impl FnMut(&[u8])) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 18];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            count => each(&buffer[..count]),
        }
    }
}
