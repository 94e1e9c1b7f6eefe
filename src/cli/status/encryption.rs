//! Describes the encryption and the signatures of backups for the table of `quorate status`.

use quorate_api::status::EncryptionStatus;

use crate::cli::output::plural;

/// Returns the lines of the row `encryption`. There are none if neither encryption nor signatures are in use.
pub(super) fn lines(encryption: &EncryptionStatus, is_verbose: bool) -> Vec<String> {
    let signatures = if encryption.requires_signature { "; signatures are required" } else { "" };
    if !encryption.is_on() {
        return encryption.requires_signature.then(|| format!("off{signatures}")).into_iter().collect();
    }
    let mut lines = vec![format!("for {}{signatures}", encryption.describe_keys())];
    if is_verbose {
        lines.extend(encryption.token_key.iter().map(|id| format!("token key {id}")));
        lines.extend(encryption.recipients.iter().map(ToString::to_string));
    }
    let plain = encryption.plain_snapshots.filter(|count| *count > 0);
    lines.extend(
        plain.map(|count| format!("the snapshot directory still has {}", plural(count, "unencrypted snapshot"))),
    );
    lines
}
