//! Reads the options for encrypted and signed backups, and the key lists that they name.
//!
//! Any doubt about these options is an error, because the alternative would be a backup that is not protected.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use quorate_base::compression::Compression;
use quorate_base::text::escape_control;
use quorate_pki::backup::{self, KeyListError};
use quorate_pki::strength::PasswordStrength;
use quorate_pki::token;

use crate::encoding;
use crate::encryption::{EncryptionConfig, EncryptionMode};
use crate::layers::{LoadPurpose, OptionParser, ResolvedOptions};
use crate::model::Config;
use crate::options::{
    ETCD_SNAPSHOT_COMPRESS, ETCD_SNAPSHOT_DRILL_CRON, ETCD_SNAPSHOT_ENCRYPTION, ETCD_SNAPSHOT_IDENTITY_FILE,
    ETCD_SNAPSHOT_RECIPIENTS_FILE, ETCD_SNAPSHOT_REQUIRE_SIGNATURE, OptionSpec,
};
use crate::problem::{ConfigProblem, OptionOrigin};
use crate::value_types::parse_encryption;

const MAX_KEY_LIST_BYTES: u64 = 256 << 10;

/// Returns the encryption options. `config` must be complete apart from them.
pub(super) fn read(builder: &mut OptionParser<'_>, config: &Config, reader: LoadPurpose) -> EncryptionConfig {
    let mode = builder.parse_single(&ETCD_SNAPSHOT_ENCRYPTION, parse_encryption).unwrap_or_default();
    let is_set = |spec| builder.resolved.is_set(spec);
    let (is_on, is_server) = (mode != EncryptionMode::Off, reader == LoadPurpose::Server);
    let is_blind = mode == EncryptionMode::Recipients && !is_set(&ETCD_SNAPSHOT_IDENTITY_FILE);
    let conflicts = [
        (
            is_set(&ETCD_SNAPSHOT_RECIPIENTS_FILE) && !is_set(&ETCD_SNAPSHOT_ENCRYPTION),
            &ETCD_SNAPSHOT_RECIPIENTS_FILE,
            "`etcd-snapshot-recipients-file` needs `etcd-snapshot-encryption`. Set it to `token` if the token should \
             also decrypt backups, or to `recipients` if only these keys should",
        ),
        (
            mode == EncryptionMode::Recipients && !is_set(&ETCD_SNAPSHOT_RECIPIENTS_FILE),
            &ETCD_SNAPSHOT_ENCRYPTION,
            "`etcd-snapshot-encryption: recipients` needs `etcd-snapshot-recipients-file`",
        ),
        (
            is_on && config.snapshot.packing == Compression::Zip,
            &ETCD_SNAPSHOT_COMPRESS,
            "encrypted snapshots are always compressed with zstd, so `etcd-snapshot-compress` cannot be `zip`",
        ),
        (
            is_server && is_blind && config.snapshot.drill.is_some(),
            &ETCD_SNAPSHOT_DRILL_CRON,
            "`etcd-snapshot-drill-cron` cannot work, because only the recipients can decrypt this server's snapshots. \
             Remove it, and run drills on another machine: quorate etcd-snapshot verify --drill latest --identity FILE",
        ),
        (
            is_server && mode == EncryptionMode::Token && has_weak_token(config),
            &ETCD_SNAPSHOT_ENCRYPTION,
            "the token is too easy to guess to encrypt backups with it. For a new cluster, choose a random token, such \
             as the output of `openssl rand -hex 16`. For an existing cluster, turn encryption on after running: \
             quorate token rotate",
        ),
    ];
    for (_, spec, message) in conflicts.into_iter().filter(|(applies, ..)| *applies) {
        builder.problem(builder.resolved.origin(spec), message);
    }
    let recipients =
        if is_on { read_keys(builder, &ETCD_SNAPSHOT_RECIPIENTS_FILE, backup::parse_recipients) } else { Vec::new() };
    EncryptionConfig {
        mode,
        recipients,
        identities: read_keys(builder, &ETCD_SNAPSHOT_IDENTITY_FILE, backup::parse_identities),
        requires_signature: builder.switch(&ETCD_SNAPSHOT_REQUIRE_SIGNATURE),
    }
}

/// Checks the token that the server will use. The configured token may have been rotated since it was written down.
fn has_weak_token(config: &Config) -> bool {
    let configured = || token::password_in(config.token.as_ref()?).ok();
    token::load(&config.data()).ok().or_else(configured).is_some_and(|found| PasswordStrength::of(&found).is_weak())
}

/// Warns if a recipients file is set, but encryption has been turned off explicitly.
pub(super) fn warning(resolved: &ResolvedOptions, config: &Config) -> Option<ConfigProblem> {
    let is_set = [&ETCD_SNAPSHOT_RECIPIENTS_FILE, &ETCD_SNAPSHOT_ENCRYPTION].map(|spec| resolved.is_set(spec));
    let message = "`etcd-snapshot-recipients-file` has no effect, because `etcd-snapshot-encryption` is off";
    (is_set == [true; 2] && !config.snapshot.encryption.is_on())
        .then(|| ConfigProblem::no_effect(resolved.origin(&ETCD_SNAPSHOT_RECIPIENTS_FILE), message))
}

fn read_keys<T>(
    builder: &mut OptionParser<'_>,
    spec: &OptionSpec,
    parse: fn(&str) -> Result<Vec<T>, KeyListError>,
) -> Vec<T> {
    let (origin, mut keys) = (builder.resolved.origin(spec), Vec::new());
    for path in builder.paths(spec) {
        let text = read_key_list(&path, matches!(origin, OptionOrigin::CommandLine(_)));
        match text.and_then(|text| parse(&text).map_err(|error| error.to_string())) {
            Ok(parsed) => keys.extend(parsed),
            Err(why) => {
                let path = escape_control(&path.display().to_string());
                builder.problem(origin.clone(), format!("cannot use {path} as `{}`: {why}", spec.name));
            }
        }
    }
    keys
}

/// Reads a key list. A pipe is only allowed on the command line, where `--identity <(…)` keeps a key off the disk.
fn read_key_list(path: &Path, allows_pipe: bool) -> Result<String, String> {
    let read = || {
        let mut bytes = Vec::new();
        let file = File::open(path).and_then(|file| file.take(MAX_KEY_LIST_BYTES + 1).read_to_end(&mut bytes));
        file.map(|_| bytes).map_err(|error| error.to_string())
    };
    let kind = std::fs::metadata(path).map_err(|error| error.to_string())?.file_type();
    let bytes = if kind.is_file() {
        read()?
    } else if allows_pipe && std::os::unix::fs::FileTypeExt::is_fifo(&kind) {
        quorate_base::host::read_pipe_once(path).map_err(|error| error.to_string())?
    } else {
        return Err("it is not a regular file".to_owned());
    };
    if bytes.len() as u64 > MAX_KEY_LIST_BYTES {
        return Err("it is larger than 256 KiB, which is too large for a list of keys".to_owned());
    }
    if backup::stream::is_encrypted(&bytes) || bytes.starts_with(b"-----BEGIN AGE") {
        return Err("it is encrypted itself. Decrypt it with age, for example: --identity <(age -d FILE)".to_owned());
    }
    encoding::decode(&bytes).map_err(|error| error.to_string())
}
