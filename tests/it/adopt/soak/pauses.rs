//! Reports how long a client with all addresses waits during an adoption and on the way back, beside a plain rolling
//! restart of the same cluster. The pauses depend on the machine, so only the writes are asserted.

use std::time::Duration;

use crate::adopt::{ALL, json};
use crate::kit::plain::{Layout, PlainCluster};
use crate::kit::{Etcd, Writer};

/// A single longest pause is noisy, so the report uses the median. An odd number has an exact median.
const ROUNDS: usize = 9;

/// Applies `step` to one member at a time under a new writer, and returns the writer's longest pause.
fn longest_pause(plain: &mut PlainCluster, seed: u64, step: impl Fn(&mut PlainCluster, usize)) -> Duration {
    let writer = Writer::start(plain.access(), seed).at_full_rate();
    writer.wait_for_more(100);
    for member in ALL {
        step(plain, member);
        writer.wait_for_more(100);
    }
    let ledger = writer.stop();
    plain.access().iter().for_each(|access| ledger.verify(access));
    // Otherwise, each round would have more data than the round before it.
    let deleted = json(&plain.etcdctl(&ALL, &["del", "ledger/", "--prefix", "-w", "json"]));
    plain.etcdctl(&ALL, &["compact", "--physical", &deleted["header"]["revision"].to_string()]).succeeds();
    ledger.longest_gap
}

fn median(pauses: &[Duration]) -> Duration {
    let mut sorted = pauses.to_vec();
    sorted.sort();
    sorted[sorted.len() / 2]
}

#[test]
#[ignore = "slow: make soak-adopt"]
fn repeated_moves_lose_no_write_and_report_their_pauses() {
    let etcd = Etcd::usual();
    let mut plain = PlainCluster::new(&etcd, Layout::Kubeadm, 3).started();
    let key = format!("--ca-key={}", plain.file("ca.key"));
    let (mut restarts, mut adoptions, mut returns) = (Vec::new(), Vec::new(), Vec::new());
    // The three kinds alternate, so that a change in the machine's load affects all of them.
    for seed in (0..).step_by(3).take(ROUNDS) {
        restarts.push(longest_pause(&mut plain, seed, |plain, member| {
            plain.stop(member);
            plain.start(member);
        }));
        adoptions.push(longest_pause(&mut plain, seed + 1, |plain, member| plain.take_over(member, &[&key])));
        returns.push(longest_pause(&mut plain, seed + 2, |plain, member| plain.give_back(member, &[])));
    }

    println!("The longest pause on etcd {}, in {ROUNDS} rounds. The aim is a ratio of at most 1.5.", etcd.version());
    println!("{:<16}{:>10}{:>7}  each round (ms)", "", "median", "ratio");
    for (name, pauses) in [("rolling restart", &restarts), ("adoption", &adoptions), ("way back", &returns)] {
        let ratio = median(pauses).div_duration_f64(median(&restarts));
        let rounds: Vec<u128> = pauses.iter().map(Duration::as_millis).collect();
        println!("{name:<16}{:>7} ms{ratio:>7.2}  {rounds:?}", median(pauses).as_millis());
    }
}
