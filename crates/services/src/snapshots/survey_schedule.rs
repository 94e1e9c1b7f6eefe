//! Times the work of the `timelines` task. A *survey* lists all backups, and a *poll* by the leader only lists the
//! timeline records.

use std::time::Duration;

use quorate_base::backoff::Backoff;
use tokio::time::{Instant, sleep_until};

pub(super) const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct SurveySchedule {
    poll_interval: Duration,
    next_survey: Instant,
    next_poll: Instant,
    /// It never exceeds the poll interval, so no poll comes before the retry of a failed survey.
    backoff: Backoff,
}

impl SurveySchedule {
    /// Creates a schedule whose first survey is due at once.
    pub(super) fn new(poll_interval: Duration) -> Self {
        let now = Instant::now();
        let backoff = Backoff::new(MIN_RETRY_INTERVAL, poll_interval);
        Self { poll_interval, next_survey: now, next_poll: now, backoff }
    }

    pub(super) fn is_survey_due(&self) -> bool {
        Instant::now() >= self.next_survey
    }

    /// Returns whether a poll is due, and schedules the next poll if it is.
    pub(super) fn take_poll(&mut self) -> bool {
        let is_due = Instant::now() >= self.next_poll;
        if is_due {
            self.next_poll = Instant::now() + self.poll_interval;
        }
        is_due
    }

    pub(super) fn succeeded(&mut self, until_next_survey: Duration) {
        self.backoff.reset();
        self.schedule_survey(until_next_survey);
    }

    pub(super) fn failed(&mut self) {
        let delay = self.backoff.next_delay();
        self.schedule_survey(delay);
    }

    fn schedule_survey(&mut self, delay: Duration) {
        let now = Instant::now();
        self.next_survey = now + delay;
        self.next_poll = now + self.poll_interval;
    }

    /// Waits until a survey is due or, on the leader, a poll.
    pub(super) async fn wait(&self, is_leader: bool) {
        sleep_until(if is_leader { self.next_survey.min(self.next_poll) } else { self.next_survey }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3600);

    async fn seconds_waited(schedule: &SurveySchedule, is_leader: bool) -> u64 {
        let begun = Instant::now();
        schedule.wait(is_leader).await;
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn failed_surveys_are_retried_within_the_poll_interval() {
        let mut schedule = SurveySchedule::new(MINUTE);
        for expected in [0, 2, 4, 8, 16, 32, 60, 60] {
            assert_eq!(seconds_waited(&schedule, true).await, expected);
            assert!(schedule.is_survey_due());
            schedule.failed();
        }
        schedule.succeeded(HOUR);
        assert_eq!(seconds_waited(&schedule, false).await, 3600);
        schedule.failed();
        assert_eq!(seconds_waited(&schedule, false).await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_takes_over_the_polls_at_once() {
        let mut schedule = SurveySchedule::new(MINUTE);
        schedule.succeeded(HOUR);
        assert!(tokio::time::timeout(10 * MINUTE, schedule.wait(false)).await.is_err());
        for expected in [0, 60, 60] {
            assert_eq!(seconds_waited(&schedule, true).await, expected);
            assert!(schedule.take_poll());
            assert!(!schedule.take_poll() && !schedule.is_survey_due());
        }
    }
}
