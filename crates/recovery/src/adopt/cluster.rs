//! Queries the cluster of the member that is to be adopted, and marks the members that quorate does not run.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_adoption::AdoptionRefusal;
use quorate_adoption::members::{MemberHash, ObservedMember, UnmanagedMark, check_turn};
use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::datastore_endpoint::EtcdUrl;
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::text::json_file;
use quorate_config::external::ExternalEtcdConfig;
use quorate_etcd::client::{ClientError, EtcdClient, KvHash};
use quorate_etcd::external::{ExternalError, ExternalEtcd, ExternalSource, most_useful};
use quorate_etcd::keys::{SERVER_KEY_PREFIX, UNMANAGED_KEY_PREFIX};
use quorate_etcd::peer;
use quorate_plan::cluster_record::ServerRecord;
use quorate_plan::membership::{ListedMember, member_number};

use crate::adopt::network::{parse_urls, register_listeners};
use crate::adopt::process::RunningEtcd;

const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the cluster of `running` with `given`, or else with that etcd's own URLs and certificate.
pub(super) async fn connect(
    running: &RunningEtcd,
    given: &ExternalEtcdConfig,
) -> Result<(ExternalEtcd, ExternalSource), AppError> {
    let advertised = running.flags.list("advertise-client-urls", "");
    let advertised: Vec<EtcdUrl> = advertised.filter_map(|url| EtcdUrl::parse(url, false).ok()).collect();
    register_listeners(&advertised, &running.flags.client_urls());

    let mut config = given.clone();
    if config.endpoints.is_empty() {
        config.endpoints = advertised;
        config.endpoints.extend(running.local_client_urls());
    }

    let first = |keys: &[&str]| keys.iter().find_map(|key| running.file(key));
    config.ca_file = config.ca_file.or_else(|| first(&["trusted-ca-file", "cert-file"]));
    if config.cert_file.is_none() && running.flags.get("trusted-ca-file").is_some() {
        config.cert_file = first(&["client-cert-file", "cert-file"]);
        config.key_file = first(&["client-key-file", "key-file"]);
    }

    let etcd = ExternalEtcd::new(config);
    etcd.check_files()?;
    let source = first_serving(&etcd, &etcd.config.endpoints).await?;
    if source.status.report.cluster_id != running.identity.cluster_id {
        let why = format!("{} belongs to another cluster than the etcd on this host", source.url);
        return Err(AdoptionRefusal::new(why, "remove --endpoints and ETCDCTL_ENDPOINTS").into());
    }

    Ok((etcd, source))
}

/// Returns the first of `urls` that serves a linearizable read.
pub(super) async fn first_serving(etcd: &ExternalEtcd, urls: &[EtcdUrl]) -> Result<ExternalSource, ExternalError> {
    let mut failures = Vec::new();
    for url in urls {
        match etcd.probe(url).await {
            Ok(source) if source.has_quorum => return Ok(source),
            Ok(_) => failures.push(ExternalError::NoQuorum(url.clone())),
            Err(failure) => failures.push(failure),
        }
    }
    Err(most_useful(failures))
}

/// Asks the peer port of `server` for its current client URLs. Only a member whose peers use plain HTTP answers.
pub(super) async fn published_client_urls(etcd: &ExternalEtcd, server: &ServerRecord) -> Vec<EtcdUrl> {
    let ask = async {
        let url = EtcdUrl { is_tls: false, ..parse_urls(&server.peer_urls).pop()? };
        let members: Vec<serde_json::Value> = serde_json::from_str(&etcd.page(&url, "/members").await?).ok()?;
        let own = members.into_iter().find(|member| member["id"].as_u64() == Some(member_number(&server.member_id)))?;
        serde_json::from_value::<Vec<String>>(own["clientURLs"].clone()).ok()
    };
    parse_urls(&ask.await.unwrap_or_default())
}

/// Queries every member as an adopted member would, with the certificates in `trial`. `launcher` uses them too.
pub(super) async fn observe(
    listed: Vec<ListedMember>,
    client: &EtcdClient,
    launcher: &ExternalEtcd,
    trial: &DataDir,
) -> Result<Vec<ObservedMember>, ClientError> {
    let observe = async |listed: ListedMember| {
        let found = match first_serving(launcher, &parse_urls(&listed.client_urls)).await {
            Ok(source) if source.status.report.member_id == listed.number() => Ok(source.status),
            Ok(source) => Err(format!("another member responds at {}", source.url)),
            Err(_) if listed.client_urls.is_empty() => Err("it has never started".to_owned()),
            Err(failure) => Err(failure.to_string()),
        };

        let mut peer_failure = None;
        if let Some(url) = listed.peer_urls.first().filter(|url| url.starts_with("https://") && found.is_ok()) {
            peer_failure =
                peer::probe_etcd(trial, url).await.err().map(|why| ErrorReport::of(&why).message_with_causes());
        }

        let mut member = ObservedMember {
            node: None,
            mark: None,
            alarms: found.as_ref().map_or_default(|status| status.alarms.clone()),
            serving: found
                .and_then(|status| status.report.version.parse().map_err(|_| "its version is unknown".into())),
            peer_failure,
            listed,
        };
        read_marks(&mut member, &mut client.clone()).await?;
        Ok(member)
    };

    join_all(listed.into_iter().map(observe)).await.into_iter().collect()
}

async fn read_marks(member: &mut ObservedMember, client: &mut EtcdClient) -> Result<(), ClientError> {
    let id = &member.listed.id;
    let mark = client.own_value(&format!("{UNMANAGED_KEY_PREFIX}{id}")).await?;
    let entry = client.own_value(&format!("{SERVER_KEY_PREFIX}{id}")).await?;
    let entry = entry.map(|value| serde_json::from_slice::<serde_json::Value>(&value).unwrap_or_default());
    member.node = entry.map(|entry| entry["node"].as_str().unwrap_or_default().to_owned());
    member.mark = mark.map(|value| serde_json::from_slice(&value).unwrap_or_default());
    Ok(())
}

/// Refuses while another member is being adopted. It waits briefly, because a server that has just taken over its
/// member only records that after it is ready.
pub(super) async fn wait_for_turn(
    members: &mut [ObservedMember],
    own_id: &str,
    client: &EtcdClient,
) -> Result<(), AppError> {
    let begun = clock::monotonic();
    loop {
        for member in members.iter_mut() {
            read_marks(member, &mut client.clone()).await?;
        }
        match check_turn(members, own_id) {
            Err(_) if begun.elapsed() < TURN_TIMEOUT => tokio::time::sleep(TURN_TIMEOUT / 25).await,
            checked => return Ok(checked?),
        }
    }
}

/// Returns the hashes of the members at the highest revision that any of them has. A member that cannot compute its
/// hash is left out.
pub(super) async fn hashes(members: &[ObservedMember], launcher: &ExternalEtcd) -> Vec<MemberHash> {
    let probe = async |member: &ObservedMember| first_serving(launcher, &parse_urls(&member.listed.client_urls)).await;
    let revisions = join_all(members.iter().map(probe)).await.into_iter().flatten();
    let revision = revisions.map(|source| source.status.report.revision).max().unwrap_or(0);
    let hash = async |member: &ObservedMember| {
        let name = member.name().to_owned();
        let source = probe(member).await.ok()?;
        // After a linearizable read, only a member that has lost writes is below that revision.
        if source.status.report.revision < revision {
            return Some(MemberHash { name, hash: None, compact_revision: 0 });
        }
        let mut client = launcher.scanner(&source.url, source.status.report.db_size.unsigned_abs()).await.ok()?;
        let KvHash { hash, compact_revision } = client.hash_kv(revision).await.ok()?;
        Some(MemberHash { name, hash: Some(hash), compact_revision })
    };
    join_all(members.iter().map(hash)).await.into_iter().flatten().collect()
}

/// Tells the servers that quorate does not run the member `id`, unless its own host has done so in the meantime.
pub(super) async fn mark_if_new(writer: &mut EtcdClient, id: &str) -> Result<(), ClientError> {
    writer.create_own(&format!("{UNMANAGED_KEY_PREFIX}{id}"), &json_file(&UnmanagedMark::default())).await
}

/// Tells the servers that quorate does not run this host's member, and deletes the entry that its server has published.
pub(super) async fn mark_own(writer: &mut EtcdClient, id: &str, mark: UnmanagedMark) -> Result<(), ClientError> {
    writer.put_own(&format!("{UNMANAGED_KEY_PREFIX}{id}"), &json_file(&mark)).await?;
    writer.delete_own(&format!("{SERVER_KEY_PREFIX}{id}")).await
}
