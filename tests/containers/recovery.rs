//! The chart's cluster after it loses pods, volumes or data, while a client keeps writing through the Service.

use std::time::Duration;

use serde_json::Value;

use crate::kit::{Client, DnsCache, Node, Release, Writer, eventually, require};

/// Waits until the bucket has every write that was acknowledged so far, and returns the number of those writes.
fn wait_uploaded(release: &Release, writer: &Writer, client: &Client) -> usize {
    let uploaded = writer.count();
    let revision = revision(client);
    eventually("the upload of the changes", || {
        let statuses = (0..release.pods().len()).map(|pod| release.status(pod)).collect::<Result<Vec<_>, _>>()?;
        let archives: Vec<Value> = statuses.iter().map(|status| status["archive"]["s3"].clone()).collect();
        let is_complete = |s3: &Value| s3["revision"].as_u64() >= Some(revision) && s3["is_base_missing"] == false;
        require(archives.iter().any(is_complete), Value::from(archives.clone()))
    });
    uploaded
}

fn revision(client: &Client) -> u64 {
    let response = eventually("a read", || client.run("get any-key -w json").result());
    serde_json::from_str::<Value>(&response).unwrap()["header"]["revision"].as_u64().unwrap()
}

/// Waits until no pod is ready, which takes three failed probes, and asserts that this lasts for several more probes.
fn wait_until_no_pod_is_ready(node: &Node) {
    let ready = || node.get("statefulset etcd")["status"]["readyReplicas"].as_u64().unwrap_or(0);
    eventually("every pod to be unready", || {
        let ready = ready();
        require(ready == 0, ready)
    });
    // No event shows that a pod will stay unready, so watch for a fixed time.
    for _ in 0..10 {
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(ready(), 0);
    }
}

fn member_id(release: &Release, pod: usize) -> String {
    release.status(pod).unwrap()["member"]["id"].as_str().unwrap().to_owned()
}

/// Uses the usual DNS cache and the chart's default values, except for a delay that would only make the test slower.
#[test]
fn cluster_survives_the_replacement_of_all_pods_and_the_loss_of_a_volume() {
    let Some(node) = Node::start(DnsCache::Usual) else { return };
    node.run("kubectl run unrestricted --image=quorate:test").fails("restricted");
    let release = Release::install(&node, "readinessDelaySeconds=0");
    release.wait_healthy(3);
    let writer = Writer::start(&release.certificate_client());
    release.assert_no_restarts();

    let before = release.pods();
    release.replace_pods(&[0, 1, 2]);
    release.wait_healthy(3);
    for (name, pod) in release.pods() {
        assert!(before.values().all(|old| old["status"]["podIP"] != pod["status"]["podIP"]), "{name} has not moved");
    }
    writer.verify();
    release.assert_no_restarts();

    let old_member = member_id(&release, 0);
    release.lose_volumes(&[0]);
    release.wait_healthy(3);
    assert_ne!(member_id(&release, 0), old_member);
    writer.verify();
    release.assert_no_restarts();
}

#[test]
#[ignore = "slow: make soak-pods"]
fn cluster_survives_the_replacement_of_one_pod_and_of_two() {
    let Some(node) = Node::start(DnsCache::Usual) else { return };
    let release = Release::install(&node, "clients=open");
    release.wait_healthy(3);
    let writer = Writer::start(&release.open_client());
    let members = [0, 1, 2].map(|pod| member_id(&release, pod));

    for pods in [&[1][..], &[0, 2]] {
        release.replace_pods(pods);
        release.wait_healthy(3);
        writer.verify();
        release.assert_no_restarts();
    }
    assert_eq!([0, 1, 2].map(|pod| member_id(&release, pod)), members);
}

#[test]
#[ignore = "slow: make soak-pods"]
fn restore_in_the_surviving_pod_recovers_from_two_lost_volumes() {
    let Some(node) = Node::start(DnsCache::Short) else { return };
    let release = Release::install(&node, "");
    release.wait_healthy(3);
    let mut writer = Writer::start(&release.certificate_client());
    // After a linearizable read, the survivor has every write that was acknowledged before the read.
    let on_survivor = writer.count();
    release.quorate(2, "etcdctl get any-key").succeeds();

    release.lose_volumes(&[0, 1]);
    release.wait_status(2, "no-quorum");
    writer.excuse_from(on_survivor);
    release.quorate(2, "restore --yes --exclude etcd-0 --exclude etcd-1").succeeds();
    release.wait_healthy(3);
    writer.verify();
    release.assert_no_restarts();
}

#[test]
#[ignore = "slow: make soak-pods"]
fn servers_wait_for_a_restore_after_all_volumes_are_lost() {
    let Some(mut node) = Node::start(DnsCache::Short) else { return };
    let Some(bucket) = node.start_bucket() else { return };
    let release = Release::install(&node, &bucket);
    release.wait_healthy(3);
    let client = release.certificate_client();
    let mut writer = Writer::start(&client);
    let uploaded = wait_uploaded(&release, &writer, &client);

    release.lose_volumes(&[0, 1, 2]);
    writer.excuse_from(uploaded);
    release.wait_log(0, "code=snapshots-exist");
    release.wait_status(0, "quorate restore @latest");
    wait_until_no_pod_is_ready(&node);

    release.quorate(0, "restore --yes").succeeds();
    release.wait_healthy(3);
    // The writer still has its old certificate, so this also shows that the CAs were recovered.
    writer.verify();
    release.assert_no_restarts();
}

#[test]
#[ignore = "slow: make soak-pods"]
fn restore_if_new_recovers_from_the_bucket_after_all_volumes_are_lost() {
    let Some(mut node) = Node::start(DnsCache::Usual) else { return };
    let Some(bucket) = node.start_bucket() else { return };
    let release = Release::install(&node, &format!("{bucket},config.restore-if-new=true"));
    release.wait_healthy(3);
    let client = release.certificate_client();
    let mut writer = Writer::start(&client);
    let uploaded = wait_uploaded(&release, &writer, &client);

    release.lose_volumes(&[0, 1, 2]);
    writer.excuse_from(uploaded);
    release.wait_healthy(3);
    writer.verify();
    release.assert_no_restarts();
}

/// The first two replacements wait to join the survivor, and must reconsider once the survivor has no data either.
#[test]
#[ignore = "slow: make soak-pods"]
fn restore_if_new_recovers_after_volumes_are_lost_one_after_another() {
    let Some(mut node) = Node::start(DnsCache::Short) else { return };
    let Some(bucket) = node.start_bucket() else { return };
    let release = Release::install(&node, &format!("{bucket},config.restore-if-new=true"));
    release.wait_healthy(3);
    let client = release.certificate_client();
    let mut writer = Writer::start(&client);
    let uploaded = wait_uploaded(&release, &writer, &client);

    release.lose_volumes(&[0, 2]);
    release.wait_log(0, "event=join-waiting");
    release.wait_log(2, "event=join-waiting");
    release.lose_volumes(&[1]);
    writer.excuse_from(uploaded);
    release.wait_healthy(3);
    writer.verify();
}

#[test]
#[ignore = "slow: make soak-pods"]
fn restore_if_new_recovers_a_single_server_that_can_then_grow() {
    let Some(mut node) = Node::start(DnsCache::Short) else { return };
    let Some(bucket) = node.start_bucket() else { return };
    let release = Release::install(&node, &format!("{bucket},replicas=1,config.restore-if-new=true"));
    release.wait_healthy(1);
    let client = release.certificate_client();
    let mut writer = Writer::start(&client);
    let uploaded = wait_uploaded(&release, &writer, &client);

    release.lose_volumes(&[0]);
    writer.excuse_from(uploaded);
    release.wait_healthy(1);
    writer.verify();
    release.upgrade("replicas=3");
    release.wait_healthy(3);
    writer.verify();
}

/// With only the first three URLs in `server`, these three servers would create an empty cluster.
#[test]
#[ignore = "slow: make soak-pods"]
fn three_of_five_servers_without_volumes_do_not_create_an_empty_cluster() {
    let Some(node) = Node::start(DnsCache::Usual) else { return };
    let release = Release::install(&node, "replicas=5,clients=open");
    release.wait_healthy(5);
    let mut writer = Writer::start(&release.open_client());
    let on_survivor = writer.count();
    release.quorate(3, "etcdctl get any-key").succeeds();

    release.lose_volumes(&[0, 1, 2]);
    release.wait_status(3, "no-quorum");
    writer.excuse_from(on_survivor);
    for pod in 0..3 {
        // This event shows that the server has found the old cluster.
        release.wait_log(pod, "event=join-waiting");
    }
    wait_until_no_pod_is_ready(&node);

    release.quorate(3, "restore --yes --exclude etcd-0 --exclude etcd-1 --exclude etcd-2").succeeds();
    release.wait_healthy(5);
    writer.verify();
}

#[test]
#[ignore = "slow: make soak-pods"]
fn restore_in_a_pod_undoes_wrong_data() {
    let Some(node) = Node::start(DnsCache::Short) else { return };
    let release = Release::install(&node, "clients=open");
    release.wait_healthy(3);
    let client = release.open_client();
    let mut writer = Writer::start(&client);
    client.run("put setting right").succeeds();
    let saved = writer.count();
    release.quorate(1, "backup --name good").succeeds();
    client.run("put setting wrong").succeeds();

    release.quorate(1, "restore good --yes").succeeds();
    writer.excuse_from(saved);
    release.wait_healthy(3);
    assert_eq!(client.run("get setting --print-value-only").succeeds(), "right\n");
    writer.verify();
    release.assert_no_restarts();
}
