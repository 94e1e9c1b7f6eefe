//! Decisions about an external etcd, which is a cluster that quorate backs up and monitors but does not run.
//!
//! This file chooses the member to take a snapshot from. [`history`] finds the points at which the etcd lost data, and
//! [`problems`] turns observations into the problems that `quorate status` reports.

pub mod history;
pub mod members;
pub mod problems;

/// What an endpoint reported when it was asked for its status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceCandidate {
    pub cluster_id: String,
    pub is_learner: bool,
    /// True if the member served a linearizable read, which proves that it has every acknowledged write.
    pub has_quorum: bool,
    pub applied_index: u64,
}

/// The reason why no endpoint can be used for a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoSource {
    /// No voting member responded.
    NoVoter,
    /// The candidates at these two indices belong to different clusters.
    DifferentClusters(usize, usize),
}

/// Returns the index of the first voter that has a quorum. If there is none, returns the voter that has applied the
/// most entries, because this may be the last chance to save the data.
pub fn choose_source(candidates: &[SourceCandidate]) -> Result<usize, NoSource> {
    if let Some(other) = candidates.iter().position(|candidate| candidate.cluster_id != candidates[0].cluster_id) {
        return Err(NoSource::DifferentClusters(0, other));
    }
    let voters = || candidates.iter().enumerate().filter(|(_, candidate)| !candidate.is_learner);
    let furthest = || voters().rev().max_by_key(|(_, candidate)| candidate.applied_index);
    let chosen = voters().find(|(_, candidate)| candidate.has_quorum).or_else(furthest);
    chosen.map(|(index, _)| index).ok_or(NoSource::NoVoter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_with_a_quorum_is_preferred_to_the_furthest_voter() {
        let voter = |has_quorum, applied_index| SourceCandidate { has_quorum, applied_index, ..Default::default() };
        let learner = SourceCandidate { is_learner: true, ..voter(true, 99) };
        let foreign = SourceCandidate { cluster_id: "other".into(), ..voter(true, 1) };
        for (candidates, expected) in [
            (vec![], Err(NoSource::NoVoter)),
            (vec![learner.clone()], Err(NoSource::NoVoter)),
            (vec![learner.clone(), voter(false, 9), voter(true, 8), voter(true, 9)], Ok(2)),
            (vec![learner, voter(false, 7), voter(false, 9), voter(false, 9)], Ok(2)),
            (vec![voter(true, 1), foreign], Err(NoSource::DifferentClusters(0, 1))),
        ] {
            assert_eq!(choose_source(&candidates), expected, "{candidates:?}");
        }
    }
}
