//! Saves a snapshot before another minor version of etcd changes the data's format, which cannot be undone.
//!
//! If that snapshot fails, the server runs its previous version of etcd, or does not start if it lacks that version. It
//! never upgrades without a way back.

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::log_failure;
use quorate_base::version::EtcdVersion;
use quorate_config::Config;
use quorate_etcd::binary::{self, InstalledEtcd};
use quorate_etcd::data_state::data_version;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::command::service;
use quorate_recovery::offline_snapshot::{self, DataChange};
use quorate_snapshot::data_checks;

#[derive(Debug, thiserror::Error)]
enum UpgradePostponed {
    #[error("etcd stays at {from}, because the snapshot before its upgrade to {to} cannot be saved: {why}")]
    Running { from: String, to: String, why: String },
    #[error(
        "no etcd {from} can run this configuration, and the snapshot before an upgrade to {to} cannot be saved: {why}"
    )]
    Stopped { from: String, to: String, why: String },
}

diagnostic! { UpgradePostponed {
    Self::Running { .. } => SnapshotsFailing("fix the cause, and then restart this server: {}", service("restart")),
    // systemd repeats a start that fails with this code, so the upgrade continues once the cause is gone.
    Self::Stopped { from, .. } => SnapshotsFailing(
        "fix the cause, or set etcd-binary to etcd {from}. Then start this server"
    ),
}}

/// The etcd that a start runs.
pub(super) struct ChosenEtcd {
    pub etcd: InstalledEtcd,
    /// The problem to report if this is not the configured version.
    pub postponed_upgrade: Option<ErrorReport>,
}

/// Saves the snapshot, and returns the etcd to run. `wanted` has another minor version than the data in `record`.
pub(super) async fn save_before_change(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    wanted: InstalledEtcd,
) -> Result<ChosenEtcd, AppError> {
    let saved = offline_snapshot::save(DataChange::Upgrade, config, data, record.clone(), &JobControl::default()).await;
    let failure = match saved {
        Ok(path) => {
            if path.starts_with(config.snapshot.place(data)) {
                offline_snapshot::prune(DataChange::Upgrade, config, data).await;
            }
            return Ok(ChosenEtcd { etcd: wanted, postponed_upgrade: None });
        }
        Err(failure) => failure.to_report(),
    };

    let Some(current) = upgraded_version(data, record, &wanted) else {
        log_failure!(warn, failure, "cannot take a snapshot before starting a different etcd version");
        return Ok(ChosenEtcd { etcd: wanted, postponed_upgrade: None });
    };

    let change = VersionChange { current, wanted: wanted.version };
    let (etcd, problem) = change.postpone(config, data, record, failure.message_with_causes()).await?;
    log_failure!(warn, problem.clone(), "postponed the upgrade of etcd");
    Ok(ChosenEtcd { etcd, postponed_upgrade: Some(problem) })
}

/// Predicts whether a start with `wanted` will have to postpone an upgrade, and returns the problem that it will then
/// report. It only foresees a missing recipients file.
pub(super) async fn predict(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    wanted: &InstalledEtcd,
) -> Result<Option<ErrorReport>, AppError> {
    let Some(list) = config.snapshot.encryption.unread_recipients() else { return Ok(None) };
    let Some(current) = upgraded_version(data, record, wanted) else { return Ok(None) };

    let change = VersionChange { current, wanted: wanted.version };
    let (_, problem) = change.postpone(config, data, record, list.to_string()).await?;
    Ok(Some(problem))
}

/// Returns the data's version if `wanted` would upgrade it. A downgrade has been prepared by etcd, and an interrupted
/// upgrade has already changed the data, so neither can be postponed.
fn upgraded_version(data: &DataDir, record: &ClusterRecord, wanted: &InstalledEtcd) -> Option<EtcdVersion> {
    data_version(data, Some(record)).filter(|version| version.minor < wanted.version.minor)
}

#[derive(Clone, Copy)]
struct VersionChange {
    current: EtcdVersion,
    wanted: EtcdVersion,
}

impl VersionChange {
    /// Returns an etcd of the current version, and the problem to report while it runs.
    async fn postpone(
        self,
        config: &Config,
        data: &DataDir,
        record: &ClusterRecord,
        why: String,
    ) -> Result<(InstalledEtcd, ErrorReport), AppError> {
        let from = self.current.minor_text();
        let to = self.wanted.minor_text();

        let previous = binary::find_minor(config, data, self.current).await;
        match previous.filter(|etcd| data_checks::check(data, record, etcd.version).is_ok()) {
            Some(etcd) => Ok((etcd, ErrorReport::of(&UpgradePostponed::Running { from, to, why }))),
            None => Err(UpgradePostponed::Stopped { from, to, why }.into()),
        }
    }
}
