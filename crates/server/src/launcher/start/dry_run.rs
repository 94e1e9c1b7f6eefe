//! Implements `quorate server --dry-run`, which checks whether the server would start with the current configuration.
//! It changes nothing, and also works while the server is running.
//!
//! Operators use it before a restart. `quorate rolling-restart` uses it to avoid stopping a server that would not come
//! back.

use crate::launcher::start::preflight::StartNotice;
use quorate_api::status::ServerStatus;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::text::format_bytes;
use quorate_config::Config;
use quorate_etcd::binary;
use quorate_etcd::cluster::record_file;
use quorate_etcd::external::ExternalEtcd;
use quorate_recovery::first_start;
use quorate_snapshot::data_checks;

use crate::launcher::start::{ports, preflight, separate_cluster, token_file, upgrade};

/// The database is larger than the quota, so etcd would start but reject the first write.
#[derive(Debug, thiserror::Error)]
#[error("the database is {} but `{setting}` is only {}, so etcd would reject all writes", format_bytes(*.size), format_bytes(*.quota))]
struct QuotaTooSmall {
    size: u64,
    quota: u64,
    /// The setting that determines the quota.
    setting: &'static str,
}

diagnostic!(QuotaTooSmall => InvalidConfiguration("increase the quota, or reclaim space in the database first: quorate space --free"));

/// The request size limit is so low that etcd would reject quorate's own writes.
#[derive(Debug, thiserror::Error)]
#[error("`etcd-arg: max-request-bytes={0}` is too small for quorate's own requests, so etcd would reject all writes")]
struct RequestsTooSmall(u64);

diagnostic!(RequestsTooSmall => InvalidConfiguration("remove the setting or increase it (etcd's default is 1572864)"));

/// The lowest acceptable `max-request-bytes`. It is larger than any request that quorate sends.
const MIN_REQUEST_BYTES: u64 = 16 << 10;

/// Runs the startup checks that have no side effects. `running` is the server's status if it is running, so that its
/// own ports are not reported as being in use.
///
/// # Errors
/// Returns the error that a real start would fail with.
pub async fn check(
    config: &Config,
    data: &DataDir,
    running: Option<&ServerStatus>,
) -> Result<Option<StartNotice>, AppError> {
    data.check_owners()?;
    data.check_etcd_user()?;
    let launcher = running.and_then(|status| i32::try_from(status.launcher.pid).ok());
    ports::check(config, launcher)?;

    if let Some(external) = &config.external {
        return Ok(ExternalEtcd::new(external.clone()).check_files().map(|_| None)?);
    }

    token_file::check(config, data)?;
    if !(separate_cluster::takes_configured_token(config, data) && first_start::is_unused(data, running.is_none())) {
        token_file::configured_token(config, data)?;
    }
    let mut notice = Box::pin(preflight::check_data(config, data)).await?;

    let etcd = binary::find_installed(config, data).await?;
    if etcd.datastore.is_etcd()
        && let Some(record) = record_file::load(data)?
    {
        data_checks::check(data, &record, etcd.version)?;
        if let Some(postponed) = Box::pin(upgrade::predict(config, data, &record, &etcd)).await? {
            notice.get_or_insert(StartNotice { what: postponed.message });
        }
    }

    check_limits(config, data)?;
    Ok(notice)
}

/// Checks that the server's ports are free, or belong to the etcd with the process ID `pid` that it will take over.
pub fn check_ports_beside(config: &Config, pid: i32) -> Result<(), AppError> {
    Ok(ports::check(config, Some(pid))?)
}

/// Checks for settings with which etcd would start, but reject all writes. They never stop a real start.
pub(in crate::launcher) fn check_limits(config: &Config, data: &DataDir) -> Result<(), AppError> {
    if !binary::datastore(config, data).is_etcd() {
        return Ok(());
    }
    let requests = config.etcd.argument("max-request-bytes").and_then(|bytes| bytes.parse().ok());
    if let Some(bytes) = requests.filter(|bytes| *bytes < MIN_REQUEST_BYTES) {
        return Err(RequestsTooSmall(bytes).into());
    }
    let size = std::fs::metadata(data.etcd_bolt()).map_or(0, |found| found.len());
    let quota = config.etcd.effective_quota();
    let is_argument = config.etcd.argument("quota-backend-bytes").is_some();
    let setting = if is_argument { "etcd-arg: quota-backend-bytes" } else { "etcd-quota-backend-bytes" };
    if quota > 0 && size > quota { Err(QuotaTooSmall { size, quota, setting }.into()) } else { Ok(()) }
}
