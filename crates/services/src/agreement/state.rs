//! What a server knows about the agreement of the members. The part that outlives the process is in `agreement.json`.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_api::status::AgreementStatus;
use quorate_base::datadir::DataDir;
use quorate_base::error::ErrorReport;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_base::version::EtcdVersion;
use quorate_etcd::child::handle::ChildStatus;
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::agreement_file::{self, AgreementRecord};
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_log::DataLog;
use quorate_plan::agreement::Verdict;
use quorate_plan::cluster_record::MemberIdentity;
use quorate_plan::compaction_check::MIN_COMPARED_VERSION;
use quorate_plan::data_split::DataSplit;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::membership::ListedMember;
use quorate_plan::witness::CopyRecord;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AgreementState {
    pub record: AgreementRecord,
    /// This server's member.
    pub own: MemberIdentity,
    /// True if a quorum has contradicted this member's revision in the last poll. That is not proof yet.
    pub is_contradicted: bool,
    /// The number of times that the member has copied its data since the server started, as far as `record` shows it.
    pub copies: u64,
    /// True if another task is waiting for a comparison of the hashes.
    pub wants_hashes: bool,
    /// The result of the last comparison of the hashes, and when it ended.
    pub last_hashes: Option<(Verdict, Instant)>,
    /// The number of marks that the server has last tried to store beside its backups.
    pub attempted_marks: usize,
    /// The split that the server has last tried to store beside its backups.
    pub attempted_split: Option<DataSplit>,
}

impl AgreementState {
    /// Checks whether the server has tried to store all of its marks, and its split, beside its backups.
    pub(super) fn has_attempted_to_store(&self) -> bool {
        self.attempted_marks >= self.record.marks.len()
            && (self.record.split.is_none() || self.attempted_split == self.record.split)
    }

    /// Checks whether this server's member has been proven to be wrong.
    pub(crate) fn is_marked(&self) -> bool {
        self.record.marks_on(&self.own).next().is_some()
    }

    /// Returns the record of this server's member, if it is a copy. A restore creates members that are not.
    pub(super) fn own_copy(&self) -> Option<&CopyRecord> {
        self.record.copy.as_ref().filter(|copy| copy.member_id.is_empty() || copy.member_id == self.own.member_id)
    }

    /// Checks whether this member's changes must be neither recorded nor uploaded.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_contradicted || self.is_marked()
    }
}

/// The shared state of the comparisons.
#[derive(Debug)]
pub struct AgreementService {
    data: DataDir,
    pub(crate) state: watch::Sender<AgreementState>,
    /// The connections that have worked in the last poll, by member ID.
    pub(super) clients: Mutex<BTreeMap<String, EtcdClient>>,
    /// What the other servers have last reported, by member ID.
    pub(super) reports: Mutex<BTreeMap<String, AgreementStatus>>,
    pub(super) log: DataLog,
    /// The version of this server's etcd, or `None` if it runs another datastore or none.
    etcd_version: Option<EtcdVersion>,
    unlogged: Mutex<UnloggedCopies>,
}

/// The copies that etcd's log does not show.
#[derive(Debug, Default)]
struct UnloggedCopies {
    count: u64,
    /// The generation of the etcd process whose metrics were last read, and the Raft snapshots that it had received.
    last_sample: (u64, u64),
}

impl AgreementService {
    /// Loads what the server remembers. Call this before etcd is started. This blocks.
    #[must_use]
    pub fn load(data: &DataDir, child: &watch::Receiver<ChildStatus>, etcd_version: Option<EtcdVersion>) -> Self {
        let cluster = record_file::load(data).ok().flatten();
        let record = agreement_file::load_at_start(data, cluster.as_ref());

        let cluster = cluster.unwrap_or_default();
        let unlogged = UnloggedCopies { count: u64::from(cluster.joining.is_some()), ..UnloggedCopies::default() };

        let own = MemberIdentity { cluster_id: cluster.cluster_id, member_id: cluster.member_id };
        let state = AgreementState { record, own, ..AgreementState::default() };
        Self {
            data: data.clone(),
            state: watch::Sender::new(state),
            clients: Mutex::default(),
            reports: Mutex::default(),
            log: child.borrow().data_log.clone(),
            etcd_version,
            unlogged: Mutex::new(unlogged),
        }
    }

    /// Notes that the etcd process `generation` has received `count` Raft snapshots, according to its metrics.
    pub(super) fn note_counted_snapshots(&self, generation: u64, count: u64) {
        let mut unlogged = self.unlogged.lock();
        if count > 0 && (generation, count) > unlogged.last_sample {
            unlogged.last_sample = (generation, count);
            unlogged.count += 1;
        }
    }

    /// Forgets with whom this member has agreed, if it has copied its data again. Returns the number of copies since
    /// the server started.
    pub(super) fn follow_copies(&self) -> u64 {
        let copies = self.unlogged.lock().count + self.log.events().applied_snapshots;
        self.state.send_if_modified(|state| {
            let is_new = state.copies < copies;
            if is_new {
                state.copies = copies;
                state.record.copy = Some(CopyRecord::default());
            }
            is_new
        });
        copies
    }

    /// Changes the record of this member if it is a copy, and if the server has still seen only `copies` copies.
    pub(super) async fn update_copy(&self, copies: u64, change: impl FnOnce(&mut CopyRecord)) {
        let has_changed = self.update(|state| {
            let is_current = state.copies == copies && state.own_copy().is_some();
            if let Some(copy) = state.record.copy.as_mut().filter(|_| is_current) {
                change(copy);
            }
        });
        if has_changed {
            self.save_or_log().await;
        }
    }

    /// Returns all marks that this server knows of.
    pub(crate) fn marks(&self) -> Vec<DoubtMark> {
        self.state.borrow().record.marks.clone()
    }

    /// Checks whether a mark says that `member_id` has wrong data.
    pub(crate) fn is_marked(&self, member_id: &str) -> bool {
        let state = self.state.borrow();
        state.record.marks.iter().any(|mark| mark.is_about(&state.own.cluster_id, member_id))
    }

    /// Returns what the server of each of `members` has last reported, by member ID. `own_name` is the name of this
    /// server's member.
    pub(crate) fn reports_of(&self, own_name: &str, members: &[ListedMember]) -> BTreeMap<String, AgreementStatus> {
        let report_of = |member: &ListedMember| {
            let report =
                if member.name == own_name { self.status() } else { self.reports.lock().get(&member.id)?.clone() };
            Some((member.id.clone(), report))
        };
        members.iter().filter_map(report_of).collect()
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.state.borrow().is_in_doubt()
    }

    /// Returns what the other servers need to know.
    #[must_use]
    pub fn status(&self) -> AgreementStatus {
        let Some(version) = self.etcd_version else { return AgreementStatus::default() };
        self.follow_copies();

        let events = self.log.events();
        let why_uncompared = if version < MIN_COMPARED_VERSION {
            Some(format!("its etcd is older than {MIN_COMPARED_VERSION}"))
        } else {
            (!events.is_available).then(|| "its etcd does not write a JSON log of the level info to stderr".to_owned())
        };

        let state = self.state.borrow();
        let marks = state.record.marks.iter().filter(|mark| mark.cluster_id == state.own.cluster_id);
        AgreementStatus {
            agreed: state.record.agreed_for(&state.own),
            compactions: events.compactions,
            member_id: state.own.member_id.clone(),
            stored_hashes: Some(if why_uncompared.is_none() { events.stored_hashes } else { Vec::new() }),
            why_uncompared,
            copy: state.own_copy().cloned(),
            split: state.record.split.clone(),
            marks: marks.cloned().collect(),
        }
    }

    /// Changes the state, and notifies its receivers if that has made a difference.
    pub(crate) fn update(&self, change: impl FnOnce(&mut AgreementState)) -> bool {
        self.state.send_if_modified(|state| {
            let before = state.clone();
            change(state);
            *state != before
        })
    }

    /// Changes the record, and writes it. A failure is only logged, because the other servers and the backups have the
    /// marks too.
    pub(crate) async fn update_record(&self, change: impl FnOnce(&mut AgreementRecord)) {
        if self.update(|state| change(&mut state.record)) {
            self.save_or_log().await;
        }
    }

    async fn save_or_log(&self) {
        if let Err(report) = self.save().await {
            log_failure!(warn, report, "cannot record the result of comparing the members");
        }
    }

    pub(super) async fn save(&self) -> Result<(), ErrorReport> {
        let data = self.data.clone();
        let state = self.state.subscribe();
        let saved = blocking(move || agreement_file::save(&data, || state.borrow().record.clone())).await;
        saved.map_err(|lost| ErrorReport::of(&lost))?.map_err(|error| ErrorReport::of(&error))
    }
}
