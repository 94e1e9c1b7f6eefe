//! Notices changes to users, roles and the authentication switch, which a watch does not report. It asks `upkeep` for a
//! base that has them, and copies that base to the bucket.
//!
//! It never adds a Raft entry, although etcd's requests about users all do. The auth revision comes from etcd's metrics
//! instead. Each manifest records the version of its snapshot's users, so nothing is forgotten at a restart.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::{AppError, ReportDeduplicator, diagnostic};
use quorate_base::job::blocking;
use quorate_base::{clock, faults, log_failure};
use quorate_config::SnapshotConfig;
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::index::BaseSnapshot;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::retention::BaseReason;
use quorate_plan::archive::users::AuthVersion;
use quorate_snapshot::archive::listing::{ArchiveListing, KnownFiles};
use quorate_snapshot::archive::store::{BucketArchive, LocalArchive};
use quorate_snapshot::protection::key_files;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::snapshots::archive::bucket_upkeep::send_base;
use crate::snapshots::archive::state::{BucketComparison, FailingUpload};
use crate::snapshots::archive::upkeep::{refresh_bases, save_base};
use crate::snapshots::service::SnapshotService;

/// The interval at which the uploader lists the bucket. The intervals here are derived from it.
const LIST_INTERVAL: Duration = Duration::from_secs(60);
const POLLS_PER_LIST_INTERVAL: u32 = 4;
/// How many polls the leader, and any other server, leaves the upload of a base to the uploader.
const LEADER_TAKEOVER_POLLS: u32 = 2;
const TAKEOVER_POLLS: u32 = 40;
/// The number of failed polls in a row after which the operator is warned.
const MAX_FAILED_POLLS: u32 = 8;
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a status request, and a shutdown, wait for the version of the users.
const STATUS_READ_TIMEOUT: Duration = Duration::from_secs(1);
const LAST_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a shutdown waits for the recording to begin.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits for a last base.
const LAST_BASE_TIMEOUT: Duration = Duration::from_secs(10);
const REVISION_METRIC: &str = "etcd_debugging_auth_revision ";

#[derive(Debug, thiserror::Error)]
enum LastUsersError {
    #[error("a snapshot could not be saved within {} s", LAST_BASE_TIMEOUT.as_secs())]
    Timeout,
    #[error("no snapshot has the last changes to users and roles")]
    NoBase,
    #[error("cannot check whether users or roles have changed")]
    Unknown,
}

diagnostic!(LastUsersError => ArchiveBehind("start the server again, and take a snapshot: quorate backup"));

fn poll_interval() -> Duration {
    faults::tunable("QUORATE_TEST_ARCHIVE_LIST_MS", LIST_INTERVAL) / POLLS_PER_LIST_INTERVAL
}

/// The users and roles that etcd has, and the settings under which they are archived.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ObservedUsers {
    timeline: Timeline,
    version: AuthVersion,
    config: SnapshotConfig,
}

/// The state that the loop keeps between its polls.
#[derive(Default)]
struct UsersWatcher {
    observed: Option<ObservedUsers>,
    /// When every store was found to have a base with the `observed` users.
    archived: Option<Instant>,
    /// Since when the bucket may have lacked the local base with the newest users.
    upload_due: Option<Instant>,
    failed_polls: u32,
    logged: ReportDeduplicator,
}

/// Polls the version of the users while changes are being recorded, until the server stops. It then saves a last base
/// if they have changed, or if there is no base to upload. Returns etcd's last users, unless they cannot be read.
pub(super) async fn run(service: &Arc<SnapshotService>) -> Option<ObservedUsers> {
    let mut watcher = UsersWatcher::default();
    let polls = async {
        loop {
            sleep(poll_interval()).await;
            match Box::pin(watcher.poll(service)).await.map_err(|failure| failure.to_report()) {
                Err(report) if watcher.logged.is_new(&report) => {
                    log_failure!(warn, report, "cannot archive the changes to users and roles; retrying");
                }
                Err(_) => {}
                Ok(()) => watcher.logged.clear(),
            }
        }
    };

    tokio::select! {
        () = service.context.wait_for_shutdown() => {}
        () = polls => {}
    }

    let uploads = service.settings().uploads_archive();
    // A server that has only just started may not be recording yet.
    if uploads && service.context.facts().is_ok() && !service.archive.is_failing() {
        service.archive.wait_until_recording(RECORDING_TIMEOUT).await;
    }

    let timeline = service.archive.state.borrow().position.clone()?.timeline;
    let version = timeout(LAST_READ_TIMEOUT, read_version(service, service.archive.users())).await.ok()??;
    let seen = ObservedUsers { timeline, version, config: service.settings() };

    // A snapshot only becomes a base while the archive is being recorded.
    if (uploads || !version.is_initial())
        && service.archive.timeline().is_some()
        && let Err(failure) = Box::pin(save_last(service, &seen)).await
    {
        log_failure!(warn, failure.to_report(), "cannot save a last base snapshot for the archive");
    }
    Some(seen)
}

/// Saves a base with the users `seen` during a shutdown, unless there already is such a base.
async fn save_last(service: &SnapshotService, seen: &ObservedUsers) -> Result<(), AppError> {
    let deadline = Instant::now() + LAST_BASE_TIMEOUT;
    // Any other snapshot is being cancelled.
    let _ = timeout_at(deadline, service.lock.wait_until_free()).await;
    let reason = match newest_local_users(service, seen).await? {
        Some((saved, _)) if seen.version.is_covered_by(saved) => return Ok(()),
        Some(_) => BaseReason::UsersChanged,
        None => BaseReason::Missing,
    };
    let local = LocalArchive(seen.config.place(&service.context.data));
    let revision = save_base(service, &local, sleep_until(deadline)).await?.ok_or(LastUsersError::Timeout)?;
    refresh_bases(service, &local).await?;
    tracing::info!(event = "archive-base-saved", revision, ?reason, "saved a base snapshot for the archive");
    Ok(())
}

/// Makes sure that the bucket has the users that [`run`] has returned.
pub(super) async fn upload_last(service: &SnapshotService, seen: Option<&ObservedUsers>) -> Result<(), AppError> {
    let seen = seen.ok_or(LastUsersError::Unknown)?;
    if seen.version.is_initial() {
        return Ok(());
    }
    let local = LocalArchive(seen.config.place(&service.context.data));
    let is_usable = |(version, base): &(Option<AuthVersion>, BaseSnapshot)| {
        seen.version.is_covered_by(*version) && (base.is_encrypted || !seen.config.encryption.is_on())
    };
    let (_, base) = newest_local_users(service, seen).await?.filter(is_usable).ok_or(LastUsersError::NoBase)?;
    let is_uploaded = Box::pin(upload(service, &seen.config, &local, &base, seen.version)).await?;
    if is_uploaded { Ok(()) } else { Err(LastUsersError::NoBase.into()) }
}

async fn newest_local_users(
    service: &SnapshotService,
    seen: &ObservedUsers,
) -> Result<Option<(Option<AuthVersion>, BaseSnapshot)>, AppError> {
    let local = LocalArchive(seen.config.place(&service.context.data));
    let known = known_files(service).await?;
    Ok(newest_users(&blocking(move || local.list_bases(&known)).await??, &seen.timeline))
}

/// Reads the version of the users for the status. Unless `must_be_fresh`, a recent reading will do. It never takes
/// long.
pub async fn observe(service: &SnapshotService, must_be_fresh: bool) {
    let max_age = if must_be_fresh { Duration::ZERO } else { poll_interval() };
    let known = service.archive.state.borrow().users;
    let is_needed = service.settings().s3.is_on && service.context.facts().is_ok();
    if is_needed && known.is_none_or(|(_, at)| at.elapsed() >= max_age) {
        let read = timeout(STATUS_READ_TIMEOUT, read_version(service, known.map(|(version, _)| version))).await;
        if !matches!(read, Ok(Some(_))) {
            service.archive.note(|state| state.users = None);
        }
    }
}

/// Returns the base of `timeline` that has the newest users, together with their version.
fn newest_users(listing: &ArchiveListing, timeline: &Timeline) -> Option<(Option<AuthVersion>, BaseSnapshot)> {
    let version_of = |base: &BaseSnapshot| {
        listing
            .snapshots
            .iter()
            .map(|found| &found.listed)
            .find(|listed| listed.name == base.name)?
            .manifest
            .as_ref()?
            .auth
    };
    let bases = listing.index.bases_of(timeline).map(|base| (version_of(base), base.clone()));
    bases.max_by_key(|(version, base)| (*version, base.revision, base.created_ms))
}

async fn known_files(service: &SnapshotService) -> Result<KnownFiles, AppError> {
    service.archive.known_files(service.context.agreement.marks()).await
}

/// Returns a member's metrics page, and a client for the same member if it belongs to an external etcd.
async fn fetch_metrics(service: &SnapshotService) -> Option<(Arc<str>, Option<EtcdClient>)> {
    let context = &service.context;
    let Some(external) = &context.external else {
        // An earlier sample could have the users of the timeline before a restore.
        return Some((context.metrics.page(Duration::ZERO, METRICS_TIMEOUT).await?, None));
    };
    let source = external.etcd.source().await.ok()?;
    Some((external.etcd.metrics_page(&source.url).await?.into(), Some(source.client)))
}

/// Reads and publishes the version of the users. `previous` is the last version that was read on this timeline.
async fn read_version(service: &SnapshotService, previous: Option<AuthVersion>) -> Option<AuthVersion> {
    let began = Instant::now();
    let version = query_version(service, previous).await?;
    service.archive.note(|state| state.users = Some((version, began)));
    Some(version)
}

async fn query_version(service: &SnapshotService, previous: Option<AuthVersion>) -> Option<AuthVersion> {
    let (page, client) = fetch_metrics(service).await?;
    // Prometheus prints a million as `1e+06`.
    let revision: f64 = page.lines().find_map(|line| line.strip_prefix(REVISION_METRIC))?.trim().parse().ok()?;
    let disabled = AuthVersion { revision: format!("{revision:.0}").parse().ok()?, is_enabled: false };
    let enabled = AuthVersion { is_enabled: true, ..disabled };
    // Authentication cannot be enabled without a user, or disabled without a new revision, so most polls need no login.
    if disabled.is_initial() {
        return Some(disabled);
    }
    if previous == Some(enabled) {
        return previous;
    }
    let mut client = match client {
        Some(client) => client,
        None => service.context.etcd().await.ok()?,
    };
    Some(if client.is_auth_enabled().await.ok()? { enabled } else { disabled })
}

impl UsersWatcher {
    async fn poll(&mut self, service: &SnapshotService) -> Result<(), AppError> {
        let archive = &service.archive;
        let config = service.settings();
        if !config.uploads_archive() {
            archive.note(|state| state.users_upload = None);
        }

        let Some(timeline) = archive.timeline() else { return Ok(()) };
        let previous = self.observed.as_ref().filter(|seen| seen.timeline == timeline).map(|seen| seen.version);
        let Some(version) = read_version(service, previous).await else {
            self.failed_polls = self.failed_polls.saturating_add(1);
            if self.failed_polls == MAX_FAILED_POLLS {
                tracing::warn!(
                    event = "archive-users-unknown",
                    "cannot read etcd's auth revision from /metrics, so changes to users and roles are only backed up \
                     by the next snapshot"
                );
            }
            return Ok(());
        };
        self.failed_polls = 0;

        let seen = ObservedUsers { timeline, version, config };
        let later_check = |at: Instant| service.bucket.own_check().filter(|check| check.age() < at.elapsed());
        let is_deleted = self.archived.and_then(later_check).is_some_and(|check| {
            seen.config.uploads_archive() && !version.is_covered_by(check.safe_point.and_then(|safe| safe.users))
        });

        if self.observed.replace(seen.clone()).as_ref() != Some(&seen) || self.archived.is_none() || is_deleted {
            self.archived = None;
            self.archived = self.archive(service, &seen).await?.then(Instant::now);
        }

        if self.archived.is_some() {
            self.upload_due = None;
            archive.note(|state| {
                state.unsaved_users = None;
                state.users_upload = None;
            });
        }
        Ok(())
    }

    /// Takes the next step towards a base with the users `seen` in every store. Returns true if no step is left.
    async fn archive(&mut self, service: &SnapshotService, seen: &ObservedUsers) -> Result<bool, AppError> {
        if seen.version.is_initial() {
            return Ok(true);
        }
        let local = LocalArchive(seen.config.place(&service.context.data));
        let newest = newest_local_users(service, seen).await?;
        let is_saved = seen.version.is_covered_by(newest.as_ref().and_then(|(version, _)| *version));
        let unsaved = if is_saved { None } else { Some(seen.version) };
        if service.archive.state.borrow().unsaved_users != unsaved {
            service.archive.update(|state| state.unsaved_users = unsaved);
        }

        if !seen.config.uploads_archive() {
            return Ok(is_saved);
        }

        // While users keep changing, the local base is never quite current, but may still be newer than the bucket's.
        let Some((Some(version), base)) = newest else { return Ok(is_saved) };
        if !self.may_upload(service) || (seen.config.encryption.is_on() && !base.is_encrypted) {
            return Ok(false);
        }
        let uploaded = Box::pin(upload(service, &seen.config, &local, &base, version)).await;
        service.archive.note(|state| {
            let since_ms = state.users_upload.as_ref().map_or(clock::unix_millis(clock::now()), |one| one.since_ms);
            let failure = uploaded.as_ref().err().map(AppError::to_report);
            state.users_upload = failure.map(|failure| FailingUpload { since_ms, failure });
        });
        Ok(uploaded? && is_saved)
    }

    /// Checks whether it is this server's turn to upload. An idle cluster may have no uploader.
    fn may_upload(&mut self, service: &SnapshotService) -> bool {
        let context = &service.context;
        let polls = if service.archive.state.borrow().is_uploading {
            0
        } else if context.external.is_some() || context.facts().is_ok_and(|facts| facts.is_leader) {
            LEADER_TAKEOVER_POLLS
        } else {
            TAKEOVER_POLLS
        };
        self.upload_due.get_or_insert_with(Instant::now).elapsed() >= poll_interval() * polls
            && *service.archive.comparison.borrow() == BucketComparison::Done
    }
}

/// Uploads `base`, whose users have this `version`, if the bucket's bases all have older users. Returns false if the
/// bucket has no base yet, because the uploader is about to send one.
async fn upload(
    service: &SnapshotService,
    config: &SnapshotConfig,
    local: &LocalArchive,
    base: &BaseSnapshot,
    version: AuthVersion,
) -> Result<bool, AppError> {
    let s3 = config.s3.clone();
    let bucket = Bucket::connect(blocking(move || s3.target()).await??, None).await?;
    let bucket = BucketArchive(S3Store::new(bucket, &service.context.data));
    let Some((in_bucket, _)) = newest_users(&bucket.list_bases(known_files(service).await?).await?, &base.timeline)
    else {
        return Ok(false);
    };
    if !version.is_covered_by(in_bucket) {
        key_files::required_before_backup(Box::pin(key_files::publish_in_bucket(&bucket.0.bucket)).await)?;
        send_base(service, &bucket, local, base).await?;
        tracing::info!(event = "archive-users-uploaded", name = base.name, "uploaded a base with the changed users");
    }
    Ok(true)
}
