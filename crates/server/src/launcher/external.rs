//! Runs a server that backs up and monitors an external etcd. It has no child process.
//!
//! `start_tasks` lists every task that runs in this mode, so a task that is added to an ordinary server does not run
//! here. `http::external_routes` does the same for routes.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_base::datadir::lock::DataDirLock;
use quorate_base::error::{AppError, ErrorCode, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::{clock, systemd};
use quorate_config::external::ExternalEtcdConfig;
use quorate_config::{Config, SnapshotConfig};
use quorate_etcd::binary::{InstalledEtcd, stop_timeout};
use quorate_etcd::child::handle::{ChildState, RaftRole, SupervisorHandle};
use quorate_etcd::child::process;
use quorate_etcd::cluster::external_record::ExternalRecord;
use quorate_pki::CertificateExpiry;
use quorate_recovery::data_lock::lock_data;
use quorate_services::agreement::state::AgreementService;
use quorate_services::cluster::directory::ServerDirectory;
use quorate_services::cluster::reset_watch::IncarnationState;
use quorate_services::condition::LoggedProblems;
use quorate_services::context::{LauncherCommand, ServerContext};
use quorate_services::etcd_health::EtcdHealth;
use quorate_services::etcd_metrics::EtcdMetrics;
use quorate_services::external::{ExternalService, monitor};
use quorate_services::on_event::EventHook;
use quorate_services::own_faults::OwnFaults;
use quorate_services::rolling::LauncherControls;
use quorate_services::scheduler::Scheduler;
use quorate_services::snapshots::{archive, bucket_watch, drill, schedule, suspect_folder, uploads};
use quorate_services::state::ServerState;
use quorate_services::storage::StorageMonitor;
use quorate_services::token_copy::CopiedTokens;
use quorate_services::{condition, heartbeat, history, incidents, on_event, space};
use tokio::sync::{mpsc, watch};

use crate::http;
use crate::http::remote::ServerTls;
use crate::launcher::assemble::ServiceInputs;
use crate::launcher::main_loop::{CERTIFICATE_CHECK_INTERVAL, RESPONSE_DRAIN_TIMEOUT};
use crate::launcher::reload::ConfigReloader;
use crate::launcher::signals;
use crate::launcher::signals::{SignalAction, SignalListener};
use crate::launcher::start::ports;
use crate::launcher::start::remote_listener::{self, OpenedPort, RemoteListener, RemotePort};
use crate::launcher::start::start_mode::establish_trust;
use crate::launcher::tasks::BackgroundTasks;

/// The result of the startup steps.
struct PreparedWatcher {
    lock: DataDirLock,
    service: Arc<ExternalService>,
    listeners: http::LocalListeners,
    port: OpenedPort,
    expiries: Vec<CertificateExpiry>,
}

/// The state of the event loop.
struct Watcher {
    state: Arc<ServerState>,
    tasks: BackgroundTasks,
    config: Config,
    reloader: ConfigReloader,
    commands: mpsc::Receiver<LauncherCommand>,
    stopping: watch::Sender<bool>,
    snapshot_settings: watch::Sender<SnapshotConfig>,
    certificates: watch::Sender<Vec<CertificateExpiry>>,
    status_line: String,
}

/// Monitors `external` until the server is stopped. It never waits for that etcd, which may be down.
pub(super) async fn run(
    config: Config,
    external: ExternalEtcdConfig,
    reloader: ConfigReloader,
    signals: &mut SignalListener,
) -> Result<(), AppError> {
    let status_line = format!("backing up the external etcd at {}", external.endpoint_list());
    tracing::info!(
        event = "server-starting",
        config = reloader.config_file(),
        data = %config.data_dir.display(),
        "quorate {}, {status_line}",
        env!("CARGO_PKG_VERSION")
    );
    let prepared = prepare(&config, external).await?;
    let watcher = assemble(config, reloader, prepared, status_line)?;
    systemd::ready(&watcher.status_line);
    watcher.run(signals).await
}

/// Locks the data directory and binds the ports. The token and the certificates are never used with etcd.
async fn prepare(config: &Config, external: ExternalEtcdConfig) -> Result<PreparedWatcher, AppError> {
    let data = config.data();
    let lock = lock_data(config, &data, stop_timeout()).await?;
    let record = ExternalRecord::load(&data).unwrap_or_else(|| ExternalRecord::new(clock::unix_seconds(clock::now())));
    let monitoring = ports::bind_monitoring(config)?;
    let remote = config.is_remote_configured.then(|| ports::bind_remote(config)).transpose()?;
    record.write(&data)?;
    let expiries = establish_trust(config, &data, true).await.map_err(explain_foreign_token)?.expiries;
    let port = remote.map_or(RemotePort::Closed, RemotePort::Bound);
    let port = port.open(quorate_pki::token::load(&data)?, &data, || ServerTls::load(&data))?;
    let listeners = http::LocalListeners::bind(&data, monitoring)?;
    Ok(PreparedWatcher { lock, service: Arc::new(ExternalService::new(external, record)), listeners, port, expiries })
}

/// Replaces the advice for another cluster's token. There is no cluster to join, so it is most likely k3s' or RKE2's.
fn explain_foreign_token(failure: AppError) -> AppError {
    if failure.code() != ErrorCode::ForeignToken {
        return failure;
    }

    let next = "if this token is from `quorate token show`, keep only its password, which follows `::server:`. If it is \
                the token of k3s or RKE2, quorate needs a token of its own. Create it with `openssl rand -hex 16`, save \
                it in a private file, and set token-file to that file";
    let message = "the token belongs to another cluster's certificate authority".to_owned();
    ErrorReport { message, ..failure.to_report() }.with_next(next.to_owned()).into()
}

fn assemble(
    config: Config,
    reloader: ConfigReloader,
    PreparedWatcher { lock, service, listeners, port, expiries }: PreparedWatcher,
    status_line: String,
) -> Result<Watcher, AppError> {
    let data = config.data();
    // The services expect a child, so give them one that is always running and has no process.
    let (handle, _, child) = SupervisorHandle::new();
    child.send_modify(|status| status.state = ChildState::Running(RaftRole::Voter));

    let (health, health_seen) = watch::channel(EtcdHealth::Unknown);
    let (stopping, stopping_seen) = watch::channel(false);
    let (snapshot_settings, snapshot_seen) = watch::channel(config.snapshot.clone());
    let (certificates, certificates_seen) = watch::channel(expiries);
    let (storage_monitor, storage) = StorageMonitor::new(&data, lock, snapshot_seen.clone(), handle.watch());
    let (seal, seal_seen) = watch::channel(None);
    let (commands, commands_seen) = mpsc::channel(1);
    let (events, event_runner) = EventHook::new(&config.node_name, config.on_event.as_deref());

    let agreement = AgreementService::load(&data, &handle.watch(), None);
    let context = Arc::new(ServerContext {
        metrics: EtcdMetrics::new(&config, handle.watch()),
        copied_tokens: CopiedTokens::load(&config, &data),
        config: config.clone(),
        data,
        started: clock::now(),
        member_name: String::new(),
        epoch: 0,
        directory: ServerDirectory::from_record(None),
        token: port.token,
        seal: seal_seen,
        uploads_by_default: watch::Sender::new(Some(false)),
        binary: InstalledEtcd::unused()?,
        external: Some(service.clone()),
        fsync_p99: std::time::Duration::ZERO,
        stored_at_start: None,
        child: handle.watch(),
        health: health_seen,
        defragmentation: Arc::default(),
        events,
        scheduler: Scheduler::default(),
        faults: OwnFaults::default(),
        agreement,
        copied: Mutex::default(),
        separate_cluster: Mutex::default(),
        unapplied_change: None,
        root_setup: watch::Sender::new(quorate_services::context::RootSetup::Done),
        most_members: Mutex::default(),
        founders: Mutex::default(),
        pending_restart: Mutex::default(),
        config_warnings: Mutex::new(reloader.warnings.clone()),
        stopping: stopping_seen,
    });

    let services = ServiceInputs {
        defragmentation: context.defragmentation.clone(),
        context,
        remembered: None,
        is_listening: port.remote.is_some(),
        is_undecided: false,
        seal,
        snapshot_settings: snapshot_seen,
        maintenance_settings: watch::channel(config.maintenance.clone()).1,
        controls: LauncherControls {
            handle,
            commands,
            given: reloader.given.clone(),
            reloads: reloader.outcomes.clone(),
        },
        storage,
        incarnation: watch::channel(IncarnationState::at_start(None)).1,
        rescued: watch::channel(None).1,
        certificates: certificates_seen,
    };
    let state = Arc::new(services.create()?);

    let mut tasks = start_tasks(&state, listeners, port.remote);
    tasks.spawn(
        "after-member-change",
        quorate_services::snapshots::after_event::after_member_change(state.snapshots.clone(), service.clone()),
    );
    tasks.spawn("external", monitor::run(state.clone(), service, health));
    tasks.spawn("suspect-folder", suspect_folder::run(state.snapshots.clone(), snapshot_settings.clone()));
    tasks.spawn("storage", storage_monitor.without_etcd().run());
    tasks.spawn_finite("on-event", on_event::run(event_runner));

    let commands = commands_seen;
    Ok(Watcher { state, tasks, config, reloader, commands, stopping, snapshot_settings, certificates, status_line })
}

/// Spawns the tasks that only need the server's shared state. None of them writes to etcd.
fn start_tasks(
    state: &Arc<ServerState>,
    listeners: http::LocalListeners,
    remote: Option<RemoteListener>,
) -> BackgroundTasks {
    let mut tasks = BackgroundTasks::default();
    tasks.spawn("control", http::serve(listeners, state.clone()));

    tasks.spawn("schedule", schedule::run(state.snapshots.clone()));
    tasks.spawn("uploads", uploads::run(state.snapshots.clone()));
    tasks.spawn("key-files", quorate_services::snapshots::key_files::run(state.snapshots.clone()));
    tasks.spawn("host-files", quorate_services::snapshots::host_files::run(state.snapshots.clone()));
    tasks.spawn("drill", drill::run(state.snapshots.clone()));
    tasks.spawn_finite("archive", archive::run(state.snapshots.clone(), state.view.clone(), async {}));
    tasks.spawn("bucket-watch", bucket_watch::run(state.snapshots.clone(), state.view.clone(), async {}));
    tasks.spawn("outlook", quorate_services::snapshots::outlook::run(state.snapshots.clone()));
    tasks.spawn(
        "timelines",
        quorate_services::snapshots::timelines::run(state.snapshots.clone(), state.view.clone(), async {}),
    );

    tasks.spawn("space", space::monitor::run(state.space.clone()));
    tasks.spawn("history", history::run(state.history.clone()));
    tasks.spawn("incidents", incidents::run(state.incidents.clone()));
    tasks.spawn("heartbeat", heartbeat::run(state.clone()));
    tasks.spawn("dashboard", http::dashboard::run(state.context.clone()));

    if remote.is_some() {
        tasks.spawn("remote", remote_listener::run(remote, state.clone()));
    }
    if std::process::id() == 1 {
        tasks.spawn("reaper", signals::reap_orphans(process::reap_adopted));
    }

    tasks
}

impl Watcher {
    async fn run(mut self, signals: &mut SignalListener) -> Result<(), AppError> {
        let watchdog = systemd::Watchdog::from_environment();
        let mut feeding = tokio::time::interval(watchdog.interval());
        let mut assessment = tokio::time::interval(condition::ASSESSMENT_INTERVAL);
        let mut renewal = tokio::time::interval(CERTIFICATE_CHECK_INTERVAL);
        renewal.reset();
        let mut problems = LoggedProblems::default();

        let ended = loop {
            tokio::select! {
                action = signals.next() => match action {
                    SignalAction::Stop(signal) => {
                        tracing::info!(event = "stopping", signal, "stopping");
                        break Ok(());
                    }
                    SignalAction::Reload => self.reload().await,
                },
                Some(command) = self.commands.recv() => if command == LauncherCommand::Reload {
                    self.reload().await;
                },
                ended = self.tasks.wait_for_any_to_end() => break Err(ended.into()),
                _ = renewal.tick() => self.renew_certificates().await,
                _ = feeding.tick() => watchdog.feed(),
                _ = assessment.tick() => problems.update(&condition::assess_now(&self.state), &self.state.context.events),
            }
        };

        self.stop().await;
        ended
    }

    async fn reload(&mut self) {
        tracing::info!("reloading the configuration");
        systemd::reloading();
        let (outcome, result) = match blocking(self.reloader.blocking_reader()).await {
            Ok(read) => {
                let (summary, result) = self.reloader.apply(read, &mut self.config);
                (summary, Some(result))
            }
            Err(panicked) => (panicked.to_string(), None),
        };
        self.state.context.pending_restart.lock().clone_from(&self.reloader.pending_restart);
        self.state.context.config_warnings.lock().clone_from(&self.reloader.warnings);
        self.snapshot_settings.send_replace(self.config.snapshot.clone());
        heartbeat::configure(&self.state, self.config.heartbeat_url.as_ref());
        self.renew_certificates().await;
        self.reloader.outcomes.send_replace(result);
        tracing::info!(event = "reload-ended", "{outcome}");
        systemd::ready(&format!("{}; {outcome}", self.status_line));
    }

    /// Renews the certificate of the dashboard and the control API if that is due.
    async fn renew_certificates(&self) {
        let data = self.state.context.data.clone();
        let names = self.config.certificate_names();
        let ensure =
            move || quorate_pki::ensure(&data, &names, quorate_pki::CaSource::Create, quorate_pki::EtcdState::Stopped);
        match blocking(ensure).await {
            Ok(Ok(status)) if status.has_changed => drop(self.certificates.send_replace(status.expiries)),
            Ok(Err(error)) => tracing::error!(%error, "cannot check the certificates; retrying later"),
            _ => {}
        }
    }

    /// Cancels any snapshot or drill, waits for it to remove its files, and ends the tasks.
    async fn stop(mut self) {
        systemd::stopping();
        self.stopping.send_replace(true);
        let snapshots = &self.state.snapshots;
        let finished = async {
            let _archiving = snapshots.archive.running.lock().await;
            let _saving = snapshots.lock.acquire("the server is stopping", true).await;
            let _drilling = snapshots.drilling.lock().await;
            archive::finish(snapshots).await;
        };
        let _ = tokio::time::timeout(stop_timeout(), finished).await;
        let _ = tokio::time::timeout(RESPONSE_DRAIN_TIMEOUT, self.state.answers.closed()).await;
        self.state.incidents.finish().await;
        self.tasks.shut_down().await;
        let socket = self.state.context.data.socket();
        let removed = blocking(move || quorate_base::durable::remove_file(&socket));
        let _ = tokio::time::timeout(RESPONSE_DRAIN_TIMEOUT, removed).await;
        tracing::info!(event = "stopped", "stopped");
    }
}
