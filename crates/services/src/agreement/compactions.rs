//! Judges the hashes of the members' compactions, which the servers exchange in their status. It never makes etcd scan
//! its keys, and a difference does not stop the healthy members, as etcd's own check would.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::status::UncomparedMember;
use quorate_etcd::client::MemberHealth;
use quorate_plan::agreement::{HashReading, Verdict, judge_hashes};
use quorate_plan::compaction_check::CompactionHashes;
use quorate_plan::membership::ListedMember;
use tokio::time::Instant;

use crate::agreement::revisions::voters_of;
use crate::agreement::witnesses::{self, HashedRevision};
use crate::cluster::view::ViewService;
use crate::context::ServerContext;

/// How long the slowest member may take to finish a compaction, before the others are judged without it. It never
/// reports a hash if that compaction was interrupted.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the hashes that the servers of the `voters` have last reported.
pub(super) fn reported_hashes(context: &ServerContext, voters: &[ListedMember]) -> CompactionHashes {
    let reports = context.agreement.reports_of(&context.member_name, voters).into_iter();
    let compared = reports.filter(|(_, report)| report.why_uncompared.is_none());
    CompactionHashes(compared.filter_map(|(id, report)| Some((id, report.stored_hashes?))).collect())
}

/// The result of judging the recent compactions.
#[derive(Debug, Default)]
pub(super) struct CompactionFindings {
    /// The verdicts that show a difference, oldest first.
    pub differences: Vec<Verdict>,
    /// True if a member's hash of the last compaction is still awaited.
    pub is_pending: bool,
    /// True if that is not a member which has copied its data since, and so may never run that compaction.
    pub awaits_original: bool,
}

/// Remembers for how long each compaction has been known.
#[derive(Debug, Default)]
pub(super) struct CompactionJudge {
    first_seen: BTreeMap<i64, Instant>,
    /// The compactions that have already led to a comparison of the current data.
    followed: BTreeSet<i64>,
    /// The differing hashes that are waiting for a straggler. A server that restarts meanwhile no longer reports its
    /// own.
    unsettled: BTreeMap<i64, BTreeMap<String, HashReading>>,
    was_pending: bool,
}

impl CompactionJudge {
    pub(super) async fn judge(
        &mut self,
        context: &ServerContext,
        view: &ViewService,
        facts: &MemberHealth,
    ) -> CompactionFindings {
        let voters = &voters_of(facts);
        let before = witnesses::copy_count(context).await;

        let own = context.agreement.log.events().stored_hashes.pop();
        let is_new = own.is_some_and(|own| !self.first_seen.contains_key(&own.revision));
        if voters.len() > 1 && (is_new || self.was_pending) {
            view.fresh().await;
        }
        witnesses::read_reports(context, view);

        for readings in reported_hashes(context, voters).readings().values() {
            let hashed = HashedRevision { readings, is_compaction: true };
            witnesses::note_hashes(context, before, &facts.member_id, hashed).await;
        }

        let unsettled = self.unsettled.clone();
        let mut found = self.judge_reported(context, facts);
        let electorate = witnesses::electorate(context, &facts.cluster_id, voters);
        if found.differences.iter().any(|verdict| witnesses::is_news(context, &electorate, verdict)) {
            witnesses::renew_reports(context, view).await;
            self.unsettled = unsettled;
            found = self.judge_reported(context, facts);
        }

        self.was_pending = found.is_pending;
        found
    }

    fn judge_reported(&mut self, context: &ServerContext, facts: &MemberHealth) -> CompactionFindings {
        let voters = voters_of(facts);
        let electorate = witnesses::electorate(context, &facts.cluster_id, &voters);
        let hashes = reported_hashes(context, &voters);

        let mut all = hashes.readings();
        for (revision, mut earlier) in std::mem::take(&mut self.unsettled) {
            earlier.retain(|id, _| voters.iter().any(|voter| voter.id == *id));
            all.entry(revision).or_default().extend(earlier);
        }
        self.first_seen.retain(|revision, _| all.contains_key(revision));

        let mut found = CompactionFindings::default();
        for (revision, readings) in all {
            let first_seen = self.first_seen.entry(revision).or_insert_with(Instant::now);
            let is_recent = first_seen.elapsed() < STRAGGLER_TIMEOUT;
            let awaited: Vec<&String> =
                hashes.awaited(revision).filter(|id| is_recent && !readings.contains_key(*id)).collect();
            let copied_at = |id: &String| electorate.copies.get(id)?.revision;
            found.is_pending |= !awaited.is_empty();
            found.awaits_original |= awaited.iter().any(|id| copied_at(id) < Some(revision));

            let verdict = judge_hashes(&readings, &electorate);
            if matches!(verdict, Verdict::Split(_)) && !awaited.is_empty() {
                self.unsettled.insert(revision, readings);
            } else if verdict.has_difference() {
                found.differences.push(verdict);
            }
        }
        found.awaits_original |= !self.unsettled.is_empty();
        found
    }

    /// Checks whether a server with quorate 0.7.0 has reported another hash than this member's, for the first time. Its
    /// hash may be invalid, so that is only a reason to compare the current data.
    pub(super) fn suspects_older_server(&mut self, context: &ServerContext, voters: &[ListedMember]) -> bool {
        let reports = context.agreement.reports_of(&context.member_name, voters);
        let older = reports.values().filter(|report| report.stored_hashes.is_none());
        let theirs = older.flat_map(|report| &report.compactions);

        let own = context.agreement.log.events().stored_hashes;
        self.followed.retain(|revision| own.iter().any(|one| one.revision == *revision));
        let differing = own
            .iter()
            .filter(|own| theirs.clone().any(|other| other.point.revision == own.revision && other.hash != own.hash));

        let count = self.followed.len();
        self.followed.extend(differing.map(|own| own.revision));
        self.followed.len() > count
    }
}

/// Returns the voters whose compactions cannot be compared. It leaves out those whose servers do not respond.
#[must_use]
pub fn uncompared_members(context: &ServerContext, view: &ViewService) -> Vec<UncomparedMember> {
    let voters = context.facts().map_or_default(|facts| voters_of(&facts));
    if voters.len() < 2 || !context.binary.datastore.is_etcd() {
        return Vec::new();
    }

    let view = view.latest();
    let unmanaged = context.directory.unmanaged();
    let why_uncompared = |voter: &ListedMember| {
        let report = if voter.name == context.member_name {
            context.agreement.status()
        } else if unmanaged.contains_key(&voter.id) {
            return Some("quorate does not run it".to_owned());
        } else {
            view.as_ref()?.statuses.get(&voter.id)?.snapshots.agreement.clone()
        };

        match report.stored_hashes {
            Some(_) => report.why_uncompared,
            None => Some("it runs quorate 0.7.0 or earlier".to_owned()),
        }
    };
    let describe = |voter| Some(UncomparedMember { reason: why_uncompared(voter)?, node: context.node_of(voter) });
    voters.iter().filter_map(describe).collect()
}
