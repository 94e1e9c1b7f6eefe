//! The voters of an external etcd, which a restore builds data directories for.

use serde::{Deserialize, Serialize};

use crate::membership::ListedMember;

/// A voting member of an external etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalMember {
    pub name: String,
    pub peer_urls: Vec<String>,
}

/// Returns the sorted voters among `members`. A member that has never started has no name, so it is left out.
#[must_use]
pub fn voters<'a>(members: impl IntoIterator<Item = &'a ListedMember>) -> Vec<ExternalMember> {
    let voting = members.into_iter().filter(|member| !member.is_learner && !member.name.is_empty());
    let mut voters: Vec<ExternalMember> = voting
        .map(|member| ExternalMember { name: member.name.clone(), peer_urls: member.peer_urls.clone() })
        .collect();
    voters.sort();
    voters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_and_unstarted_members_are_left_out() {
        let member = |name: &str, is_learner| ListedMember { name: name.into(), is_learner, ..ListedMember::default() };
        let listed = [member("b", false), member("learner", true), member("", false), member("a", false)];

        let names: Vec<String> = voters(&listed).into_iter().map(|voter| voter.name).collect();
        assert_eq!(names, ["a", "b"]);
    }
}
