//! Saves settings on every server of a cluster. If any server fails, the change is undone on the servers that have
//! already saved it.

use std::time::Duration;

use quorate_base::error::{AdvisedAction, AppError, ErrorCode, ErrorReport, ServiceVerb, diagnostic, verbatim};
use quorate_plan::command::on;

use crate::client::other_servers;
use crate::client::other_servers::display_name;
use crate::client::target::ControlTarget;
use crate::endpoints;
use crate::settings::{SettingsChanges, SettingsCommand, SettingsResponse};

/// The timeout for each request. It is longer than a server takes to reload.
const SAVE_TIMEOUT: Duration = Duration::from_secs(90);

/// The settings could not be saved on every server.
#[derive(Debug, thiserror::Error)]
pub enum SettingsSaveError {
    /// `node` rejected the settings or was unreachable, and no server has kept them.
    #[error("nothing was saved, because {node} {}", describe_refusal(.why))]
    Refused { node: String, why: Box<ErrorReport> },
    /// The undo failed, so `nodes` still have the new settings.
    #[error("the servers now have different settings, because the change could not be undone on {} ({})", .nodes.join(", "), .why.message)]
    Divided { nodes: Vec<String>, why: Box<ErrorReport> },
}

fn describe_refusal(why: &ErrorReport) -> String {
    match why.code {
        ErrorCode::ServerUnreachable => "is unreachable".to_owned(),
        _ => format!("rejected the settings: {}", why.message),
    }
}

fn next_step_for(node: &str, why: &ErrorReport) -> String {
    match (why.code, &why.next) {
        (ErrorCode::ServerUnreachable, _) => {
            format!(
                "start {node} and save again. Run this {}",
                on(node, &AdvisedAction::service_on(node, ServiceVerb::Start).command)
            )
        }
        (_, Some(next)) => next.clone(),
        (_, None) => format!("check the status {}", on(node, "quorate status")),
    }
}

diagnostic! { SettingsSaveError {
    Self::Refused { node, why } => {why.code}(verbatim(&next_step_for(node, why))),
    Self::Divided { .. } => OutcomeUnknown("save the settings again when all servers are reachable"),
}}

/// Saves the settings on the server `target`, and on all other servers if `all` is set. Every server validates the
/// settings first, so nothing changes if any server rejects them or is unreachable.
///
/// # Errors
/// The error names the server that failed, or the servers on which the change could not be undone.
pub async fn save(target: &ControlTarget, new: &SettingsChanges, all: bool) -> Result<(), AppError> {
    let mut servers = vec![("this server".to_owned(), target.clone())];
    if all {
        for server in other_servers::list(target).await? {
            let node = display_name(&server);
            let reached = other_servers::target_for(target, &server).await;
            let remote = reached.map_err(|error| refused(&node, error.to_report()))?;
            servers.push((node, remote));
        }
    }
    for (node, server) in &servers {
        send_command(server, &SettingsCommand::Check(new.clone())).await.map_err(|why| refused(node, why))?;
    }
    for (index, (node, server)) in servers.iter().enumerate() {
        if let Err(why) = send_command(server, &SettingsCommand::Save(new.clone())).await {
            return Err(undo_on_servers(&servers[..index], refused(node, why)).await.into());
        }
    }
    Ok(())
}

async fn send_command(server: &ControlTarget, command: &SettingsCommand) -> Result<SettingsResponse, ErrorReport> {
    server
        .stream(endpoints::UPDATE_SETTINGS, command, SAVE_TIMEOUT, |_, _, _| {})
        .await
        .map_err(|error| ErrorReport::of(&error))
}

fn refused(node: &str, why: ErrorReport) -> SettingsSaveError {
    SettingsSaveError::Refused { node: node.to_owned(), why: Box::new(why) }
}

/// Undoes the change on the servers in `saved`. Returns `refusal`, or `Divided` if the undo fails on any server.
async fn undo_on_servers(saved: &[(String, ControlTarget)], refusal: SettingsSaveError) -> SettingsSaveError {
    let mut nodes = Vec::new();
    for (node, server) in saved {
        if send_command(server, &SettingsCommand::Undo).await.is_err() {
            nodes.push(node.clone());
        }
    }
    match refusal {
        SettingsSaveError::Refused { why, .. } if !nodes.is_empty() => SettingsSaveError::Divided { nodes, why },
        refusal => refusal,
    }
}
