//! Measures whether a writer's longest pause in a restore depends on the history in the snapshot, which the restore
//! discards.

use std::time::Duration;

use super::{QUIET, ratio};
use crate::kit::{Etcd, Node, Writer};
use crate::measure::{self, fill_with, row};

const KEYS: usize = 300_000;
const VALUE_BYTES: usize = 256;

fn measure(etcd: &Etcd, versions: usize) -> Vec<Duration> {
    let mut node = Node::new(etcd).config(&format!("{QUIET}etcd-archive: false\n"));
    node.start_serving();
    for _ in 0..versions {
        fill_with(&node, KEYS, VALUE_BYTES);
    }
    node.quorate(&["backup", "--name", "measured"]).succeeds();

    let restore = || {
        let writer = Writer::start(vec![node.access()], 1).at_full_rate();
        node.quorate(&["restore", "measured", "--yes"]).succeeds();
        writer.wait_for_more(500);
        writer.stop().longest_gap
    };
    let pauses: Vec<_> = (0..measure::runs()).map(|_| restore()).collect();

    node.stop();
    row(&format!("longest pause, {KEYS} keys in {versions} versions"), &pauses, None, None);
    pauses
}

pub fn run(etcd: &Etcd) {
    let [one, five] = [1, 5].map(|versions| measure(etcd, versions));
    println!("  ratio {:.2} (aim at most 1.3)\n", ratio(&five, &one));
}
