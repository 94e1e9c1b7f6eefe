//! Backs up an external etcd without a server: saves and verifies a snapshot, uploads it, and prunes.
//!
//! There is no upload queue, so the command succeeds only if every step does. Nothing is pruned after a failed step.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::snapshots::SaveSnapshotResponse;
use quorate_base::compression::Compression;
use quorate_base::durable::{PRIVATE_DIR_MODE, PendingDir};
use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic, system_error};
use quorate_base::job::JobControl;
use quorate_base::text::escape_control;
use quorate_base::{clock, durable};
use quorate_config::Config;
use quorate_config::s3::S3Config;
use quorate_etcd::external::ExternalEtcd;
use quorate_plan::external::problems::Rollback;
use quorate_plan::retention::RetentionPolicy;
use quorate_plan::snapshot_name::{NamePrefix, ON_DEMAND, taken_at};
use quorate_plan::snapshot_owner::SnapshotOwner;
use quorate_services::snapshots::save::ServerSnapshotError;
use quorate_snapshot::external::{ExternalHistory, hold_before_rollback};
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::manage::prune::{self, PruneAction, PruneCommand};
use quorate_snapshot::manage::stores::SnapshotStores;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::protection::{key_files, signature};
use quorate_snapshot::save::SaveError;
use quorate_snapshot::save::request::SaveRequest;
use quorate_snapshot::store::SnapshotStore;
use quorate_snapshot::store::local::LocalStore;
use quorate_snapshot::store::locate::SearchScope;
use quorate_snapshot::store::s3::send::send_snapshot;
use quorate_snapshot::store::s3::store::S3Store;
use quorate_snapshot::store::s3::upload::MultipartState;
use quorate_snapshot::store::s3::{Bucket, listing, upload};

use crate::cli::progress::ProgressDisplay;
use crate::cli::{interrupt, output};

/// The label of the temporary directory for a snapshot that is only kept in S3.
const TEMPORARY_DIR_LABEL: &str = "quorate-backup";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The settings of a one-shot backup.
pub(super) struct OneShotBackup<'a> {
    pub config: &'a Config,
    pub etcd: ExternalEtcd,
    pub node: String,
    /// The directory to keep the snapshot in. Without one, it is kept only in S3 or, if S3 is off, in the working
    /// directory.
    pub dir: Option<PathBuf>,
    pub s3: S3Config,
    /// The S3 options from the command line, by name.
    pub s3_overrides: BTreeMap<String, String>,
    pub base: NamePrefix,
    pub packing: Compression,
    pub labels: BTreeMap<String, String>,
    /// The retention rules from the command line. Without any, nothing is pruned.
    pub rules: RetentionPolicy,
}

/// A snapshot that is stored, and any reason why the command must fail nevertheless.
pub(super) struct OneShotOutcome {
    pub saved: SaveSnapshotResponse,
    pub failure: Option<AppError>,
}

#[derive(Debug, thiserror::Error)]
enum BackupError {
    #[error("the snapshot is saved, but no member has a quorum, so it may lack the latest writes")]
    NoQuorum,
    #[error("the snapshot is saved, but {}", .rollback.message())]
    WentBack { rollback: Rollback, next: String },
}

diagnostic! { BackupError {
    Self::NoQuorum => NoQuorum("start the members that are down, or add a healthy member to the endpoints"),
    Self::WentBack { next, .. } => EtcdWentBack("{next}"),
}}

/// Adds what became of the snapshot to the report of a later step's failure.
fn with_context(failure: &AppError, context: &str) -> AppError {
    let ErrorReport { message, because, .. } = failure.to_report();
    let because = std::iter::once(message).chain(because).collect();
    ErrorReport { message: context.to_owned(), because, ..failure.to_report() }.into()
}

impl OneShotBackup<'_> {
    pub(super) async fn run(&self) -> Result<OneShotOutcome, AppError> {
        let target = self.s3.is_on.then(|| self.s3.target()).transpose()?;
        let (dir, temporary) = self.prepare_dir()?;

        let bucket = async {
            let Some(target) = target else { return Ok(None) };
            let store = S3Store { bucket: Bucket::connect(target, None).await?, cache: None };
            let listed = match store.list().await {
                // A key for backups may be allowed to write, but not to list.
                Err(failure) if failure.code() == ErrorCode::S3AccessDenied => Vec::new(),
                listed => listed?,
            };
            let newest = listed.iter().filter_map(|listed| taken_at(&listed.name)).max();
            Ok::<_, AppError>(Some((store, newest.unwrap_or(0))))
        };

        // If the bucket is unusable, a local snapshot is still better than none.
        let (remote, mut upload_failure) = match bucket.await {
            Ok(remote) => (remote, None),
            Err(failure) if temporary.is_some() => return Err(failure),
            Err(failure) => (None, Some(failure)),
        };

        let job = JobControl::default();
        let begun = clock::monotonic();
        interrupt::cancel_on_first_signal(&job);
        let manifest = Box::pin(self.save(&dir, remote.as_ref().map_or(0, |(_, newest)| *newest), &job)).await?;
        let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);

        let remote = remote.map(|(store, _)| store);
        if let Some(store) = &remote {
            upload_failure = upload_snapshot(&store.bucket, &dir, &manifest, &job).await.err();
        }
        interrupt::forget_job();

        let path = dir.join(&manifest.name);
        let mut saved = SaveSnapshotResponse { manifest, path, upload: None, remote_only: false, took_ms };
        if let Some(failure) = upload_failure {
            if temporary.is_some() {
                return Err(with_context(&failure, "the upload failed, so no backup was made"));
            }
            // A failed upload must not hide that etcd has lost data.
            if let Ok(Some(rollback)) = check_history(&LocalStore(dir), &[], &saved.manifest).await {
                output::print_stderr(&format!("quorate: warning: {}\n", rollback.message()));
            }
            let failure = with_context(&failure, "the snapshot is saved on this machine, but its upload failed");
            return Ok(OneShotOutcome { saved, failure: Some(failure) });
        }

        saved.upload = remote.as_ref().map(|store| Ok(store.location(&saved.manifest.name)));
        saved.remote_only = temporary.is_some();
        let local = temporary.is_none().then_some(LocalStore(dir));
        let failure = self.finish(&saved.manifest, local, remote).await.err();
        Ok(OneShotOutcome { saved, failure })
    }

    /// Returns the directory to save into, and its guard if it is temporary.
    fn prepare_dir(&self) -> Result<(PathBuf, Option<PendingDir>), AppError> {
        let data = self.config.data();
        if self.dir.as_ref() == Some(&data.snapshots()) {
            durable::create_dir_all(&data.snapshots(), PRIVATE_DIR_MODE)?;
        }
        let parent = match &self.dir {
            Some(dir) if !(self.s3.is_on && self.s3.only) => return Ok((dir.clone(), None)),
            Some(dir) => {
                quorate_snapshot::save::prepare_dir(dir)?;
                dir.clone()
            }
            None if self.s3.is_on => quorate_base::host::temp_dir(),
            None => return Ok((std::env::current_dir().map_err(system_error("find the working directory"))?, None)),
        };
        let _ = durable::sweep_named(&parent, TEMPORARY_DIR_LABEL);
        let temporary = durable::create_pending_dir(&parent.join(TEMPORARY_DIR_LABEL))?;
        interrupt::remove_on_interrupt(temporary.path());
        Ok((temporary.path().to_path_buf(), Some(temporary)))
    }

    /// Saves the snapshot in `dir`. `last_named` is the time in the newest name in the bucket.
    async fn save(&self, dir: &Path, last_named: u64, job: &JobControl) -> Result<Manifest, AppError> {
        let here = quorate_snapshot::dir::snapshots(dir).unwrap_or_default();
        let named_here = here.iter().filter_map(|path| taken_at(path.file_name()?.to_str()?));
        let request = SaveRequest {
            dir: dir.to_path_buf(),
            base: self.base.clone(),
            node: self.node.clone(),
            packing: self.packing,
            reason: ON_DEMAND,
            slot: None,
            labels: self.labels.clone(),
            lineage: Vec::new(),
            seal: None,
            external: None,
            timeline: None,
            machine_starts: BTreeMap::new(),
            live: None,
            last_named: named_here.fold(last_named, u64::max),
            job: job.clone(),
        };

        let mut progress = ProgressDisplay::new("saving");
        let mut saving =
            std::pin::pin!(quorate_snapshot::external::save(&self.etcd, request, |done, all| progress.set(done, all)));

        let Some(limit) = self.config.snapshot.timeout else { return saving.await };
        if let Ok(saved) = tokio::time::timeout(limit, &mut saving).await {
            return saved;
        }

        job.cancel();
        // Wait for the save to remove its files.
        saving.await.map_err(|_| ServerSnapshotError::TooLong(limit).into())
    }

    /// Protects the snapshots from before a rollback, prunes, and reports anything that makes the snapshot doubtful.
    async fn finish(
        &self,
        saved: &Manifest,
        local: Option<LocalStore>,
        remote: Option<S3Store>,
    ) -> Result<(), AppError> {
        let unfinished = |failure| with_context(&failure, "the snapshot is saved, but older snapshots were not pruned");

        let mut rollback = None;
        let mut here = Vec::new();
        if let Some(store) = &local {
            rollback = check_history(store, &[], saved).await.map_err(unfinished)?;
            here = store.list().await.map_err(unfinished)?;
        }

        if let Some(store) = &remote {
            match check_history(store, &here, saved).await {
                Err(failure) if !self.has_retention() && is_listing_denied(store).await => {
                    output::print_stderr(&format!(
                        "quorate: warning: cannot compare the snapshot with earlier snapshots: {}\n",
                        failure.to_report().message
                    ));
                }
                found => rollback = found.map_err(unfinished)?.or(rollback),
            }
        }

        self.prune(saved, local).await.map_err(unfinished)?;
        if let Some(rollback) = rollback {
            return Err(BackupError::WentBack { next: rollback.next_step(&self.config.invocation), rollback }.into());
        }
        if saved.lacks_quorum() { Err(BackupError::NoQuorum.into()) } else { Ok(()) }
    }

    fn has_retention(&self) -> bool {
        self.rules != RetentionPolicy::default() || self.s3_overrides.contains_key("etcd-s3-retention")
    }

    async fn prune(&self, saved: &Manifest, local: Option<LocalStore>) -> Result<(), AppError> {
        if !self.has_retention() {
            return Ok(());
        }

        let command = PruneCommand {
            base: self.base.clone(),
            node: None,
            rules: self.rules,
            configured: RetentionPolicy::default(),
            local: local.is_some(),
            pending: Vec::new(),
            dry_run: false,
        };
        let stores = SnapshotStores {
            dir: local.map(|store| store.0).unwrap_or_default(),
            owner: SnapshotOwner::named(&self.node).in_cluster(&saved.cluster_id),
            whose: SearchScope::Server,
            s3: self.s3.clone(),
            data: self.config.data(),
            asked: Some(self.s3.is_on),
            overrides: self.s3_overrides.clone(),
            provider: None,
        };

        let pruned = prune::prune(&stores, &command).await;
        for item in pruned.items.iter().filter(|item| item.outcome() == PruneAction::Drop) {
            output::print_note(&format!("quorate: pruned {}\n", escape_control(&item.location)));
        }
        for note in &pruned.notes {
            output::print_note(&format!("quorate: warning: {}\n", escape_control(note)));
        }
        pruned.failed.map_or(Ok(()), Err)
    }
}

async fn is_listing_denied(store: &S3Store) -> bool {
    store.list().await.is_err_and(|failure| failure.code() == ErrorCode::S3AccessDenied)
}

/// Returns the rollback if `saved` has revealed one. An earlier rollback only causes a warning, until its hold is
/// released. `elsewhere` lists the snapshots in the other store.
async fn check_history(
    store: &impl SnapshotStore,
    elsewhere: &[ListedSnapshot],
    saved: &Manifest,
) -> Result<Option<Rollback>, AppError> {
    let all = store.list().await?;
    if let Some(warning) = signature::changed_token_warning(&all, &saved.cluster_id, &store.place()) {
        output::print_stderr(&format!("quorate: warning: {warning}\n"));
    }
    let all = signature::trusted(all);
    let history = ExternalHistory::of(&all, &saved.cluster_id);
    if let Some(held) = history.before_rollback().last().filter(|listed| listed.is_held()) {
        output::print_stderr(&format!(
            "quorate: warning: etcd was wiped or restored after {}, so that snapshot and those before it are not \
             pruned. To silence this warning, release its hold\n",
            escape_control(&store.location(&held.name))
        ));
    }
    hold_before_rollback(store, &all, elsewhere, saved).await
}

/// Uploads the snapshot, verifies the stored object and writes its manifest. Cancelling `job` aborts the upload.
async fn upload_snapshot(bucket: &Bucket, dir: &Path, manifest: &Manifest, job: &JobControl) -> Result<(), AppError> {
    key_files::required_before_backup(key_files::publish_in_bucket(bucket).await)?;

    let done = Arc::new(AtomicU64::new(0));
    let multipart = Mutex::new(None);
    let notify = |id: &str, state| *multipart.lock() = (state == MultipartState::Created).then(|| id.to_owned());

    let mut progress = ProgressDisplay::new("uploading");
    let sent = {
        let mut sending = std::pin::pin!(send_snapshot(bucket, dir, manifest, notify, &done));
        loop {
            tokio::select! {
                sent = &mut sending => break Some(sent),
                () = job.cancelled() => break None,
                () = tokio::time::sleep(PROGRESS_INTERVAL) => progress.set(done.load(Ordering::Relaxed), manifest.size),
            }
        }
    };

    let Some(sent) = sent else {
        let unfinished = multipart.lock().take();
        if let Some(id) = unfinished {
            upload::abort(bucket, &bucket.key(&manifest.name), &id).await?;
        }
        return Err(SaveError::Cancelled.into());
    };

    Ok(listing::write_manifest(bucket, manifest, &sent?).await?)
}
