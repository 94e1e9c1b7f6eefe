//! A kill at any step of a move costs the clients of a three-member cluster neither a write, a lock nor a watch.

use std::cell::Cell;

use crate::adopt::interruptions::kill_each_step;
use crate::adopt::{ALL, Sessions};
use crate::kit::plain::{Layout, PlainCluster};
use crate::kit::{Etcd, Writer};

/// Takes over the members in `adopted`, and then kills each step on the first member's host.
fn kill_each_step_under_clients(adopted: &[usize]) {
    let mut plain = PlainCluster::new(&Etcd::usual(), Layout::Kubeadm, 3).started();
    let (key, sessions) = (format!("--ca-key={}", plain.file("ca.key")), Sessions::start(&plain));
    let writer = Writer::start(plain.access(), 88);
    for member in adopted {
        plain.take_over(*member, &[&key]);
    }

    let checks = Cell::new(0);
    kill_each_step(&mut plain, |plain, point| {
        checks.set(checks.get() + 1);
        writer.wait_for_more(20);
        // The other two members are a quorum, so the clients alone would not notice if this member stayed away.
        plain.wait_serving(0);
        // A point is checked several times, and the watch must receive a new value each time.
        sessions.verify(plain, &format!("{point}, check {}.", checks.get()));
    });

    let ledger = writer.stop();
    plain.access().iter().for_each(|access| ledger.verify(access));
}

#[test]
#[ignore = "slow: make soak-adopt"]
fn first_member_to_move_loses_nothing_after_a_kill_at_each_step() {
    kill_each_step_under_clients(&[]);
}

#[test]
#[ignore = "slow: make soak-adopt"]
fn last_member_to_move_loses_nothing_after_a_kill_at_each_step() {
    kill_each_step_under_clients(&ALL[1..]);
}
