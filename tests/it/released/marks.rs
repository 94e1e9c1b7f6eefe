//! The backups of a member that 0.7.0 found to have wrong data are still doubtful.
//! `tests/released/make.sh 922786d1 marks` creates the fixtures.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_base::clock;
use quorate_plan::snapshot_name::taken_at;
use serde::{Deserialize, Serialize};

use super::backups::KEEP_ARCHIVE;
use super::{get, pack, unpack};
use crate::archive::bucket::wait_uploaded;
use crate::archive::{put, value_at};
use crate::cluster::join::wait_for_voters;
use crate::cluster::wrong_data::{EVIL, GOOD, save, status_of, wait_replaced};
use crate::kit::divergence::change_value;
use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, Node, TOKEN, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from};

const COMMIT: &str = "922786d1";
const KEY: &str = "/app/password";

/// The contents of `marks.json`.
#[derive(Deserialize, Serialize)]
struct MarkedServer {
    node: String,
    /// The member that had wrong data.
    member_id: String,
    /// A snapshot from before the last agreement of the members.
    proven: String,
    /// A snapshot with the wrong value.
    damaged: String,
    /// The write whose value was damaged.
    moment: String,
}

impl MarkedServer {
    fn read() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(COMMIT).join("marks.json");
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }

    #[track_caller]
    fn assert_backups_are_judged(&self, node: &Node, place: &str) {
        assert_eq!(status_of(node, place, &self.proven).as_deref(), Some("good"));
        assert_eq!(status_of(node, place, &self.damaged).as_deref(), Some("corrupt"));

        let read = node.quorate(&["etcd-snapshot", "get", &self.damaged, KEY]);
        read.exits(0, &["may have wrong data"]);
        assert_eq!(read.out.trim_end(), EVIL);

        assert_eq!(value_at(node, "@latest", KEY), GOOD);
    }
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let to = variable("QUORATE_TEST_RELEASED_TO");
    let store = Store::start();
    let config = format!("{}{KEEP_ARCHIVE}etcd-archive-interval: 1s\n", store.config());
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(|mut node| {
        node.executable = variable("QUORATE_TEST_RELEASED");
        let node = node.config(&config).arg("--etcd-arg=experimental-compact-hash-check-time=1s");
        node.env("QUORATE_TEST_AGREEMENT_MS", "500").env("QUORATE_TEST_ARCHIVE_LIST_MS", "6000")
    });

    cluster.start_ready();
    cluster.all(|node| wait_for_voters(node, 3));
    eventually("the founder's restart", || cluster.nodes().iter().find(|one| one.has_event("timing-changed")));
    cluster.all_mut(Node::wait_ready);

    // The uploader is damaged, so that the bucket has doubtful segments too.
    let is_uploading = |node: &Node| node.status_json()["archive"]["is_uploading"] == true;
    let victim = eventually("an uploader", || cluster.nodes().iter().position(is_uploading));
    let healthy = (victim + 1) % 3;
    let member_id = cluster[victim].member_id();

    put(&cluster[healthy], "/app/first", "1");
    wait_uploaded(&cluster[victim]);
    let proven = save(&cluster[victim], "proven");

    // An agreement only vouches for a snapshot from an earlier second.
    let later = taken_at(&proven).unwrap() + 2;
    eventually("a later second", || (clock::unix_seconds(clock::now()) > later).then_some(()));
    let agreed = put(&cluster[healthy], "/app/early", "1");
    cluster[healthy].etcdctl(&["compaction", &agreed.to_string()]);
    eventually("the agreement", || {
        (cluster[victim].status_json()["snapshots"]["agreement"]["agreed"]["revision"] == agreed).then_some(())
    });

    let moment = format!("@{}", put(&cluster[healthy], KEY, GOOD));
    change_value(&cluster[victim], GOOD, EVIL);
    let damaged = save(&cluster[victim], "damaged");
    let last = put(&cluster[healthy], "/app/late", "1");
    wait_uploaded(&cluster[healthy]);

    cluster[healthy].etcdctl(&["compaction", &last.to_string()]);
    wait_replaced(&mut cluster, victim, &member_id);
    put(&cluster[healthy], "/app/after", "1");
    cluster.all(wait_uploaded);
    eventually("the doubtful period in the bucket", || {
        let read = cluster[healthy].quorate(&["etcd-snapshot", "get", "--s3", &moment, KEY]);
        (read.out.trim_end() == GOOD).then_some(())
    });
    cluster.stop();

    let described = MarkedServer { node: cluster[victim].name.clone(), member_id, proven, damaged, moment };
    described.assert_backups_are_judged(&cluster[victim], "--s3");

    pack(&cluster[victim].data_dir, &to.join("marks-server.tar.gz"));
    pack(store.root.path(), &to.join("marks-bucket.tar.gz"));
    fs::write(to.join("marks.json"), serde_json::to_string_pretty(&described).unwrap() + "\n").unwrap();
}

#[test]
fn new_machine_gets_the_right_value_from_a_bucket_with_a_mark() {
    let released = MarkedServer::read();
    let store = Store::start();
    unpack(COMMIT, "marks-bucket.tar.gz", store.root.path());

    let reader = Node::new(&Etcd::usual()).config(&format!("{}token: {TOKEN}\n", store.config()));
    released.assert_backups_are_judged(&reader, "--s3");
    assert_eq!(value_at(&reader, &released.moment, KEY), GOOD);

    let mut node = bare_machine();
    restore_from(&store, &node, TOKEN, &["--copy"]).succeeds();
    node.start_ready();
    assert_eq!([get(&node, KEY), get(&node, "/app/after")], [GOOD, "1"]);
    node.stop();
}

#[test]
fn repaired_server_keeps_its_mark() {
    let released = MarkedServer::read();
    let mut node = Node::new(&Etcd::usual()).config(&format!("{KEEP_ARCHIVE}node-name: {}\n", released.node));
    node.name.clone_from(&released.node);
    unpack(COMMIT, "marks-server.tar.gz", &node.data_dir);

    released.assert_backups_are_judged(&node, "--local");

    // The other servers are gone.
    node.run_server_with(&["--cluster-reset"]).succeeds();
    node.start_ready();
    assert_eq!(get(&node, KEY), GOOD);
    assert_eq!(status_of(&node, "--local", &released.damaged).as_deref(), Some("corrupt"));
    assert!(fs::read_to_string(node.server_dir().join("agreement.json")).unwrap().contains(&released.member_id));
    node.stop();
}
