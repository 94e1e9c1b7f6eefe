//! Binds and connects to the control socket, even if its path is longer than a socket address can hold (107 bytes).
//!
//! The directory is opened first, and the socket is then addressed through `/proc/self/fd/N`, which is always short.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, umask};
use quorate_base::datadir::DataDir;
use quorate_base::durable::PRIVATE_FILE_MODE;
use quorate_base::error::diagnostic;
use quorate_base::{durable, shell};
use tokio::net::{UnixListener, UnixStream};

/// The control socket cannot be bound.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// The path is occupied by something other than this user's socket.
    #[error("{} exists and is not a socket owned by this user", .0.display())]
    Foreign(PathBuf),
    #[error("cannot serve the control API on {}", path.display())]
    Bind { path: PathBuf, source: io::Error },
}

diagnostic! { SocketError {
    Self::Foreign(path) => SocketPathTaken(
        "check the file (ls -l {0}), and move it out of the way", shell::quote_path(path)
    ),
    Self::Bind { .. } => ListenFailed,
}}

/// The Unix sockets of a server, which are both in its `server` directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalSocket {
    /// Serves the control API, while the server is supervising etcd.
    Control,
    /// Serves the `/v1/recovery` routes, even while the server is waiting to start.
    Recovery,
}

impl LocalSocket {
    /// Returns the socket that serves the route with this path.
    pub(super) fn serving(path: &str) -> Self {
        if path.starts_with(crate::endpoints::RECOVER.path) { Self::Recovery } else { Self::Control }
    }

    const fn file_name(self) -> &'static str {
        match self {
            Self::Control => DataDir::SOCKET_NAME,
            Self::Recovery => "recovery.sock",
        }
    }

    #[must_use]
    pub fn path(self, data: &DataDir) -> PathBuf {
        data.server().join(self.file_name())
    }

    fn short_path(self, dir: &File) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(self.file_name())
    }
}

/// Binds the control socket with mode 0600. The caller must hold the lock on the data directory, so any existing socket
/// of this user is stale and is removed.
pub fn bind(data: &DataDir) -> Result<UnixListener, SocketError> {
    bind_socket(data, LocalSocket::Control)
}

/// Like [`bind`], for either socket.
pub fn bind_socket(data: &DataDir, socket: LocalSocket) -> Result<UnixListener, SocketError> {
    let path = socket.path(data);
    let failed = |source| SocketError::Bind { path: path.clone(), source };
    match fs::symlink_metadata(&path) {
        Ok(found) if found.file_type().is_socket() && found.uid() == nix::unistd::geteuid().as_raw() => {
            durable::remove_file(&path).map_err(|error| failed(error.source))?;
        }
        Ok(_) => return Err(SocketError::Foreign(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }
    let dir = File::open(data.server()).map_err(failed)?;
    // Set the umask first, so that there is no moment at which another user could connect.
    let before = umask(Mode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(socket.short_path(&dir));
    umask(before);
    let listener = listener.map_err(failed)?;
    durable::set_mode(&path, PRIVATE_FILE_MODE).map_err(|error| failed(error.source))?;
    Ok(listener)
}

/// Connects to `socket` in `server_dir`.
pub(super) async fn connect_short(server_dir: &Path, socket: LocalSocket) -> io::Result<UnixStream> {
    let dir = File::open(server_dir)?;
    UnixStream::connect(socket.short_path(&dir)).await
}
