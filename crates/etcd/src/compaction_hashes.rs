//! Collects the hashes that etcd computes during its compactions, from its log.
//!
//! etcd has no request that returns only such a hash: `HashKV` scans the whole database if its cache lacks the
//! revision. If etcd does not log at level INFO, or is older than 3.5.5, there are no hashes.

use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::clock;
use quorate_plan::doubt::{AgreedPoint, CompactionHash};
use serde_json::Value;

/// The message from `scheduleCompaction` in etcd's `mvcc/kvstore_compaction.go`.
const MESSAGE: &str = "finished scheduled compaction";
/// The number of compactions to remember, which gives a slower member time to finish the same compaction.
const MAX_HASHES: usize = 4;

static HASHES: Mutex<Vec<CompactionHash>> = Mutex::new(Vec::new());

/// Returns the hashes of the last compactions, oldest first.
#[must_use]
pub fn recent() -> Vec<CompactionHash> {
    HASHES.lock().clone()
}

/// Forgets all hashes. Call this before etcd starts, because it may have other data by then.
pub fn clear() {
    HASHES.lock().clear();
}

/// Remembers the hash in a raw line of etcd's log, if it has one.
pub(crate) fn observe(line: &str) {
    let Some(found) = parse(line, clock::unix_millis(clock::now())) else { return };
    let mut hashes = HASHES.lock();
    if hashes.len() == MAX_HASHES {
        hashes.remove(0);
    }
    hashes.push(found);
}

fn parse(line: &str, now_ms: u64) -> Option<CompactionHash> {
    if !line.contains(MESSAGE) {
        return None;
    }
    // Check the exact message, because other lines may quote keys and values from clients.
    let fields = serde_json::from_str::<Value>(line).ok().filter(|fields| fields["msg"] == MESSAGE)?;

    let revision = fields.get("compact-revision")?.as_i64()?;
    let hash = u32::try_from(fields.get("hash")?.as_u64()?).ok()?;
    let took = parse_duration(fields.get("took")?.as_str()?)?;
    let time_ms = now_ms.checked_sub(u64::try_from(took.as_millis()).ok()?)?;
    Some(CompactionHash { point: AgreedPoint { revision, time_ms }, hash })
}

/// Parses a duration as Go prints it, such as `1m2.5s` or `340.1µs`.
fn parse_duration(text: &str) -> Option<Duration> {
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let numbers = text.split(|c| !is_number(c)).filter(|part| !part.is_empty());
    let units = text.split(is_number).filter(|part| !part.is_empty());

    let mut seconds = 0.0;
    for (number, unit) in numbers.zip(units) {
        let factor = match unit {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "µs" | "ns" => 0.0,
            _ => return None,
        };
        seconds += factor * number.parse::<f64>().ok()?;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_dated_at_the_start_of_its_compaction() {
        let line =
            |message: &str, rest: &str| format!(r#"{{"level":"info","msg":"{message}","compact-revision":7,{rest}}}"#);
        for (line, expected) in [
            (line(MESSAGE, r#""took":"1m2.5s","hash":9"#), Some(37_500)),
            (line(MESSAGE, r#""took":"340.1µs","hash":9"#), Some(100_000)),
            (line(MESSAGE, r#""took":"2ms""#), None),
            (line("request", &format!(r#""took":"2ms","hash":9,"key":"{MESSAGE}""#)), None),
        ] {
            let expected =
                expected.map(|time_ms| CompactionHash { point: AgreedPoint { revision: 7, time_ms }, hash: 9 });
            assert_eq!(parse(&line, 100_000), expected, "{line}");
        }
    }
}
