//! Takes a snapshot on every server of a cluster at the same time.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_base::error::{AppError, diagnostic};
use quorate_config::s3;

use crate::client::other_servers;
use crate::client::other_servers::{display_name, target_for};
use crate::client::target::ControlTarget;
use crate::endpoints;
use crate::snapshots::{SaveAllRequest, SaveAllResponse, SaveSnapshotRequest, SaveSnapshotResponse, ServerSaveResult};
use crate::status::ServerStatus;

/// How long to wait for the next progress event from a server.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// A different member responded at the address, because another server has taken the address or the server was reset.
#[derive(Debug, thiserror::Error)]
#[error("a different member responded at this server's address, and saved {0}")]
struct UnexpectedMember(String);

diagnostic!(UnexpectedMember => ServerUnreachable("check the state of that server: quorate status"));

/// Saves a snapshot on all servers concurrently. Only the server `target` uploads its snapshot and reports `progress`.
///
/// # Errors
/// Fails if the list of servers cannot be determined. A failure on an individual server is reported in that server's
/// item.
pub async fn save_on_all(
    target: &ControlTarget,
    SaveAllRequest { name, s3 }: SaveAllRequest,
    progress: impl Fn(&str, u64, u64) + Send + 'static,
) -> Result<SaveAllResponse, AppError> {
    let status: ServerStatus = target.get(endpoints::STATUS, STATUS_TIMEOUT).await?;
    // Servers on a shared database all have the same data, so it does not matter which member responds.
    let has_own_data = !status.datastore.is_shared();
    let others = other_servers::list(target).await?;

    let request = SaveSnapshotRequest { name, wait: true, s3, ..SaveSnapshotRequest::default() };
    let local =
        &SaveSnapshotRequest { s3: [(s3::ENABLE_OPTION.to_owned(), "false".to_owned())].into(), ..request.clone() };

    let here = async {
        let saved = target.stream(endpoints::SAVE_SNAPSHOT, &request, STALL_TIMEOUT, progress).await;
        to_server_result(status.node, saved.map_err(AppError::from))
    };

    let there = others.iter().map(|server| async move {
        let saved = async {
            let there = target_for(target, server).await?;
            let saved: SaveSnapshotResponse =
                there.stream(endpoints::SAVE_SNAPSHOT, local, STALL_TIMEOUT, |_, _, _| {}).await?;
            let ids = [&saved.manifest.member_id, &server.member_id];
            if has_own_data && ids.iter().all(|id| !id.is_empty()) && ids[0] != ids[1] {
                return Err(UnexpectedMember(saved.manifest.name).into());
            }
            Ok(saved)
        };
        to_server_result(display_name(server), saved.await)
    });

    let (here, there) = tokio::join!(here, join_all(there));
    Ok(SaveAllResponse { items: std::iter::once(here).chain(there).collect() })
}

fn to_server_result(node: String, saved: Result<SaveSnapshotResponse, AppError>) -> ServerSaveResult {
    let nothing = ServerSaveResult { node, ..ServerSaveResult::default() };
    match saved {
        Ok(SaveSnapshotResponse { manifest, path, upload, remote_only, .. }) => {
            let (uploaded_to, failure) = match upload {
                None => (None, None),
                Some(Ok(url)) => (Some(url), None),
                Some(Err(report)) => (None, Some(report)),
            };
            ServerSaveResult {
                name: Some(manifest.name),
                path: (!remote_only).then_some(path),
                size: Some(manifest.size),
                revision: Some(manifest.revision),
                uploaded_to,
                encryption: manifest.encryption,
                failure,
                ..nothing
            }
        }
        Err(failure) => ServerSaveResult { failure: Some(failure.to_report()), ..nothing },
    }
}
