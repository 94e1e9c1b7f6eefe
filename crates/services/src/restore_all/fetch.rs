//! Copies snapshots between servers for a restore.
//!
//! The coordinator asks the other servers for a snapshot by name and downloads the best match. Participants use the
//! same download to get the snapshot from the coordinator. Only names are looked up on other servers, never paths.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_api::client::{ControlCredentials, RemoteConnection, post_to_all};
use quorate_api::endpoints;
use quorate_api::restore_all::{
    FoundSnapshot, LocateRequest, NewClusterMember, RestoreOperationRequest, RestoreRequest,
};
use quorate_api::snapshots::{VerifyRequest, VerifyResponse};
use quorate_base::datadir::DataDir;
use quorate_base::durable::{PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, WriteError};
use quorate_base::error::{AppError, ErrorCode, ErrorReport, system_error, verbatim};
use quorate_base::job::{JobControl, blocking};
use quorate_base::{durable, random};
use quorate_config::s3::S3Config;
use quorate_config::server_url::ServerUrl;
use quorate_plan::command::on;
use quorate_snapshot::archive::reader::ArchiveFreshness;
use quorate_snapshot::list;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::store::locate::{SearchScope, SnapshotLocator, with_rke1_dirs};
use quorate_snapshot::store::select::{LocatedSnapshot, log_notice};

use crate::restore_all::file_key;
use crate::restore_all::service::{OfferedSnapshot, RestoreService};
use crate::snapshots::manage::stores;
use crate::snapshots::service::{SnapshotService, dir};

/// A snapshot that another server has found, and offers for download.
pub(super) struct ServerOffer {
    pub(super) node: String,
    pub(super) url: ServerUrl,
    /// The ID under which the server offers the file.
    pub(super) operation: String,
    pub(super) found: FoundSnapshot,
}

/// What the other servers have answered to a search.
#[derive(Default)]
pub(super) struct ServerAnswers {
    pub(super) offers: Vec<ServerOffer>,
    /// The errors of the servers whose search failed. Each message starts with the name of its server.
    pub(super) failures: Vec<ErrorReport>,
}

/// Timeout for the search on another server, which may have to read a whole snapshot to check it.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(300);

/// Asks the other servers for the requested snapshot by name. Nobody is asked if the request is for a path or for S3.
pub(super) async fn ask_others(
    service: &RestoreService,
    servers: &[NewClusterMember],
    asked: &RestoreRequest,
    job: &JobControl,
) -> Result<ServerAnswers, AppError> {
    let snapshot = &asked.snapshot;
    // If the request is for a snapshot in S3, the servers' local directories are not searched.
    let is_in_bucket = S3Config::default().with(&asked.s3)?.is_on;
    if snapshot.contains('/') || is_in_bucket {
        return Ok(ServerAnswers::default());
    }

    job.report("looking for the snapshot on the other servers", 0, 0);
    let operation = hex::encode(random::random_bytes::<16>().map_err(system_error("generate random numbers"))?);
    let request = LocateRequest { operation: operation.clone(), snapshot: snapshot.clone() };
    let others = servers.iter().filter(|server| server.node != service.context.config.node_name);
    let urls: BTreeMap<_, _> = others.map(|server| (server.node.clone(), server.control_url.clone())).collect();
    let data = &service.context.data;
    let targets = urls.clone().into_iter().collect::<Vec<_>>();
    let mut answers = post_to_all(data, targets, endpoints::LOCATE_SNAPSHOT, &request, SEARCH_TIMEOUT).await?;

    let mut all = ServerAnswers::default();
    for (node, url) in urls {
        match answers.remove(&node) {
            None | Some(Ok(None)) => {}
            Some(Ok(Some(found))) => all.offers.push(ServerOffer { node, url, operation: operation.clone(), found }),
            Some(Err(error)) => {
                let report = ErrorReport::of(&error);
                let next = report.next.as_deref().map(|next| verbatim(&on(&node, next)));
                all.failures.push(ErrorReport { message: on(&node, &report.message), next, ..report });
            }
        }
    }
    Ok(all)
}

/// Asks the server at `url` to verify its snapshot, so that any corruption is recorded on that server.
pub(super) async fn request_verification(data: &DataDir, url: &ServerUrl, name: String) {
    let verified = async {
        let credentials = ControlCredentials::of_launcher(data).await?;
        let mut connection = RemoteConnection::open(url, &credentials).await?;
        let request = VerifyRequest { name };
        Ok::<VerifyResponse, AppError>(
            connection.stream(endpoints::VERIFY_SNAPSHOT, &request, STALL_TIMEOUT, |_, _, _| {}).await?,
        )
    };
    // An error is the expected outcome, and the restore reports the damage itself.
    if let Err(failure) = verified.await {
        tracing::debug!(%url, code = failure.code().name(), "the other server did not confirm that its snapshot is intact");
    }
}

/// Looks for the requested snapshot in this server's snapshot directories. If it is found, it is offered for download
/// by the coordinator.
pub async fn locate(
    service: &RestoreService,
    snapshots: &SnapshotService,
    request: LocateRequest,
) -> Result<Option<FoundSnapshot>, AppError> {
    let here = stores(snapshots, BTreeMap::new())?.locator(true, log_notice);
    let locator = SnapshotLocator { dirs: with_rke1_dirs(dir(snapshots)), whose: SearchScope::Server, ..here };
    // Only accept a name, because a path refers to the node on which the command was run.
    let name = request.snapshot.replace('/', "");
    let resolved = match locator.resolve(&name, async { ArchiveFreshness::Unknown }).await {
        Err(failure) if failure.code() == ErrorCode::SnapshotNotFound => return Ok(None),
        resolved => resolved?,
    };
    let Some(LocatedSnapshot::Local(path)) = resolved.snapshot() else { return Ok(None) };
    let path = path.clone();
    let notes = resolved.notes.clone();
    let file = path.clone();
    let found = blocking(move || describe_offer(&file, notes)).await?;
    let offered = OfferedSnapshot { operation: request.operation, path };
    *service.exported.lock() = Some(offered);
    Ok(Some(found))
}

fn describe_offer(path: &Path, notes: Vec<String>) -> FoundSnapshot {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let listed = list::at(path);
    let (size, created) = listed.as_ref().map_or((0, 0), |listed| (listed.size, listed.created));
    let manifest = listed.and_then(|listed| listed.manifest);
    FoundSnapshot {
        signature: Some(BackupKeys::load().check_signature(&name, manifest.as_ref())),
        revision: manifest.as_ref().map_or(0, |manifest| manifest.revision),
        header: file_key::read_header(path),
        name,
        size,
        created,
        manifest,
        notes,
    }
}

/// Timeout for a download or verification that sends no data.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Empties or creates the download directory, and returns its path.
pub(super) fn clear_downloads(data: &DataDir) -> Result<PathBuf, WriteError> {
    let dir = data.downloads();
    durable::remove_dir_all(&dir)?;
    durable::create_dir(&dir, PRIVATE_DIR_MODE)?;
    Ok(dir)
}

/// Downloads the file that the server at `url` offers for `operation`, saves it as `name` in the download directory,
/// and returns its path. `size` is only used for progress, and is 0 if it is unknown.
///
/// # Errors
/// Fails if the server does not offer the file, or if the download stalls.
pub(super) async fn copy_from(
    data: &DataDir,
    url: &ServerUrl,
    operation: &str,
    name: &str,
    size: u64,
    job: &JobControl,
) -> Result<PathBuf, AppError> {
    let credentials = ControlCredentials::of_launcher(data).await?;
    let path = clear_downloads(data)?.join(Path::new(name).file_name().unwrap_or_default());
    let mut file = durable::create(&path, PRIVATE_FILE_MODE)?;
    let mut done = 0;
    let mut connection = RemoteConnection::open(url, &credentials).await?;
    let request = RestoreOperationRequest { operation: operation.to_owned() };
    let write = |bytes: &[u8]| {
        file.write_all(bytes)?;
        done += bytes.len() as u64;
        job.report("copying the snapshot", done, size);
        Ok(())
    };
    connection.download(endpoints::OFFERED_SNAPSHOT, &request, STALL_TIMEOUT, write).await?;
    Ok(path)
}
