//! Unpacks the etcd and etcdctl that are embedded in this executable, if it has them.
//!
//! The programs are unpacked once, to `data/<sha256>/bin` in the data directory. Their SHA-256 is verified during
//! unpacking and before each later use. If the data directory is mounted with `noexec`, they run from anonymous memory
//! (`memfd_create(2)`) instead.
//!
//! Several versions can be embedded. A plain name such as `etcd` refers to the oldest version, and [`program_name`]
//! returns the name for any version.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use aws_lc_rs::digest;
use nix::sys::memfd::{MFdFlags, memfd_create};
use quorate_base::datadir::DataDir;
use quorate_base::durable::{PathContext as _, WriteError};
use quorate_base::version::EtcdVersion;
use quorate_base::{durable, host};

use crate::payload;
use crate::payload::{EmbeddedPayload, PayloadProgram};

/// The path of this process's executable, which stays valid even after an upgrade replaces the file.
const OWN_FILE: &str = "/proc/self/exe";

/// Opens this process's executable. In a chroot without `/proc`, falls back to the path that was executed.
fn open_own_file() -> io::Result<File> {
    File::open(OWN_FILE).or_else(|error| {
        let executed = OsStr::from_bytes(rustix::param::linux_execfn().to_bytes());
        if error.kind() == io::ErrorKind::NotFound { File::open(executed) } else { Err(error) }
    })
}

/// An embedded program that is ready to run, either from disk or from memory.
#[derive(Debug)]
pub struct UnpackedProgram {
    pub path: PathBuf,
    /// The anonymous memory that holds the program, if it is not on disk. `path` is valid only while this stays open.
    pub memory: Option<OwnedFd>,
}

/// Returns `(etcd version, SHA-256)` for an embedded program, or `None` if it is not embedded or the payload cannot be
/// read.
#[must_use]
pub fn facts(program: &str) -> Option<(&'static str, &'static str)> {
    let (payload, program) = find_embedded_program(program).ok()??;
    Some((payload.version.as_str(), program.sha256.as_str()))
}

/// Returns the embedded versions of etcd. The list is empty if nothing is embedded, the payload cannot be read, or it
/// does not record a version.
#[must_use]
pub fn versions() -> Vec<EtcdVersion> {
    let Ok(Some(payload)) = payload() else { return Vec::new() };
    let newer = payload.programs.iter().filter_map(|program| program.name.strip_suffix("/etcd"));
    std::iter::once(payload.version.as_str()).chain(newer).filter_map(|text| text.parse().ok()).collect()
}

/// Returns the name under which `program` is embedded for `version`. Without a version, that is the oldest program.
#[must_use]
pub fn program_name(program: &str, version: Option<EtcdVersion>) -> String {
    let is_wanted = |name: &&str| {
        name.split_once('/').is_some_and(|(dir, file)| file == program && dir.parse::<EtcdVersion>().ok() == version)
    };
    let programs = payload().ok().flatten().map_or_default(|payload| payload.programs.as_slice());
    programs.iter().map(|found| found.name.as_str()).find(is_wanted).unwrap_or(program).to_owned()
}

/// Returns the payload's table of contents, which is read only once.
fn payload() -> Result<Option<&'static EmbeddedPayload>, WriteError> {
    static PAYLOAD: OnceLock<io::Result<Option<EmbeddedPayload>>> = OnceLock::new();
    match PAYLOAD.get_or_init(|| payload::find(&open_own_file()?)) {
        Ok(payload) => Ok(payload.as_ref()),
        // Create a new error, because `io::Error` cannot be cloned.
        Err(error) => Err(io::Error::new(error.kind(), error)).on("read the etcd embedded in", Path::new(OWN_FILE)),
    }
}

fn find_embedded_program(
    program: &str,
) -> Result<Option<(&'static EmbeddedPayload, &'static PayloadProgram)>, WriteError> {
    let Some(payload) = payload()? else { return Ok(None) };
    Ok(payload.programs.iter().find(|found| found.name == program).map(|found| (payload, found)))
}

/// Unpacks the embedded `program` into the data directory, or into memory if the data directory is mounted with
/// `noexec`. Returns `None` if the program is not embedded.
///
/// The caller must hold the lock on the data directory.
pub fn unpack(program: &str, data: &DataDir) -> Result<Option<UnpackedProgram>, WriteError> {
    let Some((payload, file)) = find_embedded_program(program)? else { return Ok(None) };
    let path = data.unpacked().join(&payload.sha256).join("bin").join(program);
    let dir = path.parent().unwrap_or(&path);
    if host::is_noexec(nearest_existing_ancestor(dir)) {
        return unpack_into_memory(file).map(Some);
    }
    if !is_intact(file, &path) {
        durable::create_dir_all(dir, 0o755)?;
        // Remove any temporary files that an interrupted start left behind.
        let _ = durable::sweep(dir);
        durable::write_stream(&path, durable::EXECUTABLE_MODE, |out| decompress_and_verify(file, out))?;
    }
    Ok(Some(UnpackedProgram { path, memory: None }))
}

/// Like [`unpack`], but never changes the data directory. Despite its name, this function prefers an intact copy on
/// disk, and only unpacks the program into memory if no such copy can be run.
pub fn open_in_memory(program: &str, data: &DataDir) -> Result<Option<UnpackedProgram>, WriteError> {
    let Some((payload, file)) = find_embedded_program(program)? else { return Ok(None) };
    let path = data.unpacked().join(&payload.sha256).join("bin").join(program);
    if !host::is_noexec(nearest_existing_ancestor(&path)) && is_intact(file, &path) {
        return Ok(Some(UnpackedProgram { path, memory: None }));
    }
    unpack_into_memory(file).map(Some)
}

/// Removes the programs that other quorate executables unpacked, and returns the removed directories. The most recent
/// of them is kept, in case of a downgrade.
#[must_use]
pub fn prune(data: &DataDir) -> Vec<PathBuf> {
    let current = payload().ok().flatten().map(|payload| payload.sha256.as_str());
    let is_payload = |path: &Path| {
        path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.len() == 64 && Some(name) != current)
    };
    let mut others: Vec<(std::time::SystemTime, PathBuf)> = fs::read_dir(data.unpacked())
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| is_payload(&entry.path()))
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();
    others.sort();
    others.pop();
    others.into_iter().map(|(_, path)| path).filter(|path| durable::remove_dir_all(path).is_ok()).collect()
}

fn nearest_existing_ancestor(path: &Path) -> &Path {
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path)
}

/// Checks whether the file at `path` has the size and the SHA-256 of the embedded program.
fn is_intact(file: &PayloadProgram, path: &Path) -> bool {
    let Ok(mut found) = File::open(path) else { return false };
    if found.metadata().is_ok_and(|found| found.len() != file.size) {
        return false;
    }
    let mut context = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; 1 << 18];
    loop {
        match found.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => context.update(&buffer[..count]),
            Err(_) => return false,
        }
    }
    hex::encode(context.finish().as_ref()) == file.sha256
}

fn decompress_and_verify(file: &PayloadProgram, out: &mut dyn Write) -> io::Result<()> {
    let mut hashed = HashingWriter { out, context: digest::Context::new(&digest::SHA256) };
    let base = read_base(file)?;
    let mut own = open_own_file()?;
    own.seek(SeekFrom::Start(file.offset))?;
    let compressed = io::BufReader::new(own.take(file.compressed_size));
    io::copy(&mut zstd::Decoder::with_ref_prefix(compressed, &base)?, &mut hashed)?;
    if hex::encode(hashed.context.finish().as_ref()) == file.sha256 {
        return Ok(());
    }
    Err(io::Error::other(format!("the embedded {} is damaged: its SHA-256 checksum does not match", file.name)))
}

/// The program from which all other programs may be stored as a difference.
const BASE_PROGRAM: &str = "etcd";

/// Returns the contents of the program from which `file` may be stored as a difference.
fn read_base(file: &PayloadProgram) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    if file.name != BASE_PROGRAM
        && let Ok(Some((_, base))) = find_embedded_program(BASE_PROGRAM)
    {
        decompress_and_verify(base, &mut contents)?;
    }
    Ok(contents)
}

struct HashingWriter<'a> {
    out: &'a mut dyn Write,
    context: digest::Context,
}

impl Write for HashingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.out.write(bytes)?;
        self.context.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn unpack_into_memory(file: &PayloadProgram) -> Result<UnpackedProgram, WriteError> {
    let name = Path::new(&file.name);
    let memory = memfd_create(file.name.as_str(), MFdFlags::MFD_CLOEXEC)
        .map_err(io::Error::from)
        .on("create an in-memory file for", name)?;
    let mut out = File::from(memory);
    decompress_and_verify(file, &mut out).on("write the in-memory copy of", name)?;
    let memory = OwnedFd::from(out);
    // This works despite close-on-exec, because the kernel loads the program before it closes the descriptor.
    Ok(UnpackedProgram { path: PathBuf::from(format!("/proc/self/fd/{}", memory.as_raw_fd())), memory: Some(memory) })
}
