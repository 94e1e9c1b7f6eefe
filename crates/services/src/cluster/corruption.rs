//! Handles etcd's CORRUPT alarm by comparing the HashKV of all voters at the same revision.
//!
//! etcd rejects all writes in the cluster until the alarm is disarmed. If one member's data differs from a quorum's,
//! that member is replaced and the alarm is then disarmed. If the faulty member cannot be identified, the alarm stays
//! active until all voters have the same data, because more writes would make them diverge further.

use futures_util::future::join_all;
use quorate_base::error::AppError;
use quorate_etcd::client::{EtcdClient, KvHash, MemberHealth};
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::membership::{ListedMember, quorum};
use quorate_plan::timeout;

use crate::cluster::service::ClusterService;

/// The name of the alarm that etcd raises when members have different data.
pub const CORRUPT_ALARM: &str = "CORRUPT";

/// How this member's data compares with the data of the other voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashComparison {
    /// All voters responded and have the same data.
    SameOnAll,
    /// This member is part of a quorum that has the same data.
    Same,
    /// A quorum of other voters agrees on data that differs from this member's.
    Differs,
    /// The comparison is inconclusive, because too few voters responded or agree, or their compact revisions differ.
    Unknown,
}

/// Compares this member's HashKV with the HashKV of every other voter that responds.
///
/// # Errors
/// Fails if the local member does not respond.
pub async fn compare_with_others(service: &ClusterService, facts: &MemberHealth) -> Result<HashComparison, AppError> {
    let voters: Vec<_> = facts.member_list.iter().filter(|member| !member.is_learner).collect();
    let data = &service.context.data;
    let timeout = timeout::scan(facts.db_size.unsigned_abs());
    let others = voters.iter().filter(|member| member.id != facts.member_id).map(|member| async move {
        for url in &member.client_urls {
            let hashed = async { EtcdClient::connect_for(data, url, timeout).await?.hash_kv(facts.revision).await };
            if let Ok(found) = hashed.await {
                return Some(found);
            }
        }
        None
    });
    let own_url = ListenAddresses::local_client_url(&service.context.config);
    let ours = async { EtcdClient::connect_for(data, &own_url, timeout).await?.hash_kv(facts.revision).await };
    let (ours, others) = tokio::join!(ours, join_all(others));
    let others: Vec<KvHash> = others.into_iter().flatten().collect();
    Ok(compare_hashes(ours?, &others, voters.len()))
}

/// Disarms the CORRUPT alarms that `compared` shows to be resolved. Returns true if it disarmed any.
pub async fn disarm_resolved_alarms(
    service: &ClusterService,
    facts: &MemberHealth,
    compared: HashComparison,
) -> Result<bool, AppError> {
    tracing::debug!(?compared, "compared the data of all voting members because of the CORRUPT alarm");
    Ok(service.etcd().await?.disarm_corrupt(|id| is_alarm_resolved(id, &facts.member_list, compared)).await?)
}

/// Checks whether the CORRUPT alarm for member `id` is resolved.
///
/// The ID 0 does not refer to a removed member. etcd raises the alarm with ID 0 if it cannot identify the faulty
/// member, which is always the case in 3.4 and 3.5, and in later versions if no quorum agrees (`TriggerCorruptAlarm` in
/// server/etcdserver/corrupt.go).
fn is_alarm_resolved(id: u64, members: &[ListedMember], compared: HashComparison) -> bool {
    let is_former = id != 0 && members.iter().all(|member| member.number() != id);
    match compared {
        HashComparison::SameOnAll => true,
        HashComparison::Same => is_former,
        HashComparison::Differs | HashComparison::Unknown => false,
    }
}

/// Checks whether a quorum of the voters has the same hash, and whether this member is part of it. Hashes are only
/// comparable if they have the same compact revision.
fn compare_hashes(ours: KvHash, others: &[KvHash], voters: usize) -> HashComparison {
    let are_comparable = others.iter().all(|other| other.compact_revision == ours.compact_revision);
    let agree = others.windows(2).all(|pair| pair[0] == pair[1]);
    let with_us = 1 + others.iter().filter(|other| **other == ours).count();
    if with_us == voters {
        HashComparison::SameOnAll
    } else if with_us >= quorum(voters) {
        HashComparison::Same
    } else if are_comparable && agree && others.len() >= quorum(voters) {
        HashComparison::Differs
    } else {
        HashComparison::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_differs_only_if_a_quorum_agrees_without_it() {
        use HashComparison::{Differs, Same, SameOnAll, Unknown};
        let hash = |hash, compact_revision| KvHash { hash, compact_revision };
        let ours = hash(1, 10);
        for (others, voters, expected) in [
            (vec![hash(2, 10), hash(2, 10)], 3, Differs),
            (vec![hash(1, 10), hash(1, 10)], 3, SameOnAll),
            (vec![hash(1, 10)], 3, Same),
            (vec![hash(1, 10), hash(2, 10)], 3, Same),
            (vec![hash(2, 10)], 3, Unknown),
            (vec![hash(2, 10)], 2, Unknown),
            (vec![hash(2, 10), hash(3, 10)], 3, Unknown),
            (vec![hash(2, 11), hash(2, 10)], 3, Unknown),
            (vec![hash(2, 10); 3], 5, Differs),
            (vec![], 1, SameOnAll),
            (vec![hash(1, 10)], 2, SameOnAll),
            (vec![hash(1, 11)], 2, Unknown),
            (vec![], 2, Unknown),
        ] {
            assert_eq!(compare_hashes(ours, &others, voters), expected, "{others:?} of {voters}");
        }
    }

    /// Regression test: an alarm with ID 0 was mistaken for the alarm of a removed member, so two voters with different
    /// data accepted writes again.
    #[test]
    fn the_alarm_of_an_unknown_member_stays_until_all_voters_agree() {
        use HashComparison::{Differs, Same, SameOnAll, Unknown};
        let members = ["a", "b"].map(|id| ListedMember { id: id.into(), ..ListedMember::default() });
        let (unknown, present, former) = (0, 0xa, 0xc);
        for (compared, over) in
            [(SameOnAll, &[unknown, present, former][..]), (Same, &[former]), (Unknown, &[]), (Differs, &[])]
        {
            let found: Vec<u64> = [unknown, present, former]
                .into_iter()
                .filter(|id| is_alarm_resolved(*id, &members, compared))
                .collect();
            assert_eq!(found, over, "{compared:?}");
        }
    }
}
