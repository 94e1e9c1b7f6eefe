//! Accepts a reset, restore, undo or rejoin from a local command while this process holds the data directory.
//!
//! Unlike the other services, this service exists for as long as the process does, so it also works while the server is
//! waiting to start. It runs assessments and dry runs itself. Everything else is checked first, and then queued for the
//! launcher, which stops etcd, runs the operation and starts again.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_api::recovery::{AssessRequest, RecoverRequest, RecoveryAssessment, RecoveryReport, RequestedRecovery};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::host::HostFacts;
use quorate_base::job::{CancelOnDrop, JobControl, blocking};
use quorate_config::{Config, RawOptions};
use quorate_plan::restore::method::{LocalData, RestoreSituation, ServerActivity};
use quorate_recovery::offline;
use quorate_recovery::options::{RecoveryProcess, StagedBackup};
use quorate_recovery::report::ProgressReporter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// A request that has passed the checks, and is waiting for the launcher.
pub struct PendingRecovery {
    pub request: RecoverRequest,
    /// Cancelled if the command disconnects.
    pub job: JobControl,
    pub progress: ProgressReporter,
    pub staged: StagedBackup,
    pub reply: oneshot::Sender<Result<RecoveryReport, AppError>>,
    /// Keeps further requests out until a cancelled operation has been rolled back.
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, thiserror::Error)]
enum HandoverError {
    #[error("this server is already running a reset or restore")]
    Busy,
    #[error("the cluster has quorum, and this server is serving clients; nothing was changed")]
    Serving,
    #[error("this server has data, so --new-cluster has no effect; nothing was changed")]
    HasData,
    #[error("the server stopped before it began the operation; nothing was changed")]
    Stopped,
}

diagnostic! { HandoverError {
    Self::Busy => Busy("wait for it to finish, and check the result: quorate status"),
    Self::Serving => ClusterHasQuorum(
        "to restore a backup on all servers, run: quorate restore --to TIME. To continue anyway, add --force"
    ),
    Self::HasData => RestoreNotNeeded("check the server: quorate status"),
    Self::Stopped => NotRunning("run the command again"),
}}

pub struct RecoveryService {
    /// The server's command line and environment.
    given: RawOptions,
    /// The configuration of the last start, which applies if the files are no longer valid.
    pub last_config: Mutex<Config>,
    queue: mpsc::Sender<PendingRecovery>,
    slot: Arc<Semaphore>,
    staged: StagedBackup,
}

impl RecoveryService {
    /// Returns the service, and the queue that the launcher must read.
    #[must_use]
    pub fn new(given: RawOptions, config: Config) -> (Self, mpsc::Receiver<PendingRecovery>) {
        let (queue, pending) = mpsc::channel(1);
        (
            Self {
                given,
                last_config: Mutex::new(config),
                queue,
                slot: Arc::new(Semaphore::new(1)),
                staged: StagedBackup::default(),
            },
            pending,
        )
    }

    /// Reads the configuration again, as a restart would.
    async fn config(&self) -> Result<Config, AppError> {
        let given = self.given.clone();
        let last = self.last_config.lock().clone();
        let loaded = blocking(move || quorate_config::load(&given, &HostFacts::observe()).config).await?;
        Ok(loaded.ok().filter(|config| config.data_dir == last.data_dir).unwrap_or(last))
    }

    pub async fn assess(&self, request: &AssessRequest) -> Result<RecoveryAssessment, AppError> {
        let _permit = self.slot.try_acquire().map_err(|_| HandoverError::Busy)?;
        offline::assess(&self.config().await?, request).await
    }

    /// Runs the operation, or its dry run. Dropping the future cancels the operation, which is then rolled back.
    pub async fn recover(
        &self,
        request: RecoverRequest,
        progress: ProgressReporter,
    ) -> Result<RecoveryReport, AppError> {
        let permit = self.slot.clone().try_acquire_owned().map_err(|_| HandoverError::Busy)?;
        let config = self.config().await?;
        let job = CancelOnDrop(JobControl::default());

        let assessment = AssessRequest {
            access: request.access.clone(),
            is_quick: request.intent.is_planned(),
            ..AssessRequest::default()
        };
        check(&request, &offline::assess(&config, &assessment).await?.situation)?;

        let staged = self.staged.clone();
        if request.dry_run {
            let planned =
                offline::recover_as_requested(&config, &request, RecoveryProcess::Server, &staged, &job.0, progress)
                    .await;
            staged.expire();
            return planned;
        }

        if request.action == RequestedRecovery::Rejoin {
            // Do not stop etcd for a rejoin that has no cluster to join.
            let trial = RecoverRequest { dry_run: true, ..request.clone() };
            offline::recover_as_requested(&config, &trial, RecoveryProcess::Server, &staged, &job.0, progress.clone())
                .await?;
        }

        let (reply, replied) = oneshot::channel();
        let pending = PendingRecovery { request, job: job.0.clone(), progress, staged, reply, _permit: permit };
        self.queue.send(pending).await.map_err(|_| HandoverError::Stopped)?;
        replied.await.map_err(|_| HandoverError::Stopped)?
    }
}

/// Rejects what the operation itself cannot detect, because stopping etcd may take the cluster's quorum away.
fn check(request: &RecoverRequest, situation: &RestoreSituation) -> Result<(), HandoverError> {
    let would_disrupt = match request.action {
        RequestedRecovery::NewCluster if situation.data == LocalData::Intact => return Err(HandoverError::HasData),
        RequestedRecovery::Reset => true,
        // `quorate restore` only plans an offline restore for a server that is not serving.
        RequestedRecovery::Restore(_) => {
            (request.intent.is_planned() && !request.replaces_unused) || situation.has_peers
        }
        RequestedRecovery::Undo(_) => situation.has_peers && !situation.undo.is_some_and(|undo| undo.rejoins),
        RequestedRecovery::Rejoin | RequestedRecovery::NewCluster => false,
    };
    let is_refused = would_disrupt && situation.activity == ServerActivity::Serving && !request.intent.is_forced();
    if is_refused { Err(HandoverError::Serving) } else { Ok(()) }
}
