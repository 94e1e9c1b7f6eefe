//! Runs the recovery commands of `quorate server`: `--cluster-reset` with or without a snapshot, `--undo-reset`,
//! `--rejoin`, datastore migration, and the import from kine.
//!
//! Start with [`run`]. It locks the data directory, so the caller must not hold that lock. It neither prints nor
//! handles signals, which lets both the command line and a server call it. `input` finds the snapshot, `peers`
//! coordinates with the other servers, and `crate::operation` changes the data. [`assess`] collects the facts from
//! which `quorate restore` chooses one of these operations.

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

pub use assess::{assess, is_restore_unfinished};
pub use comparison::describe_newest;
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
use quorate_etcd::cluster::last_refusal;
use quorate_etcd::data_state::data_state;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::restore::LocalCas;
use quorate_plan::restore_vote::AcceptorState;
use quorate_plan::revision::RESTART_WATCHERS_WARNING;
use quorate_plan::start::DataState;
use quorate_snapshot::fetch::Provenance;

use crate::build::ExpectedCluster;
use crate::data_lock::lock_data;
use crate::database_cas::DatabaseCas;
use crate::isolated_etcd::IsolatedProgram;
use crate::journal::OperationKind;
use crate::offline::access::LentAccess;
use crate::offline::backups::newer_backup_note;
use crate::offline::input::RestoredBackup;
use crate::offline::kine_import::KineImport;
use crate::offline::peers::{NotifiedPeers, PeerCheck};
use crate::operation::RecoveryOperation;
use crate::options::{RecoveryAction, RecoveryOptions, RecoveryProcess, StagedBackup};
use crate::report::{ProgressReporter, RecoveryReport};
use crate::shared_database::{DatabaseInspector, ReplacementKind};
use crate::source::SnapshotInput;
use crate::vote::{OperationUndecided, VoteRecord};
use crate::{
    ca_recovery, first_start, identity, known_backups, rejoin, retired, shared_database, survivors, swap, vote,
};

/// The warning for a restore or undo whose server is not serving yet, and has therefore written no timeline record.
pub const UNRECORDED_WARNING: &str = "the bucket has no record of this operation until the server is serving. If all \
    servers are lost before then, a recovery from the bucket brings back the replaced data";

/// The data that a restore brings in.
enum RestoreInput {
    Backup(Box<RestoredBackup>),
    Kine(Box<KineImport>),
}

/// Runs the operation that `options` selects, or a dry run of it. Cancelling `control` rolls the operation back.
///
/// # Errors
/// If the operation fails, the data is either unchanged or has been rolled back.
pub fn run<'a>(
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
        let (control, config, mut options) = (control.reporting_to(progress), config.clone(), options.clone());
        // The operation renames and writes files synchronously. Run it on its own thread, so that a hung disk cannot
        // block the caller's other tasks, such as signal handling.
        let done = tokio::task::spawn_blocking(move || {
            if matches!(options.action, RecoveryAction::Restore { .. }) {
                let data = &config.data();
                options.replaces_unused |= first_start::is_unused(data, !lock::is_taken(data));
                options.lacked_cas = identity::local_cas(data) == LocalCas::Missing;
            }
            tokio::runtime::Handle::current().block_on(run_operation(&config, &options, &control))
        });
        done.await.map_err(std::io::Error::from).map_err(system_error("run the operation"))?
    })
}

/// Like [`run`], for a request that a command has built.
pub async fn run_request(
    config: &Config,
    request: &RecoverRequest,
    caller: RecoveryProcess,
    staged: &StagedBackup,
    control: &JobControl,
    progress: ProgressReporter,
) -> Result<RecoveryReport, AppError> {
    let mut access = LentAccess::new(config, &request.access)?;
    if let Some(bump) = request.bump_revision {
        (access.config.cluster_reset_bump_revision, access.config.bumps_by_clock) = (bump, false);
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
    let report = run(&access.config, &options, control, progress.clone()).await?;
    if !request.resets_after_undo || request.dry_run || !report.serving.is_empty() {
        return Ok(report);
    }
    let warning = unrecorded_warning(&access.config, &options);
    let reset = RecoveryOptions { action: RecoveryAction::Reset, no_pre_restore_snapshot: true, ..options };
    let mut after = run(&access.config, &reset, control, progress).await?;
    after.notes.extend(warning);
    Ok(RecoveryReport { from: report.from, old: report.old, ..after })
}

async fn run_operation(
    config: &Config,
    options: &RecoveryOptions,
    control: &JobControl,
) -> Result<RecoveryReport, AppError> {
    let data = &config.data();
    let (kind, found) = match &options.action {
        RecoveryAction::Rejoin => return Box::pin(run_rejoin(config, data, options)).await,
        RecoveryAction::Reset => (OperationKind::Reset, None),
        RecoveryAction::Undo { .. } => (OperationKind::Undo, None),
        RecoveryAction::Migrate { .. } => (OperationKind::Migration, None),
        RecoveryAction::Restore { backup } => {
            let backup = RestoredBackup::find(config, options, backup, control).await?;
            (OperationKind::Restore, Some(RestoreInput::Backup(Box::new(backup))))
        }
        RecoveryAction::Import { source, .. } => {
            let import = KineImport::open(config, source, control).await?;
            (OperationKind::Restore, Some(RestoreInput::Kine(Box::new(import))))
        }
    };
    let mut notes = if let Some(RestoreInput::Backup(backup)) = &found { backup.notes(config) } else { Vec::new() };
    notes.extend(crate::adopt::left_behind_note(&config.data()));
    let (source_datastore, target_datastore) =
        (binary::datastore(config, data), target_datastore_after(config, data, options)?);
    let (program, binary) = IsolatedProgram::find_for(config, data, target_datastore).await?;
    let last = quorate_etcd::cluster::record_file::load(data).ok().flatten().and_then(|record| record.etcd_version);
    let is_of_other = last.is_none_or(|last| last.minor_text() != program.version.minor_text());
    let needed_etcd = config.invocation.etcd.split_once('=').filter(|_| is_of_other).map(|(_, path)| path.to_owned());
    let source = if kind == OperationKind::Migration { Some(IsolatedProgram::find(config, data).await?) } else { None };
    let (source, _source_binary) = source.unzip();
    if !config.servers.is_empty() && kind != OperationKind::Undo {
        tracing::info!(
            event = "server-ignored",
            "`server` is ignored, because a reset or restore creates a separate cluster"
        );
    }
    let is_without_data =
        matches!(kind, OperationKind::Reset | OperationKind::Migration) && data_state(data)? != DataState::Present;
    let newest = if is_without_data { known_backups::newest(config, data).await.only() } else { None };
    let own_backups = known_backups::locator(config, data);
    let mut operation = RecoveryOperation {
        input: SnapshotInput::default(),
        config,
        data,
        program,
        source,
        control,
        options,
        id: None,
        newest,
        lineage: Vec::new(),
        seal: None,
        provenance: Provenance::default(),
        database_cas: DatabaseCas::NotNeeded,
        warnings: Vec::new(),
        replaced: None,
        above: None,
        installed: Some(binary),
    };
    let (peers, report) = if options.dry_run {
        check_no_undecided_restore(data, options.intent.is_forced() || options.leaves_stalled_restore)?;
        let peers = Box::pin(preflight(&mut operation, kind)).await?;
        (peers, Box::pin(execute(&mut operation, kind, found)).await?)
    } else {
        let done = Box::pin(run_locked(&mut operation, kind, found)).await?;
        last_refusal::clear(data)?;
        done
    };
    let etcd_version = operation.program.version;
    let serving = report.returns_to.as_deref().map(|cluster| peers.nodes_with_quorum(cluster)).unwrap_or_default();
    let mut report = adjust_for_shared_database(report, source_datastore, target_datastore);
    // A shared database may have writes that the local copy lacks.
    let is_partial = !peers.silent.is_empty() || peers.fresher_node().is_some() || source_datastore.is_shared();
    report.loss = report.loss.map(|loss| loss.uncounted_if(is_partial));
    report.notes.splice(0..0, notes);
    if let Some((kept, _)) = report.revision
        && kind == OperationKind::Reset
    {
        let note = Box::pin(newer_backup_note(&own_backups, kept, &config.invocation, options.dry_run)).await;
        report.notes.splice(0..0, note);
    }
    // The other members may have applied writes that this member never received.
    if kind == OperationKind::Reset && report.members_before > 1 {
        report.notes.push(RESTART_WATCHERS_WARNING.into());
    }
    report.notes.extend(unrecorded_warning(config, options));
    let invocation = config.invocation.clone();
    Ok(RecoveryReport {
        silent: peers.silent,
        serving,
        needed_etcd,
        invocation,
        datastore: target_datastore,
        etcd_version: target_datastore.is_etcd().then_some(etcd_version),
        ..report
    })
}

/// Returns [`UNRECORDED_WARNING`] if the operation discards data that the bucket may have, and its command ends before
/// the server is serving.
fn unrecorded_warning(config: &Config, options: &RecoveryOptions) -> Option<String> {
    let is_undo = matches!(options.action, RecoveryAction::Undo { .. });
    let is_rollback = matches!(options.action, RecoveryAction::Restore { .. })
        && (options.intent.is_forced() || !options.intent.wants_newest());
    let discards = !options.dry_run && (is_undo || is_rollback || options.leaves_stalled_restore);
    // After `--undo-reset`, the server may have to wait for the other servers.
    let ends_early = options.caller == RecoveryProcess::Command || (is_undo && !options.intent.is_planned());
    (discards && ends_early && config.snapshot.s3.is_on).then(|| UNRECORDED_WARNING.to_owned())
}

/// Retires this server's data, so that it takes the cluster's data at its next start.
async fn run_rejoin(config: &Config, data: &DataDir, options: &RecoveryOptions) -> Result<RecoveryReport, AppError> {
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

/// Makes the checks that a dry run and a real run share, and returns the other servers' responses.
async fn preflight(operation: &mut RecoveryOperation<'_>, kind: OperationKind) -> Result<PeerCheck, AppError> {
    let (config, data, options) = (operation.config, operation.data, operation.options);
    if kind != OperationKind::Undo {
        operation.check_reset_flag()?;
    }
    check_shared_database(config, data, kind, options).await?;
    // The members of an etcd cluster would keep accepting writes. The other servers on a shared database adopt whatever
    // it contains afterwards.
    if kind == OperationKind::Migration || !target_datastore_after(config, data, options)?.is_shared() {
        return PeerCheck::ask(config, data, kind, options).await;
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

/// Locks the data directory, cleans up after any interrupted start or operation, and runs the operation. Returns the
/// other servers' responses together with the report.
async fn run_locked(
    operation: &mut RecoveryOperation<'_>,
    kind: OperationKind,
    found: Option<RestoreInput>,
) -> Result<(PeerCheck, RecoveryReport), AppError> {
    let (config, data) = (operation.config, operation.data);
    let _lock = lock_data(config, data, binary::stop_timeout()).await?;
    if operation.options.replaces_unused && !first_start::is_unused(data, true) {
        return Err(PlanOutdated("this server's cluster has been used in the meantime").into());
    }
    // The missing servers may have returned while the operator was reading the plan.
    let is_stalled = operation.options.leaves_stalled_restore && stalled::find(config, data).await?.is_some();
    if operation.options.leaves_stalled_restore && !is_stalled {
        return Err(PlanOutdated("the unfinished restore is no longer stalled").into());
    }
    vote::clear_for_reset(data, operation.options.intent.is_forced() || is_stalled)?;
    swap::resume(data)?;
    // Without the CAs, this server could not ask the other servers whether they are still serving the cluster.
    if let Err(failure) = ca_recovery::recover(config, data).await {
        log_failure!(warn, failure.to_report(), "cannot recover the CAs, so the reset will create new CAs");
    }
    let peers = Box::pin(preflight(operation, kind)).await?;
    if target_datastore_after(config, data, operation.options)?.is_shared() {
        return Ok((peers, Box::pin(run_on_shared_database(operation, kind, found)).await?));
    }
    if !peers.silent.is_empty() {
        tracing::warn!(
            silent = peers.silent.join(", "),
            "these servers did not respond. If they are still running behind a network partition, they will continue \
             without this server"
        );
    }
    let others = NotifiedPeers::announce(config, data, &peers, operation.options).await?;
    let done = Box::pin(execute(operation, kind, found)).await;
    // Keep the announcement if only the cluster record could not be written, because the next start finishes the
    // operation.
    if done.as_ref().is_err_and(|failure| failure.code() != ErrorCode::ResetNotRecorded) {
        others.withdraw().await;
    }
    Ok((peers, done?))
}

/// Runs the operation on the local data, and replaces the contents of the shared database with the result.
async fn run_on_shared_database(
    operation: &mut RecoveryOperation<'_>,
    kind: OperationKind,
    found: Option<RestoreInput>,
) -> Result<RecoveryReport, AppError> {
    let (config, data, options) = (operation.config, operation.data, operation.options);
    let replacement = match kind {
        OperationKind::Migration => ReplacementKind::Migration,
        OperationKind::Reset => ReplacementKind::Reset,
        OperationKind::Undo if shared_database::check_undo(config, data, options)? => ReplacementKind::DivergedCopy,
        OperationKind::Undo => ReplacementKind::Undo,
        OperationKind::Restore => ReplacementKind::Restore,
    };
    let had_data = !matches!(data_state(data), Ok(DataState::Absent | DataState::NeverInitialized));
    let done = match shared_database::begin_replacing(config, data, replacement).await {
        Ok(()) => Box::pin(execute(operation, kind, found)).await,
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

/// Runs the operation itself, or its dry run.
async fn execute(
    operation: &mut RecoveryOperation<'_>,
    kind: OperationKind,
    found: Option<RestoreInput>,
) -> Result<RecoveryReport, AppError> {
    let is_real = !operation.options.dry_run;
    let expected = is_real.then(|| expected_single_member_cluster(operation.config, operation.data)).transpose()?;
    let mut report = match (found, &expected) {
        (Some(RestoreInput::Backup(backup)), _) => Box::pin(backup.restore(operation, expected.as_ref())).await,
        (Some(RestoreInput::Kine(import)), Some(expected)) => Box::pin(import.run(operation, expected)).await,
        (Some(RestoreInput::Kine(import)), None) => Box::pin(import.dry_run(operation)).await,
        (None, Some(expected)) => Box::pin(operation.run(kind, None, expected)).await,
        (None, None) => operation.dry_run(kind, None).await,
    }?;
    report.notes.append(&mut operation.warnings);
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
