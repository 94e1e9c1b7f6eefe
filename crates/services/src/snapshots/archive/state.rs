//! The state that the archive's loops share, and what the status and the health checks derive from it.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::time::Duration;

use quorate_api::archive::{ArchiveStatus, ArchiveStoreStatus};
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::{clock, faults};
use quorate_config::SnapshotConfig;
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::index::{ArchiveIndex, ArchiveWindow, StoredSegment};
use quorate_plan::archive::link::LinkRates;
use quorate_plan::archive::name::{SegmentName, Timeline};
use quorate_plan::archive::outline::IndexOutline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::archive::space::ArchiveDisk;
use quorate_plan::archive::timing::ClockReading;
use quorate_plan::archive::users::AuthVersion;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::health::{ArchiveDelay, ArchiveFacts};
use quorate_snapshot::archive::listing::{IgnoredFile, KnownFiles, describe_ignored, first_signed_parts};
use quorate_snapshot::protection::keyring::BackupKeys;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::write_meter::WriteMeter;

/// How long a change may wait, in addition to `etcd-archive-interval`, before that is a problem. It leaves time for
/// another server to take over the uploads.
const MAX_DELAY: Duration = Duration::from_secs(180);
/// How long a measurement of the link stays valid. It bridges the pause between two rounds of uploads.
const LINK_RATES_TTL: Duration = Duration::from_secs(10);

/// The windows and the size of the archive in one store, and what keeps the store from being up to date.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreState {
    pub windows: Vec<ArchiveWindow>,
    pub bytes: u64,
    /// The highest revision of each timeline, whether or not it can be restored.
    pub last_revisions: BTreeMap<Timeline, i64>,
    /// The time of the oldest change that is not stored, in Unix milliseconds.
    pub behind_since_ms: Option<u64>,
    pub failure: Option<ErrorReport>,
    /// Why old files could not be deleted, until pruning next succeeds.
    pub prune_failure: Option<ErrorReport>,
}

impl StoreState {
    pub(super) fn describe(&mut self, index: &ArchiveIndex) {
        self.windows = index.windows();
        self.bytes = index.size();
        let last = |timeline: &Timeline| Some((timeline.clone(), index.last_revision(timeline)?));
        self.last_revisions = index.timelines().into_iter().filter_map(last).collect();
    }
}

/// Names the files that a listing has left out because of their signatures.
pub(super) fn log_ignored(files: &[IgnoredFile]) {
    for note in describe_ignored(files) {
        tracing::warn!(event = "archive-file-ignored", "{note}");
    }
}

fn seconds_since(ms: u64) -> u64 {
    clock::unix_millis(clock::now()).saturating_sub(ms) / 1000
}

/// What the archive's loops know.
#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct ArchiveState {
    /// The snapshot directory that `index` was read from.
    pub dir: PathBuf,
    /// This cluster's files in the local archive.
    pub index: ArchiveIndex,
    /// The outline of `index`. Work that is done for every segment uses it, because `index` has a week of segments.
    pub outline: IndexOutline,
    /// True if `index` only has validly signed files.
    pub is_enforced: bool,
    /// The last revision that is stored, or after which recording has begun.
    pub position: Option<ArchivePoint>,
    /// etcd's revision when this process first saw its cluster.
    pub start: Option<ArchivePoint>,
    /// The names of the snapshots that this process has taken.
    pub taken: HashSet<String>,
    /// Where the bucket ended when it last agreed with etcd.
    pub agreed: Option<ArchivePoint>,
    /// The timeline on which a listing has found writes that etcd lacks.
    pub contested: Option<Timeline>,
    /// True while etcd is being watched, and is known to continue the timeline in `position`.
    pub is_recording: bool,
    /// The last revision that the watch has delivered.
    pub received: i64,
    /// True if the recorder's last linearizable read has succeeded, so that it is not missing any writes.
    pub has_quorum: bool,
    /// When the previous watch received its last change.
    pub last_recorded: Option<ClockReading>,
    pub backlog: Option<Backlog>,
    pub local: StoreState,
    pub is_limited_by_size: bool,
    /// Set while the disk of `dir` is too low for the archive.
    pub low_disk: Option<ArchiveDisk>,
    /// Since when no base reaches the newest changes, in Unix milliseconds.
    pub baseless_since_ms: Option<u64>,
    pub base_failure: Option<ErrorReport>,
    pub bucket: StoreState,
    /// When the base was taken that is to replace an old base in the bucket, in Unix milliseconds.
    pub replacement_base_ms: Option<u64>,
    pub is_uploading: bool,
    /// The rates during the last slow upload of segments, and when they were measured.
    pub link: Option<(LinkRates, Instant)>,
    /// The version of etcd's users and roles, and when it was read.
    pub users: Option<(AuthVersion, Instant)>,
    /// The version of etcd's users and roles, if no local base has it.
    pub unsaved_users: Option<AuthVersion>,
    /// Set while the base with the newest users and roles cannot be uploaded.
    pub users_upload: Option<FailingUpload>,
}

/// Changes that etcd had made before the recorder began to watch it.
#[derive(Clone, Debug)]
pub(super) struct Backlog {
    /// The last of these changes.
    end: ArchivePoint,
    /// When the archive was last written before them, in Unix milliseconds. They may be that old.
    since_ms: u64,
}

/// An upload that has failed at every attempt so far.
#[derive(Clone, Debug)]
pub(super) struct FailingUpload {
    /// The time of the first failure, in Unix milliseconds.
    pub since_ms: u64,
    pub failure: ErrorReport,
}

impl ArchiveState {
    /// Returns the index with an outline in place of its segments.
    pub(super) fn outlined(&self) -> ArchiveIndex {
        self.outline.condense(&self.index, |_| false)
    }

    /// Returns the index with an outline in place of the hours that end before `revision`.
    pub(super) fn outlined_before(&self, timeline: &Timeline, revision: i64) -> ArchiveIndex {
        self.outline.condense(&self.index, |entry| entry.timeline == *timeline && entry.last >= revision)
    }

    /// Returns the index with an outline in place of its segments, except in the hours that have one of `revisions`.
    pub(super) fn outlined_except(&self, revisions: &[i64]) -> ArchiveIndex {
        self.outline.condense(&self.index, |entry| revisions.iter().any(|revision| entry.contains(*revision)))
    }

    /// Records that the index lacks some of the changes up to `head`, if it does.
    pub(super) fn note_backlog(&mut self, head: &ClusterHead) {
        let timeline = self.index.timelines().into_iter().rfind(|timeline| timeline.cluster_id == head.cluster_id);
        let Some(timeline) = timeline.filter(|one| self.index.last_revision(one) < Some(head.revision)) else { return };
        // An earlier watch that has failed has already dated the oldest missing change.
        if self.position.is_none() || self.local.behind_since_ms.is_none() {
            let end = ArchivePoint { timeline: timeline.clone(), revision: head.revision };
            self.backlog = Some(Backlog { end, since_ms: self.index.last_written_ms(timeline) });
        }
        self.local.behind_since_ms.get_or_insert(clock::unix_millis(clock::now()));
    }

    /// Returns the timeline that the status describes. If recording cannot start, it is the last timeline written.
    fn shown_timeline(&self) -> Option<&Timeline> {
        let stuck = if self.local.failure.is_some() { self.backlog.as_ref().map(|backlog| &backlog.end) } else { None };
        self.position.as_ref().or(stuck).map(|point| &point.timeline)
    }

    /// Returns the age of the oldest change that `store` lacks, given when that change was noticed.
    fn lag_seconds(&self, store: &StoreState, behind_since_ms: Option<u64>) -> u64 {
        let is_missing =
            |backlog: &&Backlog| store.last_revisions.get(&backlog.end.timeline) < Some(&backlog.end.revision);
        let backlog = self.backlog.as_ref().filter(|backlog| Some(&backlog.end.timeline) == self.shown_timeline());
        let backlog_ms = backlog.filter(is_missing).map_or(u64::MAX, |backlog| backlog.since_ms);
        behind_since_ms.map_or(0, |noticed_ms| seconds_since(noticed_ms.min(backlog_ms)))
    }

    /// Describes one store. `reached` is the revision after which it will get its next changes, as far as that is not
    /// shown by its own files.
    fn store_status(
        &self,
        store: &StoreState,
        reached: Option<i64>,
        behind_since_ms: Option<u64>,
    ) -> ArchiveStoreStatus {
        let timeline = self.shown_timeline();
        let windows = || store.windows.iter().filter(|window| Some(&window.timeline) == timeline);
        let newest = windows().max_by_key(|window| window.last_revision);
        let revision = newest.map_or(0, |window| window.last_revision);

        let stored = timeline.and_then(|timeline| store.last_revisions.get(timeline)).copied();
        let is_base_missing = stored.max(reached) > Some(revision);

        let lag_seconds = self.lag_seconds(store, behind_since_ms);
        let is_current = self.is_recording
            && self.has_quorum
            && lag_seconds == 0
            && !is_base_missing
            && self.position.as_ref().is_some_and(|position| position.revision <= revision);
        let age_seconds = match newest {
            Some(window) if !is_current => seconds_since(window.to_ms).max(lag_seconds).max(1),
            _ => 0,
        };

        ArchiveStoreStatus {
            revision,
            lag_seconds,
            age_seconds,
            bytes: store.bytes,
            gaps: (windows().count() + usize::from(is_base_missing)).saturating_sub(1),
            is_base_missing,
            windows: store.windows.clone(),
            last_failure: store.failure.as_ref().map(ErrorReport::message_with_causes),
        }
    }

    fn local_status(&self) -> ArchiveStoreStatus {
        let reached = self.position.as_ref().map(|position| position.revision);
        self.store_status(&self.local, reached, self.local.behind_since_ms)
    }

    fn link_rates(&self) -> Option<LinkRates> {
        let (rates, measured) = self.link?;
        (measured.elapsed() < LINK_RATES_TTL && self.bucket.failure.is_none()).then_some(rates)
    }

    fn bucket_status(&self) -> ArchiveStoreStatus {
        let users = self.users_upload.as_ref();
        // The bucket also lacks the changes that are not on disk yet.
        let behind = [self.local.behind_since_ms, self.bucket.behind_since_ms, users.map(|upload| upload.since_ms)];
        let mut status = self.store_status(&self.bucket, None, behind.into_iter().flatten().min());
        status.last_failure = status.last_failure.or_else(|| users.map(|upload| upload.failure.message_with_causes()));
        status
    }
}

/// Whether the recorder has checked that etcd continues the history in the bucket. Nothing is uploaded until it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BucketComparison {
    #[default]
    Missing,
    /// The bucket is responding again, so the recorder should reopen its watch and compare.
    Requested,
    Done,
}

/// The archive of a running server.
#[derive(Debug, Default)]
pub struct ArchiveService {
    /// Notifies its receivers when the index or the position changes.
    pub(super) state: watch::Sender<ArchiveState>,
    /// A revision that should be stored without waiting for the interval.
    pub(super) wanted: watch::Sender<i64>,
    pub(super) comparison: watch::Sender<BucketComparison>,
    /// Held until the loops have stored their last changes during a shutdown.
    pub running: tokio::sync::Mutex<()>,
    /// Becomes true during a shutdown, once the recorder is no longer needed for a last base.
    pub(super) closing: watch::Sender<bool>,
    /// Becomes true once etcd has exited for good. The archive's task drops its receiver after its last upload.
    pub(super) exiting: watch::Sender<bool>,
    pub(crate) writes: WriteMeter,
    pub(super) evidence: super::evidence::EvidenceDownloads,
}

impl ArchiveService {
    /// Changes the state without waking the loops.
    pub(super) fn note(&self, change: impl FnOnce(&mut ArchiveState)) {
        self.state.send_if_modified(|state| {
            change(state);
            false
        });
    }

    /// Changes the index or the position, and wakes the loops.
    pub(super) fn update(&self, change: impl FnOnce(&mut ArchiveState)) {
        self.state.send_modify(|state| {
            change(state);
            state.outline = IndexOutline::of(&state.index);
            state.local.describe(&state.outlined());
        });
    }

    /// Appends a segment to the index, advances the position, applies `change`, and wakes the loops.
    pub(super) fn add_segment(&self, stored: StoredSegment, change: impl FnOnce(&mut ArchiveState)) {
        self.state.send_modify(|state| {
            state.position = Some(ArchivePoint { timeline: stored.name.timeline.clone(), revision: stored.name.last });
            state.outline.push(&stored);
            state.index.segments.push(stored);
            change(state);
            state.local.describe(&state.outlined());
        });
    }

    /// Returns what the local index shows about the signatures, for a listing that only has the bases.
    pub(super) async fn known_files(&self, marks: Vec<DoubtMark>) -> Result<KnownFiles, AppError> {
        if !self.state.borrow().is_enforced {
            return Ok(KnownFiles { marks, ..KnownFiles::default() });
        }

        let keys = blocking(BackupKeys::load).await?;
        let state = self.state.borrow();
        let segments = first_signed_parts(state.outline.parts(&state.index).map(|(_, part)| part), &keys);
        Ok(KnownFiles { is_enforced: true, segments, marks })
    }

    /// Returns the timeline that a snapshot belongs to if it is taken now.
    #[must_use]
    pub fn timeline(&self) -> Option<Timeline> {
        let state = self.state.borrow();
        if state.is_recording { state.position.as_ref().map(|position| position.timeline.clone()) } else { None }
    }

    /// Remembers a snapshot of this server, so that it is not mistaken for the snapshot of a clone.
    pub(crate) fn note_snapshot(&self, name: &str) {
        self.note(|state| _ = state.taken.insert(name.to_owned()));
    }

    /// Returns the names of the snapshots that this process has taken.
    pub(crate) fn taken_snapshots(&self) -> HashSet<String> {
        self.state.borrow().taken.clone()
    }

    pub(super) async fn wait_until_closing(&self) {
        let _ = self.closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }

    /// Returns etcd's revision from when this process first connected to its cluster.
    pub(crate) fn start_revision(&self) -> Option<i64> {
        self.state.borrow().start.as_ref().map(|start| start.revision)
    }

    pub(crate) fn is_uploading(&self) -> bool {
        self.state.borrow().is_uploading
    }

    /// Returns the last revision that the recorder has received, while it is recording.
    pub(crate) fn received_revision(&self) -> Option<i64> {
        let state = self.state.borrow();
        state.is_recording.then_some(state.received)
    }

    /// Returns the version of etcd's users and roles when it was last read, whether or not the archive is on.
    pub(crate) fn users(&self) -> Option<AuthVersion> {
        self.state.borrow().users.map(|(version, _)| version)
    }

    /// Returns a time before which the first write after `point` was not made, in Unix milliseconds. It is `None`
    /// unless the recorder was watching etcd at that time.
    pub(crate) fn first_write_after(&self, point: &ArchivePoint) -> Option<u64> {
        let state = self.state.borrow();
        let next = point.revision + 1;
        let position = state.position.as_ref().filter(|position| position.timeline == point.timeline)?;
        if state.backlog.as_ref().is_some_and(|backlog| backlog.end.revision >= next) {
            return None;
        }
        if next > position.revision {
            return state.local.behind_since_ms;
        }
        let has_write = |name: &&SegmentName| name.timeline == point.timeline && name.contains(next);
        state.index.segments.iter().rev().map(|segment| &segment.name).find(has_write).map(|name| name.first_ms)
    }

    /// Returns a future that completes at the next change to the index or the position, or when recording starts or
    /// stops. A change counts from this call, even before the future is polled.
    pub(crate) fn next_change(&self) -> impl Future<Output = ()> + use<> {
        let mut state = self.state.subscribe();
        async move { _ = state.changed().await }
    }

    /// Checks whether the last attempt to record has failed, so that the archive may never find its timeline.
    pub(crate) fn is_failing(&self) -> bool {
        let state = self.state.borrow();
        !state.is_recording && state.local.failure.is_some()
    }

    /// Checks whether the bucket can no longer show that etcd is on a later timeline than the archive has assumed.
    pub(crate) fn is_timeline_confirmed(&self, config: &SnapshotConfig) -> bool {
        !config.uploads_archive() || *self.comparison.borrow() == BucketComparison::Done
    }

    pub(crate) fn has_base(&self, timeline: &Timeline) -> bool {
        self.state.borrow().index.bases_of(timeline).next().is_some()
    }

    /// Waits until the recorder has stored its last segment, but no longer than `limit`.
    pub(crate) async fn wait_until_not_recording(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.state.subscribe().wait_for(|state| !state.is_recording)).await;
    }

    /// Waits until a snapshot would belong to a timeline, but no longer than `limit`.
    pub async fn wait_until_recording(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.state.subscribe().wait_for(|state| state.is_recording)).await;
    }

    /// Returns the status, or `None` if the archive is off.
    #[must_use]
    pub fn status(&self, config: &SnapshotConfig) -> Option<ArchiveStatus> {
        let state = self.state.borrow();
        let local = state.local_status();
        config.archive.is_on.then(|| ArchiveStatus {
            timeline: state.shown_timeline().cloned(),
            is_base_missing: local.is_base_missing,
            local,
            s3: config.uploads_archive().then(|| state.bucket_status()),
            is_uploading: config.uploads_archive() && state.is_uploading,
            link: state.link_rates(),
            is_limited_by_size: state.is_limited_by_size,
            earlier_timelines: Vec::new(),
        })
    }

    /// Returns the delays that have lasted long enough to be a problem, and the failures to prune.
    #[must_use]
    pub fn facts(&self, config: &SnapshotConfig) -> ArchiveFacts {
        let state = self.state.borrow();
        let limit = (config.archive.interval + faults::tunable("QUORATE_TEST_ARCHIVE_DELAY_MS", MAX_DELAY)).as_secs();
        // A delay becomes a problem some time after it was noticed, but its length is the one in the status.
        let delay = |noticed_ms: Option<u64>, seconds: u64, failure: Option<&ErrorReport>| {
            let noticed = noticed_ms.map(seconds_since).filter(|noticed| config.archive.is_on && *noticed > limit)?;
            Some(ArchiveDelay { seconds: seconds.max(noticed), failure: failure.cloned() })
        };

        let local = state.local_status();
        let bucket_lag = state.bucket_status().lag_seconds;
        let baseless_since_ms = if local.is_base_missing { state.baseless_since_ms } else { None };
        let users = |upload: &FailingUpload| delay(Some(upload.since_ms), bucket_lag, Some(&upload.failure));
        let bucket = delay(state.bucket.behind_since_ms, bucket_lag, state.bucket.failure.as_ref())
            .or_else(|| state.users_upload.as_ref().and_then(users));

        // Without a newer base, the bucket can still restore everything, but nothing after its old base ever expires.
        let unsent_base =
            if bucket.is_none() { delay(state.replacement_base_ms, 0, state.bucket.failure.as_ref()) } else { None };
        let unpruned = state.bucket.prune_failure.clone().or(unsent_base.and_then(|delay| delay.failure));

        ArchiveFacts {
            local: delay(state.local.behind_since_ms, local.lag_seconds, state.local.failure.as_ref()),
            base: delay(baseless_since_ms, local.age_seconds, state.base_failure.as_ref()),
            bucket: if config.uploads_archive() { bucket } else { None },
            link: state.link_rates(),
            suspect_folder: None,
            low_disk: if config.archive.is_on { state.low_disk.map(|disk| (state.dir.clone(), disk)) } else { None },
            local_prune_failure: state.local.prune_failure.clone(),
            bucket_prune_failure: if config.uploads_archive() { unpruned } else { None },
        }
    }
}
