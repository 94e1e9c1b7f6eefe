//! Decides from the outcome of recent statements whether the shared database could commit a write now. It never reads
//! the clock itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::remote::error::DatabaseError;

/// How often a server updates its row in `quorate_server`.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// A statement that runs for longer counts as hung until it finishes.
const HANG_TIMEOUT: Duration = Duration::from_secs(3);
/// The slowest acceptable write rate. A large journal entry gets extra time at this rate before it counts as hung.
const MIN_BYTES_PER_SECOND: usize = 4 << 20;
/// A commit that takes longer counts as an outage, because it may have prevented a client from renewing a short lease.
const SLOW_COMMIT_THRESHOLD: Duration = Duration::from_millis(1500);

/// A task that uses the shared database. Each task runs one statement at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DatabaseActivity {
    Read,
    Heartbeat,
    Append,
}

/// The reason why a write cannot commit.
#[derive(Clone, Debug)]
pub(super) enum OutageCause {
    Failed(Arc<DatabaseError>),
    Hangs(DatabaseActivity),
}

#[derive(Clone, Copy, Debug)]
struct RunningStatement {
    since: Instant,
    deadline: Instant,
}

/// Tracks the running statement and the last failure of each task that uses the shared database.
#[derive(Debug)]
pub(super) struct AvailabilityTracker {
    /// The statement that each task is running, indexed by `DatabaseActivity`.
    running: [Option<RunningStatement>; 3],
    failures: [Option<Arc<DatabaseError>>; 3],
    last_commit: Instant,
    /// Whether any statement has failed since the last commit.
    was_interrupted: bool,
}

impl AvailabilityTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self { running: [None; 3], failures: Default::default(), last_commit: now, was_interrupted: false }
    }

    /// Records the start of a statement that writes `bytes` bytes.
    pub(super) fn begin(&mut self, activity: DatabaseActivity, bytes: usize, now: Instant) {
        let deadline = now + HANG_TIMEOUT + Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
        self.running[activity as usize] = Some(RunningStatement { since: now, deadline });
    }

    /// Records a failed statement. The failure counts as an outage until the same task succeeds.
    pub(super) fn fail(&mut self, activity: DatabaseActivity, error: Arc<DatabaseError>) {
        self.running[activity as usize] = None;
        self.failures[activity as usize] = Some(error);
        self.was_interrupted = true;
    }

    /// Records a statement that ended without showing whether writes can commit.
    pub(super) fn cancel(&mut self, activity: DatabaseActivity) {
        self.running[activity as usize] = None;
    }

    /// Records a successful statement. If it is the first commit after an outage, returns how long leases could not be
    /// renewed.
    pub(super) fn succeed(&mut self, activity: DatabaseActivity, now: Instant) -> Option<Duration> {
        let running = self.running[activity as usize].take();
        self.failures[activity as usize] = None;
        if activity == DatabaseActivity::Read {
            return None;
        }
        let gap = now.duration_since(std::mem::replace(&mut self.last_commit, now));
        let was_slow = running.is_some_and(|running| now.duration_since(running.since) > SLOW_COMMIT_THRESHOLD);
        // A long gap without a failure means that this process was frozen.
        let was_out = self.was_interrupted || was_slow || gap > HEARTBEAT_INTERVAL + SLOW_COMMIT_THRESHOLD;
        self.was_interrupted = self.outage_cause(now).is_some();
        was_out.then_some(gap)
    }

    /// Returns the time of the last commit, if there is an outage.
    pub(super) fn outage_start(&self, now: Instant) -> Option<Instant> {
        self.outage_cause(now).map(|_| self.last_commit)
    }

    pub(super) fn is_hanging(&self, activity: DatabaseActivity, now: Instant) -> bool {
        self.running[activity as usize].is_some_and(|statement| now > statement.deadline)
    }

    /// Returns the task's last error, unless the task has succeeded since.
    pub(super) fn failure(&self, activity: DatabaseActivity) -> Option<Arc<DatabaseError>> {
        self.failures[activity as usize].clone()
    }

    /// Returns why a write cannot commit, or `None` if the database is available.
    pub(super) fn outage_cause(&self, now: Instant) -> Option<OutageCause> {
        // The heartbeat is retried every second, so it has the most recent reason.
        let order = [DatabaseActivity::Heartbeat, DatabaseActivity::Read, DatabaseActivity::Append];
        let hangs = |activity: &DatabaseActivity| self.is_hanging(*activity, now);
        let failure = order.iter().find_map(|activity| self.failure(*activity)).map(OutageCause::Failed);
        failure.or_else(|| [DatabaseActivity::Read].into_iter().chain(order).find(hangs).map(OutageCause::Hangs))
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::clock;

    use super::*;

    fn timeline() -> (AvailabilityTracker, impl Fn(u64) -> Instant) {
        let start = clock::monotonic();
        (AvailabilityTracker::new(start), move |millis| start + Duration::from_millis(millis))
    }

    #[test]
    fn a_successful_read_does_not_hide_a_hung_or_failed_write() {
        let (mut state, at) = timeline();
        state.begin(DatabaseActivity::Append, 0, at(0));
        assert!(state.outage_cause(at(2900)).is_none());
        state.succeed(DatabaseActivity::Read, at(3500));
        assert!(matches!(state.outage_cause(at(3500)), Some(OutageCause::Hangs(DatabaseActivity::Append))));
        state.fail(DatabaseActivity::Append, Arc::new(DatabaseError::Locked("db".into())));
        state.succeed(DatabaseActivity::Read, at(8000));
        state.succeed(DatabaseActivity::Heartbeat, at(8000));
        assert!(matches!(state.outage_cause(at(8000)), Some(OutageCause::Failed(_))));
        state.succeed(DatabaseActivity::Append, at(9000));
        assert!(state.outage_cause(at(9000)).is_none());
    }

    #[test]
    fn a_large_entry_gets_more_time() {
        let (mut state, at) = timeline();
        state.begin(DatabaseActivity::Append, 100 << 20, at(0));
        assert!(state.outage_cause(at(20_000)).is_none() && state.outage_cause(at(30_000)).is_some());
    }

    #[test]
    fn only_outages_are_credited_to_leases() {
        for (has_failed, begins, ends, expected) in [
            (false, 3000, 3010, None),
            (true, 2000, 2010, Some(2010)),
            (false, 1000, 3000, Some(3000)),
            (false, 60_000, 60_010, Some(60_010)),
        ] {
            let (mut state, at) = timeline();
            if has_failed {
                state.fail(DatabaseActivity::Read, Arc::new(DatabaseError::Silent("db".into())));
                state.succeed(DatabaseActivity::Read, at(begins));
            }
            state.begin(DatabaseActivity::Heartbeat, 0, at(begins));
            assert_eq!(state.succeed(DatabaseActivity::Heartbeat, at(ends)), expected.map(Duration::from_millis));
            assert_eq!(state.succeed(DatabaseActivity::Append, at(ends + 10)), None, "an outage counts once");
        }
    }
}
