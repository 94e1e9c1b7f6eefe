//! The arguments, the configuration and the findings that every method of `quorate restore` works with.

use quorate_api::recovery::{BackupAccess, RecoveryAssessment};
use quorate_base::error::{AppError, ErrorCode};
use quorate_base::shell::quote;
use quorate_base::text::escape_control;
use quorate_config::{Config, RawOptions};
use quorate_plan::history::choose::HistoryChoice;
use quorate_plan::restore::RetiredReason;
use quorate_plan::restore::intent::{RestoreEntrance, RestoreIntent, RestoreOverride};
use quorate_plan::restore::method::{MethodRefusal, RestoreMethod};
use quorate_recovery::backup_plan;
use quorate_recovery::offline::decision::RequestedData;
use quorate_recovery::offline::decision::RestoreOrder;
use quorate_recovery::options::RecoveryProcess;
use quorate_recovery::vote::VoteRecord;
use quorate_snapshot::catalog::Catalog;

use super::args::RestoreArgs;
use crate::cli::etcd_snapshot::context::{SnapshotContext, StoreSelection};
use crate::cli::recovery_host::RecoveryHost;
use crate::cli::request::block_on;

/// Everything that is known once the method has been chosen.
pub(super) struct RestoreContext<'a> {
    pub args: &'a RestoreArgs,
    /// The flags and the environment, including the bucket that SOURCE names.
    pub given: RawOptions,
    pub config: Config,
    pub host: RecoveryHost,
    pub access: BackupAccess,
    pub found: RecoveryAssessment,
    pub data: RequestedData,
}

impl RestoreContext<'_> {
    /// Returns why the previous data was replaced. A running cluster undoes a restore with another restore of all
    /// servers, so only the vote record tells the two apart.
    pub(super) fn previous_reason(&self) -> Option<RetiredReason> {
        let old = self.found.previous.as_ref()?;
        let Some(operation) = &old.operation else { return old.reason };

        match VoteRecord::find(&self.config.data(), operation) {
            Ok(Some(record)) if record.is_undo() => Some(RetiredReason::Undo),
            _ => old.reason,
        }
    }

    /// Returns the name of the backup to restore.
    pub(super) fn backup(&self) -> Result<String, AppError> {
        if let RequestedData::Named(name) = &self.data {
            return Ok(name.clone());
        }
        let failure = self.found.backups_failure.clone();
        self.found.newest.clone().ok_or_else(|| failure.map_or_else(|| MethodRefusal::Serving.into(), Into::into))
    }

    pub(super) fn stores(&self) -> Result<SnapshotContext, AppError> {
        let mut stores = SnapshotContext::load(&self.config, &self.given, None)?;
        stores.accepted = self.intent().accepted;
        Ok(stores)
    }

    /// If the bucket's folder has no backups, names the folders below it that have some. If it has several histories,
    /// gives a complete command for each, or takes the settings of the history that the operator has named.
    pub(super) fn improve_advice(&mut self) -> Option<()> {
        let mut failure = self.found.backups_failure.clone()?;
        let is_empty = failure.code == ErrorCode::NoGoodSnapshot && self.access.is_bucket_only;
        if !is_empty && failure.code != ErrorCode::SnapshotAmbiguous {
            return None;
        }
        let stores = self.stores().ok()?;
        let locator = stores.locator(StoreSelection::default());
        if is_empty {
            failure
                .because
                .push(block_on(async { locator.catalog().await.ok()?.describe_backup_folders().await }).ok()??);
        } else if let RequestedData::Named(name) = &self.data {
            let catalog = block_on(locator.catalog()).ok()?.ok()?;
            let snapshot = catalog.facts.snapshots.iter().find(|one| name.rsplit('/').next() == Some(&one.name));
            let timeline = snapshot.map(|one| catalog.graph.placement.timeline_of(one));
            let timeline = timeline.or_else(|| backup_plan::moment_of(name)?.timeline)?;
            self.found.settings = catalog.saved_settings(&catalog.graph.history(&timeline)).cloned();
        } else if self.access.is_bucket_only {
            failure = failure.with_next(self.describe_choices(&stores, &block_on(locator.catalog()).ok()?.ok()?)?);
        }
        self.found.backups_failure = Some(failure);
        Some(())
    }

    fn describe_choices(&self, stores: &SnapshotContext, catalog: &Catalog) -> Option<String> {
        let HistoryChoice::Several(histories) = &catalog.choice else { return None };
        let bucket = catalog.bucket.as_ref()?;

        let folder = bucket.0.bucket.url(&bucket.0.bucket.key(""));
        let choices = histories.iter().filter_map(|history| {
            let newest = catalog.newest(history)?;
            let mut args = match newest.snapshot {
                Some(snapshot) if !newest.is_archived => vec![format!("{folder}{}", snapshot.name)],
                _ => vec![folder.clone(), format!("--to={}", newest.point)],
            };
            args.extend(self.args.repeated_flags());
            let args: Vec<String> = args.iter().map(|arg| quote(&escape_control(arg))).collect();
            let command = format!("{} {}", self.config.invocation.recover(), args.join(" "));
            Some(format!("For timeline {}, run: {command}. ", history.head))
        });
        let shares_token = histories.iter().all(|history| catalog.graph.opens(history));
        Some(format!(
            "choose the data to restore{}. {}To give up a timeline that no cluster uses any more, run: {}",
            if shares_token { "" } else { ", or pass the token of the cluster that you want" },
            choices.collect::<String>(),
            stores.abandon_command(&self.given)
        ))
    }

    /// Returns the name that the operator has given, or that stands for the data.
    pub(super) fn named(&self) -> &str {
        match &self.data {
            RequestedData::Newest | RequestedData::NewestBackup => "@latest",
            RequestedData::Named(name) => name,
            RequestedData::Previous => "",
        }
    }

    pub(super) fn intent(&self) -> RestoreIntent {
        let entrance = if self.args.copy { RestoreEntrance::Rehearsal } else { RestoreEntrance::Restore };
        backup_plan::intent(entrance, self.named(), RestoreOverride::AcceptLoss.given(self.args.accept_loss))
    }

    pub(super) fn order(&self) -> RestoreOrder<'_> {
        RestoreOrder {
            config: &self.config,
            access: &self.access,
            data: &self.data,
            intent: self.intent(),
            process: if self.host.is_server() { RecoveryProcess::Server } else { RecoveryProcess::Command },
            exclude: &self.args.exclude,
            dry_run: self.args.dry_run,
            new_identity: self.args.new_identity,
            arguments: self.args.repeated(),
        }
    }

    pub(super) fn replaces_unused(&self) -> bool {
        self.order().replaces_unused(&self.found)
    }

    /// Returns the servers that do not take part in `method`.
    pub(super) fn excluded(&self, method: RestoreMethod) -> Vec<String> {
        let mut nodes = [method.abandoned(&self.found.situation), self.args.exclude.as_slice()].concat();
        nodes.sort();
        nodes.dedup();
        nodes
    }
}
