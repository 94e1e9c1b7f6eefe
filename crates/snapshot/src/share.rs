//! Guards `etcd-snapshot-dir`, which is often on a network share.
//!
//! If the file server is down, any access to the share hangs. If the share is not mounted, the directory looks empty,
//! and new backups go to the disk below it. [`check`] turns both cases into an error. The functions that list or write
//! backups call it themselves, so the directory is configured for the whole process, as the keyring is.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PRIVATE_FILE_MODE, WriteError};
use quorate_base::error::{ErrorReport, diagnostic};
use quorate_base::host::disk::{is_mounted, mount_of};
use quorate_base::job::wait_off_runtime;
use quorate_base::shell::quote_path;
use quorate_base::{clock, faults, host, log_failure, text};
use quorate_config::Config;
use serde::{Deserialize, Serialize};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// This is longer, because a snapshot may be keeping the file system busy.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The value of `etcd-snapshot-dir`, and the data directory.
static CONFIGURED: Mutex<Option<(Option<PathBuf>, DataDir)>> = Mutex::new(None);
/// When each probe that has not returned was started. Callers share them, so a dead share uses up no threads.
static PROBES: Mutex<BTreeMap<Probe, Instant>> = Mutex::new(BTreeMap::new());
static PROBE_ENDED: Condvar = Condvar::new();

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Probe {
    dir: PathBuf,
    writes: bool,
}

/// The contents of `server/snapshot-mount.json`. It only exists if the snapshots and the data are on different mounts.
#[derive(Serialize, Deserialize)]
struct MountRecord {
    dir: PathBuf,
    mount_point: PathBuf,
    /// Identifies the directory to a command that sees other mounts than the server, as outside a container.
    inode: u64,
}

#[derive(Debug, thiserror::Error)]
enum ShareFault {
    #[error("its file system is not responding")]
    Hanging,
    #[error("{} is no longer mounted", mount_point.display())]
    Unmounted { mount_point: PathBuf, record: PathBuf },
}

diagnostic! { ShareFault {
    Self::Hanging => SnapshotDirUnusable(
        "check its file server, or choose another etcd-snapshot-dir. You can still restore from a file or an s3:// URL"
    ),
    Self::Unmounted { mount_point, record } => SnapshotDirUnusable(
        "mount it again: mount {}. If you have removed that mount on purpose, run: rm {}",
        quote_path(mount_point),
        quote_path(record)
    ),
}}

impl ShareFault {
    fn of(&self, dir: &Path) -> WriteError {
        WriteError { act: "use", path: dir.to_path_buf(), source: io::Error::other(ErrorReport::of(self)) }
    }
}

/// Sets the directory to guard.
pub fn configure(config: &Config) {
    *CONFIGURED.lock() = Some((config.snapshot.dir.clone(), config.data()));
}

fn record_path(data: &DataDir) -> PathBuf {
    data.server().join("snapshot-mount.json")
}

/// Fails if `path` is in the snapshot directory, and that directory hangs or has lost its mount. This blocks for at
/// most ten seconds after the directory has stopped responding.
pub fn check(path: &Path) -> Result<(), WriteError> {
    let Some((configured, data)) = CONFIGURED.lock().clone() else { return Ok(()) };
    let stored = host::read_small(&record_path(&data)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let Some(MountRecord { dir, mount_point, inode }) = stored.filter(|one: &MountRecord| path.starts_with(&one.dir))
    else {
        return configured.filter(|dir| path.starts_with(dir)).map_or(Ok(()), |dir| check_response(&dir));
    };
    check_response(&dir)?;
    if is_mounted(&mount_point) != Some(false) || dir.metadata().is_ok_and(|found| found.ino() == inode) {
        return Ok(());
    }
    Err(ShareFault::Unmounted { mount_point, record: record_path(&data) }.of(&dir))
}

/// Fails if the file system of `dir` does not respond. This blocks.
pub fn check_response(dir: &Path) -> Result<(), WriteError> {
    wait_for_probe(&Probe { dir: dir.to_path_buf(), writes: false }, RESPONSE_TIMEOUT)
}

/// Fails if a write to `dir` hangs, as it also does on a frozen file system. This blocks.
pub fn check_writes(dir: &Path) -> Result<(), WriteError> {
    wait_for_probe(&Probe { dir: dir.to_path_buf(), writes: true }, WRITE_TIMEOUT)
}

fn wait_for_probe(probe: &Probe, limit: Duration) -> Result<(), WriteError> {
    let Some(begun) = start_probe(probe) else { return Ok(()) };
    let left = faults::tunable("QUORATE_TEST_SHARE_MS", limit).saturating_sub(begun.elapsed());
    let ended = wait_off_runtime(left, |limit| {
        let mut probes = PROBES.lock();
        PROBE_ENDED.wait_while_for(&mut probes, |probes| probes.get(probe) == Some(&begun), limit);
        (probes.get(probe) != Some(&begun)).then_some(())
    });
    ended.ok_or_else(|| ShareFault::Hanging.of(&probe.dir))
}

/// Starts `probe` unless it is running, and returns when it was started.
fn start_probe(probe: &Probe) -> Option<Instant> {
    let mut probes = PROBES.lock();
    let owned = probe.clone();
    if !probes.contains_key(probe) {
        let run = move || {
            // Unlike stat(2), this is not answered from a cache.
            let _ = nix::sys::statvfs::statvfs(&owned.dir);
            if owned.writes {
                let _ = durable::create_anonymous(&owned.dir);
            }

            PROBES.lock().remove(&owned);
            PROBE_ENDED.notify_all();
        };
        std::thread::Builder::new().name("share-probe".into()).spawn(run).ok()?;
    }
    Some(*probes.entry(probe.clone()).or_insert_with(clock::monotonic))
}

/// Records the mount of `dir` if it is the configured directory, which must have passed [`check`]. This blocks.
pub(crate) fn record_mount(dir: &Path) {
    let configured = CONFIGURED.lock().clone();
    let Some((_, data)) = configured.filter(|(configured, _)| configured.as_deref() == Some(dir)) else { return };
    let Some(mount) = mount_of(dir) else { return };
    let Some(of_data) = mount_of(&data.server()) else { return };
    let Ok(found) = dir.metadata() else { return };

    if mount.point == of_data.point || mount.point == Path::new("/") {
        return;
    }
    let record = MountRecord { dir: dir.to_path_buf(), mount_point: mount.point, inode: found.ino() };
    if let Err(error) = durable::write_if_changed(&record_path(&data), &text::json_file(&record), PRIVATE_FILE_MODE) {
        log_failure!(warn, ErrorReport::of(&error), "cannot record where the snapshot directory is mounted");
    }
}
