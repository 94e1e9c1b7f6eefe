//! The prepare step of a reset, restore or migration. It builds the new data next to the data in use, either from a
//! snapshot or from a copy with the WAL applied.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirError, DirHandle, PRIVATE_DIR_MODE, PathContext as _};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::raft::LogPosition;
use quorate_base::{clock, faults};
use quorate_boltdb::membership::InitialMember;
use quorate_etcd::cluster::etcd_entry::ClusterEntry;
use quorate_etcd::data_state::{data_state, has_data, log_end};
use quorate_pki::bootstrap::BootstrapRecord;
use quorate_plan::cluster_record::{ClusterRecord, ServerRecord};
use quorate_plan::etcd_version::DataVersionFacts;
use quorate_plan::incarnation::{Incarnation, RestoredState, end_with_backup};
use quorate_plan::restore::intent::RestoreObstacle;
use quorate_plan::restore::intent::{BackupSelection, RestoreEntrance};
use quorate_plan::revision::RevisionBump;
use quorate_plan::start::DataState;
use quorate_plan::{etcd_version, reset_check};
use quorate_snapshot::browse;
use quorate_snapshot::verify::{VerifyError, VerifyOptions};
use quorate_sql::datastore;

use crate::build::{BuiltDataDir, DataDirSpec, ExpectedCluster};
use crate::error::ResetError;
use crate::isolated_etcd::IsolatedEtcd;
use crate::journal::{ExpectedData, OperationKind, RecoveryJournal, RecoveryPaths};
use crate::offline_snapshot::DataChange;
use crate::operation::{PreparedData, RecoveryOperation};
use crate::report::RecoveryReport;
use crate::revision::database_revision;
use crate::source::SourceSnapshot;
use crate::workspace::{RecoveryDirs, StageDir};
use crate::{authentication, build, isolated_etcd, offline_snapshot, replay, retired, space, survivors};

/// The subdirectory of the stage in which etcd applies the WAL.
const REPLAY_DIR: &str = "replay";

/// Reads the earlier incarnations of the cluster from a snapshot, for a server that has no cluster record, for example
/// after a disk replacement. The other servers use them to recognize that this server continues their cluster.
async fn read_incarnations(snapshot: &Arc<SourceSnapshot>) -> Result<Vec<Incarnation>, AppError> {
    let own = &snapshot.values().await?.all;
    let entry = own.iter().find_map(|value| serde_json::from_slice::<ClusterEntry>(value).ok());
    let cluster_id = own.iter().find_map(|value| BootstrapRecord::cluster_in(value));
    let (epoch, mut lives) = entry.map_or((1, Vec::new()), |entry| (entry.epoch, entry.lives));
    if let Some(cluster_id) = cluster_id {
        let mut last = Incarnation { epoch, cluster_id, ..Incarnation::default() };
        last.end_now();
        lives.push(last);
    }
    Ok(lives)
}

impl RecoveryOperation<'_> {
    /// Takes a safety snapshot of the data in use. A failure only adds a note to the report, because the data itself is
    /// also kept.
    async fn save_safety_snapshot(&self, before: Option<&ClusterRecord>, report: &mut RecoveryReport) {
        self.control.report("saving the current data", 0, 0);
        let known = before.cloned().unwrap_or_default();
        match offline_snapshot::save(DataChange::Restore, self.config, self.data, known, self.control).await {
            Ok(path) => report.pre_restore_snapshot = Some(path),
            Err(why) => report.notes.push(format!(
                "could not take a snapshot of the current data first ({}), but the data itself is kept",
                why.to_report().message
            )),
        }
    }

    /// Builds the new data next to the data in use, and returns it with a journal that has not been written yet.
    pub(crate) async fn build_new_data(
        &mut self,
        kind: OperationKind,
        snapshot: Option<PathBuf>,
        expected: &ExpectedCluster,
    ) -> Result<PreparedData, AppError> {
        let data = self.data;
        let before = quorate_etcd::cluster::record_file::load(data)?;
        let found = data_state(data)?;
        let paths = RecoveryPaths::of(data, clock::unix_seconds(clock::now()))?;
        let opened = if let Some(path) = snapshot {
            let opened = self.take_snapshot(path).await?;
            self.select_etcd_for(&opened.file).await?;
            Some(opened)
        } else {
            self.check_data(found, before.as_ref())?;
            None
        };
        let mut report = RecoveryReport {
            kind: Some(kind),
            datastore: self.program.datastore(),
            from: opened.as_ref().map(|snapshot| snapshot.file.path.clone()),
            old: paths.old.clone().filter(|_| retired::is_in_use(self.data)),
            members_before: before.as_ref().map_or(0, ClusterRecord::member_count).max(self.current_member_count()),
            ..RecoveryReport::default()
        };
        report.space = Some(self.check_space(&paths, opened.as_deref())?);
        let identity = self.decide_identity(opened.as_ref(), &mut report).await?;
        // A corrupt snapshot is reported later, when the data is built.
        let revision = opened.as_ref().and_then(|snapshot| build::last_revision(&snapshot.file.database).ok());
        if let Some(snapshot) = &opened {
            report.notes.extend(self.check_survivors(snapshot, revision.unwrap_or(0), &identity).await?);
        }
        let dirs = RecoveryDirs::of(data)?.ok_or_else(|| DirError::Missing(data.db()))?;
        let work = dirs.clear(data)?;
        let bump = self.revision_bump(kind, revision.unwrap_or(0), &mut report.notes)?;
        let spec = self.data_dir_spec(expected, bump)?;
        let mut lives = self.earlier_incarnations(before.as_ref(), opened.as_ref()).await?;
        // A named backup may be from an unrelated cluster, whose servers would reject this server forever.
        let is_related =
            self.options.intent.wants_newest() || (identity.of_snapshot.is_some() && !self.options.new_identity);
        let named = match &opened {
            Some(snapshot) if is_related && self.options.intent.stops_at(RestoreObstacle::SecondCluster) => {
                survivors::published_servers(snapshot).await?
            }
            _ => Vec::new(),
        };
        let built = match opened {
            Some(snapshot) => self.build_from_snapshot(snapshot, &work, &spec).await,
            None => self.build_from_replayed_wal(&work, &spec, &mut report).await,
        };
        let (held, shown) = work.names();
        let built = built.map_err(|failure| failure.to_report().renamed(&held, &shown))?;
        // Take the safety snapshot only now, so that a failed build leaves no files behind.
        if found == DataState::Present && !self.options.no_pre_restore_snapshot {
            self.save_safety_snapshot(before.as_ref(), &mut report).await;
        }
        report.notes.extend(space::low_space_note(&paths));
        // Identify the directory before etcd's user owns it, so that the swap can check that it has not been replaced.
        let member = work.enter(&[StageDir::BUILT, DataDir::MEMBER_NAME])?.id()?;
        faults::point("restore::give").on("change the owner of", &work.path(StageDir::BUILT))?;
        data.chown_to_etcd_user(&work.enter(&[StageDir::BUILT])?)?;
        report.size = built.size;
        report.revision = Some((built.revision_before, built.inspection.revision));
        report.keys = Some(built.inspection.keys);
        report.members_before = report.members_before.max(built.members_before);
        report.cleared_alarms.clone_from(&built.cleared_alarms);
        report.notes.extend(built.note.clone().into_iter().chain(built.dropped.note()));
        report.dropped = built.dropped;
        report.is_auth_enabled = built.inspection.auth_enabled;
        // In a restore of all servers, etcd is still running, and the coordinator adds this note.
        if kind == OperationKind::Restore && !self.options.keeps_identity {
            let data = data.clone();
            let before = blocking(move || authentication::is_enabled_in_use(&data, false)).await?;
            report.notes.extend(authentication::change(self.config, before, report.is_auth_enabled).note());
        }
        report.has_kubernetes_keys = kind == OperationKind::Restore && built.inspection.has_kubernetes_keys;
        self.end_with_newest_backup(&mut lives, before.as_ref(), &built);
        let mut journal = RecoveryJournal::begin(
            kind,
            clock::rfc3339(clock::now()),
            paths,
            self.new_cluster_record(before.as_ref(), expected, &spec, lives),
        );
        journal.after.expects_others = expected.members.len() == 1 && report.members_before > 1;
        // These servers may only have been cut off, so the server has to look for a second cluster there.
        let named = named.iter().map(|server| &server.control_url).filter(|url| !self.config.is_own(url));
        journal.after.former_servers.extend(named.map(ToString::to_string));
        journal.after.former_servers.sort();
        journal.after.former_servers.dedup();
        journal.before = before;
        journal.expected = Some(ExpectedData::of(&built.inspection, built.size));
        self.stage_identity(identity, &mut report).await?;
        Ok(PreparedData { journal, report, member, pending_bump: RevisionBump::NONE })
    }

    /// Returns the incarnations that precede the new data.
    async fn earlier_incarnations(
        &self,
        before: Option<&ClusterRecord>,
        snapshot: Option<&Arc<SourceSnapshot>>,
    ) -> Result<Vec<Incarnation>, AppError> {
        if let (None, Some(snapshot)) = (before.filter(|_| !self.options.replaces_unused), snapshot) {
            return read_incarnations(snapshot).await;
        }
        // Record how far the current WAL reaches. The data that an undo brings back contains nothing from that WAL.
        // An unreadable WAL is ignored, because it must not prevent a restore.
        let ended_at = if self.options.action.is_undo() {
            Some(LogPosition::default())
        } else {
            log_end(self.data).unwrap_or_default().map(|end| end.last)
        };
        Ok(before.map(|cluster| cluster.incarnations_after(ended_at)).unwrap_or_default())
    }

    /// Records how far the backup reaches if quorate has chosen it, so that each server can report its later writes.
    fn end_with_newest_backup(
        &self,
        lives: &mut Vec<Incarnation>,
        before: Option<&ClusterRecord>,
        built: &BuiltDataDir,
    ) {
        // On a server that has its data, `latest` is a rollback that the operator has chosen.
        let has_lost_data = || !has_data(self.data) || database_revision(self.data) == 0;
        let intent = self.options.intent;
        let is_latest =
            intent.selection == BackupSelection::LatestSnapshot && intent.entrance != RestoreEntrance::Rehearsal;
        let is_recovery = self.options.intent.wants_newest() || (is_latest && has_lost_data());
        let Some(point) = self.provenance.point.as_ref().filter(|_| is_recovery) else { return };
        let (auth_revision, keys) = (built.inspection.auth_revision, built.inspection.keys + built.dropped.keys);
        end_with_backup(
            lives,
            &point.timeline.cluster_id,
            RestoredState { revision: point.revision, auth_revision, keys },
        );
        // The commit only dates the end of this server's own incarnation.
        if let Some(last) = lives.last_mut().filter(|last| before.is_none_or(|own| own.cluster_id != last.cluster_id)) {
            last.end_now();
        }
    }

    /// Returns the number of members in the current etcd database, or 0 if it cannot be read.
    fn current_member_count(&self) -> usize {
        let members = self.data.bolt().ok().flatten().and_then(|file| browse::members(&file).ok());
        members.map_or(0, |members| members.len())
    }

    /// Checks that there is data to reset, and that this version of etcd can read it.
    pub(crate) fn check_data(&self, found: DataState, before: Option<&ClusterRecord>) -> Result<(), AppError> {
        match found {
            DataState::Present => {}
            DataState::Absent | DataState::NeverInitialized => {
                let (etcd, invocation) = (self.data.etcd(), Box::new(self.config.invocation.clone()));
                let newest = self.newest.clone().map(Box::new);
                let others = before.map(reset_check::other_nodes).unwrap_or_default();
                return Err(ResetError::NoData { etcd, invocation, newest, others }.into());
            }
            DataState::MissingWal => return Err(ResetError::MissingWal(self.data.etcd()).into()),
        }
        if let Some(last) = before.and_then(|cluster| cluster.etcd_version) {
            let program = self.source.as_ref().unwrap_or(&self.program);
            etcd_version::check(last, program.version, &DataVersionFacts::default())?;
        }
        Ok(())
    }

    /// Opens the snapshot at `path` for its last use. Unless it has been verified, it needs a trailer or
    /// `--skip-hash-check`.
    async fn take_snapshot(&mut self, path: PathBuf) -> Result<Arc<SourceSnapshot>, AppError> {
        let opened = std::mem::take(&mut self.input).open(path).await?;
        if opened.file.trailer.is_none() && opened.verified().is_none() && !self.options.skip_hash {
            return Err(VerifyError::NoHash(opened.file.path.clone()).into());
        }
        if opened.is_movable() && opened.verified().is_none() {
            // Only a verified file is moved into place, and a plan whose own download has expired counts on that. If
            // the verification fails, the build works on a copy and reports the damage.
            let (source, mut checking) = (opened.clone(), self.start_check("verifying the snapshot"));
            let demands = VerifyOptions { skip_hash: self.options.skip_hash };
            blocking(move || drop(source.verify(demands, &mut checking))).await?;
        }
        Ok(opened)
    }

    fn data_dir_spec(&self, expected: &ExpectedCluster, bump: RevisionBump) -> Result<DataDirSpec, AppError> {
        let membership = expected.membership().map_err(ResetError::from)?;
        Ok(DataDirSpec {
            name: expected.own_name.clone(),
            membership,
            target: self.program.version,
            datastore: self.program.datastore(),
            raise: bump.by,
            above: bump.above,
            allow_empty: self.options.allow_empty,
            keeps_leases: self.options.keep_leases,
        })
    }

    /// Returns the cluster record to write when the operation is committed.
    fn new_cluster_record(
        &self,
        before: Option<&ClusterRecord>,
        expected: &ExpectedCluster,
        spec: &DataDirSpec,
        lives: Vec<Incarnation>,
    ) -> ClusterRecord {
        let now = clock::unix_seconds(clock::now());
        let server = |member: &InitialMember| ServerRecord {
            name: member.name.clone(),
            member_id: format!("{:x}", member.id),
            peer_urls: member.peer_urls.clone(),
            control_url: expected.control_url(&member.name),
            seen: Some(now),
            ..ServerRecord::default()
        };
        let own = spec.membership.named(&spec.name);
        let servers: Vec<ServerRecord> = spec.membership.members.iter().map(server).collect();
        let mut former_servers = before.map(ClusterRecord::servers_left_behind).unwrap_or_default();
        former_servers.retain(|url| !servers.iter().any(|server| server.control_url.as_ref() == Some(url)));
        ClusterRecord {
            most_members: None,
            cluster_id: format!("{:x}", spec.membership.cluster_id),
            epoch: before
                .map(|cluster| cluster.epoch)
                .max(lives.last().map(|life| life.epoch))
                .map_or(1, |epoch| epoch + 1),
            member_id: own.map(|member| format!("{:x}", member.id)).unwrap_or_default(),
            member_name: spec.name.clone(),
            servers,
            etcd_version: Some(self.program.version),
            revision: before.map_or(0, |cluster| cluster.revision),
            lives,
            lineage: self.lineage.clone(),
            operation: None,
            joining: None,
            announced: None,
            quorum: None,
            expects_others: false,
            distrusted: None,
            distrusted_by: None,
            former_servers,
            lineage_is_partial: false,
            removal: None,
            other: before.map(|cluster| cluster.other.clone()).unwrap_or_default(),
        }
    }

    async fn build_from_snapshot(
        &self,
        snapshot: Arc<SourceSnapshot>,
        work: &StageDir,
        spec: &DataDirSpec,
    ) -> Result<BuiltDataDir, AppError> {
        let (dir, spec, control) = (work.through(StageDir::BUILT), spec.clone(), self.control.clone());
        let mut progress = control.step_reporter("building the new data");
        let built = blocking(move || build::build_from_source(&snapshot, &dir, &spec, &control, &mut progress));
        Ok(built.await??)
    }

    /// Builds the new data from an SQLite file, which has no Raft log to apply.
    async fn build_from_sqlite(
        &self,
        work: &StageDir,
        spec: &DataDirSpec,
        member: DirHandle,
    ) -> Result<BuiltDataDir, AppError> {
        let (data, dir, spec) = (self.data.clone(), work.through(StageDir::BUILT), spec.clone());
        let built = blocking(move || {
            datastore::write_database(&data, &member, &build::place(&dir)?)?;
            Ok::<_, AppError>(build::build_in_place(&dir, &spec)?)
        });
        built.await?
    }

    /// Lets an isolated etcd apply the WAL in a copy of the data in use, and builds the new data from the result.
    async fn build_from_replayed_wal(
        &self,
        work: &StageDir,
        spec: &DataDirSpec,
        report: &mut RecoveryReport,
    ) -> Result<BuiltDataDir, AppError> {
        let member = self.data.open_member()?.ok_or_else(|| DirError::Missing(self.data.etcd_member()))?;
        if self.data.datastore().is_some_and(|found| !found.is_etcd()) {
            return self.build_from_sqlite(work, spec, member).await;
        }
        let copy = work.through(REPLAY_DIR).join(DataDir::MEMBER_NAME);
        let mut progress = self.control.step_reporter("copying the current data");
        let kept = blocking(move || replay::copy(&member, &copy, &mut progress)).await??;
        if kept.uncertain > 0 {
            report.notes.push(replay::KEPT_WRITES_NOTE.to_owned());
        }
        let bytes = replay::size_of(&work.enter(&[REPLAY_DIR, DataDir::MEMBER_NAME])?);
        self.data.chown_to_etcd_user(&work.enter(&[REPLAY_DIR])?)?;
        let (trust, dir) = (isolated_etcd::trust(&self.data.restore()), work.path(REPLAY_DIR));
        let isolated_etcd = IsolatedEtcd {
            config: self.config,
            data: self.data,
            trust: &trust,
            dir: &dir,
            name: &spec.name,
            quota: isolated_etcd::quota(bytes),
            force_new_cluster: true,
            is_gentle: false,
        };
        tracing::info!("replaying this member's write-ahead log on a copy of the data");
        replay::run(&isolated_etcd, self.source.as_ref().unwrap_or(&self.program), bytes, self.control).await?;
        let built = work.dir.make_dir(StageDir::BUILT, PRIVATE_DIR_MODE)?;
        build::take_database(&work.enter(&[REPLAY_DIR])?, &built)?;
        work.dir.remove_all(REPLAY_DIR)?;
        let spec = spec.clone();
        Ok(blocking(move || build::build_in_place(&built.proc_path(), &spec)).await??)
    }
}
