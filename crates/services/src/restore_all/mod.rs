//! Restores a snapshot on all servers at once, for `quorate etcd snapshot-restore`.
//!
//! Start with [`restore`]. It runs on the coordinator, which is the server that received the request.
//!
//! 1. The coordinator checks which servers take part (`participants`) and finds the snapshot (`search`), its key
//!    (`file_key`) and its file (`source`).
//! 2. Each participant builds its data from the snapshot, as a member of the same new cluster (`prepare`). etcd keeps
//!    serving in the meantime.
//! 3. The coordinator has every participant stop its etcd (`dispatch`).
//! 4. Each participant starts etcd on the new data with clients locked out, and they vote on whether to keep it
//!    (`decide`).
//!
//! Until the vote is decided, every server can roll back to its previous data. `vote` stores that state on disk, and
//! `undo` reverts a committed restore.

mod contents;
pub mod decide;
mod dispatch;
pub mod error;
pub mod fetch;
pub mod file_key;
mod interrupted;
mod mixed_versions;
mod participants;
pub mod prepare;
mod search;
pub mod service;
pub mod shared_database;
mod source;
pub mod undo;

use std::sync::Arc;

use error::RestoreAllError;
use participants::RestoreParticipants;
use quorate_api::restore_all::{
    PrepareRequest, PrepareResponse, RestorePlan, RestoreRequest, RestoreRole, RestoreServer, SnapshotHeader,
};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_base::job::{JobControl, ProgressReporter, blocking, blocking_future};
use quorate_base::{clock, durable, log_failure, random};
use quorate_config::s3::suspect_file;
use quorate_plan::restore::check_not_empty;
use quorate_plan::restore::note::NoteKind;
use quorate_plan::revision::{RESTART_WATCHERS_WARNING, RevisionBump};
use quorate_plan::suspect_folder::SuspectFolder;
use quorate_recovery::build::DroppedLeases;
use quorate_recovery::drill::RestoreDrill;
use quorate_recovery::isolated_etcd::IsolatedEtcdError;
use quorate_recovery::late_writes::LateWriteCheck;
use quorate_recovery::operation::RESERVED_FREE_BYTES;
use quorate_recovery::{backup_plan, identity, review, revision};
use quorate_snapshot::archive::reader::ArchiveFreshness;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::verify::VerifyOptions;
use source::RestoreSource;

use crate::agreement::splits::open_split;
use crate::snapshots::archive::moments;
use crate::state::ServerState;

/// The text that replaces the snapshot's name in messages about an undo.
const UNDO_SOURCE_LABEL: &str = "the data from before the restore";

/// Coordinates a restore of all servers. Returns once every participant has prepared its data and has been told to try
/// it, which is before the vote. A dry run only checks the snapshot and reports the plan.
///
/// If this fails, the data in use is unchanged on all servers.
pub async fn restore(
    state: Arc<ServerState>,
    request: RestoreRequest,
    progress: ProgressReporter,
) -> Result<RestorePlan, AppError> {
    blocking_future(async move |job| {
        let plan = Box::pin(coordinate(&state, &request, &job.reporting_to(progress))).await;
        plan.map_err(|failure| file_key::with_restore_hint(failure, &request, &state.context.data))
    })
    .await?
}

/// Returns the encryption header of the snapshot that `request` would restore. A client that has a private key unwraps
/// the file key from it, so that the private key never reaches a server.
pub async fn header(state: Arc<ServerState>, request: RestoreRequest) -> Result<SnapshotHeader, AppError> {
    blocking_future(async move |job| {
        // The search replaces the files that the other servers offer, so it must not overlap with a restore.
        let _only = state.restore.begin_coordinating(&job)?;
        let participants = participants::find(&state, &request).await?;
        let result = search::find(&state, &request, &participants.servers, &job).await?;
        Ok(SnapshotHeader { header: result.found.header().await? })
    })
    .await?
}

/// Removes the download directory when it is dropped.
struct DownloadsGuard<'a>(&'a DataDir);

impl Drop for DownloadsGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = durable::remove_dir_all(&self.0.downloads()) {
            log_failure!(warn, ErrorReport::of(&error), "cannot remove a downloaded snapshot");
        }
    }
}

/// Finds the participants and the data to restore, and then runs the restore.
async fn coordinate(
    state: &Arc<ServerState>,
    request: &RestoreRequest,
    job: &JobControl,
) -> Result<RestorePlan, AppError> {
    let _only = state.restore.begin_coordinating(job)?;
    // The snapshot may be downloaded from S3 or from another server.
    let _downloads = DownloadsGuard(&state.context.data);
    state.restore.clear_progress();

    // Most restores have a quorum, and need no look at the bucket.
    let context = &state.context;
    let look = || LateWriteCheck::start(&context.config.node_name, &context.data, &state.snapshots.settings().s3);
    let late_writes = request.without_quorum.then(look);

    job.report("contacting the other servers", 0, 0);
    if let Some(operation) = &request.undo {
        shared_database::check_undo(state, operation).await?;
    }
    let participants = participants::find(state, request).await?;
    let request = &RestoreRequest { without_quorum: participants.without_quorum, ..request.clone() };

    let source = tokio::select! {
        found = source::resolve(state, request, &participants.servers, job) => found?,
        () = job.cancelled() => return Err(IsolatedEtcdError::Cancelled.into()),
    };

    let watches = !request.dry_run && !request.accept_loss;
    let late_write = match late_writes {
        Some(check) if request.without_quorum => check.finish(watches.then_some("--accept-loss"), job).await?,
        _ => None,
    };

    let plan = Box::pin(restore_from(state, request, participants, &source, job)).await;
    let mut plan = source.record_if_corrupt(&state.context.data, plan).await?;
    plan.notes.extend(late_write);

    if request.dry_run && (request.preview || request.stages_backup) {
        source.stage(&state.restore.staged);
    }
    Ok(plan)
}

/// Returns the folder whose earlier state is being restored.
fn suspect_folder<'a>(request: &'a RestoreRequest, source: &'a RestoreSource) -> Option<&'a SuspectFolder> {
    source.provenance.suspect_folder.as_ref().or(request.suspect_folder.as_ref())
}

/// Previews, rehearses or starts the restore of `source`, depending on the request.
async fn restore_from(
    state: &Arc<ServerState>,
    request: &RestoreRequest,
    participants: RestoreParticipants,
    source: &RestoreSource,
    job: &JobControl,
) -> Result<RestorePlan, AppError> {
    let size = std::fs::metadata(&source.backup.path).map_or(0, |found| found.len());
    let mut plan = draft_plan(state, request, &participants, source, size).await?;

    if plan.ends_split {
        plan.notes.push(
            "the members differ in their data, and after this restore, the recent backups of all sides stay disputed. \
             An undo will be refused, because it would have to choose a side. If one side is right, remove the \
             members of the other side instead"
                .to_owned(),
        );
    }

    // The build may consume the file, so the backup is reviewed first.
    let review = contents::review(state, request, source).await?;
    if request.undo.is_none() {
        mixed_versions::check(participants.outdated.clone(), request, &source.backup.path, job).await?;
    }

    let data = if request.dry_run {
        Box::pin(dry_run(state, request, source, &mut plan, job)).await?
    } else {
        let preparation = prepare_request(state, request, participants, source, size).await?;
        plan.operation = Some(preparation.operation.clone());
        plan.notes.extend(suspect_folder(request, source).map(SuspectFolder::after_restore_note));

        // The files are only written in plain text once the plan that names their directory is certain to be shown.
        let host_files = source.host_files(state, request).await;
        let prepared = dispatch::prepare_and_stop(state, &preparation, source.for_build(), job).await?;
        plan.notes.extend(host_files.write_into_data_dir(&state.context.data).await);
        prepared
    };

    let PrepareResponse { revision, keys, dropped, contents, .. } = data;
    let mut notes = review.notes(&contents);
    if let Some(origin) = &mut plan.origin {
        origin.is_own = review.is_own();
        notes.extend(origin.notes());
    }

    let is_about_choice = |kind| {
        matches!(kind, NoteKind::Origin | NoteKind::DoubtfulBackup | NoteKind::NewerData | NoteKind::DiscardedData)
    };
    plan.source_notes.extend(notes.iter().filter(|note| is_about_choice(note.kind)).map(|note| note.message.clone()));
    plan.prepend_notes(notes);

    let kubernetes = contents.has_kubernetes_keys;
    let disables_auth = review.auth_change(&contents).disables_auth();
    Ok(RestorePlan { revision, keys, dropped, kubernetes, disables_auth, ..plan })
}

/// Builds the part of the plan that is known without reading the snapshot, whose file has `size` bytes. Fails if a
/// server lacks the disk space for the restore.
async fn draft_plan(
    state: &ServerState,
    request: &RestoreRequest,
    participants: &RestoreParticipants,
    source: &RestoreSource,
    size: u64,
) -> Result<RestorePlan, AppError> {
    let manifest = source.backup.manifest.as_ref();
    let data = state.context.data.clone();
    let seal = manifest.and_then(|manifest| manifest.seal.clone());
    let note = blocking(move || identity::different_cas_warning(&data, &seal?)).await?;

    // A compressed snapshot is smaller than the database that it contains.
    let db_size = manifest.map_or(size, |manifest| manifest.database_size.max(size));
    let own = &state.context.config.node_name;
    let restoring = participants.servers.iter().map(|server| RestoreServer {
        node: server.node.clone(),
        role: RestoreRole::Restores,
        free: participants.free.get(&server.node).copied(),
        // The other servers also need room to download the snapshot.
        needed: RESERVED_FREE_BYTES + db_size + if server.node == *own { 0 } else { size },
    });
    let excluded = participants.excluded.iter().map(|node| RestoreServer {
        node: node.clone(),
        role: RestoreRole::Excluded,
        free: None,
        needed: 0,
    });
    let roles: Vec<RestoreServer> = restoring.chain(excluded).collect();
    check_room(&roles)?;

    let sharing = shared_database::other_sharing_servers(state).await;
    let for_others =
        sharing.as_ref().map(|_| "the other servers will load the restored data from the shared database".to_owned());
    let for_watchers = (state.context.config.revision_bump() == Some(0)).then(|| RESTART_WATCHERS_WARNING.to_owned());

    let loss = contents::loss(state, request, source).await?;

    Ok(RestorePlan {
        // Without a quorum, another member may have writes that this member has never applied.
        loss: loss.map(|loss| loss.uncounted_if(request.without_quorum)),
        discards: None,
        operation: None,
        snapshot: if request.undo.is_some() { UNDO_SOURCE_LABEL.into() } else { source.location() },
        exact_name: source.exact_name.clone(),
        origin: source.describe(),
        revision: 0,
        bumped_revision: None,
        keys: 0,
        db_size,
        servers: roles,
        dropped: DroppedLeases::default(),
        notes: source.notes.iter().cloned().chain(note).chain(for_others).chain(for_watchers).collect(),
        note_kinds: Vec::new(),
        source_notes: source.notes.clone(),
        kubernetes: false,
        disables_auth: false,
        ends_split: state.context.facts().is_ok_and(|facts| open_split(&state.context, &facts).is_some()),
        sharing,
    })
}

/// Returns what a real restore would build, and adds what it would discard to `plan`. Unless this is a preview, it also
/// runs an isolated etcd on the data.
async fn dry_run(
    state: &Arc<ServerState>,
    request: &RestoreRequest,
    source: &RestoreSource,
    plan: &mut RestorePlan,
    job: &JobControl,
) -> Result<PrepareResponse, AppError> {
    let context = &state.context;
    let skip_hash = request.undo.is_some() || request.skip_hash_check;
    let (passed, leases) = contents::inspect(source, VerifyOptions { skip_hash }, job)?;
    check_not_empty(passed.keys, request.allow_empty || request.undo.is_some())?;

    let program = &prepare::isolated_program(context);
    let dropped = if keeps_leases(request) { DroppedLeases::default() } else { leases };
    let contents = review::predicted_contents(&passed, dropped, Some(program.version))?;

    if !request.preview {
        let dir = &context.data.db();
        let trying = job.step_reporter("testing the snapshot with an isolated etcd");
        let drill = RestoreDrill { config: &context.config, program, dir, skip_hash };
        drill.run(&source.backup.path, source.backup.manifest.as_ref(), job, trying).await?;
    }

    if plan.origin.is_some() {
        // Without a quorum, the flush would only time out.
        let is_current =
            !request.without_quorum && Box::pin(moments::flush(&state.snapshots)).await == ArchiveFreshness::Current;
        let locator = search::locator(state, request)?;
        let is_continued = plan.loss.is_some_and(|loss| loss.after_revision.is_some() && !loss.is_minimum);
        plan.discards =
            backup_plan::discarded_changes(locator, &source.provenance, |_| is_current && is_continued).await;
    }

    let bump = revision_bump(state, source.backup.manifest.as_ref()).await?;
    if !bump.is_none() {
        // The real restore computes the bump again, from a later time and revision.
        let after = bump.apply(passed.revision)?;
        plan.bumped_revision = Some(after);
        plan.prepend_notes([NoteKind::Detail.note(format!(
            "the revision will be bumped from {} to about {after}, so that clients that watch keys list them again",
            passed.revision
        ))]);
    }

    Ok(PrepareResponse {
        revision: passed.revision,
        keys: passed.keys.saturating_sub(dropped.keys),
        hash_kv: passed.hash_kv,
        dropped,
        contents,
    })
}

/// Builds the request from which every participant prepares the same data. `size` is the snapshot's size in bytes.
async fn prepare_request(
    state: &ServerState,
    request: &RestoreRequest,
    participants: RestoreParticipants,
    source: &RestoreSource,
    size: u64,
) -> Result<PrepareRequest, AppError> {
    let bump = revision_bump(state, source.backup.manifest.as_ref()).await?;
    let no_random = || system_error("generate random numbers");

    Ok(PrepareRequest {
        operation: random::random_bytes::<16>().map(hex::encode).map_err(no_random())?,
        coordinator: state.context.config.node_name.clone(),
        started: clock::rfc3339(clock::now()),
        snapshot: source.backup.path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        is_undo: request.undo.is_some(),
        skip_hash_check: request.skip_hash_check,
        drop_leases: !keeps_leases(request),
        allow_empty: request.allow_empty,
        size,
        bump: bump.by,
        above: bump.above,
        members: participants.members,
        servers: participants.servers,
        cluster_token: random::cluster_token().map_err(no_random())?,
        file_key: source.file_key.clone(),
        parent: source.provenance.point.clone(),
        history_end: source.provenance.history_end.clone(),
        suspect_folder: suspect_folder(request, source).cloned().or_else(|| suspect_file::load(&state.context.data)),
    })
}

/// Returns true if the restored data keeps its leases, which an undo always does.
fn keeps_leases(request: &RestoreRequest) -> bool {
    request.keep_leases || request.undo.is_some()
}

/// Chooses the revision bump. The coordinator chooses it for all servers, so that differences between their clocks and
/// versions do not matter.
async fn revision_bump(state: &ServerState, manifest: Option<&Manifest>) -> Result<RevisionBump, AppError> {
    let data = state.context.data.clone();
    let in_use = blocking(move || revision::revision_in_use(&data)).await?;
    let known = manifest.map_or(in_use, |manifest| manifest.revision.max(in_use));
    Ok(RevisionBump::choose(state.context.config.revision_bump(), known, clock::now()))
}

/// Rejects the restore if a server is known to lack the disk space for it.
fn check_room(servers: &[RestoreServer]) -> Result<(), RestoreAllError> {
    let Some(full) = servers.iter().find(|server| server.free.is_some_and(|free| free < server.needed)) else {
        return Ok(());
    };
    Err(RestoreAllError::NoRoom {
        node: full.node.clone(),
        free: full.free.unwrap_or_default(),
        needed: full.needed,
        is_alone: servers.len() == 1,
    })
}
