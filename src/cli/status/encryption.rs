//! Describes the encryption and the signatures of backups for the table of `quorate status`.

use quorate_api::status::EncryptionStatus;

use crate::cli::output::plural;

/// Returns the lines of the row `encryption`. There are none if neither encryption nor signatures are in use.
pub(super) fn lines(encryption: &EncryptionStatus) -> Vec<String> {
    let signatures = if encryption.requires_signature { "; signatures are required" } else { "" };
    if !encryption.is_on() {
        return encryption.requires_signature.then(|| format!("off{signatures}")).into_iter().collect();
    }
    let mut lines = vec![format!("for {}{signatures}", encryption.describe_keys())];
    lines.extend(encryption.token_key.iter().map(|id| format!("token key {id}")));
    lines.extend(encryption.recipients.iter().map(ToString::to_string));
    lines.extend(plain_snapshots_warning(encryption));
    lines
}

pub(super) fn plain_snapshots_warning(encryption: &EncryptionStatus) -> Option<String> {
    let count = encryption.plain_snapshots?;
    (encryption.is_on() && count > 0)
        .then(|| format!("the snapshot directory still has {}", plural(count, "unencrypted snapshot")))
}
