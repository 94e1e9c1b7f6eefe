//! Keeps the snapshot that is being browsed open, so that the next page does not download or unpack it again.
//!
//! At most one snapshot is kept. It is only reused for a client that presents its exact name and its handle, because a
//! name such as `latest` refers to different data over time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_api::archive_search::parse_utc_moment;
use quorate_api::keys::KeySource;
use quorate_base::clock;
use quorate_base::error::{AppError, diagnostic, system_error};
use quorate_base::job::blocking;
use quorate_base::random::random_hex;
use quorate_boltdb::page::ReadError;
use quorate_plan::archive::moment::{ParseMomentError, is_moment};
use quorate_plan::snapshot_select::LATEST;
use quorate_snapshot::browse::BrowseError;
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::{browse, file, list};

use crate::context::ServerContext;
use crate::snapshots::contents::{AvailableSnapshot, find_or_download, remove_stale_downloads, with_key_hint};
use crate::snapshots::service::{SnapshotService, dir};

/// How long a snapshot stays open after the last request for it.
const IDLE_TTL: Duration = Duration::from_secs(300);

/// Keeps the snapshot that was read last open for further requests.
#[derive(Clone, Default)]
pub(super) struct OpenSnapshotCache(Arc<Mutex<Option<KeptSnapshot>>>);

impl std::fmt::Debug for OpenSnapshotCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenSnapshotCache").finish_non_exhaustive()
    }
}

struct KeptSnapshot {
    snapshot: Arc<OpenSnapshot>,
    last_used: Instant,
}

/// An unpacked snapshot. Its temporary files exist until this value is dropped.
pub(super) struct OpenSnapshot {
    /// A random ID, with which the client asks for the same data again.
    pub(super) handle: String,
    pub(super) file: SnapshotFile,
    pub(super) revision: i64,
    found: AvailableSnapshot,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read the keys in the snapshot")]
pub(super) struct KeysUnreadable(#[source] pub(super) BrowseError);

diagnostic! { KeysUnreadable {
    Self(BrowseError::Read(ReadError::Io { .. })) => ReadFailed("check the kernel log (dmesg) for disk errors"),
    Self(BrowseError::Read(_)) => SnapshotCorrupt("check the snapshot for details: quorate etcd-snapshot verify NAME"),
    Self(_) => RevisionUnavailable("choose another revision or snapshot"),
}}

impl OpenSnapshot {
    /// Returns the name that always refers to this data, even if the client asked for `latest` or `@-15m`.
    pub(super) fn name(&self) -> &str {
        &self.found.exact_name
    }

    /// Returns the warning for anyone who copies this data, if it may be wrong.
    pub(super) fn warning(&self) -> Option<String> {
        self.found.warning.clone()
    }

    /// Returns the source with which a client asks for the same data again.
    pub(super) fn key_source(&self) -> KeySource {
        KeySource { source: self.name().to_owned(), handle: self.handle.clone() }
    }

    /// For a moment, returns the RFC 3339 time at which its revision was recorded.
    pub(super) fn recorded(&self) -> Option<String> {
        self.found.recorded.clone()
    }

    /// Runs `read` on a blocking thread. If it finds the snapshot damaged, that is recorded for later listings.
    pub(super) async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        service: &SnapshotService,
        read: impl FnOnce(&Self) -> Result<T, AppError> + Send + 'static,
    ) -> Result<T, AppError> {
        let _turn = service.reading.lock().await;
        let snapshot = Arc::clone(self);
        self.found.source.checked(blocking(move || read(&snapshot)).await?).await
    }
}

/// Returns the snapshot that `from` names. It is opened, unless the handle matches the snapshot that is being kept.
pub(super) async fn open(
    service: &SnapshotService,
    cache: &OpenSnapshotCache,
    from: &KeySource,
) -> Result<Arc<OpenSnapshot>, AppError> {
    if let Some(snapshot) = reuse(cache, from) {
        return Ok(snapshot);
    }

    let _turn = service.reading.lock().await;
    // Close the previous snapshot first, so that the disk does not have to hold both.
    let previous = cache.0.lock().take();
    blocking(move || drop(previous)).await?;
    remove_stale_downloads(service).await?;

    let with_hint = |failure| with_key_hint(failure, &from.source);
    let found = find_snapshot_or_moment(service, &from.source).await.map_err(with_hint)?;

    let path = found.path.clone();
    let unpack = move || -> Result<_, AppError> {
        let file = file::open(&path)?;
        Ok((browse::revision_range(&file).map_err(KeysUnreadable)?.newest, file))
    };
    let (revision, file) = found.source.checked(blocking(unpack).await?).await.map_err(with_hint)?;

    let handle = random_hex().map_err(system_error("get random numbers"))?;
    let snapshot = Arc::new(OpenSnapshot { handle: handle.clone(), file, revision, found });
    *cache.0.lock() = Some(KeptSnapshot { snapshot: Arc::clone(&snapshot), last_used: clock::monotonic() });
    tokio::spawn(close_when_idle(Arc::clone(&service.context), cache.clone(), handle));
    Ok(snapshot)
}

/// Finds the data for `source`, which may be a moment without its `@`, such as `-15m`. Only a local snapshot takes
/// precedence over such a moment, so that the local archive can be read while the bucket is unreachable.
async fn find_snapshot_or_moment(service: &SnapshotService, source: &str) -> Result<AvailableSnapshot, AppError> {
    let is_name = is_moment(source)
        || source.eq_ignore_ascii_case(LATEST)
        || matches!(parse_utc_moment(source), Err(ParseMomentError::Form(_)));
    if is_name || names_local_snapshot(service, source).await? {
        return find_or_download(service, source).await;
    }
    match find_or_download(service, &format!("@{source}")).await {
        Err(failure) => find_or_download(service, source).await.map_err(|_| failure),
        found => found,
    }
}

/// Checks whether `word` is the name or the base name of a snapshot on this server.
async fn names_local_snapshot(service: &SnapshotService, word: &str) -> Result<bool, AppError> {
    let place = dir(service);
    let all = blocking(move || list::list(&place).unwrap_or_default()).await?;
    Ok(all.iter().any(|listed| listed.name == word || listed.manifest.as_ref().is_some_and(|one| one.base == word)))
}

fn reuse(cache: &OpenSnapshotCache, from: &KeySource) -> Option<Arc<OpenSnapshot>> {
    let mut kept = cache.0.lock();
    let kept =
        kept.as_mut().filter(|kept| kept.snapshot.handle == from.handle && kept.snapshot.name() == from.source)?;
    kept.last_used = clock::monotonic();
    Some(Arc::clone(&kept.snapshot))
}

/// Closes the snapshot with this handle when it has been idle for `IDLE_TTL`, or when the server stops.
async fn close_when_idle(context: Arc<ServerContext>, cache: OpenSnapshotCache, handle: String) {
    let remaining = || {
        let kept = cache.0.lock();
        IDLE_TTL.checked_sub(kept.as_ref().filter(|kept| kept.snapshot.handle == handle)?.last_used.elapsed())
    };
    while let Some(wait) = remaining() {
        if tokio::time::timeout(wait, context.wait_for_shutdown()).await.is_ok() {
            break;
        }
    }
    let closed = cache.0.lock().take_if(|kept| kept.snapshot.handle == handle);
    let _ = blocking(move || drop(closed)).await;
}
