//! The state that all services of a server share, and the commands that they can send to the launcher.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use quorate_adoption::UnmanagedMembers;
use quorate_base::datadir::DataDir;
use quorate_base::error::ErrorReport;
use quorate_config::Config;
use quorate_config::encryption::EncryptionConfig;
use quorate_etcd::binary::InstalledEtcd;
use quorate_etcd::child::handle::ChildStatus;
use quorate_etcd::client::{ClientError, DbSize, EtcdClient, MemberHealth};
use quorate_etcd::cluster::record_file::RecordInput;
use quorate_etcd::settings::ListenAddresses;
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::token_holder::TokenHolder;
use quorate_plan::history::stored::StoredData;
use quorate_plan::member_faults::MemberFaults;
use quorate_plan::membership::{ListedMember, node_name};
use tokio::sync::{mpsc, watch};

use crate::agreement::state::AgreementService;
use crate::cluster::directory::ServerDirectory;
use crate::etcd_health::{EtcdHealth, MonitorSignals};
use crate::etcd_metrics::EtcdMetrics;
use crate::external::ExternalService;
use crate::on_event::EventHook;
use crate::own_faults::OwnFaults;
use crate::scheduler::Scheduler;
use crate::token_copy::CopiedTokens;

/// The configuration and facts from this server's start, with receivers for the values that change while it runs.
#[derive(Debug)]
pub struct ServerContext {
    /// The configuration at startup. Settings that a reload can change are held by the services that use them.
    pub config: Config,
    pub data: DataDir,
    /// When this server started.
    pub started: SystemTime,
    /// The name of the local etcd member.
    pub member_name: String,
    /// The epoch of the data directory, which increases with each reset or restore.
    pub epoch: u64,
    /// The control URLs and node names of the other servers.
    pub directory: ServerDirectory,
    /// The cluster's current token.
    pub token: TokenHolder,
    pub copied_tokens: CopiedTokens,
    /// The CAs sealed with the current token, as stored in etcd. It is `None` until they are stored.
    pub seal: watch::Receiver<Option<Arc<SealedCaBundle>>>,
    /// Whether the cluster uploads its archive unless `etcd-s3-archive` is set. It is `None` until etcd has been asked.
    pub uploads_by_default: watch::Sender<Option<bool>>,
    /// The executable that serves the etcd API, with its version and datastore.
    pub binary: InstalledEtcd,
    /// Set if this server monitors an external etcd. In that case there is no child, and `binary` is never run.
    pub external: Option<Arc<ExternalService>>,
    /// The p99 fsync latency of the data disk, measured before etcd was started.
    pub fsync_p99: Duration,
    /// The data that the member had on disk before etcd was started.
    pub stored_at_start: Option<StoredData>,
    /// The state of the etcd process, from the supervisor.
    pub child: watch::Receiver<ChildStatus>,
    /// The result of the latest health check.
    pub health: watch::Receiver<EtcdHealth>,
    pub metrics: EtcdMetrics,
    pub faults: OwnFaults,
    pub agreement: AgreementService,
    /// Triggers health checks, and shows whether a defragmentation is running.
    pub defragmentation: Arc<MonitorSignals>,
    /// Sends events to the operator's `on-event` command.
    pub events: EventHook,
    pub scheduler: Scheduler,
    /// The problem to report if another server is running with a copy of this server's data, and there are no other
    /// members to determine which server is the original.
    pub copied: Mutex<Option<ErrorReport>>,
    /// The problem to report if a URL in `server` leads to an unrelated cluster, or if the token prevents joins.
    pub separate_cluster: Mutex<Option<ErrorReport>>,
    /// The problem to report if this start has kept the previous version of etcd, or the previous `advertise-host`,
    /// which `config` then has too.
    pub unapplied_change: Option<ErrorReport>,
    pub root_setup: watch::Sender<RootSetup>,
    /// The options that a reload found changed, but that only take effect at the next restart.
    pub pending_restart: Mutex<Vec<&'static str>>,
    /// The warnings about the configuration, as of the start or the last successful reload.
    pub config_warnings: Mutex<Vec<quorate_config::ConfigProblem>>,
    /// The most members that the cluster has had since its last recovery. Later removals are deliberate.
    pub most_members: Mutex<usize>,
    /// The number of founders, until the cluster has had that many voters.
    pub founders: Mutex<Option<usize>>,
    /// Becomes true as soon as the server begins to stop.
    pub stopping: watch::Receiver<bool>,
}

impl ServerContext {
    /// Waits until the server begins to stop.
    pub async fn wait_for_shutdown(&self) {
        let _ = self.stopping.clone().wait_for(|stopping| *stopping).await;
    }

    /// Returns the local member's status from the last health check, or the reason why it is not serving.
    pub fn facts(&self) -> Result<MemberHealth, String> {
        self.health.borrow().facts().cloned().map_err(str::to_owned)
    }

    /// Returns the quota in bytes, or 0 if there is no limit or it is unknown.
    #[must_use]
    pub fn quota(&self) -> u64 {
        let published = self.external.as_ref().and_then(|external| *external.quota.lock());
        published.unwrap_or_else(|| self.config.known_quota())
    }

    /// Returns the size of the local member's database, or of the largest database of an external etcd.
    pub(crate) fn db_size(&self) -> Option<DbSize> {
        let own = self.health.borrow().facts().ok().map(|facts| (facts.db_size, facts.db_in_use))?;
        let view = self.external.as_ref().map(|external| external.view());
        let reports = view.iter().flat_map(|view| &view.members).filter_map(|member| member.report.as_ref());
        let (file, in_use) = reports.map(|report| (report.db_size, report.db_in_use)).fold(own, Ord::max);
        Some(DbSize { file: file.unsigned_abs(), in_use: in_use.unsigned_abs() })
    }

    /// Returns the faults that keep the local member from helping to form a quorum.
    pub async fn member_faults(&self) -> MemberFaults {
        self.faults.current(&self.child, &self.health, &self.metrics).await
    }

    /// Connects to the local etcd.
    pub async fn etcd(&self) -> Result<EtcdClient, ClientError> {
        EtcdClient::connect(&self.data, &ListenAddresses::local_client_url(&self.config)).await
    }

    /// Returns a member's current node name, which is empty until the member has started. It can differ from the member
    /// name, which keeps the node name from the time of the join.
    #[must_use]
    pub fn node_of(&self, member: &ListedMember) -> String {
        if member.name == self.member_name {
            return self.config.node_name.clone();
        }
        self.directory.node(&member.id).unwrap_or_else(|| node_name(&member.name).to_owned())
    }

    /// Returns the names of the other members that quorate does not run, as far as this server has last seen.
    #[must_use]
    pub fn unmanaged_members(&self) -> Vec<String> {
        self.directory.unmanaged().into_values().filter(|name| *name != self.member_name).collect()
    }

    /// Checks that quorate runs every member, before it does `act`, such as "rotate the token".
    pub async fn require_all_managed(&self, act: &'static str) -> Result<(), UnmanagedMembers> {
        if self.external.is_none()
            && self.binary.datastore.is_etcd()
            && let (Ok(facts), Ok(mut etcd)) = (self.facts(), self.etcd().await)
        {
            self.directory.refresh(&mut etcd, &facts.member_list).await;
        }
        let names = self.unmanaged_members();
        if names.is_empty() { Ok(()) } else { Err(UnmanagedMembers::NotAdopted { act, names }) }
    }

    /// Triggers a health check without waiting for it, for example after a membership change.
    pub fn trigger_health_check(&self) {
        self.defragmentation.check_now.notify_one();
    }

    /// Returns the facts for the cluster record that etcd does not report.
    #[must_use]
    pub fn record_input(&self) -> RecordInput {
        RecordInput {
            data: self.data.clone(),
            epoch: self.epoch,
            member_name: self.member_name.clone(),
            etcd_version: self.binary.version,
            control_urls: self.directory.urls(),
            nodes: self.directory.nodes(),
            unmanaged: self.directory.unmanaged().into_keys().collect(),
            applied: BTreeMap::new(),
        }
    }
}

/// A command from a service to the launcher's main loop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LauncherCommand {
    /// Stop etcd, and start again on the restored data of this operation, with clients locked out.
    TryRestored(String),
    /// Stop etcd, and start again on the data that the servers have decided to keep.
    StartAgain,
    /// Exit with this error, because the server cannot record the outcome of a restore and must not continue.
    End(Box<ErrorReport>),
    /// Reread the certificates and CAs, which have changed on disk.
    CheckCertificates,
    /// Reload the configuration, as on SIGHUP.
    Reload,
    /// Use the keys of a file that has become usable, unless a reload has replaced `before` in the meantime.
    UseKeys { before: Box<EncryptionConfig>, after: Box<EncryptionConfig> },
    /// Shut down cleanly, and then run the currently installed executable with the current configuration.
    Restart,
}

impl LauncherCommand {
    /// Queues the command behind any unread commands. It is sent from a separate task, so it is delivered even if the
    /// caller is cancelled. A launcher that is stopping reads no more commands.
    pub fn deliver(self, commands: mpsc::Sender<Self>) {
        tokio::spawn(async move { drop(commands.send(self).await) });
    }
}

/// How far the server is in enabling authentication with `root-password-file`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RootSetup {
    /// The first attempt has not ended yet.
    Pending,
    Failed(ErrorReport),
    /// Authentication is enabled, or the option is not set.
    Done,
}

impl RootSetup {
    #[must_use]
    pub fn at_start(config: &Config) -> watch::Sender<Self> {
        watch::Sender::new(if config.root_password_file.is_some() { Self::Pending } else { Self::Done })
    }

    #[must_use]
    pub fn failure(&self) -> Option<ErrorReport> {
        if let Self::Failed(report) = self { Some(report.clone()) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command to roll back a restore must reach the launcher even if the channel is still full.
    #[tokio::test]
    async fn an_order_is_not_lost_behind_another_one() {
        let (commands, mut launcher) = mpsc::channel(1);
        commands.try_send(LauncherCommand::CheckCertificates).unwrap();
        LauncherCommand::StartAgain.deliver(commands);
        tokio::task::yield_now().await;
        assert_eq!(launcher.recv().await, Some(LauncherCommand::CheckCertificates));
        assert_eq!(launcher.recv().await, Some(LauncherCommand::StartAgain));
    }
}
