//! Reads and updates what a server has recorded about recovered data on which etcd has not run yet.
//!
//! `quorate_plan::recovered` defines the record, and `quorate_plan::rejoin` decides whether the server may start. All
//! functions here block.

use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_boltdb::database::BoltDatabase;
use quorate_config::Config;
use quorate_etcd::cluster::record_file::{self, RecordWriteError};
use quorate_etcd::data_state::log_end;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::recovered::{RecoveredData, StartBlocked};
use quorate_snapshot::inspect::digest::content_digest;

/// Returns what the recovery has recorded, unless etcd has run on the data since.
#[must_use]
pub fn load(data: &DataDir) -> Option<RecoveredData> {
    let recovered = record_file::load(data).ok()??.recovered?;
    let last_entry = log_end(data).ok()?.map(|end| end.last);
    recovered.is_unserved(last_entry).then_some(recovered)
}

/// Replaces what the recovery has recorded.
pub fn store(data: &DataDir, recovered: RecoveredData) -> Result<(), RecordWriteError> {
    record_file::change(data, |record| Ok(Some(ClusterRecord { recovered: Some(recovered), ..record })))
}

/// Returns the checksum of the data, or `None` if it cannot be read. No etcd may be running.
#[must_use]
pub fn digest(data: &DataDir) -> Option<String> {
    let file = data.bolt().ok()??;
    content_digest(&BoltDatabase::open_newest(&file).ok()?).ok()
}

/// Fails if this server does not start until the operator has chosen between its data and the previous cluster.
pub fn check_not_blocked(config: &Config) -> Result<(), AppError> {
    // Most servers are not blocked, and need not read their log.
    let data = config.data();
    let recorded = record_file::load(&data).ok().flatten().and_then(|record| record.recovered?.blocked_by);
    match recorded {
        Some(previous) if load(&data).is_some() => {
            Err(StartBlocked { previous, invocation: config.invocation.clone() }.into())
        }
        _ => Ok(()),
    }
}
