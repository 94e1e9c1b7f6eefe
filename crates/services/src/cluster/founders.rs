//! A founder's side of bootstrapping a new cluster.
//!
//! Each founder grants one proposer the right to bootstrap the cluster. The grant is written to `server/founding.json`
//! before it is acknowledged, so it survives a crash. The rules are in `quorate_plan::founding`.

use std::io::ErrorKind;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_api::client::{RemoteConnection, with_timeout};
use quorate_base::datadir::DataDir;
use quorate_base::durable::PRIVATE_FILE_MODE;
use quorate_base::error::{AppError, ErrorReport, diagnostic, system_error};
use quorate_base::job::blocking;
use quorate_base::text::json_file;
use quorate_base::{durable, faults, host, shell};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_plan::founding::{FounderGrant, FounderState, GrantAnswer, GrantRequest};

/// How long a proposer may take to respond on one of its ports. The proposer waits ten seconds for its grant.
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// A proposer names its entry in `server`, its control URL and its peer URL.
const MAX_PROBED_URLS: usize = 3;

/// The stored grant cannot be read, so this server cannot tell which proposers it must reject.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}, which records this server's agreement to bootstrap a cluster with other servers", path.display())]
pub struct GrantUnreadable {
    path: std::path::PathBuf,
    source: std::io::Error,
}

diagnostic! { GrantUnreadable {
    Self { path, .. } => ReadFailed("if none of the servers listed in `server` has data, move the file aside: mv {0} \
         {0}.bad. Then start the server again", shell::quote_path(path)),
}}

/// This founder could not join a cluster that the proposer creates.
#[derive(Debug, thiserror::Error)]
#[error("{node} cannot reach the founder that would create the cluster at {url}: {why}")]
struct ProposerUnreachable {
    node: String,
    url: ServerUrl,
    why: String,
}

diagnostic! { ProposerUnreachable {
    Self { url, .. } => PeerUnreachable(
        "open port {} between all servers in their firewalls, and check node-ip on each of them. The cluster then forms \
         by itself",
        url.port
    ),
}}

/// Answers grant requests from other founders, and stores this server's grant durably.
#[derive(Debug)]
pub struct FounderService {
    data: DataDir,
    state: Mutex<FounderState<ServerUrl>>,
    /// Set once this server has found that a new cluster would not hide any backups. The value is true if that requires
    /// restoring a backup.
    restores: OnceLock<bool>,
    node: String,
    /// Why the last proposer did not get this founder's grant, if it could not be reached.
    unreachable: Mutex<Option<ErrorReport>>,
}

/// Reads this server's stored grant, if there is one.
fn read_stored_grant(data: &DataDir) -> Result<Option<FounderGrant<ServerUrl>>, GrantUnreadable> {
    let path = data.founding();
    let grant = match host::read_small(&path) {
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(std::io::Error::other),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    };
    grant.map_err(|source| GrantUnreadable { path, source })
}

impl FounderService {
    /// Returns the URL under which this server has started to bootstrap a cluster, if it has. An interrupted bootstrap
    /// then resumes, regardless of which server now answers at that URL.
    pub fn bootstrap_url(data: &DataDir) -> Result<Option<ServerUrl>, GrantUnreadable> {
        Ok(read_stored_grant(data)?.filter(|grant| grant.has_begun).map(|grant| grant.proposer))
    }

    /// Creates the service with the grant that this server stored earlier, if any. `own` is this server's URL in the
    /// `server` list. `has_cluster` is true if the server is or was in a cluster.
    pub fn load(config: &Config, data: &DataDir, own: ServerUrl, has_cluster: bool) -> Result<Self, GrantUnreadable> {
        let grant = read_stored_grant(data)?;
        let mut list = config.servers.clone();
        list.sort();
        Ok(Self::new(config, data, FounderState { own, list, has_cluster, grant }))
    }

    fn new(config: &Config, data: &DataDir, state: FounderState<ServerUrl>) -> Self {
        Self {
            data: data.clone(),
            state: Mutex::new(state),
            restores: OnceLock::new(),
            node: config.node_name.clone(),
            unreachable: Mutex::default(),
        }
    }

    /// Creates the service for a server that has lost its data and is rejoining its cluster. It rejects all grant
    /// requests, so that no other founder can bootstrap a second cluster with its help.
    #[must_use]
    pub fn for_rejoining_server(config: &Config, data: &DataDir) -> Self {
        let own = config.control_url();
        let state = FounderState { own, list: config.servers.clone(), has_cluster: true, grant: None };
        Self::new(config, data, state)
    }

    /// Lets this founder grant requests. Until then, it only grants those of a proposer with `--new-cluster`. If it
    /// `restores` a backup, it keeps rejecting proposers that would create an empty cluster.
    pub fn allow_bootstrap(&self, restores: bool) {
        self.restores.get_or_init(|| restores);
    }

    #[must_use]
    pub fn may_bootstrap(&self) -> bool {
        self.restores.get().is_some()
    }

    /// Checks whether this founder would restore a backup instead of creating an empty cluster.
    #[must_use]
    pub fn restores(&self) -> bool {
        self.restores.get() == Some(&true)
    }

    /// Returns a copy of this founder's current state.
    #[must_use]
    pub fn state(&self) -> FounderState<ServerUrl> {
        self.state.lock().clone()
    }

    /// Returns why this founder cannot connect to the last proposer, if it cannot.
    #[must_use]
    pub fn unreachable_proposer(&self) -> Option<ErrorReport> {
        self.unreachable.lock().clone()
    }

    /// Answers the request of a proposer on another server.
    ///
    /// # Errors
    /// Fails if the proposer would get the grant, but cannot be reached on one of its ports.
    pub async fn answer_remote(
        self: Arc<Self>,
        request: GrantRequest<ServerUrl>,
    ) -> Result<GrantAnswer<ServerUrl>, AppError> {
        if let Some(ports) = &request.ports
            && self.state().answer(&request) == GrantAnswer::Granted
        {
            let probes = ports.urls.iter().take(MAX_PROBED_URLS).map(|url| self.probe(url, &ports.instance));
            let failure = join_all(probes).await.into_iter().find_map(Result::err).map(|error| ErrorReport::of(&error));
            self.unreachable.lock().clone_from(&failure);
            if let Some(failure) = failure {
                return Err(failure.into());
            }
        }

        blocking(move || self.answer(&request)).await?
    }

    /// Checks that `url` leads to the process with the ID `instance`.
    async fn probe(&self, url: &ServerUrl, instance: &str) -> Result<(), ProposerUnreachable> {
        let why = match with_timeout(PROBE_TIMEOUT, url, RemoteConnection::identify(url)).await {
            Ok(said) if said.instance == instance => return Ok(()),
            Ok(_) => "a different server responded".to_owned(),
            Err(error) => {
                let report = ErrorReport::of(&error);
                report.because_line().unwrap_or(report.message)
            }
        };
        Err(ProposerUnreachable { node: self.node.clone(), url: url.clone(), why })
    }

    /// Answers a proposer's request. A grant is synced to disk before this returns, so the call blocks.
    pub fn answer(&self, request: &GrantRequest<ServerUrl>) -> Result<GrantAnswer<ServerUrl>, AppError> {
        let mut state = self.state.lock();
        let answer = state.answer(request);
        let may_hide_backups = !self.may_bootstrap() || (self.restores() && !request.restores);
        if answer == GrantAnswer::Granted && !request.is_override && may_hide_backups {
            // Earlier versions understand this answer too, and keep asking.
            return Ok(GrantAnswer::GrantedTo(state.own.clone()));
        }
        if answer == GrantAnswer::Granted {
            let grant = state.granted(request);
            self.store_grant(&grant)?;
            state.grant = Some(grant);
        }
        Ok(answer)
    }

    /// Commits to bootstrapping the cluster for `attempt`, if the grants in `granted_by` are sufficient. Returns false
    /// if they are not. After a commit, every proposer is rejected. Blocks while the grant is synced to disk.
    pub fn commit_to_bootstrap(&self, attempt: &str, granted_by: &[ServerUrl]) -> Result<bool, AppError> {
        let mut state = self.state.lock();
        let own = state.grant.clone().filter(|grant| grant.attempt == attempt);
        let Some(mut grant) = own else { return Ok(false) };
        if !state.may_begin(granted_by) {
            return Ok(false);
        }

        faults::point("founding::begin").map_err(system_error("bootstrap the cluster"))?;
        grant.has_begun = true;
        self.store_grant(&grant)?;
        state.grant = Some(grant);
        state.has_cluster = true;
        Ok(true)
    }

    fn store_grant(&self, grant: &FounderGrant<ServerUrl>) -> Result<(), AppError> {
        faults::point("founding::grant").map_err(system_error("record the agreement to bootstrap the cluster"))?;
        durable::write_file(&self.data.founding(), &json_file(grant), PRIVATE_FILE_MODE)?;
        Ok(())
    }
}
