//! The check that `quorate doctor` runs on the encryption of backups.

use quorate_api::status::{EncryptionStatus, ServerStatus};
use quorate_base::datadir::DataDir;
use quorate_config::Config;
use quorate_plan::check_row::CheckRow;
use quorate_plan::health::{self, ServerFacts};
use quorate_services::token_copy::CopiedTokens;
use quorate_snapshot::list;
use quorate_snapshot::list_protection::appears_encrypted;

const CHECK: &str = "encryption";

/// Returns no rows if neither encryption nor signatures are in use.
pub(super) fn check_encryption(config: &Config, data: &DataDir, running: Option<&ServerStatus>) -> Vec<CheckRow> {
    let reported = running.and_then(|status| status.encryption.clone());
    let encryption = reported.unwrap_or_else(|| of_stopped_server(config, data));
    if !encryption.is_on() {
        let row = encryption.requires_signature.then(|| CheckRow::ok(CHECK, "off; signatures are required"));
        return row.into_iter().collect();
    }

    let mut rows = vec![CheckRow::ok(CHECK, format!("for {}; signatures are required", encryption.describe_keys()))];
    if let Some(count) = encryption.plain_snapshots.filter(|count| *count > 0) {
        let what = format!("unencrypted snapshots in the snapshot directory: {count}");
        let list = config.invocation.command("etcd-snapshot ls");
        rows.push(CheckRow::note(
            CHECK,
            what,
            format!("delete them once you no longer need them. To list them: {list}"),
        ));
    }

    // A running server reports these among its own problems.
    if running.is_none() {
        let unread_recipients = config.snapshot.encryption.unread_recipients().map(ToString::to_string);
        let has_spare_key = !encryption.recipients.is_empty() || unread_recipients.is_some();
        let facts = ServerFacts {
            is_backup_key_only_here: encryption.uses_token() && !has_spare_key && !encryption.is_token_copied,
            unread_recipients,
            invocation: config.invocation.clone(),
            ..ServerFacts::default()
        };
        rows.extend(health::assess(&facts).problems.into_iter().map(|one| CheckRow::bad(CHECK, one.message, one.next)));
    }

    rows
}

fn of_stopped_server(config: &Config, data: &DataDir) -> EncryptionStatus {
    let configured = EncryptionStatus::of_config(&config.snapshot.encryption);
    if !configured.is_on() {
        return configured;
    }
    let all = list::list(&config.snapshot.place(data)).unwrap_or_default();
    let plain = all.iter().filter(|listed| !appears_encrypted(&listed.name, listed.is_encrypted())).count();
    // Before the first start, there is no token to lose.
    let password = quorate_pki::token::load(data).ok();
    let is_token_copied = password.is_none_or(|password| CopiedTokens::load(config, data).contains(&password));
    EncryptionStatus { is_token_copied, plain_snapshots: Some(plain), ..configured }
}
