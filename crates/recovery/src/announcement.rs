//! Announces a reset or restore, so that no other server also resets, or keeps serving the old incarnation, before this
//! server is started.
//!
//! A server without a quorum restarts when it notices the announcement, and does not respond meanwhile. Every check
//! that asks the other servers must therefore come first.

use std::time::Duration;

use quorate_api::client::{ClientTls, ControlCredentials, RemoteConnection, RemoteError};
use quorate_api::endpoints;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, Diagnostic as _, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::blocking;
use quorate_base::{clock, log_failure};
use quorate_config::server_url::ServerUrl;
use quorate_plan::reset_check::AnnounceRequest;

/// How long a server that has responded to the survey may take to respond again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Another server cannot write the announcement of the reset to its disk.
#[derive(Debug, thiserror::Error)]
#[error("{url} cannot record that this server is about to reset or restore the cluster")]
struct AnnouncementNotRecorded {
    url: ServerUrl,
    force: String,
    code: ErrorCode,
    source: RemoteError,
}

diagnostic! { AnnouncementNotRecorded {
    Self { force, code, .. } => {*code}("repair that server's disk, or proceed anyway: {force}"),
}}

/// The announcement of a reset or restore, and the servers that have recorded it.
#[derive(Debug)]
pub struct ResetAnnouncement {
    urls: Vec<ServerUrl>,
    request: AnnounceRequest,
    /// The command that continues although a server cannot record the announcement.
    forced_command: String,
    credentials: Option<ControlCredentials>,
    announced: Vec<ServerUrl>,
    /// The hosts that have stopped responding since the survey.
    pub(crate) silent: Vec<String>,
}

impl ResetAnnouncement {
    pub(crate) const fn new(urls: Vec<ServerUrl>, request: AnnounceRequest, forced_command: String) -> Self {
        Self { urls, request, forced_command, credentials: None, announced: Vec::new(), silent: Vec::new() }
    }

    /// Sends the announcement. After a failure, the caller must withdraw it.
    ///
    /// # Errors
    /// Fails if a server cannot record the announcement or another server announced a reset first, unless `--force`
    /// was given.
    pub(crate) async fn send(&mut self, data: &DataDir) -> Result<(), AppError> {
        if self.urls.is_empty() {
            return Ok(());
        }

        let data = data.clone();
        let tls = blocking(move || ClientTls::launcher(&data)).await?;
        self.credentials = tls.ok().map(ControlCredentials::Launcher);

        for url in &self.urls {
            match self.post_patiently(url).await {
                Ok(()) => self.announced.push(url.clone()),
                // A download can take minutes. A server that had stopped before it would not have been asked either.
                Err(RemoteError::Unreachable { .. }) => {
                    tracing::warn!(
                        silent = %url,
                        "this server no longer responds. If it is still running behind a network partition, it will \
                         continue without the new data"
                    );
                    self.silent.push(url.host.clone());
                    // A request that has timed out may still have been recorded.
                    self.announced.push(url.clone());
                }
                // That server's disk may be full or read-only, which can be the very reason for the reset.
                Err(error) if self.request.is_forced => {
                    log_failure!(
                        warn,
                        ErrorReport::of(&error),
                        server = %url,
                        "another server cannot record the announcement of the reset; continuing because --force was \
                         given"
                    );
                }
                Err(error) => {
                    let code = error.code();
                    if ![ErrorCode::NoSpace, ErrorCode::ReadOnlyFileSystem, ErrorCode::WriteFailed].contains(&code) {
                        return Err(error.into());
                    }
                    let force = self.forced_command.clone();
                    return Err(AnnouncementNotRecorded { url: url.clone(), force, code, source: error }.into());
                }
            }
        }

        Ok(())
    }

    /// Waits for a server that is restarting, because another server's announcement may be the reason.
    async fn post_patiently(&self, url: &ServerUrl) -> Result<(), RemoteError> {
        let begun = clock::monotonic();
        loop {
            match self.post(url, false).await {
                Err(RemoteError::Unreachable { .. } | RemoteError::NotReady { .. })
                    if begun.elapsed() < RESTART_TIMEOUT && !self.request.is_forced =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn post(&self, url: &ServerUrl, is_withdrawn: bool) -> Result<(), RemoteError> {
        let Some(credentials) = &self.credentials else { return Ok(()) };

        let request = AnnounceRequest { is_withdrawn, ..self.request.clone() };
        RemoteConnection::open(url, credentials).await?.post(endpoints::ANNOUNCE_RESET, &request).await
    }

    /// Withdraws the announcement after the operation has failed, so that the other servers can carry on as before. A
    /// server that misses this message finds out when this server is started.
    pub(crate) async fn withdraw(&self) {
        for url in &self.announced {
            if let Err(error) = self.post(url, true).await {
                log_failure!(warn, ErrorReport::of(&error), "cannot withdraw the announcement of the reset");
            }
        }
    }
}
