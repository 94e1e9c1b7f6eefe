//! The steps in which an operator copies machines, or puts old copies back.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_base::error::ErrorCode;
use serde_json::{Value, json};

use super::world::World;
use crate::archive::bucket::wait_uploaded;
use crate::archive::put;
use crate::kit::events::lines_of;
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
        wait_uploaded(&self.cluster[0]);
        let mut clone = self.copy_of_first(&image_of(&self.cluster[0]));
        self.power_off(&[0]);
        clone.start_ready();
        put(&clone, "test", "on the clone");
        wait_uploaded(&clone);
        clone.stop();
        self.cluster.start_ready();
        self.cluster[0].abandon_conflicts(ErrorCode::SnapshotAmbiguous);
    }

    /// Reboots these servers with new MAC addresses and a new SMBIOS UUID.
    pub fn change_hardware(&mut self, nodes: &[usize]) {
        self.power_off(nodes);
        for node in nodes.iter().map(|node| &self.cluster[*node]) {
            let path = node.server_dir().join("timeline.json");
            let mut served: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            served["machine"]["cards"] = json!(["02:00:00:00:00:01"]);
            served["machine"]["product_uuid"] = json!("00000000-0000-0000-0000-000000000001");
            // A machine without a network card is only known by its ID.
            served["machine"]["machine_id"] = json!("another");
            fs::write(&path, served.to_string()).unwrap();
        }
        self.recover(None, None);
    }

    /// Replaces the data directories of these servers with copies.
    pub fn copy_into_place(&mut self, nodes: &[usize]) {
        self.power_off(nodes);
        for node in nodes.iter().map(|node| &self.cluster[*node]) {
            let aside = node.dir.path().join("aside");
            fs::rename(&node.data_dir, &aside).unwrap();
            copy_dir(&aside, &node.data_dir);
            delete_dir(&aside);
        }
        self.recover(None, None);
    }

    /// Starts a copy of a single server while that server is stopped, and then returns to the server.
    pub fn abandon_move(&mut self) {
        self.cluster[0].stop();
        let mut copy = self.copy_of_first(&self.cluster[0].data_dir);
        copy.start_ready();
        copy.quorate(&["backup"]).succeeds();
        copy.stop();
        self.recover(None, None);
    }

    /// Checks that no command has been refused, and that no server has started a second timeline.
    pub fn assert_unasked(&self) {
        assert_eq!(self.refusals.iter().find(|code| *code == ErrorCode::SnapshotAmbiguous.name()), None);
        for node in self.cluster.nodes() {
            assert_eq!(lines_of(&node.log_from(0), "archive-forked"), Vec::<&str>::new());
        }
    }

    /// Returns a stopped server with the first server's configuration, and a copy of the data in `dir`.
    fn copy_of_first(&self, dir: &Path) -> Node {
        let original = &self.cluster[0];
        let mut copy = Node::new(&Etcd::usual()).config(&fs::read_to_string(original.config_path()).unwrap());
        copy.name.clone_from(&original.name);
        copy.env.clone_from(&original.env);
        copy_dir(dir, &copy.data_dir);
        copy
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
