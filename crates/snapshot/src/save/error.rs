//! The errors that can occur while taking a snapshot.

use std::io;
use std::path::PathBuf;

use quorate_base::durable::WriteError;
use quorate_base::error::{diagnostic, is_disk_full};
use quorate_base::shell;
use quorate_base::text::format_bytes;
use quorate_etcd::client::ClientError;

use crate::save::space::DiskSpaceError;
use crate::verify::VerifyError;

/// An error that prevented a snapshot from being saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// The disk is too full, or writing failed.
    #[error(transparent)]
    DiskSpace(#[from] DiskSpaceError),
    #[error("etcd's snapshot stream failed after {}", format_bytes(*after))]
    Stream { after: u64, source: ClientError },
    /// The received bytes do not match the hash that etcd sent.
    #[error("the snapshot from etcd does not match the SHA-256 that etcd sent")]
    Hash,
    /// etcd ended the stream early, after this many bytes.
    #[error("etcd's snapshot stream ended after {}, without its SHA-256", format_bytes(*.0))]
    Truncated(u64),
    /// The saved database failed verification.
    #[error("the snapshot was discarded, because the database from etcd is corrupt")]
    Invalid(#[source] VerifyError),
    /// The file cannot be read, or does not decompress to the original data.
    #[error("the saved snapshot cannot be read back")]
    NotReadBack(#[source] io::Error),
    /// The snapshot directory cannot be used.
    #[error("cannot store snapshots in {}: {why}", dir.display())]
    Unusable { dir: PathBuf, why: &'static str },
    #[error("cannot store snapshots in {}: it is a symbolic link to a target that does not exist", .0.display())]
    Dangling(PathBuf),
    /// Other users could replace the snapshots in the directory.
    #[error("refusing to store snapshots in {}: {why}, who could tamper with them before a restore", dir.display())]
    Exposed { dir: PathBuf, why: String },
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The last step failed, and the snapshot file could not be removed afterwards.
    #[error("the snapshot failed, and {} could not be removed", path.display())]
    Leftover {
        path: PathBuf,
        #[source]
        why: Box<SaveError>,
    },
    #[error("the snapshot was cancelled, and its files were removed")]
    Cancelled,
    #[error("internal error: a worker thread of the snapshot panicked")]
    WorkerPanicked,
}

diagnostic! { SaveError [DiskSpace, Write] {
    Self::Stream { .. } | Self::Truncated(_) | Self::Hash => SnapshotStreamFailed(
        "try again. If the error persists, run: quorate status"
    ),
    Self::Invalid(_) => SnapshotCorrupt(
        "this member's data may be damaged. Check the server: quorate status. Then read its log: \
         journalctl -u quorate-server"
    ),
    Self::NotReadBack(_) => SnapshotNotReadBack("check the kernel log (dmesg) for disk errors, and try again"),
    Self::Unusable { .. } => SnapshotDirUnusable(
        "if it is on a share or another disk, mount that. Otherwise, create the directory, or choose another directory"
    ),
    Self::Dangling(dir) => SnapshotDirUnusable(
        "mount the link's target (readlink {}), or choose another directory", shell::quote_path(dir)
    ),
    Self::Exposed { dir, .. } => SnapshotDirExposed(
        { let us = nix::unistd::geteuid(); format!("chown {us} {0} && chmod go-w {0}, or choose another etcd-snapshot-dir", shell::quote_path(dir)) }
    ),
    Self::Leftover { path, .. } => SnapshotLeftover(
        "check the kernel log (dmesg) for disk errors, then remove the file: rm {}",
        shell::quote_path(path)
    ),
    Self::Cancelled => Cancelled("check that the server is running, then try again: quorate status"),
    Self::WorkerPanicked => InternalError("try again. If the error persists, run: quorate status"),
}
    fn is_out_of_space(&self) -> bool {
        match self {
            Self::DiskSpace(DiskSpaceError::Space(_)) => true,
            Self::DiskSpace(DiskSpaceError::Write(error)) | Self::Write(error) => is_disk_full(&error.source),
            _ => false,
        }
    }
}
