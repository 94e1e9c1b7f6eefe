//! Reads the parts of the server's status that come from the disk.
//!
//! A disk can hang for minutes. At most one thread waits for a sample, and requests get the previous sample in the
//! meantime.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_base::datadir::DataDir;
use quorate_base::durable::DirHandle;
use quorate_base::error::ErrorReport;
use quorate_base::host::disk::{DiskUsage, MountedFileSystem, mount_of};
use quorate_base::{clock, faults, host};
use quorate_config::S3Config;
use quorate_etcd::cluster;
use quorate_pki::{PEER_CA, PEER_LEAF, SERVER_CA, SERVER_LEAF};
use quorate_plan::disk_space::{DiskContents, SnapshotGroup};
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::health::StorageFacts;
use quorate_recovery::drill::record::DrillRecord;
use quorate_recovery::retired;
use quorate_recovery::retired::RetiredData;
use quorate_snapshot::archive::store::ARCHIVE_DIR;
use quorate_snapshot::list;
use quorate_snapshot::manifest::Manifest;
use tokio::task::JoinHandle;

use crate::context::ServerContext;
use crate::snapshots::service;
use crate::snapshots::service::SnapshotService;
use crate::token;

/// How long a request waits for a new sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);
/// If fewer bytes than this are free, the sampler measures what is using the space. This is above the level at which
/// low space is reported as a problem.
const LOW_SPACE_BYTES: u64 = 512 << 20;
/// If fewer inodes than this are free, the sampler measures what is using the disk.
const LOW_FREE_INODES: u64 = 2000;
/// How often the contents of a nearly full disk are measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);
/// A measurement is discarded if the free space has since changed by more than this many bytes.
const MAX_CHANGE_BYTES: u64 = 16 << 20;

/// The facts for the status that were read from the disk at one point in time.
#[derive(Clone, Debug, Default)]
pub struct DiskSample {
    /// The free space on the data disk, in bytes.
    pub free: Option<u64>,
    /// The cluster ID in `cluster.json`.
    pub cluster_id: Option<String>,
    /// The data that resets and restores have retired, newest first.
    pub old_data: Vec<RetiredData>,
    /// The results of recent restore drills.
    pub drills: DrillRecord,
    /// The S3 location that snapshots are uploaded to, or the reason why the S3 settings are unusable. It is `None` if
    /// S3 is not configured. The settings can refer to files, so checking them reads the disk.
    pub s3: Option<Result<String, String>>,
    /// The newest good snapshot, if the caller asked for it.
    pub last_good: Option<Manifest>,
    /// True if the sample has looked for that snapshot. It is false until the first sample is complete.
    pub has_listed_snapshots: bool,
    /// The first missing file among the certificates and keys that etcd needs for new connections.
    pub lost_certificate: Option<PathBuf>,
    /// The settings with which this server could not rejoin if it lost its data.
    pub rejoin_warnings: Vec<SecurityWarning>,
    pub ca_warnings: Vec<SecurityWarning>,
    pub exported_certs: Vec<quorate_pki::exported::ExportedCert>,
}

/// What is using the disks that this server writes to.
#[derive(Clone, Debug)]
pub struct DiskBreakdown {
    /// The contents of the disk with the data directory.
    pub data: DiskContents,
    /// The contents of the disk with the snapshot directory, which may be the same disk.
    pub snapshots: DiskContents,
}

/// The cached measurement of what is using a nearly full disk.
#[derive(Debug, Default)]
struct BreakdownCache {
    /// The time of the last measurement, the free bytes on the data disk at that time, and the result.
    last: Mutex<Option<(Instant, Option<u64>, DiskBreakdown)>>,
    is_looking: AtomicBool,
    /// Notified after each measurement.
    measured: tokio::sync::watch::Sender<()>,
}

/// Samples the disk on demand, and caches the latest sample.
#[derive(Debug, Default)]
pub struct DiskSampler {
    last: Mutex<Arc<DiskSample>>,
    running: tokio::sync::Mutex<Option<JoinHandle<DiskSample>>>,
    usage: Arc<BreakdownCache>,
}

impl DiskSampler {
    /// Takes a new sample, or returns the previous sample if the disk does not respond within a second. If `snapshots`
    /// is set, the sample includes the newest good snapshot in that directory.
    pub async fn sample(
        &self,
        context: &Arc<ServerContext>,
        snapshots: Option<PathBuf>,
        s3: S3Config,
    ) -> Arc<DiskSample> {
        let _ = tokio::time::timeout(SAMPLE_TIMEOUT, self.refresh(context, snapshots, s3)).await;
        self.latest()
    }

    /// Returns the previous sample, without touching the disk.
    #[must_use]
    pub fn latest(&self) -> Arc<DiskSample> {
        self.last.lock().clone()
    }

    async fn refresh(&self, context: &Arc<ServerContext>, snapshots: Option<PathBuf>, s3: S3Config) {
        let mut running = self.running.lock().await;
        let context = context.clone();
        // If the previous sample is still blocked, wait for it, because a new thread would block too.
        let observe = move || take_sample(&context, snapshots.as_deref(), &s3);
        let task = running.get_or_insert_with(|| tokio::task::spawn_blocking(observe));
        let seen = task.await;
        *running = None;
        if let Ok(seen) = seen {
            *self.last.lock() = Arc::new(seen);
        }
    }

    /// Returns each retired data directory that contains writes which the cluster lacks, with the number of those
    /// writes, as of the last sample. It leaves out the writes that an undo has discarded.
    pub fn retired_with_missing_writes(&self) -> Vec<(PathBuf, u64)> {
        let last = self.last.lock().clone();
        last.old_data
            .iter()
            .filter(|old| !old.is_undone)
            .filter_map(|old| Some((old.path.clone(), old.missing?.writes)))
            .collect()
    }

    /// Returns the path of a missing certificate or key, as of the last sample.
    pub fn lost_certificate(&self) -> Option<PathBuf> {
        self.last.lock().lost_certificate.clone()
    }

    /// Returns why the S3 settings are unusable, as of the last sample.
    pub fn s3_unusable(&self) -> Option<String> {
        self.last.lock().s3.clone()?.err()
    }

    /// Waits briefly until [`Self::cached_breakdown`] is up to date, because it never is while a disk fills quickly.
    pub async fn refresh_breakdown(&self, storage: &StorageFacts, data: &DataDir, snapshots: &SnapshotService) {
        let mut measured = self.usage.measured.subscribe();
        let is_missing = self.cached_breakdown(storage, data, snapshots).is_none();
        if is_missing && self.usage.is_looking.load(Ordering::Relaxed) {
            let _ = tokio::time::timeout(SAMPLE_TIMEOUT / 2, measured.changed()).await;
        }
    }

    /// Returns what is using the disks if one of them is nearly full or read-only. This never blocks. It returns the
    /// cached measurement, if any, and starts a new one in the background if that is out of date.
    pub fn cached_breakdown(
        &self,
        storage: &StorageFacts,
        data: &DataDir,
        snapshots: &SnapshotService,
    ) -> Option<DiskBreakdown> {
        let disks = [&storage.data_disk, &storage.snapshot_disk].into_iter().flatten();
        let is_short = |usage: DiskUsage| {
            usage.free < LOW_SPACE_BYTES
                || usage.is_read_only
                || usage.free_inodes.is_some_and(|free| free < LOW_FREE_INODES)
        };
        if !disks.filter_map(|disk| disk.usage).any(is_short) {
            return None;
        }

        let last = self.usage.last.lock().clone();
        let free = storage.data_disk.as_ref().and_then(|disk| disk.usage).map(|usage| usage.free);
        let has_changed =
            |then: &Option<u64>| free.zip(*then).is_some_and(|(now, then)| now.abs_diff(then) > MAX_CHANGE_BYTES);
        let is_old = last.as_ref().is_none_or(|(at, then, _)| at.elapsed() >= MEASURE_INTERVAL || has_changed(then));

        if is_old && !self.usage.is_looking.swap(true, Ordering::Relaxed) {
            let usage = self.usage.clone();
            let data = data.clone();
            let dir = service::dir(snapshots);
            tokio::task::spawn_blocking(move || {
                let found = measure_breakdown(&data, &dir);
                *usage.last.lock() = Some((clock::monotonic(), free, found));
                usage.is_looking.store(false, Ordering::Relaxed);
                usage.measured.send_replace(());
            });
        }

        last.filter(|(_, then, _)| !has_changed(then)).map(|(.., contents)| contents)
    }
}

/// Returns the first missing certificate or key. etcd reloads both for every TLS handshake (`GetCertificate` in
/// client/pkg/transport/listener.go).
fn lost_certificate(data: &DataDir) -> Option<PathBuf> {
    let files = [SERVER_CA, PEER_CA, SERVER_LEAF, PEER_LEAF].into_iter().flat_map(|name| {
        let files = data.certificate(name);
        [files.certificate, files.key]
    });
    files.into_iter().find(|file| !file.exists())
}

fn take_sample(context: &ServerContext, snapshots: Option<&Path>, s3: &S3Config) -> DiskSample {
    let config = &context.config;
    let data = &context.data;
    let _ = faults::point("disk::sample");

    DiskSample {
        free: host::free_bytes(&data.storage()),
        cluster_id: cluster::record_file::load(data)
            .ok()
            .flatten()
            .map(|record| record.cluster_id)
            .filter(|id| !id.is_empty()),
        old_data: retired::list(data),
        lost_certificate: lost_certificate(data),
        rejoin_warnings: [token::setting::check(config, data), crate::first_server::check(config, data, s3.is_on)]
            .into_iter()
            .flatten()
            .collect(),
        ca_warnings: crate::ca_warnings::check(data, &context.config.invocation),
        exported_certs: quorate_pki::exported::list(data),
        drills: DrillRecord::read(data),
        s3: match s3.target() {
            Ok(target) => Some(Ok(target.to_string())),
            Err(error) => s3.is_on.then(|| Err(ErrorReport::of(&error).to_string())),
        },
        last_good: snapshots.and_then(|dir| service::last_good_in(dir, data, &config.node_name)),
        has_listed_snapshots: snapshots.is_some(),
    }
}

/// Measures what is using the data disk and the snapshot disk. Blocks on file system access.
#[must_use]
pub fn measure_breakdown(data: &DataDir, snapshots: &Path) -> DiskBreakdown {
    let (kept, old): (Vec<RetiredData>, Vec<RetiredData>) =
        retired::list(data).into_iter().partition(|old| old.missing.is_some());

    let mut groups: BTreeMap<String, SnapshotGroup> = BTreeMap::new();
    for listed in list::list(snapshots).unwrap_or_default() {
        let base = listed.manifest.map_or_default(|manifest| manifest.base);
        let group = groups.entry(base.clone()).or_insert_with(|| SnapshotGroup { base, ..SnapshotGroup::default() });
        group.count += 1;
        group.bytes += listed.size;
    }

    let mut of_snapshots = DiskContents { snapshots: groups.into_values().collect(), ..DiskContents::default() };
    if quorate_snapshot::share::check(snapshots).is_ok() {
        of_snapshots.mount = mount_of(snapshots);
        of_snapshots.archive = DirHandle::open(&snapshots.join(ARCHIVE_DIR)).map_or(0, |dir| dir.size());
    }

    let mount = mount_of(&data.storage());
    let point = |mount: &Option<MountedFileSystem>| mount.as_ref().map(|mount| mount.point.clone());
    let is_shared = point(&mount) == point(&of_snapshots.mount);
    let member = data.open_member().ok().flatten();
    let of_data = DiskContents {
        mount,
        etcd: member.as_ref().map_or(0, DirHandle::size),
        log: member.and_then(|member| member.open_dir("wal").ok()?).map_or(0, |log| log.size()),
        old_data: old.into_iter().map(|old| (old.path, old.bytes)).collect(),
        kept: kept.iter().map(|old| old.bytes).sum(),
        ..if is_shared { of_snapshots.clone() } else { DiskContents::default() }
    };

    DiskBreakdown { data: of_data, snapshots: of_snapshots }
}
