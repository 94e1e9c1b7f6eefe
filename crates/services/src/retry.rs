//! Repeats a background job until it is done. No attempt is made while the local etcd is not serving.

use std::time::Duration;

use quorate_base::backoff::Backoff;
use tokio::sync::watch;

use crate::etcd_health::EtcdHealth;
use crate::live_settings::LiveSettings;

/// The pauses after a snapshot, or another read of the whole database, has failed.
pub(crate) const SNAPSHOT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(3600));
const POSTPONED_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    Done,
    /// The job cannot run yet, for example because another operation needs the database. The backoff does not grow.
    Postponed,
    /// The attempt has failed, and has reported why.
    Failed,
}

/// Calls `attempt` until it returns [`AttemptOutcome::Done`], or until the health monitor has ended. A
/// reload of `settings` ends the pause after a failure.
pub(crate) async fn retry_while_serving<S: Clone, F: Future<Output = AttemptOutcome>>(
    mut health: watch::Receiver<EtcdHealth>,
    mut settings: Option<LiveSettings<S>>,
    mut backoff: Backoff,
    mut attempt: impl FnMut() -> F,
) {
    while health.wait_for(|health| health.facts().is_ok()).await.is_ok() {
        match Box::pin(attempt()).await {
            AttemptOutcome::Done => return,
            AttemptOutcome::Postponed => tokio::time::sleep(POSTPONED_INTERVAL).await,
            AttemptOutcome::Failed => tokio::select! {
                () = backoff.wait() => {}
                Some(()) = async { settings.as_mut()?.changed().await.ok() } => {}
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_etcd::client::MemberHealth;
    use tokio::time::{Instant, sleep};

    use super::AttemptOutcome::{Done, Failed, Postponed};
    use super::*;

    fn serving() -> EtcdHealth {
        EtcdHealth::Healthy(MemberHealth::default())
    }

    /// Returns the second at which each attempt was made.
    async fn attempt_times(health: watch::Receiver<EtcdHealth>, outcomes: &[AttemptOutcome]) -> Vec<u64> {
        let (begun, mut times) = (Instant::now(), Vec::new());
        let attempt = || {
            times.push(begun.elapsed().as_secs());
            std::future::ready(outcomes[times.len() - 1])
        };
        retry_while_serving::<(), _>(
            health,
            None,
            Backoff::new(Duration::from_secs(10), Duration::from_secs(30)),
            attempt,
        )
        .await;
        times
    }

    #[tokio::test(start_paused = true)]
    async fn only_failures_lengthen_the_delay() {
        let health = watch::Sender::new(serving());
        let times = attempt_times(health.subscribe(), &[Failed, Postponed, Failed, Failed, Failed, Done]).await;
        assert_eq!(times, [0, 10, 12, 32, 62, 92]);
    }

    #[tokio::test(start_paused = true)]
    async fn reload_ends_the_pause() {
        let (health, settings, begun) = (watch::Sender::new(serving()), watch::Sender::new(()), Instant::now());
        let attempt = || std::future::ready(if begun.elapsed().as_secs() < 100 { Failed } else { Done });
        let reload = async {
            sleep(Duration::from_secs(100)).await;
            settings.send_replace(());
        };
        tokio::join!(
            retry_while_serving(
                health.subscribe(),
                Some(LiveSettings::new(settings.subscribe())),
                SNAPSHOT_BACKOFF,
                attempt
            ),
            reload
        );
        assert_eq!(begun.elapsed().as_secs(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_pause_during_an_outage_and_resume_at_its_end() {
        let health = watch::Sender::new(EtcdHealth::Unknown);
        let changes = async {
            for (seconds, state) in [(7, serving()), (1, EtcdHealth::Unhealthy("no leader".into())), (95, serving())] {
                sleep(Duration::from_secs(seconds)).await;
                health.send_replace(state);
            }
        };
        let (times, ()) = tokio::join!(attempt_times(health.subscribe(), &[Failed, Done]), changes);
        assert_eq!(times, [7, 103]);
    }
}
