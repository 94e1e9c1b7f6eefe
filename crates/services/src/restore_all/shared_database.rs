//! Handles the other servers of a shared database during an online restore.
//!
//! Only the server that received the restore request builds the new data and keeps the previous data. The other servers
//! load the result from the database, so the restore can only be undone on that one server.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use quorate_api::client::with_timeout;
use quorate_api::endpoints;
use quorate_api::restore_all::SharingServers;
use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_plan::membership::ListedMember;
use quorate_plan::restore_vote::RestoreDecision;
use quorate_recovery::vote::VoteRecord;

use crate::cluster::roster;
use crate::restore_all::error::RestoreAllError;
use crate::state::ServerState;

/// How long another server may take to respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Lists the other servers of the shared database, or returns `None` with other datastores. A restore must also work
/// while this server is unhealthy, so the lists are empty if they cannot be read.
pub(super) async fn other_sharing_servers(state: &ServerState) -> Option<SharingServers> {
    let context = &state.context;
    if !context.binary.datastore.is_shared() {
        return None;
    }
    let members = current_members(state).await;
    if members.is_empty() {
        return Some(SharingServers::default());
    }
    let others = members.iter().filter(|member| member.name != context.member_name);
    let mut running: Vec<String> = others.map(|member| context.node_of(member)).collect();
    running.sort();
    Some(SharingServers { running, stopped: roster::stopped_nodes(context, &members).await.unwrap_or_default() })
}

async fn current_members(state: &ServerState) -> Vec<ListedMember> {
    let Ok(facts) = state.context.facts() else { return Vec::new() };
    state.cluster.current_members(&facts).await.unwrap_or(facts.member_list)
}

/// Checks that a restore can be undone on this server. An empty `operation` means the latest restore.
///
/// # Errors
/// Fails if the servers share a database, and the restore is unknown or was run on another server.
pub async fn check_undo(state: &ServerState, operation: &str) -> Result<(), AppError> {
    if !state.context.binary.datastore.is_shared() {
        return Ok(());
    }

    let data = state.context.data.clone();
    let wanted = operation.to_owned();
    let own = blocking(move || VoteRecord::find(&data, &wanted)).await??;
    if own.as_ref().is_some_and(|own| !operation.is_empty() || own.voter.decided.is_none()) {
        return Ok(());
    }

    let members = current_members(state).await;
    let others = members.iter().filter(|member| member.name != state.context.member_name);
    let restores = join_all(others.map(|member| last_committed_restore(state, member))).await.into_iter().flatten();
    let newest = restores
        .filter(|restore| operation.is_empty() || restore.operation == operation)
        .max_by_key(|restore| restore.started);

    match (own, newest) {
        (None, None) => Err(RestoreAllError::NotOrderedHere.into()),
        (Some(_), None) => Ok(()),
        (Some(own), Some(other)) if clock::parse_rfc3339(&own.started) >= other.started => Ok(()),
        (_, Some(CompletedRestore { node, operation, .. })) => {
            Err(RestoreAllError::OrderedElsewhere { node, operation }.into())
        }
    }
}

/// A committed restore that another server ran.
struct CompletedRestore {
    node: String,
    operation: String,
    /// When the restore started, or `None` if the server runs a version that does not report it.
    started: Option<SystemTime>,
}

async fn last_committed_restore(state: &ServerState, member: &ListedMember) -> Option<CompletedRestore> {
    let url = state.cluster.control_url_of(member).ok()?;
    let asked = async { state.cluster.connect(&url).await?.get(endpoints::RESTORE_OUTCOME).await };
    let outcome = with_timeout(REQUEST_TIMEOUT, &url, asked).await.ok()?;
    // Validate the ID, because it is printed as part of a suggested command.
    let operation = outcome.operation.filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    (outcome.decision == Some(RestoreDecision::Commit)).then(|| CompletedRestore {
        node: state.context.node_of(member),
        operation,
        started: outcome.started.as_deref().and_then(clock::parse_rfc3339),
    })
}
