//! Copies the keys of kine's database to an etcd database, and detects whether the source is still in use.
//!
//! There are two checks. A program that has the database open is found immediately, but only where its lock or session
//! is visible. A program that writes is always found, by watching the source for a quiet period.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use quorate_base::datastore_endpoint::DatabaseEndpoint;
use quorate_base::job::JobControl;
use quorate_base::{clock, durable, faults};

use super::convert::RowConverter;
use super::database_server::DatabaseServer;
use super::error::KineError;
use super::source::KineSource;
use super::sqlite_file::{FileStamp, SourceDamage, SqliteFile};

/// How long the source must stay unchanged. A running kube-apiserver renews its leases about every 10 seconds.
const QUIET_PERIOD: Duration = Duration::from_secs(15);
/// How long a program that is exiting may take to close its connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

enum Backend {
    File(SqliteFile),
    Server(DatabaseServer),
}

/// A value that changes whenever kine writes to its database.
#[derive(Debug, PartialEq, Eq)]
enum WriteMark {
    Files(Vec<Option<FileStamp>>),
    LastId(i64),
}

impl Backend {
    async fn write_mark(&mut self) -> Result<WriteMark, KineError> {
        match self {
            Self::File(file) => file.stamps().map(WriteMark::Files),
            Self::Server(server) => server.last_id().await.map(WriteMark::LastId),
        }
    }

    async fn holder(&mut self) -> Option<String> {
        match self {
            Self::File(file) => file.holder(),
            Self::Server(server) => server.holder().await,
        }
    }
}

/// An open kine database. Its methods block on file I/O, so call them from a thread that may block.
pub struct KineReader {
    backend: Backend,
    /// Describes the source, for messages.
    place: String,
    mark_at_open: WriteMark,
    opened_at: Instant,
    damage: SourceDamage,
}

impl KineReader {
    /// Opens the source, which starts the quiet period.
    pub fn open(source: &KineSource) -> BoxFuture<'_, Result<Self, KineError>> {
        Box::pin(async move {
            let place = source.to_string();
            let mut backend = match source {
                KineSource::File(path) => Backend::File(SqliteFile::open(path)?),
                KineSource::Server(endpoint) => Backend::Server(DatabaseServer::connect(endpoint, &place).await?),
            };
            let mark_at_open = backend.write_mark().await?;
            Ok(Self { backend, place, mark_at_open, opened_at: clock::monotonic(), damage: SourceDamage::default() })
        })
    }

    /// Fails if another program has the source open, even if that program is idle.
    pub async fn check_not_held_open(&mut self) -> Result<(), KineError> {
        let begun = clock::monotonic();
        while let Some(holder) = self.backend.holder().await {
            if begun.elapsed() >= CLOSE_TIMEOUT {
                return Err(KineError::HeldOpen { place: self.place.clone(), holder });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns whether the source is a SQLite file that appears to have been copied without its write-ahead log.
    #[must_use]
    pub fn is_log_missing(&self) -> bool {
        matches!(&self.backend, Backend::File(file) if file.is_log_missing())
    }

    /// Returns the path of a write-ahead log that was renamed, and is therefore not part of the source.
    #[must_use]
    pub fn misnamed_log(&self) -> Option<PathBuf> {
        if let Backend::File(file) = &self.backend { file.misnamed_log() } else { None }
    }

    /// Returns the damage that [`Self::write_etcd_database`] has noticed.
    #[must_use]
    pub fn damage(&self) -> &SourceDamage {
        &self.damage
    }

    /// Returns the time until the quiet period ends.
    #[must_use]
    pub fn quiet_time_left(&self) -> Duration {
        faults::tunable("QUORATE_TEST_QUIET_MS", QUIET_PERIOD).saturating_sub(self.opened_at.elapsed())
    }

    /// Fails if the source has been written to since it was opened. Waits for the end of the quiet period, unless a
    /// write is seen earlier.
    pub async fn check_unchanged(&mut self) -> Result<(), KineError> {
        loop {
            let time_left = self.quiet_time_left();
            self.check_not_written().await?;
            if time_left.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(time_left.min(POLL_INTERVAL)).await;
        }
    }

    /// Fails if the source has been written to since it was opened.
    pub async fn check_not_written(&mut self) -> Result<(), KineError> {
        let is_changed = self.backend.write_mark().await? != self.mark_at_open;
        if is_changed { Err(KineError::Changed(self.place.clone())) } else { Ok(()) }
    }

    /// Writes the current keys to a new etcd database at `path`, which has no trailer and is not synced. Temporary
    /// files are created next to it. Its revision is one more than the source's revision. `progress` receives the
    /// number of rows done and the total.
    pub async fn write_etcd_database(
        &mut self,
        path: &Path,
        control: &JobControl,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), KineError> {
        let output = durable::create(path, durable::PRIVATE_FILE_MODE)?;
        let mut converter = RowConverter::new(&output, path, &self.place, control, progress)?;
        match &mut self.backend {
            Backend::Server(server) => server.read(&mut converter).await?,
            Backend::File(file) => {
                let read = file.read(path.parent().unwrap_or(Path::new(".")), &mut converter);
                // A file that changes while it is being read can appear to be damaged.
                if matches!(read, Err(KineError::Sqlite { .. }))
                    && WriteMark::Files(file.stamps()?) != self.mark_at_open
                {
                    return Err(KineError::Changed(self.place.clone()));
                }
                self.damage = read?;
            }
        }
        converter.finish()
    }
}

/// Checks whether the database at `endpoint` exists and accepts a connection, without creating it.
pub fn database_exists(endpoint: &DatabaseEndpoint) -> BoxFuture<'_, bool> {
    Box::pin(async move { DatabaseServer::connect(endpoint, &endpoint.database).await.is_ok() })
}

/// Checks whether the database at `endpoint` has a table named `kine`, without creating anything. Returns false if the
/// database cannot be read.
pub fn has_kine_table(endpoint: &DatabaseEndpoint) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        match DatabaseServer::connect(endpoint, &endpoint.database).await {
            Ok(mut server) => server.last_id().await.is_ok(),
            Err(_) => false,
        }
    })
}
