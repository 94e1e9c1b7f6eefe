//! Requests `heartbeat-url` regularly while the server is serving and its backups are current, so that an external
//! monitor can alert on silence.
//!
//! `quorate_plan::health::heartbeat_blocker` decides when to stay silent. A failed request is logged, but never affects
//! the server's health. The URL is a secret, so no part of it is logged.

mod request;

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::{ErrorCode, ErrorReport};
use quorate_base::{faults, log_failure};
use quorate_config::HeartbeatUrl;
use quorate_plan::health::heartbeat_blocker;

use crate::condition;
use crate::state::ServerState;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Shorter than the interval, so that one lost request does not use up the monitor's grace time.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The result of one round. It is logged only if it differs from the previous result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeartbeatOutcome {
    Sent,
    Failed,
    Withheld(ErrorCode),
}

/// Sends heartbeats until the server stops. A reload that changes the URL takes effect at once.
pub async fn run(state: Arc<ServerState>) {
    let mut configured = state.heartbeat_url.subscribe();
    loop {
        let url = configured.borrow_and_update().clone();
        // `state` owns the sender, so waiting for a change cannot fail.
        match url {
            Some(url) => tokio::select! {
                _ = configured.changed() => {}
                () = send_regularly(&state, &url) => {}
            },
            None => drop(configured.changed().await),
        }
    }
}

async fn send_regularly(state: &ServerState, url: &HeartbeatUrl) {
    let interval = faults::tunable("QUORATE_TEST_HEARTBEAT_MS", HEARTBEAT_INTERVAL);
    let mut previous = None;
    loop {
        let begun = tokio::time::Instant::now();
        let outcome = send_unless_blocked(state, url, previous).await;
        previous = Some(outcome);
        let delay = match outcome {
            HeartbeatOutcome::Sent => interval,
            HeartbeatOutcome::Failed => RETRY_INTERVAL,
            HeartbeatOutcome::Withheld(_) => condition::ASSESSMENT_INTERVAL,
        };
        tokio::time::sleep_until(begun + delay.min(interval)).await;
    }
}

async fn send_unless_blocked(
    state: &ServerState,
    url: &HeartbeatUrl,
    previous: Option<HeartbeatOutcome>,
) -> HeartbeatOutcome {
    if let Some(problem) = heartbeat_blocker(&condition::assess_now(state).problems) {
        let outcome = HeartbeatOutcome::Withheld(problem.code);
        if previous != Some(outcome) {
            tracing::info!(event = "heartbeat-withheld", problem = problem.code.name(), "not requesting heartbeat-url");
        }
        return outcome;
    }
    let result = request::get(url).await;
    let outcome = if result.is_ok() { HeartbeatOutcome::Sent } else { HeartbeatOutcome::Failed };
    match result {
        _ if previous == Some(outcome) => {}
        Ok(()) => tracing::info!(event = "heartbeat-sent", "the monitor at heartbeat-url is receiving heartbeats"),
        Err(error) => log_failure!(warn, ErrorReport::of(&error), "the heartbeat failed; retrying"),
    }
    outcome
}

/// Applies the URL from a reloaded configuration. An unchanged URL keeps its schedule.
pub fn configure(state: &ServerState, url: Option<&HeartbeatUrl>) {
    if state.heartbeat_url.borrow().as_ref() != url {
        state.heartbeat_url.send_replace(url.cloned());
    }
}
