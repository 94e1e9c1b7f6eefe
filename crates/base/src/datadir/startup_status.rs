//! Lets `quorate status` show what a server is doing before its control socket exists. The server may be waiting for a
//! token file, for other servers or for disk space.
//!
//! The status is served on an abstract Unix socket (unix(7)) from the start of the process until its end. Such a socket
//! needs no file, which matters because the data directory may not exist yet, and its disk may be full or read-only.
//! The socket's name is derived from the directory's device and inode numbers, so it can also be found from other mount
//! namespaces. Both sides only trust a peer that runs as the same user or as root.

use std::io::Read as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;

use crate::clock;
use crate::error::{Advice, AdvisedAction};
use crate::host::files::{FileId, file_id};

/// The time limit for sending or receiving the status.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of a response, which is far more than any real status needs.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// What a starting server is doing or waiting for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartupStatus {
    /// The launcher's process ID.
    pub pid: u32,
    /// A description of the current step, such as `waiting to join: …`.
    #[serde(default)]
    pub status: String,
    /// The suggested next step for the operator.
    #[serde(default)]
    pub next: Option<String>,
    /// The actions that `next` describes.
    #[serde(default)]
    pub actions: Vec<AdvisedAction>,
    /// The time at which this status began, in RFC 3339 format.
    #[serde(default)]
    pub since: String,
}

/// The current status. As with systemd's status line, there is only one per process.
static CURRENT_STATUS: Mutex<Option<StartupStatus>> = Mutex::new(None);

/// Sets this process's startup status and the suggested next step.
pub fn note(status: &str, next: Option<&str>) {
    note_with_advice(status, next.map(Advice::from));
}

pub(crate) fn note_with_advice(status: &str, advice: Option<Advice>) {
    let mut present = CURRENT_STATUS.lock();
    let since = match &*present {
        Some(before) if before.status == status => before.since.clone(),
        _ => clock::rfc3339(clock::now()),
    };
    let (next, actions) = advice.map_or_default(|advice| (Some(advice.text), advice.actions));
    *present = Some(StartupStatus { pid: std::process::id(), status: status.to_owned(), next, actions, since });
}

/// Returns this process's current startup status.
#[must_use]
pub fn present() -> StartupStatus {
    let beginning = || StartupStatus {
        pid: std::process::id(),
        status: "the server is starting".into(),
        since: clock::rfc3339(clock::now()),
        ..StartupStatus::default()
    };
    CURRENT_STATUS.lock().clone().unwrap_or_else(beginning)
}

/// Serves this process's startup status on the abstract socket until it is dropped.
#[derive(Debug)]
pub struct StartupStatusListener {
    _answering: JoinSet<()>,
}

impl StartupStatusListener {
    /// Starts serving the status for `data_dir`.
    ///
    /// A failure is only logged, because the server can start without the socket. The name is already taken if another
    /// launcher is starting on the same directory, and the data directory lock resolves that conflict.
    #[must_use]
    pub fn begin(data_dir: &Path) -> Self {
        let mut answering = JoinSet::new();
        let bound = address_from_nearest_ancestor(data_dir).and_then(|address| {
            let listener = UnixListener::bind_addr(&address)?;
            listener.set_nonblocking(true)?;
            tokio::net::UnixListener::from_std(listener)
        });
        match bound {
            Ok(listener) => drop(answering.spawn(serve_status(listener))),
            Err(error) => {
                tracing::debug!(%error, "cannot serve the startup status, so the status command will not show what the server is waiting for");
            }
        }
        Self { _answering: answering }
    }
}

async fn serve_status(listener: tokio::net::UnixListener) {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(EXCHANGE_TIMEOUT).await;
            continue;
        };
        if !stream.peer_cred().is_ok_and(|peer| is_trusted(peer.uid())) {
            continue;
        }
        let text = serde_json::to_vec(&present()).unwrap_or_default();
        let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, stream.write_all(&text)).await;
    }
}

fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == nix::unistd::geteuid().as_raw()
}

/// Fetches the status of the server that is running or starting on `data_dir`. Returns `None` if there is no such
/// server. Blocks for at most a second.
#[must_use]
pub fn read(data_dir: &Path) -> Option<StartupStatus> {
    // The server may have been started before the data directory or its parents existed.
    let mut addresses = data_dir.ancestors().filter_map(|above| address_from_ancestor(data_dir, above).ok());
    let stream = addresses.find_map(|address| UnixStream::connect_addr(&address).ok())?;
    let peer = nix::sys::socket::getsockopt(&stream, nix::sys::socket::sockopt::PeerCredentials).ok()?;
    if !is_trusted(peer.uid()) {
        return None;
    }
    stream.set_read_timeout(Some(EXCHANGE_TIMEOUT)).ok()?;
    let mut text = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}

/// Returns the socket address that is based on the nearest existing ancestor of `data_dir`, which may be the directory
/// itself.
fn address_from_nearest_ancestor(data_dir: &Path) -> std::io::Result<SocketAddr> {
    let found = data_dir.ancestors().find_map(|above| address_from_ancestor(data_dir, above).ok());
    found.ok_or_else(|| std::io::ErrorKind::NotFound.into())
}

/// Derives a socket address from the identity of the existing directory `above` and the relative path from there to
/// `data_dir`.
fn address_from_ancestor(data_dir: &Path, above: &Path) -> std::io::Result<SocketAddr> {
    let FileId { device, inode } = file_id(above)?;
    let below = data_dir.strip_prefix(above).unwrap_or(data_dir).as_os_str().as_bytes();
    let name = [format!("{device} {inode} ").as_bytes(), below].concat();
    let name = digest::digest(&digest::SHA256, &name);
    SocketAddr::from_abstract_name(format!("quorate-start-{}", hex::encode(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_start_says_what_it_waits_for_before_and_after_its_directory_exists() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("not/there");
        assert_eq!(read(&data), None);
        let announced = StartupStatusListener::begin(&data);
        note("waiting to join", Some("start the other one"));
        let ask = || {
            let data = data.clone();
            tokio::task::spawn_blocking(move || read(&data))
        };
        let found = ask().await.unwrap().unwrap();
        assert_eq!((found.pid, &*found.status), (std::process::id(), "waiting to join"));
        assert_eq!(found.next.as_deref(), Some("start the other one"));
        crate::durable::create_dir_all(&data, 0o700).unwrap();
        assert!(ask().await.unwrap().is_some());
        assert_eq!(read(dir.path()), None, "another directory");
        drop(announced);
        while ask().await.unwrap().is_some() {
            tokio::task::yield_now().await;
        }
    }
}
