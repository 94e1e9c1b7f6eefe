//! Removes a member from the cluster, including this server's own member.
//!
//! A removal checks that the quorum is safe, takes a snapshot, records the removal in etcd, moves leadership if
//! necessary, and then removes the member. If it is interrupted before the last step, the membership is unchanged and
//! the command can be repeated. The record is written first because a removed member cannot be notified. It is ignored
//! as long as the member exists.

use quorate_api::members::{RemoveMemberRequest, RemoveMemberResponse};
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::{clock, faults, log_failure};
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::{record_file, removal as removals};
use quorate_etcd::members;
use quorate_etcd::members::STATUS_TIMEOUT;
use quorate_plan::cluster_record::{MemberRemoval, RemovedBy};
use quorate_plan::membership;
use quorate_plan::membership::{ClusterSize, Member, RemovalEffect, RemovalRefusal};
use quorate_plan::roster::ServerRoster;
use quorate_plan::snapshot_name::NamePrefix;
use quorate_recovery::report::ProgressReporter;

use crate::cluster::roster;
use crate::members::{
    MembersError, MembersService, MembershipChange, MembershipView, apply_change, display_name, leader, query_members,
    quorum_summary,
};
use crate::snapshots::save;
use crate::snapshots::save::SaveCommand;

/// The reason that is recorded in the snapshot taken before a removal.
const SNAPSHOT_REASON: &str = "before-member-remove";
/// Minimum number of hex digits for an argument to count as the ID of a former member. IDs have 64 random bits, so a
/// shorter argument is more likely a name.
const MIN_ID_DIGITS: usize = 12;
/// Maximum number of removal records in etcd. The oldest records are deleted first.
const MAX_REMOVAL_RECORDS: usize = 100;

/// Selects which member to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalTarget {
    /// The member that the request names.
    Named,
    /// This server's own member.
    Own,
}

/// Removes a member at an operator's request, or only reports the effect in a dry run. `progress` receives the step,
/// the bytes done and the total bytes.
///
/// If the member was removed earlier, a request with `may_return` only allows it to return. On a shared database, only
/// a stopped server can be removed.
pub async fn remove(
    service: &MembersService,
    request: RemoveMemberRequest,
    target: RemovalTarget,
    progress: ProgressReporter,
) -> Result<RemoveMemberResponse, AppError> {
    let _turn = service.changing.try_lock().map_err(|_| MembersError::Busy)?;
    if target == RemovalTarget::Named && service.context.binary.datastore.is_shared() {
        return remove_stopped_from_roster(service, &request).await;
    }
    service.check_changeable()?;

    let (mut view, mut client) = query_members(&service.context, STATUS_TIMEOUT).await?;
    view.load_faults(&service.context).await;
    let member = match target {
        RemovalTarget::Own => view.select(&format!("{:x}", view.own))?,
        RemovalTarget::Named => match view.select(&request.node) {
            Err(MembersError::NotFound { .. }) if request.may_return => {
                return Ok(allow_return(&mut client, &view, &request).await?);
            }
            selected => selected?,
        },
    };

    let effect = check_quorum_effect(&view.members, member)?;
    let mut removed = RemoveMemberResponse {
        node: member.node.clone(),
        id: member.listed.id.clone(),
        name: member.listed.name.clone(),
        is_self: member.is_self,
        now: Some(quorum_summary(effect.now)),
        after: Some(quorum_summary(effect.after)),
        may_return: request.may_return,
        snapshot: None,
        new_leader: None,
        is_stopped: false,
        done: false,
    };

    if request.dry_run {
        return Ok(removed);
    }

    if !request.no_snapshot {
        progress("saving", 0, 0);
        removed.snapshot = Some(save_snapshot_before_removal(service, progress.clone()).await?);
    }

    progress("removing", 0, 0);
    let (new_leader, is_recorded) = Box::pin(remove_now(service, member, request.may_return)).await?;
    removed.new_leader = new_leader;
    removed.may_return &= is_recorded;
    removed.done = true;
    Ok(removed)
}

/// Removes a stopped server of a shared database from the roster, so that certificate rotations no longer wait for it.
async fn remove_stopped_from_roster(
    service: &MembersService,
    request: &RemoveMemberRequest,
) -> Result<RemoveMemberResponse, AppError> {
    let (view, mut client) = query_members(&service.context, STATUS_TIMEOUT).await?;
    let listed: Vec<_> = view.members.iter().map(|member| member.listed.clone()).collect();
    let ServerRoster { stopped, mut obsolete } = roster::read(&mut client, &listed).await?;

    let Some(server) = stopped.into_iter().find(|entry| entry.node == request.node || entry.member_id == request.node)
    else {
        view.select(&request.node)?;
        let message = format!(
            "cannot remove {}, because it still counts as running; if you have just stopped it, retry in a few seconds",
            request.node
        );
        return Err(ErrorReport { message, ..ErrorReport::of(&MembersError::SharesDatabase) }.into());
    };

    if !request.dry_run {
        // Also delete the obsolete entries, because an older entry of the same server would otherwise appear in the
        // roster.
        obsolete.push(server.member_id.clone());
        roster::delete_entries(&mut client, &obsolete).await?;
    }

    let unchanged = Some(quorum_summary(ClusterSize::of(&view.members)));
    Ok(RemoveMemberResponse {
        node: server.node,
        id: server.member_id,
        name: String::new(),
        is_self: false,
        now: unchanged,
        after: unchanged,
        may_return: true,
        snapshot: None,
        new_leader: None,
        is_stopped: true,
        done: !request.dry_run,
    })
}

fn check_quorum_effect(members: &[Member], member: &Member) -> Result<RemovalEffect, MembersError> {
    membership::plan_removal(members, member.id()).map_err(|refusal| refusal_error(refusal, member))
}

pub(super) fn refusal_error(refusal: RemovalRefusal, member: &Member) -> MembersError {
    match refusal {
        RemovalRefusal::QuorumLost(size) => MembersError::QuorumLost(size),
        RemovalRefusal::QuorumWouldBeLost(effect) => {
            MembersError::QuorumWouldBeLost { node: display_name(member), effect }
        }
        RemovalRefusal::LastVoter => MembersError::LastVoter { node: display_name(member) },
    }
}

/// Saves a snapshot and returns its name.
pub(super) async fn save_snapshot_before_removal(
    service: &MembersService,
    progress: ProgressReporter,
) -> Result<String, MembersError> {
    let step = |error| MembersError::Snapshot(AppError::from(MembersError::Step(error)).to_report());
    faults::point("member::before_snapshot").map_err(step)?;
    let command = SaveCommand::automatic(NamePrefix::before_member_remove(), SNAPSHOT_REASON);
    let saved = save::save_and_queue(&service.snapshots, command, Some(progress)).await;
    saved.map(|saved| saved.manifest.name).map_err(|error| MembersError::Snapshot(error.to_report()))
}

/// Checks the removal again, because the snapshot may have taken a long time, and then removes the member. Returns the
/// new leader's node name if leadership was moved, and whether the removal was recorded.
pub(super) async fn remove_now(
    service: &MembersService,
    member: &Member,
    may_return: bool,
) -> Result<(Option<String>, bool), MembersError> {
    let context = &service.context;
    let (mut view, own) = query_members(context, STATUS_TIMEOUT).await?;
    view.load_faults(context).await;
    let mut client = client_for_removal(service, &view, own, member).await?;

    // Use a linearizable read, because the local member list may be stale.
    let listed = client.linearizable_member_list().await.map_err(MembersError::List)?;
    if listed.len() != view.members.len() || listed.iter().any(|listed| view.member(listed.number()).is_none()) {
        return Err(MembersError::Changed);
    }
    check_quorum_effect(&view.members, member)?;

    let removal = MemberRemoval {
        node: member.node.clone(),
        by: RemovedBy::Person,
        may_return,
        at: clock::rfc3339(clock::now()),
    };
    faults::point("member::before_record").map_err(MembersError::Step)?;
    let announced = removals::announce(&mut client, member.id(), &removal).await;
    let is_recorded = announced.is_ok();
    match announced {
        // An alarm blocks the write, but the removal may be the only way to clear it. Reclaiming space needs all
        // members to serve, and a CORRUPT alarm ends when the faulty member is gone.
        Err(error) if error.is_of_alarm() => {
            tracing::warn!(node = removal.node, "cannot record the removal, because an alarm blocks writes to etcd");
        }
        announced => announced.map_err(MembersError::Announce)?,
    }

    let removed = async {
        faults::point("member::before_move").map_err(MembersError::Step)?;
        let successor = membership::successor(&view.members, member.id());
        let new_leader = if let Some(successor) = successor
            && view.leader == member.id()
        {
            Some(leader::transfer(context, &view, successor).await?.to.node)
        } else {
            None
        };

        faults::point("member::before_remove").map_err(MembersError::Step)?;
        apply_change(MembershipChange::Remove(member.id()), &mut client).await?;
        Ok(new_leader)
    };
    let done = match removed.await {
        Err(MembersError::Membership(error))
            if error.refusal().is_none() && is_gone(&mut client, member.id()).await =>
        {
            Ok(None)
        }
        done => done,
    };

    match done {
        Ok(new_leader) => {
            let node = &removal.node;
            let id = &member.listed.id;
            tracing::warn!(event = "member-removed", node, id, may_return, "the member was removed from the cluster");
            if member.is_self {
                record_own_removal(service, &removal).await;
            } else {
                prune_removal_records(&mut client).await;
            }
            Ok((new_leader, is_recorded))
        }
        Err(error) => {
            // Keep the record if etcd did not answer, because the removal may have succeeded or may still succeed. The
            // record is ignored as long as the member exists.
            let has_no_answer = matches!(&error, MembersError::Membership(error) if error.refusal().is_none());
            if !has_no_answer {
                let _ = removals::withdraw(&mut client, member.id()).await;
            }
            Err(error)
        }
    }
}

/// Returns a connection to the etcd that should carry out the removal. It avoids the member that is being removed,
/// which may stop before it responds.
async fn client_for_removal(
    service: &MembersService,
    view: &MembershipView,
    own: EtcdClient,
    member: &Member,
) -> Result<EtcdClient, MembersError> {
    let other = membership::successor(&view.members, member.id());
    if let Some(other) = other
        && member.is_self
    {
        members::connect_to(&service.context.data, &other.listed).await.map_err(MembersError::List)
    } else {
        Ok(own)
    }
}

/// Returns true if the member is no longer in the cluster, which means that the removal succeeded and only the response
/// was lost.
async fn is_gone(client: &mut EtcdClient, member: u64) -> bool {
    client.linearizable_member_list().await.is_ok_and(|all| all.iter().all(|listed| listed.number() != member))
}

/// Records the removal of this server's own member in the cluster record, so that the server does not start again.
async fn record_own_removal(service: &MembersService, removal: &MemberRemoval) {
    let data = service.context.data.clone();
    let removal = removal.clone();
    if let Ok(Err(error)) = blocking(move || record_file::record_removal(&data, &removal)).await {
        log_failure!(error, ErrorReport::of(&error), "cannot record this server's removal");
    }
}

/// Deletes the oldest removal records to keep their number within the limit.
async fn prune_removal_records(client: &mut EtcdClient) {
    let Ok(mut all) = removals::read_all(client).await else { return };
    all.sort_by(|(_, one), (_, other)| other.at.cmp(&one.at));
    for (member, _) in all.iter().skip(MAX_REMOVAL_RECORDS) {
        let _ = removals::withdraw(client, *member).await;
    }
}

/// Allows a previously removed server to rejoin. A member that was removed without quorate has no removal record, and
/// must be specified by its ID.
async fn allow_return(
    client: &mut EtcdClient,
    view: &MembershipView,
    request: &RemoveMemberRequest,
) -> Result<RemoveMemberResponse, MembersError> {
    let may_be_id = request.node.len() >= MIN_ID_DIGITS;
    let id = if may_be_id { u64::from_str_radix(&request.node, 16).ok() } else { None };

    let all = removals::read_all(client).await.map_err(MembersError::List)?;
    let named = all.into_iter().filter(|(member, removal)| {
        view.member(*member).is_none() && (removal.node == request.node || Some(*member) == id)
    });
    let recorded = named.max_by(|(_, one), (_, other)| one.at.cmp(&other.at));

    let unrecorded = || {
        let node = String::new();
        let at = clock::rfc3339(clock::now());
        let member = id.filter(|member| view.member(*member).is_none())?;
        Some((member, MemberRemoval { node, by: RemovedBy::Person, may_return: true, at }))
    };
    let (member, removal) = recorded.or_else(unrecorded).ok_or_else(|| view.not_found(&request.node))?;

    let removal = MemberRemoval { may_return: true, ..removal };
    if !request.dry_run {
        removals::announce(client, member, &removal).await.map_err(MembersError::Announce)?;
    }

    Ok(RemoveMemberResponse {
        node: removal.node,
        id: format!("{member:x}"),
        name: String::new(),
        is_self: false,
        now: None,
        after: None,
        may_return: true,
        snapshot: None,
        new_leader: None,
        is_stopped: false,
        done: !request.dry_run,
    })
}
