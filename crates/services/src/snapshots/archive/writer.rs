//! Writes finished segments to disk, one at a time, while the watch continues to be drained.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::durable::PathContext as _;
use quorate_base::error::{AppError, OutOfSpace, diagnostic};
use quorate_base::job::blocking;
use quorate_base::{faults, host};
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::space::RESERVED_INODES;
use quorate_snapshot::archive::protect::ProtectedSegment;
use quorate_snapshot::archive::segment::SegmentBuilder;
use quorate_snapshot::archive::store::LocalArchive;
use quorate_snapshot::protection::key_files;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::protection::new_backup::BackupProtection;

use crate::snapshots::service::SnapshotService;

/// The disk space that the archive leaves free, in addition to room for one more copy of the database.
const RESERVED_FREE_BYTES: u64 = 256 << 20;
/// The maximum number of leases whose TTL is requested for one segment.
const MAX_LEASE_REQUESTS: usize = 100;
const LEASE_REQUESTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The cache of lease TTLs is cleared when it reaches this size.
const MAX_CACHED_LEASES: usize = 100_000;

/// Returns the disk space that the archive must leave free, so that etcd can still be snapshotted and defragmented.
pub(crate) fn reserved_bytes(service: &SnapshotService) -> u64 {
    RESERVED_FREE_BYTES + service.context.facts().map_or(0, |facts| facts.db_size.unsigned_abs())
}

#[derive(Debug, thiserror::Error)]
#[error("the archive of changes leaves {RESERVED_INODES} inodes free, but {} only has {free}", dir.display())]
struct OutOfInodes {
    dir: PathBuf,
    free: u64,
}

diagnostic!(OutOfInodes => NoSpace("delete files on that disk, or move etcd-snapshot-dir to another disk"));

/// Checks that the disk of `dir` has `needed` free bytes, and the inodes that are reserved for etcd. This blocks.
pub(super) fn check_space(dir: &Path, needed: u64) -> Result<(), AppError> {
    quorate_snapshot::share::check(dir)?;
    // If the disk cannot be measured, the write itself reports any lack of space.
    let usage = host::disk::disk_usage(dir).ok();
    if let Some(free) = usage.and_then(|usage| usage.free_inodes).filter(|free| *free < RESERVED_INODES) {
        return Err(OutOfInodes { dir: dir.to_path_buf(), free }.into());
    }

    let remedy = "free up space on that disk, or move etcd-snapshot-dir to a larger disk";
    Ok(OutOfSpace::check("the archive of changes", needed, usage.map(|usage| usage.free), dir, remedy)?)
}

/// Everything that is needed to store a segment.
#[derive(Clone, Debug)]
pub(super) struct SegmentWriter {
    local: LocalArchive,
    client: EtcdClient,
    /// The granted TTL of each lease that has been looked up, or `None` if the lease had already ended.
    lease_ttls: Arc<Mutex<HashMap<i64, Option<i64>>>>,
}

impl SegmentWriter {
    pub(super) fn new(local: LocalArchive, client: EtcdClient) -> Self {
        Self { local, client, lease_ttls: Arc::default() }
    }

    /// Compresses, encrypts, signs and durably writes a segment. It fails if the configured protection is not possible,
    /// or if less than `reserved` bytes would be left free.
    pub(super) async fn write(mut self, segment: SegmentBuilder, reserved: u64) -> Result<StoredSegment, AppError> {
        let leases = self.look_up_leases(&segment).await;
        blocking(move || {
            let keys = BackupKeys::load();
            let dir = self.local.root();
            let protection = BackupProtection::decide(&keys)?;
            let encoded = segment.encode(leases).and_then(|bytes| ProtectedSegment::new(&segment, bytes, &protection));
            let file = encoded.on("write a segment in", &dir)?;
            check_space(&self.local.0, reserved + file.bytes.len() as u64)?;
            key_files::required_before_backup(key_files::publish_in_dir(&self.local.0, &keys))?;
            faults::point("archive::segment").on("write", &self.local.segment_path(&file.name))?;
            Ok(self.local.write(&file)?)
        })
        .await?
    }

    /// Returns the TTLs of the segment's leases, as far as etcd reports them in time. A replay uses a default for the
    /// rest.
    async fn look_up_leases(&mut self, segment: &SegmentBuilder) -> BTreeMap<i64, i64> {
        let unknown: Vec<i64> = {
            let mut known = self.lease_ttls.lock();
            if known.len() >= MAX_CACHED_LEASES {
                known.clear();
            }
            segment.leases().iter().filter(|id| !known.contains_key(id)).take(MAX_LEASE_REQUESTS).copied().collect()
        };
        let requests = async {
            for id in unknown {
                let Ok(ttl) = self.client.granted_ttl(id).await else { continue };
                self.lease_ttls.lock().insert(id, ttl);
            }
        };
        let _ = tokio::time::timeout(LEASE_REQUESTS_TIMEOUT, requests).await;
        let known = self.lease_ttls.lock();
        segment.leases().iter().filter_map(|id| Some((*id, (*known.get(id)?)?))).collect()
    }
}
