//! Chooses the revision at which restored data continues, so that no client sees the revision go backwards.
//!
//! A server on a new machine cannot know how far an earlier restore has taken the revision. The default therefore comes
//! from the clock, which advances faster than a cluster writes. For the same reason, a bump must not overtake the
//! clock, or a later restore on another machine would fall behind it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::restore::{DEFAULT_REVISION_BUMP, RestoreRefusal, bumped};

/// 2025-01-01T00:00:00Z. Counting from here keeps revisions at 14 digits, which Lua prints exactly, until 2056.
const CLOCK_EPOCH: Duration = Duration::from_secs(1_735_689_600);
/// The revision from the clock advances by 100,000 per second.
const MICROS_PER_REVISION: u128 = 10;
/// Keeps revisions exact in JavaScript and Prometheus, however wrong the clock is.
const MAX_CLOCK_REVISION: i64 = 1 << 52;
/// The minimum amount by which a revision from the clock exceeds all known revisions. The clock catches up with it in
/// 100 ms.
const MIN_BUMP: u32 = 10_000;

/// The warning to show if data goes back in time without a revision bump.
pub const RESTART_WATCHERS_WARNING: &str = "the revision may now be lower than a revision that clients have already \
     seen. Restart kube-apiserver and any other program that watches or caches keys, because it would miss changes";

/// How to raise the revision of restored data. The new revision is `by` more than the data's own revision or `above`,
/// whichever is higher.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionBump {
    /// The amount to add. If it is 0, the data keeps its revision and its history.
    pub by: u64,
    /// A revision that clients may already have seen.
    pub above: i64,
}

impl RevisionBump {
    /// Leaves the revision unchanged.
    pub const NONE: Self = Self { by: 0, above: 0 };

    /// Chooses the bump for a restore at the time `now`.
    ///
    /// `configured` is `cluster-reset-bump-revision`, if it is set. `known` is the highest revision that this server
    /// has seen, either in the current data or in the data that replaces it.
    #[must_use]
    pub fn choose(configured: Option<u64>, known: i64, now: SystemTime) -> Self {
        let from_clock = clock_revision(now);
        match configured {
            Some(by) => Self { by, above: known },
            // The clock is wrong, or an explicit bump has overtaken it.
            None if known >= from_clock => Self { by: DEFAULT_REVISION_BUMP, above: known },
            None => Self { by: MIN_BUMP.into(), above: known.max(from_clock - i64::from(MIN_BUMP)) },
        }
    }

    #[must_use]
    pub fn is_none(self) -> bool {
        self.by == 0
    }

    /// Returns the revision at which data with the given `revision` continues after the bump.
    pub fn apply(self, revision: i64) -> Result<i64, RestoreRefusal> {
        if self.is_none() { Ok(revision) } else { bumped(revision.max(self.above), self.by) }
    }
}

fn clock_revision(now: SystemTime) -> i64 {
    let elapsed = now.duration_since(UNIX_EPOCH + CLOCK_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_micros() / MICROS_PER_REVISION).unwrap_or(i64::MAX).min(MAX_CLOCK_REVISION)
}

/// Decides whether to rewrite a database of `size` bytes without the history that a bump discards. It has `records`
/// records for `keys` keys. A rewrite reads each record twice, which is far quicker than etcd can index it.
#[must_use]
pub fn pays_to_drop_history(records: u64, keys: u64, size: u64) -> bool {
    const MIN_OUTDATED_RECORDS: u64 = 50_000;
    const MIN_BYTES: u64 = 256 << 20;

    let outdated = records.saturating_sub(keys);
    outdated > keys / 4 && (outdated >= MIN_OUTDATED_RECORDS || (size >= MIN_BYTES && outdated > keys))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY: i64 = 86_400 * 100_000;

    fn restored(configured: Option<u64>, known: i64, since_epoch: Duration) -> i64 {
        RevisionBump::choose(configured, known, UNIX_EPOCH + CLOCK_EPOCH + since_epoch).apply(7).unwrap()
    }

    #[test]
    fn default_follows_the_clock_and_explicit_values_do_not() {
        let day = Duration::from_secs(86_400);
        for (configured, known, at, expected) in [
            (None, 7, day, DAY),
            (None, 3_000_000_050, day, DAY),
            (None, DAY - 1, day, DAY + 9_999),
            (None, DAY, day, DAY + 1_000_000_000),
            (None, 50, Duration::ZERO, 1_000_000_050),
            (None, 7, 10_000_000 * day, 1 << 52),
            (Some(0), 50, day, 7),
            (Some(100), 50, day, 150),
            (Some(1_000_000_000), 0, day, 1_000_000_007),
        ] {
            assert_eq!(restored(configured, known, at), expected, "{configured:?} {known} {at:?}");
        }
        assert_eq!(RevisionBump::choose(None, 7, UNIX_EPOCH).apply(7), Ok(1_000_000_007));
    }

    proptest! {
        #[test]
        fn restores_on_any_machine_never_lower_the_revision(
            steps in prop::collection::vec((200..100_000_u32, 0..50_u32, any::<bool>()), 1..30),
        ) {
            let (mut at, mut seen) = (Duration::from_secs(86_400), 7);
            for (millis, writes_per_milli, is_new_machine) in steps {
                let revision = restored(None, if is_new_machine { 7 } else { seen }, at);
                prop_assert!(revision > seen);
                at += Duration::from_millis(millis.into());
                seen = revision + i64::from(millis * writes_per_milli);
            }
        }
    }

    #[test]
    fn history_is_only_dropped_if_there_is_much_of_it() {
        for (what, records, keys, size, expected) in [
            ("a small database", 40_000, 10, 1 << 20, false),
            ("one version of each key", 1_000_100, 1_000_000, 1 << 30, false),
            ("a few changes", 1_200_000, 1_000_000, 1 << 30, false),
            ("five versions of each key", 1_500_000, 300_000, 1 << 27, true),
            ("a few large values", 5000, 100, 1 << 30, true),
        ] {
            assert_eq!(pays_to_drop_history(records, keys, size), expected, "{what}");
        }
    }
}
