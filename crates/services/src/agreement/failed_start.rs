//! Finds out which member is wrong after etcd's initial corruption check has failed.
//!
//! etcd exits if any one peer has another hash, so a healthy member exits beside a corrupt member too. This member is
//! only replaced if a quorum of witnesses agree with each other, and not with it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::error::{AppError, ErrorCode};
use quorate_base::job::blocking;
use quorate_boltdb::keyspace;
use quorate_etcd::browse::KeyAtRevision;
use quorate_etcd::cluster::record_file;
use quorate_plan::agreement::{DataDifference, Electorate, HashReading, Verdict, judge_hashes};
use quorate_plan::cluster_record::{DistrustCause, ServerRecord};
use quorate_plan::data_split::DataSplit;
use quorate_plan::membership::ListedMember;
use quorate_snapshot::archive::tail::MAX_TAIL_BYTES;
use quorate_snapshot::data_checks::summarize_offline;
use quorate_sql::datastore;

use crate::agreement::hashes::{self, HashRequest};
use crate::agreement::revisions::reach_all;
use crate::agreement::{marks, splits, witnesses};
use crate::cluster::view::ViewService;
use crate::context::ServerContext;

/// Maximum number of comparisons while too few of the other members respond.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// What the launcher has to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedStartOutcome {
    /// Start the server again, which replaces this member's data.
    Replace,
    /// Start the server again without etcd's check. The monitor then finds the member that differs.
    StartUnchecked,
    /// A quorum has other data than this member, which cannot be replaced while quorate does not run every member.
    StayDown,
}

/// How this member's hash compares with the other voters' hashes.
enum OwnStanding {
    /// A quorum of witnesses has other data, and the member has been marked.
    Convicted(DataDifference),
    /// A quorum has other data, but its members may have copied that data from each other.
    Outnumbered(DataSplit),
    Unchallenged,
}

/// Checks whether etcd's initial check may have ended it without a trace, because quorate cannot read its log.
#[must_use]
pub fn may_have_failed_silently(context: &ServerContext) -> bool {
    let is_skipped = context.agreement.state.borrow().record.skips_initial_check;
    context.binary.datastore.is_etcd() && !is_skipped && !context.agreement.log.events().is_available
}

/// Compares the data of this server's stopped etcd with the other voters, and prepares the next start.
pub async fn examine(context: &ServerContext, view: &ViewService) -> Result<FailedStartOutcome, AppError> {
    let difference = match compare_own_data(context, view).await? {
        OwnStanding::Convicted(difference) => difference,
        // The members that quorate does not run never become witnesses, so a later comparison would settle nothing.
        OwnStanding::Outnumbered(split) if !context.unmanaged_members().is_empty() => {
            splits::add_while_stopped(context, split);
            marks::wait_until_stored(context).await;
            context.agreement.save().await?;
            return Ok(FailedStartOutcome::StayDown);
        }
        OwnStanding::Outnumbered(_) | OwnStanding::Unchallenged => {
            context.agreement.update(|state| state.record.skips_initial_check = true);
            context.agreement.save().await?;
            return Ok(FailedStartOutcome::StartUnchecked);
        }
    };

    marks::wait_until_stored(context).await;
    context.agreement.save().await?;
    if !context.unmanaged_members().is_empty() {
        return Ok(FailedStartOutcome::StayDown);
    }

    let data = context.data.clone();
    let why = format!("this member {}", difference.clause());
    tracing::error!(event = "data-damaged", "{why}; replacing the local data with a copy from the other servers");

    // The alarm blocks the write that would end maintenance mode, so the repair cannot wait for that.
    let statuses = view.latest().map_or_default(|view| view.statuses.clone());
    let mut problems = statuses.values().flat_map(|status| &status.problems);
    let has_alarm = problems.any(|problem| problem.code == ErrorCode::AlarmCorrupt);
    let cause = if has_alarm { DistrustCause::CorruptAlarm } else { DistrustCause::Comparison };
    blocking(move || record_file::mark_distrusted(&data, cause, &why)).await??;
    Ok(FailedStartOutcome::Replace)
}

/// Compares this server's member with the other voters, and marks it if a quorum of witnesses has another hash.
async fn compare_own_data(context: &ServerContext, view: &ViewService) -> Result<OwnStanding, AppError> {
    let data = context.data.clone();
    let (record, summary) = blocking(move || (record_file::load(&data), summarize_offline(&data))).await?;
    let Some((record, (summary, learners))) = record?.zip(summary) else { return Ok(OwnStanding::Unchallenged) };

    let listed = record.servers.iter().filter(|server| !learners.contains(&server.member_id));
    let voters: Vec<ListedMember> = listed.map(to_listed_member).collect();
    let (own, others): (Vec<_>, Vec<_>) = voters.iter().cloned().partition(|member| member.id == record.member_id);
    let Some(own) = own.first() else { return Ok(OwnStanding::Unchallenged) };

    let size = datastore::file_size(&context.data);
    let request = HashRequest { cluster_id: &record.cluster_id, revision: summary.revision, size };
    let own_hash = HashReading {
        hash: summary.hash_kv,
        revision: summary.revision,
        compact_revision: summary.compact_revision.unwrap_or(-1),
    };

    let mut verdict = Verdict::Unknown;
    let mut readings = BTreeMap::new();
    for attempt in 1..=MAX_ATTEMPTS {
        readings = hashes::read_all(context, &others, request).await;
        let is_complete = readings.len() == others.len();
        readings.insert(own.id.clone(), own_hash);

        let judge = |electorate: &Electorate| judge_hashes(&readings, electorate);
        verdict = witnesses::judge_evidence(context, view, &record.cluster_id, &voters, judge).await;
        if is_complete || attempt == MAX_ATTEMPTS || matches!(verdict, Verdict::Agreed { .. }) {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    // Without a conviction, find out whether this member would be outvoted if the copies counted too.
    let is_convicted = verdict.difference_of(&own.id).is_some();
    if !is_convicted {
        verdict = judge_hashes(&readings, &Electorate { voters: voters.len(), ..Electorate::default() });
    }
    if verdict.difference_of(&own.id).is_none() {
        return Ok(OwnStanding::Unchallenged);
    }

    let agreeing: Vec<ListedMember> = others.into_iter().filter(|member| verdict.confirms(&member.id)).collect();
    let difference = difference_at(context, &agreeing, request).await?;
    if is_convicted {
        marks::mark(context, view, &voters, own, difference).await;
        return Ok(OwnStanding::Convicted(difference));
    }

    let sides = vec![vec![own.id.clone()], agreeing.into_iter().map(|member| member.id).collect()];
    Ok(OwnStanding::Outnumbered(splits::new_split(context, &record.cluster_id, &voters, sides, difference)))
}

/// Looks up this member's last write on one of the `agreeing` members, to find out whether only values differ.
async fn difference_at(
    context: &ServerContext,
    agreeing: &[ListedMember],
    HashRequest { cluster_id, revision, .. }: HashRequest<'_>,
) -> Result<DataDifference, AppError> {
    let data = context.data.clone();
    let records = blocking(move || datastore::records_after(&data, revision - 1, MAX_TAIL_BYTES)).await??.0;
    let Some(last) = records.last().and_then(|(key, value)| keyspace::change(key, value).ok()) else {
        // The revision has been compacted. The others have the same compact revision, so the revisions agree.
        return Ok(DataDifference::Values);
    };

    let mut has_same_write = false;
    if let Some(other) = reach_all(context, cluster_id, agreeing).await.pop() {
        has_same_write = match other.client.read_at(last.record.key, revision).await {
            Ok(KeyAtRevision::Exists(theirs)) => theirs.mod_revision() == revision && theirs.version() == last.version,
            Ok(KeyAtRevision::Missing) => last.record.is_tombstone,
            Ok(KeyAtRevision::Compacted) | Err(_) => false,
        };
    }

    // If the direction is unknown, assume that this member's data has to be kept.
    Ok(if has_same_write { DataDifference::Values } else { DataDifference::Ahead })
}

fn to_listed_member(server: &ServerRecord) -> ListedMember {
    ListedMember {
        id: server.member_id.clone(),
        name: server.name.clone(),
        client_urls: server.client_urls.clone(),
        ..ListedMember::default()
    }
}
