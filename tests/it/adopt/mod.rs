//! `quorate adopt` takes over a plain etcd cluster while clients are using it, and gives it back.

mod discovery;
mod hand_written;
mod interruptions;
mod layouts;
mod refusals;
mod soak;

use std::fs::{self, File};

use quorate_base::error::ErrorCode;
use serde_json::Value;

use crate::kit::divergence::change_value;
use crate::kit::plain::{Layout, PlainCluster};
use crate::kit::{Etcd, MemberProcess, Node, Ran, Writer, eventually, eventually_or};

const ALL: [usize; 3] = [0, 1, 2];

/// A lock and a watch, each held by an etcdctl that has the addresses of all members.
pub struct Sessions {
    lock_key: String,
    _clients: [MemberProcess; 2],
}

impl Sessions {
    pub fn start(plain: &PlainCluster) -> Self {
        let spawn = |args: &[&str], name: &str| {
            let output = File::create(plain.file(name)).unwrap();
            MemberProcess::spawn(plain.etcdctl_command(&ALL, args).stdout(output.try_clone().unwrap()).stderr(output))
        };
        let clients = [spawn(&["lock", "held"], "lock"), spawn(&["watch", "watched", "--rev=1"], "watch")];
        let held = || {
            fs::read_to_string(plain.file("lock"))
                .unwrap()
                .lines()
                .find(|line| line.starts_with("held/"))
                .map(str::to_owned)
        };
        Self { lock_key: eventually("the lock", held), _clients: clients }
    }

    /// Asserts that the lock is still held, and that the watch still receives events.
    #[track_caller]
    pub fn verify(&self, plain: &PlainCluster, value: &str) {
        assert!(plain.etcdctl(&ALL, &["get", &self.lock_key]).succeeds().contains(&self.lock_key), "the lock is lost");
        plain.etcdctl(&ALL, &["put", "watched", value]).succeeds();
        let output = || fs::read_to_string(plain.file("watch")).unwrap();
        eventually_or(|| format!("the watch's event: {}", output()), || output().contains(value).then_some(()));
    }
}

/// Waits until the server is healthy, and its status names exactly these members as not adopted.
#[track_caller]
fn wait_for_unmanaged(node: &Node, names: &[&str]) {
    eventually_or(
        || format!("{names:?} to be the unmanaged members: {:?}", node.status()),
        || {
            let status = node.status_json();
            let unmanaged = status["servers"].as_array()?.iter().filter(|server| server["is_unmanaged"] == true);
            let is_expected = unmanaged.map(|server| server["name"].as_str().unwrap()).eq(names.iter().copied());
            (is_expected && status["health"] == "healthy").then_some(())
        },
    );
}

fn json(ran: &Ran) -> Value {
    serde_json::from_str(ran.succeeds()).unwrap()
}

fn etcd_flags(node: &Node) -> String {
    fs::read_to_string(node.etcd_dir().join("config")).unwrap()
}

#[test]
fn kubeadm_cluster_moves_in_and_out_without_losing_a_write_or_a_lock() {
    let mut plain = PlainCluster::new(&Etcd::usual(), Layout::Kubeadm, 3).started();
    let (key, sessions) = (format!("--ca-key={}", plain.file("ca.key")), Sessions::start(&plain));
    let writer = Writer::start(plain.access(), 88);
    writer.wait_for_more(20);

    plain.adopt(0, &[]).fails(ErrorCode::AdoptionRefused, &[&format!("--ca-key {}", plain.file("ca.key"))]);
    let plan = json(&plain.adopt(0, &[&key, "--dry-run", "-o", "json"]));
    assert_eq!((&plan["member"], &plan["warnings"][0]["kind"]), (&"old1".into(), &"clients-wait".into()));
    assert!(!plain.servers[0].data_dir.exists());
    assert_eq!(plain.etcdctl(&ALL, &["get", "/quorate/", "--prefix"]).succeeds(), "");

    plain.take_over(0, &[&key]);
    let first = &plain.servers[0];
    for flag in
        ["auto-compaction-retention=0", "election-timeout=2000", "max-request-bytes=3000000", "bytes=2147483648"]
    {
        assert!(etcd_flags(first).contains(flag), "{flag}");
    }
    wait_for_unmanaged(first, &["old2", "old3"]);
    // Nothing shows where the member's data came from, so it first has to agree with the other members.
    eventually("the agreement", || {
        (first.status_json()["snapshots"]["agreement"]["copy"]["same_hashes"].as_object()?.len() == 2).then_some(())
    });
    assert!(!plain.command(0).output().unwrap().status.success(), "the old service must not start without its data");
    plain.etcdctl(&ALL, &["put", "/app/key", "value"]).succeeds();
    first.quorate(&["backup", "--name", "mixed"]).succeeds();
    plain.etcdctl(&ALL, &["del", "/app/key"]).succeeds();
    first.quorate(&["undelete", "/app/", "--yes"]).succeeds();
    assert!(plain.etcdctl(&ALL, &["get", "/app/key"]).succeeds().contains("value"));

    // Only the first host needs the key.
    plain.take_over(1, &[]);
    wait_for_unmanaged(&plain.servers[0], &["old3"]);
    for command in [&["token", "rotate"][..], &["rolling-restart"], &["restore", "mixed", "--exclude=old3", "--yes"]] {
        plain.servers[0].quorate(command).fails(ErrorCode::MemberUnmanaged, &["old3"]);
    }
    plain.take_over(2, &[]);
    plain.servers.nodes().iter().for_each(|node| wait_for_unmanaged(node, &[]));
    writer.wait_for_more(20);
    sessions.verify(&plain, "adopted");

    plain.adopt(0, &["--undo"]).fails(ErrorCode::AdoptionRefused, &["quorate-server"]);
    plain.give_back(0, &[]);
    plain.servers[0].run_server().fails(ErrorCode::MemberUnmanaged, &["quorate adopt"]);
    wait_for_unmanaged(&plain.servers[1], &["old1"]);
    plain.give_back(1, &[]);
    plain.give_back(2, &[]);
    writer.wait_for_more(20);
    sessions.verify(&plain, "returned");
    let ledger = writer.stop();
    plain.access().iter().for_each(|access| ledger.verify(access));
}

/// The member that quorate does not run could have copied its data, so it must not help to convict the adopted member.
/// The difference still has to be recorded, so that no later recovery uses that member's data silently.
#[test]
fn adopted_member_with_other_data_stays_down_without_a_mark() {
    let mut plain = PlainCluster::new(&Etcd::usual(), Layout::Kubeadm, 3).started();
    plain.etcdctl(&ALL, &["put", "/app/password", "good-password"]).succeeds();
    plain.take_over(0, &[&format!("--ca-key={}", plain.file("ca.key"))]);
    // etcd's check only runs if another server reports a quorum.
    plain.take_over(1, &[]);
    wait_for_unmanaged(&plain.servers[0], &["old3"]);

    let adopted = &mut plain.servers[0];
    adopted.quorate(&["backup"]).succeeds();
    adopted.stop();
    change_value(adopted, "good-password", "evil-password");
    adopted.run_server().fails(ErrorCode::CopiesDiffer, &["hashkv"]);

    let record: Value =
        serde_json::from_slice(&fs::read(adopted.server_dir().join("agreement.json")).unwrap()).unwrap();
    assert_eq!((&record["marks"][0], &record["skips_initial_check"]), (&Value::Null, &false.into()));

    plain.servers[1].stop();
    plain.stop(2);
    plain.servers[0].quorate(&["restore", "latest", "--dry-run"]).fails(ErrorCode::CopiesDiffer, &["--accept-loss"]);
    let reset = plain.servers[0].run_server_with(&["--cluster-reset", "--force", "--dry-run"]);
    assert!(format!("{}{}", reset.succeeds(), reset.err).contains("may be wrong"), "{reset:#?}");
}
