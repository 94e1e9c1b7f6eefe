//! Collects the snapshots of all servers and the bucket, and groups the copies of each snapshot by name.
//!
//! Another server or a bucket that cannot be listed only adds a note, and never hides the remaining snapshots. This
//! module renders no HTML and changes nothing.

use std::collections::HashMap;
use std::time::Duration;

use quorate_api::client::{ControlError, other_servers};
use quorate_api::endpoints;
use quorate_api::snapshots::{ListSnapshotsRequest, ListSnapshotsResponse, SnapshotEntry};
use quorate_api::status::ServerStatus;
use quorate_base::text::string_enum::OpenEnum;
use quorate_plan::restore::loss::revisions_between;
use quorate_plan::snapshot_name;
use quorate_snapshot::list_protection::{ListedProtection, appears_encrypted};
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::status::SnapshotStatus;

use super::context::DashboardContext;

/// How long a page waits for the snapshot lists of the other servers.
const OTHER_SERVERS_TIMEOUT: Duration = Duration::from_secs(4);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a page waits for the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(10);
/// The label that identifies the bucket among the stores. All other stores are labelled with a node name.
pub const BUCKET_LABEL: &str = "S3";

/// A snapshot with all its copies.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CatalogEntry {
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
    pub manifest: Option<Manifest>,
    /// The state of the signature and the keys, for the copy that is most useful.
    pub protection: Option<ListedProtection>,
}

/// One copy of a snapshot, on a server or in the bucket.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SnapshotCopy {
    /// The name of the server that has the copy, or `BUCKET_LABEL`.
    pub place: String,
    pub location: String,
    pub status: OpenEnum<SnapshotStatus>,
}

impl CatalogEntry {
    pub fn is_encrypted(&self) -> bool {
        appears_encrypted(&self.name, self.manifest.as_ref().is_some_and(|manifest| manifest.encryption.is_some()))
    }

    /// Checks whether the snapshot is encrypted for keys that no server with a copy has.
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

    /// Returns the revision of the snapshot, if it was taken since the last restore. A restore raises the revision and
    /// changes the cluster ID, so the difference from an earlier snapshot is not a number of writes.
    pub fn comparable_revision(&self, status: &ServerStatus) -> Option<i64> {
        let is_same_cluster = self.manifest.as_ref()?.cluster_id == status.member.as_ref()?.cluster_id;
        self.revision.filter(|_| is_same_cluster)
    }

    fn is_damaged(&self, copy: &SnapshotCopy) -> bool {
        severity(&self.status) < DAMAGED_SEVERITY && severity(&copy.status) >= DAMAGED_SEVERITY
    }
}

/// The snapshots of all servers and the bucket.
#[derive(Debug, Default)]
pub struct SnapshotCatalog {
    /// The snapshots, newest first.
    pub rows: Vec<CatalogEntry>,
    /// A message for each store that could not be listed.
    pub notes: Vec<String>,
    /// The names of files next to the snapshots that cannot be snapshots themselves.
    pub other_files: Vec<String>,
}

/// Returns the number of revisions that were written after `then`. Returns `None` if the server is not serving, or if
/// the difference can only come from a revision bump, as after `--undo-reset`.
pub fn revisions_since(then: Option<i64>, status: &ServerStatus) -> Option<u64> {
    revisions_between(then?, status.member.as_ref()?.revision)
}

/// Returns false for a file that is clearly not a snapshot, such as a README in the bucket's folder.
fn may_be_snapshot(row: &CatalogEntry) -> bool {
    const EXTENSIONS: [&str; 5] = ["db", "zip", "zst", "gz", "age"];
    // A database has at least four pages, and a snapshot appends a SHA-256 to it.
    let has_database_size = row.size >= 4 * 4096 && matches!(row.size % 4096, 0 | 32);
    let has_extension = row.name.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension));
    let is_known = row.manifest.is_some() || row.revision.is_some();
    is_known || has_database_size || has_extension || snapshot_name::taken_at(&row.name).is_some()
}

/// The lowest `severity` at which a copy cannot be restored.
pub const DAMAGED_SEVERITY: usize = 3;

/// Ranks a status, from 0 for good to the highest value for corrupt or unknown.
pub fn severity(status: &OpenEnum<SnapshotStatus>) -> usize {
    use SnapshotStatus::{Changed, Corrupt, Good, Partial, Unreadable, Unverified};
    [Good, Unverified, Changed, Partial, Unreadable, Corrupt]
        .iter()
        .position(|known| status == known)
        .unwrap_or(usize::MAX)
}

/// Groups the copies by name, and sorts the snapshots newest first.
pub fn group_by_name(found: impl IntoIterator<Item = (String, SnapshotEntry)>) -> Vec<CatalogEntry> {
    let mut rows: HashMap<String, CatalogEntry> = HashMap::new();
    for (place, snapshot) in found {
        let SnapshotEntry { name, size, created, status, revision, manifest, location, protection } = snapshot;
        let row = rows.entry(name.clone()).or_insert_with(|| CatalogEntry {
            name,
            at: created,
            size,
            ..CatalogEntry::default()
        });
        if row.copies.is_empty() || severity(&status) < severity(&row.status) {
            row.status.clone_from(&status);
        }
        let usefulness = |found: &ListedProtection| (found.has_key, found.ignored.is_none());
        row.protection = row.protection.take().into_iter().chain(protection).max_by_key(usefulness);
        row.copies.push(SnapshotCopy { place, location, status });
        // If a snapshot was never read, its manifest has no checksum, and its revision and key count are zero.
        let known = manifest.as_ref().filter(|manifest| !manifest.sha256.is_empty());
        row.revision = row.revision.or(revision).or(known.map(|manifest| manifest.revision));
        row.keys = row.keys.or(known.map(|manifest| manifest.keys));
        if let Some(manifest) = manifest {
            row.held |= manifest.held;
            row.node.clone_from(&manifest.node);
            row.manifest.get_or_insert(manifest);
        }
    }
    let mut rows: Vec<CatalogEntry> = rows.into_values().collect();
    rows.sort_by(|one, other| (other.at, &other.name).cmp(&(one.at, &one.name)));
    rows
}

/// Lists the snapshots of the dashboard's own server and the bucket. If the bucket does not respond in time, returns
/// only the local snapshots, with a note.
async fn list_own_snapshots(
    dashboard: &DashboardContext,
) -> Result<(ListSnapshotsResponse, Option<String>), ControlError> {
    let list = async |local| {
        let request = ListSnapshotsRequest { brief: true, local, ..ListSnapshotsRequest::default() };
        dashboard.target.stream(endpoints::LIST_SNAPSHOTS, &request, LIST_TIMEOUT, |_, _, _| {}).await
    };
    if let Ok(listed) = tokio::time::timeout(BUCKET_TIMEOUT, list(false)).await {
        return Ok((listed?, None));
    }
    let late = format!("object storage did not respond within {} s", BUCKET_TIMEOUT.as_secs());
    Ok((list(true).await?, Some(late)))
}

/// Lists the snapshots of all servers and the bucket. Stores that cannot be listed are reported in the notes.
pub async fn collect(dashboard: &DashboardContext, status: &ServerStatus) -> Result<SnapshotCatalog, ControlError> {
    let has_others = status.servers.len() > 1;
    let theirs = async {
        let asked = other_servers::snapshots(&dashboard.target, OTHER_SERVERS_TIMEOUT);
        if has_others { asked.await.unwrap_or_default() } else { Vec::new() }
    };
    let (own, theirs) = tokio::join!(list_own_snapshots(dashboard), theirs);
    let (ListSnapshotsResponse { node, items, failure, other_clusters, .. }, late) =
        own.map_err(ControlError::for_read_only_request)?;
    let mut notes: Vec<String> = failure.iter().map(ToString::to_string).chain(late).collect();
    let placed = |snapshot: SnapshotEntry| {
        let place = if snapshot.location.starts_with("s3://") { BUCKET_LABEL } else { &node };
        (place.to_owned(), snapshot)
    };
    let mut all: Vec<(String, SnapshotEntry)> = items.into_iter().map(placed).collect();
    for answer in theirs {
        match answer.answer {
            Ok(listed) => {
                let node = listed.node;
                all.extend(listed.items.into_iter().map(|snapshot| (node.clone(), snapshot)));
            }
            Err(failure) => {
                notes.push(format!("cannot list the snapshots on {}: {}", answer.node, failure.to_report().message));
            }
        }
    }
    let (mut rows, others): (Vec<CatalogEntry>, Vec<CatalogEntry>) =
        group_by_name(all).into_iter().partition(may_be_snapshot);
    for row in &mut rows {
        row.is_foreign = row.manifest.as_ref().is_some_and(|manifest| other_clusters.contains(&manifest.cluster_id));
    }
    Ok(SnapshotCatalog { rows, notes, other_files: others.into_iter().map(|row| row.name).collect() })
}

/// The snapshot catalog, and the server status that it was collected with.
#[derive(Debug)]
pub struct CatalogWithStatus {
    pub status: ServerStatus,
    pub catalog: SnapshotCatalog,
}

/// Fetches the server's status, and then lists the snapshots of all servers and the bucket.
pub async fn collect_with_status(dashboard: &DashboardContext) -> Result<CatalogWithStatus, ControlError> {
    let status = dashboard.status().await?;
    let found = collect(dashboard, &status).await?;
    Ok(CatalogWithStatus { status, catalog: found })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_files_are_not_taken_for_snapshots() {
        for (name, size, expected) in [
            ("README.txt", 5, false),
            ("notes", 20_000, false),
            ("logo.png", 4096, false),
            ("snapshot.db", 5, true),
            ("2026-11-21T03:00:00Z_etcd.zip", 900, true),
            ("etcd-snapshot-n1-1700000000", 5, true),
            ("monday", 20_480 + 32, true),
        ] {
            assert_eq!(
                may_be_snapshot(&CatalogEntry { name: name.into(), size, ..CatalogEntry::default() }),
                expected,
                "{name}"
            );
        }
    }
}
