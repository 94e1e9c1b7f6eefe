//! Errors from a restore of all servers.

use quorate_base::error::{
    ActionCondition, AdvisedAction, ErrorCode, ErrorReport, VerbatimCommand, diagnostic, verbatim,
};
use quorate_base::text::format_bytes;
use quorate_plan::command::advise;

/// Why a restore of all servers, or its undo, was rejected. The data in use is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RestoreAllError {
    #[error("{} did not respond, so the snapshot would not be restored there", nodes.join(" and "))]
    Silent { nodes: Vec<String> },
    #[error("without {}, too few of the {members} members would take part to form a quorum", nodes.join(" and "))]
    TooManyExcluded { nodes: Vec<String>, members: usize },
    #[error("the cluster has no server named {0}")]
    UnknownNode(String),
    #[error("{coordinator} has been restoring the cluster since {since}")]
    Busy { coordinator: String, since: String },
    /// The server `node` failed to prepare, with the error in `report`.
    #[error("{node} cannot take part: {}", report.message)]
    NotPrepared { node: String, report: Box<ErrorReport> },
    #[error("{node} needs {} for the new data, but only {} is free", format_bytes(*needed), format_bytes(*free))]
    NoRoom { node: String, free: u64, needed: u64, is_alone: bool },
    #[error("no snapshot for `{0}` has a valid signature")]
    NoneSigned(String),
    /// `@latest` has resolved to the moment with this name.
    #[error("this cluster has newer data than the archive, which ends at {0}")]
    ArchiveBehind(String),
    #[error("{0} is not the file that was signed")]
    NotSignedFile(String),
    #[error("{node} built different data from the same snapshot")]
    DataDiffers { node: String },
    #[error("the cluster is only partly upgraded: quorate 0.1.0 on {} cannot drop the leases in the snapshot ({leases})", nodes.join(" and "))]
    OutdatedKeepLeases { nodes: Vec<String>, leases: u64 },
    #[error("the cluster is only partly upgraded: quorate 0.1.0 on {} cannot restore a file without a hash", nodes.join(" and "))]
    OutdatedNeedHash { nodes: Vec<String> },
    #[error("{}", unknown_operation_message(operation))]
    UnknownOperation { operation: String },
    #[error("the data from before the restore {operation} is no longer on this server")]
    NoDataFromBefore { operation: String },
    #[error("an undo could give every server the wrong data: {why}")]
    PreviousDataDiffers { why: String },
    #[error("the restore {operation} was not completed, so the previous data is in use")]
    NothingToUndo { operation: String },
    #[error("the restore {operation} was started on {node}, and only that server has the previous data")]
    OrderedElsewhere { node: String, operation: String },
    #[error(
        "this server has no record of the restore; on a shared database, only the server that ran a restore can undo it"
    )]
    NotOrderedHere,
}

fn unknown_operation_message(operation: &str) -> String {
    match operation {
        "" => "this server has not taken part in a restore of all servers".to_owned(),
        id => format!("this server is not taking part in the restore {id}"),
    }
}

diagnostic! { RestoreAllError {
    Self::Silent { nodes } => ServerUnreachable(
        { let exclude: Vec<String> = nodes.iter().map(|node| format!("--exclude {node}")).collect();
        format!(
        "start quorate there, or add {} to restore now. An excluded server receives the restored data when it returns",
        exclude.join(" ")
        ) }
    ),
    Self::TooManyExcluded { .. } => QuorumAtRisk(
        "start more of the servers. If the cluster has lost its quorum, restore without them: quorate restore NAME"
    ),
    Self::UnknownNode(_) => MemberNotFound("list the server names: quorate member list"),
    Self::Busy { coordinator, .. } => Busy(
        "wait for that restore to finish. To check its progress, run this on {coordinator}: {}", VerbatimCommand("quorate status")
    ),
    Self::NotPrepared { node, report } => (report)(
        { let next = verbatim(report.next.as_deref().unwrap_or("see quorate status"));
        // Do not suggest excluding a busy server, because two restores would then run at once.
        if report.code == ErrorCode::Busy { next } else { format!("on {node}: {next}. To restore without that server, add --exclude {node}") } }
    ),
    Self::NoRoom { is_alone: true, .. } => NoSpace(
        "free some disk space. To see how much old data and snapshots use: quorate status --verbose"
    ),
    Self::NoRoom { node, .. } => NoSpace(
        "free some disk space on {node}, or restore without it by adding --exclude {node}. To see how much old data \
         and snapshots use, run this on {node}: {}",
        VerbatimCommand("quorate status")
    ),
    Self::NoneSigned(_) => NoGoodSnapshot(
        "to use one of these snapshots anyway, specify it by its full name. To list the snapshots, run: quorate \
         etcd-snapshot ls --all-nodes"
    ),
    Self::ArchiveBehind(moment) => NewerDataElsewhere(advise(
        "to discard the newer data, name that moment",
        AdvisedAction::quorate(["restore", moment.as_str()]).when(ActionCondition::LossAccepted)
    )),
    Self::NotSignedFile(_) => SnapshotCorrupt("choose another snapshot: quorate etcd-snapshot ls --all-nodes"),
    Self::DataDiffers { .. } => RestoreCheckFailed("run the same version of quorate on all servers, and try again"),
    Self::OutdatedKeepLeases { .. } => RestoreCheckFailed(
        "add --keep-leases to restore now, with the leases and the locks that they hold. To drop the leases, upgrade all servers first"
    ),
    Self::OutdatedNeedHash { .. } => SnapshotUnhashed(
        "restore a snapshot that has a hash, or upgrade all servers first"
    ),
    Self::UnknownOperation { .. } | Self::NothingToUndo { .. } => OperationUnknown("see quorate status --verbose"),
    Self::OrderedElsewhere { node, operation } => OperationUnknown(
        "on {node}: {}", VerbatimCommand(format!("quorate etcd snapshot-restore --undo {operation}"))
    ),
    Self::NotOrderedHere => OperationUnknown(
        verbatim("run this command on the server that ran the restore. To list the previous data on that server: \
             quorate status")
    ),
    Self::PreviousDataDiffers { .. } => CopiesDiffer(
        verbatim("if a server is down, start it and try again. Otherwise, write each server's etcd-old-… directory to \
             a file with `quorate etcd-snapshot export DIRECTORY FILE`, compare the files with `quorate etcd-snapshot \
             diff ./FILE1 ./FILE2`, and restore the right file")
    ),
    Self::NoDataFromBefore { .. } => NoEarlierData(
        "restore the newest snapshot from before that restore. To list the snapshots: quorate etcd-snapshot ls. The \
         etcd-old-retention setting controls how much previous data is kept"
    ),
}}

/// The reason why a restore was rolled back. All servers use their previous data again.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RestoreRolledBack(pub String);

diagnostic!(RestoreRolledBack => ResetRolledBack("the previous data is in use. Check that server's log, and run the restore again"));
