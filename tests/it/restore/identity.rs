//! CAs that come from a snapshot take the place of those of the server.

use std::fs;
use std::path::PathBuf;

use quorate_base::error::ErrorCode;

use super::{keys, left_nothing, restored, snapshot_dir};
use crate::kit::{Etcd, Node, Ran, eventually};

const PASSWORD: &str = "k7Kp2mQ9vT4bN8sLw3";

fn ca(node: &Node) -> Vec<u8> {
    fs::read(node.server_dir().join("tls/etcd/server-ca.crt")).unwrap()
}

/// The directories with certificates that were replaced.
fn retired(node: &Node) -> Vec<PathBuf> {
    let entries = fs::read_dir(node.server_dir().join("tls")).unwrap().flatten().map(|entry| entry.path());
    let mut found: Vec<PathBuf> = entries.filter(|path| !path.ends_with("etcd")).collect();
    found.sort();
    found
}

/// A server whose CAs are older than those in a snapshot of another cluster: its data and its token are replaced, too,
/// or nothing is.
#[test]
fn older_cas_are_replaced_together_with_the_data_or_not_at_all() {
    let mut template = Node::new(&Etcd::usual());
    template.start_ready();
    template.etcdctl(&["put", "old", "1"]);
    template.stop();
    // CAs are compared by the second that they were made.
    let mut source = Node::new(&Etcd::usual()).env("QUORATE_TOKEN", PASSWORD).env("QUORATE_TEST_CLOCK_SHIFT", "60");
    source.start_ready();
    source.etcdctl(&["put", "new", "1"]);
    let snapshot = snapshot_dir(&source).join(super::save(&source));
    source.stop();
    let restore = format!("--cluster-reset-restore-path={}", snapshot.display());
    let act = ["--cluster-reset", &restore, &format!("--token={PASSWORD}")];
    let clock = ("QUORATE_TEST_CLOCK_SHIFT".to_owned(), "120".to_owned());
    for (fault, is_done) in [
        ("restore::identity=return(eio)", false),
        ("restore::identity=return(kill)", false),
        ("restore::identity_aside=return(eio)", true),
        ("restore::identity_aside=return(kill)", true),
        ("", true),
    ] {
        let mut node = Node::new(&Etcd::usual());
        crate::kit::copy_dir(&template.data_dir, &node.data_dir);
        node.env = vec![clock.clone(), ("FAILPOINTS".into(), fault.into())];
        let ran = node.run_server_with(&act);
        node.env = vec![clock.clone()];
        if fault.is_empty() {
            restored(&ran);
            assert!(ran.err.split_whitespace().collect::<Vec<_>>().join(" ").contains("come from the snapshot"));
        } else {
            assert_ne!(ran.code, Some(0), "{fault}");
        }
        // The next start finishes what was decided.
        node.start_ready();
        assert_eq!(keys(&node), if is_done { "new" } else { "old" }, "{fault}: {ran:?}");
        assert_eq!(ca(&node), ca(if is_done { &source } else { &template }), "{fault}");
        let token = fs::read_to_string(node.server_dir().join("token")).unwrap();
        assert_eq!(token.trim().ends_with(PASSWORD), is_done, "{fault}");
        assert_eq!(retired(&node).len(), usize::from(is_done), "{fault}: {:?}", retired(&node));
        // Clients of the other cluster need nothing new.
        node.etcdctl(&["put", "after", "1"]);
        node.stop();
        left_nothing(&node);
    }
}

/// The CAs of a restore without the token give way to the snapshot's CAs, but only until the server has served.
#[test]
fn forgotten_token_can_be_supplied_until_the_server_has_served() {
    let mut source = Node::new(&Etcd::usual()).env("QUORATE_TOKEN", PASSWORD);
    source.start_ready();
    source.etcdctl(&["put", "new", "1"]);
    let snapshot = snapshot_dir(&source).join(super::save(&source)).display().to_string();
    source.stop();

    let path = format!("--cluster-reset-restore-path={snapshot}");
    let token = format!("--token={PASSWORD}");
    for (was_started, has_served) in [(false, false), (false, true), (true, false)] {
        let mut node = Node::new(&Etcd::usual());
        if was_started {
            // The package's instructions start the service, which creates an unused cluster.
            node.start_ready();
            node.stop();
        }

        let flag = node.server_dir().join("db/reset-flag");
        node.run_server_with(&["--cluster-reset", &path])
            .exits(0, &[&format!("rm {}", flag.display()), "--token-file"]);
        assert_ne!(ca(&node), ca(&source));
        node.run_server_with(&["--cluster-reset", &path, &token]).fails(ErrorCode::ResetFlag, &[]);

        if has_served {
            node.start_ready();
            eventually("the end of the restore", || (!flag.exists()).then_some(()));
            node.stop();
        } else {
            let restore = |more: &[&str]| {
                Ran::of(&node.with_server_flags(&["restore", &snapshot, "--yes"]).args(more).output().unwrap())
            };
            restore(&[]).exits(0, &["--token-file"]);
            restore(&["--token=Zr4Hq8Wn2Xc6Vb1Md5"]).fails(ErrorCode::WrongToken, &[]);
            fs::remove_file(&flag).unwrap();
        }

        let repeated = node.run_server_with(&["--cluster-reset", &path, &token]);
        assert!(repeated.code == Some(0) && !repeated.err.contains("--token-file"), "{repeated:#?}");
        assert_eq!(ca(&node) == ca(&source), !has_served);
        node.start_ready();
        assert_eq!(keys(&node), "new");
        assert!(node.quorate(&["token", "show"]).succeeds().trim().ends_with(PASSWORD));
        node.stop();
    }
}
