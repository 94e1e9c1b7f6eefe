//! Decides whether a recovery operation bumps the revision. `quorate_plan::revision` decides by how much.

use quorate_base::clock;
use quorate_base::datadir::Datastore;
use quorate_base::error::AppError;
use quorate_plan::restore::DEFAULT_REVISION_BUMP;
use quorate_plan::revision::{RESTART_WATCHERS_WARNING, RevisionBump};
use quorate_sql::datastore;
use quorate_sql::store::StoreError;

use crate::journal::OperationKind;
use crate::operation::RecoveryOperation;
use crate::revision::revision_in_use;

impl RecoveryOperation<'_> {
    /// Returns the bump to apply to new data whose revision is `revision`, and adds any messages for the operator to
    /// `notes`. A reset needs a bump only if clients may have seen later revisions.
    ///
    /// # Errors
    /// If SQLite has lost commits, and a migration would carry that loss into another datastore unnoticed.
    pub(crate) fn revision_bump(
        &self,
        kind: OperationKind,
        revision: i64,
        notes: &mut Vec<String>,
    ) -> Result<RevisionBump, AppError> {
        let known = revision.max(self.revision_to_exceed.unwrap_or_else(|| revision_in_use(self.data)));
        let configured = self.config.revision_bump();
        let now = clock::now();

        let goes_back = match kind {
            OperationKind::Restore | OperationKind::Undo => true,
            OperationKind::Reset => self.may_drop_shared_writes()?,
            OperationKind::Migration => false,
        };
        if goes_back {
            let bump = RevisionBump::choose(configured, known, now);
            notes.extend(bump.is_none().then(|| RESTART_WATCHERS_WARNING.to_owned()));
            return Ok(bump);
        }

        let Some(member) = self.data.open_member()? else { return Ok(RevisionBump::NONE) };
        let Some(mismatch) = datastore::wal_mismatch(&member)? else { return Ok(RevisionBump::NONE) };
        if kind == OperationKind::Migration {
            return Err(StoreError::Log { member: self.data.etcd_member(), mismatch }.into());
        }

        notes.push(format!(
            "{mismatch}. The older data is kept, and the revision is bumped so that it does not go backwards"
        ));
        Ok(RevisionBump::choose(configured.map(|by| by.max(DEFAULT_REVISION_BUMP)), known, now))
    }

    /// Checks whether the shared database, or another server that uses it, may have writes that this server's copy
    /// lacks.
    fn may_drop_shared_writes(&self) -> Result<bool, AppError> {
        if !self.data.datastore().is_some_and(Datastore::is_shared) {
            return Ok(false);
        }
        let record = quorate_etcd::cluster::record_file::load(self.data)?;
        Ok(self.options.intent.is_forced() || record.is_none_or(|record| record.member_count() != 1))
    }
}
