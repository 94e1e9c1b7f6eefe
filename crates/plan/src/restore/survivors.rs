//! Decides whether quorate may restore the newest backup while other servers of the cluster respond.
//!
//! A *survivor* is a server that has at least the data in the backup. It is the better source even at the same
//! revision, because a restore drops leases and may lack changes to users. For a backup that the operator has
//! named, the caller only passes the servers that have a quorum.

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, ServiceVerb, diagnostic};

use crate::command::{exclusions, listed};
use crate::rejoin::SurveyAnswer;

/// The state that a backup would restore.
#[derive(Clone, Copy, Debug)]
pub struct BackupPosition<'a> {
    /// The ID of the backup's cluster. If it is unknown, every server with the cluster's CAs counts as a member.
    pub cluster_id: Option<&'a str>,
    pub revision: i64,
}

/// In each variant, `all` lists every survivor that the operator would have to exclude.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SurvivorRefusal {
    #[error("the cluster still has quorum on {node}, so a restore would create a second cluster; nothing was changed")]
    Serving { node: String, url: String, all: Vec<String> },
    #[error("{node} still has the cluster's data, up to revision {revision}; nothing was changed")]
    HasData { node: String, revision: i64, all: Vec<String> },
    #[error(
        "the data on {} may be newer than the backups, which end at revision {backup_revision}; nothing was changed",
        names(all)
    )]
    UnknownRevision { backup_revision: i64, all: Vec<String> },
}

diagnostic! { SurvivorRefusal {
    Self::Serving { url, all, .. } => ClusterHasQuorum({
        let restart = AdvisedAction::service(ServiceVerb::Restart).when(ActionCondition::Reconfigured);
        let text = format!(
            "to join that cluster, remove any `cluster-init` from this server's configuration, set `server: {url}` and \
             the token, and run: {restart}. To rehearse a recovery, add --copy. To refresh a staging cluster, \
             give it its own token, and restore a file from `quorate etcd-snapshot export @latest FILE`. To \
             restore anyway, add {}. This server then waits for your choice if that cluster is still serving",
            exclude(all)
        );
        Advice::new(text, [restart, exclude(all)])
    }),
    Self::HasData { node, all, .. } => NewerDataElsewhere({
        let there = AdvisedAction::quorate_on(node, ["restore"]);
        let text = format!(
            "stop this server if its data is damaged, and run this on {node} instead: {there}. To continue here \
             and discard the surviving data, add {}",
            exclude(all)
        );
        Advice::new(text, [there, exclude(all)])
    }),
    Self::UnknownRevision { all, .. } => NewerDataElsewhere({
        let compare = |node: &String| AdvisedAction::quorate_on(node, ["restore", "--dry-run"]);
        let text = format!(
            "a server cannot report its revision if it is starting, is damaged or runs an earlier version. Compare the \
             plan there: {}. If its data is damaged or older, add {}",
            compare(&names(all)),
            exclude(all)
        );
        Advice::new(text, all.iter().map(compare).chain([exclude(all)]))
    }),
}}

fn names(nodes: &[String]) -> String {
    listed(&nodes.iter().map(String::as_str).collect::<Vec<_>>())
}

fn exclude(nodes: &[String]) -> AdvisedAction {
    AdvisedAction::repeat_with(exclusions(nodes)).when(ActionCondition::LossAccepted)
}

/// Checks whether `answer` comes from a survivor. The server must have proved that it has the cluster's CAs. If it
/// cannot report its revision, it is assumed to be a survivor.
#[must_use]
pub fn is_survivor(backup: BackupPosition<'_>, answer: &SurveyAnswer) -> bool {
    if answer.has_quorum {
        return true;
    }
    // The local copy of a shared database has no Raft log.
    let has_data = answer.last_entry.is_some() || answer.revision.is_some();
    // After a reset or a restore, a lower revision can be the newer state.
    let is_later = answer.lives.iter().any(|earlier| Some(earlier.cluster_id.as_str()) == backup.cluster_id);
    if backup.cluster_id.is_some_and(|cluster_id| cluster_id != answer.cluster_id) {
        // A server of version 0.7.0 on a shared database reports the ID in its record, which can be outdated. Its
        // revision usually still shows newer data, because a restore bumps the revision.
        let is_copy_ahead =
            answer.last_entry.is_none() && answer.revision.is_some_and(|revision| revision >= backup.revision);
        return is_copy_ahead || (has_data && is_later);
    }
    has_data && answer.revision.is_none_or(|revision| revision >= backup.revision)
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
    let remaining = survivors().filter(|(_, answer)| !excluded.contains(&answer.node));
    let best = remaining
        .max_by_key(|(_, answer)| (answer.has_quorum, answer.revision.map(|revision| (answer.epoch, revision))));
    let Some((url, best)) = best else { return Ok(all) };
    all.retain(|node| !excluded.contains(node));
    let node = best.node.clone();
    Err(match best.revision {
        _ if best.has_quorum => SurvivorRefusal::Serving { node, url: url.clone(), all },
        Some(revision) => SurvivorRefusal::HasData { node, revision, all },
        None => SurvivorRefusal::UnknownRevision { backup_revision: backup.revision, all },
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_base::raft::LogPosition;

    use super::SurvivorRefusal::{HasData, Serving, UnknownRevision};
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
        let other_copy = |revision| SurveyAnswer { last_entry: None, revision: Some(revision), ..other.clone() };
        let lives = vec![Incarnation { cluster_id: "c1".into(), ..Incarnation::default() }];
        for (case, answer, expected) in [
            ("newer", member(Some(51)), true),
            ("equal", member(Some(50)), true),
            ("older", member(Some(49)), false),
            ("an earlier release", member(None), true),
            ("joining", SurveyAnswer { last_entry: None, ..member(None) }, false),
            ("a shared database's copy", SurveyAnswer { last_entry: None, ..member(Some(51)) }, true),
            ("a newer copy with an outdated cluster ID", other_copy(50), true),
            ("a copy from before a restore", other_copy(49), false),
            ("older, but serving", SurveyAnswer { has_quorum: true, ..member(Some(49)) }, true),
            ("reset since the backup", SurveyAnswer { lives, ..other.clone() }, true),
            ("replaced, but serving", SurveyAnswer { has_quorum: true, ..other.clone() }, true),
            ("replaced", SurveyAnswer { revision: Some(99), ..other }, false),
        ] {
            assert_eq!(is_survivor(BACKUP, &answer), expected, "{case}");
        }
    }

    #[test]
    fn only_a_server_with_readable_data_is_recommended() {
        let answers = [("damaged", None), ("behind", Some(55)), ("newest", Some(58))]
            .map(|(node, revision)| (String::new(), SurveyAnswer { node: node.into(), ..member(revision) }));
        assert!(matches!(check(BACKUP, &answers, &[]), Err(HasData { node, revision: 58, .. }) if node == "newest"));
        assert!(matches!(check(BACKUP, &answers[..1], &[]), Err(UnknownRevision { .. })));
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
                Err(Serving { all, .. } | HasData { all, .. } | UnknownRevision { all, .. }) => all,
            };
            prop_assert_eq!(&named, &missing);
            prop_assert!(check(BACKUP, &answers, &[excluded, named].concat()).is_ok());
        }
    }
}
