//! Reads the options for encrypted and signed backups, and the key lists that they name.
//!
//! Any doubt about these options is an error, because the alternative would be a backup that is not protected. An
//! unusable key list is recorded as well, so that a server can start without it and pause its backups.

use quorate_base::compression::Compression;
use quorate_pki::strength::PasswordStrength;
use quorate_pki::token;

use crate::encryption::{EncryptionConfig, EncryptionMode};
use crate::layers::{LoadPurpose, OptionParser, ResolvedOptions};
use crate::model::Config;
use crate::options::{
    ETCD_SNAPSHOT_COMPRESS, ETCD_SNAPSHOT_DRILL_CRON, ETCD_SNAPSHOT_ENCRYPTION, ETCD_SNAPSHOT_IDENTITY_FILE,
    ETCD_SNAPSHOT_RECIPIENTS_FILE, ETCD_SNAPSHOT_REQUIRE_SIGNATURE, OptionSpec,
};
use crate::problem::{ConfigProblem, OptionOrigin, ProblemKind};
use crate::value_types::parse_encryption;

/// Returns the encryption options. `config` must be complete apart from them.
pub(super) fn read(builder: &mut OptionParser<'_>, config: &Config, reader: LoadPurpose) -> EncryptionConfig {
    let mode = builder.parse_single(&ETCD_SNAPSHOT_ENCRYPTION, parse_encryption).unwrap_or_default();
    let is_set = |spec| builder.resolved.is_set(spec);
    let is_on = mode != EncryptionMode::Off;
    let is_server = reader == LoadPurpose::Server;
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

    let requires_signature = builder.switch(&ETCD_SNAPSHOT_REQUIRE_SIGNATURE);
    let mut settings = EncryptionConfig { mode, requires_signature, ..EncryptionConfig::default() };
    if is_on {
        read_keys(builder, &ETCD_SNAPSHOT_RECIPIENTS_FILE, &mut settings);
    }
    read_keys(builder, &ETCD_SNAPSHOT_IDENTITY_FILE, &mut settings);
    settings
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

/// Adds the keys in the files that `spec` names to `settings`, and reports each file that cannot be used.
fn read_keys(builder: &mut OptionParser<'_>, spec: &'static OptionSpec, settings: &mut EncryptionConfig) {
    let origin = builder.resolved.origin(spec);
    for path in builder.paths(spec) {
        settings.add_keys(spec, &path, matches!(origin, OptionOrigin::CommandLine(_)));
    }

    for list in settings.unread.iter().filter(|list| list.option == spec) {
        let problem = ConfigProblem::new(origin.clone(), list.to_string());
        builder.problems.push(problem.about(spec).with_kind(ProblemKind::UnusableKeyList));
    }
}
