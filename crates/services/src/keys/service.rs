//! The state that the requests of the key browser share.

use std::sync::Arc;

use crate::context::ServerContext;
use crate::keys::open_snapshot::OpenSnapshotCache;
use crate::snapshots::service::SnapshotService;

#[derive(Debug)]
pub struct KeyService {
    pub(super) context: Arc<ServerContext>,
    pub(super) snapshots: Arc<SnapshotService>,
    pub(super) cache: OpenSnapshotCache,
    /// Held while keys are copied back, so that each copy is planned after the previous copy has finished.
    pub(super) copying: tokio::sync::Mutex<()>,
}

impl KeyService {
    pub fn new(snapshots: Arc<SnapshotService>) -> Self {
        let context = Arc::clone(&snapshots.context);
        Self { context, snapshots, cache: OpenSnapshotCache::default(), copying: tokio::sync::Mutex::default() }
    }
}
