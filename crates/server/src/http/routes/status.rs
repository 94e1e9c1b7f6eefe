//! Handles `/v1/status`, `/v1/status/own` and `/v1/diagnostics`, and assembles the [`ServerStatus`] from the state of
//! the server's services.

use std::path::Path;
use std::sync::Arc;

use axum::extract::{RawQuery, State};
use quorate_api::diagnostics::ServerDiagnostics;
use quorate_api::members::QuorumSummary;
use quorate_api::status::{
    CertificateValidity, ClientListenerStatus, DiskStatus, DrillsStatus, EncryptionStatus, EtcdProcessStatus,
    GoodSnapshot, LauncherStatus, MemberStatus, PendingUpload, ServerStatus, SnapshotsStatus, UploadsStatus,
};
use quorate_base::clock;
use quorate_base::error::{AdvisedAction, ErrorCode, ServiceVerb};
use quorate_config::overridden::{OverriddenOption, overridden_options};
use quorate_config::{ClientUrl, Config, Datastore, ProblemKind};
use quorate_etcd::child::handle::ChildState;
use quorate_etcd::child::output;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::client_access::ClientAccess;
use quorate_plan::cluster_health;
use quorate_plan::cluster_health::QuorumStatus;
use quorate_plan::command::CliInvocation;
use quorate_plan::condition::HealthCondition;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::health::{HealthAssessment, undone_writes_warning};
use quorate_plan::member_faults::MemberStall;
use quorate_plan::server_setup::{self, ServerSetup};
use quorate_plan::upgrade;
use quorate_recovery::drill::record::DrillRecord;
use quorate_services::agreement::compactions::uncompared_members;
use quorate_services::agreement::witnesses::count_unlogged_snapshots;
use quorate_services::client_certs::ClientCertStatus;
use quorate_services::cluster::poll::ServersView;
use quorate_services::disk_sample::DiskSample;
use quorate_services::etcd_health::EtcdHealth;
use quorate_services::snapshots::archive::users;
use quorate_services::snapshots::bucket_watch::figure::{at_risk, own_place, own_uploads};
use quorate_services::snapshots::service::SnapshotHistory;
use quorate_services::snapshots::{host_files, timelines};
use quorate_services::state::ServerState;
use quorate_services::{auth_bypass, condition, exported_certs, token_copy};

use crate::http::route::JsonResponse;
use crate::http::routes::{cluster_status, external_status, stream};

/// How long a status request waits for a new poll of an external etcd.
const EXTERNAL_POLL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(4);

/// `GET /v1/status`: returns the [`ServerStatus`]. With `?fresh=true`, it first polls the other servers again. That is
/// slower, so it is meant for output that a person reads.
pub async fn status(State(state): State<Arc<ServerState>>, RawQuery(query): RawQuery) -> JsonResponse<ServerStatus> {
    let is_for_person = query.is_some_and(|query| query.split('&').any(|part| part == "fresh=true"));

    if state.context.external.is_some() {
        if is_for_person || *state.context.health.borrow() == EtcdHealth::Unknown {
            state.context.defragmentation.check_and_wait(EXTERNAL_POLL_TIMEOUT).await;
        }

        let (of_files, ()) = tokio::join!(
            host_files::warnings(&state.snapshots, is_for_person),
            users::observe(&state.snapshots, is_for_person)
        );
        let mut status = build_own_status(&state, &*sample_disk(&state).await).await;
        add_external_warnings(&mut status, &state, of_files, is_for_person).await;
        status.incidents = state.incidents.incidents();
        return stream::respond(Ok(status));
    }

    let view = async { if is_for_person { state.view.fresh().await } else { state.view.recent().await } };
    let of_files = host_files::warnings(&state.snapshots, is_for_person);
    let (sample, view, of_files, ()) =
        tokio::join!(sample_disk(&state), view, of_files, users::observe(&state.snapshots, is_for_person));
    let storage = state.storage.borrow().clone();
    state.disk_sampler.refresh_breakdown(&storage, &state.context.data, &state.snapshots).await;

    let mut status = build_status(&state, &sample, condition::assess_now(&state));
    status.encryption = Some(encryption_status(&state).await);
    cluster_status::add_to_status(&mut status, &state, view.as_deref());
    // A leader proves that there is a quorum, even if this server can reach fewer voters.
    let has_leader = |view: &ServersView| cluster_health::quorum_seen(&view.servers) == QuorumStatus::Present;
    status.size.has_quorum |= view.as_deref().is_some_and(has_leader);
    add_warnings(&mut status, &state, &sample, view.as_deref(), of_files).await;

    status.uncompared = uncompared_members(&state.context, &state.view);
    status.incidents = state.incidents.incidents();
    status.space = state.space.outlook();
    status.maintenance = state.maintenance_mode.current().await;
    stream::respond(Ok(status))
}

/// Returns the warnings that the full status would add to `own`, without waiting for the other servers.
pub(super) async fn all_warnings(state: &ServerState, sample: &DiskSample, own: &ServerStatus) -> Vec<SecurityWarning> {
    let mut status = own.clone();
    let of_files = host_files::warnings(&state.snapshots, false).await;

    if let Some(external) = &state.context.external {
        external_status::describe_external(&mut status, external);
        add_external_warnings(&mut status, state, of_files, false).await;
    } else {
        let view = state.view.latest();
        cluster_status::add_to_status(&mut status, state, view.as_deref());
        add_warnings(&mut status, state, sample, view.as_deref(), of_files).await;
    }
    status.warnings
}

async fn add_external_warnings(
    status: &mut ServerStatus,
    state: &ServerState,
    of_files: Vec<SecurityWarning>,
    is_for_person: bool,
) {
    let Some(external) = &state.context.external else { return };
    let warning = auth_bypass::check_external(external, auth_bypass::versions_in(status), is_for_person).await;
    status.warnings.extend(warning.into_iter().chain(of_files).chain(drill_warning(status)));
}

async fn add_warnings(
    status: &mut ServerStatus,
    state: &ServerState,
    sample: &DiskSample,
    view: Option<&ServersView>,
    of_files: Vec<SecurityWarning>,
) {
    let data = &state.context.data;
    let invocation = &state.context.config.invocation;
    let warning = auth_bypass::check_own(data, invocation, auth_bypass::versions_in(status)).await;
    status.warnings.extend(warning);
    status.warnings.extend(sample.ca_warnings.iter().cloned());
    status.warnings.extend(exported_certs::warnings(state));
    status.warnings.extend(unread_identities_warning(state));

    let downgrade = state.context.facts().ok().and_then(|facts| facts.downgrade_target);
    status.warnings.extend(downgrade.map(|target| upgrade::pending_downgrade(target, invocation)));
    status.warnings.extend(undone_writes_warnings(status, invocation));
    status.warnings.extend(state.snapshots.backup_warnings());
    status.warnings.extend(of_files.into_iter().chain(drill_warning(status)));

    let others = view.iter().flat_map(|view| view.statuses.values());
    let others: Vec<_> = others.filter_map(|other| Some((other.node.as_str(), other.setup.as_ref()?))).collect();
    status.warnings.extend(server_setup::differences(&own_setup(state, status), &others));
}

/// Returns what the newest drill has found wrong with the host files.
fn drill_warning(status: &ServerStatus) -> Option<SecurityWarning> {
    let drills = status.snapshots.drill.as_ref()?;
    let newest = drills.last.iter().chain(&drills.bucket).max_by_key(|outcome| &outcome.at)?;
    let warning = newest.warnings.first()?.clone();
    Some(SecurityWarning { message: format!("in the last drill, {}", warning.message), ..warning })
}

fn own_setup(state: &ServerState, status: &ServerStatus) -> ServerSetup {
    let has_urls = |access| status.client_listeners.iter().any(|listener| listener.access == access);
    ServerSetup {
        uploads: own_uploads(&state.snapshots.settings()),
        bucket: own_place(&state.snapshots),
        quota: Some(state.context.quota()),
        has_password_urls: has_urls(ClientAccess::Password),
        has_open_urls: has_urls(ClientAccess::Open),
    }
}

/// Returns a note for each old data directory with writes that an undo has discarded.
fn undone_writes_warnings(status: &ServerStatus, invocation: &CliInvocation) -> Vec<SecurityWarning> {
    let undone = status.old_data.iter().filter(|old| old.is_undone);
    undone.filter_map(|old| Some(undone_writes_warning(&old.path, old.missing?.writes, invocation))).collect()
}

/// `GET /v1/status/own`: returns the status without information about the other servers. Those servers use this route
/// to poll this server.
pub async fn own_status(State(state): State<Arc<ServerState>>) -> JsonResponse<ServerStatus> {
    let (faults, ()) = tokio::join!(state.context.member_faults(), count_unlogged_snapshots(&state.context));
    // Waiting for a disk that hangs could make the poll time out, which would hide the fault.
    let is_hanging = faults.stall == Some(MemberStall::Disk);
    let sample = if is_hanging { state.disk_sampler.latest() } else { sample_disk(&state).await };
    let status = build_own_status(&state, &sample).await;
    let bucket_check = state.snapshots.bucket.own_check();
    let evidence = Some(state.incidents.journal.evidence());
    let setup = Some(own_setup(&state, &status));
    stream::respond(Ok(ServerStatus { bucket_check, setup, member_faults: Some(faults), evidence, ..status }))
}

/// `GET /v1/diagnostics`: returns this server's part of `quorate doctor --report`.
pub async fn diagnostics(State(state): State<Arc<ServerState>>) -> JsonResponse<ServerDiagnostics> {
    stream::respond(Ok(quorate_services::diagnostics::collect(&state).await))
}

async fn build_own_status(state: &ServerState, sample: &DiskSample) -> ServerStatus {
    let mut status = build_status(state, sample, condition::assess_own(state));
    status.encryption = Some(encryption_status(state).await);
    if let Some(external) = &state.context.external {
        external_status::describe_external(&mut status, external);
    }
    status
}

async fn sample_disk(state: &ServerState) -> Arc<DiskSample> {
    quorate_services::snapshots::service::check_history(&state.snapshots).await;
    sample_with_snapshots(state).await
}

/// Samples the disk. Requests share their samples, so each must ask for everything that the status needs.
pub(super) async fn sample_with_snapshots(state: &ServerState) -> Arc<DiskSample> {
    // The snapshot service only lists the directory once etcd has served. Until then, read the snapshots from disk.
    let is_listed = state.snapshots.history().plain_snapshots.is_some();
    let snapshots = (!is_listed).then(|| quorate_services::snapshots::service::dir(&state.snapshots));
    let s3 = state.snapshots.settings().s3;
    state.disk_sampler.sample(&state.context, snapshots, s3).await
}

/// Builds the status from the cached state of the services, without the list of servers.
pub(super) fn build_status(
    state: &ServerState,
    sample: &DiskSample,
    HealthAssessment { condition, problems, .. }: HealthAssessment,
) -> ServerStatus {
    let is_serving =
        problems.iter().all(|problem| ![ErrorCode::EtcdNotServing, ErrorCode::NoQuorum].contains(&problem.code));
    let child = state.context.child.borrow().clone();

    let member = match &*state.context.health.borrow() {
        EtcdHealth::Healthy(facts) if matches!(child.state, ChildState::Running(_)) => Some(MemberStatus {
            name: state.context.member_name.clone(),
            id: facts.member_id.clone(),
            cluster_id: facts.cluster_id.clone(),
            epoch: state.context.epoch,
            members: facts.members,
            is_leader: facts.is_leader,
            leader_id: facts.leader_id.clone(),
            revision: facts.revision,
            db_size: facts.db_size,
            db_in_use: facts.db_in_use,
            db_quota: state.context.quota(),
            alarms: facts.alarms.clone(),
        }),
        _ => None,
    };

    let mut archive = state.snapshots.archive.status(&state.snapshots.settings());
    if let Some(archive) = &mut archive {
        archive.earlier_timelines.extend(state.snapshots.timelines.borrow().relations.prunable.iter().cloned());
        archive.earlier_timelines.retain(|timeline| Some(timeline) != archive.timeline.as_ref());
    }

    ServerStatus {
        old_data: sample.old_data.clone(),
        healthy: condition == HealthCondition::Healthy,
        health: condition,
        reason: problems.first().map(|problem| problem.message.clone()),
        node: state.context.config.node_name.clone(),
        client_url: ListenAddresses::client_url(&state.context.config),
        local_client_url: ListenAddresses::local_client_url(&state.context.config),
        peer_url: ListenAddresses::peer_url(&state.context.config),
        client_urls: cluster_status::client_urls(state),
        client_listeners: client_listeners(state),
        pending_restart: state.context.pending_restart.lock().iter().map(ToString::to_string).collect(),
        data_dir: state.context.data.root().display().to_string(),
        launcher: LauncherStatus {
            version: env!("CARGO_PKG_VERSION").into(),
            pid: std::process::id(),
            started: clock::rfc3339(state.context.started),
            is_founding: state.cluster.is_founding(),
        },
        etcd: EtcdProcessStatus {
            state: child.state.into(),
            pid: child.pid,
            version: state.context.binary.version.to_string(),
            available_upgrade: state.context.binary.available_upgrade(),
            binary: reported_etcd_path(state).display().to_string(),
            given_binary: given_binary(&state.context.config),
            started: child.started.map(clock::rfc3339),
            ready_after_ms: child.ready_after.map(|after| u64::try_from(after.as_millis()).unwrap_or(u64::MAX)),
            restarts: child.restarts(),
            last_exit: child.last_exit.clone(),
            // The log lines are only needed to explain why etcd is not serving.
            last_lines: if is_serving { Vec::new() } else { child.tail.lines() },
            dropped_lines: output::DROPPED_LINES.load(std::sync::atomic::Ordering::Relaxed),
        },
        external: None,
        datastore: state.context.binary.datastore,
        configured_datastore: state.context.config.datastore_or(state.context.binary.datastore),
        cluster_id: sample.cluster_id.clone(),
        member,
        servers: Vec::new(),
        servers_seen: None,
        size: QuorumSummary::default(),
        failures_tolerated: 0,
        snapshots: snapshots_status(state, sample),
        encryption: None,
        archive,
        at_risk: Some(at_risk(&state.snapshots, &state.view)),
        uncompared: Vec::new(),
        bucket_check: None,
        setup: None,
        member_faults: None,
        evidence: None,
        incidents: Vec::new(),
        certificates: certificate_validities(state),
        limits_trust: true,
        maintenance: None,
        rolling: state.rolling.current_step(),
        disk: DiskStatus {
            free: sample.free,
            fsync_p99_ms: Some((state.context.fsync_p99.as_secs_f64() * 100_000.0).round() / 100.0),
        },
        space: state.space.own_outlook(),
        problems,
        warnings: state
            .settings
            .reload_warning()
            .into_iter()
            .chain(sample.rejoin_warnings.iter().cloned())
            .chain(ineffective_settings(state))
            .collect(),
    }
}

fn ineffective_settings(state: &ServerState) -> Vec<SecurityWarning> {
    let warning = |overridden: OverriddenOption| SecurityWarning {
        code: ErrorCode::SettingOverridden,
        message: overridden.to_string(),
        next: format!(
            "remove one of the two settings, and restart this server: {}",
            AdvisedAction::service(ServiceVerb::Restart).command
        ),
    };

    let context = &state.context;
    let runs_etcd = context.external.is_none() && context.binary.datastore.is_etcd();
    let overridden = if runs_etcd { overridden_options(&context.config.etcd) } else { Vec::new() };

    let warnings = context.config_warnings.lock();
    let unused = warnings.iter().filter(|one| one.kind == ProblemKind::NoEffect).map(|one| SecurityWarning {
        code: ErrorCode::SettingOverridden,
        message: one.to_string(),
        next: format!(
            "correct or remove the setting, and restart this server: {}",
            AdvisedAction::service(ServiceVerb::Restart).command
        ),
    });

    overridden.into_iter().map(warning).chain(unused).collect()
}

fn unread_identities_warning(state: &ServerState) -> Option<SecurityWarning> {
    let list = state.snapshots.settings().encryption.unread_identities()?.to_string();
    Some(SecurityWarning {
        code: ErrorCode::SnapshotKeyMissing,
        message: format!("this server cannot read the backups that need its private key: {list}"),
        next: "put that file in place, or remove the option and reload the server".to_owned(),
    })
}

fn client_listeners(state: &ServerState) -> Vec<ClientListenerStatus> {
    let status_of = |url: &ClientUrl| {
        let refusal = state.client_urls.admission(url.access).refusal();
        ClientListenerStatus {
            url: url.to_string(),
            access: url.access,
            is_served: refusal.is_none(),
            reason: refusal.map(|refusal| refusal.to_string()),
            warning: url.warning().map(str::to_owned),
        }
    };
    state.context.config.client_urls.iter().map(status_of).collect()
}

/// Returns the path of the etcd executable to report. Commands look for etcdctl next to it.
fn reported_etcd_path(state: &ServerState) -> &Path {
    let context = &state.context;
    let own = context.binary.checked.path();
    match context.binary.datastore {
        _ if context.external.is_some() => context.config.etcd.binary.as_deref().unwrap_or(Path::new("")),
        Datastore::Etcd => own,
        Datastore::Sqlite | Datastore::Postgres | Datastore::Mysql => {
            context.config.etcd.binary.as_deref().unwrap_or(own)
        }
    }
}

/// Returns the absolute path of the etcd executable, if it was given to this process directly instead of in the
/// configuration file.
fn given_binary(config: &Config) -> Option<String> {
    if config.invocation.etcd.is_empty() {
        return None;
    }

    let given = config.etcd.binary.as_deref()?;
    Some(std::path::absolute(given).ok()?.display().to_string())
}

fn snapshots_status(state: &ServerState, sample: &DiskSample) -> SnapshotsStatus {
    let history = state.snapshots.history();
    let is_scheduled = Some(state.snapshots.settings().schedule.is_some());
    let other_timelines = state.snapshots.timelines.borrow().rivals.iter().map(ToString::to_string).collect();
    let config = state.snapshots.settings();
    let drill = drills_status(&sample.drills, &history, config.s3.is_on && config.drill.is_some());
    SnapshotsStatus {
        timeline_record: timelines::record_upload(&state.snapshots),
        timeline: timelines::served_without_archive(&state.snapshots),
        machine_start_ms: *state.snapshots.machine_start_ms.lock(),
        stored_at_start: state.context.stored_at_start.clone(),
        agreement: state.context.agreement.status(),
        suspect_folder: state.snapshots.suspect_folder.borrow().clone(),
        other_timelines,
        dir: quorate_services::snapshots::service::dir(&state.snapshots).display().to_string(),
        is_unlisted: history.plain_snapshots.is_none() && !sample.has_listed_snapshots,
        last_good: history.last_good.or_else(|| sample.last_good.clone()).map(|manifest| GoodSnapshot {
            name: manifest.name,
            created: manifest.created,
            size: manifest.size,
            revision: manifest.revision,
        }),
        last_verified: history.last_verified,
        failures: history.failures,
        last_failure: history.last_failure,
        next: history.next.map(clock::rfc3339),
        is_scheduled,
        s3: uploads_status(state, sample),
        drill,
    }
}

async fn encryption_status(state: &ServerState) -> EncryptionStatus {
    let configured = EncryptionStatus::of_config(&state.snapshots.settings().encryption);
    let history = state.snapshots.history();
    let password = state.context.token.password();
    EncryptionStatus {
        is_token_copied: state.context.copied_tokens.contains(&password),
        token_key: if configured.uses_token() { token_copy::key_id(password).await } else { None },
        requires_signature: configured.requires_signature || history.enforces_signatures,
        plain_snapshots: history.plain_snapshots,
        ..configured
    }
}

fn drills_status(done: &DrillRecord, history: &SnapshotHistory, is_scheduled: bool) -> Option<DrillsStatus> {
    let DrillRecord { last, last_success, failures, .. } = done.clone();
    let bucket = history.bucket_drill.clone();
    let next = history.next_drill;
    if last.is_none() && bucket.is_none() && next.is_none() && !is_scheduled {
        return None;
    }

    // A program that only reads `last` must not miss a failure.
    let last = last.into_iter().chain(bucket.clone()).min_by_key(|outcome| outcome.passed);
    let bucket_note = history.bucket_drill_note.clone().filter(|_| is_scheduled);
    // Another server may be able to read what this server cannot.
    let covers_bucket = is_scheduled && bucket_note.is_none();
    Some(DrillsStatus {
        last,
        bucket,
        bucket_note,
        covers_bucket,
        last_success,
        failures,
        next: next.map(clock::rfc3339),
    })
}

fn uploads_status(state: &ServerState, sample: &DiskSample) -> Option<UploadsStatus> {
    let uploads = &state.snapshots.uploads;
    let pending = uploads.active();
    let config = state.snapshots.settings().s3;
    if !config.is_on && pending.is_empty() {
        return None;
    }

    let last = uploads.last();
    Some(UploadsStatus {
        place: sample.s3.clone().and_then(Result::ok).unwrap_or_default(),
        pending: pending
            .into_iter()
            .map(|pending| PendingUpload {
                name: pending.name,
                since: pending.since,
                failures: pending.failures,
                last_failure: pending.last_failure,
            })
            .collect(),
        last_at: last.as_ref().map(|last| last.at.clone()),
        last: last.map(|last| GoodSnapshot {
            name: last.url,
            created: last.manifest.created,
            size: last.manifest.size,
            revision: last.manifest.revision,
        }),
    })
}

/// Returns the expiry of this server's certificates, and of the client certificates that it renews or has exported.
fn certificate_validities(state: &ServerState) -> Vec<CertificateValidity> {
    if let Some(external) = &state.context.external {
        let of_client = |expiry| CertificateValidity {
            name: "datastore-certfile".to_owned(),
            expires: clock::rfc3339(expiry),
            days_left: clock::days_until(expiry).unwrap_or(0),
        };
        return external.view().certificate_expiry.map(of_client).into_iter().collect();
    }

    let of_program = |seen: &ClientCertStatus| {
        let not_after = seen.not_after?;
        let days_left = clock::days_until(not_after).unwrap_or(0);
        Some(CertificateValidity {
            name: format!("client/{}", seen.name),
            expires: clock::rfc3339(not_after),
            days_left,
        })
    };
    let of_programs = state
        .client_certs
        .statuses()
        .iter()
        .filter_map(of_program)
        .chain(exported_certs::current(state))
        .collect::<Vec<_>>();

    state.certificates.borrow().iter().map(CertificateValidity::from).chain(of_programs).collect()
}
