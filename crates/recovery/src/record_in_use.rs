//! Returns the cluster record that describes the data in use. It never changes the stored record.
//!
//! A copy of a shared database follows a restore or undo on another server at once, but its own server only records the
//! cluster ID after the next health check. If the database fails first, the copy is the only source of that ID.

use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::error::AppError;
use quorate_etcd::cluster::record_file;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_sql::datastore;

/// Loads the cluster record, with the cluster ID of the local copy if that has followed another server.
pub(crate) fn load(data: &DataDir) -> Result<Option<ClusterRecord>, AppError> {
    let stored = record_file::load(data)?;
    Ok(stored.map(|stored| followed(data, &stored).unwrap_or(stored)))
}

/// Returns the record for the local copy of a shared database, if that copy has another cluster ID than `stored`.
pub(crate) fn followed(data: &DataDir, stored: &ClusterRecord) -> Option<ClusterRecord> {
    if stored.cluster_id.is_empty() || !data.datastore().is_some_and(Datastore::is_shared) {
        return None;
    }

    let cluster_id = format!("{:x}", datastore::sqlite_cluster_id(&data.open_member().ok()??)?);
    if cluster_id == stored.cluster_id {
        return None;
    }

    let lives = stored.incarnations_of_copy(&cluster_id);
    Some(ClusterRecord { cluster_id, lives, ..stored.clone() }.with_lineage_from(Some(stored)))
}
