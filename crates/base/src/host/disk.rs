//! Reports how much free space a file system has, whether it is writable, and where it is mounted.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{self, FsFlags};
use procfs::process::{MountInfo, Process};

use crate::shell;

/// The free space of a file system, as statvfs(3) reports it for an unprivileged user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    /// The number of bytes that can still be written.
    pub free: u64,
    /// The total size in bytes.
    pub size: u64,
    /// The number of files that can still be created, or `None` if the file system has no limit, as with btrfs.
    pub free_inodes: Option<u64>,
    /// Whether the file system is read-only, either by choice or because of an I/O error (`errors=remount-ro`).
    pub is_read_only: bool,
}

/// A mounted file system.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountedFileSystem {
    /// The mount point.
    pub point: PathBuf,
    /// A device such as `/dev/sdb1`, or the source of a network file system.
    pub source: String,
    /// The number of bytes in use, excluding the space that is reserved for root.
    pub used: u64,
}

/// Returns the usage of the file system that contains `path`. Blocks for as long as the file system is unresponsive.
///
/// # Errors
/// Fails if the path does not exist or the file system reports an error.
pub fn disk_usage(path: &Path) -> io::Result<DiskUsage> {
    let found = statvfs::statvfs(path)?;
    let unit = found.fragment_size();
    Ok(DiskUsage {
        free: found.blocks_available().saturating_mul(unit),
        size: found.blocks().saturating_mul(unit),
        free_inodes: (found.files() > 0).then(|| found.files_available()),
        is_read_only: found.flags().contains(FsFlags::ST_RDONLY)
            || innermost_mount(path).is_some_and(|mounted| refuses_writes(&mounted)),
    })
}

/// Returns the number of bytes that an unprivileged user can still write to the file system of `path`.
#[must_use]
pub fn free_bytes(path: &Path) -> Option<u64> {
    disk_usage(path).ok().map(|usage| usage.free)
}

/// Returns the mount that contains `path`, or `None` if it is not visible. Blocks for as long as the file system is
/// unresponsive.
#[must_use]
pub fn mount_of(path: &Path) -> Option<MountedFileSystem> {
    let mounted = innermost_mount(path)?;
    let found = statvfs::statvfs(path).ok()?;
    Some(MountedFileSystem {
        point: unescape_mount_path(&mounted.mount_point),
        source: mounted.mount_source.unwrap_or_default(),
        used: found.blocks().saturating_sub(found.blocks_free()).saturating_mul(found.fragment_size()),
    })
}

/// Checks whether a file system is mounted at `point`, without touching it. An idle automount does not count.
#[must_use]
pub fn is_mounted(point: &Path) -> Option<bool> {
    let all = Process::myself().and_then(|process| process.mountinfo()).ok()?;
    Some(
        all.into_iter()
            .any(|mounted| mounted.fs_type != "autofs" && unescape_mount_path(&mounted.mount_point) == point),
    )
}

/// Returns a `du` command that shows an operator what takes up the space on the file system of `path`.
#[must_use]
pub fn du_command(path: &Path) -> String {
    du_command_for_mount(mount_of(path).as_ref(), path)
}

/// Returns a `du` command for a mount that was already looked up. Without a mount, the command examines `path`.
#[must_use]
pub fn du_command_for_mount(mount: Option<&MountedFileSystem>, path: &Path) -> String {
    format!("du -xhd2 {} | sort -h", shell::quote_path(mount.map_or(path, |mount| &mount.point)))
}

/// Returns the innermost mount that contains `path`. If several mounts share a mount point, the last mount is returned,
/// because it hides the earlier mounts.
fn innermost_mount(path: &Path) -> Option<MountInfo> {
    let path = std::fs::canonicalize(path).ok()?;
    let all = Process::myself().and_then(|process| process.mountinfo()).ok()?;
    let above = all.into_iter().filter(|mounted| path.starts_with(unescape_mount_path(&mounted.mount_point)));
    above.max_by_key(|mounted| unescape_mount_path(&mounted.mount_point).components().count())
}

/// Checks whether ext4 rejects all writes after an error. Since Linux 6.15, it stays mounted read-write in that case,
/// and statvfs(3) does not report the state. Only a mount option shows it (`_ext4_show_options` in `fs/ext4/super.c`).
fn refuses_writes(mounted: &MountInfo) -> bool {
    ["emergency_ro", "shutdown"].iter().any(|option| mounted.super_options.contains_key(*option))
}

/// Decodes a path from `mountinfo`, in which spaces, tabs, newlines and backslashes are escaped as three octal digits
/// (proc(5)).
fn unescape_mount_path(path: &Path) -> PathBuf {
    let mut rest = path.as_os_str().as_bytes();
    let mut bytes = Vec::new();
    while let [first, after @ ..] = rest {
        let digits = if *first == b'\\' { after.get(..3) } else { None };
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        if let Some(byte) = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            bytes.push(byte);
            rest = &after[3..];
        } else {
            bytes.push(*first);
            rest = after;
        }
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_that_refuses_writes_after_an_error_is_read_only() {
        let refuses = |options: &str| {
            let line = format!("36 25 7:0 / /srv/a\\040b rw,relatime - ext4 /dev/loop0 {options}");
            let mounted = MountInfo::from_line(&line).unwrap();
            assert_eq!(unescape_mount_path(&mounted.mount_point), Path::new("/srv/a b"));
            refuses_writes(&mounted)
        };
        assert!(!refuses("rw,errors=remount-ro"));
        assert!(refuses("rw,errors=remount-ro,emergency_ro"));
        assert!(refuses("rw,shutdown"));
    }

    #[test]
    fn the_place_of_a_file_system_is_known() {
        assert_eq!(mount_of(Path::new("/proc/self")).unwrap().point, Path::new("/proc"));
    }
}
