//! Measures which key prefixes use the space in the live database, while etcd keeps serving.

use quorate_api::space::{PrefixSpace, SpaceReport};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, diagnostic, with_given_flags};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_boltdb::page::ReadError;
use quorate_etcd::client::EtcdClient;
use quorate_plan::command;
use quorate_snapshot::pinned_database::{PinnedDatabase, PinnedDatabaseError};
use quorate_snapshot::usage;
use quorate_snapshot::usage::{KeyUsage, KeyspaceUsage};

/// The live database cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the database")]
struct DatabaseUnreadable(#[source] ReadError);

diagnostic!(DatabaseUnreadable => DatabaseDamaged(
    "check the whole database by saving a snapshot: {}. Then check the log: {}",
    with_given_flags("quorate etcd-snapshot save"),
    command::SHOW_LOG
));

/// The limits on the database's size, which the caller supplies for the report.
#[derive(Clone, Copy, Debug)]
pub struct SpaceLimits {
    /// The database quota in bytes.
    pub quota: u64,
    /// The free space on the data disk in bytes, if it is known.
    pub disk_free: Option<u64>,
}

/// Reads the whole database of the etcd at `client_url`, and reports its space usage with the `top` largest prefixes.
pub async fn measure(
    data: &DataDir,
    client_url: &str,
    limits: SpaceLimits,
    top: usize,
) -> Result<SpaceReport, AppError> {
    let mut client = EtcdClient::connect(data, client_url).await.map_err(PinnedDatabaseError::Stream)?;
    let size = client.size().await.map_err(PinnedDatabaseError::Stream)?;
    // Query the alarms directly, because the last health check may be seconds old.
    let alarms = client.source().await.map(|source| source.alarms);
    let live = PinnedDatabase::pin(&mut client, data).await?;
    // The connection that pins the pages stays on this runtime, while another thread reads them.
    let read = move || {
        let usage = usage::measure(&live, live.size()).map_err(DatabaseUnreadable);
        live.check().map(|()| usage)
    };
    let usage: KeyspaceUsage = blocking(read).await???;
    let prefixes = largest_prefixes(&usage, top);
    Ok(SpaceReport {
        size: size.file,
        in_use: size.in_use,
        quota: limits.quota,
        disk_free: limits.disk_free,
        revision: usage.revision,
        compact_revision: usage.compact_revision,
        keys: usage.total.keys - usage.own.keys,
        key_bytes: usage.total.key_bytes - usage.own.key_bytes,
        own_keys: usage.own.keys,
        own_key_bytes: usage.own.key_bytes,
        records: usage.total.records,
        bytes: usage.total.bytes,
        alarms: alarms.unwrap_or_default(),
        prefixes,
    })
}

/// Returns the `top` largest prefixes, followed by one entry that sums up all other keys.
pub fn largest_prefixes(usage: &KeyspaceUsage, top: usize) -> Vec<PrefixSpace> {
    let mut prefixes: Vec<PrefixSpace> =
        usage.prefixes.iter().take(top).map(|(name, share)| prefix_space(name, share)).collect();
    let mut others = usage.others.clone();
    for (_, share) in usage.prefixes.iter().skip(top) {
        others.add(share);
    }
    if others.records > 0 {
        prefixes.push(prefix_space(b"(others)", &others));
    }
    prefixes
}

fn prefix_space(name: &[u8], share: &KeyUsage) -> PrefixSpace {
    let KeyUsage { keys, key_bytes, records, bytes } = *share;
    PrefixSpace { name: escape_control(&String::from_utf8_lossy(name)), keys, key_bytes, records, bytes }
}
