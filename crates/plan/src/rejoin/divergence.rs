//! Describes a cluster that has diverged into several incarnations, and the commands that resolve the conflict.
//!
//! quorate never chooses a side. It only tells the operator how to keep the data of either side.

use quorate_base::error::{ActionCondition, Advice, AdvisedAction};

use crate::command::CliInvocation;
use crate::incarnation::Incarnation;
use crate::rejoin::survey::{LocalMemberState, SurveyAnswer};

/// The advice for a side that was restored on other machines, and may be meant to stay separate.
const STAGING_ADVICE: &str = "if this is a staging copy, change nothing on the other side. Instead, give the copy an \
    empty data directory and its own token, and restore an exported snapshot. Otherwise, choose which side's data to \
    keep, as docs/recover/restore.md describes";

/// Describes other incarnations of this cluster that are serving clients at the same time as this server's incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DivergedCluster {
    /// The nodes that serve another incarnation.
    pub nodes: Vec<String>,
    /// The cluster IDs of the other incarnations that descend from this server's incarnation.
    pub later: Vec<String>,
    /// True if this server's incarnation directly replaced one of the other incarnations. `--undo-reset` on this server
    /// would then return to that earlier incarnation.
    pub is_earlier: bool,
    /// True if every later incarnation directly replaced this server's incarnation. `--undo-reset` on the other side
    /// would then return that side to this server's incarnation. This is also true if `later` is empty.
    pub is_next: bool,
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
        let is_earlier = own.lives.last().is_some_and(|last| last.ended_at.is_some())
            && others().any(|other| other.is_earlier_than(own) && is_direct_predecessor(&own.lives, &other.cluster_id));
        let mut all_later = others().filter(|other| other.end_record_of(own).is_some());
        let is_next = all_later.all(|other| is_direct_predecessor(&other.lives, &own.cluster_id));
        Self { nodes: others().map(|answer| answer.node.clone()).collect(), later, is_earlier, is_next }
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
        let nodes = self.nodes.join(" and ");
        let on_node = |node: &str, flag| {
            AdvisedAction::quorate_on(node, ["server", flag]).when(ActionCondition::KeepThisSide).while_stopped()
        };

        if self.later.len() > 1 {
            let text = format!(
                "choose which of {nodes} keeps its data. On each of the remaining servers, run: {}. Then start this \
                 server, which also joins",
                on_node(&nodes, "--undo-reset")
            );
            return Advice::new(text, []);
        }

        // The server that was reset can go back with an undo, which needs no action on any other server.
        let here = if self.is_earlier && self.later.is_empty() { "--undo-reset" } else { "--rejoin" };
        let there = if self.later.is_empty() || !self.is_next { "--rejoin" } else { "--undo-reset" };
        let here = invocation.server_action(&[here]).when(ActionCondition::KeepOtherSide).while_stopped();

        if self.later.is_empty() && !self.is_earlier {
            let text =
                format!("{STAGING_ADVICE}. To keep the data of {nodes}, run this on each server on this side: {here}");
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
}

/// Returns true if the most recent of these incarnations has the given ID, so that an undo would return to it.
fn is_direct_predecessor(lives: &[Incarnation], cluster_id: &str) -> bool {
    lives.last().is_some_and(|last| last.cluster_id == cluster_id)
}
