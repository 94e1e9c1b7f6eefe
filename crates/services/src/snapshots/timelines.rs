//! Writes the records that say which timeline replaces which, and finds out which timelines this server may prune.
//! `quorate_plan::history` makes the decisions.
//!
//! A record is only written while the server is serving its timeline with a quorum. The leader also lists the records
//! once a minute, so that it can void the claim of a restored copy even while the cluster is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::status::RecordUpload;
use quorate_base::error::{AppError, ErrorCode, ReportDeduplicator};
use quorate_base::job::blocking;
use quorate_base::secret::Secret;
use quorate_base::{clock, faults, log_failure};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::cluster_record::MemberIdentity;
use quorate_plan::history::continuation::TimelineFork;
use quorate_plan::history::moved::MAX_START_SPREAD_MS;
use quorate_plan::history::prune::{PrunedFiles, PruningPause};
use quorate_plan::history::record::{
    DivergenceCause, KnownRecord, MachineStart, RecordReason, SavedSettings, TimelineRecord,
};
use quorate_plan::history::served::{ServedTimelines, UncheckedStart};
use quorate_plan::history::survey::{MissingRecords, SurveyFacts, settings_record_time};
use quorate_plan::snapshot_owner::SnapshotOwner;
use quorate_snapshot::catalog::records::{self, RecordFile};
use quorate_snapshot::catalog::{Catalog, served};
use quorate_snapshot::save;
use quorate_snapshot::store::locate::SnapshotLocator;
use quorate_snapshot::store::s3::store::S3Store;
use tokio::time::sleep;

use crate::agreement::guard;
use crate::agreement::marks;
use crate::cluster::view::ViewService;
use crate::snapshots::archive::cluster_start::cluster_start;
use crate::snapshots::archive::compare::{leave_timeline, require_current_listing};
use crate::snapshots::archive::moments::connect;
use crate::snapshots::bucket_watch::evidence::served_timeline;
use crate::snapshots::machine::{configured_record, note_machine};
use crate::snapshots::manage::stores;
use crate::snapshots::service::{SnapshotService, TimelineState, dir, owner};
use crate::snapshots::survey_schedule::{MIN_RETRY_INTERVAL, SurveySchedule};

/// How often the leader lists the records.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How often each server lists all backups. That also finds the copies that versions without records have started.
const SURVEY_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// How often a server that has just moved lists the backups, to find out whether a quorum has moved.
const MOVE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns this server's identity, extended by every cluster that it has served. An external etcd has no lineage. This
/// blocks.
pub(crate) fn archive_owner(service: &SnapshotService) -> SnapshotOwner {
    let mut identity = owner(service);
    let clusters = served::load(&service.context.data).clusters.into_iter();
    identity.lives.extend(clusters.map(|cluster_id| MemberIdentity { cluster_id, member_id: String::new() }));
    identity
}

/// Returns the timeline for the manifest of a new snapshot. A snapshot without one is placed by its time, which is
/// wrong once a copy of the cluster may be writing beside it.
pub(super) fn for_snapshot(service: &SnapshotService) -> Option<Timeline> {
    service.archive.timeline().or_else(|| {
        let served = served_timeline(service)?;
        let has_forked = service.timelines.borrow().has_forked;
        has_forked.then_some(served)
    })
}

/// Checks whether this module chooses the timeline, because there is no archive to do that.
fn chooses_timeline(service: &SnapshotService) -> bool {
    !service.settings().archive.is_on && service.context.external.is_none()
}

/// Returns the timeline for the status of a server whose archive is off.
#[must_use]
pub fn served_without_archive(service: &SnapshotService) -> Option<Timeline> {
    if chooses_timeline(service) { served_timeline(service) } else { None }
}

/// Returns the latest timeline of the cluster `cluster_id` that another member has reported.
pub(super) fn timeline_of_members(view: &ViewService, cluster_id: &str) -> Option<Timeline> {
    let view = view.latest()?;
    let serving = view.statuses.values().filter(|status| status.member.is_some());
    serving
        .filter_map(|status| status.snapshots.timeline.clone().or_else(|| status.archive.as_ref()?.timeline.clone()))
        .filter(|one| one.cluster_id == cluster_id)
        .max()
}

/// Checks whether the operator has to decide between two histories. Until then, nothing is pruned in the bucket,
/// because the other history may need the backups from before they diverged.
pub(super) fn has_conflict(service: &SnapshotService) -> bool {
    !service.timelines.borrow().conflicts.is_empty()
}

/// Returns whether the bucket has the record of the timeline that this server is serving, or `None` without S3.
#[must_use]
pub fn record_upload(service: &SnapshotService) -> Option<RecordUpload> {
    let serving = service.context.facts().ok().map(|facts| facts.cluster_id);
    let last = service.record_upload.lock().clone();
    let last = last.filter(|(timeline, _)| Some(&timeline.cluster_id) == serving.as_ref());
    service.settings().s3.is_on.then(|| last.map_or_default(|(_, upload)| upload))
}

/// What the loop remembers between its rounds.
#[derive(Default)]
struct TimelineKeeper {
    /// The timeline of the last survey, and whether the archive had a base of it.
    surveyed: Option<(Timeline, bool)>,
    /// The settings and the token at the last survey. A change of either needs a new record.
    configured: Option<(SavedSettings, Secret)>,
    /// The IDs of the records that the last survey has found.
    known: BTreeSet<String>,
    /// The IDs of the records that were in the bucket after the last survey.
    uploaded: BTreeSet<String>,
    /// True if a claim on the timeline cannot be voided until the archive has been compared with the bucket.
    awaits_comparison: bool,
    /// True once the claims that were made before this start have been answered.
    has_caught_up: bool,
    /// The revision with which this process started, until it has been compared with all backups.
    unchecked_start: Option<UncheckedStart>,
    /// The revision with which the cluster started according to its members' disks, once all of them have reported.
    cluster_start: Option<UncheckedStart>,
    /// True once `cluster_start` has been compared with all backups.
    is_cluster_start_checked: bool,
    bucket: Option<S3Store>,
    logged: ReportDeduplicator,
}

pub(super) fn poll_interval() -> Duration {
    faults::tunable("QUORATE_TEST_ARCHIVE_LIST_MS", POLL_INTERVAL)
}

/// Checks whether this server is the leader. A server that backs up an external etcd counts as its leader.
pub(crate) fn is_leader(service: &SnapshotService) -> bool {
    service.context.external.is_some() || service.context.facts().is_ok_and(|facts| facts.is_leader)
}

/// Checks whether this server lists the records. A server has to notice a conflict or a timeline that another server
/// reports, and the decision on any conflict that it reports itself.
fn polls(service: &SnapshotService, view: &ViewService) -> bool {
    let is_conflict = |code| [ErrorCode::EtcdWentBack, ErrorCode::SnapshotAmbiguous].contains(&code);
    let is_reported = view.latest().is_some_and(|view| {
        view.statuses.values().any(|status| {
            status.problems.iter().any(|one| is_conflict(one.code))
                || status.snapshots.other_timelines.len() > service.timelines.borrow().rivals.len()
        })
    });
    let has_warning = service.timelines.borrow().move_warning.is_some() || service.outlook.lock().warning.is_some();
    is_reported || is_leader(service) || has_conflict(service) || has_warning
}

/// Keeps the records up to date until the server stops. `decided` completes once this server's data is no longer a
/// restore on trial.
pub async fn run(service: Arc<SnapshotService>, view: Arc<ViewService>, decided: impl Future<Output = ()>) {
    decided.await;
    sleep(faults::tunable("QUORATE_TEST_SURVEY_DELAY_MS", Duration::ZERO)).await;

    let mut keeper = TimelineKeeper::default();
    let mut schedule = SurveySchedule::new(poll_interval());
    let mut settings = service.watch_settings();
    let mut health = service.context.health.clone();
    let mut token = service.context.token.subscribe();
    let mut views = view.subscribe();

    loop {
        let archive_changed = service.archive.next_change();
        let timeline = keeper.current_timeline(&service, &view).await;
        if let Some(timeline) = &timeline {
            service.served.send_if_modified(|served| served.replace(timeline.clone()).as_ref() != Some(timeline));
            Box::pin(keeper.round(&service, &view, &mut schedule, timeline)).await;
        }

        tokio::select! {
            () = archive_changed => {}
            Ok(()) = health.changed() => {}
            Ok(()) = settings.changed() => {}
            Ok(()) = token.changed() => {}
            Ok(()) = views.changed() => {}
            () = schedule.wait(polls(&service, &view)), if timeline.is_some() => {}
            // The timeline is also unknown while the file with the S3 settings is unreadable, which no channel reports.
            () = sleep(MIN_RETRY_INTERVAL), if timeline.is_none() => {}
        }
    }
}

/// Signs `record`, and writes it to the snapshot directory.
async fn write_record(service: &SnapshotService, record: TimelineRecord) -> Result<(), AppError> {
    let dir = dir(service);
    let timeline = record.timeline.clone();
    let reason = record.reason;
    blocking(move || {
        save::prepare_own_dir(&dir)?;
        Ok::<_, AppError>(RecordFile::sign(&record)?.write(&dir)?)
    })
    .await??;
    tracing::info!(event = "timeline-recorded", %timeline, ?reason, "wrote a timeline record");
    Ok(())
}

/// Records that `timeline` lacks the writes after `fork`, if a quorum shares this member's revision. This must
/// precede its first file, which would otherwise seem to replace those writes.
pub(crate) async fn record_fork(
    service: &SnapshotService,
    timeline: &Timeline,
    fork: TimelineFork,
) -> Result<(), AppError> {
    guard::require_confirmed(&service.context).await?;
    let TimelineFork { shared, cause, since_ms, is_local } = fork;

    // Several servers may back up an external etcd, so other writes never mean that there is a copy.
    let cause = if service.context.external.is_some() { DivergenceCause::WentBack } else { cause };
    let node = &service.context.config.node_name;
    let revision = shared.revision;
    let time_ms = since_ms.unwrap_or_else(|| clock::unix_millis(clock::now()));
    let record = TimelineRecord::new(timeline.clone(), RecordReason::Continued, node, time_ms);
    write_record(service, TimelineRecord { is_local_loss: is_local, ..record.diverging(shared, cause) }).await?;

    let why = match cause {
        DivergenceCause::WentBack => "etcd has gone back to older data",
        DivergenceCause::Copied => "a copy of this cluster has written to the bucket",
    };
    tracing::warn!(event = "archive-forked", %timeline, revision, "{why}, so the archive starts a new timeline");
    Ok(())
}

impl TimelineKeeper {
    /// Returns the timeline that the server is serving with a quorum, if it is known yet.
    async fn current_timeline(&self, service: &SnapshotService, view: &ViewService) -> Option<Timeline> {
        let cluster_id = service.context.facts().ok()?.cluster_id;
        let is_current = |timeline: &Timeline| timeline.cluster_id == cluster_id;
        if service.settings().archive.is_on && !service.archive.is_failing() {
            return service.archive.timeline().filter(is_current);
        }
        let mut own = self.surveyed.as_ref().map(|(timeline, _)| timeline.clone()).filter(is_current);
        if own.is_none() {
            let catalog = locator(service, &cluster_id).ok()?.local_catalog().await.ok();
            own = catalog.and_then(|catalog| catalog.viewer.timeline).or_else(|| Some(Timeline::first(&cluster_id)));
            view.recent().await;
        }
        // Only a member's word counts, because a later timeline in the bucket may be a clone's.
        if chooses_timeline(service) { own.max(timeline_of_members(view, &cluster_id)) } else { own }
    }

    async fn round(
        &mut self,
        service: &SnapshotService,
        view: &ViewService,
        schedule: &mut SurveySchedule,
        timeline: &Timeline,
    ) {
        let seen = (timeline.clone(), service.archive.has_base(timeline));
        let mut needs_survey = self.surveyed.replace(seen.clone()) != Some(seen) || schedule.is_survey_due();
        let configured = Some((service.settings().saved, service.context.token.password()));
        needs_survey |= std::mem::replace(&mut self.configured, configured) != self.configured;
        needs_survey |=
            service.archive.is_timeline_confirmed(&service.settings()) && std::mem::take(&mut self.awaits_comparison);

        // The last member may start long after the quorum.
        if chooses_timeline(service) && self.cluster_start.is_none() {
            self.cluster_start = cluster_start(service);
            needs_survey |= self.cluster_start.is_some();
        }

        if !needs_survey && polls(service, view) && schedule.take_poll() {
            needs_survey = self.have_records_changed(service).await.unwrap_or(true);
        }

        if !needs_survey {
            return;
        }

        match Box::pin(self.survey(service, view, timeline)).await {
            Ok(pause) => {
                self.logged.clear();
                schedule.succeeded(pause);
            }
            Err(failure) => {
                let report = failure.to_report();
                if self.logged.is_new(&report) {
                    log_failure!(warn, report, "cannot update the timeline records; retrying");
                }
                schedule.failed();
                *service.record_upload.lock() = Some((timeline.clone(), RecordUpload::Failed));
            }
        }
    }

    /// Checks whether there are new records, or whether someone has deleted records from the bucket.
    async fn have_records_changed(&self, service: &SnapshotService) -> Result<bool, AppError> {
        let dir = dir(service);
        let mut all = blocking(move || records::read_local(&dir)).await??;
        let s3 = service.settings().s3;
        if s3.is_on {
            let target = blocking(move || s3.target()).await??;
            let Some(store) = self.bucket.as_ref().filter(|store| *store.bucket.target() == target) else {
                return Ok(true);
            };
            let in_bucket = records::read_bucket(store).await?;
            if !self.uploaded.is_subset(&in_bucket.iter().map(|file| file.id.clone()).collect()) {
                return Ok(true);
            }
            all.extend(in_bucket);
        }
        Ok(all.iter().any(|file| !self.known.contains(&file.id)))
    }

    /// Writes and uploads the missing records, and publishes what may be pruned. Returns the time until the next
    /// survey.
    async fn survey(
        &mut self,
        service: &SnapshotService,
        view: &ViewService,
        timeline: &Timeline,
    ) -> Result<Duration, AppError> {
        let ServedTimelines { pending, machine_start, unchecked_start, .. } = note_served(service, timeline).await?;
        if chooses_timeline(service) && !self.has_caught_up && self.unchecked_start.is_none() {
            guard::require_uncontradicted(&service.context).await?;
            let time_ms = clock::unix_millis(clock::now());
            let point =
                ArchivePoint { timeline: timeline.clone(), revision: connect(service).await?.revision().await? };
            let earlier = unchecked_start.filter(|start| start.point.timeline == *timeline);
            self.unchecked_start = earlier.or(Some(UncheckedStart { point, time_ms }));
        }

        let locator = locator(service, &timeline.cluster_id)?;
        let mut catalog = locator.catalog().await?;
        marks::add_stored(&service.context, [&catalog.local_records[..], &catalog.bucket_records].concat()).await?;

        let mut copied_at = catalog.copied_at(timeline);
        if copied_at.is_some() {
            leave_timeline(service, timeline);
        } else if chooses_timeline(service) {
            copied_at = catalog.outlived_at(timeline);
        }

        let mut starts = Vec::from_iter(self.unchecked_start.clone());
        if !self.is_cluster_start_checked {
            starts.extend(self.cluster_start.clone());
        }
        if let Some(next) =
            Box::pin(timeline_without_archive(service, view, &catalog, timeline, copied_at, &starts)).await?
        {
            self.surveyed = Some((next, false));
            return Ok(Duration::ZERO);
        }

        self.is_cluster_start_checked |= self.cluster_start.is_some() && catalog.bucket_failure.is_none();
        if self.unchecked_start.is_some() {
            if catalog.bucket_failure.is_none() {
                self.unchecked_start = None;
            }
            let data = service.context.data.clone();
            let start = self.unchecked_start.clone();
            blocking(move || served::update(&data, |served| served.unchecked_start = start)).await??;
        }

        let is_deferred = !service.archive.is_timeline_confirmed(&service.settings());
        let facts = SurveyFacts {
            viewer: &catalog.viewer,
            timeline,
            pending: &pending,
            is_leader: is_leader(service),
            is_confirmed: !is_deferred,
            has_caught_up: self.has_caught_up,
            in_bucket: &catalog.bucket_records.iter().map(|file| file.id.clone()).collect(),
            now_ms: clock::unix_millis(clock::now()),
        };
        let MissingRecords { changes: mut missing, outliving } = catalog.graph.missing_records(&catalog.facts, &facts);
        if outliving.is_some() && connect(service).await?.head().await?.cluster_id == timeline.cluster_id {
            missing.extend(outliving);
        }

        // The other servers may not have recorded their part of the move yet.
        let is_moving = machine_start.moved_at.is_some()
            && clock::unix_millis(clock::now()).abs_diff(machine_start.time_ms) <= MAX_START_SPREAD_MS;
        missing.extend(settings_record(service, &catalog, timeline, machine_start));

        if !missing.is_empty() {
            for record in missing {
                write_record(service, record).await?;
            }
            catalog = locator.catalog().await?;
        }

        let is_complete = publish(service, &catalog);
        catalog.require_all_stores()?;

        self.bucket = catalog.bucket.as_ref().map(|bucket| bucket.0.clone());
        self.uploaded = catalog.bucket_records.iter().map(|file| file.id.clone()).collect();
        if let Some(store) = &self.bucket {
            let known = || catalog.facts.records.iter().chain(&catalog.settings_records);
            let counts = |file: &&RecordFile| known().any(|known| known.id == file.id);
            let is_missing = |file: &&RecordFile| !catalog.bucket_records.iter().any(|there| there.is_same(file));
            for file in catalog.local_records.iter().filter(counts).filter(is_missing) {
                file.upload(store).await?;
                self.uploaded.insert(file.id.clone());
                if file.record.reason != RecordReason::Configured {
                    service.bucket.request_check();
                }
            }
        }

        self.known = catalog.local_records.iter().chain(&catalog.bucket_records).map(|file| file.id.clone()).collect();
        let has_open_claims = !catalog.graph.open_claims(timeline).is_empty();
        self.awaits_comparison = is_deferred && has_open_claims;
        self.has_caught_up |= !self.awaits_comparison;

        if !self.awaits_comparison {
            let data = service.context.data.clone();
            blocking(move || served::update(&data, |served| served.pending.retain(|change| !pending.contains(change))))
                .await??;
        }

        let is_uploaded = self.bucket.is_some() && !has_open_claims;
        *service.record_upload.lock() = is_uploaded.then(|| (timeline.clone(), RecordUpload::Uploaded));

        service.surveyed.send_replace(catalog.bucket.clone().map(|bucket| (bucket, timeline.clone())));

        // Without the archive, only a survey shows a copy that its original has uploaded a snapshot.
        let may_be_outlived = chooses_timeline(service) && catalog.pruning_pause() == Some(PruningPause::Move);
        Ok(if is_moving {
            poll_interval().min(MOVE_INTERVAL)
        } else if is_complete && !has_open_claims && !may_be_outlived {
            faults::tunable("QUORATE_TEST_ARCHIVE_PRUNE_MS", SURVEY_INTERVAL)
        } else {
            poll_interval()
        })
    }
}

/// Notes that the server is serving `timeline` on this machine.
async fn note_served(service: &SnapshotService, timeline: &Timeline) -> Result<ServedTimelines, AppError> {
    note_machine(service, timeline).await?;
    let data = service.context.data.clone();
    let timeline = timeline.clone();
    let time_ms = clock::unix_millis(clock::now());
    Ok(blocking(move || served::update(&data, |served| served.serve(&timeline, time_ms))).await??)
}

/// Returns the timeline to continue on, if the archive is off, and a backup shows that etcd has gone back or a copy
/// has started at `copied_at`. Otherwise, the archive chooses the timeline.
async fn timeline_without_archive(
    service: &SnapshotService,
    view: &ViewService,
    catalog: &Catalog,
    timeline: &Timeline,
    copied_at: Option<ArchivePoint>,
    starts: &[UncheckedStart],
) -> Result<Option<Timeline>, AppError> {
    let graph = &catalog.graph;
    if service.context.external.is_some() && !service.settings().archive.is_on {
        // Another server that backs up the same etcd may have an archive, and may have seen it go back.
        let last = graph.timelines().rfind(|one| one.cluster_id == timeline.cluster_id);
        return Ok(last.filter(|last| *last > timeline).cloned());
    }
    if !chooses_timeline(service) {
        return Ok(None);
    }

    let head = connect(service).await?.head().await?;
    let current = ArchivePoint { timeline: timeline.clone(), revision: head.revision };
    let taken = service.archive.taken_snapshots();
    let fork = graph.fork_without_archive(&catalog.facts, &catalog.viewer.node, &current, copied_at, starts, &taken);
    let Some(fork) = fork else { return Ok(None) };
    if head.cluster_id != timeline.cluster_id {
        return Ok(None);
    }

    // Another member may have just left the timeline for the same reason.
    view.fresh().await;
    if let Some(followed) = timeline_of_members(view, &timeline.cluster_id).filter(|theirs| theirs > timeline) {
        return Ok(Some(followed));
    }

    require_current_listing(service, &catalog.facts)?;

    let next = graph.unused_after(timeline);
    record_fork(service, &next, fork).await?;
    Ok(Some(next))
}

/// Returns a record with this server's settings, unless its newest record has them and is signed with the current
/// token. Only a bucket outlives the machine, so a server without one writes no such record.
fn settings_record(
    service: &SnapshotService,
    catalog: &Catalog,
    timeline: &Timeline,
    machine: MachineStart,
) -> Option<TimelineRecord> {
    let config = service.settings();
    if !config.s3.is_on {
        return None;
    }

    let node = &service.context.config.node_name;
    let is_own = |known: &&KnownRecord| known.record.node == *node && known.record.timeline == *timeline;
    let own: Vec<&KnownRecord> = catalog.settings_records.iter().filter(is_own).collect();

    let time_ms = settings_record_time(&own, config.settings_to_save(), &machine, clock::unix_millis(clock::now()))?;
    Some(configured_record(service, timeline, machine, time_ms))
}

pub(super) fn locator(service: &SnapshotService, cluster_id: &str) -> Result<SnapshotLocator, AppError> {
    let locator = stores(service, BTreeMap::new())?.locator(false, |_| {});
    Ok(SnapshotLocator { owner: locator.owner.clone().in_cluster(cluster_id), ..locator })
}

/// Publishes what `catalog` shows, and warns about each new rival. Returns false if the result will change once some
/// timeline has its first snapshot.
fn publish(service: &SnapshotService, catalog: &Catalog) -> bool {
    let Some(own) = catalog.viewer.timeline.as_ref().map(|timeline| catalog.graph.history(timeline)) else {
        return true;
    };

    let rivals = catalog.graph.rivals(&own);
    let previous = service.timelines.borrow().rivals.clone();
    for rival in rivals.iter().filter(|rival| !previous.contains(&rival.head)) {
        let abandon = service.context.config.invocation.command(&format!("backups abandon {}", rival.head));
        tracing::warn!(
            event = "other-timeline",
            next = format!("if no cluster uses that timeline any more, and you do not need its data, run: {abandon}"),
            "found backups that may be from this cluster, but are not in its history: {}",
            catalog.describe_history(rival)
        );
    }

    let conflicts = match &catalog.bucket_failure {
        // The bucket has the other history, and may have the operator's decision.
        Some(_) => service.timelines.borrow().conflicts.clone(),
        None => catalog.conflicts(&own, &service.context.config.invocation),
    };

    let is_fork =
        |one: &Timeline| one.cluster_id == own.head.cluster_id && catalog.graph.summary(one).diverged_from().is_some();
    let move_warning = match &catalog.bucket_failure {
        Some(_) => service.timelines.borrow().move_warning.clone(),
        None => catalog.bucket.as_ref().and_then(|_| catalog.move_warning(&service.context.config.invocation)),
    };
    if let (Some(warning), None) = (&move_warning, &service.timelines.borrow().move_warning) {
        tracing::warn!(code = warning.code.name(), next = warning.next, "{}", warning.message);
    }

    let state = TimelineState {
        move_warning,
        has_forked: service.timelines.borrow().has_forked || catalog.graph.timelines().any(is_fork),
        conflicts,
        relations: catalog.relations(PrunedFiles::Local),
        rivals: rivals.into_iter().map(|rival| rival.head).collect(),
    };
    service.timelines.send_if_modified(|old| std::mem::replace(old, state.clone()) != state);

    catalog.graph.is_settled(&own, clock::unix_millis(clock::now()))
}
