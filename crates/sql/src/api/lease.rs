//! Implements etcd's `Lease` service.

use std::pin::Pin;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::ApiServer;
use super::credentials::Credentials;
use super::proto::lease_server::Lease;
use super::proto::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use crate::auth::access::{Caller, KeyOperation};
use crate::engine::error::EngineError;
use crate::engine::handle::LeaseTtl;

/// The bytes that a lease counts against the quota (etcd's `leaseOverhead`).
const LEASE_OVERHEAD_BYTES: u64 = 64;

/// The limit on renewals that one stream has in flight. With a shared database, they are committed in one batch.
const MAX_CONCURRENT_RENEWALS: usize = 512;

/// The responses of a keep-alive stream.
pub type KeepAliveResponses = Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

impl ApiServer {
    /// Renews leases concurrently, and responds in the order of the requests. An unknown lease gets a TTL of 0, and the
    /// stream continues.
    pub fn keep_alive(
        &self,
        credentials: Credentials,
        requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send + 'static,
    ) -> KeepAliveResponses {
        let api = self.clone();
        let renewals = requests.map(move |request| {
            // Each renewal counts as a use of the token, which keeps the token from expiring.
            let caller = api.identify(&credentials);
            let api = api.clone();
            async move {
                let id = request?.id;
                let header = api.header();
                Ok(LeaseKeepAliveResponse { header, id, ttl: api.engine.keep_alive(&caller, id).await? })
            }
        });
        Box::pin(renewals.buffered(MAX_CONCURRENT_RENEWALS))
    }

    /// Grants a lease on behalf of `caller`.
    pub(super) async fn grant_as(
        &self,
        caller: &Caller,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, EngineError> {
        self.check_space(caller, LEASE_OVERHEAD_BYTES).await?;
        self.engine.grant(caller, request).await
    }
}

#[async_trait]
impl Lease for ApiServer {
    type LeaseKeepAliveStream = KeepAliveResponses;

    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        let (caller, request) = self.open(request);
        Ok(Response::new(self.grant_as(&caller, request).await?))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (caller, request) = self.open(request);
        Ok(Response::new(self.engine.revoke(&caller, request).await?))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAliveResponses>, Status> {
        Ok(Response::new(self.keep_alive(Credentials::of(&request), request.into_inner())))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (caller, LeaseTimeToLiveRequest { id, keys }) = self.open(request);
        self.engine.read_barrier().await?;
        let not_found = LeaseTtl { remaining: -1, granted: 0, keys: Vec::new() };
        let LeaseTtl { remaining, granted, keys } = self.engine.time_to_live(id, keys).unwrap_or(not_found);
        self.engine.authorize_locally(&caller, |access| {
            keys.iter().try_for_each(|key| access.require_range(KeyOperation::Read, key, &Bytes::new()))
        })?;
        Ok(Response::new(LeaseTimeToLiveResponse {
            header: self.header(),
            id,
            ttl: remaining,
            granted_ttl: granted,
            keys,
        }))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        self.engine.read_barrier().await?;
        let ids = self.engine.lease_ids();
        self.engine.authorize_leases(&self.caller(&request), |access, leases| {
            ids.iter().try_for_each(|id| access.require_lease(KeyOperation::Read, leases, *id))
        })?;
        let leases = ids.into_iter().map(|id| LeaseStatus { id }).collect();
        Ok(Response::new(LeaseLeasesResponse { header: self.header(), leases }))
    }
}
