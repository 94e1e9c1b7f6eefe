//! The delay between retries, which doubles after each failure up to a maximum. The caller decides when to give up.

use std::time::Duration;

use crate::random;

/// A capped exponential backoff. A loop that outlives its failures calls [`Self::reset`] after each success.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    has_jitter: bool,
    failures: u32,
}

impl Backoff {
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, has_jitter: false, failures: 0 }
    }

    /// Creates a backoff whose delay never grows.
    #[must_use]
    pub const fn constant(delay: Duration) -> Self {
        Self::new(delay, delay)
    }

    /// Varies each delay by up to a quarter, so that servers that have failed together do not retry together.
    #[must_use]
    pub const fn with_jitter(self) -> Self {
        Self { has_jitter: true, ..self }
    }

    /// Returns the delay after this many doublings, without jitter, for callers that count the failures themselves.
    #[must_use]
    pub fn nth_delay(&self, doublings: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(doublings)).min(self.max)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.nth_delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        if self.has_jitter { random::with_jitter(delay) } else { delay }
    }

    /// Counts a failure, and waits until the next attempt is due.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::time::Instant;

    use super::*;

    async fn seconds_waited(backoff: &mut Backoff) -> u64 {
        let begun = Instant::now();
        backoff.wait().await;
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn waits_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));
        for expected in [2, 4, 8, 16, 30, 30] {
            assert_eq!(seconds_waited(&mut backoff).await, expected);
        }
        backoff.reset();
        assert_eq!(seconds_waited(&mut backoff).await, 2);
    }

    #[test]
    fn jitter_varies_a_delay_by_at_most_a_quarter() {
        let mut backoff = Backoff::constant(Duration::from_secs(100)).with_jitter();
        let delays: Vec<_> = (0..100).map(|_| backoff.next_delay()).collect();
        assert!(delays.iter().all(|delay| (75..=125).contains(&delay.as_secs())), "{delays:?}");
        assert!(delays.iter().any(|delay| *delay != delays[0]));
    }

    proptest! {
        #[test]
        fn delays_never_shrink_or_pass_the_maximum(first: u32, max: u64, doublings in 0..100u32) {
            let max = Duration::from_millis(max);
            let backoff = Backoff::new(Duration::from_millis(first.into()), max);
            prop_assert!(backoff.nth_delay(doublings) <= backoff.nth_delay(doublings + 1));
            prop_assert!(backoff.nth_delay(u32::MAX) <= max);
        }
    }
}
