//! The sending side of forwarding: the writer hands its waiting requests to the leader, and commits them itself if the
//! leader does not reply in time.
//!
//! A server forwards only while other servers write too. A single writer has nobody to race with, so it saves the
//! round trip to the leader.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use quorate_base::clock;

use super::command::CommandOutput;
use super::error::EngineError;
use super::forward_messages::{ForwardReply, ForwardRequest, MAX_RESULT_BYTES, WireCommand, WireEntry, WireResult};
use super::handle::{REQUEST_TIMEOUT, WriteRequest};
use super::response_budget::{BudgetPermit, BudgetReservation};
use super::writer::{
    BatchWriter, MAX_BATCH_BYTES, MAX_BATCH_REQUESTS, ReplicaWriterState, ReturningClients, WriteRequests, answer_all,
};
use crate::log::{LogLevel, log};
use crate::remote::lineage::CopyHistory;

/// How long a server waits for the leader before it commits the writes itself. It is short so that a two-second lease
/// survives a frozen leader. Timing out early is safe, because a batch is applied at most once.
pub const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a server keeps forwarding after it has seen another server's write.
const OTHER_WRITERS_TTL: Duration = Duration::from_secs(1);
/// How long a batch waits at most for the previous batch's clients to send their next requests.
const MAX_GATHER_DELAY: Duration = Duration::from_millis(3);
/// The share of the response budget that a forwarded batch needs. The leader's last response may exceed its limit.
const RESERVED_REPLY_BYTES: u64 = 2 * MAX_RESULT_BYTES as u64;

impl BatchWriter {
    /// Gets `first` and the other waiting requests committed, either by the leader or directly.
    pub(super) fn forward_or_commit(
        &mut self,
        remote: &mut ReplicaWriterState,
        first: Box<dyn WriteRequest>,
    ) -> Result<(), EngineError> {
        let shared = self.shared.clone();
        let Some(following) = &shared.following else { return Ok(()) };

        let has_other_writers = remote.others_wrote_at.is_some_and(|at| at.elapsed() < OTHER_WRITERS_TTL);
        let leader = if has_other_writers { following.forwarding.leader.borrow().clone() } else { None };
        let Some(leader) = leader else {
            return self.commit_shared(remote, vec![first], None).map(drop);
        };
        let can_forward = first.forwardable().is_some() && following.outage().is_none();

        // Reserve the memory for the responses now, because a write that the leader has applied can no longer be
        // refused.
        let mut reserved = BudgetReservation::default();
        if !can_forward || shared.room.try_reserve(&mut reserved, RESERVED_REPLY_BYTES).is_err() {
            drop(leader);
            return self.commit_shared(remote, vec![first], None).map(drop);
        }

        let (requests, commands) = self.collect_forwardable(remote, first);
        let begun = clock::monotonic();
        remote.last_forwarded.number += 1;
        let id = remote.last_forwarded;
        let member_id = shared.identity.member_id;
        let known = Some(WireEntry::from_position(remote.journal.position()));
        let request = ForwardRequest { cluster: shared.identity.cluster_id, id: id.encode(), known, commands };
        let mut pending = leader.send(request.encode_to_vec().into());

        let count = requests.len();
        let decode = move |reply: Option<Bytes>| {
            let bytes = reply.as_ref()?.len() as u64;
            let reply = ForwardReply::decode(reply?).ok().filter(|reply| reply.results.len() == count)?;
            Some((reply, bytes))
        };

        let waited = remote.runtime.block_on(async { tokio::time::timeout(FORWARD_TIMEOUT, &mut pending).await });
        let may_still_reply = waited.is_err();
        if let Some((mut reply, bytes)) = waited.ok().and_then(decode) {
            let results = std::mem::take(&mut reply.results);
            let seq = remote.journal.position().seq;
            let revision = shared.revision();
            return match self.catch_up_to_reply(remote, reply) {
                Ok(true) => {
                    // This batch accounts for at most one entry, and for one revision for each command.
                    let revisions = usize::try_from(shared.revision() - revision).unwrap_or_default();
                    if remote.journal.position().seq > seq + 1 || revisions > count {
                        remote.others_wrote_at = Some(clock::monotonic());
                    }

                    following.forwarding.note_reply();
                    let deadline = clock::monotonic() + (begun.elapsed() / 3).min(MAX_GATHER_DELAY);
                    remote.returning = Some(ReturningClients { count, deadline });
                    let declined = deliver_results(requests, results, member_id, reserved.shrink_to(bytes).as_ref());
                    if declined.is_empty() { Ok(()) } else { self.commit_shared(remote, declined, None).map(drop) }
                }
                Ok(false) => {
                    // The database has lost what the leader committed, or the two use different databases.
                    following.forwarding.leader.send_replace(None);
                    let _ = answer_all(requests, Err(EngineError::TimedOut));
                    Ok(())
                }
                Err(refusal) => answer_all(requests, Err(refusal)),
            };
        }

        log(LogLevel::Info, "the leader did not commit the forwarded writes in time; committing them directly", &[]);
        following.forwarding.leader.send_replace(None);
        if let Some(requests) = self.commit_shared(remote, requests, Some(id))? {
            // The leader did apply the commands, and the local copy has their entry, but only the leader has the
            // responses.
            remote.runtime.spawn(async move {
                let late =
                    if may_still_reply { tokio::time::timeout(REQUEST_TIMEOUT, pending).await.ok() } else { None };
                match late.and_then(decode) {
                    Some((reply, bytes)) => {
                        let permit = reserved.shrink_to(bytes);
                        let declined = deliver_results(requests, reply.results, member_id, permit.as_ref());
                        drop(answer_all(declined, Err(EngineError::TooManyRequests)));
                    }
                    None => drop(answer_all(requests, Err(EngineError::TimedOut))),
                }
            });
        }
        Ok(())
    }

    /// Takes the waiting requests that can be forwarded together with `first`.
    ///
    /// Only one batch is in flight at a time. If the batch were sent as soon as the first client sends its next
    /// request, all other clients would wait for two round trips instead of one. So this waits briefly for them.
    fn collect_forwardable(
        &mut self,
        remote: &ReplicaWriterState,
        first: Box<dyn WriteRequest>,
    ) -> (WriteRequests, Vec<WireCommand>) {
        let mut requests = Vec::new();
        let mut commands = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(request) = next.take() {
            let command = request.forwardable().cloned().map_or_default(WireCommand::from_command);
            bytes += command.encoded_len();
            commands.push(command);
            requests.push(request);
            if requests.len() < MAX_BATCH_REQUESTS && bytes < MAX_BATCH_BYTES {
                let awaited = remote.returning.filter(|clients| requests.len() < clients.count);
                next = self.next_forwardable(remote, awaited.map(|clients| clients.deadline));
            }
        }
        (requests, commands)
    }

    /// Takes the next request if it can be forwarded. With a deadline, it waits for one to arrive.
    fn next_forwardable(
        &mut self,
        remote: &ReplicaWriterState,
        deadline: Option<Instant>,
    ) -> Option<Box<dyn WriteRequest>> {
        loop {
            let next = self.queue.next_request(|request| request.forwardable().is_some());
            if next.is_some() || !self.queue.wait_for_job(&remote.runtime, deadline?) {
                return next;
            }
        }
    }

    /// Applies journal entries to the local copy up to the leader's commit, so that a client can read its own write.
    /// Returns false unless that commit is known to be part of the local copy's history.
    fn catch_up_to_reply(&mut self, remote: &mut ReplicaWriterState, reply: ForwardReply) -> Result<bool, EngineError> {
        let Some(newest) = reply.newest.map(|newest| newest.into_entry().position) else { return Ok(false) };
        let entries: Vec<_> = reply.entries.into_iter().map(WireEntry::into_entry).collect();
        let is_included = remote.journal.position() == newest || entries.iter().any(|entry| entry.position == newest);
        self.apply_entries(remote, entries)?;
        if is_included {
            return Ok(true);
        }
        self.catch_up(remote)?;
        let history =
            CopyHistory::read(&self.connection).map_err(|source| self.shared.store.sqlite_error("read", source))?;
        Ok(history.lineage.contains(newest) == Some(true))
    }
}

/// Passes the leader's results to the waiting clients, and returns the requests that the leader has declined. All
/// responses share `permit`, because they share the memory of the reply.
fn deliver_results(
    requests: WriteRequests,
    results: Vec<WireResult>,
    member_id: u64,
    permit: Option<&BudgetPermit>,
) -> WriteRequests {
    let mut declined = Vec::new();
    for (request, result) in requests.into_iter().zip(results) {
        if result.is_declined() {
            declined.push(request);
            continue;
        }
        request.answer_from_leader(result.into_result().map(|mut response| {
            response.set_member(member_id);
            CommandOutput { response, room: permit.cloned() }
        }));
    }
    declined
}
