//! The steps of rolling operations that renew a server's certificates or rotate its CAs.
//!
//! `quorate_pki::rotation` explains the order of the steps.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::client::with_timeout;
use quorate_api::cluster::BootstrapResponse;
use quorate_api::endpoint::Post;
use quorate_api::endpoints;
use quorate_api::rolling::{RollingAction, RollingOperation};
use quorate_api::token::{CaFiles, PreparedCa};
use quorate_base::error::{AppError, system_error};
use quorate_base::job::blocking;
use quorate_base::{clock, faults};
use quorate_etcd::child::handle::{ChildState, RaftRole};
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::{CaBundle, CaSource, EtcdState, PkiError, rotation};
use quorate_plan::timeout;
use quorate_sql::datastore;

use crate::context::LauncherCommand;
use crate::disruption::DisruptionPermit;
use crate::rolling::RollingService;
use crate::rolling::error::{RollingError, RollingStepError};
use crate::token;

/// How long etcd may take to serve after a restart, in addition to the time it needs to read its database.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for requests to another server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Stores new CAs on this server as pending, so that rolling operations can distribute them. It uses the CAs in
/// `given`, or generates new ones.
///
/// # Errors
/// Fails if an earlier rotation is unfinished, or if the given CAs are unusable.
pub async fn prepare(service: &RollingService, given: Option<CaFiles>) -> Result<PreparedCa, AppError> {
    let data = service.cluster.context.data.clone();
    let names = service.cluster.context.config.certificate_names();
    let dir = data.tls().display().to_string();

    let (is_vouched_for, old) = blocking(move || {
        let given = given.as_ref().map(CaFiles::to_bundle).transpose()?;
        if let Some(given) = &given {
            given.check(&names)?;
        }
        rotation::prepare(&data, given)?;
        rotation::vouched_for(&data)
    })
    .await??;
    Ok(PreparedCa { dir, is_vouched_for, old_expires: clock::rfc3339(old) })
}

/// Returns this server's pending CAs for another server, sealed with the token.
///
/// # Errors
/// Fails if there are no pending CAs.
pub async fn pending_cas(service: &RollingService) -> Result<BootstrapResponse, AppError> {
    let current = service.cluster.context.token.current();
    let key = current.key().await?;
    let data = service.cluster.context.data.clone();
    let seal = blocking(move || match rotation::next(&data)? {
        Some(bundle) => SealedCaBundle::close(&bundle, &key, &current.parameters()),
        None => Err(PkiError::CaMissing(data.tls())),
    });
    Ok(BootstrapResponse { seal: seal.await?? })
}

/// Returns the hexadecimal SHA-256 of the CA certificate that `act` applies to, or `None` if `act` is not part of a CA
/// rotation.
///
/// # Errors
/// Fails if this server does not have that CA.
pub(super) async fn ca_fingerprint(service: &RollingService, act: RollingAction) -> Result<Option<String>, AppError> {
    let data = service.cluster.context.data.clone();
    let found = blocking(move || match act {
        RollingAction::TrustCa => rotation::waiting(&data).map(Some),
        RollingAction::SignWithCa | RollingAction::DropOldCa => rotation::signing_next(&data).map(Some),
        _ => Ok(None),
    });
    Ok(found.await??.map(hex::encode))
}

/// Returns the hexadecimal SHA-256 of the server CA's public key, unless new CAs are staged.
pub(super) async fn settled_ca_key(service: &RollingService) -> Result<Option<String>, AppError> {
    let data = service.cluster.context.data.clone();
    let key = blocking(move || if rotation::next(&data)?.is_some() { Ok(None) } else { rotation::signing_key(&data) });
    Ok(key.await??.map(hex::encode))
}

/// Rejects other new CAs than those that this server already signs with, because the other servers would stop trusting
/// it.
async fn check_not_signing_yet(service: &RollingService, operation: &RollingOperation) -> Result<(), AppError> {
    let data = service.cluster.context.data.clone();
    let signing_with_new = blocking(move || {
        let signing = rotation::signing(&data)?;
        let is_new = rotation::waiting(&data).is_ok_and(|staged| staged == signing);
        Ok::<_, PkiError>(is_new.then(|| hex::encode(signing)))
    });

    match signing_with_new.await?? {
        Some(own) if operation.authority.as_ref() != Some(&own) => {
            Err(RollingStepError::SignsWithOtherCa(service.node().to_owned()).into())
        }
        _ => Ok(()),
    }
}

/// Rejects a step of a CA rotation that would invalidate certificates that are still in use.
///
/// # Errors
/// Fails if this server has not completed the previous step, or has a different new CA.
pub(super) async fn check_rotation_step(
    service: &RollingService,
    operation: &RollingOperation,
) -> Result<(), AppError> {
    match operation.act {
        RollingAction::TrustCa => return check_not_signing_yet(service, operation).await,
        RollingAction::SignWithCa | RollingAction::DropOldCa => {}
        _ => return Ok(()),
    }

    // Servers that have renewed their CA separately have different certificates for the same key.
    if operation.authority_key.is_some() && operation.authority_key == settled_ca_key(service).await? {
        return Ok(());
    }

    let data = service.cluster.context.data.clone();
    let is_last = operation.act == RollingAction::DropOldCa;
    let own = blocking(move || {
        if !is_last && !rotation::is_trusted(&data)? {
            return Err(PkiError::NotTrustedYet);
        }
        if is_last { rotation::signing(&data) } else { rotation::signing_next(&data) }
    });
    if operation.authority == Some(hex::encode(own.await??)) {
        Ok(())
    } else {
        Err(RollingStepError::OtherCa(service.node().to_owned()).into())
    }
}

/// Rejects a change to or from an imported CA while another server runs a version that trusts the whole chain.
pub(super) async fn check_versions(service: &RollingService, operation: &RollingOperation) -> Result<(), AppError> {
    let data = service.cluster.context.data.clone();
    let changes_trust = matches!(operation.act, RollingAction::TrustCa | RollingAction::DropOldCa);
    if !changes_trust || !blocking(move || rotation::has_imported_ca(&data)).await?? {
        return Ok(());
    }

    for server in operation.servers.iter().filter(|server| server.node != service.node()) {
        let url = &server.control_url;
        let asked = async { service.cluster.connect(url).await?.get(endpoints::OWN_STATUS).await };
        if !with_timeout(REQUEST_TIMEOUT, url, asked).await?.limits_trust {
            return Err(RollingError::TrustsWholeChain(server.node.clone()).into());
        }
    }
    Ok(())
}

/// Fetches the pending CAs from the server that started the operation, and trusts them in addition to the old CAs.
pub(super) async fn trust_new_cas(
    service: &RollingService,
    operation: &RollingOperation,
    permit: &DisruptionPermit,
) -> Result<(), AppError> {
    let data = service.cluster.context.data.clone();
    if operation.ordered_on != service.node() {
        let bundle = fetch_ca_bundle(service, operation, endpoints::PENDING_CAS).await?;
        let data = data.clone();
        let names = service.cluster.context.config.certificate_names();
        // A CA's name constraints may allow the names of the first server, but not the names of this server.
        blocking(move || bundle.check(&names).and_then(|()| rotation::keep(&data, &bundle))).await??;
        check_versions(service, operation).await?;
    }
    faults::point("rotation::trust").map_err(system_error("trust the new CAs"))?;
    permit.hand_over_leadership().await?;
    let is_new = blocking(move || rotation::trust(&data)).await??;
    reload_certificates(service, is_new).await?;
    reseal_if_last_server(service, operation).await
}

/// Reissues this server's certificates from the new CAs.
pub(super) async fn sign_with_new_cas(service: &RollingService, operation: &RollingOperation) -> Result<(), AppError> {
    let data = service.cluster.context.data.clone();
    let names = service.cluster.context.config.certificate_names();
    faults::point("rotation::sign").map_err(system_error("sign with the new CAs"))?;
    blocking(move || {
        rotation::sign(&data)?;
        quorate_pki::ensure(&data, &names, CaSource::MustExist, EtcdState::Running)
    })
    .await??;
    reload_certificates(service, false).await?;
    reseal_if_last_server(service, operation).await
}

/// Stops trusting the old CAs.
pub(super) async fn drop_old_cas(
    service: &RollingService,
    operation: &RollingOperation,
    permit: &DisruptionPermit,
) -> Result<(), AppError> {
    faults::point("rotation::drop").map_err(system_error("stop trusting the old CAs"))?;
    permit.hand_over_leadership().await?;
    let data = service.cluster.context.data.clone();
    let is_new = blocking(move || rotation::drop_old(&data)).await??;
    reload_certificates(service, is_new).await?;
    reseal_if_last_server(service, operation).await
}

/// Reissues all of this server's certificates with new keys. etcd is stopped in the meantime, because it reads a key
/// and its certificate separately and could get a mismatched pair.
pub(super) async fn renew(
    service: &Arc<RollingService>,
    operation: &RollingOperation,
    permit: &DisruptionPermit,
) -> Result<(), AppError> {
    let context = &service.cluster.context;
    let shared = if operation.ordered_on == service.node() {
        None
    } else {
        Some(fetch_ca_bundle(service, operation, endpoints::BOOTSTRAP).await?)
    };

    permit.hand_over_leadership().await?;
    let before = context.child.borrow().generation;
    service.handle.stop().await?;

    let data = context.data.clone();
    let names = context.config.certificate_names();
    let renewed = blocking(move || -> Result<(), AppError> {
        faults::point("rotation::renew").map_err(system_error("renew the certificates"))?;
        quorate_pki::renew_leaves(&data, &names, shared.as_ref())?;
        Ok(())
    })
    .await;

    // Restart etcd even if the renewal failed. Any missing certificate is created at the next start.
    let restarted = service.handle.restart(None).await;
    // Report a failed renewal first and without waiting, because it may be the reason why etcd does not come back.
    renewed??;
    restarted?;

    wait_for_restarted_etcd(service, before).await?;
    reload_certificates(service, false).await
}

/// Fetches sealed CAs from the server that started the operation, and opens them with the token.
async fn fetch_ca_bundle(
    service: &RollingService,
    operation: &RollingOperation,
    endpoint: Post<(), BootstrapResponse>,
) -> Result<CaBundle, AppError> {
    let ordered_on = operation.servers.iter().find(|server| server.node == operation.ordered_on);
    let url = ordered_on.map(|server| server.control_url.clone()).ok_or(RollingStepError::Unordered)?;
    let asked = async { service.cluster.connect(&url).await?.post(endpoint, &()).await };
    let BootstrapResponse { seal } = with_timeout(REQUEST_TIMEOUT, &url, asked).await?;
    let password = service.cluster.context.token.password();
    Ok(blocking(move || seal.open(password.reveal())).await??)
}

/// Has the launcher reread the certificates. If the trusted CAs have changed, the launcher restarts etcd, and this
/// waits until etcd is serving again.
async fn reload_certificates(service: &RollingService, are_authorities_new: bool) -> Result<(), AppError> {
    let before = service.cluster.context.child.borrow().generation;
    service.commands.send(LauncherCommand::CheckCertificates).await.map_err(|_| RollingStepError::Stopping)?;
    if are_authorities_new { wait_for_restarted_etcd(service, before).await } else { Ok(()) }
}

/// Waits until an etcd process that is newer than generation `before` is serving.
async fn wait_for_restarted_etcd(service: &RollingService, before: u64) -> Result<(), AppError> {
    let mut child = service.cluster.context.child.clone();
    let is_over = child.wait_for(|child| {
        let is_back = child.generation > before && child.state == ChildState::Running(RaftRole::Voter);
        is_back || child.state == ChildState::Failed
    });
    let max_start = timeout::scaled(START_TIMEOUT, datastore::file_size(&service.cluster.context.data));
    match tokio::time::timeout(max_start, is_over).await {
        Ok(Ok(child)) if child.state != ChildState::Failed => Ok(()),
        Ok(Err(_)) => Err(RollingStepError::Stopping.into()),
        _ => Err(RollingStepError::NotBack.into()),
    }
}

/// Reseals the CAs if this is the last server of the operation, so that etcd and new snapshots contain the current CAs.
async fn reseal_if_last_server(service: &RollingService, operation: &RollingOperation) -> Result<(), AppError> {
    if operation.servers.last().is_some_and(|last| last.node == service.node()) {
        token::seal_again(&service.tokens).await?;
    }
    Ok(())
}
