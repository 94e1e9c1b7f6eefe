//! The methods of `quorate restore` that change the data of this server while its etcd is stopped. The other servers
//! then join it.

use quorate_api::recovery::{RecoverRequest, RecoveryReport, RequestedRecovery};
use quorate_base::error::AppError;
use quorate_base::shell::{quote, quote_path};
use quorate_base::text::escape_control;
use quorate_config::Config;
use quorate_plan::command::service;
use quorate_plan::membership::quorum;
use quorate_plan::restore::intent::{BackupSelection, RestoreIntent};
use quorate_plan::restore::method::{LocalData, RestoreMethod};
use quorate_plan::restore::note::NoteKind;
use quorate_recovery::authentication;
use quorate_recovery::offline::decision::RequestedData;

use super::context::RestoreContext;
use super::new_machine::{self, NewConfiguration};
use super::online::undone_operation;
use super::plan::RestoreSummary;
use crate::cli::output::{OutputFormat, plural};
use crate::cli::plan_text::{UNDO_ADVICE, sentence_list, silent_servers};
use crate::cli::recovery_host::{self, RecoveryHost};
use crate::cli::{interrupt, output, process, reset};

fn request(context: &RestoreContext<'_>, method: RestoreMethod) -> Result<RecoverRequest, AppError> {
    let args = context.args;
    let previous = context.found.previous.as_ref().and_then(|old| old.path.file_name());

    Ok(RecoverRequest {
        action: match method {
            RestoreMethod::Reset => RequestedRecovery::Reset,
            RestoreMethod::Offline => RequestedRecovery::Restore(context.backup()?),
            _ => RequestedRecovery::Undo(previous.map(|name| name.to_string_lossy().into_owned())),
        },
        access: context.access.clone(),
        skip_hash_check: args.skip_hash_check,
        allow_empty: args.allow_empty,
        keep_leases: args.keep_leases,
        new_identity: args.new_identity,
        bump_revision: context.config.revision_bump(),
        resets_after_undo: method == RestoreMethod::OfflineUndoAndReset,
        intent: match method {
            RestoreMethod::Offline => context.intent(),
            _ => RestoreIntent { selection: BackupSelection::default(), ..context.intent() },
        },
        leaves_stalled_restore: context.found.situation.is_stalled,
        stages_backup: !args.dry_run,
        replaces_unused: context.replaces_unused(),
        excluded: args.exclude.clone(),
        ..RecoverRequest::default()
    })
}

pub(super) fn run(mut context: RestoreContext<'_>, method: RestoreMethod) -> Result<(), AppError> {
    // A new machine restores with the configuration that it is about to write, because that is how it will run.
    let mut request = request(&context, method)?;
    let configuration = NewConfiguration::prepare(&context)?;
    if let Some(configuration) = &configuration {
        context.host = RecoveryHost::command(&configuration.config);
    }

    let planned = context.host.run(&RecoverRequest { dry_run: true, ..request.clone() })?;
    let mut plan = describe(&context, method, &planned);
    if let Some(configuration) = &configuration {
        plan.writes = configuration.paths();
        plan.add_notes(configuration.notes.iter().cloned());
    } else {
        plan.add_notes(new_machine::no_uploads_note(&context));
    }
    plan.client_url_lines = new_machine::client_url_lines(&context);

    if !plan.review(&context)? {
        return Ok(());
    }

    // Restore exactly what the operator has seen, even if a newer backup has been saved since.
    if let Some(origin) = planned.origin {
        request.action = RequestedRecovery::Restore(origin.name);
    }
    let mut report = carry_out(&context, &request, configuration.as_ref())?;
    interrupt::set_message("");

    // A server may have stopped responding during the prompt. The plan of a new machine has its own note about the
    // servers that the backup names.
    let unexpected: Vec<String> = report.silent.iter().filter(|node| !plan.excluded.contains(node)).cloned().collect();
    let is_member = context.found.situation.has_peers;
    if is_member && !unexpected.is_empty() && matches!(method, RestoreMethod::Reset | RestoreMethod::Offline) {
        report.notes.push(silent_servers(&unexpected, UNDO_ADVICE));
    }

    plan.keys = report.keys;
    plan.revision = report.revision.map(|(_, after)| after);
    plan.needs_start = !context.host.is_server();

    // Only the real run can read the authentication of a running SQL datastore.
    plan.text.disables_auth |= !plan.needs_start && report.note_kinds.contains(&NoteKind::AuthenticationDisabled);

    let config = configuration.as_ref().map_or(&context.config, |configuration| &configuration.config);
    let mut advice = closing_paragraphs(&context, &plan, &report);
    advice.extend(growth_advice(&context, config, &report));
    plan.finish(context.args.output, report.notes_with_kinds(), &advice)?;

    // This comes last, because it must be read before the server is started.
    if report.lacked_token && plan.needs_start {
        let arguments: Vec<String> = context.args.repeated().iter().map(|arg| quote(&escape_control(arg))).collect();
        let again = format!("{} {} --token-file=FILE", context.config.invocation.recover(), arguments.join(" "));
        output::print_stderr(&format!("\n{}", reset::report::missing_token_warning(&[again])));
    }
    Ok(())
}

/// Runs the real operation, and waits until a running server is serving again.
fn carry_out(
    context: &RestoreContext<'_>,
    request: &RecoverRequest,
    configuration: Option<&NewConfiguration>,
) -> Result<RecoveryReport, AppError> {
    // A running server has its own log, and JSON output must not be mixed with log lines.
    let is_server = context.host.is_server();
    let logs = !is_server && context.args.output == OutputFormat::Table;
    let log = logs.then(|| process::start_log(&context.config, &[])).transpose()?;
    if let Some((control, _)) = &log
        && !output::is_verbose()
    {
        control.hide_progress(context.config.debug);
    }

    // A server reads the record as soon as it starts again, whereas a new machine has no directory for it yet.
    if is_server {
        recovery_host::record_given_token(&context.config);
    }

    let restore = || context.host.run(request);
    let mut report = match configuration {
        Some(configuration) => configuration.write_around(restore)?,
        None => restore()?,
    };
    drop(log);

    if is_server {
        report.notes.extend(recovery_host::wait_until_serving(&context.config, report.size)?);
    } else {
        recovery_host::record_given_token(&context.config);
    }
    Ok(report)
}

fn describe(context: &RestoreContext<'_>, method: RestoreMethod, planned: &RecoveryReport) -> RestoreSummary {
    let found = &context.found;
    let situation = &context.found.situation;

    let mut plan = RestoreSummary::new(context, method, planned.origin.clone(), planned.loss);
    plan.keys = planned.keys;
    plan.discards.clone_from(&planned.discards);

    let node = &found.node;
    plan.text.replaces_data = planned.replaces_data() || situation.has_peers;
    plan.text.disables_auth = method == RestoreMethod::Offline
        && !planned.is_auth_enabled
        && authentication::is_enabled_in_use(&context.config.data(), context.host.is_server()) == Some(true);
    plan.text.effect = if planned.datastore.is_shared() {
        format!("{node} writes the data to the {} database, and the other servers load it", planned.datastore)
    } else if method == RestoreMethod::OfflineUndo && !planned.serving.is_empty() {
        format!("{node} rejoins {}", sentence_list(&planned.serving))
    } else if found.responding.is_empty() {
        format!("{node} becomes the only member")
    } else {
        format!("{node} becomes the only member until {} can join it", sentence_list(&found.responding))
    };

    let members = found.responding.len() + situation.silent.len() + 1;
    let could_start = method == RestoreMethod::Reset && !context.host.is_server() && situation.has_peers;
    let needless = (could_start && found.responding.len() + 1 >= quorum(members)).then(|| {
        format!("enough servers are running for a quorum, so starting this server may be enough: {}", service("start"))
    });

    let reason = match (&found.fault, &context.data) {
        (Some(fault), _) if situation.data == LocalData::Damaged => Some(damage_note(context, &fault.message)),
        (_, RequestedData::Newest) if situation.has_newer_backup => {
            Some(format!("the backups are newer than this server's data, which ends at revision {}", found.revision))
        }
        _ => None,
    };

    let restored = planned.origin.as_ref().and_then(|origin| origin.revision);
    let is_lost = situation.data != LocalData::Intact && !context.replaces_unused();
    plan.add_notes(restored.filter(|revision| is_lost && *revision < found.revision).map(|revision| {
        format!(
            "this server had reached at least revision {}, but the backup ends at revision {revision}, so any writes \
             in between are lost",
            found.revision
        )
    }));

    let unused = "nothing has ever used this server's own cluster, so it is set aside";
    plan.add_notes(context.replaces_unused().then(|| unused.to_owned()));
    let stalled = "too few servers respond to decide the unfinished restore of all servers, so this server gives it up";
    plan.add_notes(situation.is_stalled.then(|| stalled.to_owned()));
    plan.add_notes(needless.into_iter().chain(reason));
    plan.add_notes(planned.notes_with_kinds());
    plan
}

fn damage_note(context: &RestoreContext<'_>, why: &str) -> String {
    let found = &context.found;
    let database = context.config.data().etcd_bolt();
    let note = format!("this server's data is damaged: {why}");
    if found.revision <= found.newest_revision || !database.is_file() {
        return note;
    }
    format!(
        "{note}. It reached revision {}, which is newer than the backups. To try its database file instead: {} {} \
         --skip-hash-check",
        found.revision,
        context.config.invocation.recover(),
        quote_path(&database)
    )
}

/// Says how to add servers, if a new machine has restored the backup of a cluster that had several. `config` is the
/// configuration with which the restore has run.
fn growth_advice(context: &RestoreContext<'_>, config: &Config, report: &RecoveryReport) -> Option<String> {
    let is_new = context.access.is_bucket_only && !context.args.copy && !context.found.situation.has_peers;
    if !is_new || !report.datastore.is_etcd() || report.members_before.max(report.source_servers) < 2 {
        return None;
    }
    let settings = if config.servers.is_empty() {
        format!(
            "set `token-file` and `server: [{}, https://OTHER:{}]` here, with the URLs of all servers, and restart \
             this server if it is running. Then ",
            config.control_url(),
            config.supervisor_port
        )
    } else {
        String::new()
    };
    // The member count is not shown, because it comes from the base snapshot and may be outdated.
    Some(format!(
        "The cluster now has only this server. To add the others, {settings}copy this server's \
         configuration and token to them, correct any node-name, node-ip and advertise-host, and start them."
    ))
}

fn closing_paragraphs(context: &RestoreContext<'_>, plan: &RestoreSummary, report: &RecoveryReport) -> Vec<String> {
    let keys = report.keys.map(|keys| plural(keys, "key"));
    let done = match (plan.method, keys) {
        (RestoreMethod::Reset, Some(keys)) => format!("Recovered {keys} from this server's data."),
        (RestoreMethod::Offline, Some(keys)) => format!("Restored {keys}."),
        (RestoreMethod::Reset | RestoreMethod::Offline, None) => "The data was recovered.".to_owned(),
        _ => format!("Undid {}.", undone_operation(context)),
    };

    let invocation = &context.config.invocation;
    let other_config = if context.given.is_for_service { None } else { context.given.config.as_ref() };
    let next = if context.host.is_server() {
        "The server is serving again.".to_owned()
    } else if plan.writes.is_empty() {
        let by_hand = other_config.map(|_| format!(" (without systemd: {})", invocation.server("").trim_end()));
        format!("Start the server: {}{}", service("start"), by_hand.unwrap_or_default())
    } else if let Some((path, _)) = other_config {
        format!("Start the server: quorate server --config={}", quote_path(path))
    } else {
        format!("Start the server: {}", service("enable --now"))
    };

    let mut paragraphs = vec![format!("{done} {next}")];
    if let Some(etcd) = &report.needed_etcd
        && plan.needs_start
        && plan.writes.is_empty()
    {
        paragraphs.push(format!("Before you start it, make sure that the server uses `etcd-binary: {etcd}`."));
    }
    if !plan.client_url_lines.is_empty() {
        paragraphs
            .push("Clients without a certificate cannot connect until you add the lines from the plan.".to_owned());
    }
    if context.found.situation.has_peers && report.serving.is_empty() {
        let order = if plan.needs_start { format!(" {}", reset::report::START_ORDER_WARNING) } else { String::new() };
        paragraphs.push(format!("The other servers join it by themselves once quorate is running there.{order}"));
    }

    if report.old.is_some() && matches!(plan.method, RestoreMethod::Reset | RestoreMethod::Offline) {
        let command = if context.host.is_server() { invocation.command("restore") } else { invocation.recover() };
        paragraphs.push(format!("To go back: {command} --undo"));
    }
    paragraphs
}
