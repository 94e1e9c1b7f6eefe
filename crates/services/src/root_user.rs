//! Enables authentication with the password in `root-password-file`, if it is disabled when the server starts.
//!
//! Every restore restarts the server, so this also covers restored data without users. If authentication is enabled,
//! nothing is changed, so a password that was changed in etcd stays valid. The server is not ready until the first
//! attempt has ended, and `client_urls` serves no URL until authentication is enabled.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::backoff::Backoff;
use quorate_base::clock;
use quorate_base::error::{ErrorReport, diagnostic};
use quorate_base::job::{WorkerPanicked, blocking};
use quorate_config::dashboard_password::{self, PasswordFileError};
use quorate_etcd::client::{ClientError, EtcdClient};
use quorate_etcd::settings::ListenAddresses;

use crate::context::{RootSetup, ServerContext};
use crate::retry::{AttemptOutcome, retry_while_serving};

const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long a follower waits for the leader to enable authentication. Setting the password again would invalidate the
/// tokens of the first clients.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum RootSetupError {
    #[error("authentication is still disabled, because root-password-file ({}) cannot be used: {why}", path.display())]
    File { path: PathBuf, why: PasswordFileError },
    #[error("cannot enable authentication with root-password-file: {0}")]
    Etcd(#[from] ClientError),
    #[error(transparent)]
    Panicked(#[from] WorkerPanicked),
}

diagnostic! { RootSetupError {
    Self::File { .. } => RootNotSetUp(
        "write the password to that file as a single line, and let user {} read the file",
        nix::unistd::geteuid()
    ),
    _ => RootNotSetUp("see quorate status"),
}}

/// Retries until authentication is enabled, and reports failures in the status. `decided` completes once no restore is
/// undecided.
pub async fn run(context: Arc<ServerContext>, decided: impl Future<Output = ()>) {
    let Some(path) = &context.config.root_password_file else { return };
    decided.await;
    let attempt = || async {
        let (setup, outcome) = match enable_if_disabled(&context, path).await {
            Ok(()) => (RootSetup::Done, AttemptOutcome::Done),
            Err(failure) => (RootSetup::Failed(ErrorReport::of(&failure)), AttemptOutcome::Failed),
        };
        context.root_setup.send_replace(setup);
        outcome
    };
    retry_while_serving::<(), _>(
        context.health.clone(),
        None,
        Backoff::constant(RETRY_INTERVAL).with_jitter(),
        attempt,
    )
    .await;
}

async fn enable_if_disabled(context: &ServerContext, path: &Path) -> Result<(), RootSetupError> {
    let url = ListenAddresses::local_client_url(&context.config);
    let mut etcd = EtcdClient::connect_for(&context.data, &url, REQUEST_TIMEOUT).await?;

    let is_follower = context.facts().is_ok_and(|facts| !facts.is_leader);
    let started = clock::monotonic();
    loop {
        if etcd.is_auth_enabled().await? {
            return Ok(());
        }
        if !is_follower || started.elapsed() >= LEADER_TIMEOUT {
            break;
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }

    let path = path.to_owned();
    let read = move || dashboard_password::read(&path).map_err(|why| RootSetupError::File { path, why });
    etcd.enable_auth(&blocking(read).await??).await?;
    tracing::info!(event = "auth-enabled", "set up the user root from root-password-file, and enabled authentication");
    Ok(())
}
