//! Checks that a new machine can restore at least what the status had promised just before a loss.

use std::process::Command;

use quorate_base::error::ErrorCode;
use quorate_plan::at_risk::DataAtRisk;

use super::ledger::WriteId;
use super::world::{BucketPromise, World};
use crate::kit::s3::Store;
use crate::kit::{Node, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from};

fn at_risk(node: &Node) -> Option<DataAtRisk> {
    serde_json::from_value(serde_json::from_str::<serde_json::Value>(&node.status().out).ok()?["at_risk"].take()).ok()
}

impl World {
    /// Returns the newest write that `node` reports to be safe.
    fn promised_by(&self, node: &Node) -> Option<WriteId> {
        let since_deletion = self.emptied.map_or(u64::MAX, |at| at.elapsed().as_secs());
        // A check that another server has reported can be two seconds older than it seems.
        let is_valid = |risk: &DataAtRisk| risk.checked_seconds_ago.is_some_and(|age| age + 3 <= since_deletion);
        let safe = at_risk(node).filter(is_valid)?.safe_point?;
        let mut writes = self.ledger.acknowledged().into_iter();
        let found =
            writes.rfind(|(_, one)| one.cluster_id == safe.timeline.cluster_id && one.revision <= safe.revision);
        found.map(|(id, _)| id)
    }

    /// Waits until every running server reports that a new write is safe.
    pub fn wait_until_protected(&mut self) {
        let write = self.ledger.next_write();
        for node in self.cluster.nodes().iter().filter(|node| node.is_started()) {
            eventually(&format!("{} to report the write as safe", node.name), || {
                self.promised_by(node).filter(|safe| *safe >= write)
            });
        }
        self.backed_up = write;
    }

    /// Reads what the running servers promise, and copies the bucket.
    pub fn take_promise(&mut self) {
        // A server that is held at a fault point may not respond.
        let running = self.cluster.nodes().iter().filter(|node| node.is_started() && self.engaged.is_none());
        self.promised = running.filter_map(|node| self.promised_by(node)).max().or(self.promised);
        let Some(write) = self.promised else { return };
        self.promise = Some(BucketPromise { write, bucket: self.copy_bucket() });
    }

    pub fn copy_bucket(&self) -> Store {
        let bucket = Store::start();
        // This can fail for the temporary file of a running upload.
        Command::new("cp").arg("-a").arg(self.store.root.path().join(".")).arg(bucket.root.path()).output().unwrap();
        bucket
    }

    /// Restores the copy of the bucket on a new machine.
    pub fn check_promise(&mut self) {
        self.promised = None;
        let Some(BucketPromise { write, bucket }) = self.promise.take() else { return };
        let mut node = bare_machine();
        let restore = |token: &String| restore_from(&bucket, &node, token, &["--copy", "--accept-loss"]);
        let mut refusals = Vec::new();
        let is_restored = self.tokens.iter().rev().map(restore).any(|ran| {
            refusals.extend(ran.error_code().filter(|code| *code != ErrorCode::WrongToken).map(|_| ran.err.clone()));
            ran.code == Some(0)
        });
        assert!(is_restored, "the promised write {write} cannot be restored: {refusals:#?}");
        node.start_ready();
        let present = self.ledger.ancestry(self.ledger.verify(&node.access()));
        // A restore that was running may have discarded some of the promised writes.
        let is_kept = |id: &WriteId| self.oracle.kept_by_events.iter().all(|kept| kept.contains(id));
        let lost: Vec<_> = self.ledger.ancestry(write).difference(&present).copied().filter(is_kept).collect();
        assert_eq!(lost, [0; 0], "the bucket lacks writes that the status had promised");
        node.kill_launcher();
    }
}
