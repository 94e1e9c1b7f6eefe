//! Makes the membership match a list of node names, for `quorate member keep`.
//!
//! Every step can be repeated, so an interrupted request is completed by sending it again. Members are never added
//! here. A named server joins by itself when it starts.

use quorate_api::members::{KeepMembersRequest, KeepMembersResponse};
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::removal as removals;
use quorate_etcd::members::STATUS_TIMEOUT;
use quorate_plan::cluster_record::MemberRemoval;
use quorate_plan::keep_members::{self, KeepRefusal};
use quorate_plan::membership::{ClusterSize, Member, MemberLookupError, select};
use quorate_recovery::report::ProgressReporter;

use crate::members::remove::{refusal_error, remove_now, save_snapshot_before_removal};
use crate::members::{MembersError, MembersService, MembershipView, display_name, member_ref, query_members};

/// Removes the members that `request` does not name, and lets only the named servers return. `progress` receives the
/// step, the bytes done and the total bytes.
pub async fn keep(
    service: &MembersService,
    request: KeepMembersRequest,
    progress: ProgressReporter,
) -> Result<KeepMembersResponse, MembersError> {
    let _turn = service.changing.try_lock().map_err(|_| MembersError::Busy)?;
    service.check_changeable()?;

    let (mut view, mut client) = query_members(&service.context, STATUS_TIMEOUT).await?;
    view.load_faults(&service.context).await;
    let surplus = plan_removals(&view, &request)?;
    let outdated = outdated_removals(&mut client, &view, &request.nodes).await?;

    let nodes_that = |may_return: bool| {
        let changed = outdated.iter().filter(|(_, removal)| removal.may_return == may_return);
        let nodes: std::collections::BTreeSet<&String> = changed.map(|(_, removal)| &removal.node).collect();
        nodes.into_iter().filter(|node| is_absent(&view, node)).cloned().collect()
    };
    let mut response = KeepMembersResponse {
        removed: surplus.iter().copied().map(member_ref).collect(),
        allowed: nodes_that(true),
        barred: nodes_that(false),
        absent: request.nodes.iter().filter(|node| is_absent(&view, node)).cloned().collect(),
        snapshot: None,
        done: !request.dry_run,
    };

    if request.dry_run {
        return Ok(response);
    }

    if !surplus.is_empty() && !request.no_snapshot {
        progress("saving", 0, 0);
        response.snapshot = Some(save_snapshot_before_removal(service, progress.clone()).await?);
    }

    for (member, removal) in &outdated {
        removals::announce(&mut client, *member, removal).await.map_err(MembersError::Announce)?;
    }

    for member in surplus {
        progress("removing", 0, 0);
        Box::pin(remove_now(service, member, false)).await?;
    }
    Ok(response)
}

fn is_absent(view: &MembershipView, node: &str) -> bool {
    matches!(select(&view.members, node), Err(MemberLookupError::NoSuchMember))
}

fn plan_removals<'a>(view: &'a MembershipView, request: &KeepMembersRequest) -> Result<Vec<&'a Member>, MembersError> {
    let size = ClusterSize::of(&view.members);
    if !size.has_quorum() {
        return Err(MembersError::QuorumLost(size));
    }
    let surplus = keep_members::plan(&view.members, &request.nodes).map_err(|refusal| match refusal {
        KeepRefusal::NoneNamed => {
            MembersError::NoneKept(view.members.iter().map(display_name).collect::<Vec<_>>().join(", "))
        }
        KeepRefusal::UnknownName { name, removed } => MembersError::UnknownKept { name, removed },
        KeepRefusal::Unsafe(id, refusal) => {
            view.member(id).map_or(MembersError::Changed, |member| refusal_error(refusal, member))
        }
    })?;
    let is_confirmed = |member: &&Member| request.confirmed.as_ref().is_none_or(|ids| ids.contains(&member.listed.id));
    if surplus.iter().all(is_confirmed) { Ok(surplus) } else { Err(MembersError::Changed) }
}

/// Returns the records of earlier removals that have to change, so that exactly the servers in `nodes` may return.
async fn outdated_removals(
    client: &mut EtcdClient,
    view: &MembershipView,
    nodes: &[String],
) -> Result<Vec<(u64, MemberRemoval)>, MembersError> {
    let all = removals::read_all(client).await.map_err(MembersError::List)?;
    let updated = all.into_iter().filter_map(|(member, removal)| {
        let may_return = nodes.contains(&removal.node);
        // A learner that was removed before it had a name may belong to any server.
        let is_outdated = view.member(member).is_none() && !removal.node.is_empty() && removal.may_return != may_return;
        is_outdated.then_some((member, MemberRemoval { may_return, ..removal }))
    });
    Ok(updated.collect())
}
