//! Measures which key prefixes use the space in the live database, while etcd keeps serving.

use std::io;
use std::path::{Path, PathBuf};

use quorate_api::space::{PrefixSpace, SpaceReport};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, OutOfSpace, diagnostic, with_given_flags};
use quorate_base::host;
use quorate_base::job::{CancelOnDrop, JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_boltdb::page::{ReadAt, ReadError};
use quorate_etcd::client::EtcdClient;
use quorate_etcd::external::ExternalEtcd;
use quorate_plan::command;
use quorate_plan::space::outlook::LargestPrefix;
use quorate_snapshot::pinned_database::{MAX_STREAMED_BYTES, PinnedDatabase, PinnedDatabaseError};
use quorate_snapshot::usage;
use quorate_snapshot::usage::{DetailedUsage, KeyUsage, KeyspaceUsage};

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

/// The database to measure.
#[derive(Clone, Copy, Debug)]
pub enum MeasuredDatabase<'a> {
    /// The database of the server that runs on `data`.
    Local { data: &'a DataDir, client_url: &'a str },
    /// The database of an external etcd, which is received into a temporary file in `scratch_dir`.
    External { etcd: &'a ExternalEtcd, scratch_dir: &'a Path },
}

/// A database whose reads fail once the job is cancelled, so that an abandoned measurement releases it at once.
struct CancellableDatabase(PinnedDatabase, JobControl);

impl ReadAt for CancellableDatabase {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if self.1.is_cancelled() {
            return Err(io::Error::other("the measurement was cancelled"));
        }
        self.0.read_exact_at(buffer, offset)
    }

    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }
}

/// Checks that a temporary copy of `bytes` leaves room in `dir`, because etcd may be writing to the same disk.
pub(super) async fn require_room(dir: PathBuf, bytes: u64) -> Result<(), AppError> {
    const RESERVED_FREE_BYTES: u64 = 128 << 20;
    let what = "a temporary copy of the database";
    let remedy = "free up space on that disk";
    Ok(blocking(move || OutOfSpace::check(what, bytes + RESERVED_FREE_BYTES, host::free_bytes(&dir), &dir, remedy))
        .await??)
}

/// Reads the whole database, and reports its space usage with the `top` largest prefixes.
pub async fn measure(database: MeasuredDatabase<'_>, limits: SpaceLimits, top: usize) -> Result<SpaceReport, AppError> {
    let mut client = match database {
        MeasuredDatabase::Local { data, client_url } => {
            EtcdClient::connect(data, client_url).await.map_err(PinnedDatabaseError::Stream)?
        }
        MeasuredDatabase::External { etcd, .. } => Box::pin(etcd.source()).await?.client,
    };

    let size = client.size().await.map_err(PinnedDatabaseError::Stream)?;
    // Query the alarms directly, because the last health check may be seconds old.
    let alarms = client.source().await.map(|source| source.alarms);

    let live = match database {
        MeasuredDatabase::Local { data, .. } => {
            if size.in_use > MAX_STREAMED_BYTES && data.datastore().is_some_and(|datastore| !datastore.is_etcd()) {
                require_room(data.db(), size.in_use).await?;
            }
            PinnedDatabase::pin(&mut client, data).await?
        }
        MeasuredDatabase::External { scratch_dir, .. } => {
            require_room(scratch_dir.to_path_buf(), size.file).await?;
            PinnedDatabase::receive(&mut client, scratch_dir).await?
        }
    };

    let job = CancelOnDrop(JobControl::default());
    let live = CancellableDatabase(live, job.0.clone());
    // The connection that pins the pages stays on this runtime, while another thread reads them.
    let read = move || {
        let usage = usage::measure_in_detail(&live, live.0.size()).map_err(DatabaseUnreadable);
        live.0.check().map(|()| usage)
    };
    let DetailedUsage { keyspace: usage, largest, leases } = blocking(read).await???;

    let largest = largest.map(|(name, share)| {
        let PrefixSpace { name: prefix, keys, key_bytes, bytes, .. } = prefix_space(&name, &share);
        LargestPrefix { prefix, keys, key_bytes, bytes }
    });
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
        largest,
        leases,
        forecast: None,
        shortened: None,
        postponed: None,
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
