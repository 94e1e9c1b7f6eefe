//! Records a difference between members that no quorum of witnesses can settle, until the operator has chosen a side.
//! The servers pass it on in their status. `snapshots::doubts` stores it beside the backups, and
//! `snapshots::split_holds` keeps the snapshots that the choice needs.

use quorate_base::clock;
use quorate_etcd::client::MemberHealth;
use quorate_plan::agreement::{DataDifference, Verdict};
use quorate_plan::data_split::DataSplit;
use quorate_plan::membership::ListedMember;

use crate::agreement::marks;
use crate::agreement::revisions::voters_of;
use crate::context::ServerContext;

/// Returns what is left of `split` among the members that are still present and unmarked.
fn remaining(context: &ServerContext, facts: &MemberHealth, split: &DataSplit) -> Option<DataSplit> {
    let marks = context.agreement.marks();
    let counts = |id: &str| {
        facts.member_list.iter().any(|member| member.id == id)
            && !marks.iter().any(|mark| mark.is_about(&facts.cluster_id, id))
    };
    split.among(counts).filter(|split| split.cluster_id == facts.cluster_id)
}

/// Returns the split on which the operator has yet to decide.
pub(crate) fn open_split(context: &ServerContext, facts: &MemberHealth) -> Option<DataSplit> {
    let recorded = context.agreement.state.borrow().record.split.clone()?;
    remaining(context, facts, &recorded)
}

/// Checks whether the operator may have removed `node` from a side that still has members. The leader may be among
/// them, so the server would copy the wrong data again.
pub(crate) fn is_side_being_removed(context: &ServerContext, members: &[ListedMember], node: &str) -> bool {
    let record = context.agreement.state.borrow().record.clone();
    let is_present = |id: &str| members.iter().any(|member| member.id == id);
    let is_open = |split: &DataSplit| split.among(|id| is_present(id) && !context.agreement.is_marked(id)).is_some();
    let Some(split) = record.split.filter(is_open) else { return false };

    // A removal only gets its mark at the next check.
    let has_new_removal = split.sides.iter().flatten().any(|id| !is_present(id));
    has_new_removal || record.marks.iter().any(|mark| mark.node == node && mark.found_ms >= split.found_ms)
}

async fn add(context: &ServerContext, facts: &MemberHealth, found: Vec<DataSplit>) {
    let found = found.iter().filter_map(|split| remaining(context, facts, split));
    let split = open_split(context, facts).into_iter().chain(found).reduce(DataSplit::with);
    context.agreement.update_record(|record| record.split = split).await;
}

/// Records the split that `verdict` shows, if it shows one.
pub(super) async fn note(context: &ServerContext, facts: &MemberHealth, verdict: &Verdict, difference: DataDifference) {
    let Verdict::Split(sides) = verdict else { return };

    let split = new_split(context, &facts.cluster_id, &voters_of(facts), sides.clone(), difference);
    add(context, facts, vec![split]).await;
}

/// Returns the split between the `sides` of the `voters`, without recording it.
pub(super) fn new_split(
    context: &ServerContext,
    cluster_id: &str,
    voters: &[ListedMember],
    sides: Vec<Vec<String>>,
    difference: DataDifference,
) -> DataSplit {
    let involved = voters.iter().filter(|voter| sides.iter().flatten().any(|id| *id == voter.id));
    let suspects = involved.map(|member| marks::new_mark(context, voters, member, difference)).collect();
    let found_ms = clock::unix_millis(clock::now());
    DataSplit { cluster_id: cluster_id.to_owned(), sides, difference, found_ms, suspects }
}

/// Adds a split that was found while this server's etcd could not start. The caller has to save the record.
pub(super) fn add_while_stopped(context: &ServerContext, found: DataSplit) {
    context.agreement.update(|state| {
        state.record.follow_cluster(&found.cluster_id);

        // Without etcd, only the new finding shows which members are still present.
        let known = state.record.split.take().and_then(|known| known.among(|id| found.involves(id)));
        state.record.split = known.into_iter().chain([found]).reduce(DataSplit::with);
    });
}

/// Takes over the splits that the other servers have reported, and drops a split that has ended.
pub(super) async fn learn_from_others(context: &ServerContext, facts: &MemberHealth) {
    let theirs = context.agreement.reports.lock().values().filter_map(|report| report.split.clone()).collect();
    add(context, facts, theirs).await;
}

/// Returns the servers on each side of the open split.
#[must_use]
pub fn sides(context: &ServerContext) -> Vec<Vec<String>> {
    let Ok(facts) = context.facts() else { return Vec::new() };
    let nodes_of = |side: &Vec<String>| {
        let members = facts.member_list.iter().filter(|member| side.contains(&member.id));
        let mut nodes: Vec<String> = members.map(|member| context.node_of(member)).collect();
        nodes.sort();
        nodes
    };
    open_split(context, &facts).iter().flat_map(|split| &split.sides).map(nodes_of).collect()
}
