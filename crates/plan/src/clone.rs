//! Decides what a server does if its member is also running elsewhere, because a data directory or a whole machine was
//! copied.
//!
//! Two members with the same ID would damage the cluster, so etcd is never started on such data. The copy may join as a
//! new member, but only if it is configured to join other servers and has no writes that exist nowhere else.

use std::path::{Path, PathBuf};

use quorate_base::error::{Diagnostic, ErrorCode, diagnostic};
use quorate_base::shell;

use crate::cluster_record::ClusterRecord;
use crate::command::CliInvocation;
use crate::membership::recorded_node;

/// The other server that is running the member whose data is on this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OriginalServer {
    /// The other server's node name.
    pub node: String,
    /// The URL at which the other server's etcd responded.
    pub url: String,
}

/// Facts about this server, whose data is a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopiedServer {
    /// The configured `node-name`.
    pub node: String,
    /// True if the `server` option lists servers to join.
    pub joins: bool,
    /// True if the cluster had only this member, so that writes acknowledged here exist nowhere else.
    pub was_alone: bool,
    /// True if etcd has already served clients from this copy.
    pub has_served: bool,
    /// The `server` directory inside the data directory.
    pub files: PathBuf,
    pub invocation: CliInvocation,
}

/// The error for a server that cannot start because another server is running the same member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this server has the same member data as {}, whose etcd is running at {}; one data directory is a copy of the other", .original.node, .original.url)]
pub struct MemberCloned {
    pub original: OriginalServer,
    pub copy: Box<CopiedServer>,
}

impl MemberCloned {
    fn has_same_node_name(&self) -> bool {
        self.copy.node == self.original.node
    }

    fn may_have_unique_writes(&self) -> bool {
        self.copy.was_alone && self.copy.has_served
    }
}

impl Diagnostic for MemberCloned {
    fn code(&self) -> ErrorCode {
        ErrorCode::MemberCloned
    }

    fn next_step(&self) -> Option<String> {
        let CopiedServer { joins, was_alone, files, invocation, .. } = &*self.copy;
        let wanted = match (joins, self.has_same_node_name()) {
            (true, false) => "",
            (true, true) => "set a unique node-name, ",
            (false, true) => "set a unique node-name, set `server` to the URL of a server in the cluster, ",
            (false, false) => "set `server` to the URL of a server in the cluster, ",
        };

        let kept = if self.may_have_unique_writes() {
            // The operator must move the data, because writes made since the copy exist nowhere else.
            let dir = shell::quote_path(files);
            format!(
                "move the data aside because it may contain writes that {} does not have (mv {dir} {dir}.copied), ",
                self.original.node
            )
        } else {
            String::new()
        };

        // Only suggest a reset if there are no other servers, because they would treat it as a reset of their cluster.
        let own = if *was_alone && !joins {
            format!(". To create a separate cluster from this data instead: {}", invocation.server("--cluster-reset"))
        } else {
            String::new()
        };

        let node = &self.original.node;
        let then = if wanted.is_empty() && kept.is_empty() { "" } else { "then " };
        Some(format!(
            "to join this server as a new member, {wanted}{kept}{then}start it again{own}. If this server replaces \
             {node}, stop quorate on {node}"
        ))
    }
}

/// Returns `Ok` if the server may move the copied data aside and join as a new member.
///
/// # Errors
/// Fails if the server is not configured to join, has the same node name as the original, or may have writes that exist
/// nowhere else.
pub fn decide(copy: CopiedServer, original: OriginalServer) -> Result<(), MemberCloned> {
    let cloned = MemberCloned { original, copy: Box::new(copy) };
    let may_join = cloned.copy.joins && !cloned.has_same_node_name() && !cloned.may_have_unique_writes();
    if may_join { Ok(()) } else { Err(cloned) }
}

/// Breaks the tie between two running copies, so that they do not both stop. Returns true for exactly one of them,
/// which waits for the other copy to stop.
#[must_use]
pub fn stops_last(own_url: &str, other: &OriginalServer) -> bool {
    own_url < other.url.as_str()
}

/// The error for a data directory that contains another member's etcd files, for example after an attempt to repair a
/// server by copying them.
///
/// etcd takes its member ID from the WAL (see `openWALFromSnapshot` in `server/etcdserver/bootstrap.go`), so it would
/// publish this server's name and URLs as those of the other member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} contains the data of {whose}, but this server is member {own}; running two members with the same ID would \
 damage the cluster", files.join(MEMBER_DIR).display())]
pub struct ForeignMemberData {
    whose: String,
    own: String,
    /// The `server` directory inside the data directory.
    files: PathBuf,
}

const MEMBER_DIR: &str = "db/etcd/member";

diagnostic! { ForeignMemberData {
    Self { files, .. } => MemberMismatch(
        "move the data aside, so that this server copies it from the other servers: mv -T {} {} && systemctl start \
         quorate-server. Only if that member is permanently lost and this server replaces it: mv {2} {2}.old",
        shell::quote_path(&files.join(MEMBER_DIR)),
        shell::quote_path(&files.join("db/member.copied")),
        shell::quote_path(&files.join("cluster.json"))
    ),
}}

/// Checks that the member ID in the WAL (`in_log`) matches the cluster record. `files` is the `server` directory inside
/// the data directory.
///
/// # Errors
/// Fails if the two IDs differ.
pub fn check_member(record: &ClusterRecord, in_log: &str, files: &Path) -> Result<(), ForeignMemberData> {
    if record.member_id == in_log {
        return Ok(());
    }
    let known = record.servers.iter().find(|server| server.member_id == in_log);
    let node = known.map_or_default(|server| format!(" ({})", recorded_node(server)));
    Err(ForeignMemberData {
        whose: format!("member {in_log}{node}"),
        own: record.member_id.clone(),
        files: files.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_record::ServerRecord;

    #[test]
    fn the_log_of_another_member_is_refused_also_if_that_is_not_known() {
        let other = ServerRecord { member_id: "b".into(), name: "node2-0123abcd".into(), ..ServerRecord::default() };
        let record = ClusterRecord { member_id: "a".into(), servers: vec![other], ..ClusterRecord::default() };
        let whose = ["a", "b", "c"].map(|id| check_member(&record, id, Path::new("/d")).err().map(|error| error.whose));
        assert_eq!(whose, [None, Some("member b (node2)".into()), Some("member c".into())]);
    }

    #[test]
    fn a_copy_joins_under_a_name_of_its_own_or_stays_out() {
        let reset = "quorate server --cluster-reset";
        // (node name, joins, was alone, has served, expected parts of the next step)
        for (node, joins, was_alone, has_served, expected) in [
            ("n2", true, true, false, None),
            ("n2", true, false, false, None),
            // In a cluster with several members, a quorum has every acknowledged write.
            ("n2", true, false, true, None),
            ("n2", true, true, true, Some(&["mv /d/server /d/server.copied", "n1 does not have"][..])),
            ("n1", true, false, false, Some(&["set a unique node-name, then start"])),
            ("n2", false, true, false, Some(&["set `server`", reset])),
            ("n1", false, false, true, Some(&["a unique node-name, set `server`", "replaces n1"])),
        ] {
            let original = OriginalServer { node: "n1".into(), url: "https://10.0.0.1:2379".into() };
            let (files, invocation) = ("/d/server".into(), CliInvocation::default());
            let copy = CopiedServer { node: node.into(), joins, was_alone, has_served, files, invocation };
            let next = decide(copy, original).err().and_then(|refused| refused.next_step());
            assert_eq!(next.is_some(), expected.is_some(), "{node} {joins} {was_alone} {has_served}");
            let next = next.unwrap_or_default();
            assert!(expected.unwrap_or_default().iter().all(|part| next.contains(part)), "{next}");
            assert_eq!(next.contains(reset), was_alone && !joins, "{next}");
        }
    }
}
