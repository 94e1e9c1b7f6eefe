//! The steps of a scenario. `tests/README.md` lists them.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_base::error::ErrorCode;

use super::world::{Disk, World};
use crate::archive::{flush, wait_restorable};
use crate::kit::s3::Fault;
use crate::kit::{Etcd, Node, copy_dir, delete_dir, eventually};

/// How long a frozen or isolated server stays away.
const OUTAGE: Duration = Duration::from_millis(1500);

/// Zeroes the database after its header. The WAL stays as long as on the other servers.
fn damage(node: &Node) {
    for path in ["member/snap/db", "member/state.db"].map(|file| node.etcd_dir().join(file)) {
        if let Ok(mut bytes) = fs::read(&path) {
            bytes.iter_mut().skip(8192).for_each(|byte| *byte = 0);
            fs::write(path, bytes).unwrap();
        }
    }
    let _ = fs::remove_file(node.etcd_dir().join("member/state.db-wal"));
}

impl World {
    /// Runs a step of the form `VERB[@POINT] [SERVERS] [ARGUMENT]`, where SERVERS has one digit for each server.
    pub fn step(&mut self, step: &str) {
        let words: Vec<&str> = step.split_whitespace().collect();
        let (verb, point) = words[0].split_once('@').map_or((words[0], None), |(verb, point)| (verb, Some(point)));
        let digits = words.get(1).into_iter().flat_map(|word| word.chars().map_while(|one| one.to_digit(10)));
        let nodes: Vec<usize> = digits.map(|digit| digit as usize - 1).collect();
        match verb {
            "kill" => self.lose(&nodes, Disk::Intact),
            "away" => self.lose(&nodes, Disk::Away),
            "wipe" => self.lose(&nodes, Disk::Wiped),
            "damage" => self.lose(&nodes, Disk::Damaged),
            "back" => nodes.iter().for_each(|node| self.disks[*node] = Disk::Intact),
            "start" => self.start_all(&nodes),
            "stop" => nodes.iter().for_each(|node| self.cluster[*node].stop()),
            "recover" => self.recover(nodes.first().copied(), words.get(2).copied()),
            "refused" => assert!(self.refusals.iter().any(|code| code == words[1]), "{:?}", self.refusals),
            "reported" => {
                for node in nodes.iter().filter(|node| !self.reporters.contains(node)) {
                    self.cluster[*node].hint(ErrorCode::WritesNotInCluster, "");
                }
            }
            "backup" => {
                // A snapshot only closes a gap if it is taken while the server is recording the new timeline.
                if self.may_have_gap {
                    wait_restorable(&self.cluster[0]);
                }
                self.backed_up = self.ledger.next_write();
                eventually("a backup", || (self.cluster[0].quorate(&["backup"]).code == Some(0)).then_some(()));
                self.may_have_gap = false;
                self.ledger.next_write();
            }
            "rollback" | "undo" | "reset" => self.change_timeline(verb, point),
            "rotate-token" => {
                let token = format!("{}{}", self.tokens[0], self.tokens.len());
                let file = self.cluster[0].dir.path().join("new-token");
                fs::write(&file, &token).unwrap();
                self.tokens.push(token);
                self.operate(&["token", "rotate", "--token-file", file.to_str().unwrap()], point, None);
            }
            "rotate-ca" => self.operate(&["certificate", "rotate-ca"], point, None),
            "restart" => self.operate(&["rolling-restart"], point, None),
            "defrag" => self.operate(&["defrag"], point, None),
            "hang-disk" => self.hang_disk(nodes[0]),
            "block-link" => self.block_link(),
            "image" => self.take_images(&nodes),
            "boot-image" => self.boot_images(&nodes),
            "clone-image" => self.run_image_as_clone(),
            "new-hardware" => self.change_hardware(&nodes),
            "copy-into-place" => self.copy_into_place(&nodes),
            "abandon-move" => self.abandon_move(),
            "unasked" => self.assert_unasked(),
            "other-token" => self.back_up_with_other_token(),
            "lose-writes" => self.lose_writes(words.get(1).copied()),
            "change-value" => self.change_value(words.get(1).copied()),
            "backup-damaged" => self.back_up_damaged_member(),
            "replaced" => self.wait_until_replaced(words.get(1).copied()),
            "copy-wrong-leader" => self.copy_wrong_leader(words[1] == "replaced"),
            "remove-wrong-side" => self.remove_wrong_side(),
            "heal" => self.heal(),
            "spare" => self.spare(nodes[0]),
            "careless" => self.recover_carelessly(words[1], words[2]),
            "mistakes" => self.make_mistakes(),
            "repair" => self.undo_mistakes(nodes[0]),
            "drop-segment" => self.drop_segment(),
            "damage-bucket" => self.damage_bucket(words[1]),
            "serving" => _ = self.ledger.next_write(),
            "protected" => self.wait_until_protected(),
            "empty-bucket" => {
                // Uploads may be adding files meanwhile.
                fs::rename(self.store.path("prod"), self.store.path(&format!("deleted-{}", self.ledger.next_write())))
                    .unwrap();
                (self.promised, self.backed_up, self.emptied) = (None, 0, Some(Instant::now()));
            }
            "kill-uploader" => {
                let is_uploading = |node: &Node| node.status_json()["archive"]["is_uploading"] == true;
                let uploader = eventually("an uploader", || self.cluster.nodes().iter().position(is_uploading));
                self.lose(&[uploader], Disk::Intact);
            }
            "stop-all" => {
                self.cluster.stop();
                // Every write that a client has seen acknowledged must now be in the bucket.
                self.backed_up = self.ledger.acknowledged().into_keys().max().unwrap();
                self.promised = Some(self.backed_up);
            }
            "s3-down" => {
                self.store.inject(Fault::Answer(403, "AccessDenied", "no", vec![]), 0, usize::MAX, |_| true);
                self.is_bucket_down = true;
            }
            "s3-up" => {
                self.store.heal();
                self.is_bucket_down = false;
            }
            _ => self.disturb(verb, *nodes.first().unwrap_or_else(|| panic!("unknown step: {step}"))),
        }
    }

    fn lose(&mut self, nodes: &[usize], disk: Disk) {
        self.take_promise();
        self.read_disks();
        self.power_off(nodes);
        for node in nodes {
            self.disks[*node] = disk;
            match disk {
                Disk::Wiped => delete_dir(&self.cluster[*node].data_dir),
                Disk::Damaged => damage(&self.cluster[*node]),
                Disk::Intact | Disk::Away => {}
            }
        }
    }

    fn change_timeline(&mut self, verb: &str, point: Option<&str>) {
        wait_restorable(&self.cluster[0]);
        self.take_promise();
        let now = self.ledger.next_write();
        self.may_have_gap = true;
        let returns = match verb {
            "rollback" => {
                let (bad, revision) = (self.ledger.next_write(), self.ledger.acknowledged()[&now].revision);
                self.rollback = Some((now, bad));
                self.allow_loss_after(now);
                self.operate(&["restore", &format!("--to={revision}"), "--yes"], point, Some(bad));
                now
            }
            "undo" => {
                let (target, bad) = self.rollback.take().expect("an undo follows a rollback");
                self.oracle.discarded.remove(&bad);
                self.allow_loss_after(target);
                self.operate(&["restore", "--undo", "--yes"], point, Some(now));
                bad
            }
            _ => {
                self.lose(&[1, 2], Disk::Intact);
                self.allow_loss_after(self.on_disk[0]);
                self.operate(&["restore", "--exclude=node2,node3", "--yes"], point, None);
                self.on_disk[0]
            }
        };
        if point.is_none() {
            (self.promised, self.promise) = (None, None);
            self.check();
            assert!(!self.oracle.lost.contains(&returns), "the {verb} has missed its target");
        }
    }

    /// Deletes every copy of one revision from the bucket, once the bucket also has a later segment.
    fn drop_segment(&mut self) {
        let [dropped, _] = [(); 2].map(|()| {
            let write = self.ledger.next_write();
            eventually("a segment", || {
                self.cluster.all(flush);
                (self.in_bucket() >= write).then_some(())
            });
            self.ledger.acknowledged()[&write].revision
        });
        let copies = self.segments().into_iter().filter(|(name, _)| name.contains(dropped));
        // A running server could upload the segment again.
        self.power_off(&self.with_disk(&[Disk::Intact]));
        copies.for_each(|(_, path)| fs::remove_file(path).unwrap());
        self.promised = None;
        self.may_have_gap = true;
    }

    fn disturb(&mut self, verb: &str, node: usize) {
        match verb {
            "crash-etcd" => drop(self.cluster[node].signal_child(Signal::SIGKILL)),
            "crash-launcher" => self.cluster[node].kill_launcher(),
            "delete-data" => {
                self.cluster[node].stop();
                delete_dir(self.cluster[node].etcd_dir());
            }
            "freeze" => {
                let etcd = self.cluster[node].signal_child(Signal::SIGSTOP);
                self.cluster[node].signal(Signal::SIGSTOP);
                std::thread::sleep(OUTAGE);
                self.cluster[node].signal(Signal::SIGCONT);
                let _ = kill(Pid::from_raw(etcd), Signal::SIGCONT);
            }
            "cut" => {
                self.cluster.network().isolate(node);
                std::thread::sleep(OUTAGE);
                self.cluster.network().heal();
            }
            "split" => {
                self.cluster.network().isolate(node);
                self.cluster[node].stop();
                self.cluster[node].run_server_with(&["--cluster-reset"]).succeeds();
                self.allow_loss_after(self.ledger.next_write());
                self.cluster[node].start_ready();
                self.cluster.network().heal();
                self.cluster.all(|side| side.hint(ErrorCode::ClusterConflict, ""));
            }
            "clone" => {
                let mut clone = Node::new(&Etcd::usual());
                clone.host = self.cluster.add_host();
                let original = &self.cluster[node];
                (clone.name, clone.ports) = (original.name.clone(), original.ports.clone());
                clone.args = original.args.iter().filter(|arg| !arg.starts_with("--server=")).cloned().collect();
                copy_dir(&original.data_dir, &clone.data_dir);
                clone.run_server().fails(ErrorCode::MemberCloned, &[]);
            }
            _ => panic!("unknown step: {verb}"),
        }
    }
}
