//! The second half of a real reset, restore or migration, which follows the [checks](crate::check). It builds the new
//! data next to the data in use, either from a snapshot or from a copy with the WAL applied.

use std::sync::Arc;

use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirError, DirHandle, PRIVATE_DIR_MODE, PathContext as _};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::raft::LogPosition;
use quorate_base::{clock, faults};
use quorate_boltdb::membership::InitialMember;
use quorate_etcd::data_state::{has_data, log_end};
use quorate_plan::cluster_record::{ClusterRecord, ServerRecord};
use quorate_plan::incarnation::{Incarnation, RestoredState, end_with_backup};
use quorate_plan::restore::intent::RestoreObstacle;
use quorate_plan::restore::intent::{BackupSelection, RestoreEntrance};
use quorate_plan::revision::RevisionBump;
use quorate_sql::datastore;

use crate::build::{BuiltDataDir, DataDirSpec, ExpectedCluster};
use crate::check::{CheckedRecovery, NewDataSummary};
use crate::error::ResetError;
use crate::isolated_etcd::IsolatedEtcd;
use crate::journal::{ExpectedData, RecoveryJournal};
use crate::offline_snapshot::DataChange;
use crate::operation::{PreparedData, RecoveryOperation};
use crate::report::RecoveryReport;
use crate::revision::database_revision;
use crate::source::SourceSnapshot;
use crate::workspace::{RecoveryDirs, StageDir};
use crate::{build, isolated_etcd, offline_snapshot, replay, review, space, survey};

/// The subdirectory of the stage in which etcd applies the WAL.
const REPLAY_DIR: &str = "replay";

/// Reads the earlier incarnations of the cluster from a snapshot, for a server that has no cluster record, for example
/// after a disk replacement. The other servers use them to recognize that this server continues their cluster.
async fn read_incarnations(snapshot: &Arc<SourceSnapshot>) -> Result<Vec<Incarnation>, AppError> {
    let values = snapshot.values().await?;
    let cluster_id = values.cluster_id();
    let (epoch, mut lives) = values.cluster_entry().map_or((1, Vec::new()), |entry| (entry.epoch, entry.lives));
    if let Some(cluster_id) = cluster_id {
        let mut last = Incarnation { epoch, cluster_id, ..Incarnation::default() };
        last.end_now();
        lives.push(last);
    }
    Ok(lives)
}

fn summary_of(built: &BuiltDataDir) -> NewDataSummary {
    NewDataSummary {
        size: built.size,
        source_revision: built.revision_before,
        revision: built.inspection.revision,
        keys: built.inspection.keys,
        source_members: built.members_before,
        contents: review::built_contents(built),
    }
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
        &self,
        mut checked: CheckedRecovery,
        expected: &ExpectedCluster,
    ) -> Result<PreparedData, AppError> {
        let data = self.data;
        let dirs = RecoveryDirs::of(data)?.ok_or_else(|| DirError::Missing(data.db()))?;
        let work = dirs.clear(data)?;

        // Read these first, because the build may consume the snapshot's file.
        let mut lives = self.earlier_incarnations(checked.before.as_ref(), checked.snapshot.as_ref()).await?;
        let servers_in_backup = self.servers_in_backup(&checked).await?;

        let spec = self.data_dir_spec(expected, checked.bump)?;
        let built = match checked.snapshot.take() {
            Some(snapshot) => self.build_from_snapshot(snapshot, &work, &spec).await,
            None => self.build_from_replayed_wal(&work, &spec, &mut checked.report).await,
        };
        let (held, shown) = work.names();
        let built = built.map_err(|failure| failure.to_report().renamed(&held, &shown))?;

        checked.report_on(summary_of(&built));
        let CheckedRecovery { kind, paths, before, has_data, identity, mut report, .. } = checked;

        // Take the safety snapshot only now, so that a failed build leaves no files behind.
        if has_data && !self.options.no_pre_restore_snapshot {
            self.save_safety_snapshot(before.as_ref(), &mut report).await;
        }
        report.notes.extend(space::low_space_note(&paths));

        // Identify the directory before etcd's user owns it, so that the swap can check that it has not been replaced.
        let member = work.enter(&[StageDir::BUILT, DataDir::MEMBER_NAME])?.id()?;
        faults::point("restore::give").on("change the owner of", &work.path(StageDir::BUILT))?;
        data.chown_to_etcd_user(&work.enter(&[StageDir::BUILT])?)?;

        self.end_with_newest_backup(&mut lives, before.as_ref(), &built);
        if let Some(last) = lives.last_mut() {
            last.next_revision = Some(built.revision_before);
        }

        let mut after = self.new_cluster_record(before.as_ref(), expected, &spec, lives);
        after.expects_others = expected.members.len() == 1 && report.members_before > 1;
        after.former_servers.extend(servers_in_backup);
        after.former_servers.sort();
        after.former_servers.dedup();

        let mut journal = RecoveryJournal::begin(kind, clock::rfc3339(clock::now()), paths, after);
        journal.before = before;
        journal.expected = Some(ExpectedData::of(&built.inspection, built.size));

        self.stage_identity(identity, &mut report).await?;
        Ok(PreparedData { journal, report, member, pending_bump: RevisionBump::NONE })
    }

    /// Returns the control URLs of the other servers that the backup lists. They may only have been cut off, so the
    /// restored server has to look for a second cluster there.
    async fn servers_in_backup(&self, checked: &CheckedRecovery) -> Result<Vec<String>, AppError> {
        let Some(snapshot) = &checked.snapshot else { return Ok(Vec::new()) };

        // A named backup may be from an unrelated cluster, whose servers would reject this server forever.
        let has_its_cas = checked.identity.of_snapshot.is_some() && !self.options.new_identity;
        let is_related = self.options.intent.wants_newest() || has_its_cas;
        if !is_related || !self.options.intent.stops_at(RestoreObstacle::SecondCluster) {
            return Ok(Vec::new());
        }

        let servers = snapshot.values().await?.published_servers();
        let urls = servers.iter().map(|server| &server.control_url);
        Ok(urls.filter(|url| !self.config.may_have_published(url)).map(ToString::to_string).collect())
    }

    /// Returns the incarnations that precede the new data.
    async fn earlier_incarnations(
        &self,
        before: Option<&ClusterRecord>,
        snapshot: Option<&Arc<SourceSnapshot>>,
    ) -> Result<Vec<Incarnation>, AppError> {
        if let Some(snapshot) = snapshot
            && (before.is_none() || self.options.replaces_unused)
        {
            return read_incarnations(snapshot).await;
        }

        // Record how far the current WAL reaches. The data that an undo brings back contains nothing from that WAL.
        // An unreadable WAL is ignored, because it must not prevent a restore.
        let ended_at = if self.options.action.is_undo() {
            Some(LogPosition::default())
        } else {
            log_end(self.data).unwrap_or_default().map(|end| end.last)
        };
        let Some(before) = before else { return Ok(Vec::new()) };

        let mut lives = before.incarnations_after(ended_at);
        if let Some(ended) = lives.last_mut().filter(|life| life.cluster_id == before.cluster_id) {
            ended.ended_revision = Some(database_revision(self.data)).filter(|revision| *revision > 0);
            ended.is_undone = self.options.action.is_undo();
            ended.is_replaced = snapshot.is_some() && !ended.is_undone;
        }
        Ok(lives)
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
        if !is_recovery {
            return;
        }

        let Some(point) = &self.provenance.point else { return };
        let auth_revision = built.inspection.auth_revision;
        let keys = built.inspection.keys + built.dropped.keys;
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
        let left_behind = before.map(|before| survey::servers_left_behind(self.config, self.data, before));
        let mut former_servers = left_behind.unwrap_or_default();
        former_servers.retain(|url| !servers.iter().any(|server| server.control_url.as_ref() == Some(url)));

        ClusterRecord {
            most_members: None,
            rivals: Vec::new(),
            founders: None,
            recovered: None,
            cluster_id: format!("{:x}", spec.membership.cluster_id),
            epoch: before
                .map(|cluster| cluster.epoch)
                .max(lives.last().map(|life| life.epoch))
                .map_or(1, |epoch| epoch + 1),
            member_id: own.map_or_default(|member| format!("{:x}", member.id)),
            member_name: spec.name.clone(),
            servers,
            etcd_version: Some(self.program.version),
            revision: before.map_or(0, |cluster| cluster.revision),
            lives,
            lineage: self.lineage.clone(),
            operation: None,
            joining: None,
            records_copies: false,
            announced: None,
            quorum: None,
            expects_others: false,
            distrusted: None,
            distrusted_by: None,
            former_servers,
            lineage_is_partial: false,
            removal: None,
            other: before.map_or_default(|cluster| cluster.other.clone()),
        }
    }

    async fn build_from_snapshot(
        &self,
        snapshot: Arc<SourceSnapshot>,
        work: &StageDir,
        spec: &DataDirSpec,
    ) -> Result<BuiltDataDir, AppError> {
        let dir = work.through(StageDir::BUILT);
        let spec = spec.clone();
        let control = self.control.clone();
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
        let data = self.data.clone();
        let dir = work.through(StageDir::BUILT);
        let spec = spec.clone();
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
        let in_use = self.data.clone();
        report.applied_revision = blocking(move || datastore::last_revision(&in_use)).await?;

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
        let trust = isolated_etcd::trust(&self.data.restore());
        let dir = work.path(REPLAY_DIR);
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
        replay::run(&isolated_etcd, self.previous_program.as_ref().unwrap_or(&self.program), bytes, self.control)
            .await?;

        let built = work.dir.make_dir(StageDir::BUILT, PRIVATE_DIR_MODE)?;
        build::take_database(&work.enter(&[REPLAY_DIR])?, &built)?;
        work.dir.remove_all(REPLAY_DIR)?;
        let spec = spec.clone();
        Ok(blocking(move || build::build_in_place(&built.proc_path(), &spec)).await??)
    }
}
