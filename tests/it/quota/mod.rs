//! A database near its quota: early compaction, recovery from NOSPACE, forecasts, and the write-ahead log.

mod comparison;
mod forecast;
mod history;
mod obstacles;
mod recovery;
mod wal;

use std::time::Duration;

use crate::cluster::join::wait_for_voters;
use crate::kit::{Access, Cluster, Etcd, Node};

const QUOTA_BYTES: usize = 16 << 20;
const SQLITE: &str = "--datastore-endpoint=sqlite://";
/// A value of this size takes a thousandth of the quota.
const VALUE_BYTES: usize = 16_000;

fn with_quota(node: Node) -> Node {
    node.arg(&format!("--etcd-quota-backend-bytes={QUOTA_BYTES}"))
}

fn node() -> Node {
    with_quota(Node::new(&Etcd::usual()))
}

fn start_cluster() -> Cluster {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(with_quota);
    cluster.start_in_order();
    cluster.all(|node| wait_for_voters(node, 3));
    cluster
}

/// Writes a value to each key at a steady rate. Returns false as soon as etcd rejects a write for lack of space.
fn write(access: &Access, per_second: u32, keys: impl IntoIterator<Item = String>) -> bool {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let mut client = access.connect_for(Duration::from_secs(5)).await.unwrap();
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
        let mut failures = 0;
        for key in keys {
            ticks.tick().await;
            while let Err(error) = client.put(key.as_str(), vec![b'x'; VALUE_BYTES], None).await {
                if error.to_string().contains("database space exceeded") {
                    return false;
                }
                // A write can time out while the leadership moves.
                failures += 1;
                assert!(failures < 5, "{error}");
            }
        }
        true
    })
}

fn hot_key(times: usize) -> impl Iterator<Item = String> {
    std::iter::repeat_n("/jobs/state".to_owned(), times)
}

fn sessions(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("/app/prod/sessions/{}-{number}", number % 3))
}

/// Returns a command's output without its line breaks.
fn unwrapped(node: &Node, args: &[&str]) -> String {
    node.quorate(args).out.split_whitespace().collect::<Vec<_>>().join(" ")
}
