//! Timeouts for work that depends on the database's size or on the network. A slow disk or link is not a failure.

use std::time::Duration;

/// The slowest rate at which a database is expected to be read, copied or loaded.
const MIN_BYTES_PER_SECOND: u64 = 4 << 20;
/// The slowest rate of a compaction, which syncs the disk after every small batch of deletions.
const MIN_COMPACTED_BYTES_PER_SECOND: u64 = 1 << 20;
/// The timeout of a request that reads a whole database, if the database is empty.
const BASE_TIMEOUT: Duration = Duration::from_secs(60);

/// Extends `base` by the time that it may take to read a database of this size.
#[must_use]
pub fn scaled(base: Duration, bytes: u64) -> Duration {
    base.saturating_add(Duration::from_secs(bytes / MIN_BYTES_PER_SECOND))
}

/// Returns the timeout of a request that reads or rewrites a whole database of this size, such as HashKV.
#[must_use]
pub fn scan(bytes: u64) -> Duration {
    scaled(BASE_TIMEOUT, bytes)
}

/// Returns the timeout for compacting a database of this size.
#[must_use]
pub fn compaction(bytes: u64) -> Duration {
    2 * BASE_TIMEOUT + Duration::from_secs(bytes / MIN_COMPACTED_BYTES_PER_SECOND)
}

/// Extends the `usual` timeout of a request to another server by as much as the election timeout exceeds etcd's
/// default. An election timeout covers ten round trips. The limit keeps a dead server from delaying the status for
/// long.
#[must_use]
pub fn for_peer(usual: Duration, election_millis: u32) -> Duration {
    const DEFAULT_ELECTION_MILLIS: u32 = 1000;
    const MAX_EXTENSION_MILLIS: u32 = 4000;
    let extension = election_millis.saturating_sub(DEFAULT_ELECTION_MILLIS).min(MAX_EXTENSION_MILLIS);
    usual.saturating_add(Duration::from_millis(extension.into()))
}

/// Returns how long a command waits for a server that does not respond at all. That is under a minute, plus the time
/// that a restart needs for a database of `bytes`.
#[must_use]
pub fn for_silent_server(bytes: u64) -> Duration {
    scaled(Duration::from_secs(40), bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_with_the_database() {
        for (bytes, expected) in [(0, [60, 120]), (100 << 20, [85, 220]), (8 << 30, [2108, 8312])] {
            assert_eq!([scan(bytes), compaction(bytes)].map(|timeout| timeout.as_secs()), expected, "{bytes}");
        }
    }
}
