//! The first half of a reset, restore or migration, which a dry run and a real run share.
//!
//! [`RecoveryOperation::check`] decides whether the operation may go on, and changes nothing on disk. A dry run then
//! inspects the source, and a real run builds the new data from it. Both finish with [`CheckedRecovery::report_on`].

use std::path::PathBuf;
use std::sync::Arc;

use quorate_base::clock;
use quorate_base::datadir::lock;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_etcd::data_state::data_state;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::etcd_version::DataVersionFacts;
use quorate_plan::restore::hazards::{BackupReview, RestoreTarget, RestoredContents};
use quorate_plan::restore::intent::{RestoreEntrance, RestoreObstacle};
use quorate_plan::revision::RevisionBump;
use quorate_plan::start::DataState;
use quorate_plan::{etcd_version, reset_check};
use quorate_snapshot::browse;
use quorate_snapshot::verify::{VerifyError, VerifyOptions};

use crate::build::DroppedLeases;
use crate::error::ResetError;
use crate::identity::CaSelection;
use crate::journal::{OperationKind, RecoveryPaths};
use crate::operation::RecoveryOperation;
use crate::report::RecoveryReport;
use crate::review::{ReviewedBackup, review};
use crate::source::SourceSnapshot;
use crate::{authentication, build, known_backups, retired};

/// An operation that has passed its checks, with everything that they have decided.
#[derive(Debug)]
pub(crate) struct CheckedRecovery {
    pub kind: OperationKind,
    pub paths: RecoveryPaths,
    /// The cluster record of the data in use.
    pub before: Option<ClusterRecord>,
    pub has_data: bool,
    /// The snapshot to restore, or `None` if the source is the data in use.
    pub snapshot: Option<Arc<SourceSnapshot>>,
    pub identity: CaSelection,
    pub bump: RevisionBump,
    pub authentication: AuthenticationBefore,
    pub review: BackupReview,
    /// The parts of the report that do not depend on the contents of the source.
    pub report: RecoveryReport,
}

/// Whether authentication is enabled in the data that a restore replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuthenticationBefore {
    /// The operation keeps the users, or its coordinator reports the change.
    Irrelevant,
    /// The value is `None` if there is no data, or if it cannot be read.
    Read(Option<bool>),
}

/// The contents of the new data, as a dry run predicts them or as a real run has built them.
#[derive(Debug)]
pub(crate) struct NewDataSummary {
    /// The size of the database in bytes.
    pub size: u64,
    pub source_revision: i64,
    pub revision: i64,
    pub keys: u64,
    pub source_members: usize,
    pub contents: RestoredContents,
}

impl CheckedRecovery {
    /// Adds the contents of the new data to the report, together with the warnings about them.
    pub(crate) fn report_on(&mut self, new: NewDataSummary) {
        let mut contents = new.contents;
        contents.has_kubernetes_keys &= self.kind == OperationKind::Restore;
        if self.authentication == AuthenticationBefore::Irrelevant {
            self.review.had_auth = Some(contents.is_auth_enabled);
        }

        let report = &mut self.report;
        report.size = new.size;
        report.revision = Some((new.source_revision, new.revision));
        report.keys = Some(new.keys);
        report.members_before = report.members_before.max(new.source_members);
        report.cleared_alarms.clone_from(&contents.alarms);
        report.dropped = DroppedLeases { leases: contents.dropped_leases, keys: contents.dropped_keys };
        report.is_auth_enabled = contents.is_auth_enabled;
        report.has_kubernetes_keys = contents.has_kubernetes_keys;
        report.is_own_backup = self.review.is_own();

        report.prepend_notes(self.review.notes(&contents));
        report.contents = contents;
    }
}

impl RecoveryOperation<'_> {
    /// Checks that the operation is possible and safe. Its source is the snapshot at `path`, or else the data in use.
    pub(crate) async fn check(
        &mut self,
        kind: OperationKind,
        path: Option<PathBuf>,
    ) -> Result<CheckedRecovery, AppError> {
        let before = crate::record_in_use::load(self.data)?;
        let found = data_state(self.data)?;
        let paths = RecoveryPaths::of(self.data, clock::unix_seconds(clock::now()))?;

        let mut snapshot = None;
        if let Some(path) = path {
            let opened = self.open_snapshot(path).await?;
            self.select_etcd_for(&opened.file).await?;
            snapshot = Some(opened);
        } else {
            self.check_data(found, before.as_ref())?;
        }

        let mut report = RecoveryReport {
            kind: Some(kind),
            datastore: self.program.datastore(),
            from: snapshot.as_ref().map(|snapshot| snapshot.file.path.clone()),
            old: if retired::is_in_use(self.data) { paths.old.clone() } else { None },
            members_before: before.as_ref().map_or(0, ClusterRecord::member_count).max(self.current_member_count()),
            space: Some(self.check_space(&paths, snapshot.as_deref())?),
            ..RecoveryReport::default()
        };

        let identity = self.decide_identity(snapshot.as_ref(), &mut report).await?;

        let revision = snapshot.as_deref().map_or(0, revision_of);
        if let Some(snapshot) = &snapshot {
            report.source_servers = snapshot.values().await?.servers.len();
            report.notes.extend(self.check_survivors(snapshot, revision, &identity).await?);
        }
        let bump = self.revision_bump(kind, revision, &mut report.notes)?;

        let authentication = self.read_authentication(kind).await?;
        let review = match &snapshot {
            Some(snapshot) => Box::pin(self.review_backup(snapshot, &identity, authentication)).await,
            None => BackupReview::default(),
        };

        let has_data = found == DataState::Present;
        Ok(CheckedRecovery { kind, paths, before, has_data, snapshot, identity, bump, authentication, review, report })
    }

    /// Collects the facts for the warnings about `snapshot`. In a restore of all servers, the coordinator does that.
    async fn review_backup(
        &self,
        snapshot: &Arc<SourceSnapshot>,
        identity: &CaSelection,
        authentication: AuthenticationBefore,
    ) -> BackupReview {
        let AuthenticationBefore::Read(had_auth) = authentication else { return BackupReview::default() };

        // The check for survivors has already refused any serving cluster that the operator has not excluded.
        let intent = self.options.intent;
        let has_asked = intent.stops_at(RestoreObstacle::SecondCluster) && self.options.excluded.is_empty();

        let backup = ReviewedBackup {
            config: self.config,
            target: RestoreTarget::Cluster,
            locator: &known_backups::locator(self.config, self.data),
            provenance: &self.provenance,
            cas: identity.of_snapshot.as_ref(),
            is_unused: Some(self.options.replaces_unused),
            asks_servers: !has_asked && intent.entrance != RestoreEntrance::Rehearsal,
            had_auth,
        };
        review(&backup, async { snapshot.values().await.ok().cloned() }).await
    }

    /// Opens the snapshot at `path`. A real run usually leaves the verification to the build, which reads the file
    /// anyway.
    async fn open_snapshot(&mut self, path: PathBuf) -> Result<Arc<SourceSnapshot>, AppError> {
        let opened = self.input.open(path).await?;

        if self.options.dry_run {
            // The search for quorate's own values is repeated later if it fails.
            let (verified, _) = tokio::join!(self.verify_snapshot(&opened), opened.values());
            verified??;
        } else if opened.verified().is_none() {
            if opened.file.trailer.is_none() && !self.options.skip_hash {
                return Err(VerifyError::NoHash(opened.file.path.clone()).into());
            }

            // Only a verified file is moved into place, and a plan whose own download has expired counts on that. If
            // the verification fails, the build works on a copy and reports the damage.
            if opened.is_movable() {
                let _ = self.verify_snapshot(&opened).await?;
            }
        }
        Ok(opened)
    }

    /// Verifies `snapshot`, which remembers the result. The inner error describes the damage.
    async fn verify_snapshot(&self, snapshot: &Arc<SourceSnapshot>) -> Result<Result<(), VerifyError>, AppError> {
        let what = if self.options.action.is_import() { "verifying the keys" } else { "verifying the snapshot" };
        let mut progress = self.start_check(what);
        let demands = VerifyOptions { skip_hash: self.options.skip_hash };

        let snapshot = snapshot.clone();
        Ok(blocking(move || snapshot.verify(demands, &mut progress).map(drop)).await?)
    }

    /// Checks that there is data to reset, and that this version of etcd can read it.
    pub(crate) fn check_data(&self, found: DataState, before: Option<&ClusterRecord>) -> Result<(), AppError> {
        match found {
            DataState::Present => {}
            DataState::Absent | DataState::NeverInitialized => {
                let etcd = self.data.etcd();
                let invocation = Box::new(self.config.invocation.clone());
                let newest = self.suggested_snapshot.clone().map(Box::new);
                let others = before.map_or_default(reset_check::other_nodes);
                return Err(ResetError::NoData { etcd, invocation, newest, others }.into());
            }
            DataState::MissingWal => return Err(ResetError::MissingWal(self.data.etcd()).into()),
        }

        if let Some(last) = before.and_then(|cluster| cluster.etcd_version) {
            let program = self.previous_program.as_ref().unwrap_or(&self.program);
            etcd_version::check(last, program.version, &DataVersionFacts::default())?;
        }
        Ok(())
    }

    /// Returns the number of members in the current etcd database, or 0 if it cannot be read.
    fn current_member_count(&self) -> usize {
        let members = self.data.bolt().ok().flatten().and_then(|file| browse::members(&file).ok());
        members.map_or(0, |members| members.len())
    }

    async fn read_authentication(&self, kind: OperationKind) -> Result<AuthenticationBefore, AppError> {
        // In a restore of all servers, the coordinator asks the running etcd.
        if kind != OperationKind::Restore || self.options.keeps_identity {
            return Ok(AuthenticationBefore::Irrelevant);
        }

        // A real run holds the lock itself.
        let is_running = self.options.dry_run && lock::is_taken(self.data);
        let data = self.data.clone();
        Ok(AuthenticationBefore::Read(blocking(move || authentication::is_enabled_in_use(&data, is_running)).await?))
    }
}

/// Returns the snapshot's revision, or 0 if it is corrupt, which the build then reports.
fn revision_of(snapshot: &SourceSnapshot) -> i64 {
    match snapshot.verified() {
        Some(verified) => verified.inspection.revision,
        None => build::last_revision(&snapshot.file.database).unwrap_or(0),
    }
}
