//! Provides a consistent view of a running etcd's database, read directly from its file.
//!
//! etcd keeps a read transaction open for as long as a snapshot stream has not been read to its end, and bbolt never
//! overwrites a page that an open transaction can read. The two meta pages at the start of the stream, together with
//! the pages in the file that they reference, therefore form the database as of that moment. etcd does not have to send
//! the rest.
//!
//! A small database could fit into the stream's buffers, which would end the transaction. It is therefore received in
//! full instead, and so is the database of an SQL datastore.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcd_client::SnapshotStreaming;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::durable::{DirError, WriteError};
use quorate_base::error::diagnostic;
use quorate_base::job::blocking;
use quorate_base::{clock, durable};
use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::page::{DatabaseCorruption, MetaPage, ReadAt, ReadError};
use quorate_etcd::client::{ClientError, EtcdClient};
use quorate_sql::datastore;
use quorate_sql::datastore::DatastoreError;
use tokio::io::AsyncWriteExt as _;

/// How long the snapshot stream may be silent before it counts as failed.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A database up to this size is received in full instead of being pinned. The buffers between etcd and quorate (2 MiB
/// in the HTTP/2 stream window and a few KiB in etcd) could otherwise end the transaction.
pub const MAX_STREAMED_BYTES: u64 = 16 << 20;
/// While clients are writing, etcd commits to its database every 100 ms. It counts as idle after this time.
const WRITE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of two meta pages at the largest page size.
const META_PAGES_BYTES: usize = 2 * 65536;

/// An error that occurs while pinning or reading etcd's database.
#[derive(Debug, thiserror::Error)]
pub enum PinnedDatabaseError {
    #[error("cannot request a snapshot stream from etcd")]
    Stream(#[from] ClientError),
    /// The database does not start with a valid meta page.
    #[error("etcd's snapshot stream does not begin with a valid meta page")]
    MetaPage(#[source] DatabaseCorruption),
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The database is not a regular file, or its path contains a symbolic link that is unsafe to follow.
    #[error(transparent)]
    Held(#[from] DirError),
    /// The file was replaced while it was being read, for example by a defragmentation.
    #[error("{} was replaced while it was being read, possibly by a defragmentation", .0.display())]
    Replaced(PathBuf),
    /// The data of a stopped server cannot be read.
    #[error(transparent)]
    Datastore(#[from] DatastoreError),
    /// The received database cannot be written to a temporary file.
    #[error(transparent)]
    Write(#[from] WriteError),
}

diagnostic! { PinnedDatabaseError [Held, Datastore, Write] {
    Self::Stream(_) => EtcdRequestFailed("check the server: quorate status"),
    Self::MetaPage(_) => DatabaseDamaged("check the server: quorate status"),
    Self::Read { .. } => ReadFailed("check the kernel log (dmesg) for disk errors"),
    Self::Replaced(_) => DatabaseChanged("try again"),
}}

/// A read-only view of a database as of one transaction. It stays consistent while etcd continues to write.
pub struct PinnedDatabase {
    path: PathBuf,
    file: File,
    /// The bytes that replace the start of the file, including both meta pages. This is empty if the whole database was
    /// received.
    begun: Vec<u8>,
    size: u64,
    page_size: u64,
    /// The open stream, which stops etcd from reusing the pages, and the data directory that contains the file.
    held: Option<(Option<SnapshotStreaming>, DataDir)>,
}

impl std::fmt::Debug for PinnedDatabase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PinnedDatabase").field("path", &self.path).field("size", &self.size).finish_non_exhaustive()
    }
}

fn open_database_file(data: &DataDir) -> Result<File, PinnedDatabaseError> {
    let missing = || PinnedDatabaseError::Read { path: data.etcd_bolt(), source: io::ErrorKind::NotFound.into() };
    data.bolt()?.ok_or_else(missing)
}

/// Returns the next message that contains data, or `None` at the end of the stream.
///
/// The server for an SQL datastore sends empty messages while it prepares a large snapshot. Each of them restarts the
/// timeout.
pub(super) async fn next_message(
    stream: &mut SnapshotStreaming,
) -> Result<Option<etcd_client::SnapshotResponse>, ClientError> {
    loop {
        match tokio::time::timeout(STREAM_IDLE_TIMEOUT, stream.message()).await.map_err(|_| ClientError::Timeout)?? {
            Some(message) if message.blob().is_empty() => {}
            message => return Ok(message),
        }
    }
}

/// The first bytes of a snapshot stream, which include both meta pages.
struct StreamStart {
    begun: Vec<u8>,
    size: u64,
    page_size: u64,
}

async fn read_start(stream: &mut SnapshotStreaming) -> Result<StreamStart, PinnedDatabaseError> {
    let mut begun: Vec<u8> = Vec::new();
    let mut size = 0;
    while begun.len() < META_PAGES_BYTES {
        let Some(message) = next_message(stream).await? else { break };
        if size == 0 {
            size = message.blob().len() as u64 + message.remaining_bytes();
        }
        begun.extend_from_slice(message.blob());
    }
    let page_size = u64::from(MetaPage::read(&begun, 0).map_err(PinnedDatabaseError::MetaPage)?.page_size);
    Ok(StreamStart { begun, size, page_size })
}

impl PinnedDatabase {
    /// Receives the whole database of any etcd into an anonymous file in `dir`.
    pub async fn receive(client: &mut EtcdClient, dir: &Path) -> Result<Self, PinnedDatabaseError> {
        let mut stream = client.snapshot().await?;
        let StreamStart { begun, size, page_size } = read_start(&mut stream).await?;
        Self::receive_to_temporary_file(dir, dir, stream, begun, (size, page_size)).await
    }

    /// Pins the database of the etcd that `client` is connected to. That etcd must be running on `data`.
    ///
    /// # Errors
    /// If etcd does not start a snapshot stream, or its file cannot be read.
    pub async fn pin(client: &mut EtcdClient, data: &DataDir) -> Result<Self, PinnedDatabaseError> {
        let path = &data.etcd_bolt();
        let mut stream = client.snapshot().await?;
        let StreamStart { begun, size, page_size } = read_start(&mut stream).await?;
        // The file of an SQL datastore does not contain the pages that the stream refers to.
        let is_of_etcd = data.datastore().is_none_or(Datastore::is_etcd);
        if size <= MAX_STREAMED_BYTES || !is_of_etcd {
            let dir = if size <= MAX_STREAMED_BYTES { quorate_base::host::temp_dir() } else { data.db() };
            return Self::receive_to_temporary_file(path, &dir, stream, begun, (size, page_size)).await;
        }
        let unreadable = |source| PinnedDatabaseError::Read { path: path.clone(), source };
        let file = open_database_file(data)?;
        if file.metadata().map_err(unreadable)?.len() < size {
            return Err(PinnedDatabaseError::Replaced(path.clone()));
        }
        let held = Some((Some(stream), data.clone()));
        let live = Self { path: path.clone(), file, begun, size, page_size, held };
        live.check()?;
        Ok(live)
    }

    /// Opens the database of a stopped etcd. It uses the newest valid meta page, because the other meta page may be
    /// torn if etcd was killed.
    pub fn open_offline(data: &DataDir) -> Result<Self, PinnedDatabaseError> {
        let missing = || PinnedDatabaseError::Read { path: data.etcd_member(), source: io::ErrorKind::NotFound.into() };
        Self::of(datastore::database_in_use(data)?.ok_or_else(missing)?, &data.etcd_bolt())
    }

    /// Wraps an open database file that nothing is writing to. `path` is used in error messages.
    pub fn of(file: File, path: &Path) -> Result<Self, PinnedDatabaseError> {
        let unreadable = |source| PinnedDatabaseError::Read { path: path.to_path_buf(), source };
        let meta = BoltDatabase::open_newest(&file).map_err(|error| match error {
            ReadError::Damaged(finding) => PinnedDatabaseError::MetaPage(finding),
            ReadError::Io { source, .. } => unreadable(source),
            ReadError::Cancelled => unreadable(std::io::ErrorKind::Interrupted.into()),
        })?;
        let meta = meta.meta();
        let before = MetaPage { transaction: meta.transaction.saturating_sub(1), ..meta };
        let begun = [meta.page(0), before.page(1)].concat();
        let page_size = u64::from(meta.page_size);
        let size = meta.high_water_mark.saturating_mul(page_size);
        let length = file.metadata().map_err(unreadable)?.len();
        if length < size {
            let what = format!("the database has {length} bytes, but its meta page specifies {size}");
            return Err(PinnedDatabaseError::MetaPage(DatabaseCorruption::new(length, what)));
        }
        Ok(Self { path: path.to_path_buf(), file, begun, size, page_size, held: None })
    }

    async fn receive_to_temporary_file(
        path: &Path,
        dir: &Path,
        mut stream: SnapshotStreaming,
        begun: Vec<u8>,
        (size, page_size): (u64, u64),
    ) -> Result<Self, PinnedDatabaseError> {
        let failed = |source| WriteError { act: "write to", path: dir.to_path_buf(), source };
        // Write on other threads, so that a slow disk does not block the server's tasks.
        let owned_dir = dir.to_path_buf();
        let created = blocking(move || durable::create_anonymous(&owned_dir)).await;
        let mut file = tokio::fs::File::from_std(created.map_err(|panicked| failed(io::Error::other(panicked)))??);
        file.write_all(&begun).await.map_err(failed)?;
        while let Some(message) = next_message(&mut stream).await? {
            file.write_all(message.blob()).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        let file = file.into_std().await;
        Ok(Self { path: path.to_path_buf(), file, begun: Vec::new(), size, page_size, held: None })
    }

    /// Returns the size of the database in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the page size in bytes.
    #[must_use]
    pub fn page_size(&self) -> u64 {
        self.page_size
    }

    /// Returns true if the pages are read from the file of a running etcd, as opposed to a received copy or a stopped
    /// etcd.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.held.is_some()
    }

    /// Hands the stream that pins the pages to the caller. Whatever is read after it has been dropped is invalid.
    pub(crate) fn take_pin(&mut self) -> Option<SnapshotStreaming> {
        self.held.as_mut()?.0.take()
    }

    /// Checks whether a running etcd has just written to its database, on the same file system as `other`.
    pub(crate) fn is_writing_beside(&self, other: &File) -> bool {
        let Ok(database) = self.file.metadata() else { return false };
        let Ok(other) = other.metadata() else { return false };

        let is_recent = |modified| clock::now().duration_since(modified).unwrap_or_default() < WRITE_IDLE_TIMEOUT;
        self.is_pinned() && database.dev() == other.dev() && database.modified().is_ok_and(is_recent)
    }

    /// Reads the snapshot stream to its end, which unpins the database. Returns the whole stream with its trailer, for
    /// comparison with a direct copy.
    pub async fn received(self) -> Result<Vec<u8>, PinnedDatabaseError> {
        let mut all = self.begun;
        let Some((Some(mut stream), _)) = self.held else { return Ok(all) };
        while let Some(message) = next_message(&mut stream).await? {
            all.extend_from_slice(message.blob());
        }
        Ok(all)
    }

    /// Checks that etcd's database file has not been replaced, which confirms that everything read so far is valid.
    pub fn check(&self) -> Result<(), PinnedDatabaseError> {
        let Some((_, data)) = &self.held else { return Ok(()) };
        let unreadable = |source| PinnedDatabaseError::Read { path: self.path.clone(), source };
        let ours = self.file.metadata();
        let there = open_database_file(data)?.metadata();
        let ours = ours.map_err(unreadable)?;
        let there = there.map_err(unreadable)?;
        if (ours.dev(), ours.ino()) == (there.dev(), there.ino()) {
            Ok(())
        } else {
            Err(PinnedDatabaseError::Replaced(self.path.clone()))
        }
    }
}

impl ReadAt for PinnedDatabase {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if offset.saturating_add(buffer.len() as u64) > self.size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        ReadAt::read_exact_at(&self.file, buffer, offset)?;
        // The meta pages in the file may belong to a later transaction.
        if let Some(heads) = usize::try_from(offset).ok().and_then(|at| self.begun.get(at..)) {
            let count = heads.len().min(buffer.len());
            buffer[..count].copy_from_slice(&heads[..count]);
        }
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.size)
    }
}
