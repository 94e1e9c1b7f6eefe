//! Reads etcd's write-ahead log (WAL) to find out which member it belongs to, where it ends, and what clients wrote.
//!
//! These functions never change any file, and can be used while etcd is running.

use std::ffi::OsString;
use std::io::{self, BufReader};

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirError, DirHandle, PathContext as _};
use quorate_base::raft::LogPosition;
use quorate_boltdb::client_writes::{ClientWriteCounter, is_v2_write};
use quorate_boltdb::raft_snapshot;
use quorate_boltdb::wal::{WalTail, first_index, next_entry};
use quorate_plan::cluster_record::MemberIdentity;

use crate::keys::QUORATE_KEY_PREFIX;

/// The maximum size of a Raft snapshot file to read. It contains only the membership and any data from the v2 API.
const MAX_RAFT_SNAPSHOT_BYTES: u64 = 256 << 20;

/// The position and identity at the end of a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// The member and cluster that the WAL belongs to.
    pub identity: MemberIdentity,
    /// The position of the last entry, or of the Raft snapshot that replaces it.
    pub last: LogPosition,
    /// The last known commit index. etcd writes it at the start of each segment and with each batch of entries.
    pub committed: Option<u64>,
    /// The modification time of the segment that contains the last entry, in Unix seconds. Starting etcd also updates
    /// it.
    pub written: Option<u64>,
}

/// Returns the member and cluster that the WAL belongs to, which are stored in the first sector of each segment.
/// Returns `None` if the WAL cannot be read, and leaves it to etcd to report the problem.
pub fn log_identity(data: &DataDir) -> Option<MemberIdentity> {
    log_identity_of(&data.open_member().ok()??)
}

/// Like [`log_identity`], for any `member` directory.
pub fn log_identity_of(member: &DirHandle) -> Option<MemberIdentity> {
    const SECTOR: u64 = 512;
    let (log, segments) = list_segments(member).ok()??;
    let head = |name| WalTail::read(io::Read::take(log.file(name).ok()??, SECTOR)).ok()?.identity;
    segments.iter().rev().find_map(head).map(to_member_identity)
}

fn to_member_identity((member, cluster): (u64, u64)) -> MemberIdentity {
    MemberIdentity { cluster_id: format!("{cluster:x}"), member_id: format!("{member:x}") }
}

/// Reads the end of this server's WAL. Returns `None` if the WAL is missing or blank.
///
/// # Errors
/// Fails if the WAL cannot be read, or is damaged.
pub fn log_end(data: &DataDir) -> Result<Option<LogEnd>, DirError> {
    data.open_member()?.map_or(Ok(None), |member| log_end_of(&member))
}

/// Like [`log_end`], but for any `member` directory, such as one in retired data.
///
/// # Errors
/// Fails if the WAL cannot be read, or is damaged.
pub fn log_end_of(member: &DirHandle) -> Result<Option<LogEnd>, DirError> {
    let Some((log, segments)) = list_segments(member)? else { return Ok(None) };
    // Search backward, because the newest segment may not have any entries yet.
    for name in segments.iter().rev() {
        let path = log.path().join(name);
        // etcd may have purged the segment in the meantime, because a Raft snapshot covers it.
        let Some(file) = log.file(name)? else { continue };
        let written = file.metadata().and_then(|found| found.modified()).map(clock::unix_seconds).ok();
        let tail: io::Result<WalTail> = WalTail::read(BufReader::with_capacity(1 << 18, file));
        let tail = tail.on("read", &path)?;
        if let (Some(last), Some(identity)) = (tail.position(), tail.identity.map(to_member_identity)) {
            return Ok(Some(LogEnd { identity, last, committed: tail.state.map(|state| state.commit), written }));
        }
    }
    Ok(None)
}

/// Counts the client writes after the position `known` in the WAL of a `member` directory.
///
/// Returns `None` if there are no such writes. Returns `Some(0)` if they cannot be counted because the WAL starts after
/// `known`, as it does once etcd has purged old segments.
///
/// # Errors
/// Fails if the WAL cannot be read, or is damaged.
pub fn writes_after(member: &DirHandle, known: LogPosition) -> Result<Option<u64>, DirError> {
    Ok(read_writes(member, known)?.and_then(|writes| writes.count()))
}

/// Counts the client writes after the entry with this `index`, whatever its term. Returns `None` if there is no WAL.
///
/// # Errors
/// Fails if the WAL cannot be read, or is damaged.
pub fn writes_after_index(member: &DirHandle, index: u64) -> Result<Option<u64>, DirError> {
    Ok(read_writes(member, LogPosition { term: 0, index })?.map(|writes| writes.count_after(index)))
}

/// Counts the entries of any kind after the entry with this `index`. Returns `None` if there is no WAL.
///
/// # Errors
/// Fails if the WAL cannot be read, or is damaged.
pub fn entries_after_index(member: &DirHandle, index: u64) -> Result<Option<u64>, DirError> {
    Ok(read_writes(member, LogPosition { term: 0, index })?.map(|writes| writes.entries_after(index)))
}

/// Checks whether the WAL proves that no client has ever written a key, a lease or a user.
///
/// # Errors
/// Fails if the WAL cannot be read, or is damaged.
pub fn was_never_written(member: &DirHandle) -> Result<bool, DirError> {
    Ok(read_writes(member, LogPosition::default())?.is_some_and(|writes| writes.is_untouched()))
}

fn read_writes(member: &DirHandle, known: LogPosition) -> Result<Option<ClientWriteCounter<'static>>, DirError> {
    let Some((log, segments)) = list_segments(member)? else { return Ok(None) };
    let mut writes = ClientWriteCounter::new(known, QUORATE_KEY_PREFIX.as_bytes());
    for (name, next) in segments.iter().zip(segments.iter().skip(1).map(Some).chain([None])) {
        // Skip a segment if all of its entries precede `known`.
        if next.and_then(|next| first_index(&next.to_string_lossy())).is_some_and(|first| first <= known.index) {
            continue;
        }
        let Some(file) = log.file(name)? else { continue };
        writes.read(BufReader::with_capacity(1 << 18, file)).on("read", &log.path().join(name))?;
    }
    Ok(Some(writes))
}

/// Checks whether clients have written data through the v2 API, which makes etcd 3.6 exit at startup.
///
/// Like etcd 3.6, this checks the newest Raft snapshot (`AssertNoV2StoreContent` in `server/storage/util.go`) and the
/// entries after it (`v2ToV3Request` in `server/etcdserver/apply_v2.go`).
///
/// # Errors
/// Fails if the WAL cannot be read, or is damaged.
pub fn has_v2_data(data: &DataDir) -> Result<bool, DirError> {
    let Some(member) = data.open_member()? else { return Ok(false) };

    let mut since = 0;
    if let Some(snap) = member.open_dir("snap")? {
        let mut names = snap.names()?;
        names.retain(|name| name.to_string_lossy().ends_with(".snap"));
        // The names start with the term and the index, so the greatest name is the newest snapshot.
        if let Some(newest) = names.iter().max() {
            let path = snap.path().join(newest);
            let bytes = snap.read(newest, MAX_RAFT_SNAPSHOT_BYTES)?.unwrap_or_default();
            let read = raft_snapshot::decode(&bytes).and_then(|found| Ok((found, raft_snapshot::has_v2_data(&bytes)?)));
            let (snapshot, has_v2_data) = read.map_err(io::Error::other).on("read", &path)?;
            if has_v2_data {
                return Ok(true);
            }
            since = snapshot.index;
        }
    }

    let Some((log, segments)) = list_segments(&member)? else { return Ok(false) };
    for (name, next) in segments.iter().zip(segments.iter().skip(1).map(Some).chain([None])) {
        if next.and_then(|next| first_index(&next.to_string_lossy())).is_some_and(|first| first <= since) {
            continue;
        }
        let Some(file) = log.file(name)? else { continue };
        let mut file = BufReader::with_capacity(1 << 18, file);
        while let Some(entry) = next_entry(&mut file).on("read", &log.path().join(name))? {
            if entry.position.index > since && is_v2_write(&entry.data) {
                return Ok(true);
            }
        }
    }

    Ok(false)
}

/// Returns the WAL directory and the names of its segments, oldest first.
fn list_segments(member: &DirHandle) -> Result<Option<(DirHandle, Vec<OsString>)>, DirError> {
    let Some(log) = member.open_dir("wal")? else { return Ok(None) };
    let mut segments: Vec<OsString> = log.names()?;
    segments.retain(|name| name.to_string_lossy().ends_with(".wal"));
    segments.sort();
    Ok(Some((log, segments)))
}
