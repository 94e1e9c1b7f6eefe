//! Applies a member's whole WAL by running etcd with `--force-new-cluster` on a copy of its data.
//!
//! It never runs on the original data, because a forced etcd would tell the running members that they have been
//! removed.
//!
//! It also never loses log entries. etcd discards entries that this member has not seen committed, even though the
//! majority may have acknowledged them to a client. All entries in the copy are therefore marked as committed first.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_base::datadir::{DataDir, SQLITE_FILE, SQLITE_WAL_FILE};
use quorate_base::durable::{DirError, DirHandle, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PathContext as _, WriteError};
use quorate_base::error::diagnostic;
use quorate_base::job::JobControl;
use quorate_base::{durable, faults};
use quorate_boltdb::wal;
use quorate_boltdb::wal::{HardState, WalTail};

use crate::isolated_etcd::{IsolatedEtcd, IsolatedEtcdError, IsolatedProgram, health_timeout};

/// The reason why the WAL could not be applied.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A file in the data directory is missing or unsafe to use.
    #[error(transparent)]
    Held(#[from] DirError),
    #[error("no write-ahead log in {}", .0.display())]
    WalMissing(PathBuf),
    /// etcd failed to run on the copy.
    #[error("etcd cannot replay this member's write-ahead log")]
    IsolatedEtcd(#[from] IsolatedEtcdError),
}

/// The next step if the WAL cannot be applied. Its entries are lost, but the database is still usable.
const RESTORE_HINT: &str = "restore the newest backup: quorate restore @latest. \
    Alternatively, replace `@latest` with the path of this member's `snap/db` \
     file, and add --skip-hash-check. That file contains all but the most recent writes";

diagnostic! { ReplayError [Write, Held] {
    Self::WalMissing(_) => WalMissing(RESTORE_HINT),
    Self::IsolatedEtcd(error @ IsolatedEtcdError::Ended { .. }) => (error)(RESTORE_HINT),
    Self::IsolatedEtcd(error) => (error),
    Self::Read { .. } => ReadFailed("check the kernel log (dmesg) for disk errors"),
}}

/// Tells the operator about the entries that [`copy`] marks as committed.
pub(crate) const KEPT_WRITES_NOTE: &str =
    "every write that has reached this server is kept, even if its client saw an error";

/// Describes the WAL that [`copy`] has prepared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayInfo {
    /// The number of entries that were marked as committed, although this member had not seen them committed.
    pub uncertain: u64,
}

/// Returns the size in bytes of a copy of the data in use, or 0 if it cannot be determined.
#[must_use]
pub fn size(data: &DataDir) -> u64 {
    data.open_member().ok().flatten().map_or(0, |member| size_of(&member))
}

/// Returns the total size in bytes of the files in a `member` directory that etcd or the SQLite server reads.
#[must_use]
pub fn size_of(member: &DirHandle) -> u64 {
    let length = |dir: &DirHandle, name: &OsStr| dir.stat(name).ok().flatten().map_or(0, |found| found.len());
    let of_sqlite = [SQLITE_FILE, SQLITE_WAL_FILE].map(|name| length(member, OsStr::new(name)));
    let of_etcd = startup_files(member).unwrap_or_default();
    of_sqlite.iter().sum::<u64>() + of_etcd.iter().map(|(dir, name)| length(dir, name)).sum::<u64>()
}

/// Copies the directory `member` to `copy`, and marks all entries in the copied WAL as committed. `progress` receives
/// the number of bytes copied and the total.
pub fn copy(member: &DirHandle, copy: &Path, progress: &mut dyn FnMut(u64, u64)) -> Result<ReplayInfo, ReplayError> {
    faults::point("restore::replay").on("copy", member.path())?;
    durable::create_dir_all(&copy.join("snap"), PRIVATE_DIR_MODE)?;
    durable::create_dir_all(&copy.join("wal"), PRIVATE_DIR_MODE)?;
    let all = size_of(member);
    let mut done = 0;
    for (dir, name) in startup_files(member)? {
        // etcd is not running, so a file that has disappeared was removed by something else.
        let path = dir.path().join(&name);
        let source = dir.file(&name)?.ok_or_else(|| DirError::Replaced(path.clone()))?;
        let size = source.metadata().on("stat", &path)?.len();
        if dir.path().ends_with("wal") && size > wal::MAX_SEGMENT_BYTES {
            return Err(DirError::Large { path, size, limit: wal::MAX_SEGMENT_BYTES }.into());
        }
        let to = copy.join(dir.path().file_name().unwrap_or_default()).join(&name);
        let target = durable::create(&to, PRIVATE_FILE_MODE)?;
        done += durable::copy(&source, &target, &mut |at| progress(done + at, all)).on("copy to", &to)?;
    }
    mark_all_committed(&copy.join("wal"))
}

/// Returns the files that etcd reads at startup: the database, the Raft snapshots and the WAL segments.
fn startup_files(member: &DirHandle) -> Result<Vec<(DirHandle, OsString)>, DirError> {
    let is_wanted = |name: &OsString| {
        let name = name.to_string_lossy();
        name == "db" || [".wal", ".snap", ".snap.db"].iter().any(|ending| name.ends_with(ending))
    };
    let mut found = Vec::new();
    for part in ["snap", "wal"] {
        let missing = || DirError::Missing(member.path().join(part));
        let dir = member.open_dir(part)?.ok_or_else(missing)?;
        for name in dir.names()?.into_iter().filter(is_wanted) {
            found.push((dir.reopen()?, name));
        }
    }
    Ok(found)
}

/// Appends a hard state to the WAL in `log` that commits every entry in it.
fn mark_all_committed(log: &Path) -> Result<ReplayInfo, ReplayError> {
    let unreadable = |path: &Path| {
        let path = path.to_path_buf();
        move |source| ReplayError::Read { path, source }
    };

    let entries = fs::read_dir(log).map_err(unreadable(log))?;
    let segments =
        entries.flatten().map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|e| e == "wal"));
    let Some(last) = segments.max() else { return Err(ReplayError::WalMissing(log.to_path_buf())) };

    let file = durable::open_read_write(&last)?;
    let end = match WalTail::read(io::BufReader::new(&file)) {
        Ok(end) => end,
        // Leave a corrupt WAL to etcd, which reports the problem in more detail.
        Err(error) if error.kind() == ErrorKind::InvalidData => return Ok(ReplayInfo::default()),
        Err(source) => return Err(unreadable(&last)(source)),
    };

    let before =
        wal::first_index(&last.file_name().unwrap_or_default().to_string_lossy()).map(|first| first.saturating_sub(1));
    let last_index = end.last_entry.map(|entry| entry.index).or(before);
    let Some(state) = end.state else { return Ok(ReplayInfo::default()) };
    let Some(newest) = last_index else { return Ok(ReplayInfo::default()) };
    if newest <= state.commit {
        return Ok(ReplayInfo::default());
    }

    let record = end.append_hard_state(HardState { commit: newest, ..state });
    replace_end(&file, &last, end.at, &record)?;
    Ok(ReplayInfo { uncertain: newest - state.commit })
}

/// Writes `record` at offset `at` and zeroes the rest of the file, which may contain a torn record.
fn replace_end(file: &File, path: &Path, at: u64, record: &[u8]) -> Result<(), ReplayError> {
    let found = file.metadata().map_err(|source| ReplayError::Read { path: path.to_path_buf(), source })?;
    durable::set_length(file, path, at)?;
    durable::write_at(file, path, record, at)?;
    durable::set_length(file, path, found.len().max(at + record.len() as u64))?;
    Ok(())
}

/// Runs an isolated etcd on a copy of `bytes` bytes until it has applied the whole WAL, and then stops it.
pub async fn run(
    isolated: &IsolatedEtcd<'_>,
    program: &IsolatedProgram,
    bytes: u64,
    control: &JobControl,
) -> Result<(), ReplayError> {
    let mut running = isolated.start(program).await?;
    let asked = async {
        let mut client = running.client(health_timeout(bytes)).await?;
        // On a single member, a linearizable read succeeds only after all entries have been applied.
        let read = async || client.revision().await.map_err(|why| why.to_string());
        running.until(health_timeout(bytes), control, read).await
    };
    let asked = asked.await;
    let stopped = running.stop().await;
    asked?;
    Ok(stopped?)
}
