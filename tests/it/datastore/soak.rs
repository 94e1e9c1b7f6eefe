//! Long runs on shared databases, for `make soak`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::shared::{TOKEN, have_the_same, server, start_all};
use crate::kit::database::{Database, Kind, Setup};
use crate::kit::{self, Etcd, Node, Ports, Writer, eventually};

fn number_from_env(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |text| text.parse().unwrap())
}

fn add_synchronous_standby(primary: &Database, port: u16) -> Database {
    let standby = primary.standby(port);
    primary.execute("postgres", "ALTER SYSTEM SET synchronous_standby_names = '*'");
    primary.execute("postgres", "SELECT pg_reload_conf()");
    let state = || primary.execute("postgres", "SELECT sync_state FROM pg_stat_replication");
    eventually("a synchronous standby", || (state() == "sync").then_some(()));
    standby
}

/// Three servers on a PostgreSQL with a synchronous standby, which takes over again and again.
#[test]
#[ignore = "takes minutes; make soak runs it"]
fn no_acknowledged_write_is_lost_under_random_faults_and_failovers() {
    let seed = number_from_env("QUORATE_TEST_SEED", 17);
    let end = Instant::now() + Duration::from_secs(number_from_env("QUORATE_TEST_FAULT_SECONDS", 180));
    println!("QUORATE_TEST_SEED={seed}");
    let claimed = Ports::claim();
    let mut ports = [claimed.base, claimed.base + 1];
    let setup = Setup { port: Some(ports[0]), ..Setup::default() };
    let Some(mut primary) = Database::start_with(Kind::Postgres18, setup) else { return };
    let lines = format!("{}{TOKEN}etcd-arg: snapshot-count=200\n", primary.lines_with_tls(&ports));
    let mut standby = add_synchronous_standby(&primary, ports[1]);
    // The first one has the certificates of all.
    let mut former_primaries = Vec::new();
    let mut nodes = ["n1", "n2", "n3"].map(|name| {
        let mut node = Node::new(&Etcd::usual());
        node.name = name.into();
        node.listening().config(&lines)
    });
    start_all(&mut nodes);
    let writers = [0, 1, 2].map(|first| {
        Writer::start((first..first + 3).map(|index| nodes[index % 3].access()).collect(), seed + first as u64)
    });
    let mut random = seed;
    let mut below = |limit: usize| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(random >> 33).unwrap() % limit
    };
    let mut counts = [0; 6];
    while Instant::now() < end {
        let (fault, node) = (below(counts.len()), &mut nodes[below(3)]);
        counts[fault] += 1;
        match fault {
            0 => {
                node.kill_launcher();
                node.start_ready();
            }
            1 => {
                let frozen = Pid::from_raw(node.signal_child(Signal::SIGSTOP));
                std::thread::sleep(Duration::from_millis(below(6000) as u64));
                kill(frozen, Signal::SIGCONT).unwrap();
            }
            2 => primary.end_connections_of(kit::database::CLIENT),
            3 => {
                standby.crash();
                std::thread::sleep(Duration::from_millis(below(8000) as u64));
                standby.begin();
            }
            4 => {
                primary.stop_answering(true);
                std::thread::sleep(Duration::from_millis(below(8000) as u64));
                primary.stop_answering(false);
            }
            _ => {
                primary.crash();
                standby.execute("postgres", "ALTER SYSTEM SET synchronous_standby_names = ''");
                standby.execute("postgres", "SELECT pg_reload_conf()");
                standby.promote();
                ports.reverse();
                let next = add_synchronous_standby(&standby, ports[1]);
                former_primaries.push(std::mem::replace(&mut primary, std::mem::replace(&mut standby, next)));
            }
        }
        for writer in &writers {
            writer.wait_for_more(50);
        }
    }
    println!("kills, freezes, cuts, standby outages, database freezes and failovers: {counts:?}");
    for ledger in writers.map(Writer::stop) {
        println!("{} writes, longest gap {:?}", ledger.acknowledged, ledger.longest_gap);
        for node in &nodes {
            ledger.verify(&node.access());
        }
    }
    have_the_same(&nodes[0], &nodes[1]);
    have_the_same(&nodes[0], &nodes[2]);
    nodes.iter_mut().for_each(Node::stop);
}

pub fn start_released(node: &mut Node, released: &Path) {
    let present = node.server_command();
    let mut command = Command::new(released);
    command.args(present.get_args()).stdin(Stdio::null());
    command.envs(present.get_envs().filter_map(|(name, value)| Some((name, value?))));
    node.start_command(command);
    node.wait_ready();
}

/// Servers of both versions write, store images and start from each other's images.
fn servers_are_upgraded_one_at_a_time(kind: Kind) {
    let released = kit::target().join("released/47cd121d/quorate");
    if !released.exists() {
        return kit::skip("the released executable was not built (scripts/build-released.sh)");
    }
    let Some(database) = Database::start(kind) else { return };
    let options = format!("{TOKEN}etcd-arg: snapshot-count=50\n");
    let mut nodes = ["n1", "n2", "n3"].map(|name| server(&database, name, &options));
    for node in &mut nodes {
        start_released(node, &released);
    }
    let writers = [0, 1, 2].map(|first| {
        Writer::start((first..first + 3).map(|index| nodes[index % 3].access()).collect(), 31 + first as u64)
    });
    let newest_image =
        || database.execute("cluster", "SELECT coalesce(max(seq), 0) FROM quorate_image WHERE part = -1");
    for node in &mut nodes {
        let before = newest_image();
        eventually("another image", || (newest_image() != before).then_some(()));
        node.stop();
        for writer in &writers {
            writer.wait_for_more(20);
        }
        node.start_ready();
    }
    let manifests = || database.execute("cluster", "SELECT count(*) FROM quorate_image WHERE part = -2");
    eventually("an image of this version", || (manifests() != "0").then_some(()));
    let mut straggler = server(&database, "n4", &options);
    start_released(&mut straggler, &released);
    for ledger in writers.map(Writer::stop) {
        nodes.iter().chain([&straggler]).for_each(|node| ledger.verify(&node.access()));
    }
    for node in &nodes {
        have_the_same(node, &straggler);
        assert!(!node.status_json()["problems"].to_string().contains("writes-not-in-cluster"));
    }
    straggler.stop();
    nodes.iter_mut().for_each(Node::stop);
}

#[test]
#[ignore = "needs the released executable; make soak builds it"]
fn servers_on_postgresql_are_upgraded_one_at_a_time() {
    servers_are_upgraded_one_at_a_time(Kind::Postgres);
}

#[test]
#[ignore = "needs the released executable; make soak builds it"]
fn servers_on_mariadb_are_upgraded_one_at_a_time() {
    servers_are_upgraded_one_at_a_time(Kind::Mariadb);
}
