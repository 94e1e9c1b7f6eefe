//! Reads and sets the cluster's maintenance mode.
//!
//! While the mode is on, no server automatically removes a learner, replaces damaged data or defragments. The mode is
//! stored with its end time in the etcd key `/quorate/maintenance`, so it applies to all servers and expires on its
//! own.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use quorate_api::maintenance::MaintenanceMode;
use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;

use crate::context::ServerContext;

/// How long a value that was read from etcd is cached.
const CACHE_TTL: Duration = Duration::from_secs(2);
/// Timeout for reading the mode from etcd.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of the stored value in bytes. Larger values are ignored.
const MAX_VALUE_BYTES: usize = 4096;

/// Reads, caches and sets the cluster's maintenance mode.
#[derive(Debug)]
pub struct MaintenanceModeService {
    pub(super) context: Arc<ServerContext>,
    seen: Mutex<CachedMode>,
}

/// The last known mode, and when it was read.
#[derive(Clone, Debug, Default)]
struct CachedMode {
    mode: Option<MaintenanceMode>,
    at: Option<Instant>,
}

impl MaintenanceModeService {
    #[must_use]
    pub fn new(context: Arc<ServerContext>) -> Self {
        Self { context, seen: Mutex::default() }
    }

    fn update_cache(&self, mode: Option<MaintenanceMode>) {
        *self.seen.lock() = CachedMode { mode, at: Some(clock::monotonic()) };
    }

    /// Returns the maintenance mode if it is on. If etcd does not respond, the last known value is used.
    pub async fn current(&self) -> Option<MaintenanceMode> {
        let seen = self.seen.lock().clone();
        let is_fresh = seen.at.is_some_and(|at| at.elapsed() < CACHE_TTL);
        let mode = if is_fresh || self.context.facts().is_err() {
            seen.mode
        } else {
            match tokio::time::timeout(READ_TIMEOUT, self.read()).await {
                Ok(Ok(mode)) => {
                    self.update_cache(mode.clone());
                    mode
                }
                _ => seen.mode,
            }
        };
        mode.filter(|mode| mode.until > clock::rfc3339(clock::now()))
    }

    /// Checks whether automatic repairs must wait, because the mode is on or quorate does not run every member.
    pub async fn pauses_repairs(&self) -> bool {
        !self.context.unmanaged_members().is_empty() || self.current().await.is_some()
    }

    async fn read(&self) -> Result<Option<MaintenanceMode>, AppError> {
        let value = self.context.etcd().await?.own_value(&etcd_key()).await?;
        // Ignore invalid values, because any client can write to this key.
        Ok(value.filter(|value| value.len() <= MAX_VALUE_BYTES).and_then(|value| serde_json::from_slice(&value).ok()))
    }

    /// Turns maintenance mode on for `duration`, or off if `duration` is `None`. Returns the new mode.
    pub async fn set(&self, duration: Option<Duration>) -> Result<Option<MaintenanceMode>, AppError> {
        let mut etcd = self.context.etcd().await?;
        let mode = duration.map(|duration| {
            let now: SystemTime = clock::now();
            let node = self.context.config.node_name.clone();
            MaintenanceMode { since: clock::rfc3339(now), until: clock::rfc3339(now + duration), ordered_on: node }
        });
        match &mode {
            Some(mode) => etcd.put_own(&etcd_key(), &serde_json::to_vec(mode).unwrap_or_default()).await?,
            None => etcd.delete_own(&etcd_key()).await?,
        }
        self.update_cache(mode.clone());
        let until = mode.as_ref().map(|mode| mode.until.as_str());
        tracing::info!(event = "maintenance-mode", until, "the cluster's maintenance mode was changed");
        Ok(mode)
    }
}

fn etcd_key() -> String {
    format!("{QUORATE_KEY_PREFIX}maintenance")
}
