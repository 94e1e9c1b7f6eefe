//! All members of a cluster with authentication move in and out under clients that log in with a password.

use std::fs;
use std::process::Stdio;

use crate::adopt::{ALL, json, wait_for_unmanaged};
use crate::kit::client_urls::{APP_USER, AS_ROOT};
use crate::kit::plain::{Layout, PlainCluster};
use crate::kit::{Etcd, MemberProcess, Writer, eventually};

const NAMES: [&str; 3] = ["old1", "old2", "old3"];

/// Creates root and [`APP_USER`], who may only use the ledger and the lock, and enables authentication.
fn enable_auth(plain: &PlainCluster) {
    let (user, password) = APP_USER;
    let commands = format!(
        "user add root:root-secret
         user grant-role root root
         user add {user}:{password}
         role add {user}
         user grant-role {user} {user}
         role grant-permission {user} --prefix=true readwrite ledger/
         role grant-permission {user} --prefix=true readwrite held/
         auth enable"
    );
    for command in commands.lines() {
        plain.etcdctl(&ALL, &command.split_whitespace().collect::<Vec<_>>()).succeeds();
    }
}

/// Watches are left out, because even a plain restart can end the watches of a client that has logged in.
#[test]
#[ignore = "slow: make soak-adopt"]
fn cluster_with_passwords_moves_in_and_out_without_losing_a_write_or_a_lock() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let mut plain = PlainCluster::new(&etcd, Layout::Pigsty, 3).started();
    enable_auth(&plain);
    fs::write(plain.file("password"), "root-secret\n").unwrap();
    let (key, password) = (plain.file("ca.key"), plain.file("password"));
    let login = ["--user", "root", "--password-file", &password];
    let as_app = format!("--user={}:{}", APP_USER.0, APP_USER.1);

    let mut lock = plain.etcdctl_command(&ALL, &[&as_app, "lock", "held"]);
    let _holder = MemberProcess::spawn(lock.stdout(Stdio::null()));
    let locks = |plain: &PlainCluster, member: usize| {
        json(&plain.etcdctl(&[member], &[&as_app, "get", "held/", "--prefix", "-w", "json"]))["kvs"].clone()
    };
    let held = eventually("the lock", || Some(locks(&plain, 0)).filter(serde_json::Value::is_array));
    let writer = Writer::with_login(plain.access(), 88, APP_USER);
    let verify = |plain: &PlainCluster, member: usize| {
        writer.wait_for_more(50);
        assert_eq!(locks(plain, member), held, "the lock is lost");
        for stranger in [&[][..], &["--user=app:wrong"]] {
            let read = plain.etcdctl(&[member], &[stranger, &["get", "held/", "--prefix"]].concat());
            assert_ne!(read.code, Some(0), "{stranger:?} gained access");
        }
        assert_ne!(plain.etcdctl(&[member], &[&as_app, "get", "/quorate/", "--prefix"]).code, Some(0));
    };
    verify(&plain, 0);

    for member in ALL {
        let ca_key: &[&str] = if member == 0 { &["--ca-key", &key] } else { &[] };
        plain.take_over(member, &[&login, ca_key].concat());
        wait_for_unmanaged(&plain.servers[member], &NAMES[member + 1..]);
        verify(&plain, member);
    }
    for member in ALL {
        plain.give_back(member, &login);
        verify(&plain, member);
    }

    // A lock outlives its holder by one TTL, so wait until its lease has been renewed since the last move.
    let lease = format!("{:x}", held[0]["lease"].as_i64().unwrap());
    let ttl = || json(&plain.etcdctl(&ALL, &[AS_ROOT, "lease", "timetolive", &lease, "-w", "json"]))["ttl"].as_i64();
    let mut previous = ttl();
    eventually("a renewal of the lock's lease", || {
        let current = ttl();
        (std::mem::replace(&mut previous, current) < current).then_some(())
    });

    let ledger = writer.stop();
    // The ledger is read without a login.
    plain.etcdctl(&ALL, &[AS_ROOT, "auth", "disable"]).succeeds();
    plain.access().iter().for_each(|access| ledger.verify(access));
}
