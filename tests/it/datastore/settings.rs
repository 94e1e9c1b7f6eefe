//! Databases whose settings differ from the defaults.

use quorate_base::error::ErrorCode;

use super::shared::{TOKEN, have_the_same, server};
use crate::kit::database::{Database, Kind, Setup};

fn writes_are_committed_whatever_mysql_defaults_to(kind: Kind) {
    let arguments = &["--autocommit=0", "--max-allowed-packet=1M", "--transaction-isolation=READ-UNCOMMITTED"];
    let Some(database) = Database::start_with(kind, Setup { arguments, ..Setup::default() }) else { return };
    database.execute(
        "mysql",
        "SET GLOBAL completion_type = 'CHAIN', GLOBAL sql_safe_updates = 1, GLOBAL sql_select_limit = 1",
    );
    let mut nodes = ["n1", "n2"].map(|name| server(&database, name, TOKEN));
    nodes[0].start_ready();
    nodes[0].access().put_value("larger-than-a-packet", &"v".repeat(1200 << 10)).unwrap();
    nodes[0].access().put_value("kept", "1").unwrap();
    let visible = database.execute("cluster", "SELECT count(*) FROM quorate_journal WHERE data LIKE '%kept%'");
    assert_eq!(visible, "1");
    nodes[1].start_ready();
    have_the_same(&nodes[0], &nodes[1]);
    nodes[0].wait_log("innodb_flush_log_at_trx_commit=2");
    nodes.iter_mut().for_each(crate::kit::Node::stop);

    database.execute("mysql", "SET GLOBAL max_allowed_packet = 65536");
    nodes[0].run_server().fails(ErrorCode::DatastoreUnfit, &["max_allowed_packet"]);
}

#[test]
fn writes_are_committed_whatever_mysql_9_defaults_to() {
    writes_are_committed_whatever_mysql_defaults_to(Kind::Mysql);
}

#[test]
fn writes_are_committed_whatever_mariadb_defaults_to() {
    writes_are_committed_whatever_mysql_defaults_to(Kind::Mariadb);
}

#[test]
fn commits_are_synchronous_whatever_postgresql_defaults_to() {
    let arguments = &["--synchronous_commit=off", "--default_transaction_isolation=serializable"];
    let Some(database) = Database::start_with(Kind::Postgres18, Setup { arguments, ..Setup::default() }) else {
        return;
    };
    let mut node = server(&database, "n1", TOKEN);
    node.start_ready();
    // Column defaults are evaluated in the session that inserts the row.
    let settings = "current_setting('synchronous_commit') || ' ' || current_setting('transaction_isolation')";
    database.execute("cluster", &format!("ALTER TABLE quorate_journal ADD COLUMN settings text DEFAULT {settings}"));
    node.access().put_value("kept", "1").unwrap();
    let used = database.execute("cluster", "SELECT settings FROM quorate_journal ORDER BY seq DESC LIMIT 1");
    assert_eq!(used, "on read committed");
    node.wait_log("fsync=off");
    node.stop();
}
