//! Reads small inputs from pipes, which keep a secret off the disk, as in `--token-file <(vault …)`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;

use crate::clock;

const MAX_PIPE_BYTES: usize = 1 << 20;
/// How long the writer of a secret may take. It may have to ask for a passphrase first.
const SECRET_TIMEOUT: Duration = Duration::from_mins(2);
pub const STANDARD_INPUT: &str = "/dev/stdin";

/// Checks whether `path` is a pipe that this process has inherited. A named pipe does not count, because it may never
/// get a writer.
#[must_use]
pub fn is_inherited_pipe(path: &Path) -> bool {
    [STANDARD_INPUT, "/dev/fd", "/proc/self/fd"].iter().any(|start| path.starts_with(start))
        && fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo())
}

/// Reads a pipe, and returns the same contents every time. A pipe can be read only once, but a command may load its
/// configuration or connect several times.
pub fn read_pipe_once(path: &Path) -> io::Result<Vec<u8>> {
    static CONTENTS: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());
    let mut contents = CONTENTS.lock().unwrap_or_else(PoisonError::into_inner);
    let bytes = contents.get(path).cloned().map_or_else(|| read_pipe(path, SECRET_TIMEOUT), Ok)?;
    contents.insert(path.to_path_buf(), bytes.clone());
    Ok(bytes)
}

/// Reads at most 1 MiB from a pipe. An empty pipe is an error.
pub fn read_pipe(path: &Path, timeout: Duration) -> io::Result<Vec<u8>> {
    let deadline = clock::monotonic() + timeout;
    // Use non-blocking I/O, so that the only wait is in poll, which has a timeout.
    let mut pipe =
        File::from(nix::fcntl::open(path, OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty())?);

    let mut bytes = Vec::new();
    let mut buffer = [0; 16 << 10];
    loop {
        let remaining = deadline.saturating_duration_since(clock::monotonic());
        let wait = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX);
        let mut polled = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
        if remaining.is_zero() || poll(&mut polled, wait)? == 0 {
            let message = format!("the command that writes to this pipe did not finish within {} s", timeout.as_secs());
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }

        match pipe.read(&mut buffer) {
            Ok(0) if bytes.is_empty() => {
                let message = "the pipe is empty: it was already read, or the command that writes to it failed";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
            }
            Ok(0) => return Ok(bytes),
            Ok(count) => bytes.extend_from_slice(&buffer[..count]),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }

        if bytes.len() > MAX_PIPE_BYTES {
            return Err(io::Error::other("larger than 1 MiB"));
        }
    }
}
