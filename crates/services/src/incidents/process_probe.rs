//! Asks the kernel what the etcd process is doing. It never touches the data disk, and never reaps the process.

use std::collections::BTreeSet;
use std::fs;

use nix::libc::{SYS_fdatasync, SYS_fsync};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

/// Checks whether a signal such as SIGSTOP has stopped the child `pid`.
pub(super) fn is_suspended(pid: i32) -> bool {
    let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    matches!(waitid(Id::Pid(Pid::from_raw(pid)), flags), Ok(WaitStatus::Stopped(..)))
}

/// Identifies one sync by its thread and by that thread's count of context switches, which stays the same while the
/// thread is blocked.
pub(super) type SyncCall = (String, String);

/// Returns the syncs that are in progress. The list is empty if this process may not inspect `pid`.
pub(super) fn syncs_in_progress(pid: i32) -> BTreeSet<SyncCall> {
    let sync_of = |thread: fs::DirEntry| {
        let call = fs::read_to_string(thread.path().join("syscall")).ok()?.split(' ').next()?.parse().ok()?;
        let status = [SYS_fdatasync, SYS_fsync].contains(&call).then(|| thread.path().join("status"))?;
        let status = fs::read_to_string(status).ok()?;
        let switches = status.lines().find(|line| line.starts_with("voluntary_ctxt_switches"))?;
        Some((thread.file_name().to_string_lossy().into_owned(), switches.to_owned()))
    };
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().filter_map(sync_of).collect()
}
