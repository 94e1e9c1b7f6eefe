//! Compares the write throughput of a server that uploads its archive with that of the same etcd without quorate.

use std::time::{Duration, Instant};

use super::{QUIET, VALUE_BYTES, bucket_config, ratio, send_puts};
use crate::kit::seaweedfs::SeaweedFs;
use crate::kit::{Etcd, Node, eventually};
use crate::measure::{self, row};

const KEYS: usize = 1000;

fn timed_puts(node: &Node, clients: usize, count: usize) -> Duration {
    eventually("a write", || node.access().put("warm"));
    nix::unistd::sync();
    let begun = Instant::now();
    send_puts(node, clients, count, KEYS);
    begun.elapsed()
}

/// Each run has a new server, because a database that has grown is slower.
fn with_quorate(etcd: &Etcd, store: &SeaweedFs, folder: &str, clients: usize, count: usize) -> Duration {
    let config = format!("{QUIET}{}etcd-s3-archive: true\n", bucket_config(store.address));
    let mut node = Node::new(etcd).config(&config).arg(&format!("--etcd-s3-folder={folder}"));
    let wait_uploaded = |node: &Node| {
        let revision = node.status_revision();
        let uploaded = || node.status_json()["archive"]["s3"]["revision"].as_i64();
        eventually("the upload", || uploaded().filter(|uploaded| *uploaded >= revision));
    };
    node.start_ready();
    wait_uploaded(&node);

    let took = timed_puts(&node, clients, count);
    wait_uploaded(&node);
    node.stop();
    took
}

fn without_quorate(etcd: &Etcd, clients: usize, count: usize) -> Duration {
    let mut node = Node::new(etcd).config(QUIET);
    node.start_ready();
    let flags = measure::etcd_flags(&node);
    node.stop();

    let mut process = measure::plain_etcd(&node, &flags, &[]);
    let took = timed_puts(&node, clients, count);
    measure::end(&mut process);
    took
}

pub fn run(etcd: &Etcd) {
    let Some(store) = SeaweedFs::start() else { return };
    // A run must be longer than the archive's interval, so that it includes uploads.
    for (clients, count) in [(1, 10_000), (64, 80_000)] {
        let pair = |run| {
            let ours = with_quorate(etcd, &store, &format!("{clients}-{run}"), clients, count);
            (ours, without_quorate(etcd, clients, count))
        };
        let (ours, plain): (Vec<_>, Vec<_>) = (0..measure::runs()).map(pair).unzip();

        println!("{count} puts of {VALUE_BYTES} bytes from {clients} clients");
        row("  with the archive in S3", &ours, None, None);
        row("  plain etcd", &plain, None, None);
        println!("  throughput ratio {:.2} (aim at least 0.9)\n", ratio(&plain, &ours));
    }
}
