//! Watches the files and disks of a running server.
//!
//! Every few seconds, it checks that etcd's database and WAL are still where etcd opened them, that the disks have
//! space, and that the server's directory still exists. The checks run on a blocking thread, and a file system that
//! hangs is reported as a problem.
//!
//! If the server's directory is removed, it is recreated with the files that commands need to reach this server, such
//! as the certificates. `cluster.json` is also restored, so that the next start does not silently create an empty
//! cluster. etcd's own data is never modified.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_base::datadir::lock::DataDirLock;
use quorate_base::datadir::{DataDir, SQLITE_FILE, SQLITE_WAL_FILE, lock};
use quorate_base::durable::{FileAccess, PRIVATE_FILE_MODE, WriteError};
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::host::disk::disk_usage;
use quorate_base::host::files::{OpenFile, file_id, open_files};
use quorate_base::{clock, durable, faults, log_failure};
use quorate_config::SnapshotConfig;
use quorate_etcd::child::handle::ChildStatus;
use quorate_pki::ca_file::etcd_trust_file;
use quorate_pki::{PEER_CA, SERVER_CA};
use quorate_plan::child::says_read_only;
use quorate_plan::health::{FilePresence, StorageFacts, WatchedDisk};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Delay before a missing or replaced file is checked again. etcd briefly replaces files itself during a
/// defragmentation and when it starts a new WAL segment.
const RECHECK_DELAY: Duration = Duration::from_millis(300);
/// How long a disk may hang before it is reported as unresponsive.
const HUNG_DISK_THRESHOLD: Duration = Duration::from_secs(10);
/// Maximum size of a file that is cached for restoring. The files are certificates, the token and the cluster record.
const MAX_CACHED_FILE_BYTES: u64 = 64 << 10;
/// Maximum number of files that are cached for restoring.
const MAX_CACHED_FILES: usize = 64;

/// The task that checks etcd's files and the disks, and publishes the results.
#[derive(Debug)]
pub struct StorageMonitor {
    data: DataDir,
    snapshots: watch::Receiver<SnapshotConfig>,
    child: watch::Receiver<ChildStatus>,
    own: Arc<EssentialFiles>,
    facts: watch::Sender<StorageFacts>,
    /// False if the data directory holds no etcd data, so that only the snapshot disk matters.
    has_etcd: bool,
}

impl StorageMonitor {
    /// Creates the monitor, and a receiver for its results. The monitor takes over the data directory's `lock`.
    #[must_use]
    pub fn new(
        data: &DataDir,
        lock: DataDirLock,
        snapshots: watch::Receiver<SnapshotConfig>,
        child: watch::Receiver<ChildStatus>,
    ) -> (Self, watch::Receiver<StorageFacts>) {
        let (facts, seen) = watch::channel(StorageFacts::default());
        let own = Arc::new(EssentialFiles {
            data: data.clone(),
            lock: Mutex::new(lock),
            kept: Mutex::default(),
            was_lost: false.into(),
        });
        (Self { data: data.clone(), snapshots, child, own, facts, has_etcd: true }, seen)
    }

    /// Makes the monitor ignore the disk for etcd's data, because the server monitors an external etcd.
    #[must_use]
    pub fn without_etcd(self) -> Self {
        Self { has_etcd: false, ..self }
    }

    /// Runs the checks at each interval and whenever the state of etcd changes. Only returns if a check panics.
    pub async fn run(mut self) {
        let interval = faults::tunable("QUORATE_TEST_STORAGE_MS", CHECK_INTERVAL);
        let mut snapshots = SnapshotDisk::default();
        let mut files = EtcdFiles::default();

        loop {
            let status = self.child.borrow_and_update().clone();
            let data = self.data.clone();
            let own = self.own.clone();
            let dir = self.snapshots.borrow().place(&self.data);
            snapshots.start_check(dir);

            let mut looking = tokio::task::spawn_blocking(move || {
                // This fault point lets tests simulate a task that panics, because nothing else here can fail.
                let _ = faults::point("server::storage_look");
                own.refresh_or_restore();
                (observe_storage(&data, &status, &mut files), files)
            });

            let begun = clock::monotonic();
            let found = loop {
                match tokio::time::timeout(HUNG_DISK_THRESHOLD, &mut looking).await {
                    Ok(found) => break found,
                    // Keep waiting. The thread is blocked in the kernel, and a new thread would block too.
                    Err(_) => self.facts.send_modify(|facts| facts.unanswered = Some(begun.elapsed())),
                }
            };

            match found {
                Ok((found, seen)) => {
                    files = seen;
                    let snapshots_unanswered = snapshots.poll_check().await;
                    let snapshot_disk = snapshots.last.clone();
                    let data_disk = if self.has_etcd { found.data_disk } else { None };
                    self.facts.send_replace(StorageFacts { data_disk, snapshot_disk, snapshots_unanswered, ..found });
                }
                // Returning shuts the server down cleanly, as for any task that ends unexpectedly.
                Err(_) => return,
            }

            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                // Identify a new etcd's files immediately, before they can be renamed.
                Ok(()) = self.child.changed() => {}
            }
        }
    }
}

/// Checks the snapshot directory's file system on a separate thread, so that a hung network share cannot delay the
/// checks of etcd's data.
#[derive(Debug, Default)]
struct SnapshotDisk {
    last: Option<WatchedDisk>,
    /// The check in progress, with its directory and start time.
    looking: Option<(PathBuf, Instant, JoinHandle<Option<WatchedDisk>>)>,
}

impl SnapshotDisk {
    /// Starts a check, unless a check of the same directory is still running.
    fn start_check(&mut self, dir: PathBuf) {
        if self.looking.as_ref().is_some_and(|(place, ..)| *place == dir) {
            return;
        }
        let place = dir.clone();
        let look = tokio::task::spawn_blocking(move || {
            // This also notices a hang early, so that other tasks fail at once instead of waiting.
            let is_usable = quorate_snapshot::share::check(&dir).is_ok();
            let disk = dir.is_dir().then(|| watched_disk(dir));
            if is_usable { disk } else { None }
        });
        self.looking = Some((place, clock::monotonic(), look));
    }

    /// Waits briefly for the running check. Returns how long it has been hanging, once that exceeds
    /// `HUNG_DISK_THRESHOLD`.
    async fn poll_check(&mut self) -> Option<Duration> {
        let (_, since, looking) = self.looking.as_mut()?;
        if let Ok(found) = tokio::time::timeout(RECHECK_DELAY, looking).await {
            self.last = found.ok().flatten();
            self.looking = None;
            return None;
        }
        Some(since.elapsed()).filter(|waited| *waited >= HUNG_DISK_THRESHOLD)
    }
}

fn watched_disk(path: PathBuf) -> WatchedDisk {
    WatchedDisk { usage: disk_usage(&path).ok(), path }
}

fn observe_storage(data: &DataDir, status: &ChildStatus, files: &mut EtcdFiles) -> StorageFacts {
    let pid = if status.state.is_alive() { status.pid } else { None };
    let [mut database, mut log] = pid.map_or_default(|pid| files.presence(data, pid));
    let is_fine = |presence: &FilePresence| matches!(presence, FilePresence::Unknown | FilePresence::Present);
    let are_fine = is_fine(&database) && is_fine(&log);
    if !are_fine && let Some(pid) = pid {
        std::thread::sleep(RECHECK_DELAY);
        [database, log] = files.presence(data, pid);
    }
    let mut data_disk = watched_disk(data.storage());
    // After a file system's journal is aborted, the kernel rejects writes before statvfs(3) reports the file system as
    // read-only.
    let is_refused = status.waits_for_disk && status.last_exit.as_deref().is_some_and(says_read_only);
    if let Some(usage) = &mut data_disk.usage {
        usage.is_read_only |= is_refused;
    }
    let places = files.known.clone().map(|known| known.map_or_default(|file| file.path));
    StorageFacts { database, log, places, data_disk: Some(data_disk), ..StorageFacts::default() }
}

/// The database file and the newest WAL segment of one etcd process, each with its expected path.
#[derive(Debug, Default)]
struct EtcdFiles {
    pid: i32,
    known: [Option<OpenFile>; 2],
}

impl EtcdFiles {
    /// Checks whether the database and the WAL segment, in that order, are still at their expected paths.
    fn presence(&mut self, data: &DataDir, pid: i32) -> [FilePresence; 2] {
        let Ok(open) = open_files(pid) else { return Default::default() };
        if self.pid != pid {
            *self = Self { pid, ..Self::default() };
        }
        for (known, named) in self.known.iter_mut().zip(find_database_and_wal(data, &open)) {
            // A renamed file is tracked by its inode alone, and an older segment must not take its place.
            if named.as_ref().map(|file| &file.path) >= known.as_ref().map(|file| &file.path) {
                *known = named;
            }
        }
        let presence = |known: &OpenFile| {
            Some(presence_at(open.iter().find(|file| file.identity == known.identity)?, &known.path))
        };
        self.known.each_ref().map(|known| known.as_ref().and_then(presence).unwrap_or_default())
    }
}

/// Finds the database and the newest WAL segment among a process's open files.
///
/// Files are matched by the end of their path, because a directory may have been renamed, and because paths on a
/// detached file system start at that file system's root. SQLite has a single WAL, and keeps writing to both files
/// after they are deleted.
fn find_database_and_wal(data: &DataDir, open: &[OpenFile]) -> [Option<OpenFile>; 2] {
    let member = data.etcd_member();
    let named = |name: &str| {
        let file = open.iter().filter(|file| file.path.ends_with(name)).max_by_key(|file| !file.is_deleted)?;
        Some(OpenFile { path: member.join(name), ..*file })
    };
    let segments = open.iter().filter_map(|file| {
        let name = file.path.file_name()?;
        let is_segment =
            file.path.extension().is_some_and(|ending| ending == "wal") && file.path.parent()?.ends_with("wal");
        is_segment.then(|| OpenFile { path: member.join("wal").join(name), ..*file })
    });
    // Segment names start with a fixed-width hexadecimal sequence number. Only the newest matters, because etcd deletes
    // older segments while they are still open.
    let newest = segments.max_by(|one, other| one.path.cmp(&other.path));
    [named(SQLITE_FILE).or_else(|| named("snap/db")), named(SQLITE_WAL_FILE).or(newest)]
}

/// Determines what was moved when the file that belongs at `from` is found at `to`. This is the highest directory that
/// moved with the file, or the file itself.
fn describe_move(mut from: &Path, mut to: &Path) -> FilePresence {
    while let (Some(above_from), Some(above_to)) = (from.parent(), to.parent())
        && from.file_name() == to.file_name()
        && !above_from.exists()
    {
        (from, to) = (above_from, above_to);
    }
    FilePresence::Moved { from: from.to_path_buf(), to: to.to_path_buf() }
}

fn presence_at(open: &OpenFile, expected: &Path) -> FilePresence {
    match file_id(expected) {
        Ok(found) if found == open.identity => FilePresence::Present,
        Ok(_) => FilePresence::Replaced,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            // The kernel reports an open file's current path, so it shows where the file was moved.
            let is_there = !open.is_deleted && file_id(&open.path).is_ok_and(|found| found == open.identity);
            if is_there { describe_move(expected, &open.path) } else { FilePresence::Missing }
        }
        Err(_) => FilePresence::Unknown,
    }
}

/// Holds the data directory's lock and in-memory copies of its small essential files, in case the directory is removed.
#[derive(Debug)]
struct EssentialFiles {
    data: DataDir,
    lock: Mutex<DataDirLock>,
    kept: Mutex<Vec<(PathBuf, Vec<u8>, FileAccess)>>,
    /// True if the directory has been removed before, and so may be removed again.
    was_lost: AtomicBool,
}

impl EssentialFiles {
    /// Refreshes the copies while the lock file is in place, and restores the files if the lock file is gone.
    fn refresh_or_restore(&self) {
        let mut lock = self.lock.lock();
        let mut kept = self.kept.lock();
        if lock.is_in_place(&self.data) {
            let now = self.read();
            // Keep the previous copy of a file that is temporarily unreadable.
            kept.retain(|(path, ..)| now.iter().all(|(found, ..)| found != path));
            kept.extend(now);
            kept.truncate(MAX_CACHED_FILES);
            if self.was_lost.load(Ordering::Relaxed)
                && let Err(error) = Self::write_missing(&kept)
            {
                log_failure!(error, ErrorReport::of(&error), "the server's directory is incomplete");
            }
            return;
        }

        if self.data.lock().exists() {
            // The directory was replaced by a copy or by another server's directory. Leave it alone, because the ports
            // in use already prevent a second server from starting there.
            return;
        }

        let dir = self.data.root().display();
        tracing::error!(
            %dir,
            "the data directory was removed or unmounted while the server was running; restoring the files that \
             commands need to reach the server"
        );

        self.was_lost.store(true, Ordering::Relaxed);
        match self.restore_files(&kept) {
            Ok(new) => *lock = new,
            Err(failure) => {
                log_failure!(error, failure.to_report(), "cannot restore the server's directory");
            }
        }
    }

    fn read(&self) -> Vec<(PathBuf, Vec<u8>, FileAccess)> {
        let names = ["server-ca", "peer-ca", "server-client", "peer-server-client", "client", "launcher"];
        let for_etcd = [SERVER_CA, PEER_CA].map(|name| etcd_trust_file(&self.data, name));
        let mut paths = vec![
            (self.data.cluster(), FileAccess::from(PRIVATE_FILE_MODE)),
            (self.data.token(), PRIVATE_FILE_MODE.into()),
            (self.data.external(), PRIVATE_FILE_MODE.into()),
        ];
        for files in names.map(|name| self.data.certificate(name)).into_iter().chain(for_etcd) {
            paths.push((files.certificate, files.certificate_access));
            paths.push((files.key, files.key_access));
        }
        let is_small = |path: &Path| fs::metadata(path).is_ok_and(|found| found.len() <= MAX_CACHED_FILE_BYTES);
        let read = |(path, access): (PathBuf, FileAccess)| Some((fs::read(&path).ok()?, path, access));
        let small = paths.into_iter().filter(|(path, _)| is_small(path)).filter_map(read);
        small.map(|(bytes, path, access)| (path, bytes, access)).collect()
    }

    fn restore_files(&self, kept: &[(PathBuf, Vec<u8>, FileAccess)]) -> Result<DataDirLock, AppError> {
        self.data.prepare_for_lock()?;
        self.data.prepare()?;
        let lock = lock::take(&self.data)?;
        Self::write_missing(kept)?;
        Ok(lock)
    }

    fn write_missing(kept: &[(PathBuf, Vec<u8>, FileAccess)]) -> Result<(), WriteError> {
        for (path, bytes, access) in kept.iter().filter(|(path, ..)| !path.exists()) {
            durable::write_file(path, bytes, *access)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_compared_by_what_it_is_and_not_by_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("db"), dir.path().join("other"));
        fs::write(&path, "1").unwrap();
        let open = OpenFile { path: path.clone(), is_deleted: false, identity: file_id(&path).unwrap() };
        assert_eq!(presence_at(&open, &path), FilePresence::Present);
        fs::rename(&path, &other).unwrap();
        assert_eq!(
            presence_at(&OpenFile { path: other.clone(), ..open.clone() }, &path),
            FilePresence::Moved { from: path.clone(), to: other.clone() }
        );
        fs::write(&path, "2").unwrap();
        assert_eq!(presence_at(&OpenFile { path: other.clone(), ..open.clone() }, &path), FilePresence::Replaced);
        fs::remove_file(&path).unwrap();
        fs::remove_file(&other).unwrap();
        assert_eq!(presence_at(&OpenFile { is_deleted: true, ..open }, &path), FilePresence::Missing);
    }
}
