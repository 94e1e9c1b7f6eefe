//! Runs `quorate datastore migrate --from`, which imports kine's database.
//!
//! The keys are converted to a temporary etcd database, which is then restored like a snapshot. So the import works for
//! every datastore, is verified before it is committed, and can be undone. The source must not change between the
//! moment it is opened and the swap. A dry run only reports that the source is in use, so that it works while k3s runs.

use std::path::{Path, PathBuf};

use quorate_base::durable::{self, PendingDir};
use quorate_base::error::{AppError, ErrorCode, diagnostic, system_error};
use quorate_base::job::{JobControl, blocking};
use quorate_base::text::format_bytes;
use quorate_base::{datadir, faults, shell};
use quorate_boltdb::database::LengthCheck;
use quorate_config::Config;
use quorate_etcd::data_state::data_state;
use quorate_plan::start::DataState;
use quorate_snapshot::inspect;
use quorate_snapshot::pinned_database::PinnedDatabase;
use quorate_sql::kine::{self, KineError, KineReader, KineSource};

use crate::build::ExpectedCluster;
use crate::error::ResetError;
use crate::journal::OperationKind;
use crate::operation::RecoveryOperation;
use crate::options::{RecoveryAction, RecoveryOptions};
use crate::report::RecoveryReport;
use crate::shared_database::DatabaseInspector;

/// The label in the name of the temporary directory that holds the converted database.
const SCRATCH_DIR: &str = "import";

/// The reason why this server's datastore cannot receive the import.
#[derive(Debug, thiserror::Error)]
enum ImportTargetError {
    #[error("datastore-endpoint points to a database that belongs to kine, so quorate cannot store its data there")]
    KineDatabase,
    #[error("the source is inside {}, which the import would replace", .0.display())]
    ContainsSource(PathBuf),
    #[error("this server already has data, which the import would replace")]
    NotEmpty,
    #[error(
        "the shared database already has data, which the import would replace for all servers. Nothing was changed"
    )]
    SharedNotEmpty,
}

diagnostic! { ImportTargetError {
    Self::KineDatabase => DatastoreUnfit(
        "set quorate's datastore-endpoint to another database, which may be on the same database server. Give kine's \
         database only in --from or --from-file"
    ),
    Self::ContainsSource(dir) => DatastoreUnfit(
        "move state.db and any state.db-wal out of {}, and set --from to their new location", shell::quote_path(dir)
    ),
    Self::NotEmpty | Self::SharedNotEmpty => ImportTargetNotEmpty(
        "to replace the data, run the same command with --replace. The current data is kept, and you can return to it \
         with: quorate server --undo-reset"
    ),
}}

/// The keys of the source as an etcd database, which is deleted when this value is dropped.
struct ConvertedDatabase {
    path: PathBuf,
    _dir: PendingDir,
}

/// An import whose source is open.
pub(super) struct KineImport {
    reader: KineReader,
    /// Describes the source, for the report.
    place: String,
    /// The directory of k3s's embedded etcd, if it is next to the source.
    embedded_etcd: Option<PathBuf>,
}

impl KineImport {
    /// Opens the source, and checks that it is separate from this server's datastore. Changes nothing.
    pub(super) async fn open(config: &Config, source: &KineSource, control: &JobControl) -> Result<Self, AppError> {
        tracing::info!(event = "import-reading", "reading the keys in {source}");
        let reader = unless_cancelled(control, KineReader::open(source)).await?;
        let data_dir = config.data().etcd();
        if matches!(source, KineSource::File(path) if data_dir.canonicalize().is_ok_and(|dir| path.starts_with(dir))) {
            return Err(ImportTargetError::ContainsSource(data_dir).into());
        }
        // Ask the database itself, because two different endpoints can lead to the same database.
        if let Some(target) = config.shared.as_ref().and_then(|shared| shared.endpoint().ok())
            && unless_cancelled(control, async { Ok(kine::has_kine_table(&target).await) }).await?
        {
            return Err(ImportTargetError::KineDatabase.into());
        }
        Ok(Self { reader, place: source.to_string(), embedded_etcd: source.embedded_etcd() })
    }

    /// Replaces this server's data with the source's keys. The data directory must be locked.
    pub(super) async fn replace_data(
        mut self,
        operation: &mut RecoveryOperation<'_>,
        expected: &ExpectedCluster,
    ) -> Result<RecoveryReport, AppError> {
        let converted = self.read_unused_source(operation).await.map_err(untouched)?;
        let prepared = operation.prepare(OperationKind::Restore, Some(converted.path.clone()), expected).await;
        let prepared = prepared.map_err(untouched)?;
        drop(converted);

        // Building the new data takes a while, and k3s may have been started again in the meantime.
        let unused = async {
            faults::point("import::prepared").map_err(system_error("check the source again"))?;
            self.check_held_open(operation).await?;
            Ok::<_, AppError>(self.check_unchanged(operation).await?)
        };
        if let Err(why) = unused.await {
            operation.roll_back()?;
            return Err(untouched(why));
        }

        match Box::pin(operation.install("import", prepared)).await {
            Err(why) if why.code() == ErrorCode::ResetRolledBack && operation.control.is_cancelled() => {
                Err(KineError::Cancelled.into())
            }
            report => Ok(self.adjust_report(operation.config, report?)),
        }
    }

    /// Reads the whole source, and reports what the import would do.
    pub(super) async fn dry_run(mut self, operation: &mut RecoveryOperation<'_>) -> Result<RecoveryReport, AppError> {
        // The data cannot be read while the server is running. In that case, the report says to stop the server.
        if !datadir::lock::is_taken(operation.data) {
            check_target_is_empty(operation).await?;
        }
        let held_open = self.check_held_open(operation).await;
        let converted = self.convert(operation, &quorate_base::host::temp_dir()).await?;
        let mut report = operation.dry_run(OperationKind::Restore, Some(converted.path.clone())).await?;
        let unused = if held_open.is_ok() { self.check_unchanged(operation).await } else { held_open };
        match unused {
            Err(in_use @ (KineError::HeldOpen { .. } | KineError::Changed(_))) => {
                report.notes.push(format!("{in_use}. Stop k3s on all servers before the import"));
            }
            other => other?,
        }
        Ok(self.adjust_report(operation.config, report))
    }

    async fn read_unused_source(&mut self, operation: &RecoveryOperation<'_>) -> Result<ConvertedDatabase, AppError> {
        check_target_is_empty(operation).await?;
        self.check_held_open(operation).await?;
        let converted = self.convert(operation, &operation.data.db()).await?;
        faults::point("import::read").map_err(system_error("check the source"))?;
        self.check_unchanged(operation).await?;
        Ok(converted)
    }

    /// Converts the source in a new temporary directory inside `parent`.
    async fn convert(
        &mut self,
        operation: &RecoveryOperation<'_>,
        parent: &Path,
    ) -> Result<ConvertedDatabase, AppError> {
        let _ = durable::sweep_named(parent, SCRATCH_DIR);
        let dir = durable::create_pending_dir(&parent.join(SCRATCH_DIR))?;
        let path = dir.path().join("converted.db");
        let mut progress = operation.control.step_reporter("reading the source");
        let writing = self.reader.write_etcd_database(&path, operation.control, &mut progress);
        unless_cancelled(operation.control, writing).await?;
        if !operation.options.intent.is_forced()
            && let Some(suspicion) = self.suspicions().next()
        {
            // A file that changes while it is being read can appear to be damaged.
            self.reader.check_not_written().await?;
            return Err(suspicion.into());
        }
        Ok(ConvertedDatabase { path, _dir: dir })
    }

    /// Returns the reasons to believe that the source lacks some of the cluster's data.
    fn suspicions(&self) -> impl Iterator<Item = KineError> + use<> {
        let place = || self.place.clone();
        let superseded = self
            .embedded_etcd
            .as_ref()
            .map(|etcd| KineError::Superseded { place: place(), etcd: etcd.display().to_string() });
        let finding = self.reader.damage().integrity.as_ref().map(|finding| finding.replace('\n', " "));
        superseded.into_iter().chain(finding.map(|finding| KineError::Damaged { place: place(), finding }))
    }

    async fn check_held_open(&mut self, operation: &RecoveryOperation<'_>) -> Result<(), KineError> {
        if operation.options.intent.is_forced() {
            return Ok(());
        }
        unless_cancelled(operation.control, self.reader.check_not_held_open()).await
    }

    async fn check_unchanged(&mut self, operation: &RecoveryOperation<'_>) -> Result<(), KineError> {
        let seconds = self.reader.quiet_time_left().as_secs();
        if seconds > 0 {
            tracing::info!(event = "import-waiting", "waiting {seconds} s to check that nothing writes to the source");
        }
        unless_cancelled(operation.control, self.reader.check_unchanged()).await
    }

    /// Turns the report of the restore into the report of a migration from the source.
    fn adjust_report(&self, config: &Config, mut report: RecoveryReport) -> RecoveryReport {
        report.notes.extend(self.suspicions().map(|suspicion| suspicion.to_string()));
        if self.reader.damage().has_unused_log {
            report.notes.push(format!(
                "part of {}-wal is damaged or incomplete, so the newest writes are missing. If you copied the \
                 database, stop k3s and copy both files again",
                self.place
            ));
        }

        if let Some(log) = self.reader.misnamed_log() {
            report.notes.push(format!(
                "{} was not used, so the newest writes may be missing. Rename it to {}-wal, and repeat the import",
                log.display(),
                self.place
            ));
        }

        if self.reader.is_log_missing() {
            report.notes.push(format!(
                "{0}-shm exists, but {0}-wal does not, so the newest writes may be missing. If you copied the \
                 database, also copy its -wal file and repeat the import",
                self.place
            ));
        }

        let quota = config.etcd.effective_quota();
        if quota > 0 && report.size > quota {
            report.notes.push(format!(
                "the data takes {}, but etcd-quota-backend-bytes is only {}. Increase the quota before you start the \
                 server, or it may reject all writes",
                format_bytes(report.size),
                format_bytes(quota)
            ));
        }

        // The converted database has a revision bump directly after the source's last row.
        report.revision = report.revision.map(|(converted, after)| (converted - 1, after));
        // Unlike a restore, an import does not take Kubernetes back in time, so its controllers need no special care.
        report.remove_note(quorate_plan::restore::note::NoteKind::Kubernetes);
        let kind = Some(OperationKind::Migration);
        let from = Some(self.place.clone().into());
        RecoveryReport { kind, from, has_kubernetes_keys: false, ..report }
    }
}

/// Returns the error for an import that ended before it changed anything.
#[allow(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn untouched(why: AppError) -> AppError {
    if why.code() == ErrorCode::Cancelled {
        return KineError::Cancelled.into();
    }
    ResetError::Untouched { act: "import", why: why.to_report() }.into()
}

async fn unless_cancelled<T>(
    control: &JobControl,
    work: impl Future<Output = Result<T, KineError>>,
) -> Result<T, KineError> {
    tokio::select! {
        done = Box::pin(work) => done,
        () = control.cancelled() => Err(KineError::Cancelled),
    }
}

/// Fails if this is an import without `--replace`, and clients have stored keys in the shared database.
pub(super) async fn check_shared_target_is_empty(
    inspector: &mut DatabaseInspector<'_>,
    options: &RecoveryOptions,
) -> Result<(), AppError> {
    if matches!(options.action, RecoveryAction::Import { replace: false, .. }) && inspector.has_keys().await? {
        return Err(ImportTargetError::SharedNotEmpty.into());
    }
    Ok(())
}

/// Fails if clients have stored keys on this server, unless `--replace` was given. Data that cannot be read may contain
/// keys, so it is protected too.
async fn check_target_is_empty(operation: &RecoveryOperation<'_>) -> Result<(), AppError> {
    let has_no_data = matches!(data_state(operation.data)?, DataState::Absent | DataState::NeverInitialized);
    if has_no_data || matches!(operation.options.action, RecoveryAction::Import { replace: true, .. }) {
        return Ok(());
    }

    let data = operation.data.clone();
    let mut checking = operation.start_check("checking the current data");
    let keys = blocking(move || {
        let database = PinnedDatabase::open_offline(&data).ok()?;
        Some(inspect::inspect(&database, database.size(), LengthCheck::Exact, &mut checking).ok()?.keys)
    });
    match keys.await? {
        Some(0) => Ok(()),
        _ if operation.control.is_cancelled() => Err(KineError::Cancelled.into()),
        _ => Err(ImportTargetError::NotEmpty.into()),
    }
}
