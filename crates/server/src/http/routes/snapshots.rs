//! Handles the routes that list the snapshot directories, save snapshots, and share the S3 settings with local
//! commands.
//!
//! If the client disconnects during a save, the snapshot is cancelled and leaves no files. A snapshot that is already
//! saved is still uploaded.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{Extension, RawQuery, State};
use axum::http::header::CONTENT_TYPE;
use quorate_api::client::other_servers::ServerResponse;
use quorate_api::client::{ControlTarget, other_servers, save_all};
use quorate_api::inventory::list_entries;
use quorate_api::session::RemoteSession;
use quorate_api::settings::S3Options;
use quorate_api::snapshots::{
    ClusterSnapshots, LocalSnapshots, SaveAllRequest, SaveAllResponse, SaveSnapshotRequest, SaveSnapshotResponse,
    ServerSnapshots, SnapshotEntry,
};
use quorate_base::compression::Compression;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_base::job::blocking;
use quorate_config::s3::{S3Config, S3ConfigError};
use quorate_etcd::cluster::record_file;
use quorate_plan::snapshot_name::{InvalidPrefix, NamePrefix};
use quorate_plan::snapshot_owner::unrelated_clusters;
use quorate_services::snapshots::host_files;
use quorate_services::snapshots::save::SaveCommand;
use quorate_services::snapshots::{save, service};
use quorate_services::state::ServerState;
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::manage::stores::FoundSnapshot;
use quorate_snapshot::protection::keyring;
use quorate_snapshot::protection::new_backup::ProtectionError;
use quorate_snapshot::store::SnapshotStore as _;
use quorate_snapshot::store::local::LocalStore;
use quorate_snapshot::store::s3::credentials::SharedCredentials;
use quorate_snapshot::store::s3::region::found_region;
use quorate_snapshot::store::s3::{credentials, proxy};

use crate::http::route::{JsonResponse, Reply, StreamResponse};
use crate::http::routes::stream;
use crate::http::routes::stream::{JsonBody, LenientBody, OnDisconnect, ProgressSender, ProgressUpdate};

const ON_DISCONNECT: OnDisconnect =
    OnDisconnect { gone: "any unfinished snapshot is cancelled, but uploads continue", stopping: None };

/// An invalid or forbidden value in a snapshot request.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotRequestError {
    #[error(transparent)]
    Name(InvalidPrefix),
    #[error("unknown compression `{0}`; use zstd, zip or none")]
    Compression(String),
    #[error("`{0}` is a path on the server, which is not allowed in a remote request")]
    Path(String),
}

diagnostic! { SnapshotRequestError {
    Self::Name(_) => InvalidSnapshotName,
    Self::Compression(_) => Usage,
    Self::Path(_) => RequestRefused("run the command on that server, or, for a setting, put it in the server's configuration"),
}}

/// `GET /v1/snapshots`: lists the snapshots in this server's directory.
pub async fn list(State(state): State<Arc<ServerState>>, RawQuery(query): RawQuery) -> JsonResponse<LocalSnapshots> {
    stream::respond(list_own_snapshots(&state, query.as_deref() == Some("brief=true")).await)
}

/// `GET /v1/snapshots/all`: lists the snapshot directory of every server, in brief form. A server that does not respond
/// is reported without failing the request.
pub async fn list_on_all(State(state): State<Arc<ServerState>>) -> JsonResponse<ClusterSnapshots> {
    let on = |node: String, answer: Result<LocalSnapshots, AppError>| match answer {
        Ok(LocalSnapshots { node, dir, items }) => ServerSnapshots { node, dir: Some(dir), items, failure: None },
        Err(failure) => ServerSnapshots { node, failure: Some(failure.to_report()), ..ServerSnapshots::default() },
    };
    let target = ControlTarget::Local(state.context.data.clone());
    let (here, others) = tokio::join!(
        list_own_snapshots(&state, true),
        other_servers::snapshots(&target, other_servers::COMMAND_TIMEOUT)
    );
    let here = on(state.context.config.node_name.clone(), here);
    stream::respond(others.map(|others| {
        let others = others.into_iter().map(|ServerResponse { node, answer }| on(node, answer));
        ClusterSnapshots { items: std::iter::once(here).chain(others).collect() }
    }))
}

async fn list_own_snapshots(state: &ServerState, is_brief: bool) -> Result<LocalSnapshots, AppError> {
    let dir = service::dir(&state.snapshots);
    let items = list_directory(dir.clone(), is_brief).await?;
    Ok(LocalSnapshots { node: state.context.config.node_name.clone(), dir, items })
}

async fn list_directory(dir: PathBuf, is_brief: bool) -> Result<Vec<SnapshotEntry>, AppError> {
    let store = LocalStore(dir.clone());
    let found = |listed: ListedSnapshot| FoundSnapshot { location: store.location(&listed.name), listed };
    let all: Vec<FoundSnapshot> = store.list().await?.into_iter().map(found).collect();
    Ok(blocking(move || list_entries(all, &dir, is_brief)).await?)
}

/// Returns the IDs of the clusters that have snapshots in `all`, but share no history with the server in `data`. The
/// result is empty if that server's history is unknown.
pub(super) fn find_other_clusters(data: &DataDir, all: &[FoundSnapshot]) -> Vec<String> {
    let Ok(Some(record)) = record_file::load(data) else { return Vec::new() };
    if record.cluster_id.is_empty() || (record.had_unknown_identities() && record.lives.is_empty()) {
        return Vec::new();
    }
    let own =
        record.lineage.iter().map(|life| &life.cluster_id).chain(record.lives.iter().map(|life| &life.cluster_id));
    let own = own.chain([&record.cluster_id]).map(String::as_str).collect();
    let families = all.iter().filter_map(|found| found.listed.manifest.as_ref()).map(|manifest| {
        let ids = manifest.lineage.iter().map(|life| &life.cluster_id).chain([&manifest.cluster_id]);
        ids.map(String::as_str).filter(|id| !id.is_empty()).collect()
    });
    unrelated_clusters(own, families.collect()).into_iter().map(str::to_owned).collect()
}

/// Rejects a request from a remote client that names a path on this server. The token gives access to etcd, but not to
/// the files on this node. `path_field` is the name of the request's own field that contains a path, if there is one.
pub(super) fn reject_remote_paths(
    client: Option<&Extension<Arc<RemoteSession>>>,
    path_field: Option<&str>,
    s3: &BTreeMap<String, String>,
) -> Result<(), SnapshotRequestError> {
    if client.is_none() {
        return Ok(());
    }
    let option = s3.iter().find(|(name, text)| quorate_config::s3::is_path(name, text)).map(|(name, _)| name.clone());
    match option.or_else(|| path_field.map(str::to_owned)) {
        Some(option) => Err(SnapshotRequestError::Path(option)),
        None => Ok(()),
    }
}

/// Parses the base name of a snapshot.
pub(super) fn parse_base_name(base: &str) -> Result<NamePrefix, SnapshotRequestError> {
    base.parse().map_err(SnapshotRequestError::Name)
}

/// `POST /v1/snapshots`: saves a snapshot, and uploads it if S3 is enabled.
pub async fn save(
    State(state): State<Arc<ServerState>>,
    client: Option<Extension<Arc<RemoteSession>>>,
    JsonBody(request): JsonBody<SaveSnapshotRequest>,
) -> StreamResponse<SaveSnapshotResponse> {
    let path_field = request.dir.is_some().then_some("dir");
    if let Err(refusal) = reject_remote_paths(client.as_ref(), path_field, &request.s3) {
        return stream::failure_response(&refusal.into());
    }
    stream::stream_response(state, ON_DISCONNECT, |state, progress| async move {
        save_requested(&state, request, progress).await
    })
}

/// `POST /v1/snapshots/all`: saves a snapshot on every server. If the client disconnects, all unfinished saves are
/// cancelled.
pub async fn save_on_all(
    State(state): State<Arc<ServerState>>,
    client: Option<Extension<Arc<RemoteSession>>>,
    JsonBody(request): JsonBody<SaveAllRequest>,
) -> StreamResponse<SaveAllResponse> {
    if let Err(refusal) = reject_remote_paths(client.as_ref(), None, &request.s3) {
        return stream::failure_response(&refusal.into());
    }
    stream::stream_response(state, ON_DISCONNECT, |state, progress| async move {
        let target = ControlTarget::Local(state.context.data.clone());
        let progress = move |what: &str, done, all| {
            drop(progress.send_replace(ProgressUpdate { what: what.to_owned().into(), done, all }));
        };
        save_all::save_on_all(&target, request, progress).await
    })
}

async fn save_requested(
    state: &Arc<ServerState>,
    request: SaveSnapshotRequest,
    progress: ProgressSender,
) -> Result<SaveSnapshotResponse, AppError> {
    if request.requires_encryption && !keyring::settings().is_on() {
        return Err(ProtectionError::ServerDoesNotEncrypt.into());
    }

    let elsewhere = host_files::elsewhere_warning(&state.snapshots, request.dir.as_deref(), &request.s3);
    let command = SaveCommand {
        base: parse_base_name(&request.name)?,
        dir: request.dir,
        packing: request.compression.as_deref().map(parse_compression).transpose()?,
        reason: "on-demand",
        slot: None,
        labels: request.labels,
        wait: request.wait,
        s3: request.s3,
    };
    let saved = save::save_and_upload(&state.snapshots, command, stream::progress_callback(progress)).await?;
    let warnings = host_files::flush(&state.snapshots).await.into_iter().chain(elsewhere).collect();
    Ok(SaveSnapshotResponse { warnings, ..saved })
}

fn parse_compression(asked: &str) -> Result<Compression, SnapshotRequestError> {
    match asked {
        "none" => Ok(Compression::Raw),
        _ => Compression::named(asked)
            .ok_or_else(|| SnapshotRequestError::Compression(quorate_base::text::escape_control(asked))),
    }
}

// The `/v1/s3` routes below return this server's S3 settings and credentials, including secrets. They are only for
// commands that root runs on this node.

fn json_line_response<T: serde::Serialize>(value: &T) -> JsonResponse<T> {
    let mut body = serde_json::to_vec(value).unwrap_or_default();
    // Clients read the response to a POST request line by line.
    body.push(b'\n');
    Reply::new(([(CONTENT_TYPE, "application/json")], body))
}

/// Returns the server's S3 settings, merged with the options in the request.
fn merged_s3_config(state: &ServerState, more: Option<S3Options>) -> Result<S3Config, S3ConfigError> {
    state.snapshots.settings().s3.with(&more.unwrap_or_default())
}

/// `POST /v1/s3`: returns the merged S3 options by name. Unless a proxy is configured, the proxy from this server's
/// environment is included, and so is the region in `AWS_REGION` if the bucket has turned out to be there.
pub async fn s3_options(
    State(state): State<Arc<ServerState>>,
    LenientBody(more): LenientBody<S3Options>,
) -> JsonResponse<S3Options> {
    let with_more = merged_s3_config(&state, more);
    let mut options = with_more.as_ref().map_or_default(S3Config::revealed);
    if let Ok(target) = with_more.and_then(|s3| s3.target()) {
        options.insert("etcd-s3-proxy".into(), proxy::proxy_in_words(&target));
        if let Some(region) = found_region(&target).filter(|region| *region != target.region) {
            options.insert("etcd-s3-region".into(), region);
        }
    }
    json_line_response(&options)
}

/// `POST /v1/s3/credentials`: returns this server's credentials for the options in the request, or the reason why it
/// has none.
pub async fn share_credentials(
    State(state): State<Arc<ServerState>>,
    LenientBody(more): LenientBody<S3Options>,
) -> JsonResponse<Result<SharedCredentials, ErrorReport>> {
    let credentials =
        async { Ok::<_, AppError>(credentials::export_credentials(&merged_s3_config(&state, more)?.target()?).await?) };
    json_line_response(&credentials.await.map_err(|failure| failure.to_report()))
}
