//! Several servers on one PostgreSQL or MariaDB.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use etcd_client::{Compare, CompareOp, PutOptions, Txn, TxnOp, WatchOptions};
use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;

use crate::kit::database::{Database, Kind, PgBouncer, Proxy, Setup};
use crate::kit::{Etcd, Node, Ports, Writer, eventually};

pub const TOKEN: &str = "token: 8a1c5e9bd0f24c7396ab3d5f7e810246\n";

pub fn server(database: &Database, name: &str, more: &str) -> Node {
    server_at(&database.endpoint("cluster"), name, more)
}

pub fn server_at(endpoint: &str, name: &str, more: &str) -> Node {
    let mut node = Node::new(&Etcd::usual());
    node.name = name.into();
    node.listening().config(&format!("datastore-endpoint: \"{endpoint}\"\n{more}"))
}

pub fn start_all(nodes: &mut [Node]) {
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
}

/// Starts the servers n1 and n2 on this database, and waits until both are ready.
pub fn start_two(database: &Database) -> [Node; 2] {
    let mut nodes = ["n1", "n2"].map(|name| server(database, name, TOKEN));
    start_all(&mut nodes);
    nodes
}

macro_rules! on_each {
    ($($test:ident)+) => {
        mod postgres { $(#[test] fn $test() { super::$test(crate::kit::database::Kind::Postgres); })+ }
        mod mariadb { $(#[test] fn $test() { super::$test(crate::kit::database::Kind::Mariadb); })+ }
    };
}

/// Like `on_each`, on the newest PostgreSQL and MySQL.
macro_rules! on_newest {
    ($($test:ident)+) => {
        mod postgres18 { $(#[test] fn $test() { super::$test(crate::kit::database::Kind::Postgres18); })+ }
        mod mysql { $(#[test] fn $test() { super::$test(crate::kit::database::Kind::Mysql); })+ }
    };
}
pub(super) use on_newest;

on_each! {
    lost_connections_change_nothing_that_was_answered
    a_database_that_went_back_in_time_is_refused_and_brought_forward
    servers_share_a_database
    a_restore_on_one_server_is_one_on_all_and_can_be_undone
    nothing_acknowledged_is_lost_between_servers_and_a_database_that_fail
    a_database_that_wants_certificates_gets_them
    a_database_without_room_connections_or_writes_is_named_and_used_again
    a_server_keeps_to_its_number_of_connections
    a_restore_of_all_while_they_run_is_undone_with_every_write
}

/// Two begin it at once, and it is joined by a third with nothing but the endpoint and the token.
fn servers_share_a_database(kind: Kind) {
    let Some(database) = Database::start(kind) else { return };
    // An image of the state every few entries.
    let options = format!("{TOKEN}etcd-arg: snapshot-count=20\n");
    let mut nodes = [server(&database, "n1", &options), server(&database, "n2", &options)];
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    let [one, two] = &mut nodes;
    one.access().put_value("from", "one").unwrap();
    assert_eq!(two.etcdctl(&["get", "from", "--print-value-only"]), "one\n");

    // An event is there within moments, and each once.
    let took = two.access().ask(async |client| {
        let options = WatchOptions::new().with_prefix();
        let mut watch = client.watch("event/", Some(options)).await.ok()?;
        watch.message().await.ok()??;
        let (mut took, mut seen) = (Vec::new(), 0);
        let mut writer = one.access().connect().await.ok()?;
        for number in 0..30 {
            let begun = Instant::now();
            writer.put(format!("event/{number}"), "x", None).await.ok()?;
            while seen <= number {
                seen += watch.message().await.ok()??.events().len();
            }
            took.push(begun.elapsed());
        }
        assert_eq!(seen, 30);
        took.sort_unstable();
        Some(took[15])
    });
    let took = took.unwrap();
    println!("a write through one server reaches a watcher of the other one in {took:?} (median)");
    assert!(took < Duration::from_millis(500), "{took:?}: only the poll of each second has found it");

    // A lease is renewed through one server, and ends on both.
    let ended = one.access().ask(async |client| {
        let lease = client.lease_grant(2, None).await.ok()?.id();
        client.put("leased", "x", Some(PutOptions::new().with_lease(lease))).await.ok()?;
        let mut other = two.access().connect().await.ok()?;
        let (mut renewals, mut answers) = other.lease_keep_alive(lease).await.ok()?;
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_millis(700)).await;
            renewals.keep_alive().await.ok()?;
            assert!(answers.message().await.ok()??.ttl() > 0, "it has ended although it was renewed");
        }
        Some(lease)
    });
    assert!(ended.is_some());
    eventually("the end of the lease", || two.etcdctl(&["get", "leased", "--keys-only"]).is_empty().then_some(()));

    // Each serves alone, and all are shown.
    let status = |node: &Node| node.status_json();
    eventually("both in the status", || (status(one)["size"]["reachable"] == 2).then_some(()));
    assert_eq!((&status(one)["datastore"], &status(one)["failures_tolerated"]), (&kind.word().into(), &1.into()));
    assert_eq!(status(one)["member"]["leader_id"], status(two)["member"]["leader_id"]);
    have_the_same(one, two);
    two.kill_launcher();
    one.access().put_value("alone", "1").unwrap();
    eventually("one that is gone is not listed", || (one.members()?.len() == 1).then_some(()));

    // The image in the database, and the entries after it.
    let has_image = "SELECT count(*) FROM quorate_image WHERE part = -1";
    eventually("an image", || (database.execute("cluster", has_image) != "0").then_some(()));
    let mut third = server(&database, "n3", &options);
    third.start_ready();
    assert_eq!(third.etcdctl(&["get", "alone", "--print-value-only"]), "1\n");
    have_the_same(&third, one);
    // A server that was stopped catches up, even if the journal entries that it missed have been trimmed.
    for number in 0..60 {
        one.access().put_value("later", &format!("{number:0500}")).unwrap();
    }
    eventually("another image", || {
        let first = database.execute("cluster", "SELECT min(seq) FROM quorate_journal");
        (first != "1").then_some(())
    });
    two.start_ready();
    assert!(two.etcdctl(&["get", "later", "--print-value-only"]).ends_with("0059\n"));
    have_the_same(two, one);

    assert!(value_in_an_etcd_restored_from(one, "later").ends_with("0059\n"));
    let mut stranger = server(&database, "n4", "token: another-long-password\n");
    stranger.run_server().fails(ErrorCode::WrongToken, &[]);
    stranger = server(&database, "n4", "");
    stranger.run_server().fails(ErrorCode::TokenRequired, &["token"]);
    // Each server knows a lease as soon as another one has granted it.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (mut here, mut there) = (one.access().client().await, third.access().client().await);
        for _ in 0..50 {
            let lease = here.lease_grant(600, None).await.unwrap().id();
            there.put("elsewhere", "x", Some(etcd_client::PutOptions::new().with_lease(lease))).await.unwrap();
        }
    });
    // Leases do not age while no server is running, because their holders cannot renew them. Stop the other servers
    // first, so that stopping them does not use up the lease's TTL.
    two.stop();
    third.stop();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client = one.access().client().await;
        let lease = client.lease_grant(15, None).await.unwrap().id();
        client.put("leased", "x", Some(etcd_client::PutOptions::new().with_lease(lease))).await.unwrap();
    });
    one.stop();
    // Only waiting for longer than the TTL can show that the lease does not age.
    std::thread::sleep(Duration::from_secs(16));
    one.start_ready();
    let leased = || one.etcdctl(&["get", "leased", "--print-value-only"]);
    assert_eq!(leased(), "x\n");
    eventually("the end of the lease", || leased().is_empty().then_some(()));
    one.stop();
    // Next to the table of a k3s nothing is written.
    database.execute("cluster", "CREATE TABLE kine (id int)");
    server(&database, "n5", TOKEN).run_server().fails(ErrorCode::DatastoreUnfit, &["kine"]);
}

/// Saves a snapshot of `node`, restores it into a real etcd, and returns the value of `key` there.
fn value_in_an_etcd_restored_from(node: &Node, key: &str) -> String {
    let path = node.server_dir().join("db/snapshots").join(super::save(node));
    let mut etcd = Node::new(&Etcd::usual());
    super::restore(&etcd, path.to_str().unwrap());
    etcd.start_ready();
    assert_eq!(etcd.status_json()["datastore"], "etcd");
    let value = etcd.etcdctl(&["get", key, "--print-value-only"]);
    etcd.stop();
    value
}

/// Into the database, out of it, and back.
fn a_restore_on_one_server_is_one_on_all_and_can_be_undone(kind: Kind) {
    let Some(database) = Database::start(kind) else { return };
    // With data of its own, which moves into the database.
    let mut one = Node::new(&Etcd::usual()).env("QUORATE_TEST_PUBLISH_MS", "200");
    one.start_ready();
    one.access().put_value("kept", "1").unwrap();
    one.stop();
    let endpoint = database.endpoint("cluster");
    let token = std::fs::read_to_string(one.server_dir().join("token")).unwrap();
    one = one.listening().config(&format!("datastore-endpoint: \"{endpoint}\"\n"));
    super::migrate(&one, kind.word()).succeeds();
    let mut two =
        server(&database, "n2", &format!("token: \"{}\"\n", token.trim())).env("QUORATE_TEST_PUBLISH_MS", "200");
    one.start_ready();
    two.start_ready();
    // Servers on one database must not be treated as Raft members that have to agree, even after they have recorded
    // each other.
    let knows_both = |node: &Node| {
        let record = std::fs::read_to_string(node.server_dir().join("cluster.json")).unwrap_or_default();
        record.matches("\"member_id\"").count() > 2
    };
    eventually("servers that know each other", || (knows_both(&one) && knows_both(&two)).then_some(()));
    assert_eq!(two.etcdctl(&["get", "kept", "--print-value-only"]), "1\n");
    let saved = super::save(&one);
    two.access().put_value("lost", "1").unwrap();
    let revision = two.status_revision();

    one.stop();
    super::restore(&one, &saved);
    one.start_ready();
    let has = |node: &Node, key: &str| node.quorate(&["etcdctl", "--", "get", key, "--print-value-only"]).out == "1\n";
    eventually("the restored data on both", || (!has(&two, "lost") && has(&two, "kept")).then_some(()));
    assert!(!has(&one, "lost"));
    let now = || two.status_json()["member"]["revision"].as_i64();
    assert!(eventually("a server that serves again", now) > revision, "revisions go back");
    have_the_same(&one, &two);
    assert_eq!(two.count_events("etcd-exited"), 0, "to take over the data is no failure");

    one.stop();
    let undone = one.run_server_with(&["--undo-reset"]);
    undone.succeeds();
    let said = undone.err.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(said.contains("switch to this data") && !said.contains("--cluster-reset"), "{said}");
    one.start_ready();
    eventually("the previous data on both", || (has(&two, "lost") && has(&one, "lost")).then_some(()));
    eventually("a write", || two.access().put_value("after", "1"));
    assert!(has(&one, "after"));
    // Alone again, with everything.
    one.stop();
    eventually("servers that know each other", || knows_both(&one).then_some(()));
    super::migrate(&one, "sqlite").fails(ErrorCode::DatastoreUnfit, &["n2", "--force"]);
    two.access().put_value("last", "1").unwrap();
    two.stop();
    super::migrate(&one, "sqlite").succeeds();
    one.start_ready();
    assert!(has(&one, "after") && has(&one, "last") && one.status_json()["datastore"] == "sqlite");
    one.stop();
}

/// One command on one server. The other one goes on writing until its data is replaced, and an undo has all that it has
/// acknowledged.
fn a_restore_of_all_while_they_run_is_undone_with_every_write(kind: Kind) {
    let Some(database) = Database::start(kind) else { return };
    let mut nodes = ["n1", "n2"].map(|name| server(&database, name, TOKEN));
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    let [one, two] = &mut nodes;
    one.access().put_value("kept", "1").unwrap();
    let saved = one.quorate(&["etcd-snapshot", "save", "--wait", "-o", "json"]);
    let saved: serde_json::Value = serde_json::from_str(saved.succeeds()).unwrap();
    let name = saved["name"].as_str().unwrap().to_owned();
    let restore = |more: &[&str]| one.quorate(&[&["etcd", "snapshot-restore", "--yes"], more].concat());
    assert!(restore(&["--dry-run", "--name", &name]).succeeds().contains("share"));

    // Each write is a key of its own. The first one that is refused or lost ends it.
    let access = two.access();
    let writing = std::thread::spawn(move || {
        let put = |number: &u32| access.put_value(&format!("late/{number:05}"), "1").is_some();
        (0..100_000).take_while(put).last().unwrap()
    });
    eventually("some writes", || (!two.etcdctl(&["get", "late/00010"]).is_empty()).then_some(()));
    restore(&["--name", &name]).succeeds();
    let last = writing.join().unwrap();
    // Those from before it are none any more.
    let members = eventually("the servers", || one.members());
    assert!(members.len() <= 2, "{members:?}");
    let count = |node: &Node| {
        let listed = node.quorate(&["etcdctl", "--", "get", "late/", "--prefix", "--count-only", "--write-out=fields"]);
        listed.out.lines().find_map(|line| line.strip_prefix("\"Count\" : ")?.parse::<u32>().ok())
    };
    eventually("the restored data on both", || (count(one) == Some(0) && count(two) == Some(0)).then_some(()));
    assert_eq!(two.etcdctl(&["get", "kept", "--print-value-only"]), "1\n");
    have_the_same(one, two);

    restore(&["--undo"]).succeeds();
    eventually("every write on both", || {
        let found = (count(one)?, count(two)?);
        assert!(found.0 == 0 || found.0 > last, "of {} acknowledged writes {found:?} are there", last + 1);
        (found.0 > last && found.1 > last).then_some(())
    });
    eventually("a write", || two.access().put_value("after", "1"));
    assert_eq!(one.etcdctl(&["get", "after", "--print-value-only"]), "1\n");
    nodes.iter_mut().for_each(Node::stop);
}

/// With TLS, its own CA, and a certificate instead of a password.
fn a_database_that_wants_certificates_gets_them(kind: Kind) {
    let ports = Ports::claim();
    let port = ports.base;
    let Some(database) = Database::start_with(kind, Setup { port: Some(port), ..Setup::default() }) else { return };
    let lines = database.lines_with_tls(&[port]);
    let with = |lines: &str| Node::new(&Etcd::usual()).listening().config(&format!("{lines}{TOKEN}"));
    let mut node = with(&lines);
    node.start_ready();
    node.access().put_value("through", "tls").unwrap();
    assert_eq!(node.etcdctl(&["get", "through", "--print-value-only"]), "tls\n");
    node.stop();
    // What answers there is not the database of this CA.
    let ca = node.dir.path().join("other.crt");
    std::fs::write(&ca, rcgen::generate_simple_self_signed(vec!["other".into()]).unwrap().cert.pem()).unwrap();
    let wrong = lines.replace(&format!("{}/ca.crt", database.certificates().display()), &ca.display().to_string());
    assert_ne!(wrong, lines);
    let mut node = with(&wrong);
    node.start();
    eventually("the reason", || {
        let log = node.log();
        (log.contains("waiting for the database") && log.contains("certificate")).then_some(())
    });
    node.stop();
}

/// Each passes without a restart, and no write is acknowledged that is not there.
fn a_database_without_room_connections_or_writes_is_named_and_used_again(kind: Kind) {
    let Some(mut database) = Database::start_with(kind, Setup { is_small: true, ..Setup::default() }) else { return };
    database.execute("cluster", kind.user_with_few_rights());
    let endpoint = database.endpoint("cluster").replace("root@", "app@");
    let mut node = server_at(&endpoint, "n1", TOKEN);
    node.start_ready();
    let access = node.access();
    let writer = Writer::start(vec![access.clone()], 11);
    writer.wait_for_more(20);
    let is_named = |what: &str| {
        eventually("the reason in the status", || node.status_json().to_string().contains(what).then_some(()));
    };

    database.fill();
    let value = "v".repeat(1 << 20);
    eventually("a refused write", || access.put_value("large", &value).is_none().then_some(()));
    is_named("is full");
    database.make_room();
    writer.wait_for_more(20);

    database.refuse_connections_of("app", true);
    is_named("connections");
    database.refuse_connections_of("app", false);
    writer.wait_for_more(20);

    database.refuse_writes(true);
    is_named("is read-only");
    database.refuse_writes(false);
    writer.wait_for_more(20);

    // The database stops responding, and later processes the requests that it has received.
    database.stop_answering(true);
    is_named("did not respond");
    database.stop_answering(false);
    writer.wait_for_more(20);
    eventually("no problem", || node.status_json()["healthy"].as_bool().filter(|healthy| *healthy));
    writer.stop().verify(&access);
    node.stop();
}

/// Writes, reads, watches and leases take turns on one connection, also after the database has ended it.
fn a_server_keeps_to_its_number_of_connections(kind: Kind) {
    let Some(database) = Database::start(kind) else { return };
    let mut node = server(&database, "n1", &format!("{TOKEN}datastore-max-open-connections: 1\n"));
    node.start_ready();
    let access = node.access();
    let present = || match kind {
        Kind::Postgres | Kind::Postgres18 => database
            .execute("cluster", "SELECT pid FROM pg_stat_activity WHERE application_name = 'quorate'")
            .lines()
            .count(),
        Kind::Mariadb | Kind::Mysql => database.mysql_sessions(|session| session.database == "cluster").len(),
    };
    let end = if kind.is_postgres() {
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE application_name = 'quorate'"
    } else {
        "KILL USER 'root'"
    };
    // Those of the start, and of the health checks before the first answer.
    eventually("one connection", || (present() == 1).then_some(()));
    let writers = [11, 12, 13].map(|seed| Writer::start(vec![access.clone()], seed));
    for _ in 0..3 {
        for writer in &writers {
            writer.wait_for_more(50);
        }
        assert_eq!(node.etcdctl(&["get", "none"]), "");
        assert_eq!(present(), 1);
        // The administrator's own one may end with them.
        let _ = database.try_execute("cluster", end);
    }
    for writer in writers {
        writer.wait_for_more(20);
        writer.stop().verify(&access);
    }
    node.stop();
}

/// Empties a PostgreSQL database, and makes every attempt to create a cluster fail until the trigger is dropped.
fn empty_and_refuse_writes(database: &Database) {
    database.execute(
        "cluster",
        "TRUNCATE quorate_journal, quorate_image, quorate_server;
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE read_only_sql_transaction; END';
         CREATE TRIGGER refuse BEFORE INSERT ON quorate_journal EXECUTE FUNCTION refuse()",
    );
}

/// The first server has generated CAs of its own by the time that its write fails.
#[test]
fn server_that_failed_to_create_the_cluster_joins_its_rival() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let [mut earlier, mut loser, mut winner] = ["n0", "n1", "n2"].map(|name| server(&database, name, TOKEN));
    earlier.start_ready();
    earlier.stop();
    empty_and_refuse_writes(&database);

    loser.start();
    loser.wait_event("database-waiting", &[]);
    assert!(loser.data_dir.join("server/tls/etcd/server-ca.crt").exists());

    loser.signal(Signal::SIGSTOP);
    database.execute("cluster", "DROP TRIGGER refuse ON quorate_journal");
    winner.start_ready();
    loser.signal(Signal::SIGCONT);
    loser.wait_ready();

    assert!(winner.has_event("database-begun") && !loser.has_event("database-begun"));
    winner.access().put_value("from", "winner").unwrap();
    assert_eq!(loser.etcdctl(&["get", "from", "--print-value-only"]), "winner\n");
}

/// The CAs may have clients, and the token may be the only key to encrypted backups.
#[test]
fn server_that_failed_to_create_the_cluster_keeps_its_existing_cas() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let mut loser = server(&database, "n1", TOKEN).arg("--new-cluster");
    let mut winner = server(&database, "n2", TOKEN);
    loser.start_ready();
    loser.stop();
    let files = ["tls/etcd/server-ca.key", "token"].map(|name| loser.server_dir().join(name));
    let read_files = || files.each_ref().map(|path| std::fs::read(path).ok());
    let before = read_files();

    // This leaves the files that an operator would put back on a new machine.
    crate::kit::delete_dir(loser.server_dir().join("db"));
    for entry in std::fs::read_dir(loser.server_dir()).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "json") {
            std::fs::remove_file(path).unwrap();
        }
    }
    empty_and_refuse_writes(&database);

    loser.start();
    loser.wait_event("database-waiting", &[]);
    loser.signal(Signal::SIGSTOP);
    database.execute("cluster", "DROP TRIGGER refuse ON quorate_journal");
    winner.start_ready();
    loser.signal(Signal::SIGCONT);

    assert!(!loser.wait_end().success());
    assert!(loser.log_since_start().contains(ErrorCode::CaForeign.name()), "{}", loser.log_since_start());
    assert!(read_files() == before);
}

/// PgBouncer gives each transaction another connection, where statements of before are unknown.
#[test]
fn servers_share_a_database_behind_a_pooler() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let Some(pooler) = PgBouncer::start(&database) else { return };
    let mut nodes = ["n1", "n2"].map(|name| server_at(&pooler.endpoint("cluster"), name, TOKEN));
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    let writers = [14, 15].map(|seed| Writer::start(nodes.iter().map(Node::access).collect(), seed));
    for writer in writers {
        writer.wait_for_more(200);
        writer.stop().verify(&nodes[1].access());
    }
    have_the_same(&nodes[0], &nodes[1]);
    nodes[0].quorate(&["etcd-snapshot", "save", "--wait", "--name", "saved"]).succeeds();
    nodes[0].quorate(&["etcd", "snapshot-restore", "--yes", "--name", "saved"]).succeeds();
    eventually("a write", || nodes[1].access().put_value("after", "1"));
    nodes.iter_mut().for_each(Node::stop);
}

/// Also on the one that does what one has to do: nothing has to be handed over.
#[test]
fn what_servers_do_in_turn_works_on_one_database() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let mut nodes = ["n1", "n2"].map(|name| server(&database, name, TOKEN));
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    eventually("both in the list", || (nodes[0].members()?.len() == 2).then_some(()));
    // `server` is of clusters with an etcd on each.
    let joining = Node::new(&Etcd::usual())
        .with_default_timing()
        .listening()
        .config(&format!("server: {}\n{TOKEN}", nodes[0].control_url()));
    joining.run_server().fails(ErrorCode::DatastoreUnfit, &["PostgreSQL", "datastore-endpoint"]);
    nodes[0].access().put_value("kept", "1").unwrap();
    for command in ["space --free", "rolling-restart", "certificate rotate", "certificate rotate-ca", "token rotate"] {
        // Refused, with nothing done, until each knows where the other launcher is.
        let run = || nodes[0].quorate(&command.split(' ').collect::<Vec<_>>());
        eventually(command, || (run().code == Some(0)).then_some(()));
    }
    nodes[0].quorate(&["member", "remove", "n2", "--yes"]).fails(ErrorCode::DatastoreUnfit, &["systemctl stop"]);
    for node in &nodes {
        assert_eq!(node.etcdctl(&["get", "kept", "--print-value-only"]), "1\n");
    }
    nodes.iter_mut().for_each(Node::stop);
}

/// The second address is that of a standby, which takes over.
#[test]
fn a_standby_that_takes_over_is_found_and_has_everything() {
    let ports = Ports::claim();
    let [first, second] = [ports.base, ports.base + 1];
    let setup = Setup { port: Some(first), ..Setup::default() };
    let Some(mut primary) = Database::start_with(Kind::Postgres, setup) else { return };
    let standby = primary.standby(second);
    // A commit waits until the standby has it.
    primary.execute("postgres", "ALTER SYSTEM SET synchronous_standby_names = '*'");
    primary.execute("postgres", "SELECT pg_reload_conf()");
    // The standby is asked first, and refuses writes.
    let lines = format!("{}{TOKEN}", primary.lines_with_tls(&[second, first]));
    let mut nodes = ["n1", "n2"].map(|name| {
        let mut node = Node::new(&Etcd::usual());
        node.name = name.into();
        node.listening().config(&lines)
    });
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    let writer = Writer::start(nodes.iter().map(Node::access).collect(), 12);
    writer.wait_for_more(50);
    primary.crash();
    standby.promote();
    writer.wait_for_more(50);
    writer.stop().verify(&nodes[1].access());
    have_the_same(&nodes[0], &nodes[1]);
    nodes.iter_mut().for_each(Node::stop);
}

struct AtEnd<'a>(&'a AtomicBool);

impl Drop for AtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Counters that are raised by comparing: two servers never take the same step, whatever dies.
fn nothing_acknowledged_is_lost_between_servers_and_a_database_that_fail(kind: Kind) {
    let Some(mut database) = Database::start(kind) else { return };
    let mut nodes = [server(&database, "n1", TOKEN), server(&database, "n2", TOKEN)];
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    let writers = [0, 1].map(|first| {
        let accesses = vec![nodes[first].access(), nodes[1 - first].access()];
        Writer::start(accesses, 7 + first as u64)
    });
    let is_over = AtomicBool::new(false);
    let (raised, uncertain) = std::thread::scope(|scope| {
        // Also if a condition fails: a scope waits for its threads.
        let _over = AtEnd(&is_over);
        let counting = [0, 1].map(|own| {
            let (access, is_over) = (nodes[own].access(), &is_over);
            scope.spawn(move || {
                let (mut raised, mut uncertain) = (0, 0);
                while !is_over.load(Ordering::Relaxed) {
                    match access.ask(async |client| Some(raise(client).await)) {
                        Some(Some(true)) => raised += 1,
                        Some(Some(false)) => {}
                        _ => uncertain += 1,
                    }
                }
                (raised, uncertain)
            })
        });
        let both_write = |writers: &[Writer; 2]| {
            let before = writers.each_ref().map(Writer::acknowledged);
            eventually("both writers to go on", || {
                let now = writers.each_ref().map(Writer::acknowledged);
                now.iter().zip(before).all(|(now, before)| *now > before + 5).then_some(())
            });
        };
        both_write(&writers);
        nodes[0].signal_child(Signal::SIGKILL);
        both_write(&writers);
        // It sleeps while the other one writes, and wakes up with what it knew.
        let asleep = nodes[1].signal_child(Signal::SIGSTOP);
        std::thread::sleep(Duration::from_secs(1));
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(asleep), Signal::SIGCONT).unwrap();
        both_write(&writers);
        database.crash();
        // No server serves then, and none says it of another one.
        eventually("the fault in the status", || {
            let status = nodes[0].status_json();
            let text = status["problems"].to_string();
            assert!(!text.contains("the other servers are serving"), "{text}");
            (status["size"]["has_quorum"] == false && text.contains("the database at")).then_some(())
        });
        // A server that starts now waits for it, says so, and can be stopped.
        let killed = nodes[0].signal_child(Signal::SIGKILL);
        eventually("the reason after a start", || {
            let status = nodes[0].status_json();
            let is_another = status["etcd"]["pid"].as_i64().is_some_and(|pid| pid != i64::from(killed));
            let reason = status["reason"].as_str().unwrap_or_default();
            (is_another && reason.contains("the database at")).then_some(())
        });
        let begun = Instant::now();
        let waiting = nodes[0].signal_child(Signal::SIGTERM);
        let is_gone = || nix::sys::signal::kill(nix::unistd::Pid::from_raw(waiting), None).is_err().then_some(());
        eventually("its end", is_gone);
        assert!(begun.elapsed() < Duration::from_secs(5), "it waited for the database: {:?}", begun.elapsed());
        database.begin();
        both_write(&writers);
        is_over.store(true, Ordering::Relaxed);
        let all = counting.map(|counting| counting.join().unwrap());
        (all[0].0 + all[1].0, all[0].1 + all[1].1)
    });
    for writer in writers {
        writer.stop().verify(&nodes[1].access());
    }
    let counter = || nodes[0].access().ask(async |client| value(client).await);
    let counted = eventually("the counter", counter);
    println!("raised {raised} times, {uncertain} answers were lost, the counter is at {counted}");
    assert!(
        (raised..=raised + uncertain).contains(&counted),
        "{raised} + {uncertain}, and the counter is at {counted}"
    );
    have_the_same(&nodes[0], &nodes[1]);
    nodes.iter_mut().for_each(Node::stop);
}

/// Between statement and answer, too: a server finds out what has become of the entry before it answers.
fn lost_connections_change_nothing_that_was_answered(kind: Kind) {
    const WRITES: i64 = 150;
    let Some(database) = Database::start(kind) else { return };
    let proxy = Proxy::start(&database, 4711, 25);
    let endpoint = database.endpoint_through(&proxy, "cluster");
    let mut nodes = ["n1", "n2"].map(|name| server_at(&endpoint, name, TOKEN));
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    let [one, two] = &nodes;
    std::thread::scope(|scope| {
        // Each event once, and in order.
        let seen = scope.spawn(|| {
            let (mut seen, mut from) = (Vec::new(), 1);
            while seen.last() != Some(&WRITES) {
                two.access().ask(async |client| {
                    let options = WatchOptions::new().with_start_revision(from);
                    let mut watch = client.watch("register", Some(options)).await.ok()?;
                    while seen.last() != Some(&WRITES) {
                        let answer = watch.message().await.ok()??;
                        for event in answer.events() {
                            seen.push(event.kv()?.value_str().ok()?.parse::<i64>().ok()?);
                            from = event.kv()?.mod_revision() + 1;
                        }
                    }
                    Some(())
                });
            }
            seen
        });
        for number in 1..=WRITES {
            let (writer, reader) = if number % 2 == 0 { (one, two) } else { (two, one) };
            // Only if the one before is there: a write whose answer was lost is not repeated.
            eventually("a write", || {
                writer.access().ask(async |client| {
                    let value = |found: &etcd_client::GetResponse| {
                        found.kvs().first().map_or(0, |pair| pair.value_str().unwrap().parse::<i64>().unwrap())
                    };
                    let before = value(&client.get("register", None).await.ok()?);
                    assert!(before == number || before == number - 1, "{before} before {number}");
                    if before < number {
                        client.put("register", number.to_string(), None).await.ok()?;
                    }
                    Some(())
                })
            });
            let read =
                eventually("a read", || reader.access().ask(async |client| client.get("register", None).await.ok()));
            assert_eq!(read.kvs()[0].value_str().unwrap(), number.to_string(), "the other server is behind");
        }
        assert_eq!(seen.join().unwrap(), (1..=WRITES).collect::<Vec<_>>());
    });
    println!("{} connections were cut", proxy.cuts());
    assert!(proxy.cuts() > 5);
    have_the_same(one, two);
    nodes.iter_mut().for_each(Node::stop);
}

/// Its administrator has restored it, or a standby that was behind took over.
fn a_database_that_went_back_in_time_is_refused_and_brought_forward(kind: Kind) {
    let Some(database) = Database::start(kind) else { return };
    let mut nodes = ["n1", "n2"].map(|name| server(&database, name, TOKEN));
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    nodes[0].access().put_value("early", "1").unwrap();
    let then = database.execute("cluster", "SELECT max(seq) FROM quorate_journal");
    for number in 0..20 {
        nodes[1].access().put_value(&format!("late/{number}"), "1").unwrap();
    }
    have_the_same(&nodes[0], &nodes[1]);
    database.execute("cluster", &format!("DELETE FROM quorate_journal WHERE seq > {then}"));
    for node in &mut nodes {
        assert_eq!(node.wait_end().code(), Some(4), "{}", node.log());
        assert!(node.log().contains("code: database-went-back"), "{}", node.log());
    }
    assert_eq!(database.execute("cluster", "SELECT max(seq) FROM quorate_journal"), then, "a server has written");
    nodes[0].run_server_with(&["--cluster-reset"]).succeeds();
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
    for node in &nodes {
        assert_eq!(node.etcdctl(&["get", "late/", "--prefix", "--keys-only"]).split_whitespace().count(), 20);
    }
    nodes.iter_mut().for_each(Node::stop);
}

/// Servers write keys of their own from time to time.
pub fn have_the_same(one: &Node, other: &Node) {
    eventually("equal data", || (one.access().hash_kv()? == other.access().hash_kv()?).then_some(()));
}

async fn value(client: &mut etcd_client::Client) -> Option<i64> {
    let found = client.get("counter", None).await.ok()?;
    Some(found.kvs().first().map_or(0, |pair| pair.value_str().unwrap().parse().unwrap()))
}

/// Whether it was raised; `None` if that is not known.
async fn raise(client: &mut etcd_client::Client) -> Option<bool> {
    let Some(before) = value(client).await else { return Some(false) };
    let compare = match before {
        0 => Compare::create_revision("counter", CompareOp::Equal, 0),
        _ => Compare::value("counter", CompareOp::Equal, before.to_string()),
    };
    let raise = TxnOp::put("counter", (before + 1).to_string(), None);
    client.txn(Txn::new().when([compare]).and_then([raise])).await.ok().map(|done| done.succeeded())
}
