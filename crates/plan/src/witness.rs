//! Decides when a member that has copied its data may help to convict another member.
//!
//! A member that joins, or receives a Raft snapshot, gets the leader's data with any damage that it has. The two would
//! then outvote a healthy member. A copy therefore only counts against a member with which it has agreed since.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster_record::ClusterRecord;
use crate::membership::quorum;

/// With which members a copy has agreed since it was made. The default has agreed with none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyRecord {
    /// The copy's member ID. It is empty until the member has served.
    pub member_id: String,
    /// The first revision that the copy was seen to serve. All copied records have at most this revision.
    pub revision: Option<i64>,
    /// The members that have had the same revision.
    pub same_revisions: BTreeSet<String>,
    /// The members that have had the same hash.
    pub same_hashes: BTreeMap<String, SameHash>,
}

/// The first hash on which a copy has agreed with another member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SameHash {
    /// The revision up to which the records were hashed.
    pub revision: i64,
    /// The compact revision that was in effect afterwards.
    pub compacted: i64,
}

impl CopyRecord {
    /// Notes that `member` has the same hash of the records up to `revision`, after a compaction to `compacted`. A hash
    /// that ends before the copied records do proves nothing about them.
    pub fn note_same_hash(&mut self, member: &str, revision: i64, compacted: i64) {
        if self.revision.is_some_and(|copied| copied <= revision) {
            self.same_hashes.entry(member.to_owned()).or_insert(SameHash { revision, compacted });
        }
    }

    /// Checks whether a hash up to `revision`, on top of `compact_revision`, counts against `member`.
    ///
    /// The agreement must be older than that hash, because a compaction deletes the damage that it has found. It must
    /// also cover the same records. Below the compact revision, etcd only hashes the records that are still current, so
    /// a hash of an earlier revision can include records that the agreement has left out.
    #[must_use]
    pub fn may_convict_by_hash(&self, member: &str, revision: i64, compact_revision: i64) -> bool {
        self.same_hashes.get(member).is_some_and(|same| {
            same.compacted <= compact_revision && (same.revision <= revision || same.compacted <= 0)
        })
    }

    /// Checks whether a difference in revisions counts against `member`. The values must have agreed too, because a
    /// transaction that compares a damaged value fails on the copy and its source, and succeeds on a healthy member.
    #[must_use]
    pub fn may_convict_by_revision(&self, member: &str) -> bool {
        self.same_revisions.contains(member) && self.same_hashes.contains_key(member)
    }

    /// Checks whether the copy has agreed with enough members to confirm the data of its source.
    #[must_use]
    pub fn is_independent(&self, voters: &[&str]) -> bool {
        let agreed = voters.iter().filter(|voter| self.same_hashes.contains_key(**voter)).count();
        agreed >= quorum(voters.len()).min(voters.len().saturating_sub(1))
    }
}

/// Checks whether a server that has no record of its member's copies must have lost that record, or has got its data
/// from elsewhere. A new server has no record yet, and neither has a server that quorate 0.7.0 has run until now.
#[must_use]
pub fn has_lost_record(cluster: Option<&ClusterRecord>, has_data: bool) -> bool {
    has_data && cluster.is_none_or(|cluster| cluster.records_copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_record_is_lost_unless_none_was_ever_written() {
        let earlier = ClusterRecord::default();
        let current = ClusterRecord { records_copies: true, ..ClusterRecord::default() };
        for (what, cluster, has_data, expected) in [
            ("a new server", None, false, false),
            ("an upgraded or restored server", Some(&earlier), true, false),
            ("a deleted file", Some(&current), true, true),
            ("data without any records", None, true, true),
        ] {
            assert_eq!(has_lost_record(cluster, has_data), expected, "{what}");
        }
    }

    #[test]
    fn agreement_must_cover_the_copy_and_precede_the_evidence() {
        for (what, revision, compacted, (hashed, hashed_on), expected) in [
            ("a hash after the join", 100, -1, (100, -1), true),
            ("a hash of the whole history", 100, -1, (95, -1), true),
            ("a hash that has skipped overwritten records", 100, 50, (95, 50), false),
            ("the compaction before", 120, 120, (150, 120), true),
            ("a compaction of older records", 90, 90, (150, 90), false),
            ("the compaction after", 150, 150, (150, 120), false),
        ] {
            let mut copy = CopyRecord { revision: Some(100), ..CopyRecord::default() };
            copy.note_same_hash("a", revision, compacted);
            assert_eq!(copy.may_convict_by_hash("a", hashed, hashed_on), expected, "{what}");
            assert!(!copy.may_convict_by_hash("b", hashed, hashed_on), "{what}");
        }
    }

    #[test]
    fn copy_that_has_only_met_its_source_confirms_nothing() {
        let mut copy = CopyRecord { revision: Some(1), ..CopyRecord::default() };
        copy.note_same_hash("a", 1, -1);
        assert!(!copy.is_independent(&["a", "b", "c"]));
        assert!(copy.is_independent(&["a", "c"]));

        copy.note_same_hash("b", 1, -1);
        assert!(copy.is_independent(&["a", "b", "c"]));
    }
}
