//! The state that the periodic token check and token rotations share.

use std::sync::Arc;

use quorate_etcd::client::{EtcdClient, MemberHealth};
use quorate_pki::seal::SealedCaBundle;
use tokio::sync::{Mutex, Notify, watch};

use crate::cluster::service::ClusterService;
use crate::context::ServerContext;
use crate::token::error::TokenError;
use crate::token::record::OpenedRecord;

/// Serializes token checks and rotations, and publishes the current seal.
#[derive(Debug)]
pub struct TokenService {
    pub(super) context: Arc<ServerContext>,
    /// Used to reach the other servers.
    pub(super) cluster: Arc<ClusterService>,
    /// Publishes the seal that is stored in etcd.
    pub(super) seal: watch::Sender<Option<Arc<SealedCaBundle>>>,
    /// The token lock, which serializes checks and rotations. It also guards the cached record.
    pub(super) turn: Mutex<Option<OpenedRecord>>,
    /// Triggers an immediate check.
    pub(super) check_now: Notify,
}

impl TokenService {
    /// Creates the service. `seal` is the sending side of `context.seal`.
    #[must_use]
    pub fn new(
        context: Arc<ServerContext>,
        cluster: Arc<ClusterService>,
        seal: watch::Sender<Option<Arc<SealedCaBundle>>>,
    ) -> Self {
        Self { context, cluster, seal, turn: Mutex::default(), check_now: Notify::new() }
    }

    /// Returns the local member's status, or an error if it is not healthy enough to change the record.
    pub(super) fn facts(&self) -> Result<MemberHealth, TokenError> {
        self.context.facts().map_err(TokenError::NotReady)
    }

    /// Connects to the local etcd.
    pub(super) async fn client(&self) -> Result<EtcdClient, TokenError> {
        Ok(self.context.etcd().await?)
    }
}
