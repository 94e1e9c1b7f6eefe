//! Identifies and describes processes, using `/proc`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use procfs::process::Process;
use serde::{Deserialize, Serialize};

use crate::clock;
use crate::text::escape_control;

/// Identifies a process unambiguously, even after its PID has been reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    pub pid: i32,
    /// The start time in clock ticks since boot (field 22 of `stat` in proc(5)).
    pub start_ticks: u64,
    /// The target of `/proc/PID/exe`, without the suffix ` (deleted)`.
    pub executable: PathBuf,
    /// The boot that `start_ticks` refers to (`/proc/sys/kernel/random/boot_id`).
    pub boot_id: String,
}

/// Returns the identity of the process that currently has this `pid`, or `None` if it does not exist, has exited or is
/// not visible.
#[must_use]
pub fn identify_process(pid: i32) -> Option<ProcessIdentity> {
    let process = Process::new(pid).ok()?;
    let stat = process.stat().ok()?;
    if stat.state == 'Z' || stat.state == 'X' {
        return None;
    }
    let executable = process.exe().ok()?;
    let executable = match executable.to_str().and_then(|text| text.strip_suffix(" (deleted)")) {
        Some(kept) => PathBuf::from(kept),
        None => executable,
    };
    Some(ProcessIdentity { pid, start_ticks: stat.starttime, executable, boot_id: clock::boot_id() })
}

/// Describes a process for messages, as in `pid 812 (etcd)`, or as `pid 812` if its name is not visible.
#[must_use]
pub fn describe_process(pid: i32) -> String {
    match program_name(pid) {
        Some(name) => format!("pid {pid} ({})", escape_control(&name)),
        None => format!("pid {pid}"),
    }
}

/// Returns the name of the program that a process runs, if it is visible.
#[must_use]
pub fn program_name(pid: i32) -> Option<String> {
    Process::new(pid).and_then(|process| process.stat()).ok().map(|stat| stat.comm)
}

/// Returns the PID of a process's parent, if it is visible.
#[must_use]
pub fn parent_pid(pid: i32) -> Option<i32> {
    Process::new(pid).and_then(|process| process.stat()).ok().map(|stat| stat.ppid)
}

/// Checks whether `pid` is the process `launcher` or one of its direct children.
#[must_use]
pub fn is_launcher_or_child(pid: i32, launcher: i32) -> bool {
    pid == launcher || parent_pid(pid) == Some(launcher)
}

/// Returns the command line of a process, starting with the program name. It is empty if the process is not visible.
#[must_use]
pub fn process_arguments(pid: i32) -> Vec<String> {
    Process::new(pid).and_then(|process| process.cmdline()).unwrap_or_default()
}

/// Returns the environment that a process was started with. It is empty if the process is not visible.
#[must_use]
pub fn process_environment(pid: i32) -> Vec<(String, String)> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let all = Process::new(pid).and_then(|process| process.environ()).unwrap_or_default();
    all.into_iter().map(|(name, value)| (text(name), text(value))).collect()
}

/// Returns when a process started, to the nearest second.
#[must_use]
pub fn process_start(pid: i32) -> Option<SystemTime> {
    let ticks = Process::new(pid).and_then(|process| process.stat()).ok()?.starttime;
    let seconds = procfs::boot_time_secs().ok()? + ticks.checked_div(procfs::ticks_per_second())?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_recognised_and_no_other() {
        let pid = i32::try_from(std::process::id()).unwrap();
        let me = identify_process(pid).unwrap();
        assert_eq!(identify_process(pid), Some(me.clone()));
        assert!(me.start_ticks > 0 && !me.boot_id.is_empty());
        assert_ne!(identify_process(1), Some(me));
    }
}
