//! Ensures that only one member at a time stops serving for a defragmentation or a restart.
//!
//! Before a disruption, a server obtains a permit from every other server, and renews it until the disruption is over.
//! A permit that is not renewed expires, so a crashed server cannot hold it forever. `quorate_plan::rolling` explains
//! why two disruptions cannot overlap.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quorate_api::client::post_to_all;
use quorate_api::endpoint::Post;
use quorate_api::endpoints;
use quorate_api::rolling::{AllowDisruptionRequest, EndDisruptionRequest, RollingOperation, RollingServer};
use quorate_base::error::{AppError, diagnostic, verbatim};
use quorate_base::random::{random_hex, with_jitter};
use quorate_base::{clock, faults};
use quorate_config::server_url::ServerUrl;
use quorate_plan::membership::Member;
use quorate_plan::rolling::{
    DisruptionAnswer, DisruptionRequest, RespondingServer, ServerLabel, StepState, answer, first_missing, obstacle,
};
use quorate_plan::timeout;
use quorate_sql::datastore;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinHandle;

use crate::cluster::service::ClusterService;
use crate::members::{MembersService, MembershipView, leader};

/// How long a granted disruption stays valid without being renewed. The holder renews it much more often.
const GRANT_TTL: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for requests to another server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long to wait for a permit while the other members could not serve without this member.
const UNFIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long etcd may take to start after a disruption, in addition to the time it needs to read its database.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for a permit while other members are being disrupted.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Why this member did not get a permit to stop serving.
#[derive(Debug, thiserror::Error)]
pub enum DisruptionDenied {
    #[error("this member cannot be taken offline now: {0}")]
    Unfit(String),
    #[error("another server is being defragmented or restarted")]
    Busy,
    #[error("the operation was stopped: {0}")]
    Stopped(String),
}

diagnostic! { DisruptionDenied {
    Self::Unfit(_) => MembersUnfit(
        "check the cluster: quorate status. Run the command again when all members are serving"
    ),
    Self::Busy => Busy("try again"),
    Self::Stopped(_) => OperationStopped(
        verbatim("on the affected server, check the cause: quorate status. Then run the command again")
    ),
}}

/// A disruption that this server has granted to another server.
#[derive(Clone, Debug)]
struct GrantedDisruption {
    node: String,
    /// The random ID of the request that was granted.
    id: String,
    until: Instant,
}

/// This server's record of the disruptions in the cluster.
#[derive(Debug, Default)]
struct DisruptionState {
    allowed: Option<GrantedDisruption>,
    /// The node whose permit expired without being released, and the time of expiry. That server is either restarting
    /// or gone.
    unfinished: Option<(String, Instant)>,
    /// True while this member is being disrupted.
    is_disrupted: bool,
    /// The ID of the last rolling operation, and the state of this server's step in it.
    step: Option<(String, StepState)>,
}

/// Obtains disruption permits for this member, and grants them to other servers.
#[derive(Debug)]
pub struct DisruptionService {
    cluster: Arc<ClusterService>,
    members: Arc<MembersService>,
    known: Mutex<DisruptionState>,
}

/// The members that must agree to a disruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequiredMembers {
    All,
    Serving,
}

/// One attempt by this server to obtain a permit.
#[derive(Clone, Debug)]
struct PermitRequest {
    id: String,
    request: DisruptionRequest,
    /// The names and control URLs of the servers that must agree. A member without a launcher is not asked, because
    /// nothing there disrupts etcd.
    others: Vec<(String, ServerUrl)>,
}

impl DisruptionService {
    #[must_use]
    pub fn new(cluster: Arc<ClusterService>, members: Arc<MembersService>) -> Self {
        Self { cluster, members, known: Mutex::default() }
    }

    /// Locks the state, and expires a granted disruption that was not renewed in time.
    fn lock_state(&self) -> MutexGuard<'_, DisruptionState> {
        let mut known = self.known.lock();
        if known.allowed.as_ref().is_some_and(|allowed| allowed.until <= clock::monotonic()) {
            known.unfinished = known.allowed.take().map(|allowed| (allowed.node, allowed.until));
        }
        known
    }

    /// Records the state of this server's step in a rolling operation, for the answers to other servers' requests.
    pub fn set_step(&self, operation: &str, state: StepState) {
        self.lock_state().step = Some((operation.to_owned(), state));
    }

    /// Answers another server's request for a disruption, and records the grant if the request is allowed.
    #[must_use]
    pub fn handle_request(&self, request: &AllowDisruptionRequest) -> DisruptionAnswer {
        let is_healthy = self.cluster.context.facts().is_ok();
        let mut known = self.lock_state();
        let own = RespondingServer {
            node: self.node(),
            is_healthy,
            is_disrupted: known.is_disrupted,
            allowed: known.allowed.as_ref().map(|allowed| allowed.node.as_str()),
            step: known.step.as_ref().map(|(operation, state)| (operation.as_str(), *state)),
        };
        let answer = answer(&own, &request.disruption);
        if answer == DisruptionAnswer::Allowed {
            known.unfinished = None;
            let node = request.disruption.node.clone();
            let id = request.id.clone();
            known.allowed = Some(GrantedDisruption { node, id, until: clock::monotonic() + GRANT_TTL });
        }
        answer
    }

    /// Releases the grant of another server whose disruption has ended or was abandoned.
    pub fn release_grant(&self, request: &EndDisruptionRequest) {
        let mut known = self.lock_state();
        let is_it = |allowed: &GrantedDisruption| {
            allowed.node == request.node && request.id.as_ref().is_none_or(|id| *id == allowed.id)
        };
        if known.allowed.as_ref().is_some_and(is_it) {
            known.allowed = None;
        }
        known.unfinished.take_if(|(node, _)| *node == request.node);
    }

    /// Releases the permit that this server held before it was restarted, so that the other servers need not wait for
    /// it to expire.
    ///
    /// # Errors
    /// Fails if the members cannot be listed.
    pub async fn release_previous_permit(&self) -> Result<(), AppError> {
        let view = self.members.view().await?;
        let request = EndDisruptionRequest { node: self.node().to_owned(), id: None };
        self.post(&self.other_launchers(&view.members), endpoints::END_DISRUPTION, &request).await;
        Ok(())
    }

    /// Returns the member name and control URL of every other member that has a launcher.
    fn other_launchers(&self, members: &[Member]) -> Vec<(String, ServerUrl)> {
        let url = |member: &Member| self.cluster.context.directory.control_url(&member.listed.id);
        let others = members.iter().filter(|member| !member.is_self);
        others.filter_map(|member| Some((member.listed.name.clone(), url(member)?))).collect()
    }

    fn node(&self) -> &str {
        &self.cluster.context.config.node_name
    }

    /// Obtains a permit to disrupt this member. Every other member must be serving, must not be disrupted, and must
    /// agree. A single server gets the permit immediately.
    ///
    /// `operation` is the rolling operation that the disruption belongs to, if any. If `wait` is false, only one
    /// attempt is made.
    ///
    /// # Errors
    /// Fails if the permit is not granted in time.
    pub async fn acquire_permit(
        self: &Arc<Self>,
        operation: Option<&RollingOperation>,
        wait: bool,
    ) -> Result<DisruptionPermit, AppError> {
        self.acquire(operation, wait, RequiredMembers::All).await
    }

    /// Makes one attempt to obtain a permit from only the members that are serving. This can cost the quorum, so it is
    /// only for a cluster that rejects writes anyway.
    pub(crate) async fn acquire_emergency_permit(self: &Arc<Self>) -> Result<DisruptionPermit, AppError> {
        self.acquire(None, false, RequiredMembers::Serving).await
    }

    async fn acquire(
        self: &Arc<Self>,
        operation: Option<&RollingOperation>,
        wait: bool,
        required: RequiredMembers,
    ) -> Result<DisruptionPermit, AppError> {
        // A server of a shared database leaves the member list while it is down, so a list of one does not prove that
        // this server is alone.
        if self.cluster.facts()?.members == 1 && !self.cluster.context.binary.datastore.is_shared() {
            return Ok(DisruptionPermit { service: self.clone(), renewal: None });
        }

        let begun = clock::monotonic();
        let mut fit = begun;
        loop {
            let why = match self.try_acquire(operation, required).await? {
                Ok(attempt) => {
                    let service = self.clone();
                    let renewed = attempt.clone();
                    let task = tokio::spawn(async move { service.renew(&renewed).await });
                    return Ok(DisruptionPermit { service: self.clone(), renewal: Some((attempt, task)) });
                }
                Err(why) => why,
            };

            match why {
                DisruptionDenied::Unfit(_) if wait && fit.elapsed() < UNFIT_TIMEOUT => {}
                DisruptionDenied::Busy if wait && begun.elapsed() < BUSY_TIMEOUT => fit = clock::monotonic(),
                why => return Err(why.into()),
            }
            tokio::time::sleep(with_jitter(RETRY_DELAY)).await;
        }
    }

    /// Returns true if this server's step in the operation was withdrawn while it was waiting for the permit.
    fn is_withdrawn(&self, operation: Option<&str>) -> bool {
        let known = self.lock_state();
        let step = known.step.as_ref().filter(|(known, _)| Some(known.as_str()) == operation);
        operation.is_some() && step.is_none_or(|(_, state)| state.is_over())
    }

    /// Makes one attempt to obtain a permit. The inner error is the reason for a denial.
    async fn try_acquire(
        &self,
        operation: Option<&RollingOperation>,
        required: RequiredMembers,
    ) -> Result<Result<PermitRequest, DisruptionDenied>, AppError> {
        if self.is_withdrawn(operation.map(|operation| operation.id.as_str())) {
            return Ok(Err(DisruptionDenied::Stopped("not all servers are taking part".into())));
        }

        let begun = clock::monotonic();
        // Another member is being disrupted, so its etcd is expected not to respond. If that costs the quorum, the
        // local etcd does not respond either.
        if self.lock_state().allowed.is_some() {
            return Ok(Err(DisruptionDenied::Busy));
        }

        let mut view = match self.refreshed_members().await {
            Ok(seen) => seen,
            Err(failure) => return Ok(Err(self.busy_or_unfit(failure.to_report().message))),
        };

        if required == RequiredMembers::Serving {
            view.members.retain(|member| member.serves() && member.votes());
        } else if let Some(why) =
            obstacle(&view.members, view.own).or_else(|| self.describe_missing_server(operation?, &view.members))
        {
            return Ok(Err(self.busy_or_unfit(why)));
        }

        let request = DisruptionRequest {
            node: self.node().to_owned(),
            leader: view.member(view.leader).map(|leader| leader.node.clone()),
            operation: operation.map(|operation| operation.id.clone()),
        };
        let id = random_hex().map_err(quorate_base::error::system_error("generate random numbers"))?;
        let attempt = PermitRequest { id, request, others: self.other_launchers(&view.members) };

        let refused = self.request_grants(&attempt).await.into_iter().find_map(|answer| match answer {
            DisruptionAnswer::Allowed => None,
            DisruptionAnswer::Later => Some(DisruptionDenied::Busy),
            DisruptionAnswer::Unfit(why) => Some(DisruptionDenied::Unfit(why)),
            DisruptionAnswer::Stopped(why) => Some(DisruptionDenied::Stopped(why)),
        });

        let refused = refused.or_else(|| {
            let mut known = self.lock_state();
            // Check again, because the earliest grants may have expired, or another server may have been granted a
            // disruption in the meantime.
            let is_free = known.allowed.is_none() && !known.is_disrupted && begun.elapsed() < GRANT_TTL / 2;
            known.is_disrupted |= is_free;
            (!is_free).then_some(DisruptionDenied::Busy)
        });

        match refused {
            None => Ok(Ok(attempt)),
            Some(why) => {
                self.return_grants(&attempt).await;
                Ok(Err(why))
            }
        }
    }

    /// Returns a message if a server of the operation has dropped out of the member list of a shared database.
    fn describe_missing_server(&self, operation: &RollingOperation, members: &[Member]) -> Option<String> {
        let context = &self.cluster.context;
        if !context.binary.datastore.is_shared() {
            return None;
        }
        let of_server = |server: &RollingServer| ServerLabel {
            node: server.node.clone(),
            control_url: Some(server.control_url.to_string()),
        };
        let of_member = |member: &Member| {
            let url = if member.is_self {
                Some(context.config.control_url())
            } else {
                context.directory.control_url(&member.listed.id)
            };
            ServerLabel { node: member.name().to_owned(), control_url: url.map(|url| url.to_string()) }
        };
        let participants: Vec<_> = operation.servers.iter().map(of_server).collect();
        let listed: Vec<_> = members.iter().map(of_member).collect();
        first_missing(&participants, &listed).map(|server| format!("the server {} is not running", server.node))
    }

    /// Returns the current members, and refreshes their control URLs in case one has just joined.
    async fn refreshed_members(&self) -> Result<MembershipView, AppError> {
        let mut seen = self.members.view().await?;
        self.cluster.current_members(&self.cluster.facts()?).await?;
        seen.load_faults(&self.cluster.context).await;
        Ok(seen)
    }

    /// Classifies the denial when a member is not serving. If that member may still be starting after its own
    /// disruption, the denial is `Busy` and not `Unfit`.
    fn busy_or_unfit(&self, why: String) -> DisruptionDenied {
        let max_start = timeout::scaled(START_TIMEOUT, datastore::file_size(&self.cluster.context.data));
        let known = self.lock_state();
        let is_starting = known.unfinished.as_ref().is_some_and(|(_, since)| since.elapsed() < max_start);
        if is_starting { DisruptionDenied::Busy } else { DisruptionDenied::Unfit(why) }
    }

    /// Sends the request to the other servers, and returns their answers. A server that does not respond counts as
    /// unfit.
    async fn request_grants(&self, attempt: &PermitRequest) -> Vec<DisruptionAnswer> {
        let request = AllowDisruptionRequest { id: attempt.id.clone(), disruption: attempt.request.clone() };
        let answers = self.post(&attempt.others, endpoints::ALLOW_DISRUPTION, &request).await;
        let silent = |name| DisruptionAnswer::Unfit(format!("quorate on {name} did not respond"));
        answers.into_iter().map(|(name, answer)| answer.unwrap_or_else(|| silent(name))).collect()
    }

    /// Renews the permit until the task is aborted. Without renewals, the other servers assume that the disruption has
    /// ended.
    async fn renew(&self, attempt: &PermitRequest) -> Infallible {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            self.request_grants(attempt).await;
        }
    }

    /// Tells the other servers to release the grants for `attempt`.
    async fn return_grants(&self, attempt: &PermitRequest) {
        // Failures are ignored, because the grant expires on any server that misses this request.
        let request = EndDisruptionRequest { node: self.node().to_owned(), id: Some(attempt.id.clone()) };
        self.post(&attempt.others, endpoints::END_DISRUPTION, &request).await;
    }

    /// Posts a request to `others` concurrently. Returns each server's name with its answer, or with `None` if the
    /// request failed.
    async fn post<R: Serialize + Sync, T: DeserializeOwned + Send + 'static>(
        &self,
        others: &[(String, ServerUrl)],
        endpoint: Post<R, T>,
        request: &R,
    ) -> Vec<(String, Option<T>)> {
        let data = &self.cluster.context.data;
        let answers = post_to_all(data, others.iter().cloned(), endpoint, request, REQUEST_TIMEOUT).await;
        let mut answers = answers.unwrap_or_default();
        others.iter().map(|(name, _)| (name.clone(), answers.remove(name).and_then(Result::ok))).collect()
    }
}

/// Permission for this member to stop serving. No other member is disrupted until the permit is dropped.
#[derive(Debug)]
pub struct DisruptionPermit {
    service: Arc<DisruptionService>,
    /// The granted request and the task that renews it, or `None` on a single server.
    renewal: Option<(PermitRequest, JoinHandle<Infallible>)>,
}

impl DisruptionPermit {
    /// Moves leadership away if this member is the leader. Call this immediately before the disruption. Does nothing on
    /// a single server.
    ///
    /// # Errors
    ///
    /// Fails if no other member can take over.
    pub async fn hand_over_leadership(&self) -> Result<(), AppError> {
        if self.renewal.is_some() {
            faults::point("disruption::allowed")
                .map_err(quorate_base::error::system_error("take the member offline"))?;
            leader::move_away(&self.service.members).await?;
        }
        Ok(())
    }
}

impl Drop for DisruptionPermit {
    fn drop(&mut self) {
        let Some((attempt, task)) = self.renewal.take() else { return };
        task.abort();
        self.service.lock_state().is_disrupted = false;
        // There is no runtime while the process exits. The grants then simply expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let service = self.service.clone();
            runtime.spawn(async move { service.return_grants(&attempt).await });
        }
    }
}
