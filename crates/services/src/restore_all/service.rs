//! This server's state during a restore of all servers, shared by the control API and the restore tasks.
//!
//! The service lets only one restore run at a time, serializes changes to the vote record, and exchanges vote messages
//! with the other participants. A vote is always on disk before it is answered.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::client::{RemoteError, post_to_all};
use quorate_api::endpoint::Post;
use quorate_api::endpoints;
use quorate_api::restore_all::{
    DecideRequest, PrepareRequest, RestoreOutcome, StepProgress, VoteRequest, VoteResponse,
};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, Diagnostic as _, ErrorCode};
use quorate_base::job::{JobControl, blocking};
use quorate_base::{clock, faults};
use quorate_config::Config;
use quorate_config::s3::suspect_file;
use quorate_config::server_url::ServerUrl;
use quorate_plan::restore_vote::{AcceptorState, RestoreDecision, RestoredEtcdStatus, VoteMessage, voter_of};
use quorate_plan::suspect_folder::SuspectFolder;
use quorate_recovery::options::StagedBackup;
use quorate_recovery::vote;
use quorate_recovery::vote::VoteRecord;
use serde::Serialize;
use tokio::sync::{Notify, mpsc, watch};

use crate::context::{LauncherCommand, ServerContext};
use crate::restore_all::error::RestoreAllError;

/// Timeout for a short request to another server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns how long a participant may be unreachable during a restore. After that, the coordinator proposes a rollback,
/// or another server does so if the coordinator itself is unreachable.
pub(super) fn unreachable_timeout() -> Duration {
    faults::tunable("QUORATE_TEST_TAKEOVER_MS", Duration::from_secs(20))
}

/// A file that other servers may download for one restore operation.
#[derive(Clone, Debug)]
pub(super) struct OfferedSnapshot {
    pub(super) operation: String,
    pub(super) path: PathBuf,
}

/// The restore that this server is coordinating.
#[derive(Debug)]
pub(super) struct CoordinatedRestore {
    /// When the request arrived, in RFC 3339 format.
    since: String,
    job: JobControl,
}

/// The restore for which this server is building data.
#[derive(Clone, Debug)]
pub(super) struct PreparingRestore {
    /// The coordinator's node name.
    coordinator: String,
    /// When the coordinator started the restore, in RFC 3339 format.
    since: String,
}

/// Tracks this server's role in a restore of all servers, and handles the vote messages.
#[derive(Debug)]
pub struct RestoreService {
    pub context: Arc<ServerContext>,
    commands: mpsc::Sender<LauncherCommand>,
    /// The restore that this server is coordinating, including the search for its snapshot.
    coordinating: Mutex<Option<CoordinatedRestore>>,
    /// The operation for which the launcher was asked to stop etcd. The launcher does so only once before it starts
    /// again.
    stopping: Mutex<Option<String>>,
    /// The restore for which this server is building data.
    preparing: Mutex<Option<PreparingRestore>>,
    /// The folder that the cluster must avoid once the prepared data is tried.
    pub(super) suspect_folder: Mutex<Option<SuspectFolder>>,
    /// The snapshot that the participants download from this server while it coordinates a restore.
    pub(super) offered: Mutex<Option<OfferedSnapshot>>,
    /// The file that this server offers to a coordinator, which is either a local snapshot or the previous data for an
    /// undo.
    pub(super) exported: Mutex<Option<OfferedSnapshot>>,
    /// The backup of the last plan, which the restore then uses.
    pub(super) staged: StagedBackup,
    /// Each participant's current step, by node name.
    progress: Mutex<BTreeMap<String, StepProgress>>,
    /// Serializes changes to the vote record.
    changing: tokio::sync::Mutex<()>,
    /// Wakes the decision loop when a vote message or an operator's request arrives, or when the state of etcd changes.
    pub(super) changed: Notify,
    /// Notified when this server has prepared new data for a restore.
    pub(super) prepared: Notify,
    /// An operation ID, and the state of the local etcd on that operation's restored data.
    restored: watch::Sender<(String, RestoredEtcdStatus)>,
    /// The number of participants that had no record of the operation in the last broadcast.
    pub(super) forgotten: AtomicUsize,
    /// The decision that an operator has requested on this server.
    ordered: Mutex<Option<DecideRequest>>,
    /// The unreachable participants that are holding up the decision.
    silent: Mutex<Vec<String>>,
    /// True while etcd runs on restored data that the servers have not decided on.
    undecided: watch::Sender<bool>,
}

/// Clears an exclusive slot when it is dropped, so that the next request can take the slot.
#[derive(Debug)]
pub(super) struct SlotGuard<'a, T>(&'a Mutex<Option<T>>);

impl<T> Drop for SlotGuard<'_, T> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

fn check_not_preparing(preparing: Option<PreparingRestore>) -> Result<(), RestoreAllError> {
    preparing
        .map_or(Ok(()), |PreparingRestore { coordinator, since }| Err(RestoreAllError::Busy { coordinator, since }))
}

impl RestoreService {
    /// Creates the service. `is_undecided` is true if etcd is being started on restored data that still awaits the
    /// vote.
    #[must_use]
    pub fn new(context: Arc<ServerContext>, commands: mpsc::Sender<LauncherCommand>, is_undecided: bool) -> Self {
        Self {
            context,
            commands,
            coordinating: Mutex::default(),
            stopping: Mutex::default(),
            preparing: Mutex::default(),
            suspect_folder: Mutex::default(),
            offered: Mutex::default(),
            exported: Mutex::default(),
            staged: StagedBackup::default(),
            progress: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            prepared: Notify::new(),
            restored: watch::Sender::default(),
            forgotten: AtomicUsize::new(0),
            ordered: Mutex::default(),
            silent: Mutex::default(),
            undecided: watch::Sender::new(is_undecided),
        }
    }

    /// Makes this server the coordinator of a restore until the guard is dropped. `job` is used to cancel the restore.
    ///
    /// # Errors
    /// Fails if this server is already coordinating a restore. It also fails while this server is preparing for another
    /// coordinator, because both use the same download directory.
    pub(super) fn begin_coordinating(
        &self,
        job: &JobControl,
    ) -> Result<SlotGuard<'_, CoordinatedRestore>, RestoreAllError> {
        let mut coordinating = self.coordinating.lock();
        if let Some(since) = coordinating.as_ref().map(|restore| restore.since.clone()) {
            return Err(RestoreAllError::Busy { coordinator: self.context.config.node_name.clone(), since });
        }
        check_not_preparing(self.preparing.lock().clone())?;
        *coordinating = Some(CoordinatedRestore { since: clock::rfc3339(clock::now()), job: job.clone() });
        Ok(SlotGuard(&self.coordinating))
    }

    /// Reserves this server for preparing one restore until the guard is dropped.
    ///
    /// # Errors
    /// Fails if it is already preparing a restore. The error names that restore's coordinator.
    pub(super) fn begin_preparing(
        &self,
        request: &PrepareRequest,
    ) -> Result<SlotGuard<'_, PreparingRestore>, RestoreAllError> {
        let mut preparing = self.preparing.lock();
        check_not_preparing(preparing.clone())?;
        *preparing =
            Some(PreparingRestore { coordinator: request.coordinator.clone(), since: request.started.clone() });
        Ok(SlotGuard(&self.preparing))
    }

    /// Cancels the restore that this server is coordinating, provided that no etcd has been stopped for it yet.
    pub fn cancel(&self) {
        if let Some(CoordinatedRestore { job, .. }) = &*self.coordinating.lock() {
            job.cancel();
        }
    }

    /// Returns true while etcd runs on restored data that the servers have not decided on. Clients are locked out
    /// during that time.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        *self.undecided.borrow()
    }

    /// Waits until the restore is decided. Returns immediately if no decision is pending.
    pub async fn wait_until_decided(&self) {
        let _ = self.undecided.subscribe().wait_for(|is_undecided| !is_undecided).await;
    }

    /// Returns the participants that have been unreachable for a while and are needed for a decision.
    #[must_use]
    pub fn unreachable_nodes(&self) -> Vec<String> {
        self.silent.lock().clone()
    }

    pub(super) fn set_unreachable_nodes(&self, nodes: Vec<String>) {
        *self.silent.lock() = nodes;
    }

    /// Records that the servers have decided on the restored data, and wakes the tasks that wait for the decision.
    pub(super) fn set_decided(&self) {
        self.set_unreachable_nodes(Vec::new());
        self.clear_progress();
        self.undecided.send_replace(false);
    }

    /// Records the state of the local etcd on the restored data of `operation`.
    pub(super) fn set_restored_etcd_status(&self, operation: &str, restored: RestoredEtcdStatus) {
        let restored = (operation.to_owned(), restored);
        let is_new = self.restored.send_if_modified(|known| {
            let is_new = *known != restored;
            *known = restored;
            is_new
        });
        if is_new {
            self.changed.notify_one();
        }
    }

    /// Returns true if the local etcd is healthy on the restored data, which requires a quorum.
    pub(super) fn is_restored_etcd_healthy(&self) -> bool {
        self.restored.borrow().1 == RestoredEtcdStatus::Passed
    }

    /// Reads this server's record of the last restore of all servers, if there is one.
    pub async fn read_record(&self) -> Result<Option<VoteRecord>, AppError> {
        let data = self.context.data.clone();
        Ok(blocking(move || VoteRecord::read(&data)).await??)
    }

    /// Reports the progress and the result of the last restore of all servers.
    pub async fn outcome(&self) -> Result<RestoreOutcome, AppError> {
        let progress = self.progress.lock().clone();
        let Some(record) = self.read_record().await? else {
            return Ok(RestoreOutcome { progress, ..RestoreOutcome::default() });
        };
        let VoteRecord { operation, started, participants, voter, failure, .. } = record;
        // Do not report a decision until this server admits clients again.
        let decision = if self.is_undecided() { None } else { voter.decided };
        let nodes = participants.into_keys().collect();
        Ok(RestoreOutcome {
            operation: Some(operation),
            started: Some(started),
            nodes,
            progress,
            unreachable: self.unreachable_nodes(),
            decision,
            failure,
        })
    }

    /// Records the current step of one participant.
    pub(super) fn set_progress(&self, node: &str, step: &str, done: u64, total: u64) {
        let mut progress = self.progress.lock();
        progress.insert(node.to_owned(), StepProgress { step: step.to_owned(), done, total });
    }

    pub(super) fn clear_progress(&self) {
        self.progress.lock().clear();
    }

    /// Handles an operator's request to commit or roll back an undecided restore from this server, and returns the
    /// current outcome without waiting for the decision. The request has no effect unless etcd is running on undecided
    /// restored data.
    ///
    /// # Errors
    ///
    /// Fails if this server does not take part in the restore, or if an excluded node is not a participant.
    pub async fn request_decision(&self, request: DecideRequest) -> Result<RestoreOutcome, AppError> {
        let outcome = self.outcome().await?;
        let operation =
            outcome.operation.clone().filter(|found| request.operation.is_empty() || *found == request.operation);
        let Some(operation) = operation else {
            return Err(RestoreAllError::UnknownOperation { operation: request.operation }.into());
        };
        if let Some(unknown) = request.exclude.iter().find(|node| !outcome.nodes.contains(node)) {
            return Err(RestoreAllError::UnknownNode(unknown.clone()).into());
        }
        if self.is_undecided() {
            *self.ordered.lock() = Some(DecideRequest { operation, ..request });
            self.changed.notify_one();
        }
        Ok(outcome)
    }

    /// Returns the decision that an operator has requested on this server for `operation`, if any.
    pub(super) fn requested_decision(&self, operation: &str) -> Option<DecideRequest> {
        let ordered = self.ordered.lock();
        ordered.clone().filter(|ordered| ordered.operation == operation)
    }

    /// Applies `change` to the vote record of `operation`, writes it durably, and returns the new record.
    ///
    /// # Errors
    /// Fails if this server does not take part in the operation, or if the record cannot be written.
    pub(super) async fn change_record(
        &self,
        operation: &str,
        change: impl FnOnce(&mut VoteRecord) + Send + 'static,
    ) -> Result<VoteRecord, AppError> {
        let _turn = self.changing.lock().await;
        let data = self.context.data.clone();
        let operation = operation.to_owned();
        blocking(move || {
            let record = VoteRecord::read(&data)?.filter(|record| record.operation == operation);
            let mut record = record.ok_or(RestoreAllError::UnknownOperation { operation })?;
            let before = record.clone();
            change(&mut record);
            if record != before {
                record.write(&data)?;
            }
            Ok(record)
        })
        .await?
    }

    /// Handles a vote message, and answers with this server's voter state after it has been written to disk.
    ///
    /// # Errors
    /// Fails if this server does not take part in the operation, or if the record cannot be written.
    pub async fn vote(&self, request: VoteRequest) -> Result<VoteResponse, AppError> {
        let VoteRequest { operation, message } = request;
        let is_news = message != VoteMessage::Report;
        let prepares = !is_news && self.is_coordinating(&operation);

        let voter = {
            let _turn = self.changing.lock().await;
            let data = self.context.data.clone();
            let operation = operation.clone();
            blocking(move || {
                let record = VoteRecord::read(&data)?;
                let recorded = record.as_ref().map(|record| (record.operation.as_str(), &record.voter));
                let Some(voter) = voter_of(&operation, recorded, prepares) else {
                    return Err(RestoreAllError::UnknownOperation { operation }.into());
                };
                let Some(mut record) = record.filter(|record| record.operation == operation) else { return Ok(voter) };
                record.receive(&data, &message)?;
                Ok::<_, AppError>(record.voter)
            })
            .await??
        };

        // A mere status request must not wake the decision loop. Two servers would otherwise poll each other without
        // pause, while etcd needs the CPU.
        if is_news {
            self.changed.notify_one();
        }
        Ok(self.vote_response(&operation, voter))
    }

    fn vote_response(&self, operation: &str, voter: AcceptorState) -> VoteResponse {
        // Ignore the state of etcd if it refers to an earlier operation.
        let restored = Some(self.restored.borrow().clone()).filter(|(of, _)| of == operation);
        let etcd = restored.map_or_default(|(_, restored)| restored);
        VoteResponse { node: self.context.config.node_name.clone(), voter, etcd }
    }

    /// Asks the launcher to stop etcd and try the new data. The call is idempotent.
    ///
    /// # Errors
    /// Fails if this server does not take part in the operation.
    pub async fn stop(&self, operation: &str) -> Result<VoteResponse, AppError> {
        let record = self.change_record(operation, |_| {}).await?;
        if !record.voter.has_stopped && record.voter.decided.is_none() {
            let suspect = self.suspect_folder.lock().clone();
            if let Some(folder) = suspect {
                let data = self.context.data.clone();
                blocking(move || suspect_file::store(&data, &folder)).await??;
            }

            *self.stopping.lock() = Some(operation.to_owned());
            self.send_command(LauncherCommand::TryRestored(operation.to_owned()));
        }
        Ok(self.vote_response(operation, record.voter))
    }

    /// Returns true while this server, as the coordinator of `operation`, is preparing the participants or telling them
    /// to stop etcd.
    #[must_use]
    pub(super) fn is_coordinating(&self, operation: &str) -> bool {
        let offered = self.offered.lock();
        offered.as_ref().is_some_and(|offered| offered.operation == operation)
    }

    /// Returns true if the launcher was asked to stop etcd for `operation`. Stopping can take a while, and must not be
    /// mistaken for an interrupted restore.
    #[must_use]
    pub(super) fn is_stopping_for(&self, operation: &str) -> bool {
        self.stopping.lock().as_deref() == Some(operation)
    }

    /// Sends a command to the launcher without waiting for it.
    pub(super) fn send_command(&self, request: LauncherCommand) {
        request.deliver(self.commands.clone());
    }

    /// Removes the data that was prepared for an abandoned operation. Does nothing if etcd was already stopped for it,
    /// or if this server has voted and there is no decision yet.
    pub async fn discard(&self, operation: &str) -> Result<(), AppError> {
        let _turn = self.changing.lock().await;
        let data = self.context.data.clone();
        let operation = operation.to_owned();
        blocking(move || vote::discard(&data, &operation)).await?
    }

    /// Adopts a decision that the other servers reached while this server was unreachable and had not stopped its etcd.
    pub(super) async fn adopt_decision(&self, operation: &str, decision: RestoreDecision) -> Result<(), AppError> {
        let _turn = self.changing.lock().await;
        let data = self.context.data.clone();
        let operation = operation.to_owned();
        blocking(move || vote::adopt_decision(&data, &operation, decision)).await?
    }

    /// Returns the path of the file that this server offers for download for `operation`, which is a snapshot or the
    /// previous data.
    ///
    /// # Errors
    /// Fails if this server offers no file for that operation.
    pub fn offered_file(&self, operation: &str) -> Result<PathBuf, RestoreAllError> {
        let path = [&self.offered, &self.exported].into_iter().find_map(|offered| {
            let offered = offered.lock();
            offered.as_ref().filter(|offered| offered.operation == operation).map(|offered| offered.path.clone())
        });
        path.ok_or_else(|| RestoreAllError::UnknownOperation { operation: operation.to_owned() })
    }

    /// Sends a vote message to all participants, including this server, and returns the answers by node name.
    /// Unreachable servers are omitted.
    ///
    /// # Errors
    /// Fails if this server cannot record the message.
    pub(super) async fn broadcast(
        &self,
        record: &VoteRecord,
        message: &VoteMessage,
    ) -> Result<BTreeMap<String, VoteResponse>, AppError> {
        let request = VoteRequest { operation: record.operation.clone(), message: message.clone() };
        // Handle the message locally first, so that this server never forgets one of its own ballots.
        let own = self.vote(request.clone()).await?;
        let others = self.post_to_others(&record.participants, endpoints::VOTE, &request).await?;
        let is_unknown = |answer: &&Result<VoteResponse, RemoteError>| matches!(answer, Err(error) if error.code() == ErrorCode::OperationUnknown);
        self.forgotten.store(others.values().filter(is_unknown).count(), Ordering::Relaxed);
        let answers = others.into_iter().filter_map(|(node, answer)| Some((node, answer.ok()?)));
        Ok(answers.chain([(own.node.clone(), own)]).collect())
    }

    /// Posts the same request to the other participants concurrently, and returns each result by node name.
    ///
    /// # Errors
    /// Fails if this server's certificates cannot be read.
    pub(super) async fn post_to_others<R: Serialize + Sync, T: serde::de::DeserializeOwned + Send + 'static>(
        &self,
        participants: &BTreeMap<String, ServerUrl>,
        endpoint: Post<R, T>,
        request: &R,
    ) -> Result<BTreeMap<String, Result<T, RemoteError>>, AppError> {
        let others = other_participants(participants, &self.context.config.node_name);
        post_to_all(&self.context.data, others, endpoint, request, self.context.config.peer_timeout(REQUEST_TIMEOUT))
            .await
    }
}

/// Returns the participants other than `own`.
fn other_participants(
    participants: &BTreeMap<String, ServerUrl>,
    own: &str,
) -> impl Iterator<Item = (String, ServerUrl)> {
    participants.iter().filter(move |(node, _)| *node != own).map(|(node, url)| (node.clone(), url.clone()))
}

/// Asks the other participants whether they have decided without this server, and records their decision. Returns true
/// if there is a decision. The launcher uses this if it cannot try the restored data.
pub async fn learn_decision(config: &Config, data: &DataDir) -> Result<bool, AppError> {
    let Some(mut record) = VoteRecord::read(data)?.filter(VoteRecord::is_undecided) else { return Ok(false) };
    let request = VoteRequest { operation: record.operation.clone(), message: VoteMessage::Report };
    let others = other_participants(&record.participants, &config.node_name);
    let answers = post_to_all(data, others, endpoints::VOTE, &request, config.peer_timeout(REQUEST_TIMEOUT)).await?;
    let decided = answers.into_values().filter_map(Result::ok).find_map(|answer| answer.voter.decided);
    if let Some(decision) = decided {
        record.receive(data, &VoteMessage::Decided(decision))?;
    }
    Ok(decided.is_some())
}
