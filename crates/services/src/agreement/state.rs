//! What a server knows about the agreement of the members. The part that outlives the process is in `agreement.json`.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_api::status::AgreementStatus;
use quorate_base::datadir::DataDir;
use quorate_base::error::ErrorReport;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::agreement_file::{self, AgreementRecord};
use quorate_etcd::cluster::record_file;
use quorate_etcd::compaction_hashes;
use quorate_plan::agreement::{Electorate, Verdict};
use quorate_plan::cluster_record::MemberIdentity;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::membership::ListedMember;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AgreementState {
    pub record: AgreementRecord,
    /// This server's member.
    pub own: MemberIdentity,
    /// True if a quorum has contradicted this member's revision in the last poll. That is not proof yet.
    pub is_contradicted: bool,
    /// The IDs of the members that were compared, if their revisions differ and no quorum agrees.
    pub revision_split: Vec<String>,
    /// The same for their hashes.
    pub hash_split: Vec<String>,
    /// True if another task is waiting for a comparison of the hashes.
    pub wants_hashes: bool,
    /// The result of the last comparison of the hashes, and when it ended.
    pub last_hashes: Option<(Verdict, Instant)>,
    /// The number of marks that the server has last tried to store beside its backups.
    pub attempted_marks: usize,
}

impl AgreementState {
    /// Checks whether this server's member has been proven to be wrong.
    pub(crate) fn is_marked(&self) -> bool {
        self.record.marks_on(&self.own).next().is_some()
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
}

impl AgreementService {
    /// Loads what the server remembers. Call this before etcd is started. This blocks.
    #[must_use]
    pub fn load(data: &DataDir) -> Self {
        compaction_hashes::clear();

        let cluster = record_file::load(data).ok().flatten().unwrap_or_default();
        let own = MemberIdentity { cluster_id: cluster.cluster_id, member_id: cluster.member_id };
        let state = AgreementState { record: agreement_file::load(data), own, ..AgreementState::default() };
        Self { data: data.clone(), state: watch::Sender::new(state), clients: Mutex::default() }
    }

    /// Returns all marks that this server knows of.
    pub(crate) fn marks(&self) -> Vec<DoubtMark> {
        self.state.borrow().record.marks.clone()
    }

    pub(super) fn electorate(&self, cluster_id: &str, voters: &[ListedMember]) -> Electorate {
        let marks = self.marks();
        let marked = voters.iter().filter(|voter| marks.iter().any(|mark| mark.is_about(cluster_id, &voter.id)));
        Electorate { voters: voters.len(), marked: marked.map(|voter| voter.id.clone()).collect() }
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.state.borrow().is_in_doubt()
    }

    /// Returns what the other servers need to know.
    #[must_use]
    pub fn status(&self) -> AgreementStatus {
        let state = self.state.borrow();
        let marks = state.record.marks.iter().filter(|mark| mark.cluster_id == state.own.cluster_id);
        AgreementStatus {
            agreed: state.record.agreed_for(&state.own),
            compactions: compaction_hashes::recent(),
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
    pub(super) async fn update_record(&self, change: impl FnOnce(&mut AgreementRecord)) {
        if self.update(|state| change(&mut state.record))
            && let Err(report) = self.save().await
        {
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
