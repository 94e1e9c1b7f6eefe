//! Handles a server whose member was removed from the cluster. It finds out why, records the reason, and refuses to
//! start until the server is allowed to return as a new member.
//!
//! A server can discover its removal in three ways: its etcd exits ([`query_and_record_removal`]), its cluster record
//! shows the removal at the next start ([`check`]), or the other servers report it because the server was stopped at
//! the time (`rejoin`).

use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode, Diagnostic, ErrorCode, ErrorReport, VerbatimCommand};
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_base::text::escape_control;
use quorate_config::Config;
use quorate_etcd::cluster::removal::RemovalStatus;
use quorate_etcd::cluster::{record_file, removal};
use quorate_plan::cluster_record::{ClusterRecord, MemberRemoval, RemovedBy};
use quorate_plan::command::CliInvocation;
use quorate_plan::restore::RetiredReason;
use quorate_recovery::rejoin::{JoinTarget, retire_data};
use quorate_recovery::survey;

/// How long to wait for the other members to report the reason for the removal.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// This server's member was removed, so etcd can no longer run on the local data.
#[derive(Debug, thiserror::Error)]
#[error("this server's member {member} was removed from the cluster{}", removal_details_suffix(removal.as_ref()))]
pub(crate) struct RemovedFromCluster {
    node: String,
    /// The member ID in hexadecimal.
    member: String,
    /// The recorded details of the removal, if there are any.
    removal: Option<MemberRemoval>,
    /// True if the reason is unknown because no quorum of the other members responded.
    is_unexplained: bool,
    /// Whether this server has the URL of another server that it could join.
    joins: bool,
    invocation: CliInvocation,
}

impl RemovedFromCluster {
    /// Returns whether the next start will rejoin the cluster.
    pub(crate) fn may_join_again(&self) -> bool {
        self.joins && self.removal.as_ref().is_some_and(|removal| removal.may_return)
    }
}

fn removal_details_suffix(removal: Option<&MemberRemoval>) -> String {
    let Some(removal) = removal else { return String::new() };
    let at = escape_control(&removal.at);
    match removal.by {
        RemovedBy::Person => format!(" by `quorate member remove`, `keep` or `leave` at {at}"),
        RemovedBy::Automatic => format!(" automatically at {at}"),
    }
}

impl Diagnostic for RemovedFromCluster {
    fn code(&self) -> ErrorCode {
        ErrorCode::MemberRemoved
    }

    /// An unexplained removal exits as an ordinary failure, so that the server is restarted and asks again.
    fn exit(&self) -> AppExitCode {
        if self.is_unexplained { AppExitCode::Failed } else { self.code().exit() }
    }

    fn next_step(&self) -> Option<String> {
        if self.is_unexplained {
            return Some(format!(
                "start the other servers. Once they have quorum, this server will rejoin them or report why it \
                 cannot. If they are permanently lost, reset the cluster: {}",
                self.invocation.server("--cluster-reset --force")
            ));
        }

        // Suggest a restore, because etcd cannot create a cluster from data whose log contains the removal of its only
        // member. `--force` is needed because the old cluster may still be serving and would object.
        let own = format!(
            "To create a separate cluster from the newest backup instead: {}",
            self.invocation.server("--cluster-reset --cluster-reset-restore-path=@latest --force")
        );

        let may_return = self.removal.as_ref().is_some_and(|removal| removal.may_return);
        Some(if may_return && self.joins {
            format!("start this server again to rejoin as a new member. {own}")
        } else if may_return {
            format!(
                "to rejoin, set `server` to the URL of any server in the cluster and start this server again. {own}"
            )
        } else {
            // Without a removal record, the member can only be identified by its ID.
            let name = if self.removal.is_some() { &self.node } else { &self.member };
            format!(
                "this server's data has been kept. To allow it to rejoin, run this on another server: {}. Then start \
                 this server again. {own}",
                VerbatimCommand(format!("quorate member remove {} --may-return", quorate_base::shell::quote(name)))
            )
        })
    }
}

/// Writes the removal to the cluster record if its details are known, and returns the error that the server exits with.
/// A failed write is only logged.
pub(in crate::launcher) async fn record_removal(
    data: &DataDir,
    config: &Config,
    record: &ClusterRecord,
    removal: Option<MemberRemoval>,
) -> RemovedFromCluster {
    if let Some(removal) = removal.clone() {
        let data = data.clone();
        let recorded = blocking(move || record_file::record_removal(&data, &removal)).await;
        if let Ok(Err(error)) = recorded {
            log_failure!(error, ErrorReport::of(&error), "cannot record that this server was removed");
        }
    }
    removed_error(record, removal, config)
}

/// Builds the error that a removed server exits with.
fn removed_error(record: &ClusterRecord, removal: Option<MemberRemoval>, config: &Config) -> RemovedFromCluster {
    RemovedFromCluster {
        node: config.node_name.clone(),
        member: record.member_id.clone(),
        removal,
        is_unexplained: false,
        joins: !survey::other_servers(config, Some(record)).is_empty(),
        invocation: config.invocation.clone(),
    }
}

/// Asks the other servers in the cluster record why this member was removed. Returns `None` if no server with a quorum
/// responds.
async fn query_removal_reason(data: &DataDir, record: &ClusterRecord) -> Option<RemovalStatus> {
    let others = record.servers.iter().filter(|server| server.member_id != record.member_id);
    let urls: Vec<String> = others.flat_map(|server| server.client_urls.clone()).collect();
    let member = u64::from_str_radix(&record.member_id, 16).ok()?;
    // A learner has never been healthy, so use the cluster that it was joining.
    let cluster = record.current_cluster_id();
    removal::query_members(data, &urls, cluster, member, QUERY_TIMEOUT).await
}

/// Returns the cluster record if this server was removed and may return. Fails if it may not.
pub(super) async fn returning_member(data: &DataDir, config: &Config) -> Result<Option<ClusterRecord>, AppError> {
    // A later step reports an unreadable record.
    let Ok(Some(record)) = record_file::load(data) else { return Ok(None) };
    let Some(mut removal) = record.removal.clone() else { return Ok(None) };
    if !removal.may_return {
        // An operator may have allowed the server to return since then.
        removal = query_removal_reason(data, &record).await.and_then(RemovalStatus::removal).unwrap_or(removal);
    }
    if !removal.may_return || survey::other_servers(config, Some(&record)).is_empty() {
        return Err(removed_error(&record, Some(removal), config).into());
    }
    Ok(Some(record))
}

/// Checks at startup whether the cluster record shows that this server was removed. If the server may return, its data
/// is retired, and the startup continues as a join.
///
/// The data directory must be locked, and any interrupted reset or restore must already be finished or rolled back.
///
/// # Errors
/// Fails if this server was removed and may not return. The other servers are asked first in case that has changed.
pub(in crate::launcher) async fn check(data: &DataDir, config: &Config) -> Result<(), AppError> {
    let Some(record) = returning_member(data, config).await? else { return Ok(()) };
    let joining = JoinTarget { cluster_id: record.current_cluster_id(), control_urls: &[] };
    if let Some(to) = retire_data(data, &record, joining, RetiredReason::Removed, None)? {
        tracing::warn!(
            event = "data-retired",
            to = %to.display(),
            "this server was removed from the cluster and is allowed to rejoin; moved the old data aside to join as a \
             new member"
        );
    }
    Ok(())
}

/// Asks the other members why this member was removed, and records the reason for the next start. Call this when etcd
/// has reported the removal.
pub(in crate::launcher) async fn query_and_record_removal(data: &DataDir, config: &Config) -> RemovedFromCluster {
    let record = record_file::load(data).ok().flatten().unwrap_or_default();
    // A server that leaves has already recorded its removal, but the other servers may have changed the details since.
    let learned = query_removal_reason(data, &record).await;
    let is_unexplained = learned.is_none() && record.removal.is_none() && record.member_count() > 1;
    let removal = learned.and_then(RemovalStatus::removal).or_else(|| record.removal.clone());
    RemovedFromCluster { is_unexplained, ..self::record_removal(data, config, &record, removal).await }
}
