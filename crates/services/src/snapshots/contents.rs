//! Inspects, compares, downloads and verifies snapshots for the dashboard and other remote clients.
//!
//! Clients can only specify snapshots by name, never by path. Requests are handled one at a time.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_api::archive_search::parse_utc_moment;
use quorate_api::snapshots::{ChangedKey, ContentsRequest, ContentsResponse, SnapshotDifferences, VerifyResponse};
use quorate_base::error::{AppError, ErrorCode, diagnostic, system_error, with_given_flags};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_base::{durable, shell};
use quorate_boltdb::page::ReadError;
use quorate_boltdb::walk::CONTINUE;
use quorate_plan::archive::moment::is_moment;
use quorate_plan::authenticity::SignatureState;
use quorate_snapshot::archive::restore::ReplayHistory;
use quorate_snapshot::browse::{BrowseError, KeyDifference, ValueDetail};
use quorate_snapshot::display::escape_key;
use quorate_snapshot::fetch::{FetchOptions, FetchedBackup, ScratchDir};
use quorate_snapshot::file::{OpenError, SnapshotFile};
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::protection::signature::InvalidSignature;
use quorate_snapshot::store::source::{SnapshotSource, suggests_damage};
use quorate_snapshot::usage::KeyspaceUsage;
use quorate_snapshot::verify::{VerifyError, VerifyOptions};
use quorate_snapshot::{browse, file, list, usage, verification_record, verify};

use crate::snapshots::archive::moments;
use crate::snapshots::manage;
use crate::snapshots::service::{SnapshotService, refresh_history};
use crate::space::report::largest_prefixes;

/// The name of the temporary directory for a snapshot that is downloaded from S3.
const DOWNLOAD_DIR: &str = "quorate-looked-at";
/// Maximum number of keys per snapshot in a comparison. The keys of both snapshots are held in memory, on a host that
/// also runs etcd.
const MAX_COMPARED_KEYS: u64 = 1_000_000;
/// Maximum number of changed keys that a comparison lists by name.
const MAX_LISTED_KEYS: usize = 200;

#[derive(Debug, thiserror::Error)]
enum ContentsError {
    #[error("`{0}` is not a valid snapshot name")]
    NotAName(String),
    #[error("cannot read the snapshot")]
    Damaged(#[source] ReadError),
    #[error("cannot read the keys in the snapshot")]
    Keys(#[source] BrowseError),
    #[error("the snapshots have more than {MAX_COMPARED_KEYS} keys")]
    TooMany { first: String, second: String },
}

diagnostic! { ContentsError {
    Self::NotAName(_) => RequestRefused("use a name from the snapshot list: quorate etcd-snapshot ls"),
    Self::Damaged(ReadError::Io { .. }) | Self::Keys(BrowseError::Read(ReadError::Io { .. })) => ReadFailed("check the kernel log (dmesg) for disk errors"),
    Self::Damaged(_) | Self::Keys(_) => SnapshotCorrupt(
        "check the snapshot for details: quorate etcd-snapshot verify NAME"
    ),
    Self::TooMany { first, second } => RequestRefused(
        "compare them on the command line: quorate etcd-snapshot diff {first} {second}"
    ),
}}

/// A snapshot that is available as a local file until this value is dropped.
pub(crate) struct AvailableSnapshot {
    pub path: PathBuf,
    /// A name that always refers to this data: the file name of a snapshot, or `@REVISION:TIMELINE`.
    pub exact_name: String,
    /// For a moment, the RFC 3339 time at which its revision was recorded.
    pub recorded: Option<String>,
    /// Set if the data is doubtful or disputed. It is only looked up for [`SnapshotPurpose::CopyKeys`].
    pub warning: Option<String>,
    /// The temporary directory, if the snapshot was downloaded from S3.
    download: Option<ScratchDir>,
    pub source: SnapshotSource,
}

impl AvailableSnapshot {
    /// Deletes the download, if there is one, without blocking the caller's thread.
    async fn close(self) {
        let _ = blocking(move || drop(self)).await;
    }
}

/// Creates a directory that is deleted when the result is dropped.
pub(crate) fn create_download_dir(service: &SnapshotService) -> Result<durable::PendingDir, AppError> {
    Ok(durable::create_pending_dir(&service.context.data.db().join(DOWNLOAD_DIR))?)
}

/// Deletes the downloads that earlier processes have left behind.
pub(crate) async fn remove_stale_downloads(service: &SnapshotService) -> Result<(), AppError> {
    let db = service.context.data.db();
    Ok(blocking(move || drop(durable::sweep_named(&db, DOWNLOAD_DIR))).await?)
}

/// Replaces the next step of a missing key, because these requests cannot carry a key.
pub(crate) fn with_key_hint(failure: AppError, name: &str) -> AppError {
    if failure.code() != ErrorCode::SnapshotKeyMissing {
        return failure;
    }
    let name = shell::quote(&escape_control(name));
    let next = format!(
        "the dashboard never takes a private key, so read the snapshot on the command line: quorate etcd-snapshot ls \
         {name} --identity FILE. If the snapshot needs another token, pass --token-file FILE instead"
    );
    failure.to_report().with_next(with_given_flags(&next)).into()
}

/// Finds a snapshot whose keys are going to be browsed. It is not downloaded if no key here opens it.
pub(crate) async fn find_or_download(service: &SnapshotService, name: &str) -> Result<AvailableSnapshot, AppError> {
    make_available(service, name, SnapshotPurpose::CopyKeys).await
}

/// Why a snapshot is made available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SnapshotPurpose {
    /// The file is useful even if no key here opens it.
    HandleFile,
    Inspect,
    /// Its keys are browsed, and may be written to the cluster.
    CopyKeys,
}

async fn make_available(
    service: &SnapshotService,
    name: &str,
    purpose: SnapshotPurpose,
) -> Result<AvailableSnapshot, AppError> {
    let name = if is_moment(name) { &parse_utc_moment(name)?.to_string() } else { name };
    // Reject paths, because a remote client must not read arbitrary files on this node.
    if name.is_empty() || name.contains('/') {
        return Err(ContentsError::NotAName(escape_control(name)).into());
    }
    let locator = manage::stores(service, BTreeMap::new())?.locator(false, |_| {});
    let resolved = locator.resolve(name, Box::pin(moments::flush(service))).await?;
    let exact_name = escape_control(&resolved.name());

    // This can take a listing of the bucket.
    let mut warning = None;
    if purpose == SnapshotPurpose::CopyKeys {
        let dispute = resolved.dispute_warning(&locator).await;
        warning = resolved.manifest().and_then(quorate_snapshot::doubt::warning).or(dispute);
    }
    warning = warning.or(resolved.contested_warning());

    let accepts_unopened = purpose == SnapshotPurpose::HandleFile;
    let options = FetchOptions { history: ReplayHistory::Kept, accepts_unopened, ..FetchOptions::default() };
    let scratch = |_| Ok(create_download_dir(service)?.into());
    let FetchedBackup { path, manifest, summary, source, scratch: download, .. } =
        resolved.fetch(&options, scratch).await?;
    if purpose == SnapshotPurpose::CopyKeys && manifest.is_none() && warning.is_none() {
        warning = quorate_recovery::review::warning_without_manifest(&locator, &path).await;
    }

    let recorded = summary.and(manifest).map(|manifest| manifest.created);
    Ok(AvailableSnapshot { path, exact_name, recorded, warning, download, source })
}

/// Reads a snapshot and reports its revision, key count and largest prefixes. If the request names a second snapshot,
/// it also reports the differences between the two.
pub async fn inspect(service: &Arc<SnapshotService>, request: ContentsRequest) -> Result<ContentsResponse, AppError> {
    let name = request.name.clone();
    read_contents(service, request).await.map_err(|failure| with_key_hint(failure, &name))
}

async fn read_contents(service: &SnapshotService, request: ContentsRequest) -> Result<ContentsResponse, AppError> {
    let _turn = service.reading.lock().await;
    remove_stale_downloads(service).await?;

    let found = make_available(service, &request.name, SnapshotPurpose::Inspect).await?;
    let other = match request.with {
        Some(name) => match make_available(service, &name, SnapshotPurpose::Inspect).await {
            Ok(other) => Some((other, name)),
            Err(failure) => {
                found.close().await;
                return Err(failure);
            }
        },
        None => None,
    };

    let path = found.path.clone();
    let compared = other.as_ref().map(|(other, with)| (other.path.clone(), with.clone()));
    let read = move || -> Result<ContentsResponse, AppError> {
        let (snapshot, usage) = open_and_measure(&path)?;
        let differences = compared.map(|(other, with)| {
            let (second, of_second) = open_and_measure(&other)?;
            if usage.total.keys.max(of_second.total.keys) > MAX_COMPARED_KEYS {
                return Err(ContentsError::TooMany { first: request.name.clone(), second: with }.into());
            }
            compare(&snapshot, &second, with)
        });

        let prefixes = largest_prefixes(&usage, request.top);
        Ok(ContentsResponse {
            name: request.name.clone(),
            revision: usage.revision,
            keys: usage.total.keys - usage.own.keys,
            key_bytes: usage.total.key_bytes - usage.own.key_bytes,
            prefixes,
            differences: differences.transpose()?,
        })
    };

    let contents = blocking(read).await?;
    if contents.as_ref().is_err_and(suggests_damage) {
        found.source.record_if_corrupt().await;
        if let Some((other, _)) = &other {
            other.source.record_if_corrupt().await;
        }
    }

    found.close().await;
    if let Some((other, _)) = other {
        other.close().await;
    }
    contents
}

fn open_and_measure(path: &Path) -> Result<(SnapshotFile, KeyspaceUsage), AppError> {
    let snapshot = file::open(path)?;
    let usage = usage::measure(&snapshot.database, snapshot.database_size).map_err(ContentsError::Damaged)?;
    Ok((snapshot, usage))
}

fn compare(first: &SnapshotFile, second: &SnapshotFile, with: String) -> Result<SnapshotDifferences, AppError> {
    let keys = |snapshot| browse::list_keys(snapshot, b"", None, ValueDetail::Digest).map_err(ContentsError::Keys);
    let all = browse::differences(&keys(first)?, &keys(second)?, "");
    let mut found = SnapshotDifferences { with, ..SnapshotDifferences::default() };
    for (key, difference) in all {
        let (count, how) = match difference {
            KeyDifference::Added => (&mut found.added, "added"),
            KeyDifference::Removed => (&mut found.removed, "removed"),
            KeyDifference::Changed => (&mut found.changed, "changed"),
        };
        *count += 1;
        if found.first.len() < MAX_LISTED_KEYS {
            let escaped_key = escape_key(&key);
            let key = escape_control(&String::from_utf8_lossy(&key));
            found.first.push(ChangedKey { key, escaped_key, how: how.to_owned() });
        }
    }
    Ok(found)
}

/// Opens a snapshot file as it is stored, without decompressing it.
pub async fn open(service: &Arc<SnapshotService>, name: &str) -> Result<File, AppError> {
    let _turn = service.reading.lock().await;
    let found = make_available(service, name, SnapshotPurpose::HandleFile).await?;
    // A download from S3 is deleted when this function returns, but stays readable through the open file.
    let opened = blocking(move || File::open(&found.path).map_err(system_error("read the snapshot"))).await?;
    Ok(opened?)
}

/// Verifies a snapshot again, and records the result for later listings. For a snapshot that is only in S3, the result
/// is recorded only if the snapshot is corrupt.
pub async fn verify(service: &Arc<SnapshotService>, name: &str) -> Result<VerifyResponse, AppError> {
    let _turn = service.reading.lock().await;
    remove_stale_downloads(service).await?;
    let found = make_available(service, name, SnapshotPurpose::HandleFile)
        .await
        .map_err(|failure| with_key_hint(failure, name))?;

    let service = Arc::clone(service);
    // A download has no manifest next to it, but has already been compared with the manifest in the bucket.
    let downloaded = match &found.source {
        SnapshotSource::Download { object, .. } => object.manifest().filter(|found| !found.sha256.is_empty()).cloned(),
        _ => None,
    };
    let path = found.path.clone();
    let is_local = found.download.is_none();
    let check = move || -> Result<VerifyResponse, AppError> {
        let path = &path;
        let before = std::fs::metadata(path);
        let verified = verify::verify(path, VerifyOptions::default(), &mut |_, _| CONTINUE);
        if is_local && let Ok(before) = before {
            verification_record::write(path, &before, &verified)?;
            refresh_history(&service);
        }

        let listed =
            list::at(path).filter(|listed| listed.manifest.as_ref().is_some_and(|one| one.signature.is_some()));
        if let Some(listed) = listed
            && !verified.as_ref().is_err_and(VerifyError::is_damage)
            && BackupKeys::load().describe(&listed).signature == SignatureState::Invalid
        {
            return Err(InvalidSignature(listed.name).into());
        }

        let intact = match &verified {
            Err(error) if error.is_intact_but_unopened() => list::at(path).and_then(|listed| listed.manifest),
            Err(VerifyError::Open(OpenError::KeyMissing(_))) => downloaded,
            _ => None,
        };
        if let Some(manifest) = intact {
            return Ok(VerifyResponse { revision: manifest.revision, hash_kv: manifest.hash_kv, is_unopened: true });
        }

        let inspection = verified?.inspection;
        Ok(VerifyResponse { revision: inspection.revision, hash_kv: inspection.hash_kv, is_unopened: false })
    };

    let verified = found.source.checked(blocking(check).await?).await;
    found.close().await;
    verified.map_err(|failure| with_key_hint(failure, name))
}
