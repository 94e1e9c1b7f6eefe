//! Manages the local copy of a shared database. It checks that the journal continues from the copy, and otherwise
//! fetches a new copy.
//!
//! A new copy starts from the newest image, and the engine then applies the entries after it. An old copy is deleted
//! only if the database's history is known to contain it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_base::clock;
use quorate_base::datadir::{DataDir, Datastore, SQLITE_FILE};
use quorate_base::durable;
use quorate_base::durable::WriteError;
use quorate_base::error::diagnostic;
use quorate_boltdb::keyspace::{KeyChange, KeyRecord, Revision};
use quorate_boltdb::membership::{InitialMembership, MembershipError};

use super::entry::{EntryBucket, EntryBuilder, EntryPair, EntryReader, MalformedEntry};
use super::error::DatabaseError;
use super::image::{self, ImageError, ImageManifest};
use super::journal::{JournalBreak, confirm_loss, new_mark, successors};
use super::lineage::{CopyHistory, CopyVerdict, Lineage};
use super::set_aside;
use super::tables::{DatabaseResult, DatabaseTables, JournalPosition, SharedDatabase};
use crate::import::{ImportError, import};
use crate::log::{LogLevel, log};
use crate::lost_writes::LaterWrites;
use crate::store::{DataChecksum, SqliteStore, StoreError, StoreIdentity};
use crate::{lost_writes, store};

/// The key of the first pair in the first entry. Its value is the cluster ID.
const CLUSTER_ID_KEY: &[u8] = b"cluster";

/// A failure to check or fetch the local copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Image(ImageError),
}

diagnostic! { CopyError [Database, Store, Write, Import, Image] {
    Self::Membership(_) => InvalidConfiguration("set node-ip to an address that no other server uses"),
}}

impl From<ImageError> for CopyError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Database(error) => Self::Database(error),
            other @ ImageError::File(_) => Self::Image(other),
        }
    }
}

/// The location of a local copy, and the server that it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct CopySpec<'a> {
    /// The `member` directory.
    pub member: &'a Path,
    /// The server's member name.
    pub name: &'a str,
    pub peer_urls: &'a [String],
}

/// Bootstraps the cluster `id` in an empty database, with `keys` as its first revision. Returns false if another server
/// did so first.
pub async fn bootstrap(tables: &mut dyn DatabaseTables, id: u64, keys: &[(Vec<u8>, Vec<u8>)]) -> DatabaseResult<bool> {
    let mut draft = EntryBuilder::default();
    draft.push(EntryPair { bucket: EntryBucket::Identity, key: CLUSTER_ID_KEY, value: Some(&id.to_be_bytes()) });
    for (sub, (key, value)) in keys.iter().enumerate() {
        // An empty store is at revision 1.
        let revision = Revision { main: 2, sub: i64::try_from(sub).unwrap_or(i64::MAX) };
        let record = KeyRecord { revision, is_tombstone: false, key };
        draft.push_change(&KeyChange { record, create_revision: 2, version: 1, lease: 0, value });
    }
    let mark = new_mark(tables)?;
    match tables.append(JournalPosition::default(), mark, &draft.finish(0)).await {
        // If only the reply was lost, the entry has this mark.
        Err(error) if error.is_transient() => match tables.mark_of(1).await? {
            Some(found) => Ok(found == mark),
            None => Err(error),
        },
        added => added,
    }
}

/// Returns the ID of the cluster in the database, or `None` if the database is empty.
pub async fn cluster_id(tables: &mut dyn DatabaseTables) -> DatabaseResult<Option<u64>> {
    if tables.newest().await?.seq == 0 {
        return Ok(None);
    }
    if let Some(image) = tables.newest_image().await? {
        return Ok(Some(image.cluster));
    }
    let page = tables.next_entry(0).await?;
    let Some(first) = page.entries.first().filter(|first| first.position.seq == 1) else {
        // The first entry is deleted only after an image is complete, so an image may have appeared just now.
        let image = tables.newest_image().await?.ok_or_else(|| DatabaseError::DamagedImage(tables.place()))?;
        return Ok(Some(image.cluster));
    };
    let EntryPair { value, .. } = EntryReader::parse(&first.data)?.next().ok_or(MalformedEntry)??;
    Ok(Some(value.and_then(|id| id.try_into().ok()).map(u64::from_be_bytes).ok_or(MalformedEntry)?))
}

/// Fails if two hosts of the endpoint accept writes and have different histories, because the servers would otherwise
/// be split between them. Several addresses of the same primary are allowed, and a host that does not respond is
/// skipped.
pub async fn check_single_primary(database: &dyn SharedDatabase) -> DatabaseResult<()> {
    const HOST_TIMEOUT: Duration = Duration::from_secs(2);
    let hosts = database.each_host();
    if hosts.len() < 2 {
        return Ok(());
    }
    let ask = |mut host: Box<dyn DatabaseTables>| async move {
        let newest = tokio::time::timeout(HOST_TIMEOUT, host.newest()).await.ok()?.ok()?;
        (newest.seq > 0).then_some((host, newest))
    };
    let mut writable: Vec<_> = join_all(hosts.into_iter().map(ask)).await.into_iter().flatten().collect();
    writable.sort_by_key(|(_, newest)| newest.seq);
    let Some((most_advanced, newest)) = writable.pop() else { return Ok(()) };
    for (mut other, _) in writable {
        if other.mark_of(newest.seq).await? != Some(newest.mark) {
            return Err(DatabaseError::TwoPrimaries(other.place(), most_advanced.place()));
        }
    }
    Ok(())
}

/// Ensures that there is a local copy from which the journal continues, and fetches a new copy if necessary. Returns
/// false if there is neither a copy nor any data in the database.
///
/// # Errors
/// [`DatabaseError::WentBack`] if an operator must choose between the copy and the database. The copy is unchanged.
pub fn ensure<'a>(database: &'a Arc<dyn SharedDatabase>, spec: CopySpec<'a>) -> BoxFuture<'a, Result<bool, CopyError>> {
    Box::pin(async move {
        let member = spec.member;
        let tables = &mut *database.clone().tables();
        check_single_primary(&**database).await?;
        tables.prepare().await?;

        let cluster = cluster_id(tables).await?;
        let verdict = match (member.join(SQLITE_FILE).exists().then(|| read_history(member)), cluster) {
            (None, None) => return Ok(false),
            (None, Some(_)) => CopyVerdict::Contained,
            (Some(Err(error)), Some(_)) if error.is_damaged() => CopyVerdict::Damaged,
            (Some(Err(error)), _) => return Err(error.into()),
            (Some(Ok(copy)), None) => {
                return Err(
                    DatabaseError::WentBack { place: tables.place(), known: copy.position.seq, newest: 0 }.into()
                );
            }
            (Some(Ok(copy)), Some(cluster)) => match check_continuity(tables, cluster, member, &copy).await? {
                None | Some(CopyVerdict::Contained) if set_aside::is_marked_damaged(member) => CopyVerdict::Damaged,
                None => return Ok(true),
                Some(CopyVerdict::Contained) => CopyVerdict::Contained,
                Some(verdict) => {
                    set_aside::record_served_revision(member, copy.version.revision)?;
                    verdict
                }
            },
        };

        mark_as_copy(member, database.datastore())?;
        if verdict == CopyVerdict::Contained {
            set_aside::discard(member)?;
        } else {
            set_aside::move_aside(member, database.datastore(), verdict)?;
            log(LogLevel::Warn, "moved the local copy aside; fetching a new copy", &[]);
        }

        fetch(tables, cluster.unwrap_or_default(), spec).await?;
        Ok(true)
    })
}

/// Returns `None` if the journal continues from the copy. Otherwise, returns what discarding the copy would lose.
async fn check_continuity(
    tables: &mut dyn DatabaseTables,
    cluster: u64,
    member: &Path,
    copy: &CopyHistory,
) -> DatabaseResult<Option<CopyVerdict>> {
    let known = copy.position;
    let verdict = match successors(known, tables.next_entry(known.seq).await?) {
        _ if known.seq == 0 && copy.version.revision > 1 => CopyVerdict::Ahead(0),
        Ok(_) if known.seq > 0 || copy.cluster == cluster => return Ok(None),
        _ if known.seq == 0 => CopyVerdict::Contained,
        Ok(_) | Err(JournalBreak::Lost) => CopyVerdict::Unrelated,
        Err(JournalBreak::Trimmed) => match tables.newest_image().await? {
            Some(image) => match image::manifest(tables, image.seq).await? {
                Some(manifest) => judge(&manifest.lineage, image.cluster, member, copy),
                None => CopyVerdict::Unknown,
            },
            None => CopyVerdict::Unrelated,
        },
    };

    if verdict == CopyVerdict::Unrelated {
        return Err(confirm_loss(tables, known).await);
    }
    Ok(Some(verdict))
}

/// Determines what the copy in `member`, whose history is `copy`, has that the history `other` of `cluster` lacks.
#[must_use]
pub fn judge(other: &Lineage, cluster: u64, member: &Path, copy: &CopyHistory) -> CopyVerdict {
    other.judge(cluster, copy, |fork| {
        let counted = read(member, |connection| lost_writes::since(connection, fork));
        counted.unwrap_or(LaterWrites::Uncounted)
    })
}

/// Judges the copy that was moved to the directory `kept` against the new copy in `member`, which must be up to date,
/// and records the verdict. `old` is the history of the moved copy, unless that is unreadable.
pub fn judge_replaced(member: &Path, kept: &Path, old: Option<&CopyHistory>) -> Result<CopyVerdict, CopyError> {
    let new = read_history(member)?;
    let moved = kept.join(DataDir::MEMBER_NAME);
    let verdict = old.map_or(CopyVerdict::Damaged, |old| judge(&new.lineage, new.cluster, &moved, old));
    if verdict != CopyVerdict::Unrelated {
        set_aside::record_verdict(kept, verdict)?;
    }
    Ok(verdict)
}

/// How a local copy's history relates to the database's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyRelation {
    /// The database has everything that the copy has.
    Contained,
    /// The copy has everything that the database has, and more.
    Ahead,
    /// Each may have something that the other lacks.
    Diverged,
}

/// Compares the history of the local copy in `member` with the history of the database, whose cluster ID is `cluster`.
pub async fn relation(
    tables: &mut dyn DatabaseTables,
    cluster: u64,
    member: &Path,
    copy: &CopyHistory,
) -> DatabaseResult<CopyRelation> {
    match check_continuity(tables, cluster, member, copy).await {
        Ok(None | Some(CopyVerdict::Contained)) => Ok(CopyRelation::Contained),
        Ok(Some(_)) => {
            // The copy is ahead if another server was reset to an earlier point in this copy's history, and nothing was
            // written since.
            let newest = tables.newest().await?;
            let kept = image::manifest(tables, newest.seq).await?.and_then(|manifest| manifest.same_data_as);
            let is_ahead = kept.is_some_and(|kept| copy.lineage.contains(kept) == Some(true));
            Ok(if is_ahead { CopyRelation::Ahead } else { CopyRelation::Diverged })
        }
        Err(DatabaseError::WentBack { .. }) => {
            let newest = tables.newest().await?;
            // A copy made by an earlier version of quorate has no lineage for its older entries.
            let is_ahead = copy.lineage.contains(newest).unwrap_or(cluster == copy.cluster);
            Ok(if is_ahead { CopyRelation::Ahead } else { CopyRelation::Diverged })
        }
        Err(error) => Err(error),
    }
}

async fn newest_image_lineage(tables: &mut dyn DatabaseTables) -> DatabaseResult<Option<Lineage>> {
    let Some(image) = tables.newest_image().await? else { return Ok(None) };
    Ok(image::manifest(tables, image.seq).await?.map(|manifest| manifest.lineage))
}

/// Checks whether the database's history includes the entry at `position`, even if it has since been trimmed.
pub async fn has_entry(tables: &mut dyn DatabaseTables, position: JournalPosition) -> DatabaseResult<bool> {
    Ok(tables.mark_of(position.seq).await? == Some(position.mark)
        || newest_image_lineage(tables).await?.is_some_and(|lineage| lineage.contains(position) == Some(true)))
}

/// Checks whether `cluster` is a former ID of the database's cluster, from before a reset or restore.
pub async fn descends_from(tables: &mut dyn DatabaseTables, cluster: u64) -> DatabaseResult<bool> {
    Ok(newest_image_lineage(tables).await?.is_some_and(|lineage| lineage.descends_from(cluster)))
}

/// Marks the directory `member` as holding a local copy, which would otherwise be mistaken for a standalone SQLite
/// datastore.
pub fn mark_as_copy(member: &Path, datastore: Datastore) -> Result<(), WriteError> {
    durable::create_dir(member, durable::PRIVATE_DIR_MODE)?;
    datastore.mark().map_or(Ok(()), |mark| durable::write_file(&member.join(mark), b"", durable::PRIVATE_FILE_MODE))
}

/// Creates a local copy from the newest image, or an empty copy if there is no image.
async fn fetch(tables: &mut dyn DatabaseTables, cluster: u64, spec: CopySpec<'_>) -> Result<(), CopyError> {
    let member = spec.member;
    let image = tables.newest_image().await?;
    let cluster = image.map_or(cluster, |image| image.cluster);
    let membership =
        InitialMembership::new(&[(spec.name.to_owned(), spec.peer_urls.to_vec())], &format!("{cluster:x}"))?;
    let identity = StoreIdentity { cluster_id: cluster, member_id: membership.ids().next().unwrap_or_default() };

    let fetched_ms = clock::unix_millis(clock::now()).cast_signed();
    let finish = |connection: &rusqlite::Connection, manifest: &ImageManifest| {
        store::set_setting(connection, store::FETCHED_SETTING, fetched_ms)?;
        store_position(connection, manifest.position, &manifest.lineage)?;
        store::set_setting(connection, store::SILENT_CHANGES_SETTING, manifest.silent_changes)?;
        // The image lists the server that created it as the only member.
        connection.execute("DELETE FROM bucket WHERE name = 'members'", [])?;
        for one in &membership.members {
            store::set_pair(connection, "members", one.key().as_bytes(), one.json().as_bytes())?;
        }
        store::set_pair(connection, "meta", b"confState", membership.conf_state_json().as_bytes())
    };

    let Some(image) = image else {
        return Ok(SqliteStore::create(member, identity, |connection| finish(connection, &ImageManifest::default()))?);
    };

    let unpacked = durable::create_anonymous(member)?;
    let manifest = image::download(tables, image, &unpacked).await?;
    match import(&unpacked, member, identity, |connection| finish(connection, &manifest)) {
        // An image from an earlier version has no checksum, so its damage only shows now.
        Err(ImportError::Read(_)) => Err(image::report_damage(tables, image).await.into()),
        imported => Ok(imported?),
    }
}

fn store_position(
    connection: &rusqlite::Connection,
    position: JournalPosition,
    lineage: &Lineage,
) -> rusqlite::Result<()> {
    store::set_setting(connection, store::SEQ_SETTING, position.seq)?;
    store::set_setting(connection, store::MARK_SETTING, position.mark)?;
    DataChecksum::compute(connection)?.store(connection)?;
    lineage.store(connection)
}

/// Reads the history of the data in the directory `member`. Data that is not a local copy has the default position.
pub fn read_history(member: &Path) -> Result<CopyHistory, StoreError> {
    read(member, CopyHistory::read)
}

/// Fails if the local copy in the directory `member` does not match its checksum.
pub fn verify(member: &Path) -> Result<(), StoreError> {
    read(member, |connection| match DataChecksum::stored(connection)? {
        Some(stored) => stored.verify(DataChecksum::compute(connection)?),
        None => Ok(()),
    })
}

fn read<T>(member: &Path, query: impl FnOnce(&rusqlite::Connection) -> rusqlite::Result<T>) -> Result<T, StoreError> {
    let store = SqliteStore::open(member)?;
    query(&store.connect()?).map_err(|source| store.sqlite_error("read", source))
}

/// Turns the data in the directory `member` into a local copy of the image that was created from it.
pub fn adopt(member: &Path, datastore: Datastore, manifest: &ImageManifest) -> Result<(), CopyError> {
    let store = SqliteStore::open(member)?;
    let connection = store.connect()?;
    let update = || {
        let transaction = connection.unchecked_transaction()?;
        store_position(&transaction, manifest.position, &manifest.lineage)?;
        store::set_setting(&transaction, store::SILENT_CHANGES_SETTING, manifest.silent_changes)?;
        transaction.commit()
    };
    update().map_err(|source| store.sqlite_error("write", source))?;
    Ok(mark_as_copy(member, datastore)?)
}
