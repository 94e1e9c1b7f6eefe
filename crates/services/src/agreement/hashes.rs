//! Compares the HashKV of the voters at one revision, and disarms etcd's CORRUPT alarm once that shows it to be
//! resolved.
//!
//! etcd holds a lock that its commits need while it computes a hash, so this must never become routine.
//!
//! etcd rejects all writes in the cluster until the alarm is disarmed. If the faulty member cannot be identified, the
//! alarm stays active until all voters have the same data, because more writes would make them diverge further.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_base::error::AppError;
use quorate_etcd::client::{EtcdClient, MemberHealth};
use quorate_plan::agreement::{HashReading, Verdict};
use quorate_plan::cluster_record::MemberIdentity;
use quorate_plan::membership::ListedMember;
use quorate_plan::timeout;

use crate::agreement::revisions::urls_of;
use crate::context::ServerContext;

/// The name of the alarm that etcd raises when members have different data.
const CORRUPT_ALARM: &str = "CORRUPT";
/// How long a member may take to apply the revision that is compared.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn has_alarm(facts: &MemberHealth) -> bool {
    facts.alarms.iter().any(|alarm| alarm == CORRUPT_ALARM)
}

/// The data to hash.
#[derive(Clone, Copy)]
pub(super) struct HashRequest<'a> {
    pub cluster_id: &'a str,
    pub revision: i64,
    /// The size of the database in bytes, on which the timeout depends.
    pub size: u64,
}

/// Returns the hash of each of `members` that responds, by member ID.
pub(super) async fn read_all(
    context: &ServerContext,
    members: &[ListedMember],
    request: HashRequest<'_>,
) -> BTreeMap<String, HashReading> {
    let read = async |member: &ListedMember| {
        let identity = MemberIdentity { cluster_id: request.cluster_id.to_owned(), member_id: member.id.clone() };
        for url in urls_of(context, member) {
            if let Some(reading) = read_one(context, &url, &identity, request).await {
                return Some((member.id.clone(), reading));
            }
        }
        None
    };
    let reads: Vec<_> = members.iter().map(read).collect();
    join_all(reads).await.into_iter().flatten().collect()
}

async fn read_one(
    context: &ServerContext,
    url: &str,
    identity: &MemberIdentity,
    request: HashRequest<'_>,
) -> Option<HashReading> {
    let mut client = EtcdClient::connect_for(&context.data, url, timeout::scan(request.size)).await.ok()?;
    let current = tokio::time::timeout(CATCH_UP_TIMEOUT, client.revision_of(identity)).await.ok()?.ok()??;

    // The cached hash of a compaction would hide later damage, and a member that has just joined has no such cache.
    let fresh = if current == request.revision { client.current_hash_kv(current).await.ok()? } else { None };
    let found = match fresh {
        Some(found) => found,
        None => client.hash_kv(request.revision).await.ok()?,
    };
    Some(HashReading { hash: found.hash, compact_revision: found.compact_revision })
}

/// Disarms the CORRUPT alarms that the verdict on the hashes shows to be resolved.
pub(super) async fn disarm_resolved_alarms(
    context: &ServerContext,
    facts: &MemberHealth,
    verdict: &Verdict,
) -> Result<(), AppError> {
    let is_resolved = |id| verdict.confirms(&facts.member_id) && is_alarm_resolved(id, &facts.member_list, verdict);
    if context.etcd().await?.disarm_corrupt(is_resolved).await? {
        tracing::warn!(
            event = "alarm-cleared",
            "disarmed the CORRUPT alarm, because the affected member was replaced or all voting members have the same \
             data"
        );
    }
    Ok(())
}

/// Checks whether the CORRUPT alarm for member `id` is resolved, given that a quorum agrees.
///
/// The ID 0 does not refer to a removed member. etcd raises the alarm with ID 0 if it cannot identify the faulty
/// member, which is always the case in 3.4 and 3.5, and in later versions if no quorum agrees (`TriggerCorruptAlarm` in
/// server/etcdserver/corrupt.go).
fn is_alarm_resolved(id: u64, members: &[ListedMember], verdict: &Verdict) -> bool {
    let is_former = id != 0 && members.iter().all(|member| member.number() != id);
    is_former || members.iter().all(|member| member.is_learner || verdict.confirms(&member.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: an alarm with ID 0 was mistaken for the alarm of a removed member, so two voters with different
    /// data accepted writes again.
    #[test]
    fn the_alarm_of_an_unknown_member_stays_until_all_voters_agree() {
        let members = ["a", "b", "c"].map(|id| ListedMember { id: id.into(), ..ListedMember::default() });
        let [unknown, present, former] = [0, 0xa, 0xd];
        for (agreeing, over) in [("abc", &[unknown, present, former][..]), ("ab", &[former])] {
            let verdict =
                Verdict::Agreed { members: agreeing.chars().map(String::from).collect(), outliers: BTreeMap::new() };
            let all = [unknown, present, former].into_iter();
            let found: Vec<u64> = all.filter(|id| is_alarm_resolved(*id, &members, &verdict)).collect();
            assert_eq!(found, over, "{agreeing}");
        }
    }
}
