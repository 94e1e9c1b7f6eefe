//! The background tasks of a server: whichever ends, the server ends in order.

use quorate_base::error::ErrorCode;

use crate::kit::{Etcd, Node, etcds_on};

/// Every task that `launcher::assemble` starts, except for the three that most servers do not have: `reaper`,
/// `copy-progress` and `relay`.
const TASKS: [&str; 31] = [
    "supervisor",
    "control",
    "schedule",
    "uploads",
    "key-files",
    "drill",
    "archive",
    "after-rotation",
    "after-upgrade",
    "after-restore",
    "timelines",
    "maintenance",
    "bootstrap",
    "rescue",
    "health",
    "storage",
    "promotion",
    "publish",
    "view",
    "timing",
    "lives",
    "remote",
    "restore",
    "rolling",
    "on-event",
    "dashboard",
    "history",
    "client-certificates",
    "root-user",
    "moved",
    "inactive-peers",
];

/// A background task that ended was not noticed, and what it had seen last was shown for ever.
#[test]
fn whichever_task_panics_or_returns_the_server_ends_in_order_with_exit_1() {
    let source = include_str!("../../../crates/server/src/launcher/assemble.rs");
    let started = source.split("tasks.spawn(").skip(1).filter(|rest| rest.trim_start().starts_with('"')).count();
    assert_eq!(started, TASKS.len() + 3, "a task of the launcher is missing here");
    for (number, task) in TASKS.into_iter().enumerate() {
        let what = if number % 2 == 0 { "panic" } else { "return(eio)" };
        let node = Node::new(&Etcd::usual()).env("FAILPOINTS", &format!("task::{task}={what}")).listening();
        let ran = node.run_server();
        ran.fails(ErrorCode::TaskEnded, &[task]);
        assert_eq!(etcds_on(&node.etcd_dir()), Vec::<i32>::new(), "{task}");
        assert!(!node.server_dir().join("quorate.sock").exists(), "{task}");
    }
}
