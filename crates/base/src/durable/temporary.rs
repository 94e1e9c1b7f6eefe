//! Creates and locks temporary files, and decides whether an existing temporary file has been abandoned.
//!
//! A temporary name has the form `.tmp-quorate-LABEL-RANDOM-COUNT-MACHINE.BOOT-PID`, where MACHINE and BOOT are hashes
//! of the machine ID and the boot ID. The PID is only informational. The lock on the file shows whether its writer is
//! still alive.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::checksum::crc32;
use crate::host::FileSystemKind;
use crate::{clock, host};

/// The prefix of every temporary name.
pub(super) const PREFIX: &str = ".tmp-quorate-";
/// The maximum length of a label, which keeps the whole file name within the limit of 255 bytes.
const MAX_LABEL_BYTES: usize = 160;
const MAX_CREATE_ATTEMPTS: u32 = 100;

fn own_writer_identity() -> &'static WriterIdentity {
    static THIS_PROCESS: OnceLock<WriterIdentity> = OnceLock::new();
    THIS_PROCESS.get_or_init(|| {
        let tag = |id: &str| format!("{:08x}", crc32(id.as_bytes()));
        WriterIdentity { machine: tag(&host::machine_id()), boot: tag(&clock::boot_id()) }
    })
}

/// Generates a temporary name that includes `label`, which is usually the file's final name.
fn new_temporary_name(label: &OsStr) -> OsString {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let mut name = OsString::from(PREFIX);
    let label = label.as_bytes();
    name.push(OsStr::from_bytes(&label[..label.len().min(MAX_LABEL_BYTES)]));
    // Without randomness, the name is predictable, which is harmless.
    let random = u32::from_le_bytes(crate::random::random_bytes::<4>().unwrap_or_default());
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let WriterIdentity { machine, boot } = own_writer_identity();
    name.push(format!("-{random:08x}-{count}-{machine}.{boot}-{}", std::process::id()));
    name
}

/// A file or directory that was just created under a temporary name.
pub(super) struct TemporaryEntry {
    pub name: OsString,
    /// The open entry. It stays locked until this descriptor and all of its duplicates are closed.
    pub file: File,
}

/// Creates and locks a file or directory with a new temporary name. `make` must create and open the entry with the name
/// that it is given, or fail with `AlreadyExists` to be called again with another name.
pub(super) fn create(label: &OsStr, mut make: impl FnMut(&OsStr) -> io::Result<File>) -> io::Result<TemporaryEntry> {
    for _ in 0..MAX_CREATE_ATTEMPTS {
        let name = new_temporary_name(label);
        match make(&name) {
            // Another process has taken this name or removed the entry, so try again.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
            // If this check fails, a sweep got to the file before it was locked, so try again.
            Ok(file) if probe_lock(&file) != LockState::Held && file.metadata()?.nlink() > 0 => {
                return Ok(TemporaryEntry { name, file });
            }
            Ok(_) => {}
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

/// Tries to lock a file, and returns the lock's previous state. If that is `Free`, the caller now holds the lock until
/// the file and all duplicates of its descriptor are closed.
fn probe_lock(file: &File) -> LockState {
    match host::try_lock(file, false) {
        Ok(true) => LockState::Free,
        Ok(false) => LockState::Held,
        Err(_) => LockState::Unknown,
    }
}

/// Extracts the machine and the boot from a temporary name. Returns `None` for a name from an older version, which did
/// not include them.
fn parse_writer_identity(name: &OsStr) -> Option<WriterIdentity> {
    let name = name.to_string_lossy();
    let (machine, boot) = name.rsplit('-').nth(1)?.split_once('.')?;
    let is_tag = |tag: &str| tag.len() == 8 && tag.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_tag(machine) && is_tag(boot)).then(|| WriterIdentity { machine: machine.to_owned(), boot: boot.to_owned() })
}

/// Checks whether `name` is one of quorate's temporary names. If `label` is given, the name's label must start with it.
pub(super) fn is_temporary_name(name: &OsStr, label: Option<&str>) -> bool {
    let rest = name.as_bytes().strip_prefix(PREFIX.as_bytes());
    rest.is_some_and(|rest| label.is_none_or(|label| rest.starts_with(label.as_bytes())))
}

/// Checks whether the entry `name` in `dir` is an abandoned temporary file.
///
/// The file stays locked until `opened` is closed. If a writer has only just created it, that writer therefore notices
/// the removal.
pub(super) fn is_leftover(dir: &Path, name: &OsStr, found: &Metadata, opened: Option<&File>) -> bool {
    if !is_temporary_name(name, None) {
        return false;
    }
    let age = found.modified().ok().and_then(|modified| clock::now().duration_since(modified).ok());
    let lock = opened.map_or(LockState::Unknown, probe_lock);
    let is_shared = host::file_system(dir) == FileSystemKind::Network;
    is_abandoned(
        &TemporaryFileFacts { origin: parse_writer_identity(name), lock, age: age.unwrap_or_default(), is_shared },
        own_writer_identity(),
    )
}

// The rest of this file decides whether a temporary file can be removed.
//
// A file that is being written is locked with flock(2), and that lock is visible to all containers on the same kernel.
// Machines that share a directory may not see each other's locks, so another machine's files are kept for a day.

/// The time without modification after which a temporary file counts as abandoned, if its lock is not conclusive.
pub const ABANDONED_AGE_THRESHOLD: Duration = Duration::from_secs(24 * 60 * 60);

/// The machine and the boot during which a temporary file was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriterIdentity {
    pub machine: String,
    /// A hash of the boot ID, which all containers on a machine share.
    pub boot: String,
}

/// Whether another process holds the lock on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockState {
    Held,
    Free,
    /// The file could not be opened, or the file system does not support locks.
    Unknown,
}

/// The facts that determine whether a temporary file has been abandoned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TemporaryFileFacts {
    /// The writer, according to the file's name. Older versions did not record it.
    pub origin: Option<WriterIdentity>,
    pub lock: LockState,
    /// The time since the file was last modified.
    pub age: Duration,
    /// Whether the file is on a network file system, which other machines may write to.
    pub is_shared: bool,
}

/// Checks whether a temporary file can be removed. `us` identifies the current machine and boot.
#[must_use]
pub fn is_abandoned(found: &TemporaryFileFacts, us: &WriterIdentity) -> bool {
    match (found.lock, &found.origin) {
        (LockState::Held, _) => false,
        // The writer ran on this kernel, so the lock is reliable.
        (LockState::Free, Some(origin)) if origin.boot == us.boot => true,
        // The file is from an earlier boot of this machine, so its writer is gone.
        (_, Some(origin)) if origin.machine == us.machine && origin.boot != us.boot => true,
        (LockState::Free, None) if !found.is_shared => true,
        _ => found.age >= ABANDONED_AGE_THRESHOLD,
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_name_contains_its_origin() {
        let ours = new_temporary_name(OsStr::new("a-b.json"));
        assert_eq!(parse_writer_identity(&ours).as_ref(), Some(own_writer_identity()));
        assert!(is_temporary_name(&ours, Some("a-b")) && !is_temporary_name(&ours, Some("b")));
        assert!(new_temporary_name(OsStr::new(&"x".repeat(255))).len() <= 255);
        for text in [
            ".tmp-quorate-x-00112233-1-4194304",
            ".tmp-quorate-x-00112233-1-xxxxxxxx.yyyyyyyy-1",
            ".tmp-quorate-x.y",
            ".tmp-quorate-",
        ] {
            assert_eq!(parse_writer_identity(OsStr::new(text)), None, "{text}");
            assert!(is_temporary_name(OsStr::new(text), None), "{text}");
        }
        assert!(!is_temporary_name(OsStr::new("x-0-1-00000000.00000000-1"), None));
    }

    #[test]
    fn what_is_written_now_stays_and_what_is_over_goes() {
        use LockState::{Free, Held, Unknown};
        let origin = |machine: &str, boot: &str| Some(WriterIdentity { machine: machine.into(), boot: boot.into() });
        let us = origin("m", "b").unwrap();
        let (young, old) = (Duration::from_secs(60), ABANDONED_AGE_THRESHOLD);
        for (from, lock, age, is_shared, expected) in [
            // The writer is still running, on any machine.
            (origin("m", "b"), Held, old, false, false),
            (origin("n", "c"), Held, old, true, false),
            (None, Held, old, false, false),
            // The writer ran on this kernel, possibly in a container, and has ended. Its PID does not matter.
            (origin("m", "b"), Free, young, false, true),
            (origin("container", "b"), Free, young, true, true),
            // The writer ran on this kernel, but the file system does not support locks.
            (origin("m", "b"), Unknown, young, true, false),
            (origin("m", "b"), Unknown, old, true, true),
            // The file is from an earlier boot of this machine.
            (origin("m", "a"), Unknown, young, true, true),
            (origin("m", "a"), Free, young, false, true),
            // The file is from another machine.
            (origin("n", "c"), Free, young, true, false),
            (origin("n", "c"), Free, old, true, true),
            (origin("n", "c"), Unknown, old, true, true),
            // The file is from an older version of quorate.
            (None, Free, young, false, true),
            (None, Free, young, true, false),
            (None, Unknown, young, false, false),
            (None, Free, old, true, true),
        ] {
            let found = TemporaryFileFacts { origin: from, lock, age, is_shared };
            assert_eq!(is_abandoned(&found, &us), expected, "{found:?}");
        }
    }
}
