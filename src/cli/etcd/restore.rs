//! Implements `quorate etcd snapshot-restore`, which restores a snapshot on every server, or undoes or resumes such a
//! restore. If the local server is not running, `quorate restore` does the work instead.

use std::fmt::Write as _;

use quorate_api::client::ControlTarget;
use quorate_api::restore_all::{RestorePlan, RestoreRequest, RestoreRole, SharingServers};
use quorate_api::status::ServerStatus;
use quorate_base::error::{AppError, AppExitCode, with_given_flags};
use quorate_base::text::{escape_control, format_bytes};
use quorate_config::RawOptions;
use quorate_plan::command::CliInvocation;
use quorate_plan::restore::AUTH_DISABLED_REMINDER;
use quorate_plan::restore::intent::{RestoreEntrance, RestoreOverride};
use quorate_recovery::backup_plan;

use crate::cli::etcd::file_key;
use crate::cli::etcd::restore_driver::{
    self as driver, AwaitedRestore, LAST_RESTORE, absolute_if_path, api_operation_id, is_serving, request_dry_run,
    roll_back_if_undecided,
};
use crate::cli::etcd_snapshot::context;
use crate::cli::moment::MomentFlags;
use crate::cli::output::{OutputFormat, Verbosity, plural};
use crate::cli::plan_text::{self, DRY_RUN_SENTENCE, PlanOutline, PlanText, PlannedLoss, sentence_list};
use crate::cli::restore::RestoreArgs;
use crate::cli::{confirm, interrupt, output, server_table, timeline_record};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd snapshot-restore --name before-upgrade --dry-run
  quorate etcd snapshot-restore --name before-upgrade
  quorate etcd snapshot-restore --name before-upgrade --s3 --bucket-name backups
  quorate etcd snapshot-restore --to-time '2026-03-02 14:03:00'
  quorate etcd snapshot-restore --undo")]
#[allow(clippy::struct_excessive_bools, reason = "each is an option of its own")]
pub(super) struct SnapshotRestoreArgs {
    /// Snapshot to restore: the name given to snapshot-save, a file name, a path on the server, latest, or a moment
    /// such as @latest
    #[arg(long, visible_alias = "path", value_name = "NAME-OR-PATH", required_unless_present_any = ["undo", "resume", "moment"], conflicts_with = "moment")]
    name: Option<String>,
    #[command(flatten)]
    moment: MomentFlags,
    /// Undo a restore by returning all servers to their previous data [default ID: the most recent restore]
    #[arg(long, value_name = "ID", num_args = 0..=1, default_missing_value = LAST_RESTORE, conflicts_with_all = ["name", "resume", "moment"])]
    undo: Option<String>,
    /// Resume an interrupted restore with this server as the coordinator, and wait for it to finish
    #[arg(long, value_name = "ID", num_args = 0..=1, default_missing_value = LAST_RESTORE, conflicts_with_all = ["name", "dry_run", "moment"])]
    resume: Option<String>,
    /// Leave NODE out of the restore; may be repeated. That server copies the restored data when it is back online
    #[arg(long, value_name = "NODE")]
    exclude: Vec<String>,
    /// Test the snapshot and show what each server would do, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Also restore leases and their keys. Each lock returns to the client that held it when the snapshot was taken
    #[arg(long)]
    keep_leases: bool,
    /// Accept a raw copy of `member/snap/db` (no trailing hash)
    #[arg(long)]
    skip_hash_check: bool,
    /// Restore a snapshot even if it has no keys
    #[arg(long)]
    allow_empty: bool,
    /// File with the age private key of a recipient. The servers only receive the key of this one snapshot
    #[arg(long, alias = "etcd-snapshot-identity-file", value_name = "FILE", conflicts_with_all = ["undo", "resume"], hide_short_help = true)]
    pub(super) identity: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    verbosity: Verbosity,
}

impl SnapshotRestoreArgs {
    /// Returns the same restore as arguments of `quorate restore`, or `None` for an undo or a resume.
    pub(super) fn as_local_restore(&self) -> Result<Option<RestoreArgs>, AppError> {
        let Some(source) = self.moment.name_or(self.name.as_deref())? else { return Ok(None) };

        Ok(Some(RestoreArgs {
            source: Some(source),
            exclude: self.exclude.clone(),
            dry_run: self.dry_run,
            yes: self.yes,
            output: self.output,
            verbosity: self.verbosity,
            keep_leases: self.keep_leases,
            skip_hash_check: self.skip_hash_check,
            allow_empty: self.allow_empty,
            ..RestoreArgs::default()
        }))
    }
}

pub(super) fn run(
    target: &ControlTarget,
    invocation: &CliInvocation,
    given: &RawOptions,
    args: &SnapshotRestoreArgs,
) -> Result<AppExitCode, AppError> {
    args.verbosity.apply();
    let named = args.moment.name_or(args.name.as_deref())?;
    if let Some(operation) = &args.resume {
        return wait_and_report(
            target,
            args,
            driver::resume(target, operation, &args.exclude)?,
            "Restored the snapshot",
        );
    }

    interrupt::set_message("nothing was changed");
    let mut request = RestoreRequest {
        snapshot: named.as_deref().map(absolute_if_path).transpose()?.unwrap_or_default(),
        undo: args.undo.as_deref().map(api_operation_id),
        s3: context::cli_overrides(given),
        exclude: args.exclude.clone(),
        dry_run: true,
        preview: !args.dry_run,
        keep_leases: args.keep_leases,
        skip_hash_check: args.skip_hash_check,
        allow_empty: args.allow_empty,
        ..RestoreRequest::default()
    };
    request.file_key = file_key::unwrap(target, &request)?;

    if args.dry_run {
        let plan = request_dry_run(target, &request)?;
        // In JSON, a note already has that revision.
        if !output::print_structured(&RestorePlan { bumped_revision: None, ..plan.clone() }, args.output)? {
            output::print_stdout(&format!("{DRY_RUN_SENTENCE} The data was verified.\n{}", format_plan(&plan)))?;
        }
        return Ok(AppExitCode::Done);
    }

    // A newer snapshot may have been saved while the operator was reading the plan.
    request.snapshot = confirm_restore(target, &request, args.yes)?.unwrap_or(request.snapshot);
    if let Some(operation) = &args.undo {
        interrupt::set_message("");
        if roll_back_if_undecided(target, operation)? {
            output::print_stdout("The restore was rolled back. The servers are using their previous data.\n")?;
            return Ok(AppExitCode::Done);
        }
        interrupt::set_message("nothing was changed");
    }

    let (plan, awaited) = driver::start(target, &RestoreRequest { dry_run: false, ..request }, invocation)?;
    let mut body = PlanText::default();
    if output::is_verbose() {
        body.sentence(&format!("The cluster will continue from revision {}", plan.revision));
    }
    let headline = format!("Restoring {}", describe_data(&plan, None));
    let outline = PlanOutline { headline, origin: plan.origin.as_ref(), body, notes: plan.notes_with_kinds() };
    output::print_stderr(&outline.render());

    let exit = wait_and_report(target, args, awaited, "Restored the data")?;
    if plan.disables_auth {
        output::print_stderr(&output::format_advice(AUTH_DISABLED_REMINDER, 0));
    }
    Ok(exit)
}

/// Shows the losses and warnings, and prompts for confirmation. Does nothing if `is_confirmed` is set or there is no
/// terminal. Returns the exact name of the data that the operator has agreed to restore, unless that is the newest
/// state. The server then includes the writes during the prompt, or refuses if the backups lack them.
fn confirm_restore(
    target: &ControlTarget,
    preview: &RestoreRequest,
    is_confirmed: bool,
) -> Result<Option<String>, AppError> {
    if !confirm::will_prompt(is_confirmed) {
        return Ok(None);
    }

    let is_newest =
        backup_plan::intent(RestoreEntrance::Restore, &preview.snapshot, RestoreOverride::None).wants_newest();
    let (plan, question) = if preview.undo.is_some() {
        // The preview fails while the restore is undecided, but an undo is possible even then.
        let question = "Return all servers to the data from before the restore, and lose all later writes?";
        (request_dry_run(target, preview).ok(), question)
    } else if is_newest {
        (
            Some(request_dry_run(target, preview)?),
            "Restore the newest state, with any writes until now, on all servers?",
        )
    } else {
        (Some(request_dry_run(target, preview)?), "Restore the snapshot on all servers, and lose all later writes?")
    };

    output::print_stderr(&plan.as_ref().map_or_default(format_plan));
    confirm::confirm_backup(question, false, plan.as_ref().and_then(|plan| plan.origin.as_ref()))?;
    Ok(if is_newest { None } else { plan.and_then(|plan| plan.exact_name) })
}

/// Waits for the restore to finish, and prints the result. `what` is the beginning of the summary.
fn wait_and_report(
    target: &ControlTarget,
    args: &SnapshotRestoreArgs,
    awaited: AwaitedRestore,
    what: &str,
) -> Result<AppExitCode, AppError> {
    let sharing = awaited.sharing.clone();
    let planned_end_of_split = awaited.ends_split;
    let status = driver::wait(target, awaited)?;
    // A resumed restore has no plan.
    let ends_split = planned_end_of_split || status.old_data.first().is_some_and(|old| old.is_disputed);

    if let Some(warning) = timeline_record::wait_for_upload(target, &status) {
        let mut text = PlanText::default();
        text.note(&warning);
        output::print_stderr(&text.0);
    }

    if output::print_structured(&status.servers, args.output)? {
        return Ok(AppExitCode::Done);
    }

    let mut text = PlanText::default();
    let servers = plural(status.servers.len(), "server");
    if status.datastore.is_shared() {
        text.sentence(&shared_database_summary(&status, &sharing, what));
    } else if args.undo.is_some() {
        text.sentence(&format!("Undid the restore on {servers}. The replaced data is kept"));
    } else if ends_split {
        text.advice(&format!("{what} on {servers}. {}", driver::WAY_BACK_AFTER_SPLIT));
    } else if matches!(target, ControlTarget::Local(_)) {
        text.advice(&with_given_flags(&format!("{what} on {servers}. To go back: quorate restore --undo")));
    } else {
        // That command always acts on the server of the host on which it runs.
        text.advice(&format!("{what} on {servers}. To go back, run this on {}: quorate restore --undo", status.node));
    }

    if output::is_verbose() {
        text.0 += &server_table::render(&status.servers, status.datastore, status.size, output::DEFAULT_WIDTH);
    }
    output::print_stdout(&text.0)?;
    Ok(AppExitCode::Done)
}

fn shared_database_summary(status: &ServerStatus, sharing: &SharingServers, what: &str) -> String {
    let SharingServers { running, stopped } = sharing;
    let pending: Vec<&str> =
        running.iter().chain(stopped).map(String::as_str).filter(|node| !is_serving(status, node)).collect();
    let mut text = format!(
        "{what} to the shared database and to {} of {}. The previous data is kept on {}, so an undo must be run there.",
        status.size.reachable,
        plural(status.size.reachable + pending.len(), "server"),
        escape_control(&status.node),
    );
    if !pending.is_empty() {
        let pending = escape_control(&pending.join(", "));
        let _ = write!(text, " These servers will load the data when they next connect to the database: {pending}.");
    }
    text
}

/// Only a plan has a number of `keys` to show, because the number of the real restore includes quorate's own keys.
fn describe_data(plan: &RestorePlan, keys: Option<u64>) -> String {
    match &plan.origin {
        Some(origin) => plan_text::describe_backup(origin, keys),
        None => plan_text::with_facts(&plan.snapshot, keys.map(|keys| plural(keys, "key")).as_slice()),
    }
}

/// Formats the plan of a dry run or a prompt.
fn format_plan(plan: &RestorePlan) -> String {
    let nodes = |role| plan.servers.iter().filter(move |server| server.role == role).map(|server| server.node.clone());
    let sharing = plan.sharing.clone().unwrap_or_default();
    let mut servers: Vec<String> = nodes(RestoreRole::Restores).chain(sharing.running).collect();
    servers.sort();

    let headline = format!("Restore {} to {}", sentence_list(&servers), describe_data(plan, Some(plan.keys)));

    let mut body = PlanText::default();
    if let Some(loss) = plan.loss {
        body.loss(&PlannedLoss { loss, discards: plan.discards.as_ref(), is_serving: true, replaces_data: true });
    }
    body.sentence(driver::effect_on_clients(plan));
    body.excluded(&nodes(RestoreRole::Excluded).collect::<Vec<_>>());

    let text = PlanOutline { headline, origin: plan.origin.as_ref(), body, notes: driver::notes_of(plan) }.render();
    if output::is_verbose() { text + &format_details(plan) } else { text }
}

/// Formats the sizes and the revision of a plan as a labelled table, with one row for each server.
fn format_details(plan: &RestorePlan) -> String {
    let mut text = String::new();
    let mut row = |label: &str, value: &str| text.push_str(&output::labelled_row(label, &escape_control(value)));

    row("database", &format_bytes(plan.db_size));
    row("revision", &plan.revision.to_string());

    let building = plan.servers.iter().map(|server| {
        let what = match server.role {
            RestoreRole::Restores => "restores the snapshot",
            RestoreRole::Excluded => "is excluded, and copies the restored data when it returns",
        };
        let room =
            server.free.map(|free| format!(" ({} needed, {} free)", format_bytes(server.needed), format_bytes(free)));
        format!("{} {what}{}", server.node, room.unwrap_or_default())
    });

    let SharingServers { running, stopped } = plan.sharing.clone().unwrap_or_default();
    let running = running.iter().map(|node| format!("{node} loads the restored data from the database"));
    let stopped = stopped.iter().map(|node| format!("{node} loads the restored data when it is started"));
    for (index, server) in building.chain(running).chain(stopped).enumerate() {
        row(if index == 0 { "servers" } else { "" }, &server);
    }
    text
}
