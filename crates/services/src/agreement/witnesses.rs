//! Keeps track of which members are copies, and with whom they have agreed since. `quorate_plan::witness` has the
//! rules.
//!
//! Only a member's own server sees it receive a Raft snapshot, so each server keeps the record for its member, and the
//! other servers read it from its status.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::log_failure;
use quorate_etcd::client::MemberHealth;
use quorate_plan::agreement::{Electorate, HashReading, RevisionReading, Verdict};
use quorate_plan::membership::ListedMember;
use quorate_plan::witness::CopyRecord;

use crate::cluster::view::ViewService;
use crate::context::ServerContext;

const METRICS_TIMEOUT: Duration = Duration::from_millis(500);

/// Identifies the data that this server's member had before a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CopyCount(u64);

/// Counts the Raft snapshots in etcd's metrics, if its log does not show them.
pub async fn count_unlogged_snapshots(context: &ServerContext) {
    let is_own_etcd = context.external.is_none() && context.binary.datastore.is_etcd();
    if !is_own_etcd || context.agreement.log.events().is_available {
        return;
    }

    let generation = context.child.borrow().generation;
    let Some(page) = context.metrics.page(Duration::ZERO, METRICS_TIMEOUT).await else { return };
    let counters = page.lines().filter(|line| line.starts_with("etcd_network_snapshot_receive_success{"));
    let count = counters.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
    context.agreement.note_counted_snapshots(generation, count);
}

/// Returns how often this server's member has copied its data since the server started.
pub(super) async fn copy_count(context: &ServerContext) -> CopyCount {
    count_unlogged_snapshots(context).await;
    CopyCount(context.agreement.follow_copies())
}

/// Stores each copy as soon as etcd logs it, so that a restart does not turn it into a witness. The record of an
/// original is stored too, because a member without a record counts as a copy.
pub(super) async fn record_copies(context: &ServerContext) {
    let mut events = context.agreement.log.subscribe();
    let mut recorded = None;
    loop {
        let count = context.agreement.follow_copies();
        if recorded.replace(count) != Some(count)
            && let Err(report) = context.agreement.save().await
        {
            log_failure!(warn, report, "cannot record whether this member has copied the leader's data");
        }

        if events.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Changes the record of this server's member, if it is a copy and has not been copied again since `before`.
async fn update_own(context: &ServerContext, before: CopyCount, change: impl FnOnce(&mut CopyRecord)) {
    if copy_count(context).await == before {
        context.agreement.update_copy(before.0, change).await;
    }
}

/// Notes the members whose revisions are certainly the same as this member's. `before` is from before they were read.
pub(super) async fn note_revisions(
    context: &ServerContext,
    before: CopyCount,
    facts: &MemberHealth,
    readings: &BTreeMap<String, RevisionReading>,
) {
    let Some(own) = readings.get(&facts.member_id) else { return };
    let is_listed = |id: &String| facts.member_list.iter().any(|member| member.id == *id);

    update_own(context, before, |copy| {
        copy.member_id.clone_from(&facts.member_id);
        copy.revision = Some(copy.revision.map_or(own.before, |first| first.min(own.before)));

        let same = readings.iter().filter(|(id, other)| **id != facts.member_id && own.is_certainly_same(other));
        copy.same_revisions.extend(same.map(|(id, _)| id.clone()));
        copy.same_revisions.retain(is_listed);
        copy.same_hashes.retain(|id, _| is_listed(id));
    })
    .await;
}

/// The hashes of the members at one revision.
#[derive(Clone, Copy)]
pub(super) struct HashedRevision<'a> {
    pub readings: &'a BTreeMap<String, HashReading>,
    /// True if the hashes are from a compaction.
    pub is_compaction: bool,
}

/// Notes the members that have the same hash as the member `own_id`.
pub(super) async fn note_hashes(context: &ServerContext, before: CopyCount, own_id: &str, hashed: HashedRevision<'_>) {
    let Some(own) = hashed.readings.get(own_id) else { return };
    let compacted = if hashed.is_compaction { own.revision } else { own.compact_revision };

    update_own(context, before, |copy| {
        for (id, _) in hashed.readings.iter().filter(|(id, other)| *id != own_id && *other == own) {
            copy.note_same_hash(id, own.revision, compacted);
        }
    })
    .await;
}

/// Takes over what the other servers have reported in the last poll.
pub(super) fn read_reports(context: &ServerContext, view: &ViewService) {
    let view = view.latest();
    let statuses = view.iter().flat_map(|view| &view.statuses);
    let reports = statuses.map(|(id, status)| (id.clone(), status.snapshots.agreement.clone()));
    // An earlier version does not name its member.
    *context.agreement.reports.lock() =
        reports.filter(|(id, report)| report.member_id.is_empty() || report.member_id == *id).collect();
}

/// Replaces the reports with those from a poll that begins after this call, or drops them if that takes too long.
pub(super) async fn renew_reports(context: &ServerContext, view: &ViewService) {
    if view.poll_anew().await {
        read_reports(context, view);
    } else {
        context.agreement.reports.lock().clear();
    }
}

/// Returns what is known about the `voters`. A member may be a copy if its server has not responded, or if quorate does
/// not run it. An earlier version of quorate cannot say, and its member counts as a witness.
pub(super) fn electorate(context: &ServerContext, cluster_id: &str, voters: &[ListedMember]) -> Electorate {
    let marks = context.agreement.marks();
    let marked = voters.iter().filter(|voter| marks.iter().any(|mark| mark.is_about(cluster_id, &voter.id)));

    let own = context.agreement.status().copy;
    let reports = context.agreement.reports.lock();
    let copies = voters.iter().filter_map(|voter| {
        let copy = match reports.get(&voter.id) {
            _ if voter.name == context.member_name => own.clone(),
            Some(report) => report.copy.clone(),
            None => Some(CopyRecord::default()),
        };
        Some((voter.id.clone(), copy?))
    });

    Electorate {
        voters: voters.len(),
        marked: marked.map(|voter| voter.id.clone()).collect(),
        copies: copies.collect(),
    }
}

/// Checks whether acting on `verdict` would mark a member or report a split. A witness may have just become a copy, so
/// the reports have to be renewed first.
pub(super) fn is_news(context: &ServerContext, electorate: &Electorate, verdict: &Verdict) -> bool {
    let Verdict::Split(sides) = verdict else {
        return verdict.outliers().any(|(id, _)| !electorate.marked.contains(id));
    };
    let known = context.agreement.state.borrow().record.split.clone();
    known.is_none_or(|known| !sides.iter().flatten().all(|id| known.involves(id)))
}

/// Returns the verdict of `judge` on evidence that has just been collected.
pub(super) async fn judge_evidence(
    context: &ServerContext,
    view: &ViewService,
    cluster_id: &str,
    voters: &[ListedMember],
    judge: impl Fn(&Electorate) -> Verdict,
) -> Verdict {
    read_reports(context, view);
    let known = electorate(context, cluster_id, voters);
    let verdict = judge(&known);
    if !is_news(context, &known, &verdict) {
        return verdict;
    }

    renew_reports(context, view).await;
    judge(&electorate(context, cluster_id, voters))
}
