//! Reports the risk of losing the keys of encrypted backups, or of exposing their data. These problems never make a
//! server unhealthy.

use quorate_base::error::{Advice, ErrorCode, ErrorReport, in_one_line};

use crate::command::advise;
use crate::condition::HealthCondition::Degraded;
use crate::condition::{HealthProblem, problem};
use crate::health::facts::{EncryptionMismatch, ServerFacts};

fn keep_old_token(failure: &ErrorReport) -> Advice {
    let remedy = failure.advice().unwrap_or_else(|| "fix the cause".into());
    Advice::new(format!("keep the old token until this is resolved. To resolve it, {remedy}"), remedy.actions)
}

pub(super) fn assess(seen: &ServerFacts) -> impl Iterator<Item = HealthProblem> {
    let not_stored = seen.key_file_failure.as_ref().map(|failure| {
        let message = in_one_line(&ErrorReport { next: None, ..failure.clone() }.to_string());
        problem(Degraded, ErrorCode::BackupKeysNotStored, message, keep_old_token(failure))
    });

    let paused = seen.unread_recipients.as_ref().map(|why| {
        let next = "put that file in place. Backups then resume by themselves".to_owned();
        problem(Degraded, ErrorCode::EncryptionUnavailable, format!("backups are paused: {why}"), next)
    });

    let only_here = seen.is_backup_key_only_here.then(|| {
        let message = "backups are encrypted with a token that may exist only on the servers, so they cannot be \
                       recovered if the servers are lost";
        let next = advise("print the token, and store it somewhere safe", seen.invocation.action(&["token", "show"]));
        problem(Degraded, ErrorCode::BackupKeyOnlyHere, message.to_owned(), next)
    });

    let differs = seen.encryption_mismatch.as_ref().map(|EncryptionMismatch { node, mode, own_mode }| {
        let message = format!(
            "etcd-snapshot-encryption is `{own_mode}` on this server but `{mode}` on {node}, so one server's backups \
             expose the data that the other server protects"
        );
        let next = "set the same etcd-snapshot-encryption on every server, and reload them".to_owned();
        problem(Degraded, ErrorCode::EncryptionDiffers, message, next)
    });

    let not_backed_up = seen.rotation_snapshot_failure.as_ref().map(|failure| {
        let why = in_one_line(&ErrorReport { next: None, ..failure.clone() }.to_string());
        let message = format!("the snapshot after the last rotation of the token or the CAs has failed: {why}");
        problem(Degraded, ErrorCode::RotationNotBackedUp, message, keep_old_token(failure))
    });

    not_stored.into_iter().chain(paused).chain(only_here).chain(differs).chain(not_backed_up)
}
