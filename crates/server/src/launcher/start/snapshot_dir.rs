//! Prepares `etcd-snapshot-dir` at startup. The directory never holds up a server that has data or is joining. A server
//! that would create a cluster needs it, because it may contain the cluster's backups.

use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::{log_failure, systemd};
use quorate_config::Config;
use quorate_etcd::data_state::data_state;
use quorate_plan::start::DataState;
use quorate_snapshot::save::{self, SaveError};
use quorate_snapshot::share;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A frozen file system responds, but creating the directory hangs.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(15);

/// Creates the directory, and logs why it is unusable. A server that can only create a cluster fails instead, before it
/// changes its data directory.
pub(in crate::launcher) async fn prepare(config: &Config, data: &DataDir) -> Result<(), AppError> {
    let Some(dir) = config.snapshot.dir.clone() else { return Ok(()) };
    let prepared = blocking(move || (share::check(&dir).is_ok(), save::prepare_own_dir(&dir)));
    let Ok(prepared) = tokio::time::timeout(PREPARE_TIMEOUT, prepared).await else { return Ok(()) };
    let (is_reachable, Err(failure)) = prepared? else { return Ok(()) };
    if is_reachable && config.servers.is_empty() && config.shared.is_none() && data_state(data)? != DataState::Present {
        return Err(failure.into());
    }
    log_failure!(error, ErrorReport::of(&failure), "no snapshots can be saved until the snapshot directory is usable");
    Ok(())
}

/// Waits while the directory cannot be listed, and then checks that a new cluster may use it.
pub(super) async fn require(config: &Config) -> Result<(), AppError> {
    let Some(dir) = &config.snapshot.dir else { return Ok(()) };
    let mut waiting = LogThrottle::default();
    loop {
        let dir = dir.clone();
        match blocking(move || quorate_snapshot::dir::snapshots(&dir).map(|_| save::prepare_own_dir(&dir))).await? {
            Ok(Err(failure)) if config.servers.is_empty() || matches!(failure, SaveError::Exposed { .. }) => {
                return Err(failure.into());
            }
            Ok(_) => return Ok(()),
            Err(error) => {
                let what = "this server has no data, and is waiting to search the snapshot directory for backups";
                let report = ErrorReport::of(&error);
                if waiting.should_log(what) {
                    systemd::waiting_with_advice(&format!("{what}: {}", report.message_with_causes()), report.advice());
                    log_failure!(warn, report, "{what}");
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
