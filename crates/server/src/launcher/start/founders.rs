//! Bootstraps a cluster from founders, which are servers that have the same `server` list. One founder collects a grant
//! from every founder and creates the cluster, and the rest then join it.
//!
//! The alternative would be to start etcd with all founders as initial members. That would require the CAs to be on
//! every server beforehand, and a start that failed halfway could not be undone. With a single bootstrapping server,
//! only its own grant on disk decides the outcome, and everything else is an ordinary join.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_api::client::{RemoteConnection, RemoteError, with_timeout};
use quorate_api::endpoints;
use quorate_base::backoff::Backoff;
use quorate_base::error::{Advice, AppError, Diagnostic as _, ErrorCode, ErrorReport, diagnostic, system_error};
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::secret::Secret;
use quorate_base::{clock, random, systemd};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_pki::token;
use quorate_plan::founding;
use quorate_plan::founding::{FoundingRole, GrantAnswer, GrantRequest, ProbedUrl, ProposerPorts, UrlResponder};
use quorate_plan::join::{JoinObstacle, final_obstacle};
use quorate_services::cluster::founders::FounderService;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::launcher::start::join::classify_obstacle;
use crate::launcher::start::remote_listener::RemoteListener;

/// The delay between two rounds of requests.
const ROUND_INTERVAL: Duration = Duration::from_millis(150);
/// The longest delay between rounds while no server has a cluster and this server cannot bootstrap one.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a founder waits for the founders that sort before it in the list before it proposes itself.
const EARLIER_FOUNDER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a founder that has found backups keeps running once no founder has a cluster. In that time, the other
/// founders reach the same conclusion, or a founder with `--new-cluster` bootstraps the cluster.
const REFUSAL_DELAY: Duration = Duration::from_secs(5);
/// How many connections to a URL must all reach this server to rule out a load balancer in front of several servers.
const SELF_CHECK_CONNECTIONS: usize = 8;
/// The timeout for a server's first response, and for a DNS lookup.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a founder that has rejected the token is not sent it again, unless it restarts. A server blocks an address
/// after ten wrong tokens in a minute.
const REJECTED_TOKEN_INTERVAL: Duration = Duration::from_secs(60);

/// The next step if another founder does not respond.
const SILENT_FOUNDER_HINT: &str = "start the missing servers, or check why they refuse to start. If they are running, \
    check the firewalls, and node-ip on each server. If no server has data any more, stop this server, and either \
    restore a backup (quorate restore s3://BUCKET/FOLDER/) or start it once with --new-cluster for an empty cluster";
/// The next step if the token is from a cluster that no founder has.
const FOREIGN_TOKEN_HINT: &str = "start a server that belongs to that cluster. To create a new cluster instead, give \
    each server only the token's password, which is the part after the last `:`";
/// The next step if the founders have different tokens. Nobody knows which of them is right.
const OTHER_TOKEN_HINT: &str =
    "configure the same token on every server, and restart the servers on which you have changed it";

/// The founders are configured with different `server` lists.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FoundingError {
    #[error("the servers have different `server` lists: this server has {own}, but {url} has {other}")]
    OtherList { url: ServerUrl, own: String, other: String },
}

diagnostic!(FoundingError => FoundersDiffer("use the same list on every server that bootstraps the cluster"));

/// The result of the negotiation between the founders.
#[derive(Debug)]
pub(crate) enum FoundingOutcome {
    /// This server bootstraps the cluster.
    Begin,
    /// Another server has a cluster, and this server joins it.
    Join,
}

/// The state of another founder, as seen in one round.
enum PeerFounderState {
    /// The server responded and has no cluster yet.
    Forming,
    HasCluster,
    /// The server responded, but cannot prove that it has the token's CA, because it has no data either.
    WithoutCa,
    /// The server has no cluster yet, and a different token.
    OtherToken,
    /// The request failed.
    Silent(ErrorReport),
    /// This URL also leads to this server, at least for now.
    Here,
}

/// A process that has rejected this server's token.
struct TokenRejection {
    /// The random ID of its remote listener, which changes with each start.
    instance: String,
    at: Instant,
}

/// Finds out whether this server is a founder, and waits until that is clear. If it is, returns the URL in the `server`
/// option that leads only to this server. Returns `None` if it should join instead, or if `--new-cluster` lets it
/// create its own cluster.
pub(crate) async fn wait_for_founder_url(config: &Config, instance: &str) -> Option<ServerUrl> {
    let mut waiting = LogThrottle::default();
    let mut backoff = Backoff::new(ROUND_INTERVAL, MAX_RETRY_DELAY).with_jitter();
    loop {
        let (listed, failures) = probe_server_urls(config, instance).await;
        match founding::standing(&listed) {
            FoundingRole::Founder(own) => return Some(own),
            FoundingRole::Joiner => return None,
            // The join reports the error for each URL.
            FoundingRole::Unknown
                if failures.len() == listed.len() && !failures.iter().any(|(_, error)| error.is_temporary()) =>
            {
                return None;
            }
            FoundingRole::Unknown if config.new_cluster => return None,
            FoundingRole::Unknown => {}
        }

        let why = describe_unknown_role(&listed, &failures);
        if waiting.should_log(&why) {
            let next = format!(
                "if one of the servers already has a cluster, start that server. To bootstrap a new cluster, list \
                 each server in `server` exactly once, with a URL that points only to that server. This server's \
                 URL is {}",
                config.control_url()
            );
            tracing::info!(event = "join-waiting", next, "waiting to join: {why}");
            systemd::status(&format!("waiting to join: {why}"));
        }
        backoff.wait().await;
    }
}

fn describe_unknown_role(listed: &[ProbedUrl<ServerUrl>], failures: &[(ServerUrl, RemoteError)]) -> String {
    let here: Vec<String> =
        listed.iter().filter(|one| one.answers.contains(&UrlResponder::Here)).map(|one| one.name.to_string()).collect();
    let what = if here.is_empty() {
        "none of the URLs in `server` points to this server".to_owned()
    } else {
        format!("{} in `server` may point to other servers as well as to this server", here.join(" and "))
    };
    let silent = failures.iter().map(|(url, error)| {
        let report = ErrorReport::of(error);
        format!("; no usable response from {url} ({})", report.because_line().unwrap_or(report.message))
    });
    format!("{what}, and no other listed server has a cluster yet{}", silent.collect::<String>())
}

/// Finds out which server responds at each URL in the `server` option. No secret is sent, so the responses are not
/// authenticated.
async fn probe_server_urls(
    config: &Config,
    instance: &str,
) -> (Vec<ProbedUrl<ServerUrl>>, Vec<(ServerUrl, RemoteError)>) {
    let asked = config.servers.iter().map(|url| async move {
        if config.has_address(url) {
            return (ProbedUrl { name: url.clone(), answers: vec![UrlResponder::Here], seems_own: true }, None);
        }

        let mut answers = Vec::new();
        let mut failure = None;
        for _ in 0..SELF_CHECK_CONNECTIONS {
            match with_timeout(IDENTIFY_TIMEOUT, url, RemoteConnection::identify(url)).await {
                Ok(said) if said.instance == instance => answers.push(UrlResponder::Here),
                Ok(said) => {
                    answers.push(if said.cluster_id.is_empty() {
                        UrlResponder::Forming
                    } else {
                        UrlResponder::HasCluster
                    });
                    break;
                }
                Err(error) => {
                    failure = Some((url.clone(), error));
                    break;
                }
            }
        }

        let may_be_own = answers.is_empty() && url.port == config.supervisor_port;
        let seems_own = config.is_own(url) || (may_be_own && resolves_only_to(url, &config.node_ips).await);
        (ProbedUrl { name: url.clone(), answers, seems_own }, failure)
    });

    let (listed, failures): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().unzip();
    (listed, failures.into_iter().flatten().collect())
}

/// Returns whether the host name in `url` resolves only to this host's addresses. A host may resolve its own name to a
/// loopback address on which nothing listens.
async fn resolves_only_to(url: &ServerUrl, own: &[IpAddr]) -> bool {
    let found = tokio::time::timeout(IDENTIFY_TIMEOUT, tokio::net::lookup_host((url.host.as_str(), url.port))).await;
    let Ok(Ok(addresses)) = found else { return false };
    // On a host without a network, other servers may use loopback addresses too.
    let is_offline = own.iter().any(IpAddr::is_loopback);
    let is_ours = |address: IpAddr| own.contains(&address) || (address.is_loopback() && !is_offline);
    let is_own: Vec<bool> = addresses.map(|address| is_ours(address.ip())).collect();
    !is_own.is_empty() && is_own.into_iter().all(|is_own| is_own)
}

/// Negotiates with the other founders until a cluster exists or this server may bootstrap it.
///
/// `check` finds out whether a cluster may be created, and returns true if it must be restored from a backup. Until it
/// has passed, this server only joins a cluster that exists, or that a founder with `--new-cluster` creates.
pub(crate) async fn negotiate(
    config: &Config,
    founders: &Arc<FounderService>,
    token: &Secret,
    remote: Option<&RemoteListener>,
    check: impl Future<Output = Result<bool, ErrorReport>>,
) -> Result<FoundingOutcome, AppError> {
    let refusal = OnceLock::new();
    let no_cluster = Notify::new();
    let checking = async {
        // A server that joins has no reason to read the bucket, and its cluster may have ruled that out.
        no_cluster.notified().await;
        match check.await {
            Ok(restores) => founders.allow_bootstrap(restores),
            Err(report) => drop(refusal.set(report)),
        }
        std::future::pending().await
    };

    let mut peer_port = PeerPort { remote, serving: JoinSet::new() };
    let outcome = tokio::select! {
        biased;
        never = checking => never,
        outcome = Box::pin(run_rounds(config, founders, token, &mut peer_port, &refusal, &no_cluster)) => outcome,
    };

    // Release the port for etcd or for the join.
    peer_port.serving.shutdown().await;
    outcome
}

/// Lets the other founders test this server's peer port before there is an etcd or a CA.
struct PeerPort<'a> {
    remote: Option<&'a RemoteListener>,
    serving: JoinSet<()>,
}

impl PeerPort<'_> {
    /// Returns the random ID of this server's remote listener.
    fn instance(&self) -> String {
        self.remote.map_or_default(|remote| remote.access.instance.clone())
    }

    /// Opens the port unless it is open, and returns the URLs to test. `own` is this server's entry in `server`.
    async fn open(&mut self, config: &Config, own: &ServerUrl) -> Result<Option<ProposerPorts<ServerUrl>>, AppError> {
        let Some(remote) = self.remote else { return Ok(None) };
        if self.serving.is_empty() {
            let bound = TcpListener::bind(SocketAddr::new(config.node_ip(), config.etcd.peer_port)).await;
            self.serving.spawn(remote.serve_also_on(bound.map_err(system_error("listen on the peer port"))?));
        }

        let mut urls = vec![own.clone(), config.control_url(), config.advertised_url(config.etcd.peer_port)];
        urls.dedup();
        Ok(Some(ProposerPorts { urls, instance: self.instance() }))
    }
}

/// Queries the other founders in rounds. `refusal` is set once this server is known not to allow an empty cluster.
/// `no_cluster` is notified whenever a round has found no cluster to join.
async fn run_rounds(
    config: &Config,
    founders: &Arc<FounderService>,
    token: &Secret,
    peer_port: &mut PeerPort<'_>,
    refusal: &OnceLock<ErrorReport>,
    no_cluster: &Notify,
) -> Result<FoundingOutcome, AppError> {
    let instance = &peer_port.instance();
    let mut rejections = BTreeMap::new();
    let mut all_forming_since = None;
    let own = founders.state().own;
    let others: Vec<ServerUrl> = config.servers.iter().filter(|url| **url != own).cloned().collect();
    let attempt = random::random_bytes::<16>().map(hex::encode).map_err(system_error("get random numbers"))?;
    let started = clock::monotonic();
    let mut waiting = LogThrottle::default();

    let parts = token::parse(token.reveal())?;
    let has_hash = parts.hash.is_some();
    let password = Secret::new(parts.password.to_owned());

    loop {
        // The CA that the hash refers to only exists after the restore, so the founders agree with the password alone.
        let token = if founders.restores() { &password } else { token };
        let seen = query_founders(&others, token, instance, &mut rejections).await?;
        if seen.iter().any(|(_, seen)| matches!(seen, PeerFounderState::HasCluster)) {
            return Ok(FoundingOutcome::Join);
        }
        no_cluster.notify_one();

        let reachable: Vec<ServerUrl> = seen
            .iter()
            .filter(|(_, seen)| matches!(seen, PeerFounderState::Forming))
            .map(|(url, _)| url.clone())
            .collect();

        if let Some(refusal) = refusal.get() {
            all_forming_since = all_forming_since.or((reachable.len() == others.len()).then(clock::monotonic));
            if all_forming_since.is_some_and(|since| since.elapsed() >= REFUSAL_DELAY) {
                return Err(refusal.clone().into());
            }
            let silent = describe_unreachable(&seen).map_or_default(|why| format!("; {why}"));
            let why = format!("waiting for a server that has the cluster's data: {}{silent}", refusal.message);
            if started.elapsed() >= Duration::from_secs(1) && waiting.should_log(&why) {
                let next = refusal.next.as_ref().map(|next| format!("{next}. While this server runs, add --yes"));
                tracing::warn!(event = "founders-waiting", next, "{why}");
                systemd::waiting_with_advice(&why, next.map(|text| Advice { text, actions: refusal.actions.clone() }));
            }
        }

        if !founders.may_bootstrap() {
            tokio::time::sleep(random::with_jitter(ROUND_INTERVAL)).await;
            continue;
        }

        // A token with a CA hash belongs to an existing cluster. Only a restored cluster can match that hash.
        let is_of_cluster = has_hash && !founders.restores();
        let state = founders.state();
        // Give the founders that sort before this server time to start.
        let is_first = state.list.first() == Some(&state.own);
        let is_due = is_first
            || config.new_cluster
            || reachable.len() == others.len()
            || started.elapsed() >= EARLIER_FOUNDER_TIMEOUT;

        let mut waits_for = describe_unreachable(&seen);
        let is_silent = waits_for.is_some();
        let mut unreachable = founders.unreachable_proposer();
        if is_due && !is_of_cluster && state.proposes(&reachable, config.new_cluster) {
            let request = GrantRequest {
                list: state.list.clone(),
                proposer: own.clone(),
                attempt: attempt.clone(),
                is_override: config.new_cluster,
                restores: founders.restores(),
                granted_by: Vec::new(),
                ports: peer_port.open(config, &own).await?,
            };
            match propose(founders, request, &reachable, token, instance).await? {
                ProposalOutcome::Unreachable(report) => unreachable = Some(report),
                ProposalOutcome::Accepted => return Ok(FoundingOutcome::Begin),
                ProposalOutcome::Waiting(why) => waits_for = waits_for.or(why),
                ProposalOutcome::HasCluster => return Ok(FoundingOutcome::Join),
            }
        }

        if is_of_cluster {
            let what = "the token contains the CA hash of an existing cluster, but none of the servers in `server` \
                 has a cluster";
            waits_for = Some(waits_for.map_or_else(|| what.to_owned(), |why| format!("{what}; {why}")));
        }

        let unreached = unreachable.as_ref().map(|report| format!("{} (code: {})", report.message, report.code));
        let why = match (unreached, waits_for) {
            (Some(unreached), Some(why)) if is_silent => format!("{unreached}; {why}"),
            (Some(why), _) | (None, Some(why)) => why,
            (None, None) => "all servers have responded, and another server is about to bootstrap it".into(),
        };
        if started.elapsed() >= Duration::from_secs(1) && waiting.should_log(&why) {
            let next = if is_of_cluster {
                Some(FOREIGN_TOKEN_HINT)
            } else if seen.iter().any(|(_, seen)| matches!(seen, PeerFounderState::OtherToken)) {
                Some(OTHER_TOKEN_HINT)
            } else if let Some(report) = &unreachable {
                report.next.as_deref()
            } else {
                is_silent.then_some(SILENT_FOUNDER_HINT)
            };
            tracing::info!(event = "founders-waiting", next, "waiting to bootstrap the cluster: {why}");
            systemd::waiting_for(&format!("waiting to bootstrap the cluster: {why}"), next);
        }

        tokio::time::sleep(random::with_jitter(ROUND_INTERVAL)).await;
    }
}

fn describe_unreachable(seen: &[(ServerUrl, PeerFounderState)]) -> Option<String> {
    let silent: Vec<String> = seen
        .iter()
        .filter_map(|(url, seen)| match seen {
            PeerFounderState::Silent(report) => {
                Some(format!("{url} ({})", report.because_line().unwrap_or_else(|| report.message.clone())))
            }
            PeerFounderState::Here => {
                Some(format!("{url} (it also points to this server, but must point only to another server)"))
            }
            _ => None,
        })
        .collect();
    let empty = seen.iter().filter(|(_, seen)| matches!(seen, PeerFounderState::WithoutCa));
    let mut parts: Vec<String> = empty.map(|(url, _)| format!("{url} has no data either")).collect();
    let rejecting = seen.iter().filter(|(_, seen)| matches!(seen, PeerFounderState::OtherToken));
    parts.extend(rejecting.map(|(url, _)| format!("{url} has a different token")));
    parts.extend((!silent.is_empty()).then(|| format!("no usable response from {}", silent.join(", "))));
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Queries all other founders concurrently. A URL that leads to something else only fails the start if no other founder
/// could still turn out to have a cluster.
async fn query_founders(
    others: &[ServerUrl],
    token: &Secret,
    instance: &str,
    rejections: &mut BTreeMap<ServerUrl, TokenRejection>,
) -> Result<Vec<(ServerUrl, PeerFounderState)>, AppError> {
    let asked = others.iter().map(|url| query_founder(url, token, instance, rejections.remove(url)));
    let answers = join_all(asked).await;

    let mut seen = Vec::new();
    let mut obstacles = Vec::new();
    let mut failures = Vec::new();
    for (url, (answer, rejection)) in others.iter().zip(answers) {
        rejections.extend(rejection.map(|rejection| (url.clone(), rejection)));
        let state = answer.unwrap_or_else(|error| {
            let report = ErrorReport::of(&error);
            obstacles.push(classify_obstacle(&error));
            failures.push(error);
            if report.code == ErrorCode::CaMissing {
                PeerFounderState::WithoutCa
            } else {
                PeerFounderState::Silent(report)
            }
        });
        seen.push((url.clone(), state));
    }
    if seen.iter().any(|(_, seen)| matches!(seen, PeerFounderState::OtherToken)) {
        obstacles.push(JoinObstacle::Passing);
    }

    match final_obstacle(&obstacles) {
        Some(last) if !seen.iter().any(|(_, seen)| matches!(seen, PeerFounderState::HasCluster)) => {
            Err(failures.swap_remove(last).into())
        }
        _ => Ok(seen),
    }
}

/// Queries one founder, and returns its state and its last `rejection` of the token.
///
/// A founder without a cluster may have the wrong token itself, so its rejection does not end the start. The token is
/// only proved again once that founder has restarted or has a cluster, so that it does not block this address.
async fn query_founder(
    url: &ServerUrl,
    token: &Secret,
    instance: &str,
    rejection: Option<TokenRejection>,
) -> (Result<PeerFounderState, RemoteError>, Option<TokenRejection>) {
    let before = match RemoteConnection::identify(url).await {
        Ok(said) => said,
        Err(error) => return (Err(error), rejection),
    };
    let still_rejects = |last: &TokenRejection| {
        last.instance == before.instance && before.cluster_id.is_empty() && last.at.elapsed() < REJECTED_TOKEN_INTERVAL
    };
    if rejection.as_ref().is_some_and(still_rejects) {
        return (Ok(PeerFounderState::OtherToken), rejection);
    }

    match RemoteConnection::open_unless_self(url, token, instance).await {
        Ok(connection) => {
            let has_cluster = connection.challenge.as_ref().is_some_and(|said| !said.cluster_id.is_empty());
            (Ok(if has_cluster { PeerFounderState::HasCluster } else { PeerFounderState::Forming }), None)
        }
        Err(RemoteError::Itself { .. }) => (Ok(PeerFounderState::Here), None),
        Err(error) if error.code() == ErrorCode::WrongToken && before.cluster_id.is_empty() => {
            let rejection = TokenRejection { instance: before.instance, at: clock::monotonic() };
            (Ok(PeerFounderState::OtherToken), Some(rejection))
        }
        Err(error) => (Err(error), None),
    }
}

enum ProposalOutcome {
    Accepted,
    HasCluster,
    /// Another founder cannot connect to this server.
    Unreachable(ErrorReport),
    Waiting(Option<String>),
}

/// Asks each founder in the list for its grant, and records the bootstrap if enough of them agree.
async fn propose(
    founders: &Arc<FounderService>,
    mut request: GrantRequest<ServerUrl>,
    reachable: &[ServerUrl],
    token: &Secret,
    instance: &str,
) -> Result<ProposalOutcome, AppError> {
    let state = founders.state();
    let mut absent = None;
    let mut unreachable = BTreeMap::new();

    for url in &state.list {
        let answer = if *url == state.own {
            let founders = founders.clone();
            let request = request.clone();
            blocking(move || founders.answer(&request)).await??
        } else if reachable.contains(url) {
            match request_grant(url, &request, token, instance).await {
                Ok(answer) => answer,
                // That server has just proved that it has the token, but it does not serve the founders' route.
                Err(RemoteError::NotReady { .. }) => {
                    absent = Some(format!(
                        "{url} is not participating yet, because it has only just started or has a different `server` \
                         list"
                    ));
                    continue;
                }
                Err(RemoteError::Refused { report, .. }) if report.code == ErrorCode::PeerUnreachable => {
                    unreachable.insert(url, *report);
                    continue;
                }
                // A URL that leads back to this server does not count as a grant.
                Err(error) if error.is_temporary() || matches!(error, RemoteError::Itself { .. }) => continue,
                Err(error) => return Err(error.into()),
            }
        } else {
            continue;
        };

        match answer {
            GrantAnswer::Granted => request.granted_by.push(url.clone()),
            GrantAnswer::HasCluster => return Ok(ProposalOutcome::HasCluster),
            GrantAnswer::OtherList(other) => {
                let own = comma_separated(&state.list);
                let other = comma_separated(&other);
                return Err(FoundingError::OtherList { url: url.clone(), own, other }.into());
            }
            GrantAnswer::GrantedTo(other) if *url == state.own => {
                return Ok(ProposalOutcome::Waiting(Some(format!("{other} is about to bootstrap it"))));
            }
            GrantAnswer::GrantedTo(other) if other == *url && *url > state.own => {
                absent = Some(format!("{url} has not agreed yet, because it may have found backups of the cluster"));
            }
            GrantAnswer::GrantedTo(_) => {}
        }
    }

    // Ask again the founders that had granted to another proposer, which may have given its own grant to this server in
    // the meantime.
    for url in state.list.iter().filter(|url| reachable.contains(url) && !unreachable.contains_key(url)) {
        if !request.granted_by.contains(url)
            && let Ok(GrantAnswer::Granted) = request_grant(url, &request, token, instance).await
        {
            request.granted_by.push(url.clone());
        }
    }

    let shared = founders.clone();
    if blocking(move || shared.commit_to_bootstrap(&request.attempt, &request.granted_by)).await?? {
        return Ok(ProposalOutcome::Accepted);
    }
    Ok(unreachable.into_values().next().map_or(ProposalOutcome::Waiting(absent), ProposalOutcome::Unreachable))
}

async fn request_grant(
    url: &ServerUrl,
    request: &GrantRequest<ServerUrl>,
    token: &Secret,
    instance: &str,
) -> Result<GrantAnswer<ServerUrl>, RemoteError> {
    let mut connection = RemoteConnection::open_unless_self(url, token, instance).await?;
    connection.post(endpoints::FOUNDER_GRANT, request).await
}

fn comma_separated(list: &[ServerUrl]) -> String {
    list.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
