//! The errors that can occur while reading the archive.

use quorate_base::error::{OUT_OF_MEMORY_ADVICE, diagnostic};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::{ArchivePoint, NearestWindows};

use crate::archive::describe::nearest_moments;

/// The reason why a moment cannot be restored, or why the archive fails a check.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("there is no archive of this cluster's changes in {}", places.join(" or "))]
    Empty { places: Vec<String>, newest_snapshot: Option<String> },
    #[error("{moment} cannot be restored, because {why}")]
    Gap { moment: String, why: String, nearest: Box<NearestWindows> },
    #[error("the archive ends before {moment}: the snapshot {snapshot} has newer data")]
    Outdated { moment: String, snapshot: String, nearest: Box<NearestWindows> },
    #[error("revision {revision} exists on several timelines, because the cluster was restored or went back")]
    Ambiguous { revision: i64, timelines: Vec<Timeline> },
    #[error(
        "revision {} can only be restored from before a reset, and the current cluster may have other data at that \
         revision",
        .0.revision
    )]
    BeforeReset(ArchivePoint),
    #[error("{moment} is ambiguous, because {why}")]
    AmbiguousTime { moment: String, why: String, choices: Vec<String> },
    #[error("this lookup needs more than {0} segments, because the snapshots around it are too far apart")]
    TooManySegments(usize),
    #[error("{}", .0.join("; "))]
    Damaged(Vec<String>),
    #[error("{}", .0.join("; "))]
    Unreadable(Vec<String>),
    #[error("there is not enough memory to read {0}")]
    OutOfMemory(String),
    #[error("the data for {moment} may be outdated, because {why}")]
    Uncertain { moment: String, why: String, point: ArchivePoint },
    #[error("replaying the archive up to {snapshot} gives the hash {found}, but that snapshot has the hash {expected}")]
    Mismatch { snapshot: String, found: u32, expected: u32 },
    #[error("no file in the archive has a valid signature: {}", .0.join("; "))]
    Untrusted(Vec<String>),
    #[error("the archive is encrypted, and was written with a token that is not available here")]
    OtherToken,
    #[error("the signature of {0} is invalid, so the file was renamed or was not written by this cluster")]
    InvalidSignature(String),
    #[error("the replay was cancelled")]
    Cancelled,
}

diagnostic! { ArchiveError {
    Self::Empty { newest_snapshot: Some(name), .. } => NoArchive(
        "use the newest snapshot instead, which is {name}. To list all snapshots, run: quorate etcd-snapshot ls"
    ),
    Self::Empty { .. } => NoArchive(
        "check that etcd-archive is on. On a new machine, configure the bucket and the token. To use a snapshot \
         instead, run: quorate etcd-snapshot ls"
    ),
    Self::Gap { nearest, .. } => ArchiveGap(
        "{}. In a cluster, another server may have these changes", nearest_moments(nearest)
    ),
    Self::Outdated { snapshot, nearest, .. } => ArchiveGap("use {snapshot}. Otherwise, {}", nearest_moments(nearest)),
    Self::Ambiguous { revision, timelines } => SnapshotAmbiguous(
        "use {}. To see when each timeline was written, run: quorate etcd-snapshot changes --windows",
        timelines.iter().map(|timeline| format!("@{revision}:{timeline}")).collect::<Vec<_>>().join(" or ")
    ),
    Self::BeforeReset(point) => SnapshotAmbiguous(
        "to use the data of the cluster before the reset, name its timeline: {point}. To list the other moments, run: \
         quorate etcd-snapshot changes --windows"
    ),
    Self::AmbiguousTime { choices, .. } => SnapshotAmbiguous(
        "use {}. To find another revision, run: quorate etcd-snapshot changes", choices.join(" or ")
    ),
    Self::TooManySegments(_) => RequestRefused(
        "use a snapshot instead, and take snapshots more often. To list them, run: quorate etcd-snapshot ls"
    ),
    Self::Mismatch { snapshot, .. } => ChangesCorrupt(
        "keep all files, because either the snapshot or the archive and its older base can be wrong. To find out, \
         export the snapshot's revision from another server's own archive: quorate etcd-snapshot export @REVISION FILE \
         --etcd-s3=false. Then compare: quorate etcd-snapshot diff {snapshot} FILE. If they differ, the snapshot is \
         wrong, so move it out of the backups. Either way, check the members: quorate etcdctl endpoint hashkv --cluster"
    ),
    Self::Damaged(_) => ChangesCorrupt(
        "take a snapshot now, so that later moments do not depend on these files: quorate etcd-snapshot save. Then \
         move the damaged files out of the archive, but keep them"
    ),
    Self::Unreadable(_) => ReadFailed(
        "keep these files, because they may be intact. Fix the cause and try again, or run this on another server"
    ),
    Self::OutOfMemory(_) => OutOfMemory(OUT_OF_MEMORY_ADVICE),
    Self::Uncertain { point, .. } => ArchiveGap(
        "choose a revision instead of a time: quorate etcd-snapshot changes. To accept the last revision that is known \
         to be earlier, use {point}"
    ),
    Self::Untrusted(_) => SnapshotSignatureInvalid(
        "pass the cluster's newest token with --token-file FILE, or use a snapshot: quorate etcd-snapshot ls"
    ),
    Self::OtherToken => SnapshotKeyMissing("pass the cluster's newest token with --token-file FILE"),
    Self::InvalidSignature(_) => SnapshotSignatureInvalid("find out who can write there, and then move the file out of the archive"),
    Self::Cancelled => Cancelled("run the same command again"),
}}
