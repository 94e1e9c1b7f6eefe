//! Reads the archive on a running server. It first stores the pending changes, so that `@latest` includes every write
//! that has been acknowledged.

use std::time::Duration;

use quorate_base::error::AppError;
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::name::Timeline;
use quorate_snapshot::archive::reader::ArchiveFreshness;

use crate::snapshots::archive::state::ArchiveState;
use crate::snapshots::service::SnapshotService;

/// How long a flush waits for the changes to be stored.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to this server's etcd, or to a member of the external etcd.
pub(crate) async fn connect(service: &SnapshotService) -> Result<EtcdClient, AppError> {
    Ok(match &service.context.external {
        Some(external) => external.etcd.source().await?.client,
        None => service.context.etcd().await?,
    })
}

/// Returns the timeline that the server is archiving, once it has connected to etcd.
#[must_use]
pub fn recorded_timeline(service: &SnapshotService) -> Option<Timeline> {
    service.archive.state.borrow().position.as_ref().map(|position| position.timeline.clone())
}

/// Stores the changes that are waiting for the interval to end, and reports whether the archive is then complete.
pub async fn flush(service: &SnapshotService) -> ArchiveFreshness {
    let archive = &service.archive;
    let head = async {
        service.context.facts().ok()?;
        connect(service).await.ok()?.head().await.ok()
    };
    let head = head.await;

    let mut state = archive.state.subscribe();
    archive.wanted.send_replace(head.as_ref().map_or(0, |head| head.revision));

    let is_stored = |state: &ArchiveState| match (&head, &state.position) {
        (Some(head), Some(position)) => {
            state.is_recording && position.timeline.cluster_id == head.cluster_id && position.revision >= head.revision
        }
        (Some(_), None) => false,
        (None, _) => !state.is_recording || state.local.behind_since_ms.is_none(),
    };
    let is_on = service.settings().archive.is_on;
    let is_settled = |state: &ArchiveState| !is_on || is_stored(state) || state.local.failure.is_some();
    let _ = tokio::time::timeout(FLUSH_TIMEOUT, state.wait_for(is_settled)).await;

    match head {
        None => ArchiveFreshness::Unknown,
        Some(_) if is_stored(&state.borrow()) => ArchiveFreshness::Current,
        Some(_) => ArchiveFreshness::Behind,
    }
}
