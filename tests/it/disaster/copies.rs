//! The steps in which an operator copies machines, or puts old copies back.

use std::path::PathBuf;

use quorate_base::error::ErrorCode;

use super::world::World;
use crate::archive::bucket::wait_uploaded;
use crate::archive::put;
use crate::kit::{Etcd, Node, copy_dir, delete_dir};

fn image_of(node: &Node) -> PathBuf {
    node.dir.path().join("image")
}

impl World {
    /// Copies the disks of these servers during a power cut.
    pub fn take_images(&mut self, nodes: &[usize]) {
        self.power_off(nodes);
        for node in nodes.iter().map(|node| &self.cluster[*node]) {
            copy_dir(&node.data_dir, &image_of(node));
        }
        self.recover(None, None);
    }

    /// Starts these servers from their images. If the whole cluster has gone back, the operator recovers its writes.
    pub fn boot_images(&mut self, nodes: &[usize]) {
        let kept = self.ledger.next_write();
        wait_uploaded(&self.cluster[0]);
        self.power_off(nodes);
        for node in nodes.iter().map(|node| &self.cluster[*node]) {
            delete_dir(&node.data_dir);
            copy_dir(&image_of(node), &node.data_dir);
        }
        if nodes.len() == self.disks.len() {
            self.allow_loss_after(kept);
            self.cluster.start_ready();
            self.cluster.all(|node| node.hint(ErrorCode::EtcdWentBack, ""));
            self.cluster[0].restore_conflict(ErrorCode::EtcdWentBack);
            (self.promised, self.promise) = (None, None);
            self.check();
        }
    }

    /// Runs the image of a single server while it cannot reach that server. The operator then abandons its timeline.
    pub fn run_image_as_clone(&mut self) {
        let original = &self.cluster[0];
        let mut clone = Node::new(&Etcd::usual()).config(&std::fs::read_to_string(original.config_path()).unwrap());
        (clone.name, clone.env) = (original.name.clone(), original.env.clone());
        wait_uploaded(original);
        copy_dir(&image_of(original), &clone.data_dir);
        self.power_off(&[0]);
        clone.start_ready();
        put(&clone, "test", "on the clone");
        wait_uploaded(&clone);
        clone.stop();
        self.cluster.start_ready();
        self.cluster[0].abandon_conflicts(ErrorCode::SnapshotAmbiguous);
    }

    /// Backs up the cluster to its own folder with a job that has another token.
    pub fn back_up_with_other_token(&mut self) {
        let (job, server) = (Node::with_binary(None).config(&self.store.config()), &self.cluster[0]);
        let tls = |flag, file| format!("--{flag}={}", server.access().tls.join(file).display());
        let flags = [
            tls("cacert", "server-ca.crt"),
            tls("cert", "client.crt"),
            tls("key", "client.key"),
            server.own_endpoint(),
        ];
        let args =
            [&["backup", "--encryption=token", "--keep-last=1"][..], &flags.each_ref().map(String::as_str)].concat();
        let before = self.store.objects("prod");
        job.quorate_with(&[("QUORATE_TOKEN", "another-long-and-random-token-1234")], &args)
            .exits(0, &["token has changed"]);
        assert!(before.iter().all(|name| self.store.objects("prod").contains(name)));
    }
}
