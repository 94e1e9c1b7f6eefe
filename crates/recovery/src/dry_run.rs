//! Implements `--dry-run`, which reports what a reset, restore, migration or undo would do without changing anything.
//!
//! It makes the same [checks](crate::check) as a real run, and then inspects the source instead of building from it.
//! An undo has its own plan, which both runs share. A reset of data that etcd may be writing to can only be outlined.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_base::clock;
use quorate_base::datadir::{Datastore, lock};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_boltdb::database::LengthCheck;
use quorate_etcd::data_state::data_state;
use quorate_plan::restore as plan;
use quorate_snapshot::inspect;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::pinned_database::PinnedDatabase;
use quorate_snapshot::verify::VerifyError;

use crate::build::DroppedLeases;
use crate::check::{AuthenticationBefore, CheckedRecovery, NewDataSummary};
use crate::journal::{OperationKind, RecoveryPaths};
use crate::operation::RecoveryOperation;
use crate::options::RecoveryProcess;
use crate::report::RecoveryReport;
use crate::source::SourceSnapshot;
use crate::{authentication, replay, review};

impl RecoveryOperation<'_> {
    /// Runs the checks that the real operation makes before it changes anything, and reports what it would do.
    pub(crate) async fn dry_run(
        &mut self,
        kind: OperationKind,
        snapshot: Option<PathBuf>,
    ) -> Result<RecoveryReport, AppError> {
        let is_own_lock = self.options.caller == RecoveryProcess::Server;
        if (is_own_lock || self.options.leaves_stalled_restore) && kind == OperationKind::Reset {
            return self.outline_reset();
        }
        if matches!(kind, OperationKind::Reset | OperationKind::Migration) && lock::is_taken(self.data) {
            // Data cannot be checked while etcd is writing to it, so fail with the usual error for a held lock.
            lock::take(self.data)?;
        }

        let mut report = if kind == OperationKind::Undo {
            self.plan_undo().await?.report
        } else {
            let checked = self.check(kind, snapshot).await?;
            self.predict_new_data(checked).await?
        };

        if !is_own_lock && lock::is_taken(self.data) {
            report.notes.push("a server is running on this data directory; stop it first".into());
        }
        Ok(report)
    }

    /// Inspects the source, and reports what the build would make of it.
    async fn predict_new_data(&self, mut checked: CheckedRecovery) -> Result<RecoveryReport, AppError> {
        let verified = checked.snapshot.as_ref().and_then(|snapshot| snapshot.verified());
        let source = match verified {
            Some(verified) => verified.inspection.clone(),
            None => self.inspect_current_data().await?,
        };

        let mut dropped = DroppedLeases::default();
        if let Some(snapshot) = &checked.snapshot {
            dropped = self.find_dropped_leases(snapshot).await?;
        }
        let contents = review::predicted_contents(&source, dropped, Some(self.program.version))?;
        if checked.snapshot.is_some() {
            plan::check_not_empty(source.keys, self.options.allow_empty)?;
        }

        checked.report_on(NewDataSummary {
            size: source.pages.used_pages * u64::from(source.page_size),
            source_revision: source.revision,
            revision: checked.bump.apply(source.revision)?,
            keys: source.keys.saturating_sub(dropped.keys),
            source_members: source.members.len(),
            contents,
        });

        let caveats = self.caveats(&checked);
        checked.report.notes.extend(caveats.into_iter().map(str::to_owned));
        Ok(checked.report)
    }

    /// Returns the notes on what only the real run can find out.
    fn caveats(&self, checked: &CheckedRecovery) -> Vec<&'static str> {
        if checked.snapshot.is_none() && self.data.datastore() == Some(Datastore::Etcd) {
            return vec![replay::KEPT_WRITES_NOTE, "this server's last few writes may not be counted here"];
        }

        // The file of a SQL datastore cannot be read beside its server, and a warning must not follow the confirmation.
        let is_unread = checked.authentication == AuthenticationBefore::Read(None) && self.data.datastore().is_some();
        if is_unread && authentication::change(self.config, None, checked.report.is_auth_enabled).note().is_none() {
            return vec![authentication::UNKNOWN_BEFORE_NOTE];
        }
        Vec::new()
    }

    async fn inspect_current_data(&self) -> Result<DatabaseSummary, AppError> {
        let held = PinnedDatabase::open_offline(self.data)?;
        let path = self.data.etcd_bolt();
        let mut progress = self.start_check("verifying the current data");

        let inspected = blocking(move || {
            let inspected = inspect::inspect(&held, held.size(), LengthCheck::Exact, &mut progress);
            inspected.map_err(|error| VerifyError::of(error, &path, None))
        });
        Ok(inspected.await??)
    }

    async fn find_dropped_leases(&self, snapshot: &Arc<SourceSnapshot>) -> Result<DroppedLeases, AppError> {
        if self.options.keep_leases {
            return Ok(DroppedLeases::default());
        }

        let snapshot = snapshot.clone();
        let control = self.control.clone();
        Ok(blocking(move || DroppedLeases::find(&snapshot.file, &control)).await??)
    }

    /// Describes a reset without reading the keys, because etcd may be writing to it.
    fn outline_reset(&self) -> Result<RecoveryReport, AppError> {
        let before = crate::record_in_use::load(self.data)?;
        if !self.options.leaves_stalled_restore {
            self.check_data(data_state(self.data)?, before.as_ref())?;
        }
        let revision = crate::revision::revision_in_use(self.data);
        let mut notes = Vec::new();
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
}
