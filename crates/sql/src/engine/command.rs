//! Represents client writes as data, so that a server can either evaluate them or forward them to the leader.

use super::batch::WriteBatch;
use super::error::EngineError;
use super::response_budget::{BudgetPermit, BudgetedResponse};
use crate::api::proto::request_op::Request;
use crate::api::proto::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, RequestOp, TxnRequest,
    TxnResponse,
};
use crate::auth::AuthError;
use crate::auth::access::{Caller, KeyOperation};

/// A write that a client has requested. Servers exchange it as protobuf, so the tags must not change.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum WriteCommand {
    #[prost(message, tag = "1")]
    Put(PutRequest),
    #[prost(message, tag = "2")]
    Delete(DeleteRangeRequest),
    #[prost(message, tag = "3")]
    Txn(TxnRequest),
    #[prost(message, tag = "4")]
    Grant(LeaseGrantRequest),
    #[prost(message, tag = "5")]
    Revoke(LeaseRevokeRequest),
    #[prost(message, tag = "6")]
    Renew(LeaseKeepAliveRequest),
}

/// A write, and the client on whose behalf it is evaluated.
#[derive(Clone)]
pub struct ClientCommand {
    pub caller: Caller,
    pub command: WriteCommand,
}

/// The response to a `WriteCommand`, in the variant with the same name.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum CommandResponse {
    #[prost(message, tag = "1")]
    Put(PutResponse),
    #[prost(message, tag = "2")]
    Delete(DeleteRangeResponse),
    #[prost(message, tag = "3")]
    Txn(TxnResponse),
    #[prost(message, tag = "4")]
    Grant(LeaseGrantResponse),
    #[prost(message, tag = "5")]
    Revoke(LeaseRevokeResponse),
    #[prost(message, tag = "6")]
    Renew(LeaseKeepAliveResponse),
}

/// The result of a command that succeeded.
#[derive(Debug)]
pub struct CommandOutput {
    pub response: CommandResponse,
    /// The permit that a large response holds until it is sent.
    pub room: Option<BudgetPermit>,
}

impl WriteCommand {
    /// Checks the caller's permissions as of this point in the batch.
    fn authorize(&self, batch: &WriteBatch<'_>, caller: &Caller) -> Result<(), AuthError> {
        let access = batch.auth.access(caller)?;
        if access.is_full() {
            return Ok(());
        }
        let committed = batch.shared.leases();
        let leases = batch.leases.over(&committed);
        match self {
            Self::Put(request) => access.require_put(request, &leases),
            Self::Delete(request) => access.require_delete(request),
            Self::Txn(request) => access.require_txn(request, &leases),
            Self::Grant(_) => Ok(()),
            Self::Revoke(LeaseRevokeRequest { id }) | Self::Renew(LeaseKeepAliveRequest { id }) => {
                access.require_lease(KeyOperation::Write, &leases, *id)
            }
        }
    }

    /// Evaluates the command in `batch`, if the caller has the permissions for it.
    pub(super) fn apply(&self, batch: &mut WriteBatch<'_>, caller: &Caller) -> Result<CommandOutput, EngineError> {
        self.authorize(batch, caller)?;

        let (response, room) = match self {
            Self::Put(request) => {
                let BudgetedResponse { response, permit } = batch.put(request)?;
                (CommandResponse::Put(response), permit)
            }
            Self::Delete(request) => {
                let BudgetedResponse { response, permit } = batch.delete_range(request)?;
                (CommandResponse::Delete(response), permit)
            }
            Self::Txn(request) => {
                let BudgetedResponse { response, permit } = batch.txn(request)?;
                (CommandResponse::Txn(response), permit)
            }
            Self::Grant(request) => (CommandResponse::Grant(batch.grant(request.id, request.ttl)?), None),
            Self::Revoke(request) => {
                batch.revoke(request.id)?;
                (CommandResponse::Revoke(LeaseRevokeResponse { header: Some(batch.current_header()) }), None)
            }
            Self::Renew(request) => {
                let ttl = batch.renew(request.id).unwrap_or(0);
                (CommandResponse::Renew(LeaseKeepAliveResponse { header: None, id: request.id, ttl }), None)
            }
        };

        Ok(CommandOutput { response, room })
    }

    /// Checks whether the command may be forwarded to the leader. A command whose response could be large may not,
    /// because all responses of a batch share one message.
    #[must_use]
    pub(super) fn may_be_forwarded(&self) -> bool {
        /// The limit on operations that return a value, each of which can be 1.5 MiB. A Kubernetes transaction has one.
        const MAX_READS: usize = 4;
        let returns_range = |delete: &DeleteRangeRequest| delete.prev_kv && !delete.range_end.is_empty();
        let is_small = |operations: &[RequestOp]| {
            let mut reads = 0;
            for request in operations.iter().filter_map(|operation| operation.request.as_ref()) {
                reads += usize::from(match request {
                    Request::RequestRange(range) if range.range_end.is_empty() || range.limit == 1 => true,
                    Request::RequestPut(put) => put.prev_kv,
                    Request::RequestDeleteRange(delete) if !returns_range(delete) => delete.prev_kv,
                    _ => return false,
                });
            }
            reads <= MAX_READS
        };
        match self {
            Self::Delete(delete) => !returns_range(delete),
            Self::Txn(txn) => is_small(&txn.success) && is_small(&txn.failure),
            Self::Put(_) | Self::Grant(_) | Self::Revoke(_) | Self::Renew(_) => true,
        }
    }
}

impl CommandResponse {
    /// Sets the member ID in the header, so that a response from the leader names the server that the client called.
    pub(super) fn set_member(&mut self, member_id: u64) {
        let header = match self {
            Self::Put(response) => &mut response.header,
            Self::Delete(response) => &mut response.header,
            Self::Txn(response) => &mut response.header,
            Self::Grant(response) => &mut response.header,
            Self::Revoke(response) => &mut response.header,
            Self::Renew(response) => &mut response.header,
        };
        if let Some(header) = header {
            header.member_id = member_id;
        }
    }
}
