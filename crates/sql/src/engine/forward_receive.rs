//! The leader's side of forwarding. The leader evaluates another server's commands in its own next batch.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::oneshot;

use super::batch::WriteBatch;
use super::command::ClientCommand;
use super::error::EngineError;
use super::forward_messages::{ForwardReply, ForwardRequest, MAX_RESULT_BYTES, WireCommand, WireEntry, WireResult};
use super::forwarding::{APPLIED_KEY, BatchId, WriteForwarder};
use super::handle::{Engine, WriteRequest};

/// A batch that another server has forwarded to this one.
struct ReceivedBatch {
    id: BatchId,
    commands: Vec<ClientCommand>,
    /// `None` if the sender has cancelled the batch.
    results: Option<Vec<WireResult>>,
    reply: oneshot::Sender<Option<Vec<WireResult>>>,
}

impl WriteRequest for ReceivedBatch {
    fn evaluate(&mut self, batch: &mut WriteBatch<'_>) {
        self.results = None;
        if batch.shared.following.as_ref().is_none_or(|following| following.forwarding.was_cancelled(self.id)) {
            return;
        }
        let before = batch.entry_bytes();
        let mut bytes = 0;
        let apply = |write: &ClientCommand| {
            let output = if bytes < MAX_RESULT_BYTES {
                batch.run_atomically(|batch| write.command.apply(batch, &write.caller))
            } else {
                Err(EngineError::TooManyRequests)
            };
            let result = WireResult::from_result(output.map(|output| output.response));
            bytes += result.encoded_len();
            result
        };
        self.results = Some(self.commands.iter().map(apply).collect());
        // Commands that changed nothing can safely be evaluated again by their sender.
        if batch.entry_bytes() > before {
            batch.annotate(APPLIED_KEY, &self.id.encode());
        }
    }

    fn answer(self: Box<Self>, committed: Result<(), EngineError>) {
        let results = if committed.is_ok() { self.results } else { None };
        let _ = self.reply.send(results);
    }

    fn is_wanted(&self) -> bool {
        !self.reply.is_closed()
    }

    fn is_local(&self) -> bool {
        self.commands.is_empty()
    }
}

impl Engine {
    /// Commits a batch that another server has forwarded, and returns the encoded reply. Returns `None` unless the
    /// batch is known to be committed.
    pub async fn receive_forwarded(&self, request: Bytes) -> Option<Bytes> {
        let following = self.shared.following.as_ref().filter(|following| following.outage().is_none())?;
        let request = ForwardRequest::decode(request).ok()?;
        if request.cluster != self.identity().cluster_id {
            return None;
        }
        let commands = request.commands.into_iter().map(WireCommand::into_command).collect::<Option<_>>()?;
        let (reply, results) = oneshot::channel();
        let batch = ReceivedBatch { id: BatchId::decode(&request.id)?, commands, results: None, reply };
        let results = self.submit(Box::new(batch), results).await.ok()??;
        let newest = Some(WireEntry::from_position(*following.position.borrow()));
        let entries = request.known.map(|known| following.forwarding.entries_after(known.into_entry().position));
        let entries = entries.into_iter().flatten().map(WireEntry::from_entry).collect();
        Some(ForwardReply { results, newest, entries }.encode_to_vec().into())
    }

    /// Returns the secret that other servers must send with forwarded writes. It is empty without a shared database.
    #[must_use]
    pub fn forward_key(&self) -> String {
        self.shared.following.as_ref().map_or_default(|following| following.own.lock().facts.forward_key.clone())
    }

    /// Returns an encoded request without commands. The leader replies to it only if it could commit a batch now.
    #[must_use]
    pub fn forwarding_probe(&self) -> Bytes {
        let cluster = self.identity().cluster_id;
        let id = BatchId::default().encode();
        ForwardRequest { cluster, id, ..ForwardRequest::default() }.encode_to_vec().into()
    }

    /// Sends writes through `leader` from now on, or commits them directly if there is none.
    pub fn set_forwarder(&self, leader: Option<Arc<dyn WriteForwarder>>) {
        if let Some(following) = &self.shared.following {
            following.forwarding.leader.send_replace(leader);
        }
    }

    /// Waits until there is no forwarder. The writer drops it when the leader fails to reply.
    pub async fn forwarder_dropped(&self) {
        if let Some(following) = &self.shared.following {
            let _ = following.forwarding.leader.subscribe().wait_for(Option::is_none).await;
        }
    }
}
