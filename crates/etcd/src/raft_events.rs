//! Recognizes the lines in etcd's log that are evidence for elections and stalls.
//!
//! The messages come from `raft.go` and `node.go` in etcd's Raft library, from `wal.go`, and from `stream.go` in
//! rafthttp. They are the same from 3.4 to 3.7. Only the message itself is matched, because other fields quote clients.

use quorate_base::text::duration::parse_go;
use quorate_plan::incident::{FaultKind, ObservedEvent};
use serde_json::{Map, Value};

/// A line without any of these parts is not parsed.
const MARKERS: [&str; 5] = ["raft.node: ", "MsgTimeoutNow", "stepped down", "slow fdatasync", "lost TCP streaming"];

/// Follows the log of one etcd process.
#[derive(Debug, Default)]
pub struct RaftLogParser {
    /// The term of the last known leader.
    term: u64,
}

impl RaftLogParser {
    pub fn parse(&mut self, line: &str) -> Option<ObservedEvent> {
        if !MARKERS.iter().any(|marker| line.contains(marker)) {
            return None;
        }

        let fields: Map<String, Value> = serde_json::from_str(line).ok()?;
        let text = |name: &str| fields.get(name)?.as_str();
        let words: Vec<&str> = text("msg")?.split(' ').collect();

        match words[..] {
            ["raft.node:", own, "elected", "leader", id, "at", "term", term]
            | ["raft.node:", own, "changed", "leader", "from", _, "to", id, "at", "term", term] => {
                self.term = term.parse().ok()?;
                Some(ObservedEvent::Leader { term: self.term, id: id.to_owned(), is_own: own == id })
            }
            ["raft.node:", _, "lost", "leader", ..] => Some(ObservedEvent::LeaderLost),
            [_, "stepped", "down", "to", "follower", "since", "quorum", ..] => Some(ObservedEvent::QuorumLost),
            [_, "sends" | "sent", "MsgTimeoutNow", "to", to, ..]
            | [to, "[term", _, "received", "MsgTimeoutNow", ..] => {
                Some(ObservedEvent::Transfer { term: self.term, to: to.to_owned() })
            }
            ["slow", "fdatasync"] => {
                let longest_ms = parse_go(text("took")?)?.as_millis().try_into().ok()?;
                Some(ObservedEvent::Fault { fault: FaultKind::SlowSync, longest_ms, activity: None })
            }
            ["lost", "TCP", "streaming", ..] if matches!(text("error")?, "EOF" | "unexpected EOF") => {
                Some(ObservedEvent::PeerClosed { id: text("remote-peer-id")?.to_owned() })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elections_are_recognized_and_quoted_requests_are_not() {
        let leader = |term, id: &str, is_own| Some(ObservedEvent::Leader { term, id: id.into(), is_own });
        let transfer = |to: &str| Some(ObservedEvent::Transfer { term: 3, to: to.into() });
        let sync = ObservedEvent::Fault { fault: FaultKind::SlowSync, longest_ms: 62_500, activity: None };
        let lost = r#"lost TCP streaming connection with remote peer","remote-peer-id":"b2","error":"#;
        let mut parser = RaftLogParser::default();
        for (message, expected) in [
            ("raft.node: a1 elected leader a1 at term 2", leader(2, "a1", true)),
            ("raft.node: a1 changed leader from a1 to b2 at term 3", leader(3, "b2", false)),
            ("a1 [term 3] received MsgTimeoutNow from b2 and starts an election to get leadership.", transfer("a1")),
            ("a1 sends MsgTimeoutNow to c3 immediately as c3 already has up-to-date log", transfer("c3")),
            ("a1 sent MsgTimeoutNow to c3 after received MsgAppResp", transfer("c3")),
            ("raft.node: a1 lost leader b2 at term 3", Some(ObservedEvent::LeaderLost)),
            ("a1 stepped down to follower since quorum is not active", Some(ObservedEvent::QuorumLost)),
            (r#"slow fdatasync","took":"1m2.5s"#, Some(sync)),
            (&format!(r#"{lost}"unexpected EOF"#), Some(ObservedEvent::PeerClosed { id: "b2".into() })),
            (&format!(r#"{lost}"read tcp: i/o timeout"#), None),
            (r#"apply request took too long","request":"raft.node: a1 lost leader b2"#, None),
        ] {
            assert_eq!(parser.parse(&format!(r#"{{"level":"info","msg":"{message}"}}"#)), expected, "{message}");
        }
    }
}
