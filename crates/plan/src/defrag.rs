//! Decides when to defragment the database automatically, and when to disarm the NOSPACE alarm.
//!
//! The quota applies to the whole file, including free pages, so a file that was filled by history is still full after
//! a compaction. Defragmentation blocks the member while it copies the pages in use. It therefore only runs
//! automatically if that ends an alarm, if a file that is close to the quota is at least half empty, or if the operator
//! has configured a threshold.

use std::time::Duration;

/// The minimum time between two automatic defragmentations.
pub const MIN_INTERVAL: Duration = Duration::from_secs(3600);
/// The minimum time between two attempts while the NOSPACE alarm is active.
pub const MIN_INTERVAL_WHEN_FULL: Duration = Duration::from_secs(10);
/// Room for a request of the largest size that etcd accepts by default.
const MIN_ROOM_BYTES: u64 = 2 << 20;

/// The facts on which the decision to defragment is based.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatabaseStats {
    /// The size of the database file, in bytes.
    pub size: u64,
    /// The size of the pages in use, in bytes.
    pub in_use: u64,
    /// The quota in bytes, or 0 if there is no limit.
    pub quota: u64,
    /// True if the NOSPACE alarm is active.
    pub is_alarmed: bool,
    /// The configured number of reclaimable bytes that triggers a defragmentation.
    pub threshold: Option<u64>,
    /// The time since the last attempt to defragment, if there was one.
    pub since_last: Option<Duration>,
}

/// The automatic maintenance that the database needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragAction {
    Nothing,
    /// Defragment, because the file is close to the quota and that would make room.
    NearQuota,
    /// Defragment, because the reclaimable bytes have reached the configured threshold.
    Worth,
    /// Disarm the NOSPACE alarm, because there is enough space again.
    Disarm,
}

/// Decides whether to defragment the database, disarm the alarm, or do nothing.
#[must_use]
pub fn decide(seen: &DatabaseStats) -> DefragAction {
    let has_waited = |pause| seen.since_last.is_none_or(|since| since >= pause);
    let may_defragment = has_waited(MIN_INTERVAL);
    let is_urgent = seen.is_alarmed && !has_room(seen.size, seen.quota) && has_room(seen.in_use, seen.quota);
    let is_mostly_free = seen.quota > 0 && seen.size >= seen.quota / 10 * 8 && seen.in_use <= seen.size / 2;
    if (is_urgent && has_waited(MIN_INTERVAL_WHEN_FULL)) || (is_mostly_free && may_defragment) {
        return DefragAction::NearQuota;
    }
    if may_defragment && seen.threshold.is_some_and(|threshold| seen.size.saturating_sub(seen.in_use) >= threshold) {
        return DefragAction::Worth;
    }
    if seen.is_alarmed && has_room(seen.size, seen.quota) { DefragAction::Disarm } else { DefragAction::Nothing }
}

/// Returns true if the caller should measure `in_use` itself, because a stale value from etcd could keep a full
/// database from being defragmented.
///
/// etcd only accounts for freed pages when it commits the next transaction, and a database that rejects writes never
/// commits one.
#[must_use]
pub fn should_count(seen: &DatabaseStats) -> bool {
    seen.is_alarmed
        && [0, seen.in_use].map(|in_use| decide(&DatabaseStats { in_use, ..*seen }) == DefragAction::NearQuota)
            == [true, false]
}

/// Returns true if a file of `size` bytes is far enough below `quota` that the next write would not raise the alarm
/// again.
#[must_use]
pub fn has_room(size: u64, quota: u64) -> bool {
    quota == 0 || size < room_limit(quota)
}

/// Returns the size that a file must be below to have room.
#[must_use]
pub fn room_limit(quota: u64) -> u64 {
    quota - (quota / 50).max(MIN_ROOM_BYTES).min(quota / 10)
}

/// Returns the size of the pages that `records` small records of `bytes` in total need at best, because etcd fills a
/// page to 90%. A defragmentation may need more.
#[must_use]
pub fn packed_size(records: u64, bytes: u64) -> u64 {
    const LEAF_ENTRY_BYTES: u64 = 16;
    (bytes + records * LEAF_ENTRY_BYTES) * 10 / 9
}

/// Returns the timeout for defragmenting a database with `in_use` bytes in use, assuming a slow disk (4 MiB/s). Despite
/// the function's name, the result is not a delay between attempts.
#[must_use]
pub fn retry_after(in_use: u64) -> Duration {
    crate::timeout::scan(in_use)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const USUAL: DatabaseStats =
        DatabaseStats { size: 7000, in_use: 6000, quota: 8000, is_alarmed: false, threshold: None, since_last: None };

    #[test]
    fn it_is_done_only_where_it_helps() {
        let hour = Some(Duration::from_secs(3600));
        let minute = Some(Duration::from_secs(60));
        let minutes = Some(Duration::from_secs(5 * 60));
        for (seen, expected) in [
            (USUAL, DefragAction::Nothing),
            (DatabaseStats { in_use: 3500, ..USUAL }, DefragAction::NearQuota),
            (DatabaseStats { in_use: 3500, since_last: minute, ..USUAL }, DefragAction::Nothing),
            (DatabaseStats { in_use: 3500, since_last: hour, ..USUAL }, DefragAction::NearQuota),
            (DatabaseStats { in_use: 100, size: 6000, ..USUAL }, DefragAction::Nothing),
            (DatabaseStats { in_use: 100, size: 6000, threshold: Some(5900), ..USUAL }, DefragAction::Worth),
            (DatabaseStats { in_use: 101, size: 6000, threshold: Some(5900), ..USUAL }, DefragAction::Nothing),
            (DatabaseStats { in_use: 100, quota: 0, ..USUAL }, DefragAction::Nothing),
            (DatabaseStats { is_alarmed: true, ..USUAL }, DefragAction::Disarm),
            (DatabaseStats { is_alarmed: true, size: 8000, in_use: 7200, ..USUAL }, DefragAction::Nothing),
            (DatabaseStats { is_alarmed: true, size: 8000, ..USUAL }, DefragAction::NearQuota),
            (DatabaseStats { size: 7300, in_use: 6700, ..USUAL }, DefragAction::Nothing),
            (DatabaseStats { is_alarmed: true, size: 8000, in_use: 100, ..USUAL }, DefragAction::NearQuota),
            (
                DatabaseStats { is_alarmed: true, size: 8000, in_use: 100, since_last: Some(Duration::ZERO), ..USUAL },
                DefragAction::Nothing,
            ),
            (
                DatabaseStats { is_alarmed: true, size: 8000, in_use: 100, since_last: minutes, ..USUAL },
                DefragAction::NearQuota,
            ),
            (DatabaseStats { size: 8000, in_use: 100, since_last: minutes, ..USUAL }, DefragAction::Nothing),
            (DatabaseStats { size: 7400, in_use: 6000, ..USUAL }, DefragAction::Nothing),
        ] {
            assert_eq!(decide(&seen), expected, "{seen:?}");
        }
    }

    #[test]
    fn what_is_in_use_is_counted_only_if_it_keeps_a_full_database_full() {
        let full = DatabaseStats { is_alarmed: true, size: 8000, in_use: 7900, ..USUAL };
        assert!(should_count(&full));
        for seen in [
            DatabaseStats { is_alarmed: false, ..full },
            DatabaseStats { in_use: 3000, ..full },
            DatabaseStats { since_last: Some(Duration::from_secs(1)), ..full },
            DatabaseStats { size: 6000, ..full },
        ] {
            assert!(!should_count(&seen), "{seen:?}");
        }
    }

    proptest! {
        #[test]
        fn an_alarm_is_never_disarmed_at_the_quota_and_nothing_is_done_twice_in_a_row(
            size in 0u64..1 << 40, in_use in 0u64..1 << 40, quota in 1u64..1 << 40, is_alarmed: bool, threshold: Option<u64>,
        ) {
            let seen = DatabaseStats { size, in_use, quota, is_alarmed, threshold, since_last: None };
            if decide(&seen) == DefragAction::Disarm {
                prop_assert!(is_alarmed && size < quota);
            }
            let again = decide(&DatabaseStats { since_last: Some(Duration::ZERO), ..seen });
            prop_assert!(matches!(again, DefragAction::Nothing | DefragAction::Disarm));
        }
    }
}
