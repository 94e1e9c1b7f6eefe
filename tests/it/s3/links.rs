//! Buckets that are slow, throttled, full, or incomplete in their listings.

use std::time::{Duration, Instant};

use quorate_base::error::ErrorCode;

use super::basic::{fill, started};
use crate::archive::bucket::{uploading, wait_uploaded};
use crate::archive::{archiving, flush, put, start_archiving};
use crate::kit::bucket_proxy::{BucketProxy, Conditions};
use crate::kit::s3::{Fault, Store};
use crate::kit::{Etcd, Node, TOKEN, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from};

const SLOW_LINK: Conditions = Conditions {
    bits_per_second: Some(1_000_000),
    delay: Duration::from_millis(100),
    requests_per_second: None,
    listed_objects: None,
    reset_period: None,
    only_reads_versions: false,
};

fn random(_: u32) -> Vec<u8> {
    (0..25).flat_map(|_| quorate_base::random::random_bytes::<4000>().unwrap()).collect()
}

/// Starts a server that uploads its archive through `proxy`, and gives up on a request after `timeout`.
fn behind(proxy: &BucketProxy, store: &Store, timeout: &str) -> Node {
    let mut node = uploading(archiving(Node::new(&Etcd::usual())), store)
        .arg(&format!("--etcd-s3-endpoint=http://{}", proxy.address))
        .arg(&format!("--etcd-s3-timeout={timeout}"))
        .env("QUORATE_TEST_ARCHIVE_DELAY_MS", "4000");
    start_archiving(&mut node);
    put(&node, "first", "1");
    wait_uploaded(&node);
    node
}

/// A segment that keeps making progress may take longer than `etcd-s3-timeout` to upload.
#[test]
fn burst_of_writes_gets_through_a_slow_link() {
    let store = Store::start();
    let proxy = BucketProxy::start(store.address);
    let mut node = behind(&proxy, &store, "3s");

    proxy.set(SLOW_LINK);
    fill(&node, 25, random);
    put(&node, "after", "the burst");
    eventually("the rates in the status", || node.status().out.contains("the link carries").then_some(()));

    wait_uploaded(&node);
    assert!(!node.log().contains("s3-timeout"), "{}", node.log());
    node.stop();
}

#[test]
fn changes_overtake_a_large_snapshot_on_a_slow_link() {
    let store = Store::start();
    let proxy = BucketProxy::start(store.address);
    let mut node = behind(&proxy, &store, "30s");
    fill(&node, 340, random);
    wait_uploaded(&node);

    proxy.set(SLOW_LINK);
    let mut saving = node.quorate_command(&["backup", "--name", "large"]).spawn().unwrap();
    eventually("the upload", || {
        proxy.requests().iter().any(|line| line.contains("/large-") && line.contains("uploads")).then_some(())
    });
    for number in 0..5 {
        put(&node, "key", &number.to_string());
        wait_uploaded(&node);
    }
    assert!(saving.try_wait().unwrap().is_none());

    proxy.set(Conditions::default());
    assert!(saving.wait().unwrap().success());
    node.stop();
}

/// A 429 response must be retried, and a truncated listing must never lead to a restore without the newest writes.
#[test]
fn recovery_is_complete_despite_throttling_truncation_and_resets() {
    const KEYS: usize = 25;
    let store = Store::start();
    let mut lost = uploading(Node::new(&Etcd::usual()), &store).arg(&format!("--token={TOKEN}"));
    start_archiving(&mut lost);
    for number in 0..KEYS {
        put(&lost, &format!("key{number}"), "value");
        flush(&lost);
    }
    wait_uploaded(&lost);
    lost.kill_launcher();

    let proxy = BucketProxy::start(store.address);
    let endpoint = format!("--s3-endpoint=http://{}", proxy.address);
    let restore = || restore_from(&store, &bare_machine(), TOKEN, &[&endpoint, "--dry-run"]);
    for conditions in [
        Conditions { listed_objects: Some(10), ..Conditions::default() },
        Conditions { requests_per_second: Some(5), ..Conditions::default() },
        Conditions { reset_period: Some(11), ..Conditions::default() },
    ] {
        proxy.set(conditions);
        assert_eq!(crate::recovery::json(&restore())["keys"], KEYS, "{conditions:?}");
    }

    proxy.set(Conditions::default());
    for listing in [
        "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        "<ListBucketResult><Name>backups</Name>",
    ] {
        store.heal();
        store.inject(Fault::Body(listing), 0, usize::MAX, |seen| seen.is("GET", "prefix=prod%2F.changes%2F"));
        restore().fails(ErrorCode::S3Unsupported, &["cut"]);
    }
}

#[test]
fn check_waits_for_a_throttled_overwrite_and_finds_broken_paging() {
    let store = Store::start();
    let node = Node::new(&Etcd::usual()).config(&store.config());

    // The SDK's latest defaults would wait for at most five seconds more than their own backoff.
    let throttled = Fault::Answer(429, "TooManyRequests", "one write per second", vec![("retry-after", "10")]);
    store.inject(throttled, 1, 2, |seen| seen.method == "PUT");
    let begun = Instant::now();
    node.quorate(&["etcd-snapshot", "s3-check"]).succeeds();
    assert!(begun.elapsed() >= Duration::from_secs(20), "Retry-After was ignored");

    let cut = Fault::Body("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>");
    store.inject(cut, 0, usize::MAX, |seen| seen.is("GET", "max-keys=1"));
    let checked = node.quorate(&["etcd-snapshot", "s3-check"]);
    assert!(checked.code != Some(0) && checked.out.contains("cut the listing short"), "{checked:#?}");
}

#[test]
fn advice_follows_the_stores_answer() {
    let store = Store::start();
    let mut node = started(&store, "");
    for (status, code, message, expected, advice) in [
        (403, "AccessDenied", "storage cap exceeded", ErrorCode::S3BucketFull, "prune"),
        (413, "", "", ErrorCode::S3RequestFailed, "client_max_body_size"),
        (403, "AccessDenied", "may not perform kms:GenerateDataKey", ErrorCode::S3AccessDenied, "KMS key"),
        (400, "InvalidRegionName", "eu is not valid", ErrorCode::S3WrongRegion, "remove etcd-s3-region"),
    ] {
        store.heal();
        store.inject(Fault::Answer(status, code, message, Vec::new()), 0, usize::MAX, |seen| seen.method == "PUT");

        let checked = node.quorate(&["etcd-snapshot", "s3-check"]);
        let words = checked.out.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains(advice) && !words.contains("TLS"), "{checked:#?}");

        let saved = node.quorate(&["backup"]);
        assert!(saved.err.contains(expected.name()) || saved.err.contains(advice), "{saved:#?}");
    }
    node.kill_launcher();
}
