//! Dates the changes that the recorder receives. `quorate_plan::archive::timing` decides whether a change is late.
//!
//! That decision needs a recent read of etcd's revision, so the revision is read regularly, even while etcd is
//! idle. The reads run beside the watch, and their number does not depend on the number of writes.

use std::time::Duration;

use quorate_base::clock;
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::timing::{ClockReading, MAX_RECEIVE_DELAY, RevisionRead, is_on_time};
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, timeout};

/// How often a read begins. The rest of `MAX_RECEIVE_DELAY` is left for a slow read and for the watch.
const READ_INTERVAL: Duration = Duration::from_millis(600);
/// The number of reads that are kept. It covers `MAX_RECEIVE_DELAY` even if reads finish out of order.
const MAX_KEPT_READS: usize = 8;

pub(super) fn read_clocks() -> ClockReading {
    ClockReading { monotonic: clock::monotonic(), wall_ms: clock::unix_millis(clock::now()) }
}

/// Reads etcd's revision. Returns `None` if that fails, or takes too long to prove anything.
async fn read_revision(mut client: EtcdClient) -> Option<RevisionRead> {
    let began = read_clocks();
    Some(RevisionRead { began, revision: timeout(MAX_RECEIVE_DELAY, client.revision()).await.ok()?.ok()? })
}

/// The recent linearizable reads of etcd's revision.
pub(super) struct RevisionPoller {
    client: EtcdClient,
    interval: Interval,
    /// The reads overlap, so that a slow read does not delay the next read.
    running: JoinSet<Option<RevisionRead>>,
    finished: Vec<RevisionRead>,
}

impl RevisionPoller {
    /// Starts with the read `earlier`, and waits for one more read, so that the very next change can be on time.
    pub(super) async fn start(client: EtcdClient, earlier: RevisionRead) -> Self {
        let finished = std::iter::once(earlier).chain(read_revision(client.clone()).await).collect();
        let mut interval = tokio::time::interval(READ_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { client, interval, running: JoinSet::new(), finished }
    }

    /// Keeps starting reads until a read ends, and returns whether it has succeeded. The future can be dropped.
    pub(super) async fn poll(&mut self) -> bool {
        loop {
            tokio::select! {
                _ = self.interval.tick() => drop(self.running.spawn(read_revision(self.client.clone()))),
                Some(ended) = self.running.join_next() => {
                    let Ok(Some(read)) = ended else { return false };
                    if self.finished.len() >= MAX_KEPT_READS {
                        self.finished.remove(0);
                    }
                    self.finished.push(read);
                    return true;
                }
            }
        }
    }

    pub(super) fn is_on_time(&self, revision: i64, received: ClockReading) -> bool {
        is_on_time(revision, received, &self.finished)
    }
}
