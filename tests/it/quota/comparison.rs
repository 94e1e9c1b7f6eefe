//! Runs the same workloads with and without automatic space management, which must never make a workload fare worse.
//! A reader, a watcher and a lease accompany each workload, and the tests print their longest stalls.

use std::cell::Cell;
use std::time::Duration;

use etcd_client::{Client, CompactionOptions, Txn, TxnOp};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::cluster::join::wait_for_voters;
use crate::kit::{Cluster, Etcd, Mount, Node, eventually};

const QUOTA_BYTES: i64 = 256 << 20;
const LEASE_SECONDS: i64 = 30;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    SlowSnapshot,
    OwnBackup,
    Sawtooth,
    RunawayWriter,
}

#[derive(Default)]
struct Outcome {
    rejected: Cell<u64>,
    write_stall: Cell<Duration>,
    read_stall: Cell<Duration>,
    watch_stall: Cell<Duration>,
}

fn note_stall(longest: &Cell<Duration>, since: Instant) {
    longest.set(longest.get().max(since.elapsed()));
}

struct WorkloadClient<'a> {
    client: Client,
    outcome: &'a Outcome,
    next_key: u64,
}

impl WorkloadClient<'_> {
    async fn write(&mut self, puts: Vec<TxnOp>) {
        let began = Instant::now();
        if self.client.txn(Txn::new().and_then(puts)).await.is_err() {
            self.outcome.rejected.update(|count| count + 1);
        }
        note_stall(&self.outcome.write_stall, began);
    }

    async fn overwrite(&mut self, bytes: usize, per_second: u32, times: u32) {
        let mut ticks = interval(Duration::from_secs(1) / per_second);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for _ in 0..times {
            ticks.tick().await;
            self.write(vec![TxnOp::put("/jobs/state", vec![b'x'; bytes], None)]).await;
        }
    }

    async fn percent_in_use(&mut self) -> i64 {
        self.client.status().await.unwrap().raft_used_db_size() * 100 / QUOTA_BYTES
    }

    /// Alternates between new keys and overwrites, so that a compaction has to copy every page.
    async fn fill_to(&mut self, percent: i64) {
        while self.percent_in_use().await < percent {
            self.next_key += 1;
            let keys =
                (0..64).flat_map(|number| [format!("/live/{}/{number}", self.next_key), format!("/hot/{number}")]);
            self.write(keys.map(|key| TxnOp::put(key, vec![b'x'; 700], None)).collect()).await;
        }
    }

    async fn run(&mut self, workload: Workload, follower: &Node, members: &[Node]) {
        match workload {
            Workload::SlowSnapshot => {
                let mut reader = follower.access().client().await;
                let download = async {
                    let (mut stream, mut ticks) =
                        (reader.snapshot().await.unwrap(), interval(Duration::from_millis(9)));
                    while stream.message().await.unwrap().is_some() {
                        ticks.tick().await;
                    }
                };
                tokio::join!(download, self.overwrite(10_000, 10, 750));
            }
            Workload::OwnBackup => {
                let backups = async {
                    for _ in 0..3 {
                        let mut backup = tokio::process::Command::from(follower.quorate_command(&["backup", "--wait"]));
                        assert!(backup.output().await.unwrap().status.success());
                    }
                };
                // During a snapshot, each write takes three times its size. These writes fit even if it never ends.
                tokio::join!(backups, self.overwrite(50_000, 5, 200));
            }
            Workload::Sawtooth => {
                for _ in 0..3 {
                    let revision = self.client.status().await.unwrap().header().unwrap().revision();
                    self.client.compact(revision, Some(CompactionOptions::new().with_physical())).await.unwrap();
                    self.overwrite(1, 10, 120).await;
                    while self.percent_in_use().await < 92 {
                        self.overwrite(100_000, 50, 10).await;
                    }
                }
            }
            Workload::RunawayWriter => {
                // With or without quorate, a member that still has room logs the writes that another member's alarm
                // rejects, until its disk is full. The writer therefore follows the largest database.
                for _ in 0..75 {
                    let mut largest = 0;
                    for member in members {
                        let mut client = member.access().connect_for(Duration::from_secs(60)).await.unwrap();
                        let size = client.status().await.unwrap().db_size();
                        if size > largest {
                            (self.client, largest) = (client, size);
                        }
                    }
                    self.overwrite(500_000, 16, 32).await;
                }
            }
        }
    }
}

async fn read(mut client: Client, outcome: &Outcome) {
    loop {
        let began = Instant::now();
        while client.get("any", None).await.is_err() {
            sleep(PROBE_INTERVAL).await;
        }
        note_stall(&outcome.read_stall, began);
        sleep(PROBE_INTERVAL).await;
    }
}

async fn watch(mut client: Client, outcome: &Outcome) {
    let mut stream = client.watch("/probe", None).await.unwrap();
    loop {
        sleep(Duration::from_secs(1)).await;
        let Ok(put) = client.put("/probe", "", None).await else { continue };
        let (began, mut seen) = (Instant::now(), 0);
        while seen < put.header().unwrap().revision() {
            let response = stream.message().await.unwrap().unwrap();
            assert!(!response.canceled(), "the watch was cancelled");
            seen = response.events().last().map_or(seen, |event| event.kv().unwrap().mod_revision());
        }
        note_stall(&outcome.watch_stall, began);
    }
}

async fn keep_alive(mut client: Client, lease: i64) {
    loop {
        let _ = client.lease_keep_alive(lease).await;
        sleep(Duration::from_secs(LEASE_SECONDS.unsigned_abs() / 3)).await;
    }
}

/// Returns the number of rejected writes, or `None` if the test is skipped.
fn run(workload: Workload, servers: usize, is_automatic: bool) -> Option<u64> {
    let mut cluster = Cluster::joining(&Etcd::usual(), servers).with(|node| {
        let node = node.arg(&format!("--etcd-quota-backend-bytes={QUOTA_BYTES}")).env("GOGC", "100");
        let node = node.arg(&format!("--etcd-auto-defrag={is_automatic}"));
        if workload == Workload::Sawtooth { node.arg("--etcd-arg=auto-compaction-retention=1h") } else { node }
    });
    let small = cluster.nodes().iter().filter(|_| workload == Workload::RunawayWriter);
    let _volumes: Vec<_> =
        small.map(|node| Mount::tmpfs(&node.server_dir().join("db"), "size=1400m,mode=700")).collect::<Option<_>>()?;
    cluster.start_in_order();
    cluster.all(|node| wait_for_voters(node, servers));
    let leader = eventually("a leader", || cluster.leader());
    let follower = cluster.nodes().iter().find(|node| node.name != leader.name).unwrap_or(leader);
    let (pids, outcome) = (cluster.all(Node::child_pid), &Outcome::default());
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let connect = async |node: &Node| node.access().connect_for(Duration::from_secs(60)).await.unwrap();
        let mut writer = WorkloadClient { client: connect(leader).await, outcome, next_key: 0 };
        if workload != Workload::RunawayWriter {
            // Both runs begin with the same history.
            leader.quorate(&["maintenance", "on"]).succeeds();
            writer.fill_to(82).await;
            writer.overwrite(1, 10, 120).await;
            leader.quorate(&["maintenance", "off"]).succeeds();
            outcome.write_stall.take();
        }
        let mut client = connect(follower).await;
        let lease = client.lease_grant(LEASE_SECONDS, None).await.unwrap().id();
        tokio::select! {
            () = writer.run(workload, follower, cluster.nodes()) => {}
            () = read(client.clone(), outcome) => {}
            () = watch(client.clone(), outcome) => {}
            () = keep_alive(client.clone(), lease) => {}
        }
        client.get("any", None).await.unwrap();
        assert!(client.lease_time_to_live(lease, None).await.unwrap().ttl() > 0, "the lease was lost");
    });
    assert_eq!(cluster.all(Node::child_pid), pids, "etcd has exited");
    let [compactions, defragmentations] = ["history-shortened", "defragmented"]
        .map(|event| cluster.all(|node| node.count_events(event)).iter().sum::<usize>());
    let [write, read, watch] = [&outcome.write_stall, &outcome.read_stall, &outcome.watch_stall].map(Cell::get);
    println!(
        "{workload:?}, servers={servers}, automatic={is_automatic}: {} rejected writes, {compactions} compactions, \
         {defragmentations} defragmentations. Longest write {write:.0?}, read {read:.0?}, watch {watch:.0?}",
        outcome.rejected.get()
    );
    if outcome.rejected.get() > 0 && workload != Workload::RunawayWriter {
        println!("{}", cluster.timeline());
    }
    if workload == Workload::RunawayWriter && is_automatic {
        let status = leader.status_json();
        assert_eq!(status["space"]["postponed"]["prefix"], "/jobs/state", "{status}");
        leader.quorate(&["space", "--free", "--wait"]).succeeds();
        eventually("a write", || leader.access().put("after"));
    }
    cluster.stop();
    Some(outcome.rejected.get())
}

fn compare(workload: Workload) {
    for servers in [1, 3] {
        let [with, without] = [true, false].map(|is_automatic| run(workload, servers, is_automatic));
        assert!(with <= without, "{with:?} writes were rejected with the automation, and {without:?} without it");
    }
}

#[test]
#[ignore = "make soak"]
fn slow_snapshot_near_the_quota() {
    compare(Workload::SlowSnapshot);
}

#[test]
#[ignore = "make soak"]
fn own_backup_on_a_follower() {
    compare(Workload::OwnBackup);
}

#[test]
#[ignore = "make soak"]
fn sawtooth() {
    compare(Workload::Sawtooth);
}

#[test]
#[ignore = "make soak"]
fn runaway_writer_on_a_small_volume() {
    compare(Workload::RunawayWriter);
}
