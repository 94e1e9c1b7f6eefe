//! A deletion and a bad write before a disaster, which `undelete` and `revert` must undo exactly afterwards.

use quorate_base::error::ErrorCode;

use super::world::World;
use crate::archive::put;
use crate::kit::Node;

const KEYS: usize = 5;

impl World {
    /// Updates and deletes some keys, and overwrites another key.
    pub fn make_mistakes(&mut self) {
        let node = &self.cluster[0];
        self.before_mistakes = put(node, "mistakes/config", "good");
        for key in (0..KEYS).map(|number| format!("mistakes/deleted/{number}")) {
            put(node, &key, "outdated");
            put(node, &key, "last");
            node.etcdctl(&["del", &key]);
        }
        put(node, "mistakes/config", "bad");
    }

    /// Runs a command on `node`. If that server lacks the changes, it must name another server that has them.
    fn repair(&mut self, node: usize, args: &[&str]) {
        let mut ran = self.cluster[node].quorate(args);
        // A new server deletes the segments before its first base, which the command may already have listed.
        if let Some(code @ (ErrorCode::ArchiveGap | ErrorCode::ReadFailed)) = ran.error_code() {
            self.refusals.push(code.name().to_owned());
            let advice = ran.err.split_once("next:").unwrap().1;
            let is_named = |other: &&Node| other.name != self.cluster[node].name && advice.contains(&other.name);
            ran = self.cluster.nodes().iter().find(is_named).unwrap_or_else(|| panic!("{ran:#?}")).quorate(args);
        }
        ran.succeeds();
    }

    pub fn undo_mistakes(&mut self, node: usize) {
        let to = format!("--to={}", self.before_mistakes);
        self.repair(
            node,
            &["undelete", "mistakes/deleted/", "--since", &to["--to=".len()..], "--all-deletions", "--yes"],
        );
        self.repair(node, &["revert", "mistakes/config", &to, "--yes"]);
        let found = self.cluster[node].etcdctl(&["get", "--prefix", "mistakes/", "--print-value-only"]);
        assert_eq!(found.lines().collect::<Vec<_>>(), [vec!["good"], vec!["last"; KEYS]].concat());
    }
}
