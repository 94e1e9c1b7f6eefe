//! The text in which every command that restores or exports a backup describes its plan and its result.
//! [`PlanOutline::render`] puts the lines in order. Each fact starts a line.

use std::fmt::Write as _;

use quorate_base::clock;
use quorate_base::error::for_this_host;
use quorate_base::text::{escape_control, format_ago};
use quorate_plan::command::listed;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_plan::restore::note::{NoteKind, PlanNote};
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::archive::recent::DiscardedChanges;
use quorate_snapshot::provenance::BackupOrigin;

use crate::cli::output::{self, DEFAULT_WIDTH, plural};

pub(super) const DRY_RUN_SENTENCE: &str = "Dry run: nothing was changed.";
/// What to do after a recovery if the servers that did not respond turn out to be serving.
pub(super) const UNDO_ADVICE: &str = "leave them running, and undo this operation";

/// The parts of a plan or a result.
#[derive(Default)]
pub(super) struct PlanOutline<'a> {
    /// Says what is restored where. It may be empty.
    pub headline: String,
    pub origin: Option<&'a BackupOrigin>,
    /// The lines about the loss, the servers and the next steps.
    pub body: PlanText,
    pub notes: Vec<PlanNote>,
}

impl PlanOutline<'_> {
    /// Returns the headline, the warnings with the gravest first, the origin, the body and the remaining notes.
    pub(super) fn render(mut self) -> String {
        let is_verbose = output::is_verbose();
        self.notes.retain(|note| note.kind != NoteKind::Origin && (is_verbose || note.kind != NoteKind::Detail));
        self.notes.sort_by_key(|note| note.kind);
        let (warnings, notes): (Vec<_>, Vec<_>) = self.notes.into_iter().partition(|note| note.kind.is_warning());

        let mut text = PlanText::default();
        if !self.headline.is_empty() {
            text.sentence(&self.headline);
        }
        for warning in warnings {
            text.sentence(&format!("Warning: {}", warning.message));
        }

        let from = self
            .origin
            .and_then(|origin| if is_verbose { origin.timeline.as_deref() } else { origin.cluster_to_mention() });
        if let Some(from) = from {
            text.sentence(&format!("The data is from {from}"));
        }

        text.0 += &self.body.0;
        for note in notes {
            text.note(&note.message);
        }
        text.0
    }
}

/// Lines of a plan or a result.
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

    /// Says what is discarded.
    pub(super) fn loss(&mut self, loss: &PlannedLoss<'_>) {
        if let Some(lost) = loss.describe() {
            self.sentence(&lost);
        }
        if loss.is_serving && loss.discards.is_some() {
            self.sentence("To undo only some of them, use `quorate revert` or `quorate undelete` instead");
        }
    }

    /// Warns about the servers that do not take part.
    pub(super) fn excluded(&mut self, nodes: &[String]) {
        if nodes.is_empty() {
            return;
        }
        let (verb, subject) = if nodes.len() == 1 { ("gets", "it starts") } else { ("get", "they start") };
        self.sentence(&format!("{} {verb} the restored data when {subject}", sentence_list(nodes)));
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
    /// False on a new machine, where a warning names any newer data instead.
    pub replaces_data: bool,
}

impl PlannedLoss<'_> {
    /// Gives a single total, or `None` if nothing is lost. The archive counts each key of a revision, but may end
    /// before the current data.
    fn describe(&self) -> Option<String> {
        let prefixes = self.discards.map_or_default(|discards| discards.prefixes.as_slice());
        let archived: u64 = prefixes.iter().map(|one| one.changes).sum();
        let total = self.loss.revisions.map(|revisions| revisions.max(archived));

        let each: Vec<String> = prefixes.iter().map(|one| format!("{} under {}", one.changes, one.prefix)).collect();
        let is_complete = self.discards.is_some_and(|discards| discards.complete);
        let examples = match prefixes {
            [] => String::new(),
            [only] if is_complete && total == Some(1) => format!(", under {}", only.prefix),
            [only] if is_complete && total == Some(only.changes) => format!(", all under {}", only.prefix),
            _ => format!(", including {}", sentence_list(&each)),
        };

        // A revision that the archive lacks may have changed many keys.
        let bound = if is_complete { "" } else { "at least " };
        Some(match (total, self.is_serving) {
            (Some(0), true) => "This discards all later changes, but no key has changed so far".to_owned(),
            (Some(0), false) => "No key has changed since then".to_owned(),
            (Some(count), true) => format!("This discards {bound}{} so far{examples}", plural(count, "later change")),
            (Some(count), false) => format!("This discards {bound}{}{examples}", plural(count, "later change")),
            (None, _) if !self.replaces_data => return None,
            (None, _) => format!("This discards any later changes{examples}"),
        })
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
        facts.push(taken.map_or_else(|| "time unknown".to_owned(), |seconds| zoned_second(seconds * 1000)));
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
    fn loss_has_one_total_that_is_only_exact_if_the_archive_is_complete() {
        let prefix = |prefix: &str, changes| PrefixChanges { prefix: prefix.into(), changes };
        let archived = DiscardedChanges { prefixes: vec![prefix("/a/", 12), prefix("/b/", 7)], complete: true };
        let one_prefix = DiscardedChanges { prefixes: vec![prefix("/app/", 7)], complete: true };
        let incomplete = DiscardedChanges { complete: false, ..one_prefix.clone() };

        for (revisions, discards, is_serving, expected) in [
            (Some(5), Some(&archived), false, "19 later changes, including 12 under /a/ and 7 under /b/"),
            (Some(4900), Some(&archived), false, "4900 later changes, including 12 under /a/ and 7 under /b/"),
            (Some(5), Some(&archived), true, "19 later changes so far, including 12 under /a/ and 7 under /b/"),
            (None, Some(&archived), false, "any later changes, including 12 under /a/ and 7 under /b/"),
            (Some(5), None, false, "at least 5 later changes"),
            (Some(5), None, true, "at least 5 later changes so far"),
            (Some(7), Some(&one_prefix), false, "7 later changes, all under /app/"),
            (Some(3), Some(&incomplete), false, "at least 7 later changes, including 7 under /app/"),
            (Some(8), Some(&one_prefix), false, "8 later changes, including 7 under /app/"),
            (Some(0), None, true, "all later changes, but no key has changed so far"),
            (None, None, false, "any later changes"),
        ] {
            let loss = RestoreLoss { revisions, ..RestoreLoss::default() };
            let described = PlannedLoss { loss, discards, is_serving, replaces_data: true }.describe();
            assert_eq!(described, Some(format!("This discards {expected}")));
        }
    }

    #[test]
    fn gravest_warning_follows_the_headline_and_an_own_origin_is_left_out() {
        let notes = vec![
            PlanNote::from("plain".to_owned()),
            NoteKind::Leases.note("leases"),
            NoteKind::Origin.note("repeated"),
            NoteKind::OtherCluster.note("other"),
            NoteKind::AuthenticationDisabled.note("open"),
        ];

        for (is_own, origin_line) in [(true, ""), (false, "The data is from there.\n")] {
            let origin = BackupOrigin { cluster: Some("there".into()), is_own, ..BackupOrigin::default() };
            let body = PlanText("Body.\n".into());
            let outline = PlanOutline { headline: "Restore".into(), origin: Some(&origin), body, notes: notes.clone() };
            assert_eq!(
                outline.render(),
                format!("Restore.\nWarning: open.\nWarning: other.\n{origin_line}Body.\nNote: leases.\nNote: plain.\n")
            );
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

        assert_eq!(describe_backup(&snapshot("/snapshots/daily"), Some(8)), "daily (time unknown, 8 keys)");
        assert_eq!(describe_backup(&snapshot("s3://backups/daily"), None), "s3://backups/daily (time unknown)");
        assert_eq!(describe_backup(&moment, Some(1)), "the data from before 08:40 (1 key)");
    }
}
