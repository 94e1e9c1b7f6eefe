//! Joins an existing cluster before the local etcd starts.
//!
//! The steps are:
//!
//! 1. Prove the token to a server of the cluster, and fetch the sealed CAs.
//! 2. Compare this server's settings with the cluster's settings.
//! 3. Open the seal and write the certificates.
//! 4. Probe the peer ports of the members.
//! 5. Record the intention to join.
//! 6. Ask to be added as a learner.
//!
//! Every step can be repeated, and only the last step changes the cluster. After an interruption, the next start begins
//! again.

use std::error::Error as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_api::client::{ClientTls, ControlCredentials, RemoteConnection, RemoteError};
use quorate_api::cluster::{
    AbortJoinRequest, BootstrapResponse, ClusterInfo, JoinRequest, JoinResponse, UnreachablePeer,
};
use quorate_api::endpoints;
use quorate_base::backoff::Backoff;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, Diagnostic as _, ErrorCode, ErrorReport, system_error, verbatim};
use quorate_base::log_throttle::LogThrottle;
use quorate_base::secret::Secret;
use quorate_base::{clock, durable, faults, log_failure, random, systemd};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::binary::InstalledEtcd;
use quorate_etcd::peer;
use quorate_etcd::settings::{ListenAddresses, MemberStartOptions, StartMode};
use quorate_pki::CertificateStatus;
use quorate_plan::cluster_record::{ClusterRecord, ServerRecord};
use quorate_plan::join;
use quorate_plan::join::{CommonSettings, JoinObstacle};
use quorate_recovery::ca_recovery::{JoinError, install_sealed_cas};
use quorate_recovery::known_backups;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::launcher::start::join_retry::{
    JoinAttemptError, RetryReason, join_failure, permanent, report_in_one_line, suggests_no_quorum,
};

/// The first delay between attempts. It doubles after each attempt, up to `MAX_RETRY_DELAY`.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for the next progress message from the server that handles the join request.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The total time allowed for asking the other servers for the current token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether `url` can only ever lead to this server, unlike a load balancer that happens to route here at the
/// moment.
async fn resolves_only_to_self(config: &Config, url: &ServerUrl) -> bool {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((url.host.as_str(), url.port))).await;
    let Ok(Ok(addresses)) = found else { return false };
    let is_here: Vec<bool> = addresses.map(|address| config.listens_on(address.ip(), address.port())).collect();
    !is_here.is_empty() && is_here.into_iter().all(|is_here| is_here)
}

/// Resolves the host name in `url`, and returns a URL for each address that does not belong to this server.
async fn resolve_other_servers(config: &Config, url: &ServerUrl) -> Vec<ServerUrl> {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((url.host.as_str(), url.port))).await;
    let others = found.into_iter().flatten().flatten().filter(|found| !config.listens_on(found.ip(), found.port()));
    others.map(|found| ServerUrl { host: found.ip().to_string(), port: found.port() }).collect()
}

/// The hint for when every server that responds is itself waiting for a cluster.
pub(in crate::launcher) const NO_CLUSTER_HINT: &str = "if no server has data yet, either set cluster-init: true \
     instead of `server` on the first server, or give every server the same `server` list that includes all of them";

/// Fetches the cluster's current token and writes it to disk, because the token may have been rotated while this server
/// was away. The other servers hand it to any client with a launcher certificate, which a former member still has after
/// losing its data. If no server responds, the local token is left unchanged.
pub(in crate::launcher) async fn fetch_current_token(data: &DataDir, servers: &[ServerUrl]) {
    let Ok(credentials) = ControlCredentials::of_launcher(data).await else { return };
    let asked = async {
        for url in servers {
            let shared = async {
                let mut connection = RemoteConnection::open(url, &credentials).await?;
                connection.get(endpoints::PASSWORD).await
            };
            if let Ok(shared) = shared.await {
                return Some(Secret::new(shared.password));
            }
        }
        None
    };
    // If no server responds, the local token may still be valid.
    let Ok(Some(password)) = tokio::time::timeout(TOKEN_TIMEOUT, asked).await else { return };
    let learned =
        quorate_pki::token::with_hash(data, &password).and_then(|token| quorate_pki::token::succeed(data, &token));
    if let Err(error) = learned {
        log_failure!(warn, ErrorReport::of(&error), "cannot switch to the cluster's current token");
    }
}

/// The result of a successful join, with everything that is needed to start etcd as a learner.
#[derive(Debug)]
pub(crate) struct JoinedCluster {
    pub(crate) etcd: InstalledEtcd,
    pub(crate) identity: MemberStartOptions,
    pub(crate) record: ClusterRecord,
    pub(crate) certificates: CertificateStatus,
    /// The size in bytes of the database that the learner has to copy.
    pub(crate) db_size: u64,
}

/// A server that is joining a cluster. [`Joiner::join`] performs the join.
pub(crate) struct Joiner<'a> {
    pub(crate) config: &'a Config,
    pub(crate) data: &'a DataDir,
    /// The servers to contact, from the `server` option and the cluster record.
    pub(crate) servers: Vec<ServerUrl>,
    /// The etcd to run. If it is embedded, the join switches it to the cluster's version.
    pub(crate) etcd: InstalledEtcd,
    pub(crate) token: Secret,
    pub(crate) member_name: String,
    /// The random ID of this server's remote listener, used to detect URLs that lead back to it.
    pub(crate) instance: String,
    /// Whether this server is a former member that has lost its data. If so, the other members may have no quorum
    /// without it.
    pub(crate) returns: bool,
    /// Whether this server may help to bootstrap a cluster if there is none to join.
    pub(crate) is_founder: bool,
}

/// Which credentials existed before the join, so that a rejected join only removes the files that it created.
#[derive(Clone, Copy)]
struct ExistingCredentials {
    had_authority: bool,
    had_token: bool,
}

/// Reports what the join is waiting for, in the log and in systemd's status line.
fn report_waiting(waiting: &mut LogThrottle, why: &str, next: Option<&str>) {
    if waiting.should_log(why) {
        // Both texts can come from another server, whose commands must not get this server's flags.
        tracing::info!(event = "join-waiting", next = next.map(verbatim), "{}", verbatim(why));
        systemd::waiting_for(why, next);
    }
}

impl Joiner<'_> {
    /// Joins the cluster. Retries temporary failures, such as unreachable servers, for as long as it takes. Returns
    /// `None` to a founder once no server has a cluster any more.
    pub(crate) async fn join(&mut self) -> Result<Option<JoinedCluster>, AppError> {
        let mut waiting = LogThrottle::default();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY).with_jitter();
        let mut before = None;
        let restore = known_backups::total_loss_hint(self.config);
        let is_final = if self.config.advertise_host.is_some() { join::is_final_with_names } else { join::is_final };
        // The code of the last rejection, and when that code was first seen.
        let mut refused: Option<(ErrorCode, Instant)> = None;

        loop {
            let why = match self.try_once(&mut waiting, &mut before).await {
                Ok(joined) => return Ok(Some(joined)),
                Err(JoinAttemptError::Temporary(why)) if why.has_no_cluster && self.is_founder => {
                    if let Some(before) = before {
                        self.remove_created_files(before);
                    }
                    backoff.wait().await;
                    return Ok(None);
                }
                Err(JoinAttemptError::Temporary(why)) => {
                    refused = None;
                    why
                }
                Err(JoinAttemptError::Permanent(failure)) => {
                    let code = failure.code();
                    let now = clock::monotonic();
                    let since = refused.filter(|(last, _)| *last == code).map_or(now, |(_, since)| since);
                    refused = Some((code, since));

                    // The operator may stop this server during the wait, and point it to another cluster.
                    if let Some(before) = before.take() {
                        self.remove_created_files(before);
                    }
                    if is_final(code, now.duration_since(since)) {
                        return Err(failure);
                    }
                    RetryReason::of(failure.to_report())
                }
            };

            let hint = why.hint(self.returns.then_some(&restore));
            let code = refused.map_or_default(|(code, _)| format!(" (code: {code})"));
            report_waiting(&mut waiting, &format!("waiting to join: {}{code}", why.why), hint.as_deref());
            backoff.wait().await;
        }
    }

    /// Makes one attempt to join. Sets `before` just before files are written for the first time.
    async fn try_once(
        &mut self,
        waiting: &mut LogThrottle,
        before: &mut Option<ExistingCredentials>,
    ) -> Result<JoinedCluster, JoinAttemptError> {
        let (mut connection, info) = self.find_cluster_server().await?;
        faults::point("join::prove").map_err(system_error("join the cluster")).map_err(permanent)?;
        // Fetch the seal before comparing settings. The server rejects this request if its datastore does not support
        // joins, and then the settings are irrelevant.
        let bootstrap: BootstrapResponse = connection.post(endpoints::BOOTSTRAP, &()).await?;
        self.etcd = self.etcd.for_data(self.config, self.data, Some(info.etcd_version)).await.map_err(permanent)?;
        join::compare(&self.own_settings(), &cluster_settings(&info)).map_err(permanent)?;
        drop(connection);
        before.get_or_insert_with(|| ExistingCredentials {
            had_authority: self.data.certificate(quorate_pki::SERVER_CA).certificate.exists(),
            had_token: self.data.token().exists(),
        });
        self.install_cas_and_join(bootstrap, info, waiting).await
    }

    /// Connects to the first server that responds, has a cluster, and proves that it has the token. An error only ends
    /// the join after every server has been tried.
    async fn find_cluster_server(&self) -> Result<(RemoteConnection, ClusterInfo), JoinAttemptError> {
        let mut obstacles = Vec::new();
        let mut failures = Vec::new();
        for url in &self.servers {
            match self.fetch_cluster_info(url).await {
                Ok(found) => return Ok(found),
                Err(error) => {
                    if matches!(error, RemoteError::Itself { .. }) {
                        // The name may resolve to all servers, and a host tries its own address first.
                        for other in resolve_other_servers(self.config, url).await {
                            if let Ok(found) = self.fetch_cluster_info(&other).await {
                                return Ok(found);
                            }
                        }
                    }

                    obstacles.push(match &error {
                        RemoteError::Itself { url } if !resolves_only_to_self(self.config, url).await => {
                            JoinObstacle::Passing
                        }
                        error => classify_obstacle(error),
                    });
                    failures.push(error);
                }
            }
        }

        if failures.is_empty() {
            return Err(permanent(JoinError::NoServer));
        }
        if let Some(last) = join::final_obstacle(&obstacles) {
            return Err(JoinAttemptError::Permanent(join_failure(failures.swap_remove(last))));
        }

        let reports: Vec<ErrorReport> = failures.iter().map(|error| ErrorReport::of(error)).collect();
        let why: Vec<String> = reports.iter().map(report_in_one_line).collect();
        // Servers that are all waiting for each other would wait forever, so the operator needs a different hint.
        let is_circle =
            failures.iter().all(|error| matches!(error, RemoteError::NotReady { .. } | RemoteError::Itself { .. }));

        // Prefer the hint for a URL that does not lead back to this server, because it is more useful.
        let is_itself = |error: &RemoteError| matches!(error, RemoteError::Itself { .. });
        let may_lack_quorum = failures.iter().all(|error| is_itself(error) || suggests_no_quorum(error.code()));
        let others = failures.iter().zip(reports).filter(|(error, _)| !is_itself(error));
        let next = if is_circle {
            Some(NO_CLUSTER_HINT.to_owned())
        } else {
            others.into_iter().find_map(|(_, report)| report.next)
        };

        Err(JoinAttemptError::Temporary(RetryReason {
            why: why.join("; "),
            next,
            may_lack_quorum,
            has_no_cluster: is_circle,
        }))
    }

    async fn fetch_cluster_info(&self, url: &ServerUrl) -> Result<(RemoteConnection, ClusterInfo), RemoteError> {
        if url.address().is_some_and(|address| self.config.listens_on(address, url.port)) {
            return Err(RemoteError::Itself { url: url.clone() });
        }
        let mut connection = RemoteConnection::open_unless_self(url, &self.token, &self.instance).await?;
        let info = connection.get(endpoints::CLUSTER).await?;
        Ok((connection, info))
    }

    /// Installs the certificates from the seal, and then requests membership while answering probes on the peer port.
    async fn install_cas_and_join(
        &self,
        bootstrap: BootstrapResponse,
        info: ClusterInfo,
        waiting: &mut LogThrottle,
    ) -> Result<JoinedCluster, JoinAttemptError> {
        let certificates = install_sealed_cas(self.config, self.data, &self.token, bootstrap.seal)
            .await
            .map_err(JoinAttemptError::Permanent)?;
        faults::point("join::trust").map_err(system_error("join the cluster")).map_err(permanent)?;
        let address = SocketAddr::new(self.config.node_ip(), self.config.etcd.peer_port);
        let listener = TcpListener::bind(address).await;
        let listener = listener.map_err(system_error("listen on the peer port")).map_err(permanent)?;
        let nonce = random::random_bytes::<16>().map(hex::encode);
        let nonce = nonce.map_err(system_error("get random numbers")).map_err(permanent)?;
        let mut answering = JoinSet::new();
        answering.spawn(peer::answer(self.data.clone(), listener, nonce.clone()));
        let joined = self.request_membership(&info, certificates, nonce, waiting).await;
        // Release the peer port for etcd or for the next attempt.
        answering.shutdown().await;
        joined
    }

    /// Asks the cluster to add this server as a learner. The caller must be answering probes on the peer port
    /// meanwhile.
    async fn request_membership(
        &self,
        info: &ClusterInfo,
        certificates: CertificateStatus,
        nonce: String,
        waiting: &mut LogThrottle,
    ) -> Result<JoinedCluster, JoinAttemptError> {
        let peer_url = ListenAddresses::peer_url(self.config);
        let unreached = self.probe_members(info).await;
        let tls = ClientTls::launcher(self.data).map_err(permanent)?;
        let mut connection = RemoteConnection::open(&info.control_url, &ControlCredentials::Launcher(tls)).await?;

        if let Some(folder) = &info.suspect_folder {
            quorate_config::s3::suspect_file::store(self.data, folder).map_err(permanent)?;
        }

        let record = self.joining_record(info);
        quorate_etcd::cluster::record_file::write(self.data, &record).map_err(permanent)?;
        faults::point("join::record").map_err(system_error("join the cluster")).map_err(permanent)?;

        let request = JoinRequest {
            node: self.config.node_name.clone(),
            member_name: self.member_name.clone(),
            peer_url: peer_url.clone(),
            control_url: self.config.control_url(),
            version: env!("CARGO_PKG_VERSION").into(),
            etcd_version: self.etcd.version,
            heartbeat_ms: self.config.cluster_timing().0,
            election_ms: self.config.cluster_timing().1,
            nonce,
            unreached,
        };

        let joined: JoinResponse = connection
            .stream(endpoints::JOIN, &request, STALL_TIMEOUT, |what, _, _| {
                if !what.is_empty() {
                    report_waiting(waiting, &format!("joining through {}: {what}", info.node), None);
                }
            })
            .await?;

        let started = faults::point("join::start").map_err(system_error("start etcd as a learner"));
        match started {
            Ok(()) => {
                tracing::info!(
                    event = "joined",
                    cluster = joined.info.cluster_id,
                    member = self.member_name,
                    id = joined.member_id,
                    through = info.node,
                    "added to the cluster as a learner; copying its data"
                );

                // Record the member ID now, because the learner could be removed before it is ever healthy.
                let record = ClusterRecord { member_id: joined.member_id.clone(), ..self.joining_record(&joined.info) };
                Ok(JoinedCluster {
                    etcd: self.etcd.clone(),
                    identity: self.start_options(&joined),
                    record,
                    certificates,
                    db_size: joined.info.db_size,
                })
            }
            Err(failure) => {
                let abort = AbortJoinRequest { member_id: joined.member_id, peer_url };
                if let Err(error) = connection.post(endpoints::ABORT_JOIN, &abort).await {
                    log_failure!(warn, ErrorReport::of(&error), "cannot remove the learner that was added");
                }
                Err(permanent(failure))
            }
        }
    }

    /// Returns the voters' peer URLs that cannot be reached from this server.
    async fn probe_members(&self, info: &ClusterInfo) -> Vec<UnreachablePeer> {
        let own = ListenAddresses::peer_url(self.config);
        let voters = info.members.iter().filter(|member| !member.is_learner);
        let probes = voters.flat_map(|member| &member.peer_urls).filter(|url| **url != own).map(|url| async move {
            let error = peer::probe_etcd(self.data, url).await.err()?;
            // The server's error message already contains the URL, so leave it out where possible.
            let why = match &error {
                peer::ProbeError::Answer { why, .. } | peer::ProbeError::AddressRejected { why, .. } => why.clone(),
                peer::ProbeError::Connect { source, .. } => source.to_string(),
                other => other.source().map_or_else(|| other.to_string(), |cause| format!("{other}: {cause}")),
            };
            let is_address_rejected = matches!(error, peer::ProbeError::AddressRejected { .. });
            Some(UnreachablePeer { url: url.clone(), why, is_address_rejected })
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    fn own_settings(&self) -> CommonSettings {
        let (heartbeat, election) = self.config.cluster_timing();
        CommonSettings { etcd_version: self.etcd.version, heartbeat, election }
    }

    /// Builds the cluster record that marks this server as joining, so that the intention survives an interruption.
    fn joining_record(&self, info: &ClusterInfo) -> ClusterRecord {
        let server = |member: &quorate_api::cluster::ClusterMember| ServerRecord {
            node: member.node.clone(),
            name: member.name.clone(),
            member_id: member.id.clone(),
            control_url: member.control_url.as_ref().map(ServerUrl::to_string),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            seen: Some(clock::unix_seconds(clock::now())),
            ..ServerRecord::default()
        };
        ClusterRecord {
            epoch: info.epoch,
            member_name: self.member_name.clone(),
            servers: info.members.iter().map(server).collect(),
            etcd_version: Some(self.etcd.version),
            joining: Some(info.cluster_id.clone()),
            lives: info.lives.clone(),
            founders: info.founders,
            ..ClusterRecord::default()
        }
    }

    fn start_options(&self, joined: &JoinResponse) -> MemberStartOptions {
        let mut members = Vec::new();
        for member in &joined.info.members {
            let is_own = member.id == joined.member_id;
            // etcd matches members by peer URL, but requires a name for each (`ValidateClusterAndAssignIDs` in
            // server/etcdserver/api/membership/cluster.go). A member that was just added has not published its name
            // yet.
            let name = match (is_own, member.name.as_str()) {
                (true, _) => &self.member_name,
                (false, "") => &member.id,
                (false, _) => &member.name,
            };
            members.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
        }
        let beginning = StartMode::JoinCluster { members: members.join(",") };
        MemberStartOptions {
            name: self.member_name.clone(),
            beginning,
            is_alone: false,
            database_bytes: 0,
            is_gated: false,
            is_compared: false,
        }
    }

    /// Removes the files that a rejected join has created, because the next join may be to a different cluster. Does
    /// nothing if this server already had a CA before the join.
    fn remove_created_files(&self, before: ExistingCredentials) {
        if before.had_authority {
            return;
        }
        let removed = || {
            durable::remove_dir_all(&self.data.tls())?;
            if !before.had_token {
                durable::remove_file(&self.data.token())?;
            }
            durable::remove_file(&self.data.cluster())?;
            durable::create_dir_all(&self.data.tls(), 0o700)
        };
        if let Err(error) = removed() {
            log_failure!(warn, ErrorReport::of(&error), "cannot remove the files left by the failed join");
        }
    }
}

/// Classifies an error from one server, for a client that only needs any one of several servers to accept it.
pub(in crate::launcher) fn classify_obstacle(error: &RemoteError) -> JoinObstacle {
    match error {
        _ if error.is_temporary() => JoinObstacle::Passing,
        RemoteError::Refused { .. } | RemoteError::Local { .. } => JoinObstacle::Refusal,
        _ => JoinObstacle::Elsewhere,
    }
}

fn cluster_settings(info: &ClusterInfo) -> CommonSettings {
    CommonSettings { etcd_version: info.etcd_version, heartbeat: info.heartbeat_ms, election: info.election_ms }
}
