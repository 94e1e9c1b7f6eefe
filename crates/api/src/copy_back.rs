//! Counts what a copy has done with each of the selected keys.

use std::fmt::Write as _;

use quorate_base::text::{format_bytes, plural};
use serde::{Deserialize, Serialize};

/// The result of a copy or a dry run, as printed by `-o json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyBackSummary {
    pub snapshot: String,
    /// The first entry of `prefixes`, or an empty string.
    pub prefix: String,
    pub prefixes: Vec<String>,
    pub namespaces: Vec<String>,
    pub excluded: Vec<String>,
    /// True if nothing was written, and the counts describe what would happen.
    pub dry_run: bool,
    /// False if the copy ended before all keys were written.
    pub complete: bool,
    /// The number of selected keys in the snapshot.
    pub keys: usize,
    /// Keys that did not exist and were written.
    pub copied: usize,
    /// Keys that existed with a different value and were overwritten.
    pub overwritten: usize,
    /// Keys that already existed and were left unchanged.
    pub existing: usize,
    /// The keys among `existing` that a client wrote after they had been compared.
    #[serde(skip)]
    pub changed: Vec<Vec<u8>>,
    /// Keys that a revert has deleted.
    #[serde(skip)]
    pub deleted: usize,
    /// Keys that may or may not have been written, because etcd did not respond.
    pub unknown: usize,
    /// Keys that exceed etcd's maximum request size.
    pub too_large: Vec<String>,
    /// Written keys that had a lease in the snapshot, and no longer have a lease.
    pub without_lease: usize,
    /// The total size of the written values.
    pub bytes: u64,
}

impl CopyBackSummary {
    /// Returns the number of selected keys that need no further write.
    pub const fn finished_keys(&self) -> usize {
        self.copied + self.overwritten + self.deleted + self.existing
    }

    /// Describes the counts in one line.
    pub fn to_text(&self) -> String {
        let (copy, skip) =
            if self.dry_run { ("nothing was written; would copy", "would skip") } else { ("copied", "skipped") };
        let written = self.copied + self.overwritten;
        let mut text = format!("{copy} {} ({})", plural(written, "key"), format_bytes(self.bytes));

        if self.overwritten > 0 {
            let _ = write!(text, ", overwriting {}", plural(self.overwritten, "existing key"));
        }
        if self.deleted > 0 {
            let _ = write!(text, "; deleted {}", plural(self.deleted, "key"));
        }
        if self.existing > 0 {
            let _ = write!(text, "; {skip} {}", plural(self.existing, "existing key"));
        }

        let ended = self.finished_keys() + self.unknown + self.too_large.len();
        for (what, count) in [
            ("unconfirmed because etcd did not respond", self.unknown),
            ("not written", self.keys.saturating_sub(ended)),
        ] {
            if count > 0 {
                let _ = write!(text, "; {} {what}", plural(count, "key"));
            }
        }

        text
    }
}
