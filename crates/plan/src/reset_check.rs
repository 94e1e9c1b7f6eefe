//! Checks the other servers' responses before a cluster is reset or restored on this server.
//!
//! The operation is refused if another server has a quorum or newer data, or has announced or completed its own reset.

use quorate_base::error::{ActionCondition, AdvisedAction, Diagnostic, ErrorCode, ServiceVerb};
use quorate_base::raft::LogPosition;
use serde::{Deserialize, Serialize};

use crate::agreement::DataDifference;
use crate::cluster_record::{ClusterRecord, ServerRecord};
use crate::incarnation::AnnouncedReset;
use crate::membership::{quorum, recorded_node};
use crate::rejoin::{LocalMemberState, SurveyAnswer};

/// The body of `POST /v1/survey/announce`, with which a server announces that it is about to reset or restore its
/// cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnounceRequest {
    /// The ID of the cluster whose incarnation will end, in hexadecimal.
    pub cluster_id: String,
    /// The node name of the server that runs the operation.
    pub node: String,
    /// The time of the announcement, in RFC 3339 format.
    pub at: String,
    /// True if this request withdraws an earlier announcement, because the operation did not take place.
    #[serde(default)]
    pub is_withdrawn: bool,
    /// True if this announcement overrides an earlier announcement from another server.
    #[serde(default)]
    pub is_forced: bool,
}

/// Why the cluster may not be reset or restored on this server.
///
/// The field `again` is the command that forces the operation. It is empty if another server produced the refusal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResetRefusal {
    /// The cluster still has a quorum on the listed nodes.
    #[error("the cluster still has quorum: {} {} clients", nodes.join(" and "), if nodes.len() == 1 { "is serving" } else { "are serving" })]
    HasQuorum { nodes: Vec<String>, is_restore: bool, again: String },
    /// An undo brought the local data back, but the listed nodes still serve the incarnation that had replaced it.
    #[error("{} {} the data that had replaced this server's data", nodes.join(" and "), if nodes.len() == 1 { "is serving" } else { "are serving" })]
    Undone { nodes: Vec<String> },
    /// The node's Raft log is ahead of the local log, by `entries` or by a later term.
    #[error("{node} has newer data of this cluster: its log is {}", describe_log_lead(*entries))]
    Fresher { node: String, entries: u64, again: String },
    /// The node has announced its own reset or restore.
    #[error("{node} announced at {at} that it is resetting or restoring this cluster")]
    Announced { node: String, at: String, again: String },
    /// The node has already reset or restored the cluster.
    #[error("the cluster was already reset or restored on {node}")]
    Followed { node: String, again: String },
}

/// The member whose data an operation would keep has been found to differ from a quorum.
#[derive(Debug, thiserror::Error)]
#[error("this data is from a member that {}", difference.clause())]
pub struct WrongOwnData {
    pub difference: DataDifference,
    /// The command that uses this data anyway, if a reset or an undo was refused.
    pub again: Option<String>,
}

quorate_base::error::diagnostic! { WrongOwnData {
    Self { again: Some(again), .. } => CopiesDiffer(
        "recover on another server, or restore the backups: quorate restore. To use this data anyway: {again}"
    ),
    Self { .. } => CopiesDiffer,
}}

fn describe_log_lead(entries: u64) -> String {
    match entries {
        0 => "from a later term".into(),
        1 => "one entry longer".into(),
        entries => format!("{entries} entries longer"),
    }
}

impl Diagnostic for ResetRefusal {
    fn code(&self) -> ErrorCode {
        match self {
            Self::HasQuorum { .. } | Self::Undone { .. } => ErrorCode::ClusterHasQuorum,
            Self::Fresher { .. } => ErrorCode::NewerDataElsewhere,
            Self::Announced { .. } | Self::Followed { .. } => ErrorCode::ResetElsewhere,
        }
    }

    fn actions(&self) -> Vec<AdvisedAction> {
        let start = AdvisedAction::service(ServiceVerb::Start);
        match self {
            Self::HasQuorum { .. } | Self::Followed { .. } => vec![start],
            Self::Undone { .. } => {
                let rejoin = AdvisedAction::quorate(["server", "--rejoin"]);
                [rejoin, start].map(|action| action.when(ActionCondition::KeepOtherSide)).into()
            }
            Self::Fresher { node, .. } => vec![AdvisedAction::quorate_on(node, ["restore"]), start],
            Self::Announced { node, .. } => vec![AdvisedAction::service_on(node, ServiceVerb::Start), start],
        }
    }

    fn next_step(&self) -> Option<String> {
        let start = AdvisedAction::service(ServiceVerb::Start);
        Some(match self {
            Self::HasQuorum { is_restore: false, again, .. } => format!(
                "start this server normally to rejoin the cluster: {start}. To abandon the other servers, stop \
                 quorate on them first, then reset this server. To reset anyway, and leave both sides serving \
                 until you choose between them: {again}"
            ),
            Self::HasQuorum { is_restore: true, .. } => format!(
                "start this server normally to get the cluster's data: {start}. To replace the data of the whole \
                 cluster and lose all later writes, run this on a server that is serving: quorate \
                 restore SNAPSHOT. Alternatively, stop quorate on all other servers and run this \
                 command again"
            ),
            Self::Undone { nodes } => format!(
                "to use this server's data on all servers, stop quorate on {} first, then run this command again. To \
                 use their data instead: quorate server --rejoin && {start}",
                nodes.join(" and ")
            ),
            Self::Fresher { node, again, .. } => format!(
                "run `quorate restore` on {node} instead, then start this server. To discard the newer entries: {again}"
            ),
            Self::Announced { node, again, .. } => format!(
                "start {node}, then start this server so that it joins. If {node} is permanently lost, add \
                 --force{}{again}",
                if again.is_empty() { "" } else { ": " }
            ),
            Self::Followed { node, again } => {
                format!(
                    "start this server so that it joins {node}: {start}. To create a separate cluster instead: \
                     {again}"
                )
            }
        })
    }
}

/// Checks whether this server may start the next incarnation of its cluster.
///
/// `again` is the current command with `--force` added. Newer data on another server does not prevent a restore, which
/// replaces the data anyway.
///
/// # Errors
/// Returns the first refusal that applies, in the order `Followed`, `HasQuorum`, `Undone`, `Announced` and `Fresher`.
pub fn check(
    own: &LocalMemberState,
    answers: &[SurveyAnswer],
    is_restore: bool,
    again: &str,
) -> Result<(), ResetRefusal> {
    let again = again.to_owned();

    // This server would not join an incarnation that its cluster has outlived, so such an incarnation does not block a
    // reset either.
    if let Some(later) = answers.iter().find(|answer| answer.end_record_of(own).is_some() && !own.has_outlived(answer))
    {
        return Err(ResetRefusal::Followed { node: later.node.clone(), again });
    }

    let of_ours = || answers.iter().filter(|answer| answer.cluster_id == own.cluster_id);
    let nodes: Vec<String> = of_ours().filter(|answer| answer.has_quorum).map(|answer| answer.node.clone()).collect();
    if !nodes.is_empty() {
        return Err(ResetRefusal::HasQuorum { nodes, is_restore, again });
    }

    let undone = answers.iter().filter(|answer| answer.has_quorum && answer.is_undone_by(own));
    let nodes: Vec<String> = undone.map(|answer| answer.node.clone()).collect();
    if !nodes.is_empty() {
        return Err(ResetRefusal::Undone { nodes });
    }

    if let Some(AnnouncedReset { node, at, .. }) = own.announced(answers).cloned() {
        return Err(ResetRefusal::Announced { node, at, again });
    }

    let newest = of_ours().max_by_key(|answer| answer.last_entry);
    if let Some(newest) = newest.filter(|newest| !is_restore && newest.last_entry > own.last_entry) {
        let index = |position: Option<LogPosition>| position.map_or(0, |at| at.index);
        let entries = index(newest.last_entry).saturating_sub(index(own.last_entry));
        return Err(ResetRefusal::Fresher { node: newest.node.clone(), entries, again });
    }

    Ok(())
}

/// Returns the sorted names of all other servers in `record`, in the same form as [`silent`].
#[must_use]
pub fn other_nodes(record: &ClusterRecord) -> Vec<String> {
    silent(record, |_| false)
}

/// Returns the sorted node names of the other servers in `record` that did not respond. `has_answered` is called with
/// each control URL. A server without a known name is listed by its control URL, or else by its member ID.
pub fn silent(record: &ClusterRecord, has_answered: impl Fn(&str) -> bool) -> Vec<String> {
    let others = record.servers.iter().filter(|server| server.member_id != record.member_id);
    let silent = others.filter(|server| !server.control_url.as_deref().is_some_and(&has_answered));
    let node = |server: &ServerRecord| match recorded_node(server) {
        "" => server.control_url.clone().unwrap_or_else(|| server.member_id.clone()),
        node => node.to_owned(),
    };
    let mut nodes: Vec<String> = silent.map(node).collect();
    nodes.sort();
    nodes
}

/// Returns true if the responding servers of this cluster have no quorum yet, but there are enough of them to form one.
/// `members` is the size of the cluster.
#[must_use]
pub fn may_get_quorum(own: &LocalMemberState, answers: &[SurveyAnswer], members: usize) -> bool {
    let of_ours = || answers.iter().filter(|answer| answer.cluster_id == own.cluster_id);
    of_ours().filter(|answer| !answer.is_crashing).count() >= quorum(members)
        && !of_ours().any(|answer| answer.has_quorum)
}

/// Returns the announcement that a server should store after it receives `request`. `before` is the announcement that
/// it has stored so far. A withdrawal removes only the sender's own announcement.
///
/// # Errors
/// Fails if another server announced first, unless the request is forced or is a withdrawal.
pub fn announced(
    before: Option<&AnnouncedReset>,
    request: &AnnounceRequest,
) -> Result<Option<AnnouncedReset>, ResetRefusal> {
    let others = before.filter(|before| before.node != request.node);
    match others {
        _ if request.is_withdrawn => Ok(others.cloned()),
        Some(first) if !request.is_forced => {
            let node = first.node.clone();
            let at = first.at.clone();
            Err(ResetRefusal::Announced { node, at, again: String::new() })
        }
        _ => {
            let node = request.node.clone();
            let at = request.at.clone();
            Ok(Some(AnnouncedReset { node, at, heard: None }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incarnation::Incarnation;

    /// The other servers still serve the incarnation that had replaced the data that an undo brought back.
    #[test]
    fn a_reset_of_undone_data_waits_until_the_others_are_stopped() {
        let life = |cluster_id: &str| Incarnation { epoch: 1, cluster_id: cluster_id.into(), ..Incarnation::default() };
        let undone = LocalMemberState { epoch: 3, lives: vec![life("c2")], ..own(5) };
        let there = |has_quorum| SurveyAnswer { epoch: 2, lives: vec![life("c1")], ..answer("b", "c2", has_quorum, 9) };
        assert_eq!(check(&undone, &[there(true)], false, ""), Err(ResetRefusal::Undone { nodes: vec!["b".into()] }));
        assert_eq!(check(&undone, &[there(false)], false, ""), Ok(()));
    }

    fn own(index: u64) -> LocalMemberState {
        LocalMemberState {
            epoch: 1,
            cluster_id: "c1".into(),
            lives: Vec::new(),
            last_entry: Some(LogPosition { term: 2, index }),
            ..LocalMemberState::default()
        }
    }

    fn answer(node: &str, cluster_id: &str, has_quorum: bool, index: u64) -> SurveyAnswer {
        SurveyAnswer {
            node: node.into(),
            epoch: 1,
            cluster_id: cluster_id.into(),
            has_quorum,
            is_member: has_quorum,
            last_entry: Some(LogPosition { term: 2, index }),
            ..SurveyAnswer::default()
        }
    }

    #[test]
    fn a_survivor_is_reset_unless_another_one_is_better_or_first() {
        let later = SurveyAnswer {
            lives: vec![Incarnation { epoch: 1, cluster_id: "c1".into(), ..Incarnation::default() }],
            ..answer("b", "c2", true, 1)
        };
        let announced = Some(AnnouncedReset { node: "b".into(), at: "then".into(), heard: None });
        let promised = LocalMemberState { announced, ..own(10) };
        let table = [
            (own(10), vec![], None, None),
            (own(10), vec![answer("b", "c1", false, 10)], None, None),
            (own(10), vec![answer("b", "c1", false, 12)], Some(ErrorCode::NewerDataElsewhere), None),
            (
                own(10),
                vec![answer("b", "c1", true, 9)],
                Some(ErrorCode::ClusterHasQuorum),
                Some(ErrorCode::ClusterHasQuorum),
            ),
            (own(10), vec![later], Some(ErrorCode::ResetElsewhere), Some(ErrorCode::ResetElsewhere)),
            (own(10), vec![answer("b", "other", true, 99)], None, None),
            (promised.clone(), vec![], Some(ErrorCode::ResetElsewhere), Some(ErrorCode::ResetElsewhere)),
            (promised, vec![answer("b", "c1", false, 10)], None, None),
        ];
        for (own, answers, of_reset, of_restore) in table {
            for (is_restore, expected) in [(false, of_reset), (true, of_restore)] {
                let checked = check(&own, &answers, is_restore, "");
                assert_eq!(checked.err().map(|refusal| refusal.code()), expected, "{own:?} {answers:?} {is_restore}");
            }
        }
    }

    #[test]
    fn servers_that_do_not_answer_are_named() {
        let server = |name: &str, url: Option<&str>| ServerRecord {
            name: name.into(),
            member_id: name.into(),
            control_url: url.map(str::to_owned),
            ..ServerRecord::default()
        };
        let servers = vec![
            server("node1-aa11bb22", Some("u1")),
            server("node3-aa11bb22", None),
            server("node2-aa11bb22", Some("u2")),
            server("node4-aa11bb22", Some("u4")),
        ];
        let record = ClusterRecord { member_id: "node1-aa11bb22".into(), servers, ..ClusterRecord::default() };
        assert_eq!(silent(&record, |url| url == "u4"), ["node2", "node3"]);
    }

    #[test]
    fn servers_that_elect_a_leader_are_waited_for() {
        let (silent, serving) = (answer("b", "c1", false, 1), answer("c", "c1", true, 1));
        assert!(may_get_quorum(&own(1), &[silent.clone(), silent.clone()], 3));
        assert!(!may_get_quorum(&own(1), &[silent.clone(), serving], 3), "they have one");
        let crashing = SurveyAnswer { is_crashing: true, ..silent.clone() };
        assert!(!may_get_quorum(&own(1), &[silent.clone(), crashing], 3), "only one can vote");
        assert!(!may_get_quorum(&own(1), &[silent], 3), "one of three");
        assert!(!may_get_quorum(&own(1), &[], 1));
    }

    #[test]
    fn the_first_announcement_counts_until_it_is_withdrawn() {
        let request = |node: &str, is_withdrawn, is_forced| AnnounceRequest {
            cluster_id: "c1".into(),
            node: node.into(),
            at: "now".into(),
            is_withdrawn,
            is_forced,
        };
        let first = announced(None, &request("a", false, false)).unwrap();
        assert_eq!(first.as_ref().unwrap().node, "a");
        assert!(announced(first.as_ref(), &request("b", false, false)).is_err());
        assert_eq!(announced(first.as_ref(), &request("b", true, false)).unwrap(), first, "not that of b");
        assert_eq!(announced(first.as_ref(), &request("b", false, true)).unwrap().unwrap().node, "b");
        assert_eq!(announced(first.as_ref(), &request("a", true, false)).unwrap(), None);
    }
}
