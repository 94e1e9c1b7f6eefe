//! The steps in which node2 copies the data of a damaged leader, node3, so that node1 has the only right copy.

use quorate_base::error::ErrorCode;

use super::world::World;
use super::wrong_data::member_id;
use crate::cluster::witnesses::{lead, outrun_log};
use crate::cluster::wrong_data::{assert_nobody_accused, served_value, wait_for_witnesses};
use crate::kit::{delete_dir, divergence, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from_url};

impl World {
    /// Damages the leader while node2 is down, and starts node2 again. If it `is_replaced`, it has lost its data.
    pub fn copy_wrong_leader(&mut self, is_replaced: bool) {
        self.wait_for_voters();
        wait_for_witnesses(&self.cluster);
        let right_id = member_id(&self.cluster[0]);

        self.cluster[1].stop();
        lead(&self.cluster, 2);
        let canary = self.ledger.write_canary(&self.cluster[2]);
        let broken = canary.value.replace("intact", "broken");
        divergence::change_value(&self.cluster[2], &canary.value, &broken);

        outrun_log(&self.cluster[0]);
        if is_replaced {
            delete_dir(self.cluster[1].etcd_dir());
        }
        self.cluster[1].start();
        eventually("the copy", || (served_value(&self.cluster[1], &canary.key)? == broken).then_some(()));
        self.cluster.all(|node| node.hint(ErrorCode::CopiesDiffer, "members-differ"));

        // The newest backup has the damage, so a recovery from the bucket must not choose it.
        eventually("a backup", || (self.cluster[2].quorate(&["backup"]).code == Some(0)).then_some(()));
        restore_from_url(&self.copy_bucket(), &bare_machine(), "s3://backups/prod/", &self.tokens[0], &["--copy"])
            .fails(ErrorCode::CopiesDiffer, &[]);

        self.ledger.next_write();
        assert_nobody_accused(&self.cluster);
        assert_eq!(member_id(&self.cluster[0]), right_id, "the only right copy has been replaced");
    }

    /// Ends the split as the manual says, by removing the members of the wrong side.
    pub fn remove_wrong_side(&mut self) {
        self.oracle.damaged_members.extend([1, 2].map(|node| member_id(&self.cluster[node])));

        for name in ["node2", "node3"] {
            let remove = ["member", "remove", name, "--may-return", "--yes", "--no-snapshot"];
            eventually("the removal", || (self.cluster[0].quorate(&remove).code == Some(0)).then_some(()));
        }
        self.cluster[0].wait_resolved(ErrorCode::CopiesDiffer);

        eventually("the removed servers to rejoin", || {
            self.start_all(&[1, 2]);
            self.cluster[0].sees_voters(3).then_some(())
        });
    }
}
