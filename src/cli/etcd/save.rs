//! Implements `quorate etcd snapshot-save`, which saves a snapshot with the same name on every server. Only one server
//! uploads its snapshot.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use quorate_api::client::{ControlTarget, save_all};
use quorate_api::endpoints;
use quorate_api::snapshots::{SaveAllRequest, SaveAllResponse, ServerSaveResult};
use quorate_base::clock;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_base::text::{escape_control, format_bytes};
use quorate_config::RawOptions;

use crate::cli::etcd_snapshot::context;
use crate::cli::output;
use crate::cli::output::{OutputFormat, TableColumn, plural, table};
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::{block_on, call_server};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd snapshot-save --name before-upgrade
  quorate etcd snapshot-save --name before-upgrade --s3 --bucket-name backups")]
pub(super) struct SnapshotSaveArgs {
    /// Snapshot name, for use with snapshot-restore [default: `rke_etcd_snapshot_` followed by the time]
    #[arg(long)]
    name: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The snapshot could not be saved on `nodes`.
#[derive(Debug, thiserror::Error)]
#[error("cannot save a snapshot on {}", nodes.join(" and "))]
struct SaveIncomplete {
    nodes: Vec<String>,
    code: ErrorCode,
    /// True if at least one other server saved the snapshot.
    is_elsewhere: bool,
}

diagnostic! { SaveIncomplete {
    Self { code, is_elsewhere: false, .. } => {*code}("see the errors above"),
    Self { code, .. } => {*code}(
        "see the errors above; the snapshots on the other servers are complete, and any of them can be restored"
    ),
}}

pub(super) fn run(
    target: &ControlTarget,
    given: &RawOptions,
    expects_upload: bool,
    args: &SnapshotSaveArgs,
) -> Result<AppExitCode, AppError> {
    let name = args.name.clone().unwrap_or_else(|| {
        let name = format!("rke_etcd_snapshot_{}", clock::rfc3339(clock::now()));
        output::print_stderr(&format!("quorate: warning: no --name was given, so the snapshot is named {name}\n"));
        name
    });

    let saved = save_on_all(target, &SaveAllRequest { name, s3: context::cli_overrides(given) })?;
    let items = &saved.items;

    let missing = || items.iter().filter(|item| item.name.is_none());
    let nodes: Vec<String> = missing().map(|item| escape_control(&item.node)).collect();
    let code = missing().find_map(|item| item.failure.as_ref().map(|failure| failure.code));
    // An item with both a name and a failure was saved, but its upload failed.
    let upload = items.iter().filter(|item| item.name.is_some()).find_map(|item| item.failure.clone());

    if !output::print_structured(&saved, args.output)? {
        output::print_stdout(&render_table(items))?;
    }
    if expects_upload && code.is_none() && upload.is_none() && items.iter().all(|item| item.uploaded_to.is_none()) {
        output::print_note(
            "quorate: warning: nothing was uploaded, because the running servers do not have the S3 settings in this \
             configuration file. Pass them as flags, or add them to the servers' configuration and reload\n",
        );
    }

    match (code, upload) {
        (Some(code), _) => Err(SaveIncomplete { is_elsewhere: nodes.len() < items.len(), nodes, code }.into()),
        (None, Some(report)) => Err(report.into()),
        (None, None) => Ok(AppExitCode::Done),
    }
}

/// Sends the request to one server, which forwards it to the other servers.
fn save_on_all(target: &ControlTarget, request: &SaveAllRequest) -> Result<SaveAllResponse, AppError> {
    let mut progress = ProgressDisplay::new("saving");
    let look = "quorate etcd-snapshot ls --all-nodes";
    let asked = call_server(target, endpoints::SAVE_ON_ALL, request, look, |what, done, all| {
        progress.set_step(what, done, all);
    });
    drop(progress);
    match asked {
        // After an upgrade, a server keeps running its old version, which may not have this route. Contact each server
        // directly instead.
        Err(failure) if matches!(failure.code(), ErrorCode::RestartRequired | ErrorCode::EtcdNotServing) => {
            block_on(save_all::save_on_all(target, request.clone(), |_, _, _| {}))?
        }
        asked => asked,
    }
}

/// Formats the results in the order of the node names. Paths are never truncated, because users copy them.
fn render_table(items: &[ServerSaveResult]) -> String {
    let head = [
        TableColumn::left("NODE"),
        TableColumn::right("SIZE"),
        TableColumn::right("REVISION"),
        TableColumn::left("SNAPSHOT"),
    ];

    let mut items: Vec<&ServerSaveResult> = items.iter().collect();
    items.sort_by(|left, right| left.node.cmp(&right.node));

    let cell = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let row = |item: &ServerSaveResult| {
        // A snapshot that was only uploaded has no path.
        let path = item.path.as_ref().map(|path| path.display().to_string());
        vec![
            escape_control(&item.node),
            cell(item.size.map(format_bytes)),
            cell(item.revision.map(|revision| revision.to_string())),
            cell(path.as_deref().or(item.name.as_deref()).map(escape_control)),
        ]
    };
    let rows: Vec<_> = items.iter().copied().map(row).collect();
    let mut text = table(&head, &rows, true, None).unwrap_or_default();

    for item in &items {
        if let Some(url) = &item.uploaded_to {
            let _ = writeln!(text, "uploaded by {} to {}", escape_control(&item.node), escape_control(url));
        }
        if let Some(failure) = &item.failure {
            let because = failure.because_line().map_or_default(|why| format!(": {why}"));
            let _ = writeln!(text, "{}: {}{because}", escape_control(&item.node), failure.message);
        }
    }

    let saved = items.iter().filter(|item| item.name.is_some()).count();
    let _ = writeln!(text, "saved on {saved} of {}{}", plural(items.len(), "server"), describe_encryption(&items));
    text
}

/// Describes the encryption of the saved snapshots for the summary line. It names the servers if they differ.
fn describe_encryption(items: &[&ServerSaveResult]) -> String {
    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for item in items.iter().filter(|item| item.name.is_some()) {
        let how = item.encryption.as_ref().map_or("NOT ENCRYPTED".to_owned(), |keys| format!("encrypted for {keys}"));
        nodes.entry(how).or_default().push(escape_control(&item.node));
    }
    match nodes.len() {
        _ if items.iter().all(|item| item.encryption.is_none()) => String::new(),
        1 => nodes.keys().map(|how| format!(", {how}")).collect(),
        _ => nodes.iter().map(|(how, nodes)| format!("\n{}: {how}", nodes.join(", "))).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_snapshot_is_listed_once_in_node_order() {
        let saved = |node: &str| ServerSaveResult {
            node: node.into(),
            name: Some(format!("daily-{node}-7")),
            path: Some(format!("/snapshots/daily-{node}-7").into()),
            ..ServerSaveResult::default()
        };
        let text = render_table(&[saved("n1"), ServerSaveResult { path: None, ..saved("n3") }, saved("n2")]);
        let snapshots: Vec<&str> = text.split_whitespace().filter(|word| word.contains("daily")).collect();
        assert_eq!(snapshots, ["/snapshots/daily-n1-7", "/snapshots/daily-n2-7", "daily-n3-7"]);
    }
}
