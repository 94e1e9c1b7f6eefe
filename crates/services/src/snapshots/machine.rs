//! Notes on which machine this server runs. If its data has run elsewhere, the bucket gets a record of that before it
//! gets any backup, because this server may be a clone.

use std::collections::BTreeMap;

use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::host::MachineIdentity;
use quorate_base::job::blocking;
use quorate_etcd::cluster::record_file;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::record::{MachineStart, RecordReason, TimelineRecord};
use quorate_plan::membership::quorum;
use quorate_snapshot::catalog::records::RecordFile;
use quorate_snapshot::catalog::served;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;

use crate::agreement::guard;
use crate::cluster::view::MAX_FRESH_AGE;
use crate::snapshots::archive::error::NotCompared;
use crate::snapshots::archive::moments::connect;
use crate::snapshots::service::SnapshotService;

/// Notes that the server is serving `timeline` on this machine, and returns when it first did so.
pub(super) async fn note_machine(service: &SnapshotService, timeline: &Timeline) -> Result<MachineStart, AppError> {
    let context = &service.context;
    let mut start = MachineStart { time_ms: clock::unix_millis(clock::now()), ..MachineStart::default() };
    // A copy of a server whose data is elsewhere cannot diverge from it.
    if context.external.is_none() && !context.binary.datastore.is_shared() {
        let facts = context.facts().map_err(|_| NotCompared)?;
        let revision = if service.machine_start_ms.lock().is_some() {
            // A network card can be replaced while the server runs, and the snapshots until then are its own.
            connect(service).await?.revision().await?
        } else {
            service.archive.start_revision().unwrap_or(facts.revision)
        };
        start.moved_at = Some(ArchivePoint { timeline: timeline.clone(), revision });
        start.quorum = quorum(facts.members);
        start.member_id = facts.member_id;
        start.has_written = Some(false);
    }
    let data = context.data.clone();
    let host = context.config.advertise_host.clone();
    let update = move || {
        served::update(&data, |served| served.note_machine(MachineIdentity::observe(&data, host.as_deref()), start))
    };

    let noted = blocking(update).await??.machine_start;
    if service.machine_start_ms.lock().replace(noted.time_ms) != Some(noted.time_ms) {
        *service.move_recorded_until.lock() = None;
    }
    Ok(noted)
}

/// Returns when the members had first served on their present machines, by member ID, for the manifest of a new
/// snapshot. A member is left out if that is not known.
pub(super) async fn visible_starts(service: &SnapshotService) -> Result<BTreeMap<String, u64>, AppError> {
    let context = &service.context;
    let settings = service.settings();
    let mut starts = BTreeMap::new();
    if !settings.s3.is_on || context.external.is_some() || context.binary.datastore.is_shared() {
        return Ok(starts);
    }

    // Without segments, this snapshot may be the only sign that the other members have stayed on their machines.
    if !settings.uploads_archive() && guard::has_other_voters(context) {
        let oldest = clock::now().checked_sub(MAX_FRESH_AGE);
        let view = service.view.fresh().await.filter(|view| Some(view.taken) >= oldest);
        let statuses = view.iter().flat_map(|view| &view.statuses);
        starts.extend(statuses.filter_map(|(id, status)| Some((id.clone(), status.snapshots.machine_start_ms?))));
    }

    let data = context.data.clone();
    let host = context.config.advertise_host.clone();
    let own = move || {
        let served = served::load(&data);
        let is_noted = served.machine?.is_same(&MachineIdentity::observe(&data, host.as_deref()));
        let member_id = record_file::load(&data).ok()??.member_id;
        is_noted.then_some((member_id, served.machine_start.time_ms))
    };
    starts.extend(blocking(own).await?);
    Ok(starts)
}

/// Returns the record with this server's settings and machine.
pub(super) fn configured_record(
    service: &SnapshotService,
    timeline: &Timeline,
    machine: MachineStart,
    time_ms: u64,
) -> TimelineRecord {
    let settings = service.settings().settings_to_save().cloned();
    let node = &service.context.config.node_name;
    let record = TimelineRecord::new(timeline.clone(), RecordReason::Configured, node, time_ms);
    TimelineRecord { settings, machine: Some(machine), ..record }
}

/// Uploads the record of this server's last move, if any, before a backup that reaches `revision`. No backup may be
/// uploaded unless this has succeeded, because the original could otherwise take a clone's writes for its own.
pub(super) async fn upload_move(service: &SnapshotService, bucket: &Bucket, revision: i64) -> Result<(), AppError> {
    if *service.move_recorded_until.lock() >= Some(revision) {
        return Ok(());
    }

    let data = service.context.data.clone();
    let serving = service.context.facts().ok().map(|facts| facts.cluster_id);
    let known = blocking(move || served::load(&data)).await?;
    let Some(timeline) = known.current.clone().or(serving.as_deref().map(Timeline::first)) else { return Ok(()) };
    // Without a quorum, the server has written nothing since it started, but an earlier run may have queued backups.
    let mut start = if serving.as_ref() == Some(&timeline.cluster_id) && known.continues(&timeline) {
        note_machine(service, &timeline).await?
    } else {
        known.machine_start
    };

    let mut recorded_until = i64::MAX;
    if let Some(moved_at) = start.moved_at.clone().filter(|point| point.timeline == timeline) {
        if start.has_written == Some(false) && revision > moved_at.revision {
            let data = service.context.data.clone();
            let note = move || served::update(&data, |served| served.machine_start.has_written = Some(true));
            start = blocking(note).await??.machine_start;
        }
        if start.has_written == Some(false) {
            recorded_until = moved_at.revision;
        }

        let record = configured_record(service, &timeline, start.clone(), start.time_ms);
        let file = blocking(move || RecordFile::sign(&record)).await??;
        file.upload(&S3Store::new(bucket.clone(), &service.context.data)).await?;
    }

    *service.move_recorded_until.lock() = serving.map(|_| recorded_until);
    Ok(())
}
