//! The servers, the bucket and the client of one scenario, and what the test knows about each disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_plan::archive::name::SegmentName;

use super::ledger::{Canary, Ledger, WriteId, local_head};
use super::oracle::Oracle;
use crate::archive::wait_restorable;
use crate::kit::database::{Database, Kind};
use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, FaultHold, Node, Ran, SlowSyncs, TOKEN, eventually, eventually_gone, files_under};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Intact,
    /// The disk is intact, but the operator believes that the server is lost.
    Away,
    Wiped,
    Damaged,
}

/// A copy of the bucket, and the newest write that a server had reported to be in it.
pub struct BucketPromise {
    pub write: WriteId,
    pub bucket: Store,
}

/// A command that is running on the first server.
pub struct RunningCommand {
    pub child: Child,
    /// A write that must be gone if the command succeeds.
    pub discards: Option<WriteId>,
}

/// A running member that the test has given wrong data, and that has not been replaced yet.
pub struct DamagedMember {
    pub node: usize,
    /// Each server's member ID before the damage.
    pub member_ids: Vec<u64>,
    /// The length of each server's log before the damage.
    pub log_offsets: Vec<usize>,
    /// The names of the snapshots that were in the bucket before the damage.
    pub earlier_snapshots: BTreeSet<String>,
    /// A write that was acknowledged before the damage.
    pub earlier_write: WriteId,
    /// The key whose value was changed, or `None` if the member has lost writes.
    pub canary: Option<Canary>,
    pub snapshot: Option<DamagedSnapshot>,
}

/// A snapshot in the bucket that a member took while it had wrong data.
pub struct DamagedSnapshot {
    pub name: String,
    /// A write that the snapshot is known to have.
    pub write: WriteId,
}

pub struct World {
    pub slow_syncs: Vec<SlowSyncs>,
    pub ledger: Ledger,
    pub cluster: Cluster,
    pub store: Store,
    pub database: Option<Database>,
    /// True if the servers upload the archive of changes.
    pub is_streaming: bool,
    pub oracle: Oracle,
    pub damaged: Option<DamagedMember>,
    pub disks: Vec<Disk>,
    /// A write that each disk is known to have.
    pub on_disk: Vec<WriteId>,
    /// A write that the bucket is known to be able to restore.
    pub backed_up: WriteId,
    /// The newest write that a server has reported to be in the bucket since the last recovery.
    pub promised: Option<WriteId>,
    pub promise: Option<BucketPromise>,
    /// When the bucket was last emptied or damaged. The promises of earlier checks are void.
    pub emptied: Option<Instant>,
    /// True while the bucket rejects every request.
    pub is_bucket_down: bool,
    /// True if the bucket may prove a state that it cannot restore.
    pub may_have_gap: bool,
    /// The target of the last rollback, and a write that it has discarded.
    pub rollback: Option<(WriteId, WriteId)>,
    /// The revision before the `mistakes` step.
    pub before_mistakes: i64,
    pub holds: BTreeMap<String, FaultHold>,
    pub engaged: Option<String>,
    pub command: Option<RunningCommand>,
    /// The tokens that the operator has saved, oldest first.
    pub tokens: Vec<String>,
    /// The code of each refusal that the operator has met.
    pub refusals: Vec<String>,
    /// The servers that have reported writes which the cluster lacks.
    pub reporters: BTreeSet<usize>,
}

impl World {
    /// Starts the servers with default settings, apart from the words in `settings`. Returns `None` if the test is
    /// skipped.
    pub fn start<'a>(settings: &str, points: impl Iterator<Item = &'a str>) -> Option<Self> {
        let has = |word| settings.split_whitespace().any(|one| one == word);
        let (etcd, store) = (Etcd::usual(), Store::start());
        let database = if has("postgres") { Some(Database::start(Kind::Postgres)?) } else { None };
        let endpoint =
            database.as_ref().map(|one| one.endpoint("disaster")).or(has("sqlite").then(|| "sqlite://".into()));
        let cluster = match &endpoint {
            Some(_) => Cluster::independent(&etcd, if has("sqlite") { 1 } else { 3 })
                .with(|node| node.arg(&format!("--token={TOKEN}"))),
            None if has("network") => Cluster::independent_in_network(&etcd, 3)?.with_founders(),
            None if has("init") => Cluster::joining(&etcd, 3),
            None => Cluster::founding(&etcd, if has("five") { 5 } else { 3 }),
        };
        // The bucket cannot be reached from a network namespace.
        let mut config = if has("network") { String::new() } else { store.config_without("timeout") };
        config.extend(has("snapshots").then_some("etcd-s3-archive: false\n"));
        config.extend(has("encrypt").then_some("etcd-snapshot-encryption: token\n"));
        config.extend(endpoint.iter().map(|endpoint| format!("datastore-endpoint: '{endpoint}'\n")));
        let holds: BTreeMap<_, _> = points.map(|point| (point.to_owned(), FaultHold::new())).collect();
        holds.values().for_each(FaultHold::release);
        let faults: Vec<String> = holds.iter().map(|(point, hold)| hold.at(point)).collect();
        let mut cluster = cluster.with(|node| node.config(&config).env("FAILPOINTS", &faults.join(";")));
        if has("frequent-checks") {
            cluster = cluster.with(|node| node.env("QUORATE_TEST_BUCKET_CHECK_MS", "5000"));
        }
        if has("frequent-comparisons") {
            cluster = cluster.with(|node| node.env("QUORATE_TEST_AGREEMENT_MS", "1000"));
        }
        if has("frequent-hashes") {
            // etcd 3.5 skips its check at startup until it has a Raft snapshot.
            cluster = cluster.with(|node| node.arg("--etcd-arg=snapshot-count=10"));
        }
        cluster.start_ready();
        if endpoint.is_none() && !has("init") {
            eventually("the founder's restart", || cluster.nodes().iter().find(|one| one.has_event("timing-changed")));
        }
        wait_restorable(&cluster[0]);
        let (ledger, count) = (Ledger::start(cluster.all(Node::access)), cluster.nodes().len());
        Some(Self {
            slow_syncs: Vec::new(),
            ledger,
            cluster,
            store,
            database,
            is_streaming: !has("snapshots") && !has("network"),
            oracle: Oracle::default(),
            damaged: None,
            disks: vec![Disk::Intact; count],
            on_disk: vec![0; count],
            backed_up: 0,
            promised: None,
            promise: None,
            emptied: None,
            is_bucket_down: false,
            may_have_gap: false,
            rollback: None,
            before_mistakes: 0,
            holds,
            engaged: None,
            command: None,
            tokens: vec![TOKEN.to_owned()],
            refusals: Vec::new(),
            reporters: BTreeSet::new(),
        })
    }

    pub fn with_disk(&self, wanted: &[Disk]) -> Vec<usize> {
        (0..self.disks.len()).filter(|node| wanted.contains(&self.disks[*node])).collect()
    }

    pub fn is_majority_lost(&self) -> bool {
        self.database.is_none() && self.with_disk(&[Disk::Intact]).len() <= self.disks.len() / 2
    }

    pub fn read_disks(&mut self) {
        let heads = self.cluster.all(|node| node.is_started().then(|| local_head(&node.access())).flatten());
        for (known, head) in self.on_disk.iter_mut().zip(heads) {
            *known = head.unwrap_or(*known);
        }
    }

    /// Allows the loss of any write that does not lead to `kept`, until the next check.
    pub fn allow_loss_after(&mut self, kept: WriteId) {
        self.oracle.kept_by_events.push(self.ledger.ancestry(kept));
    }

    /// Returns the segments in the bucket, oldest first.
    pub fn segments(&self) -> Vec<(SegmentName, PathBuf)> {
        let dir = self.store.path("prod/.changes");
        let named = |path: PathBuf| Some((SegmentName::parse(path.strip_prefix(&dir).ok()?.to_str()?)?, path));
        let mut all: Vec<_> = files_under(&dir).into_iter().filter_map(named).collect();
        all.sort_by_key(|(name, _)| name.last);
        all
    }

    /// Returns the newest write that the bucket is known to have.
    pub fn in_bucket(&self) -> WriteId {
        let segments = self.segments();
        let streamed = self.ledger.acknowledged().into_iter().rfind(|(_, write)| {
            segments
                .iter()
                .any(|(name, _)| name.timeline.cluster_id == write.cluster_id && name.contains(write.revision))
        });
        streamed.map_or(0, |(id, _)| id).max(self.backed_up)
    }

    /// Kills everything on these machines at the same moment, including a command.
    pub fn power_off(&mut self, nodes: &[usize]) {
        if let Some(command) = self.command.as_mut().filter(|_| nodes.contains(&0)) {
            let _ = command.child.kill();
        }
        let running: Vec<usize> = nodes.iter().copied().filter(|node| self.cluster[*node].is_started()).collect();
        let mut pids = Vec::new();
        for node in running.iter().map(|node| &self.cluster[*node]) {
            node.signal(Signal::SIGSTOP);
            let threads = fs::read_dir(format!("/proc/{}/task", node.launcher_pid())).unwrap().flatten();
            let children: String =
                threads.filter_map(|one| fs::read_to_string(one.path().join("children")).ok()).collect();
            pids.extend(children.split_whitespace().map(|pid| pid.parse::<i32>().unwrap()));
        }
        for pid in &pids {
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        for node in running {
            self.cluster[node].signal(Signal::SIGKILL);
            self.cluster[node].wait_end();
        }
        assert!(pids.into_iter().all(eventually_gone));
    }

    /// Runs a command on the first server. With a fault `point`, it returns as soon as a server is held there.
    pub fn operate(&mut self, args: &[&str], point: Option<&str>, discards: Option<WriteId>) {
        if let Some(point) = point {
            self.holds[point].engage();
        }
        self.engaged = point.map(str::to_owned);
        let child = self.cluster[0].quorate_command(args).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let command = self.command.insert(RunningCommand { child, discards });
        let Some(point) = point else {
            self.finish_command().unwrap().succeeds();
            return;
        };
        let is_held = eventually("the fault point", || {
            self.holds[point].is_reached().then_some(true).or(command.child.try_wait().unwrap().map(|_| false))
        });
        assert!(is_held, "{point} was not reached: {:#?}", self.finish_command());
    }

    /// Waits for the running command. It may fail, but it must neither hang nor fail without a code.
    pub fn finish_command(&mut self) -> Option<Ran> {
        let command = self.command.as_mut()?;
        eventually("the command to end", || command.child.try_wait().unwrap());
        let RunningCommand { child, discards } = self.command.take()?;
        let ran = Ran::of(&child.wait_with_output().unwrap());
        assert!(ran.code.is_none_or(|code| code == 0) || ran.error_code().is_some(), "{ran:#?}");
        self.oracle.discarded.extend(discards.filter(|_| ran.code == Some(0)));
        Some(ran)
    }

    /// Asserts that no server has ever accused a member that the test has not damaged, and that etcd has never
    /// rejected a write because of its CORRUPT alarm.
    pub fn check_accusations(&self) {
        assert!(!self.ledger.has_met_corrupt_alarm(), "the cluster has rejected a write as corrupt");
        for node in self.cluster.nodes() {
            let log = node.log();
            let lines = self.oracle.false_accusations(&log);
            assert!(lines.is_empty(), "{} has accused a healthy member: {lines:#?}", node.name);
        }
    }

    /// Asserts that the running servers form one cluster, and that its data is right.
    pub fn check(&mut self) {
        let newest = self.ledger.next_write();
        let acknowledged = self.ledger.acknowledged().into_keys().filter(|id| *id <= newest).collect();
        for node in self.cluster.nodes().iter().filter(|node| node.is_started()) {
            let present = self.ledger.ancestry(self.ledger.verify(&node.access()));
            assert!(present.contains(&newest), "{} is serving a separate cluster", node.name);
        }
        self.oracle.check(&acknowledged, &self.ledger.ancestry(newest)).unwrap();
        self.read_disks();
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if let Some(command) = &mut self.command {
            let _ = command.child.kill();
            let _ = command.child.wait();
        }
    }
}
