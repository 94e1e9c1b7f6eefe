//! Decides which obstacles stop a restore. Every entrance only states its [`RestoreIntent`], and both engines consult
//! [`RestoreIntent::stops_at`], in the plan and again after the confirmation.

use serde::{Deserialize, Serialize};

/// The way in which a reset or restore was requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestoreEntrance {
    /// `quorate restore`, `quorate etcd snapshot-restore` or the dashboard.
    Restore,
    /// `quorate restore --copy`.
    Rehearsal,
    /// A flag of `quorate server`, as in RKE2's procedures.
    #[default]
    ServerFlag,
    RestoreIfNew,
    /// `restore-if-new` with a named backup, which may be from another cluster that is still running.
    InitialImport,
}

/// How the operator has selected the backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupSelection {
    NewestState,
    LatestSnapshot,
    Moment,
    /// A named snapshot, or no backup at all.
    #[default]
    Snapshot,
}

/// The flag with which the operator accepts a risk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestoreOverride {
    #[default]
    None,
    AcceptLoss,
    Force,
}

/// A reason not to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreObstacle {
    /// The server has not started since its last reset.
    ResetFlag,
    /// The backups or this server prove that there was newer data than the chosen backup.
    NewerData,
    /// Another server still has its data.
    SurvivingServer,
    /// The servers that the backup names still have a quorum.
    SecondCluster,
    /// The bucket is gaining writes from servers that this server cannot reach.
    ClusterStillWrites,
    /// An earlier restore has discarded the data in the newest snapshot.
    DiscardedData,
    /// The backup that quorate has selected may have outdated or wrong data.
    UncertainData,
    /// Another server has changes from before the requested time that this server's archive lacks.
    ArchiveEndsEarly,
}

/// Who asks for which kind of backup, and what they accept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "IntentFields", into = "IntentFields")]
pub struct RestoreIntent {
    pub entrance: RestoreEntrance,
    pub selection: BackupSelection,
    pub accepted: RestoreOverride,
}

impl RestoreOverride {
    /// Returns this override if its flag was given.
    #[must_use]
    pub const fn given(self, is_given: bool) -> Self {
        if is_given { self } else { Self::None }
    }
}

impl RestoreIntent {
    #[must_use]
    pub fn stops_at(self, obstacle: RestoreObstacle) -> bool {
        use RestoreEntrance::{Rehearsal, Restore, ServerFlag};
        let Self { entrance, selection, accepted } = self;
        let is_strict = accepted == RestoreOverride::None;
        match obstacle {
            RestoreObstacle::ResetFlag => entrance == ServerFlag,
            _ if accepted == RestoreOverride::Force => false,
            RestoreObstacle::UncertainData => is_strict,
            _ if entrance == Rehearsal => false,
            RestoreObstacle::ArchiveEndsEarly | RestoreObstacle::ClusterStillWrites => is_strict,
            RestoreObstacle::NewerData => is_strict && self.wants_newest(),
            RestoreObstacle::SurvivingServer => self.wants_newest(),
            RestoreObstacle::DiscardedData => selection == BackupSelection::LatestSnapshot,
            // RKE2's procedure names a snapshot, and resets one server while the others are still running.
            RestoreObstacle::SecondCluster if entrance == ServerFlag => selection != BackupSelection::Snapshot,
            RestoreObstacle::SecondCluster => entrance == Restore || self.wants_newest(),
        }
    }

    /// Checks whether quorate chooses the real cluster's data, so that nobody has decided to lose any writes.
    #[must_use]
    pub fn wants_newest(self) -> bool {
        match self.selection {
            BackupSelection::NewestState => {
                !matches!(self.entrance, RestoreEntrance::Rehearsal | RestoreEntrance::InitialImport)
            }
            BackupSelection::LatestSnapshot => self.entrance == RestoreEntrance::RestoreIfNew,
            BackupSelection::Moment | BackupSelection::Snapshot => false,
        }
    }

    /// Checks whether quorate has chosen the operation, and not the operator with a flag of `quorate server`.
    #[must_use]
    pub fn is_planned(self) -> bool {
        self.entrance != RestoreEntrance::ServerFlag
    }

    #[must_use]
    pub fn is_forced(self) -> bool {
        self.accepted == RestoreOverride::Force
    }
}

/// The released form of an intent in a request. Rehearsals and `restore-if-new` are never sent to another process.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "the format is released")]
struct IntentFields {
    is_planned: bool,
    is_newest: bool,
    is_latest_snapshot: bool,
    refuses_second_cluster: bool,
    accept_loss: bool,
    force: bool,
}

impl From<RestoreIntent> for IntentFields {
    fn from(intent: RestoreIntent) -> Self {
        Self {
            is_planned: intent.is_planned(),
            is_newest: intent.wants_newest(),
            is_latest_snapshot: intent.selection == BackupSelection::LatestSnapshot,
            refuses_second_cluster: intent.stops_at(RestoreObstacle::SecondCluster),
            accept_loss: intent.accepted == RestoreOverride::AcceptLoss,
            force: intent.is_forced(),
        }
    }
}

impl From<IntentFields> for RestoreIntent {
    fn from(fields: IntentFields) -> Self {
        Self {
            entrance: if fields.is_planned { RestoreEntrance::Restore } else { RestoreEntrance::ServerFlag },
            selection: match fields {
                IntentFields { is_newest: true, .. } => BackupSelection::NewestState,
                IntentFields { is_latest_snapshot: true, .. } => BackupSelection::LatestSnapshot,
                IntentFields { refuses_second_cluster: true, .. } => BackupSelection::Moment,
                _ => BackupSelection::Snapshot,
            },
            accepted: if fields.force {
                RestoreOverride::Force
            } else {
                RestoreOverride::AcceptLoss.given(fields.accept_loss)
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BackupSelection::*;
    use super::RestoreEntrance::*;
    use super::RestoreObstacle::*;
    use super::RestoreOverride::{AcceptLoss, Force, None};
    use super::*;

    fn stops(intent: RestoreIntent) -> String {
        let all =
            [ResetFlag, NewerData, SurvivingServer, SecondCluster, DiscardedData, UncertainData, ArchiveEndsEarly];
        all.into_iter().map(|obstacle| if intent.stops_at(obstacle) { 'x' } else { '.' }).collect()
    }

    #[test]
    fn each_entrance_stops_at_its_obstacles_in_any_process() {
        for (entrance, selection, accepted, expected) in [
            (Restore, NewestState, None, ".xxx.xx"),
            (Restore, NewestState, AcceptLoss, "..xx..."),
            (Restore, LatestSnapshot, None, "...xxxx"),
            (Restore, Snapshot, None, "...x.xx"),
            (Rehearsal, NewestState, None, ".....x."),
            (ServerFlag, Snapshot, None, "x....xx"),
            (ServerFlag, Moment, None, "x..x.xx"),
            (ServerFlag, NewestState, None, "xxxx.xx"),
            (ServerFlag, NewestState, Force, "x......"),
            (RestoreIfNew, LatestSnapshot, None, ".xxxxxx"),
            (RestoreEntrance::InitialImport, LatestSnapshot, None, "....xxx"),
            (RestoreIfNew, Snapshot, None, ".....xx"),
        ] {
            let intent = RestoreIntent { entrance, selection, accepted };
            assert_eq!(stops(intent), expected, "{intent:?}");
            if matches!(entrance, Restore | ServerFlag) {
                assert_eq!(stops(IntentFields::from(intent).into()), expected, "{intent:?}");
            }
        }
    }
}
