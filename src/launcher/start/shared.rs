//! The first start of a server whose datastore is a database that it shares with others: it gets the CAs of their cluster from there, opened
//! with the token, or begins the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::config::Config;
use crate::config::datastore::{Endpoint, SharedConfig};
use crate::datadir::{self, DataDir, DataDirError, Datastore, SQLITE_FILE};
use crate::datastore;
use crate::durable;
use crate::error::{AppError, Diagnostic as _, ErrorReport, diagnostic, system_error};
use crate::etcd::settings::Addresses;
use crate::host::files::read_small;
use crate::job::blocking;
use crate::launcher::start::join::{JoinError, trust};
use crate::launcher::start::machine::{Waiting, log_fix};
use crate::launcher::systemd;
use crate::log_failure;
use crate::pki::bootstrap::{BootstrapRecord, PREFIX, RecordKey};
use crate::pki::seal::Seal;
use crate::pki::{self, CaBundle, PkiError};
use crate::random::random;
use crate::recovery::{replay, retired};
use crate::sql::api::proto::RangeRequest;
use crate::sql::engine::handle::Engine;
use crate::sql::engine::refusal::Refusal;
use crate::sql::engine::shared::Settings;
use crate::sql::remote::copy::{self, CopyError};
use crate::sql::remote::error::DatabaseError;
use crate::sql::remote::link::{Link, Position};
use crate::sql::remote::pool::Pool;
use crate::sql::remote::servers::Facts;

/// Between two tries to reach the database.
const RETRY: Duration = Duration::from_secs(1);
/// How often the last writes are asked for that the previous data lacks.
const MOST_TRIES: u32 = 3;

#[derive(Debug, thiserror::Error)]
enum SharedError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error("cannot read the copy of the database")]
    Read(#[from] Refusal),
    #[error(transparent)]
    Place(DataDirError),
    #[error("the token is not that of the cluster in the database")]
    WrongToken,
    #[error("datastore-endpoint is not the address of a database")]
    NoAddress,
    #[error("the database has the data of a cluster already")]
    Occupied,
    #[error("the data of this server cannot be read: {0}")]
    Unreadable(ErrorReport),
    #[error("the database has no certificates of its cluster")]
    NoSeal,
}

diagnostic! { SharedError [Database, Copy, Place] {
    Self::Read(_) => DataUnreadable,
    Self::WrongToken => WrongToken("set token-file (or token) to the content of server/token of another server of it"),
    Self::NoAddress => DatastoreUnfit("set datastore-endpoint to postgres://… or mysql://…"),
    Self::Occupied => DatastoreUnfit("name another database; or start a server without data, which takes over what is there"),
    Self::Unreadable(_) => DataUnreadable,
    Self::NoSeal => DatastoreUnfit("name another database in datastore-endpoint"),
}}

impl SharedError {
    fn may_pass(&self) -> bool {
        match self {
            Self::Database(error) | Self::Copy(CopyError::Database(error)) => error.may_pass(),
            Self::Read(Refusal::Database(error)) => error.may_pass(),
            _ => false,
        }
    }
}

// A restore, reset or migration on one server replaces the data of all: it works on the copy, which is sent to the database then.

fn endpoint(config: &Config) -> Result<(Arc<Endpoint>, &SharedConfig), AppError> {
    let shared = config.shared.as_ref().ok_or(SharedError::NoAddress)?;
    Ok((read(shared)?, shared))
}

fn read(shared: &SharedConfig) -> Result<Arc<Endpoint>, AppError> {
    let wrong = |why| system_error("read datastore-endpoint")(std::io::Error::other(why));
    Ok(Arc::new(shared.endpoint().map_err(wrong)?))
}

/// Before it: the copy gets everything that the database has, so that revisions do not go back, and the intention is recorded. To be called
/// with the lock held and no server running.
pub(in crate::launcher) async fn begin_replacing(
    config: &Config,
    data: &DataDir,
    is_new: bool,
) -> Result<(), AppError> {
    let (endpoint, _) = endpoint(config)?;
    let pool = Pool::new(endpoint, 1);
    let mut link = Link::of(pool.clone());
    link.prepare().await.map_err(SharedError::from)?;
    let has_data = copy::cluster(&mut link).await.map_err(SharedError::from)?.is_some();
    if is_new && has_data {
        return Err(SharedError::Occupied.into());
    }
    if has_data {
        let caught_up = async {
            data.prepare_etcd().map_err(SharedError::Place)?;
            let member = data.etcd_member();
            let name = data.member_name().unwrap_or_else(|| config.node_name.clone());
            copy::ensure(&mut link, &member, &name, &[Addresses::peer_url(config)]).await?;
            let (settings, facts) = (OFFLINE, Facts::default());
            let opened = blocking(move || Engine::follow_others(&member, settings, pool, facts)).await;
            opened.map_err(|_| Refusal::Stopped)??.stop().await;
            Ok::<_, SharedError>(())
        };
        match caught_up.await {
            // What this server knows is more than what the database has.
            Err(SharedError::Copy(CopyError::Database(DatabaseError::WentBack { known, newest }))) => {
                tracing::warn!(known, newest, "the database lacks changes that this server has; they are kept");
            }
            done => done?,
        }
    }
    let known = match data.datastore() {
        Some(found) if found.is_shared() => copy::position(&data.etcd_member()).map_err(CopyError::from)?,
        _ => Position::default(),
    };
    Ok(durable::write_file(
        &data.replacing(),
        format!("{} {}", known.seq, known.mark).as_bytes(),
        durable::PRIVATE_FILE,
    )?)
}

/// Before restored data is tried that another operator's command has prepared while this server ran. Returns why that is not possible.
pub(super) async fn before_trial(config: &Config, data: &DataDir) -> Option<ErrorReport> {
    if !data.datastore().is_some_and(Datastore::is_shared) {
        return None;
    }
    begin_replacing(config, data, false).await.err().map(|failure| failure.to_report())
}

/// After it, or at the next start: sends the data of this server to the database. Waits for that, as long as it takes.
pub(in crate::launcher) async fn finish_replacing(config: &Config, data: &DataDir) -> Result<(), AppError> {
    let Ok(before) = read_small(&data.replacing()) else { return Ok(()) };
    let member = data.etcd_member();
    let known = if member.join(SQLITE_FILE).exists() {
        let of_member = member.clone();
        Some(blocking(move || copy::position(&of_member)).await?.map_err(CopyError::from)?)
    } else {
        None
    };
    // It was undone, or has not begun: the copy is what it was.
    let is_same = |known: Position| format!("{} {}", known.seq, known.mark).as_bytes() == before && known.seq > 0;
    if known.is_none_or(is_same) {
        durable::remove_file(&data.replacing())?;
        return Ok(());
    }
    let (endpoint, shared) = endpoint(config)?;
    // One is locked while another one reads.
    let pool = Pool::new(endpoint, 2);
    let (mut waiting, mut tries) = (Waiting::default(), 0);
    loop {
        tries += 1;
        let sent = async {
            let mut link = Link::of(pool.clone());
            link.prepare().await?;
            let of_work = data.clone();
            let read = blocking(move || datastore::database_in_use(&of_work)).await.map_err(|_| Refusal::Stopped)?;
            let database = read.map_err(|error| SharedError::Unreadable(ErrorReport::of(&error)))?;
            let database = database.ok_or(SharedError::NoSeal)?;
            let cluster = copy::identity(&member).map_err(CopyError::from)?.cluster_id;
            let sent = copy::send(&mut link, database, cluster).await?;
            // The others have gone on until now. What they have written belongs to the previous data, which can be returned to.
            let old = Replaced::open(data, &pool).await;
            link.lock_journal().await?;
            if let Some(old) = old {
                old.catch_up(&mut link, tries < MOST_TRIES).await?;
            }
            copy::replace(&mut link, &sent).await?;
            Ok::<_, SharedError>(sent.position)
        };
        match sent.await {
            Ok(position) => {
                copy::adopt(&member, shared.kind.datastore(), position).map_err(SharedError::from)?;
                if let Some(etcd) = data.open_etcd()? {
                    data.chown_to_etcd_user(&etcd)?;
                }
                durable::remove_file(&data.replacing())?;
                tracing::info!(
                    event = "database-replaced",
                    "the database has the data of this server now; the other servers take it over"
                );
                return Ok(());
            }
            Err(failure) if failure.may_pass() => wait_for(&failure, &mut waiting).await,
            Err(failure) => return Err(failure.into()),
        }
    }
}

/// The copy that this server had until now.
struct Replaced(Engine);

impl Replaced {
    /// `None` if the previous data is not a copy of this database, or knows more than the database has.
    async fn open(data: &DataDir, pool: &Arc<Pool>) -> Option<Self> {
        let (of_work, pool) = (data.clone(), pool.clone());
        let opened = blocking(move || {
            let newest = retired::list(&of_work).into_iter().next()?;
            let member = replay::retired_member(&of_work, &newest.path).ok()?;
            datadir::datastore_of(&member).ok()??.is_shared().then_some(())?;
            Some(Engine::follow_others(member.path(), OFFLINE, pool, Facts::default()))
        });
        match opened.await.ok()?? {
            Ok(engine) => Some(Self(engine)),
            Err(Refusal::Database(error)) if matches!(*error, DatabaseError::WentBack { .. }) => None,
            Err(failure) => {
                let report = ErrorReport::of(&SharedError::from(failure));
                log_failure!(warn, report, "the old data here may lack the last writes of other servers");
                None
            }
        }
    }

    /// While no server can write: gets the last entries. If that fails, it `may_repeat` everything.
    async fn catch_up(self, link: &mut Link, may_repeat: bool) -> Result<(), SharedError> {
        self.0.catch_up().await;
        self.0.stop().await;
        let (newest, known) = (link.newest().await?, self.0.last_entry());
        if known < newest && may_repeat {
            return Err(DatabaseError::Silent(link.place()).into());
        }
        if known < newest {
            tracing::warn!(known, newest, "the old data here lacks the last writes of other servers");
        }
        Ok(())
    }
}

/// For a copy that serves no client.
const OFFLINE: Settings = Settings { quota: None, shortest_lease: 1, election_timeout: Duration::ZERO };

/// Says what is waited for, and waits for a moment.
async fn wait_for(failure: &SharedError, waiting: &mut Waiting) {
    let report = ErrorReport::of(failure);
    if waiting.is_due(report.code.name()) {
        let why = report.because_line().map_or(report.message.clone(), |why| format!("{}: {why}", report.message));
        tracing::warn!(event = "database-waiting", next = report.next, "waiting for the database: {why}");
        systemd::waiting_for(&format!("waiting for the database: {why}"), report.next.as_deref());
    }
    tokio::time::sleep(RETRY).await;
}

/// Writes the address of the database for the server over it, which may run as another user.
pub(crate) fn write_address(data: &DataDir, shared: &SharedConfig) -> Result<(), durable::WriteError> {
    durable::write_file(&data.shared(), &shared.to_json(), data.shared_access())
}

pub(super) struct First<'a> {
    pub(super) config: &'a Config,
    pub(super) data: &'a DataDir,
    pub(super) shared: &'a SharedConfig,
    /// The member name.
    pub(super) name: &'a str,
}

/// What the database has of its cluster.
enum Found {
    Seals(Vec<Seal>),
    Nothing,
}

impl First<'_> {
    /// Gets certificates and a copy of the data, or begins a cluster with the certificates that `create` makes. Waits for the database, as long as
    /// it takes.
    pub(super) async fn begin<C>(&self, create: impl Fn() -> C) -> Result<(), AppError>
    where
        C: Future<Output = Result<(), AppError>>,
    {
        let endpoint = read(self.shared)?;
        let mut waiting = Waiting::default();
        loop {
            let failure = match self.look(&endpoint).await {
                Ok(Found::Seals(seals)) => return self.open(seals).await,
                Ok(Found::Nothing) => {
                    create().await?;
                    match self.found(&endpoint).await? {
                        Ok(true) => {
                            tracing::info!(
                                event = "database-begun",
                                "the database is empty: this server begins the cluster in it"
                            );
                            continue;
                        }
                        Ok(false) => {
                            // Another server has begun it a moment ago, with its own certificates.
                            durable::remove_dir_all(&self.data.tls())?;
                            durable::remove_file(&self.data.token())?;
                            self.data.prepare()?.iter().for_each(log_fix);
                            continue;
                        }
                        Err(failure) => failure.into(),
                    }
                }
                Err(failure) => failure,
            };
            if !failure.may_pass() {
                return Err(failure.into());
            }
            wait_for(&failure, &mut waiting).await;
        }
    }

    /// Makes the copy, and reads the sealed CAs in it.
    async fn look(&self, endpoint: &Arc<Endpoint>) -> Result<Found, SharedError> {
        let pool = Pool::new(endpoint.clone(), 1);
        let mut link = Link::of(pool.clone());
        link.prepare().await?;
        if copy::cluster(&mut link).await?.is_none() {
            return Ok(Found::Nothing);
        }
        self.data.prepare_etcd().map_err(SharedError::Place)?.iter().for_each(log_fix);
        let member = self.data.etcd_member();
        let peer_urls = vec![Addresses::peer_url(self.config)];
        if !copy::ensure(&mut link, &member, self.name, &peer_urls).await? {
            return Ok(Found::Nothing);
        }
        let opened = blocking(move || Engine::follow_others(&member, OFFLINE, pool, Facts::default())).await;
        let engine = opened.map_err(|_| Refusal::Stopped)??;
        // The last character of the prefix is a slash: `0` follows it.
        let end = format!("{}0", PREFIX.trim_end_matches('/'));
        let request = RangeRequest {
            key: Bytes::from_static(PREFIX.as_bytes()),
            range_end: end.into(),
            serializable: true,
            ..RangeRequest::default()
        };
        let found = engine.range(&request).await;
        engine.stop().await;
        let seals: Vec<Seal> = found?.0.kvs.iter().filter_map(|pair| BootstrapRecord::seal_in(&pair.value)).collect();
        if seals.is_empty() { Err(SharedError::NoSeal) } else { Ok(Found::Seals(seals)) }
    }

    /// With the token of this server, or the one that it was given.
    async fn open(&self, seals: Vec<Seal>) -> Result<(), AppError> {
        let given = pki::token::given_or_successor(self.data, self.config.token.as_ref())?;
        let token = given.or_else(|| pki::token::read(self.data).ok().flatten()).ok_or(JoinError::NoToken)?;
        for seal in seals {
            match trust(self.config, self.data, &token, seal).await {
                Err(failure) if failure.code() == PkiError::SealClosed.code() => {}
                done => {
                    done?;
                    if let Some(etcd) = self.data.open_etcd()? {
                        self.data.chown_to_etcd_user(&etcd)?;
                    }
                    tracing::info!(
                        event = "database-joined",
                        "this server has the certificates of the cluster in the database"
                    );
                    return Ok(());
                }
            }
        }
        Err(SharedError::WrongToken.into())
    }

    /// Begins the cluster with the CAs of this server. False if another one was faster.
    async fn found(&self, endpoint: &Arc<Endpoint>) -> Result<Result<bool, DatabaseError>, AppError> {
        let id = random::<8>().map(u64::from_be_bytes).map_err(system_error("get random numbers"))?;
        let data = self.data.clone();
        let record = blocking(move || {
            let bundle = CaBundle::load(&data)?;
            let record = BootstrapRecord::new(format!("{id:x}"), 0, Seal::of_data(&data)?, &RecordKey::of(&bundle)?)?;
            Ok::<_, PkiError>((format!("{PREFIX}{}", record.seal.id()), record.encode()?))
        });
        let (key, value) = record.await??;
        let mut link = Link::new(endpoint.clone());
        Ok(copy::found(&mut link, id, &[(key.into_bytes(), value)]).await)
    }
}
