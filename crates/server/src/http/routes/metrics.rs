//! Serves `/metrics` in OpenMetrics format for Prometheus. The metrics are documented in `docs/reference/metrics.md`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use quorate_api::archive::{ArchiveStatus, ArchiveStoreStatus};
use quorate_api::endpoint::TextReply;
use quorate_api::health_summary::HealthSummary;
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_etcd::child::handle::ChildState;
use quorate_etcd::child::output;
use quorate_etcd::log_line;
use quorate_plan::at_risk::{DataAtRisk, RiskExtent};
use quorate_plan::condition::HealthCondition;
use quorate_plan::health::StorageFacts;
use quorate_recovery::drill::record::DrillRecord;
use quorate_services::agreement::{marks, splits};
use quorate_services::context::ServerContext;
use quorate_services::etcd_health::EtcdHealth;
use quorate_services::snapshots::archive::users;
use quorate_services::state::ServerState;
use quorate_services::{condition, etcd_metrics};

use crate::http::route::Reply;
use crate::http::routes::{cluster_status, status};
use crate::logging::backlog;

type Labels = [(&'static str, String); 1];

/// `GET /metrics`: collects and encodes all metrics.
pub async fn metrics(State(server): State<Arc<ServerState>>) -> Reply<TextReply> {
    server.view.refresh_if_stale();
    let wal_fsync = server.context.metrics.fsync_histogram(etcd_metrics::MAX_SAMPLE_AGE).await.quantile_99();
    users::observe(&server.snapshots, false).await;
    let sample = status::sample_with_snapshots(&server).await;
    let mut status = status::build_status(&server, &sample, condition::assess_now(&server));
    status.warnings = status::all_warnings(&server, &sample, &status).await;

    match render_metrics(&status, |registry| register_measurements(registry, &server, wal_fsync, &sample.drills)) {
        Ok(text) => Reply::new(([(CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)),
        Err(error) => Reply::new((StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))),
    }
}

/// Encodes the metrics that present `status`, after the metrics that `register_others` adds.
pub fn render_metrics(
    status: &ServerStatus,
    register_others: impl FnOnce(&mut Registry),
) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("quorate");
    register_others(&mut registry);

    let condition = HealthSummary::of(status).condition;
    let conditions = Family::<Labels, Gauge>::default();
    for each in HealthCondition::ALL {
        conditions.get_or_create(&[("condition", each.word().to_owned())]).set(i64::from(each == condition));
    }
    registry.register("health", "1 for the server's current condition", conditions);

    let findings = Family::<[(&'static str, &'static str); 2], Gauge>::default();
    let problems = status.problems.iter().map(|problem| (problem.code, problem.condition.word()));
    for (code, severity) in problems.chain(status.warnings.iter().map(|warning| (warning.code, "warning"))) {
        findings.get_or_create(&[("code", code.name()), ("severity", severity)]).set(1);
    }
    registry.register("problem", "1 for each current problem and warning", findings);

    let help = "1 if the server is healthy or degraded, so that it can serve clients and store their writes";
    let is_healthy = condition != HealthCondition::Unhealthy;
    register_gauge(&mut registry, "etcd_healthy", help, None, f64::from(u8::from(is_healthy)));

    status.archive.iter().for_each(|archive| register_archive_metrics(&mut registry, archive));
    status.at_risk.iter().for_each(|risk| register_risk_metrics(&mut registry, risk));

    let days = Family::<Labels, Gauge>::default();
    for certificate in &status.certificates {
        let left = i64::try_from(certificate.days_left).unwrap_or(i64::MAX);
        days.get_or_create(&[("name", certificate.name.clone())]).set(left);
    }
    registry.register("certificate_days_left", "Number of whole days until the certificate expires", days);

    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

/// Registers the metrics that come directly from the server's services.
fn register_measurements(registry: &mut Registry, server: &ServerState, wal_fsync: Option<f64>, drills: &DrillRecord) {
    register_build_info(registry, server);

    let outlook = server.snapshots.outlook.lock().clone();
    let went_back = server.snapshots.timelines.borrow().conflicts.iter().any(|one| one.code == ErrorCode::EtcdWentBack);
    match &server.context.external {
        Some(external) => {
            let help = "1 if the external etcd has recently come back with older data";
            let is_reported = went_back || outlook.rollback.is_some() || external.record().rollback.is_some();
            register_gauge(registry, "external_etcd_went_back", help, None, f64::from(u8::from(is_reported)));
        }
        None => register_child_metrics(registry, server),
    }

    let help = "1 if a restore from the bucket on a new machine would ask or refuse";
    register_gauge(registry, "restore_blocked", help, None, f64::from(u8::from(outlook.warning.is_some())));

    let help = "1 if the backups have writes that the cluster lacks, and nobody chose to discard them";
    register_gauge(registry, "etcd_went_back", help, None, f64::from(u8::from(went_back)));

    let help = "Number of log lines dropped because standard error was blocked";
    register_counter(registry, "log_lines_dropped", help, backlog::dropped_lines());

    let health = server.context.health.borrow().clone();
    register_member_metrics(registry, &server.context, &health);
    cluster_status::register_metrics(registry, server);
    register_disk_metrics(registry, &server.storage.borrow());
    if let Some(seconds) = wal_fsync {
        let help = "p99 fsync latency of the write-ahead log since etcd started";
        register_gauge(registry, "etcd_wal_fsync_p99", help, Some(Unit::Seconds), seconds);
    }

    register_space_metrics(registry, server);
    register_snapshot_metrics(registry, server);
    register_drill_metrics(registry, drills, server.snapshots.history().unresolved_drill().is_some());

    let refused = Gauge::<i64>::default();
    refused.set(i64::try_from(log_line::refused_clients().len()).unwrap_or(i64::MAX));
    let help = "Number of client addresses that etcd rejected in the last 10 minutes because of an expired certificate";
    registry.register("refused_clients", help, refused);
}

#[allow(clippy::cast_precision_loss, reason = "sizes and durations are far below 2^53")]
fn register_space_metrics(registry: &mut Registry, server: &ServerState) {
    if let quota @ 1.. = server.context.quota() {
        register_gauge(registry, "etcd_db_quota", "Size at which etcd rejects writes", Some(Unit::Bytes), quota as f64);
    }
    if let Some(seconds) = server.space.full_in_seconds() {
        let help = "Estimated time until the database reaches its quota";
        register_gauge(registry, "etcd_db_full_in", help, Some(Unit::Seconds), seconds as f64);
    }
}

fn register_child_metrics(registry: &mut Registry, server: &ServerState) {
    let child = server.context.child.borrow().clone();
    let states = Family::<Labels, Gauge>::default();
    for state in ChildState::ALL {
        states.get_or_create(&[("state", state.word().to_owned())]).set(i64::from(state == child.state));
    }
    registry.register("child_state", "1 for the current state of the etcd process", states);
    register_counter(registry, "child_restarts", "Number of times that etcd has been restarted", child.restarts());
    if let Some(after) = child.ready_after {
        let help = "Time that etcd took to become ready after its last start";
        register_gauge(registry, "child_ready", help, Some(Unit::Seconds), after.as_secs_f64());
    }
    register_counter(
        registry,
        "etcd_log_lines_dropped",
        "Number of etcd log lines dropped by rate limiting",
        output::DROPPED_LINES.load(Ordering::Relaxed),
    );
}

fn register_build_info(registry: &mut Registry, server: &ServerState) {
    let info = Family::<[(&'static str, String); 3], Gauge>::default();
    let etcd = &server.context.binary;
    let external = server.context.external.as_ref();
    let labels = [
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("etcd", external.map_or_else(|| etcd.version.to_string(), |external| external.view().version())),
        ("datastore", external.map_or(etcd.datastore.word(), |_| "external").to_owned()),
    ];
    info.get_or_create(&labels).set(1);
    registry.register(
        "build_info",
        "Always 1. The labels give the quorate version, the etcd version and the datastore",
        info,
    );
}

fn register_member_metrics(registry: &mut Registry, context: &ServerContext, health: &EtcdHealth) {
    let has_leader = matches!(health, EtcdHealth::Healthy(facts) if facts.leader_id != "0");
    register_gauge(registry, "etcd_has_leader", "1 if the cluster has a leader", None, f64::from(u8::from(has_leader)));
    let alarms = Family::<Labels, Gauge>::default();
    if let EtcdHealth::Healthy(facts) = health {
        for name in ["NOSPACE", "CORRUPT"] {
            let is_raised = facts.alarms.iter().any(|alarm| alarm == name);
            alarms.get_or_create(&[("alarm", name.to_owned())]).set(i64::from(is_raised));
        }
    }
    registry.register("etcd_alarm", "1 if any member has raised this alarm", alarms);
    let EtcdHealth::Healthy(facts) = health else { return };

    let differs = !facts.differing_copies.is_empty()
        || !marks::wrong_members(context).is_empty()
        || !splits::sides(context).is_empty();
    let help = "1 if two servers have different data";
    register_gauge(registry, "copies_differ", help, None, f64::from(u8::from(differs)));

    #[allow(clippy::cast_precision_loss, reason = "Prometheus counts in floats; databases are below 2^53 bytes")]
    for (name, help, value) in [
        ("etcd_db_size", "Size of the database file", facts.db_size as f64),
        ("etcd_db_in_use", "Space in use within the database file", facts.db_in_use as f64),
    ] {
        register_gauge(registry, name, help, Some(Unit::Bytes), value);
    }
}

/// Registers the metrics for the file systems that hold the data and the snapshots.
fn register_disk_metrics(registry: &mut Registry, storage: &StorageFacts) {
    let free = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    let size = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    let inodes = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    let read_only = Family::<Labels, Gauge>::default();
    for (name, disk) in [("data", &storage.data_disk), ("snapshots", &storage.snapshot_disk)] {
        let Some(usage) = disk.as_ref().and_then(|disk| disk.usage) else { continue };
        let labels = [("disk", name.to_owned())];
        #[allow(clippy::cast_precision_loss, reason = "Prometheus counts in floats; disks are below 2^53 bytes")]
        {
            free.get_or_create(&labels).set(usage.free as f64);
            size.get_or_create(&labels).set(usage.size as f64);
            if let Some(count) = usage.free_inodes {
                inodes.get_or_create(&labels).set(count as f64);
            }
        }
        read_only.get_or_create(&labels).set(i64::from(usage.is_read_only));
    }
    registry.register_with_unit("disk_free", "Space available for writing on the file system", Unit::Bytes, free);
    registry.register_with_unit("disk_size", "Size of the file system", Unit::Bytes, size);
    registry.register("disk_free_inodes", "Number of free inodes on the file system", inodes);
    registry.register("disk_read_only", "1 if the file system is read-only", read_only);
}

fn register_snapshot_metrics(registry: &mut Registry, server: &ServerState) {
    let help = "Time taken to save a snapshot, by result";
    for name in ["etcd_snapshot_save_duration", "etcd_snapshot_save_local_duration"] {
        registry.register_with_unit(name, help, Unit::Seconds, server.snapshots.save_seconds.clone());
    }

    let uploads = &server.snapshots.uploads;
    let help = "Time taken to upload a snapshot to object storage, by result";
    registry.register_with_unit("etcd_snapshot_save_s3_duration", help, Unit::Seconds, uploads.seconds.clone());

    let history = server.snapshots.history();
    #[allow(clippy::cast_precision_loss, reason = "Prometheus counts in floats; all of these are below 2^53")]
    let mut number = |name: &str, help: &str, unit: Option<Unit>, value: u64| {
        register_gauge(registry, name, help, unit, value as f64);
    };
    number(
        "etcd_snapshot_consecutive_failures",
        "Number of failed snapshots since the last successful snapshot",
        None,
        history.failures,
    );

    let seconds = |text: &str| clock::parse_rfc3339(text).map(clock::unix_seconds);
    let pending = uploads.active();
    number("etcd_snapshot_uploads_pending", "Number of snapshots waiting to be uploaded", None, pending.len() as u64);
    let failures = pending.iter().map(|pending| u64::from(pending.failures)).max().unwrap_or(0);
    number(
        "etcd_snapshot_upload_consecutive_failures",
        "Highest number of failed attempts for any pending upload",
        None,
        failures,
    );

    if let Some(last) = uploads.last() {
        if let Some(at) = seconds(&last.manifest.created) {
            number(
                "etcd_snapshot_last_uploaded_time",
                "Unix time at which the latest uploaded snapshot was taken",
                Some(Unit::Seconds),
                at,
            );
        }
        number(
            "etcd_snapshot_last_uploaded_size",
            "Size of the latest uploaded snapshot",
            Some(Unit::Bytes),
            last.manifest.size,
        );
    }

    if let Some(at) = history.last_verified.as_deref().and_then(seconds) {
        number(
            "etcd_snapshot_last_verified_time",
            "Unix time at which a snapshot last passed verification",
            Some(Unit::Seconds),
            at,
        );
    }

    let Some(last) = history.last_good else { return };
    if let Some(at) = seconds(&last.created) {
        number(
            "etcd_snapshot_last_good_time",
            "Unix time at which the latest good snapshot was taken",
            Some(Unit::Seconds),
            at,
        );
    }
    number("etcd_snapshot_last_good_size", "Stored size of the latest good snapshot", Some(Unit::Bytes), last.size);
    let revision = u64::try_from(last.revision).unwrap_or(0);
    number("etcd_snapshot_last_good_revision", "Revision of the latest good snapshot", None, revision);
}

fn register_archive_metrics(registry: &mut Registry, archive: &ArchiveStatus) {
    let mut register =
        |name: &str, help: &str, unit: Option<Unit>, read: &dyn Fn(&ArchiveStoreStatus) -> Option<u64>| {
            let family = Family::<Labels, Gauge>::default();
            for (place, store) in [("local", Some(&archive.local)), ("s3", archive.s3.as_ref())] {
                if let Some(value) = store.and_then(read) {
                    family.get_or_create(&[("place", place.to_owned())]).set(i64::try_from(value).unwrap_or(i64::MAX));
                }
            }
            match unit {
                Some(unit) => registry.register_with_unit(name, help, unit, family),
                None => registry.register(name, help, family),
            }
        };

    let help = "Newest revision that can be restored from the archive, or 0";
    register("archive_revision", help, None, &|store| Some(store.revision.unsigned_abs()));
    let help = "Age of the oldest change that is not in the archive yet";
    register("archive_lag", help, Some(Unit::Seconds), &|store| Some(store.lag_seconds));
    let help = "Unix time of the oldest moment that can be restored";
    register("archive_oldest_timestamp", help, Some(Unit::Seconds), &|store| {
        Some(store.windows.first()?.from_ms / 1000)
    });
    register("archive", "Size of the archive", Some(Unit::Bytes), &|store| Some(store.bytes));
    register("archive_gaps", "Number of gaps in the current timeline", None, &|store| Some(store.gaps as u64));

    let help = "1 if no snapshot reaches the newest changes in the local archive";
    register_gauge(registry, "archive_base_missing", help, None, f64::from(u8::from(archive.is_base_missing)));
}

fn register_risk_metrics(registry: &mut Registry, risk: &DataAtRisk) {
    let extents = Family::<Labels, Gauge>::default();
    for extent in RiskExtent::ALL {
        extents.get_or_create(&[("extent", extent.word().to_owned())]).set(i64::from(extent == risk.extent));
    }
    registry.register("at_risk", "1 for the extent of what would be lost if all servers died now", extents);
    let help = "1 if the data at risk has stayed well above what the settings promise";
    register_gauge(registry, "at_risk_overdue", help, None, f64::from(u8::from(risk.is_overdue)));
    let seconds = risk.seconds.or((risk.writes == Some(0)).then_some(0));
    for (name, help, unit, value) in [
        ("at_risk_writes", "Number of revisions that the bucket cannot restore", None, risk.writes),
        ("at_risk", "Age of the oldest write that the bucket cannot restore", Some(Unit::Seconds), seconds),
    ] {
        #[allow(clippy::cast_precision_loss, reason = "Prometheus counts in floats; both are below 2^53")]
        if let Some(value) = value {
            register_gauge(registry, name, help, unit, value as f64);
        }
    }
}

fn register_drill_metrics(registry: &mut Registry, record: &DrillRecord, has_failed: bool) {
    register_counter(registry, "snapshot_drill_failures", "Number of failed restore drills", record.failures);
    let help = "1 if the last restore drill failed";
    register_gauge(registry, "snapshot_drill_failed", help, None, f64::from(u8::from(has_failed)));
    if let Some(at) = record.last_success.as_deref().and_then(clock::parse_rfc3339) {
        let help = "Unix time of the last successful restore drill";
        #[allow(clippy::cast_precision_loss, reason = "Prometheus counts in floats; seconds are below 2^53")]
        let seconds = clock::unix_seconds(at) as f64;
        register_gauge(registry, "snapshot_drill_last_success_timestamp", help, Some(Unit::Seconds), seconds);
    }
}

fn register_gauge(registry: &mut Registry, name: &str, help: &str, unit: Option<Unit>, value: f64) {
    let gauge = Gauge::<f64, AtomicU64>::default();
    gauge.set(value);
    match unit {
        Some(unit) => registry.register_with_unit(name, help, unit, gauge),
        None => registry.register(name, help, gauge),
    }
}

fn register_counter(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstCounter::new(value));
}
