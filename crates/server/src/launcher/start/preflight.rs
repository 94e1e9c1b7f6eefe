//! Decides whether a server can start with the data that it has, and never changes anything.
//!
//! A real start calls [`decide`] once it has repaired what it can. The dry run and `quorate doctor` call
//! [`check_data`], which predicts the result of those repairs, and then makes the same decision.

use std::path::PathBuf;

use quorate_base::datadir::{DataDir, lock};
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_base::job::blocking;
use quorate_base::random::random_hex;
use quorate_config::Config;
use quorate_etcd::binary;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::data_state;
use quorate_pki::token_state::TokenState;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::start::{self, DataState, StartDecision, StartFacts, StartPlan};
use quorate_recovery::adopt;
use quorate_recovery::known_backups::{self, KnownSnapshots};
use quorate_recovery::offline::is_restore_unfinished;
use quorate_snapshot::save::check_own_dir;
use quorate_snapshot::{data_checks, share};

use crate::launcher::start::empty_start::StartStep;
use crate::launcher::start::host_checks::{self, HostCheckError};
use crate::launcher::start::{clone_detection, empty_start, removed};

const WILL_COPY: &str = "this server has no data, and will copy it from the other servers. If none of them has the \
    data, it waits, and `quorate status` says what to do";

/// The state of the data directory after any interrupted recovery has been finished or rolled back.
pub(super) struct DiskState {
    /// The contents of `cluster.json`.
    pub(super) remembered: Option<ClusterRecord>,
    pub(super) state: DataState,
    /// Whether the shared database already holds a cluster, in which case starting without data does not create an
    /// empty cluster.
    pub(super) joins_database: bool,
}

/// Reads the cluster record and the state of etcd's data.
pub(super) fn read_disk_state(data: &DataDir) -> Result<DiskState, AppError> {
    let state = data_checks::offline_data_state(data)?;
    Ok(DiskState { remembered: record_file::load(data)?, state, joins_database: false })
}

/// Collects the inputs of the start decision, apart from the newest backup.
pub(super) fn start_facts(config: &Config, data: &DataDir, found: &DiskState) -> Result<StartFacts, AppError> {
    let new_cluster = config.new_cluster || found.joins_database;
    // Never start an etcd next to an external one, because the setting may have been lost by accident.
    if found.state != DataState::Present && !new_cluster && data.external().exists() {
        return Err(WasExternal(config.invocation.server("--new-cluster")).into());
    }
    Ok(StartFacts {
        cluster: found.remembered.clone(),
        data: found.state,
        name: data.member_name(),
        new_cluster,
        joins: !config.servers.is_empty(),
        is_server_empty: config.is_server_empty && !config.cluster_init,
        is_founder: config.is_founder(),
        expects_others: config.cluster_init || !config.servers.is_empty(),
        node_name: config.node_name.clone(),
        newest: None,
        // The token state is first written once the CAs have been stored in etcd, so it proves that etcd has run.
        has_served: TokenState::load(data).is_ok_and(|token| token.generation > 0),
        database: Some(data.etcd_bolt()).filter(|database| database.is_file()),
        data_dir: data.root().to_path_buf(),
        invocation: config.invocation.clone(),
        random: random_hex().map_err(HostCheckError::Random)?,
    })
}

/// The data directory belongs to a server that has monitored an external etcd.
#[derive(Debug, thiserror::Error)]
#[error("this server was backing up an external etcd, but `datastore-endpoint` no longer names one")]
struct WasExternal(String);

diagnostic! { WasExternal {
    Self(start) => EtcdExternal("set datastore-endpoint again. To start a new, empty etcd here instead, run: {start}"),
}}

/// Checks whether the decision depends on the backups. A server that turns to other servers does not need them, and a
/// founder looks for them later.
pub(super) fn needs_backups(facts: &StartFacts) -> bool {
    let joins =
        start::plan(facts).is_ok_and(|plan| matches!(plan.decision, StartDecision::Join | StartDecision::Found));
    facts.data != DataState::Present && !facts.new_cluster && !joins
}

/// Adds the backups to `facts`, and decides whether to resume, create, join or restore a cluster, or to refuse.
pub(super) fn decide(
    config: &Config,
    facts: &mut StartFacts,
    known: &KnownSnapshots,
) -> Result<StartStep<StartPlan>, ErrorReport> {
    facts.newest.clone_from(&known.newest);
    if let Some(backup) = empty_start::backup_to_restore(config, facts) {
        return Ok(StartStep::RestoreFirst(backup));
    }
    let plan = start::plan(facts).map_err(|refusal| known.explain(&refusal, config))?;
    if let Some(file) = &config.adopted_file
        && plan.decision == StartDecision::NewCluster
        && !facts.new_cluster
    {
        let file = file.clone();
        let data_dir = facts.data_dir.clone();
        return Err(ErrorReport::of(&WasAdopted { file, data_dir, start: config.invocation.server("--new-cluster") }));
    }
    Ok(StartStep::Ready(plan))
}

/// The clients of an adopted cluster may need no certificate, so they would not notice that it has been replaced.
#[derive(Debug, thiserror::Error)]
#[error("{} shows that this server has adopted a cluster, but {} has no data", file.display(), data_dir.display())]
struct WasAdopted {
    file: PathBuf,
    data_dir: PathBuf,
    start: String,
}

diagnostic! { WasAdopted {
    Self { start, .. } => DataLost(
        "check that the disk is mounted, and that data-dir points to it. If the data is lost, run: quorate restore. To \
         start a new, empty cluster instead, run: {start}"
    ),
}}

/// What a server would do at its next start, if it would not just resume.
#[derive(Debug)]
pub struct StartNotice {
    pub what: String,
}

#[derive(Debug, thiserror::Error)]
#[error("this server's etcd data is damaged: {0}")]
struct DamagedData(String);

diagnostic!(DamagedData => DataIncomplete("recover the server from its backups: quorate restore"));

/// Predicts the next start. Returns `None` if the server would resume with its data, and fails if it would not start.
pub(in crate::launcher) async fn check_data(config: &Config, data: &DataDir) -> Result<Option<StartNotice>, AppError> {
    let notice = |what: &str| Ok(Some(StartNotice { what: what.to_owned() }));
    if adopt::check_start(config, data)?.is_some() {
        return notice("this server will take over the member of this host's etcd, once that etcd has stopped");
    }

    let is_running = lock::is_taken(data);
    let datastore = binary::datastore(config, data);
    // This also checks who owns the files, which matters if `etcd-user` has changed.
    let state = if is_running { data_state(data)? } else { data_checks::offline_data_state(data)? };
    let found = DiskState { remembered: record_file::load(data)?, state, joins_database: false };

    if is_restore_unfinished(data)? {
        return notice("this server will first finish or roll back a reset or restore");
    }
    quorate_recovery::unserved::check_not_blocked(config)?;
    if datastore.is_shared() {
        let what = "this server has no local copy, so its start depends on the shared database";
        return if state == DataState::Present { Ok(None) } else { notice(what) };
    }
    if removed::returning_member(data, config).await?.is_some() {
        return notice("this server was removed from its cluster, and will join it again");
    }

    let record = found.remembered.clone().unwrap_or_default();
    if state == DataState::Present {
        if datastore.is_etcd() {
            clone_detection::own_identity(data, &record).await?;
        }
        let stored = data.clone();
        if !is_running && let Some(fault) = blocking(move || data_checks::find_fault(&stored)).await?? {
            if record.member_count() > 1 {
                return notice("this server's data is damaged, so it has to copy the other servers' data");
            }
            return Err(DamagedData(fault.message_with_causes()).into());
        }
    }

    let mut facts = start_facts(config, data, &found)?;
    let searches = needs_backups(&facts) || (state != DataState::Present && facts.is_founder && !record.was_healthy());
    let known = if searches { known_backups::newest(config, data).await } else { KnownSnapshots::default() };
    let decision = match decide(config, &mut facts, &known)? {
        StartStep::RestoreFirst(backup) => {
            return notice(&format!("no data yet; this server will restore {backup}"));
        }
        StartStep::Ready(plan) => plan.decision,
    };

    if decision == StartDecision::NewCluster {
        host_checks::check_space(data, true)?;
        if let Some(dir) = config.snapshot.dir.clone() {
            blocking(
                move || if share::check(&dir).is_ok() && dir.exists() { check_own_dir(&dir).map(drop) } else { Ok(()) },
            )
            .await??;
        }
    }

    match decision {
        StartDecision::Resume => Ok(None),
        StartDecision::NewCluster if found.remembered.is_none() && empty_start::is_undecided(config, &known) => {
            notice("no data yet; this server will wait until it can search the bucket for backups")
        }
        StartDecision::NewCluster => notice("no data yet; this server will create a new, empty cluster"),
        StartDecision::Found => match decide(config, &mut facts.without_founders(), &known) {
            Ok(StartStep::Ready(_)) => notice("no data yet; this server will join the other servers"),
            Ok(StartStep::RestoreFirst(backup)) => {
                notice(&format!("no data yet; unless it joins a cluster, this server will restore {backup}"))
            }
            // The refusal only applies if no other server has the data, and the waiting server then reports it.
            Err(_) => notice(WILL_COPY),
        },
        StartDecision::Join if record.was_healthy() => notice(WILL_COPY),
        StartDecision::Join => notice("no data yet; this server will join the other servers"),
    }
}
