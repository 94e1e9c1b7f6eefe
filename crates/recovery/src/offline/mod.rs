//! Runs the recovery commands of `quorate server`: `--cluster-reset` with or without a snapshot, `--undo-reset`,
//! `--rejoin`, datastore migration, and the import from kine.
//!
//! Callers use [`recover`], and `recover_this_server` lists the steps in order. They lock the data directory, so the
//! caller must not hold that lock. They neither print nor handle signals, which lets both the command line and a server
//! call them. `input` finds the snapshot, `peers` coordinates with the other servers, and `crate::operation` changes
//! the data. [`assess`] collects the facts from which `quorate restore` chooses one of these operations.

mod access;
mod assess;
mod backups;
mod comparison;
pub mod decision;
mod input;
mod kine_import;
mod newest;
mod peers;
mod stalled;
mod undo_evidence;

pub use assess::{assess, is_restore_unfinished};
pub use comparison::{describe_newest, obstacle_on_new_machine};
use futures_util::future::BoxFuture;
use quorate_api::external::ExternalRefusal;
use quorate_api::recovery::{RecoverRequest, RequestedRecovery};
use quorate_base::datadir::{DataDir, datastore_of, lock};
use quorate_base::error::{AppError, ErrorCode, diagnostic, system_error};
use quorate_base::job::JobControl;
use quorate_base::log_failure;
use quorate_base::random::{cluster_token, random_hex};
use quorate_config::{Config, Datastore};
use quorate_etcd::binary;
use quorate_etcd::cluster::{agreement_file, last_refusal, record_file};
use quorate_etcd::data_state::data_state;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::recovered::guards_first_start;
use quorate_plan::restore::LocalCas;
use quorate_plan::restore::intent::RestoreObstacle;
use quorate_plan::restore::note::{NoteKind, PlanNote};
use quorate_plan::restore_vote::AcceptorState;
use quorate_plan::revision::RESTART_WATCHERS_WARNING;
use quorate_plan::start::{DataState, KnownSnapshot};
use quorate_snapshot::provenance::Provenance;

use crate::build::ExpectedCluster;
use crate::data_lock::lock_data;
use crate::database_cas::DatabaseCas;
use crate::isolated_etcd::IsolatedProgram;
use crate::journal::OperationKind;
use crate::late_writes::LateWriteCheck;
use crate::offline::access::LentAccess;
use crate::offline::backups::newer_backup_note;
use crate::offline::input::RestoredBackup;
use crate::offline::kine_import::KineImport;
use crate::offline::peers::PeerCheck;
use crate::operation::RecoveryOperation;
use crate::options::{RecoveryAction, RecoveryOptions, RecoveryProcess, StagedBackup};
use crate::report::{ProgressReporter, RecoveryReport};
use crate::shared_database::{DatabaseInspector, ReplacementKind};
use crate::source::SnapshotInput;
use crate::vote::{OperationUndecided, VoteRecord};
use crate::{
    ca_recovery, first_start, identity, known_backups, rejoin, retired, shared_database, survivors, swap, unserved,
    vote,
};

/// The warning for a restore or undo whose server is not serving yet, and has therefore written no timeline record.
const UNRECORDED_WARNING: &str = "the bucket has no record of this operation until the server is serving. If all \
    servers are lost before then, a recovery from the bucket brings back the replaced data";

/// Where the new data comes from.
enum DataSource {
    /// The data in use or, for an undo, retired data.
    ThisServer,
    Backup(Box<RestoredBackup>),
    Kine(Box<KineImport>),
}

impl DataSource {
    async fn find(config: &Config, options: &RecoveryOptions, control: &JobControl) -> Result<Self, AppError> {
        Ok(match &options.action {
            RecoveryAction::Restore { backup } => {
                Self::Backup(Box::new(RestoredBackup::find(config, options, backup, control).await?))
            }
            RecoveryAction::Import { source, .. } => {
                Self::Kine(Box::new(KineImport::open(config, source, control).await?))
            }
            _ => Self::ThisServer,
        })
    }

    /// Returns the notes about the choice of a backup.
    fn notes(&self, config: &Config) -> Vec<String> {
        if let Self::Backup(backup) = self { backup.notes(config) } else { Vec::new() }
    }

    /// Checks the operation, and reports what it would do.
    async fn dry_run(
        self,
        operation: &mut RecoveryOperation<'_>,
        kind: OperationKind,
    ) -> Result<RecoveryReport, AppError> {
        match self {
            Self::ThisServer => Box::pin(operation.dry_run(kind, None)).await,
            Self::Backup(backup) => Box::pin(backup.dry_run(operation)).await,
            Self::Kine(import) => Box::pin(import.dry_run(operation)).await,
        }
    }

    /// Checks the operation, and makes this server the only member of a new cluster with the source's data.
    async fn replace_data(
        self,
        operation: &mut RecoveryOperation<'_>,
        kind: OperationKind,
    ) -> Result<RecoveryReport, AppError> {
        let expected = expected_single_member_cluster(operation.config, operation.data)?;
        match self {
            Self::ThisServer => Box::pin(operation.replace_data(kind, None, &expected)).await,
            Self::Backup(backup) => Box::pin(backup.replace_data(operation, &expected)).await,
            Self::Kine(import) => Box::pin(import.replace_data(operation, &expected)).await,
        }
    }
}

/// Runs the operation that `options` selects, or a dry run of it. Cancelling `control` rolls the operation back.
///
/// # Errors
/// If the operation fails, the data is either unchanged or has been rolled back.
pub fn recover<'a>(
    config: &'a Config,
    options: &'a RecoveryOptions,
    control: &'a JobControl,
    progress: ProgressReporter,
) -> BoxFuture<'a, Result<RecoveryReport, AppError>> {
    Box::pin(async move {
        if config.external.is_some() {
            return Err(ExternalRefusal::Restore.into());
        }
        crate::adopt::require_own_member(&config.data())?;

        let control = control.reporting_to(progress);
        let config = config.clone();
        let mut options = options.clone();
        // The operation renames and writes files synchronously. Run it on its own thread, so that a hung disk cannot
        // block the caller's other tasks, such as signal handling.
        let done = tokio::task::spawn_blocking(move || {
            if matches!(options.action, RecoveryAction::Restore { .. }) {
                let data = &config.data();
                options.replaces_unused |= first_start::is_unused(data, !lock::is_taken(data));
                options.lacked_cas = identity::local_cas(data) == LocalCas::Missing;
            }
            tokio::runtime::Handle::current().block_on(recover_this_server(&config, &options, &control))
        });
        done.await.map_err(std::io::Error::from).map_err(system_error("run the operation"))?
    })
}

/// Like [`recover`], for a request that a command has built.
pub async fn recover_as_requested(
    config: &Config,
    request: &RecoverRequest,
    caller: RecoveryProcess,
    staged: &StagedBackup,
    control: &JobControl,
    progress: ProgressReporter,
) -> Result<RecoveryReport, AppError> {
    let mut access = LentAccess::new(config, &request.access)?;
    if let Some(bump) = request.bump_revision {
        access.config.cluster_reset_bump_revision = bump;
        access.config.bumps_by_clock = false;
    }

    // This only affects the next start.
    if request.action == RequestedRecovery::NewCluster {
        return Ok(RecoveryReport::default());
    }

    if request.dry_run || !request.stages_backup {
        staged.discard();
    }
    let staged = if request.stages_backup { staged.clone() } else { StagedBackup::default() };
    let options = RecoveryOptions { staged, ..RecoveryOptions::of_request(request, caller) };
    let report = recover(&access.config, &options, control, progress.clone()).await?;
    if !request.resets_after_undo || request.dry_run || !report.serving.is_empty() {
        return Ok(report);
    }

    let warning = unrecorded_warning(&access.config, &options);
    let reset = RecoveryOptions { action: RecoveryAction::Reset, no_pre_restore_snapshot: true, ..options };
    let mut after = recover(&access.config, &reset, control, progress).await?;
    after.prepend_notes(warning);
    Ok(RecoveryReport { from: report.from, old: report.old, ..after })
}

/// Takes all steps of an operation, or of its dry run.
async fn recover_this_server(
    config: &Config,
    options: &RecoveryOptions,
    control: &JobControl,
) -> Result<RecoveryReport, AppError> {
    let data = &config.data();
    let kind = match &options.action {
        RecoveryAction::Rejoin => return Box::pin(retire_to_rejoin(config, data, options)).await,
        RecoveryAction::Reset => OperationKind::Reset,
        RecoveryAction::Undo { .. } => OperationKind::Undo,
        RecoveryAction::Migrate { .. } => OperationKind::Migration,
        RecoveryAction::Restore { .. } | RecoveryAction::Import { .. } => OperationKind::Restore,
    };

    let late_writes = LateWriteCheck::start(&config.node_name, data, &config.snapshot.s3);

    // Find the new data, and the etcd that will run on it.
    let source = DataSource::find(config, options, control).await?;
    let mut first_notes = source.notes(config);
    first_notes.extend(crate::adopt::left_behind_note(data));
    let target_datastore = target_datastore_after(config, data, options)?;
    let (program, binary) = IsolatedProgram::find_for(config, data, target_datastore).await?;

    // A migration also needs the program of the datastore that it leaves.
    let previous =
        if kind == OperationKind::Migration { Some(IsolatedProgram::find(config, data).await?) } else { None };
    let (previous_program, _previous_binary) = previous.unzip();

    if !config.servers.is_empty() && kind != OperationKind::Undo {
        tracing::info!(
            event = "server-ignored",
            "`server` is ignored, because a reset or restore creates a separate cluster"
        );
    }

    // The report needs these facts as they are before the data is replaced.
    let source_datastore = binary::datastore(config, data);
    let needed_etcd = needed_etcd(config, data, &program);
    let own_backups = known_backups::locator(config, data);
    let undo = undo_evidence::load(data);
    let was_recovered = unserved::load(data).is_some();
    let mut operation = RecoveryOperation {
        input: SnapshotInput::default(),
        config,
        data,
        program,
        previous_program,
        control,
        options,
        restore_all_id: None,
        suggested_snapshot: snapshot_to_suggest(config, data, kind).await?,
        lineage: Vec::new(),
        seal: None,
        provenance: Provenance::default(),
        database_cas: DatabaseCas::NotNeeded,
        warnings: Vec::new(),
        replaced: None,
        revision_to_exceed: None,
        installed: Some(binary),
        announcement: None,
        guards_first_start: false,
    };

    // A real run needs the data directory for itself.
    let lock = if options.dry_run {
        check_no_undecided_restore(data, options.intent.is_forced() || options.leaves_stalled_restore)?;
        None
    } else {
        Some(Box::pin(lock_and_settle(config, data, options)).await?)
    };

    let mut peers = Box::pin(check_other_servers(&mut operation, kind)).await?;
    if !peers.silent.is_empty() {
        first_notes.extend(late_writes.finish(flag_to_ignore_late_writes(options), control).await?);
    }

    // The operation replaces the records, so they are read first.
    let disputed = dispute_of_kept_data(data, kind, options);

    // Unless this is an undo, the dry run and the real run both start with `RecoveryOperation::check`.
    let mut report = if options.dry_run {
        Box::pin(source.dry_run(&mut operation, kind)).await?
    } else if target_datastore_after(config, data, options)?.is_shared() {
        Box::pin(replace_shared_database(&mut operation, kind, source)).await?
    } else {
        Box::pin(announce_and_replace_data(&mut operation, kind, source, &peers)).await?
    };

    drop(lock);
    if !options.dry_run {
        last_refusal::clear(data)?;
    }

    // Add what the operation means for the other servers and for the clients.
    report.notes.append(&mut operation.warnings);
    peers.silent.extend(operation.announcement.take().into_iter().flat_map(|announcement| announcement.silent));
    let serving = report.returns_to.as_deref().map_or_default(|cluster| peers.nodes_with_quorum(cluster));
    let mut report = adjust_for_shared_database(report, source_datastore, target_datastore);

    // A shared database may have writes that the local copy lacks.
    let is_partial = !peers.silent.is_empty() || peers.fresher_node().is_some() || source_datastore.is_shared();
    report.loss = report.loss.map(|loss| loss.uncounted_if(is_partial));
    if let Some(discards) = &mut report.discards {
        discards.complete &= !is_partial;
    }

    report.prepend_notes(first_notes);
    report.prepend_notes(disputed.map(|warning| NoteKind::DoubtfulBackup.note(warning)));
    if kind == OperationKind::Reset {
        // The backups have no timeline for recovered data that has never been served, so they cannot be compared.
        if let Some((kept, _)) = report.revision.filter(|_| !was_recovered) {
            let note = newer_backup_note(&own_backups, &undo, kept, &config.invocation, options.dry_run);
            report.prepend_notes(Box::pin(note).await);
        }
        // The other members may have applied writes that this member never received.
        if report.members_before > 1 {
            report.notes.push(RESTART_WATCHERS_WARNING.into());
        }
    }
    report.prepend_notes(unrecorded_warning(config, options));

    Ok(RecoveryReport {
        silent: peers.silent,
        serving,
        needed_etcd,
        invocation: config.invocation.clone(),
        datastore: target_datastore,
        etcd_version: target_datastore.is_etcd().then_some(operation.program.version),
        ..report
    })
}

/// Returns a warning if a reset or an undo uses the data of a member that is on one side of a split.
fn dispute_of_kept_data(data: &DataDir, kind: OperationKind, options: &RecoveryOptions) -> Option<String> {
    let record = match kind {
        OperationKind::Reset | OperationKind::Migration => record_file::load(data).ok()??,
        OperationKind::Undo => {
            let (_, held) = crate::retired::find(data, options.action.undo_target()).ok()??;
            crate::retired::read_record(&held.dir).ok()??
        }
        OperationKind::Restore => return None,
    };
    agreement_file::split_warning(data, &record, "this server's data")
}

/// Returns the flag with which the operation would not watch the bucket, or `None` if it does not watch anyway.
fn flag_to_ignore_late_writes(options: &RecoveryOptions) -> Option<&'static str> {
    let watches = !options.dry_run && options.intent.stops_at(RestoreObstacle::ClusterStillWrites);
    watches.then_some(if options.intent.is_planned() { "--accept-loss" } else { "--force" })
}

/// Returns the `--etcd-binary` that was given, if the data in use has another minor version than `program`.
fn needed_etcd(config: &Config, data: &DataDir, program: &IsolatedProgram) -> Option<String> {
    let last = quorate_etcd::cluster::record_file::load(data).ok().flatten().and_then(|record| record.etcd_version);
    if last.is_some_and(|last| last.minor_text() == program.version.minor_text()) {
        return None;
    }
    config.invocation.etcd.split_once('=').map(|(_, path)| path.to_owned())
}

/// Returns the newest backup if the operation needs data that this server does not have.
async fn snapshot_to_suggest(
    config: &Config,
    data: &DataDir,
    kind: OperationKind,
) -> Result<Option<KnownSnapshot>, AppError> {
    let needs_data = matches!(kind, OperationKind::Reset | OperationKind::Migration);
    if !needs_data || data_state(data)? == DataState::Present {
        return Ok(None);
    }
    Ok(known_backups::newest(config, data).await.only())
}

/// Returns [`UNRECORDED_WARNING`] if the operation discards data that the bucket may have, and its command ends before
/// the server is serving.
fn unrecorded_warning(config: &Config, options: &RecoveryOptions) -> Option<PlanNote> {
    let is_undo = matches!(options.action, RecoveryAction::Undo { .. });
    let is_rollback = matches!(options.action, RecoveryAction::Restore { .. })
        && (options.intent.is_forced() || !options.intent.wants_newest());
    let discards = !options.dry_run && (is_undo || is_rollback || options.leaves_stalled_restore);
    // After `--undo-reset`, the server may have to wait for the other servers.
    let ends_early = options.caller == RecoveryProcess::Command || (is_undo && !options.intent.is_planned());
    (discards && ends_early && config.snapshot.s3.is_on).then(|| NoteKind::Unrecorded.note(UNRECORDED_WARNING))
}

/// Retires this server's data, so that it takes the cluster's data at its next start.
async fn retire_to_rejoin(
    config: &Config,
    data: &DataDir,
    options: &RecoveryOptions,
) -> Result<RecoveryReport, AppError> {
    // A server already holds the lock during a dry run, and has its CAs if they can be recovered.
    let needs_lock = !options.dry_run || options.caller == RecoveryProcess::Command;
    let _lock = if needs_lock { Some(lock_data(config, data, binary::stop_timeout()).await?) } else { None };
    if needs_lock {
        ca_recovery::recover(config, data).await?;
    }

    if !needs_lock && binary::datastore(config, data).is_shared() {
        return Ok(RecoveryReport { is_rejoin: true, ..RecoveryReport::default() });
    }

    let report = if binary::datastore(config, data).is_shared() {
        swap::resume(data)?;
        shared_database::check_ownership(&mut DatabaseInspector::open(config, data).await?, options).await?;
        shared_database::accept_database(config, data, options.dry_run).await?
    } else {
        let mut report = rejoin::retire_for_others(config, data, options).await?;
        report.notes.push(RESTART_WATCHERS_WARNING.into());
        report
    };

    if !options.dry_run {
        last_refusal::clear(data)?;
    }
    Ok(RecoveryReport { invocation: config.invocation.clone(), ..report })
}

/// Rejects a reset, undo or migration that would discard what other servers have written to a shared database.
async fn check_shared_database(
    config: &Config,
    data: &DataDir,
    kind: OperationKind,
    options: &RecoveryOptions,
) -> Result<(), AppError> {
    match (binary::datastore(config, data).is_shared(), kind) {
        (true, OperationKind::Reset) => shared_database::check_reset(config, data, options).await?,
        (true, OperationKind::Undo) => drop(shared_database::check_undo(config, data, options)?),
        (true, OperationKind::Migration) => shared_database::prepare_to_leave(config, data, options).await?,
        _ => return Ok(()),
    }
    shared_database::check_intact(data, options).await
}

/// Checks that the operation would not discard what the other servers are serving, and returns their responses. It
/// first checks the reset flag, which needs no request.
async fn check_other_servers(
    operation: &mut RecoveryOperation<'_>,
    kind: OperationKind,
) -> Result<PeerCheck, AppError> {
    let config = operation.config;
    let data = operation.data;
    let options = operation.options;

    // A server that waits for the operator's choice cannot start, so its reset flag must not prevent that choice.
    if kind != OperationKind::Undo {
        match unserved::check_not_blocked(config) {
            Ok(()) => operation.check_reset_flag()?,
            Err(_) if options.intent.is_forced() => {}
            Err(blocked) => return Err(blocked),
        }
    }
    check_shared_database(config, data, kind, options).await?;

    // The members of an etcd cluster would keep accepting writes. The other servers on a shared database adopt whatever
    // it contains afterwards.
    let target = target_datastore_after(config, data, options)?;
    if kind == OperationKind::Migration || !target.is_shared() {
        let peers = PeerCheck::ask(config, data, kind, options).await?;
        operation.guards_first_start = target.is_etcd()
            && !binary::datastore(config, data).is_shared()
            && guards_first_start(options.intent, peers.is_any_serving());
        return Ok(peers);
    }
    if kind == OperationKind::Reset && options.intent.is_planned() {
        operation.warnings.extend(survivors::check_other_copies(config, &options.excluded).await?);
    }

    // A dry run must not create the database.
    let inspector = if options.dry_run {
        DatabaseInspector::open_existing(config, data).await
    } else {
        Some(DatabaseInspector::open(config, data).await?)
    };
    let Some(mut inspector) = inspector else { return Ok(PeerCheck::default()) };

    if kind == OperationKind::Restore {
        kine_import::check_shared_target_is_empty(&mut inspector, options).await?;
    }
    shared_database::check_ownership(&mut inspector, options).await?;
    if kind == OperationKind::Restore {
        operation.warnings.extend(shared_database::check_restore_without_data(&mut inspector, options).await?);
        // A new server takes the database's CAs, because the other servers keep using them.
        operation.database_cas = inspector.cas_for_new_server().await?;
    }

    Ok(PeerCheck::default())
}

/// Adjusts the report for a shared database, whose other servers do not have to rejoin and cannot lose a quorum.
fn adjust_for_shared_database(mut report: RecoveryReport, from: Datastore, to: Datastore) -> RecoveryReport {
    if from.is_shared() {
        let others = if to == from { "switch to this data" } else { "continue to use that database" };
        report.notes.push(format!("any other servers that are running on the shared database {others}"));
        report.members_before = report.members_before.min(1);
    }
    report
}

/// Returns the datastore that will hold the data after the operation.
///
/// # Errors
/// Fails if a cluster of several members would be migrated to SQLite, or if the retired data or the cluster record
/// cannot be read.
fn target_datastore_after(config: &Config, data: &DataDir, options: &RecoveryOptions) -> Result<Datastore, AppError> {
    let in_use = binary::datastore(config, data);
    if let RecoveryAction::Undo { to } = &options.action {
        // The retired data may use a different datastore.
        let old = retired::find(data, to.as_deref())?;
        let format = old.map(|(_, held)| held.member()).transpose()?.map(|member| datastore_of(&member)).transpose()?;
        return Ok(format.flatten().unwrap_or(in_use));
    }
    let RecoveryAction::Migrate { to: target } = options.action else { return Ok(in_use) };
    let members = quorate_etcd::cluster::record_file::load(data)?.map_or(0, |record| record.member_count());
    // Other servers on a shared database can carry on without this server.
    if target == Datastore::Sqlite && members > 1 && !in_use.is_shared() {
        return Err(TooManyServersForSqlite { members }.into());
    }
    Ok(target)
}

/// A cluster of several servers cannot be migrated to SQLite, which supports only one server.
#[derive(Debug, thiserror::Error)]
#[error("the cluster has {members} servers, but SQLite supports only one")]
struct TooManyServersForSqlite {
    members: usize,
}

diagnostic!(TooManyServersForSqlite => DatastoreUnfit(
    "remove the other servers first, by running this on this server while it is up: quorate member remove NAME. \
     Alternatively, make this server the only member: quorate server --cluster-reset"
));

#[derive(Debug, thiserror::Error)]
#[error("the plan no longer applies, because {0}; nothing was changed")]
struct PlanOutdated(&'static str);

diagnostic!(PlanOutdated => RequestRefused("check the server, and run this command again if necessary: quorate status"));

/// Fails in the same cases as [`vote::clear_for_reset`], but changes nothing.
fn check_no_undecided_restore(data: &DataDir, is_forced: bool) -> Result<(), AppError> {
    let is_bound = |voter: &AcceptorState| {
        voter.decided.is_none() && (voter.has_stopped || voter.promised.is_some() || voter.accepted.is_some())
    };
    let undecided = VoteRecord::read(data)?.filter(|record| !is_forced && is_bound(&record.voter));
    undecided.map_or(Ok(()), |VoteRecord { operation, participants, .. }| {
        Err(OperationUndecided { operation, nodes: participants.into_keys().collect() }.into())
    })
}

/// Locks the data directory, and finishes or rolls back any interrupted operation.
async fn lock_and_settle(
    config: &Config,
    data: &DataDir,
    options: &RecoveryOptions,
) -> Result<lock::DataDirLock, AppError> {
    let lock = lock_data(config, data, binary::stop_timeout()).await?;

    // The server may have been used, or the missing servers may have returned, while the operator was reading the plan.
    if options.replaces_unused && !first_start::is_unused(data, true) {
        return Err(PlanOutdated("this server's cluster has been used in the meantime").into());
    }
    let is_stalled = options.leaves_stalled_restore && stalled::find(config, data).await?.is_some();
    if options.leaves_stalled_restore && !is_stalled {
        return Err(PlanOutdated("the unfinished restore is no longer stalled").into());
    }

    vote::clear_for_reset(data, options.intent.is_forced() || is_stalled)?;
    swap::resume(data)?;

    // Without the CAs, this server could not ask the other servers whether they are still serving the cluster.
    if let Err(failure) = ca_recovery::recover(config, data).await {
        log_failure!(warn, failure.to_report(), "cannot recover the CAs, so the reset will create new CAs");
    }
    Ok(lock)
}

/// Tells the other servers about the operation, so that they do not go on without this server, and replaces the data.
async fn announce_and_replace_data(
    operation: &mut RecoveryOperation<'_>,
    kind: OperationKind,
    source: DataSource,
    peers: &PeerCheck,
) -> Result<RecoveryReport, AppError> {
    if !peers.silent.is_empty() {
        // The plan and the report have this warning.
        tracing::info!(
            silent = peers.silent.join(", "),
            "these servers did not respond. If they are still running behind a network partition, they will continue \
             without this server"
        );
    }

    operation.announcement = Some(peers.announcement(operation.config, operation.options));
    let done = Box::pin(source.replace_data(operation, kind)).await;

    // Keep the announcement if only the cluster record could not be written, because the next start finishes the
    // operation.
    if done.as_ref().is_err_and(|failure| failure.code() != ErrorCode::ResetNotRecorded)
        && let Some(announcement) = &operation.announcement
    {
        announcement.withdraw().await;
    }
    done
}

/// Runs the operation on the local data, and replaces the contents of the shared database with the result.
async fn replace_shared_database(
    operation: &mut RecoveryOperation<'_>,
    kind: OperationKind,
    source: DataSource,
) -> Result<RecoveryReport, AppError> {
    let config = operation.config;
    let data = operation.data;
    let options = operation.options;
    let replacement = match kind {
        OperationKind::Migration => ReplacementKind::Migration,
        OperationKind::Reset => ReplacementKind::Reset,
        OperationKind::Undo if shared_database::check_undo(config, data, options)? => ReplacementKind::DivergedCopy,
        OperationKind::Undo => ReplacementKind::Undo,
        OperationKind::Restore => ReplacementKind::Restore,
    };

    let had_data = !matches!(data_state(data), Ok(DataState::Absent | DataState::NeverInitialized));
    let done = match shared_database::begin_replacing(config, data, replacement).await {
        Ok(()) => Box::pin(source.replace_data(operation, kind)).await,
        Err(failure) => Err(failure),
    };
    if done.is_err()
        && let Err(failure) = shared_database::cancel_replacing(config, data, had_data)
    {
        log_failure!(warn, failure.to_report(), "cannot clean up after the failed operation");
    }

    // If anything fails after the local data has been replaced, the next start finishes the operation.
    let report = done?;
    shared_database::finish_replacing(config, data).await?;
    Ok(report)
}

/// Describes the new cluster, in which this server is the only member. It has a unique cluster token, so members of the
/// previous cluster can never join it.
fn expected_single_member_cluster(config: &Config, data: &DataDir) -> Result<ExpectedCluster, AppError> {
    // An unreadable record can be ignored here, because it is rejected when the operation is prepared.
    let recorded = || quorate_etcd::cluster::record_file::load(data).ok().flatten().map(|record| record.member_name);
    let name = match data.member_name().or_else(recorded).filter(|name| !name.is_empty()) {
        Some(name) => name,
        None => format!("{}-{}", config.node_name, random_hex().map_err(system_error("get random numbers"))?),
    };
    let token = cluster_token().map_err(system_error("get random numbers"))?;
    Ok(ExpectedCluster::alone(name, ListenAddresses::peer_url(config), token))
}
