//! Records every change to etcd in the archive, so that any moment can be restored.
//!
//! Four loops share the `state`: `record` writes segments, `upkeep` takes bases and prunes, `upload` copies the archive
//! to the bucket, and `users` notices changes to users and roles. None of them ever ends the server. A failure is
//! logged and reported in the status, and the loop tries again.

mod bucket_upkeep;
pub mod moments;
mod record;
mod resume;
pub mod search;
pub mod state;
mod timing;
mod upkeep;
mod upload;
mod users;
mod writer;

use std::sync::Arc;

use crate::snapshots::service::SnapshotService;

/// Runs the archive until the server stops. `decided` completes once this server's data is no longer a restore on
/// trial.
pub async fn run(service: Arc<SnapshotService>, decided: impl Future<Output = ()>) {
    decided.await;
    let _running = service.archive.running.lock().await;
    let (recorded, is_recorded) = tokio::sync::oneshot::channel();
    let record = async {
        Box::pin(record::run(&service)).await;
        drop(recorded);
    };
    let users = Box::pin(users::run(&service));
    tokio::join!(record, users, Box::pin(upkeep::run(&service)), Box::pin(upload::run(&service, is_recorded)));
}
