//! The plan of a restore, as text and as JSON. After the restore, the same value also holds the result.

use std::path::PathBuf;

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, diagnostic};
use quorate_plan::command::exclusions;
use quorate_plan::restore::AUTH_DISABLED_REMINDER;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_plan::restore::method::{DatabaseStanding, LocalData, RestoreMethod, ServerActivity};
use quorate_plan::restore::note::{self, NoteKind, PlanNote};
use quorate_recovery::offline::decision::RequestedData;
use quorate_recovery::{adopt, backup_plan};
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::archive::recent::DiscardedChanges;
use quorate_snapshot::provenance::BackupOrigin;
use serde::Serialize;

use super::context::RestoreContext;
use crate::cli::confirm;
use crate::cli::output::{self, OutputFormat, plural};
use crate::cli::plan_text::{self, DRY_RUN_SENTENCE, PlanOutline, PlanText, PlannedLoss, sentence_list};
use crate::cli::request::block_on;

#[derive(Debug, thiserror::Error)]
enum ConfirmationError {
    #[error("a restore must be confirmed, and there is no terminal to ask on; nothing was changed")]
    Unconfirmed { silent: Vec<String> },
    #[error("{} did not respond, and --yes does not leave a server behind; nothing was changed", sentence_list(silent))]
    NotExcluded { silent: Vec<String> },
}

diagnostic! { ConfirmationError {
    Self::Unconfirmed { silent } => Usage({
        let condition = (!silent.is_empty()).then_some(ActionCondition::ServersLost);
        let again = AdvisedAction::repeat_with([vec!["--yes"], exclusions(silent)].concat());
        let text = format!("to carry out the plan, run this command again with {again}");
        Advice::new(text, [AdvisedAction { condition, ..again }])
    }),
    Self::NotExcluded { silent } => ServerUnreachable({
        let again = AdvisedAction::repeat_with(exclusions(silent)).when(ActionCondition::ServersLost);
        let text = "check that each such server is really down, and not only cut off from this server";
        Advice::new(format!("{text}. Then add {again}"), [again])
    }),
}}

/// What `quorate restore` will do or has done. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
pub(super) struct RestoreSummary {
    pub method: RestoreMethod,
    pub dry_run: bool,
    /// Describes the data that is restored.
    pub restores: String,
    /// The backup, unless the data is the server's own or previous data.
    pub source: Option<BackupOrigin>,
    /// Describes the writes that the restored data lacks.
    pub loses: String,
    /// The number of revisions in the current data that the backup lacks, if the two can be compared.
    pub lost_revisions: Option<u64>,
    /// What the backup lacks, in the same form as in the other plans.
    pub loss: Option<RestoreLoss>,
    /// The later changes, if the operator has named the backup and the archive has them.
    pub discards: Option<DiscardedChanges>,
    /// The servers that restore the data.
    pub servers: Vec<String>,
    /// The servers that are left out, and that copy the restored data when they return.
    pub excluded: Vec<String>,
    #[serde(skip)]
    pub text: TextParts,
    /// The files and directories that are written, apart from the server's data.
    pub writes: Vec<PathBuf>,
    notes: Vec<String>,
    /// The kind of each of the `notes`.
    note_kinds: Vec<NoteKind>,
    /// The lines of configuration with which a new machine would serve the cluster's clients without a certificate.
    pub client_url_lines: Vec<String>,
    pub keys: Option<u64>,
    /// The revision from which the cluster continues.
    pub revision: Option<i64>,
    /// True if the restore is complete, and the server still has to be started.
    pub needs_start: bool,
}

/// What the text of a plan needs in addition to its JSON.
#[derive(Debug, Default)]
pub(super) struct TextParts {
    /// Describes the data briefly, unless it is a backup.
    pub data: String,
    /// A sentence that says what happens to the servers and their clients.
    pub effect: String,
    /// False if there is no data that the restore replaces.
    pub replaces_data: bool,
    /// True if clients had to log in before the restore, and no longer have to.
    pub disables_auth: bool,
    is_copy: bool,
}

fn time_and_age(seconds: u64) -> String {
    format!("{} ({})", zoned_second(seconds * 1000), plan_text::age(seconds))
}

/// Describes a backup for the field `restores`.
fn describe_in_full(origin: &BackupOrigin) -> String {
    let taken = plan_text::taken_at(origin);
    if let Some(moment) = &origin.moment {
        return plan_text::with_facts(moment, taken.map(plan_text::age).as_slice());
    }
    let taken = taken.map_or_default(|seconds| format!(", taken at {}", time_and_age(seconds)));
    let revision = origin.revision.map_or_default(|revision| format!(", with revision {revision}"));
    format!("the snapshot {}{taken}{revision}", origin.location.as_ref().unwrap_or(&origin.name))
}

impl RestoreSummary {
    /// Describes the data and the loss. `loss` is the engine's result, if it has one. The caller adds the servers and
    /// the engine's notes.
    pub(super) fn new(
        context: &RestoreContext<'_>,
        method: RestoreMethod,
        source: Option<BackupOrigin>,
        loss: Option<RestoreLoss>,
    ) -> Self {
        let found = &context.found;
        let excluded = context.excluded(method);

        // Only the assessment checks this server's data for damage, and applies its WAL.
        let loss = source.as_ref().map(|_| {
            let loss = loss.unwrap_or(RestoreLoss::new(None, 0, !context.args.keep_leases));
            loss.uncounted_if(found.situation.data != LocalData::Intact).reaching(found.revision)
        });

        let mut own_data = None;
        let (restores, loses) = if let Some((origin, loss)) = source.as_ref().zip(loss) {
            let place = if context.args.copy { "nothing in the real cluster; the copy lacks " } else { "" };
            (describe_in_full(origin), format!("{place}{loss}"))
        } else if let (Some(old), RequestedData::Previous) = (&found.previous, &context.data) {
            let replaced = context.previous_reason().map_or("replaced", |reason| reason.words());
            (
                format!("the data that was {replaced} at {}", time_and_age(old.second)),
                "all writes since then. They stay in an old data directory, which `quorate status` reports".to_owned(),
            )
        } else {
            // A server that has lost its data responds, but cannot say which writes it had.
            let silent = found.other_nodes.iter().filter(|node| !found.responding.contains(node));
            let mut unknown: Vec<String> = silent.chain(&excluded).cloned().collect();
            unknown.sort();
            unknown.dedup();
            let loses = match (unknown.as_slice(), found.situation.database) {
                (_, Some(_)) => "any writes that only the copies on other servers have".to_owned(),
                ([], None) if found.uploads && found.backups_failure.is_some() => {
                    "any writes that only the backups have".to_owned()
                }
                ([], None) => "nothing".to_owned(),
                (nodes, None) => format!("any writes that only reached {}", sentence_list(nodes)),
            };
            let from = if found.situation.is_stalled { " from before the unfinished restore" } else { "" };
            let data = own_data.insert(format!("this server's own data{from}"));
            (format!("{data}, at revision {}", found.revision), loses)
        };
        let data = if output::is_verbose() { None } else { own_data };
        let text = TextParts {
            data: data.unwrap_or_else(|| restores.clone()),
            is_copy: context.args.copy,
            replaces_data: true,
            ..TextParts::default()
        };

        let is_newest = matches!(context.data, RequestedData::Newest | RequestedData::NewestBackup);
        let mut plan = Self {
            method,
            dry_run: context.args.dry_run,
            restores,
            source,
            loses,
            lost_revisions: loss.and_then(|loss| loss.revisions),
            loss,
            discards: None,
            servers: vec![found.node.clone()],
            excluded,
            text,
            writes: Vec::new(),
            notes: Vec::new(),
            note_kinds: Vec::new(),
            client_url_lines: Vec::new(),
            keys: None,
            revision: None,
            needs_start: false,
        };

        plan.add_notes(adopt::left_behind_note(&context.config.data()));
        if is_newest {
            plan.add_notes(found.notes.iter().cloned());
        }
        // While the cluster is serving, another member is only ever ahead for a moment.
        if loss.is_some() && found.situation.activity != ServerActivity::Serving {
            plan.add_notes(
                found.situation.fresher.iter().map(|node| format!("{node} has newer data than this server")),
            );
        }

        plan
    }

    /// Adds the notes that the plan does not have yet, and returns them.
    pub(super) fn add_notes(&mut self, notes: impl IntoIterator<Item = impl Into<PlanNote>>) -> Vec<PlanNote> {
        let mut added = Vec::new();
        for note in notes.into_iter().map(Into::into) {
            // The real run reports each hazard again, but its numbers may have changed.
            let is_known = self.notes.contains(&note.message) || (note.kind.is_hazard() && self.has_note(note.kind));
            if !is_known && self.applies(note.kind) {
                self.notes.push(note.message.clone());
                self.note_kinds.push(note.kind);
                added.push(note);
            }
        }
        added
    }

    fn has_note(&self, kind: NoteKind) -> bool {
        self.note_kinds.contains(&kind)
    }

    /// Checks whether a note of this kind from an engine belongs into the plan.
    const fn applies(&self, kind: NoteKind) -> bool {
        match kind {
            NoteKind::Origin => false,
            // A rehearsal reads the bucket, but must never be recorded there.
            NoteKind::Unrecorded => !self.text.is_copy,
            // The servers may receive the previous data as a file, which they take for a backup.
            NoteKind::DiscardedData | NoteKind::NewerData | NoteKind::OtherCluster | NoteKind::ClusterServing => {
                !matches!(self.method, RestoreMethod::OnlineUndo)
            }
            _ => true,
        }
    }

    pub(super) const fn question(&self) -> &'static str {
        match self.method {
            RestoreMethod::Online => "Restore all servers?",
            RestoreMethod::Reset => "Make this server the only member?",
            RestoreMethod::Resume => "Complete the restore?",
            RestoreMethod::RollBack => "Roll the restore back?",
            RestoreMethod::OnlineUndo | RestoreMethod::OfflineUndo | RestoreMethod::OfflineUndoAndReset => {
                "Return to the previous data?"
            }
            RestoreMethod::Offline | RestoreMethod::BuildMembers | RestoreMethod::ShowUndoSteps => {
                "Restore on this machine?"
            }
        }
    }

    /// Returns the first sentence of the plan, which names the servers and the data.
    fn headline(&self) -> String {
        let servers = sentence_list(&self.servers);
        let data = match (&self.source, self.keys) {
            (Some(origin), keys) => plan_text::describe_backup(origin, keys),
            (None, Some(keys)) => format!("{}, with {}", self.text.data, plural(keys, "key")),
            (None, None) => self.text.data.clone(),
        };

        match self.method {
            RestoreMethod::Online | RestoreMethod::Offline | RestoreMethod::Resume => {
                format!("Restore {servers} to {data}")
            }
            RestoreMethod::Reset => format!("Restart the cluster from {data}"),
            RestoreMethod::RollBack
            | RestoreMethod::OnlineUndo
            | RestoreMethod::OfflineUndo
            | RestoreMethod::OfflineUndoAndReset => format!("Return {servers} to {data}"),
            RestoreMethod::BuildMembers | RestoreMethod::ShowUndoSteps => {
                format!("Build the data directories of {servers} from {data}")
            }
        }
    }

    pub(super) fn to_text(&self) -> String {
        let mut body = PlanText::default();
        match self.loss {
            Some(loss) if self.text.is_copy => {
                let loss = RestoreLoss { drops_leases: false, ..loss };
                body.sentence(&format!("The real cluster is not changed, and the copy lacks {loss}"));
            }
            Some(loss) => body.loss(&PlannedLoss {
                loss,
                discards: self.discards.as_ref(),
                is_serving: self.method == RestoreMethod::Online,
                replaces_data: self.text.replaces_data,
            }),
            None => body.sentence(&format!("This loses {}", self.loses)),
        }

        if !self.text.effect.is_empty() {
            body.sentence(&self.text.effect);
        }
        body.excluded(&self.excluded);
        if !self.writes.is_empty() {
            let paths: Vec<String> = self.writes.iter().map(|path| path.display().to_string()).collect();
            body.sentence(&format!("This writes {}", sentence_list(&paths)));
        }

        let notes = note::with_kinds(&self.notes, &self.note_kinds);
        let outline = PlanOutline { headline: self.headline(), origin: self.source.as_ref(), body, notes };
        let mut text = PlanText(outline.render());

        if !self.client_url_lines.is_empty() {
            text.note(
                "the cluster also served clients without a certificate. Anyone who can reach an open URL has full \
                 access while authentication is disabled. If this network is private, add this to each server's \
                 configuration, with that server's addresses:",
            );
            // The lines are never wrapped, so that they can be copied.
            text.0.extend(self.client_url_lines.iter().map(|line| format!("  {line}\n")));
        }
        text.0
    }

    /// Shows the plan, and returns whether to carry it out. A dry run is complete if this returns false.
    pub(super) fn review(&self, context: &RestoreContext<'_>) -> Result<bool, AppError> {
        let args = context.args;

        // A server of version 0.5.0 leaves this check to the command.
        if context.host.is_server()
            && let Some(origin) = &self.source
        {
            block_on(backup_plan::check_end(&context.config.data(), context.named(), context.intent(), origin))??;
        }

        if args.dry_run {
            if !output::print_structured(self, args.output)? {
                output::print_stdout(&format!("{DRY_RUN_SENTENCE}\n{}", self.to_text()))?;
            }
            return Ok(false);
        }

        let will_prompt = confirm::will_prompt(args.yes);
        if will_prompt || args.output == OutputFormat::Table {
            output::print_stderr(&self.to_text());
        }

        let silent: Vec<String> = self.excluded.iter().filter(|node| !args.exclude.contains(node)).cloned().collect();
        if !args.yes && !will_prompt {
            return Err(ConfirmationError::Unconfirmed { silent }.into());
        }
        if args.yes && !silent.is_empty() {
            return Err(ConfirmationError::NotExcluded { silent }.into());
        }
        confirm::confirm_backup(self.question(), args.yes, self.source.as_ref())?;

        // Even without a prompt, someone may have recovered a shared database while the backup was being downloaded.
        let may_be_outdated = will_prompt || context.found.situation.database == Some(DatabaseStanding::Behind);
        if may_be_outdated && self.source.is_some() {
            context.order().check_still_newest(&context.found, |request| context.host.assess(request))?;
        }
        Ok(true)
    }

    /// Prints the result. `notes` are the engine's notes from the real run, and `advice` are the closing paragraphs.
    pub(super) fn finish(
        &mut self,
        format: OutputFormat,
        notes: Vec<PlanNote>,
        advice: &[String],
    ) -> Result<(), AppError> {
        let notes = self.add_notes(notes);
        if output::print_structured(self, format)? {
            return Ok(());
        }
        output::print_stderr(&PlanOutline { notes, ..PlanOutline::default() }.render());

        // The warning about authentication is repeated, because `--yes` skips over the plan.
        let reminder = self.text.disables_auth.then_some(AUTH_DISABLED_REMINDER);
        let paragraphs = advice.iter().map(String::as_str).chain(reminder);
        let closing: String = paragraphs.map(|paragraph| output::format_advice(paragraph, 0)).collect();
        Ok(output::print_stdout(&closing)?)
    }
}
