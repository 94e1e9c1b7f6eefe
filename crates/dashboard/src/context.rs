//! The state that all dashboard pages share, and helpers that query the servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_api::client::other_servers::display_name;
use quorate_api::client::{ControlError, ControlTarget, other_servers};
use quorate_api::endpoints;
use quorate_api::status::{Reachability, ServerStatus, ServerView};
use quorate_base::clock;
use quorate_base::error::{AppError, diagnostic};
use quorate_plan::cluster_record::ServerRecord;
use tokio::sync::watch;

use super::actions::ActionRunner;
use super::sessions::SessionManager;

/// How long a page waits for the status of the dashboard's own server.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a page waits for the status of another server.
const OTHER_SERVERS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the overview waits for a new poll of the other servers. An unreachable server takes longer than this.
const FRESH_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the rendered schedule chart is reused.
const CHARTS_TTL: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
#[error("there is no server named {0} in this cluster")]
struct NoServer(String);

diagnostic!(NoServer => NoAnswer("list the servers: quorate status"));

/// The state that all page handlers share.
#[derive(Debug)]
pub struct DashboardContext {
    /// The server that the dashboard sends its requests to.
    pub target: ControlTarget,
    pub sessions: Arc<SessionManager>,
    pub actions: ActionRunner,
    pub charts: ChartCache,
}

/// A server that has responded, with the status that it reported.
#[derive(Debug)]
pub struct AnsweringServer {
    pub target: ControlTarget,
    pub status: ServerStatus,
}

/// The schedule chart, which all sessions share, because it needs a listing of the bucket. It is refreshed periodically
/// while a page is open.
#[derive(Debug)]
pub struct ChartCache {
    /// The latest chart, or `None` until it has been loaded for the first time.
    pub loaded: watch::Sender<Option<maud::Markup>>,
    /// When the last rendering started.
    begun: Mutex<Option<Instant>>,
}

impl Default for ChartCache {
    fn default() -> Self {
        Self { loaded: watch::Sender::new(None), begun: Mutex::default() }
    }
}

impl ChartCache {
    /// Checks whether the chart is stale. It returns true for only one caller, which must then render a new chart.
    pub fn claim_refresh(&self) -> bool {
        let mut begun = self.begun.lock();
        let are_due = begun.is_none_or(|begun| begun.elapsed() >= CHARTS_TTL);
        if are_due {
            *begun = Some(clock::monotonic());
        }
        are_due
    }
}

impl DashboardContext {
    #[must_use]
    pub fn new(target: ControlTarget, sessions: SessionManager, actions: ActionRunner) -> Arc<Self> {
        Arc::new(Self { target, sessions: Arc::new(sessions), actions, charts: ChartCache::default() })
    }

    /// Returns a target for the server named `node`, which must be another member of the cluster.
    ///
    /// # Errors
    /// Fails if the server is unknown, or if its address or credentials are not available.
    pub async fn target_for_node(&self, node: &str) -> Result<ControlTarget, AppError> {
        let all = other_servers::list(&self.target).await?;
        let found = all.iter().find(|server| display_name(server) == node).ok_or_else(|| NoServer(node.to_owned()))?;
        other_servers::target_for(&self.target, found).await
    }

    /// Returns the server that reported `status`, followed by the other servers that respond.
    pub async fn answering_servers(&self, status: &ServerStatus) -> Vec<AnsweringServer> {
        let others =
            status.servers.iter().filter(|server| !server.is_self && server.reachable == Reachability::ControlApi);
        let answers = join_all(
            others.map(|server| tokio::time::timeout(OTHER_SERVERS_TIMEOUT, self.fetch_server_status(server))),
        )
        .await;
        let own = AnsweringServer { target: self.target.clone(), status: status.clone() };
        std::iter::once(own).chain(answers.into_iter().filter_map(|answer| answer.ok().flatten())).collect()
    }

    async fn fetch_server_status(&self, server: &ServerView) -> Option<AnsweringServer> {
        let record =
            ServerRecord { control_url: Some(server.control_url.as_ref()?.to_string()), ..ServerRecord::default() };
        let target = other_servers::target_for(&self.target, &record).await.ok()?;
        let status = target.get(endpoints::OWN_STATUS, OTHER_SERVERS_TIMEOUT).await.ok()?;
        Some(AnsweringServer { target, status })
    }

    /// Returns the server's status. It contains cached information about the other servers, which are polled every few
    /// seconds.
    pub async fn status(&self) -> Result<ServerStatus, ControlError> {
        self.target.get(endpoints::STATUS, STATUS_TIMEOUT).await
    }

    /// Returns the status after a new poll of the other servers, as `quorate status` does. If the poll is slow, it
    /// returns the cached status, and the next request gets the result of the poll.
    pub async fn fresh_status(&self) -> Result<ServerStatus, ControlError> {
        let cached = self.status().await?;
        if cached.external.is_some() || cached.servers.len() < 2 {
            return Ok(cached);
        }
        Ok(self.target.get(endpoints::FRESH_STATUS, FRESH_STATUS_TIMEOUT).await.unwrap_or(cached))
    }
}
