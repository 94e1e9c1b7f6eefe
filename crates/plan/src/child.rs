//! Decides when to restart the child process (etcd) after an unexpected exit, and when to give up.
//!
//! Restarts use exponential backoff with jitter. Exits caused by a full or read-only disk never make the supervisor
//! give up.

use std::time::Duration;

use quorate_base::backoff::Backoff;
use quorate_base::host::disk::DiskUsage;

use crate::disk_space;
use crate::disk_space::FreeSpace;
pub use crate::orphan::{ChildProcessFacts, OrphanVerdict, identify};

/// The delay before the first restart. It doubles with each further exit.
pub const MIN_BACKOFF: Duration = Duration::from_secs(1);
pub const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Once the child has been healthy for this long, earlier exits no longer count.
pub const BACKOFF_RESET_THRESHOLD: Duration = Duration::from_secs(60);
/// An exit within this time after the start counts as a failed start.
pub const FAST_EXIT_WINDOW: Duration = Duration::from_secs(1);
/// The supervisor gives up after this many consecutive failed starts.
pub const MAX_FAST_EXITS: u32 = 5;

/// With fewer free inodes than this, etcd may be unable to create its next file.
const MIN_FREE_INODES: u64 = 16;
/// The messages that Go prints for ENOSPC, EDQUOT and EROFS on Linux (see `syscall/zerrors_linux_*.go`).
const DISK_ERRORS: [&str; 3] = ["no space left on device", "disk quota exceeded", "read-only file system"];

/// Counts the child's recent unexpected exits, to compute the restart backoff.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExitHistory {
    exits: u32,
    /// The number of consecutive failed starts.
    at_once: u32,
    /// The number of consecutive exits caused by an unwritable disk.
    without_disk: u32,
}

/// Returns true if a full or read-only disk explains etcd's exit. Such a problem can be fixed without changing etcd or
/// its data.
///
/// `last_words` is the error that etcd printed before it exited.
#[must_use]
pub fn is_for_disk(last_words: &str, disk: Option<DiskUsage>) -> bool {
    DISK_ERRORS.iter().any(|error| last_words.contains(error)) || disk.is_some_and(is_unwritable)
}

/// Returns true if etcd's last error message reports a read-only file system.
#[must_use]
pub fn says_read_only(last_words: &str) -> bool {
    last_words.contains(DISK_ERRORS[2])
}

fn is_unwritable(disk: DiskUsage) -> bool {
    disk.is_read_only
        || matches!(disk_space::assess(disk.free, false), FreeSpace::TooLittle(_))
        || disk.free_inodes.is_some_and(|free| free < MIN_FREE_INODES)
}

/// Returns true if the disk has recovered since it caused etcd to exit, so that etcd can be restarted without waiting
/// for the backoff.
#[must_use]
pub fn has_recovered(before: DiskUsage, now: DiskUsage) -> bool {
    let has_more = |before: u64, now: u64, step: u64| now >= before.saturating_add(step);
    let more_inodes =
        before.free_inodes.zip(now.free_inodes).is_some_and(|(before, now)| has_more(before, now, MIN_FREE_INODES));
    let is_better = before.is_read_only != now.is_read_only
        || has_more(before.free, now.free, disk_space::MIN_RESUME_BYTES)
        || more_inodes;
    is_better && !is_unwritable(now)
}

/// How long the child process ran before it exited.
#[derive(Clone, Copy, Debug)]
pub struct ChildUptime {
    /// The time from the start of the process to its exit.
    pub lived: Duration,
    /// The time from when the process became ready to its exit.
    pub healthy: Duration,
}

/// What the supervisor should do after an unexpected exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    /// Restart the child after this delay.
    Retry(Duration),
    GiveUp,
}

impl ExitHistory {
    /// Records an exit, and decides whether and when to restart.
    ///
    /// `jitter` is between 0 and 1. It shortens the delay by up to 10%, so that servers that failed together do not
    /// restart together.
    pub fn exited(&mut self, life: ChildUptime, jitter: f64) -> RestartDecision {
        if life.healthy >= BACKOFF_RESET_THRESHOLD {
            *self = Self::default();
        }
        self.without_disk = 0;
        self.at_once = if life.lived <= FAST_EXIT_WINDOW { self.at_once + 1 } else { 0 };
        if self.at_once >= MAX_FAST_EXITS {
            return RestartDecision::GiveUp;
        }
        let doublings = self.exits;
        self.exits = self.exits.saturating_add(1);
        RestartDecision::Retry(backoff(doublings, jitter))
    }

    /// Records an exit caused by the disk (see [`is_for_disk`]), and returns the maximum delay before the next restart.
    /// The exit does not count as a failed start.
    pub fn exited_for_disk(&mut self, life: ChildUptime, jitter: f64) -> Duration {
        if life.healthy > Duration::ZERO {
            self.without_disk = 0;
        }
        let doublings = self.without_disk;
        self.without_disk = self.without_disk.saturating_add(1);
        backoff(doublings, jitter)
    }
}

fn backoff(doublings: u32, jitter: f64) -> Duration {
    let wait = Backoff::new(MIN_BACKOFF, MAX_BACKOFF).nth_delay(doublings);
    wait.mul_f64(1.0 - 0.1 * jitter.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run_for(lived: u64, healthy: u64) -> ChildUptime {
        ChildUptime { lived: Duration::from_secs(lived), healthy: Duration::from_secs(healthy) }
    }

    #[test]
    fn waits_double_up_to_the_longest_and_health_forgives() {
        let mut history = ExitHistory::default();
        for expected in [1, 2, 4, 8, 16, 30, 30] {
            assert_eq!(history.exited(run_for(10, 5), 0.0), RestartDecision::Retry(Duration::from_secs(expected)));
        }
        assert_eq!(history.exited(run_for(100, 60), 0.0), RestartDecision::Retry(MIN_BACKOFF));
    }

    #[test]
    fn five_exits_at_once_in_a_row_are_enough() {
        let mut history = ExitHistory::default();
        for _ in 0..4 {
            assert!(matches!(history.exited(run_for(0, 0), 0.0), RestartDecision::Retry(_)));
        }
        assert_eq!(history.exited(run_for(0, 0), 0.0), RestartDecision::GiveUp);
    }

    #[test]
    fn a_disk_that_cannot_be_written_is_waited_for() {
        let disk = |free_mib: u64, free_inodes, is_read_only| DiskUsage {
            free: free_mib << 20,
            size: 1 << 30,
            free_inodes: Some(free_inodes),
            is_read_only,
        };
        let good = disk(500, 5000, false);
        for (last_words, disk, expected) in [
            ("exit code 2: panic: write /d/0.tmp: no space left on device", None, true),
            ("exit code 1: open /d/member/wal: read-only file system", Some(good), true),
            ("exit code 1: disk quota exceeded", Some(good), true),
            ("exit code 1: unknown flag", Some(good), false),
            ("exit code 1: unknown flag", None, false),
            // If the kernel cannot allocate a page of a mapped file, etcd dies from a signal without printing an error.
            ("signal SIGBUS", Some(disk(1, 5000, false)), true),
            ("signal SIGBUS", Some(disk(500, 3, false)), true),
            ("signal SIGBUS", Some(disk(500, 5000, true)), true),
        ] {
            assert_eq!(is_for_disk(last_words, disk), expected, "{last_words} {disk:?}");
        }
        for (before, now, expected) in [
            (disk(0, 5000, false), disk(0, 5000, false), false),
            (disk(0, 5000, false), disk(4, 5000, false), false),
            (disk(0, 5000, false), disk(100, 5000, false), true),
            // There was some free space, but not enough for the next WAL segment.
            (disk(40, 5000, false), disk(41, 5000, false), false),
            (disk(40, 5000, false), disk(100, 5000, false), true),
            (disk(500, 0, false), disk(500, 100, false), true),
            (disk(500, 5000, true), good, true),
            (disk(0, 5000, true), disk(0, 5000, false), false),
        ] {
            assert_eq!(has_recovered(before, now), expected, "{before:?} {now:?}");
        }
        let mut history = ExitHistory::default();
        for expected in [1, 2, 4, 8, 16, 30, 30] {
            assert_eq!(history.exited_for_disk(run_for(0, 0), 0.0), Duration::from_secs(expected));
        }
        assert_eq!(history.exited_for_disk(run_for(10, 1), 0.0), MIN_BACKOFF);
        assert_eq!(history.exited(run_for(0, 0), 0.0), RestartDecision::Retry(MIN_BACKOFF), "none of them counts");
    }

    #[test]
    fn one_longer_life_starts_the_count_again() {
        let mut history = ExitHistory::default();
        for _ in 0..4 {
            history.exited(run_for(1, 0), 0.0);
        }
        assert!(matches!(history.exited(run_for(2, 0), 0.0), RestartDecision::Retry(_)));
        assert!(matches!(history.exited(run_for(0, 0), 0.0), RestartDecision::Retry(_)));
    }

    proptest! {
        #[test]
        fn a_wait_is_never_zero_and_never_too_long(
            lives in proptest::collection::vec((0u64..5000, 0u64..5000), 0..200),
            jitter in -1.0f64..2.0,
        ) {
            let mut history = ExitHistory::default();
            for (lived, healthy) in lives {
                if let RestartDecision::Retry(wait) = history.exited(run_for(lived, healthy.min(lived)), jitter) {
                    prop_assert!(wait >= MIN_BACKOFF.mul_f64(0.9) && wait <= MAX_BACKOFF);
                }
            }
        }

        #[test]
        fn a_child_that_lives_longer_than_a_moment_is_always_restarted(lives in proptest::collection::vec(2u64..5000, 0..200)) {
            let mut history = ExitHistory::default();
            for lived in lives {
                prop_assert!(history.exited(run_for(lived, 0), 0.5) != RestartDecision::GiveUp);
            }
        }
    }
}
