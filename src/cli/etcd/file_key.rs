//! Unwraps the key of an encrypted snapshot for `quorate etcd snapshot-restore --identity`.
//!
//! The private key never leaves this process. The servers only receive the file key, which opens that one snapshot.

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::restore_all::{RestoreRequest, SnapshotHeader};
use quorate_base::error::AppError;
use quorate_pki::backup::stream::FileKey;
use quorate_plan::archive::moment::is_moment;
use quorate_snapshot::protection::keyring;

use crate::cli::output;
use crate::cli::request::call_server;

/// Returns the key of the snapshot that `request` names, if it is encrypted and the identity file opens it. Without
/// that key, the servers still try their own keys.
pub(in crate::cli) fn unwrap(target: &ControlTarget, request: &RestoreRequest) -> Result<Option<FileKey>, AppError> {
    let identities = keyring::settings().identities;
    if identities.is_empty() || request.undo.is_some() || is_moment(&request.snapshot) {
        return Ok(None);
    }
    let SnapshotHeader { header } =
        call_server(target, endpoints::RESTORE_HEADER, request, "quorate status", |_, _, _| {})?;
    let Some(header) = header else { return Ok(None) };
    let key = identities.iter().find_map(|identity| header.unwrap_key(identity).ok());
    if key.is_none() {
        let ids: Vec<String> = identities.iter().map(|identity| identity.recipient().id.to_string()).collect();
        let ids = ids.join(", ");
        output::print_stderr(&format!("quorate: warning: the identity file ({ids}) does not open this snapshot\n"));
    }
    Ok(key)
}
