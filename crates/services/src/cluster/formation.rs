//! Waits until a new cluster has its founders, so that `systemctl start` returns when the cluster is complete.

use std::time::Duration;

use quorate_base::faults;
use quorate_plan::cluster_health::LauncherReachability;

use crate::cluster::poll::ServersView;
use crate::cluster::view::ViewService;

/// How long a start waits for the other founders. The status reports them afterwards.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns once `founders` servers are voting and serving, or after a minute. If those are all the founders, the first
/// member must also have restarted with its final settings.
pub async fn wait(view: &ViewService, founders: usize) {
    let service = &view.cluster;
    let needs_final_settings = founders >= service.context.config.servers.len();

    let is_formed = |seen: &ServersView| {
        let serving = seen.servers.iter().filter(|server| {
            let has_status = server.member.is_self || server.launcher == LauncherReachability::Answers;
            has_status && server.member.votes() && server.member.serves()
        });
        let is_founding = service.is_founding() || seen.statuses.values().any(|status| status.launcher.is_founding);
        serving.count() >= founders && !(needs_final_settings && is_founding)
    };

    let formed = async {
        while !view.poll_now().await.is_some_and(|seen| is_formed(&seen)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let limit = faults::tunable("QUORATE_TEST_FORMATION_MS", FORMATION_TIMEOUT);
    if tokio::time::timeout(limit, formed).await.is_err() {
        tracing::warn!(next = "quorate status", "the cluster is serving, but not all founders have joined it yet");
    }
}
