//! The sentences in which `quorate restore`, `server --cluster-reset` and `etcd snapshot-restore` describe their plans
//! and results. Each fact starts a line, so that the three commands read alike.

use std::fmt::Write as _;

use quorate_base::clock;
use quorate_base::error::for_this_host;
use quorate_base::text::{escape_control, format_ago};
use quorate_plan::command::listed;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::archive::recent::DiscardedChanges;
use quorate_snapshot::fetch::BackupOrigin;

use crate::cli::output::{self, DEFAULT_WIDTH, plural};

pub(super) const DRY_RUN_SENTENCE: &str = "Dry run: nothing was changed.";

/// The text of a plan or a result.
#[derive(Default)]
pub(super) struct PlanText(pub String);

impl PlanText {
    /// Adds a sentence, and its period if that is missing.
    pub(super) fn sentence(&mut self, sentence: &str) {
        let sentence = escape_control(&for_this_host(sentence));
        let period = if sentence.ends_with(['.', ':']) { "" } else { "." };
        let _ = writeln!(self.0, "{}", output::wrap_text(&format!("{sentence}{period}"), 0, DEFAULT_WIDTH));
    }

    /// Adds a sentence whose commands are meant to be copied.
    pub(super) fn advice(&mut self, advice: &str) {
        self.0 += &output::format_advice(advice, 0);
    }

    pub(super) fn note(&mut self, note: &str) {
        self.sentence(&format!("Note: {note}"));
    }

    /// Says which cluster the backup is from. The ID of its timeline is only given if there is another history.
    pub(super) fn origin(&mut self, origin: &BackupOrigin) {
        let cluster = if output::is_verbose() { None } else { origin.cluster.as_ref() };
        if let Some(from) = cluster.or(origin.timeline.as_ref()) {
            self.sentence(&format!("The data is from {from}"));
        }
    }

    /// Says what is discarded. `counts_leases` is true if a note will count the dropped leases.
    pub(super) fn loss(&mut self, loss: &PlannedLoss<'_>, counts_leases: bool) {
        self.sentence(&loss.describe());
        if loss.is_serving && loss.discards.is_some() {
            self.sentence("To undo only some of them, use `quorate revert` or `quorate undelete` instead");
        }
        if loss.loss.drops_leases && !counts_leases {
            self.sentence("Keys with a lease are dropped, unless you add --keep-leases");
        }
    }

    /// Warns about the servers that do not take part.
    pub(super) fn excluded(&mut self, nodes: &[String]) {
        if nodes.is_empty() {
            return;
        }
        self.sentence(&format!(
            "This leaves out {}. A quorate server that returns copies the restored data",
            sentence_list(nodes)
        ));
        self.sentence(
            "Warning: Do not continue if the missing servers may still be serving clients behind a network partition",
        );
    }
}

/// What a backup lacks of the current data.
pub(super) struct PlannedLoss<'a> {
    pub loss: RestoreLoss,
    /// The later changes by prefix, if the archive has them.
    pub discards: Option<&'a DiscardedChanges>,
    /// True if clients can still write between the plan and the restore.
    pub is_serving: bool,
}

impl PlannedLoss<'_> {
    /// Gives a single count. The archive counts changed keys, so it takes precedence over the number of revisions.
    fn describe(&self) -> String {
        let prefixes = self.discards.map(|discards| discards.prefixes.as_slice()).unwrap_or_default();
        let archived: u64 = prefixes.iter().map(|one| one.changes).sum();
        let is_exact = self.loss.revisions.is_some() && self.discards.is_some_and(|discards| discards.complete);

        let each: Vec<String> = prefixes.iter().map(|one| format!("{} under {}", one.changes, one.prefix)).collect();
        let each = sentence_list(&each);

        match (self.loss.revisions, self.is_serving) {
            (_, true) if archived > 0 && is_exact => format!("This discards all later changes, so far {each}"),
            (_, false) if archived > 0 && is_exact => {
                format!("This discards {}: {each}", plural(archived, "later change"))
            }
            _ if archived > 0 => format!("This discards all later changes, including {each}"),
            (Some(0), true) => "This discards all later changes, but there are none so far".to_owned(),
            (Some(0), false) => "No key has changed since then".to_owned(),
            (Some(count), true) => format!("This discards all later changes, so far {count}"),
            (Some(count), false) => format!("This discards {}", plural(count, "later change")),
            (None, _) => "This discards any later changes".to_owned(),
        }
    }
}

pub(super) fn sentence_list(nodes: &[String]) -> String {
    listed(&nodes.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Returns the age of a time that is given in Unix seconds.
pub(super) fn age(seconds: u64) -> String {
    format_ago(seconds, clock::unix_seconds(clock::now()))
}

/// Returns when the backup was taken, in Unix seconds.
pub(super) fn taken_at(origin: &BackupOrigin) -> Option<u64> {
    origin.time.as_deref().and_then(clock::parse_rfc3339).map(clock::unix_seconds)
}

/// Names a backup, followed by its time and size in parentheses. With `--verbose`, it adds the path and the revision.
pub(super) fn describe_backup(origin: &BackupOrigin, keys: Option<u64>) -> String {
    let taken = taken_at(origin);
    let is_snapshot = origin.moment.is_none();

    let mut facts = Vec::new();
    if is_snapshot {
        facts.extend(taken.map(|seconds| zoned_second(seconds * 1000)));
    }
    facts.extend(taken.map(age));
    facts.extend(keys.map(|keys| plural(keys, "key")));

    if !output::is_verbose() {
        return with_facts(origin.short_name(), &facts);
    }
    if is_snapshot {
        facts.extend(origin.revision.map(|revision| format!("revision {revision}")));
    }
    with_facts(origin.moment.as_ref().or(origin.location.as_ref()).unwrap_or(&origin.name), &facts)
}

pub(super) fn with_facts(name: &str, facts: &[String]) -> String {
    if facts.is_empty() { name.to_owned() } else { format!("{name} ({})", facts.join(", ")) }
}

#[cfg(test)]
mod tests {
    use quorate_snapshot::archive::recent::PrefixChanges;

    use super::*;

    #[test]
    fn loss_has_one_count_and_is_only_exact_if_all_writes_are_known() {
        let discards = |complete| DiscardedChanges {
            prefixes: vec![
                PrefixChanges { prefix: "/a/".into(), changes: 12 },
                PrefixChanges { prefix: "/b/".into(), changes: 7 },
            ],
            complete,
        };

        for (revisions, discards, is_serving, expected) in [
            (Some(5), Some(discards(true)), false, "This discards 19 later changes: 12 under /a/ and 7 under /b/"),
            (
                Some(5),
                Some(discards(true)),
                true,
                "This discards all later changes, so far 12 under /a/ and 7 under /b/",
            ),
            (
                Some(5),
                Some(discards(false)),
                false,
                "This discards all later changes, including 12 under /a/ and 7 under /b/",
            ),
            (
                None,
                Some(discards(true)),
                false,
                "This discards all later changes, including 12 under /a/ and 7 under /b/",
            ),
            (Some(5), None, false, "This discards 5 later changes"),
            (Some(5), None, true, "This discards all later changes, so far 5"),
            (Some(0), None, false, "No key has changed since then"),
            (Some(0), None, true, "This discards all later changes, but there are none so far"),
            (None, None, false, "This discards any later changes"),
        ] {
            let loss = RestoreLoss { revisions, ..RestoreLoss::default() };
            assert_eq!(PlannedLoss { loss, discards: discards.as_ref(), is_serving }.describe(), expected);
        }
    }

    #[test]
    fn backup_is_named_by_its_url_unless_it_is_on_this_server() {
        let snapshot = |location: &str| BackupOrigin {
            name: "daily".into(),
            location: Some(location.into()),
            ..BackupOrigin::default()
        };
        let moment = BackupOrigin {
            moment: Some("the data from before 08:40, at revision 7".into()),
            revision: Some(7),
            ..BackupOrigin::default()
        };

        assert_eq!(describe_backup(&snapshot("/snapshots/daily"), Some(8)), "daily (8 keys)");
        assert_eq!(describe_backup(&snapshot("s3://backups/daily"), None), "s3://backups/daily");
        assert_eq!(describe_backup(&moment, Some(1)), "the data from before 08:40 (1 key)");
    }
}
