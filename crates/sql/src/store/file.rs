//! Creates, locks, opens and closes the SQLite file. Opening never creates a missing file.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::datadir::{
    Datastore, SQLITE_APPLICATION_ID, SQLITE_AUTH_SCHEMA_VERSION, SQLITE_FILE, SQLITE_LOCK_FILE, SQLITE_SCHEMA_VERSION,
    SQLITE_WAL_FILE,
};
use quorate_base::durable::{PathContext as _, WriteError};
use quorate_base::host::files::{self, FileId, try_lock};
use quorate_base::{durable, host};
use rusqlite::{Connection, OpenFlags, params};

use super::error::StoreError;
use super::rows::truncate_wal;
use crate::wal_integrity::check::{self, SqliteFiles, WalStatus};
use crate::wal_integrity::session::{self, StampSession};

/// The name of the database file while it is being built.
const NEW_FILE: &str = "state.db.new";
/// The schema. `wal_integrity` expects `setting` to be the third table, and to fit into one page.
const SCHEMA: &str = "
    CREATE TABLE log (id INTEGER PRIMARY KEY, rev INTEGER NOT NULL, sub INTEGER NOT NULL, kind INTEGER NOT NULL, creation INTEGER NOT NULL,
        version INTEGER NOT NULL, lease INTEGER NOT NULL, key BLOB NOT NULL, value BLOB NOT NULL);
    CREATE TABLE bucket (name TEXT NOT NULL, k BLOB NOT NULL, v BLOB NOT NULL, PRIMARY KEY (name, k)) WITHOUT ROWID;
    CREATE TABLE setting (name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;";

/// How long a connection waits for a lock held by another connection of this process.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster and the member that a SQLite file belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreIdentity {
    pub cluster_id: u64,
    pub member_id: u64,
}

/// The SQLite file in a `member` directory. It holds `state.lock` until it is dropped, and hands out connections.
#[derive(Debug)]
pub struct SqliteStore {
    path: PathBuf,
    /// The device and inode of the file when it was opened, to detect that it was replaced.
    identity: FileId,
    is_rewriting: AtomicBool,
    /// Whether the write-ahead log is kept when the last connection closes.
    keeps_log: bool,
    /// Stamps each commit. It is `None` for the local copy of a shared database.
    session: Mutex<Option<StampSession>>,
    lock: File,
}

impl SqliteStore {
    /// Locks and opens the database in the directory `member`.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if there is no database, [`StoreError::InUse`] if another server has locked it, and
    /// other errors if it cannot be used.
    pub fn open(member: &Path) -> Result<Self, StoreError> {
        let path = member.join(SQLITE_FILE);
        let Ok(identity) = files::file_id(&path) else { return Err(StoreError::Missing(member.to_path_buf())) };
        let lock = lock(member)?;
        let finding = check_log(member, &lock)?;
        if let Some(mismatch) = finding.mismatch {
            return Err(StoreError::Log { member: member.to_path_buf(), mismatch });
        }
        let is_rewriting = AtomicBool::new(false);
        let session = Mutex::new(None);
        let store = Self { path, identity, is_rewriting, keeps_log: finding.needs_log, session, lock };
        let connection = store.connect()?;
        let number = |pragma| connection.pragma_query_value::<i32, _>(None, pragma, |row| row.get(0));
        let found = number("application_id").and_then(|application| Ok((application, number("user_version")?)));
        match found.map_err(|source| store.sqlite_error("open", source))? {
            (SQLITE_APPLICATION_ID, SQLITE_SCHEMA_VERSION | SQLITE_AUTH_SCHEMA_VERSION) => Ok(store),
            // SQLite treats an empty file as a new database, but here it means that the data was lost.
            (0, 0) if std::fs::metadata(&store.path).is_ok_and(|file| file.len() == 0) => {
                let empty = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_NOTADB);
                Err(store.sqlite_error("open", rusqlite::Error::SqliteFailure(empty, Some("it is empty".into()))))
            }
            _ => Err(StoreError::Foreign(store.path)),
        }
    }

    /// Opens the database like [`Self::open`], for a server that has no other copy of the data. The caller must call
    /// [`Self::begin_session`] before it writes.
    pub fn open_standalone(member: &Path) -> Result<Self, StoreError> {
        Ok(Self { keeps_log: true, ..Self::open(member)? })
    }

    /// Makes [`Self::commit`] stamp each commit, so that the next start can detect a lost write-ahead log.
    pub fn begin_session(&self) -> Result<(), StoreError> {
        let lock_path = self.dir().join(SQLITE_LOCK_FILE);
        let mut session = StampSession::new(&self.lock, &lock_path).on("stat", &lock_path)?;
        match session.begin(&self.connect()?).map_err(|source| self.sqlite_error("write", source)) {
            Err(error) if !error.is_transient() => return Err(error),
            // A server with a full disk must still start and serve reads.
            _ => *self.session.lock() = Some(session),
        }
        Ok(())
    }

    /// Commits the open transaction on the writer's connection, with a stamp if a session has begun.
    pub fn commit(&self, connection: &Connection) -> rusqlite::Result<()> {
        match self.session.lock().as_mut() {
            Some(session) => session.commit(connection),
            None => connection.prepare_cached("COMMIT")?.execute([]).map(drop),
        }
    }

    /// Checkpoints the whole write-ahead log, and records that the server has stopped cleanly.
    pub fn close(&self, connection: &Connection) -> rusqlite::Result<()> {
        // Checkpoint first, because the final stamp needs space in the write-ahead log.
        truncate_wal(connection)?;
        self.session.lock().take().map_or(Ok(()), |session| session.end(connection))
    }

    /// Creates a database in the directory `member`, and calls `fill` to write its initial rows. The file appears
    /// atomically, and is durable when this returns.
    ///
    /// # Errors
    /// If a database already exists, or the file cannot be written.
    pub fn create(
        member: &Path,
        identity: StoreIdentity,
        fill: impl FnOnce(&Connection) -> rusqlite::Result<()>,
    ) -> Result<(), StoreError> {
        let lock = lock(member)?;
        let path = member.join(SQLITE_FILE);
        let new = member.join(NEW_FILE);
        if path.exists() {
            return Err(StoreError::InUse(path));
        }

        // The lock file may still contain the receipt of a deleted database.
        durable::set_length(&lock, &member.join(SQLITE_LOCK_FILE), 0)?;
        for left in [new.clone(), member.join(format!("{NEW_FILE}-journal"))] {
            durable::remove_file(&left)?;
        }

        // Create the file first, so that only its owner can access it.
        let file = durable::create(&new, durable::PRIVATE_FILE_MODE)?;
        let failed = |source| StoreError::Sqlite { act: "write", path: new.clone(), source };

        let made = || {
            let connection = Connection::open_with_flags(&new, open_flags())?;
            // Skip journaling and syncing here, because the file is synced once before it is renamed.
            connection.execute_batch("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; BEGIN;")?;
            connection.execute_batch(SCHEMA)?;
            connection.pragma_update(None, "application_id", SQLITE_APPLICATION_ID)?;
            connection.pragma_update(None, "user_version", SQLITE_SCHEMA_VERSION)?;
            for (name, id) in [("cluster", identity.cluster_id), ("member", identity.member_id)] {
                connection.execute("INSERT INTO setting VALUES (?1, ?2)", params![name, id.cast_signed()])?;
            }
            fill(&connection)?;
            connection.execute_batch("COMMIT; PRAGMA journal_mode=WAL;")?;
            connection.close().map_err(|(_, error)| error)
        };

        if let Err(source) = made() {
            durable::remove_file(&new)?;
            return Err(failed(source));
        }
        durable::sync(&file, &new)?;
        Ok(durable::rename(&new, &path)?)
    }

    /// Returns the `member` directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("/"))
    }

    /// Opens a connection that syncs every commit and never checkpoints automatically.
    pub fn connect(&self) -> Result<Connection, StoreError> {
        let open = || {
            let connection = Connection::open_with_flags(&self.path, open_flags())?;
            session::keep_wal(&connection, self.keeps_log)?;
            connection.busy_timeout(BUSY_TIMEOUT)?;
            connection.set_prepared_statement_cache_capacity(32);
            connection
                .execute_batch("PRAGMA synchronous=FULL; PRAGMA wal_autocheckpoint=0; PRAGMA temp_store=MEMORY;")?;
            Ok(connection)
        };
        let connection = open().map_err(|source| self.sqlite_error("open", source))?;
        self.check_in_place().map(|()| connection)
    }

    /// Checks that the file has not been deleted or replaced since it was opened.
    pub fn check_in_place(&self) -> Result<(), StoreError> {
        match files::file_id(&self.path) {
            Ok(identity) if identity == self.identity => Ok(()),
            _ => Err(StoreError::Replaced(self.path.clone())),
        }
    }

    /// Rewrites the database without its free pages. `connection` must be the writer's connection.
    pub fn vacuum(&self, connection: &Connection) -> Result<(), StoreError> {
        self.is_rewriting.store(true, Ordering::Relaxed);
        // Tests hold the writer here to imitate a large database.
        let _ = quorate_base::faults::point("sql::vacuum");
        // The file only shrinks when the write-ahead log is checkpointed.
        let rewritten = connection
            .execute_batch("PRAGMA temp_store=FILE; VACUUM; PRAGMA temp_store=MEMORY;")
            .and_then(|()| truncate_wal(connection));
        self.is_rewriting.store(false, Ordering::Relaxed);
        rewritten.map_err(|source| self.sqlite_error("defragment", source))
    }

    /// Checks whether [`Self::vacuum`] is running. A vacuum waits for open read transactions, and blocks all writes
    /// meanwhile.
    #[must_use]
    pub fn is_vacuuming(&self) -> bool {
        self.is_rewriting.load(Ordering::Relaxed)
    }

    /// Wraps a SQLite error. `act` is the verb for the message, such as "read".
    #[must_use]
    pub fn sqlite_error(&self, act: &'static str, source: rusqlite::Error) -> StoreError {
        StoreError::Sqlite { act, path: self.path.clone(), source }
    }

    /// Wraps the failure to spawn a thread that works on this database.
    #[must_use]
    pub fn spawn_error(&self, source: std::io::Error) -> StoreError {
        WriteError { act: "start a thread for", path: self.path.clone(), source }.into()
    }
}

fn open_flags() -> OpenFlags {
    // Never create the file. If the database was deleted, an empty replacement would be served as if it were complete.
    OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX
}

/// Checks that the write-ahead log has not lost any commits, unless the file is the local copy of a shared database.
/// This process must have no open connection, because closing any descriptor of the file would release SQLite's locks
/// (sqlite.org/howtocorrupt.html).
fn check_log(member: &Path, lock: &File) -> Result<WalStatus, WriteError> {
    if [Datastore::Postgres, Datastore::Mysql]
        .iter()
        .filter_map(|one| one.mark())
        .any(|mark| member.join(mark).exists())
    {
        return Ok(WalStatus::default());
    }
    let path = member.join(SQLITE_FILE);
    let log_path = member.join(SQLITE_WAL_FILE);
    let database = File::open(&path).on("read", &path)?;
    let log = match File::open(&log_path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        opened => Some(opened.on("read", &log_path)?),
    };
    check::check(SqliteFiles { database: &database, log: log.as_ref(), lock: Some(lock) }).on("read", member)
}

fn lock(member: &Path) -> Result<File, StoreError> {
    let path = member.join(SQLITE_LOCK_FILE);
    // SQLite's shared memory and locks do not work on network file systems (sqlite.org/wal.html,
    // sqlite.org/howtocorrupt.html).
    if let Some(file_system) = host::network_file_system(member) {
        return Err(StoreError::Network { path: member.to_path_buf(), file_system });
    }
    let file = durable::open_lock(&path)?;
    match try_lock(&file, false) {
        Ok(true) => Ok(file),
        Ok(false) => Err(StoreError::InUse(path)),
        Err(source) => Err(WriteError { act: "lock", path, source }.into()),
    }
}
