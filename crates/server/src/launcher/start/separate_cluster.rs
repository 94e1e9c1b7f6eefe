//! Handles a server that has created its own cluster, and has since been told to join or restore another cluster.
//!
//! If nothing has ever used its cluster, the server sets it aside, but only once another server or a backup has
//! accepted the configured token. Otherwise, the server keeps serving, and its status names the separate clusters. An
//! unused first server also starts over if it has been given a different token.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::client::{ControlCredentials, RemoteConnection, RemoteError};
use quorate_base::backoff::Backoff;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, ErrorReport, diagnostic};
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::secret::Secret;
use quorate_base::{durable, random, systemd};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::record_file;
use quorate_pki::token;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::command::CliInvocation;
use quorate_plan::initial_backup::InitialBackup;
use quorate_recovery::known_backups::OtherBackups;
use quorate_recovery::listed_servers::ListedServers;
use quorate_recovery::{first_start, known_backups};
use quorate_services::cluster::reset_watch::IncarnationState;
use quorate_services::context::ServerContext;
use quorate_services::token_copy::CopiedTokens;
use quorate_snapshot::protection::keyring;
use tokio::sync::watch;

use crate::http::remote::ServerTls;
use crate::launcher::start::empty_start::StartStep;
use crate::launcher::start::ports;
use crate::launcher::start::remote_listener::RemotePort;

const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often a running server checks the servers in `server` that are not members.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a cluster that has all of its servers checks for a separate cluster, if the last check found none.
const SETTLED_CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error("this server runs a separate cluster from {urls} in `server`, so its writes are not replicated there")]
struct SeparateCluster {
    urls: String,
    is_alone: bool,
}

diagnostic! { SeparateCluster {
    Self { is_alone: true, .. } => ClusterConflict({
        let rejoin = AdvisedAction::quorate(["server", "--rejoin"]).when(ActionCondition::KeepOtherSide).while_stopped();
        let text = format!(
            "this happens if a server is started before it is configured. Choose the cluster to keep, and configure \
             its token on every server. To set this server's data aside and join that cluster: {rejoin}"
        );
        Advice::new(text, rejoin.actions)
    }),
    Self { .. } => ClusterConflict(
        "if that server is not meant to be a member, remove its URL from `server`. To keep this side's data, follow the \
         advice in that server's status. To keep its data instead, configure its token on each server on this side, stop \
         them all, move `server` out of each data directory, and start them again"
    ),
}}

/// The only member of a cluster has kept its token, although a different token is configured.
#[derive(Debug, thiserror::Error)]
#[error(
    "the configured token is not the token of this server's cluster, so {} cannot join with it",
    if waiting.is_empty() { "other servers" } else { waiting.as_str() }
)]
struct TokenNotInUse {
    /// The URLs in `server` that are waiting for a cluster.
    waiting: String,
    token_file: Option<String>,
}

impl TokenNotInUse {
    fn advice(&self) -> Advice {
        let show = AdvisedAction::quorate(["token", "show"]);
        let mut steps =
            vec![format!("configure this server's token on every server, and restart them. To print it: {show}")];
        let mut actions = vec![show];
        if let Some(file) = &self.token_file {
            let rotate = AdvisedAction::quorate(["token", "rotate", "--token-file", file.as_str()]);
            steps.push(format!("To switch this cluster to the configured token instead: {rotate}"));
            actions.push(rotate.when(ActionCondition::KeepThisSide));
        }
        Advice::new(steps.join(". "), actions)
    }
}

diagnostic! { TokenNotInUse {
    problem if problem.waiting.is_empty() => WrongToken(problem.advice()),
    problem => ClusterConflict(problem.advice()),
}}

#[derive(Debug, thiserror::Error)]
#[error(
    "restore-if-new is set and there are backups with this server's node name, but {why}; starting would serve the \
     empty cluster from an earlier start"
)]
struct BackupsLocked {
    why: &'static str,
    invocation: CliInvocation,
}

diagnostic! { BackupsLocked {
    Self { invocation, .. } => WrongToken({
        let keep = invocation.server_action(&["--new-cluster"]).when(ActionCondition::LossAccepted);
        let text = format!(
            "set token or token-file to the cluster's newest token, and restart this server. To keep the empty \
             cluster instead: {keep}"
        );
        Advice::new(text, [keep])
    }),
}}

async fn is_unused(data: &DataDir, is_stopped: bool) -> bool {
    let data = data.clone();
    blocking(move || first_start::is_unused(&data, is_stopped)).await.unwrap_or(false)
}

fn has_other_token(config: &Config, data: &DataDir) -> bool {
    config.token.as_ref().is_some_and(|given| token::check(data, given).is_err())
}

/// Checks whether this server, if it is unused, creates its cluster again with the configured token. It does not if its
/// present token has been shown, because other servers may be about to join with that token.
pub(super) fn takes_configured_token(config: &Config, data: &DataDir) -> bool {
    let is_first = config.servers.is_empty() && (config.cluster_init || config.restore_if_new.is_some());
    // A token with the hash of a CA cannot create a cluster.
    let is_password = |given: &Secret| token::parse(given.reveal()).is_ok_and(|parts| parts.hash.is_none());
    is_first
        && config.shared.is_none()
        && config.token.as_ref().is_some_and(is_password)
        && has_other_token(config, data)
        && token::load(data).is_ok_and(|own| !CopiedTokens::load(config, data).contains(&own))
}

/// Sets an unused cluster aside if the configuration asks for another cluster. The data directory must be locked.
pub(super) async fn leave_if_unused(config: &Config, data: &DataDir) -> Result<StartStep<()>, AppError> {
    if config.new_cluster && data.first_start().exists() {
        durable::remove_file(&data.first_start())?;
    }

    let joins = config.servers.iter().any(|url| !config.is_own(url)) && data.datastore() == Some(Datastore::Etcd);
    let restores = config.restore_if_new.as_ref();
    if !(joins || restores.is_some() || config.cluster_init) || !is_unused(data, true).await {
        return Ok(StartStep::Ready(()));
    }

    let own = record_file::load(data)?.unwrap_or_default().cluster_id;
    let leaves = match restores {
        _ if joins && has_other_token(config, data) => {
            wait_until_accepted(config, data).await?;
            true
        }
        Some(_) if has_backups_to_restore(config, data, &own).await? => true,
        Some(InitialBackup::Named(name)) if !joins => return Ok(StartStep::RestoreFirst(name.clone())),
        // Only founders without data can agree on the server that restores the snapshot.
        Some(InitialBackup::Named(_)) if config.is_founder() && config.token.is_some() => {
            wait_until_accepted(config, data).await?;
            true
        }
        _ if takes_configured_token(config, data) => true,
        // With its own token, this may be the first server, which the other servers are about to join.
        _ => joins && ListedServers::ask(config, "").await.in_other_cluster(&own).next().is_some(),
    };

    if leaves {
        first_start::leave_cluster(data)?;
    }
    Ok(StartStep::Ready(()))
}

/// Checks whether the configured token opens another cluster's backups. It waits while that is unknown, and while this
/// server would join a cluster that does not continue those backups. It fails if the backups need a different token.
async fn has_backups_to_restore(config: &Config, data: &DataDir, own: &str) -> Result<bool, AppError> {
    let mut waiting = LogThrottle::default();
    let mut backoff = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
    loop {
        keyring::configure(config);
        let found = known_backups::other_clusters(config, data, own).await;
        keyring::configure_server(config);

        let (why, remedy) = match found {
            Err(failure) => (failure.to_report().message_with_causes(), "fix the access to the backups"),
            Ok(OtherBackups::None) => return Ok(false),
            Ok(OtherBackups::Locked) => {
                let why =
                    if config.token.is_some() { "the token does not open them" } else { "no token is configured" };
                return Err(BackupsLocked { why, invocation: config.invocation.clone() }.into());
            }
            Ok(OtherBackups::Opened(clusters)) => {
                let listed = ListedServers::ask(config, "").await;
                let stranger = listed.in_other_cluster(own).find(|server| !clusters.contains(&server.cluster_id));
                let Some(server) = stranger else { return Ok(true) };
                (format!("{} has a cluster that is not in the backups", server.url), "restart that server too")
            }
        };

        let why = format!("waiting to restore this unused server: {why}");
        if waiting.should_log(&why) {
            let next = format!("{remedy}. To start without a restore, unset restore-if-new and restart this server");
            tracing::warn!(event = "bucket-waiting", next, "{why}");
            systemd::waiting_for(&why, Some(&next));
        }
        backoff.wait().await;
    }
}

/// Waits until the other servers accept the configured token. Meanwhile, this server accepts that token as well,
/// because all servers may be in the same position.
async fn wait_until_accepted(config: &Config, data: &DataDir) -> Result<(), AppError> {
    let Some(password) = config.token.as_ref().map(token::password_in).transpose()? else { return Ok(()) };

    // Like a new server, this listener has no CA to show.
    let without_cas = data.clone().at(&data.tls());
    let port = ports::bind_remote(config).map_or(RemotePort::Closed, RemotePort::Bound);
    let listener = port.open(password, &without_cas, ServerTls::temporary)?.remote;
    let instance = listener.as_ref().map_or_default(|listener| listener.access.instance.clone());

    let mut waiting = LogThrottle::default();
    let mut backoff = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
    loop {
        let listed = ListedServers::ask(config, &instance).await;
        // A new cluster needs all founders, and a founder that is not configured yet would make this server exit.
        if listed.in_other_cluster("").next().is_some() || (!listed.accepting.is_empty() && listed.failures.is_empty())
        {
            break;
        }

        let cause = listed.failures.first().map_or_default(|error| ErrorReport::of(error).message);
        let why = format!("waiting to join until the servers in `server` accept the configured token: {cause}");
        if waiting.should_log(&why) {
            let next = "restart the other servers with the same token. A server that has data keeps its own token, so \
                        configure that token here, or follow the advice in that server's status. To keep this server's \
                        own empty cluster instead, remove `server` and the token from its configuration";
            tracing::warn!(event = "join-waiting", next, "{why}");
            systemd::waiting_for(&why, Some(next));
        }
        backoff.wait().await;
    }

    if let Some(listener) = listener {
        listener.close().await;
    }
    Ok(())
}

/// What a server in `server` that is not a member is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StrangerState {
    /// It has no cluster yet.
    Waiting,
    /// It serves a cluster with other CAs.
    Separate,
}

async fn stranger_state(context: &ServerContext, record: &ClusterRecord, url: &ServerUrl) -> Option<StrangerState> {
    if context.config.is_own(url) || record.other_control_urls().any(|member| member == url.to_string()) {
        return None;
    }
    let said = RemoteConnection::identify(url).await.ok()?.cluster_id;
    if said.is_empty() || said == record.cluster_id {
        return said.is_empty().then_some(StrangerState::Waiting);
    }
    // The survey reports other incarnations of this cluster, which have the same CAs.
    let opened = RemoteConnection::open(url, &ControlCredentials::of_launcher(&context.data).await.ok()?).await;
    matches!(opened, Err(RemoteError::NotTrusted { .. })).then_some(StrangerState::Separate)
}

/// Returns the problem that keeps this server and the servers that it is configured with from forming one cluster.
async fn find_problem(context: &Arc<ServerContext>, record: &ClusterRecord) -> Option<ErrorReport> {
    let config = &context.config;
    let is_alone = record.member_count() <= 1;
    let states = join_all(config.servers.iter().map(|url| stranger_state(context, record, url))).await;
    let urls_in = |wanted: StrangerState| {
        let found = config.servers.iter().zip(&states).filter(|(_, state)| **state == Some(wanted));
        found.map(|(url, _)| url.to_string()).collect::<Vec<_>>().join(" and ")
    };
    let urls = urls_in(StrangerState::Separate);
    let waiting = urls_in(StrangerState::Waiting);
    if !urls.is_empty() {
        return Some(ErrorReport::of(&SeparateCluster { urls, is_alone }));
    }
    if !is_alone || (waiting.is_empty() && !config.cluster_init) {
        return None;
    }
    let shared = context.clone();
    if !blocking(move || has_other_token(&shared.config, &shared.data)).await.ok()? {
        return None;
    }
    let token_file = config.token_file.as_ref().map(|path| path.display().to_string());
    Some(ErrorReport::of(&TokenNotInUse { waiting, token_file }))
}

/// Reports separate clusters until the server stops. If this server's cluster is unused, it repeats the startup, which
/// then joins the other cluster.
pub(in crate::launcher) async fn watch(context: Arc<ServerContext>, again: watch::Sender<IncarnationState>) {
    let config = &context.config;
    while (config.cluster_init || !config.servers.is_empty()) && context.binary.datastore.is_etcd() {
        let data = context.data.clone();
        let record = blocking(move || record_file::load(&data)).await.ok().and_then(|loaded| loaded.ok()?);

        let mut pause = CHECK_INTERVAL;
        if let Some(record) = record.filter(ClusterRecord::was_healthy) {
            let found = find_problem(&context, &record).await;
            let is_alone = record.member_count() <= 1;
            context.separate_cluster.lock().clone_from(&found);
            if found.is_some() && !config.new_cluster && is_unused(&context.data, false).await {
                // Of several unused founders, the first stays as it is.
                let goes_first = |url: &ServerUrl| !config.is_founder() || *url < config.control_url();
                if ListedServers::ask(config, "")
                    .await
                    .in_other_cluster(&record.cluster_id)
                    .any(|one| goes_first(&one.url))
                {
                    again.send_replace(IncarnationState::Outdated);
                }
            } else if found.is_none() && !is_alone && record.member_count() >= config.servers.len() {
                pause = SETTLED_CHECK_INTERVAL;
            }
        }

        tokio::time::sleep(random::with_jitter(pause)).await;
    }

    std::future::pending::<()>().await;
}
