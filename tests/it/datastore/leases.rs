//! Leases on a shared database while a server's writer or the database's journal is stalled.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use etcd_client::{LeaseStatus, PutOptions};

use super::availability::Sleeper;
use super::history::value;
use super::shared::{TOKEN, server};
use crate::kit::database::{Database, Kind};
use crate::kit::{Access, DEADLINE, FaultHold, Node, eventually};

const TTL: i64 = 5;

/// Grants a lease, and attaches `key` to it.
fn grant(node: &Node, key: &str, ttl: i64) -> i64 {
    let granted = node.access().ask(async |client| {
        let lease = client.lease_grant(ttl, None).await.ok()?.id();
        client.put(key, "1", Some(PutOptions::new().with_lease(lease))).await.ok().map(|_| lease)
    });
    granted.unwrap()
}

/// Renews a lease through `access` from before `stall` is called until after it has returned.
fn renew_during(access: &Access, lease: i64, stall: impl FnOnce()) {
    /// Ends the renewals, also after a failed assertion.
    struct Finish<'a>(&'a AtomicBool);
    impl Drop for Finish<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (is_over, renewals) = (AtomicBool::new(false), AtomicU32::new(0));
    let renew = async |_: &mut etcd_client::Client| {
        let mut client = access.connect_for(DEADLINE).await.ok()?;
        while !is_over.load(Ordering::Relaxed) {
            // Opening the stream renews the lease once.
            renewals.fetch_add(client.lease_keep_alive(lease).await.is_ok().into(), Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Some(())
    };
    std::thread::scope(|scope| {
        let _finish = Finish(&is_over);
        scope.spawn(|| access.ask(renew));
        eventually("a renewal", || (renewals.load(Ordering::Relaxed) > 0).then_some(()));
        stall();
        let before = renewals.load(Ordering::Relaxed);
        eventually("a renewal after the stall", || (renewals.load(Ordering::Relaxed) > before).then_some(()));
    });
}

/// Renewals go through the writer, which a defragmentation blocks, while the leader keeps expiring leases.
#[test]
fn stalled_writer_loses_no_lease_and_other_leases_still_expire() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let hold = FaultHold::new();
    let mut leader = server(&database, "n1", TOKEN);
    let mut stalled = server(&database, "n2", TOKEN).env("QUORATE_TEST_CHILD_FAILPOINTS", &hold.at("sql::vacuum"));
    leader.start_ready();
    stalled.start_ready();
    let (access, lease) = (stalled.access(), grant(&stalled, "renewed", TTL));
    renew_during(&access, lease, || {
        let access = access.clone();
        std::thread::spawn(move || access.ask(async |client| client.defragment().await.ok()));
        hold.wait_reached();
        grant(&leader, "abandoned", TTL + 3);
        eventually("the abandoned lease to expire", || value(&leader, "abandoned").is_empty().then_some(()));
        assert_eq!(value(&leader, "renewed"), "1");
        hold.release();
    });
    eventually("the expiry after the last renewal", || value(&leader, "renewed").is_empty().then_some(()));
    stalled.stop();
    leader.stop();
}

/// Runs `during` while another session holds the lock for appends. Heartbeats and reads do not need that lock.
fn while_appends_are_blocked(database: &Database, during: impl FnOnce()) {
    const LOCK: &str = "BEGIN; SELECT pg_advisory_xact_lock(1903521650, 'quorate_journal'::regclass::oid::int); \
        SELECT pg_sleep(300)";
    std::thread::scope(|scope| {
        scope.spawn(|| database.try_execute("cluster", LOCK));
        let _sleeper = Sleeper(database);
        eventually("the lock", || (database.sleeping_sessions() == 1).then_some(()));
        during();
    });
}

#[test]
fn blocked_appends_lose_no_lease() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let mut nodes = ["n1", "n2"].map(|name| server(&database, name, TOKEN));
    nodes.iter_mut().for_each(Node::start_ready);
    let lease = grant(&nodes[1], "renewed", TTL);
    // Nothing but waiting can show that the lease outlives its time to live.
    let outlast = || std::thread::sleep(Duration::from_secs(TTL.cast_unsigned() + 1));
    renew_during(&nodes[1].access(), lease, || while_appends_are_blocked(&database, outlast));
    nodes.iter_mut().for_each(Node::stop);
}

#[test]
fn lease_reads_show_only_committed_grants_and_revocations() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let mut node = server(&database, "n1", TOKEN);
    node.start_ready();
    let (access, lease) = (node.access(), grant(&node, "leased", 600));
    let is_waiting = || database.execute("cluster", "SELECT count(*) FROM pg_locks WHERE NOT granted") != "0";
    for is_grant in [true, false] {
        eventually("a write", || access.put("key"));
        while_appends_are_blocked(&database, || {
            let writer = access.clone();
            std::thread::spawn(move || {
                writer.ask(async |client| {
                    if is_grant {
                        client.lease_grant(600, None).await.ok().map(drop)
                    } else {
                        client.lease_revoke(lease).await.ok().map(drop)
                    }
                })
            });
            eventually("a blocked append", || is_waiting().then_some(()));
            let (ids, ttl) = eventually("the leases", || {
                access.ask(async |client| {
                    let ids: Vec<i64> = client.leases().await.ok()?.leases().iter().map(LeaseStatus::id).collect();
                    Some((ids, client.lease_time_to_live(lease, None).await.ok()?.ttl()))
                })
            });
            assert!(ttl > 0 && ids.contains(&lease) && (!is_grant || ids.len() == 1), "{ids:?} {ttl}");
        });
    }
    node.stop();
}
