//! Records which members have wrong data, and when each member last agreed with a quorum.
//!
//! A mark is only created from proof, and is never withdrawn. The servers pass their marks on in their status, and
//! `snapshots::doubts` stores them beside the backups.

use std::time::Duration;

use quorate_api::status::AgreementStatus;
use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_etcd::client::MemberHealth;
use quorate_plan::agreement::DataDifference;
use quorate_plan::doubt::{AgreedPoint, CompactionHash, DoubtMark, agreed_compaction, difference_of};
use quorate_plan::health::WrongMember;
use quorate_plan::membership::{ListedMember, node_name};
use quorate_snapshot::catalog::records::{self, RecordFile};
use tokio::time::timeout;

use crate::cluster::view::ViewService;
use crate::context::ServerContext;

/// How long a repair waits for the marks to reach the bucket. The other servers upload them too.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds the marks that are new to this server, and names each member that it had not known to be wrong.
async fn add(context: &ServerContext, marks: Vec<DoubtMark>) {
    let members = context.facts().map(|facts| facts.member_list).unwrap_or_default();
    let own = context.agreement.state.borrow().own.clone();

    let add_new = |known: &mut Vec<DoubtMark>| {
        for mark in marks {
            let is_present = mark.member_id == own.member_id || members.iter().any(|one| one.id == mark.member_id);
            let is_first = !known.iter().any(|other| other.is_about(&mark.cluster_id, &mark.member_id));
            if is_first && is_present && mark.cluster_id == own.cluster_id {
                tracing::error!(
                    event = "member-differs",
                    node = mark.node,
                    member = mark.member_id,
                    "{} {}, so its recent backups are no longer used",
                    mark.node,
                    mark.difference.clause()
                );
            }
            if !known.contains(&mark) {
                known.push(mark);
            }
        }
    };
    context.agreement.update_record(|record| add_new(&mut record.marks)).await;
}

/// Takes over the marks of the other servers, and notes the last compaction whose hash a quorum shares.
pub(super) async fn learn_from_others(context: &ServerContext, view: &ViewService, voters: &[ListedMember]) {
    let own = context.agreement.state.borrow().own.clone();
    let statuses = statuses_of(context, view, voters);

    let theirs = statuses.iter().flat_map(|(_, status)| &status.marks);
    add(context, theirs.filter(|mark| mark.cluster_id == own.cluster_id).cloned().collect()).await;

    if let Some(point) = last_agreed(&statuses, &own.member_id, voters.len()) {
        note_agreed(context, point).await;
    }
}

/// Records that this server's member had the same hash as a quorum at `point`.
pub(super) async fn note_agreed(context: &ServerContext, point: AgreedPoint) {
    let own = context.agreement.state.borrow().own.clone();
    let noted = context.agreement.update_record(|record| {
        record.agreed = record.agreed_for(&own).max(Some(point));
        record.member = own;
    });
    noted.await;
}

/// Returns what each voter's server has last reported, by member ID.
fn statuses_of(context: &ServerContext, view: &ViewService, voters: &[ListedMember]) -> Vec<(String, AgreementStatus)> {
    let view = view.latest();
    let status_of = |voter: &ListedMember| {
        if voter.name == context.member_name {
            Some(context.agreement.status())
        } else {
            Some(view.as_ref()?.statuses.get(&voter.id)?.snapshots.agreement.clone())
        }
    };
    voters.iter().filter_map(|voter| Some((voter.id.clone(), status_of(voter)?))).collect()
}

/// Returns the last point at which `member_id` is known to have agreed with a quorum of the `voters`.
fn last_agreed(statuses: &[(String, AgreementStatus)], member_id: &str, voters: usize) -> Option<AgreedPoint> {
    let (_, own) = statuses.iter().find(|(id, _)| id == member_id)?;
    let others = statuses.iter().filter(|(id, _)| id != member_id);
    let others: Vec<&[CompactionHash]> = others.map(|(_, status)| status.compactions.as_slice()).collect();
    own.agreed.max(agreed_compaction(&own.compactions, &others, voters))
}

/// Marks `member`, which has been proven to differ from a quorum of the `voters`, unless a mark already says as much.
///
/// A server always adds a mark on its own member, because only it knows when that member stopped writing segments.
pub(super) async fn mark(
    context: &ServerContext,
    view: &ViewService,
    voters: &[ListedMember],
    member: &ListedMember,
    difference: DataDifference,
) {
    let own = context.agreement.state.borrow().own.clone();
    let found_by = &context.config.node_name;
    let is_needed = || {
        !context.agreement.marks().iter().any(|mark| {
            mark.is_about(&own.cluster_id, &member.id)
                && (mark.difference != DataDifference::Values || difference == DataDifference::Values)
                && (member.id != own.member_id || mark.found_by == *found_by)
        })
    };
    if !is_needed() {
        return;
    }

    view.fresh().await;
    learn_from_others(context, view, voters).await;
    if !is_needed() {
        return;
    }

    add(context, vec![new_mark(context, view, voters, member, difference)]).await;
}

fn new_mark(
    context: &ServerContext,
    view: &ViewService,
    voters: &[ListedMember],
    member: &ListedMember,
    difference: DataDifference,
) -> DoubtMark {
    let cluster_id = context.agreement.state.borrow().own.cluster_id.clone();

    // The member may have written segments under the name with which it joined.
    let first_name = node_name(&member.name).to_owned();
    let is_in_use = voters.iter().any(|voter| context.node_of(voter) == first_name);

    DoubtMark {
        cluster_id,
        member_id: member.id.clone(),
        node: context.node_of(member),
        former_nodes: (!is_in_use).then_some(first_name).into_iter().collect(),
        difference,
        agreed: last_agreed(&statuses_of(context, view, voters), &member.id, voters.len()),
        found_by: context.config.node_name.clone(),
        found_ms: clock::unix_millis(clock::now()),
    }
}

/// Returns the marks that become due if their members are removed.
///
/// If no quorum agrees, the operator's removal decides which member was wrong. A marked member whose server has not
/// marked it too may still be writing backups, so its removal ends the doubtful period.
pub(super) fn due_on_removal(context: &ServerContext, view: &ViewService, voters: &[ListedMember]) -> Vec<DoubtMark> {
    let state = context.agreement.state.borrow().clone();
    let is_split = |split: &[String], member: &ListedMember| {
        split.contains(&member.id) && split.iter().all(|id| voters.iter().any(|voter| voter.id == *id))
    };

    let due = |member: &ListedMember| {
        let mut known = state.record.marks.iter().filter(|mark| mark.is_about(&state.own.cluster_id, &member.id));
        if let Some(first) = known.clone().next() {
            let is_closed = known.any(|mark| mark.found_by == mark.node);
            return (!is_closed).then(|| DoubtMark { found_by: context.config.node_name.clone(), ..first.clone() });
        }

        let of_revisions = is_split(&state.revision_split, member).then_some(DataDifference::Ahead);
        let difference = of_revisions.or(is_split(&state.hash_split, member).then_some(DataDifference::Values))?;
        Some(new_mark(context, view, voters, member, difference))
    };
    voters.iter().filter(|member| member.id != state.own.member_id).filter_map(due).collect()
}

/// Adds those of the marks from [`due_on_removal`] whose members have been removed since.
pub(super) async fn add_for_removed(context: &ServerContext, facts: &MemberHealth, mut due: Vec<DoubtMark>) {
    let known = context.agreement.marks();
    due.retain(|mark| {
        let is_closed = |other: &DoubtMark| other.member_id == mark.member_id && other.found_by == other.node;
        mark.cluster_id == facts.cluster_id
            && facts.member_list.iter().all(|member| member.id != mark.member_id)
            && !known.iter().any(is_closed)
    });

    let found_ms = clock::unix_millis(clock::now());
    add(context, due.into_iter().map(|mark| DoubtMark { found_ms, ..mark }).collect()).await;
}

/// Takes over the validly signed marks in `files`, except for those on present members. A clone has the same member
/// IDs, so only the members' own servers can say that one of them is wrong.
pub(crate) async fn add_stored(context: &ServerContext, mut files: Vec<RecordFile>) -> Result<(), AppError> {
    files.retain(|file| file.record.doubtful.is_some());
    if !files.is_empty()
        && let Ok(facts) = context.facts()
    {
        let mut marks = blocking(move || records::marks_in(&files, true)).await?;
        marks.retain(|mark| !facts.member_list.iter().any(|member| mark.is_about(&facts.cluster_id, &member.id)));
        add(context, marks).await;
    }
    Ok(())
}

/// Waits until the server has tried to store all marks beside its backups.
pub(super) async fn wait_until_stored(context: &ServerContext) {
    let mut state = context.agreement.state.subscribe();
    let stored = async { state.wait_for(|state| state.attempted_marks >= state.record.marks.len()).await.is_ok() };
    let _ = timeout(UPLOAD_TIMEOUT, stored).await;
}

/// Returns the present members that have a mark.
#[must_use]
pub fn wrong_members(context: &ServerContext) -> Vec<WrongMember> {
    let Ok(facts) = context.facts() else { return Vec::new() };
    let marks = context.agreement.marks();
    let describe = |member: &ListedMember| {
        let difference = difference_of(&marks, &facts.cluster_id, &member.id)?;
        Some(WrongMember { node: context.node_of(member), difference })
    };
    facts.member_list.iter().filter_map(describe).collect()
}

/// Returns the servers whose members differ without any quorum. The finding ends if one of those members is removed.
#[must_use]
pub fn split_nodes(context: &ServerContext) -> Vec<String> {
    let members = context.facts().map(|facts| facts.member_list).unwrap_or_default();
    let ids = {
        let state = context.agreement.state.borrow();
        if state.revision_split.is_empty() { state.hash_split.clone() } else { state.revision_split.clone() }
    };

    let node_of = |id: &String| Some(context.node_of(members.iter().find(|member| member.id == *id)?));
    ids.iter().map(node_of).collect::<Option<Vec<_>>>().unwrap_or_default()
}
