//! An operator who runs a step on all servers at once, runs it twice, or starts the servers in the wrong order.

use std::collections::BTreeSet;

use quorate_base::error::{ActionCondition, ErrorCode};

use super::world::World;
use crate::kit::{Node, eventually};

impl World {
    /// Stops all servers, makes the `mistake` during a `recovery`, and follows the advice. At no time may two clusters
    /// have accepted the client's writes.
    pub fn recover_carelessly(&mut self, recovery: &str, mistake: &str) {
        let mut flags = vec!["--cluster-reset".to_owned()];
        let mut kept = None;
        if recovery == "restore" {
            let name = format!("careless{}", self.ledger.next_write());
            kept = Some(self.ledger.next_write());
            let file = self.cluster[0].dir.path().join(&name);
            self.cluster[0].quorate(&["backup", "--name", &name]).succeeds();
            self.cluster[0].quorate(&["etcd-snapshot", "export", &name, file.to_str().unwrap()]).succeeds();
            flags.push(format!("--cluster-reset-restore-path={}", file.display()));
        }
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();

        self.read_disks();
        self.cluster.stop();
        let last_before = self.ledger.acknowledged().into_keys().max().unwrap();
        (self.promised, self.promise, self.may_have_gap) = (None, None, true);

        match mistake {
            "everywhere" => self.recover_everywhere(&flags),
            "twice" => self.recover_twice(&flags),
            "wrong-order" => self.start_the_others_first(&flags),
            _ => panic!("unknown mistake: {mistake}"),
        }
        if mistake != "wrong-order" {
            self.allow_loss_after(kept.or(self.on_disk.iter().copied().min()).unwrap());
        }

        self.ledger.next_write();
        let later = self.ledger.acknowledged().split_off(&(last_before + 2));
        let clusters: BTreeSet<String> = later.into_values().map(|write| write.cluster_id).collect();
        assert!(clusters.len() <= 1, "several clusters have accepted writes: {clusters:?}");
    }

    fn recover_everywhere(&mut self, flags: &[&str]) {
        self.cluster.all(|node| _ = node.run_server_with(flags).succeeds());
        self.cluster.nodes_mut().iter_mut().for_each(Node::start);

        // A server with other data than the serving server refuses to start, and advises joining that server.
        for number in 0..self.disks.len() {
            let node = &mut self.cluster[number];
            let has_refused = eventually("a server to serve or to refuse", || {
                node.has_ended().map(|_| true).or_else(|| node.is_serving().then_some(false))
            });
            if has_refused {
                let refusal = node.run_server_with(&["--log-format=json"]).report().unwrap();
                self.refusals.push(refusal.code.name().to_owned());
                self.cluster.keep_side(number, &refusal.actions, ActionCondition::KeepOtherSide);
            }
        }
    }

    fn recover_twice(&mut self, flags: &[&str]) {
        let node = &self.cluster[0];
        node.run_server_with(flags).succeeds();
        node.run_server_with(flags).fails(ErrorCode::ResetFlag, &[]);
        std::fs::remove_file(node.server_dir().join("db/reset-flag")).unwrap();
        node.run_server_with(flags).succeeds();

        self.cluster[0].start();
        self.cluster[0].wait_event("data-resumed", &[]);
        self.start_all(&[1, 2]);
    }

    fn start_the_others_first(&mut self, flags: &[&str]) {
        self.cluster[0].run_server_with(flags).succeeds();
        self.start_all(&[1, 2]);
        self.ledger.next_write();

        self.cluster[0].start();
        let advice = self.cluster[0].wait_blocked(&["node2", "node3"]);
        self.ledger.next_write();
        self.cluster.keep_side(0, &advice, ActionCondition::KeepOtherSide);
    }
}
