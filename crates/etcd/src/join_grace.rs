//! Tracks the grace period after a server has joined, in which the disturbances that every join causes are not logged
//! as warnings.
//!
//! A new member is unreachable until its etcd has started, and the first member restarts once with the timeouts of a
//! cluster. The grace period only affects log levels. It never changes the status, the metrics or the `on-event` hook.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_base::{clock, faults};
use serde_json::{Map, Value};

/// How long the grace period lasts after the last step of a join.
pub const JOIN_GRACE_TTL: Duration = Duration::from_secs(30);
/// The limit for a grace period that further steps extend, because a join that keeps failing must not hide warnings.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// The messages with which every member logs a join (server/etcdserver/api/membership/cluster.go).
const JOIN_MESSAGES: [&str; 2] = ["added member", "promote member"];

/// The beginnings of etcd's warnings about a peer that is starting, and about the reads that wait for that peer.
const EXPECTED_WARNINGS: [&str; 12] = [
    "lost TCP streaming connection with remote peer",
    "closed TCP streaming connection with remote peer",
    "peer became inactive",
    "prober detected unhealthy status",
    "failed to reach the peer URL",
    "failed to get version",
    "failed to find remote peer in cluster",
    "failed to process Raft message",
    "dropped internal Raft message since sending buffer is full",
    "leader failed to send out heartbeat on time",
    "waiting for ReadIndex response took too long",
    "ignored out-of-date read index response",
];

/// The grace period. It is global because it outlives an etcd process.
static GRACE_PERIOD: Mutex<Option<GracePeriod>> = Mutex::new(None);

/// The times of the first and the last step of joins that have followed each other closely.
#[derive(Clone, Copy)]
struct GracePeriod {
    first_step: Instant,
    last_step: Instant,
}

impl GracePeriod {
    fn after_step(previous: Option<Self>, now: Instant, ttl: Duration) -> Self {
        let continued = previous.filter(|period| now.duration_since(period.last_step) < ttl);
        Self { first_step: continued.map_or(now, |period| period.first_step), last_step: now }
    }

    fn covers(self, now: Instant, ttl: Duration) -> bool {
        now.duration_since(self.last_step) < ttl && now.duration_since(self.first_step) < MAX_GRACE_PERIOD
    }
}

fn ttl() -> Duration {
    faults::tunable("QUORATE_TEST_JOIN_GRACE_MS", JOIN_GRACE_TTL)
}

/// Starts or extends the grace period.
pub fn begin() {
    let mut period = GRACE_PERIOD.lock();
    *period = Some(GracePeriod::after_step(*period, clock::monotonic(), ttl()));
}

/// Checks whether a server has joined so recently that the cluster may still be settling.
#[must_use]
pub fn is_active() -> bool {
    let period = *GRACE_PERIOD.lock();
    period.is_some_and(|period| period.covers(clock::monotonic(), ttl()))
}

/// Checks whether a raw line of etcd's log reports that a member was added or promoted.
pub(crate) fn reports_join(line: &str) -> bool {
    // Compare the message itself, because other fields may quote keys from clients.
    let has_message = |message: &str| serde_json::from_str::<Value>(line).is_ok_and(|entry| entry["msg"] == message);
    JOIN_MESSAGES.iter().any(|message| line.contains(message) && has_message(message))
}

/// Checks whether a normal join can cause the warning with this `message` and these `fields`. Slow writes never count.
pub(crate) fn explains(message: &str, fields: &Map<String, Value>) -> bool {
    let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();

    match message {
        "apply request took too long" => text("prefix").starts_with("read-only"),
        "request stats" => text("response type").ends_with("/Range"),
        // Until the new member's etcd starts, its launcher responds on the peer port with "etcd is not running yet".
        "failed to unmarshal response" => text("error").starts_with("invalid character 'e' looking for beginning"),
        // A server that starts or restarts its etcd abandons its connections. A rejected certificate has another error.
        message if message.starts_with("rejected connection") || message == "failed to read body of response" => {
            ["EOF", "connection reset by peer", "broken pipe"].iter().any(|end| text("error").ends_with(end))
        }
        message => EXPECTED_WARNINGS.iter().any(|expected| message.starts_with(expected)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_explains_lost_peers_and_waiting_reads_only() {
        for (line, expected) in [
            (r#"{"level":"warn","msg":"peer became inactive (message send to peer failed)"}"#, true),
            (r#"{"level":"warn","msg":"apply request took too long","prefix":"read-only range "}"#, true),
            (r#"{"level":"warn","msg":"apply request took too long","prefix":""}"#, false),
            (r#"{"level":"warn","msg":"rejected connection on peer endpoint","error":"EOF"}"#, true),
            (r#"{"level":"warn","msg":"rejected connection on peer endpoint","error":"tls: bad certificate"}"#, false),
            (
                r#"{"msg":"failed to unmarshal response","error":"invalid character 'e' looking for beginning of value"}"#,
                true,
            ),
            (
                r#"{"msg":"failed to unmarshal response","error":"invalid character '<' looking for beginning of value"}"#,
                false,
            ),
            (r#"{"msg":"failed to read body of response","error":"unexpected EOF"}"#, true),
            (r#"{"level":"warn","msg":"slow fdatasync"}"#, false),
        ] {
            let fields: Map<String, Value> = serde_json::from_str(line).unwrap();
            assert_eq!(explains(fields["msg"].as_str().unwrap(), &fields), expected, "{line}");
        }
    }

    #[test]
    fn key_named_like_a_join_is_not_a_join() {
        assert!(reports_join(r#"{"level":"info","msg":"added member","added-peer-id":"b2"}"#));
        assert!(!reports_join(r#"{"level":"warn","msg":"request stats","request content":"added member"}"#));
    }

    #[test]
    fn retries_do_not_extend_the_grace_period_forever() {
        let start = clock::monotonic();
        let mut period = None;
        for (seconds, is_covered) in
            [(0, true), (25, true), (50, true), (75, true), (100, true), (125, false), (200, true)]
        {
            let now = start + Duration::from_secs(seconds);
            let extended = GracePeriod::after_step(period, now, JOIN_GRACE_TTL);
            assert_eq!(extended.covers(now, JOIN_GRACE_TTL), is_covered, "{seconds}");
            period = Some(extended);
        }
    }
}
