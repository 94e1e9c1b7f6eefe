//! Clients that elect a leader as Patroni does: a key with a lease, renewed in time, and left when it cannot be
//! renewed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etcd_client::{Compare, CompareOp, PutOptions, Txn, TxnOp};

use super::join::wait_for_voters;
use crate::kit::{Access, Cluster, Etcd, Node, eventually};

/// The time to live of a lease, in seconds. etcd grants at least one and a half election timeouts.
const TTL: i64 = 6;
const LOCK: &str = "service/leader";
const PAUSE: Duration = Duration::from_millis(200);

/// From when to when a client has believed that it leads.
type Held = (Instant, Instant);

struct Contender {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Held>>,
}

impl Contender {
    fn start(name: &'static str, accesses: Vec<Access>) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let flag = is_over.clone();
        let thread = std::thread::spawn(move || {
            let (mut lease, mut renewed) = (None, Instant::now());
            let mut held: Vec<Held> = Vec::new();
            let mut since = None;
            for access in accesses.iter().cycle() {
                if flag.load(Ordering::Relaxed) {
                    break;
                }
                let asked = Instant::now();
                match contend(access, name, lease) {
                    // No answer: it leads until its lease could have expired.
                    None if renewed.elapsed() < Duration::from_secs(TTL.unsigned_abs()) => {}
                    None => held
                        .extend(since.take().map(|since| (since, renewed + Duration::from_secs(TTL.unsigned_abs())))),
                    Some((_, None)) => {
                        lease = None;
                        held.extend(since.take().map(|since| (since, Instant::now())));
                    }
                    Some((leads, found)) => {
                        (lease, renewed) = (found, asked);
                        if leads {
                            since = since.or(Some(Instant::now()));
                        } else {
                            held.extend(since.take().map(|since| (since, Instant::now())));
                        }
                    }
                }
                std::thread::sleep(PAUSE);
            }
            held.extend(since.map(|since| (since, Instant::now())));
            held
        });
        Self { is_over, thread }
    }

    fn stop(self) -> Vec<Held> {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Renews the lease, or gets one, and takes the lock if it is free. `None` without an answer; without a lease if it is
/// gone.
fn contend(access: &Access, name: &str, lease: Option<i64>) -> Option<(bool, Option<i64>)> {
    access.ask(async |client| {
        let lease = match lease {
            Some(lease) => {
                let Ok((mut requests, mut answers)) = client.lease_keep_alive(lease).await else {
                    // The client reports one that is gone as an error.
                    let left = client.lease_time_to_live(lease, None).await.ok()?;
                    return (left.ttl() <= 0).then_some((false, None));
                };
                requests.keep_alive().await.ok()?;
                let answer = tokio::time::timeout(Duration::from_secs(2), answers.message()).await;
                if answer.ok()?.ok()??.ttl() <= 0 {
                    return Some((false, None));
                }
                lease
            }
            None => client.lease_grant(TTL, None).await.ok()?.id(),
        };
        let free = Compare::create_revision(LOCK, CompareOp::Equal, 0);
        let take = TxnOp::put(LOCK, name, Some(PutOptions::new().with_lease(lease)));
        client.txn(Txn::new().when([free]).and_then([take])).await.ok()?;
        let found = client.get(LOCK, None).await.ok()?;
        let leads = found.kvs().first().is_some_and(|kv| kv.value() == name.as_bytes() && kv.lease() == lease);
        Some((leads, Some(lease)))
    })
}

/// The key of a registration that lives as long as its lease.
const REGISTERED: &str = "registered";

/// Who has the lock when a snapshot is taken does not get it back: all compete for it, as after the end of its lease.
/// Until the present holder learns that, at its next renewal, it believes that it leads. A reset keeps the lock.
#[test]
fn a_lock_has_one_holder_through_a_restore_and_a_reset() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(Node::with_default_timing);
    cluster.start_in_order();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    let tls = cluster[0].access().tls;
    let accesses: Vec<Access> = cluster.all(|node| Access { tls: tls.clone(), ..node.access() });
    let get = |key: &'static str| {
        eventually("etcd to answer", || {
            let found = accesses[0].ask(async |client| client.get(key, None).await.ok())?;
            Some(found.kvs().first().map(etcd_client::KeyValue::lease))
        })
    };
    let registered = accesses[0].ask(async |client| {
        let lease = client.lease_grant(3600, None).await.ok()?.id();
        client.put(REGISTERED, "x", Some(PutOptions::new().with_lease(lease))).await.ok()?;
        Some(lease)
    });
    let contenders = ["one", "two"].map(|name| Contender::start(name, accesses.clone()));
    let holder = || eventually("a holder of the lock", || get(LOCK));
    let first = holder();
    cluster[0].quorate(&["etcd", "snapshot-save", "--name", "locked"]).succeeds();
    let restore = |more: &[&str]| {
        let verb = ["etcd", "snapshot-restore", "--name", "locked", "--yes", "-o", "json"];
        let done = cluster[0].quorate(&[&verb, more].concat());
        serde_json::from_str::<serde_json::Value>(done.succeeds()).unwrap()
    };
    assert_eq!(restore(&["--dry-run"])["dropped"]["keys"], 2);
    let begun = Instant::now();
    restore(&[]);
    assert_eq!(get(REGISTERED), None);
    assert_ne!(holder(), first, "the lease of then");
    restore(&["--keep-leases"]);
    assert_eq!(get(REGISTERED), registered);
    holder();
    let learned = Instant::now() + Duration::from_secs(TTL.unsigned_abs());
    // A reset to one server, which takes longer than the lease lives.
    cluster.stop();
    assert_eq!(cluster[0].run_server_with(&["--cluster-reset"]).code, Some(0));
    std::thread::sleep(Duration::from_secs(TTL.unsigned_abs()));
    cluster[0].start_ready();
    cluster.nodes_mut().iter_mut().skip(1).for_each(Node::start_ready);
    assert_eq!(get(REGISTERED), registered);
    holder();
    std::thread::sleep(PAUSE * 10);
    let [one, two] = contenders.map(Contender::stop);
    assert!(!one.is_empty() || !two.is_empty());
    for (since, until) in &one {
        for (from, to) in &two {
            let (from, to) = (since.max(from), until.min(to));
            let is_of_restore = *from >= begun && *to <= learned;
            assert!(from >= to || is_of_restore, "both held the lock: {one:?} {two:?}");
        }
    }
    cluster.stop();
}
