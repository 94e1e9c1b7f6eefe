//! Merges the snapshots of the other servers into the output of `ls --all-nodes`.

use quorate_api::client::other_servers::ServerResponse;
use quorate_api::inventory::SnapshotCopy;
use quorate_api::snapshots::LocalSnapshots;
use quorate_base::error::{diagnostic, verbatim};
use quorate_base::text::escape_control;

use crate::cli::output;

/// Some servers did not return their snapshot lists.
#[derive(Debug, thiserror::Error)]
#[error("cannot list the snapshots on {}", .nodes.join(", "))]
pub(super) struct ListIncomplete {
    nodes: Vec<String>,
}

diagnostic!(ListIncomplete => ListIncomplete(verbatim("see the errors above, or run this on each of those servers: quorate etcd-snapshot ls")));

/// Adds the snapshots in `answers` to `items`, and prints an error for each server whose request failed.
///
/// # Errors
/// Fails if any server did not return its list.
pub(super) fn merge(
    items: &mut Vec<SnapshotCopy>,
    answers: Vec<ServerResponse<LocalSnapshots>>,
) -> Result<(), ListIncomplete> {
    let mut nodes = Vec::new();
    for ServerResponse { node, answer } in answers {
        let node = escape_control(&node);
        match answer {
            Ok(listed) => items.extend(SnapshotCopy::on_other_server(listed)),
            Err(failure) => {
                let report = failure.to_report();
                let causes = report.because.iter().map(|why| format!(": {why}")).collect::<String>();
                output::print_stderr(&format!("quorate: {node}: {}{causes} (code: {})\n", report.message, report.code));
                nodes.push(node);
            }
        }
    }
    if nodes.is_empty() { Ok(()) } else { Err(ListIncomplete { nodes }) }
}

#[cfg(test)]
mod tests {
    use quorate_api::snapshots::SnapshotEntry;
    use quorate_base::error::{AppError, system_error};

    use super::*;

    fn answer(node: &str, is_down: bool) -> ServerResponse<LocalSnapshots> {
        let item = SnapshotEntry { name: format!("s-{node}-7"), created: 7, ..SnapshotEntry::default() };
        let listed = LocalSnapshots { node: node.into(), dir: "/snapshots".into(), items: vec![item] };
        let failure = || -> AppError { system_error("ask")(std::io::Error::other("down")).into() };
        ServerResponse { node: node.into(), answer: if is_down { Err(failure()) } else { Ok(listed) } }
    }

    #[test]
    fn one_that_cannot_be_asked_is_an_error() {
        let mut items = Vec::new();
        let answers = vec![answer("node-2", false), answer("down", true), answer("node-5", false)];
        assert_eq!(merge(&mut items, answers).unwrap_err().nodes, ["down"]);
        let found: Vec<_> = items.iter().map(|item| (item.server.as_deref().unwrap(), &*item.location)).collect();
        let expected = [("node-2", "file:///snapshots/s-node-2-7"), ("node-5", "file:///snapshots/s-node-5-7")];
        assert_eq!(found, expected);
        assert!(merge(&mut items, vec![answer("node-2", false)]).is_ok());
    }
}
