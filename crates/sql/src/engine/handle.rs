//! Defines `Engine`, the handle through which the API reads and writes, and the jobs that it sends to the writer
//! thread.
//!
//! Other modules add their own methods to `Engine`, such as `open`, `read`, `compaction` and `replication`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::clock;
use rusqlite::Connection;
use tokio::sync::{mpsc, oneshot, watch};

use super::alarm_store::AlarmStore;
use super::batch::WriteBatch;
use super::command::{ClientCommand, CommandOutput, CommandResponse, WriteCommand};
use super::error::EngineError;
use super::replica::ReplicaState;
use super::response_budget::BudgetedResponse;
use super::state::{CommitMetrics, EngineState};
use super::watch_hub::WatchHub;
use crate::api::proto::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::auth::access::Caller;
use crate::store::{DatabaseSize, StoreIdentity};

/// etcd's request timeout (`ReqTimeout`), which is 5 s plus two election timeouts.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// A write that is queued for the writer thread. It is evaluated in a batch, evaluated again if another server commits
/// first, and answered after the commit.
pub(crate) trait WriteRequest: Send {
    /// Applies the write to `batch`, and keeps the result until [`Self::answer`] is called.
    fn evaluate(&mut self, batch: &mut WriteBatch<'_>);
    /// Replies with the result of the last evaluation, or with the error if the batch was not committed.
    fn answer(self: Box<Self>, committed: Result<(), EngineError>);
    /// Checks whether the client is still waiting.
    fn is_wanted(&self) -> bool;

    /// Checks whether the write concerns only the local copy, and so does not need the shared database.
    fn is_local(&self) -> bool {
        false
    }

    /// Returns the command to forward, if the leader may evaluate this write.
    fn forwardable(&self) -> Option<&ClientCommand> {
        None
    }

    /// Replies with the leader's result for the command from [`Self::forwardable`].
    fn answer_from_leader(self: Box<Self>, _: Result<CommandOutput, EngineError>) {
        self.answer(Err(EngineError::Stopped));
    }
}

/// A write that runs a closure, and is never forwarded.
struct InternalRequest<T, W> {
    work: W,
    is_local: bool,
    done: Option<Result<T, EngineError>>,
    reply: oneshot::Sender<Result<T, EngineError>>,
}

impl<T: Send, W: Fn(&mut WriteBatch<'_>) -> Result<T, EngineError> + Send> WriteRequest for InternalRequest<T, W> {
    fn evaluate(&mut self, batch: &mut WriteBatch<'_>) {
        self.done = Some(batch.run_atomically(&self.work));
    }

    fn answer(self: Box<Self>, committed: Result<(), EngineError>) {
        let _ = self.reply.send(committed.and(self.done.unwrap_or(Err(EngineError::Stopped))));
    }

    fn is_wanted(&self) -> bool {
        !self.reply.is_closed()
    }

    fn is_local(&self) -> bool {
        self.is_local
    }
}

/// A write that runs a client's command.
struct ClientRequest {
    write: ClientCommand,
    done: Option<Result<CommandOutput, EngineError>>,
    reply: oneshot::Sender<Result<CommandOutput, EngineError>>,
}

impl WriteRequest for ClientRequest {
    fn evaluate(&mut self, batch: &mut WriteBatch<'_>) {
        // Release the memory of an earlier response before the new response reserves its own.
        self.done = None;
        self.done = Some(batch.run_atomically(|batch| self.write.command.apply(batch, &self.write.caller)));
    }

    fn answer(self: Box<Self>, committed: Result<(), EngineError>) {
        let _ = self.reply.send(committed.and(self.done.unwrap_or(Err(EngineError::Stopped))));
    }

    fn is_wanted(&self) -> bool {
        !self.reply.is_closed()
    }

    fn forwardable(&self) -> Option<&ClientCommand> {
        // Leaders of earlier versions would treat a rejected caller as an ordinary anonymous caller.
        Some(&self.write)
            .filter(|write| write.command.may_be_forwarded() && !matches!(write.caller, Caller::Rejected(_)))
    }

    fn answer_from_leader(self: Box<Self>, result: Result<CommandOutput, EngineError>) {
        let _ = self.reply.send(result);
    }
}

/// A message to the writer thread.
pub(crate) enum WriterJob {
    Write(Box<dyn WriteRequest>),
    /// The shared database has an entry with this sequence number.
    CatchUp(i64),
    /// Runs between two batches, with the writer's connection.
    Exclusive(Box<dyn FnOnce(&Connection) + Send>),
    /// Stops the writer, which replies after its final checkpoint.
    Stop(oneshot::Sender<()>),
}

/// Runs a command and unwraps the response variant with the same name.
macro_rules! execute {
    ($engine:expr, $caller:expr, $name:ident, $request:expr) => {
        match $engine.execute($caller, WriteCommand::$name($request)).await? {
            CommandOutput { response: CommandResponse::$name(response), room } => {
                BudgetedResponse { response, permit: room }
            }
            _ => return Err(EngineError::FromLeader("quorate: the leader sent a response of the wrong type".into())),
        }
    };
}

/// The time to live of a lease, and the keys that are attached to it.
#[derive(Clone, Debug)]
pub(crate) struct LeaseTtl {
    /// The seconds until the lease expires.
    pub remaining: i64,
    /// The full TTL in seconds.
    pub granted: i64,
    /// The attached keys, if the caller asked for them.
    pub keys: Vec<bytes::Bytes>,
}

/// A handle to the key-value store. It is cheap to clone, and all clones use the same state and the same writer thread.
#[derive(Clone)]
pub struct Engine {
    pub(super) shared: Arc<EngineState>,
    pub(super) jobs: mpsc::Sender<WriterJob>,
    /// Closes when the writer thread has exited.
    pub(super) writer_thread: watch::Receiver<()>,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Engine")
    }
}

impl Engine {
    /// Stores a key, and returns once the write is durable.
    pub(crate) async fn put(
        &self,
        caller: &Caller,
        request: PutRequest,
    ) -> Result<BudgetedResponse<PutResponse>, EngineError> {
        Ok(execute!(self, caller, Put, request))
    }

    /// Deletes a range of keys, and returns once the write is durable.
    pub(crate) async fn delete_range(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<BudgetedResponse<DeleteRangeResponse>, EngineError> {
        Ok(execute!(self, caller, Delete, request))
    }

    /// Runs a transaction that may write, and returns once it is durable.
    pub(crate) async fn txn(
        &self,
        caller: &Caller,
        request: TxnRequest,
    ) -> Result<BudgetedResponse<TxnResponse>, EngineError> {
        Ok(execute!(self, caller, Txn, request))
    }

    /// Commits the renewal of a lease to the shared database, and returns the lease's TTL.
    pub(super) async fn commit_renewal(&self, caller: &Caller, id: i64) -> Result<i64, EngineError> {
        Ok(execute!(self, caller, Renew, LeaseKeepAliveRequest { id }).response.ttl)
    }

    pub(super) async fn commit_grant(
        &self,
        caller: &Caller,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, EngineError> {
        Ok(execute!(self, caller, Grant, request).response)
    }

    /// Revokes a lease and deletes its keys.
    pub(crate) async fn revoke(
        &self,
        caller: &Caller,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, EngineError> {
        Ok(execute!(self, caller, Revoke, request).response)
    }

    async fn execute(&self, caller: &Caller, command: WriteCommand) -> Result<CommandOutput, EngineError> {
        let (reply, answer) = oneshot::channel();
        let write = ClientCommand { caller: caller.clone(), command };
        self.submit_counted(Box::new(ClientRequest { write, done: None, reply }), answer).await
    }

    /// Runs `work` in a batch on this server, and returns its result once the batch is durable.
    pub(crate) async fn write<T: Send + 'static>(
        &self,
        work: impl Fn(&mut WriteBatch<'_>) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let (reply, answer) = oneshot::channel();
        self.submit_counted(Box::new(InternalRequest { work, is_local: false, done: None, reply }), answer).await
    }

    /// Runs `work` like [`Self::write`], for changes that affect only the local copy and need no journal entry.
    pub(super) async fn write_locally(
        &self,
        work: impl Fn(&mut WriteBatch<'_>) -> Result<(), EngineError> + Send + 'static,
    ) -> Result<(), EngineError> {
        let (reply, answer) = oneshot::channel();
        self.submit(Box::new(InternalRequest { work, is_local: true, done: None, reply }), answer).await?
    }

    /// Submits a request, and counts it in the proposal metrics.
    async fn submit_counted<T>(
        &self,
        request: Box<dyn WriteRequest>,
        answer: oneshot::Receiver<Result<T, EngineError>>,
    ) -> Result<T, EngineError> {
        self.shared.commits.requests.fetch_add(1, Ordering::Relaxed);
        let answer = self.submit(request, answer).await.flatten();
        // A client without permission is no sign of trouble, so it must not trigger the alerts on this counter.
        if answer.as_ref().is_err_and(|error| !matches!(error, EngineError::Auth(_))) {
            self.shared.commits.failed.fetch_add(1, Ordering::Relaxed);
        }
        answer
    }

    /// Queues a request for the writer, and waits for its answer.
    pub(super) async fn submit<T>(
        &self,
        request: Box<dyn WriteRequest>,
        answer: oneshot::Receiver<T>,
    ) -> Result<T, EngineError> {
        let asked = async {
            self.jobs.send(WriterJob::Write(request)).await.map_err(|_| EngineError::Stopped)?;
            self.wait_for_reply(answer).await
        };
        let late = || self.shared.following.as_ref().map_or(EngineError::TimedOut, ReplicaState::timeout_error);
        tokio::time::timeout(REQUEST_TIMEOUT, asked).await.unwrap_or_else(|_| Err(late()))
    }

    /// Runs `work` on the writer's connection between two batches, so that nothing else is written meanwhile.
    pub(crate) async fn run_exclusive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> T + Send + 'static,
    ) -> Result<T, EngineError> {
        let (reply, answer) = oneshot::channel();
        let work = Box::new(move |connection: &Connection| drop(reply.send(work(connection))));
        self.jobs.send(WriterJob::Exclusive(work)).await.map_err(|_| EngineError::Stopped)?;
        self.wait_for_reply(answer).await
    }

    /// Stops the writer after the jobs that are already queued, and waits for its final checkpoint.
    pub async fn stop(&self) {
        let (done, stopped) = oneshot::channel();
        if self.jobs.send(WriterJob::Stop(done)).await.is_ok() {
            let _ = self.wait_for_reply(stopped).await;
        }
    }

    /// Waits for the writer's reply, or for its exit. A job that is queued just as the writer exits stays in the
    /// channel while any handle exists, so it is neither answered nor dropped.
    pub(super) async fn wait_for_reply<T>(&self, answer: oneshot::Receiver<T>) -> Result<T, EngineError> {
        let mut writer_thread = self.writer_thread.clone();
        tokio::select! {
            biased;
            reply = answer => reply.map_err(|_| EngineError::Stopped),
            _ = writer_thread.changed() => Err(EngineError::Stopped),
        }
    }

    /// Returns the TTL of a lease, and its keys if `with_keys` is set. Returns `None` if the lease does not exist.
    #[must_use]
    pub(crate) fn time_to_live(&self, id: i64, with_keys: bool) -> Option<LeaseTtl> {
        let leases = self.shared.leases();
        let lease = leases.get(id)?;
        let left = lease.expires.saturating_duration_since(clock::monotonic());
        let keys = if with_keys { lease.keys.iter().cloned().collect() } else { Vec::new() };
        Some(LeaseTtl { remaining: i64::try_from(left.as_secs()).unwrap_or(i64::MAX), granted: lease.ttl, keys })
    }

    /// Returns the IDs of all leases, in order of expiry.
    #[must_use]
    pub(crate) fn lease_ids(&self) -> Vec<i64> {
        self.shared.leases().ids()
    }

    /// Returns a response header with the newest durable revision.
    #[must_use]
    pub(crate) fn header(&self) -> ResponseHeader {
        self.shared.header()
    }

    #[must_use]
    pub(crate) fn identity(&self) -> StoreIdentity {
        self.shared.identity
    }

    #[must_use]
    pub(crate) fn watch_hub(&self) -> &Arc<WatchHub> {
        &self.shared.hub
    }

    #[must_use]
    pub(crate) fn alarms(&self) -> &AlarmStore {
        &self.shared.alarms
    }

    #[must_use]
    pub(crate) fn commit_metrics(&self) -> &CommitMetrics {
        &self.shared.commits
    }

    /// Returns the storage quota in bytes, or `None` if there is no limit.
    #[must_use]
    pub(crate) fn quota(&self) -> Option<u64> {
        self.shared.settings.quota
    }

    /// Returns the revision up to which the history is compacted, or -1 if it was never compacted.
    #[must_use]
    pub(crate) fn compact_revision(&self) -> i64 {
        self.shared.compacted()
    }

    /// Returns the number of durable changes, which the server reports in place of etcd's Raft index.
    #[must_use]
    pub(crate) fn raft_index(&self) -> i64 {
        self.shared.revision() + self.shared.silent_changes.load(Ordering::Relaxed)
    }

    /// Returns the size of the SQLite file, as measured after the last commit.
    #[must_use]
    pub(crate) fn size(&self) -> DatabaseSize {
        self.shared.size.get()
    }

    /// Returns the number of keys in the index, including deleted keys that have not been compacted.
    #[must_use]
    pub(crate) fn key_count(&self) -> usize {
        self.shared.index().len()
    }
}
