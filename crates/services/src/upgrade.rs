//! Checks whether a different etcd version can run on the data of one server or of all servers.
//!
//! This module only collects the facts and changes nothing. The rules are in `quorate_plan::etcd_version`.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::endpoints;
use quorate_api::maintenance::{TargetSource, UpgradeCheckRequest, UpgradeCheckResult};
use quorate_base::datadir::Datastore;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::blocking;
use quorate_base::version::EtcdVersion;
use quorate_config::EtcdConfig;
use quorate_etcd::data_state::has_v2_data;
use quorate_plan::etcd_version;
use quorate_plan::etcd_version::{DataVersionFacts, RollingUpgradeFacts};
use quorate_plan::membership::ListedMember;
use quorate_snapshot::pinned_database::PinnedDatabase;
use quorate_snapshot::{browse, data_checks};

use crate::cluster::service::ClusterService;
use crate::context::ServerContext;
use crate::members;

/// Timeout for another server's check, which includes reading its database.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The server uses a SQL datastore, so there is no etcd version to check.
#[derive(Debug, thiserror::Error)]
#[error("this server uses {0} and does not run etcd, so its etcd API version depends on the version of quorate")]
struct NoEtcd(Datastore);

diagnostic!(NoEtcd => DatastoreUnfit("to change the API version, install a different version of quorate"));

/// Checks that etcd version `next` can run on this server's data, alongside the other members' versions.
///
/// # Errors
/// Fails if it cannot, or if etcd does not respond.
pub async fn check(context: &ServerContext, next: EtcdVersion) -> Result<(), AppError> {
    let datastore = context.binary.datastore;
    if !datastore.is_etcd() {
        return Err(NoEtcd(datastore).into());
    }

    let mut etcd = context.etcd().await?;
    let listed = etcd.member_list().await?;
    let live = PinnedDatabase::pin(&mut etcd, &context.data).await?;
    let members = listed.len();
    let others: Vec<ListedMember> =
        listed.iter().filter(|member| member.name != context.member_name).cloned().collect();

    let read = blocking(move || {
        let found = data_checks::read(&live, &listed).and_then(|facts| Ok((facts, browse::is_auth_enabled(&live)?)));
        live.check().map(|()| found)
    });

    // Continue without these facts if the database cannot be read. Other checks report that problem.
    let unknown = (DataVersionFacts { members, ..DataVersionFacts::default() }, false);
    let (facts, has_authentication) = match read.await {
        Ok(found) => found?.unwrap_or(unknown),
        Err(_) => unknown,
    };

    let present = context.binary.version;
    // Parse the value as Go parses a boolean flag.
    let is_on = |value: &str| !["0", "f", "F", "false", "FALSE", "False"].contains(&value);
    let is_enabled = context.config.etcd.argument("enable-v2").is_some_and(is_on);
    let data = context.data.clone();
    // An unreadable WAL is a separate problem, and does not block the upgrade here.
    let has_v2 = etcd_version::ends_v2(present, next)
        && (is_enabled || blocking(move || has_v2_data(&data)).await?.unwrap_or(false));
    etcd_version::check(present, next, &DataVersionFacts { v2_data: has_v2.then(|| context.data.etcd()), ..facts })?;

    let others = member_versions(context, &others).await;
    Ok(etcd_version::check_rolling(present, next, &RollingUpgradeFacts { members, has_authentication, others })?)
}

/// The servers disagree about `etcd-version`, so a restart would leave them on different versions.
#[derive(Debug, thiserror::Error)]
#[error("this server would run etcd {after_restart} after a restart, not {wanted}, because its etcd-version differs")]
struct SettingDiffers {
    after_restart: String,
    wanted: String,
}

diagnostic!(SettingDiffers => InvalidConfiguration("set etcd-version to the same value on every server"));

/// Answers `request` for this server. `after_restart` has the etcd options that a restart would use, if they are known.
///
/// # Errors
/// Fails if [`check`] fails, or if `etcd-version` would make this server run another version.
pub async fn check_own(
    context: &ServerContext,
    after_restart: Option<EtcdConfig>,
    request: UpgradeCheckRequest,
) -> Result<(), AppError> {
    check(context, request.to).await?;
    let Some(options) = after_restart else { return Ok(()) };
    let version = match (request.source, options.version) {
        (TargetSource::Setting | TargetSource::Installed, Some(configured)) => configured,
        (TargetSource::Setting, None) if options.binary.is_none() => context.binary.version,
        _ => return Ok(()),
    };
    if version.first_of_minor() == request.to.first_of_minor() {
        return Ok(());
    }
    Err(SettingDiffers { after_restart: version.minor_text(), wanted: request.to.minor_text() }.into())
}

/// Returns the oldest version that a responding member runs, which is the version that a new member should get.
pub async fn oldest_running_version(cluster: &ClusterService) -> EtcdVersion {
    let members = cluster.facts().map_or_default(|facts| facts.member_list);
    let versions = member_versions(&cluster.context, &members).await;
    versions.into_iter().map(|(_, version)| version).fold(cluster.context.binary.version, Ord::min)
}

/// Returns pairs of node name and etcd version for the members that respond.
pub async fn member_versions(context: &ServerContext, members: &[ListedMember]) -> Vec<(String, EtcdVersion)> {
    let asked = members::query_status(context, members.to_vec()).await;
    asked.iter().filter_map(|member| Some((member.node.clone(), member.version()?))).collect()
}

/// Checks whether etcd's user authentication is enabled. Returns false if the database cannot be read.
///
/// # Errors
/// Fails if etcd does not respond.
pub async fn has_authentication(context: &ServerContext) -> Result<bool, AppError> {
    let mut etcd = context.etcd().await?;
    let live = PinnedDatabase::pin(&mut etcd, &context.data).await?;
    Ok(blocking(move || browse::is_auth_enabled(&live)).await?.unwrap_or(false))
}

/// Runs [`check_own`] on every server of the cluster, and returns the results sorted by node name.
///
/// # Errors
/// Fails if this server is not serving.
pub async fn check_all(
    cluster: &Arc<ClusterService>,
    after_restart: Option<EtcdConfig>,
    request: UpgradeCheckRequest,
) -> Result<Vec<UpgradeCheckResult>, AppError> {
    cluster.context.require_all_managed("upgrade etcd").await?;
    let facts = cluster.facts()?;
    let others = || facts.member_list.iter().filter(|member| member.id != facts.member_id);
    let mut answers =
        cluster.post_to_members(others(), endpoints::CHECK_OWN_UPGRADE, &request, REQUEST_TIMEOUT).await?;
    let mut servers: Vec<UpgradeCheckResult> = others()
        .map(|member| {
            let refusal = answers.remove(&member.id).and_then(Result::ok);
            let node = cluster.context.node_of(member);
            UpgradeCheckResult { node, is_known: refusal.is_some(), refusal: refusal.flatten() }
        })
        .collect();
    let own = check_own(&cluster.context, after_restart, request).await.err().map(|why| why.to_report());
    let own = UpgradeCheckResult { node: cluster.context.config.node_name.clone(), is_known: true, refusal: own };
    servers.push(own);
    servers.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(servers)
}
