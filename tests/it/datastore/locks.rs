//! The lock and election services of the SQL datastores.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{Client, GetOptions, LockOptions, ProclaimOptions, ResignOptions};
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::task::JoinHandle;

use super::node;
use super::peers::Peer;
use super::shared::start_two;
use crate::kit::client_urls::ClientUrl;
use crate::kit::database::{Database, Kind};
use crate::kit::{Access, DEADLINE, Etcd, eventually};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

type Outcome<T> = Result<T, etcd_client::Error>;

async fn grant(client: &mut Client) -> i64 {
    client.lease_grant(600, None).await.unwrap().id()
}

async fn lock(client: &mut Client, lease: i64) -> Outcome<Vec<u8>> {
    Ok(client.lock("queue", Some(LockOptions::new().with_lease(lease))).await?.key().to_vec())
}

fn spawn_lock(client: &Client, lease: i64) -> JoinHandle<Outcome<Vec<u8>>> {
    let mut client = client.clone();
    tokio::spawn(async move { lock(&mut client, lease).await })
}

/// Waits until the queue has this many keys.
async fn wait_for_length(client: &mut Client, length: i64) {
    let poll = async {
        while client.get("queue/", Some(GetOptions::new().with_prefix())).await.unwrap().count() != length {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(DEADLINE, poll).await.unwrap();
}

#[track_caller]
fn assert_fails_with<T>(outcome: Outcome<T>, message: &str) {
    match outcome.map(drop) {
        Err(etcd_client::Error::GRpcStatus(status)) => {
            assert_eq!((status.code(), status.message()), (tonic::Code::Unknown, message));
        }
        other => panic!("expected {message:?}, but got {other:?}"),
    }
}

/// Runs `test` on etcd and then on SQLite, which shows that its expectations are etcd's behaviour.
fn on_etcd_and_sqlite(test: impl AsyncFn(&mut Client) + Copy) {
    for server in Etcd::find("3.6").map(|etcd| Peer::etcd(&etcd)).into_iter().chain([Peer::sqlite()]) {
        server.with_client(async |client| tokio::time::timeout(DEADLINE, test(client)).await.unwrap());
    }
}

#[test]
fn waiters_get_the_lock_in_order_unless_they_cancel_or_expire() {
    on_etcd_and_sqlite(async |client| {
        assert_fails_with(lock(client, 404).await, "etcdserver: requested lease not found");
        let first = grant(client).await;
        let held = lock(client, first).await.unwrap();
        assert_eq!(held, format!("queue/{first:x}").into_bytes());
        assert_eq!(lock(client, first).await.unwrap(), held, "the holder may ask again");

        let mut waiters = Vec::new();
        for length in 2..=5 {
            let lease = grant(client).await;
            waiters.push((lease, spawn_lock(client, lease)));
            wait_for_length(client, length).await;
        }
        let [(_, cancelled), (second, next), (expiring, expired), (_, last)] = waiters.try_into().unwrap();
        cancelled.abort();
        wait_for_length(client, 4).await;
        client.lease_revoke(expiring).await.unwrap();
        assert!(!next.is_finished() && !last.is_finished());
        client.unlock(held).await.unwrap();
        next.await.unwrap().unwrap();
        assert!(!last.is_finished());
        // The end of its lease also releases the lock.
        client.lease_revoke(second).await.unwrap();
        assert_fails_with(expired.await.unwrap(), "mutex: session is expired");
        client.unlock(last.await.unwrap().unwrap()).await.unwrap();

        // Without a lease, the server grants a lease of 60 seconds.
        let key = client.lock("queue", None).await.unwrap().key().to_vec();
        let lease = client.get(key, None).await.unwrap().kvs()[0].lease();
        assert_eq!(client.lease_time_to_live(lease, None).await.unwrap().granted_ttl(), 60);
    });
}

#[test]
fn observers_see_each_leader_and_each_proclaimed_value() {
    on_etcd_and_sqlite(async |client| {
        assert_fails_with(client.leader("queue").await, "election: no leader");
        assert_fails_with(client.proclaim("value", None).await, "\"leader\" field must be provided");
        let [one, two] = [grant(client).await, grant(client).await];
        let first = client.campaign("queue", "one", one).await.unwrap().take_leader().unwrap();
        assert_eq!((first.name(), first.lease()), (&b"queue"[..], one));
        let mut observed = client.observe("queue").await.unwrap();
        let mut next_value = async || observed.message().await.unwrap().unwrap().kv().unwrap().value().to_vec();
        assert_eq!(next_value().await, b"one");

        let mut rival = client.clone();
        let second = tokio::spawn(async move { rival.campaign("queue", "two", two).await });
        wait_for_length(client, 2).await;
        let as_first = || Some(ProclaimOptions::new().with_leader(first.clone()));
        client.proclaim("news", as_first()).await.unwrap();
        assert_eq!(next_value().await, b"news");
        assert_eq!(client.leader("queue").await.unwrap().kv().unwrap().value(), b"news");
        assert!(!second.is_finished());
        for _ in 0..2 {
            client.resign(Some(ResignOptions::new().with_leader(first.clone()))).await.unwrap();
        }
        second.await.unwrap().unwrap();
        assert_eq!(next_value().await, b"two");
        assert_fails_with(client.proclaim("late", as_first()).await, "election: not leader");

        // The observer also follows an election through a time without a leader.
        client.lease_revoke(two).await.unwrap();
        client.campaign("queue", "again", one).await.unwrap();
        assert_eq!(next_value().await, b"again");
    });
}

#[test]
fn the_gateway_serves_locks_and_elections_like_etcd() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let leader = json!({ "name": "ZQ==", "key": "ZS8x", "rev": 4, "lease": 1 });
    let responses = [Peer::etcd(&etcd), Peer::sqlite()].map(|mut server| {
        [
            ("lease/grant", json!({ "ID": 1, "TTL": 600 })),
            ("lease/grant", json!({ "ID": -26, "TTL": 600 })),
            ("lock/lock", json!({ "name": "bA==", "lease": -26 })),
            ("lock/unlock", json!({ "key": "bC8tMWE=" })),
            ("lock/unlock", json!({})),
            ("election/campaign", json!({ "name": "ZQ==", "lease": 1, "value": "YQ==" })),
            ("election/proclaim", json!({ "leader": leader, "value": "Yg==" })),
            ("election/leader", json!({ "name": "ZQ==" })),
            ("election/resign", json!({ "leader": leader })),
            ("election/proclaim", json!({ "leader": leader, "value": "Yg==" })),
            ("election/leader", json!({ "name": "ZQ==" })),
        ]
        .map(|(path, request)| {
            let (status, response) = server.call(path, &request);
            (status, super::differential::plain(path, &response, false))
        })
    });
    assert_eq!(responses[1], responses[0]);
}

/// The deletion by a cancelled call must not release the lock that the client's retry has acquired.
#[test]
fn a_retry_on_another_server_keeps_its_place_when_the_first_call_is_cancelled() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let (one, two) = (Peer::on(&database), Peer::on(&database));
    one.with_client(async |client| {
        let mut other = Client::connect([two.url()], None).await.unwrap();
        let [holder, waiter, marker] = [grant(client).await, grant(client).await, grant(client).await];
        let held = lock(client, holder).await.unwrap();
        let first_call = spawn_lock(client, waiter);
        wait_for_length(client, 2).await;
        let retry = spawn_lock(&other, waiter);
        let key = format!("queue/{waiter:x}");
        while other.get(key.clone(), None).await.unwrap().kvs()[0].version() < 2 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // The key of a call that is cancelled later shows when the server has handled the cancellations.
        let later_call = spawn_lock(client, marker);
        wait_for_length(client, 3).await;
        first_call.abort();
        later_call.abort();
        wait_for_length(client, 2).await;
        client.unlock(held).await.unwrap();
        assert_eq!(retry.await.unwrap().unwrap(), key.as_bytes());
        assert_eq!(client.get(key, None).await.unwrap().count(), 1);
    });
}

#[test]
fn etcdctl_and_the_services_exclude_each_other() {
    let mut node = node();
    let open = ClientUrl::add(&mut node, "client-urls-open", "http");
    node.start_ready();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut client = runtime.block_on(node.access().connect_for(DEADLINE)).unwrap();
    let held = runtime.block_on(async {
        let lease = grant(&mut client).await;
        lock(&mut client, lease).await.unwrap()
    });
    std::thread::scope(|scope| {
        let command = scope.spawn(|| node.etcdctl(&["lock", "queue", "echo", "held"]));
        runtime.block_on(wait_for_length(&mut client, 2));
        assert!(!command.is_finished());
        runtime.block_on(client.unlock(held)).unwrap();
        assert_eq!(command.join().unwrap(), "held\n");
    });
    // A shutdown ends a waiting call with an error that makes the client try another server.
    let [holder, waiter] = [(); 2].map(|()| runtime.block_on(grant(&mut client)));
    runtime.block_on(lock(&mut client, holder)).unwrap();
    let waiting = {
        let _entered = runtime.enter();
        spawn_lock(&client, waiter)
    };
    runtime.block_on(wait_for_length(&mut client, 2));
    open.wait_served();
    let relayed = std::thread::spawn(move || open.curl("/v3/lock/lock", &["-d", r#"{"name":"cXVldWU="}"#]));
    runtime.block_on(wait_for_length(&mut client, 3));
    node.stop();
    let relayed = relayed.join().unwrap();
    assert!(matches!(&relayed, Some((503, _))), "{relayed:?}");
    let ended = runtime.block_on(waiting).unwrap();
    assert!(
        matches!(&ended, Err(etcd_client::Error::GRpcStatus(status)) if status.code() == tonic::Code::Unavailable),
        "{ended:?}"
    );
}

/// What the contenders for one lock have observed.
#[derive(Default)]
struct Contest {
    holders: AtomicUsize,
    most_holders: AtomicUsize,
    turns: [AtomicUsize; 2],
    is_over: AtomicBool,
}

/// Takes and releases the lock until the contest is over. After an error, it retries on the other server.
async fn contend(contest: Arc<Contest>, servers: [Access; 2], index: usize, lease: i64) {
    let (mut current, mut held) = (index, None);
    while !contest.is_over.load(Ordering::SeqCst) {
        let Ok(mut client) = servers[current].connect_for(Duration::from_secs(10)).await else {
            current = 1 - current;
            continue;
        };
        while !contest.is_over.load(Ordering::SeqCst) {
            if let Some(key) = held.clone() {
                let Ok(_) = client.unlock(key).await else { break };
                held = None;
            }
            let Ok(key) = lock(&mut client, lease).await else { break };
            held = Some(key);
            contest.most_holders.fetch_max(contest.holders.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            // Holding the lock for a moment gives a second holder the time to show up.
            tokio::time::sleep(POLL_INTERVAL).await;
            contest.holders.fetch_sub(1, Ordering::SeqCst);
            contest.turns[index].fetch_add(1, Ordering::SeqCst);
        }
        current = 1 - current;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[test]
fn a_lock_never_has_two_holders_while_servers_are_killed() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let mut nodes = start_two(&database);
    let (runtime, contest) = (tokio::runtime::Runtime::new().unwrap(), Arc::<Contest>::default());
    let servers = [nodes[0].access(), nodes[1].access()];
    for index in 0..2 {
        let lease = eventually("a lease", || {
            servers[index].ask(async |client| Some(client.lease_grant(600, None).await.ok()?.id()))
        });
        runtime.spawn(contend(contest.clone(), servers.clone(), index, lease));
    }
    let wait_for_turns = || {
        let turns = || contest.turns.each_ref().map(|turns| turns.load(Ordering::SeqCst));
        let before = turns();
        eventually("both clients to hold the lock", || {
            turns().iter().zip(before).all(|(now, before)| *now >= before + 10).then_some(())
        });
    };
    for victim in [0, 1, 0] {
        wait_for_turns();
        let killed = nodes[victim].signal_child(Signal::SIGKILL);
        wait_for_turns();
        eventually("a new child", || nodes[victim].child_pid().filter(|pid| *pid != killed));
        nodes[victim].wait_ready();
    }
    contest.is_over.store(true, Ordering::SeqCst);
    drop(runtime);
    assert_eq!(contest.most_holders.load(Ordering::SeqCst), 1);
    for node in &mut nodes {
        node.stop();
    }
}
