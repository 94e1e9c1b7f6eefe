//! Implements `quorate member list`.

use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::members::{MemberItem, MemberList, MemberRole};
use quorate_base::datadir::Datastore;
use quorate_base::error::{AppError, AppExitCode, with_given_flags};
use quorate_base::text::{escape_control, format_bytes};

use crate::cli::output;
use crate::cli::output::{DEFAULT_WIDTH, OutputFormat, TableColumn, table};
use crate::cli::request::get_json;
use crate::cli::server_table::{COLUMNS, NOT_SERVING, role_word, size_summary};

/// The timeout for the list request. The server queries all members concurrently, and waits up to two seconds for each.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const UNKNOWN_CELL: &str = "-";

/// List the members with their role, version, revision, lag and database size
///
/// The list comes from this server's etcd, so the command also works without a quorum.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate member list
  quorate member list -o json | jq '.items[] | {node, role, raft_lag}'")]
pub(super) struct MemberListArgs {
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

pub(super) fn run(target: &ControlTarget, args: &MemberListArgs) -> Result<AppExitCode, AppError> {
    let list = prepare_for_display(get_json(target, endpoints::MEMBERS, REQUEST_TIMEOUT)?);
    if !output::print_structured(&list, args.output)? {
        let columns = output::terminal_width().unwrap_or(DEFAULT_WIDTH);
        // The list does not name the datastore. If a majority is needed, it can only be etcd.
        let status = (list.size.quorum <= 1).then(|| get_json(target, endpoints::STATUS, REQUEST_TIMEOUT));
        let datastore = status.and_then(Result::ok).map_or(Datastore::Etcd, |status| status.datastore);
        let mut text = render_tables(&list, datastore, columns);
        if !list.stopped.is_empty() {
            let stopped = format!("Not running: {}", escape_control(&list.stopped.join(", ")));
            text.push_str(&(output::wrap_text(&stopped, 2, columns) + "\n"));
        }
        if datastore == Datastore::Sqlite {
            let migrate = with_given_flags("quorate datastore migrate --to=etcd");
            text.push_str("SQLite supports only one server. To add servers, stop this one and run:\n  ");
            text.push_str(&(migrate + "\n"));
        }
        output::print_stdout(&text)?;
    }
    Ok(AppExitCode::Done)
}

/// Sorts the members by node name, and corrects the quorum flag for display.
fn prepare_for_display(mut list: MemberList) -> MemberList {
    list.items.sort_by(|left, right| (&left.node, &left.id).cmp(&(&right.node, &right.id)));
    // A member that has a leader proves that there is a quorum, even if this server cannot reach the other members.
    list.size.has_quorum |= list.items.iter().any(|item| item.role != MemberRole::Unreachable);
    list
}

/// Formats two tables that fit `columns`, with the members' states and their URLs, followed by the number of failures
/// that the cluster tolerates.
fn render_tables(list: &MemberList, datastore: Datastore, columns: usize) -> String {
    let mut states = COLUMNS;
    // Never truncate the member ID here, because other commands take it as an argument.
    states[1] = TableColumn::left(COLUMNS[1].name);
    let places = [COLUMNS[0], TableColumn::truncatable("PEER URL"), TableColumn::truncatable("CLIENT URL")];
    let tables = [
        (&states[..], list.items.iter().map(|item| state_row(item, datastore)).collect::<Vec<_>>()),
        (&places[..], list.items.iter().map(address_row).collect()),
    ];

    let mut text = String::new();
    for (head, rows) in tables {
        // If the table does not fit even when truncated, print it in full.
        let fitted = table(head, &rows, true, Some(columns)).or_else(|| table(head, &rows, true, None));
        text.push_str(&fitted.unwrap_or_default());
        text.push('\n');
    }

    for item in &list.items {
        if let Some(reason) = &item.reason {
            let state = if responds_without_serving(item) { "is running but not serving" } else { "is unreachable" };
            let line = format!("{} {state}: {reason}", display_name(item));
            text.push_str(&(output::wrap_text(&escape_control(&line), 2, columns) + "\n"));
        }
    }

    text.push_str(&(output::wrap_text(&size_summary(list.size, datastore), 2, columns) + "\n"));
    text
}

/// Checks whether the member reported its status but cannot serve clients, for example because it has no leader.
fn responds_without_serving(item: &MemberItem) -> bool {
    item.role == MemberRole::Unreachable && item.version.is_some()
}

fn state_row(item: &MemberItem, datastore: Datastore) -> Vec<String> {
    let number = |number: Option<String>| number.unwrap_or_else(|| UNKNOWN_CELL.to_owned());
    // Mark this server with an asterisk, as git marks the current branch.
    let mark = if item.is_self { "*" } else { "" };
    let role = if responds_without_serving(item) { NOT_SERVING } else { role_word(item.role, datastore) };
    vec![
        display_name(item) + mark,
        escape_control(&item.id),
        role.to_owned(),
        number(item.version.as_deref().map(escape_control)),
        number(item.revision.map(|revision| revision.to_string())),
        number(item.raft_lag.map(|lag| lag.to_string())),
        number(item.db_size.map(|size| format_bytes(u64::try_from(size).unwrap_or(0)))),
    ]
}

fn address_row(item: &MemberItem) -> Vec<String> {
    let urls =
        |urls: &[String]| if urls.is_empty() { UNKNOWN_CELL.to_owned() } else { escape_control(&urls.join(",")) };
    // A member has no name until its etcd has started.
    let note = if item.name.is_empty() { " (not started)" } else { "" };
    vec![display_name(item) + note, urls(&item.peer_urls), urls(&item.client_urls)]
}

fn display_name(item: &MemberItem) -> String {
    escape_control(if item.node.is_empty() { &item.id } else { &item.node })
}

#[cfg(test)]
mod tests {
    use quorate_api::members::QuorumSummary;

    use super::*;

    #[test]
    fn members_are_sorted_by_name_and_one_with_a_leader_has_a_quorum() {
        let item =
            |id: &str, node: &str, role| MemberItem { id: id.into(), node: node.into(), role, ..MemberItem::default() };
        let size =
            QuorumSummary { members: 3, voters: 3, reachable: 1, quorum: 2, failures_tolerated: 0, has_quorum: false };
        let items = vec![item("1", "b", MemberRole::Unreachable), item("2", "a", MemberRole::Voter)];
        let list = prepare_for_display(MemberList { items, size, stopped: Vec::new() });
        assert_eq!(list.items.iter().map(|item| item.node.as_str()).collect::<Vec<_>>(), ["a", "b"]);
        assert!(list.size.has_quorum && list.size.reachable == 1);
        let items = vec![item("1", "b", MemberRole::Unreachable)];
        assert!(!prepare_for_display(MemberList { items, size, stopped: Vec::new() }).size.has_quorum);
    }

    #[test]
    fn the_tables_fit_a_terminal_also_with_long_names() {
        let item = |node: &str, role: MemberRole, address: &str| MemberItem {
            node: node.to_owned(),
            id: "8e9e05c52164694d".into(),
            name: format!("{node}-0123abcd"),
            peer_urls: vec![format!("https://{address}:2380")],
            client_urls: vec![format!("https://{address}:2379")],
            role,
            is_self: role == MemberRole::Leader,
            version: (role != MemberRole::Unreachable).then(|| "3.5.30".to_owned()),
            revision: (role != MemberRole::Unreachable).then_some(1_234_567_890),
            raft_lag: (role != MemberRole::Unreachable).then_some(0),
            db_size: (role != MemberRole::Unreachable).then_some(8 << 30),
            reason: (role == MemberRole::Unreachable).then(|| "it does not answer within 2000 ms".to_owned()),
            ..MemberItem::default()
        };
        let size =
            QuorumSummary { members: 3, voters: 3, reachable: 2, quorum: 2, failures_tolerated: 0, has_quorum: true };
        let items = vec![
            item("a-long-node-name.example.com", MemberRole::Leader, "192.168.100.101"),
            item("node2", MemberRole::Unreachable, "192.168.100.102"),
            item("node3", MemberRole::Voter, "[2001:db8:1234:5678:9abc:def0:1234:5678]"),
        ];
        let text = render_tables(&MemberList { items, size, stopped: Vec::new() }, Datastore::Etcd, DEFAULT_WIDTH);
        assert!(text.lines().all(|line| output::width(line) <= DEFAULT_WIDTH), "{text}");
        assert!(text.contains("8e9e05c52164694d") && text.contains("unreachable"), "{text}");
        assert!(!text.contains("0123abcd"), "both tables use the node name: {text}");
        let first_row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(first_row[1..3], ["8e9e05c52164694d", "leader"], "the same order as in the status");
        let lost = QuorumSummary { reachable: 1, has_quorum: false, ..size };
        assert!(size_summary(lost, Datastore::Etcd).contains("NO QUORUM"));
    }
}
