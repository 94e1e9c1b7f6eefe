//! Ensures that only one member at a time is disrupted, and only while all other members are serving.
//!
//! A disruption is an operation that briefly stops a member from serving, such as a restart or a defragmentation.
//!
//! Before a disruption, a server requests permission from every other server. Each server allows one disruption at a
//! time, and none during its own. Two disruptions can therefore never overlap, even if messages are delayed or lost,
//! because each of the two servers would have had to allow the other's. The protocol needs no writes to etcd, which may
//! be full, and no coordinator that could crash or freeze.

use serde::{Deserialize, Serialize};

use crate::membership::{Member, blocked_links};

/// How far a member may be behind the leader while another member is disrupted.
const MAX_LAG_ENTRIES: u64 = 1000;

/// The progress of one server's step in a rolling operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    Pending,
    Running,
    Done,
    Failed,
    /// The step never started, because the operation was stopped.
    Stopped,
}

impl StepState {
    /// Returns the description that is shown to the operator.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Pending => "waiting for its turn",
            Self::Running => "in progress",
            Self::Done => "done",
            Self::Failed => "FAILED",
            Self::Stopped => "not started",
        }
    }

    /// Returns true if the step has finished or will never run.
    #[must_use]
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Stopped)
    }
}

/// A sort key that orders the servers of a rolling operation by node name, with the leader last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RollingSortKey {
    is_leader: bool,
    node: String,
}

impl RollingSortKey {
    #[must_use]
    pub fn new(node: &str, leader: Option<&str>) -> Self {
        Self { is_leader: leader == Some(node), node: node.to_owned() }
    }
}

/// A server's request for permission to disrupt its own member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisruptionRequest {
    /// The requesting server's node name.
    pub node: String,
    /// The node name of the current leader, as seen by the requesting server.
    pub leader: Option<String>,
    /// The ID of the rolling operation, or `None` if the disruption only concerns the requesting server.
    pub operation: Option<String>,
}

/// The state of a server that receives a [`DisruptionRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RespondingServer<'a> {
    pub node: &'a str,
    /// True if the server's etcd is serving.
    pub is_healthy: bool,
    /// True if the server's own disruption is in progress.
    pub is_disrupted: bool,
    /// The node whose disruption the server has currently allowed.
    pub allowed: Option<&'a str>,
    /// The ID of the latest rolling operation, and the state of this server's step in it.
    pub step: Option<(&'a str, StepState)>,
}

/// A server's response to a [`DisruptionRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DisruptionAnswer {
    Allowed,
    /// Retry later, because another server's disruption is in progress or comes first.
    Later,
    /// The responding server cannot cover for the requesting server, for the given reason.
    Unfit(String),
    /// The rolling operation was stopped, for the given reason.
    Stopped(String),
}

/// Decides how a server in the state `own` responds to a disruption request.
#[must_use]
pub fn answer(own: &RespondingServer<'_>, request: &DisruptionRequest) -> DisruptionAnswer {
    let rank = |node: &str| RollingSortKey::new(node, request.leader.as_deref());
    if own.is_disrupted || own.allowed.is_some_and(|node| node != request.node) {
        return DisruptionAnswer::Later;
    }
    if let Some(operation) = &request.operation {
        match own.step.filter(|(known, _)| known == operation).map(|(_, state)| state) {
            None => return DisruptionAnswer::Unfit(format!("{} has not received the operation", own.node)),
            Some(StepState::Failed | StepState::Stopped) => {
                return DisruptionAnswer::Stopped(format!("{} did not complete its step", own.node));
            }
            // A server that was interrupted during its step waits for its turn again, because the leader may have
            // changed.
            Some(StepState::Pending | StepState::Running) if rank(own.node) < rank(&request.node) => {
                return DisruptionAnswer::Later;
            }
            Some(StepState::Pending | StepState::Running | StepState::Done) => {}
        }
    }
    if own.is_healthy {
        DisruptionAnswer::Allowed
    } else {
        DisruptionAnswer::Unfit(format!("etcd on {} is not serving", own.node))
    }
}

/// Returns why the member `own` must not be disrupted, or `None` if all other members are serving, have caught up, and
/// reach each other.
#[must_use]
pub fn obstacle(members: &[Member], own: u64) -> Option<String> {
    let others = || members.iter().filter(|member| member.id() != own);
    if let Some(gone) = others().find(|member| !member.serves()) {
        return Some(format!("member {} is not serving", gone.name()));
    }
    if let Some((stalled, stall)) = others().find_map(|member| Some((member, member.faults.stall?))) {
        return Some(format!("member {} cannot persist writes: {}", stalled.name(), stall.evidence()));
    }
    if let Some(link) = blocked_links(others()).first() {
        return Some(format!("member {} cannot connect to the peer port of {}", link.from.name(), link.to.name()));
    }
    let is_behind = |member: &&Member| member.lag.is_none_or(|lag| lag > MAX_LAG_ENTRIES);
    others().find(is_behind).map(|behind| format!("member {} has not caught up", behind.name()))
}

/// How a server is recognised during an operation. A restart may change its name or its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerLabel {
    pub node: String,
    pub control_url: Option<String>,
}

/// Returns a participant of an operation that is no longer in the member list. A server of a shared database leaves
/// that list while it is down, so [`obstacle`] does not notice that it has not come back from its restart.
#[must_use]
pub fn first_missing<'a>(participants: &'a [ServerLabel], listed: &[ServerLabel]) -> Option<&'a ServerLabel> {
    participants.iter().find(|server| {
        let has_same_url =
            |member: &ServerLabel| member.control_url.is_some() && member.control_url == server.control_url;
        !listed.iter().any(|member| member.node == server.node || has_same_url(member))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fixtures::members;

    #[test]
    fn only_a_faulty_member_may_be_disrupted() {
        let blocked = crate::fixtures::with_blocked_links(members("VVV"), &[[2, 3]]);
        for (all, allowed) in [(members("VVs"), [false, false, true]), (blocked, [false, true, true])] {
            assert_eq!([1, 2, 3].map(|own| obstacle(&all, own).is_none()), allowed);
        }
    }

    #[test]
    fn a_server_allows_one_disruption_at_a_time() {
        let own = RespondingServer {
            node: "b",
            is_healthy: true,
            is_disrupted: false,
            allowed: None,
            step: Some(("op", StepState::Pending)),
        };
        let done = RespondingServer { step: Some(("op", StepState::Done)), ..own.clone() };
        let for_all = |node: &str, is_leader: bool| DisruptionRequest {
            node: node.into(),
            leader: is_leader.then(|| node.to_owned()),
            operation: Some("op".into()),
        };
        let alone = |node: &str| DisruptionRequest { node: node.into(), leader: None, operation: None };
        for (own, request, expected) in [
            (own.clone(), for_all("a", false), "Allowed"),
            (own.clone(), for_all("c", false), "Later"),
            (own.clone(), for_all("a", true), "Later"),
            (done.clone(), for_all("c", false), "Allowed"),
            (done.clone(), for_all("a", true), "Allowed"),
            (own.clone(), alone("c"), "Allowed"),
            (RespondingServer { is_disrupted: true, ..own.clone() }, alone("a"), "Later"),
            (RespondingServer { allowed: Some("c"), ..done.clone() }, for_all("a", false), "Later"),
            (RespondingServer { allowed: Some("a"), ..done.clone() }, for_all("a", false), "Allowed"),
            (RespondingServer { is_healthy: false, ..done.clone() }, for_all("a", false), "Unfit"),
            (RespondingServer { step: None, ..own.clone() }, for_all("a", false), "Unfit"),
            (RespondingServer { step: Some(("other", StepState::Done)), ..own.clone() }, for_all("a", false), "Unfit"),
            (RespondingServer { step: Some(("op", StepState::Failed)), ..own.clone() }, for_all("a", false), "Stopped"),
            (
                RespondingServer { step: Some(("op", StepState::Running)), ..own.clone() },
                for_all("a", false),
                "Allowed",
            ),
            (RespondingServer { step: Some(("op", StepState::Running)), ..own.clone() }, for_all("c", false), "Later"),
        ] {
            assert!(format!("{:?}", answer(&own, &request)).starts_with(expected), "{own:?} {request:?}");
        }
    }

    #[test]
    fn nothing_begins_while_another_member_is_down_or_behind() {
        let mut well = members("VVV");
        well[1].lag = Some(3);
        assert_eq!(obstacle(&well, 1), None);
        assert_eq!(obstacle(&well[..1], 1), None);
        let down = members("VvV");
        assert!(obstacle(&down, 1).unwrap().contains("is not serving"));
        assert_eq!(obstacle(&down[..2], 2), None, "its own state does not matter");
        let behind = [well[0].clone(), Member { lag: Some(100_000), ..well[1].clone() }];
        assert!(obstacle(&behind, 1).unwrap().contains("caught up"));
    }

    #[test]
    fn server_that_left_the_member_list_is_missing_unless_it_was_renamed_or_moved() {
        let label = |node: &str, url: Option<&str>| ServerLabel { node: node.into(), control_url: url.map(Into::into) };
        let participants = [label("a", Some("1")), label("b", Some("2"))];
        for (other, expected) in [
            (label("b", None), None),
            (label("b", Some("3")), None),
            (label("renamed", Some("2")), None),
            (label("new", Some("3")), Some(&participants[1])),
        ] {
            assert_eq!(first_missing(&participants, &[participants[0].clone(), other]), expected);
        }
        assert_eq!(first_missing(&participants, &participants[..1]), Some(&participants[1]));
    }

    /// The simulated state of a server: whose disruption it has allowed, and which servers have allowed its own.
    #[derive(Clone, Debug, Default)]
    struct Model {
        allowed: Option<usize>,
        is_disrupted: bool,
        allowed_by: Vec<bool>,
    }

    proptest! {
        /// Simulates requests and the starts and ends of disruptions in any order, with some responses lost.
        #[test]
        fn there_are_never_two_disruptions(
            leader in 0usize..4,
            acts in prop::collection::vec((0usize..4, 0usize..4, 0u8..4), 0..200),
        ) {
            let mut servers = vec![Model { allowed_by: vec![false; 4], ..Model::default() }; 4];
            let name = |server: usize| ["a", "b", "c", "d"][server];
            for (one, other, act) in acts {
                match act {
                    // `one` sends a request to `other`. With act 1, the response is lost.
                    0 | 1 if one != other => {
                        let own = &servers[other];
                        let asked = RespondingServer {
                            node: name(other),
                            is_healthy: true,
                            is_disrupted: own.is_disrupted,
                            allowed: own.allowed.map(name),
                            step: None,
                        };
                        let request = DisruptionRequest { node: name(one).into(), leader: Some(name(leader).into()), operation: None };
                        if answer(&asked, &request) == DisruptionAnswer::Allowed {
                            servers[other].allowed = Some(one);
                            servers[one].allowed_by[other] = act == 0;
                        }
                    }
                    // The disruption starts if all other servers have allowed it, and this server has allowed none.
                    2 => {
                        let server = &mut servers[one];
                        let all = (0..4).all(|other| other == one || server.allowed_by[other]);
                        server.is_disrupted |= all && server.allowed.is_none();
                    }
                    // The server finishes or gives up, and notifies the other servers.
                    3 => {
                        servers[one].is_disrupted = false;
                        servers[one].allowed_by = vec![false; 4];
                        servers.iter_mut().filter(|server| server.allowed == Some(one)).for_each(|server| server.allowed = None);
                    }
                    _ => {}
                }
                prop_assert!(servers.iter().filter(|server| server.is_disrupted).count() <= 1);
            }
        }
    }
}
