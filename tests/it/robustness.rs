//! Runs etcd's robustness checker against whole servers while faults are injected. It checks linearizability, watches,
//! reads of old revisions and serializable reads, and that no write is applied twice.
//!
//! The full run has one short case for SQLite and one for PostgreSQL. `make soak` has the rest. `QUORATE_TEST_SEED`
//! chooses the timeouts, the servers and the length of each fault, but not the individual requests.

use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::datastore::shared::TOKEN;
use crate::kit::checker::{Checker, Traffic};
use crate::kit::client_urls::ClientUrl;
use crate::kit::database::{CLIENT, Database, Kind, Setup};
use crate::kit::{Cluster, Etcd, Node, Ports, delete_dir, eventually, number};

/// The number of revisions that the clients must create after each fault.
const REVISIONS_PER_STEP: i64 = 40;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillServer,
    KillEngine,
    RestartServer,
    /// Freezes the engine for about as long as a server waits for a forwarded write.
    Stutter,
    /// Freezes the engine until the other servers drop it from the member list.
    LongFreeze,
    Defragment,
    KillConnections,
    KillDatabase,
    FreezeDatabase,
    FreezeStandby,
    Failover,
    /// Promotes the standby while the primary hangs, and lets that primary run again.
    UnfencedFailover,
    RollingRestart,
    RotateCertificates,
    ReplaceServer,
}

use Fault::{
    Defragment, Failover, FreezeDatabase, FreezeStandby, KillConnections, KillDatabase, KillEngine, KillServer,
    LongFreeze, ReplaceServer, RestartServer, RollingRestart, RotateCertificates, Stutter, UnfencedFailover,
};

/// The primary database, and its synchronous standby if it has one.
struct Databases {
    primary: Database,
    standby: Option<Database>,
    ports: Ports,
    failovers: u16,
}

impl Databases {
    fn start(kind: Kind, has_standby: bool) -> Option<Self> {
        let ports = Ports::claim();
        let primary = Database::start_with(kind, Setup { port: Some(ports.base), ..Setup::default() })?;
        let standby = has_standby.then(|| primary.synchronous_standby(ports.base + 1));
        Some(Self { primary, standby, ports, failovers: 0 })
    }

    fn configuration(&self) -> String {
        let ports = [self.ports.base, self.ports.base + 1];
        self.primary.lines_with_tls(&ports[..=usize::from(self.standby.is_some())]) + TOKEN
    }

    /// Promotes the standby, calls `meanwhile`, and then replaces the former primary with a new standby.
    fn fail_over(&mut self, meanwhile: impl FnOnce(&Database), retired: &mut Vec<Database>) {
        let standby = self.standby.take().unwrap();
        standby.promote();
        let mut former = std::mem::replace(&mut self.primary, standby);
        meanwhile(&former);
        former.crash();
        // The first primary's directory holds the certificates of all hosts.
        retired.push(former);
        self.standby = Some(self.primary.synchronous_standby(self.ports.base + self.failovers % 2));
        self.failovers += 1;
    }
}

/// The servers under test.
struct Scenario {
    cluster: Cluster,
    urls: Vec<ClientUrl>,
    databases: Option<Databases>,
    former_primaries: Vec<Database>,
    random: u64,
}

impl Scenario {
    fn start(cluster: Cluster, lines: &str, databases: Option<Databases>, seed: u64) -> Self {
        let mut urls = Vec::new();
        let mut cluster = cluster.with(|mut node| {
            urls.push(ClientUrl::add(&mut node, "client-urls-open", "http"));
            node.config(lines)
        });
        cluster.start_in_order();
        urls.iter().for_each(ClientUrl::wait_served);
        Self { cluster, urls, databases, former_primaries: Vec::new(), random: seed }
    }

    fn on_sqlite(servers: usize, seed: u64) -> Self {
        let lines = "datastore-endpoint: sqlite://\netcd-arg: watch-progress-notify-interval=100ms\n";
        Self::start(Cluster::independent(&Etcd::usual(), servers), lines, None, seed)
    }

    fn on_database(databases: Databases, seed: u64) -> Self {
        let settings = "etcd-arg: [watch-progress-notify-interval=100ms, snapshot-count=150]\n";
        let lines = databases.configuration() + settings;
        Self::start(Cluster::independent(&Etcd::usual(), 3), &lines, Some(databases), seed)
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }

    fn start_traffic(&mut self, checker: &mut Checker) {
        let timeout = ["2s", "9s"][usize::from(self.below(2) == 0)];
        checker
            .start(&self.urls.iter().map(|url| url.url.as_str()).collect::<Vec<_>>(), &["-request-timeout", timeout]);
        self.wait_for_progress(3 * REVISIONS_PER_STEP);
    }

    /// Waits until every server serves linearizable reads, and has seen this many new revisions.
    fn wait_for_progress(&self, revisions: i64) {
        let revision = |node: &Node| {
            node.access().ask(async |client| Some(client.get("none", None).await.ok()?.header()?.revision()))
        };
        let wanted = eventually("a read", || revision(&self.cluster[0])) + revisions;
        for node in self.cluster.nodes() {
            eventually("new revisions", || revision(node).filter(|revision| *revision >= wanted));
        }
        self.urls.iter().for_each(ClientUrl::wait_served);
    }

    fn inject(&mut self, fault: Fault) {
        let target = usize::try_from(self.below(self.urls.len() as u64)).unwrap();
        let time = Duration::from_millis(self.below(1000));
        println!("{fault:?} on server {target}, {time:?}");
        let freeze = |node: &Node, time| {
            let engine = Pid::from_raw(node.signal_child(Signal::SIGSTOP));
            sleep(time);
            // The launcher may have replaced an engine that did not respond.
            let _ = kill(engine, Signal::SIGCONT);
        };
        let node = &mut self.cluster[target];
        match fault {
            KillServer => {
                node.signal_child(Signal::SIGKILL);
                node.kill_launcher();
                node.start_ready();
            }
            KillEngine => drop(node.signal_child(Signal::SIGKILL)),
            RestartServer => {
                node.stop();
                node.start_ready();
            }
            Stutter => freeze(node, Duration::from_millis(800) + time / 2),
            LongFreeze => freeze(node, Duration::from_secs(13) + time),
            Defragment => drop(node.etcdctl(&["defrag"])),
            RollingRestart => drop(node.quorate(&["rolling-restart"]).succeeds().to_owned()),
            RotateCertificates => drop(node.quorate(&["certificate", "rotate"]).succeeds().to_owned()),
            ReplaceServer => self.replace_server(),
            _ => self.inject_into_database(fault, time),
        }
    }

    fn replace_server(&mut self) {
        self.cluster[2].stop();
        self.cluster[0].quorate(&["member", "remove", "node3", "--yes", "--may-return"]).succeeds();
        delete_dir(self.cluster[2].server_dir());
        self.cluster[2].start_ready();
        eventually("three voters", || self.cluster[0].sees_voters(3).then_some(()));
    }

    fn inject_into_database(&mut self, fault: Fault, time: Duration) {
        let databases = self.databases.as_mut().unwrap();
        let freeze = |database: &Database| {
            database.stop_answering(true);
            sleep(time * 8);
            database.stop_answering(false);
        };
        match fault {
            KillConnections => (0..5).for_each(|_| databases.primary.end_connections_of(CLIENT)),
            KillDatabase => {
                databases.primary.crash();
                databases.primary.begin();
            }
            FreezeDatabase => freeze(&databases.primary),
            FreezeStandby => freeze(databases.standby.as_ref().unwrap()),
            Failover => {
                databases.primary.crash();
                databases.fail_over(|_| {}, &mut self.former_primaries);
            }
            UnfencedFailover => {
                databases.primary.stop_answering(true);
                let return_to_life = |former: &Database| {
                    // By then, some servers have moved to the new primary, and the rest are still waiting.
                    sleep(Duration::from_secs(4) + time * 5);
                    former.stop_answering(false);
                    sleep(Duration::from_secs(6));
                };
                databases.fail_over(return_to_life, &mut self.former_primaries);
            }
            _ => panic!("{fault:?} does not affect the database"),
        }
    }

    /// Runs the traffic during these faults, and returns the checker after all of its checks have passed.
    fn check(mut self, mut checker: Checker, faults: &[Fault]) -> Checker {
        self.start_traffic(&mut checker);
        for fault in faults {
            self.inject(*fault);
            self.wait_for_progress(REVISIONS_PER_STEP);
        }
        let verdict = checker.assert_passes();

        // The traffic includes RangeStream, which etcd only has since 3.7.
        let lacks_streams = self.cluster[0].status_json()["datastore"] == "etcd" && Etcd::usual().minor < "3.7";
        let is_unchecked =
            |line: &str| line.contains("Unimplemented") && !(lacks_streams && line.contains("RangeStream"));
        assert!(!verdict.err.lines().any(is_unchecked), "some of the traffic was not checked: {}", verdict.err);

        for node in self.cluster.nodes() {
            assert!(!node.log().contains("panicked"), "{}", node.log());
        }
        self.cluster.stop();
        checker
    }
}

fn seed() -> u64 {
    let seed = number("QUORATE_TEST_SEED", 17);
    println!("QUORATE_TEST_SEED={seed}");
    seed
}

/// Runs `scenario` once with each kind of traffic.
fn check_both(scenario: impl Fn(u64) -> Option<Scenario>, faults: &[Fault]) {
    for (traffic, seed) in [Traffic::Etcd, Traffic::Kubernetes].into_iter().zip(seed()..) {
        let Some(checker) = Checker::new(traffic) else { return };
        let Some(scenario) = scenario(seed) else { return };
        scenario.check(checker, faults);
    }
}

#[test]
fn sqlite_passes_and_a_falsified_record_does_not() {
    let Some(checker) = Checker::new(Traffic::Etcd) else { return };
    let checker = Scenario::on_sqlite(1, seed()).check(checker, &[KillEngine, Defragment, KillServer]);
    for (response, reason) in [
        ("watch", "broke Reliable"),
        ("old-read", "old revisions: resp"),
        ("local-read", "wrong serializable"),
        ("twice", "applied twice"),
    ] {
        let verdict = checker.check_falsified(response);
        assert!(verdict.code == Some(1) && verdict.out.contains(reason), "{response}: {verdict:#?}");
    }
}

#[test]
fn two_unrelated_servers_do_not_pass() {
    let Some(mut checker) = Checker::new(Traffic::Etcd) else { return };
    let mut scenario = Scenario::on_sqlite(2, seed());
    // The server with the lower revision never reaches the last write.
    let options = ["-request-timeout", "2s", "-settle-time", "3s"];
    checker.start(&scenario.urls.iter().map(|url| url.url.as_str()).collect::<Vec<_>>(), &options);
    scenario.wait_for_progress(REVISIONS_PER_STEP);
    let verdict = checker.finish();
    assert!(verdict.code == Some(1) && verdict.out.contains("linearizability: illegal"), "{verdict:#?}");
    scenario.cluster.stop();
}

#[test]
fn three_servers_on_postgres_pass() {
    let Some(checker) = Checker::new(Traffic::Kubernetes) else { return };
    let Some(databases) = Databases::start(Kind::Postgres, true) else { return };
    Scenario::on_database(databases, seed()).check(checker, &[Stutter, KillServer, KillConnections, Failover]);
}

#[test]
#[ignore = "takes minutes: make soak"]
fn soak_sqlite() {
    check_both(
        |seed| Some(Scenario::on_sqlite(1, seed)),
        &[KillServer, KillEngine, Defragment, RestartServer].repeat(2),
    );
}

fn soak_database(kind: Kind) {
    let faults =
        [KillServer, FreezeDatabase, Stutter, KillConnections, KillEngine, KillDatabase, LongFreeze, RestartServer];
    check_both(|seed| Some(Scenario::on_database(Databases::start(kind, false)?, seed)), &faults);
}

#[test]
#[ignore = "takes minutes: make soak"]
fn soak_postgres() {
    soak_database(Kind::Postgres18);
}

#[test]
#[ignore = "takes minutes: make soak"]
fn soak_mysql() {
    soak_database(Kind::Mysql);
}

#[test]
#[ignore = "takes minutes: make soak"]
fn soak_mariadb() {
    soak_database(Kind::Mariadb);
}

#[test]
#[ignore = "takes minutes: make soak"]
fn soak_failovers_with_a_primary_that_returns() {
    let faults = [UnfencedFailover, FreezeStandby, UnfencedFailover, Failover, UnfencedFailover];
    check_both(|seed| Some(Scenario::on_database(Databases::start(Kind::Postgres18, true)?, seed)), &faults);
}

#[test]
#[ignore = "takes minutes: make soak"]
fn soak_etcd_during_maintenance() {
    let lines = "etcd-arg: watch-progress-notify-interval=100ms\n";
    let cluster = || Cluster::joining(&Etcd::usual(), 3).with(Node::with_default_timing);
    let scenario = |seed| Some(Scenario::start(cluster(), lines, None, seed));
    check_both(scenario, &[RollingRestart, RotateCertificates, ReplaceServer]);
}
