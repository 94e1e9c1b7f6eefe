//! Backs up an external etcd without a server: saves and verifies a snapshot, uploads it, keeps the host files, and
//! prunes.
//!
//! There is no upload queue, so the command succeeds only if every step does. Nothing is pruned after a failed step.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::compression::Compression;
use quorate_base::durable::{PRIVATE_DIR_MODE, PendingDir};
use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic, system_error};
use quorate_base::job::{JobControl, blocking};
use quorate_base::{clock, durable};
use quorate_config::Config;
use quorate_config::s3::S3Config;
use quorate_etcd::external::ExternalEtcd;
use quorate_plan::external::problems::Rollback;
use quorate_plan::retention::RetentionPolicy;
use quorate_plan::snapshot_name::{NamePrefix, ON_DEMAND, taken_at};
use quorate_plan::snapshot_owner::SnapshotOwner;

use crate::external::{ExternalHistory, hold_before_rollback};
use crate::host_files::keeper::{CurrentFiles, HostFileKeeper, postponed_warning};
use crate::host_files::protect::{HostFileKeys, has_generated_token};
use crate::host_files::scan::{SCAN_TIMEOUT, ScanFindings, ScanTimeout, scan};
use crate::host_files::store::HostFileStore;
use crate::judged::JudgedListing;
use crate::manage::prune::{self, PruneAction, PruneCommand};
use crate::manage::stores::SnapshotStores;
use crate::manifest::Manifest;
use crate::protection::keyring::BackupKeys;
use crate::protection::{key_files, signature};
use crate::save::SaveError;
use crate::save::request::SaveRequest;
use crate::store::SnapshotStore;
use crate::store::local::LocalStore;
use crate::store::locate::SearchScope;
use crate::store::s3::send::send_snapshot;
use crate::store::s3::store::S3Store;
use crate::store::s3::upload::MultipartState;
use crate::store::s3::{Bucket, listing, upload};

/// The label of the temporary directory for a snapshot that is only kept in S3.
const TEMPORARY_DIR_LABEL: &str = "quorate-backup";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// What a one-shot backup reports while it runs. The text in an event is not escaped.
#[derive(Clone, Copy, Debug)]
pub enum OneShotEvent<'a> {
    /// This directory has to be removed if the process is interrupted.
    TemporaryDir(&'a Path),
    /// From now on, cancelling the job stops the backup and leaves no files.
    Cancellable(&'a JobControl),
    /// The step `saving` or `uploading` has handled `done` of `all` bytes.
    Progress {
        step: &'static str,
        done: u64,
        all: u64,
    },
    /// The step is over, whether or not it has succeeded.
    StepEnded,
    /// The snapshot is stored, or has failed, so the job can no longer be cancelled.
    Settled,
    /// Retention has deleted the snapshot with this URL.
    Pruned(&'a str),
    /// Retention has left some snapshots out.
    Note(&'a str),
    Warning(&'a str),
}

/// The settings of a one-shot backup.
pub struct OneShotBackup<'a> {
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
    /// The paths to keep with the snapshot.
    pub host_files: Vec<PathBuf>,
    pub report: &'a dyn Fn(OneShotEvent<'_>),
}

/// A snapshot that is stored, and any reason why the command must fail nevertheless.
pub struct OneShotOutcome {
    pub manifest: Manifest,
    pub path: PathBuf,
    /// The snapshot's URL in the bucket, if it has been uploaded.
    pub url: Option<String>,
    /// True if `path` was only temporary.
    pub is_remote_only: bool,
    /// How long the save took, without the upload.
    pub took: Duration,
    pub failure: Option<AppError>,
}

#[derive(Debug, thiserror::Error)]
enum BackupError {
    #[error("the snapshot is saved, but no member has a quorum, so it may lack the latest writes")]
    NoQuorum,
    #[error("the snapshot is saved, but {}", .rollback.message())]
    WentBack { rollback: Rollback, next: String },
    #[error("the snapshot took longer than etcd-snapshot-timeout ({} s) and was cancelled; no files are left", .0.as_secs())]
    TooLong(Duration),
}

diagnostic! { BackupError {
    Self::NoQuorum => NoQuorum("start the members that are down, or add a healthy member to the endpoints"),
    Self::WentBack { next, .. } => EtcdWentBack("{next}"),
    Self::TooLong(_) => SnapshotTimeout("if the database has grown, increase etcd-snapshot-timeout"),
}}

/// Adds what became of the snapshot to the report of a later step's failure.
fn with_context(failure: &AppError, context: &str) -> AppError {
    let ErrorReport { message, because, .. } = failure.to_report();
    let because = std::iter::once(message).chain(because).collect();
    ErrorReport { message: context.to_owned(), because, ..failure.to_report() }.into()
}

impl OneShotBackup<'_> {
    pub async fn run(&self) -> Result<OneShotOutcome, AppError> {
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
        (self.report)(OneShotEvent::Cancellable(&job));
        let manifest = Box::pin(self.save(&dir, remote.as_ref().map_or(0, |(_, newest)| *newest), &job)).await;
        (self.report)(OneShotEvent::StepEnded);
        let manifest = manifest?;
        let took = begun.elapsed();

        let remote = remote.map(|(store, _)| store);
        if let Some(store) = &remote {
            upload_failure = self.upload(&store.bucket, &dir, &manifest, &job).await.err();
            (self.report)(OneShotEvent::StepEnded);
        }
        (self.report)(OneShotEvent::Settled);

        let path = dir.join(&manifest.name);
        let mut saved = OneShotOutcome { manifest, path, url: None, is_remote_only: false, took, failure: None };
        if let Some(failure) = upload_failure {
            if temporary.is_some() {
                return Err(with_context(&failure, "the upload failed, so no backup was made"));
            }
            // A failed upload must not hide that etcd has lost data, or leave the local snapshot without its files.
            if let Err(failure) =
                self.keep_host_files(&saved.manifest, vec![HostFileStore::Directory(dir.clone())]).await
            {
                (self.report)(OneShotEvent::Warning(&failure.to_report().message_with_causes()));
            }
            if let Ok(Some(rollback)) = self.check_history(&LocalStore(dir), None, &saved.manifest).await {
                (self.report)(OneShotEvent::Warning(&rollback.message()));
            }
            let failure = with_context(&failure, "the snapshot is saved on this machine, but its upload failed");
            return Ok(OneShotOutcome { failure: Some(failure), ..saved });
        }

        saved.url = remote.as_ref().map(|store| store.location(&saved.manifest.name));
        saved.is_remote_only = temporary.is_some();
        let local = temporary.is_none().then_some(LocalStore(dir));
        let failure = Box::pin(self.finish(&saved.manifest, local, remote)).await.err();
        Ok(OneShotOutcome { failure, ..saved })
    }

    /// Stores the host files that have changed, and returns a keeper for each of `stores`.
    async fn keep_host_files(
        &self,
        saved: &Manifest,
        stores: Vec<HostFileStore>,
    ) -> Result<Vec<HostFileKeeper>, AppError> {
        if self.host_files.is_empty() {
            return Ok(Vec::new());
        }

        let paths = self.host_files.clone();
        let is_generated = has_generated_token(self.config);
        let read = blocking(move || {
            let keys = HostFileKeys::decide(BackupKeys::load(), is_generated)?;
            let scanned = scan(&paths, &[]);
            Ok::<_, AppError>((CurrentFiles::of(&scanned, &keys), scanned))
        });
        let (current, scanned) = tokio::time::timeout(SCAN_TIMEOUT, read).await.map_err(|_| ScanTimeout)???;

        let mut keepers = Vec::new();
        let mut postponed = Vec::new();
        for store in stores {
            let mut keeper = HostFileKeeper::new(store, &self.config.node_name, saved.time_ms().unwrap_or(0));
            match keeper.survey().await {
                // A key that may not list the bucket stores the files each time.
                Err(failure) if failure.code() == ErrorCode::S3AccessDenied => {}
                surveyed => surveyed?,
            }
            postponed.extend(keeper.keep(&current).await?);
            keepers.push(keeper);
        }

        let findings = ScanFindings::of(&scanned, |one| keepers.iter().any(|keeper| keeper.stored.has_path(one)));
        for warning in findings.warnings.into_iter().chain(postponed_warning(&postponed)) {
            (self.report)(OneShotEvent::Warning(&warning.message));
        }

        let mut problems = findings.problems.into_iter();
        let Some(first) = problems.next() else { return Ok(keepers) };
        problems.for_each(|problem| (self.report)(OneShotEvent::Warning(&problem.message_with_causes())));
        Err(first.into())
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
                crate::save::prepare_dir(dir)?;
                dir.clone()
            }
            None if self.s3.is_on => quorate_base::host::temp_dir(),
            None => return Ok((std::env::current_dir().map_err(system_error("find the working directory"))?, None)),
        };
        let _ = durable::sweep_named(&parent, TEMPORARY_DIR_LABEL);
        let temporary = durable::create_pending_dir(&parent.join(TEMPORARY_DIR_LABEL))?;
        (self.report)(OneShotEvent::TemporaryDir(temporary.path()));
        Ok((temporary.path().to_path_buf(), Some(temporary)))
    }

    /// Saves the snapshot in `dir`. `last_named` is the time in the newest name in the bucket.
    async fn save(&self, dir: &Path, last_named: u64, job: &JobControl) -> Result<Manifest, AppError> {
        let here = crate::dir::snapshots(dir).unwrap_or_default();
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

        let progress = |done, all| (self.report)(OneShotEvent::Progress { step: "saving", done, all });
        let mut saving = std::pin::pin!(crate::external::save(&self.etcd, request, progress));

        let Some(limit) = self.config.snapshot.timeout else { return saving.await };
        if let Ok(saved) = tokio::time::timeout(limit, &mut saving).await {
            return saved;
        }

        job.cancel();
        // Wait for the save to remove its files.
        saving.await.map_err(|_| BackupError::TooLong(limit).into())
    }

    /// Protects the snapshots from before a rollback, prunes, and reports anything that makes the snapshot doubtful.
    async fn finish(
        &self,
        saved: &Manifest,
        local: Option<LocalStore>,
        remote: Option<S3Store>,
    ) -> Result<(), AppError> {
        let unfinished = |failure| with_context(&failure, "the snapshot is saved, but older snapshots were not pruned");

        let in_dir = local.iter().map(|store| HostFileStore::Directory(store.0.clone()));
        let in_bucket = remote.iter().map(|store| HostFileStore::bucket(store.bucket.clone()));
        let (keepers, unkept) = match self.keep_host_files(saved, in_dir.chain(in_bucket).collect()).await {
            Ok(keepers) => (keepers, None),
            Err(failure) => {
                (Vec::new(), Some(with_context(&failure, "the snapshot is saved, but not all host files are")))
            }
        };

        let mut rollback = None;
        if let Some(store) = &local {
            rollback = self.check_history(store, None, saved).await.map_err(unfinished)?;
        }

        if let Some(store) = &remote {
            match self.check_history(store, local.as_ref(), saved).await {
                Err(failure) if !self.has_retention() && is_listing_denied(store).await => {
                    let why = failure.to_report().message;
                    (self.report)(OneShotEvent::Warning(&format!(
                        "cannot compare the snapshot with earlier snapshots: {why}"
                    )));
                }
                found => rollback = found.map_err(unfinished)?.or(rollback),
            }
        }

        if unkept.is_none() {
            self.prune(saved, local, keepers).await.map_err(unfinished)?;
        }

        if let Some(rollback) = rollback {
            return Err(BackupError::WentBack { next: rollback.next_step(&self.config.invocation), rollback }.into());
        }
        if saved.lacks_quorum() { Err(BackupError::NoQuorum.into()) } else { unkept.map_or(Ok(()), Err) }
    }

    fn has_retention(&self) -> bool {
        self.rules != RetentionPolicy::default() || self.s3_overrides.contains_key("etcd-s3-retention")
    }

    async fn prune(
        &self,
        saved: &Manifest,
        local: Option<LocalStore>,
        keepers: Vec<HostFileKeeper>,
    ) -> Result<(), AppError> {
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
            dir: local.map_or_default(|store| store.0),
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
            (self.report)(OneShotEvent::Pruned(&item.location));
        }
        for note in &pruned.notes {
            (self.report)(OneShotEvent::Note(note));
        }
        pruned.failed.map_or(Ok(()), Err)?;

        let locator = stores.locator(command.local, |_| {});
        for mut keeper in keepers {
            keeper.prune(&locator).await?;
        }
        Ok(())
    }

    /// Returns the rollback if `saved` has revealed one. An earlier rollback only causes a warning, until its hold is
    /// released. `elsewhere` is the other store, which may have the only evidence.
    async fn check_history(
        &self,
        store: &impl SnapshotStore,
        elsewhere: Option<&LocalStore>,
        saved: &Manifest,
    ) -> Result<Option<Rollback>, AppError> {
        let listing = JudgedListing::anonymous(store.list().await?);
        if let Some(warning) = signature::changed_token_warning(listing.all(), &saved.cluster_id, &store.place()) {
            (self.report)(OneShotEvent::Warning(&warning));
        }

        let history = ExternalHistory::of(listing.authentic(), &saved.cluster_id);
        if let Some(held) = history.before_rollback().last().filter(|listed| listed.is_held()) {
            (self.report)(OneShotEvent::Warning(&format!(
                "etcd was wiped or restored after {}, so that snapshot and those before it are not pruned. To silence \
                 this warning, release its hold",
                store.location(&held.name)
            )));
        }

        let elsewhere = if let Some(other) = elsewhere { other.list().await? } else { Vec::new() };
        hold_before_rollback(store, &listing, &JudgedListing::anonymous(elsewhere), saved).await
    }

    /// Uploads the snapshot, verifies the stored object and writes its manifest. Cancelling `job` aborts the upload.
    async fn upload(&self, bucket: &Bucket, dir: &Path, manifest: &Manifest, job: &JobControl) -> Result<(), AppError> {
        key_files::required_before_backup(key_files::publish_in_bucket(bucket).await)?;

        let done = Arc::new(AtomicU64::new(0));
        let multipart = Mutex::new(None);
        let notify = |id: &str, state| *multipart.lock() = (state == MultipartState::Created).then(|| id.to_owned());

        let progress = |done| (self.report)(OneShotEvent::Progress { step: "uploading", done, all: manifest.size });
        let sent = {
            let mut sending = std::pin::pin!(send_snapshot(bucket, dir, manifest, notify, &done));
            loop {
                tokio::select! {
                    sent = &mut sending => break Some(sent),
                    () = job.cancelled() => break None,
                    () = tokio::time::sleep(PROGRESS_INTERVAL) => progress(done.load(Ordering::Relaxed)),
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
}

async fn is_listing_denied(store: &S3Store) -> bool {
    store.list().await.is_err_and(|failure| failure.code() == ErrorCode::S3AccessDenied)
}
