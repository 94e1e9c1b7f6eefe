//! Decides whether a cluster uploads its archive if `etcd-s3-archive` is not set. Only clusters that were created with
//! that default have it, so an upgrade never adds to anyone's S3 bill.
//!
//! The default is stored with the sealed CAs in etcd, where joining and restored servers find it. Each server also
//! remembers it in `server/timeline.json`, because a client can delete that record.

use std::sync::Arc;

use quorate_base::error::ErrorReport;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_config::SnapshotConfig;
use quorate_snapshot::catalog::served;
use tokio::sync::watch;

use crate::context::ServerContext;

/// Determines and publishes the default of the cluster `cluster_id`. `recorded` is the default in etcd's record. Data
/// without a record, such as an imported snapshot, keeps the default of the cluster that it has replaced. If there was
/// none, the cluster is new, and uploads.
pub(crate) async fn learn(context: &ServerContext, cluster_id: &str, recorded: Option<bool>) {
    let data = context.data.clone();
    let id = cluster_id.to_owned();
    let is_on = blocking(move || {
        let known = served::load(&data);
        let is_on = recorded.unwrap_or(known.uploading_cluster.is_some() || known.is_first_data)
            || known.uploads_by_default(Some(&id));
        if known.uploading_cluster.is_some() && !is_on {
            tracing::warn!("this data is from a cluster that only uploads its archive if etcd-s3-archive is set");
        }
        if let Err(error) = served::update(&data, |served| {
            served.uploading_cluster = is_on.then_some(id);
            served.is_first_data = false;
        }) {
            log_failure!(warn, ErrorReport::of(&error), "cannot remember the cluster's default for etcd-s3-archive");
        }
        is_on
    });
    let is_on = is_on.await.unwrap_or(recorded == Some(true));
    context.uploads_by_default.send_if_modified(|known| known.replace(is_on) != Some(is_on));
}

/// Applies the cluster's default to the running settings whenever it changes.
pub async fn run(context: Arc<ServerContext>, settings: watch::Sender<SnapshotConfig>) {
    let mut default = context.uploads_by_default.subscribe();
    default.mark_changed();
    while default.changed().await.is_ok() {
        let Some(is_on) = *default.borrow_and_update() else { continue };
        settings.send_if_modified(|config| {
            let applied = config.with_cluster_default(is_on);
            // Without S3, the change has no effect, and need not interrupt the recording.
            std::mem::replace(config, applied).uploads_archive() != config.uploads_archive()
        });
    }
}
