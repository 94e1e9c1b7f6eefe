//! Parses and classifies etcd's log lines, in both zap's JSON format and the capnslog format of etcd 3.4.
//!
//! This module recognizes harmless warnings, the lines that explain an exit, and failures that a restart would not fix.
//! It also tracks the clients that etcd rejects because their certificates have expired.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_base::clock;
use quorate_base::error::{ErrorReport, diagnostic, with_given_flags};
use serde_json::{Map, Value};
use tracing::Level;

use crate::child::output::{ChildLogFormat, LogLine};
use crate::{client_socket, join_grace};

/// The maximum length of the reason for an exit.
const MAX_REASON_CHARS: usize = 400;

/// The functions with which the supervisor interprets etcd's log.
pub static ETCD_LOG_FORMAT: ChildLogFormat = ChildLogFormat {
    parse: parse_line,
    is_harmless,
    is_last_word,
    refusal,
    subject,
    notice,
    reason: reason_line,
    short,
};

/// How long a rejected client is remembered. A client that is still running retries within seconds.
const REFUSED_CLIENT_TTL: Duration = Duration::from_secs(600);
/// The maximum number of rejected clients to remember. More addresses would not fit in a message.
const MAX_REFUSED_CLIENTS: usize = 8;

/// The addresses of clients with expired certificates, each with the time of its last rejection. etcd reports these
/// only in its log.
static REFUSED_CLIENTS: Mutex<Vec<(String, Instant)>> = Mutex::new(Vec::new());

/// Returns the addresses of the clients that etcd has recently rejected because their certificates have expired.
#[must_use]
pub fn refused_clients() -> Vec<String> {
    let mut refused = REFUSED_CLIENTS.lock();
    refused.retain(|(_, at)| at.elapsed() < REFUSED_CLIENT_TTL);
    refused.iter().map(|(address, _)| address.clone()).collect()
}

/// Records the client's address if the line reports an expired client certificate.
fn notice(line: &LogLine) {
    let Some(address) = refused_client(line) else { return };
    let mut refused = REFUSED_CLIENTS.lock();
    refused.retain(|(known, _)| *known != address);
    if refused.len() == MAX_REFUSED_CLIENTS {
        refused.remove(0);
    }
    refused.push((address, clock::monotonic()));
}

/// Returns the client's address if the line reports an expired client certificate.
///
/// The line comes from `logTLSHandshakeFailure` in etcd's `server/embed/config_logging.go`, and its error text from
/// Go's crypto/x509. etcd 3.4 does not distinguish clients from peers in this line.
fn refused_client(line: &LogLine) -> Option<String> {
    let text = |name: &str| line.fields.get(name).and_then(Value::as_str);
    let is_refused = matches!(line.message.as_str(), "rejected connection on client endpoint" | "rejected connection");
    let error = text("error").filter(|error| is_refused && error.contains("certificate has expired"))?;
    // `current time … is before …` means that the certificate is not valid yet.
    if error.contains("is before") {
        return None;
    }

    let address = text("remote-addr")?;
    let host = address.parse::<SocketAddr>().map_or_else(|_| address.to_owned(), |address| address.ip().to_string());
    Some(quorate_base::text::escape_control(&host))
}

/// Checks whether a line explains why etcd is exiting.
///
/// This is true for the levels `fatal` and `panic`, for the first line of a Go panic, and for the warning about invalid
/// flags (`startEtcdOrProxyV2` in etcd's server/etcdmain/etcd.go, unchanged from 3.4 to 3.7).
pub(super) fn is_last_word(line: &str) -> bool {
    line.starts_with("panic:")
        || line.starts_with("fatal error:")
        || line.contains(" C | ")
        || [r#""level":"fatal""#, r#""level":"panic""#, r#""msg":"failed to verify flags""#]
            .iter()
            .any(|part| line.contains(part))
}

/// Formats a line as its message and error, without its level.
pub(super) fn reason_line(line: &str) -> String {
    let entry = parse_line(line);
    let text = |name: &str| entry.fields.get(name).and_then(|value| value.as_str());
    let error = text("error").or_else(|| text("err")).map_or_default(|error| format!(": {error}"));
    let text = quorate_base::text::escape_control(&format!("{}{error}", entry.message));
    text.chars().take(MAX_REASON_CHARS).collect()
}

/// Parses one line from any etcd version. A line that is neither zap's JSON nor the text format of 3.4 is kept as plain
/// text.
#[must_use]
pub fn parse_line(line: &str) -> LogLine {
    parse_zap(line).or_else(|| parse_capnslog(line)).unwrap_or_else(|| LogLine {
        level: if line.starts_with("panic:") || line.starts_with("fatal error:") { Level::ERROR } else { Level::INFO },
        message: line.to_owned(),
        fields: Map::new(),
    })
}

/// Checks whether a line shows that etcd is exiting because its member was removed from the cluster.
///
/// This matches the regular message (server/etcdserver/server.go, unchanged from 3.4 to 3.7), and the panic that occurs
/// if a client request arrives during that exit (`IsLocalMemberLearner` in
/// server/etcdserver/api/membership/cluster.go).
fn is_removal(line: &str) -> bool {
    const REMOVED: &str = "the member has been permanently removed from the cluster";
    if line.trim_end() == "panic: failed to find local ID in cluster members" {
        return true;
    }
    // Check the exact field, because other lines may quote keys and values from clients.
    line.contains(REMOVED) && {
        let entry = parse_line(line);
        entry.message == "server error" && entry.fields.get("error").and_then(Value::as_str) == Some(REMOVED)
    }
}

/// The error for an etcd that exited because its member was removed. It must not be restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this server's member was removed from the cluster")]
struct MemberRemoved;

diagnostic!(MemberRemoved => MemberRemoved);

/// The error for outdated data, for example after a virtual machine was reverted. The leader relies on entries that
/// this member acknowledged but no longer has.
#[derive(Debug, thiserror::Error)]
#[error("this member's Raft log has lost entries that it had acknowledged: {0}")]
struct LogEntriesLost(String);

diagnostic!(LogEntriesLost => EtcdKeepsExiting("start this server again while the other servers are running; it moves \
     its own data aside and rejoins with their data"));

/// Part of Raft's panic message about lost entries (`commitTo` in etcd's raft/log.go, and in go.etcd.io/raft).
const LOG_ENTRIES_LOST_TEXT: &str = "is out of range [lastIndex(";

/// Part of etcd's message when its startup check finds that another member has different data
/// (server/etcdserver/corrupt.go).
const INCONSISTENCY_TEXT: &str = "found data inconsistency with peers";

/// The error for an etcd that has exited because its hash differs from a peer's hash. Either of them may be wrong.
#[derive(Debug, thiserror::Error)]
#[error("etcd's check at startup has found that its data differs from another member's data")]
struct PeerDiffers;

diagnostic!(PeerDiffers => CopiesDiffer("compare the members on another server: quorate etcdctl endpoint hashkv --cluster"));

/// Returns the reason if `failure` shows that etcd cannot continue with its data, because the data is outdated.
#[must_use]
pub fn wrong_data(failure: &ErrorReport) -> Option<String> {
    failure.message.contains(LOG_ENTRIES_LOST_TEXT).then(|| failure.message.clone())
}

/// Returns an error if a line reports a failure that a restart would not fix.
///
/// For etcd, these failures are a removed member, lost log entries and a difference from a peer. quorate's SQL server
/// reports such a failure in the [`ErrorReport::FIELD`] field of its last line.
fn refusal(line: &str) -> Option<ErrorReport> {
    if is_removal(line) {
        return Some(ErrorReport::of(&MemberRemoved));
    }
    if line.contains(LOG_ENTRIES_LOST_TEXT) && is_last_word(line) {
        return Some(ErrorReport::of(&LogEntriesLost(reason_line(line))));
    }
    if line.contains(INCONSISTENCY_TEXT) && is_last_word(line) {
        return Some(ErrorReport::of(&PeerDiffers));
    }
    if !line.contains(ErrorReport::FIELD) {
        return None;
    }
    let fields: Map<String, Value> = serde_json::from_str(line).ok()?;
    let is_fatal = fields.get("level").is_some_and(|level| level == "fatal");
    if !is_fatal {
        return None;
    }

    let report = fields.get(ErrorReport::FIELD)?.as_str()?;
    let report: ErrorReport = serde_json::from_str(report).ok()?;
    // The child does not have the launcher's flags, so add them to any suggested command.
    Some(ErrorReport { next: report.next.as_deref().map(with_given_flags), ..report })
}

/// Returns the peer that a line refers to, or an empty string.
fn subject(line: &LogLine) -> &str {
    let named = ["remote-peer-id", "peer-id", "remote-peer-name"].iter().find_map(|name| line.fields.get(*name));
    named.and_then(Value::as_str).unwrap_or_default()
}

/// Formats a line as its level, message and error, without its other fields.
#[must_use]
pub fn short(line: &str) -> String {
    let entry = parse_line(line);
    let text = |name: &str| entry.fields.get(name).and_then(|value| value.as_str());
    let error = text("error").or_else(|| text("err")).map_or_default(|error| format!(": {error}"));
    quorate_base::text::escape_control(&format!("{:<5} {}{error}", entry.level, entry.message))
}

/// Parses zap's JSON format, such as `{"level":"warn","ts":"…","caller":"…","msg":"…","took":"1s"}`.
fn parse_zap(line: &str) -> Option<LogLine> {
    if !line.starts_with('{') {
        return None;
    }
    let mut fields: Map<String, Value> = serde_json::from_str(line).ok()?;
    let text = |value: Option<Value>| match value {
        Some(Value::String(text)) => Some(text),
        _ => None,
    };
    let level = match text(fields.remove("level"))?.as_str() {
        "debug" => Level::DEBUG,
        "warn" => Level::WARN,
        "error" | "dpanic" | "panic" | "fatal" => Level::ERROR,
        _ => Level::INFO,
    };
    let message = text(fields.remove("msg"))?;
    // Stack traces are useful only to etcd's developers.
    fields.remove("stacktrace");
    // quorate adds its own timestamp, which differs from etcd's only by the delay in the pipe.
    fields.remove("ts");
    // The supervisor shows the error report separately.
    fields.remove(ErrorReport::FIELD);
    mask_login_tokens(&mut fields);
    Some(LogLine { level, message, fields })
}

/// Masks the login tokens that etcd logs when it rejects a token, expires one, or is slow to apply a login
/// (`server/auth` and `InternalRaftStringer` in `api/etcdserverpb`).
fn mask_login_tokens(fields: &mut Map<String, Value>) {
    const IN_REQUEST: &str = "simple_token:";

    for (name, value) in fields {
        let Value::String(text) = value else { continue };
        if name == "token" {
            "***".clone_into(text);
        } else if let Some((before, _)) = text.split_once(IN_REQUEST) {
            *text = format!("{before}{IN_REQUEST}***");
        }
    }
}

/// Parses the text format of etcd 3.4, such as `2026-11-21 03:50:00.123456 W | etcdserver: message`.
fn parse_capnslog(line: &str) -> Option<LogLine> {
    let (head, rest) = line.split_once(" | ")?;
    let (time, letter) = head.rsplit_once(' ')?;
    let level = match letter {
        "C" | "E" => Level::ERROR,
        "W" => Level::WARN,
        "N" | "I" => Level::INFO,
        "D" | "T" => Level::DEBUG,
        _ => return None,
    };
    let is_time = |c: char| c.is_ascii_digit() || "-:. ".contains(c);
    if !time.starts_with("20") || !time.chars().all(is_time) {
        return None;
    }
    let mut fields = Map::new();
    let message = match rest.split_once(": ") {
        Some((package, message)) if !package.contains(' ') => {
            fields.insert("caller".into(), Value::String(package.to_owned()));
            message
        }
        _ => rest,
    };
    Some(LogLine { level, message: message.to_owned(), fields })
}

/// A message and, optionally, the name of a field with the values that make the message harmless.
type HarmlessWarning = (&'static str, Option<(&'static str, &'static [&'static str])>);

const ON_CLIENT_SOCKET: Option<(&str, &[&str])> = Some(("client-url", &[client_socket::LISTEN_URL]));

/// The errors that `net.Listener` and cmux return when etcd closes them during shutdown.
const LISTENER_CLOSED_ERRORS: &[&str] =
    &["use of closed network connection", "mux: listener closed", "mux: server closed", "http: Server closed"];

/// The errors of `ValidateConfigurationChange` (server/etcdserver/api/membership/errors.go), unchanged from 3.4 to 3.7.
const REFUSED_CHANGE_ERRORS: &[&str] = &[
    "membership: too many learner members in cluster",
    "membership: peerURL exists",
    "membership: can only promote a learner member",
    "membership: ID exists",
    "membership: ID removed",
    "membership: ID not found",
];

/// Warnings that healthy servers also log, and that are therefore downgraded to DEBUG. A field matches if it ends with
/// one of the listed values.
const HARMLESS_WARNINGS: [HarmlessWarning; 22] = [
    // quorate deliberately keeps these files in etcd's data directory.
    ("found invalid file under data directory", Some(("filename", &["name", "config"]))),
    (
        "found invalid file/dir under data dir, ignore this if you are upgrading etcd",
        Some(("filename", &["name", "config"])),
    ),
    // etcd uses simple auth tokens by default. Operators can choose another type by setting `auth-token` in `etcd-arg`.
    ("simple token is not cryptographically signed", None),
    // A joining server waits until these conditions clear, and logs the reason once.
    (
        "rejecting member add request; local member has not been connected to all peers, reconfigure breaks active quorum",
        None,
    ),
    (
        "rejecting member add request; local member has not been connected to majority peers, reconfigure breaks active quorum",
        None,
    ),
    ("rejecting promote learner: learner is not ready", None),
    // etcd rejected a membership change, such as one of two concurrent joins. The requester already received that
    // error, but etcd logs it again whenever a restart replays this part of the WAL (`applyConfChange` in etcd's
    // server/etcdserver/server.go).
    ("Validation on configuration change failed", Some(("error", REFUSED_CHANGE_ERRORS))),
    // These are logged on every shutdown.
    ("stopping secure grpc server due to error", Some(("error", LISTENER_CLOSED_ERRORS))),
    ("stopped secure grpc server due to error", Some(("error", LISTENER_CLOSED_ERRORS))),
    ("stopping secure http server due to error", Some(("error", LISTENER_CLOSED_ERRORS))),
    ("setting up serving from embedded etcd failed.", Some(("error", LISTENER_CLOSED_ERRORS))),
    ("stopping insecure grpc server due to error", Some(("error", LISTENER_CLOSED_ERRORS))),
    ("stopped insecure grpc server due to error", Some(("error", LISTENER_CLOSED_ERRORS))),
    // The private socket for clients without a certificate deliberately has no TLS. etcd 3.4 writes "HTTP" here.
    ("scheme is http or unix while key and cert files are present; ignoring key and cert files", ON_CLIENT_SOCKET),
    ("scheme is HTTP while key and cert files are present; ignoring key and cert files", ON_CLIENT_SOCKET),
    (
        "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL",
        ON_CLIENT_SOCKET,
    ),
    ("scheme is HTTP while --client-cert-auth is enabled; ignoring client cert auth for this URL", ON_CLIENT_SOCKET),
    // etcd logs this for every JSON request without a token, about the certificate of its own gateway.
    ("ignoring common name in gRPC-gateway proxy request", Some(("common-name", &["etcd-server"]))),
    // These are logged on the first start of 3.6 and 3.7, which set the storage version only once the first term is
    // known.
    ("Failed to detect schema version", Some(("error", &["missing term information"]))),
    ("failed to update storage version", Some(("error", &["missing term information"]))),
    // This is logged every 30 seconds, because WAL segments that are still in use cannot be purged yet.
    ("failed to lock file", Some(("error", &["file already locked"]))),
    // quorate uses a single port deliberately, because some versions do not require client certificates on a separate
    // HTTP port.
    ("Running http and grpc server on single port. This is not recommended for production.", None),
];

/// Checks whether a line is one of the warnings that healthy servers also log, at any time or during a join.
pub(super) fn is_harmless(entry: &LogLine) -> bool {
    if entry.level == Level::WARN && join_grace::explains(&entry.message, &entry.fields) && join_grace::is_active() {
        return true;
    }

    HARMLESS_WARNINGS.iter().any(|(message, field)| {
        entry.message == *message
            && field.is_none_or(|(name, values)| {
                entry
                    .fields
                    .get(name)
                    .and_then(Value::as_str)
                    .is_some_and(|value| values.iter().any(|end| value.ends_with(end)))
            })
    })
}

#[cfg(test)]
mod tests {
    use quorate_base::error::ErrorCode;

    use super::*;
    use crate::child::output::OutputTail;

    #[test]
    fn lines_of_every_version_are_understood() {
        let entry = parse_line(
            r#"{"level":"warn","ts":"2026-11-21T03:50:00.1Z","caller":"etcdserver/util.go:123","msg":"apply request took too long","took":"1s","n":3}"#,
        );
        assert_eq!((entry.level, entry.message.as_str()), (Level::WARN, "apply request took too long"));
        assert_eq!(
            Value::Object(entry.fields),
            serde_json::json!({"caller":"etcdserver/util.go:123","took":"1s","n":3})
        );

        let entry = parse_line("2026-11-21 03:50:00.123456 W | etcdserver: could not get cluster response");
        assert_eq!((entry.level, entry.message.as_str()), (Level::WARN, "could not get cluster response"));
        assert_eq!(entry.fields["caller"], "etcdserver");

        for (line, level) in [
            ("panic: runtime error: invalid memory address", Level::ERROR),
            ("fatal error: all goroutines are asleep", Level::ERROR),
            ("[WARNING] Deprecated '--logger=capnslog' flag is set", Level::INFO),
            ("{not json", Level::INFO),
            (r#"{"json":"without level"}"#, Level::INFO),
            ("a | b", Level::INFO),
            ("goroutine 1 I | x: y", Level::INFO),
        ] {
            let entry = parse_line(line);
            assert_eq!((entry.level, entry.message.as_str()), (level, line));
        }
    }

    #[test]
    fn warnings_that_mean_nothing_are_known() {
        for (line, harmless) in [
            (
                r#"{"level":"warn","msg":"failed to lock file","path":"x","error":"fileutil: file already locked"}"#,
                true,
            ),
            (r#"{"level":"warn","msg":"failed to lock file","path":"x","error":"permission denied"}"#, false),
            (
                r#"{"level":"warn","msg":"stopping secure grpc server due to error","error":"accept tcp 127.0.0.1:1: use of closed network connection"}"#,
                true,
            ),
            (r#"{"level":"warn","msg":"stopping secure grpc server due to error","error":"no certificate"}"#, false),
            (r#"{"level":"error","msg":"rejecting promote learner: learner is not ready"}"#, true),
            (
                r#"{"level":"error","msg":"Validation on configuration change failed","shouldApplyV3":false,"error":"membership: too many learner members in cluster"}"#,
                true,
            ),
        ] {
            assert_eq!((ETCD_LOG_FORMAT.is_harmless)(&parse_line(line)), harmless, "{line}");
        }
    }

    #[test]
    fn the_reason_for_an_exit_is_the_last_fatal_line() {
        let tail = OutputTail::new(&ETCD_LOG_FORMAT, false);
        assert_eq!(tail.fatal_line(), None);
        tail.push(r#"{"level":"error","msg":"failed to purge"}"#);
        tail.push(r#"{"level":"fatal","caller":"x.go:1","msg":"failed to commit tx","error":"write: no space left on device"}"#);
        (0..100).for_each(|_| tail.push("goroutine 1 [running]:"));
        assert_eq!(tail.fatal_line().as_deref(), Some("failed to commit tx: write: no space left on device"));
        tail.push(r#"{"level":"warn","msg":"failed to verify flags","error":"unknown auto-compaction-mode \"foo\""}"#);
        assert_eq!(tail.fatal_line().as_deref(), Some("failed to verify flags: unknown auto-compaction-mode \"foo\""));
    }

    #[test]
    fn a_removal_is_known_by_the_line_of_etcd_and_not_by_a_key_of_that_name() {
        let tail = OutputTail::new(&ETCD_LOG_FORMAT, false);
        tail.push(
            r#"{"level":"warn","msg":"apply request took too long","request":"key:\"the member has been permanently removed from the cluster\""}"#,
        );
        tail.push("the member has been permanently removed from the cluster");
        assert_eq!(tail.refusal(), None);
        tail.push(
            r#"{"level":"warn","msg":"server error","error":"the member has been permanently removed from the cluster"}"#,
        );
        for number in 0..100 {
            tail.push(&number.to_string());
        }
        let code = |tail: &OutputTail| tail.refusal().map(|report| report.code);
        assert_eq!(code(&tail), Some(ErrorCode::MemberRemoved));
        let asked_meanwhile = OutputTail::new(&ETCD_LOG_FORMAT, false);
        asked_meanwhile.push("panic: failed to find local ID in cluster members");
        assert_eq!(code(&asked_meanwhile), Some(ErrorCode::MemberRemoved));
    }

    #[test]
    fn login_tokens_are_masked() {
        for line in [
            r#"{"level":"warn","msg":"invalid auth token","token":"KXoASIMCcKtXaHcE.17"}"#,
            r#"{"level":"info","msg":"deleted a simple token","user-name":"root","token":"KXoASIMCcKtXaHcE.17"}"#,
            r#"{"level":"warn","msg":"slow","request":"authenticate:<name:root simple_token:KXoASIMCcKtXaHcE>"}"#,
        ] {
            let fields = Value::Object(parse_line(line).fields).to_string();
            assert!(fields.contains("***") && !fields.contains("KXoA"), "{fields}");
        }
    }
}
