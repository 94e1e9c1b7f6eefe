//! Implements etcd's `KV` service.

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tonic::{Request, Response, Status, async_trait};

use super::ApiServer;
use super::proto::kv_server::Kv;
use super::proto::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use crate::auth::access::Caller;
use crate::engine::error::EngineError;
use crate::engine::response_budget::BudgetedResponse;
use crate::engine::{range, validation};

/// Attaches the permit of a large response as an extension, so that `routes` can hold it until the response is sent.
fn with_permit<T>(budgeted: BudgetedResponse<T>) -> Response<T> {
    let mut response = Response::new(budgeted.response);
    if let Some(room) = budgeted.permit {
        response.extensions_mut().insert(room);
    }
    response
}

impl ApiServer {
    /// Validates and runs a deletion on behalf of `caller`.
    pub(super) async fn delete_as(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<BudgetedResponse<DeleteRangeResponse>, EngineError> {
        validation::delete(&request)?;
        self.check_size(&request)?;
        self.engine.delete_range(caller, request).await
    }

    /// Validates and runs a transaction on behalf of `caller`.
    pub(super) async fn txn_as(
        &self,
        caller: &Caller,
        request: TxnRequest,
    ) -> Result<BudgetedResponse<TxnResponse>, EngineError> {
        self.check_space(caller, validation::txn_cost(&request)).await?;
        validation::txn(&request, self.limits.txn_operations)?;
        if validation::is_read_only(&request) {
            return self.engine.read_txn(caller, request).await;
        }
        self.check_size(&request)?;
        self.engine.txn(caller, request).await
    }
}

#[async_trait]
impl Kv for ApiServer {
    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (caller, request) = self.open(request);
        validation::range(&request)?;
        Ok(with_permit(self.engine.range_as(&caller, &request).await?))
    }

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (caller, request) = self.open(request);
        validation::range(&request)?;
        // The texts are etcd's (`checkRangeStreamRequest` in `v3rpc/key.go`).
        if !range::is_in_key_order(&request) {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
        if range::is_filtered(&request) {
            return Err(Status::unimplemented("RangeStream does not support revision filters"));
        }
        let chunks = self.engine.range_stream(&caller, request).await?;
        let responses = chunks.map(|chunk| Ok(RangeStreamResponse { range_response: Some(chunk?) }));
        Ok(Response::new(responses.boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (caller, request) = self.open(request);
        self.check_space(&caller, validation::put_cost(&request)).await?;
        validation::put(&request)?;
        self.check_size(&request)?;
        Ok(with_permit(self.engine.put(&caller, request).await?))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let (caller, request) = self.open(request);
        Ok(with_permit(self.delete_as(&caller, request).await?))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let (caller, request) = self.open(request);
        Ok(with_permit(self.txn_as(&caller, request).await?))
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        self.require_root(&request).await?;
        let CompactionRequest { revision, physical } = request.into_inner();
        let revision = self.engine.compact(revision, physical).await?;
        Ok(Response::new(CompactionResponse { header: self.header_at(revision) }))
    }
}
