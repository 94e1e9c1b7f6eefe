//! Decides which queued snapshot is uploaded next, and when a failed upload is retried.

use std::time::{Duration, Instant};

use quorate_base::backoff::Backoff;

pub use crate::multipart::MultipartLayout;

/// The default delay after the first failed upload.
pub const MIN_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Returns the delay after this many consecutive failures. It starts at `first` and doubles up to one hour.
///
/// `jitter` is between 0 and 1. It scales the delay to between 50% and 100%, so that servers that failed together do
/// not retry together.
#[must_use]
pub fn pause(failures: u32, first: Duration, jitter: f64) -> Duration {
    let doubled = Backoff::new(first, MAX_RETRY_DELAY).nth_delay(failures.saturating_sub(1));
    doubled.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0)
}

/// The facts about a queued upload that determine its priority.
#[derive(Clone, Copy, Debug)]
pub struct UploadPriority {
    /// True if a client is waiting for this upload to finish.
    pub is_waited_for: bool,
    /// The earliest time for the next attempt, or `None` if the upload may start immediately.
    pub due: Option<Instant>,
}

/// Returns the index of the upload to attempt next, or `None` if no upload is due.
///
/// Uploads that a client is waiting for come first. They are followed by uploads that were never attempted, and then by
/// the longest overdue. Ties go to the lowest index.
#[must_use]
pub fn next(turns: &[UploadPriority], now: Instant) -> Option<usize> {
    let due = turns.iter().enumerate().filter(|(_, turn)| turn.due.is_none_or(|due| due <= now));
    due.min_by_key(|(_, turn)| (!turn.is_waited_for, turn.due)).map(|(index, _)| index)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pauses_double_up_to_an_hour() {
        for (failures, longest) in [(0, 30), (1, 30), (2, 60), (3, 120), (7, 1920), (8, 3600), (1000, 3600)] {
            assert_eq!(pause(failures, MIN_RETRY_DELAY, 1.0), Duration::from_secs(longest), "{failures}");
            assert_eq!(pause(failures, MIN_RETRY_DELAY, 0.0), Duration::from_secs(longest) / 2, "{failures}");
        }
    }

    #[test]
    fn waiting_clients_come_first() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let (now, turn) =
            (at(100), |is_waited_for, due: Option<u64>| UploadPriority { is_waited_for, due: due.map(at) });
        for (turns, expected) in [
            (&[][..], None),
            (&[turn(false, Some(101))], None),
            (&[turn(true, Some(101)), turn(false, Some(99))], Some(1)),
            (&[turn(false, None), turn(true, Some(100))], Some(1)),
            (&[turn(false, Some(50)), turn(false, None)], Some(1)),
            (&[turn(false, Some(99)), turn(false, Some(50)), turn(false, Some(80))], Some(1)),
            (&[turn(false, None), turn(false, None)], Some(0)),
        ] {
            assert_eq!(next(turns, now), expected, "{turns:?}");
        }
    }

    proptest! {
        #[test]
        fn a_pause_is_never_nothing_and_never_longer_than_an_hour(failures: u32, jitter: f64) {
            let pause = pause(failures, MIN_RETRY_DELAY, if jitter.is_nan() { 0.5 } else { jitter });
            prop_assert!(pause >= MIN_RETRY_DELAY / 2 && pause <= MAX_RETRY_DELAY);
        }
    }
}
