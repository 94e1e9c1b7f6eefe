//! Watches etcd, and writes its changes to segments.
//!
//! A segment ends after `etcd-archive-interval`, at 16 MiB, at a clock step, on request, or when the watch ends.
//! Nothing is written while nothing changes. If the disk cannot keep up, the watch is closed, so that etcd never has to
//! hold changes back.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::backoff::Backoff;
use quorate_base::error::{AppError, ErrorCode, ReportDeduplicator};
use quorate_base::job::{WorkerPanicked, blocking};
use quorate_base::{clock, log_failure};
use quorate_config::SnapshotConfig;
use quorate_etcd::changes::{ChangeBatch, ChangeStream};
use quorate_etcd::child::handle::{ChildState, ChildStatus};
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::index::{ArchiveIndex, StoredSegment};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::archive::timing::{ClockReading, RevisionRead};
use quorate_snapshot::archive::segment::{RevisionTime, SegmentBuilder};
use quorate_snapshot::archive::store::LocalArchive;
use quorate_snapshot::save;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::agreement::guard;
use crate::agreement::state::AgreementState;
use crate::cluster::view::ViewService;
use crate::snapshots::archive::error::WatchError;
use crate::snapshots::archive::moments::connect;
use crate::snapshots::archive::resume::{OpenedWatch, open_watch};
use crate::snapshots::archive::state::{BucketComparison, log_ignored};
use crate::snapshots::archive::tail::EndedRecording;
use crate::snapshots::archive::timing::{RevisionPoller, read_clocks};
use crate::snapshots::archive::writer::{SegmentWriter, check_space, reserved_bytes};
use crate::snapshots::service::SnapshotService;
use crate::snapshots::timelines::archive_owner;

/// A segment ends once its changes have this many bytes.
const FULL_SEGMENT_BYTES: usize = 16 << 20;
/// The watch is closed if this many bytes are waiting for the disk for longer than `OVERLOAD_TIMEOUT`.
const MAX_WAITING_BYTES: usize = 64 << 20;
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces `OVERLOAD_TIMEOUT` while catching up, because etcd would have to read the backlog again for a new watch.
const CATCH_UP_OVERLOAD_TIMEOUT: Duration = Duration::from_secs(15);
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// On a shared database, a failed request is logged only once the pause between retries has grown to this.
const QUIET_RETRY_INTERVAL: Duration = Duration::from_secs(4);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The watch counts as stalled if it delivers nothing between two of these checks, although etcd has moved on.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// How long a shutdown waits for the watch to deliver etcd's last changes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Records changes whenever the archive is on and etcd is serving, until the server stops. Returns the end of
/// the recording if it has lasted until then.
pub(super) async fn run(service: &Arc<SnapshotService>, view: &ViewService) -> Option<EndedRecording> {
    let context = &service.context;
    let archive = &service.archive;
    let mut settings = service.watch_settings();
    let mut health = context.health.clone();
    let mut backoff = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
    let mut pause = backoff.next_delay();
    let mut logged = ReportDeduplicator::default();

    loop {
        let is_serving = health.borrow_and_update().facts().is_ok() && is_running(service, &context.child.borrow());
        let config = settings.get_and_update();
        let is_wanted = config.archive.is_on && is_serving;
        if is_wanted {
            let before = archive.state.borrow().position.clone();
            let opened = tokio::select! {
                opened = Box::pin(Recorder::open(service, view, &config)) => opened,
                () = archive.wait_until_closing() => return None,
            };
            let ended = match opened {
                Ok(recorder) => Box::pin(recorder.run(&config)).await,
                Err(failure) => Err(failure),
            };

            let ended = match ended {
                Ok(ended) if *archive.closing.borrow() => {
                    archive.update(|state| state.is_recording = false);
                    return Some(ended);
                }
                ended => ended,
            };

            let has_advanced = archive.state.borrow().position != before;
            if has_advanced || ended.is_ok() {
                backoff.reset();
            }
            pause = backoff.next_delay();

            let failure = ended.err().map(|failure| failure.to_report());
            // The health monitor already reports an etcd that is down.
            let failure = if is_running(service, &context.child.borrow()) { failure } else { None };
            match &failure {
                // After a restore on another server, a shared database's engine restarts without a new process. After
                // a join, the leader changes.
                Some(report)
                    if report.code == ErrorCode::EtcdRequestFailed
                        && (context.binary.datastore.is_shared() || quorate_etcd::join_grace::is_active())
                        && pause < QUIET_RETRY_INTERVAL => {}
                Some(report) if logged.is_new(report) => {
                    log_failure!(warn, report.clone(), "cannot archive changes; retrying");
                }
                Some(_) => {}
                None => logged.clear(),
            }
            archive.update(|state| {
                state.is_recording = false;
                state.local.failure = failure;
            });
        }

        let current = if config.archive.is_on { context.facts().ok().map(|facts| facts.revision) } else { None };
        archive.note(|state| {
            let is_behind = current > state.position.as_ref().map(|position| position.revision);
            let since_ms = if config.archive.is_on { state.local.behind_since_ms } else { None };
            state.local.behind_since_ms = since_ms.or(is_behind.then(|| clock::unix_millis(clock::now())));
        });

        tokio::select! {
            biased;
            () = archive.wait_until_closing() => return None,
            () = sleep(if config.archive.is_on { pause } else { MAX_RETRY_INTERVAL }) => {}
            Ok(()) = health.changed(), if config.archive.is_on && !is_wanted => {}
            Ok(()) = settings.changed() => {}
        }
    }
}

/// Checks whether the etcd process is running. An external etcd always counts as running.
fn is_running(service: &SnapshotService, child: &ChildStatus) -> bool {
    service.context.external.is_some() || matches!(child.state, ChildState::Running(_))
}

/// Returns the reading with which the first change of a watch is compared to detect a clock step. After a restart, the
/// only evidence of a step is an archive that ends in the future.
fn last_recorded(service: &SnapshotService, index: &ArchiveIndex, timeline: &Timeline) -> ClockReading {
    let now = read_clocks();
    let newest = index.segments_of(timeline).max_by_key(|segment| segment.name.last);
    let wall_ms = newest.map_or(0, |segment| segment.name.last_ms).max(now.wall_ms);
    service.archive.state.borrow().last_recorded.unwrap_or(ClockReading { wall_ms, ..now })
}

/// One watch, and the changes from it that are not stored yet.
struct Recorder<'a> {
    service: &'a SnapshotService,
    client: EtcdClient,
    stream: ChangeStream,
    /// etcd's revision when the watch began.
    backlog_end: i64,
    poller: RevisionPoller,
    /// When the last change was received.
    last_recorded: ClockReading,
    /// The segments that have ended, and wait for their turn to be written.
    waiting: VecDeque<SegmentBuilder>,
    segment: SegmentBuilder,
    /// When the first change was added to `segment`.
    opened: Instant,
    writer: SegmentWriter,
    /// The segment that is being written, if any.
    writing: JoinSet<Result<StoredSegment, AppError>>,
    /// The number of marks on wrong members that the index has accounted for.
    mark_count: usize,
}

impl<'a> Recorder<'a> {
    /// Connects to etcd, decides where to continue, and starts the watch.
    async fn open(service: &'a SnapshotService, view: &ViewService, config: &SnapshotConfig) -> Result<Self, AppError> {
        guard::require_uncontradicted(&service.context).await?;

        let local = LocalArchive(config.place(&service.context.data));
        let marks = service.context.agreement.marks();
        let mark_count = marks.len();
        let mut client = connect(service).await?;
        let began = read_clocks();
        let head = client.head().await?;
        let here = local.clone();
        let identity = archive_owner(service).in_cluster(&head.cluster_id);
        let cluster_id = head.cluster_id.clone();
        let listing = blocking(move || {
            save::prepare_own_dir(&here.0)?;
            here.sweep()?;
            here.remove_provisional(&cluster_id)?;
            let mut listing = here.list_without(marks)?.of_cluster(&identity);
            listing.index.segments.sort_unstable_by(|one, other| one.name.cmp(&other.name));
            listing.index.segments.shrink_to_fit();
            Ok::<_, AppError>(listing)
        });
        let listing = listing.await??;
        log_ignored(&listing.doubts);
        let index = listing.index;
        let is_enforced = listing.is_enforced;
        let previous = service.archive.state.borrow().dir.clone();
        if previous != local.0 && !previous.as_os_str().is_empty() {
            let path = LocalArchive(previous).root();
            tracing::warn!(path = %path.display(), "the snapshot directory has changed; the previous archive is no longer used or pruned");
        }
        // Publish the index first, so that old files are pruned even if the disk is too full to continue.
        service.archive.update(|state| {
            state.dir.clone_from(&local.0);
            state.index.clone_from(&index);
            state.is_enforced = is_enforced;
            state.note_backlog(&head);
        });
        let dir = local.0.clone();
        let reserved = reserved_bytes(service);
        blocking(move || check_space(&dir, reserved)).await??;

        let OpenedWatch { stream, after, digest } =
            open_watch(service, view, config, &mut client, &head, &index).await?;
        let ArchivePoint { timeline, revision } = after.clone();
        let poller =
            Box::pin(RevisionPoller::start(client.clone(), RevisionRead { began, revision: head.revision })).await;
        tracing::info!(event = "archive-started", %timeline, revision, "archiving changes");
        service.archive.update(|state| {
            let is_current = revision >= head.revision;
            if is_current {
                state.local.behind_since_ms = None;
                state.local.failure = None;
            }

            state.position = Some(after);
            state.is_recording = true;
            state.has_quorum = true;
            state.received = revision;
        });
        Ok(Self {
            service,
            stream,
            backlog_end: head.revision,
            poller,
            last_recorded: last_recorded(service, &index, &timeline),
            waiting: VecDeque::new(),
            segment: SegmentBuilder::new(timeline, service.context.config.node_name.clone(), revision + 1, digest),
            opened: Instant::now(),
            writer: SegmentWriter::new(local, client.clone()),
            writing: JoinSet::new(),
            mark_count,
            client,
        })
    }

    fn received(&self) -> i64 {
        self.segment.name().last
    }

    /// Adds the revisions in `batch` to the open segment, and to further segments if it fills up.
    fn add(&mut self, batch: &ChangeBatch) -> Result<(), WatchError> {
        let now = read_clocks();
        self.service.archive.writes.count(batch, self.backlog_end);
        for watched in batch.revisions() {
            if watched.revision != self.received() + 1 {
                return Err(WatchError::Skipped { expected: self.received() + 1, found: watched.revision });
            }
            // The times within a segment cannot decrease, so a segment must not span two settings of the clock.
            let has_stepped = now.has_stepped_since(std::mem::replace(&mut self.last_recorded, now));
            if has_stepped {
                self.end_segment();
            }
            if self.segment.size() == 0 {
                self.opened = Instant::now();
                self.service.archive.note(|state| _ = state.local.behind_since_ms.get_or_insert(now.wall_ms));
            }
            let is_late = has_stepped || !self.poller.is_on_time(watched.revision, now);
            self.segment.push(RevisionTime { ms: now.wall_ms, is_late }, watched.changes());
            if self.segment.size() >= FULL_SEGMENT_BYTES {
                self.end_segment();
            }
        }
        self.service.archive.note(|state| state.received = self.received());
        Ok(())
    }

    /// Ends the open segment if it has changes. It is written as soon as the segments before it are stored.
    fn end_segment(&mut self) {
        if self.segment.size() > 0 {
            let next = self.segment.successor();
            self.waiting.push_back(std::mem::replace(&mut self.segment, next));
        }
        self.start_write();
    }

    /// Starts writing the oldest waiting segment, unless another segment is being written.
    fn start_write(&mut self) {
        if self.writing.is_empty()
            && let Some(segment) = self.waiting.pop_front()
        {
            self.writing.spawn(self.writer.clone().write(segment, reserved_bytes(self.service)));
        }
    }

    /// Adds a segment that has been written to the index, and starts writing the next segment.
    fn publish(
        &mut self,
        written: Result<Result<StoredSegment, AppError>, tokio::task::JoinError>,
    ) -> Result<(), AppError> {
        let stored = written.map_err(|_| WorkerPanicked)??;
        let oldest = self.waiting.front().unwrap_or(&self.segment);
        let waiting_ms = (oldest.size() > 0).then(|| oldest.name().first_ms);
        let is_catching_up = stored.name.last < self.backlog_end;
        self.service.archive.add_segment(stored, |state| {
            let since_ms = if is_catching_up { state.local.behind_since_ms } else { None };
            state.local.behind_since_ms = since_ms.or(waiting_ms);
            state.local.failure = None;
        });
        self.start_write();
        Ok(())
    }

    /// Records changes until the watch ends, and then stores what it has received.
    async fn run(mut self, config: &SnapshotConfig) -> Result<EndedRecording, AppError> {
        let ended = self.follow(config).await?;
        // An open stream would delay etcd's shutdown, or make it hold back changes.
        self.stream.close();
        self.service.archive.note(|state| state.last_recorded = Some(self.last_recorded));
        self.end_segment();
        while let Some(written) = self.writing.join_next().await {
            self.publish(written)?;
        }
        ended.map(|()| EndedRecording { segment: self.segment, writer: self.writer })
    }

    /// Follows the watch. The outer error means that a segment could not be written, so that nothing after it may be
    /// stored. The inner error is the reason why the watch has ended.
    async fn follow(&mut self, config: &SnapshotConfig) -> Result<Result<(), AppError>, AppError> {
        let service = self.service;
        let context = &self.service.context;
        let mut settings = service.watch_settings();
        let mut child = context.child.clone();

        // The encryption settings decide which files count, so the directory has to be listed again.
        let is_changed = |now: &SnapshotConfig| {
            (&now.archive, &now.dir, &now.encryption) != (&config.archive, &config.dir, &config.encryption)
        };
        let mut comparison = service.archive.comparison.subscribe();
        let mut agreement = context.agreement.state.subscribe();
        let mark_count = self.mark_count;
        let is_doubted = move |now: &AgreementState| now.is_in_doubt() || now.record.marks.len() != mark_count;
        let mut interrupted = std::pin::pin!(async {
            tokio::select! {
                Ok(()) = async { agreement.wait_for(is_doubted).await.map(drop) } => {}
                Ok(()) = async { settings.wait_for(is_changed).await.map(drop) } => {}
                Ok(()) = async { child.wait_for(|child| !is_running(service, child)).await.map(drop) } => {}
                Ok(()) = async { comparison.wait_for(|now| *now == BucketComparison::Requested).await.map(drop) } => {}
                () = service.archive.wait_until_closing() => {}
            }
        });

        let mut wanted = service.archive.wanted.subscribe();
        wanted.mark_changed();
        let mut flush_at = None;
        let mut expected = 0;
        let mut stall_check = tokio::time::interval(STALL_CHECK_INTERVAL);
        stall_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut due = std::pin::pin!(sleep_until(self.opened));
        let mut last_checked = 0;

        loop {
            let deadline = self.opened + config.archive.interval;
            if due.deadline() != deadline {
                due.as_mut().reset(deadline);
            }

            while self.waiting.iter().map(SegmentBuilder::size).sum::<usize>() >= MAX_WAITING_BYTES {
                let is_catching_up = self.waiting.front().is_some_and(|next| next.name().first <= self.backlog_end);
                let limit = if is_catching_up { CATCH_UP_OVERLOAD_TIMEOUT } else { OVERLOAD_TIMEOUT };
                let Ok(Some(written)) = timeout(limit, self.writing.join_next()).await else {
                    return Ok(Err(WatchError::Overloaded.into()));
                };
                self.publish(written)?;
            }

            if self.writing.is_empty() && flush_at.take_if(|revision| self.received() >= *revision).is_some() {
                self.end_segment();
            }

            tokio::select! {
                batch = self.stream.next() => {
                    let added = match batch {
                        Ok(Some(batch)) => self.add(&batch).map_err(AppError::from),
                        Ok(None) => Err(WatchError::Ended.into()),
                        Err(error) => Err(error.into()),
                    };
                    if added.is_err() {
                        return Ok(added);
                    }
                }
                Some(written) = self.writing.join_next() => self.publish(written)?,
                () = &mut due, if self.segment.size() > 0 && self.writing.is_empty() => self.end_segment(),
                has_quorum = self.poller.poll() => service.archive.note(|state| state.has_quorum = has_quorum),
                Ok(()) = wanted.changed() => flush_at = Some(*wanted.borrow_and_update()),
                _ = stall_check.tick() => {
                    if self.received() < expected && self.received() == last_checked {
                        return Ok(Err(WatchError::Stalled.into()));
                    }
                    expected = context.facts().map_or(0, |facts| facts.revision);
                    last_checked = self.received();
                }
                () = &mut interrupted => {
                    let _ = timeout(DRAIN_TIMEOUT, self.drain()).await;
                    return Ok(Ok(()));
                }
            }
        }
    }

    /// Receives the changes that etcd has already acknowledged.
    async fn drain(&mut self) -> Option<()> {
        let is_serving =
            self.service.context.facts().is_ok() && is_running(self.service, &self.service.context.child.borrow());
        if !is_serving || self.service.context.agreement.is_in_doubt() {
            return None;
        }
        let current = self.client.revision().await.ok()?;
        while self.received() < current {
            let batch = self.stream.next().await.ok()??;
            self.add(&batch).ok()?;
        }
        Some(())
    }
}
