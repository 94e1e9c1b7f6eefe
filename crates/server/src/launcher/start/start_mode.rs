//! The last step of the startup. It carries out the decision to create, join or resume a cluster, which determines
//! etcd's start mode. It also sets up the certificates, the token and the remote listener.

use std::sync::{Arc, OnceLock};

use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_base::job::{WorkerPanicked, blocking};
use quorate_base::random::cluster_token;
use quorate_base::secret::Secret;
use quorate_config::Config;
use quorate_etcd::binary::InstalledEtcd;
use quorate_etcd::cluster::agreement_file;
use quorate_etcd::data_state::has_data;
use quorate_etcd::settings::{MemberStartOptions, StartMode};
use quorate_pki::token_holder::TokenHolder;
use quorate_pki::{CaSource, CertificateStatus, EtcdState, PkiError, SERVER_CA, SubjectAltNames};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::founding::FounderGrant;
use quorate_plan::history::served::ServedTimelines;
use quorate_plan::start::{DataState, StartDecision, StartFacts, StartPlan};
use quorate_recovery::ca_recovery::JoinError;
use quorate_recovery::data_lock::log_fixes;
use quorate_recovery::shared_database::FirstStart;
use quorate_recovery::{known_backups, shared_database, survey};
use quorate_services::cluster::founders::FounderService;
use quorate_snapshot::catalog::served;
use quorate_sql::datastore;

use crate::http::remote::ServerTls;
use crate::launcher::start::empty_start::StartStep;
use crate::launcher::start::founders::FoundingOutcome;
use crate::launcher::start::join::Joiner;
use crate::launcher::start::remote_listener::{OpenedPort, RemoteListener, RemotePort};
use crate::launcher::start::{empty_start, founders, join, preflight, snapshot_dir, token_file};

/// The identity that etcd will start with, and the credentials that this server presents to other servers.
pub(crate) struct ResolvedStart {
    /// The etcd to run. After a join, it matches the cluster.
    pub(crate) etcd: InstalledEtcd,
    pub(crate) identity: MemberStartOptions,
    /// The cluster record to write before etcd starts in an empty directory.
    pub(crate) intended: Option<ClusterRecord>,
    pub(crate) certificates: CertificateStatus,
    pub(crate) token: TokenHolder,
    pub(crate) remote: Option<RemoteListener>,
    /// The number of bytes to copy, if this server is joining a cluster.
    pub(crate) copy: Option<u64>,
    /// The number of founders that have agreed to create the cluster, if this server is one of them.
    pub(crate) founders: Option<usize>,
}

/// The start plan, and the facts that are needed to carry it out.
#[derive(Clone, Copy)]
pub(crate) struct StartContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) data: &'a DataDir,
    pub(crate) plan: &'a StartPlan,
    /// The inputs of `plan`.
    pub(crate) facts: &'a StartFacts,
    pub(crate) found: DataState,
    /// The contents of `cluster.json`.
    pub(crate) remembered: Option<&'a ClusterRecord>,
    pub(crate) etcd: &'a InstalledEtcd,
    /// Whether clients must be locked out, because the data comes from a cluster-wide restore that is not yet decided.
    pub(crate) is_gated: bool,
    /// Whether the survey has just found that the other members have a quorum.
    pub(crate) others_serve: bool,
}

impl StartContext<'_> {
    /// Creates, joins or resumes the cluster according to the plan. `port` is the port of the remote listener.
    pub(crate) async fn resolve(&self, port: RemotePort) -> Result<StartStep<ResolvedStart>, AppError> {
        match self.plan.decision {
            StartDecision::Join | StartDecision::Found => self.join_or_bootstrap(port).await,
            StartDecision::NewCluster | StartDecision::Resume => {
                self.create_or_resume(port).await.map(StartStep::Ready)
            }
        }
    }

    /// Creates a new cluster or resumes from existing data. Neither involves another quorate server.
    async fn create_or_resume(&self, port: RemotePort) -> Result<ResolvedStart, AppError> {
        let Self { config, data, plan, remembered, etcd, .. } = *self;
        let is_new = plan.decision == StartDecision::NewCluster;

        if let Some(shared) = &config.shared
            && (is_new || data.datastore().is_some_and(Datastore::is_shared))
        {
            if is_new {
                let first = FirstStart { config, data, name: &plan.name };
                Box::pin(
                    first.join_or_create_cluster(|| async { establish_trust(config, data, true).await.map(drop) }),
                )
                .await?;
            }
            shared_database::write_connection_settings(data, shared)?;
        }

        // A server on a shared database never counts as alone. Its record omits stopped servers, and a new server gets
        // its CAs from earlier servers.
        let shares_database = data.datastore().is_some_and(Datastore::is_shared);
        let is_lone = !shares_database && (is_new || remembered.is_some_and(|record| record.member_count() <= 1));
        let certificates = establish_trust(config, data, is_lone).await?;
        let OpenedPort { token, remote } =
            port.open(quorate_pki::token::load(data)?, data, || ServerTls::load(data))?;

        // A new server on a shared database has fetched a copy of the data by now.
        let beginning = if is_new && config.shared.is_none() {
            StartMode::NewCluster { token: cluster_token().map_err(system_error("get random numbers"))? }
        } else {
            StartMode::ExistingData
        };

        Ok(ResolvedStart {
            etcd: etcd.clone(),
            identity: MemberStartOptions {
                name: plan.name.clone(),
                beginning,
                is_alone: plan.is_alone && !shares_database,
                database_bytes: datastore::file_size(data),
                is_gated: self.is_gated,
                is_compared: self.others_serve && !is_new && !agreement_file::load(data).skips_initial_check,
            },
            intended: is_new.then(|| plan.pending_record(remembered.cloned(), etcd.version)),
            certificates,
            token,
            remote,
            copy: None,
            founders: None,
        })
    }

    /// Joins an existing cluster, or bootstraps a cluster together with the other founders.
    async fn join_or_bootstrap(&self, port: RemotePort) -> Result<StartStep<ResolvedStart>, AppError> {
        let Self { config, data, plan, found, etcd, .. } = *self;
        let servers = survey::candidate_servers(config, self.remembered);
        let returns = self.remembered.is_some_and(|record| record.was_healthy() || record.is_rejoining());
        if returns {
            join::fetch_current_token(data, &servers).await;
        }

        let given = quorate_pki::token::given_or_successor(data, config.token.as_ref())?;
        let given = given.or_else(|| quorate_pki::token::read(data).ok().flatten()).ok_or(JoinError::NoToken)?;
        let password = quorate_pki::token::parse(given.reveal())?.password.to_owned();
        let OpenedPort { token, remote } = port.open(Secret::new(password), data, ServerTls::temporary)?;
        let instance = remote.as_ref().map_or_default(|remote| remote.access.instance.clone());

        let is_listed = plan.decision == StartDecision::Found;
        let mut joiner = Joiner {
            config,
            data,
            servers,
            etcd: etcd.clone(),
            token: given.clone(),
            member_name: plan.name.clone(),
            returns,
            is_founder: is_listed,
            instance: instance.clone(),
        };

        // A founder starts over if the cluster that it was about to join is gone.
        let mut agreeing = None;
        let joined = loop {
            let own = match FounderService::bootstrap_url(data)? {
                Some(begun) if is_listed => Some(begun),
                None if is_listed => founders::wait_for_founder_url(config, &instance).await,
                _ => None,
            };
            if is_listed && own.is_none() && config.new_cluster {
                served::update(data, ServedTimelines::begin_empty)?;
                let plan = StartPlan { decision: StartDecision::NewCluster, ..plan.clone() };
                let port = remote.map_or(RemotePort::Closed, RemotePort::Open);
                return StartContext { plan: &plan, ..*self }.create_or_resume(port).await.map(StartStep::Ready);
            }

            if let Some(own) = own {
                let founders = Arc::new(FounderService::load(config, data, own, found != DataState::Absent)?);
                if let Some(remote) = &remote {
                    remote.serve_founders(&founders);
                }
                let agreed = Box::pin(self.agree_with_founders(&founders, &given, remote.as_ref())).await?;
                agreeing = founders.state().grant.as_ref().map(FounderGrant::needed_grants);
                match agreed {
                    Some(StartStep::Ready(())) => {
                        let created = self.bootstrap_as_founder(token, remote).await?;
                        return Ok(StartStep::Ready(ResolvedStart { founders: agreeing, ..created }));
                    }
                    Some(StartStep::RestoreFirst(backup)) => return Ok(StartStep::RestoreFirst(backup)),
                    None => {}
                }
            } else if returns && let Some(remote) = &remote {
                remote.serve_founders(&Arc::new(FounderService::for_rejoining_server(config, data)));
            }

            if let Some(joined) = joiner.join().await? {
                break joined;
            }
        };

        // The cluster may be complete already, or have been restored from a backup.
        let is_forming = joined.record.founders.is_some() && !returns;
        Ok(StartStep::Ready(ResolvedStart {
            founders: if is_forming { agreeing } else { None },
            etcd: joined.etcd,
            identity: joined.identity,
            intended: Some(joined.record),
            certificates: joined.certificates,
            token,
            remote,
            copy: Some(joined.db_size),
        }))
    }

    /// Decides whether this founder may bootstrap the cluster, with the rules for a single server. The start plan could
    /// not apply them, because the founder might have joined a running cluster. Waits for the bucket if necessary.
    async fn check_founder(&self) -> Result<StartStep<()>, ErrorReport> {
        let Self { config, data, facts, .. } = *self;
        if config.new_cluster {
            return Ok(StartStep::Ready(()));
        }
        snapshot_dir::require(config).await.map_err(|failure| failure.to_report())?;
        let mut known = known_backups::newest(config, data).await;
        if facts.cluster.is_none() {
            known = empty_start::wait_for_bucket(config, data, known).await;
        }
        Ok(match preflight::decide(config, &mut facts.without_founders(), &known)? {
            StartStep::Ready(_) => StartStep::Ready(()),
            StartStep::RestoreFirst(backup) => StartStep::RestoreFirst(backup),
        })
    }

    /// Returns how this server bootstraps the cluster, or `None` if it joins another founder.
    async fn agree_with_founders(
        &self,
        founders: &Arc<FounderService>,
        token: &Secret,
        remote: Option<&RemoteListener>,
    ) -> Result<Option<StartStep<()>>, AppError> {
        let check = Box::pin(self.check_founder());
        // Repeat the check, because the founders may have agreed on a restore that has failed since.
        if founders.state().grant.is_some_and(|grant| grant.has_begun) {
            return Ok(Some(check.await?));
        }
        let source = OnceLock::new();
        let restores =
            async { check.await.map(|found| matches!(source.get_or_init(|| found), StartStep::RestoreFirst(_))) };
        let outcome = founders::negotiate(self.config, founders, token, remote, restores).await?;
        Ok(if matches!(outcome, FoundingOutcome::Begin) { source.into_inner() } else { None })
    }

    /// Bootstraps the cluster, after the founders have granted this server the right to do so.
    async fn bootstrap_as_founder(
        &self,
        token: TokenHolder,
        remote: Option<RemoteListener>,
    ) -> Result<ResolvedStart, AppError> {
        let Self { config, data, plan, remembered, etcd, .. } = *self;
        served::update(data, ServedTimelines::begin_empty)?;
        let certificates = establish_trust(config, data, false).await?;
        if let Some(remote) = &remote {
            remote.set_certificate(ServerTls::load(data)?);
        }

        tracing::info!(
            event = "founders-agreed",
            servers = config.servers.len(),
            "this server is bootstrapping the cluster; the other servers will join it"
        );

        let of_cluster = cluster_token().map_err(system_error("get random numbers"))?;
        Ok(ResolvedStart {
            etcd: etcd.clone(),
            identity: MemberStartOptions {
                name: plan.name.clone(),
                beginning: StartMode::Found { token: of_cluster },
                is_alone: false,
                database_bytes: 0,
                is_gated: false,
                is_compared: false,
            },
            intended: Some(ClusterRecord {
                founders: Some(config.servers.len()),
                ..plan.pending_record(remembered.cloned(), etcd.version)
            }),
            certificates,
            token,
            remote,
            copy: None,
            founders: None,
        })
    }
}

/// Creates or renews the certificates and the token.
///
/// If `is_lone` is set and the CAs are not valid yet, because they were created while the clock was ahead, the CAs are
/// renewed as well. They keep their names and keys, so clients that trust the old CAs accept the new certificates.
pub(in crate::launcher) async fn establish_trust(
    config: &Config,
    data: &DataDir,
    is_lone: bool,
) -> Result<CertificateStatus, AppError> {
    let given = token_file::configured_token(config, data)?;
    if given.is_none() && has_data(data) && !data.token().exists() {
        tracing::warn!(
            event = "token-lost",
            next = "copy the new token to a safe place: quorate token show",
            "server/token is missing; generating a new token, which will be used to seal future snapshots"
        );
    }

    quorate_pki::token::check_without_ca(data, given.as_ref())?;
    let ensured = match ensure_certificates(data, config.certificate_names()).await? {
        Err(early @ PkiError::CaNotYetValid { .. }) if is_lone => {
            tracing::warn!(event = "certificate-renewed", certificate = SERVER_CA, why = %early, "the CAs are not valid yet; renewing them");
            let of_data = data.clone();
            match blocking(move || quorate_pki::rotation::renew(&of_data)).await? {
                Err(PkiError::CasNotRenewable) => return Err(early.into()),
                renewed => renewed?,
            }
            ensure_certificates(data, config.certificate_names()).await?
        }
        ensured => ensured,
    };
    let ensured = ensured?;

    let fixes = ensured.expiries.iter().map(|expiry| data.set_certificate_modes(&data.certificate(expiry.name)));
    log_fixes(&fixes.collect::<Result<Vec<_>, _>>()?.concat());
    quorate_pki::token::ensure(data, given.as_ref())?;
    Ok(ensured)
}

/// Creates or renews the certificates on a blocking thread, which is usually the thread that `quorate_pki::warm_up` ran
/// on.
async fn ensure_certificates(
    data: &DataDir,
    names: SubjectAltNames,
) -> Result<Result<CertificateStatus, PkiError>, WorkerPanicked> {
    let data = data.clone();
    blocking(move || quorate_pki::ensure(&data, &names, CaSource::Create, EtcdState::Stopped)).await
}
