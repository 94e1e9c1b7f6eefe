//! Sends a request to either the local launcher or a remote server, so that commands work the same way with both.

use std::io;
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_config::server_url::ServerUrl;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::download::FileStream;
use crate::client::error::RemoteError;
use crate::client::local::ControlError;
use crate::client::remote::{ControlCredentials, RemoteConnection};
use crate::client::{exchange, local};
use crate::endpoint::{Download, Get, Stream};

/// The server that control API requests are sent to.
#[derive(Clone, Debug)]
pub enum ControlTarget {
    /// The server that runs on this data directory, reached over its Unix socket.
    Local(DataDir),
    /// A server that is reached over TLS.
    Remote { url: ServerUrl, credentials: ControlCredentials },
}

impl ControlTarget {
    /// Returns whether the server may be on another machine, where local paths are meaningless.
    #[must_use]
    pub const fn is_remote(&self) -> bool {
        matches!(self, Self::Remote { .. })
    }

    /// Sends a `GET` request and parses the JSON response.
    ///
    /// # Errors
    /// Fails if the server does not respond within `timeout`, or responds with an error. The server's error code is
    /// preserved.
    pub async fn get<T: DeserializeOwned>(&self, endpoint: Get<T>, timeout: Duration) -> Result<T, ControlError> {
        match self {
            Self::Local(data) => {
                let body = local::get(data, &endpoint.uri(), timeout).await?;
                serde_json::from_slice(&body).map_err(|error| ControlError::NoAnswer {
                    path: data.root().to_path_buf(),
                    source: io::Error::other(error),
                })
            }
            Self::Remote { url, credentials } => {
                Ok(RemoteConnection::open(url, credentials).await?.get_within(endpoint, timeout).await?)
            }
        }
    }

    /// Sends `request` and reads the response as a stream of [`StreamEvent`](crate::StreamEvent)s. Progress
    /// events are passed to `progress`, and the final result is returned. `stall` is the longest time to wait for an
    /// event.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`]. The error is `OutcomeUnknown` if the connection is lost after the
    /// request was sent.
    pub async fn stream<R: Serialize, T: DeserializeOwned + Send>(
        &self,
        endpoint: Stream<R, T>,
        request: &R,
        stall: Duration,
        mut progress: impl FnMut(&str, u64, u64) + Send,
    ) -> Result<T, ControlError> {
        let body = serde_json::to_vec(request).unwrap_or_default();
        let mut last = None;
        let line = &mut |line: &[u8]| last = exchange::parse_event(line, &mut progress).or(last.take());

        match self {
            Self::Local(data) => local::post(data, endpoint.path, body, stall, line).await?,
            Self::Remote { url, credentials } => {
                let mut connection = RemoteConnection::open(url, credentials).await?;
                connection.lines(endpoint.path, body, stall, line).await.map_err(|error| match error {
                    RemoteError::Unreachable { .. } => ControlError::OutcomeUnknown(Box::new(error.into())),
                    _ => error.into(),
                })?;
            }
        }

        match last {
            Some(result) => result.map_err(|report| ControlError::Reported(Box::new(report))),
            None => Err(ControlError::OutcomeUnknown(Box::new(self.unexpected_end_error()))),
        }
    }

    /// Sends `request` and returns the file in the response as a stream.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn file<R: Serialize>(&self, endpoint: Download<R>, request: &R) -> Result<FileStream, ControlError> {
        match self {
            Self::Local(data) => {
                local::file(data, endpoint.path, serde_json::to_vec(request).unwrap_or_default()).await
            }
            Self::Remote { url, credentials } => {
                Ok(RemoteConnection::open(url, credentials).await?.file(endpoint, request).await?)
            }
        }
    }

    /// Returns the error for a response that ended without a result.
    fn unexpected_end_error(&self) -> ControlError {
        let source = io::Error::from(io::ErrorKind::UnexpectedEof);
        match self {
            Self::Local(data) => ControlError::NoAnswer { path: data.root().to_path_buf(), source },
            Self::Remote { url, .. } => RemoteError::Unreachable { url: url.clone(), source }.into(),
        }
    }
}
