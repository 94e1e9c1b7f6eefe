//! Reads and updates `server/agreement.json`, in which a server remembers when its member last agreed with a quorum,
//! whether that member is a copy, and which members have had wrong data.
//!
//! If the file is lost, the server learns the marks again from its backups and from the other servers. Its member then
//! counts as a copy. The last agreement is unknown too, so a later mark may cover backups that were still correct.

use std::path::PathBuf;

use parking_lot::Mutex;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PRIVATE_FILE_MODE, WriteError};
use quorate_base::host;
use quorate_base::text::{escape_control, json_file};
use quorate_plan::agreement::DataDifference;
use quorate_plan::cluster_record::{ClusterRecord, MemberIdentity};
use quorate_plan::data_split::{DataSplit, DisputedMember};
use quorate_plan::doubt::{self, AgreedPoint, DoubtMark};
use quorate_plan::witness::{self, CopyRecord};
use serde::{Deserialize, Serialize};

use crate::data_state::has_data;

const FORMAT_VERSION: u32 = 1;
const MAX_ABANDONED_SPLITS: usize = 16;

/// What a server remembers about the comparisons of the members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgreementRecord {
    /// The member that `agreed` is about.
    pub member: MemberIdentity,
    pub agreed: Option<AgreedPoint>,
    /// True if etcd's check at startup has found a difference, but this member was not the wrong member. The check
    /// would fail again, so quorate makes its own comparison after the next start.
    pub skips_initial_check: bool,
    pub marks: Vec<DoubtMark>,
    /// Set if the member has joined, or has received a Raft snapshot.
    pub copy: Option<CopyRecord>,
    /// The last difference between members that no quorum could settle. It may have ended since.
    pub split: Option<DataSplit>,
    /// The splits that were still open when a restore or a reset replaced their cluster, oldest first. The retired data
    /// is still on one of their sides.
    pub abandoned_splits: Vec<DataSplit>,
    /// The time of the last split for which this server has placed its holds.
    pub held_split_ms: Option<u64>,
}

impl AgreementRecord {
    /// Returns the last point at which `member` has agreed with a quorum, if that is known.
    #[must_use]
    pub fn agreed_for(&self, member: &MemberIdentity) -> Option<AgreedPoint> {
        if self.member == *member { self.agreed } else { None }
    }

    /// Returns when the split was found, if this server has yet to place its holds.
    #[must_use]
    pub fn unheld_split(&self) -> Option<u64> {
        self.split.as_ref().map(|split| split.found_ms).filter(|found_ms| self.held_split_ms != Some(*found_ms))
    }

    /// Makes `split` refer to the cluster that is serving. It sets aside the split of a cluster that has been replaced,
    /// and reopens it if an undo has brought that cluster back.
    pub fn follow_cluster(&mut self, cluster_id: &str) {
        self.abandoned_splits.extend(self.split.take_if(|split| split.cluster_id != cluster_id));
        if let Some(index) = self.abandoned_splits.iter().position(|split| split.cluster_id == cluster_id) {
            let reopened = self.abandoned_splits.remove(index);
            self.split.get_or_insert(reopened);
        }

        let excess = self.abandoned_splits.len().saturating_sub(MAX_ABANDONED_SPLITS);
        self.abandoned_splits.drain(..excess);
    }

    /// Returns the members of the cluster `cluster_id` that are on a side of a split that nothing has settled.
    #[must_use]
    pub fn disputed_members(&self, cluster_id: &str) -> Vec<DisputedMember> {
        let split = self.split.iter().chain(&self.abandoned_splits).find(|split| split.cluster_id == cluster_id);
        split.map_or_default(|split| split.disputed_members(0, &self.marks))
    }

    /// Returns the marks that are about `member`.
    pub fn marks_on<'a>(&'a self, member: &'a MemberIdentity) -> impl Iterator<Item = &'a DoubtMark> {
        self.marks.iter().filter(|mark| mark.is_about(&member.cluster_id, &member.member_id))
    }
}

#[derive(Serialize, Deserialize)]
struct AgreementFile {
    version: u32,
    #[serde(flatten)]
    record: AgreementRecord,
}

/// Held from reading the file until writing it, because several tasks update it.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

fn path(data: &DataDir) -> PathBuf {
    data.server().join("agreement.json")
}

/// Returns what the server remembers, which is nothing if the file is missing. This blocks.
#[must_use]
pub fn load(data: &DataDir) -> AgreementRecord {
    match host::read_versioned::<AgreementFile>(&path(data), FORMAT_VERSION) {
        Ok(file) => file.map_or_default(|file| file.record),
        Err(_) => AgreementRecord { copy: Some(CopyRecord::default()), ..AgreementRecord::default() },
    }
}

/// Returns what the server remembers before its etcd starts. `cluster` is its cluster record. This blocks.
#[must_use]
pub fn load_at_start(data: &DataDir, cluster: Option<&ClusterRecord>) -> AgreementRecord {
    let mut record = load(data);
    if !path(data).exists() && witness::has_lost_record(cluster, has_data(data)) {
        record.copy = Some(CopyRecord::default());
    }
    record
}

/// Records that the member may have copied its data while quorate did not run it. This blocks.
pub fn record_copy(data: &DataDir) -> Result<(), WriteError> {
    save(data, || AgreementRecord { copy: Some(CopyRecord::default()), ..load(data) })
}

/// Writes the record that `current` returns once no other write is in progress. This blocks.
pub fn save(data: &DataDir, current: impl FnOnce() -> AgreementRecord) -> Result<(), WriteError> {
    let _only = UPDATE_LOCK.lock();
    let file = AgreementFile { version: FORMAT_VERSION, record: current() };
    durable::write_if_changed(&path(data), &json_file(&file), PRIVATE_FILE_MODE).map(drop)
}

/// Returns how the member in `record` has been found to differ from a quorum, if it has. This blocks.
#[must_use]
pub fn difference_of(data: &DataDir, record: &ClusterRecord) -> Option<DataDifference> {
    doubt::difference_of(&load(data).marks, &record.cluster_id, &record.member_id)
}

/// Returns a warning about `subject`, which is the data of the member in `record`, if that member is on one side of a
/// split that nothing has settled. This blocks.
#[must_use]
pub fn split_warning(data: &DataDir, record: &ClusterRecord, subject: &str) -> Option<String> {
    let disputed = load(data).disputed_members(&record.cluster_id);
    let own = disputed.iter().find(|one| one.mark.member_id == record.member_id)?;
    Some(escape_control(&format!(
        "{subject} may be wrong, because it differed from the data of {}, and no quorum has shown which was right",
        own.opponents.join(" and ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_is_set_aside_by_a_restore_and_reopened_by_an_undo() {
        let sides = vec![vec!["a".to_owned()], vec!["b".to_owned()]];
        let difference = DataDifference::Values;
        let split = DataSplit { cluster_id: "old".to_owned(), sides, difference, found_ms: 1, suspects: Vec::new() };
        let open = AgreementRecord { split: Some(split.clone()), ..AgreementRecord::default() };

        let mut record = open.clone();
        record.follow_cluster("new");
        assert_eq!((&record.split, &record.abandoned_splits), (&None, &vec![split]));
        record.follow_cluster("old");
        assert_eq!(record, open);
    }

    #[test]
    fn unreadable_file_makes_the_member_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        std::fs::create_dir(data.server()).unwrap();
        assert_eq!(load(&data).copy, None);

        std::fs::write(path(&data), "{").unwrap();
        assert_eq!(load(&data).copy, Some(CopyRecord::default()));
    }
}
