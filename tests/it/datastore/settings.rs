//! Databases whose settings differ from the defaults.

use super::shared::{TOKEN, server};
use crate::kit::Timed;
use crate::kit::database::{Database, Kind};

#[test]
fn writes_are_committed_when_autocommit_is_off() {
    let _timed = Timed::start();
    let Some(database) = Database::start(Kind::Mariadb) else { return };
    database.execute("mysql", "SET GLOBAL autocommit = 0");
    let mut node = server(&database, "n1", TOKEN);
    node.start_ready();
    node.access().put_value("kept", "1").unwrap();
    let visible = database.execute("cluster", "SELECT count(*) FROM quorate_journal WHERE data LIKE '%kept%'");
    assert_eq!(visible, "1");
    node.stop();
}
