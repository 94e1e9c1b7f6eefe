//! Gives a server the backups of a cluster that has been busy for a long time.
//!
//! The server records real writes, which resemble Kubernetes' leases and events, and takes real snapshots. The
//! product's own code then divides the changes into one segment for each revision, and dates and signs all files on an
//! accelerated clock. Every moment of that past can be restored.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use etcd_client::{Txn, TxnOp};
use quorate_base::clock;
use quorate_base::secret::Secret;
use quorate_pki::backup::TokenKey;
use quorate_plan::archive::index::ArchiveIndex;
use quorate_snapshot::archive::protect::ProtectedSegment;
use quorate_snapshot::archive::segment::{RevisionTime, Segment, SegmentBuilder};
use quorate_snapshot::archive::store::LocalArchive;
use quorate_snapshot::catalog::records::RECORDS_DIR;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::protection::new_backup::BackupProtection;
use quorate_snapshot::protection::signature;

use super::s3::Store;
use super::{Node, copy_dir, delete_dir, files_under};

const CLIENTS: usize = 16;
const NODES: usize = 100;
const SEGMENTS_PER_SNAPSHOT: usize = 12 * 360;
/// An event is deleted this many revisions after it was written.
const EVENT_LIFETIME: usize = 360;

/// Writes the revisions with these numbers. Each renews a lease, adds an event, and deletes an old event.
pub fn write_busily(node: &Node, numbers: std::ops::Range<usize>) {
    let event = |number: usize| format!("/registry/events/default/web-{}.{number:012x}", number % 50);
    let write = async {
        let mut tasks = tokio::task::JoinSet::new();
        for worker in 0..CLIENTS {
            let mut client = node.access().client().await;
            let numbers = numbers.clone().skip(worker).step_by(CLIENTS);
            tasks.spawn(async move {
                for number in numbers {
                    let lease = format!("/registry/leases/kube-node-lease/node-{}", number % NODES);
                    let mut changes = vec![
                        TxnOp::put(lease, format!(r#"{{"leaseDurationSeconds":40,"renewal":{number}}}"#), None),
                        TxnOp::put(event(number), format!(r#"{{"reason":"Pulled","count":{}}}"#, number % 7), None),
                    ];
                    changes.extend(number.checked_sub(EVENT_LIFETIME).map(|old| TxnOp::delete(event(old), None)));
                    client.txn(Txn::new().and_then(changes)).await.unwrap();
                }
            });
        }
        tasks.join_all().await;
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(write);
}

/// Runs a new server, and leaves it stopped with the backups of `period`: a segment every ten seconds, and a snapshot
/// every twelve hours. The last snapshot is up to six hours old, as it is on average.
pub fn record_past(node: &mut Node, token: &str, period: Duration) {
    let revisions = usize::try_from(period.as_secs() / 10).unwrap();
    node.start_ready();

    let mut written = 0;
    for end in (SEGMENTS_PER_SNAPSHOT / 2..revisions).step_by(SEGMENTS_PER_SNAPSHOT) {
        write_busily(node, written..end);
        node.quorate(&["etcd-snapshot", "save"]).succeeds();
        written = end;
    }
    write_busily(node, written..revisions);

    // etcd only keeps the last hour of its history.
    node.quorate(&["etcd-snapshot", "changes", "--windows"]).succeeds();
    let compacted = (node.status_revision() - 360).max(1);
    node.etcdctl(&["compaction", "--physical", &compacted.to_string()]);
    node.stop();
    age_backups(node, token, period);
}

/// The clock on which the revisions of an archive were written.
#[derive(Clone, Copy)]
pub struct AcceleratedClock {
    last_revision: i64,
    last_ms: u64,
    step_ms: u64,
}

impl AcceleratedClock {
    /// Returns when `revision` was written, in Unix milliseconds.
    pub fn time_of(self, revision: i64) -> u64 {
        self.last_ms - self.last_revision.abs_diff(revision) * self.step_ms
    }
}

/// Spreads the backups of a stopped server over the last `period`. Its archive must have one timeline without a gap,
/// and must not be encrypted.
pub fn age_backups(node: &Node, token: &str, period: Duration) -> AcceleratedClock {
    let archive = LocalArchive(node.server_dir().join("db/snapshots"));
    let mut index = archive.list().unwrap().index;
    index.segments.sort_by_key(|segment| segment.name.last);

    let last_revision = index.segments.last().unwrap().name.last;
    let step_ms = u64::try_from(period.as_millis()).unwrap() / last_revision.unsigned_abs();
    let clock = AcceleratedClock { last_revision, last_ms: clock::unix_millis(clock::now()) - step_ms, step_ms };
    let key = TokenKey::derive(&Secret::new(token.to_owned())).unwrap();

    divide_segments(&archive, &index, clock, &key);
    for dir in [archive.0.clone(), archive.bases_dir()] {
        date_snapshots(&dir, clock, &key);
    }
    // The records would say that the timeline has only just begun.
    delete_dir(archive.0.join(RECORDS_DIR));
    clock
}

/// Puts a copy of a stopped server's backups into the bucket.
pub fn copy_to_bucket(node: &Node, store: &Store) {
    copy_dir(&node.server_dir().join("db/snapshots"), &store.path("prod"));
}

fn divide_segments(archive: &LocalArchive, index: &ArchiveIndex, clock: AcceleratedClock, key: &TokenKey) {
    let protection = BackupProtection { recipients: Vec::new(), encryption: None, signer: Some(key.clone()) };
    let first = &index.segments[0].name;
    let mut builder = SegmentBuilder::new(first.timeline.clone(), first.writer.clone(), first.first, None);

    for stored in &index.segments {
        let segment = Segment::decode(&stored.name, &archive.read(&stored.name).unwrap()).unwrap();
        fs::remove_file(archive.segment_path(&stored.name)).unwrap();

        for revision in segment.revisions() {
            builder.push(RevisionTime { ms: clock.time_of(revision.revision), is_late: false }, revision.changes());
            let file = ProtectedSegment::new(&builder, builder.encode(BTreeMap::new()).unwrap(), &protection).unwrap();
            fs::write(archive.segment_path(&file.name), file.bytes).unwrap();
            builder = builder.successor();
        }
    }
}

fn date_snapshots(dir: &Path, clock: AcceleratedClock, key: &TokenKey) {
    for path in files_under(&dir.join(".metadata")) {
        let Ok(mut manifest) = serde_json::from_slice::<Manifest>(&fs::read(path).unwrap()) else { continue };
        if manifest.timeline.is_some() {
            manifest.created = clock::rfc3339(UNIX_EPOCH + Duration::from_millis(clock.time_of(manifest.revision)));
            manifest.signature = Some(signature::sign(&manifest, key));
            manifest.write(dir).unwrap();
        }
    }
}
