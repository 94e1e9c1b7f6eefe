//! Connects the launcher to a shared database, and opens or updates the local copy of that database.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_base::datadir::{DataDir, DataDirError, SQLITE_LOCK_FILE};
use quorate_base::datastore_endpoint::SharedDatabaseConfig;
use quorate_base::durable::{self, DirError};
use quorate_base::error::{AppError, Diagnostic as _, ErrorReport, diagnostic, system_error};
use quorate_base::host::files::read_small;
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::systemd;
use quorate_config::Config;
use quorate_etcd::settings::ListenAddresses;
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord};
use quorate_pki::seal::SealedCaBundle;
use quorate_sql::api::proto::RangeRequest;
use quorate_sql::engine::error::EngineError;
use quorate_sql::engine::handle::Engine;
use quorate_sql::engine::state::EngineSettings;
use quorate_sql::remote::error::DatabaseError;
use quorate_sql::remote::image::ImageError;
use quorate_sql::remote::local_copy;
use quorate_sql::remote::local_copy::{CopyError, CopySpec};
use quorate_sql::remote::pool::ConnectionPool;
use quorate_sql::remote::servers::ServerMetadata;
use quorate_sql::remote::tables::SharedDatabase;
use quorate_sql::store::StoreError;

use crate::set_aside;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The engine settings for a copy that is opened without serving clients.
const OFFLINE_SETTINGS: EngineSettings =
    EngineSettings { quota: None, shortest_lease: 1, election_timeout: Duration::ZERO };

/// A connection pool for the shared database.
pub(super) type DatabaseHandle = Arc<dyn SharedDatabase>;

/// An error from the shared database or from the local copy.
#[derive(Debug, thiserror::Error)]
pub(super) enum SharedAccessError {
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error("cannot update the local copy of the shared database")]
    Read(#[source] EngineError),
    #[error(transparent)]
    Place(#[from] DataDirError),
    #[error("the token does not match the cluster in the shared database")]
    WrongToken,
    #[error("datastore-endpoint is not the URL of a shared database")]
    NoAddress,
    #[error("the shared database already contains a cluster's data")]
    Occupied,
    #[error("cannot read this server's data: {0}")]
    Unreadable(ErrorReport),
    #[error("the shared database has data, but does not contain the cluster's certificates yet")]
    NoSeal,
    #[error("this server has no data to upload to the shared database")]
    NoData,
}

diagnostic! { SharedAccessError [Copy, Place] {
    Self::Read(_) => DataUnreadable,
    Self::WrongToken => WrongToken("set token-file (or token) to the contents of server/token from another server in that cluster"),
    Self::NoAddress => DatastoreUnfit("set datastore-endpoint to postgres://… or mysql://…"),
    Self::Occupied => DatastoreUnfit("use a different database. To use the existing data instead, start a server that has no data of its own"),
    Self::Unreadable(_) => DataUnreadable,
    Self::NoSeal => DatastoreUnfit(
        "start the server that ran the import or restore, which then stores the certificates. If that server is \
         permanently lost, stop this server and repeat the import or restore here with --force"
    ),
    Self::NoData => DataUnreadable,
}}

macro_rules! from_copy_error {
    ($($error:ty),+) => {$(
        impl From<$error> for SharedAccessError {
            fn from(error: $error) -> Self {
                Self::Copy(error.into())
            }
        }
    )+};
}
from_copy_error!(DatabaseError, ImageError, StoreError, durable::WriteError);

impl From<DirError> for SharedAccessError {
    fn from(error: DirError) -> Self {
        Self::Place(error.into())
    }
}

impl From<EngineError> for SharedAccessError {
    fn from(refusal: EngineError) -> Self {
        match refusal {
            EngineError::Database(error) => {
                Arc::try_unwrap(error).map_or_else(|error| Self::Read(EngineError::Database(error)), Self::from)
            }
            other => Self::Read(other),
        }
    }
}

impl SharedAccessError {
    /// Returns the underlying error if the database itself caused this error.
    pub(super) fn database_error(&self) -> Option<&DatabaseError> {
        match self {
            Self::Copy(CopyError::Database(error)) => Some(error),
            Self::Read(EngineError::Database(error)) => Some(error),
            _ => None,
        }
    }

    /// Returns whether a retry may succeed. That includes a trimmed journal, because the retry fetches a new copy.
    pub(super) fn is_transient(&self) -> bool {
        self.database_error().is_some_and(|error| error.is_transient() || matches!(error, DatabaseError::Trimmed(_)))
    }
}

/// Returns a handle to the configured database. Its pool has two connections, so that one can read while the other
/// holds a lock.
pub(super) fn configured_database(config: &Config) -> Result<DatabaseHandle, AppError> {
    connect(config.shared.as_ref().ok_or(SharedAccessError::NoAddress)?)
}

/// Returns a handle to the database that holds this server's data. That is the configured database, unless the
/// configuration has already been changed for a migration to another datastore.
pub(super) fn last_used_database(config: &Config, data: &DataDir) -> Result<DatabaseHandle, AppError> {
    let configured = config.shared.as_ref().and_then(|shared| shared.endpoint().ok());
    let is_other_kind = configured.zip(data.datastore()).is_some_and(|(new, in_use)| new.kind.datastore() != in_use);
    if config.shared.is_some() && !is_other_kind {
        return configured_database(config);
    }
    let stored = read_small(&data.shared()).ok().and_then(|text| SharedDatabaseConfig::of_json(&text));
    connect(&stored.ok_or(SharedAccessError::NoAddress)?)
}

fn connect(shared: &SharedDatabaseConfig) -> Result<DatabaseHandle, AppError> {
    let wrong = |why| system_error("read datastore-endpoint")(std::io::Error::other(why));
    Ok(ConnectionPool::new(Arc::new(shared.endpoint().map_err(wrong)?), 2))
}

/// Returns the ID of the cluster in the database, or `None` if the database is empty. Creates the tables if they are
/// missing.
pub(super) async fn cluster_id_in(database: &DatabaseHandle) -> Result<Option<u64>, SharedAccessError> {
    let tables = &mut *database.clone().tables();
    tables.prepare().await?;
    Ok(local_copy::cluster_id(tables).await?)
}

/// Logs why the launcher is waiting for the database, and pauses before the next attempt.
pub(super) async fn log_and_pause(failure: &SharedAccessError, waiting: &mut LogThrottle) {
    let report = ErrorReport::of(failure);
    if waiting.should_log(report.code.name()) {
        let why = report.message_with_causes();
        tracing::warn!(event = "database-waiting", next = report.next_step(), "waiting for the database: {why}");
        systemd::waiting_with_advice(&format!("waiting for the database: {why}"), report.advice());
    }
    tokio::time::sleep(RETRY_INTERVAL).await;
}

/// Runs `work`, which changes the local copy, and then hands ownership of all files back to `etcd-user`.
pub(super) async fn modify_copy<T>(
    data: &DataDir,
    work: impl Future<Output = Result<T, SharedAccessError>>,
) -> Result<T, SharedAccessError> {
    data.prepare_etcd()?;
    data.borrow_etcd_dir()?;
    let done = work.await;
    data.prepare_etcd()?;
    set_aside::retire_copies(data)?;
    done
}

/// Opens the copy in the directory `member`, and applies all journal entries that it lacks.
pub(super) async fn open_copy(member: &Path, database: &DatabaseHandle) -> Result<Engine, SharedAccessError> {
    let member = member.to_path_buf();
    let database = database.clone();
    let opened =
        blocking(move || Engine::open_replica(&member, OFFLINE_SETTINGS, database, ServerMetadata::default())).await;
    Ok(opened.map_err(|_| EngineError::Stopped)??)
}

/// Opens this server's copy and brings it up to date, fetching it first if necessary. Returns `None` if the database is
/// empty.
pub(super) async fn open_own_copy(
    config: &Config,
    name: &str,
    database: &DatabaseHandle,
) -> Result<Option<Engine>, SharedAccessError> {
    let member = config.data().etcd_member();
    let peer_urls = [ListenAddresses::peer_url(config)];
    let open = async || {
        if !local_copy::ensure(database, CopySpec { member: &member, name, peer_urls: &peer_urls }).await? {
            return Ok(None);
        }
        open_copy(&member, database).await.map(Some)
    };
    match Box::pin(open()).await {
        // A damaged copy must not prevent a restore.
        Err(SharedAccessError::Read(EngineError::Store(error))) if error.is_damaged() => {
            quorate_sql::remote::set_aside::mark_damaged(&member)?;
            Box::pin(open()).await
        }
        opened => opened,
    }
}

/// Brings this server's copy up to date.
pub(super) async fn catch_up(
    config: &Config,
    data: &DataDir,
    database: &DatabaseHandle,
) -> Result<(), SharedAccessError> {
    let recorded = || quorate_etcd::cluster::record_file::load(data).ok().flatten().map(|record| record.member_name);
    let name = data.member_name().or_else(recorded).unwrap_or_else(|| config.node_name.clone());
    if let Some(engine) = open_own_copy(config, &name, database).await? {
        engine.stop().await;
    }
    Ok(())
}

/// Deletes the local copy and its mark, so that the server has no data again.
pub(super) fn discard_copy(data: &DataDir, database: &DatabaseHandle) {
    let member = data.etcd_member();
    let mark = database.datastore().mark().unwrap_or_default();
    let discarded = quorate_sql::remote::set_aside::discard(&member);
    let remove = |name: &str| durable::remove_file(&member.join(name)).map(drop);
    if let Err(error) = discarded.and_then(|()| remove(mark)).and_then(|()| remove(SQLITE_LOCK_FILE)) {
        tracing::warn!(%error, "cannot remove the local copy of the shared database");
    }
}

/// Reads the cluster's sealed CAs, and stops the engine.
pub(super) async fn read_seals(engine: Engine) -> Result<Vec<SealedCaBundle>, SharedAccessError> {
    // The prefix ends in a slash, and `0` is the next byte after a slash.
    let end = format!("{}0", BOOTSTRAP_KEY_PREFIX.trim_end_matches('/'));
    let request = RangeRequest {
        key: Bytes::from_static(BOOTSTRAP_KEY_PREFIX.as_bytes()),
        range_end: end.into(),
        serializable: true,
        ..RangeRequest::default()
    };
    let found = engine.range(&request).await;
    engine.stop().await;
    Ok(found?.response.kvs.iter().filter_map(|pair| BootstrapRecord::seal_in(&pair.value)).collect())
}
