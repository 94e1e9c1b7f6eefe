//! The entry point of the process that the launcher runs in place of etcd: `quorate etcd-over-sql --name=…
//! --data-dir=…`.
//!
//! The process accepts etcd's flags, logs in etcd's format, and exits with its parent. The output of `--version` and
//! `--help` imitates etcd's, because the launcher parses it.

use std::mem::ManuallyDrop;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::datadir::{DataDir, SQL_SERVER_ARGS, SQLITE_FILE};
use quorate_base::datastore_endpoint::SharedDatabaseConfig;
use quorate_base::durable::WriteError;
use quorate_base::error::{ErrorReport, causes};
use quorate_base::host::files::read_small;
use quorate_base::job::blocking;
use quorate_base::random::random_bytes;
use quorate_base::{clock, durable};
use quorate_boltdb::membership::{InitialMembership, MembershipError};
use quorate_pki::PkiError;
use quorate_plan::revision::RevisionBump;
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::api::connections::ConnectionOrigin;
use super::api::listener::{serve, serve_socket};
use super::api::{ApiLimits, ApiServer, LocalMember, peers};
use super::auth::token::TokenSigner;
use super::engine::error::EngineError;
use super::engine::handle::Engine;
use super::engine::image_upkeep::ImagePolicy;
use super::engine::state::EngineSettings;
use super::flags::{self, FlagError, ListenAddress, ServerFlags};
use super::log::{self, LogLevel, log};
use super::remote::error::DatabaseError;
use super::remote::local_copy::{self, CopyError, CopySpec};
use super::remote::pool::ConnectionPool;
use super::remote::servers::ServerMetadata;
use super::remote::set_aside;
use super::remote::tables::SharedDatabase;
use super::store::{self, SqliteStore, StoreError, StoreIdentity};
use super::{VERSION, auto_compaction};

/// How long a shutdown waits for the calls in flight. Streams that are still open after this time are closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the writer may take to stop, including a checkpoint of the whole write-ahead log. The launcher kills this
/// process after 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);
/// How long this process must have run before it may re-execute itself. An earlier failure exits instead, so that the
/// launcher's backoff applies.
const REEXEC_UPTIME_THRESHOLD: Duration = Duration::from_millis(500);
/// The pause between two attempts to reach the shared database.
const DATABASE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why the process exits with a failure.
#[derive(Debug, thiserror::Error)]
enum ChildError {
    #[error(transparent)]
    Flag(#[from] FlagError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Tls(#[from] PkiError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error("cannot listen on {0}")]
    Listen(String, #[source] std::io::Error),
    #[error("{} contains etcd data, not an SQL datastore", .0.display())]
    OfEtcd(std::path::PathBuf),
    #[error("operating system error: {0}")]
    System(#[from] std::io::Error),
    #[error("{} does not contain a valid database address", .0.display())]
    Address(std::path::PathBuf),
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error("the database contains no cluster data")]
    Empty,
    /// The engine failed, either during startup or while serving.
    #[error(transparent)]
    Refused(#[from] EngineError),
}

impl ChildError {
    /// Checks whether the shared database's journal no longer continues from the local copy. The next start determines
    /// why, and how to recover.
    fn is_outdated(&self) -> bool {
        matches!(self, Self::Refused(EngineError::Database(error)) if matches!(**error, DatabaseError::Trimmed(_) | DatabaseError::WentBack { .. }))
    }

    /// Checks whether the local SQLite file is damaged, or was deleted or replaced while in use.
    fn is_damage(&self) -> bool {
        match self {
            Self::Store(error) | Self::Copy(CopyError::Store(error)) => error.is_damaged(),
            Self::Refused(EngineError::Store(error)) => {
                error.is_damaged() || matches!(**error, StoreError::Replaced(_))
            }
            _ => false,
        }
    }

    /// Returns a report for the launcher if the error is permanent, which means that a restart would fail in the same
    /// way.
    fn permanent_error_report(&self) -> Option<ErrorReport> {
        match self {
            Self::Store(error) if error.is_permanent() => Some(ErrorReport::of(error)),
            Self::Refused(EngineError::Store(error)) if error.is_permanent() => Some(ErrorReport::of(&**error)),
            Self::Refused(EngineError::Database(error)) if error.is_permanent() => Some(ErrorReport::of(&**error)),
            Self::Database(error) | Self::Copy(CopyError::Database(error)) if error.is_permanent() => {
                Some(ErrorReport::of(error))
            }
            _ => None,
        }
    }
}

/// Runs the server until it is stopped or fails. `arguments` are the command-line arguments after `etcd-over-sql`.
///
/// If the local copy of a shared database becomes outdated or damaged, the process re-executes itself with the same
/// process ID.
pub fn run(arguments: &[String]) -> ExitCode {
    let (questions, given): (Vec<_>, Vec<_>) =
        arguments.iter().cloned().partition(|one| matches!(one.trim_start_matches('-'), "version" | "help"));
    if questions.iter().any(|one| one.ends_with("help")) {
        flags::names().for_each(|name| print_line(&format!("  --{name}")));
        return ExitCode::SUCCESS;
    }

    let flags = match ServerFlags::parse(&given) {
        Ok(flags) => flags,
        Err(error) => {
            let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("{error}\n").as_bytes());
            return ExitCode::from(2);
        }
    };
    if !questions.is_empty() {
        print_line(&format!("etcd Version: {VERSION}\nquorate: {}", env!("CARGO_PKG_VERSION")));
        return ExitCode::SUCCESS;
    }

    log::set_min_level(flags.log_level);
    // A panic in any thread ends the process, as it does in Go. The launcher logs the reason and restarts the process.
    std::panic::set_hook(Box::new(|panic| {
        log(LogLevel::Fatal, "internal error", &[("error", panic)]);
        std::process::exit(2);
    }));

    let begun = clock::monotonic();
    let copy = flags.shared.is_some().then(|| flags.data_dir.join(DataDir::MEMBER_NAME));
    let served = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(ChildError::from)
        // The runtime must never shut down, because the writer thread would panic if it were still using a timer.
        .and_then(|runtime| ManuallyDrop::new(runtime).block_on(Box::pin(serve_until_stopped(flags))));

    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The local copy of a shared database is only a cache, so a damaged copy can be fetched again.
            let is_refetched = error.is_damage() && copy.is_some_and(|member| set_aside::mark_damaged(&member).is_ok());
            if (error.is_outdated() || is_refetched) && begun.elapsed() > REEXEC_UPTIME_THRESHOLD {
                log(LogLevel::Info, "the local copy can no longer be used; restarting", &[("reason", &error)]);
                // `exec` keeps the process ID, so the launcher does not see a crash. It returns only if it fails.
                let failure = Command::new("/proc/self/exe").args(SQL_SERVER_ARGS).args(arguments).exec();
                log(LogLevel::Error, "cannot restart the process", &[("error", &failure)]);
            }

            let why: Vec<String> = causes(&error).map(ToString::to_string).collect();
            let why = why.join(": ");
            let report = if is_refetched { None } else { error.permanent_error_report() };
            let report = report.and_then(|report| serde_json::to_string(&report).ok());

            let mut fields: Vec<(&str, &dyn std::fmt::Display)> = Vec::new();
            if !why.is_empty() {
                fields.push(("error", &why));
            }
            fields.extend(report.iter().map(|report| (ErrorReport::FIELD, report as &dyn std::fmt::Display)));
            log(LogLevel::Fatal, &error.to_string(), &fields);
            ExitCode::FAILURE
        }
    }
}

/// Prints a line to standard output, and ignores a closed pipe.
fn print_line(text: &str) {
    let _ = std::io::Write::write_all(&mut std::io::stdout(), format!("{text}\n").as_bytes());
}

async fn serve_until_stopped(flags: ServerFlags) -> Result<(), ChildError> {
    flags.check_complete()?;
    let mut terminated = signal(SignalKind::terminate())?;
    for name in &flags.ignored {
        log(LogLevel::Warn, "this setting has no effect with an SQL datastore", &[("setting", name)]);
    }

    let member = flags.data_dir.join(DataDir::MEMBER_NAME);
    let settings =
        EngineSettings { quota: flags.quota, shortest_lease: flags.shortest_lease(), election_timeout: flags.election };
    let begun = clock::monotonic();
    let engine = if let Some(file) = &flags.shared {
        tokio::select! {
            engine = open_local_copy(&flags, &member, settings, file) => engine?,
            // A shutdown must not wait for an unreachable database.
            _ = terminated.recv() => return Ok(()),
        }
    } else {
        create_if_missing(&flags, &member)?;
        Engine::open(&member, settings)?
    };
    if flags.bump_revision_to > engine.header().revision {
        engine.bump_revision(RevisionBump { by: 1, above: flags.bump_revision_to - 1 }).await?;
    }

    let header = engine.header();
    let took = begun.elapsed();
    let loaded: [(&str, &dyn std::fmt::Display); 3] =
        [("revision", &header.revision), ("keys", &engine.key_count()), ("took", &format!("{took:?}"))];
    log(LogLevel::Info, "loaded the datastore", &loaded);

    let is_secure = flags.client_listeners.iter().chain(&flags.metrics_listeners).any(|listener| listener.is_secure);
    let tls = if is_secure { Some(Arc::new(flags.tls.server_config()?)) } else { None };

    let (stopping, is_stopping) = watch::channel(false);
    let limits = ApiLimits {
        request_bytes: flags.request_bytes,
        txn_operations: flags.txn_operations,
        progress_interval: flags.progress_interval,
    };
    let one = LocalMember {
        name: flags.name.clone(),
        peer_urls: flags.peer_urls.clone(),
        client_urls: flags.client_urls.clone(),
    };
    let tokens = TokenSigner::new(flags.login_key.clone(), header.cluster_id)?;
    let api = ApiServer::new(engine.clone(), limits, one, tokens, is_stopping);

    let client_port = api.client_port(flags.concurrent_streams);
    let metrics_port = api.metrics_port();
    if is_secure && flags.tls.authority.is_some() {
        client_port.recognize_servers(flags.tls.cluster_verifier()?);
    }

    for (listeners, port) in [(&flags.client_listeners, &client_port), (&flags.metrics_listeners, &metrics_port)] {
        for ListenAddress { is_secure, address } in listeners {
            let listener =
                TcpListener::bind(address).await.map_err(|source| ChildError::Listen(address.to_string(), source))?;
            let tls = if *is_secure { tls.clone() } else { None };
            tokio::spawn(serve(listener, tls, port.clone()));
        }
    }

    let open_sockets = flags.client_sockets.iter().map(|path| (path, ConnectionOrigin::Relayed));
    for (path, origin) in open_sockets.chain(flags.login_socket.iter().map(|path| (path, ConnectionOrigin::MustLogIn)))
    {
        // An earlier run leaves its socket behind.
        durable::remove_file(path)?;
        let listener =
            UnixListener::bind(path).map_err(|source| ChildError::Listen(path.display().to_string(), source))?;
        tokio::spawn(serve_socket(listener, origin, client_port.clone()));
    }

    // The launcher waits for this line, which etcd logs when it is ready.
    log(LogLevel::Info, "serving client traffic", &[]);

    // The engine's tasks keep running during the drain, because the calls in flight need them.
    let drained = async {
        terminated.recv().await;
        stopping.send_replace(true);
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, client_port.drain()).await;
    };
    let ended = tokio::select! {
        () = drained => Ok(()),
        refusal = engine.run() => Err(ChildError::Refused(refusal)),
        () = auto_compaction::run(&engine, flags.compaction) => Ok(()),
        () = peers::connect_to_others(&engine, &flags.tls) => Ok(()),
        () = engine.store_images(ImagePolicy { entries: flags.snapshot_count }) => Ok(()),
    };

    log(LogLevel::Info, "stopping", &[]);
    stopping.send_replace(true);
    if ended.is_ok() {
        let _ = tokio::time::timeout(STOP_TIMEOUT, engine.stop()).await;
    }
    ended
}

/// Opens the local copy of a shared database, and fetches it first if necessary. `file` contains the database's
/// address. Retries indefinitely while the database is unavailable, and fetches a damaged copy again once.
///
/// If the database is empty, creates a cluster in it, or fails if `initial-cluster-state` is `existing`.
async fn open_local_copy(
    flags: &ServerFlags,
    member: &Path,
    settings: EngineSettings,
    file: &Path,
) -> Result<Engine, ChildError> {
    let shared = read_small(file).ok().and_then(|text| SharedDatabaseConfig::of_json(&text));
    let pool =
        shared.and_then(|shared| Some(ConnectionPool::new(Arc::new(shared.endpoint().ok()?), shared.connections)));
    let database: Arc<dyn SharedDatabase> = pool.ok_or_else(|| ChildError::Address(file.into()))?;

    let name = flags.name.clone();
    let peer_urls = flags.peer_urls.clone();
    let client_urls = flags.client_urls.clone();
    let facts = ServerMetadata {
        name,
        peer_urls,
        client_urls,
        forward_key: hex::encode(random_bytes::<16>()?),
        ..ServerMetadata::default()
    };

    let spec = CopySpec { member, name: &flags.name, peer_urls: &flags.peer_urls };
    let mut may_refetch = true;
    loop {
        let opened = async {
            if !local_copy::ensure(&database, spec).await? {
                // The launcher bootstraps the cluster before it starts this process, so only a standalone run does it
                // here.
                if !flags.is_new {
                    return Err(ChildError::Empty);
                }
                local_copy::bootstrap(
                    &mut *database.clone().tables(),
                    random_bytes::<8>().map(u64::from_be_bytes)?,
                    &[],
                )
                .await?;
                local_copy::ensure(&database, spec).await?.then_some(()).ok_or(ChildError::Empty)?;
            }

            let member = member.to_path_buf();
            let database = database.clone();
            let facts = facts.clone();
            let open = move || Engine::open_replica(&member, settings, database, facts);
            let engine = blocking(open).await.map_err(std::io::Error::other)??;
            engine.register().await;
            if let Err(error) = engine.bump_past_replaced_copy(flags.revision_bump).await {
                engine.stop().await;
                return Err(error.into());
            }
            Ok(engine)
        };

        let why = match opened.await {
            Err(error) if error.is_damage() && std::mem::take(&mut may_refetch) => {
                set_aside::mark_damaged(member)?;
                continue;
            }
            Err(ChildError::Database(error) | ChildError::Copy(CopyError::Database(error))) if error.is_transient() => {
                error.to_string()
            }
            Err(ChildError::Refused(EngineError::Database(error))) if error.is_transient() => error.to_string(),
            Err(ChildError::Refused(error @ EngineError::TimedOut)) => error.to_string(),
            done => return done,
        };

        log(LogLevel::Warn, "waiting for the database", &[("error", &why)]);
        tokio::time::sleep(DATABASE_RETRY_INTERVAL).await;
    }
}

/// Creates the SQLite file for a new cluster if the file is missing.
///
/// # Errors
/// Fails if the file is missing and either `initial-cluster-state` is `existing` or `member` contains etcd's data.
fn create_if_missing(flags: &ServerFlags, member: &Path) -> Result<(), ChildError> {
    if member.join(SQLITE_FILE).exists() {
        return Ok(());
    }
    if member.join("snap").join("db").exists() {
        return Err(ChildError::OfEtcd(member.to_path_buf()));
    }
    if !flags.is_new {
        return Err(StoreError::Missing(member.to_path_buf()).into());
    }
    durable::create_dir(member, durable::PRIVATE_DIR_MODE)?;
    let membership = InitialMembership::new(&[(flags.name.clone(), flags.peer_urls.clone())], &flags.cluster_token)?;
    let member_id = membership.ids().next().unwrap_or_default();
    let identity = StoreIdentity { cluster_id: membership.cluster_id, member_id };
    SqliteStore::create(member, identity, |connection| {
        for one in &membership.members {
            store::set_pair(connection, "members", one.key().as_bytes(), one.json().as_bytes())?;
        }
        store::set_pair(connection, "meta", b"confState", membership.conf_state_json().as_bytes())
    })?;
    Ok(())
}
