//! What a server records about data that a reset, restore or undo has made it the only member with.
//!
//! `quorate_plan::rejoin` uses it to decide whether the server may start etcd on that data for the first time.

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, ServiceVerb, diagnostic};
use quorate_base::host::container_runtime;
use quorate_base::raft::LogPosition;
use serde::{Deserialize, Serialize};

use crate::command::{CliInvocation, listed};
use crate::restore::intent::{RestoreEntrance, RestoreIntent};

/// Two recoveries that are further apart are separate incidents, even if they have restored the same backup.
const MAX_SAME_RECOVERY_SECONDS: u64 = 24 * 3600;

/// The data with which a recovery has left a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveredData {
    /// The revision of the data, before any bump.
    pub revision: i64,
    /// When the recovery ran, in Unix seconds.
    pub time: u64,
    /// True if an undo has brought the data back.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_undo: bool,
    /// True if the operator has accepted that the previous cluster may be serving out of reach.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_bucket: bool,
    /// A checksum of the keys, leases, users and roles. It is calculated at the first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// The end of the Raft log after the recovery. etcd appends an entry before it accepts any write, so the data has
    /// not been served for as long as the log ends here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_end: Option<LogPosition>,
    /// Set once this server has seen the previous cluster serve clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<PreviousCluster>,
}

impl RecoveredData {
    /// Checks whether etcd has never run on the data, whose Raft log now ends at `last_entry`.
    #[must_use]
    pub fn is_unserved(&self, last_entry: Option<LogPosition>) -> bool {
        self.log_end.is_some() && self.log_end == last_entry
    }

    /// Checks whether unserved data is known to have no write that exists only here. Clients may have written to the
    /// data that an undo has brought back.
    #[must_use]
    pub const fn has_no_own_writes(&self) -> bool {
        !self.is_undo
    }

    /// Checks whether `other` is the result of the same step on another server.
    #[must_use]
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.digest.is_some()
            && (&self.digest, self.revision) == (&other.digest, other.revision)
            && self.time.abs_diff(other.time) <= MAX_SAME_RECOVERY_SECONDS
    }
}

/// A cluster that a recovered server has left, and that has served clients without it since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreviousCluster {
    pub cluster_id: String,
    /// The sorted names of the servers that have to give up their data before the recovered server can serve.
    pub nodes: Vec<String>,
}

/// Checks whether the first start after a recovery is guarded. `others_serve` is true if another server has responded
/// to the recovery with a quorum. With `--force`, the operator has then asked for a second cluster.
#[must_use]
pub fn guards_first_start(intent: RestoreIntent, others_serve: bool) -> bool {
    let is_overridden = intent.is_forced() && others_serve;
    intent.entrance != RestoreEntrance::Rehearsal && !is_overridden
}

/// Checks whether a recovery that replaces unserved data also gives up the writes that the previous cluster has
/// accepted since the first recovery. A plain reset is meant to keep every write.
#[must_use]
pub const fn ends_previous_again(is_reset: bool, is_forced: bool) -> bool {
    !is_reset || is_forced
}

/// A recovered server does not start until the operator has chosen between its data and the previous cluster.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the previous cluster has served clients since this server was reset or restored. Starting etcd here would split the \
     cluster, which runs on {}",
    self.nodes()
)]
pub struct StartBlocked {
    pub previous: PreviousCluster,
    pub invocation: CliInvocation,
}

diagnostic! { StartBlocked {
    blocked => ClusterConflict(blocked.advice()),
}}

impl StartBlocked {
    fn nodes(&self) -> String {
        listed(&self.previous.nodes.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Returns the steps for both choices. Two clusters never serve between any two of the steps.
    #[must_use]
    pub fn advice(&self) -> Advice {
        let nodes = self.nodes();
        let join_them =
            self.invocation.server_action(&["--rejoin"]).when(ActionCondition::KeepOtherSide).while_stopped();
        let reset = self.invocation.server_action(&["--cluster-reset", "--force"]);
        let serve_here = reset.when(ActionCondition::KeepThisSide).while_stopped();

        let stop = |node: &str| {
            Advice::from(AdvisedAction::service_on(node, ServiceVerb::Stop).when(ActionCondition::KeepThisSide))
        };
        let rejoin =
            |node: &str| AdvisedAction::quorate_on(node, ["server", "--rejoin"]).when(ActionCondition::KeepThisSide);

        // A stopped container cannot run commands, so its server stops serving by giving up its data first.
        let (before, after) = if container_runtime().is_some() {
            (self.on_each_node(|node| rejoin(node).while_stopped()), None)
        } else {
            (self.on_each_node(stop), Some(self.on_each_node(|node| rejoin(node).and_start())))
        };

        let last_step = after.as_ref().map_or_default(|after| format!("\n      On {nodes}: {after}"));
        let text = format!(
            "choose which data to keep. The other data is only moved aside.\n    \
             To keep the data of {nodes}, run this here:\n      {join_them}\n    \
             To keep this server's data, run these steps in order, and skip any server that is lost:\n      \
             On {nodes}: {before}\n      Here: {serve_here}{last_step}"
        );
        let after = after.unwrap_or_default();
        Advice::new(text, [join_them.actions, before.actions, serve_here.actions, after.actions].concat())
    }

    /// Returns the `steps` for all servers of the previous cluster, with the text for one of them.
    fn on_each_node(&self, steps: impl Fn(&str) -> Advice) -> Advice {
        let all: Vec<Advice> = self.previous.nodes.iter().map(|node| steps(node)).collect();
        let text = all.first().map_or_default(|first| first.text.clone());
        Advice::new(text, all.into_iter().flat_map(|one| one.actions))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::intent::RestoreOverride;

    #[test]
    fn only_a_copy_or_force_against_a_quorum_skips_the_guard() {
        use RestoreEntrance::{InitialImport, Rehearsal, Restore, ServerFlag};
        use RestoreOverride::{AcceptLoss, Force};

        for (entrance, accepted, others_serve, expected) in [
            (ServerFlag, RestoreOverride::None, false, true),
            (ServerFlag, Force, false, true),
            (ServerFlag, Force, true, false),
            (Restore, AcceptLoss, true, true),
            (InitialImport, RestoreOverride::None, true, true),
            (Rehearsal, RestoreOverride::None, false, false),
        ] {
            let intent = RestoreIntent { entrance, accepted, ..RestoreIntent::default() };
            assert_eq!(guards_first_start(intent, others_serve), expected, "{intent:?}, {others_serve}");
        }
    }

    #[test]
    fn data_is_only_the_same_if_its_digest_proves_it() {
        let own = RecoveredData { revision: 7, time: 100_000, digest: Some("a".into()), ..RecoveredData::default() };
        let unknown = RecoveredData { digest: None, ..own.clone() };

        assert!(own.is_same_as(&RecoveredData { time: 99_000, ..own.clone() }));
        assert!(!own.is_same_as(&RecoveredData { digest: Some("b".into()), ..own.clone() }));
        assert!(!own.is_same_as(&RecoveredData { revision: 8, ..own.clone() }));
        assert!(!own.is_same_as(&RecoveredData { time: 1_000, ..own.clone() }), "an earlier incident");
        assert!(!unknown.is_same_as(&unknown));
    }

    #[test]
    fn data_counts_as_served_once_its_log_has_changed() {
        let at = |index| Some(LogPosition { term: 2, index });
        let recovered = RecoveredData { log_end: at(5), ..RecoveredData::default() };

        assert!(recovered.is_unserved(at(5)));
        assert!(!recovered.is_unserved(at(6)) && !recovered.is_unserved(None));
        assert!(!RecoveredData::default().is_unserved(None));
    }
}
