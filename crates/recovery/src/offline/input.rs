//! Finds the data that a restore on a stopped server brings in, and hands it to the operation. A dry run downloads into
//! a temporary directory, and can keep the backup for the real run that follows.

use quorate_base::datadir::DataDir;
use quorate_base::durable;
use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::JobControl;
use quorate_config::Config;
use quorate_config::s3::suspect_file;
use quorate_etcd::cluster::record_file;
use quorate_plan::restore::intent::RestoreEntrance;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_snapshot::archive::reader::ArchiveFreshness;
use quorate_snapshot::archive::restore::ReplayHistory;
use quorate_snapshot::catalog::served;
use quorate_snapshot::fetch::{FetchOptions, FetchStep, FetchedBackup, ResolvedBackup, ScratchDir};
use quorate_snapshot::host_files::output::write_for_server;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::provenance::{BackupOrigin, Provenance};
use quorate_snapshot::store::source::SnapshotSource;
use quorate_snapshot::verify::SnapshotUsage;

use crate::build::ExpectedCluster;
use crate::error::ResetError;
use crate::isolated_etcd::IsolatedEtcdError;
use crate::journal::OperationKind;
use crate::offline::newest;
use crate::operation::RecoveryOperation;
use crate::options::RecoveryOptions;
use crate::report::RecoveryReport;
use crate::source::SnapshotInput;
use crate::{backup_plan, known_backups, revision};

/// The label in the name of the temporary directory for a replay.
const REPLAY_DIR_LABEL: &str = "quorate-replay";
/// The label in the name of the temporary directory that a dry run downloads into.
const DRY_RUN_DIR_LABEL: &str = "quorate-dry-run";

#[derive(Debug, thiserror::Error)]
#[error("the last restore on this server has discarded the data in the newest snapshot")]
struct DiscardedByLastRestore;

diagnostic!(DiscardedByLastRestore => NewestStateMissing);

/// Reports data that a restore has discarded, if the server was stopped after it had begun to serve the restored data,
/// but before it could write the timeline record that says so.
fn discarded_without_record(data: &DataDir, provenance: &Provenance) -> Option<ErrorReport> {
    let point = provenance.point.as_ref()?;
    let record = record_file::load(data).ok()??;
    let is_discarded = !data.reset_flag().exists() && served::load(data).has_discarded(&record.cluster_id, point);
    is_discarded.then(|| ErrorReport::of(&DiscardedByLastRestore))
}

/// Creates a temporary directory on the disk that has to hold the restored data anyway. `TMPDIR` is often much smaller,
/// so it only serves a dry run that may not write there.
fn scratch_near(data: &DataDir, label: &str) -> Result<ScratchDir, AppError> {
    let db = data.db();
    let near = db.ancestors().find(|dir| dir.is_dir()).and_then(|dir| ScratchDir::temporary(dir, label).ok());
    near.map_or_else(|| ScratchDir::temporary(&quorate_base::host::temp_dir(), label), Ok)
}

/// The snapshot or moment that `--cluster-reset-restore-path` names.
pub(super) struct RestoredBackup {
    resolved: ResolvedBackup,
    provenance: Provenance,
}

impl RestoredBackup {
    pub(super) async fn find(
        config: &Config,
        options: &RecoveryOptions,
        named: &str,
        job: &JobControl,
    ) -> Result<Self, AppError> {
        let locator = known_backups::locator(config, &config.data());
        tracing::info!(snapshot = named, "looking for the snapshot");
        let search = async {
            let named = &newest::choose(config, options, named).await?;
            let (resolved, mut provenance) =
                backup_plan::resolve(&locator, named, options.intent, async { ArchiveFreshness::Unknown }).await?;
            backup_plan::check_not_folder(named, &resolved)?;
            provenance.discarded =
                provenance.discarded.take().or(discarded_without_record(&config.data(), &provenance));
            backup_plan::check_choice(options.intent, &provenance, &resolved.name())?;
            Ok(Self { resolved, provenance })
        };
        tokio::select! {
            found = Box::pin(search) => found,
            () = job.cancelled() => Err(IsolatedEtcdError::Cancelled.into()),
        }
    }

    /// Returns the notes about the choice of the data.
    pub(super) fn notes(&self, config: &Config) -> Vec<String> {
        let unencrypted = (self.resolved.is_encrypted() && !config.snapshot.encryption.is_on()).then(|| {
            "the backup is encrypted, but encryption is off on this server, so its new backups will be unencrypted. \
             Set etcd-snapshot-encryption in the configuration before you start the server"
                .to_owned()
        });
        self.provenance.notes.iter().chain(&self.resolved.notes).cloned().chain(unencrypted).collect()
    }

    /// Fetches the data, and reports what restoring it would do.
    pub(super) async fn dry_run(self, operation: &mut RecoveryOperation<'_>) -> Result<RecoveryReport, AppError> {
        let location = self.resolved.location();
        let input = self.fetch(operation).await?;

        let planned = Box::pin(operation.dry_run(OperationKind::Restore, Some(input.fetched.path.clone()))).await;
        let mut report = input.complete(planned).await?;

        let intent = operation.options.intent;
        if !intent.wants_newest() && intent.entrance != RestoreEntrance::Rehearsal {
            let locator = known_backups::locator(operation.config, operation.data);
            let reaches_data = |revision| input.loss.ends_by(revision);
            report.discards = backup_plan::discarded_changes(locator, &operation.provenance, reaches_data).await;
        }

        // The real run that follows a confirmation needs neither a second download nor a second verification.
        operation.options.staged.keep(location, input.fetched, std::mem::take(&mut operation.input));
        Ok(report)
    }

    /// Fetches the data, and restores it as the cluster `expected`.
    pub(super) async fn replace_data(
        self,
        operation: &mut RecoveryOperation<'_>,
        expected: &ExpectedCluster,
    ) -> Result<RecoveryReport, AppError> {
        let kind = OperationKind::Restore;
        let suspect = self.provenance.suspect_folder.clone();
        let host_files = self.provenance.host_files.clone();
        let input = self.fetch(operation).await;
        let input = input.map_err(|why| ResetError::Untouched { act: kind.word(), why: why.to_report() })?;

        // The record comes first, so that no crash can leave the restored data without it.
        let previous = suspect_file::load(operation.data);
        if let Some(folder) = &suspect {
            suspect_file::store(operation.data, folder)?;
        }

        let done = Box::pin(operation.replace_data(kind, Some(input.fetched.path.clone()), expected)).await;
        if suspect.is_some() && done.as_ref().is_err_and(|failure| failure.code() != ErrorCode::ResetNotRecorded) {
            // If this fails too, the status reports the record.
            let _ = suspect_file::replace(operation.data, previous.as_ref());
        }

        let mut report = input.complete(done).await?;
        report.notes.extend(suspect.map(|folder| folder.after_restore_note()));
        report.notes.extend(write_for_server(operation.config, &host_files, input.fetched.manifest.as_ref()).await);

        if matches!(input.fetched.source, SnapshotSource::Download { .. }) {
            let _ = durable::remove_dir_all(&operation.data.downloads());
        }
        Ok(report)
    }

    /// Downloads or replays the backup unless a plan has kept it, and tells `operation` what is known about it.
    async fn fetch(self, operation: &mut RecoveryOperation<'_>) -> Result<FetchedInput, AppError> {
        let data = operation.data;
        let is_dry_run = operation.options.dry_run;
        let scratch = |step| match step {
            FetchStep::Download if is_dry_run => scratch_near(data, DRY_RUN_DIR_LABEL),
            // The download is kept after a failure, so that the next attempt can resume it.
            FetchStep::Download => Ok(ScratchDir { path: data.downloads(), pending: None }),
            FetchStep::Replay => scratch_near(data, REPLAY_DIR_LABEL),
        };
        let options = FetchOptions {
            history: ReplayHistory::for_restore(operation.config, ReplayHistory::Optional),
            usage: SnapshotUsage::Private,
            job: operation.control.clone(),
            ..FetchOptions::default()
        };

        let exact_name = self.resolved.exact_name();
        let (fetched, mut input) = if let Some(staged) = operation.options.staged.take(&self.resolved.location()) {
            staged
        } else {
            let mut fetched = Box::pin(self.resolved.fetch(&options, scratch)).await?;

            // `--cluster-reset` leaves a download unchanged for another attempt, and other restores may turn it into
            // the new database. A dry run must choose likewise, because that affects the space that is needed.
            let keeps_download = !operation.options.intent.is_planned();
            let input = SnapshotInput::of(&mut fetched, keeps_download);
            (fetched, input)
        };

        let FetchedBackup { manifest, shown, summary, .. } = &fetched;
        let origin = BackupOrigin::new(exact_name, shown.clone(), summary.clone(), manifest.as_ref(), &self.provenance);
        let backed_up = self.provenance.history_end.as_ref().map_or(0, |end| end.revision);

        // The operation keeps using the open file, and reports why it cannot be opened.
        let opened = input.open(fetched.path.clone()).await.ok();
        let file = opened.as_ref().map(|opened| &opened.file);
        let loss = revision::loss_by(data, &origin, file, operation.options.keep_leases)
            .reaching(backed_up)
            .uncounted_if(revision::has_writes_only_in_wal(data));

        operation.input = input;
        operation.provenance = Provenance { manifest: manifest.clone().map(Box::new), ..self.provenance };
        if let Some(manifest) = manifest {
            operation.seal = BackupKeys::load().seal_of(manifest);
            // Restoring another node's snapshot must not make this server the owner of that node's other snapshots.
            operation.lineage =
                if manifest.node == operation.config.node_name { manifest.write_lineage() } else { Vec::new() };
        }
        Ok(FetchedInput { fetched, origin, loss })
    }
}

/// A backup that is available as a local file.
struct FetchedInput {
    fetched: FetchedBackup,
    origin: BackupOrigin,
    /// What the backup lacks of the data in use.
    loss: RestoreLoss,
}

impl FetchedInput {
    /// Adds where the data came from to the `outcome` of a dry run or a real run. Errors name the backup instead of its
    /// temporary file.
    async fn complete(&self, outcome: Result<RecoveryReport, AppError>) -> Result<RecoveryReport, AppError> {
        let FetchedBackup { path, shown, notes, source, .. } = &self.fetched;
        let outcome = source.checked(outcome).await;
        let mut report = outcome.map_err(|failure| failure.to_report().renamed(&path.display().to_string(), shown))?;

        report.prepend_notes(self.origin.notes().into_iter().chain(notes.iter().cloned().map(Into::into)));
        let origin = BackupOrigin { is_own: report.is_own_backup, ..self.origin.clone() };
        let from = if matches!(source, SnapshotSource::File { .. }) { path.clone() } else { shown.into() };
        Ok(RecoveryReport { from: Some(from), origin: Some(origin), loss: Some(self.loss), ..report })
    }
}
