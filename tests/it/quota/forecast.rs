//! Growth is forecast and named before the database is full.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_base::error::ErrorCode;
use serde_json::Value;

use super::{QUOTA_BYTES, SQLITE, hot_key, node, sessions, unwrapped, write};
use crate::kit::external::ExternalCluster;
use crate::kit::{Access, Etcd, Node, eventually};

const SESSIONS: &str = "/app/prod/sessions/";

/// Writes `keys` until the server is degraded by a forecast that names `prefix`, and returns its status.
fn grow_until_named(
    node: &Node,
    access: &Access,
    per_second: u32,
    keys: impl Iterator<Item = String> + Send,
    prefix: &str,
) -> Value {
    let is_named = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(access, per_second, keys.take_while(|_| !is_named.load(Ordering::Relaxed))));
        loop {
            // Each status costs CPU time, and the growth takes a minute.
            std::thread::sleep(Duration::from_secs(3));
            let status = node.status_json();
            assert!(!writer.is_finished(), "the growth was not named in time: {status:#}");
            let is_filling = status["problems"].as_array().unwrap().iter().any(|one| one["code"] == "quota-filling");
            if !is_filling || status["space"]["forecast"]["prefix"] != prefix {
                continue;
            }
            let public = ["/metrics", "/readyz?verbose"].map(|path| node.http_get(path).unwrap().1).concat();
            assert!(!public.contains(prefix), "{public}");
            let is_shown = |command| {
                let shown = unwrapped(node, &[command]);
                shown.contains("full in about") && shown.contains(prefix)
            };
            if public.contains("\nquorate_etcd_db_full_in_seconds ") && ["status", "space"].into_iter().all(is_shown) {
                is_named.store(true, Ordering::Relaxed);
                println!("{} with {}", status["space"], status["member"]);
                return status;
            }
        }
    })
}

/// Checks that the forecast is within a factor of two. The leak has filled `permille` of the quota since `began`.
fn assert_estimate(status: &Value, began: Instant, permille: u64) {
    let expected = began.elapsed().as_secs() * (1000 - permille) / permille;
    let seconds = status["space"]["forecast"]["full_in_seconds"].as_u64().unwrap();
    println!("the forecast was {seconds} s, and the growth so far gives {expected} s");
    assert!((expected / 2..=expected * 2).contains(&seconds));
}

#[test]
fn leak_is_named_in_time() {
    let mut node = node();
    node.start_ready();
    let status = grow_until_named(&node, &node.access(), 8, sessions(880), SESSIONS);
    assert_eq!(status["space"]["forecast"]["cause"], "new-keys");
    assert!(!node.quorate(&["doctor", "--report=-"]).succeeds().contains(SESSIONS));
    // What has stopped growing was only a bulk load.
    eventually("the end of the forecast", || node.status_json()["space"]["forecast"].is_null().then_some(()));
    node.stop();
}

#[test]
#[ignore = "make soak"]
fn fast_leak_is_estimated_on_etcd_and_on_sqlite_without_an_archive() {
    for mut node in [node(), node().arg(SQLITE).without_archive("the forecast must open its own watch")] {
        node.start_ready();
        let began = Instant::now();
        let status = grow_until_named(&node, &node.access(), 20, sessions(880), SESSIONS);
        assert_estimate(&status, began, status["member"]["db_in_use"].as_u64().unwrap() * 1000 / QUOTA_BYTES as u64);
        node.stop();
    }
}

#[test]
#[ignore = "make soak"]
fn leak_is_named_beside_a_hot_key() {
    let mut node = node();
    node.start_ready();
    let began = Instant::now();
    let keys = sessions(800).flat_map(|key| hot_key(3).chain([key]));
    let status = grow_until_named(&node, &node.access(), 20, keys, SESSIONS);
    assert_estimate(&status, began, status["member"]["revision"].as_u64().unwrap() / 4);
    node.stop();
}

#[test]
#[ignore = "make soak"]
fn leases_are_told_from_keys() {
    let mut node = Node::new(&Etcd::usual()).arg("--etcd-quota-backend-bytes=2MiB");
    node.start_ready();
    let space = eventually("a forecast for leases", || {
        node.access().ask(async |client| {
            for _ in 0..200 {
                client.lease_grant(3600, None).await.ok()?;
            }
            Some(())
        });
        Some(node.status_json()["space"].clone()).filter(|space| space["forecast"]["cause"] == "leases")
    });
    assert!(
        space["leases"]["count"].as_u64() > Some(200) && unwrapped(&node, &["space"]).contains("leases"),
        "{space}"
    );
    node.stop();
}

#[test]
fn external_etcd_is_forecast_but_not_repaired() {
    let mut cluster = ExternalCluster::with_tls(&Etcd::usual(), 1);
    cluster.flags.push(format!("--quota-backend-bytes={QUOTA_BYTES}"));
    cluster.start();
    let mut node = Node::new(&Etcd::usual()).config(&cluster.config());
    node.start_ready();
    let status = grow_until_named(&node, &cluster.access(), 8, hot_key(880), "/jobs/state");
    assert_eq!(status["space"]["forecast"]["cause"], "rewritten-keys");

    assert!(!write(&cluster.access(), 500, hot_key(2000)));
    eventually("the largest prefix", || (node.status_json()["space"]["largest"]["prefix"] == "/jobs/").then_some(()));
    node.hint(ErrorCode::AlarmNoSpace, "");
    cluster.etcdctl(0, &["get", "--rev=1", "any"]).succeeds();
    for command in node.quorate(&["space"]).succeeds().lines().filter(|line| line.starts_with("  quorate ")) {
        node.type_hint(command.trim())[0].succeeds();
    }
    cluster.put("after", "1");
    node.stop();
}
