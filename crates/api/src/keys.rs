//! The requests and responses of the key browser's routes, under `/v1/keys`.
//!
//! Keys and prefixes are in the form that [`quorate_snapshot::display::escape_key`] produces. Values are only
//! described, and never sent in full.

use quorate_base::error::ErrorReport;
use quorate_base::shell::quote;
use quorate_snapshot::display::ValueDescription;
use serde::{Deserialize, Serialize};

use crate::copy_back::CopyBackSummary;
use crate::requester::Requester;

/// Selects the data to read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeySource {
    /// The name of a snapshot, a moment, or an empty string for the live data. A response replaces a name such as
    /// `latest` or `@-15m` with a name that always refers to the same data.
    pub source: String,
    /// The `handle` from an earlier response with this `source`. If the server still has that snapshot open, it does
    /// not open it again.
    pub handle: String,
}

impl KeySource {
    pub const fn is_live(&self) -> bool {
        self.source.is_empty()
    }
}

/// The request for `POST /v1/keys`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListKeysRequest {
    #[serde(flatten)]
    pub from: KeySource,
    pub prefix: String,
    /// The last key of the previous page, or an empty string for the first page.
    pub after: String,
}

/// One page of keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListKeysResponse {
    #[serde(flatten)]
    pub from: KeySource,
    pub revision: i64,
    /// For a moment, the RFC 3339 time at which `revision` was recorded.
    pub recorded: Option<String>,
    /// Says why the data of a snapshot or moment may be wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    pub items: Vec<ListedKey>,
    pub has_more: bool,
    /// The number of matching keys on this page and all later pages. For a snapshot, it is only known on the first
    /// page.
    pub count: Option<u64>,
    /// The first folders directly below the prefix. They are only listed on the first of several pages.
    pub folders: Vec<ListedFolder>,
    /// The reason why the keys of a snapshot could not be compared with the live data.
    pub live_failure: Option<ErrorReport>,
}

/// A prefix that ends with a slash.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedFolder {
    pub prefix: String,
    /// The number of keys with the prefix.
    pub count: u64,
}

/// A key in a listing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedKey {
    pub key: String,
    pub mod_revision: i64,
    /// The size of the value in bytes.
    pub size: u64,
    /// The start of a text value, or the description of a binary value.
    pub preview: String,
    /// For a key in a snapshot, its state in the live data.
    pub live: Option<LiveState>,
}

/// How the live data compares with a key in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LiveState {
    Same,
    Changed,
    Missing,
}

/// The request for `POST /v1/keys/history`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyHistoryRequest {
    #[serde(flatten)]
    pub from: KeySource,
    pub key: String,
    /// Lists only the changes before this revision.
    pub before: Option<i64>,
    /// The maximum number of changes to list.
    pub limit: usize,
}

/// A key's value and its most recent changes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyHistoryResponse {
    #[serde(flatten)]
    pub from: KeySource,
    pub revision: i64,
    /// The value at `revision`, or `None` if the key does not exist.
    pub current: Option<KeyVersion>,
    /// The changes, newest first.
    pub changes: Vec<KeyHistoryEntry>,
    /// Says why the data of a snapshot or moment may be wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// One change to a key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyHistoryEntry {
    pub revision: i64,
    /// The new value, or `None` if the key was deleted.
    pub put: Option<KeyVersion>,
}

/// One version of a key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyVersion {
    pub mod_revision: i64,
    /// The number of times that the key has been written since it was created.
    pub version: i64,
    pub has_lease: bool,
    /// The size of the value in bytes.
    pub size: u64,
    /// The SHA-256 of the whole value, in hexadecimal.
    pub sha256: String,
    pub value: ValueDescription,
    /// The fields or strings of a Kubernetes object, unless it is very large.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
}

/// The request for `POST /v1/keys/copy-back`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "the format is released")]
pub struct CopyKeysRequest {
    #[serde(flatten)]
    pub from: KeySource,
    pub prefix: String,
    /// Selects only the key that equals `prefix`.
    #[serde(default)]
    pub exact: bool,
    /// Selects only the keys that were deleted in the revision after `revision`. The prefix may then be empty.
    #[serde(default)]
    pub deleted: bool,
    /// Reverts the changes in the revision after `revision`, as `quorate revert` does.
    #[serde(default)]
    pub revert: bool,
    /// Skips the keys that have or had a lease. `deleted` and `revert` imply this.
    #[serde(default)]
    pub skip_leased: bool,
    /// Includes the current and the earlier values in a preview.
    #[serde(default)]
    pub show_values: bool,
    /// Copies the keys as they were at this revision.
    #[serde(default)]
    pub revision: Option<i64>,
    #[serde(default)]
    pub overwrite: bool,
    /// The `plan` from a preview. Keys are only written if the plan is still the same.
    #[serde(default)]
    pub plan: String,
    /// Who has asked for this, for the server's log.
    #[serde(default = "Requester::unknown")]
    pub requested_by: Requester,
}

impl CopyKeysRequest {
    /// Returns the command that makes the same kind of repair. `keys` are the flags that select the keys. `source` is
    /// the name of the data, and `last` is its revision, if that is known.
    #[must_use]
    pub fn command_line(&self, keys: &str, source: &str, last: Option<i64>) -> String {
        let timeline = source.split_once(':').map_or_default(|(_, timeline)| format!(":{timeline}"));
        let at = |revision: i64| quote(&format!("{revision}{timeline}"));
        let undone = self.revision.map(|before| before.saturating_add(1)).or(last);
        let earlier = self.revision.or(last);

        match undone {
            Some(undone) if self.deleted => format!("quorate undelete {keys} --since={undone} --until={}", at(undone)),
            Some(undone) if self.revert => {
                format!("quorate revert {keys} --to={} --until={}", at(undone - 1), at(undone))
            }
            // copy-back --overwrite would turn a lock into a permanent key.
            _ if self.skip_leased && self.overwrite => {
                format!("quorate revert {keys} --to={}", earlier.map_or_else(|| quote(source), at))
            }
            _ => {
                let revision = self.revision.map_or_default(|revision| format!(" --rev={revision}"));
                let policy = if self.overwrite {
                    " --overwrite"
                } else if self.skip_leased {
                    " --skip-leased"
                } else {
                    ""
                };
                format!("quorate etcd-snapshot copy-back {} {keys}{revision}{policy}", quote(source))
            }
        }
    }
}

/// The preview or the result of a copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyKeysResponse {
    #[serde(flatten)]
    pub from: KeySource,
    /// The revision from which the keys are copied.
    pub revision: i64,
    /// A checksum of the keys and values to write, and of the live values that they overwrite.
    pub plan: String,
    pub summary: CopyBackSummary,
    /// The first keys to write.
    pub first: Vec<PlannedKey>,
    /// The first keys that are skipped because of a lease.
    pub skipped_leased: Vec<String>,
    /// The first keys that a revert leaves alone, because they have changed again.
    pub skipped_changed: Vec<String>,
    /// The `revert` of the request. Servers before 0.6.0 ignore that field, and so do not repeat it.
    pub revert: bool,
    pub notes: Vec<String>,
}

/// A key that a copy writes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PlannedKey {
    pub key: String,
    pub overwrites: bool,
    pub had_lease: bool,
    /// The start of the value in etcd, if the values were requested and the key exists.
    pub current: Option<String>,
    /// The start of the value that is written, if the values were requested.
    pub restored: Option<String>,
    /// If the values were requested and are Kubernetes objects, the fields or strings that the write removes (`-`) and
    /// adds (`+`).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub differences: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_command_treats_leased_keys_as_the_request_does() {
        for (skip_leased, overwrite, expected) in [
            (false, false, "copy-back"),
            (false, true, "--overwrite"),
            (true, false, "--all --skip-leased"),
            (true, true, "revert --all --to=7:c1-1"),
        ] {
            let request = CopyKeysRequest { skip_leased, overwrite, ..CopyKeysRequest::default() };
            let command = request.command_line("--all", "@7:c1-1", Some(7));
            assert!(command.contains(expected), "{command}");
        }
    }
}
