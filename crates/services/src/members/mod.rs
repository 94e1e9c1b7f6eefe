//! Lists the cluster's members, and carries out the membership changes that an operator requests.
//!
//! Start with this file, which queries the members. `remove` removes a member, `keep` removes all but some, and
//! `leader` moves leadership and promotes learners. `quorate_plan::membership` decides whether a change is safe, and
//! etcd's own checks are the last line of defence.

mod error;
pub mod keep;
pub mod leader;
pub mod remove;
pub mod view;

use std::sync::Arc;
use std::time::Duration;

pub use error::MembersError;
use quorate_api::members::{MemberItem, MemberList, MemberRef, QuorumSummary};
use quorate_base::text::escape_control;
use quorate_base::{clock, random};
use quorate_etcd::client::EtcdClient;
use quorate_etcd::members;
use quorate_etcd::members::{MembershipError, MembershipRefusal};
use quorate_plan::membership;
use quorate_plan::membership::{ClusterSize, ListedMember, Member, MemberLookupError};
pub use view::MembershipView;

use crate::cluster::roster;
use crate::context::ServerContext;
use crate::snapshots::service::SnapshotService;

/// How long a change is retried while etcd rejects it for a temporary reason. etcd considers a cluster unhealthy for 5
/// seconds after a join.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Queries the members, and serializes the membership changes that are requested on this server.
#[derive(Debug)]
pub struct MembersService {
    context: Arc<ServerContext>,
    snapshots: Arc<SnapshotService>,
    /// Held during a change, so that each change is planned with the result of the previous one.
    changing: tokio::sync::Mutex<()>,
}

impl MembersService {
    #[must_use]
    pub fn new(context: Arc<ServerContext>, snapshots: Arc<SnapshotService>) -> Self {
        Self { context, snapshots, changing: tokio::sync::Mutex::default() }
    }

    /// Checks that the members can be changed, which is not the case with a shared database.
    fn check_changeable(&self) -> Result<(), MembersError> {
        if self.context.binary.datastore.is_shared() { Err(MembersError::SharesDatabase) } else { Ok(()) }
    }

    /// Lists the members and queries the status of each.
    ///
    /// # Errors
    /// Fails if the local etcd does not respond.
    pub async fn view(&self) -> Result<MembershipView, MembersError> {
        Ok(query_members(&self.context, members::STATUS_TIMEOUT).await?.0)
    }
}

/// Lists the members through the local etcd, and queries the status of each. Also returns the connection for further
/// use. Works without a quorum.
async fn query_members(
    context: &ServerContext,
    timeout: Duration,
) -> Result<(MembershipView, EtcdClient), MembersError> {
    let mut client = context.etcd().await.map_err(MembersError::List)?;
    let own = client.report().await.map_err(MembersError::List)?.member_id;
    let listed = client.member_list().await.map_err(MembersError::List)?;
    context.directory.refresh(&mut client, &listed).await;
    Ok((MembershipView::query(context, own, listed, timeout).await, client))
}

/// Queries the status of the given members concurrently. An unreachable member has no `report` in the result.
pub async fn query_status(context: &ServerContext, listed: Vec<ListedMember>) -> Vec<Member> {
    let own = listed.iter().find(|member| member.name == context.member_name).map_or(0, ListedMember::number);
    MembershipView::query(context, own, listed, members::STATUS_TIMEOUT).await.members
}

/// Lists all members with their status, for `quorate member list`.
pub async fn list(service: &MembersService) -> Result<MemberList, MembersError> {
    if let Some(external) = &service.context.external {
        let view = external.view();
        let size =
            QuorumSummary { has_quorum: view.serving.is_some(), ..quorum_summary(ClusterSize::of(&view.members)) };
        return Ok(MemberList {
            size,
            items: view.members.iter().cloned().map(member_item).collect(),
            stopped: Vec::new(),
        });
    }
    let mut view = service.view().await?;
    view.load_faults(&service.context).await;
    let members = view.members;
    let listed: Vec<ListedMember> = members.iter().map(|member| member.listed.clone()).collect();
    // Use a timeout, so that the members can be listed even while a shared database is down.
    let stopped = tokio::time::timeout(members::STATUS_TIMEOUT, roster::stopped_nodes(&service.context, &listed)).await;
    let stopped = stopped.ok().and_then(Result::ok).unwrap_or_default();
    Ok(MemberList {
        size: quorum_summary(ClusterSize::of(&members)),
        items: members.into_iter().map(member_item).collect(),
        stopped,
    })
}

impl MembershipView {
    /// Returns the member that `name` identifies, or an error if there is no match or several.
    fn select(&self, name: &str) -> Result<&Member, MembersError> {
        membership::select(&self.members, name).map_err(|error| match error {
            MemberLookupError::NoSuchMember => self.not_found(name),
            MemberLookupError::Ambiguous(ids) => {
                let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
                MembersError::Ambiguous { name: escape_control(name), ids: ids.join(", ") }
            }
        })
    }

    fn not_found(&self, name: &str) -> MembersError {
        let found: Vec<String> = self.members.iter().map(display_name).collect();
        MembersError::NotFound { name: escape_control(name), found: found.join(", ") }
    }
}

/// Returns a member's name with control characters escaped, for messages.
fn display_name(member: &Member) -> String {
    escape_control(member.name())
}

fn member_ref(member: &Member) -> MemberRef {
    MemberRef { node: member.node.clone(), id: member.listed.id.clone(), name: member.listed.name.clone() }
}

fn member_item(member: Member) -> MemberItem {
    let ListedMember { id, name, peer_urls, client_urls, is_learner } = member.listed;
    let report = member.report.as_ref();
    MemberItem {
        node: member.node,
        id,
        name,
        peer_urls,
        client_urls,
        role: member.role,
        is_learner,
        is_self: member.is_self,
        reason: member.reason,
        version: report.map(|report| report.version.clone()),
        revision: report.map(|report| report.revision),
        raft_term: report.map(|report| report.raft_term),
        raft_index: report.map(|report| report.raft_index),
        raft_applied_index: report.map(|report| report.raft_applied_index),
        raft_lag: member.lag,
        db_size: report.map(|report| report.db_size),
        db_in_use: report.map(|report| report.db_in_use),
    }
}

/// Converts the cluster size to its representation in the control API.
#[must_use]
pub fn quorum_summary(size: ClusterSize) -> QuorumSummary {
    QuorumSummary {
        members: size.members,
        voters: size.voters,
        reachable: size.reachable,
        quorum: size.quorum(),
        failures_tolerated: size.failures_tolerated(),
        has_quorum: size.has_quorum(),
    }
}

/// A membership change, with the ID of the member that it applies to.
#[derive(Clone, Copy, Debug)]
enum MembershipChange {
    Promote(u64),
    Remove(u64),
}

/// Applies a membership change, and retries while etcd rejects it for a temporary reason.
async fn apply_change(change: MembershipChange, client: &mut EtcdClient) -> Result<(), MembershipError> {
    let begun = clock::monotonic();
    loop {
        let done = match change {
            MembershipChange::Promote(member) => client.promote(member).await,
            MembershipChange::Remove(member) => client.remove_member(member).await,
        };
        let refusal = done.as_ref().err().and_then(MembershipError::refusal);
        if !refusal.is_some_and(MembershipRefusal::is_temporary) || begun.elapsed() >= RETRY_TIMEOUT {
            return done;
        }
        tokio::time::sleep(random::with_jitter(RETRY_INTERVAL)).await;
    }
}
