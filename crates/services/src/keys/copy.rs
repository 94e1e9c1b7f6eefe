//! Copies keys from a snapshot back into this server's etcd, with the same plan as the commands.
//!
//! Every request first plans the copy. Keys are only written if the request carries the checksum of that plan, so a
//! client never writes anything that it has not seen in a preview.

use std::sync::Arc;

use quorate_api::copy_back::CopyBackSummary;
use quorate_api::keys::{CopyKeysRequest, CopyKeysResponse};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::{JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_boltdb::walk::CONTINUE;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::revert::RepairPolicy;
use quorate_recovery::copy_back::plan::{EarlierKeys, MAX_LISTED_KEYS, RepairPlan, SelectedKeys};
use quorate_recovery::copy_back::search::objects::{self, RepairCommands};
use quorate_recovery::copy_back::selection::KeySelection;
use quorate_recovery::copy_back::writer::{CopyDestination, KeyWriter};
use quorate_snapshot::archive::object_search::ObjectDeletion;
use quorate_snapshot::browse::ValueSource;
use quorate_snapshot::display::{escape_key, unescape_key};
use quorate_snapshot::verify::VerifyOptions;
use quorate_snapshot::{browse_page, kubernetes, verify};

use super::deleted_objects;
use super::open_snapshot::{self, KeysUnreadable, OpenSnapshot};
use crate::context::ServerContext;
use crate::keys::service::KeyService;

/// The maximum number of selected keys. They are held in memory, on a host that also runs etcd.
const MAX_KEYS: usize = 100_000;

#[derive(Debug, thiserror::Error)]
enum CopyKeysError {
    #[error("no snapshot, key or prefix was given; nothing was written")]
    NoSelection,
    #[error("the keys under {QUORATE_KEY_PREFIX} are managed by quorate and cannot be copied back")]
    OwnKeys,
    #[error("{snapshot} has no keys that match {selection}")]
    NoKeys { snapshot: String, selection: String },
    #[error("more than {MAX_KEYS} keys are selected; nothing was written")]
    TooMany { command: String },
}

diagnostic! { CopyKeysError {
    Self::NoSelection => RequestRefused("choose a snapshot, and a key or a prefix in it"),
    Self::OwnKeys => RequestRefused("choose another prefix"),
    Self::NoKeys { .. } => KeyNotFound("if the keys were deleted before the snapshot was taken, use an older snapshot"),
    Self::TooMany { command } => RequestRefused("choose a longer prefix, or use the command line: {command}"),
}}

/// Returns a preview of the copy, or carries it out if the request confirms the current plan.
pub async fn run(service: &KeyService, request: CopyKeysRequest) -> Result<CopyKeysResponse, AppError> {
    let prefix = unescape_key(&request.prefix);
    if request.from.is_live() || (prefix.is_empty() && !request.deleted && !request.revert) {
        return Err(CopyKeysError::NoSelection.into());
    }
    if prefix.starts_with(QUORATE_KEY_PREFIX.as_bytes()) {
        return Err(CopyKeysError::OwnKeys.into());
    }
    let _turn = service.copying.lock().await;
    let snapshot = open_snapshot::open(&service.snapshots, &service.cache, &request.from).await?;
    let selection = request.clone();
    let mut keys = snapshot.read(&service.snapshots, move |snapshot| select_keys(snapshot, &selection)).await?;

    // The value from just before the removal of a Kubernetes object may already be marked for deletion.
    if request.deleted && keys.earlier.keys().any(|key| kubernetes::is_in_registry(key)) {
        let revision = undone_revision(&snapshot, &request);
        keys.objects = Box::pin(deleted_objects::find(&service.snapshots, snapshot.name(), revision, &request)).await?;
    }

    let context = Arc::clone(&service.context);
    let job = JobControl::default();
    let cancel_on_shutdown = job.clone();
    let mut copying = std::pin::pin!(blocking(move || plan_and_write(&context, &snapshot, keys, &request, &job)));
    tokio::select! {
        copied = &mut copying => return copied?,
        () = service.context.wait_for_shutdown() => cancel_on_shutdown.cancel(),
    }
    copying.await?
}

/// The selected keys at the requested revision and, for a revert, in the revision after it.
struct SelectedStates {
    earlier: SelectedKeys,
    until: Option<SelectedKeys>,
    /// Replaces `earlier` if the keys are deleted Kubernetes objects.
    objects: Option<ObjectDeletion>,
}

fn selection(request: &CopyKeysRequest) -> KeySelection {
    KeySelection { is_exact: request.exact, ..KeySelection::of_prefix(&unescape_key(&request.prefix)) }
}

/// Returns the revision that `deleted` and `revert` undo.
fn undone_revision(snapshot: &OpenSnapshot, request: &CopyKeysRequest) -> i64 {
    request.revision.map_or(snapshot.revision, |before| before.saturating_add(1))
}

/// Lists the selected keys. If they may be written, it first verifies the snapshot.
fn select_keys(snapshot: &OpenSnapshot, request: &CopyKeysRequest) -> Result<SelectedStates, AppError> {
    if !request.plan.is_empty() {
        // Do not require a checksum, because a raw copy of a database has none.
        verify::verify(&snapshot.file.path, VerifyOptions { skip_hash: true }, &mut |_, _| CONTINUE)?;
    }

    let undone = undone_revision(snapshot, request);
    let selection = selection(request);
    let is_changed =
        (request.deleted || request.revert).then(|| browse_page::changed_in(&snapshot.file, undone, request.deleted));
    let is_changed = is_changed.transpose().map_err(KeysUnreadable)?;
    let is_selected =
        |key: &[u8]| selection.contains(key) && is_changed.as_ref().is_none_or(|is_changed| is_changed(key));

    let keys_at = |revision| -> Result<_, AppError> {
        let page = browse_page::first_keys(&snapshot.file, is_selected, revision, MAX_KEYS, |saved, _| saved);
        let page = page.map_err(KeysUnreadable)?;
        if page.has_more {
            Err(CopyKeysError::TooMany { command: command_line(snapshot, request) }.into())
        } else {
            Ok(page.keys)
        }
    };

    let earlier = keys_at(request.revision)?;
    if earlier.is_empty() {
        let snapshot = snapshot.name().to_owned();
        let selection = escape_control(&request.prefix);
        return Err(CopyKeysError::NoKeys { snapshot, selection }.into());
    }

    Ok(SelectedStates { earlier, until: request.revert.then(|| keys_at(Some(undone))).transpose()?, objects: None })
}

/// Returns the command that previews the same repair as `request`.
fn command_line(snapshot: &OpenSnapshot, request: &CopyKeysRequest) -> String {
    request.command_line(&selection(request).to_shell_options(), snapshot.name(), Some(snapshot.revision))
        + " --dry-run"
}

fn plan_and_write(
    context: &ServerContext,
    snapshot: &OpenSnapshot,
    SelectedStates { earlier, until, objects }: SelectedStates,
    request: &CopyKeysRequest,
    job: &JobControl,
) -> Result<CopyKeysResponse, AppError> {
    let policy = match (request.deleted || request.skip_leased, request.overwrite) {
        _ if request.revert => RepairPolicy::Revert,
        (true, true) => RepairPolicy::Revert,
        (true, false) => RepairPolicy::Undelete,
        (false, true) => RepairPolicy::Overwrite,
        (false, false) => RepairPolicy::CopyMissing,
    };

    let destination = CopyDestination::Own(vec![ListenAddresses::local_client_url(&context.config)]);
    let mut writer = KeyWriter::connect(&context.config, destination, job)?;

    let selected: std::collections::BTreeSet<_> = earlier.keys().cloned().collect();
    let earlier = match &objects {
        Some(objects) => EarlierKeys { keys: objects.keys.clone(), values: &objects.values },
        None => EarlierKeys { keys: earlier, values: &snapshot.file },
    };
    let values: &dyn ValueSource = earlier.values;

    let mut plan = RepairPlan::new(policy, &selection(request), earlier, until.as_ref(), &mut writer)?;
    if let Some(found) = &objects {
        let commands = RepairCommands { config: &context.config, flags: String::new() };
        objects::explain(found, &commands, &mut plan, &mut writer)?;
    }
    plan.leased.retain(|key| selected.contains(key));
    plan.check_quota(|| Some((context.facts().ok()?.db_in_use.unsigned_abs(), context.quota())));

    let checksum = plan.checksum();
    let first = plan.preview(request.show_values.then_some(values), &mut writer)?;
    let mut summary = CopyBackSummary {
        snapshot: snapshot.name().to_owned(),
        prefix: request.prefix.clone(),
        prefixes: vec![request.prefix.clone()],
        dry_run: request.plan != checksum,
        ..plan.summary()
    };

    if summary.dry_run {
        plan.count_dry_run(&mut summary);
    } else {
        let written = plan.write(values, &mut writer, &mut summary, command_line(snapshot, request), &mut |_, _| {});
        tracing::info!(
            event = "keys-copied-back",
            snapshot = %summary.snapshot,
            prefix = %escape_control(&summary.prefix),
            copied = summary.copied,
            overwritten = summary.overwritten,
            "copied keys back from a snapshot"
        );
        written?;
    }

    let listed = |keys: &[Vec<u8>]| keys.iter().take(MAX_LISTED_KEYS).map(|key| escape_key(key)).collect();
    Ok(CopyKeysResponse {
        from: snapshot.key_source(),
        revision: request.revision.filter(|revision| *revision > 0).unwrap_or(snapshot.revision),
        plan: checksum,
        revert: request.revert,
        skipped_leased: listed(&plan.leased),
        skipped_changed: listed(&[plan.conflicts, summary.changed.clone()].concat()),
        notes: snapshot.warning().into_iter().chain(plan.notes).collect(),
        summary,
        first,
    })
}
