//! Copies keys from a snapshot back into this server's etcd, with the same code as `etcd-snapshot copy-back`.
//!
//! Every request first plans the copy. Keys are only written if the request carries the checksum of that plan, so a
//! client never writes anything that it has not seen in a preview.

use std::sync::Arc;

use aws_lc_rs::digest;
use quorate_api::copy_back::CopyBackSummary;
use quorate_api::keys::{CopyKeysRequest, CopyKeysResponse, PlannedKey};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::{JobControl, blocking};
use quorate_base::shell::quote;
use quorate_base::text::escape_control;
use quorate_boltdb::walk::CONTINUE;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_etcd::settings::ListenAddresses;
use quorate_recovery::copy_back::namespaces::SelectedKeys;
use quorate_recovery::copy_back::writer::{CopyDestination, KeyRequestFailed, KeyWriter};
use quorate_recovery::copy_back::{ExistingKeys, KeysToWrite};
use quorate_snapshot::browse::ValueContent;
use quorate_snapshot::display::{escape_key, unescape_key};
use quorate_snapshot::verify::VerifyOptions;
use quorate_snapshot::{browse_page, verify};

use super::open_snapshot::{self, KeysUnreadable, OpenSnapshot};
use crate::context::ServerContext;
use crate::keys::service::KeyService;

/// The maximum number of selected keys. They are held in memory, on a host that also runs etcd.
const MAX_KEYS: usize = 100_000;
/// The maximum number of keys that a response lists by name.
const MAX_LISTED_KEYS: usize = 50;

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
    #[error("some keys were not copied back: {done}")]
    Failed { done: String, source: KeyRequestFailed },
    #[error("the server stopped during the copy: {done}")]
    Interrupted { done: String },
    #[error("these keys exceed etcd's request size limit: {keys}; {done}")]
    TooLarge { keys: String, done: String },
}

diagnostic! { CopyKeysError {
    Self::NoSelection => RequestRefused("choose a snapshot, and a key or a prefix in it"),
    Self::OwnKeys => RequestRefused("choose another prefix"),
    Self::NoKeys { .. } => KeyNotFound("if the keys were deleted before the snapshot was taken, use an older snapshot"),
    Self::TooMany { command } => RequestRefused("choose a longer prefix, or use the command line: {command}"),
    Self::Failed { source, .. } => (source)("{}; then copy the remaining keys", source.next_step().unwrap_or_default()),
    Self::Interrupted { .. } => Cancelled("start the server, and then copy the remaining keys"),
    Self::TooLarge { .. } => EtcdRequestFailed("restart etcd with a larger `max-request-bytes` (set it in etcd-arg), then copy the keys again"),
}}

/// Returns a preview of the copy, or carries it out if the request confirms the current plan.
pub async fn run(service: &KeyService, request: CopyKeysRequest) -> Result<CopyKeysResponse, AppError> {
    let prefix = unescape_key(&request.prefix);
    if request.from.is_live() || (prefix.is_empty() && !request.deleted) {
        return Err(CopyKeysError::NoSelection.into());
    }
    if prefix.starts_with(QUORATE_KEY_PREFIX.as_bytes()) {
        return Err(CopyKeysError::OwnKeys.into());
    }
    let _turn = service.copying.lock().await;
    let snapshot = open_snapshot::open(&service.snapshots, &service.cache, &request.from).await?;
    let selection = request.clone();
    let keys = snapshot.read(&service.snapshots, move |snapshot| select_keys(snapshot, &prefix, &selection)).await?;
    let (context, job) = (Arc::clone(&service.context), JobControl::default());
    let cancel_on_shutdown = job.clone();
    let mut copying = std::pin::pin!(blocking(move || plan_and_write(&context, &snapshot, keys, &request, &job)));
    tokio::select! {
        copied = &mut copying => return copied?,
        () = service.context.wait_for_shutdown() => cancel_on_shutdown.cancel(),
    }
    copying.await?
}

/// Lists the selected keys. If they may be written, it first verifies the snapshot.
fn select_keys(snapshot: &OpenSnapshot, prefix: &[u8], request: &CopyKeysRequest) -> Result<SelectedKeys, AppError> {
    if !request.plan.is_empty() {
        // Do not require a checksum, because a raw copy of a database has none.
        verify::verify(&snapshot.file.path, VerifyOptions { skip_hash: true }, &mut |_, _| CONTINUE)?;
    }
    let deletion =
        request.revision.filter(|_| request.deleted).map_or(snapshot.revision, |before| before.saturating_add(1));
    let is_deleted = request.deleted.then(|| browse_page::deleted_in(&snapshot.file, deletion));
    let is_deleted = is_deleted.transpose().map_err(KeysUnreadable)?;
    let is_selected = |key: &[u8]| {
        let is_match = if request.exact { key == prefix } else { key.starts_with(prefix) };
        is_match
            && is_deleted.as_ref().is_none_or(|is_deleted| is_deleted(key))
            && !key.starts_with(QUORATE_KEY_PREFIX.as_bytes())
    };
    let page = browse_page::first_keys(&snapshot.file, is_selected, request.revision, MAX_KEYS, |saved, _| saved);
    match page.map_err(KeysUnreadable)? {
        page if page.has_more => {
            Err(CopyKeysError::TooMany { command: command_line(snapshot.name(), prefix, request, deletion) }.into())
        }
        page if page.keys.is_empty() => {
            Err(CopyKeysError::NoKeys { snapshot: snapshot.name().to_owned(), selection: escape_key(prefix) }.into())
        }
        page => Ok(page.keys),
    }
}

/// Returns the command that copies the keys that `request` selects from the snapshot `name`.
fn command_line(name: &str, prefix: &[u8], request: &CopyKeysRequest, deletion: i64) -> String {
    let keys = if prefix.is_empty() { "--all".to_owned() } else { quote(&format!("--prefix={}", escape_key(prefix))) };
    if request.deleted {
        let timeline = name.split_once(':').map(|(_, timeline)| format!(":{timeline}")).unwrap_or_default();
        return format!("quorate undelete {keys} --since={deletion} --until={deletion}{timeline}");
    }
    let revision = request.revision.map(|revision| format!(" --rev={revision}")).unwrap_or_default();
    let overwrite = if request.overwrite { " --overwrite" } else { "" };
    format!("quorate etcd-snapshot copy-back {} {keys}{revision}{overwrite}", quote(name))
}

fn plan_and_write(
    context: &ServerContext,
    snapshot: &OpenSnapshot,
    keys: SelectedKeys,
    request: &CopyKeysRequest,
    job: &JobControl,
) -> Result<CopyKeysResponse, AppError> {
    let mut summary = CopyBackSummary {
        snapshot: snapshot.name().to_owned(),
        prefix: request.prefix.clone(),
        prefixes: vec![request.prefix.clone()],
        keys: keys.len(),
        ..CopyBackSummary::default()
    };
    let destination = CopyDestination::Own(vec![ListenAddresses::local_client_url(&context.config)]);
    let mut writer = KeyWriter::connect(&context.config, destination, job)?;
    let existing = ExistingKeys::overwritten_if(request.overwrite);
    // All keys share one prefix, so they are compared as a single range.
    let wanted = KeysToWrite::compare(keys, |key| &key[..0], existing, &mut writer, &mut summary, |_, _| {})?;
    let plan = plan_checksum(&wanted);
    summary.dry_run = request.plan != plan;
    if summary.dry_run {
        wanted.count_dry_run(&mut summary);
    } else {
        let written = wanted.write(&snapshot.file, &[], &mut writer, job, &mut summary, &mut |_, _| {});
        tracing::info!(
            event = "keys-copied-back",
            snapshot = %summary.snapshot,
            prefix = %escape_control(&summary.prefix),
            copied = summary.copied,
            overwritten = summary.overwritten,
            "copied keys back from a snapshot"
        );
        require_complete(&summary, written.map_err(KeysUnreadable)?)?;
        summary.complete = true;
    }
    let to_planned =
        |key: &Vec<u8>| PlannedKey { key: escape_key(key), overwrites: wanted.differing.contains_key(key) };
    Ok(CopyKeysResponse {
        from: snapshot.key_source(),
        revision: request.revision.filter(|revision| *revision > 0).unwrap_or(snapshot.revision),
        plan,
        summary,
        first: wanted.keys.keys().take(MAX_LISTED_KEYS).map(to_planned).collect(),
    })
}

fn plan_checksum(wanted: &KeysToWrite) -> String {
    let mut checksum = digest::Context::new(&digest::SHA256);
    checksum.update(&wanted.differing_values_digest);
    for (key, saved) in &wanted.keys {
        checksum.update(&key.len().to_be_bytes());
        checksum.update(key);
        checksum.update(&[u8::from(wanted.differing.contains_key(key))]);
        if let ValueContent::Digest(value) = &saved.content {
            checksum.update(value);
        }
    }
    hex::encode(checksum.finish())
}

fn require_complete(summary: &CopyBackSummary, failure: Option<KeyRequestFailed>) -> Result<(), CopyKeysError> {
    let (finished, done) = (summary.finished_keys(), summary.to_text());
    match failure {
        _ if finished == summary.keys => Ok(()),
        Some(source) => Err(CopyKeysError::Failed { done, source }),
        None if finished + summary.too_large.len() == summary.keys => {
            Err(CopyKeysError::TooLarge { keys: summary.too_large.join(", "), done })
        }
        None => Err(CopyKeysError::Interrupted { done }),
    }
}
