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
/// What to do after a recovery if the servers that did not respond turn out to be serving.
pub(super) const UNDO_ADVICE: &str = "leave them running, and undo this operation";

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
    /// Gives a single total. The archive counts each key of a revision, but may end before the current data.
    fn describe(&self) -> String {
        let prefixes = self.discards.map(|discards| discards.prefixes.as_slice()).unwrap_or_default();
        let archived: u64 = prefixes.iter().map(|one| one.changes).sum();
        let total = self.loss.revisions.map(|revisions| revisions.max(archived));

        let each: Vec<String> = prefixes.iter().map(|one| format!("{} under {}", one.changes, one.prefix)).collect();
        let examples = if each.is_empty() { String::new() } else { format!(", including {}", sentence_list(&each)) };

        match (total, self.is_serving) {
            (Some(0), true) => "This discards all later changes, but there are none so far".to_owned(),
            (Some(0), false) => "No key has changed since then".to_owned(),
            (Some(count), true) => format!("This discards all later changes: {count} so far{examples}"),
            (Some(count), false) => format!("This discards {}{examples}", plural(count, "later change")),
            (None, _) => format!("This discards any later changes{examples}"),
        }
    }
}

pub(super) fn sentence_list(nodes: &[String]) -> String {
    listed(&nodes.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Says that `nodes` did not respond, and gives `advice` in case they are only cut off.
pub(super) fn silent_servers(nodes: &[String], advice: &str) -> String {
    let subject = if nodes.len() == 1 { "other servers are" } else { "they are" };
    format!(
        "{} did not respond. If {subject} still serving clients behind a network partition, {advice}",
        sentence_list(nodes)
    )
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
    fn loss_has_one_total_that_is_never_below_the_number_of_revisions() {
        let prefix = |prefix: &str, changes| PrefixChanges { prefix: prefix.into(), changes };
        let archived = DiscardedChanges { prefixes: vec![prefix("/a/", 12), prefix("/b/", 7)], complete: true };

        for (revisions, discards, is_serving, expected) in [
            (Some(5), Some(&archived), false, "19 later changes, including 12 under /a/ and 7 under /b/"),
            (Some(4900), Some(&archived), false, "4900 later changes, including 12 under /a/ and 7 under /b/"),
            (Some(5), Some(&archived), true, "all later changes: 19 so far, including 12 under /a/ and 7 under /b/"),
            (None, Some(&archived), false, "any later changes, including 12 under /a/ and 7 under /b/"),
            (Some(5), None, false, "5 later changes"),
            (Some(5), None, true, "all later changes: 5 so far"),
            (Some(0), None, true, "all later changes, but there are none so far"),
            (None, None, false, "any later changes"),
        ] {
            let loss = RestoreLoss { revisions, ..RestoreLoss::default() };
            assert_eq!(PlannedLoss { loss, discards, is_serving }.describe(), format!("This discards {expected}"));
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
