//! Starts a rolling operation on all servers, and collects its progress.
//!
//! An operation only starts if every server accepts it. If any server rejects it, it is withdrawn from all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::client::{RemoteError, post_to_all};
use quorate_api::endpoint::Post;
use quorate_api::endpoints;
use quorate_api::rolling::{
    RollingAction, RollingOperation, RollingRequest, RollingServer, RollingStatus, RollingStep,
};
use quorate_base::clock;
use quorate_base::error::{AppError, Diagnostic as _, system_error};
use quorate_base::job::blocking;
use quorate_base::random::random_hex;
use quorate_plan::membership::{Member, check_names};
use quorate_plan::rolling::{RollingSortKey, StepState, obstacle};
use serde::de::DeserializeOwned;

use crate::cluster::roster;
use crate::members::MembershipView;
use crate::rolling::error::RollingError;
use crate::rolling::step_record::StepRecord;
use crate::rolling::{RollingService, certificates};

/// Timeout for requests to another server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopped server may remain in the member list of a shared database.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a rolling operation, and returns once every server has accepted its step. A dry run only returns the plan.
///
/// # Errors
/// Fails without starting anything if a member is not serving or another operation is in progress.
pub async fn start(service: &RollingService, request: &RollingRequest) -> Result<RollingStatus, AppError> {
    service.cluster.context.require_all_managed("run an operation on every server").await?;
    let mut view = settled_view(service).await?;
    view.load_faults(&service.cluster.context).await;

    // The cluster must be able to serve without each of its members in turn.
    if let Some(why) = view.members.iter().find_map(|member| obstacle(&view.members, member.id())) {
        return Err(RollingError::Unfit(why).into());
    }
    check_names(view.members.iter().map(Member::name))?;

    let listed: Vec<_> = view.members.iter().map(|member| member.listed.clone()).collect();
    let stopped = roster::stopped_nodes(&service.cluster.context, &listed).await?;
    if request.act.needs_every_server() && !stopped.is_empty() {
        return Err(RollingError::Stopped(stopped).into());
    }

    let servers = servers_in_order(service, &view).await?;
    let operation = RollingOperation {
        id: random_hex().map_err(system_error("generate random numbers"))?,
        act: request.act,
        ordered_on: service.node().to_owned(),
        started: clock::rfc3339(clock::now()),
        authority: certificates::ca_fingerprint(service, request.act).await?,
        authority_key: certificates::settled_ca_key(service).await?,
        servers,
        stopped,
    };
    certificates::check_versions(service, &operation).await?;

    if request.is_dry_run {
        let steps = operation.servers.iter().map(|server| unknown_step(&server.node)).collect();
        return Ok(RollingStatus { operation: Some(operation), steps });
    }

    check_previous_has_ended(service).await?;
    if request.act == RollingAction::RenewCertificates {
        // Renew the shared client certificate first, because the other servers fetch it from this server.
        let data = service.cluster.context.data.clone();
        let names = service.cluster.context.config.certificate_names();
        blocking(move || quorate_pki::renew_client(&data, &names)).await??;
    }

    let mut refused = accept(service, operation.clone()).await.err();
    if refused.is_none() {
        refused = match post_to_other_servers(service, &operation, endpoints::ACCEPT_ROLLING).await {
            Err(failure) => Some(failure),
            Ok(answers) => answers.into_iter().find_map(|(node, answer)| {
                let why = answer.err()?;
                Some(RollingError::NotAccepted { node, why: why.to_string(), code: why.code() }.into())
            }),
        };
    }

    if let Some(refused) = refused {
        withdraw(service, &operation).await?;
        // A server that misses the withdrawal finds out when it asks the other servers for a permit.
        let _ = post_to_other_servers(service, &operation, endpoints::WITHDRAW_ROLLING).await;
        return Err(refused);
    }

    tracing::info!(
        event = "rolling-ordered",
        operation = operation.id,
        act = ?operation.act,
        "starting a rolling operation on all servers, one at a time"
    );
    status(service).await
}

/// Fails if a server has not finished its step of the previous operation. Accepting a new operation would replace the
/// record of this server's finished step, which that server needs for its turn.
async fn check_previous_has_ended(service: &RollingService) -> Result<(), AppError> {
    let RollingStatus { operation, steps } = status(service).await?;
    let unfinished = steps.into_iter().find(|step| step.state.is_some_and(|state| !state.is_over()));
    match unfinished.zip(operation) {
        Some((step, operation)) => Err(RollingError::Busy { node: step.node, operation: Box::new(operation) }.into()),
        None => Ok(()),
    }
}

/// Returns the members. On a shared database, it first waits until each member responds or has left the list. A
/// datastore that has just restarted, as it does between the steps of a CA rotation, lists recently stopped servers
/// again until it has timed their heartbeats.
async fn settled_view(service: &RollingService) -> Result<MembershipView, AppError> {
    let begun = clock::monotonic();
    loop {
        let view = service.members.view().await?;
        let may_leave = |member: &Member| member.shares_database && member.report.is_none();
        if !view.members.iter().any(may_leave) || begun.elapsed() >= UNLISTED_TIMEOUT {
            return Ok(view);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the servers in the order in which they run their steps, with the leader last.
///
/// # Errors
/// Fails if a member's control URL is unknown.
async fn servers_in_order(service: &RollingService, view: &MembershipView) -> Result<Vec<RollingServer>, AppError> {
    // Refresh the control URLs, because a server may have just joined.
    service.cluster.current_members(&service.cluster.facts()?).await?;
    let context = &service.cluster.context;
    let leader = view.member(view.leader).map(Member::name);
    let server = |member: &Member| {
        let node = member.name().to_owned();
        let url = if member.is_self {
            Some(context.config.control_url())
        } else {
            context.directory.control_url(&member.listed.id)
        };
        let control_url = url.ok_or_else(|| RollingError::Unfit(format!("the control URL of {node} is unknown")))?;
        Ok((RollingSortKey::new(&node, leader), RollingServer { node, control_url }))
    };
    Ok(view.members.iter().map(server).collect::<Result<BTreeMap<_, _>, AppError>>()?.into_values().collect())
}

fn unknown_step(node: &str) -> RollingStep {
    RollingStep { node: node.to_owned(), state: None, defragmented: None, failure: None }
}

/// Accepts an operation and records this server's step as pending. The call is idempotent.
///
/// # Errors
/// Fails if this server has an unfinished step in another operation, is not ready for this step of a CA rotation, or
/// cannot write the record.
pub async fn accept(service: &RollingService, operation: RollingOperation) -> Result<(), AppError> {
    // The server that has started the operation may be too old to check this.
    if operation.ordered_on != service.node() {
        certificates::check_versions(service, &operation).await?;
    }

    let _turn = service.changing.lock().await;
    certificates::check_rotation_step(service, &operation).await?;
    match service.read_step().await? {
        Some(part) if part.operation.id == operation.id => Ok(()),
        Some(part) if !part.state.is_over() => {
            let node = service.node().to_owned();
            let operation = Box::new(part.operation);
            Err(RollingError::Busy { node, operation }.into())
        }
        _ => service.record_step(StepRecord::new(operation)).await,
    }
}

/// Withdraws this server's step in an operation that another server has rejected.
pub async fn withdraw(service: &RollingService, operation: &RollingOperation) -> Result<(), AppError> {
    let _turn = service.changing.lock().await;
    match service.read_step().await? {
        Some(part) if part.operation.id == operation.id && !part.state.is_over() => {
            service.record_step(StepRecord { state: StepState::Stopped, ..part }).await
        }
        _ => Ok(()),
    }
}

/// Returns the state of this server's step in `operation`.
pub async fn own_step(service: &RollingService, operation: &RollingOperation) -> Result<RollingStep, AppError> {
    let part = service.read_step().await?.filter(|part| part.operation.id == operation.id);
    Ok(part.map_or_else(|| unknown_step(service.node()), |part| part.into_rolling_step(service.node())))
}

/// Returns the last operation that this server took part in, with the state of every server's step.
pub async fn status(service: &RollingService) -> Result<RollingStatus, AppError> {
    let Some(part) = service.read_step().await? else {
        return Ok(RollingStatus { operation: None, steps: Vec::new() });
    };
    let operation = part.operation.clone();
    let answers = post_to_other_servers(service, &operation, endpoints::ROLLING_STEP).await;
    let mut steps: BTreeMap<String, RollingStep> =
        answers.unwrap_or_default().into_iter().filter_map(|(node, answer)| Some((node, answer.ok()?))).collect();
    let steps = operation.servers.iter().map(|server| {
        // Use the node names from the operation, because a restart may have renamed a server.
        let found = if is_this_server(service, server) { Some(part.clone()) } else { None };
        let found = found.map(|part| part.into_rolling_step(&server.node)).or_else(|| steps.remove(&server.node));
        found.map_or_else(|| unknown_step(&server.node), |step| RollingStep { node: server.node.clone(), ..step })
    });
    Ok(RollingStatus { steps: steps.collect(), operation: Some(operation) })
}

fn is_this_server(service: &RollingService, server: &RollingServer) -> bool {
    server.node == service.node() || server.control_url == service.cluster.context.config.control_url()
}

/// Posts `operation` to its other servers concurrently, and returns each result by node name.
async fn post_to_other_servers<T: DeserializeOwned + Send + 'static>(
    service: &RollingService,
    operation: &RollingOperation,
    endpoint: Post<RollingOperation, T>,
) -> Result<BTreeMap<String, Result<T, RemoteError>>, AppError> {
    let others = operation.servers.iter().filter(|server| !is_this_server(service, server));
    let others = others.map(|server| (server.node.clone(), server.control_url.clone()));
    post_to_all(&service.cluster.context.data, others, endpoint, operation, REQUEST_TIMEOUT).await
}
