//! Faults that leave a server responding, and the check that a status which tolerates a failure is right.

use quorate_base::error::ErrorCode;

use super::world::World;
use crate::kit::{Node, SlowSyncs, eventually};

impl World {
    /// Waits until no server says that a failure is tolerated.
    fn wait_until_noticed(&self) {
        for node in self.cluster.nodes() {
            eventually("a status that tolerates no failure", || {
                let status = node.status_json();
                (status["failures_tolerated"] == 0 && status["health"] != "healthy").then_some(())
            });
        }
    }

    /// Makes every sync of a server hang, in quorate and in etcd.
    pub fn hang_disk(&mut self, node: usize) {
        let pids = [self.cluster[node].launcher_pid(), self.cluster[node].child_pid().unwrap()];
        self.slow_syncs.extend(pids.map(|pid| SlowSyncs::hanging(pid, &[])));
        self.wait_until_noticed();
    }

    /// Drops all packets between the two followers.
    pub fn block_link(&mut self) {
        let leader = eventually("a leader", || Some(self.cluster.leader()?.name.clone()));
        let leader = self.cluster.nodes().iter().position(|node| node.name == leader).unwrap();
        self.cluster.network().partition((leader + 1) % 3, (leader + 2) % 3);
        self.wait_until_noticed();
        self.cluster[leader].hint(ErrorCode::PeerLinkBlocked, "");
    }

    pub fn heal(&mut self) {
        self.slow_syncs.clear();
        self.cluster.network().heal();
    }

    /// As soon as any server says that one server may fail, powers off `node`, and checks that writes continue.
    pub fn spare(&mut self, node: usize) {
        let tolerates = |node: &Node| node.status_json()["failures_tolerated"] == 1;
        eventually("a tolerated failure", || self.cluster.nodes().iter().any(tolerates).then_some(()));
        self.read_disks();
        self.power_off(&[node]);
        self.ledger.next_write();
    }
}
