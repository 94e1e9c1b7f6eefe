//! Creates the server's services, connects them with channels, and spawns their background tasks. It does not start
//! etcd.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::error::{AppError, ReportDeduplicator, system_error};
use quorate_base::{clock, faults, systemd};
use quorate_config::s3::suspect_file;
use quorate_config::{Config, MaintenanceConfig, SnapshotConfig};
use quorate_etcd::binary::{InstalledEtcd, stop_timeout};
use quorate_etcd::child::handle::LaunchSpec;
use quorate_etcd::child::process;
use quorate_etcd::child::process::ProcessSpawner;
use quorate_etcd::child::supervisor::Supervisor;
use quorate_etcd::settings::{EtcdFlag, MemberStartOptions, StartMode, settings};
use quorate_etcd::{binary, client_socket, data_state, log_line};
use quorate_pki::CertificateExpiry;
use quorate_pki::seal::SealedCaBundle;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::health::{RescueSnapshot, StorageFacts};
use quorate_plan::history::stored::StoredData;
use quorate_recovery::revision;
use quorate_services::agreement;
use quorate_services::agreement::monitor::MonitorInputs;
use quorate_services::agreement::state::AgreementService;
use quorate_services::client_certs::ClientCertService;
use quorate_services::client_urls::ClientUrlService;
use quorate_services::cluster::directory::ServerDirectory;
use quorate_services::cluster::reset_watch::IncarnationState;
use quorate_services::cluster::service::ClusterService;
use quorate_services::cluster::timing::TimingRestart;
use quorate_services::cluster::view::ViewService;
use quorate_services::cluster::{fault_check, late_writes, moved, promotion, publish, reset_watch, timing, view};
use quorate_services::condition::LoggedProblems;
use quorate_services::context::{LauncherCommand, RootSetup, ServerContext};
use quorate_services::database_lock::DatabaseLock;
use quorate_services::disk_sample::DiskSampler;
use quorate_services::disruption::DisruptionService;
use quorate_services::etcd_health::{HealthMonitor, MonitorSignals};
use quorate_services::etcd_metrics::EtcdMetrics;
use quorate_services::history::HistoryService;
use quorate_services::incidents::{self, IncidentService};
use quorate_services::keys::service::KeyService;
use quorate_services::maintenance::MaintenanceService;
use quorate_services::maintenance_mode::MaintenanceModeService;
use quorate_services::members::MembersService;
use quorate_services::on_event::EventHook;
use quorate_services::own_faults::OwnFaults;
use quorate_services::restore_all::decide;
use quorate_services::restore_all::service::RestoreService;
use quorate_services::rolling::{LauncherControls, RollingService};
use quorate_services::scheduler::Scheduler;
use quorate_services::settings::SettingsService;
use quorate_services::snapshots::doubts;
use quorate_services::snapshots::service::SnapshotService;
use quorate_services::snapshots::suspect_folder;
use quorate_services::snapshots::uploads::queue::UploadQueue;
use quorate_services::snapshots::{
    after_event, archive, bucket_watch, drill, key_files, key_lists, schedule, timelines, upload_default,
    uploads as upload_queue,
};
use quorate_services::space::service::SpaceService;
use quorate_services::state::ServerState;
use quorate_services::storage::StorageMonitor;
use quorate_services::token::TokenService;
use quorate_services::token_copy::CopiedTokens;
use quorate_services::{
    client_certs, heartbeat, history, on_event, rescue, rolling, root_user, space, token as service_token,
};
use quorate_snapshot::catalog::served;
use quorate_sql::flags;
use tokio::sync::{mpsc, watch};

use crate::http;
use crate::http::relay::ClientRelay;
use crate::launcher::effects::EffectRunner;
use crate::launcher::main_loop::{Launcher, UnreadyRuns};
use crate::launcher::reload::ConfigReloader;
use crate::launcher::shutdown::ShutdownState;
use crate::launcher::start::remote_listener::RemoteListener;
use crate::launcher::start::{PreparedStart, ports, remote_listener};
use crate::launcher::tasks::BackgroundTasks;
use crate::launcher::{signals, start, startup_log};

/// The data directory, the etcd binary and the results of the startup steps, from which the services are created.
pub(super) struct StartupResult {
    pub(super) data: DataDir,
    pub(super) binary: InstalledEtcd,
    pub(super) start: PreparedStart,
}

/// A server whose background tasks are running, together with the command that starts its etcd.
pub(super) struct AssembledServer {
    pub(super) launcher: Launcher,
    pub(super) launch: LaunchSpec,
}

/// Writes the member's identity to disk, creates all services, and spawns their tasks.
///
/// # Errors
/// Fails if the identity cannot be written, a thread cannot be started, or a socket cannot be bound.
pub(super) fn assemble(
    config: Config,
    reloader: ConfigReloader,
    StartupResult { data, binary, start: prepared }: StartupResult,
) -> Result<AssembledServer, AppError> {
    let (launch, again) = build_launch_specs(&config, &data, &binary, &prepared.identity);
    let relay = create_relay(&config, &data)?;
    start::write_identity(&data, &prepared, &launch.args)?;
    faults::point("server::before_spawn").map_err(system_error("start etcd"))?;

    let (supervisor, handle) = Supervisor::new(ProcessSpawner::start().map_err(system_error("start a thread"))?);
    let until_others = others_to_wait_for(&config, binary.datastore, &prepared.identity);
    let (certificates, certificates_seen) = watch::channel(prepared.expiries);
    let (maintenance_settings, maintenance_seen) = watch::channel(config.maintenance.clone());
    let name = &prepared.identity.name;
    let remembered = prepared.remembered.as_ref();
    let signals = Arc::default();
    let (monitor, health) = HealthMonitor::new(&config, &data, name, &handle, &certificates_seen, &signals);
    let listeners = http::LocalListeners::bind(&data, prepared.metrics_listener)?;
    let (snapshot_settings, snapshot_seen) = watch::channel(first_settings(&config, &data, remembered));
    let (storage_watch, storage) = StorageMonitor::new(&data, prepared.lock, snapshot_seen.clone(), handle.watch());
    let (seal, seal_seen) = watch::channel(None);
    let (rescued, rescued_seen) = watch::channel(None);
    let (commands, commands_seen) = mpsc::channel(1);
    let (stopping, stopping_seen) = watch::channel(false);
    let (incarnation, incarnation_seen) = watch::channel(IncarnationState::at_start(prepared.other_life.clone()));
    let (events, event_runner) = EventHook::new(&config.node_name, config.on_event.as_deref());
    let etcd_version = prepared.etcd.datastore.is_etcd().then_some(prepared.etcd.version);
    let agreement = AgreementService::load(&data, &handle.watch(), etcd_version);
    let context = Arc::new(ServerContext {
        metrics: EtcdMetrics::new(&config, handle.watch()),
        copied_tokens: CopiedTokens::load(&config, &data),
        events,
        started: clock::now(),
        defragmentation: signals.clone(),
        member_name: prepared.identity.name.clone(),
        epoch: prepared.epoch,
        directory: first_directory(&data, remembered.or(prepared.intended.as_ref())),
        token: prepared.token,
        seal: seal_seen,
        uploads_by_default: watch::Sender::new(None),
        fsync_p99: prepared.fsync_p99,
        stored_at_start: remembered.and_then(|record| stored_data(&data, binary.datastore, record)),
        child: handle.watch(),
        health: health.clone(),
        stopping: stopping_seen,
        scheduler: Scheduler::default(),
        faults: OwnFaults::default(),
        agreement,
        copied: Mutex::default(),
        separate_cluster: Mutex::default(),
        unapplied_change: prepared.kept_host.map(|kept| kept.problem).or(prepared.postponed_upgrade),
        root_setup: RootSetup::at_start(&config),
        most_members: Mutex::new(most_members(remembered, prepared.epoch)),
        founders: Mutex::new(prepared.intended.as_ref().or(remembered).and_then(|record| record.founders)),
        pending_restart: Mutex::new(reloader.pending_restart.clone()),
        config_warnings: Mutex::new(reloader.warnings.clone()),
        binary,
        external: None,
        data,
        config: config.clone(),
    });
    let to_launcher = commands.clone();
    let services = ServiceInputs {
        context,
        remembered,
        is_listening: prepared.remote.is_some(),
        is_undecided: prepared.undecided.is_some(),
        defragmentation: signals,
        seal,
        snapshot_settings: snapshot_seen,
        maintenance_settings: maintenance_seen,
        controls: LauncherControls {
            handle: handle.clone(),
            commands,
            given: reloader.given.clone(),
            reloads: reloader.outcomes.clone(),
        },
        storage: storage.clone(),
        incarnation: incarnation_seen.clone(),
        rescued: rescued_seen,
        certificates: certificates_seen,
    };
    let state = Arc::new(services.create()?);
    let timing = TimingRestart {
        service: state.cluster.clone(),
        handle: handle.clone(),
        launch: again,
        until_others,
        is_founding: matches!(prepared.identity.beginning, StartMode::Found { .. }),
    };

    let mut tasks = start_watchers(supervisor, monitor, storage_watch, event_runner);
    start_member_tasks(&mut tasks, &state, rescued, timing, snapshot_settings.clone());
    start_incarnation_tasks(&mut tasks, &state, incarnation, prepared.identity.is_to_compare(), prepared.undecided);
    start_services(&mut tasks, &state, listeners, relay, to_launcher);
    start_peer_tasks(&mut tasks, &state, prepared.remote, prepared.opens_remote_later, prepared.copy);
    let launcher = Launcher {
        state,
        handle,
        tasks,
        effects: EffectRunner::default(),
        stop: ShutdownState::default(),
        failure: None,
        health,
        storage,
        incarnation: incarnation_seen,
        certificates,
        stopping,
        snapshot_settings,
        maintenance_settings,
        config,
        reloader,
        authorities: prepared.authorities,
        watchdog: systemd::Watchdog::from_environment(),
        was_healthy: false,
        is_ready: false,
        awaited_founders: prepared.awaited_founders,
        starts_again: false,
        commands: commands_seen,
        command: None,
        recovery: None,
        problems: LoggedProblems::default(),
        record_failure: ReportDeduplicator::default(),
        reloaded: None,
        unready: UnreadyRuns::default(),
    };
    Ok(AssembledServer { launcher, launch })
}

/// Returns the snapshot settings until etcd is serving, with the cluster's default as far as this server remembers it.
fn first_settings(config: &Config, data: &DataDir, remembered: Option<&ClusterRecord>) -> SnapshotConfig {
    let cluster_id = remembered.map(|record| record.cluster_id.as_str());
    let settings = config.snapshot.with_cluster_default(served::load(data).uploads_by_default(cluster_id));

    // A server that has just joined has only now learned of a suspect folder.
    SnapshotConfig { s3: settings.s3.avoiding(suspect_file::load(data).as_ref()), ..settings }
}

/// Describes the member's data on disk, unless it is a copy of a shared database, which has its own rollback check.
fn stored_data(data: &DataDir, datastore: Datastore, record: &ClusterRecord) -> Option<StoredData> {
    if datastore.is_shared() {
        return None;
    }

    Some(StoredData {
        timeline: served::load(data).current.filter(|timeline| timeline.cluster_id == record.cluster_id)?,
        max_revision: revision::max_stored_revision(data)?,
        members: record.member_count(),
        time_ms: clock::unix_millis(clock::now()),
    })
}

/// Spawns the tasks that rescue this member's data and keep its settings in line with the cluster.
fn start_member_tasks(
    tasks: &mut BackgroundTasks,
    state: &Arc<ServerState>,
    rescued: watch::Sender<Option<RescueSnapshot>>,
    timing: TimingRestart,
    snapshot_settings: watch::Sender<SnapshotConfig>,
) {
    tasks.spawn("rescue", rescue::save_vanished(state.clone(), rescued));
    tasks.spawn("timing", timing::run(timing));
    tasks.spawn("suspect-folder", suspect_folder::run(state.snapshots.clone(), snapshot_settings.clone()));
    tasks.spawn("upload-default", upload_default::run(state.context.clone(), snapshot_settings));
}

/// Creates the relay for clients without a certificate, if any URL is configured for them.
fn create_relay(config: &Config, data: &DataDir) -> Result<Option<ClientRelay>, AppError> {
    if config.client_urls.is_empty() {
        return Ok(None);
    }
    ClientRelay::new(config, data, binary::datastore(config, data), ports::bind_client_urls(config)?).map(Some)
}

/// Returns two commands for etcd: the command for this start, and the command to restart etcd with once the cluster has
/// other voters. For a SQL datastore, it also writes the login key that those commands refer to.
fn build_launch_specs(
    config: &Config,
    data: &DataDir,
    binary: &InstalledEtcd,
    identity: &MemberStartOptions,
) -> (LaunchSpec, LaunchSpec) {
    let shared =
        binary.datastore.is_shared().then(|| format!("--{}={}", flags::SHARED_DATASTORE_FILE, data.shared().display()));
    let login_key = (!binary.datastore.is_etcd()).then(|| {
        // A server with a full disk must still start. Without the file, the child logs a warning and uses a random key.
        let _ = quorate_pki::login_key::write(data);
        format!("--{}={}", flags::LOGIN_KEY_FILE, data.login_key().display())
    });
    let login_socket = (!binary.datastore.is_etcd() && !config.client_urls.is_empty())
        .then(|| format!("--{}={}", flags::LOGIN_SOCKET, client_socket::LOGIN_FILE_NAME));
    let bump = if shared.is_some() { config.revision_bump() } else { None };
    let bump = bump.map(|by| format!("--{}={by}", flags::REVISION_BUMP));
    let sql_flags: Vec<String> = [shared, login_key, login_socket, bump].into_iter().flatten().collect();

    let flags = |identity: &MemberStartOptions| {
        let all = settings(config, data, identity, binary.version);
        all.iter().map(EtcdFlag::flag).chain(sql_flags.clone()).collect::<Vec<String>>()
    };
    let launch = LaunchSpec {
        program: binary.checked.clone(),
        user: config.etcd.user.clone(),
        args: flags(identity),
        data: data.clone(),
        grace: stop_timeout(),
        log: &log_line::ETCD_LOG_FORMAT,
        restart_check: Some(data_state::restart_check(data, &config.invocation)),
        is_gated: identity.is_gated,
        has_client_socket: !config.client_urls.is_empty(),
    };

    let with_others = MemberStartOptions {
        beginning: StartMode::ExistingData,
        is_alone: false,
        is_compared: false,
        ..identity.clone()
    };
    let again = LaunchSpec { args: flags(&with_others), ..launch.clone() };
    (launch, again)
}

/// Spawns the first background tasks, which supervise etcd, monitor its health and disks, and run `on-event`.
fn start_watchers(
    supervisor: Supervisor<ProcessSpawner>,
    health: HealthMonitor,
    storage: StorageMonitor,
    events: on_event::EventRunner,
) -> BackgroundTasks {
    let mut tasks = BackgroundTasks::default();
    tasks.spawn("supervisor", supervisor.run());
    tasks.spawn("health", health.run());
    tasks.spawn("storage", storage.run());
    tasks.spawn_finite("on-event", on_event::run(events));
    if std::process::id() == 1 {
        tasks.spawn("reaper", signals::reap_orphans(process::reap_adopted));
    }
    tasks
}

/// Spawns the tasks that check whether the local data still belongs to the cluster. `undecided` is the size in bytes of
/// restored data that is being tested, if there is any.
fn start_incarnation_tasks(
    tasks: &mut BackgroundTasks,
    state: &ServerState,
    incarnation: watch::Sender<IncarnationState>,
    is_to_compare: bool,
    undecided: Option<u64>,
) {
    let view = state.view.clone();
    let restore = state.restore.clone();
    let monitor = MonitorInputs {
        snapshots: state.snapshots.clone(),
        view: state.view.clone(),
        maintenance_mode: state.maintenance_mode.clone(),
        is_to_compare,
    };
    let context = state.context.clone();
    tasks.spawn("restore", decide::run_task(restore.clone(), undecided));
    let again = incarnation.clone();
    tasks.spawn("lives", async move {
        // Wait for the decision first, because the other servers may already be serving the restored cluster that this
        // server is about to switch to.
        restore.wait_until_decided().await;
        // All futures run until the server stops.
        tokio::select! {
            () = reset_watch::run(view, incarnation) => {}
            () = Box::pin(agreement::monitor::run(monitor, again.clone())) => {}
            () = start::separate_cluster::watch(context.clone(), again.clone()) => {}
            () = start::clone_detection::watch(context, again) => {}
        }
    });
}

/// Spawns the tasks that only a server with peers needs: the join progress report and the remote listener.
fn start_peer_tasks(
    tasks: &mut BackgroundTasks,
    state: &Arc<ServerState>,
    remote: Option<RemoteListener>,
    opens_later: bool,
    copy: Option<u64>,
) {
    let context = &state.context;
    if let Some(expected) = copy {
        tasks.spawn_finite(
            "copy-progress",
            startup_log::report_join_progress(context.data.etcd_snap(), expected, context.child.clone()),
        );
    }
    if remote.is_some() || opens_later {
        tasks.spawn("remote", remote_listener::run(remote, state.clone()));
    }
}

/// Returns how many other voters must exist before etcd is restarted without its temporary settings, or `None` if etcd
/// has no temporary settings. These are the short timeouts of a single member and the relaxed membership checks of a
/// new cluster.
fn others_to_wait_for(config: &Config, datastore: Datastore, identity: &MemberStartOptions) -> Option<usize> {
    match identity.beginning {
        // Servers on a shared database do not run Raft.
        _ if datastore.is_shared() => None,
        StartMode::Found { .. } => Some(config.servers.len().saturating_sub(1)),
        _ => identity.has_short_timing().then_some(1),
    }
}

/// Spawns the control API, the relay, and the tasks that only depend on the server's shared state.
fn start_services(
    tasks: &mut BackgroundTasks,
    state: &Arc<ServerState>,
    listeners: http::LocalListeners,
    relay: Option<ClientRelay>,
    commands: mpsc::Sender<LauncherCommand>,
) {
    tasks.spawn("control", http::serve(listeners, state.clone()));
    if let Some(relay) = relay {
        tasks.spawn("relay", relay.run(state.clone()));
    }

    tasks.spawn("schedule", schedule::run(state.snapshots.clone()));
    tasks.spawn("uploads", upload_queue::run(state.snapshots.clone()));
    tasks.spawn("key-files", key_files::run(state.snapshots.clone()));
    tasks.spawn("host-files", quorate_services::snapshots::host_files::run(state.snapshots.clone()));
    tasks.spawn("key-lists", key_lists::run(state.snapshots.clone(), commands));
    tasks.spawn("doubts", doubts::run(state.snapshots.clone()));
    tasks.spawn("drill", drill::run(state.snapshots.clone()));

    let decided = || {
        let restore = state.restore.clone();
        async move { restore.wait_until_decided().await }
    };
    tasks.spawn_finite("archive", archive::run(state.snapshots.clone(), state.view.clone(), decided()));
    tasks.spawn("bucket-watch", bucket_watch::run(state.snapshots.clone(), state.view.clone(), decided()));
    let after_rotation = after_event::after_rotation(state.snapshots.clone(), state.tokens.clone(), decided());
    tasks.spawn("after-rotation", after_rotation);
    tasks.spawn_finite("after-restore", after_event::after_restore(state.snapshots.clone()));
    tasks.spawn_finite("after-upgrade", after_event::after_upgrade(state.snapshots.clone(), decided()));
    tasks.spawn("outlook", quorate_services::snapshots::outlook::run(state.snapshots.clone()));
    tasks.spawn("timelines", timelines::run(state.snapshots.clone(), state.view.clone(), decided()));

    tasks.spawn_finite("root-user", root_user::run(state.context.clone(), decided()));
    tasks.spawn("maintenance", space::reclaim::run(state.space.clone(), decided()));
    tasks.spawn("space", space::monitor::run(state.space.clone()));
    tasks.spawn("rolling", rolling::worker::run(state.rolling.clone()));

    tasks.spawn("bootstrap", service_token::run(state.tokens.clone()));
    tasks.spawn("promotion", promotion::run(state.cluster.clone(), state.maintenance_mode.clone()));
    tasks.spawn("client-certificates", client_certs::run(state.client_certs.clone(), state.certificates.clone()));
    tasks.spawn("dashboard", http::dashboard::run(state.context.clone()));
    tasks.spawn_finite("moved", moved::run(state.context.clone()));
    tasks.spawn("fault-check", fault_check::run(state.context.clone()));
    tasks.spawn("publish", publish::run(state.cluster.clone()));

    tasks.spawn("late-writes", late_writes::run(state.cluster.clone(), state.snapshots.clone()));
    tasks.spawn("view", view::run(state.view.clone()));
    tasks.spawn("history", history::run(state.history.clone()));
    tasks.spawn("incidents", incidents::run(state.incidents.clone()));
    tasks.spawn("heartbeat", heartbeat::run(state.clone()));
}

/// The channels and startup results that are needed to create the services.
pub(super) struct ServiceInputs<'a> {
    pub(super) context: Arc<ServerContext>,
    /// The contents of `cluster.json` before this start.
    pub(super) remembered: Option<&'a ClusterRecord>,
    /// Whether the remote listener is open, so that other servers can reach the control API.
    pub(super) is_listening: bool,
    /// Whether etcd runs on restored data that the servers have not yet committed or rolled back.
    pub(super) is_undecided: bool,
    pub(super) defragmentation: Arc<MonitorSignals>,
    pub(super) seal: watch::Sender<Option<Arc<SealedCaBundle>>>,
    pub(super) snapshot_settings: watch::Receiver<SnapshotConfig>,
    pub(super) maintenance_settings: watch::Receiver<MaintenanceConfig>,
    pub(super) controls: LauncherControls,
    pub(super) storage: watch::Receiver<StorageFacts>,
    pub(super) incarnation: watch::Receiver<IncarnationState>,
    pub(super) rescued: watch::Receiver<Option<RescueSnapshot>>,
    pub(super) certificates: watch::Receiver<Vec<CertificateExpiry>>,
}

impl ServiceInputs<'_> {
    /// Creates all services and returns the state that the routes and tasks share.
    ///
    /// # Errors
    /// Fails if the operating system cannot provide random numbers or a thread.
    pub(super) fn create(self) -> Result<ServerState, AppError> {
        let context = self.context;
        let commands = self.controls.commands.clone();

        let cluster = Arc::new(ClusterService::new(context.clone(), self.is_listening));
        let view = Arc::new(ViewService::new(cluster.clone(), self.remembered));

        let lock = Arc::<DatabaseLock>::default();
        let uploads = UploadQueue::load(&context.data);
        let snapshots =
            SnapshotService::new(context.clone(), lock.clone(), self.snapshot_settings, uploads, view.clone());
        let snapshots = Arc::new(snapshots);
        let settings = SettingsService::new(&self.controls);

        let members = Arc::new(MembersService::new(context.clone(), snapshots.clone()));
        let disruption = Arc::new(DisruptionService::new(cluster.clone(), members.clone()));
        let maintenance_mode = Arc::new(MaintenanceModeService::new(context.clone()));

        let maintenance = MaintenanceService::new(
            maintenance_mode.clone(),
            lock.clone(),
            disruption.clone(),
            self.defragmentation,
            self.maintenance_settings,
        );
        let maintenance = Arc::new(maintenance);

        let tokens = Arc::new(TokenService::new(context.clone(), cluster.clone(), self.seal));
        let rolling = RollingService::new(
            cluster.clone(),
            members.clone(),
            maintenance.clone(),
            disruption.clone(),
            tokens.clone(),
            self.controls,
        )
        .map_err(system_error("get random numbers"))?;

        let incidents =
            IncidentService::start(context.clone(), view.clone(), lock).map_err(system_error("start a thread"))?;
        let restore = Arc::new(RestoreService::new(context.clone(), commands, self.is_undecided));

        Ok(ServerState {
            space: Arc::new(SpaceService::new(snapshots.clone(), maintenance.clone(), view.clone())),
            keys: KeyService::new(snapshots.clone()),
            recent_exits: Mutex::default(),
            superseded_certs: Mutex::default(),
            settings: Arc::new(settings),
            client_certs: Arc::new(ClientCertService::new(context.clone())),
            history: Arc::new(HistoryService::new(context.clone(), view.clone())),
            incidents: Arc::new(incidents),
            view,
            client_urls: Arc::new(ClientUrlService::new(context.clone(), restore.clone())),
            restore,
            rolling: Arc::new(rolling),
            heartbeat_url: watch::Sender::new(context.config.heartbeat_url.clone()),
            context,
            snapshots,
            maintenance,
            cluster,
            members,
            tokens,
            disruption,
            maintenance_mode,
            storage: self.storage,
            incarnation: self.incarnation,
            rescued: self.rescued,
            disk_sampler: DiskSampler::default(),
            certificates: self.certificates,
            answers: watch::Sender::new(()),
        })
    }
}

fn first_directory(data: &DataDir, record: Option<&ClusterRecord>) -> ServerDirectory {
    ServerDirectory::from_record(record).adopted_if(data.adoption().exists())
}

/// Returns the most members that the cluster has had in this `epoch`.
fn most_members(record: Option<&ClusterRecord>, epoch: u64) -> usize {
    record.filter(|record| record.epoch == epoch).and_then(|record| record.most_members).unwrap_or(0)
}
