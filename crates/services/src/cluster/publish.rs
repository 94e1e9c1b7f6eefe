//! Publishes this server's control URL in etcd, under `/quorate/servers/<member id>`, and reads the entries of the
//! other servers.
//!
//! Any etcd client can write to these keys. Reads are therefore limited in size, and only the entries of current
//! members are used. A URL from an entry is only contacted with the launcher's client certificate, and the server there
//! must present a certificate from the cluster's CA.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::{AppError, ReportDeduplicator};
use quorate_base::job::blocking;
use quorate_base::random::with_jitter;
use quorate_base::{faults, log_failure};
use quorate_etcd::client::{EtcdClient, MemberHealth};
use quorate_etcd::cluster::etcd_entry::ClusterEntry;
use quorate_etcd::cluster::record_file;
use quorate_etcd::keys::{SERVER_KEY_PREFIX, UNMANAGED_KEY_PREFIX};

use crate::cluster::directory::{PublishedClientUrls, ServerEntry};
use crate::cluster::roster;
use crate::cluster::service::ClusterService;
use crate::etcd_health::EtcdHealth;

/// How often this server verifies its own entry and rereads the other entries.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(30);

/// Publishes this server's entry and reads the other entries while the member is healthy. Runs until the server stops.
pub async fn run(service: Arc<ClusterService>) {
    let mut health = service.context.health.clone();
    let interval = faults::tunable("QUORATE_TEST_PUBLISH_MS", PUBLISH_INTERVAL);
    let mut last = ReportDeduplicator::default();
    let mut members = Vec::new();

    loop {
        let facts = health.borrow_and_update().facts().ok().cloned();
        if let Some(facts) = facts {
            members.clone_from(&facts.member_list);
            match sync_entries(&service, &facts).await {
                Ok(()) => last.clear(),
                Err(failure) => {
                    let report = failure.to_report();
                    if last.is_new(&report) {
                        log_failure!(debug, report, "cannot publish this server's details in etcd");
                    }
                }
            }
        }

        let is_news = |health: &EtcdHealth| health.facts().is_ok_and(|facts| facts.member_list != members);
        tokio::select! {
            () = tokio::time::sleep(with_jitter(interval)) => {}
            changed = health.wait_for(is_news) => if changed.is_err() {
                return;
            },
        }
    }
}

/// Runs one round of publishing and reading. The leader also deletes obsolete entries.
async fn sync_entries(service: &ClusterService, facts: &MemberHealth) -> Result<(), AppError> {
    let mut etcd = service.etcd().await?;
    let config = &service.context.config;
    let shares_database = service.context.binary.datastore.is_shared();

    if let Some(control_url) = service.control_url() {
        let entry = ServerEntry {
            node: config.node_name.clone(),
            control_url,
            peer_url: quorate_etcd::settings::ListenAddresses::peer_url(config),
            version: env!("CARGO_PKG_VERSION").into(),
            etcd_version: service.context.binary.version.to_string(),
            shares_database,
            client_urls: Some(PublishedClientUrls::of(config)),
        };

        let key = ServerEntry::key(&facts.member_id);
        let text = serde_json::to_vec(&entry).unwrap_or_default();
        if etcd.own_value(&key).await?.as_deref() != Some(&text) {
            etcd.put_own(&key, &text).await?;
        }
    }

    let mark = format!("{UNMANAGED_KEY_PREFIX}{}", facts.member_id);
    if service.context.data.adoption().exists() && etcd.own_value(&mark).await?.is_some() {
        etcd.delete_own(&mark).await?;
    }

    let others = facts.member_list.iter().filter(|member| member.id != facts.member_id);
    service.context.directory.load_published(&mut etcd, others).await?;

    if facts.is_leader && shares_database {
        let obsolete = roster::read(&mut etcd, &facts.member_list).await?.obsolete;
        roster::delete_entries(&mut etcd, &obsolete).await?;
    } else if facts.is_leader {
        for prefix in [SERVER_KEY_PREFIX, UNMANAGED_KEY_PREFIX] {
            delete_former_member_entries(&mut etcd, prefix, facts).await?;
        }
    }

    share_incarnations(service, &mut etcd, facts).await
}

/// Returns true if there is no stored entry, or if `own` has a later epoch, or the same epoch and more incarnations.
/// Without this rule, servers with different lists would overwrite each other's entry forever.
fn supersedes_stored_entry(own: &ClusterEntry, stored: Option<&ClusterEntry>) -> bool {
    stored.is_none_or(|stored| (own.epoch, own.lives.len()) > (stored.epoch, stored.lives.len()))
}

/// Copies the list of earlier incarnations from `cluster.json` to etcd. The copy in etcd is only read back if
/// `cluster.json` lacks the list, because any client can write to etcd.
async fn share_incarnations(
    service: &ClusterService,
    etcd: &mut EtcdClient,
    facts: &MemberHealth,
) -> Result<(), AppError> {
    let data = service.context.data.clone();
    let of_data = data.clone();
    let Some(record) = blocking(move || record_file::load(&of_data)).await?? else { return Ok(()) };
    let stored = ClusterEntry::read(etcd).await?.filter(|entry| entry.cluster_id == facts.cluster_id);
    let has_followed_restore = service.context.binary.datastore.is_shared()
        && stored.as_ref().is_some_and(|stored| stored.epoch > record.epoch);

    if !record.lives.is_empty() && record.cluster_id == facts.cluster_id && !has_followed_restore {
        let cluster_id = record.cluster_id;
        let epoch = record.epoch;
        let lives = record.lives;
        let entry = ClusterEntry { cluster_id, epoch, lives };
        if supersedes_stored_entry(&entry, stored.as_ref()) {
            entry.write(etcd).await?;
        }
    } else if let Some(entry) = stored.filter(|entry| !entry.lives.is_empty()) {
        service.context.directory.set_incarnations(&entry.lives);
        blocking(move || record_file::restore_incarnations(&data, entry.epoch, entry.lives)).await??;
    }
    Ok(())
}

/// Deletes the entries under `prefix` of servers that are no longer members.
async fn delete_former_member_entries(
    etcd: &mut EtcdClient,
    prefix: &str,
    facts: &MemberHealth,
) -> Result<(), AppError> {
    for name in etcd.own_keys(prefix).await?.names {
        let name = String::from_utf8_lossy(&name).into_owned();
        let is_member =
            name.strip_prefix(prefix).is_some_and(|id| facts.member_list.iter().any(|member| member.id == id));
        if !is_member {
            etcd.delete_own(&name).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_plan::incarnation::Incarnation;

    use super::*;

    #[test]
    fn of_two_servers_with_other_lives_one_entry_stays() {
        let entry = |epoch, lives: &[&str]| ClusterEntry {
            cluster_id: "c".into(),
            epoch,
            lives: lives
                .iter()
                .map(|id| Incarnation { epoch, cluster_id: (*id).to_owned(), ..Incarnation::default() })
                .collect(),
        };
        let (older, other, newer) = (entry(2, &["a"]), entry(2, &["b"]), entry(3, &["a", "b"]));
        assert!(supersedes_stored_entry(&older, None) && supersedes_stored_entry(&newer, Some(&older)));
        assert!(!supersedes_stored_entry(&older, Some(&newer)));
        assert!(!supersedes_stored_entry(&older, Some(&other)) && !supersedes_stored_entry(&other, Some(&older)));
    }
}
