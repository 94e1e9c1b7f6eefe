//! Waits for `token-file` to appear, as k3s and RKE2 do, because another program may create it after the server has
//! started.
//!
//! The server changes nothing until it has the token. It only waits for a file that is missing or empty, and treats any
//! other invalid content as a configuration error. A server that already has data starts whatever the file contains,
//! because it only needs the token to join.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::datadir::{DataDir, lock};
use quorate_base::error::{diagnostic, verbatim};
use quorate_base::job::{WorkerPanicked, blocking};
use quorate_base::secret::Secret;
use quorate_base::{clock, faults, shell, systemd};
use quorate_config::{Config, TokenFileError};
use quorate_etcd::data_state::has_data;
use quorate_pki::{PkiError, token};
use quorate_recovery::first_start;
use quorate_snapshot::protection::keyring;

/// How long to wait for the token file. This matches RKE2. The server then exits with a code that makes systemd restart
/// it.
const TOKEN_FILE_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CHANGE_POLL_INTERVAL: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How much longer than the log interval systemd is asked to wait.
const SYSTEMD_EXTRA_TIMEOUT: Duration = Duration::from_secs(60);

/// The token file is missing or unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AwaitTokenError {
    #[error("waited {} s for the token file {}: {why}", waited.as_secs(), path.display())]
    Missing { path: PathBuf, waited: Duration, why: TokenFileError },
    /// A dry run found that a real start would wait for the file.
    #[error("the server would wait up to {} s for the token file {}: {why}", limit.as_secs(), path.display())]
    NotYet { path: PathBuf, limit: Duration, why: TokenFileError },
    #[error("cannot use the token file {}", path.display())]
    Unusable { path: PathBuf, source: TokenFileError },
    #[error(transparent)]
    Worker(#[from] WorkerPanicked),
}

diagnostic! { AwaitTokenError [Worker] {
    Self::Missing { .. } | Self::NotYet { .. } => TokenFileMissing(
        "copy the contents of server/token from any server in the cluster into the file, or remove `token-file`"
    ),
    Self::Unusable { path, .. } => InvalidConfiguration("make sure that {} contains only the token, as a single word", shell::quote_path(path)),
}}

async fn has_existing_data(config: &Config) -> Result<bool, WorkerPanicked> {
    let data = config.data();
    blocking(move || has_data(&data)).await
}

/// Checks whether the server can start without its token file. An unused server cannot if `restore-if-new` is set,
/// because only the token shows which backups are its own. This blocks.
fn can_start_without_token(config: &Config, data: &DataDir) -> bool {
    let restores = config.restore_if_new.is_some() && !config.new_cluster;
    has_data(data) && !(restores && first_start::is_unused(data, !lock::is_taken(data)))
}

/// Returns the configured token for a server that creates a cluster or resumes from its data. If the server has data, a
/// token file that does not match the data is ignored with a warning.
///
/// # Errors
/// Fails if the token is malformed or belongs to another cluster, and it was either given directly or the server has no
/// data.
pub(crate) fn configured_token(config: &Config, data: &DataDir) -> Result<Option<Secret>, PkiError> {
    let misfit = config.token.as_ref().and_then(|token| token::check(data, token).err());
    match (misfit, &config.token_file) {
        (Some(why), Some(path)) if has_data(data) => {
            warn_about_unusable_file(path, &why);
            Ok(None)
        }
        (Some(why @ PkiError::WrongToken(_)), None) if is_told_to_join(config, data) => {
            tracing::warn!(error = %why, "the token belongs to another cluster; starting with the existing data and token");
            Ok(None)
        }
        (Some(why), _) => Err(why),
        (None, _) => token::given_or_successor(data, config.token.as_ref()),
    }
}

/// Checks whether the only member of a cluster has been pointed at other servers. Its status then reports the conflict.
fn is_told_to_join(config: &Config, data: &DataDir) -> bool {
    let record = quorate_etcd::cluster::record_file::load(data).ok().flatten();
    let is_alone = record.is_some_and(|record| record.member_count() <= 1);
    is_alone && has_data(data) && config.servers.iter().any(|url| !config.is_own(url))
}

/// Checks, without waiting, that the token file is usable if a start would need it.
///
/// # Errors
/// Fails if a start would wait for the file or reject it.
pub(crate) fn check(config: &Config, data: &DataDir) -> Result<(), AwaitTokenError> {
    let Some(path) = config.token_file.clone() else { return Ok(()) };
    if config.token.is_some() || can_start_without_token(config, data) {
        return Ok(());
    }

    let Err(why) = quorate_config::read_token_file(&path) else { return Ok(()) };
    Err(if why.may_pass() {
        AwaitTokenError::NotYet { path, limit: TOKEN_FILE_TIMEOUT, why }
    } else {
        AwaitTokenError::Unusable { path, source: why }
    })
}

fn warn_about_unusable_file(path: &Path, error: &dyn std::error::Error) {
    tracing::warn!(
        file = %path.display(),
        %error,
        next = verbatim("this server needs the token to rejoin if it loses its data. Fill the file with the output of \
             this command on another server: quorate token show"),
        "the token file cannot be used; starting with the existing data and token"
    );
}

/// Returns once the token in `token-file` has been replaced, if the server still has no data by then. A server may wait
/// for its cluster indefinitely, and must not keep trying a token that the operator has corrected.
pub(crate) async fn wait_for_change(config: Config) {
    let mut first = None;
    while let Some(path) = config.token_file.clone() {
        if let Ok(Some(Ok(token))) = blocking(move || quorate_config::reread_token_file(&path)).await
            && *first.get_or_insert_with(|| token.clone()) != token
            && (matches!(has_existing_data(&config).await, Ok(false)) || config.data().first_start().exists())
        {
            return tracing::info!("the token file has changed; starting again with the new token");
        }
        tokio::time::sleep(CHANGE_POLL_INTERVAL).await;
    }
    std::future::pending::<()>().await;
}

/// Returns the configuration with the token from `token-file` filled in, waiting for the file if necessary. If the
/// server has data and the file is unusable, the configuration is returned without a token.
pub(crate) async fn wait_for_token(config: Config) -> Result<Config, AwaitTokenError> {
    let Some(path) = config.token_file.clone() else { return Ok(config) };
    if config.token.is_some() {
        return Ok(config);
    }

    let limit = faults::tunable("QUORATE_TEST_TOKEN_FILE_MS", TOKEN_FILE_TIMEOUT);
    let begun = clock::monotonic();
    let mut logged = None;

    loop {
        let there = path.clone();
        let given = config.clone();
        let can_start = move || can_start_without_token(&given, &given.data());
        let why = match blocking(move || quorate_config::read_token_file(&there)).await? {
            Ok(token) => {
                if let Some(warning) = quorate_config::token_file_warning(&path) {
                    tracing::warn!(origin = %warning.origin, "{}", warning.message);
                }
                let config = Config { token: Some(token), ..config };
                keyring::configure_server(&config);
                return Ok(config);
            }
            Err(source) if blocking(can_start.clone()).await? => {
                warn_about_unusable_file(&path, &source);
                return Ok(config);
            }
            Err(source) if !source.may_pass() => return Err(AwaitTokenError::Unusable { path, source }),
            Err(source) => source,
        };

        let waited = begun.elapsed();
        if waited >= limit {
            return Err(AwaitTokenError::Missing { path, waited, why });
        }

        if logged.is_none_or(|at| waited >= at + LOG_INTERVAL) {
            logged = Some(waited);
            let file = path.display();
            tracing::info!(
                event = "token-file-awaited",
                file = %file,
                %why,
                waited_s = waited.as_secs(),
                limit_s = limit.as_secs(),
                "waiting for the token file; nothing will be changed until it is available"
            );
            let next = "create the file with the contents of server/token from any server in the cluster";
            systemd::extend_start_timeout(
                &format!("waiting for the token file {file}"),
                Some(next),
                LOG_INTERVAL + SYSTEMD_EXTRA_TIMEOUT,
            );
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
