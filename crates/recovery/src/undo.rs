//! The prepare step of `--undo-reset`, which returns to the newest or a named retired directory and retires the data in
//! use.

use std::fs::File;
use std::path::PathBuf;

use quorate_base::clock;
use quorate_base::durable::DirError;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::raft::LogPosition;
use quorate_boltdb::database::LengthCheck;
use quorate_etcd::data_state::database_version;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::etcd_version;
use quorate_plan::etcd_version::DataVersionFacts;
use quorate_plan::incarnation::Incarnation;
use quorate_plan::revision::{RESTART_WATCHERS_WARNING, RevisionBump};
use quorate_snapshot::inspect;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::pinned_database::PinnedDatabase;
use quorate_snapshot::verify::VerifyError;
use quorate_sql::datastore;

use crate::error::ResetError;
use crate::journal::{OperationKind, RecoveryJournal, RecoveryPaths};
use crate::operation::{PreparedData, RecoveryOperation};
use crate::report::RecoveryReport;
use crate::{retired, survey, workspace};

impl RecoveryOperation<'_> {
    /// Finds and verifies the retired data to return to, and creates the directory for the journal.
    pub(crate) async fn prepare_undo(&mut self) -> Result<PreparedData, AppError> {
        let prepared = self.plan_undo().await?;
        self.data.prepare_dir(&prepared.journal.work)?;
        // `etcd-user` may have been set since the data was retired, and the gate runs before a normal start would
        // change the owner.
        if let Some(staged) = workspace::staged(self.data, &prepared.journal)? {
            self.data.chown_if_ours(&staged)?;
        }
        Ok(prepared)
    }

    /// Finds and verifies the retired data to return to, without changing anything.
    pub(crate) async fn plan_undo(&mut self) -> Result<PreparedData, AppError> {
        let data = self.data;
        let mut paths = RecoveryPaths::of(data, clock::unix_seconds(clock::now()))?;
        let wanted = self.options.action.undo_target();
        let (aside, held) = retired::find(data, wanted)?.ok_or_else(|| self.no_such_data(wanted))?;
        paths.staged.clone_from(&aside.path);
        paths.work = data.restore();

        let before = crate::record_in_use::load(data)?;
        let epoch = before.as_ref().map_or(1, |cluster| cluster.epoch + 1);
        let labelled = retired::read_record(&held.dir)?;
        let member = held.member()?;
        let missing = || DirError::Replaced(member.path().to_path_buf());
        let database = datastore::etcd_database(self.data, &member)?.ok_or_else(missing)?;

        let last = labelled.as_ref().and_then(|cluster| cluster.etcd_version);
        // The data returns with its own version of etcd, even if the server has been upgraded since.
        let wanted = self.config.etcd.version.or(last.max(database_version(&database)));
        self.switch_etcd(self.program.other_for_data(self.config, wanted).await?);
        if let Some(last) = last {
            etcd_version::check(last, self.program.version, &DataVersionFacts::default())?;
        }

        let (size, inspection) = self.verify_retired_database(database, member.path().join("snap/db")).await?;

        let mut notes = Vec::new();
        let mut bump = self.revision_bump(OperationKind::Undo, inspection.revision, &mut notes)?;
        // A member of a larger etcd cluster must keep the same revisions as the other members.
        let is_etcd = self.program.datastore().is_etcd();
        let is_alone = !is_etcd || labelled.as_ref().is_some_and(|cluster| cluster.servers.len() == 1);
        if !is_alone && !bump.is_none() {
            bump = RevisionBump::NONE;
            notes.push(RESTART_WATCHERS_WARNING.into());
        }

        let old = if retired::is_in_use(self.data) { paths.old.clone() } else { None };
        let bumped = bump.apply(inspection.revision)?;
        let report = RecoveryReport {
            kind: Some(OperationKind::Undo),
            notes,
            from: Some(aside.path.clone()),
            old,
            members_before: labelled.as_ref().map_or(0, ClusterRecord::member_count),
            returns_to: labelled.as_ref().map(|labelled| labelled.cluster_id.clone()),
            size,
            revision: if bump.is_none() { None } else { Some((inspection.revision, bumped)) },
            has_kubernetes_keys: inspection.has_kubernetes_keys,
            ..RecoveryReport::default()
        };

        let labelled = labelled.unwrap_or_default();
        // The returning data starts an incarnation that is later than the incarnation being undone.
        let lives = incarnations_after_undo(&labelled, before.as_ref());
        let left_behind = before.as_ref().map(|before| survey::servers_left_behind(self.config, data, before));
        let former_servers = left_behind.unwrap_or_default();
        let after = ClusterRecord { epoch, lives, former_servers, ..labelled };

        let mut journal = RecoveryJournal::begin(OperationKind::Undo, clock::rfc3339(clock::now()), paths, after);
        journal.before = before;
        Ok(PreparedData { journal, report, member: member.id()?, pending_bump: bump })
    }

    fn no_such_data(&self, wanted: Option<&str>) -> ResetError {
        let Some(wanted) = wanted else { return ResetError::NoEarlierData(self.data.db()) };
        let known = retired::list(self.data);
        let commands = known.iter().filter_map(|aside| aside.command(&self.config.invocation)).collect();
        ResetError::UnknownData { wanted: wanted.to_owned(), dir: self.data.db(), commands }
    }

    /// Checks that the database is intact. Returns its size and its summary.
    async fn verify_retired_database(&self, file: File, bolt: PathBuf) -> Result<(u64, DatabaseSummary), AppError> {
        let mut checking = self.start_check("verifying the old data");
        let checked = blocking(move || {
            let held = PinnedDatabase::of(file, &bolt)?;
            let inspected = inspect::inspect(&held, held.size(), LengthCheck::Exact, &mut checking);
            Ok::<_, AppError>((held.size(), inspected.map_err(|error| VerifyError::of(error, &bolt, None))?))
        });
        checked.await?
    }
}

/// Returns the cluster's earlier incarnations after the data described by `labelled` has replaced the data described by
/// `before`.
///
/// The returning data contains nothing from the incarnations that came after it, but still contains the logs of its own
/// predecessors.
fn incarnations_after_undo(labelled: &ClusterRecord, before: Option<&ClusterRecord>) -> Vec<Incarnation> {
    let mut lives = labelled.lives.clone();
    for life in before.into_iter().flat_map(|before| before.incarnations_after(None)) {
        if let Some(known) = lives.iter_mut().find(|known| known.cluster_id == life.cluster_id) {
            // Take over the end time. For the incarnation being undone, that time is still unset, so it is recorded
            // later in this operation.
            known.ended = life.ended;
            known.ended_since_boot = life.ended_since_boot;
        } else {
            let ended_at = Some(LogPosition::default());
            lives.push(Incarnation { ended_at, restored: None, is_undone: true, ..life });
        }
    }
    lives.retain(|life| life.cluster_id != labelled.cluster_id);
    lives
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_comes_back_lacks_the_lives_that_followed_it() {
        let at = |index| Some(LogPosition { term: 2, index });
        let life = |cluster_id: &str, ended_at, ended| Incarnation {
            epoch: 1,
            cluster_id: cluster_id.into(),
            ended_at,
            ended,
            ..Incarnation::default()
        };
        let record = |cluster_id: &str, lives| ClusterRecord {
            epoch: 1,
            cluster_id: cluster_id.into(),
            lives,
            ..ClusterRecord::default()
        };
        let (first, second) = (record("c1", vec![]), record("c2", vec![life("c1", at(50), Some(100))]));
        let undone = incarnations_after_undo(&first, Some(&second));
        assert_eq!(undone, [Incarnation { is_undone: true, ..life("c2", Some(LogPosition::default()), None) }]);
        // Undo the undo. The second cluster was restored or reset from the first, which now ends again.
        let first = record("c1", undone);
        assert_eq!(incarnations_after_undo(&second, Some(&first)), [life("c1", at(50), None)]);
    }
}
