//! Imports and restores of data without sealed CAs into a shared database that several servers use.

use std::fs;

use quorate_base::error::ErrorCode;

use super::{all_keys, expected_keys, fixture, import, text};
use crate::datastore::shared::{TOKEN, server};
use crate::kit::database::{Database, Kind};
use crate::kit::{self, Etcd, Node, eventually};

fn server_ca(node: &Node) -> String {
    fs::read_to_string(node.server_dir().join("tls/etcd/server-ca.crt")).unwrap()
}

fn assert_has_no_data(node: &Node) {
    let member = crate::datastore::member(node);
    assert!(!member.exists() || kit::files_under(&member).iter().all(|path| !path.is_file()));
    assert!(!node.server_dir().join("replacing").exists());
}

/// Checks that `second` waits for `first` to store the CAs, even if it is restarted in the meantime.
fn check_waits_for_cas(first: &mut Node, second: &mut Node) {
    second.start();
    second.wait_log("database-waiting");
    second.kill_launcher();
    assert_has_no_data(second);
    let offset = second.log_end();
    second.start();
    second.wait_log_from(offset, "database-waiting");
    first.start_ready();
    second.wait_ready();
    assert_eq!(server_ca(second), server_ca(first));
}

#[test]
fn new_servers_wait_for_the_cas_of_an_import_and_keep_them_in_the_next_import() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let [mut first, mut second, mut late] = ["n1", "n2", "n3"].map(|name| server(&database, name, TOKEN));
    let k3s = tempfile::tempdir().unwrap();
    drop(fixture::open_sqlite(k3s.path()));
    let source = text(k3s.path());
    import(&first, &["--from", source, "--dry-run"]).succeeds();
    assert!(!database.try_execute("cluster", "SELECT 1").status.success());
    import(&first, &["--from", source]).succeeds();

    for flags in [&[][..], &["--force"], &["--dry-run"]] {
        import(&late, &[&["--from", source], flags].concat()).fails(ErrorCode::ImportTargetNotEmpty, &["shared"]);
        assert_has_no_data(&late);
    }
    import(&late, &["--from", source, "--replace"]).fails(ErrorCode::DatastoreUnfit, &["start"]);
    check_waits_for_cas(&mut first, &mut second);
    second.stop();

    eventually("a write", || first.access().put("mine"));
    let own_keys = all_keys(&first);
    let planned = import(&late, &["--from", source, "--replace", "--dry-run"]);
    assert!(!planned.succeeds().contains("create"), "{planned:#?}");
    import(&late, &["--from", source, "--replace"]).succeeds();
    assert_eq!(server_ca(&late), server_ca(&first));
    late.start_ready();
    assert_eq!(all_keys(&late), expected_keys(None));
    eventually("both servers in the status", || (late.status_json()["size"]["reachable"] == 2).then_some(()));
    late.stop();
    late.run_server_with(&["--undo-reset"]).succeeds();
    late.start_ready();
    assert_eq!(all_keys(&late), own_keys);
}

#[test]
fn new_servers_wait_for_the_cas_of_a_plain_snapshot_and_keep_them_in_the_next_restore() {
    let Some(database) = Database::start(Kind::Mariadb) else { return };
    let [mut first, mut second, late] = ["n1", "n2", "n3"].map(|name| server(&database, name, TOKEN));
    // A server stores its CAs when it starts, so the imported data of a server that never started has none.
    let (origin, k3s) = (Node::new(&Etcd::usual()), tempfile::tempdir().unwrap());
    drop(fixture::open_sqlite(k3s.path()));
    import(&origin, &["--from", text(k3s.path())]).succeeds();
    let snapshot = k3s.path().join("snapshot.db");
    fs::copy(origin.etcd_dir().join("member/snap/db"), &snapshot).unwrap();
    let path = format!("--cluster-reset-restore-path={}", snapshot.display());
    let restore = ["--cluster-reset", &path, "--skip-hash-check"];

    first.run_server_with(&restore).succeeds();
    late.run_server_with(&restore).fails(ErrorCode::DatastoreUnfit, &["start"]);
    check_waits_for_cas(&mut first, &mut second);
    second.stop();

    // The file has no hash, so this restore fails after the server has fetched a copy of the database.
    assert_ne!(late.run_server_with(&restore[..2]).code, Some(0));
    assert_has_no_data(&late);
    late.run_server_with(&restore).succeeds();
    assert_eq!(server_ca(&late), server_ca(&first));
}
