//! The arguments, the configuration and the findings that every method of `quorate restore` works with.

use quorate_api::recovery::{BackupAccess, RecoveryAssessment};
use quorate_base::error::{AppError, ErrorCode, ErrorReport};
use quorate_base::shell::quote;
use quorate_base::text::escape_control;
use quorate_config::{Config, RawOptions};
use quorate_plan::history::choose::HistoryChoice;
use quorate_plan::history::record::SavedSettings;
use quorate_plan::restore::method::{MethodRefusal, RestoreMethod};
use quorate_plan::restore::survivors::BackupPosition;
use quorate_recovery::offline;
use quorate_recovery::survivors::{self, RestoredData};

use super::args::RestoreArgs;
use super::source::RequestedData;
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
    /// Returns the name of the backup to restore.
    pub(super) fn backup(&self) -> Result<String, AppError> {
        if let RequestedData::Named(name) = &self.data {
            return Ok(name.clone());
        }
        let failure = self.found.backups_failure.clone();
        self.found.newest.clone().ok_or_else(|| failure.map_or_else(|| MethodRefusal::Serving.into(), Into::into))
    }

    /// If the bucket's folder has no backups, adds the folders below it that have some to the failure.
    pub(super) fn suggest_folders(&mut self) {
        let is_empty =
            |failure: &&mut ErrorReport| failure.code == ErrorCode::NoGoodSnapshot && self.access.is_bucket_only;
        let Some(failure) = self.found.backups_failure.as_mut().filter(is_empty) else { return };
        let Ok(stores) = SnapshotContext::load(&self.config, &self.given, None) else { return };
        let folders =
            async { stores.locator(StoreSelection::default()).catalog().await.ok()?.describe_backup_folders().await };
        failure.because.extend(block_on(folders).ok().flatten());
    }

    /// If the bucket's folder has several histories, replaces the failure's advice with a complete command for each.
    pub(super) fn suggest_choices(&mut self) {
        let is_ambiguous = |failure: &ErrorReport| failure.code == ErrorCode::SnapshotAmbiguous;
        if self.found.backups_failure.as_ref().is_some_and(is_ambiguous) {
            self.found.settings = self.settings_of_named();
        }
        if self.access.is_bucket_only
            && self.found.backups_failure.as_ref().is_some_and(is_ambiguous)
            && let Some(advice) = self.describe_choices()
        {
            self.found.backups_failure = self.found.backups_failure.take().map(|failure| failure.with_next(advice));
        }
    }

    /// Returns the saved settings of the history that the operator has chosen by naming one of its backups.
    fn settings_of_named(&self) -> Option<SavedSettings> {
        let RequestedData::Named(name) = &self.data else { return None };
        let stores = SnapshotContext::load(&self.config, &self.given, None).ok()?;
        let catalog = block_on(async { stores.locator(StoreSelection::default()).catalog().await.ok() }).ok()??;
        let snapshot = catalog.facts.snapshots.iter().find(|one| name.rsplit('/').next() == Some(&one.name));
        let timeline =
            snapshot.map(|one| catalog.graph.placement.timeline_of(one)).or_else(|| self.data.moment()?.timeline)?;
        catalog.saved_settings(&catalog.graph.history(&timeline)).cloned()
    }

    fn describe_choices(&self) -> Option<String> {
        let stores = SnapshotContext::load(&self.config, &self.given, None).ok()?;
        let catalog = block_on(async { stores.locator(StoreSelection::default()).catalog().await.ok() }).ok()??;
        let (HistoryChoice::Several(histories), Some(bucket)) = (&catalog.choice, &catalog.bucket) else { return None };
        let folder = bucket.0.bucket.url(&bucket.0.bucket.key(""));
        let choices = histories.iter().filter_map(|history| {
            let newest = catalog.newest(history)?;
            let mut args = match newest.snapshot.filter(|_| !newest.is_archived) {
                Some(snapshot) => vec![format!("{folder}{}", snapshot.name)],
                None => vec![folder.clone(), format!("--to={}", newest.point)],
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

    /// Checks whether quorate chooses the data for the real cluster, so that it must not pass over a surviving server.
    pub(super) const fn wants_newest(&self) -> bool {
        matches!(self.data, RequestedData::Newest | RequestedData::NewestBackup) && !self.args.copy
    }

    /// Checks whether the backup replaces a cluster that nothing has ever used, so that this is a new machine. A
    /// running server keeps its CAs for a named snapshot, as RKE1 does, unless it comes from a bucket's URL.
    pub(super) fn replaces_unused(&self) -> bool {
        let found = &self.found;
        let is_other = match self.data {
            RequestedData::Previous => false,
            RequestedData::Named(_) => !self.host.is_server() || self.access.is_bucket_only,
            _ => found.newest.is_some() && found.newest_cluster_id != found.cluster_id,
        };
        found.is_unused && is_other && !self.args.copy
    }

    /// Fails if quorate chooses the data for `method`, and knows of newer data or cannot rule it out. With
    /// `--accept-loss`, the findings become notes of the plan instead.
    pub(super) fn check_choice(&mut self, method: RestoreMethod) -> Result<(), AppError> {
        let found = &self.found;
        let (data, obstacles) = match (method, &self.data) {
            (RestoreMethod::Reset, RequestedData::Newest) => (Some("this server's data"), vec![&found.own_shortfall]),
            (RestoreMethod::Resume, _) | (_, RequestedData::Named(_) | RequestedData::Previous) => return Ok(()),
            _ => (found.newest.as_deref(), vec![&found.newer_own_data, &found.backups_failure, &found.shortfall]),
        };
        let obstacles: Vec<&ErrorReport> = obstacles.into_iter().flatten().collect();
        // A gap in a rehearsal copy costs no data.
        let is_accepted = self.args.accept_loss || (self.args.copy && found.backups_failure.is_none());
        let Some(&obstacle) = obstacles.first().filter(|_| !is_accepted) else {
            let notes: Vec<String> = obstacles.iter().map(|one| one.message_with_causes()).collect();
            self.found.notes.extend(notes);
            return Ok(());
        };
        if method == RestoreMethod::Offline && self.wants_newest() && found.newer_own_data.is_none() {
            // A surviving server is a better way out than accepting a loss.
            let position = BackupPosition { cluster_id: None, revision: found.newest_revision };
            let backup = RestoredData { position, is_newest: true, cas: None, servers: &[] };
            block_on(survivors::check(&self.config, backup, &self.args.exclude))??;
        }
        let Some(data) = data else { return Err(obstacle.clone().into()) };
        let args = self.args.repeated();
        let args: Vec<&str> = args.iter().map(String::as_str).chain(["--accept-loss"]).collect();
        let accept = self.config.invocation.restore_action(&args);
        let mut report = offline::with_override(obstacle.clone(), data, accept);
        report.because.extend(obstacles.iter().skip(1).map(|other| format!("also, {}", other.message)));
        Err(report.into())
    }

    /// Returns the servers that do not take part in `method`.
    pub(super) fn excluded(&self, method: RestoreMethod) -> Vec<String> {
        let mut nodes = [method.abandoned(&self.found.situation), self.args.exclude.as_slice()].concat();
        nodes.sort();
        nodes.dedup();
        nodes
    }
}
