//! The methods of `quorate restore` in which the running servers restore together.

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::restore_all::{RestoreRequest, RestoreRole};
use quorate_base::error::{AppError, diagnostic};
use quorate_config::s3;
use quorate_plan::archive::moment::is_moment;
use quorate_plan::restore::RetiredReason;
use quorate_plan::restore::method::{RestoreMethod, ServerActivity};
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::host_files::output::write_for_server;
use quorate_snapshot::provenance::BackupOrigin;
use quorate_snapshot::store::folder::FolderName;

use super::context::RestoreContext;
use super::plan::RestoreSummary;
use crate::cli::etcd::file_key;
use crate::cli::etcd::restore_driver::{self as driver, LAST_RESTORE};
use crate::cli::etcd_snapshot::context::DownloadedSnapshot;
use crate::cli::output::{self, plural};
use crate::cli::request::{block_on, get_json};
use crate::cli::timeline_record;

/// The label in the name of the temporary directory for data that this command prepares for the server.
const COPY_DIR_LABEL: &str = "quorate-restore";

fn may_be_moment(name: &str) -> bool {
    is_moment(name) || FolderName::parse(name).is_some()
}

/// Turns `name` into a plain file in the data directory, from where the server can restore it.
fn prepare_file(context: &RestoreContext<'_>, name: &str) -> Result<DownloadedSnapshot, AppError> {
    let near = context.config.data().db().join(COPY_DIR_LABEL);
    let stores = context.stores()?;
    if may_be_moment(name) { stores.fetch_for_restore(name, &near) } else { stores.fetch(name, Some(&near)) }
}

/// Builds the request, and the temporary file that it names, if any.
fn request(
    context: &RestoreContext<'_>,
    method: RestoreMethod,
) -> Result<(RestoreRequest, Option<DownloadedSnapshot>), AppError> {
    let args = context.args;
    let mut s3 = context.access.s3.clone();
    if !context.access.is_bucket_only && context.found.uploads {
        // With this option, the server would ignore its own archive, which is newer than the bucket.
        s3.remove(s3::ENABLE_OPTION);
    }

    let mut request = RestoreRequest {
        s3,
        exclude: context.excluded(method),
        without_quorum: context.found.situation.activity != ServerActivity::Serving,
        keep_leases: args.keep_leases,
        skip_hash_check: args.skip_hash_check,
        allow_empty: args.allow_empty,
        accept_loss: args.accept_loss,
        ..RestoreRequest::default()
    };

    let previous = if method == RestoreMethod::OnlineUndo { context.found.previous.as_ref() } else { None };
    let file = match previous {
        Some(old) if old.operation.is_some() => {
            request.undo.clone_from(&old.operation);
            None
        }
        // Only this server has the data from before an offline operation, so all servers restore a copy of it.
        Some(old) => {
            request.keep_leases = true;
            request.skip_hash_check = true;
            request.allow_empty = true;
            Some(prepare_file(context, &old.path.to_string_lossy())?)
        }
        None => {
            request.snapshot = context.backup()?;
            // The other servers only ever receive the key of one file, and a moment is replayed from many files.
            let needs_own_key = may_be_moment(&request.snapshot) && !context.access.identities.is_empty();
            needs_own_key.then(|| prepare_file(context, &request.snapshot)).transpose()?
        }
    };

    if let Some(file) = &file {
        request.snapshot = file.path.to_string_lossy().into_owned();
        request.s3.remove(quorate_config::options::ETCD_S3_AS_OF.name);
        request.suspect_folder.clone_from(&file.provenance.suspect_folder);
    }
    Ok((request, file))
}

pub(super) fn run(context: &RestoreContext<'_>, method: RestoreMethod) -> Result<(), AppError> {
    let args = context.args;
    let target = ControlTarget::Local(context.config.data());
    let (mut request, file) = request(context, method)?;
    request.file_key = file_key::unwrap(&target, &request)?;

    let preview = RestoreRequest { dry_run: true, preview: !args.dry_run, ..request.clone() };
    let planned = driver::request_dry_run(&target, &preview)?;

    // A server of an earlier version does not describe the backup.
    let named = || BackupOrigin { name: planned.snapshot.clone(), ..BackupOrigin::default() };
    let mut source = (method == RestoreMethod::Online).then(|| planned.origin.clone().unwrap_or_else(named));
    if let Some((origin, file)) = source.as_mut().zip(file.as_ref()) {
        origin.name.clone_from(&file.shown);
        origin.location = None;
    }

    let mut plan = RestoreSummary::new(context, method, source, planned.loss);
    let restoring = planned.servers.iter().filter(|server| server.role == RestoreRole::Restores);
    let sharing = planned.sharing.clone().unwrap_or_default();
    plan.servers = restoring.map(|server| server.node.clone()).chain(sharing.running).collect();
    plan.servers.sort();
    driver::effect_on_clients(&planned).clone_into(&mut plan.text.effect);
    plan.keys = Some(planned.keys);
    plan.discards.clone_from(&planned.discards);

    plan.add_notes(driver::notes_of(&planned));
    plan.add_notes(file.iter().flat_map(|file| file.notes.clone()));
    plan.add_notes(super::new_machine::no_uploads_note(context));

    if !plan.review(context)? {
        return Ok(());
    }

    request.snapshot = planned.exact_name.unwrap_or(request.snapshot);
    let (mut started, awaited) = driver::start(&target, &request, &context.config.invocation)?;
    let status = driver::wait(&target, awaited)?;
    started.notes.extend(timeline_record::wait_for_upload(&target, &status));
    if let Some(file) = file.as_ref().filter(|_| method == RestoreMethod::Online) {
        // The server has only received a plain file, and lacks the private key too.
        let sources = &file.provenance.host_files;
        started.notes.extend(block_on(write_for_server(&context.config, sources, file.manifest.as_ref()))?);
    }
    plan.keys = Some(started.keys);
    plan.revision = Some(started.revision);
    plan.text.disables_auth = started.disables_auth;

    let servers = plural(status.size.reachable, "server");
    let done = if method == RestoreMethod::OnlineUndo {
        format!("Undid {} on {servers}.", undone_operation(context))
    } else if started.ends_split {
        format!("Restored {servers}. {}", driver::WAY_BACK_AFTER_SPLIT)
    } else {
        format!("Restored {servers}. To go back: {} --undo", context.config.invocation.command("restore"))
    };
    let backup = context.config.invocation.command("backup");
    let upload = context.found.uploads.then(|| format!("To make sure that the bucket has the restored data: {backup}"));
    plan.finish(args.output, started.notes_with_kinds(), &std::iter::once(done).chain(upload).collect::<Vec<_>>())
}

/// Names the operation that an undo takes back, such as `the restore of 2026-03-02 14:03:07 +01:00`.
pub(super) fn undone_operation(context: &RestoreContext<'_>) -> String {
    let Some(old) = &context.found.previous else { return "the last recovery".to_owned() };
    let operation = match context.previous_reason() {
        Some(RetiredReason::Restore | RetiredReason::RestoreOfAll) => "restore",
        Some(RetiredReason::Reset) => "reset",
        Some(RetiredReason::Undo) => "undo",
        Some(RetiredReason::Migration) => "migration",
        _ => "recovery",
    };
    format!("the {operation} of {}", zoned_second(old.second * 1000))
}

/// Completes or rolls back a restore whose outcome the servers have not decided.
pub(super) fn settle(context: &RestoreContext<'_>, method: RestoreMethod) -> Result<(), AppError> {
    let target = ControlTarget::Local(context.config.data());
    let outcome = get_json(&target, endpoints::RESTORE_OUTCOME, driver::REQUEST_TIMEOUT)?;
    let started = outcome.started.map_or_default(|time| format!(" from {}", output::timestamp(&time)));

    let mut plan = RestoreSummary::new(context, method, None, None);
    (plan.restores, plan.loses) = if method == RestoreMethod::Resume {
        (format!("the data of the unfinished restore{started}"), "the writes after that backup".to_owned())
    } else {
        (format!("the data from before the unfinished restore{started}"), "nothing".to_owned())
    };
    plan.servers = outcome.nodes;
    plan.text.data.clone_from(&plan.restores);

    if !plan.review(context)? {
        return Ok(());
    }

    let operation = outcome.operation.as_deref().unwrap_or(LAST_RESTORE);
    let mut notes = Vec::new();
    let done = if method == RestoreMethod::Resume {
        let status = driver::wait(&target, driver::resume(&target, operation, &context.args.exclude)?)?;
        notes.extend(timeline_record::wait_for_upload(&target, &status));
        "The restore is complete."
    } else if driver::roll_back_if_undecided(&target, operation)? {
        "The restore was rolled back. The servers are using their previous data."
    } else {
        return Err(AlreadyDecided.into());
    };

    plan.finish(context.args.output, notes.into_iter().map(Into::into).collect(), &[done.to_owned()])
}

#[derive(Debug, thiserror::Error)]
#[error("the servers have decided the outcome of the restore in the meantime, so this command has changed nothing")]
struct AlreadyDecided;

diagnostic!(AlreadyDecided => OperationUnknown("check the result, and run this command again if necessary: quorate status"));
