//! Implements `quorate member add-check`, which checks whether a new server could join at a given peer URL.

use quorate_api::client::ControlTarget;
use quorate_api::cluster::{AddCheckResponse, JoinRequirements, PeerProbeRequest, PeerProbeResult};
use quorate_api::endpoints;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::text::{escape_control, format_bytes};
use quorate_etcd::peer::PeerProbe;

use crate::cli::output;
use crate::cli::output::{DEFAULT_WIDTH, OutputFormat, TableColumn, table};
use crate::cli::request::query_server;

/// Check whether a new server could join, and show the settings that it needs
///
/// Every server in the cluster probes the URL, and nothing is changed. The command exits 0 if all servers can reach the
/// host and nothing would block etcd there, and 1 otherwise. A server runs the same check when it joins.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate member add-check https://10.0.0.6:2380
  quorate member add-check https://10.0.0.6:2380 -o json | jq .needs")]
pub(super) struct AddCheckArgs {
    /// Peer URL of the new server, such as `https://HOST:2380`
    #[arg(value_name = "URL")]
    url: String,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

pub(super) fn run(target: &ControlTarget, args: &AddCheckArgs) -> Result<AppExitCode, AppError> {
    let request = PeerProbeRequest { peer_url: args.url.clone() };
    let found: AddCheckResponse = query_server(target, endpoints::CHECK_JOIN, &request)?;
    if !output::print_structured(&found, args.output)? {
        output::print_stdout(&render_report(&found, output::terminal_width().unwrap_or(DEFAULT_WIDTH)))?;
    }
    Ok(if found.is_ready { AppExitCode::Done } else { AppExitCode::Failed })
}

fn render_report(found: &AddCheckResponse, columns: usize) -> String {
    let head = [TableColumn::truncatable("FROM"), TableColumn::left("RESULT"), TableColumn::truncatable("DETAIL")];
    let rows: Vec<Vec<String>> = found.servers.iter().map(probe_row).collect();
    let mut text =
        table(&head, &rows, true, Some(columns)).or_else(|| table(&head, &rows, true, None)).unwrap_or_default();

    let mut line = |line: &str| text.push_str(&(output::wrap_text(&escape_control(line), 2, columns) + "\n"));
    line("");
    if let Some(member) = &found.member {
        line(&format!(
            "{} is already the peer URL of {member}. Remove that member first, or choose another address.",
            found.peer_url
        ));
    }
    if let Some(why) = &found.waits {
        line(&format!("The new server would have to wait: {why}"));
    }

    let JoinRequirements { token_prefix, etcd_version, heartbeat_ms, election_ms, db_size } = &found.needs;
    let verdict = if found.is_ready { "The server can join." } else { "The server CANNOT join yet." };
    line(&format!("{verdict} It will copy {}, and it needs:", format_bytes(*db_size)));
    line(&format!("- an etcd version that is compatible with {etcd_version}"));
    line(&format!("- etcd-heartbeat-interval: {heartbeat_ms}"));
    line(&format!("- etcd-election-timeout: {election_ms}"));
    line(&format!("- the token that starts with {token_prefix}"));
    text
}

fn probe_row(server: &PeerProbeResult) -> Vec<String> {
    let (result, detail) = match &server.found {
        Some(PeerProbe::Free) => ("ok", "the host is reachable, and the port is free".to_owned()),
        Some(PeerProbe::Joiner) => ("ok", "a server is waiting there to join".to_owned()),
        Some(PeerProbe::Etcd) => ("taken", "a member of this cluster is using the port".to_owned()),
        Some(PeerProbe::Other(why)) => ("taken", format!("another program is using the port: {why}")),
        Some(PeerProbe::Unreachable(why)) => ("unreachable", why.clone()),
        None => ("unknown", server.failure.as_ref().map_or_default(|report| report.message.clone())),
    };
    vec![escape_control(&server.node), result.to_owned(), escape_control(&detail)]
}
