//! Describes a cluster that has diverged into several incarnations, and the commands that resolve the conflict.
//!
//! quorate never chooses a side. It only tells the operator how to keep the data of either side.

use std::collections::BTreeSet;

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, ServiceVerb};
use quorate_base::host::container_runtime;

use crate::command::{CliInvocation, listed};
use crate::incarnation::Incarnation;
use crate::rejoin::survey::{LocalMemberState, SurveyAnswer};

/// The advice for a side that was restored on other machines, and may be meant to stay separate.
const STAGING_ADVICE: &str = "if this is a staging copy, change nothing on the other side. Instead, give the copy an \
    empty data directory and its own token, and restore an exported snapshot. Otherwise, choose which side's data to \
    keep, as docs/recover/restore.md describes";

/// Describes other incarnations of this cluster that are serving clients at the same time as this server's incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "each is a separate fact")]
pub struct DivergedCluster {
    /// The nodes that serve another incarnation.
    pub nodes: Vec<String>,
    /// The cluster IDs of the other incarnations that descend from this server's incarnation.
    pub later: Vec<String>,
    /// True if this server is the only member of an incarnation that directly replaced one of the other incarnations.
    /// `--undo-reset` on this server would then return to that earlier incarnation.
    pub is_earlier: bool,
    /// True if every later incarnation has one member, and directly replaced this server's incarnation. `--undo-reset`
    /// on the other side would then return that side to this server's incarnation. This is also true if `later` is
    /// empty.
    pub is_next: bool,
    /// The number of different clusters that `nodes` serve.
    pub clusters: usize,
    /// True if no other incarnation precedes or follows this server's incarnation, so that each side was reset or
    /// restored separately.
    pub is_separate: bool,
    /// True if no other server could join this server's cluster, because it needs members that are not serving.
    pub lacks_quorum: bool,
}

impl DivergedCluster {
    /// Collects the other incarnations that have a quorum, from the responses to a survey.
    #[must_use]
    pub fn of(own: &LocalMemberState, answers: &[SurveyAnswer]) -> Self {
        let others = || answers.iter().filter(|answer| answer.has_quorum && answer.cluster_id != own.cluster_id);
        let mut later: Vec<String> =
            others().filter(|other| other.end_record_of(own).is_some()).map(|other| other.cluster_id.clone()).collect();
        later.dedup();
        // A server that had no log of that incarnation has nothing to undo.
        let is_earlier = own.members <= 1
            && own.lives.last().is_some_and(|last| last.ended_at.is_some())
            && others().any(|other| other.is_earlier_than(own) && is_direct_predecessor(&own.lives, &other.cluster_id));
        let mut all_later = others().filter(|other| other.end_record_of(own).is_some());
        let is_next = all_later.all(|other| {
            other.members.is_none_or(|members| members <= 1) && is_direct_predecessor(&other.lives, &own.cluster_id)
        });

        let clusters = others().map(|other| &other.cluster_id).collect::<BTreeSet<_>>().len();
        let is_separate = later.is_empty() && !others().any(|other| other.is_earlier_than(own));
        let has_quorum = answers.iter().any(|answer| answer.has_quorum && answer.cluster_id == own.cluster_id);
        let lacks_quorum = own.members > 1 && !has_quorum;
        let nodes: BTreeSet<String> = others().map(|answer| answer.node.clone()).collect();
        Self { nodes: nodes.into_iter().collect(), later, is_earlier, is_next, clusters, is_separate, lacks_quorum }
    }

    /// Returns instructions for both ways to resolve the conflict. Either side can adopt the other side's data, and its
    /// own data is then retired rather than deleted.
    #[must_use]
    pub fn remedies(&self, invocation: &CliInvocation) -> String {
        self.advice(invocation).text
    }

    /// Like [`Self::remedies`], with the actions.
    #[must_use]
    pub fn advice(&self, invocation: &CliInvocation) -> Advice {
        let nodes = self.node_list();
        if self.clusters > 1 && self.lacks_quorum {
            let text = format!(
                "{nodes} serve {} different clusters. First choose one of them, and follow the advice in its status",
                self.clusters
            );
            return text.into();
        }
        if self.clusters > 1 {
            return self.advice_to_choose(invocation, true);
        }

        let on_node = |node: &str, flag| {
            AdvisedAction::quorate_on(node, ["server", flag]).when(ActionCondition::KeepThisSide).while_stopped()
        };

        // The server that was reset can go back with an undo, which needs no action on any other server.
        let here = if self.is_earlier && self.later.is_empty() { "--undo-reset" } else { "--rejoin" };
        let there = if self.later.is_empty() || !self.is_next { "--rejoin" } else { "--undo-reset" };
        let here = invocation.server_action(&[here]).when(ActionCondition::KeepOtherSide).while_stopped();

        if self.later.is_empty() && !self.is_earlier && !self.is_separate {
            let text =
                format!("{STAGING_ADVICE}. To keep the data of {nodes}, run this on each server on this side: {here}");
            return Advice::new(text, here.actions);
        }

        if self.lacks_quorum && there == "--rejoin" {
            let text = format!(
                "choose which side's data to keep; the other side's data is moved aside. To keep the data of {nodes}, \
                 run this on each server on this side: {here}. To keep this side's data, first give it a quorum, and \
                 check the status again"
            );
            return Advice::new(text, here.actions);
        }

        let text = format!(
            "choose which side's data to keep; the other side's data is moved aside. To keep the data of \
             {nodes}, run this on each server on this side: {here}. \
             To keep this side's data, run this on {nodes}: {}",
            on_node(&nodes, there)
        );
        Advice::new(
            text,
            here.actions.into_iter().chain(self.nodes.iter().flat_map(|node| on_node(node, there).actions)),
        )
    }

    /// Like [`Self::advice`], for a server that has refused to start. The other servers cannot join it before it runs.
    #[must_use]
    pub fn advice_after_refusal(&self, invocation: &CliInvocation) -> Advice {
        if self.is_separate && !self.lacks_quorum {
            self.advice_to_choose(invocation, false)
        } else {
            Self { lacks_quorum: true, ..self.clone() }.advice(invocation)
        }
    }

    /// Returns the steps that stop the other clusters first. `--rejoin` only works while exactly one cluster serves.
    fn advice_to_choose(&self, invocation: &CliInvocation, is_serving: bool) -> Advice {
        if container_runtime().is_some() {
            return self.advice_to_choose_in_container(invocation);
        }

        let nodes = self.node_list();
        let keep_this = |action: AdvisedAction| action.when(ActionCondition::KeepThisSide);
        let stop = |node: &str| keep_this(AdvisedAction::service_on(node, ServiceVerb::Stop));
        let start = |node: &str| keep_this(AdvisedAction::service_on(node, ServiceVerb::Start));
        let rejoin = |node: &str| keep_this(AdvisedAction::quorate_on(node, ["server", "--rejoin"]));

        let mut actions = Vec::new();
        let keep_other = if self.clusters > 1 {
            format!(
                "{nodes} serve {} different clusters. To keep the data of one of them, follow the advice in its \
                 status",
                self.clusters
            )
        } else {
            // A server that has refused to start is stopped already, except in a container.
            let join = invocation.server_action(&["--rejoin"]).when(ActionCondition::KeepOtherSide).while_stopped();
            actions.extend(join.actions.iter().cloned());
            format!("To keep the data of {nodes}, run this here: {join}")
        };

        actions.extend(self.nodes.iter().map(|node| stop(node)));
        let start_here = keep_this(AdvisedAction::service(ServiceVerb::Start));
        let then_here = if is_serving { String::new() } else { format!(" Then run this here: {start_here}.") };
        if !is_serving {
            actions.push(start_here);
        }
        actions.extend(self.nodes.iter().flat_map(|node| [rejoin(node), start(node)]));

        let first = self.nodes.first().map_or("", String::as_str);
        let text = format!(
            "choose which data to keep; the other data is only moved aside. {keep_other}. To keep this server's data, \
             first run this on {nodes}: {}.{then_here} Then run this on {nodes}: {} && {}",
            stop(first),
            rejoin(first),
            start(first)
        );
        Advice::new(text, actions)
    }

    /// Like [`Self::advice_to_choose`], for servers that can only run commands while their container is running.
    fn advice_to_choose_in_container(&self, invocation: &CliInvocation) -> Advice {
        let nodes = self.node_list();
        let join = invocation.server_action(&["--rejoin"]).when(ActionCondition::KeepOtherSide).while_stopped();
        if self.clusters > 1 {
            let text = format!(
                "{nodes} serve {} different clusters. Choose the cluster to keep, and stop the containers of all other \
                 clusters. Then start one of those containers at a time, and follow the advice in its status",
                self.clusters
            );
            return text.into();
        }

        let text = format!(
            "to join {nodes}, run this here: {join}. This server's data is only moved aside. If that is the data to \
             keep, restore it afterward with `quorate restore`, which replaces the data on all servers"
        );
        Advice::new(text, join.actions)
    }

    fn node_list(&self) -> String {
        listed(&self.nodes.iter().map(String::as_str).collect::<Vec<_>>())
    }
}

/// Returns true if the most recent of these incarnations has the given ID, so that an undo would return to it.
fn is_direct_predecessor(lives: &[Incarnation], cluster_id: &str) -> bool {
    lives.last().is_some_and(|last| last.cluster_id == cluster_id)
}
