//! Collects the snapshots of all servers and the bucket into an inventory.
//!
//! Another server or a bucket that cannot be listed only adds a note, and never hides the remaining snapshots. This
//! module renders no HTML and changes nothing.

use std::time::Duration;

use quorate_api::client::{ControlError, other_servers};
pub use quorate_api::inventory::{BUCKET_LABEL, InventoryEntry, SnapshotCopy};
use quorate_api::snapshots::{ListSnapshotsRequest, ListSnapshotsResponse};
use quorate_api::status::ServerStatus;
use quorate_api::{endpoints, inventory};
use quorate_plan::restore::loss::revisions_between;
use quorate_plan::snapshot_name;

use super::context::DashboardContext;

/// How long a page waits for the snapshot lists of the other servers.
const OTHER_SERVERS_TIMEOUT: Duration = Duration::from_secs(4);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a page waits for the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(10);

/// The snapshots of all servers and the bucket.
#[derive(Debug, Default)]
pub struct SnapshotCatalog {
    /// The snapshots, newest first.
    pub rows: Vec<InventoryEntry>,
    /// A message for each store that could not be listed.
    pub notes: Vec<String>,
    /// The names of files next to the snapshots that cannot be snapshots themselves.
    pub other_files: Vec<String>,
}

impl SnapshotCatalog {
    /// Returns the snapshot that `name` refers to. If there are several, that is the snapshot which was listed first.
    pub fn named(&self, name: &str) -> Option<&InventoryEntry> {
        self.rows.iter().find(|row| row.name == name && !row.is_namesake)
    }
}

/// Returns the number of revisions that were written after `then`. Returns `None` if the server is not serving, or if
/// the difference can only come from a revision bump, as after `--undo-reset`.
pub fn revisions_since(then: Option<i64>, status: &ServerStatus) -> Option<u64> {
    revisions_between(then?, status.member.as_ref()?.revision)
}

/// Returns false for a file that is clearly not a snapshot, such as a README in the bucket's folder.
fn may_be_snapshot(row: &InventoryEntry) -> bool {
    const EXTENSIONS: [&str; 5] = ["db", "zip", "zst", "gz", "age"];
    // A database has at least four pages, and a snapshot appends a SHA-256 to it.
    let has_database_size = row.size >= 4 * 4096 && matches!(row.size % 4096, 0 | 32);
    let has_extension = row.name.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension));
    let is_known = row.manifest.is_some() || row.revision.is_some();
    is_known || has_database_size || has_extension || snapshot_name::taken_at(&row.name).is_some()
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
    let mut all: Vec<SnapshotCopy> = items.into_iter().map(|entry| SnapshotCopy::new(entry, Some(&node))).collect();
    for answer in theirs {
        match answer.answer {
            Ok(listed) => all.extend(SnapshotCopy::on_other_server(listed)),
            Err(failure) => {
                notes.push(format!("cannot list the snapshots on {}: {}", answer.node, failure.to_report().message));
            }
        }
    }

    let (mut rows, others): (Vec<InventoryEntry>, Vec<InventoryEntry>) =
        inventory::group(all).into_iter().partition(may_be_snapshot);
    rows.sort_by(|one, other| (other.at, &other.name).cmp(&(one.at, &one.name)));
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
                may_be_snapshot(&InventoryEntry { name: name.into(), size, ..InventoryEntry::default() }),
                expected,
                "{name}"
            );
        }
    }
}
