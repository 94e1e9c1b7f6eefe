//! The possible outcomes of a survey before a start.

use quorate_base::raft::LogPosition;

use crate::cluster_record::MemberRemoval;
use crate::recovered::PreviousCluster;

/// Why a server's data must be replaced with the cluster's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplaceReason {
    /// The cluster was reset or restored on another server.
    LaterLife {
        /// Set if the local log continues past this position. The later incarnation does not have those entries.
        unknown_after: Option<LogPosition>,
    },
    /// Another server is serving the same restored data, which has never been served here.
    SameData,
    /// The member was removed from the cluster, but may rejoin.
    Removed,
    /// The data is an old copy. The member once applied the entry with this index, but its log no longer contains it.
    OldCopy { applied: u64 },
    /// The cluster is serving without the committed entry with this index, because most of its servers were restored
    /// from old copies of their data.
    ClusterWentBack { committed: u64 },
}

/// What a server that has data should do before it starts etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RejoinDecision {
    /// Start etcd with the existing data.
    Start,
    /// Retire the data, and rejoin the cluster as a new member.
    Replace(ReplaceReason),
    /// Do not start, because an operator removed the member or the reason for its removal is unknown.
    StayOut(Option<MemberRemoval>),
    /// Wait, because it is not safe to start until a quorum responds.
    Wait(WaitReason),
    /// An operator must choose, because the listed nodes serve clusters that have diverged or are unrelated.
    Conflict(Vec<String>),
}

/// Why a server must wait before it starts etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// The named node has a later incarnation of the cluster, which has no quorum yet.
    LaterLife { node: String },
    /// The named node announced a reset or restore, and does not respond.
    Announced { node: String },
    /// The named node reports that the local data is an old copy. The member must not vote with that data.
    OldCopy { node: String },
    /// The cluster that a recovery has left has served clients since. Only an operator can end this wait.
    PreviousCluster(PreviousCluster),
    /// These nodes may be about to serve another incarnation. If `gives_way` is false, they are expected to wait.
    Rival { nodes: Vec<String>, gives_way: bool },
}

impl RejoinDecision {
    /// Checks whether the server still claims the right to serve its data. A server that has withdrawn its claim must
    /// renew it, and survey the other servers again, before it starts etcd.
    #[must_use]
    pub const fn keeps_claim(&self) -> bool {
        matches!(self, Self::Start | Self::Wait(WaitReason::Rival { gives_way: false, .. }))
    }
}
