//! The errors that can occur while resolving the name of a snapshot.

use std::path::PathBuf;
use std::time::Duration;

use quorate_base::error::diagnostic;
use quorate_base::shell;
use quorate_plan::snapshot_select::LATEST;

/// The command that error messages suggest for listing snapshots.
pub(super) const LIST_COMMAND: &str = "quorate etcd-snapshot ls";

/// The command that error messages suggest for listing only the snapshots in object storage.
pub(super) const LIST_S3_COMMAND: &str = "quorate etcd-snapshot ls --s3";

/// How long to wait for object storage if a local snapshot could be used instead.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

/// The reason why a name cannot be resolved to a snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocateError {
    /// A local file and an object have the same name but different contents.
    #[error("two different snapshots are named {name}: {} and {there}", here.display())]
    Ambiguous { name: String, here: PathBuf, there: String },
    /// A server without snapshots of its own has found snapshots of several servers, none of which has a manifest.
    #[error(
        "there are snapshots of several clusters or servers in {}, so {name} is ambiguous: {}",
        places.join(" and "), names.join("; ")
    )]
    SeveralServers { name: String, places: Vec<String>, names: Vec<String> },
    /// Object storage did not respond within `SEARCH_TIMEOUT`.
    #[error("object storage did not respond within {} s", SEARCH_TIMEOUT.as_secs())]
    Timeout,
    #[error("cancelled")]
    Cancelled,
    #[error("found no backups of this cluster in {0}")]
    EmptyFolder(String),
    #[error("{0} is neither a regular file nor a complete copy of a folder of backups, because it has no .metadata")]
    IncompleteCopy(String),
    /// The `s3://` URL does not contain an object key.
    #[error("{0} is not a snapshot URL: expected s3://BUCKET/KEY")]
    NoKey(String),
    #[error("snapshot {name} not found in {}", places.join(" or "))]
    NotFound { name: String, places: Vec<String>, hint: Option<String>, list: &'static str },
    /// The name is `latest`, and the places that were searched contain no snapshots. `archived` names the newest
    /// moment in the archive.
    #[error("snapshot latest not found in {}", places.join(" or "))]
    NoSnapshots { places: Vec<String>, archived: Option<String> },
    /// Some snapshots match the name, but none of them is good.
    #[error("{name} matches no good snapshot in {}: {}", places.join(" or "), why.join("; "))]
    NoneGood { name: String, places: Vec<String>, why: Vec<String>, list: &'static str },
}

/// Returns a hint that describes what the command `list` shows.
fn list_command_hint(list: &str) -> String {
    let which = if list == LIST_S3_COMMAND {
        "all snapshots"
    } else {
        "this server's snapshots (add --all-nodes for all servers)"
    };
    format!("To list {which}, run: {list}")
}

diagnostic! { LocateError {
    Self::Ambiguous { here, there, .. } => SnapshotAmbiguous(
        "specify one of them: {} or {there}",
        shell::quote_path(here)
    ),
    Self::EmptyFolder(_) => NoGoodSnapshot("check the folder, and pass the cluster's token with --token-file"),
    Self::IncompleteCopy(_) => ReadFailed(
        "name a snapshot in it, or copy the folder again with the subdirectories whose names start with a dot"
    ),
    Self::NoKey(url) => Usage("specify a snapshot in the bucket, such as {}/{LATEST}", url.trim_end_matches('/')),
    Self::NotFound { hint: Some(hint), list, .. } => SnapshotNotFound("{hint} {}", list_command_hint(list)),
    Self::NotFound { hint: None, list, .. } => SnapshotNotFound(
        "check the name, or use a path such as ./FILE for a file elsewhere. {}",
        list_command_hint(list)
    ),
    Self::NoSnapshots { archived: Some(name), .. } => SnapshotNotFound(
        "there are no snapshots yet, but the archive of changes has the data. Use {name} instead of latest"
    ),
    Self::NoSnapshots { .. } => SnapshotNotFound(
        "this server has no snapshots yet. To take a snapshot, run: quorate etcd-snapshot save. To list the snapshots \
         of any other servers, run: quorate etcd-snapshot ls --all-nodes"
    ),
    Self::SeveralServers { names, .. } => SnapshotNotFound(
        "specify a snapshot by its full name ({}). These snapshots have no manifests, so if you copied them, also copy the \
         hidden directories .metadata and .keys", names.join(" or ")
    ),
    Self::NoneGood { list, .. } => NoGoodSnapshot(
        "to use one of these snapshots anyway, specify it by its full name. To list the snapshots, run: {list}"
    ),
    Self::Timeout => S3Timeout("try again"),
    Self::Cancelled => Cancelled("try again"),
}}
