//! Checks that the host is fit to run etcd: it has a network, a plausible clock, enough free space and a suitable disk.
//! Problems that would stop etcd fail the start, and lesser problems are logged as warnings.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use quorate_base::datadir::{DataDir, DataDirError, SQLITE_FILE};
use quorate_base::error::{AppError, Diagnostic as _, ErrorCode, diagnostic};
use quorate_base::host::FileSystemKind;
use quorate_base::host::disk::du_command;
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::{clock, faults, host, log_failure, systemd};
use quorate_config::server_url::ServerUrl;
use quorate_config::{Config, LoadedConfig};
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::has_data;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::disk_space;
use quorate_plan::disk_space::FreeSpace;

use crate::launcher::start::fsync_probe::{SLOW_FSYNC_THRESHOLD, fsync_p99};

/// How far the clock may be behind the newest data file without a warning.
const CLOCK_BEHIND_THRESHOLD: Duration = Duration::from_secs(60);
/// 2020-01-01 as a Unix time. A clock that shows an earlier time is certainly wrong.
const MIN_PLAUSIBLE_TIME: Duration = Duration::from_secs(1_577_836_800);

/// A problem with the host that prevents the server from starting.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostCheckError {
    /// The clock is so far off that new certificates would have the wrong validity period.
    #[error("the system clock shows {0}, which cannot be correct")]
    ClockWrong(String),
    #[error("only {} is free in {}, but etcd needs {} to start", quorate_base::text::format_bytes(*free), path.display(), quorate_base::text::format_bytes(*needed))]
    Space { free: u64, needed: u64, path: PathBuf },
    #[error("cannot get random numbers from the operating system")]
    Random(#[source] std::io::Error),
    /// The host only has a loopback address, so starting now would make this member unreachable for its peers.
    #[error(
        "this host has no network yet: the other members expect this server at {0}, but there is no route to other hosts"
    )]
    NoNetwork(String),
}

diagnostic! { HostCheckError {
    Self::ClockWrong(_) => ClockWrong("set the clock, for example with: timedatectl set-ntp true"),
    Self::Space { path, .. } => NoSpace("find out what is using the space: {}", du_command(path)),
    Self::Random(_) => OsError,
    Self::NoNetwork(_) => AddressUnavailable("check the network interfaces: ip address. To use the current address from now on, set node-ip"),
}}

/// Fails if the host has no network yet, but the other members expect this server at a non-loopback address. At boot,
/// quorate can start before the network is up.
pub(super) fn check_network(config: &Config, remembered: Option<&ClusterRecord>) -> Result<(), HostCheckError> {
    // A single member can start anyway, because it can at least serve local clients.
    let remembered = remembered.filter(|record| record.member_count() > 1);
    let own = remembered.and_then(ClusterRecord::own_entry);
    let mut hosts = own.into_iter().flat_map(|own| &own.peer_urls).filter_map(|url| url.parse::<ServerUrl>().ok());
    match hosts.find(needs_network) {
        Some(url) if config.is_offline => Err(HostCheckError::NoNetwork(url.host)),
        _ => Ok(()),
    }
}

fn needs_network(url: &ServerUrl) -> bool {
    url.address().map_or(url.host != "localhost", |address| !address.is_loopback())
}

/// How long a single-member server waits for its previous address before it starts on the loopback address.
const OWN_ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a message if a server with data should keep waiting for the network, given that it has already waited for
/// `waited`. The caller must reload the configuration before each retry, because the configuration contains the host's
/// addresses.
#[must_use]
pub fn missing_network(loaded: &LoadedConfig, waited: Duration) -> Option<String> {
    let config = loaded.config.as_ref().ok().or(loaded.tentative.as_ref())?;
    if loaded.config.is_ok() && !config.is_offline {
        // Another interface may only have been quicker to come up.
        let is_booting = host::uptime().is_some_and(|uptime| uptime < 4 * OWN_ADDRESS_TIMEOUT);
        let may_wait = is_booting && waited < OWN_ADDRESS_TIMEOUT && host::container_runtime().is_none();
        if !may_wait {
            return None;
        }
        let address = config.missing_address?;
        return Some(format!("this host does not have this server's address {address} yet"));
    }

    let data = DataDir::new(&config.data_dir);
    if !has_data(&data) {
        return None;
    }

    if let Err(errors) = &loaded.config {
        if errors.code() != ErrorCode::AddressUnavailable {
            return None;
        }
        return errors.problems.first().map(|problem| problem.message.clone());
    }

    let record = record_file::load(&data).ok()??;
    let missing = check_network(config, Some(&record)).err().map(|why| why.to_string());

    let url = record.own_entry()?.peer_urls.first()?.clone();
    let had_address = needs_network(&url.parse().ok()?);
    let is_awaited =
        config.is_offline && had_address && waited < faults::tunable("QUORATE_TEST_ADDRESS_MS", OWN_ADDRESS_TIMEOUT);
    missing.or_else(|| {
        is_awaited.then(|| format!("this host has no network address yet; this server was previously at {url}"))
    })
}

/// Checks the clock, the free space, the disk's speed and the type of file system. Returns the p99 fsync latency.
pub(super) fn check_host(config: &Config, data: &DataDir, is_new: bool) -> Result<Duration, AppError> {
    if let Some(behind) = check_clock(data)? {
        tracing::warn!(
            behind_s = behind.as_secs(),
            next = "check the clock: timedatectl. To synchronize it: timedatectl set-ntp true",
            "the system clock is behind the newest file in the data directory; certificates and snapshot names depend \
             on the correct time"
        );
    }
    check_space(data, is_new)?;
    if let Some((warning, next)) = quota_warning(config, data) {
        tracing::warn!(event = "quota-too-large", next, "{warning}");
    }
    let fsync_p99 = measure_disk(data)?;
    warn_about_file_system(data);
    Ok(fsync_p99)
}

/// Returns how far the clock is behind the newest data file, or `None` if it is within the tolerance. Fails if the time
/// is impossible.
pub(crate) fn check_clock(data: &DataDir) -> Result<Option<Duration>, HostCheckError> {
    let now = clock::now();
    if now < SystemTime::UNIX_EPOCH + MIN_PLAUSIBLE_TIME {
        return Err(HostCheckError::ClockWrong(clock::rfc3339(now)));
    }
    let written = |path: PathBuf| std::fs::metadata(path).and_then(|found| found.modified()).ok();
    let last = [data.cluster(), data.etcd_bolt(), data.etcd_member().join(SQLITE_FILE), data.token()]
        .into_iter()
        .filter_map(written)
        .max();
    let behind = last.filter(|last| *last > now + CLOCK_BEHIND_THRESHOLD);
    Ok(behind.and_then(|last| last.duration_since(now).ok()))
}

/// Returns a warning and the next step if the quota does not fit on the data disk.
pub(crate) fn quota_warning(config: &Config, data: &DataDir) -> Option<(String, String)> {
    disk_space::quota_warning(config.known_quota(), host::disk::disk_usage(&data.storage()).ok()?)
}

pub(super) fn check_space(data: &DataDir, is_new: bool) -> Result<(), HostCheckError> {
    let dir = data.storage();
    let Some(free) = dir.ancestors().find_map(host::free_bytes) else { return Ok(()) };
    match disk_space::assess(free, is_new) {
        FreeSpace::Enough => {}
        FreeSpace::Low => {
            tracing::warn!(free = quorate_base::text::format_bytes(free), path = %dir.display(), "disk space is low");
        }
        FreeSpace::TooLittle(needed) => return Err(HostCheckError::Space { free, needed, path: dir }),
    }
    Ok(())
}

fn measure_disk(data: &DataDir) -> Result<Duration, DataDirError> {
    let p99 = fsync_p99(&data.open_storage()?)?;
    if p99 > SLOW_FSYNC_THRESHOLD {
        tracing::warn!(
            event = "disk-slow",
            fsync_p99_ms = p99.as_millis(),
            wanted_ms = SLOW_FSYNC_THRESHOLD.as_millis(),
            "the data disk is too slow for etcd; in a multi-member cluster, increase etcd-heartbeat-interval and \
             etcd-election-timeout"
        );
    }
    Ok(p99)
}

fn warn_about_file_system(data: &DataDir) {
    for link in data.symlinks() {
        tracing::warn!(
            event = "data-behind-link",
            path = %link.display(),
            "this is a symbolic link; its target must be mounted before quorate starts"
        );
    }
    let dir = data.storage();
    match host::file_system(&dir) {
        FileSystemKind::Local => {}
        FileSystemKind::Network => {
            tracing::warn!(path = %dir.display(), "the data is on a network file system, where locks and fsync are not reliable; etcd needs a local disk");
        }
        FileSystemKind::Memory => {
            tracing::warn!(
                event = "data-in-memory",
                path = %dir.display(),
                "the data is in memory (tmpfs) and will be lost on reboot"
            );
        }
    }
}

const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Pauses after a start has failed because the disk is full or read-only. The caller then retries the start.
///
/// A server with data waits for its disk instead of exiting, just as it does while etcd is running, because there may
/// be no service manager to restart it.
///
/// # Errors
/// Returns `failure` if it has a different cause, or if the server has no data.
pub(in crate::launcher) async fn wait_for_writable_disk(
    config: &Config,
    failure: AppError,
    waiting: &mut LogThrottle,
) -> Result<(), AppError> {
    let data = config.data();
    let has_data = blocking(move || has_data(&data)).await?;
    let what = match failure.code() {
        ErrorCode::NoSpace if has_data => "space",
        ErrorCode::ReadOnlyFileSystem if has_data => "a writable disk",
        _ => return Err(failure),
    };
    let report = failure.to_report();
    // Throttle by error code, because the message includes the free space, which keeps changing.
    if waiting.should_log(report.code.name()) {
        systemd::waiting_with_advice(&format!("waiting for {what}: {}", report.message), report.advice());
        log_failure!(
            error,
            report,
            "cannot write to the data directory; the server will start as soon as there is {what}"
        );
    }
    tokio::time::sleep(DISK_RETRY_INTERVAL).await;
    Ok(())
}
