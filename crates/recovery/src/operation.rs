//! Replaces a server's data in a sequence of steps: check, build, swap, verify, and then commit or roll back. Start at
//! `RecoveryOperation::replace_data`.
//!
//! The data in use is not touched before the swap. Each step is recorded in the journal and can safely be repeated. If
//! an operation is interrupted, `swap::resume` finishes it or rolls it back.
//!
//! The caller must hold the lock on the data directory, and must ensure that no etcd runs on it from the swap onwards.
//! It can cancel through the [`JobControl`]. An operation never takes a lock, handles a signal, or stops a process that
//! it did not start.

use std::ops::ControlFlow;
use std::path::PathBuf;

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, system_error};
use quorate_base::job::JobControl;
use quorate_base::{clock, faults};
use quorate_boltdb::wal;
use quorate_config::Config;
use quorate_etcd::binary::{self, InstalledEtcd};
use quorate_etcd::client::ExpectedMember;
use quorate_etcd::data_state::database_version;
use quorate_etcd::settings::ListenAddresses;
use quorate_pki::seal::SealedCaBundle;
use quorate_plan::cluster_record::MemberIdentity;
use quorate_plan::history::record::RecordReason;
use quorate_plan::history::served::{DataOrigin, SkippedRevisions};
use quorate_plan::recovered::{RecoveredData, ends_previous_again};
use quorate_plan::restore as plan;
use quorate_plan::restore::JournalPhase;
use quorate_plan::restore::intent::RestoreObstacle;
use quorate_plan::revision::RevisionBump;
use quorate_plan::start::KnownSnapshot;
use quorate_snapshot::catalog::served;
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::provenance::Provenance;
use quorate_sql::datastore;

use crate::announcement::ResetAnnouncement;
use crate::build::ExpectedCluster;
use crate::database_cas::DatabaseCas;
use crate::error::ResetError;
use crate::gate::{GateInput, GateReport};
use crate::isolated_etcd::{IsolatedEtcd, IsolatedEtcdError, IsolatedProgram};
use crate::journal::{OperationKind, RecoveryJournal};
use crate::offline_snapshot::DataChange;
use crate::options::RecoveryOptions;
use crate::report::RecoveryReport;
use crate::source::SnapshotInput;
use crate::{gate, isolated_etcd, offline_snapshot, retired, revision, swap, unserved, workspace};

/// The disk space that etcd needs at startup in addition to its database, for the next WAL segment and the first
/// writes.
pub const RESERVED_FREE_BYTES: u64 = 2 * wal::SEGMENT_BYTES;

/// The device and inode numbers that identify a directory.
pub(crate) type DirId = (u64, u64);

/// A reset, restore, migration or undo on one data directory, together with all of its inputs.
pub struct RecoveryOperation<'a> {
    pub config: &'a Config,
    pub data: &'a DataDir,
    /// The program that runs on the new data.
    pub program: IsolatedProgram,
    /// The program that applies the WAL of the data in use, if it differs from `program`.
    pub previous_program: Option<IsolatedProgram>,
    pub control: &'a JobControl,
    pub options: &'a RecoveryOptions,
    /// The ID of the restore of all servers that this operation belongs to, if any.
    pub restore_all_id: Option<String>,
    /// The revision that restored data must exceed. If it is `None`, the revision of the data in use applies.
    pub revision_to_exceed: Option<i64>,
    /// The snapshot to suggest if there turns out to be no data to reset.
    pub suggested_snapshot: Option<KnownSnapshot>,
    /// The lineage from the snapshot's manifest, if this node took the snapshot. The restored server inherits it.
    pub lineage: Vec<MemberIdentity>,
    pub input: SnapshotInput,
    /// The sealed CAs from the snapshot's manifest.
    pub seal: Option<SealedCaBundle>,
    /// Where the snapshot comes from, and what its history shows about later CAs.
    pub provenance: Provenance,
    /// The CAs in the shared database that a restore replaces.
    pub database_cas: DatabaseCas,
    /// What the checks before the operation have found, for the report.
    pub warnings: Vec<String>,
    /// Identifies the `member` directory that was in place before the swap. `prepare` sets it.
    pub replaced: Option<DirId>,
    /// Keeps an etcd binary that exists only in memory executable for the duration of the operation.
    pub installed: Option<InstalledEtcd>,
    /// Tells the other servers about the operation. `prepare` sends it once the checks have passed.
    pub announcement: Option<ResetAnnouncement>,
    /// True if the first start on the new data must not create a second cluster (see `quorate_plan::recovered`).
    pub guards_first_start: bool,
}

/// The state after the prepare step. The new data is next to the data in use, and the journal records it.
#[derive(Debug)]
pub struct PreparedData {
    pub journal: RecoveryJournal,
    pub report: RecoveryReport,
    /// Identifies the `member` directory that must be in place after the swap.
    pub(crate) member: DirId,
    /// The revision bump for retired data that an undo brings back. It is applied once the data is in place, because
    /// that data is not rebuilt.
    pub(crate) pending_bump: RevisionBump,
}

/// The state after the swap. The new data is in place, and the previous data has been moved aside.
#[derive(Debug)]
pub(crate) struct SwappedData(PreparedData);

/// The state after verification. The new data has passed the gate, or has several members and so cannot be verified on
/// one server.
#[derive(Debug)]
pub(crate) struct VerifiedData(PreparedData);

impl RecoveryOperation<'_> {
    /// Runs all steps on this server alone. Any failure before the commit is rolled back.
    pub(crate) async fn replace_data(
        &mut self,
        kind: OperationKind,
        snapshot: Option<PathBuf>,
        expected: &ExpectedCluster,
    ) -> Result<RecoveryReport, AppError> {
        let act = kind.word();
        let prepared = self.prepare(kind, snapshot, expected).await;
        let prepared = prepared.map_err(|why| ResetError::Untouched { act, why: why.to_report() })?;
        Box::pin(self.install(act, prepared)).await
    }

    /// Swaps in the prepared data, verifies it and commits it. Any failure before the commit is rolled back. `act`
    /// names the operation in errors.
    pub(crate) async fn install(&self, act: &'static str, prepared: PreparedData) -> Result<RecoveryReport, AppError> {
        let verified = match self.swap(prepared) {
            Ok(swapped) => self.verify(swapped).await,
            Err(why) => Err(why),
        };
        match verified {
            Ok(verified) => {
                let committed = self.commit(verified).await;
                committed.map_err(|source| ResetError::NotRecorded { act, source: source.to_report() }.into())
            }
            Err(why) => {
                let why = why.to_report();
                Err(match self.roll_back() {
                    Ok(()) => ResetError::RolledBack { act, why }.into(),
                    Err(source) => {
                        let why = why.to_string();
                        let source = source.to_report();
                        ResetError::NotRolledBack { act, why, source }.into()
                    }
                })
            }
        }
    }

    /// Checks the operation, builds the new data next to the data in use, and writes the journal. An undo finds the
    /// retired data instead. The data in use is never changed, even if this fails.
    pub async fn prepare(
        &mut self,
        kind: OperationKind,
        snapshot: Option<PathBuf>,
        expected: &ExpectedCluster,
    ) -> Result<PreparedData, AppError> {
        let prepared = async {
            let prepared = if kind == OperationKind::Undo {
                self.announce().await?;
                self.prepare_undo().await?
            } else {
                let checked = self.check(kind, snapshot).await;
                // Let the build close the snapshot, whose unpacked copy occupies the disk for as long as it is open.
                self.input = SnapshotInput::default();
                let checked = checked?;

                self.announce().await?;
                self.build_new_data(checked, expected).await?
            };
            self.write_journal(prepared)
        };

        let prepared = Box::pin(prepared).await;
        if prepared.is_err() {
            // Report the original error. If the cleanup fails too, the next start repeats it.
            let _ = swap::clean_up(self.data);
        }
        prepared
    }

    async fn announce(&mut self) -> Result<(), AppError> {
        let Some(announcement) = &mut self.announcement else { return Ok(()) };
        Box::pin(announcement.send(self.data)).await
    }

    /// Records the prepared operation, so that the next start can finish it or roll it back.
    fn write_journal(&mut self, mut prepared: PreparedData) -> Result<PreparedData, AppError> {
        self.replaced = self.data.open_member()?.map(|member| member.id()).transpose()?;
        prepared.journal.operation.clone_from(&self.restore_all_id);

        let unserved = if self.restore_all_id.is_none() { unserved::load(self.data) } else { None };
        let is_reset = prepared.journal.kind == OperationKind::Reset;
        if unserved.is_some() && ends_previous_again(is_reset, self.options.intent.is_forced()) {
            prepared.journal.end_lives_again();
        }
        prepared.journal.after.recovered = self.recovered_data(&prepared, unserved);

        self.note_origin(&prepared)?;
        prepared.journal.write(self.data)?;
        Ok(prepared)
    }

    /// Describes the new data, if this server is its only member and its first start is guarded. The commit adds the
    /// end of the log. `replaced` describes the data in use, if that has never been served.
    fn recovered_data(&self, prepared: &PreparedData, replaced: Option<RecoveredData>) -> Option<RecoveredData> {
        let PreparedData { journal, report, .. } = prepared;
        if !self.guards_first_start || journal.after.member_count() != 1 {
            return None;
        }

        // An undo is no choice between the two sides, unless it returns to the cluster that has blocked this server.
        let mut blocked_by = replaced.and_then(|replaced| replaced.blocked_by);
        blocked_by
            .take_if(|previous| self.options.intent.is_forced() || previous.cluster_id == journal.after.cluster_id);

        Some(RecoveredData {
            revision: report.revision.map_or(0, |(before_bump, _)| before_bump),
            time: clock::unix_seconds(clock::now()),
            is_undo: journal.kind == OperationKind::Undo,
            ignores_bucket: !self.options.intent.stops_at(RestoreObstacle::ClusterStillWrites),
            blocked_by,
            ..RecoveredData::default()
        })
    }

    /// Selects the etcd for restoring `snapshot`. A server keeps its cluster's version, and a bare machine takes the
    /// snapshot's version.
    pub(crate) async fn select_etcd_for(&mut self, snapshot: &SnapshotFile) -> Result<(), AppError> {
        // No etcd wrote the data of an import, so it forms a new cluster.
        if binary::wanted_version(self.config, self.data).is_none() && !self.options.action.is_import() {
            self.switch_etcd(self.program.other_for_snapshot(self.config, database_version(&snapshot.database)).await?);
        }
        Ok(())
    }

    /// Uses `other` for the rest of the operation, if it is set.
    pub(crate) fn switch_etcd(&mut self, other: Option<InstalledEtcd>) {
        if let Some(etcd) = other {
            self.program = IsolatedProgram::of(self.installed.insert(etcd));
        }
    }

    /// Notes where the new data comes from. The server writes the timeline's record once it is serving that data.
    fn note_origin(&self, PreparedData { journal, report, .. }: &PreparedData) -> Result<(), AppError> {
        let reason = match journal.kind {
            OperationKind::Restore => RecordReason::Restored,
            OperationKind::Reset | OperationKind::Migration => RecordReason::Reset,
            OperationKind::Undo => RecordReason::Continued,
        };
        let origin = DataOrigin {
            cluster_id: Some(journal.after.cluster_id.clone()),
            reason,
            parent: self.provenance.point.clone(),
            committed: report.applied_revision.and(crate::archive_tail::last_committed_revision(report)),
            source_end: self.provenance.history_end.clone(),
            built_ms: self.restore_all_id.is_none().then(|| clock::unix_millis(clock::now())),
        };
        let before = journal.before.as_ref().map(|before| before.cluster_id.as_str());
        served::update(self.data, |served| served.note_origin(origin, before, report.revision.map(|(kept, _)| kept)))?;
        Ok(())
    }

    /// Renames the new data into place.
    pub(crate) fn swap(&self, mut prepared: PreparedData) -> Result<SwappedData, AppError> {
        let journal = &mut prepared.journal;
        if journal.phase == JournalPhase::Prepared {
            if journal.kind == OperationKind::Undo
                && let Some(staged) = workspace::staged(self.data, journal)?
            {
                // The journal has a copy of this record, and etcd warns about unknown files in its directory.
                retired::remove_record(&staged)?;
            }
            swap::swap_in(self.data, journal)?;
            workspace::check_in_place(self.data, prepared.member)?;
            faults::point("restore::swapped").map_err(system_error("record that the data is in place"))?;
            journal.phase = JournalPhase::Swapped;
            journal.write(self.data)?;
        }
        Ok(SwappedData(prepared))
    }

    /// Verifies the new data with an isolated etcd. The gate is skipped if the data has several members, because one
    /// member cannot reach a quorum alone.
    pub(crate) async fn verify(&self, SwappedData(mut prepared): SwappedData) -> Result<VerifiedData, AppError> {
        if prepared.journal.phase == JournalPhase::Swapped {
            let expected = self.expected_by_gate(&prepared);
            if expected.members.len() == 1 {
                let mut passed = self.run_gate(&prepared.journal, &expected, None).await?;
                if !prepared.pending_bump.is_none() {
                    passed = self.bump_in_place(&prepared, &expected, &passed).await?;
                }
                prepared.report.is_verified = true;
                if let Some((_, after)) = &mut prepared.report.revision {
                    *after = passed.revision;
                }
            }

            faults::point("restore::verified").map_err(system_error("record that the data is verified"))?;
            workspace::check_in_place(self.data, prepared.member)?;
            if self.control.is_cancelled() {
                return Err(IsolatedEtcdError::Cancelled.into());
            }

            // On a single server, the next start commits the operation if the process dies after this write.
            if self.restore_all_id.is_none() {
                prepared.journal.end_life(None);
            }
            prepared.journal.phase = JournalPhase::Verified;
            prepared.journal.write(self.data)?;
        }

        Ok(VerifiedData(prepared))
    }

    /// Commits the operation and records its results. If this fails, the next start finishes it.
    pub(crate) async fn commit(&self, VerifiedData(mut prepared): VerifiedData) -> Result<RecoveryReport, AppError> {
        swap::commit(self.data, &mut prepared.journal)?;
        if matches!(prepared.journal.kind, OperationKind::Reset | OperationKind::Migration) {
            crate::archive_tail::after_reset(self.config, self.data, &prepared.journal, &prepared.report).await;
        }
        if prepared.report.pre_restore_snapshot.is_some() {
            offline_snapshot::prune(DataChange::Restore, self.config, self.data).await;
        }
        Ok(prepared.report)
    }

    /// Puts the previous data back. This works in every phase before the commit.
    pub(crate) fn roll_back(&self) -> Result<(), AppError> {
        let Some(mut journal) = RecoveryJournal::read(self.data)? else {
            return Ok(swap::clean_up(self.data)?);
        };
        swap::roll_back(self.data, &mut journal)?;
        // The user who owns the directory could have replaced the data in the meantime.
        Ok(self.replaced.map_or(Ok(()), |replaced| workspace::check_in_place(self.data, replaced))?)
    }

    /// Returns the cluster that the gate expects. A copy of a shared database runs as a single member, even though its
    /// record lists all servers.
    fn expected_by_gate(&self, prepared: &PreparedData) -> ExpectedCluster {
        let recorded = ExpectedCluster::of_record(&prepared.journal.after);
        if prepared.pending_bump.is_none() || recorded.members.len() == 1 {
            return recorded;
        }
        let name = Some(recorded.own_name).filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| self.config.node_name.clone());
        ExpectedCluster::alone(name, ListenAddresses::peer_url(self.config), String::new())
    }

    /// Bumps the revision of data that has `passed` the gate, and runs the gate again.
    async fn bump_in_place(
        &self,
        prepared: &PreparedData,
        expected: &ExpectedCluster,
        passed: &GateReport,
    ) -> Result<GateReport, AppError> {
        let target = prepared.pending_bump.apply(passed.revision)?;
        workspace::check_in_place(self.data, prepared.member)?;
        if self.program.datastore().is_etcd() {
            revision::bump_etcd_in_place(self.data, passed.revision, target)?;
        }
        let bumped = self.run_gate(&prepared.journal, expected, Some(target)).await?;
        let cluster_id = prepared.journal.after.cluster_id.clone();
        let after = passed.member.revision;
        served::update(self.data, |served| served.note_bump(SkippedRevisions { cluster_id, after, last: target }))?;
        Ok(bumped)
    }

    /// Runs the gate on the data that is now in place.
    async fn run_gate(
        &self,
        journal: &RecoveryJournal,
        expected: &ExpectedCluster,
        bumped_to: Option<i64>,
    ) -> Result<GateReport, AppError> {
        let size = journal.expected.map_or_else(|| datastore::file_size(self.data), |data| data.size);
        let trust = isolated_etcd::trust(&self.data.restore());
        let isolated_etcd = IsolatedEtcd {
            config: self.config,
            data: self.data,
            trust: &trust,
            dir: &self.data.etcd(),
            name: &expected.own_name,
            quota: isolated_etcd::quota(size),
            force_new_cluster: false,
            is_gentle: false,
        };

        tracing::info!("the new data is in place; verifying it with an isolated etcd");
        let own = ExpectedMember { name: expected.own_name.clone(), peer_url: ListenAddresses::peer_url(self.config) };
        let input = GateInput { own, expected, data: journal.expected.as_ref(), size, bumped_to };
        self.control.report("testing the new data", 0, 0);
        let answer = gate::verify(&isolated_etcd, &self.program, &input, self.control).await?;

        tracing::info!(
            healthy_after_ms = answer.took.as_millis(),
            revision = answer.revision,
            "etcd is healthy on the new data, serves the expected contents, and accepted a write"
        );
        Ok(answer)
    }

    /// Fails if the reset flag exists. The server must start normally before it can be reset or restored again.
    pub(crate) fn check_reset_flag(&self) -> Result<(), plan::RestoreRefusal> {
        let flag = self.data.reset_flag();
        if !flag.exists() || !self.options.intent.stops_at(RestoreObstacle::ResetFlag) {
            return Ok(());
        }
        let set_in = self.config.cluster_reset_in.clone();
        Err(plan::RestoreRefusal::ResetFlag { flag: quorate_base::shell::quote_path(&flag), set_in })
    }

    /// Logs that the check `what` is starting, and returns its progress callback. The callback stops the check if the
    /// operation is cancelled.
    pub(crate) fn start_check(&self, what: &'static str) -> impl FnMut(u64, u64) -> ControlFlow<()> + Send + use<> {
        tracing::info!(event = "reset-checking", "{what}");
        let control = self.control.clone();
        move |done, all| {
            // Tests use this fault point only to hold the check, so an injected error is ignored.
            let _ = faults::cancellable_point("restore::check", || control.is_cancelled());
            control.report(what, done, all);
            control.flow()
        }
    }
}
