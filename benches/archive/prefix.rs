//! Measures whether reverting two keys under a prefix depends on how many keys the prefix has. `QUORATE_BENCH_KEYS`
//! sets the larger number.

use std::time::Duration;

use super::{QUIET, ratio, revision, switch_archive, timed};
use crate::kit::{Etcd, Node, number};
use crate::measure::{self, fill_with, plain_etcdctl, row};

const VALUE_BYTES: usize = 256;
const OVERWRITTEN: &str = "/registry/pods/team-1/web-1";
const DELETED: &str = "/registry/pods/team-2/web-2";

fn measure(etcd: &Etcd, keys: usize) -> Vec<Duration> {
    let mut node = Node::new(etcd).config(&format!("{QUIET}etcd-archive: false\n"));
    node.start_serving();
    fill_with(&node, keys, VALUE_BYTES);
    switch_archive(&node, true);

    let read = || [OVERWRITTEN, DELETED].map(|key| plain_etcdctl(&node, &["get", key]).succeeds().to_owned());
    let good = read();
    let revert = |_| {
        let before = revision(&node);
        plain_etcdctl(&node, &["put", OVERWRITTEN, "bad"]).succeeds();
        plain_etcdctl(&node, &["del", DELETED]).succeeds();

        let took = timed(&node, &["revert", "/registry/", "--to", &before, "--yes"]);
        assert_eq!(read(), good);
        took
    };
    let times: Vec<_> = (0..measure::runs()).map(revert).collect();

    node.stop();
    row(&format!("revert two of {keys} keys"), &times, None, None);
    times
}

pub fn run(etcd: &Etcd) {
    let keys = usize::try_from(number("QUORATE_BENCH_KEYS", 2_000_000)).unwrap();
    let few = measure(etcd, keys / 10);
    let many = measure(etcd, keys);
    println!("  ratio {:.2} (aim at most 1.5)\n", ratio(&many, &few));
}
