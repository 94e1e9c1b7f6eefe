//! Lists the keys in the plan of `undelete` or `revert`, as text and as JSON, without copying them.

use std::fmt::Write as _;

use quorate_api::keys::PlannedKey;
use quorate_base::text::escape_control;
use quorate_recovery::copy_back::plan::{MAX_LISTED_KEYS, RepairPlan};
use quorate_snapshot::display::escape_key;
use serde::{Serialize, Serializer};

use crate::cli::key_argument::{key_item, shortened_key};
use crate::cli::output::{self, plural};

/// Serializes keys as a list of objects with `key` or `key_hex`.
pub(super) struct KeyItems<I>(pub I);

impl<'a, I: Iterator<Item = &'a Vec<u8>> + Clone> Serialize for KeyItems<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone().map(|key| key_item(key)))
    }
}

/// The text of a plan.
pub(super) struct PlanText {
    pub text: String,
    limit: usize,
}

impl PlanText {
    pub(super) const fn new(is_dry_run: bool) -> Self {
        Self { text: String::new(), limit: if is_dry_run { usize::MAX } else { MAX_LISTED_KEYS } }
    }

    pub(super) fn row(&mut self, label: &str, value: &str) {
        self.text += &output::labelled_row(label, &escape_control(value));
    }

    /// Lists `keys`, unless there are none. `[one, many]` follow their number.
    pub(super) fn keys<'a>(
        &mut self,
        label: &str,
        [one, many]: [&str; 2],
        keys: impl Iterator<Item = &'a Vec<u8>> + Clone,
    ) {
        let count = keys.clone().count();
        if count > 0 {
            self.row(label, &format!("{} {}", plural(count, "key"), if count == 1 { one } else { many }));
        }
        for key in keys.take(self.limit) {
            let _ = writeln!(self.text, "{:14}{}", "", shortened_key(key));
        }
        if count > self.limit {
            let _ = writeln!(self.text, "{:14}and {} more; --dry-run lists them all", "", count - self.limit);
        }
    }

    pub(super) fn values(&mut self, planned: &[PlannedKey]) {
        for PlannedKey { key, current, restored, .. } in planned {
            self.row("value", key);
            for (when, value) in [("now:", current), ("after:", restored)] {
                let _ =
                    writeln!(self.text, "{:14}{when:7}{}", "", escape_control(value.as_deref().unwrap_or("(no key)")));
            }
        }
    }

    pub(super) fn notes(&mut self, notes: &[String]) {
        for note in notes {
            // A command in a note must stay on one line, so that it can be copied.
            self.text += "  note      ";
            self.text += output::format_advice(note, 12).trim_start();
        }
    }
}

/// Lists the keys that would be written, with `+` for a missing key and `~` for a key that would be overwritten.
pub(super) fn key_lines(wanted: &RepairPlan) -> String {
    let line =
        |key: &Vec<u8>| format!("{} {}\n", if wanted.differing.contains_key(key) { '~' } else { '+' }, escape_key(key));
    wanted.keys.keys().map(line).collect()
}
