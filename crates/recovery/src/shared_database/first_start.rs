//! Starts a server that has no local copy of the shared database. A known member simply fetches a copy. A new server
//! opens the cluster's sealed CAs with the token, or creates the cluster if the database is empty.

use quorate_base::datadir::DataDir;
use quorate_base::datastore_endpoint::SharedDatabaseConfig;
use quorate_base::durable;
use quorate_base::error::{AppError, Diagnostic as _, system_error};
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::random::random_bytes;
use quorate_config::Config;
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord, RecordKey};
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::{CaBundle, PkiError};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_sql::remote::error::DatabaseError;
use quorate_sql::remote::local_copy;
use quorate_sql::remote::tables::JournalPosition;

use super::access::{
    self, DatabaseHandle, SharedAccessError, cluster_id_in, discard_copy, log_and_pause, modify_copy, open_own_copy,
    read_seals,
};
use crate::ca_recovery::{JoinError, install_sealed_cas};
use crate::data_lock::log_fixes;

/// What the database offers to a server that has no local copy or no cluster record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// The database holds the recorded cluster, so the server fetches a new copy when it starts.
    Refetched,
    /// The database holds a cluster that this server must first join with the token.
    NotJoined,
    /// The database is empty.
    Nowhere,
}

/// Checks whether the database has data for this server. Waits for as long as the database is unavailable.
pub async fn find_data(config: &Config, data: &DataDir, record: Option<&ClusterRecord>) -> Result<CopyState, AppError> {
    let database = access::configured_database(config)?;
    let recorded = record.filter(|record| record.was_healthy() && CaBundle::load(data).is_ok());
    let recorded = recorded.and_then(|record| u64::from_str_radix(&record.cluster_id, 16).ok());

    let mut waiting = LogThrottle::default();
    loop {
        let found = async {
            let Some(cluster) = cluster_id_in(&database).await? else { return Ok(CopyState::Nowhere) };
            let tables = &mut *database.clone().tables();
            match recorded {
                Some(recorded) if recorded == cluster || local_copy::descends_from(tables, recorded).await? => {}
                _ => return Ok(CopyState::NotJoined),
            }

            modify_copy(data, async { Ok(local_copy::mark_as_copy(&data.etcd_member(), database.datastore())?) })
                .await?;
            tracing::warn!(
                event = "copy-missing",
                "the local copy of the shared database is missing; fetching a new copy"
            );
            Ok::<_, SharedAccessError>(CopyState::Refetched)
        };

        match found.await {
            Err(failure) if failure.is_transient() => log_and_pause(&failure, &mut waiting).await,
            found => return Ok(found?),
        }
    }
}

/// Writes the database's connection settings to a file for the child process, which may run as another user.
pub fn write_connection_settings(data: &DataDir, shared: &SharedDatabaseConfig) -> Result<(), durable::WriteError> {
    durable::write_file(&data.shared(), &shared.to_json(), data.shared_access())
}

/// The first start of a server on a shared database.
pub struct FirstStart<'a> {
    pub config: &'a Config,
    pub data: &'a DataDir,
    /// The member name.
    pub name: &'a str,
}

/// What a new server finds in the database.
enum DatabaseContents {
    Seals(Vec<SealedCaBundle>),
    /// This server has tried to create the cluster, but another server was first.
    RivalCluster,
    Nothing,
}

impl FirstStart<'_> {
    /// Gets the cluster's certificates and a copy of its data. If the database is empty, calls `create` to generate
    /// certificates and creates the cluster with them. Waits for as long as the database is unavailable, or has
    /// restored data without certificates.
    pub async fn join_or_create_cluster<C>(&self, create: impl Fn() -> C) -> Result<(), AppError>
    where
        C: Future<Output = Result<(), AppError>>,
    {
        let database = access::configured_database(self.config)?;
        let mut waiting = LogThrottle::default();
        let mut unsealed_at = None;

        // An attempt that reports a failure may still take effect. All attempts therefore use one cluster ID, which
        // shows whose CAs the database holds.
        let id = random_bytes::<8>().map(u64::from_be_bytes).map_err(system_error("get random numbers"))?;
        let mut proposed_id = None;

        // CAs that already exist may have clients, and an existing token may be the only key to encrypted backups.
        let had_cas = self.data.certificate("server-ca").key.exists();
        let had_token = self.data.token().exists();

        loop {
            let failure = match self.fetch_seals(&database, proposed_id, &mut unsealed_at).await {
                Ok(DatabaseContents::Seals(seals)) => {
                    // The next start must not serve a cluster that has rejected this server.
                    let installed = self.install_cas_from_seals(seals).await;
                    return installed.inspect_err(|_| discard_copy(self.data, &database));
                }
                Ok(DatabaseContents::RivalCluster) => {
                    // That cluster has its own CAs, so discard what this start has generated.
                    if !had_cas {
                        durable::remove_dir_all(&self.data.tls())?;
                    }
                    if !had_token {
                        durable::remove_file(&self.data.token())?;
                    }
                    log_fixes(&self.data.prepare()?);
                    proposed_id = None;
                    continue;
                }
                Ok(DatabaseContents::Nothing) => {
                    create().await?;
                    proposed_id = Some(id);
                    match self.create_cluster(&database, id).await? {
                        Ok(true) => {
                            tracing::info!(
                                event = "database-begun",
                                "the shared database was empty; bootstrapped a new cluster in it"
                            );
                            proposed_id = None;
                            continue;
                        }
                        Ok(false) => continue,
                        Err(failure) => failure.into(),
                    }
                }
                Err(failure) => failure,
            };

            if !failure.is_transient() && !matches!(failure, SharedAccessError::NoSeal) {
                return Err(failure.into());
            }
            log_and_pause(&failure, &mut waiting).await;
        }
    }

    /// Fetches a local copy of the database, and reads the sealed CAs from it. `unsealed_at` holds the last journal
    /// position at which there were no sealed CAs, so that an unchanged database is not downloaded again. `proposed_id`
    /// is the ID of a cluster that this server may or may not have created.
    async fn fetch_seals(
        &self,
        database: &DatabaseHandle,
        proposed_id: Option<u64>,
        unsealed_at: &mut Option<JournalPosition>,
    ) -> Result<DatabaseContents, SharedAccessError> {
        let Some(found_id) = cluster_id_in(database).await? else { return Ok(DatabaseContents::Nothing) };
        if proposed_id.is_some_and(|id| id != found_id) {
            return Ok(DatabaseContents::RivalCluster);
        }

        let newest = Some(database.clone().tables().newest().await?);
        if newest == *unsealed_at {
            return Err(SharedAccessError::NoSeal);
        }
        log_fixes(&self.data.prepare_etcd()?);
        let found = modify_copy(self.data, self.copy_and_read_seals(database)).await;
        if matches!(found, Err(SharedAccessError::NoSeal)) {
            // If this server is restarted while it waits, a copy would make it look like a member that lost its CAs.
            discard_copy(self.data, database);
            *unsealed_at = newest;
        }
        found
    }

    async fn copy_and_read_seals(&self, database: &DatabaseHandle) -> Result<DatabaseContents, SharedAccessError> {
        let Some(engine) = open_own_copy(self.config, self.name, database).await? else {
            return Ok(DatabaseContents::Nothing);
        };
        let seals = read_seals(engine).await?;
        if seals.is_empty() { Err(SharedAccessError::NoSeal) } else { Ok(DatabaseContents::Seals(seals)) }
    }

    /// Installs the CAs from the first seal that the configured or stored token opens.
    async fn install_cas_from_seals(&self, seals: Vec<SealedCaBundle>) -> Result<(), AppError> {
        let given = quorate_pki::token::given_or_successor(self.data, self.config.token.as_ref())?;
        let token = given.or_else(|| quorate_pki::token::read(self.data).ok().flatten()).ok_or(JoinError::NoToken)?;
        for seal in seals {
            match install_sealed_cas(self.config, self.data, &token, seal).await {
                Err(failure) if failure.code() == PkiError::SealClosed.code() => {}
                done => {
                    done?;
                    tracing::info!(
                        event = "database-joined",
                        "installed the cluster's certificates from the shared database"
                    );
                    return Ok(());
                }
            }
        }
        Err(SharedAccessError::WrongToken.into())
    }

    /// Tries to create the cluster in the database with this server's CAs. The inner result is the database's response,
    /// which is false if the database was no longer empty.
    async fn create_cluster(
        &self,
        database: &DatabaseHandle,
        id: u64,
    ) -> Result<Result<bool, DatabaseError>, AppError> {
        let data = self.data.clone();
        let record = blocking(move || {
            let bundle = CaBundle::load(&data)?;
            let mut record =
                BootstrapRecord::new(format!("{id:x}"), 0, SealedCaBundle::of_data(&data)?, &RecordKey::of(&bundle)?)?
                    .with_strength_of(&quorate_pki::token::load(&data)?);
            record.uploads_archive = true;
            Ok::<_, PkiError>((format!("{BOOTSTRAP_KEY_PREFIX}{}", record.seal.id()), record.encode()?))
        });
        let (key, value) = record.await??;
        Ok(local_copy::bootstrap(&mut *database.clone().tables(), id, &[(key.into_bytes(), value)]).await)
    }
}
