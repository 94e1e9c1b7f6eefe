//! Decides whether quorate may restore the newest backup while other servers of the cluster respond.
//!
//! A *survivor* is a server that has at least the data in the backup. It is the better source even at the same
//! revision, because a restore drops leases and may lack changes to users. A backup that the operator has named is
//! never checked here.

use quorate_base::error::{VerbatimCommand, diagnostic};
use quorate_base::shell::quote;

use crate::command::{listed, service};
use crate::rejoin::SurveyAnswer;

/// The state that a backup would restore.
#[derive(Clone, Copy, Debug)]
pub struct BackupPosition<'a> {
    /// The ID of the backup's cluster. If it is unknown, every server with the cluster's CAs counts as a member.
    pub cluster_id: Option<&'a str>,
    pub revision: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SurvivorRefusal {
    #[error(
        "the cluster still has quorum on {}, so a restore would create a second cluster; nothing was changed",
        names(nodes)
    )]
    Serving { nodes: Vec<String>, url: String },
    #[error("the cluster's data has survived on {}, and may be newer than the backups; nothing was changed", names(.0))]
    HasData(Vec<String>),
}

diagnostic! { SurvivorRefusal {
    Self::Serving { nodes, url } => ClusterHasQuorum(
        "to join that cluster, remove any `cluster-init` from this server's configuration, set `server: {url}` and the \
         token, and run: {}. To rehearse a recovery, add --copy. To create a second cluster anyway, add{}",
        service("restart"),
        exclusions(nodes)
    ),
    Self::HasData(nodes) => NewerDataElsewhere(
        "if this server's data is damaged, leave this server stopped. Run this on {} instead: {}. To restore the backup \
         here and discard the surviving data, add{}",
        nodes.join(" or "),
        VerbatimCommand("quorate restore"),
        exclusions(nodes)
    ),
}}

fn names(nodes: &[String]) -> String {
    listed(&nodes.iter().map(String::as_str).collect::<Vec<_>>())
}

fn exclusions(nodes: &[String]) -> String {
    nodes.iter().map(|node| format!(" --exclude {}", quote(node))).collect()
}

/// Checks whether `answer` comes from a survivor. A server that cannot report its revision is assumed to be one.
#[must_use]
pub fn is_survivor(backup: BackupPosition<'_>, answer: &SurveyAnswer) -> bool {
    let has_data = answer.has_quorum || answer.last_entry.is_some();
    // After a reset or a restore, a lower revision can be the newer state.
    let is_later = answer.lives.iter().any(|earlier| Some(earlier.cluster_id.as_str()) == backup.cluster_id);
    if backup.cluster_id.is_some_and(|cluster_id| cluster_id != answer.cluster_id) {
        return has_data && is_later;
    }
    answer.has_quorum || (has_data && answer.revision.is_none_or(|revision| revision >= backup.revision))
}

/// Fails if a survivor is not in `excluded`. Otherwise, returns the survivors, which the restore leaves behind.
/// `answers` has each responding server's control URL and answer.
pub fn check(
    backup: BackupPosition<'_>,
    answers: &[(String, SurveyAnswer)],
    excluded: &[String],
) -> Result<Vec<String>, SurvivorRefusal> {
    let survivors = || answers.iter().filter(|(_, answer)| is_survivor(backup, answer));
    let mut all: Vec<String> = survivors().map(|(_, answer)| answer.node.clone()).collect();
    all.sort();
    all.dedup();
    let nodes: Vec<String> = all.iter().filter(|node| !excluded.contains(node)).cloned().collect();
    match survivors().find(|(_, answer)| answer.has_quorum && nodes.contains(&answer.node)) {
        Some((url, _)) => Err(SurvivorRefusal::Serving { nodes, url: url.clone() }),
        None if nodes.is_empty() => Ok(all),
        None => Err(SurvivorRefusal::HasData(nodes)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_base::raft::LogPosition;

    use super::*;
    use crate::incarnation::Incarnation;

    const BACKUP: BackupPosition<'_> = BackupPosition { cluster_id: Some("c1"), revision: 50 };

    fn member(revision: Option<i64>) -> SurveyAnswer {
        let last_entry = Some(LogPosition { term: 2, index: 70 });
        SurveyAnswer { cluster_id: "c1".into(), last_entry, revision, ..SurveyAnswer::default() }
    }

    #[test]
    fn survivors_are_members_with_at_least_the_data_of_the_backup() {
        let other = SurveyAnswer { cluster_id: "c2".into(), ..member(Some(40)) };
        let lives = vec![Incarnation { cluster_id: "c1".into(), ..Incarnation::default() }];
        for (case, answer, expected) in [
            ("newer", member(Some(51)), true),
            ("equal", member(Some(50)), true),
            ("older", member(Some(49)), false),
            ("an earlier release", member(None), true),
            ("joining", SurveyAnswer { last_entry: None, ..member(None) }, false),
            ("older, but serving", SurveyAnswer { has_quorum: true, ..member(Some(49)) }, true),
            ("reset since the backup", SurveyAnswer { lives, ..other.clone() }, true),
            ("another cluster", SurveyAnswer { has_quorum: true, revision: Some(99), ..other }, false),
        ] {
            assert_eq!(is_survivor(BACKUP, &answer), expected, "{case}");
        }
    }

    proptest! {
        #[test]
        fn refusal_names_exactly_the_exclusions_that_let_the_restore_proceed(
            servers in prop::collection::vec((45..55i64, any::<bool>(), any::<bool>()), 0..5)
        ) {
            let (mut answers, mut excluded, mut missing) = (Vec::new(), Vec::new(), Vec::new());
            for (number, (revision, has_quorum, is_excluded)) in servers.into_iter().enumerate() {
                let node = format!("n{number}");
                if is_excluded {
                    excluded.push(node.clone());
                } else if has_quorum || revision >= BACKUP.revision {
                    missing.push(node.clone());
                }
                answers.push((String::new(), SurveyAnswer { node, has_quorum, ..member(Some(revision)) }));
            }
            let named = match check(BACKUP, &answers, &excluded) {
                Ok(_) => Vec::new(),
                Err(SurvivorRefusal::Serving { nodes, .. } | SurvivorRefusal::HasData(nodes)) => nodes,
            };
            prop_assert_eq!(&named, &missing);
            prop_assert!(check(BACKUP, &answers, &[excluded, named].concat()).is_ok());
        }
    }
}
