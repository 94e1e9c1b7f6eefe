//! Finds out what a shared database contains before a restore, import or rejoin acts on it.
//!
//! The database is read through a temporary copy, so this server's own data is never changed. That copy is downloaded
//! at most once, and only if a question cannot be answered without it.

use std::path::PathBuf;

use bytes::Bytes;
use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::secret::Secret;
use quorate_base::{clock, durable};
use quorate_config::Config;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_etcd::settings::ListenAddresses;
use quorate_pki::CaBundle;
use quorate_pki::seal::SealedCaBundle;
use quorate_sql::api::proto::RangeRequest;
use quorate_sql::engine::error::EngineError;
use quorate_sql::engine::handle::Engine;
use quorate_sql::kine;
use quorate_sql::remote::error::DatabaseError;
use quorate_sql::remote::local_copy::{self, CopySpec};

use super::access::{self, DatabaseHandle, SharedAccessError, cluster_id_in, open_copy, read_seals};
use crate::database_cas::DatabaseCas;

/// The label in the name of the temporary directory that holds the copy.
const SCRATCH_DIR: &str = "database-contents";

/// What a shared database contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DatabaseState {
    Empty,
    /// The database has data, but its image cannot be read.
    Damaged,
    /// The database holds the cluster with this ID.
    Cluster(u64),
}

/// The facts that only a copy of the database reveals.
#[derive(Debug)]
pub(super) struct ClusterContents {
    /// Whether clients have stored keys.
    has_keys: bool,
    /// Whether there are sealed CAs. They are missing after an import, or a restore of a plain etcd snapshot, until a
    /// server has run on the new data.
    pub(super) has_seals: bool,
    /// The cluster's CAs and the password that opened them.
    pub(super) cas: Option<(CaBundle, Secret)>,
}

/// Answers questions about the configured shared database.
pub(crate) struct DatabaseInspector<'a> {
    config: &'a Config,
    pub(super) data: &'a DataDir,
    pub(super) database: DatabaseHandle,
    pub(super) state: DatabaseState,
    /// The directory in which the temporary copy is made.
    scratch_parent: PathBuf,
    contents: Option<ClusterContents>,
}

impl<'a> DatabaseInspector<'a> {
    /// Connects to the database, and creates it if it is missing. The data directory must be locked.
    pub(crate) async fn open(config: &'a Config, data: &'a DataDir) -> Result<Self, AppError> {
        let database = access::configured_database(config)?;
        local_copy::check_single_primary(&*database).await?;
        let state = match cluster_id_in(&database).await {
            Err(failure) if is_damage(&failure) => DatabaseState::Damaged,
            cluster => cluster?.map_or(DatabaseState::Empty, DatabaseState::Cluster),
        };
        Ok(Self { config, data, database, state, scratch_parent: data.db(), contents: None })
    }

    /// Connects to the database without creating anything, for a dry run. Returns `None` unless the database is
    /// reachable and holds a cluster.
    pub(crate) async fn open_existing(config: &'a Config, data: &'a DataDir) -> Option<Self> {
        if !kine::database_exists(&config.shared.as_ref()?.endpoint().ok()?).await {
            return None;
        }
        let database = access::configured_database(config).ok()?;
        let cluster = local_copy::cluster_id(&mut *database.clone().tables()).await.ok()??;
        let state = DatabaseState::Cluster(cluster);
        Some(Self { config, data, database, state, scratch_parent: quorate_base::host::temp_dir(), contents: None })
    }

    /// Returns whether clients have stored keys in the database. Damaged data counts, because it may contain keys.
    pub(crate) async fn has_keys(&mut self) -> Result<bool, AppError> {
        let has_keys = self.contents().await?.map(|contents| contents.has_keys);
        Ok(has_keys.unwrap_or(self.state == DatabaseState::Damaged))
    }

    /// Returns the CAs that the database's other servers use, unless this server is a member with its own copy of them.
    pub(crate) async fn cas_for_new_server(&mut self) -> Result<DatabaseCas, AppError> {
        let data = self.data;
        let is_member = quorate_etcd::cluster::record_file::load(data).is_ok_and(|record| record.is_some());
        if self.state == DatabaseState::Empty || (is_member && CaBundle::load(data).is_ok()) {
            return Ok(DatabaseCas::NotNeeded);
        }
        let opened = self.contents().await?.and_then(|contents| contents.cas.clone());
        let usable = opened.and_then(|(bundle, password)| {
            let made = clock::unix_seconds(bundle.made(data, clock::now()).ok()?);
            Some(DatabaseCas::Opened { bundle: Box::new(bundle), password, made })
        });
        Ok(usable.unwrap_or(DatabaseCas::Unavailable))
    }

    /// Returns the contents of the database, or `None` if it is empty or damaged.
    pub(super) async fn contents(&mut self) -> Result<Option<&ClusterContents>, SharedAccessError> {
        if self.contents.is_none() && matches!(self.state, DatabaseState::Cluster(_)) {
            match Box::pin(self.download()).await {
                Err(failure) if is_damage(&failure) => self.state = DatabaseState::Damaged,
                contents => self.contents = Some(contents?),
            }
        }
        Ok(self.contents.as_ref())
    }

    async fn download(&self) -> Result<ClusterContents, SharedAccessError> {
        let _ = durable::sweep_named(&self.scratch_parent, SCRATCH_DIR);
        let scratch = durable::create_pending_dir(&self.scratch_parent.join(SCRATCH_DIR))?;
        let peer_urls = [ListenAddresses::peer_url(self.config)];
        let spec = CopySpec { member: scratch.path(), name: &self.config.node_name, peer_urls: &peer_urls };
        local_copy::ensure(&self.database, spec).await?;
        let engine = open_copy(scratch.path(), &self.database).await?;
        let has_keys = has_client_keys(&engine).await;
        let seals = read_seals(engine).await?;
        let stored = quorate_pki::token::read(self.data).ok().flatten();
        let tokens: Vec<Secret> = self.config.token.clone().into_iter().chain(stored).collect();
        let has_seals = !seals.is_empty();
        let cas = blocking(move || open_any(&seals, &tokens)).await.map_err(|_| EngineError::Stopped)?;
        Ok(ClusterContents { has_keys: has_keys?, has_seals, cas })
    }
}

pub(super) fn is_damage(failure: &SharedAccessError) -> bool {
    matches!(failure.database_error(), Some(DatabaseError::DamagedImage(_)))
}

/// Returns the CAs in the first seal that one of the tokens opens, together with that token's password.
fn open_any(seals: &[SealedCaBundle], tokens: &[Secret]) -> Option<(CaBundle, Secret)> {
    tokens.iter().find_map(|token| {
        let password = quorate_pki::token::password_in(token).ok()?;
        let bundle = seals.iter().find_map(|seal| seal.open(password.reveal()).ok())?;
        Some((bundle, password))
    })
}

/// Returns whether there is a key before or after quorate's own prefix.
async fn has_client_keys(engine: &Engine) -> Result<bool, EngineError> {
    // The prefix ends in a slash, and `0` is the next byte after a slash.
    let after_prefix = format!("{}0", QUORATE_KEY_PREFIX.trim_end_matches('/'));
    for (start, end) in [("\0", QUORATE_KEY_PREFIX), (after_prefix.as_str(), "\0")] {
        let request = RangeRequest {
            key: Bytes::copy_from_slice(start.as_bytes()),
            range_end: Bytes::from_static(end.as_bytes()),
            count_only: true,
            serializable: true,
            ..RangeRequest::default()
        };
        if engine.range(&request).await?.response.count > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
