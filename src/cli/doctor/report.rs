//! Writes the file of `quorate doctor --report`. It asks each server directly, so it needs neither a quorum nor a
//! running local server.
//!
//! Messages and log lines can quote keys, values and URLs with passwords. Text is therefore left out unless its field
//! is on a list, whereas numbers, codes and times are kept.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::client::{ControlTarget, other_servers};
use quorate_api::diagnostics::ServerDiagnostics;
use quorate_api::endpoints;
use quorate_api::status::ServerStatus;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::text::json_file;
use quorate_base::{clock, durable};
use quorate_config::{Config, RawOptions};
use quorate_plan::check_row::CheckRow;
use quorate_plan::incident::{self, ClusterEvidence, Incident, ServerEvidence};
use quorate_services::{diagnostics, incidents};
use serde_json::{Value, json};

use crate::cli::output;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The fields of a status whose text quorate chooses itself, or which name servers. `evidence` and `summary` belong to
/// incidents.
const ALLOWED_FIELDS: [&str; 30] = [
    "about",
    "access",
    "alarms",
    "cause",
    "client_url",
    "cluster_id",
    "code",
    "condition",
    "configured_datastore",
    "datastore",
    "etcd_version",
    "evidence",
    "extent",
    "fault",
    "health",
    "id",
    "kind",
    "leader_id",
    "mode",
    "node",
    "peer_url",
    "peer_urls",
    "pending_restart",
    "reachable",
    "role",
    "state",
    "summary",
    "timeline",
    "uploads",
    "version",
];
/// The checks whose findings only describe the machine and the age of its files.
const ALLOWED_CHECKS: [&str; 8] =
    ["certificates", "clock", "disk", "file system", "fsync", "modes", "ports", "snapshots"];

#[derive(Debug, thiserror::Error)]
#[error("cannot write the report to {}, because it is not a regular file", .0.display())]
struct NotAFile(PathBuf);

diagnostic!(NotAFile => Usage("name a file, or write to standard output with --report=-"));

/// Returns `value` without any text that is neither a time nor in an allowed field. `field` is the name of `value`.
fn without_text(field: &str, value: Value) -> Option<Value> {
    match value {
        Value::String(text) if !ALLOWED_FIELDS.contains(&field) && clock::parse_rfc3339(&text).is_none() => None,
        Value::Array(items) => Some(items.into_iter().filter_map(|item| without_text(field, item)).collect()),
        Value::Object(fields) => {
            let kept = |(name, value): (String, Value)| without_text(&name, value).map(|value| (name, value));
            Some(Value::Object(fields.into_iter().filter_map(kept).collect()))
        }
        value => Some(value),
    }
}

/// Describes one server. Only the code of an error is kept.
async fn describe_server(node: String, target: Result<ControlTarget, AppError>) -> Value {
    let asked = async {
        let target = target?;
        let (status, own, diagnostics) = tokio::join!(
            target.get(endpoints::FRESH_STATUS, REQUEST_TIMEOUT),
            target.get(endpoints::POLLED_STATUS, REQUEST_TIMEOUT),
            target.get(endpoints::DIAGNOSTICS, REQUEST_TIMEOUT)
        );
        let status: ServerStatus = status?;
        // Earlier releases have neither evidence nor diagnostics.
        Ok::<_, AppError>((status, own.ok().and_then(|own| own.evidence), diagnostics.ok()))
    };
    match Box::pin(asked).await {
        Ok((status, evidence, diagnostics)) => {
            let status = without_text("", json!(status));
            json!({ "node": node, "status": status, "evidence": evidence, "diagnostics": diagnostics })
        }
        Err(failure) => json!({ "node": node, "error": failure.code().name() }),
    }
}

async fn describe_servers(config: &Config, data: &DataDir) -> Vec<Value> {
    let local = &ControlTarget::Local(data.clone());
    let others = other_servers::list(local).await.unwrap_or_default();
    let others = others.iter().map(|server| async move {
        describe_server(other_servers::display_name(server), other_servers::target_for(local, server).await).await
    });
    let (own, others) = tokio::join!(describe_server(config.node_name.clone(), Ok(local.clone())), join_all(others));
    std::iter::once(own).chain(others).collect()
}

/// Explains the incidents from the evidence in the descriptions of `servers`, because no server may be running.
fn explain_incidents(servers: &[Value]) -> Vec<Incident> {
    let read = |server: &Value| {
        let evidence: ServerEvidence = serde_json::from_value(server["evidence"].clone()).ok()?;
        Some(ServerEvidence { is_outdated: !server["error"].is_null(), ..evidence })
    };

    let mut evidence: Vec<_> = servers.iter().filter_map(read).collect();
    let epoch = evidence.iter().map(|one| one.epoch).max();
    evidence.retain(|one| Some(one.epoch) == epoch);

    let voters = servers.len();
    incident::explain(&ClusterEvidence { servers: evidence, voters, ..ClusterEvidence::default() })
}

/// Writes the report to `path`, or to standard output if that is `-`. `checks` are the results for this server.
pub(super) async fn write(
    path: &Path,
    config: &Config,
    given: &RawOptions,
    checks: &[CheckRow],
) -> Result<(), AppError> {
    let mut servers = Box::pin(describe_servers(config, &config.data())).await;
    if let Some(own) = servers.first_mut().filter(|own| own["evidence"].is_null()) {
        own["evidence"] = json!(incidents::stored_evidence(&config.data()));
    }

    let names = |is_reached: bool| {
        let selected = servers.iter().filter(|server| server["error"].is_null() == is_reached);
        selected.filter_map(|server| server["node"].as_str()).collect::<Vec<_>>().join(", ")
    };
    let reached = names(true);
    let missing = names(false);

    let check = |row: &CheckRow| json!({ "check": row.check, "result": row.result, "what": ALLOWED_CHECKS.contains(&row.check).then_some(&row.what) });
    let local = ServerDiagnostics {
        settings: diagnostics::settings(given),
        host: diagnostics::host_facts(),
        metrics: Vec::new(),
    };
    let report = json_file(&json!({
        "created": clock::rfc3339(clock::now()),
        "version": env!("CARGO_PKG_VERSION"),
        "node": config.node_name,
        "checks": checks.iter().map(check).collect::<Vec<_>>(),
        "diagnostics": local,
        "incidents": explain_incidents(&servers),
        "servers": servers,
    }));

    let place = if path == Path::new("-") {
        output::write_stdout(&report)?;
        "standard output".to_owned()
    } else if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        // The file is replaced, which would destroy a device or a link such as /dev/stdout.
        return Err(NotAFile(path.to_path_buf()).into());
    } else {
        durable::write_file(path, &report, durable::PRIVATE_FILE_MODE)?;
        path.display().to_string()
    };

    let covered = if reached.is_empty() { "this machine only".to_owned() } else { reached };
    let missing = if missing.is_empty() { missing } else { format!(" These servers did not respond: {missing}.") };
    let note = format!("wrote a report on {covered} to {place}.{missing}");
    output::print_stderr(&format!("quorate: {}\n", quorate_base::text::escape_control(&note)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_an_unknown_field_is_left_out() {
        let status = json!({
            "problems": [{ "code": "disk-full", "message": "SECRET" }],
            "etcd": { "last_lines": ["SECRET"], "started": "2026-11-21T03:04:05Z", "pid": 7, "new": { "a": "SECRET" } },
        });
        let expected = json!({
            "problems": [{ "code": "disk-full" }],
            "etcd": { "last_lines": [], "started": "2026-11-21T03:04:05Z", "pid": 7, "new": {} },
        });
        assert_eq!(without_text("", status), Some(expected));
    }
}
