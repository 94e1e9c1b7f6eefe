//! Everything that happens before etcd first starts. The startup fixes what it safely can, refuses to continue if that
//! would do harm, and warns about the rest.
//!
//! Start reading at [`prepare`]. It runs these steps, and each of them can fail the start:
//!
//! 1. `lock_and_clean_up` locks the data directory and stops any orphaned etcd. After `quorate adopt`,
//!    `adopt::take_over` then moves the member's data here.
//! 2. `resolve_interrupted_recovery` finishes or rolls back an interrupted reset or restore. `ca_recovery` then
//!    recovers missing CAs, and the certificates get any new names and addresses. `separate_cluster` sets an unused
//!    cluster aside if the server has since been told to join or restore another cluster.
//! 3. `verify_or_retire_data` checks that this server is still a member (`removed`), that no other server has the same
//!    identity (`clone_detection`), and that its data still belongs to the cluster (`rejoin`). The other servers
//!    usually confirm this immediately. If a check fails, the data is retired or the start fails.
//! 4. `decide_start` chooses whether to resume, create a cluster, join a cluster, or refuse to start.
//!    `preflight` has the part that changes nothing, which the dry run and `quorate doctor` also use.
//!    `empty_start` keeps it from creating a cluster beside backups, and selects the backup for `restore-if-new`.
//! 5. `ports` and `host_checks` check the ports, the clock, the free space and the disk. `advertised_host` checks
//!    that the other servers can reach a new `advertise-host`.
//! 6. The embedded etcd that matches the data is selected, and `check_version` checks that it can read the data. A
//!    snapshot is saved before a different minor version starts.
//! 7. `start_mode` sets up the certificates and the token. A new server joins a cluster (`join`), bootstraps a cluster
//!    with other servers (`founders`), or gets the CAs from a shared database (`shared_database`).
//!
//! Before these steps, `token_file` waits for the token. A step that hits a temporary problem waits for it to clear,
//! and uses `log_throttle` to limit its log lines.

mod advertised_host;
pub(in crate::launcher) mod clone_detection;
pub(crate) mod dry_run;
pub(in crate::launcher) mod empty_start;
mod founders;
pub(in crate::launcher) mod fsync_probe;
pub(crate) mod host_checks;
mod join;
mod join_retry;
pub(in crate::launcher) mod ports;
pub(in crate::launcher) mod preflight;
pub(in crate::launcher) mod rejoin;
pub(in crate::launcher) mod remote_listener;
pub(in crate::launcher) mod removed;
pub(in crate::launcher) mod separate_cluster;
pub(in crate::launcher) mod snapshot_dir;
pub(in crate::launcher) mod start_mode;
pub(in crate::launcher) mod token_file;
mod upgrade;

use std::net::TcpListener;
use std::time::Duration;

use crate::launcher::start::preflight::{DiskState, read_disk_state, start_facts};
use quorate_base::datadir::{DataDir, SQLITE_FILE, lock};
use quorate_base::durable::{DirError, PRIVATE_FILE_MODE};
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::version::EtcdVersion;
use quorate_base::{clock, durable, log_failure, systemd};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::binary;
use quorate_etcd::binary::InstalledEtcd;
use quorate_etcd::data_state::data_version;
use quorate_etcd::settings::MemberStartOptions;
use quorate_pki::token_holder::TokenHolder;
use quorate_pki::{CertificateExpiry, certificates};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::history::served::ServedTimelines;
use quorate_plan::rejoin::DivergedCluster;
use quorate_plan::start::{DataState, StartDecision, StartFacts, StartPlan};
use quorate_plan::{etcd_version, start};
use quorate_recovery::data_lock::{lock_data, log_fixes};
use quorate_recovery::journal::RecoveryJournal;
use quorate_recovery::known_backups::KnownSnapshots;
use quorate_recovery::shared_database::CopyState;
use quorate_recovery::workspace::RecoveryDirs;
use quorate_recovery::{adopt, ca_recovery, known_backups, set_aside, shared_database, swap, vote};
use quorate_services::restore_all::service;
use quorate_snapshot::catalog::served;
use quorate_snapshot::data_checks;

use crate::launcher::start::advertised_host::KeptHost;
use crate::launcher::start::empty_start::StartStep;
use crate::launcher::start::host_checks::{check_host, check_network};
use crate::launcher::start::ports::RemotePortNeed;
use crate::launcher::start::rejoin::RejoinOutcome;
use crate::launcher::start::remote_listener::{RemoteListener, RemotePort};
use crate::launcher::start::start_mode::StartContext;
use crate::launcher::start::upgrade::ChosenEtcd;

/// The result of the startup steps, with everything that is needed to create the services and start etcd.
pub(crate) struct PreparedStart {
    /// The lock on the data directory.
    pub(crate) lock: lock::DataDirLock,
    /// The etcd to run, which matches the data or the cluster that this server joins.
    pub(crate) etcd: InstalledEtcd,
    pub(crate) identity: MemberStartOptions,
    pub(crate) epoch: u64,
    /// The record of the cluster that this server is about to create or join.
    pub(crate) intended: Option<ClusterRecord>,
    /// The contents of `cluster.json` before this start.
    pub(crate) remembered: Option<ClusterRecord>,
    /// The state of etcd's data at the time of the start decision.
    found: DataState,
    /// When each certificate expires.
    pub(crate) expiries: Vec<CertificateExpiry>,
    /// The CA certificates that etcd will load.
    pub(crate) authorities: Vec<Vec<u8>>,
    pub(crate) fsync_p99: Duration,
    pub(crate) metrics_listener: TcpListener,
    pub(crate) token: TokenHolder,
    /// The remote listener, if it is open.
    pub(crate) remote: Option<RemoteListener>,
    /// Whether the remote listener has to be opened later, because another program is using its port.
    pub(crate) opens_remote_later: bool,
    /// The number of bytes to copy, if this server is joining a cluster.
    pub(crate) copy: Option<u64>,
    /// The number of founders that systemd's start job waits for, if this start creates the cluster.
    pub(crate) awaited_founders: Option<usize>,
    /// The size in bytes of restored data that the servers have not yet committed or rolled back, if there is any.
    pub(crate) undecided: Option<u64>,
    /// Set if other servers are serving a different incarnation of the cluster.
    pub(crate) other_life: Option<DivergedCluster>,
    /// Set if the server must keep its previous `advertise-host`.
    pub(crate) kept_host: Option<KeptHost>,
    /// Set if the server must keep its previous version of etcd.
    pub(crate) postponed_upgrade: Option<ErrorReport>,
}

/// Finishes or rolls back an interrupted reset or restore. If the servers have not yet decided about a cluster-wide
/// restore, returns its journal. etcd must then run on the restored data with clients locked out.
async fn resolve_interrupted_recovery(config: &Config, data: &DataDir) -> Result<Option<RecoveryJournal>, AppError> {
    if vote::is_about_to_try(data)?
        && let Some(why) = shared_database::prepare_staged_restore(config, data).await
    {
        log_failure!(error, why.clone(), "cannot test the restored data; keeping the previous data");
        vote::roll_back_alone(data, why)?;
    }
    let undecided = match vote::reconcile(data) {
        // The other servers decide without this server if it does not start on the restored data in time.
        Err(failure) if service::learn_decision(config, data).await? => {
            log_failure!(
                warn,
                failure.to_report(),
                "cannot test the restored data; the other servers decided the outcome without this server"
            );
            vote::reconcile(data)?
        }
        settled => settled?,
    };
    if undecided.is_none() {
        swap::resume(data)?;
    }
    certificates::close(data)?;
    Ok(undecided)
}

/// Runs all startup steps, each of which can fail the start. `etcd` is the etcd that was found before the data
/// directory was locked, `grace` is how long an orphaned etcd may take to stop, and `monitoring` is the monitoring
/// listener if it is already bound. `on_locked` is called as soon as the data directory is locked.
pub(crate) async fn prepare(
    config: &Config,
    data: &DataDir,
    etcd: &InstalledEtcd,
    grace: Duration,
    monitoring: Option<TcpListener>,
    on_locked: impl FnOnce(),
) -> Result<StartStep<PreparedStart>, AppError> {
    let lock = lock_and_clean_up(config, data, grace).await?;
    adopt::take_over(config, data).await?;
    on_locked();

    // A restore in this process may have come after the configuration was loaded.
    let mut config = config.clone();
    config.avoid_suspect_folder();
    let config = &config;

    let undecided = resolve_interrupted_recovery(config, data).await?;
    ca_recovery::recover(config, data).await?;
    if let StartStep::RestoreFirst(backup) = Box::pin(separate_cluster::leave_if_unused(config, data)).await? {
        return Ok(StartStep::RestoreFirst(backup));
    }
    add_new_names(config, data).await?;

    let (mut found, settled) = verify_or_retire_data(config, data, undecided.as_ref()).await?;
    let (plan, facts) = match Box::pin(decide_start(config, data, &mut found)).await? {
        StartStep::Ready(decided) => decided,
        StartStep::RestoreFirst(backup) => return Ok(StartStep::RestoreFirst(backup)),
    };

    let need =
        if settled.remote.is_some() { RemotePortNeed::No } else { remote_port_need(config, data, &plan, &found) };
    let ports = ports::claim(config, need, monitoring).await?;
    let fsync_p99 = check_host(config, data, plan.decision != StartDecision::Resume)?;

    let etcd = match plan.decision {
        // Check the version again, because finishing an interrupted recovery may have replaced the data.
        StartDecision::Resume => etcd.for_data(config, data, data_version(data, found.remembered.as_ref())).await?,
        StartDecision::NewCluster | StartDecision::Found => etcd.for_data(config, data, None).await?,
        // The join determines the version.
        StartDecision::Join => etcd.clone(),
    };

    let changes_version = check_version(data, &plan, &found, etcd.version)?;
    let ChosenEtcd { etcd, postponed_upgrade } = match &found.remembered {
        Some(record) if changes_version => Box::pin(upgrade::save_before_change(config, data, record, etcd)).await?,
        _ => ChosenEtcd { etcd, postponed_upgrade: None },
    };

    let mut kept_host = None;
    if plan.decision == StartDecision::Resume {
        warn_about_ignored_servers(config, found.remembered.as_ref());
        let runs_raft = undecided.is_none() && binary::datastore(config, data).is_etcd();
        if runs_raft && let Some(record) = &found.remembered {
            kept_host = advertised_host::check_change(config, data, record).await?;
        }
    }

    let start = StartContext {
        config: &with_kept_host(config.clone(), kept_host.as_ref()),
        data,
        plan: &plan,
        facts: &facts,
        found: found.state,
        remembered: found.remembered.as_ref(),
        etcd: &etcd,
        is_gated: undecided.is_some(),
        others_serve: settled.others_serve,
    };
    let bound = ports.remote.map_or(RemotePort::Closed, RemotePort::Bound);
    let begun = match Box::pin(start.resolve(settled.remote.map_or(bound, RemotePort::Open))).await? {
        StartStep::Ready(begun) => begun,
        StartStep::RestoreFirst(backup) => return Ok(StartStep::RestoreFirst(backup)),
    };

    Ok(StartStep::Ready(PreparedStart {
        lock,
        etcd: begun.etcd,
        epoch: begun.intended.as_ref().map_or(plan.epoch, |record| record.epoch),
        intended: begun.intended,
        remembered: found.remembered,
        found: found.state,
        identity: begun.identity,
        expiries: begun.certificates.expiries,
        authorities: begun.certificates.authorities,
        fsync_p99,
        metrics_listener: ports.metrics,
        token: begun.token,
        opens_remote_later: need == RemotePortNeed::Wanted && begun.remote.is_none(),
        remote: begun.remote,
        copy: begun.copy,
        awaited_founders: begun.founders.filter(|count| *count > 1 && systemd::is_service()),
        undecided: undecided.map(|journal| journal.expected.map_or(0, |data| data.size)),
        other_life: settled.other_life,
        kept_host,
        postponed_upgrade,
    }))
}

/// Returns the configuration with which the server runs, which has the previous `advertise-host` if that was kept.
pub(crate) fn with_kept_host(config: Config, kept: Option<&KeptHost>) -> Config {
    match kept {
        Some(kept) => Config { advertise_host: kept.name.clone(), ..config },
        None => config,
    }
}

/// Adds new names and addresses to the certificates before the other servers see them, because they would not trust a
/// server that has moved. Failures are left to `start_mode`, which checks the certificates in full.
async fn add_new_names(config: &Config, data: &DataDir) -> Result<(), AppError> {
    let data = data.clone();
    let names = config.certificate_names();
    let has_right_time = matches!(host_checks::check_clock(&data), Ok(None));
    if has_right_time && let Err(error) = blocking(move || certificates::add_missing_names(&data, &names)).await? {
        tracing::debug!(%error, "cannot renew the certificates yet");
    }
    Ok(())
}

/// Checks that this server is still a member, that no other server has the same identity, and that its data still
/// belongs to the cluster. Data that fails a check is retired if the server may rejoin.
async fn verify_or_retire_data(
    config: &Config,
    data: &DataDir,
    undecided: Option<&RecoveryJournal>,
) -> Result<(DiskState, RejoinOutcome), AppError> {
    let look = || {
        let found = read_disk_state(data)?;
        check_network(config, found.remembered.as_ref())?;
        Ok::<_, AppError>(found)
    };

    if let Some(journal) = undecided {
        // Do not survey the other servers yet. Their view of the cluster only matters once the restore is decided.
        return Ok((DiskState { remembered: Some(journal.after.clone()), ..look()? }, RejoinOutcome::default()));
    }

    shared_database::resume_replacing(config, data).await?;
    if binary::datastore(config, data).is_shared() {
        // The database is the source of truth, so there is no need to ask the other servers.
        return Ok((resolve_missing_copy(config, data, look()?).await?, RejoinOutcome::default()));
    }

    removed::check(data, config).await?;
    let mut found = look()?;
    if clone_detection::retire_if_clone(config, data, found.state, found.remembered.as_ref()).await? {
        found = read_disk_state(data)?;
    } else {
        // The check has recorded any previous address, so that the second check does not wait for it again.
        found.remembered = quorate_etcd::cluster::record_file::load(data)?;
    }

    let settled = rejoin::reconcile_data(config, data, found.state, found.remembered.as_ref()).await?;
    // Check again, because clones of one machine that boot together can only see each other now.
    let is_unanswered = !settled.others_serve && !config.servers.is_empty();
    if settled.is_retired
        || (is_unanswered
            && clone_detection::retire_if_clone(config, data, found.state, found.remembered.as_ref()).await?)
    {
        found = read_disk_state(data)?;
    }
    Ok((found, settled))
}

/// Decides how a server on a shared database starts if its local copy or its cluster record is missing.
async fn resolve_missing_copy(config: &Config, data: &DataDir, found: DiskState) -> Result<DiskState, AppError> {
    set_aside::retire_copies(data)?;
    let has_copy = found.state == DataState::Present && data.etcd_member().join(SQLITE_FILE).exists();
    if config.shared.is_none() || (has_copy && found.remembered.is_some()) {
        return Ok(found);
    }
    Ok(match shared_database::find_data(config, data, found.remembered.as_ref()).await? {
        CopyState::Refetched => DiskState { state: DataState::Present, ..found },
        CopyState::NotJoined => DiskState { state: DataState::Absent, joins_database: true, ..found },
        CopyState::Nowhere if has_copy => found,
        // Forget the other servers, because they cannot provide a copy.
        CopyState::Nowhere => {
            let remembered =
                found.remembered.map(|record| ClusterRecord { servers: vec![record.own_server()], ..record });
            DiskState { state: DataState::Absent, remembered, ..found }
        }
    })
}

/// Decides whether this start needs the port of the remote listener.
fn remote_port_need(config: &Config, data: &DataDir, plan: &StartPlan, found: &DiskState) -> RemotePortNeed {
    let record = found.remembered.as_ref();
    let has_others = record.is_some_and(|record| record.member_count() > 1);
    let expects_others =
        binary::datastore(config, data).is_shared() || record.is_some_and(|record| record.expects_others);
    match (has_others, config.is_remote_configured) {
        (false, false) if expects_others => RemotePortNeed::Wanted,
        (false, false) => RemotePortNeed::No,
        (false, true) if plan.decision == StartDecision::Resume => RemotePortNeed::Wanted,
        _ => RemotePortNeed::Needed,
    }
}

/// Warns if the `server` option lists servers that are not in the cluster record. The option is ignored when the server
/// has data, but unknown entries suggest that the operator meant a different cluster.
fn warn_about_ignored_servers(config: &Config, remembered: Option<&ClusterRecord>) {
    let servers = remembered.map_or_default(|record| record.servers.as_slice());
    // Never warn about a DNS name, because it cannot be matched with a recorded address here. A member that has not
    // been adopted has no URL to match.
    let is_known = |url: &ServerUrl| {
        let text = url.to_string();
        url.address().is_none()
            || config.is_own(url)
            || servers.iter().any(|server| server.is_unmanaged || server.control_url.as_deref() == Some(&text))
    };
    let unknown: Vec<String> = config.servers.iter().filter(|url| !is_known(url)).map(ToString::to_string).collect();
    if !unknown.is_empty() {
        tracing::warn!(
            event = "server-ignored",
            unknown = unknown.join(", "),
            "`server` lists unknown servers, but is ignored because this server already has data"
        );
    }
}

/// Takes exclusive control of the data directory, and removes the last refusal and any partial download.
async fn lock_and_clean_up(config: &Config, data: &DataDir, grace: Duration) -> Result<lock::DataDirLock, AppError> {
    let lock = lock_data(config, data, grace).await?;
    quorate_etcd::cluster::last_refusal::clear(data)?;
    // Another restore would have resumed this download, but the operator started the server instead.
    if data.downloads().is_dir() {
        durable::remove_dir_all(&data.downloads())?;
        tracing::info!(dir = %data.downloads().display(), "removed leftovers of an interrupted download");
    }
    Ok(lock)
}

/// Decides whether to resume, create a cluster, join a cluster, or refuse to start. If there is no data, it first looks
/// for the cluster's backups.
async fn decide_start(
    config: &Config,
    data: &DataDir,
    found: &mut DiskState,
) -> Result<StartStep<(StartPlan, StartFacts)>, AppError> {
    let mut facts = start_facts(config, data, found)?;
    durable::remove_file(&data.external())?;

    let decision = start::plan(&facts).map(|plan| plan.decision).ok();
    let needs_backups = preflight::needs_backups(&facts);
    if needs_backups {
        snapshot_dir::require(config).await?;
    }
    let mut known = if needs_backups { known_backups::newest(config, data).await } else { KnownSnapshots::default() };

    if decision == Some(StartDecision::NewCluster)
        && found.remembered.is_none()
        && empty_start::is_undecided(config, &known)
    {
        known = empty_start::wait_for_bucket(config, data, known).await;
        if binary::datastore(config, data).is_shared() {
            // Another server may have created the cluster in the meantime.
            *found = resolve_missing_copy(config, data, read_disk_state(data)?).await?;
            facts = start_facts(config, data, found)?;
        }
    }

    let plan = match preflight::decide(config, &mut facts, &known)? {
        StartStep::Ready(plan) => plan,
        StartStep::RestoreFirst(backup) => return Ok(StartStep::RestoreFirst(backup)),
    };
    if let Some(failure) = known.unseen {
        log_failure!(warn, failure.to_report(), "cannot list this server's snapshots in object storage");
    }

    if plan.decision == StartDecision::NewCluster && !found.joins_database {
        served::update(data, ServedTimelines::begin_empty)?;
        // CAs that already exist may have clients, and --new-cluster is never an accident.
        if !config.new_cluster && config.shared.is_none() && !data.certificate("server-ca").key.exists() {
            durable::write_file(&data.first_start(), b"", PRIVATE_FILE_MODE)?;
        }
    } else if found.state != DataState::Present && !found.remembered.as_ref().is_some_and(ClusterRecord::is_rejoining) {
        served::update(data, ServedTimelines::forget_data)?;
    } else if let (DataState::Present, Some(cluster)) = (found.state, &found.remembered) {
        served::check_unrecorded_run(data, cluster)?;
    }

    Ok(StartStep::Ready((plan, facts)))
}

/// Checks that this version of etcd can read the existing data, and logs the notes of the start plan. Returns true if
/// the data was last used by a different minor version.
fn check_version(data: &DataDir, plan: &StartPlan, found: &DiskState, binary: EtcdVersion) -> Result<bool, AppError> {
    for note in &plan.notes {
        tracing::warn!("{note}");
    }

    let remembered = if plan.decision == StartDecision::Resume { found.remembered.as_ref() } else { None };
    let Some((cluster, last)) = remembered.and_then(|cluster| Some((cluster, cluster.etcd_version?))) else {
        return Ok(false);
    };
    data_checks::check(data, cluster, binary)?;
    if etcd_version::changes_passwords(last, binary) && cluster.member_count() > 1 {
        tracing::warn!(
            "do not change etcd users or passwords until all servers run {}, because servers that still run {} would \
             store an empty password",
            binary.minor_text(),
            last.minor_text()
        );
    }
    Ok((last.major, last.minor) != (binary.major, binary.minor))
}

/// Retires incomplete etcd data, because a new member must start in an empty directory.
fn retire_incomplete(data: &DataDir, found: DataState) -> Result<(), DirError> {
    match found {
        DataState::NeverInitialized => {
            tracing::warn!(
                event = "first-start-interrupted",
                "db/etcd contains no data and no committed log entries; an earlier start may have been interrupted, or \
                 its files deleted"
            );
        }
        DataState::MissingWal => tracing::warn!("db/etcd contains data, but no write-ahead log to resume from"),
        DataState::Absent | DataState::Present => return Ok(()),
    }
    let Some(place) = RecoveryDirs::of(data)? else { return Ok(()) };
    if let Some(to) = place.retire(clock::unix_seconds(clock::now()))? {
        tracing::warn!(event = "data-set-aside", to = %to.display(), "moved the old data aside; starting without it");
    }
    Ok(())
}

/// Creates `server/db/etcd` and writes the member name into it, along with etcd's flags for operators to read. If the
/// server is about to create or join a cluster, that intention is recorded first.
pub(crate) fn write_identity(data: &DataDir, prepared: &PreparedStart, flags: &[String]) -> Result<(), AppError> {
    let identity = &prepared.identity;
    if let Some(intended) = &prepared.intended {
        quorate_etcd::cluster::record_file::write(data, intended)?;
        retire_incomplete(data, prepared.found)?;
    }
    log_fixes(&data.prepare_etcd()?);
    let etcd = data.open_etcd()?.ok_or_else(|| DirError::Missing(data.etcd()))?;
    etcd.write_if_changed(DataDir::NAME_NAME, identity.name.as_bytes(), PRIVATE_FILE_MODE)?;
    let head = "# For reference only. quorate writes this file on every start, and changes to it have no effect.\n";
    let text = format!("{head}{}\n", flags.join("\n"));
    etcd.write_if_changed(DataDir::CONFIG_NAME, text.as_bytes(), PRIVATE_FILE_MODE)?;
    Ok(())
}
