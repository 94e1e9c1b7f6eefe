//! Determines what clients have written to a SQLite file since an earlier point in its history.
//!
//! Changes to keys, users and roles count as writes. Changes to leases and to quorate's own keys do not. A count is
//! either exact or left out.

use quorate_base::raft::LogPosition;
use quorate_boltdb::client_writes::WRITE_PROBE_PREFIX;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::auth::table::AuthTable;
use crate::store;
use crate::store::RowKind;

/// The prefixes of the keys that quorate writes itself.
const OWN_PREFIXES: [&[u8]; 2] = [b"/quorate/", WRITE_PROBE_PREFIX];
/// The settings that hold the version of the data when a restore, reset or migration created the file.
const ORIGIN_SETTINGS: [&str; 2] = ["origin-revision", "origin-auth"];
/// The settings that hold a range of revisions that has no writes, and ends with the last revision bump.
const BUMP_SETTINGS: [&str; 2] = ["quiet-from", "bumped-to"];

/// A point in the history of the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataVersion {
    pub revision: i64,
    /// Twice etcd's auth revision, plus one while authentication is enabled, because enabling it does not increase the
    /// auth revision. It is `None` in records from earlier versions.
    #[serde(default)]
    pub auth: Option<u64>,
}

impl DataVersion {
    pub(crate) fn of(revision: i64, table: &AuthTable) -> Self {
        Self { revision, auth: Some(table.revision.saturating_mul(2) + u64::from(table.is_enabled)) }
    }

    /// Reads the current version of the data in a file.
    pub fn read(connection: &Connection) -> rusqlite::Result<Self> {
        Ok(Self::of(store::newest_revision(connection)?, &AuthTable::load(connection)?))
    }

    /// Encodes the version for the cluster record, which has etcd's Raft position in its place.
    #[must_use]
    pub fn to_position(self) -> LogPosition {
        LogPosition { term: self.auth.unwrap_or_default(), index: self.revision.unsigned_abs() }
    }

    /// Decodes the result of [`Self::to_position`].
    #[must_use]
    pub fn from_position(position: LogPosition) -> Self {
        Self { revision: position.index.cast_signed(), auth: Some(position.term).filter(|auth| *auth > 0) }
    }
}

/// The writes that a file has and that an earlier version of its data lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaterWrites {
    Exactly(u64),
    /// There may be writes, but they cannot be counted.
    Uncounted,
}

impl LaterWrites {
    fn plus(self, other: Self) -> Self {
        match (self, other) {
            (Self::Exactly(one), Self::Exactly(other)) => Self::Exactly(one + other),
            _ => Self::Uncounted,
        }
    }

    /// Returns `None` if there are no writes. Otherwise it returns their number, or 0 if that is unknown.
    #[must_use]
    pub const fn reported(self) -> Option<u64> {
        match self {
            Self::Exactly(0) => None,
            Self::Exactly(writes) => Some(writes),
            Self::Uncounted => Some(0),
        }
    }
}

fn read_pair(connection: &Connection, [first, second]: [&str; 2]) -> rusqlite::Result<Option<(i64, i64)>> {
    Ok(store::setting(connection, first)?.zip(store::setting(connection, second)?))
}

/// Records that the history of a new file begins with its current data.
pub(crate) fn record_origin(connection: &Connection) -> rusqlite::Result<()> {
    let DataVersion { revision, auth } = DataVersion::read(connection)?;
    store::set_setting(connection, ORIGIN_SETTINGS[0], revision)?;
    store::set_setting(connection, ORIGIN_SETTINGS[1], auth.unwrap_or_default().cast_signed())
}

/// Records a revision bump, so that it is not mistaken for writes that have been compacted. It must be called before
/// the bump's compaction is stored.
pub(crate) fn record_bump(connection: &Connection, to: i64) -> rusqlite::Result<()> {
    let compacted = store::compact_revision(connection)?;
    let mut newest_first = connection.prepare("SELECT rev, key FROM log WHERE kind <> ?1 ORDER BY id DESC")?;
    let mut rows = newest_first.query([RowKind::Bump as i64])?;
    let mut from = compacted.max(1);
    while let Some(row) = rows.next()? {
        let revision = row.get(0)?;
        if revision <= from || !is_own_key(row.get_ref(1)?.as_blob()?) {
            from = from.max(revision);
            break;
        }
    }
    let from = read_pair(connection, BUMP_SETTINGS)?.filter(|(_, to)| *to == from).map_or(from, |(from, _)| from);
    store::set_setting(connection, BUMP_SETTINGS[0], from)?;
    store::set_setting(connection, BUMP_SETTINGS[1], to)
}

fn is_own_key(key: &[u8]) -> bool {
    OWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns the writes since a restore, reset or migration created the file.
pub fn since_origin(connection: &Connection) -> rusqlite::Result<LaterWrites> {
    let Some((revision, auth)) = read_pair(connection, ORIGIN_SETTINGS)? else { return Ok(LaterWrites::Uncounted) };
    since(connection, DataVersion { revision, auth: Some(auth.cast_unsigned()) })
}

/// Returns the writes after `earlier`, which must be a version that the file's data once had.
pub fn since(connection: &Connection, earlier: DataVersion) -> rusqlite::Result<LaterWrites> {
    let now = DataVersion::read(connection)?;
    Ok(key_writes(connection, earlier.revision, now.revision)?.plus(auth_writes(earlier.auth, now.auth)))
}

fn key_writes(connection: &Connection, after: i64, newest: i64) -> rusqlite::Result<LaterWrites> {
    let after =
        read_pair(connection, BUMP_SETTINGS)?.filter(|(from, _)| *from <= after).map_or(after, |(_, to)| to.max(after));
    // A compaction removes overwritten values and deletions. Every bump also compacts.
    if after > newest || (after < newest && store::compact_revision(connection)? > after) {
        return Ok(LaterWrites::Uncounted);
    }
    let mut writes = 0;
    let mut last = after;
    store::scan_keys_in(connection, store::first_row_from(connection, after + 1)?..i64::MAX, |row, _| {
        if row.revision > last && row.kind != RowKind::Bump && !is_own_key(row.key) {
            writes += 1;
            last = row.revision;
        }
        Ok(true)
    })?;
    Ok(LaterWrites::Exactly(writes))
}

/// Compares two values of [`DataVersion::auth`]. Changes are never counted, because the auth revision does not show how
/// often authentication was enabled.
fn auth_writes(earlier: Option<u64>, now: Option<u64>) -> LaterWrites {
    let never_changed = DataVersion::of(0, &AuthTable::default()).auth;
    if now == earlier.or(never_changed) { LaterWrites::Exactly(0) } else { LaterWrites::Uncounted }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_plan::revision::RevisionBump;

    use super::LaterWrites::{Exactly, Uncounted};
    use super::*;
    use crate::api::proto::PutRequest;
    use crate::auth::access::Caller;
    use crate::auth::change::AuthChange;
    use crate::engine::handle::Engine;
    use crate::engine::state::EngineSettings;
    use crate::store::{SqliteStore, StoreIdentity};

    /// Returns the writes since the origin after these steps.
    async fn writes_after(steps: &[&str]) -> LaterWrites {
        let dir = tempfile::tempdir().unwrap();
        SqliteStore::create(dir.path(), StoreIdentity { cluster_id: 1, member_id: 1 }, record_origin).unwrap();
        let settings = EngineSettings { quota: None, shortest_lease: 1, election_timeout: Duration::ZERO };
        let engine = Engine::open(dir.path(), settings).unwrap();
        for step in steps {
            match *step {
                "bump" => drop(engine.bump_revision(RevisionBump { by: 10_000, above: 0 }).await.unwrap()),
                "compact" => drop(engine.compact(engine.header().revision, true).await.unwrap()),
                "role" => drop(engine.change_auth(Caller::Server, AuthChange::AddRole("r".into())).await.unwrap()),
                key => {
                    let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
                    engine.put(&Caller::Server, put).await.unwrap();
                }
            }
        }
        engine.run_exclusive(|connection| since_origin(connection).unwrap()).await.unwrap()
    }

    #[tokio::test]
    async fn counts_are_exact_or_left_out() {
        for (steps, expected) in [
            (&[][..], Exactly(0)),
            (&["/quorate/servers/a"], Exactly(0)),
            (&["/a", "/quorate/servers/a", "/a"], Exactly(2)),
            (&["role"], Uncounted),
            (&["bump"], Exactly(0)),
            (&["/quorate/servers/a", "bump", "bump", "/a"], Exactly(1)),
            (&["/a", "bump", "/a"], Uncounted),
            (&["/a", "/a", "compact"], Uncounted),
        ] {
            assert_eq!(writes_after(steps).await, expected, "{steps:?}");
        }
    }
}
