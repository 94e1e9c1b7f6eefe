//! The steps in which one member has wrong data, which must never reach a restore once it has been detected.

use std::collections::BTreeMap;

use quorate_base::error::ErrorCode;
use serde_json::Value;

use super::draw;
use super::ledger::{WriteId, local_head};
use super::oracle::accused_member;
use super::world::{DamagedMember, DamagedSnapshot, World};
use crate::archive::put;
use crate::cluster::wrong_data::wait_for_witnesses;
use crate::kit::events::lines_of;
use crate::kit::s3::Store;
use crate::kit::{Node, divergence, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from_url};

/// The reasons for which a new machine may refuse a bucket whose newest backups are doubtful. The last two occur if the
/// operator tries the wrong one of several saved tokens.
const EXPECTED_REFUSALS: [ErrorCode; 5] = [
    ErrorCode::NewestStateMissing,
    ErrorCode::SnapshotEmpty,
    ErrorCode::NoGoodSnapshot,
    ErrorCode::WrongToken,
    ErrorCode::SnapshotKeyMissing,
];

pub fn member_id(node: &Node) -> u64 {
    u64::from_str_radix(&node.member_id(), 16).unwrap()
}

/// Returns the status of each snapshot in the bucket by its name, or `None` if the listing fails.
fn snapshots_in_bucket(node: &Node) -> Option<BTreeMap<String, String>> {
    let listing: Value =
        serde_json::from_str(&node.quorate(&["etcd-snapshot", "ls", "--s3", "-o", "json"]).out).ok()?;
    let entry = |item: &Value| Some((item["name"].as_str()?.to_owned(), item["status"].as_str()?.to_owned()));
    listing["items"].as_array()?.iter().map(entry).collect()
}

impl World {
    /// Makes a member lose some writes that it has applied, so that its revision is too low.
    pub fn lose_writes(&mut self, victim: Option<&str>) {
        let damaged = self.choose_victim(victim);
        let node = damaged.node;
        let was_leader = self.leader() == node;

        // The wrong member would acknowledge transactions whose comparison fails on the other members.
        self.ledger.avoid(Some(node));
        self.cluster[node].stop();
        let older = divergence::copy_database(&self.cluster[node]);

        self.cluster[node].start_ready();
        let lost = self.ledger.next_write();
        eventually("the victim to apply a write", || {
            local_head(&self.cluster[node].access()).filter(|head| *head >= lost)
        });
        self.cluster[node].stop();

        divergence::lose_writes(&self.cluster[node], &older);
        self.oracle.damaged_members.insert(damaged.member_ids[node]);
        self.cluster[node].start();
        eventually("the victim to serve its wrong data", || {
            (self.has_retired_data(&damaged) || local_head(&self.cluster[node].access()).is_some()).then_some(())
        });

        if was_leader {
            self.return_leadership(&damaged);
        }
        self.damaged = Some(damaged);
    }

    /// Changes a value on the disk of a running member, which keeps its roles and its revision.
    pub fn change_value(&mut self, victim: Option<&str>) {
        let mut damaged = self.choose_victim(victim);
        let node = &self.cluster[damaged.node];
        let canary = self.ledger.write_canary(node);

        self.oracle.damaged_members.insert(damaged.member_ids[damaged.node]);
        divergence::change_value(node, &canary.value, &canary.value.replace("intact", "broken"));

        damaged.canary = Some(canary);
        self.damaged = Some(damaged);
    }

    /// Takes the newest snapshot on the damaged member, unless that member is replaced first.
    pub fn back_up_damaged_member(&mut self) {
        let mut damaged = self.damaged.take().expect("backup-damaged follows lose-writes or change-value");
        damaged.snapshot = self.upload_damaged_snapshot(&damaged);
        if damaged.snapshot.is_none() {
            println!("  the member was replaced before its snapshot reached the bucket");
        }
        self.damaged = Some(damaged);
    }

    /// Waits until the damaged member has been replaced and the bucket has good backups again. `check` selects which
    /// check finds a changed value.
    pub fn wait_until_replaced(&mut self, check: Option<&str>) {
        let damaged = self.damaged.take().expect("replaced follows lose-writes or change-value");
        let node = damaged.node;
        let wrong_id = damaged.member_ids[node];

        if let Some(canary) = &damaged.canary {
            let drawn = ["restart", "compaction"][draw(("check", self.oracle.damaged_members.len()), 2)];
            let check = check.unwrap_or(drawn);
            println!("  the changed value is found by a {check}");
            match check {
                "restart" => {
                    self.cluster[node].stop();
                    self.cluster[node].start();
                }
                "compaction" => {
                    self.healthy_server(&damaged).etcdctl(&["compaction", &canary.revision.to_string()]);
                }
                "overwrite" => {
                    let healthy = self.healthy_server(&damaged);
                    let restored = put(healthy, &canary.key, &canary.value);
                    healthy.etcdctl(&["compaction", &restored.to_string()]);
                }
                _ => panic!("unknown check: {check}"),
            }
        } else {
            let names_victim = |log: &String| {
                lines_of(log, "member-differs").into_iter().any(|line| accused_member(line) == Some(wrong_id))
            };
            eventually("the wrong member to be named", || self.logs_since(&damaged).into_iter().find(names_victim));
        }
        self.cluster[node].wait_event_from(damaged.log_offsets[node], "data-retired", &[]);

        // Copy the bucket as early as possible, because newer backups would hide a missing mark.
        if let Some(snapshot) = &damaged.snapshot {
            eventually(&format!("{} to be marked as corrupt", snapshot.name), || {
                let snapshots = snapshots_in_bucket(self.healthy_server(&damaged))?;
                (snapshots.get(&snapshot.name)? == "corrupt").then_some(())
            });
        }
        let early_bucket = self.copy_bucket();

        self.cluster[node].wait_ready();
        self.wait_for_voters();
        for (index, server) in self.cluster.nodes().iter().enumerate().filter(|(_, server)| server.is_started()) {
            let is_replaced = member_id(server) != damaged.member_ids[index];
            assert_eq!(is_replaced, index == node, "whether {} has a new member ID", server.name);
        }
        self.ledger.avoid(None);

        // The mark may also cover the backups from before the damage, so rely only on newer backups.
        eventually("a good snapshot after the repair", || {
            snapshots_in_bucket(&self.cluster[node])?.into_iter().find(|(name, status)| {
                name.starts_with("after-repair") && status == "good" && !damaged.earlier_snapshots.contains(name)
            })
        });
        self.backed_up = damaged.earlier_write;
        if self.is_streaming {
            self.wait_until_protected();
        }

        for log in self.logs_since(&damaged) {
            let went_back = log.lines().find(|line| line.contains(ErrorCode::EtcdWentBack.name()));
            assert_eq!(went_back, None, "one member has spoken for the cluster");
            assert!(!log.contains("alarm-corrupt"), "the healthy members have stopped accepting writes");
        }
        self.check_doubtful_bucket(&early_bucket, damaged.snapshot.as_ref().map(|snapshot| snapshot.write));
        self.check();
    }

    /// Selects the member to damage, and records the state before the damage. Without `victim`, the seed decides.
    fn choose_victim(&self, victim: Option<&str>) -> DamagedMember {
        let nodes = self.cluster.nodes();
        assert!(self.damaged.is_none(), "only one member may have wrong data at a time");
        assert!(self.database.is_none() && nodes.len() >= 3, "wrong data needs three etcd members");
        self.wait_for_voters();
        wait_for_witnesses(&self.cluster);

        let leader = self.leader();
        let is_uploading = |node: &Node| node.status_json()["archive"]["is_uploading"] == true;
        let uploader = self.is_streaming.then(|| eventually("an uploader", || nodes.iter().position(is_uploading)));
        let others: Vec<usize> = (0..nodes.len()).filter(|node| *node != leader && Some(*node) != uploader).collect();

        let round = self.oracle.damaged_members.len();
        let roles: &[&str] = if self.is_streaming { &["leader", "uploader", "other"] } else { &["leader", "other"] };
        let role = victim.unwrap_or(roles[draw(("victim", round), roles.len())]);
        let node = match role {
            "leader" => leader,
            "uploader" => uploader.expect("no server uploads the archive with these settings"),
            "other" => others[draw(("other", round), others.len())],
            digit => digit.parse::<usize>().unwrap_or_else(|_| panic!("unknown victim: {digit}")) - 1,
        };
        println!("  the victim is {} ({role})", nodes[node].name);

        let snapshots = eventually("the snapshots in the bucket", || snapshots_in_bucket(&nodes[node]));
        DamagedMember {
            node,
            member_ids: self.cluster.all(member_id),
            log_offsets: nodes.iter().map(Node::log_end).collect(),
            earlier_snapshots: snapshots.into_keys().collect(),
            earlier_write: self.ledger.next_write(),
            canary: None,
            snapshot: None,
        }
    }

    /// Waits until every running server sees all servers as voters.
    pub fn wait_for_voters(&self) {
        let nodes = self.cluster.nodes();
        let sees_all = |node: &Node| !node.is_started() || node.sees_voters(nodes.len());
        eventually("all voters", || nodes.iter().all(sees_all).then_some(()));
    }

    fn leader(&self) -> usize {
        let leader = eventually("a leader", || self.cluster.leader());
        self.cluster.nodes().iter().position(|node| node.name == leader.name).unwrap()
    }

    fn healthy_server(&self, damaged: &DamagedMember) -> &Node {
        &self.cluster[(damaged.node + 1) % self.cluster.nodes().len()]
    }

    /// Returns what each server has logged since just before the damage.
    fn logs_since(&self, damaged: &DamagedMember) -> Vec<String> {
        self.cluster.nodes().iter().zip(&damaged.log_offsets).map(|(node, offset)| node.log_from(*offset)).collect()
    }

    fn has_retired_data(&self, damaged: &DamagedMember) -> bool {
        let log = self.cluster[damaged.node].log_from(damaged.log_offsets[damaged.node]);
        !lines_of(&log, "data-retired").is_empty()
    }

    /// Makes the damaged member the leader again after its restart, unless that member is replaced first.
    fn return_leadership(&self, damaged: &DamagedMember) {
        let id = damaged.member_ids[damaged.node];
        // Only the current leader accepts the request.
        let hands_over =
            |node: &Node| node.access().ask(async |client| client.move_leader(id).await.ok().map(|_| ())).is_some();
        eventually("the victim to lead again", || {
            (self.has_retired_data(damaged) || self.cluster.nodes().iter().any(hands_over)).then_some(())
        });
    }

    /// Saves a snapshot on the damaged member, and waits until it is in the bucket. Returns `None` if the member's data
    /// is retired first, in which case the snapshot may be good or may never be uploaded.
    fn upload_damaged_snapshot(&self, damaged: &DamagedMember) -> Option<DamagedSnapshot> {
        let node = &self.cluster[damaged.node];
        let snapshot = eventually("a snapshot of the wrong data", || {
            if self.has_retired_data(damaged) {
                return Some(None);
            }
            let write = local_head(&node.access())?;
            let saved: Value =
                serde_json::from_str(&node.quorate(&["etcd-snapshot", "save", "-o", "json"]).out).ok()?;
            Some(Some(DamagedSnapshot { name: saved["name"].as_str()?.to_owned(), write }))
        })?;

        let is_uploaded = eventually("the upload of the damaged snapshot", || {
            if self.has_retired_data(damaged) {
                return Some(false);
            }
            snapshots_in_bucket(self.healthy_server(damaged))?.contains_key(&snapshot.name).then_some(true)
        });
        is_uploaded.then_some(snapshot)
    }

    /// Restores a copy of a bucket that contains doubtful backups on a new machine. The restore may be refused, but it
    /// must never produce wrong data, nor lose the write `in_damaged_snapshot` silently. With `--copy`, the plan shows
    /// the reason for which a real recovery would need `--accept-loss`.
    fn check_doubtful_bucket(&self, bucket: &Store, in_damaged_snapshot: Option<WriteId>) {
        let mut node = bare_machine();
        let restored = self.tokens.iter().rev().find_map(|token| {
            // Without the slash, a folder without good backups is tried as an object, which the test's S3 server fails
            // on.
            let ran = restore_from_url(bucket, &node, "s3://backups/prod/", token, &["--copy"]);
            let is_expected = ran.error_code().is_some_and(|code| EXPECTED_REFUSALS.contains(&code));
            assert!(ran.code == Some(0) || is_expected, "{ran:#?}");
            (ran.code == Some(0)).then_some(ran)
        });
        println!("  restoring the bucket from the time of the detection succeeded: {}", restored.is_some());
        let Some(restored) = restored else { return };

        node.start_ready();
        let present = self.ledger.ancestry(self.ledger.verify(&node.access()));
        let has_lost = in_damaged_snapshot.is_some_and(|write| !present.contains(&write));
        // If the bucket also has a gap after the restored revision, the plan reports that instead.
        let is_reported = ["had wrong data", "are missing"].iter().any(|reason| restored.out.contains(reason));
        assert!(!has_lost || is_reported, "the restore has fallen back silently: {restored:#?}");
        node.kill_launcher();
    }
}
