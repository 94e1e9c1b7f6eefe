//! Watches and signals a process on a kernel without `pidfd_open`.
//!
//! An open `/proc/PID` directory stays bound to its process, and has no files once that process has been reaped, even
//! if the PID is reused. If the kernel also lacks `pidfd_send_signal`, the directory is checked just before kill(2).
//! That is exact for a child, which keeps its PID until the caller reaps it. Any other process would have to be reaped,
//! and its PID reused, between those two system calls.

use std::fs::File;
use std::io;
use std::time::Duration;

use procfs::FromRead as _;
use procfs::process::Stat;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, Signal};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The open directory of a process in `/proc`.
#[derive(Debug)]
pub(super) struct ProcDir {
    dir: File,
    pid: Pid,
}

impl ProcDir {
    pub(super) fn open(pid: Pid) -> io::Result<Self> {
        Ok(Self { dir: File::open(format!("/proc/{}", pid.as_raw_nonzero()))?, pid })
    }

    pub(super) fn send(&self, signal: Signal) -> io::Result<()> {
        // This call is older than `pidfd_open`, and accepts the directory in place of a pidfd.
        match rustix::process::pidfd_send_signal(&self.dir, signal) {
            Err(Errno::NOSYS | Errno::PERM) => {
                rustix::fs::statat(&self.dir, "stat", AtFlags::empty())?;
                Ok(rustix::process::kill_process(self.pid, signal)?)
            }
            sent => Ok(sent?),
        }
    }

    /// Waits until the process exits, without reaping it.
    pub(super) async fn ended(&self) -> io::Result<()> {
        loop {
            match self.stat() {
                // The main thread can be a zombie while other threads still hold the process's files and locks.
                Ok(stat) if matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1 => return Ok(()),
                Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn stat(&self) -> io::Result<Stat> {
        let file = rustix::fs::openat(&self.dir, "stat", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        let text = io::read_to_string(File::from(file))?;
        Stat::from_read(text.as_bytes()).map_err(io::Error::other)
    }
}
