//! Retired data, which is a previous etcd data directory that quorate has moved aside, as the status reports it.

use std::path::PathBuf;

use quorate_plan::command::CliInvocation;
use quorate_plan::restore::RetiredReason;
use serde::{Deserialize, Serialize};

/// One retired directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredData {
    pub path: PathBuf,
    /// The timestamp in the directory's name, in seconds since 1970.
    pub second: u64,
    /// The size of the directory.
    pub bytes: u64,
    /// The writes in this data that the cluster lacks. If this is set, the directory is never deleted automatically.
    #[serde(default)]
    pub missing: Option<MissingWrites>,
    /// True if an operator has discarded those writes with an undo.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_undone: bool,
    /// True if this data is from a cluster whose members differed, and nothing has shown which side was right. An undo
    /// of all servers refuses such data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disputed: bool,
    /// Why the data was replaced, or `None` if an earlier version of quorate retired it.
    #[serde(default)]
    pub reason: Option<RetiredReason>,
    /// The ID of the restore of all servers that replaced the data.
    #[serde(default)]
    pub operation: Option<String>,
    /// The last revision in the database, if it can be read. The WAL may contain newer revisions.
    #[serde(default)]
    pub revision: Option<i64>,
    /// The flags for `quorate server` that return to this data. It is empty if there is no readable database.
    #[serde(default)]
    pub undo: String,
}

impl RetiredData {
    /// Returns the command that returns to this data, which must be run on this server while quorate is stopped.
    /// Returns `None` if there is no readable database.
    pub fn command(&self, invocation: &CliInvocation) -> Option<String> {
        (!self.undo.is_empty()).then(|| invocation.server(&self.undo))
    }
}

/// The contents of `missing-writes.json`, which marks retired data that contains writes that the cluster lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingWrites {
    /// The number of changes to keys and authentication after the last entry that the cluster has. It is 0 if they
    /// could not be counted.
    pub writes: u64,
}
