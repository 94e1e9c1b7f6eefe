//! Reads the values that quorate has stored under its own keys in a snapshot, and the snapshot's revision.

use std::fs::File;

use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::keyspace;
use quorate_boltdb::page::{DatabaseCorruption, ReadError};
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::etcd_entry::ClusterEntry;
use quorate_etcd::keys::{QUORATE_KEY_PREFIX, SERVER_KEY_PREFIX};
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord, MAX_RECORD_BYTES};
use quorate_pki::seal::SealedCaBundle;
use quorate_snapshot::browse::{self, BrowseError};
use quorate_snapshot::file::SnapshotFile;

/// The part of a server's entry in etcd that is needed here.
#[derive(Debug, serde::Deserialize)]
pub struct PublishedServer {
    #[serde(default)]
    pub(crate) node: String,
    pub(crate) control_url: ServerUrl,
}

/// quorate's own values, most recently written first.
#[derive(Clone, Debug, Default)]
pub struct StoredValues {
    pub(crate) all: Vec<Vec<u8>>,
    pub(crate) bootstrap: Vec<Vec<u8>>,
    pub(crate) servers: Vec<Vec<u8>>,
    /// The names of the etcd members.
    pub(crate) members: Vec<String>,
    /// The snapshot's revision, or 0 if it is unknown.
    pub(crate) revision: i64,
}

impl StoredValues {
    /// Reads the whole database once. This blocks.
    pub fn read(snapshot: &SnapshotFile) -> Result<Self, BrowseError> {
        let prefixes = [QUORATE_KEY_PREFIX, BOOTSTRAP_KEY_PREFIX, SERVER_KEY_PREFIX];
        let [all, bootstrap, servers] = browse::values_below_each(snapshot, prefixes, MAX_RECORD_BYTES)?;
        let members = browse::members(&snapshot.database).unwrap_or_default();
        let members = members.into_iter().map(|member| member.name).filter(|name| !name.is_empty()).collect();

        Ok(Self { all, bootstrap, servers, members, revision: last_revision(&snapshot.database).unwrap_or(0) })
    }

    /// Returns the ID of the snapshot's cluster. Just after a restore, it is still the ID from the restored backup.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.bootstrap.iter().find_map(|value| BootstrapRecord::cluster_in(value))
    }

    pub(crate) fn cluster_entry(&self) -> Option<ClusterEntry> {
        self.all.iter().find_map(|value| serde_json::from_slice(value).ok())
    }

    /// Returns the IDs that the snapshot's cluster had before its resets and restores.
    pub(crate) fn earlier_cluster_ids(&self) -> impl Iterator<Item = String> {
        self.cluster_entry().into_iter().flat_map(|entry| entry.lives).map(|life| life.cluster_id)
    }

    /// Returns the entries that the servers had published when the snapshot was taken.
    pub(crate) fn published_servers(&self) -> Vec<PublishedServer> {
        self.servers.iter().filter_map(|entry| serde_json::from_slice(entry).ok()).collect()
    }

    pub(crate) fn seals(&self) -> Vec<SealedCaBundle> {
        self.bootstrap.iter().filter_map(|value| BootstrapRecord::seal_in(value)).collect()
    }
}

/// Returns the revision of the newest record in a database, or 1 if there are no records.
///
/// # Errors
/// If the database is corrupt, or changes while it is being read.
pub fn last_revision(database: &File) -> Result<i64, ReadError> {
    let last = BoltDatabase::open_newest(database)?.last_key(b"key")?;
    let last = last.map(|key| keyspace::revision(&key)).transpose().map_err(|what| DatabaseCorruption::new(0, what))?;
    Ok(last.map_or(1, |(revision, _)| revision.main))
}
