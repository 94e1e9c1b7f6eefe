//! A timeline record, which states where a timeline came from and what it replaces. Records are never changed or
//! pruned. A timeline can have any number of them, and readers combine them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::authenticity::SignatureState;
use crate::data_split::{DataSplit, RENEWAL_PERIOD_MS};
use crate::doubt::DoubtMark;

/// How old a claim must be before it allows pruning a timeline that this server never belonged to. It gives a cluster
/// that was only switched off the time to come back.
pub const CLAIM_WAIT_MS: u64 = 7 * 24 * 3_600_000;

/// Why a record was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RecordReason {
    /// The timeline began as an empty cluster.
    Created,
    /// The timeline began with the restore of a backup, or with an import.
    Restored,
    /// The timeline began with the data of one server, after a reset or a migration.
    Reset,
    /// The cluster was still serving after another timeline had claimed to replace it.
    Outlived,
    /// An operator has given up another timeline in favour of this timeline, or has confirmed a move.
    Abandoned,
    /// The record only carries a server's settings, a mark or a split, and says nothing about the history.
    Configured,
    /// A server has left another timeline for this timeline, for example after an undo or a rejoin. A reason from a
    /// newer version of quorate is read as this reason.
    #[default]
    #[serde(other)]
    Continued,
}

impl RecordReason {
    /// Checks whether a record with this reason says how its timeline began.
    pub(super) const fn is_origin(self) -> bool {
        matches!(self, Self::Created | Self::Restored | Self::Reset)
    }
}

/// Why the backups have writes that a cluster lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DivergenceCause {
    /// The cluster has started with older data.
    WentBack,
    /// A copy of the cluster has made those writes. A cause from a newer version of quorate is read as this cause.
    #[serde(other)]
    Copied,
}

/// The signed contents of a file in `.timelines`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineRecord {
    pub timeline: Timeline,
    pub reason: RecordReason,
    /// The node name of the server that wrote the record.
    pub node: String,
    /// When the record was written, in Unix milliseconds.
    pub time_ms: u64,
    /// The point that the timeline's data came from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<ArchivePoint>,
    /// After a reset, the last kept revision that the parent's cluster is known to have committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<i64>,
    /// The timelines that this timeline claims to replace, each with its final revision.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<ArchivePoint>,
    /// The IDs of the claims on this timeline that it has survived.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outlived: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SavedSettings>,
    /// Set if the parent's timeline, or the timeline of an outlived claim, has writes that nobody chose to discard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub divergence: Option<DivergenceCause>,
    /// True if the server's own archive has writes of the parent's timeline that this timeline lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_local_loss: bool,
    /// Accompanies the settings since version 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineStart>,
    /// The points at which an operator has confirmed that the cluster moved, up to the time of this record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub confirms: Vec<ArchivePoint>,
    /// Set if a member was found to have wrong data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubtful: Option<DoubtMark>,
    /// Set if the members had different data at the time of this record, and no quorum showed which were wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disputed: Option<DataSplit>,
}

/// When a server first served its data on its present machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineStart {
    pub time_ms: u64,
    /// The state of the data at that time, if it had been served on another machine before.
    pub moved_at: Option<ArchivePoint>,
    /// The number of servers that then made a quorum.
    pub quorum: usize,
    /// The server's etcd member ID. A clone has the same ID, even if it has another name.
    pub member_id: String,
    /// Whether the server has begun to upload a backup of a revision after `moved_at`. Version 0.6.0 did not record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_written: Option<bool>,
}

/// The part of a server's configuration that a restore on a new machine needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedSettings {
    /// The values of each option, by name.
    pub options: BTreeMap<String, Vec<String>>,
    /// The lines of `etcd-snapshot-recipients-file`, which are public keys.
    pub recipients: Vec<String>,
    /// The names of the other options that are set.
    pub omitted: Vec<String>,
}

impl TimelineRecord {
    /// Returns a record that claims nothing.
    #[must_use]
    pub fn new(timeline: Timeline, reason: RecordReason, node: &str, time_ms: u64) -> Self {
        let node = node.to_owned();
        let replaces = Vec::new();
        let outlived = BTreeSet::new();
        Self {
            timeline,
            reason,
            node,
            time_ms,
            parent: None,
            committed: None,
            replaces,
            outlived,
            settings: None,
            divergence: None,
            is_local_loss: false,
            machine: None,
            confirms: Vec::new(),
            doubtful: None,
            disputed: None,
        }
    }

    /// Returns the record that carries `mark`. It is the same on every server. Its reason keeps earlier versions from
    /// drawing any conclusion from it.
    #[must_use]
    pub fn of_mark(mark: &DoubtMark) -> Self {
        let timeline = Timeline::first(&mark.cluster_id);
        let record = Self::new(timeline, RecordReason::Configured, &mark.found_by, mark.found_ms);
        Self { doubtful: Some(mark.clone()), ..record }
    }

    /// Returns the record that says that `split` is open at `now_ms`. It only changes once in each renewal period. It
    /// names no server, because earlier versions would take it for that server's settings.
    #[must_use]
    pub fn of_split(split: &DataSplit, now_ms: u64) -> Self {
        let timeline = Timeline::first(&split.cluster_id);
        let record = Self::new(timeline, RecordReason::Configured, "", now_ms - now_ms % RENEWAL_PERIOD_MS);
        Self { disputed: Some(split.clone()), ..record }
    }

    /// Checks whether the timeline began with a reset that may have kept other writes than its parent has at the same
    /// revisions. The record of a version before 0.8.0 does not rule that out.
    #[must_use]
    pub fn may_keep_uncommitted_writes(&self) -> bool {
        self.reason == RecordReason::Reset && self.committed < self.parent.as_ref().map(|kept| kept.revision)
    }

    /// Adds that the timeline has left the timeline of `shared`, which is the last point that both are known to have.
    #[must_use]
    pub fn diverging(self, shared: ArchivePoint, cause: DivergenceCause) -> Self {
        Self { replaces: vec![shared.clone()], parent: Some(shared), divergence: Some(cause), ..self }
    }
}

/// How well a signature vouches for a file, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// No available token has signed the file.
    #[default]
    Unconfirmed,
    FormerToken,
    CurrentToken,
}

impl From<SignatureState> for Trust {
    fn from(state: SignatureState) -> Self {
        match state {
            SignatureState::Current => Self::CurrentToken,
            SignatureState::Former => Self::FormerToken,
            SignatureState::Unsigned | SignatureState::UnknownKey | SignatureState::Invalid => Self::Unconfirmed,
        }
    }
}

/// A record that was found in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownRecord {
    /// The file name without its extension, which is the same in every store.
    pub id: String,
    pub record: TimelineRecord,
    pub trust: Trust,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{point, timeline};

    #[test]
    fn only_a_reset_beyond_its_committed_revision_may_keep_uncommitted_writes() {
        for (reason, committed, expected) in [
            (RecordReason::Reset, Some(8), true),
            (RecordReason::Reset, None, true),
            (RecordReason::Reset, Some(11), false),
            (RecordReason::Restored, None, false),
        ] {
            let record = TimelineRecord::new(timeline("b"), reason, "on-b", 0);
            let record = TimelineRecord { parent: Some(point("a", 11)), committed, ..record };
            assert_eq!(record.may_keep_uncommitted_writes(), expected, "{reason:?}, {committed:?}");
        }
    }
}
