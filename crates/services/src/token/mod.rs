//! Keeps the cluster's sealed CAs in etcd, and keeps the token the same on all servers.
//!
//! Start with `check`, which ensures that there is exactly one record under `/quorate/bootstrap/`, sealed with the
//! current token. `record` reads the records, and `rotation` replaces the token. `quorate_plan::bootstrap` decides
//! which record should exist.
//!
//! Servers can act concurrently, because a record is replaced in a single etcd transaction that fails if the keys have
//! changed since they were read.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::{ErrorReport, ReportDeduplicator};
use quorate_base::random::with_jitter;
use quorate_base::{faults, log_failure};

use crate::etcd_health::EtcdHealth;

mod check;
mod error;
mod record;
mod replaced_seals;
mod rotation;
mod service;
pub mod setting;

pub use check::{seal_again, seal_for_snapshot};
pub use error::TokenError;
pub use replaced_seals::ReplacedSeals;
pub use rotation::{adopt, rotate};
pub use service::TokenService;

/// How often the record in etcd is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often a server with an outdated token asks the other servers for the new token.
const LEARN_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the record when etcd becomes healthy, and then periodically, until the server stops.
pub async fn run(service: Arc<TokenService>) {
    let mut health = service.context.health.clone();
    let mut token = service.context.token.subscribe();
    let period = faults::tunable("QUORATE_TEST_BOOTSTRAP_MS", CHECK_INTERVAL);
    let mut last = ReportDeduplicator::default();

    loop {
        if health.wait_for(|health| matches!(health, EtcdHealth::Healthy(_))).await.is_err() {
            return;
        }

        let checked = Box::pin(check::check(&service)).await;
        let pause =
            if matches!(checked, Err(TokenError::Outdated { .. })) { period.min(LEARN_INTERVAL) } else { period };

        match checked {
            Ok(()) => last.clear(),
            // etcd is no longer healthy, and the health monitor reports why.
            Err(TokenError::NotReady(_)) => {}
            Err(error) => {
                let report = ErrorReport::of(&error);
                if last.is_new(&report) {
                    log_failure!(warn, report, "cannot check the sealed CAs and the token; retrying");
                }
            }
        }

        tokio::select! {
            () = tokio::time::sleep(with_jitter(pause)) => {}
            () = service.check_now.notified() => {}
            // This only matters for a change from elsewhere, because a local rotation has already updated the record.
            _ = token.changed() => {}
            () = service.context.wait_for_shutdown() => std::future::pending().await,
        }
    }
}
