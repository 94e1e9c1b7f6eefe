//! The inventory of snapshots that `etcd-snapshot ls`, `backups` and the dashboard present.
//!
//! It is given the listings of several stores, and decides which files are copies of the same snapshot. Different
//! snapshots are never merged because they have the same name. It changes nothing.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use quorate_base::clock;
use quorate_base::text::string_enum::OpenEnum;
use quorate_plan::archive::name::Timeline;
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::list_protection::{ListedProtection, appears_encrypted};
use quorate_snapshot::manage::stores::FoundSnapshot;
use quorate_snapshot::manifest::{Manifest, ManifestEncryption, VerificationResult};
use quorate_snapshot::status::SnapshotStatus;
use serde::Serialize;

use crate::snapshots::{LocalSnapshots, SnapshotEntry};
use crate::status::ServerStatus;

/// The label that identifies the bucket among the stores. All other stores are labelled with a node name.
pub const BUCKET_LABEL: &str = "S3";
/// The Unix time at the end of the year 9999, which is the latest time that RFC 3339 can represent.
const MAX_UNIX_SECONDS: u64 = 253_402_300_799;

/// One copy of a snapshot in one store, as it appears in the JSON output of `ls` and `save`.
///
/// The fields are documented in `docs/reference/json.md`. They may be added, but are never renamed. Unknown values are
/// `null`.
#[derive(Clone, Debug, Serialize)]
pub struct SnapshotCopy {
    pub name: String,
    /// The node that took the snapshot.
    pub node: Option<String>,
    /// The server whose directory contains this copy. Only set if several servers were listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    pub location: String,
    pub size: u64,
    pub created: String,
    pub revision: Option<i64>,
    pub keys: Option<u64>,
    pub etcd_version: Option<String>,
    pub sha256: Option<String>,
    pub compression: String,
    pub reason: Option<String>,
    /// The Unix time for which a scheduled snapshot was planned.
    pub slot: Option<u64>,
    pub labels: BTreeMap<String, String>,
    pub status: OpenEnum<SnapshotStatus>,
    pub verified_at: Option<String>,
    pub held: bool,
    pub encrypted: bool,
    /// The keys that decrypt the snapshot, according to its manifest.
    pub encryption: Option<ManifestEncryption>,
    /// One of `valid`, `none`, `unknown-key` and `invalid`, or `None` if signatures were not checked.
    pub signature: Option<&'static str>,
    /// Why `latest` and base names skip the snapshot, if they do.
    pub ignored: Option<String>,
    #[serde(skip)]
    pub protection: Option<ListedProtection>,
    #[serde(skip)]
    pub manifest: Option<Manifest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uploaded_to: Option<String>,
    /// The Unix time at which the snapshot was taken.
    #[serde(skip)]
    pub taken_at: u64,
}

/// Returns `None` for an empty string.
fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Converts the snapshots in `dir` or in S3 into the entries of a list response. This blocks.
#[must_use]
pub fn list_entries(all: Vec<FoundSnapshot>, dir: &Path, is_brief: bool) -> Vec<SnapshotEntry> {
    let protection = ListedProtection::of_all(all.iter().map(|found| &found.listed));
    let entry = |(mut found, protection): (FoundSnapshot, _)| {
        let revision = if found.location.starts_with("s3://") { None } else { found.listed.revision(dir) };
        // Omit the lineage, and in a brief list also the seal, because lists do not show them and they can be long.
        if let Some(manifest) = &mut found.listed.manifest {
            manifest.lineage.clear();
            manifest.seal.take_if(|_| is_brief);
        }
        SnapshotEntry { revision, protection, ..found.into() }
    };
    all.into_iter().zip(protection).map(entry).collect()
}

impl From<FoundSnapshot> for SnapshotEntry {
    fn from(FoundSnapshot { listed, location }: FoundSnapshot) -> Self {
        let ListedSnapshot { name, size, created, status, manifest } = listed;
        Self { name, size, created, status: status.into(), manifest, location, revision: None, protection: None }
    }
}

impl SnapshotCopy {
    /// Describes an entry in the listing of `server`, which may also be in that server's bucket.
    #[must_use]
    pub fn new(entry: SnapshotEntry, server: Option<&str>) -> Self {
        let SnapshotEntry { name, size, created: taken_at, status, revision, manifest, location, protection } = entry;
        let created = clock::rfc3339(UNIX_EPOCH + Duration::from_secs(taken_at.min(MAX_UNIX_SECONDS)));
        let minimal = || Manifest { name: name.clone(), created, ..Manifest::default() };
        let described = Self::from_manifest(manifest.clone().unwrap_or_else(minimal), location);
        Self {
            server: if described.is_in_s3() { None } else { server.map(str::to_owned) },
            revision: revision.or(described.revision),
            signature: protection.as_ref().map(|found| found.signature.word()),
            ignored: protection.as_ref().and_then(|found| found.ignored.clone()),
            name,
            size,
            status,
            protection,
            manifest,
            taken_at,
            ..described
        }
    }

    /// Describes the snapshots in the directory of another server.
    pub fn on_other_server(LocalSnapshots { node, dir, items }: LocalSnapshots) -> impl Iterator<Item = Self> {
        items.into_iter().map(move |entry| {
            // A server of an earlier version does not send the location.
            let location = format!("file://{}", dir.join(&entry.name).display());
            Self::new(SnapshotEntry { location, ..entry }, Some(&node))
        })
    }

    /// Describes a snapshot from its manifest alone, for example right after it was saved.
    #[must_use]
    pub fn from_manifest(manifest: Manifest, location: String) -> Self {
        // If a snapshot was never read completely, its manifest has no checksum, and its revision and key count are
        // zero.
        let was_read = !manifest.sha256.is_empty();
        let status = manifest
            .verification
            .as_ref()
            .map_or_else(|| SnapshotStatus::Unverified.into(), VerificationResult::outcome);

        Self {
            location,
            encrypted: appears_encrypted(&manifest.name, manifest.encryption.is_some()),
            encryption: manifest.encryption.map(|found| ManifestEncryption { seal: None, ..found }),
            signature: None,
            ignored: None,
            protection: None,
            manifest: None,
            taken_at: clock::parse_rfc3339(&manifest.created).map_or_default(clock::unix_seconds),
            name: manifest.name,
            node: non_empty(manifest.node),
            server: None,
            size: manifest.size,
            created: manifest.created,
            revision: was_read.then_some(manifest.revision),
            keys: was_read.then_some(manifest.keys),
            etcd_version: non_empty(manifest.etcd_version),
            sha256: non_empty(manifest.sha256),
            compression: manifest.compression,
            reason: non_empty(manifest.reason),
            slot: manifest.slot,
            labels: manifest.labels,
            status,
            verified_at: manifest.verification.map(|found| found.at),
            held: manifest.held,
            uploaded_to: None,
        }
    }

    /// Checks whether this copy is in S3.
    #[must_use]
    pub fn is_in_s3(&self) -> bool {
        self.location.starts_with("s3://")
    }

    /// Returns the label of the store: [`BUCKET_LABEL`], the name of a server, or `local` if no server is named.
    #[must_use]
    pub fn place(&self) -> &str {
        if self.is_in_s3() { BUCKET_LABEL } else { self.server.as_deref().unwrap_or("local") }
    }

    /// Checks whether `other`, which has the same name, appears to be the same snapshot in another store.
    fn is_copy_of(&self, other: &Self) -> bool {
        let is_same = match (&self.sha256, &other.sha256) {
            (Some(one), Some(other)) => one == other,
            _ => self.size == other.size || self.status != SnapshotStatus::Good || other.status != SnapshotStatus::Good,
        };
        is_same && self.place() != other.place()
    }
}

/// A snapshot with all its copies.
#[derive(Clone, Debug, Default)]
pub struct InventoryEntry {
    pub name: String,
    /// The Unix time at which the snapshot was taken.
    pub at: u64,
    pub size: u64,
    pub revision: Option<i64>,
    pub keys: Option<u64>,
    /// The server that took the snapshot, or an empty string if it is unknown.
    pub node: String,
    pub copies: Vec<SnapshotCopy>,
    /// The status of the best copy, because one good copy is enough for a restore.
    pub status: OpenEnum<SnapshotStatus>,
    pub held: bool,
    /// True if the snapshot is from a cluster that shares no history with this cluster.
    pub is_foreign: bool,
    /// True if the name refers to another snapshot, which was listed first.
    pub is_namesake: bool,
    pub manifest: Option<Manifest>,
    /// The state of the signature and the keys, for the copy that is most useful.
    pub protection: Option<ListedProtection>,
}

impl InventoryEntry {
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.copies.iter().any(|copy| copy.encrypted)
    }

    /// Checks whether the snapshot is encrypted for keys that no server with a copy has.
    #[must_use]
    pub fn lacks_key(&self) -> bool {
        let names_keys = |manifest: &Manifest| manifest.encryption.as_ref().is_some_and(|found| !found.keys.is_empty());
        self.manifest.as_ref().is_some_and(names_keys) && self.protection.as_ref().is_some_and(|found| !found.has_key)
    }

    /// Returns the copies that cannot be restored, provided that another copy can.
    pub fn damaged_copies(&self) -> impl Iterator<Item = &SnapshotCopy> {
        self.copies.iter().filter(|copy| self.is_damaged(copy))
    }

    /// Returns the copies that can be restored. If no copy can be restored, it returns all of them.
    pub fn undamaged_copies(&self) -> impl Iterator<Item = &SnapshotCopy> {
        self.copies.iter().filter(|copy| !self.is_damaged(copy))
    }

    /// Returns the revision of the snapshot, if it was taken on the server's timeline. A restore raises the revision,
    /// and a rollback reuses revisions, so the difference from any other snapshot is not a number of writes.
    #[must_use]
    pub fn comparable_revision(&self, status: &ServerStatus) -> Option<i64> {
        let cluster_id = &status.member.as_ref()?.cluster_id;
        let reported = status.snapshots.timeline.clone().or_else(|| status.archive.as_ref()?.timeline.clone());
        let current = reported.filter(|timeline| timeline.cluster_id == *cluster_id);
        self.revision_on(&current.unwrap_or_else(|| Timeline::first(cluster_id)))
    }

    fn revision_on(&self, timeline: &Timeline) -> Option<i64> {
        let manifest = self.manifest.as_ref()?;
        let taken_on = match &manifest.timeline {
            Some(named) => named.parse().ok()?,
            None => Timeline::first(&manifest.cluster_id),
        };
        if taken_on == *timeline { self.revision } else { None }
    }

    fn add(&mut self, copy: SnapshotCopy) {
        if self.copies.is_empty() || severity(&copy.status) < severity(&self.status) {
            self.status.clone_from(&copy.status);
        }
        let usefulness = |found: &ListedProtection| (found.has_key, found.ignored.is_none());
        self.protection = self.protection.take().into_iter().chain(copy.protection.clone()).max_by_key(usefulness);
        self.revision = self.revision.or(copy.revision);
        self.keys = self.keys.or(copy.keys);
        self.held |= copy.held;
        if let Some(manifest) = &copy.manifest {
            self.node.clone_from(&manifest.node);
            self.manifest.get_or_insert_with(|| manifest.clone());
        }
        self.copies.push(copy);
    }

    fn is_damaged(&self, copy: &SnapshotCopy) -> bool {
        severity(&self.status) < DAMAGED_SEVERITY && severity(&copy.status) >= DAMAGED_SEVERITY
    }
}

/// The lowest `severity` at which a copy cannot be restored.
pub const DAMAGED_SEVERITY: usize = 3;

/// Ranks a status, from 0 for good to the highest value for corrupt or unknown.
#[must_use]
pub fn severity(status: &OpenEnum<SnapshotStatus>) -> usize {
    use SnapshotStatus::{Changed, Corrupt, Good, Partial, Unreadable, Unverified};
    [Good, Unverified, Changed, Partial, Unreadable, Corrupt]
        .iter()
        .position(|known| status == known)
        .unwrap_or(usize::MAX)
}

/// Groups the copies of each snapshot, in the order of their first occurrence.
pub fn group(copies: impl IntoIterator<Item = SnapshotCopy>) -> Vec<InventoryEntry> {
    let mut all: Vec<InventoryEntry> = Vec::new();
    let mut by_name: HashMap<String, Vec<usize>> = HashMap::new();
    for copy in copies {
        let named = by_name.entry(copy.name.clone()).or_default();
        let is_same = |index: &usize| all[*index].copies.iter().all(|known| known.is_copy_of(&copy));
        let index = named.iter().copied().find(is_same).unwrap_or(all.len());
        if index == all.len() {
            let name = copy.name.clone();
            let at = copy.taken_at;
            let size = copy.size;
            let is_namesake = !named.is_empty();
            all.push(InventoryEntry { name, at, size, is_namesake, ..InventoryEntry::default() });
            named.push(index);
        }
        all[index].add(copy);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_copies_of_the_same_snapshot_are_grouped() {
        let copy = |location: &str, (sha256, size, status): (&str, u64, &str)| {
            let manifest = Some(Manifest { sha256: sha256.into(), ..Manifest::default() });
            let (name, location, status) = ("monday".into(), location.into(), status.into());
            SnapshotCopy::new(
                SnapshotEntry { name, size, status, manifest, location, ..SnapshotEntry::default() },
                None,
            )
        };
        for (what, in_bucket, namesakes) in [
            ("the same checksum", ("aa", 1, "good"), &[false][..]),
            ("a damaged copy", ("aa", 2, "corrupt"), &[false]),
            ("a truncated copy without a checksum", ("", 2, "partial"), &[false]),
            ("another checksum", ("bb", 1, "good"), &[false, true]),
            ("another size", ("", 2, "good"), &[false, true]),
        ] {
            let all = group([copy("file:///monday", ("aa", 1, "good")), copy("s3://backups/monday", in_bucket)]);
            assert_eq!(all.iter().map(|entry| entry.is_namesake).collect::<Vec<_>>(), namesakes, "{what}");
        }
    }

    #[test]
    fn revision_is_only_comparable_on_the_same_timeline() {
        let name = |number: u32| format!("aa-{number}");

        for (taken_on, current, expected) in [
            (Some(name(2)), name(2), Some(7)),
            (Some(name(1)), name(2), None),
            (None, name(1), Some(7)),
            (None, name(2), None),
            (None, "bb-1".to_owned(), None),
        ] {
            let manifest = Manifest { cluster_id: "aa".into(), timeline: taken_on, ..Manifest::default() };
            let entry = InventoryEntry { revision: Some(7), manifest: Some(manifest), ..InventoryEntry::default() };
            assert_eq!(entry.revision_on(&current.parse().unwrap()), expected, "{:?} on {current}", entry.manifest);
        }
    }

    #[test]
    fn what_is_not_known_is_null() {
        let listed = |status, manifest| ListedSnapshot {
            name: "p-n1-1700000001".into(),
            size: 1,
            created: 1_700_000_001,
            status,
            manifest,
        };
        let foreign = listed(SnapshotStatus::Unverified, None);
        let written = Manifest {
            verification: Some(VerificationResult { status: "corrupt".into(), ..VerificationResult::default() }),
            ..foreign.manifest_or_minimal()
        };
        for listed in [foreign, listed(SnapshotStatus::Corrupt, Some(written))] {
            let found = FoundSnapshot { listed, location: "file:///x".into() };
            let item = serde_json::to_value(SnapshotCopy::new(found.into(), None)).unwrap();
            for field in ["revision", "keys", "etcd_version", "sha256", "node", "reason", "slot"] {
                assert_eq!(item[field], serde_json::Value::Null, "{field}");
            }
            assert_eq!((&item["size"], &item["created"]), (&1.into(), &"2023-11-14T22:13:21Z".into()));
        }
        let empty = Manifest { sha256: "00".into(), revision: 1, keys: 0, node: "n".into(), ..Manifest::default() };
        let item = SnapshotCopy::from_manifest(empty, "file:///x".into());
        assert_eq!((item.revision, item.keys, item.node.as_deref()), (Some(1), Some(0), Some("n")));
    }
}
