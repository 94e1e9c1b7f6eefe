//! Imports of kine's database with `quorate datastore migrate --from`.

mod damage;
mod fixture;
mod kubernetes;
mod shared_target;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_base::error::ErrorCode;
use rusqlite::Connection;

use self::fixture::{LAST_ID, LATE_WRITE, StoredKey, expected_keys, keys_in};
use super::{SQLITE, save};
use crate::kit::database::{Database, Kind};
use crate::kit::{self, Etcd, Node, Ran, eventually};

const PASSWORD: &str = "hunter2";

/// Returns an import command with the options of the server and without a quiet period.
fn import_command(node: &Node, args: &[&str]) -> Command {
    let mut command = node.migrate_command(args);
    command.env("QUORATE_TEST_QUIET_MS", "0");
    command
}

fn import(node: &Node, args: &[&str]) -> Ran {
    let ran = Ran::of(&import_command(node, args).output().unwrap());
    assert!(!ran.out.contains(PASSWORD) && !ran.err.contains(PASSWORD), "{ran:#?}");
    ran
}

/// Suspends an import at the fault point `point`, and calls `act` with its process ID before it continues.
fn import_with_pause(node: &Node, args: &[&str], point: &str, act: impl FnOnce(i32)) -> Ran {
    let mut command = import_command(node, args);
    command.env("FAILPOINTS", format!("{point}=return(stop)")).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let pid = child.id().cast_signed();
    if eventually(point, || if kit::is_stopped(pid) { Some(true) } else { child.try_wait().unwrap().map(|_| false) }) {
        act(pid);
        kill(Pid::from_raw(pid), Signal::SIGCONT).unwrap();
    }
    Ran::of(&child.wait_with_output().unwrap())
}

fn all_keys(node: &Node) -> Vec<StoredKey> {
    keys_in(&node.access(), "\0", "\0")
}

/// Starts the server, and checks that it has exactly the keys of the fixture.
fn check_imported(node: &mut Node, source: Option<Kind>) {
    node.start_ready();
    assert_eq!(all_keys(node), expected_keys(source));
    let (ttls, revision) = eventually("the leases", || {
        node.access().ask(async |client| {
            let mut ttls = Vec::new();
            let mut revision = 0;
            for key in ["/events/a", "/events/b"] {
                let found = client.get(key, None).await.ok()?;
                revision = found.header()?.revision();
                ttls.push(client.lease_time_to_live(found.kvs()[0].lease(), None).await.ok()?.granted_ttl());
            }
            Some((ttls, revision))
        })
    });
    assert_eq!(ttls, [3600, 7200]);
    assert!(revision > LAST_ID, "{revision}");
    kit::assert_no_drafts(&node.server_dir().join("db"));
}

fn contents_of(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files: Vec<_> = kit::files_under(dir).into_iter().filter(|path| path.is_file()).collect();
    files.sort();
    files.into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn sqlite_with_a_log_is_imported_into_etcd_and_left_unchanged() {
    let (mut node, k3s) = (Node::new(&Etcd::usual()), tempfile::tempdir().unwrap());
    let file = fixture::stopped_sqlite(&k3s.path().join("server/db"));
    let (before, keys) = (contents_of(k3s.path()), expected_keys(None).len());

    let planned = import(&node, &["--from", text(k3s.path()), "--dry-run"]);
    assert!(planned.succeeds().contains(text(&file)) && planned.out.contains(&keys.to_string()), "{planned:#?}");
    assert!(planned.out.contains(&format!(" {LAST_ID}")), "{planned:#?}");
    assert!(!node.server_dir().exists());
    assert!(!planned.out.contains("CAs") && !planned.err.contains("snapshot"), "{planned:#?}");

    let endpoint = format!("sqlite://{}?_journal=WAL&cache=shared", file.display());
    let done = import(&node, &["--from", &endpoint, "--log-format=json"]);
    done.succeeds();
    let summary: serde_json::Value = serde_json::from_str(done.err.lines().last().unwrap()).unwrap();
    assert_eq!(summary["keys"], keys);
    assert!(!summary["message"].as_str().unwrap().contains("CAs"), "{summary}");
    assert!(contents_of(k3s.path()) == before);
    check_imported(&mut node, None);

    // The imported data is valid as a snapshot, which is not itself a source.
    let snapshot = node.server_dir().join("db/snapshots").join(save(&node));
    node.stop();
    import(&node, &["--from", text(&snapshot)]).fails(ErrorCode::ImportSourceInvalid, &["quorate restore"]);
}

#[test]
fn existing_keys_are_replaced_only_on_request_and_can_be_brought_back() {
    let (mut node, k3s) = (super::node(), tempfile::tempdir().unwrap());
    // Closing the connection checkpoints the log, so this file is read in place.
    drop(fixture::open_sqlite(k3s.path()));
    let (source, before) = (text(k3s.path()), contents_of(k3s.path()));
    node.start_ready();
    eventually("a write", || node.access().put("mine"));
    import(&node, &["--from", source, "--replace"]).fails(ErrorCode::DataDirInUse, &[]);
    let own_keys = all_keys(&node);
    node.stop();

    import(&node, &["--from", source]).fails(ErrorCode::ImportTargetNotEmpty, &["--replace"]);
    import(&node, &["--from", source, "--dry-run"]).fails(ErrorCode::ImportTargetNotEmpty, &["--replace"]);
    import(&node, &["--from", source, "--to=etcd"]).fails(ErrorCode::DatastoreUnfit, &["--to=etcd"]);
    import(&node, &["--from", text(&super::member(&node))]).fails(ErrorCode::ImportSourceInvalid, &["--to"]);

    import(&node, &["--from", source, "--to=sqlite", "--replace"]).exits(0, &["--undo-reset"]);
    assert!(contents_of(k3s.path()) == before);
    check_imported(&mut node, None);
    node.stop();
    node.run_server_with(&["--undo-reset"]).succeeds();
    node.start_ready();
    assert_eq!(all_keys(&node), own_keys);
    node.stop();
}

#[test]
fn missing_log_is_noted_and_a_cancelled_import_changes_nothing() {
    let (node, k3s) = (super::node(), tempfile::tempdir().unwrap());
    drop(fixture::open_sqlite(k3s.path()));
    let source = text(k3s.path());
    assert!(!import(&node, &["--from", source, "--dry-run"]).succeeds().contains("-wal"));
    fs::write(k3s.path().join("state.db-shm"), "").unwrap();
    assert!(import(&node, &["--from", source, "--dry-run"]).succeeds().contains("state.db-wal"));

    let mut command = import_command(&node, &["--from", source]);
    // The import is still in its quiet period when the signal arrives.
    command.env("QUORATE_TEST_QUIET_MS", "600000").stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    eventually("the data directory", || node.server_dir().exists().then_some(()));
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
    let cancelled = Ran::of(&child.wait_with_output().unwrap());
    cancelled.fails(ErrorCode::Cancelled, &[]);
    assert!(!cancelled.err.contains("because:") && !super::member(&node).exists(), "{cancelled:#?}");
}

#[test]
fn files_without_kine_keys_are_refused() {
    let (node, dir) = (super::node(), tempfile::tempdir().unwrap());
    let sqlite = |name: &str, sql: &str| {
        Connection::open(dir.path().join(name)).unwrap().execute_batch(sql).unwrap();
    };
    let schema = kit::kine::schema(None);
    sqlite("other.db", "CREATE TABLE other (id INTEGER)");
    sqlite("empty.db", &schema);
    let own_keys = "(1, 'compact_rev_key', 1, 0), (2, '/registry/health', 1, 0)";
    sqlite("unused.db", &format!("{schema} INSERT INTO kine (id, name, created, deleted) VALUES {own_keys}"));
    fs::write(dir.path().join("notes.txt"), "text").unwrap();
    for (name, code) in [
        ("missing.db", ErrorCode::ImportSourceNotFound),
        ("notes.txt", ErrorCode::ImportSourceInvalid),
        ("other.db", ErrorCode::ImportSourceInvalid),
        ("empty.db", ErrorCode::ImportSourceEmpty),
        ("unused.db", ErrorCode::ImportSourceEmpty),
    ] {
        import(&node, &["--from", text(&dir.path().join(name))]).fails(code, &[name]);
    }
    assert!(!super::member(&node).exists());
    let endpoint = format!("postgres://k3s:{PASSWORD}@db/k3s");
    for args in [[endpoint.as_str(), "--dry-run"], ["--to", &endpoint]] {
        import(&node, &args).fails(ErrorCode::Usage, &[]);
    }

    // The import would move a source that is in the place of the server's own data.
    let misplaced = fixture::stopped_sqlite(&super::member(&node));
    import(&node, &["--from", text(&misplaced)]).fails(ErrorCode::DatastoreUnfit, &[text(&node.etcd_dir())]);
}

#[test]
fn sqlite_that_is_open_or_written_to_is_refused() {
    let (mut node, k3s) = (Node::new(&Etcd::usual()).arg(SQLITE), tempfile::tempdir().unwrap());
    let (connection, source) = (fixture::open_sqlite(k3s.path()), text(k3s.path()));
    let holder = format!("pid {}", std::process::id());
    import(&node, &["--from", source]).fails(ErrorCode::ImportSourceInUse, &[&holder]);
    let planned = import(&node, &["--from", source, "--dry-run"]);
    assert!(planned.succeeds().contains(&std::process::id().to_string()), "{planned:#?}");

    // `--force` accepts an open connection, but never a write, even after the new data has been built.
    for (point, write) in [("import::read", LATE_WRITE), ("import::prepared", "DELETE FROM kine WHERE id = 5001")] {
        import_with_pause(&node, &["--from", source, "--force"], point, |_| connection.execute_batch(write).unwrap())
            .fails(ErrorCode::ImportSourceInUse, &["state.db"]);
        assert!(!super::member(&node).exists());
    }
    import(&node, &["--from", source, "--force"]).succeeds();
    check_imported(&mut node, None);
    node.stop();
}

/// Imports from a database server as a user who may only read. The target is another database on the same server.
fn import_from_server(kind: Kind) {
    let Some(database) = Database::start(kind) else { return };
    fixture::load_into(&database, kind);
    let reader = if kind.is_postgres() {
        format!("CREATE ROLE reader LOGIN PASSWORD '{PASSWORD}'; GRANT SELECT ON kine TO reader")
    } else {
        format!("CREATE USER reader@localhost IDENTIFIED BY '{PASSWORD}'; GRANT SELECT ON kine TO reader@localhost")
    };
    database.execute("kubernetes", &reader);
    let as_reader = |name| database.endpoint(name).replace("root@", &format!("reader:{PASSWORD}@"));
    let with_target =
        |name| Node::new(&Etcd::usual()).arg(&format!("--datastore-endpoint={}", database.endpoint(name)));
    // Like kine, the import uses the database `kubernetes` if the endpoint names none.
    let source = as_reader("");
    let rows = || database.execute("kubernetes", "SELECT * FROM kine ORDER BY id");
    let before = rows();

    let same = with_target("kubernetes");
    import(&same, &["--from", &source, "--dry-run"]).fails(ErrorCode::DatastoreUnfit, &["datastore-endpoint"]);
    same.run_server().fails(ErrorCode::DatastoreUnfit, &["datastore migrate", "--from"]);
    drop(same);
    let mut node = with_target("cluster");
    let missing = database.endpoint("missing");
    import(&node, &["--from", &missing]).fails(ErrorCode::DatabaseRefused, &["missing"]);
    assert!(!database.try_execute("missing", "SELECT 1").status.success());
    import(&node, &["--from", &database.endpoint(kind.system())]).fails(ErrorCode::ImportSourceInvalid, &["kine"]);

    let interrupted = import_with_pause(&node, &["--from", &source], "import::read", |pid| {
        let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
        assert!(!arguments.contains(PASSWORD), "{arguments}");
        database.execute("kubernetes", LATE_WRITE);
    });
    interrupted.fails(ErrorCode::ImportSourceInUse, &["kubernetes"]);
    database.execute("kubernetes", "DELETE FROM kine WHERE id = 5001");

    // The connection of a suspended import serves as an idle session for a second import.
    let file = node.dir.path().join("endpoint");
    fs::write(&file, format!("{source}\r\n")).unwrap();
    let done = import_with_pause(&node, &["--from-file", text(&file), "--debug"], "import::read", |_| {
        import(&super::node(), &["--from", &source]).fails(ErrorCode::ImportSourceInUse, &["reader", "--force"]);
    });
    done.succeeds();
    assert!(!done.err.contains(PASSWORD) && !interrupted.err.contains(PASSWORD));
    assert_eq!(rows(), before);
    check_imported(&mut node, Some(kind));
    check_replace_and_undo(&mut node, &source);
}

/// MySQL fails every query of `information_schema.processlist` while such a statement is running.
#[test]
fn mysql_session_is_noticed_while_it_writes_binary_data() {
    use std::os::unix::ffi::OsStrExt as _;
    let Some(database) = Database::start(Kind::Mysql) else { return };
    fixture::load_into(&database, Kind::Mysql);
    let statement = std::ffi::OsStr::from_bytes(b"SELECT _binary'\xc7\xff', sleep(60)");
    std::thread::scope(|scope| {
        scope.spawn(|| database.try_execute("kubernetes", statement));
        let id = eventually("the statement", || database.mysql_sessions(|session| session.state == "User sleep").pop());
        let refused = import(&super::node(), &["--from", &database.endpoint("kubernetes")]);
        database.execute("mysql", &format!("KILL {id}"));
        refused.fails(ErrorCode::ImportSourceInUse, &[&format!("session {id} ")]);
    });
}

/// Writes a key to the running server, and checks that it survives a refused import and the undo of an import.
fn check_replace_and_undo(node: &mut Node, source: &str) {
    eventually("a write", || node.access().put("mine"));
    let own_keys = all_keys(node);
    node.stop();
    import(node, &["--from", source]).fails(ErrorCode::ImportTargetNotEmpty, &["--replace"]);
    import(node, &["--from", source, "--replace"]).succeeds();
    node.start_ready();
    assert_eq!(all_keys(node).len(), own_keys.len() - 1);
    node.stop();
    node.run_server_with(&["--undo-reset"]).succeeds();
    node.start_ready();
    assert_eq!(all_keys(node), own_keys);
    node.stop();
}

#[test]
fn postgresql_is_imported_into_postgresql() {
    import_from_server(Kind::Postgres);
}

#[test]
fn mariadb_is_imported_into_mariadb() {
    import_from_server(Kind::Mariadb);
}

#[test]
#[ignore = "repeats other tests on newer database servers; make soak runs it"]
fn postgresql_18_and_mysql_9_are_imported() {
    import_from_server(Kind::Postgres18);
    import_from_server(Kind::Mysql);
}
