//! Keeps track of members whose data differs, although no quorum of witnesses shows which of them is wrong.
//!
//! The difference can vanish by itself, because a compaction deletes it or because one side copies the other. The
//! backups in between are still wrong on one side, so only a mark, a removal or a restore ends the finding. A restore
//! or a total loss does not show which side was wrong, so the backups of all sides then stay *disputed*.

use serde::{Deserialize, Serialize};

use crate::agreement::DataDifference;
use crate::doubt::DoubtMark;

/// How often the servers store an open split beside the backups again. Each record covers two of these periods, so a
/// split that has ended unnoticed does not dispute a cluster's backups forever.
pub const RENEWAL_PERIOD_MS: u64 = 12 * 3_600_000;

/// A difference between members on which the operator has to decide.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSplit {
    pub cluster_id: String,
    /// The IDs of the members that have had the same data, for each version of the data.
    pub sides: Vec<Vec<String>>,
    /// What is assumed of a member that the operator removes.
    pub difference: DataDifference,
    /// When the difference was first found, in Unix milliseconds.
    pub found_ms: u64,
    /// For each member, the mark that it would have got if it had been convicted when it was first found on a side.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<DoubtMark>,
}

/// A member whose backups may be wrong, because it was on one side of a split that nothing has settled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DisputedMember {
    /// Covers the disputed backups.
    pub mark: DoubtMark,
    /// The servers on the other sides.
    pub opponents: Vec<String>,
}

impl DataSplit {
    /// Returns the split among the members that still `count`, or `None` if they are all on one side.
    #[must_use]
    pub fn among(&self, counts: impl Fn(&str) -> bool) -> Option<Self> {
        let mut sides = self.sides.clone();
        for side in &mut sides {
            side.retain(|member| counts(member));
        }
        sides.retain(|side| !side.is_empty());
        (sides.len() > 1).then(|| Self { sides, ..self.clone() })
    }

    #[must_use]
    pub fn involves(&self, member: &str) -> bool {
        self.sides.iter().flatten().any(|one| one == member)
    }

    /// Adds a later finding. The finding that has compared more members says which are on each side.
    #[must_use]
    pub fn with(self, later: Self) -> Self {
        let size = |split: &Self| split.sides.iter().flatten().count();
        let difference = self.difference.max(later.difference);
        let sides = if size(&later) > size(&self) { later.sides } else { self.sides };

        let mut suspects = self.suspects;
        for suspect in later.suspects {
            if suspects.iter().all(|known| known.member_id != suspect.member_id) {
                suspects.push(suspect);
            }
        }
        Self { sides, difference, suspects, ..self }
    }

    /// Returns the members that a record of this split from `stored_ms` disputes. There are none once the `marks` leave
    /// only one side.
    #[must_use]
    pub fn disputed_members(&self, stored_ms: u64, marks: &[DoubtMark]) -> Vec<DisputedMember> {
        let is_unmarked = |member: &str| !marks.iter().any(|mark| mark.is_about(&self.cluster_id, member));
        let Some(open) = self.among(is_unmarked) else { return Vec::new() };
        let found_ms = stored_ms.saturating_add(2 * RENEWAL_PERIOD_MS);

        let mut disputed = Vec::new();
        for side in &open.sides {
            let involved = open.suspects.iter().filter(|suspect| open.involves(&suspect.member_id));
            let (own, others): (Vec<_>, Vec<_>) = involved.partition(|suspect| side.contains(&suspect.member_id));

            let mut opponents: Vec<String> = others.iter().map(|other| other.node.clone()).collect();
            opponents.sort();
            for suspect in own {
                let mark = DoubtMark { found_ms, ..suspect.clone() };
                disputed.push(DisputedMember { mark, opponents: opponents.clone() });
            }
        }
        disputed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::doubt::AgreedPoint;

    fn split(sides: &str, found_ms: u64) -> DataSplit {
        let sides = sides.split('|').map(|side| side.chars().map(String::from).collect()).collect();
        let difference = DataDifference::Values;
        DataSplit { cluster_id: "c1".to_owned(), sides, difference, found_ms, suspects: Vec::new() }
    }

    fn marks(members: &str, agreed: Option<AgreedPoint>) -> Vec<DoubtMark> {
        let mark = |member: char| DoubtMark {
            cluster_id: "c1".to_owned(),
            member_id: member.to_string(),
            node: member.to_uppercase().to_string(),
            former_nodes: [].into(),
            difference: DataDifference::Values,
            agreed,
            found_by: "A".to_owned(),
            found_ms: 1,
        };
        members.chars().map(mark).collect()
    }

    #[test]
    fn backups_are_disputed_until_only_one_side_is_unmarked() {
        let found = DataSplit { suspects: marks("abc", None), ..split("ab|c", 1) };
        for (marked, expected) in [("", "A:C B:C C:AB"), ("a", "B:C C:B"), ("x", "A:C B:C C:AB"), ("ab", ""), ("c", "")]
        {
            let disputed = found.disputed_members(0, &marks(marked, None));
            let shown: Vec<_> =
                disputed.iter().map(|one| format!("{}:{}", one.mark.node, one.opponents.concat())).collect();
            assert_eq!(shown.join(" "), expected, "{marked}");
        }
    }

    #[test]
    fn later_finding_keeps_the_known_agreements() {
        let agreed = Some(AgreedPoint { revision: 5, time_ms: 5 });
        let first = DataSplit { suspects: marks("ac", agreed), ..split("a|c", 1) };
        let later = DataSplit { suspects: marks("abc", None), ..split("ab|c", 2) };
        assert_eq!(first.with(later).suspects, [marks("ac", agreed), marks("b", None)].concat());
    }

    proptest! {
        #[test]
        fn record_covers_the_time_until_its_renewal_but_no_agreed_data(
            period in 1..1000u64,
            offset in 0..2 * RENEWAL_PERIOD_MS,
        ) {
            let agreed = Some(AgreedPoint { revision: 5, time_ms: 10_000 });
            let found = DataSplit { suspects: marks("ac", agreed), ..split("a|c", 20_000) };
            let stored_ms = period * RENEWAL_PERIOD_MS;

            let disputed = found.disputed_members(stored_ms, &[]);
            prop_assert_eq!(disputed.len(), 2);
            for DisputedMember { mark, .. } in disputed {
                prop_assert!(mark.covers_snapshot(5, stored_ms + offset));
                prop_assert!(!mark.covers_snapshot(5, 1000));
                prop_assert!(!mark.covers_snapshot(9, stored_ms + 4 * RENEWAL_PERIOD_MS));
            }
        }
    }

    #[test]
    fn split_ends_once_a_whole_side_is_gone() {
        for (present, expected) in [("abc", Some("ab|c")), ("bc", Some("b|c")), ("ab", None), ("cd", None)] {
            let remaining = split("ab|c", 1).among(|member| present.contains(member));
            assert_eq!(remaining, expected.map(|sides| split(sides, 1)), "{present}");
        }
    }

    #[test]
    fn later_finding_only_adds_members() {
        assert_eq!(split("a|c", 1).with(split("ab|c", 2)), split("ab|c", 1));
        assert_eq!(split("ab|c", 1).with(split("a|c", 2)), split("ab|c", 1));
    }
}
