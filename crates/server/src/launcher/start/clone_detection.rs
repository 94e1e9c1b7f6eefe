//! Detects that this server is a clone. If the member that owns the local data is running somewhere else, then the data
//! directory or the whole machine has been copied.
//!
//! The check queries etcd directly, using the client certificate that the clone also has. It tries the URLs that the
//! cluster record lists for this member, and then the URLs reported by the other members and by the servers in the
//! `server` option. An ordinary restart is not delayed, because it only connects to its own closed port.
//!
//! A clone with `advertise-host` advertises the same URLs as the original, so it checks where its own name leads.
//!
//! [`retire_if_clone`] runs the check before etcd starts, and `watch` repeats it while etcd is running.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::client::{ControlCredentials, RemoteConnection};
use quorate_api::endpoints;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, ReportDeduplicator};
use quorate_base::job::{blocking, first_some};
use quorate_base::{clock, faults, host, log_failure, random};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::log_identity;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::clone;
use quorate_plan::clone::{CopiedServer, MemberCloned, OriginalServer};
use quorate_plan::cluster_record::{ClusterRecord, MemberIdentity};
use quorate_plan::membership::{member_number, node_name};
use quorate_plan::rejoin::{LocalMemberState, SurveyRequest};
use quorate_plan::start::DataState;
use quorate_recovery::survey::ClusterSurvey;
use quorate_recovery::workspace::RecoveryDirs;
use quorate_recovery::{retired, survey};
use quorate_services::cluster::reset_watch::IncarnationState;
use quorate_services::context::ServerContext;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// How long a host may take to accept a connection. A host that no longer exists delays the start by this much.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long etcd may take to respond after it has accepted the connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long another quorate server may take to return its member list.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a running server checks whether another server has been started with the same data.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long a running server waits before its first check.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(5);
/// How long a server whose address has changed waits for a server to appear at its old address. A machine and its clone
/// may be booting at the same time.
const ORIGINAL_BOOT_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a server waits for its clone to stop first.
const OTHER_STOP_TIMEOUT: Duration = Duration::from_secs(6);
/// How many of this server's previous addresses are kept in the cluster record.
const MAX_FORMER_URLS: usize = 4;

/// Checks whether this server is a clone. Returns true if it is, and its data was retired so that it can join as a new
/// member. The data directory must be locked, and the local etcd must not be running.
///
/// # Errors
/// Fails if this server is a clone that must not or cannot join as a new member.
pub(in crate::launcher) async fn retire_if_clone(
    config: &Config,
    data: &DataDir,
    state: DataState,
    record: Option<&ClusterRecord>,
) -> Result<bool, AppError> {
    // If the data was copied while clients were writing, the WAL can end before the database does.
    if !matches!(state, DataState::Present | DataState::MissingWal) {
        return Ok(false);
    }

    let record = record.cloned().unwrap_or_default();
    let Some(own) = own_identity(data, &record).await? else { return Ok(false) };

    let mut original = find_original(config, data, &record, &own).await;
    if original.is_none() && has_just_moved(config, &record, &own) {
        original = await_original(config, data, &record, &own).await;
    }
    let Some(original) = original else {
        remember_former_urls(config, data, &record, &own).await?;
        return Ok(false);
    };

    clone::decide(copied_server(config, data, &record), original.clone())?;
    // The clone was never a member, so it must not inherit the original's identity or snapshots. If the start is
    // interrupted here, the next start finds the original again.
    let joining = ClusterRecord {
        epoch: record.epoch,
        joining: Some(own.cluster_id),
        servers: record.servers.clone(),
        other: record.other.clone(),
        ..ClusterRecord::default()
    };
    record_file::change(data, |_| Ok::<_, AppError>(Some(joining)))?;

    if let Some(to) = retire_cloned_data(data, &record)? {
        tracing::warn!(
            event = "data-retired",
            to = %to.display(),
            original = original.node,
            url = original.url,
            "this data was copied from a server that is still running; moved the data aside to join as a new member"
        );
    }

    Ok(true)
}

/// Returns whether this is the member's first start at a new address.
fn has_just_moved(config: &Config, record: &ClusterRecord, own: &MemberIdentity) -> bool {
    let present = ListenAddresses::client_url(config);
    let server = record.servers.iter().find(|one| one.member_id == own.member_id);
    server.is_some_and(|server| {
        let has_own_address = |url: &String| {
            url.parse::<ServerUrl>().is_ok_and(|url| url == ServerUrl::new(config.node_ip(), config.etcd.client_port))
        };
        let is_known = |url: &String| *url == present || has_own_address(url) || server.former_urls.contains(url);
        !server.client_urls.is_empty() && !server.client_urls.iter().any(is_known)
    })
}

/// Keeps looking for the original server for a few seconds, in case it is still booting.
async fn await_original(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    own: &MemberIdentity,
) -> Option<OriginalServer> {
    tracing::info!("this server's address has changed; checking that it is not a clone of a server at the old address");
    let begun = clock::monotonic();
    let timeout = faults::tunable("QUORATE_TEST_MOVED_MS", ORIGINAL_BOOT_TIMEOUT);
    while begun.elapsed() < timeout {
        tokio::time::sleep(CONNECT_TIMEOUT).await;
        if let Some(original) = find_original(config, data, record, own).await {
            return Some(original);
        }
    }
    None
}

/// Records this member's previous client URLs if its address has changed. The server may simply have moved, but it may
/// also be a clone whose original is not responding at the moment.
async fn remember_former_urls(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    own: &MemberIdentity,
) -> Result<(), AppError> {
    let data = data.clone();
    let own = own.clone();
    let present = ListenAddresses::client_url(config);

    // A name that leads to no other host cannot reveal an original, and 0.3.0 would take this server itself for one.
    let mut own_names = Vec::new();
    for url in record.own_entry().iter().flat_map(|server| &server.client_urls).filter(|url| **url != present) {
        let is_name = url.parse::<ServerUrl>().is_ok_and(|url| url.address().is_none());
        if is_name && urls_of_other_hosts(config, vec![url.clone()]).await.is_empty() {
            own_names.push(url.clone());
        }
    }

    blocking(move || {
        record_file::change(&data, |mut record| {
            let server = record.servers.iter_mut().find(|server| server.member_id == own.member_id);
            let has_moved = |urls: &[String]| !urls.is_empty() && !urls.contains(&present);
            let Some(server) = server.filter(|server| has_moved(&server.client_urls)) else { return Ok(None) };

            let mut former = server.client_urls.clone();
            former.extend(std::mem::take(&mut server.former_urls));
            former.retain(|url| *url != present && !own_names.contains(url));
            former.dedup();
            former.truncate(MAX_FORMER_URLS);
            server.former_urls = former;
            Ok::<_, AppError>(Some(record))
        })
    })
    .await?
}

/// Retires the data together with its cluster record, which an undo needs in order to identify the data.
fn retire_cloned_data(data: &DataDir, record: &ClusterRecord) -> Result<Option<PathBuf>, AppError> {
    let Some(place) = RecoveryDirs::of(data)? else { return Ok(None) };
    if let Some(dir) = place.dir.open_dir(&place.name)? {
        retired::write_record(&dir, record)?;
    }
    Ok(place.retire(clock::unix_seconds(clock::now()))?)
}

fn copied_server(config: &Config, data: &DataDir, record: &ClusterRecord) -> CopiedServer {
    let present = ListenAddresses::client_url(config);
    let own = record.own_entry();
    CopiedServer {
        node: config.node_name.clone(),
        joins: config.servers.iter().any(|url| !config.is_own(url)),
        was_alone: record.member_count() <= 1,
        // The client URL is only recorded once etcd is healthy.
        has_served: own.is_some_and(|own| own.client_urls.contains(&present)),
        files: data.server(),
        invocation: config.invocation.clone(),
    }
}

/// Periodically looks for another etcd with the same data that did not respond during startup. If it finds one, this
/// server restarts, and [`retire_if_clone`] then either refuses to start or joins as a new member. Never returns.
pub(in crate::launcher) async fn watch(context: Arc<ServerContext>, incarnation: watch::Sender<IncarnationState>) {
    let config = &context.config;
    let data = &context.data;
    let interval = faults::tunable("QUORATE_TEST_LIVES_MS", CHECK_INTERVAL);

    let mut last = ReportDeduplicator::default();
    let mut is_first = true;
    loop {
        // Check early the first time, because a server that was briefly unreachable during startup is soon back.
        let pause = if std::mem::take(&mut is_first) { interval.min(FIRST_CHECK_DELAY) } else { interval };
        tokio::time::sleep(random::with_jitter(pause)).await;

        let of_record = data.clone();
        let Ok(Ok(Some(record))) = blocking(move || record_file::load(&of_record)).await else { continue };
        let own = record.identity();
        if !own.is_known() {
            continue;
        }

        let is_alone = record.member_count() <= 1;
        let mut original = find_original_at(data, former_urls(config, &record, &own).await, &own).await;
        if original.is_none() && is_alone && !config.servers.is_empty() {
            original = find_original_via_peers(config, data, &record, &own).await;
            // The other server may find this server in the same way, and only one of the two should stop.
            if let Some(other) =
                original.take_if(|other| clone::stops_last(&ListenAddresses::client_url(config), other))
            {
                let next = format!(
                    "no action is needed if the server at {} stops within a few seconds, as expected. This \
                         server then keeps serving",
                    other.url
                );
                let found = clone_error_report(&context, &record, other);
                report_clone(&context, Some(found.with_next(next)), &mut last);
                tokio::time::sleep(OTHER_STOP_TIMEOUT).await;
                original = find_original_via_peers(config, data, &record, &own).await;
            }
        }

        if !is_alone && let Some(original) = &original {
            restore_original_peer_url(&context, &own, original).await;
        }
        if original.is_none() && config.advertise_host.is_some() {
            let named = urls_of_other_hosts(config, vec![ListenAddresses::client_url(config)]).await;
            original = find_original_at(data, named, &own).await;
        }

        let is_found = original.is_some();
        report_clone(&context, original.map(|original| clone_error_report(&context, &record, original)), &mut last);
        if is_found {
            incarnation.send_replace(IncarnationState::Outdated);
        }
    }
}

fn clone_error_report(context: &ServerContext, record: &ClusterRecord, original: OriginalServer) -> ErrorReport {
    ErrorReport::of(&MemberCloned { original, copy: Box::new(copied_server(&context.config, &context.data, record)) })
}

/// Reports the duplicate server in the log and in the status, or clears the problem if `report` is `None`.
fn report_clone(context: &ServerContext, report: Option<ErrorReport>, last: &mut ReportDeduplicator) {
    match &report {
        None => last.clear(),
        Some(report) if last.is_new(report) => {
            log_failure!(error, report.clone(), "two servers are running with the same data");
        }
        Some(_) => {}
    }
    *context.copied.lock() = report;
}

/// Points the member's peer URL back at the original server, because the clone's etcd has published its own address.
/// Otherwise the clone would replace the original when it joins, because a joining server replaces any member at its
/// own address.
async fn restore_original_peer_url(context: &ServerContext, own: &MemberIdentity, original: &OriginalServer) {
    let given = async {
        let peer_url = ServerUrl { port: context.config.etcd.peer_port, ..original.url.parse().ok()? };
        context.etcd().await.ok()?.update_peer_url(member_number(&own.member_id), &peer_url.to_string()).await.ok()
    };
    // Ignore a failure, because the original also corrects the URL as soon as its etcd is serving.
    let _ = tokio::time::timeout(RESPONSE_TIMEOUT, given).await;
}

/// Returns the identity of the member that owns the local data. It is read from the WAL, because etcd would use that
/// identity, or from the cluster record if there is no WAL.
///
/// # Errors
/// Fails if this server was last healthy as a different member or in a different cluster.
pub(in crate::launcher) async fn own_identity(
    data: &DataDir,
    record: &ClusterRecord,
) -> Result<Option<MemberIdentity>, AppError> {
    let of_log = data.clone();
    let Some(in_log) = blocking(move || log_identity(&of_log)).await? else {
        let recorded =
            MemberIdentity { cluster_id: record.current_cluster_id().to_owned(), member_id: record.member_id.clone() };
        return Ok(Some(recorded).filter(MemberIdentity::is_known));
    };
    // During a join or a recovery, the data is in place before its record is written.
    if record.identity().is_known() && record.joining.is_none() && !data.restore_journal().exists() {
        record_file::compare_cluster_id(data, Some(record), &in_log.cluster_id)?;
        clone::check_member(record, &in_log.member_id, &data.server())?;
    }
    Ok(Some(in_log))
}

/// Looks for an etcd that runs as this member at any of the client URLs in `urls`.
async fn find_original_at(data: &DataDir, urls: Vec<String>, own: &MemberIdentity) -> Option<OriginalServer> {
    first_some(urls.iter().map(|url| probe_etcd(data, url, own))).await
}

/// Returns false if this server itself listens at `url`. A previous address may just be another address of the same
/// host.
fn is_elsewhere(url: &ServerUrl) -> bool {
    let Some(address) = url.address().filter(|address| std::net::TcpListener::bind((*address, 0)).is_ok()) else {
        return true;
    };
    let holder = host::listener_on(SocketAddr::new(address, url.port));
    holder.is_none_or(|pid| !host::is_launcher_or_child(pid, std::process::id().cast_signed()))
}

/// Looks for a launcher that runs this member on any of `hosts`.
async fn find_original_launcher(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    hosts: &[String],
) -> Option<OriginalServer> {
    let urls = hosts.iter().filter_map(|url| url.parse::<ServerUrl>().ok());
    let urls: Vec<ServerUrl> =
        urls.map(|url| ServerUrl { port: config.supervisor_port, ..url }).filter(is_elsewhere).collect();
    let request = SurveyRequest::of(&record.member_id, &LocalMemberState::default());
    let mut survey = ClusterSurvey::default();
    survey.query(data, &[], &urls, &request, |_| false).await;
    let has_it = |url: &&ServerUrl| survey.member_at(url).is_some_and(|name| name == record.member_name);
    let there = urls.iter().find(has_it)?;
    Some(OriginalServer { node: survey.node_at(there)?, url: there.to_string() })
}

/// Returns this member's previous client URLs, except those that still lead to this server.
async fn former_urls(config: &Config, record: &ClusterRecord, own: &MemberIdentity) -> Vec<String> {
    let server = record.servers.iter().find(|server| server.member_id == own.member_id);
    urls_of_other_hosts(config, server.map_or_default(|server| server.former_urls.clone())).await
}

/// Replaces each DNS name in `urls` with its addresses, and leaves out the URLs that lead to this server.
///
/// A name may also lead back here through NAT or a load balancer. That is harmless, because a connection only succeeds
/// if the certificate has the address, and the addresses in this server's certificate are left out.
async fn urls_of_other_hosts(config: &Config, urls: Vec<String>) -> Vec<String> {
    let own = config.certificate_names();
    let mut resolved = Vec::new();
    for url in urls.iter().filter_map(|url| url.parse::<ServerUrl>().ok()) {
        if url.address().is_some() {
            resolved.push(url);
            continue;
        }
        let found = tokio::time::timeout(SERVER_TIMEOUT, tokio::net::lookup_host((url.host.as_str(), url.port))).await;
        let addresses = found.into_iter().flatten().flatten().map(|found| ServerUrl::new(found.ip(), found.port()));
        resolved.extend(addresses.filter(|url| !own.all().contains(&url.host)));
    }
    resolved.iter().filter(|url| is_elsewhere(url)).map(ToString::to_string).collect()
}

/// Looks for the original server at this member's recorded and previous addresses, and then through the other servers.
async fn find_original(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    own: &MemberIdentity,
) -> Option<OriginalServer> {
    let former = former_urls(config, record, own).await;
    let mut urls = recorded_urls(config, record, own);
    urls.extend(former.iter().cloned());
    if let Some(original) = find_original_at(data, urls, own).await {
        return Some(original);
    }
    // Two etcd processes with the same member ID keep crashing each other, so ask the launcher, which stays up.
    if !former.is_empty()
        && let Some(original) = find_original_launcher(config, data, record, &former).await
    {
        return Some(original);
    }
    find_original_via_peers(config, data, record, own).await
}

async fn find_original_via_peers(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    own: &MemberIdentity,
) -> Option<OriginalServer> {
    // No server can be queried without usable certificates. A later startup step repairs them.
    let credentials = ControlCredentials::of_launcher(data).await.ok()?;
    let servers = survey::other_servers(config, Some(record));
    let present = ListenAddresses::client_url(config);
    match first_some(servers.iter().map(|url| locate_member_via(data, (url, &credentials), own, &present))).await? {
        MemberLocation::Elsewhere(original) => Some(original),
        MemberLocation::Here => None,
    }
}

/// Where this member runs, according to another server.
enum MemberLocation {
    /// The address that the member last published is this server's own address.
    Here,
    Elsewhere(OriginalServer),
}

/// Returns the client URLs in the cluster record for this member. An older record only has peer URLs, so the client
/// URLs are derived from them.
fn recorded_urls(config: &Config, record: &ClusterRecord, own: &MemberIdentity) -> Vec<String> {
    let Some(server) = record.servers.iter().find(|server| server.member_id == own.member_id) else {
        return Vec::new();
    };
    if !server.client_urls.is_empty() {
        return server.client_urls.clone();
    }
    let peers = server.peer_urls.iter().filter_map(|url| url.parse::<ServerUrl>().ok());
    peers.map(|url| ServerUrl { port: config.etcd.client_port, ..url }.to_string()).collect()
}

async fn accepts_connections(url: &ServerUrl) -> bool {
    let connecting = TcpStream::connect((url.host.as_str(), url.port));
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, connecting).await, Ok(Ok(_)))
}

/// Returns the etcd at the client URL `url`, if it runs as this member.
async fn probe_etcd(data: &DataDir, url: &str, own: &MemberIdentity) -> Option<OriginalServer> {
    if !accepts_connections(&url.parse().ok()?).await {
        return None;
    }
    let answer = async {
        let mut client = EtcdClient::connect_for(data, url, RESPONSE_TIMEOUT).await.ok()?;
        let report = client.report().await.ok()?;
        let number = member_number(&own.member_id);
        if report.cluster_id != own.cluster_id || report.member_id != number {
            return None;
        }
        let members = client.member_list().await.unwrap_or_default();
        let name = members.iter().find(|member| member.number() == number).map(|member| member.name.clone());
        let node = name.as_deref().map_or(own.member_id.as_str(), node_name).to_owned();
        Some(OriginalServer { node, url: url.to_owned() })
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, answer).await.ok().flatten()
}

/// Asks another server of the cluster for this member's client URLs, and then queries the etcd at those URLs.
async fn locate_member_via(
    data: &DataDir,
    (url, credentials): (&ServerUrl, &ControlCredentials),
    own: &MemberIdentity,
    present: &str,
) -> Option<MemberLocation> {
    if !accepts_connections(url).await {
        return None;
    }

    let answer = async {
        let mut connection = RemoteConnection::open(url, credentials).await.ok()?;
        connection.get(endpoints::CLUSTER).await.ok()
    };
    let info = tokio::time::timeout(SERVER_TIMEOUT, answer).await.ok().flatten()?;

    let member = info.members.iter().find(|member| member.id == own.member_id && info.cluster_id == own.cluster_id)?;
    if member.client_urls.iter().any(|url| url == present) {
        return Some(MemberLocation::Here);
    }

    for url in &member.client_urls {
        if let Some(original) = probe_etcd(data, url, own).await {
            return Some(MemberLocation::Elsewhere(original));
        }
    }
    None
}
