//! Implements `--dry-run`, which reports what a reset, restore, migration or undo would do without changing anything.

use std::path::Path;

use quorate_base::clock;
use quorate_base::datadir::{Datastore, lock};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::version::EtcdVersion;
use quorate_boltdb::database::LengthCheck;
use quorate_etcd::data_state::data_state;
use quorate_plan::restore as plan;
use quorate_snapshot::inspect;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::pinned_database::PinnedDatabase;
use quorate_snapshot::verify::{VerifyError, VerifyOptions};

use crate::build::DroppedLeases;
use crate::journal::{OperationKind, RecoveryPaths};
use crate::operation::RecoveryOperation;
use crate::options::RecoveryProcess;
use crate::report::RecoveryReport;
use crate::source::SourceSnapshot;
use crate::{authentication, replay, retired};

impl RecoveryOperation<'_> {
    /// Runs the checks that the real operation makes before it changes anything, and reports what it would do.
    pub(crate) async fn dry_run(
        &mut self,
        kind: OperationKind,
        snapshot: Option<&Path>,
    ) -> Result<RecoveryReport, AppError> {
        let is_own_lock = self.options.caller == RecoveryProcess::Server;
        if (is_own_lock || self.options.leaves_stalled_restore) && kind == OperationKind::Reset {
            return self.outline_reset();
        }
        if matches!(kind, OperationKind::Reset | OperationKind::Migration) && lock::is_taken(self.data) {
            // Data cannot be checked while etcd is writing to it, so fail with the usual error for a held lock.
            lock::take(self.data)?;
        }
        let mut report = match (kind, snapshot) {
            (OperationKind::Undo, _) => self.plan_undo().await?.report,
            (_, Some(path)) => self.dry_run_restore(path).await?,
            (_, None) => self.dry_run_reset(kind).await?,
        };
        if !is_own_lock && lock::is_taken(self.data) {
            report.notes.push("a server is running on this data directory; stop it first".into());
        }
        Ok(report)
    }

    async fn dry_run_restore(&mut self, path: &Path) -> Result<RecoveryReport, AppError> {
        let demands = VerifyOptions { skip_hash: self.options.skip_hash };
        let what = if self.options.action.is_import() { "verifying the keys" } else { "verifying the snapshot" };
        let mut checking = self.start_check(what);
        let opened = self.input.open(path.to_path_buf()).await?;
        let source = opened.clone();
        let verifying = blocking(move || source.verify(demands, &mut checking).cloned());
        // The search for quorate's own values is repeated below if it fails.
        let verified = tokio::join!(verifying, opened.values()).0??;
        let inspection = verified.inspection;
        let mut notes = Vec::new();
        let bump = self.revision_bump(OperationKind::Restore, inspection.revision, &mut notes)?;
        let after = bump.apply(inspection.revision)?;
        let common = self.base_report(OperationKind::Restore, Some(&opened), &inspection, after)?;
        let mut report = RecoveryReport { notes, ..common };
        self.select_etcd_for(&opened.file).await?;
        if let Some(written) = inspection.etcd_version().and_then(|text| text.parse::<EtcdVersion>().ok()) {
            report.notes.extend(plan::check_target(written, self.program.version)?);
        }
        let identity = self.decide_identity(Some(&opened), &mut report).await?;
        report.notes.extend(self.check_survivors(&opened, inspection.revision, &identity).await?);
        plan::check_not_empty(inspection.keys, self.options.allow_empty)?;
        if !self.options.keep_leases {
            let control = self.control.clone();
            report.dropped = blocking(move || DroppedLeases::find(&opened.file, &control)).await??;
            report.keys = Some(inspection.keys.saturating_sub(report.dropped.keys));
            report.notes.extend(report.dropped.note());
        }
        let data = self.data.clone();
        let before = blocking(move || authentication::is_enabled_in_use(&data, lock::is_taken(&data))).await?;
        let note = authentication::change(self.config, before, inspection.auth_enabled).note();
        // The file of a SQL datastore cannot be read beside its server, and a warning must not follow the confirmation.
        let is_unread = before.is_none() && self.data.datastore().is_some();
        report.notes.extend(note.or_else(|| is_unread.then(|| authentication::UNKNOWN_BEFORE_NOTE.to_owned())));
        report.from = Some(verified.path);
        report.has_kubernetes_keys = inspection.has_kubernetes_keys;
        report.cleared_alarms = inspection.alarms;
        Ok(report)
    }

    async fn dry_run_reset(&self, kind: OperationKind) -> Result<RecoveryReport, AppError> {
        let before = quorate_etcd::cluster::record_file::load(self.data)?;
        self.check_data(data_state(self.data)?, before.as_ref())?;
        let held = PinnedDatabase::open_offline(self.data)?;
        let (bolt, mut checking) = (self.data.etcd_bolt(), self.start_check("verifying the current data"));
        let inspected = blocking(move || {
            let inspected = inspect::inspect(&held, held.size(), LengthCheck::Exact, &mut checking);
            inspected.map_err(|error| VerifyError::of(error, &bolt, None))
        });
        let inspection = inspected.await??;
        let mut notes = Vec::new();
        let after = self.revision_bump(kind, inspection.revision, &mut notes)?.apply(inspection.revision)?;
        let mut report = RecoveryReport { notes, ..self.base_report(kind, None, &inspection, after)? };
        if self.data.datastore() == Some(Datastore::Etcd) {
            report.notes.push(replay::KEPT_WRITES_NOTE.to_owned());
            report.notes.push("this server's last few writes may not be counted here".to_owned());
        }
        Ok(report)
    }

    /// Describes a reset without reading the database, because etcd may be writing to it.
    fn outline_reset(&self) -> Result<RecoveryReport, AppError> {
        let before = quorate_etcd::cluster::record_file::load(self.data)?;
        if !self.options.leaves_stalled_restore {
            self.check_data(data_state(self.data)?, before.as_ref())?;
        }
        let (revision, mut notes) = (crate::revision::revision_in_use(self.data), Vec::new());
        let after = self.revision_bump(OperationKind::Reset, revision, &mut notes)?.apply(revision)?;
        if self.data.datastore() == Some(Datastore::Etcd) {
            notes.push(replay::KEPT_WRITES_NOTE.to_owned());
        }
        Ok(RecoveryReport {
            kind: Some(OperationKind::Reset),
            old: RecoveryPaths::of(self.data, clock::unix_seconds(clock::now()))?.old,
            size: quorate_sql::datastore::file_size(self.data),
            revision: Some((revision, after)),
            members_before: before.map_or(1, |record| record.member_count()),
            notes,
            ..RecoveryReport::default()
        })
    }

    /// Checks the free space, and returns the parts of the report that a reset and a restore share. `after` is the
    /// revision after the bump.
    fn base_report(
        &self,
        kind: OperationKind,
        snapshot: Option<&SourceSnapshot>,
        inspection: &DatabaseSummary,
        after: i64,
    ) -> Result<RecoveryReport, AppError> {
        let paths = RecoveryPaths::of(self.data, clock::unix_seconds(clock::now()))?;
        let space = Some(self.check_space(&paths, snapshot)?);
        Ok(RecoveryReport {
            kind: Some(kind),
            old: paths.old.filter(|_| retired::is_in_use(self.data)),
            size: inspection.pages.used_pages * u64::from(inspection.page_size),
            revision: Some((inspection.revision, after)),
            keys: Some(inspection.keys),
            members_before: inspection.members.len(),
            space,
            ..RecoveryReport::default()
        })
    }
}
