//! Records which members have wrong data, and when each member last agreed with a quorum.
//!
//! A mark is only created from proof, and is never withdrawn. The servers pass their marks on in their status, and
//! `snapshots::doubts` stores them beside the backups.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::status::AgreementStatus;
use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_etcd::client::MemberHealth;
use quorate_plan::agreement::DataDifference;
use quorate_plan::data_split::DataSplit;
use quorate_plan::doubt::{AgreedPoint, CompactionHash, DoubtMark, agreed_compaction, difference_of};
use quorate_plan::health::WrongMember;
use quorate_plan::membership::{ListedMember, node_name, quorum};
use quorate_snapshot::catalog::records::{self, RecordFile};
use tokio::time::timeout;

use crate::agreement::compactions::reported_hashes;
use crate::agreement::state::AgreementState;
use crate::agreement::witnesses;
use crate::cluster::view::ViewService;
use crate::context::ServerContext;

/// How long a repair waits for the marks to reach the bucket. The other servers upload them too.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds the marks that are new to this server, and names each member that it had not known to be wrong.
async fn add(context: &ServerContext, marks: Vec<DoubtMark>) {
    let members = context.facts().map_or_default(|facts| facts.member_list);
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
    witnesses::read_reports(context, view);
    let reports = context.agreement.reports_of(&context.member_name, voters);

    let theirs = reports.values().flat_map(|report| &report.marks);
    add(context, theirs.filter(|mark| mark.cluster_id == own.cluster_id).cloned().collect()).await;

    if let Some(point) = last_agreed(context, voters, &own.member_id) {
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

/// Returns the reports of the `voters` that can vouch for each other's data. A copy has the same hash as its source,
/// whether or not that is right, and so have the members on one side of a split.
pub(super) fn vouching_reports(context: &ServerContext, voters: &[ListedMember]) -> BTreeMap<String, AgreementStatus> {
    let ids: Vec<&str> = voters.iter().map(|voter| voter.id.as_str()).collect();
    let split = context.agreement.state.borrow().record.split.clone();

    let mut reports = context.agreement.reports_of(&context.member_name, voters);
    reports.retain(|id, report| {
        report.copy.as_ref().is_none_or(|copy| copy.is_independent(&ids))
            && split.as_ref().is_none_or(|split| !split.involves(id))
    });
    reports
}

/// Returns when `member_id` began a compaction whose hash an unmarked member contradicts, if it has.
pub(super) fn first_dispute_ms(context: &ServerContext, voters: &[ListedMember], member_id: &str) -> Option<u64> {
    reported_hashes(context, voters).first_dispute_ms(member_id, |other| !context.agreement.is_marked(other))
}

/// Returns the last point at which `member_id` is known to have agreed with a quorum of the `voters`. A compaction
/// deletes the damage that it finds, so no agreement after a disputed compaction counts.
fn last_agreed(context: &ServerContext, voters: &[ListedMember], member_id: &str) -> Option<AgreedPoint> {
    let recorded = context.agreement.reports_of(&context.member_name, voters).get(member_id)?.agreed;
    let disputed_ms = first_dispute_ms(context, voters, member_id).unwrap_or(u64::MAX);

    let mut reports = vouching_reports(context, voters);
    let mut own = reports.remove(member_id).map_or_default(|report| report.compactions);
    own.retain(|one| one.point.time_ms < disputed_ms);

    let others: Vec<&[CompactionHash]> = reports.values().map(|report| report.compactions.as_slice()).collect();
    recorded.filter(|point| point.time_ms < disputed_ms).max(agreed_compaction(&own, &others, voters.len()))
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

    add(context, vec![new_mark(context, voters, member, difference)]).await;
}

/// Returns the mark for `member`, without adding it.
pub(super) fn new_mark(
    context: &ServerContext,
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
        agreed: last_agreed(context, voters, &member.id),
        found_by: context.config.node_name.clone(),
        found_ms: clock::unix_millis(clock::now()),
    }
}

/// Returns the marks that become due if their members are removed.
///
/// In an open `split`, the operator's removal decides which member was wrong. A marked member whose server has not
/// marked it too may still be writing backups, so its removal ends the doubtful period.
pub(super) fn due_on_removal(
    context: &ServerContext,
    split: Option<&DataSplit>,
    voters: &[ListedMember],
) -> Vec<DoubtMark> {
    let state = context.agreement.state.borrow().clone();

    let due = |member: &ListedMember| {
        let mut known = state.record.marks.iter().filter(|mark| mark.is_about(&state.own.cluster_id, &member.id));
        if let Some(first) = known.clone().next() {
            let is_closed = known.any(|mark| mark.found_by == mark.node);
            return (!is_closed).then(|| DoubtMark { found_by: context.config.node_name.clone(), ..first.clone() });
        }

        let split = split.filter(|split| split.involves(&member.id))?;
        Some(new_mark(context, voters, member, split.difference))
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

/// Marks the members that have left an open split while this server was not watching, because it was restarting.
/// Returns false if that cannot be decided yet, so that the split has to stay in the record.
pub(super) async fn add_for_missed_removals(
    context: &ServerContext,
    view: &ViewService,
    facts: &MemberHealth,
    voters: &[ListedMember],
) -> bool {
    let missed = || {
        let disputed = context.agreement.state.borrow().record.disputed_members(&facts.cluster_id);
        let is_removed = |mark: &DoubtMark| facts.member_list.iter().all(|member| member.id != mark.member_id);
        disputed.into_iter().map(|member| member.mark).filter(is_removed).collect::<Vec<_>>()
    };
    if missed().is_empty() {
        return true;
    }

    // The other servers may have settled the split meanwhile, and then replaced a healthy member.
    view.fresh().await;
    learn_from_others(context, view, voters).await;
    if context.agreement.reports_of(&context.member_name, voters).len() < quorum(voters.len()) {
        return false;
    }

    let found_by = &context.config.node_name;
    let due = missed().into_iter().map(|mark| DoubtMark { found_by: found_by.clone(), ..mark });
    add_for_removed(context, facts, due.collect()).await;
    true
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

/// Waits until the server has tried to store all marks, and any split, beside its backups.
pub(super) async fn wait_until_stored(context: &ServerContext) {
    let mut state = context.agreement.state.subscribe();
    let stored = async { state.wait_for(AgreementState::has_attempted_to_store).await.is_ok() };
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
