//! Asks the other servers in the `server` option whether they accept the configured token. This works without any CA in
//! common, so it reaches servers that a survey cannot. It changes nothing.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::client::{RemoteConnection, RemoteError, with_timeout};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A server that has accepted the token, and has proved that it has the token too.
#[derive(Clone, Debug)]
pub struct AcceptingServer {
    pub url: ServerUrl,
    /// The ID of its cluster, or an empty string if it is still waiting for a cluster.
    pub cluster_id: String,
}

#[derive(Debug, Default)]
pub struct ListedServers {
    pub accepting: Vec<AcceptingServer>,
    /// The errors of the remaining servers. A lasting error, such as a wrong token, comes first.
    pub failures: Vec<RemoteError>,
}

impl ListedServers {
    /// `instance` identifies this process's remote listener, if it has one.
    pub async fn ask(config: &Config, instance: &str) -> Self {
        let mut found = Self::default();
        let Some(token) = &config.token else { return found };
        let asked = config.servers.iter().filter(|url| !config.is_own(url)).map(|url| async move {
            let opened = with_timeout(RESPONSE_TIMEOUT, url, RemoteConnection::open_unless_self(url, token, instance));
            let cluster_id = opened.await?.challenge.take().map_or_default(|said| said.cluster_id);
            Ok(AcceptingServer { url: url.clone(), cluster_id })
        });
        for answer in join_all(asked).await {
            match answer {
                Ok(server) => found.accepting.push(server),
                Err(RemoteError::Itself { .. }) => {}
                Err(error) => found.failures.push(error),
            }
        }
        found.failures.sort_by_key(RemoteError::is_temporary);
        found
    }

    /// Returns the accepting servers that have a cluster other than `own`.
    pub fn in_other_cluster<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a AcceptingServer> {
        self.accepting.iter().filter(move |server| !server.cluster_id.is_empty() && server.cluster_id != own)
    }
}
