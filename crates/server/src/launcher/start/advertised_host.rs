//! Checks a change of `advertise-host` before etcd publishes the new URLs.
//!
//! etcd accepts a peer URL that leads nowhere, which would cut this member off. Every other server therefore has to
//! reach the new URL first, with the same probe as during a join. If a server cannot, this server keeps its previous
//! host until the next start. A change from one IP address to another is not checked, because the old address is gone.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_api::client::{ControlCredentials, RemoteConnection, post_to_all};
use quorate_api::cluster::JoinerProbeRequest;
use quorate_api::endpoints;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, diagnostic, system_error};
use quorate_base::log_throttle::LogThrottle;
use quorate_base::{clock, log_failure, random, systemd};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::peer;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::command::CliInvocation;
use quorate_plan::join::DNS_UPDATE_TIMEOUT;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::launcher::start::join_retry::report_in_one_line;

/// How long a server may take to probe the new URL.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the check is repeated if this server still has its previous address, so that DNS cannot be behind.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The host that this server keeps advertising, because the other servers cannot reach the configured host.
#[derive(Debug)]
pub(crate) struct KeptHost {
    /// The previous DNS name, or `None` if the server was advertising its address.
    pub(crate) name: Option<String>,
    pub(crate) problem: ErrorReport,
}

#[derive(Debug, thiserror::Error)]
#[error("this server has not switched its peer URL from {previous} to {wanted}, because {why}")]
struct HostNotSwitched {
    previous: ServerUrl,
    wanted: ServerUrl,
    why: String,
    invocation: CliInvocation,
}

diagnostic! { HostNotSwitched {
    Self { wanted, invocation, .. } => HostNotSwitched(
        "check that all servers are running, and that {} leads to this server from each of them. Then restart the \
         servers one at a time: {}. If the previous names no longer resolve, restore their DNS records first, or \
         recover the cluster on one server: quorate restore",
        wanted.host,
        invocation.command("rolling-restart")
    ),
}}

/// Returns the host to keep if `advertise-host` has changed and the other servers cannot confirm the new peer URL. The
/// peer port must be free.
pub(super) async fn check_change(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
) -> Result<Option<KeptHost>, AppError> {
    let wanted = config.advertised_url(config.etcd.peer_port);
    let previous = record.own_entry().and_then(|own| own.peer_urls.first()?.parse::<ServerUrl>().ok());
    let involves_name = |previous: &ServerUrl| previous.address().is_none() || wanted.address().is_none();
    let Some(previous) = previous.filter(|previous| previous.host != wanted.host && involves_name(previous)) else {
        return Ok(None);
    };

    let others: Vec<ServerUrl> = record.other_control_urls().filter_map(|url| url.parse().ok()).collect();
    if others.is_empty() {
        return Ok(None);
    }

    let has_moved = previous.address().is_some_and(|address| !config.node_ips.contains(&address));
    let timeout = if has_moved { DNS_UPDATE_TIMEOUT } else { RETRY_TIMEOUT };
    let Some(why) = wait_until_reached(config, data, &record.member_id, others, &wanted, timeout).await? else {
        return Ok(None);
    };

    let name = previous.address().is_none().then(|| previous.host.clone());
    let problem = ErrorReport::of(&HostNotSwitched { previous, wanted, why, invocation: config.invocation.clone() });
    log_failure!(error, problem.clone(), "ignoring the change of advertise-host until the next start");
    Ok(Some(KeptHost { name, problem }))
}

/// Answers probes on the peer port until all `others` have reached it at `wanted`. Returns the obstacle if they have
/// not within `timeout`.
async fn wait_until_reached(
    config: &Config,
    data: &DataDir,
    member_id: &str,
    mut others: Vec<ServerUrl>,
    wanted: &ServerUrl,
    timeout: Duration,
) -> Result<Option<String>, AppError> {
    let listener = TcpListener::bind(SocketAddr::new(config.node_ip(), config.etcd.peer_port)).await;
    let listener = listener.map_err(system_error("listen on the peer port"))?;
    let nonce = random::random_bytes::<16>().map(hex::encode).map_err(system_error("get random numbers"))?;

    let mut answering = JoinSet::new();
    answering.spawn(peer::answer(data.clone(), listener, nonce.clone()));
    let request = JoinerProbeRequest { peer_url: wanted.to_string(), nonce };

    let begun = clock::monotonic();
    let mut waiting = LogThrottle::default();
    let obstacle = loop {
        let urls: Vec<_> = others.iter().map(|url| (url.to_string(), url.clone())).collect();
        let answers = post_to_all(data, urls, endpoints::PROBE_JOINER, &request, PROBE_TIMEOUT).await?;
        let confirmed = others.iter().find(|url| answers.get(&url.to_string()).is_some_and(Result::is_ok)).cloned();
        let Some((url, error)) = answers.into_iter().find_map(|(url, answer)| Some((url, answer.err()?))) else {
            break None;
        };

        // The record is out of date if another server moved just before this server stopped.
        if let Some(confirmed) = confirmed
            && let Some(current) = list_others(data, &confirmed, member_id).await
        {
            others = current;
        }

        let why = format!("{url} could not confirm the new URL: {}", report_in_one_line(&ErrorReport::of(&error)));
        if begun.elapsed() >= timeout {
            break Some(why);
        }

        if waiting.should_log(&why) {
            tracing::info!("waiting to switch to {wanted}: {why}");
            systemd::waiting_for(&format!("waiting to switch to {wanted}: {why}"), None);
        }
        tokio::time::sleep(random::with_jitter(RETRY_INTERVAL)).await;
    };

    // Release the peer port for etcd.
    answering.shutdown().await;
    Ok(obstacle)
}

/// Asks `server` for the current control URLs of all members except `member_id`. Returns `None` unless it has them all.
async fn list_others(data: &DataDir, server: &ServerUrl, member_id: &str) -> Option<Vec<ServerUrl>> {
    let credentials = ControlCredentials::of_launcher(data).await.ok()?;
    let request = async { RemoteConnection::open(server, &credentials).await?.get(endpoints::STATUS).await };
    let servers = tokio::time::timeout(PROBE_TIMEOUT, request).await.ok()?.ok()?.servers;
    // A server without a view of the cluster lists only itself.
    servers.iter().find(|server| server.id == member_id)?;
    servers.into_iter().filter(|server| server.id != member_id).map(|server| server.control_url).collect()
}
