//! Ensures that etcd holds exactly one bootstrap record, sealed with the current token.
//!
//! The check also finishes or abandons an interrupted rotation. If the token was rotated on another server, it gets the
//! new token from the configuration or from the other servers.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::client::with_timeout;
use quorate_api::endpoints;
use quorate_base::durable::PathContext as _;
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_base::job::blocking;
use quorate_base::random::with_jitter;
use quorate_base::secret::Secret;
use quorate_base::{faults, log_failure};
use quorate_etcd::client::{EtcdClient, MemberHealth};
use quorate_pki::CaBundle;
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord};
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::token_state::{PendingRotation, TokenState};
use quorate_plan::bootstrap;
use quorate_plan::bootstrap::BootstrapAction;
use quorate_plan::membership::ListedMember;

use crate::cluster::service::ClusterService;
use crate::context::ServerContext;
use crate::snapshots::upload_default;
use crate::token::error::TokenError;
use crate::token::record::{OpenedRecord, RecordVerifier, record_key};
use crate::token::replaced_seals;
use crate::token::service::TokenService;

/// Maximum number of attempts for a transaction that conflicts with another server's write.
const MAX_ATTEMPTS: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Takes the token lock and runs one check.
pub(super) async fn check(service: &TokenService) -> Result<(), TokenError> {
    let mut opened = service.turn.lock().await;
    let facts = service.facts()?;
    let mut client = service.client().await?;
    reconcile(service, &facts, &mut client, &mut opened).await
}

/// Runs one check while the caller holds the token lock. After a successful check, this server has no pending rotation.
pub(super) async fn reconcile(
    service: &TokenService,
    facts: &MemberHealth,
    client: &mut EtcdClient,
    opened: &mut Option<OpenedRecord>,
) -> Result<(), TokenError> {
    finish_pending(service, client).await?;

    for _ in 0..MAX_ATTEMPTS {
        let trust = RecordVerifier::load(&service.context, facts.cluster_id.clone()).await?;
        let listing = trust.list(client, opened).await?;
        upload_default::learn(
            &service.context,
            &facts.cluster_id,
            (listing.count > 0).then_some(listing.uploads_archive),
        )
        .await;

        let state = load_state(service).await?;
        let shares_database = service.context.binary.datastore.is_shared();
        let action = bootstrap::plan(state.generation, &listing.found, facts.members == 1 && !shares_database);

        // A server of a shared database can run indefinitely without any other server to get the new token from, so it
        // records that its token was replaced.
        let replaced_by = match action {
            _ if !shares_database => None,
            BootstrapAction::Outdated { generation, .. } => Some(generation),
            // The token file was updated by hand.
            BootstrapAction::Keep { generation, .. } if Some(generation) >= state.replaced_by => None,
            _ => state.replaced_by,
        };
        trust.token.set_revoked(replaced_by.is_some());
        if replaced_by != state.replaced_by {
            write_state(service, TokenState { replaced_by, ..state.clone() }).await?;
        }

        if let (Some(generation), BootstrapAction::Keep { .. } | BootstrapAction::Replace { .. }) =
            (replaced_by, &action)
        {
            // A restore has brought back an old record. Delete it, because the revoked token must not open any seal. A
            // server with the new token will store a new record.
            if listing.count > 0 {
                client.keep_one_key(BOOTSTRAP_KEY_PREFIX, &record_key("none"), None, listing.revision).await?;
            }
            publish_seal(service, None);
            return Err(TokenError::Outdated { generation, why: None });
        }

        let (mut record, is_new) = match &action {
            BootstrapAction::OutdatedCas => return Err(TokenError::OutdatedCas),
            BootstrapAction::Replace { generation } => {
                let record = seal_new_record(&service.context, &trust, *generation).await?;
                faults::point("bootstrap::sealed").map_err(system_error("store the sealed CAs"))?;
                (record, true)
            }
            BootstrapAction::Keep { key, .. } | BootstrapAction::Outdated { key, .. } => {
                let Some((_, record)) = listing.records.iter().find(|(name, _)| name == key) else { continue };
                (record.clone(), false)
            }
        };

        // The transaction of an interrupted rotation may still be in flight. Rewriting the record fences it off,
        // because it fails if the keys have changed.
        let is_fenced = state.pending.is_some();
        let is_cleaned = listing.count != 1 && !matches!(action, BootstrapAction::Outdated { .. });

        let own = *service.context.uploads_by_default.borrow();
        let default = bootstrap::UploadDefault { is_recorded: record.uploads_archive, own };
        let lacks_default = bootstrap::adds_upload_default(&action, default, !facts.alarms.is_empty());
        record.uploads_archive |= lacks_default;

        let is_rewritten = is_new || is_fenced || lacks_default;
        if is_rewritten || is_cleaned {
            let value = is_rewritten.then(|| record.encode()).transpose()?;
            let key = record_key(&record.seal.id());
            if !client.keep_one_key(BOOTSTRAP_KEY_PREFIX, &key, value.as_deref(), listing.revision).await? {
                pause_before_retry().await;
                continue;
            }
        }

        log_change(&record, is_new, listing.count);
        clear_fenced_rotation(service, is_fenced).await?;

        return match action {
            BootstrapAction::Outdated { generation, .. } => {
                fetch_rotated_token(service, facts, &record, generation, opened).await
            }
            _ => accept_stored_record(service, record.generation, record.seal).await,
        };
    }
    Err(TokenError::Contended)
}

fn log_change(record: &BootstrapRecord, is_new: bool, count: i64) {
    let seal = record.seal.id();
    let generation = record.generation;
    if is_new {
        tracing::info!(
            event = "bootstrap-stored",
            seal,
            generation,
            removed = count,
            "stored the CAs in etcd, sealed with the token"
        );
    } else if count > 1 {
        tracing::info!(
            event = "bootstrap-cleaned",
            keys = count,
            "removed extra keys stored alongside the sealed CAs in etcd"
        );
    }
}

async fn pause_before_retry() {
    tokio::time::sleep(with_jitter(RETRY_DELAY)).await;
}

/// Reads the token's generation and any pending rotation from `server/token.json`.
pub(super) async fn load_state(service: &TokenService) -> Result<TokenState, TokenError> {
    let data = service.context.data.clone();
    Ok(blocking(move || TokenState::load(&data)).await??)
}

/// Writes `server/token.json` durably.
pub(super) async fn write_state(service: &TokenService, state: TokenState) -> Result<(), TokenError> {
    let data = service.context.data.clone();
    Ok(blocking(move || state.write(&data)).await??)
}

/// Accepts the record in etcd as current, by storing its generation and publishing its seal.
async fn accept_stored_record(service: &TokenService, generation: u64, seal: SealedCaBundle) -> Result<(), TokenError> {
    let state = load_state(service).await?;
    if state.generation != generation {
        write_state(service, TokenState { generation, ..state }).await?;
    }
    publish_seal(service, Some(seal));
    Ok(())
}

/// Makes `seal` available to the other services as the seal that is stored in etcd.
pub(super) fn publish_seal(service: &TokenService, seal: Option<SealedCaBundle>) {
    service.seal.send_if_modified(|present| {
        let is_news = present.as_deref() != seal.as_ref();
        if is_news {
            *present = seal.map(Arc::new);
        }
        is_news
    });
}

/// Creates a bootstrap record that contains this server's CAs, sealed with the token in `trust`.
pub(super) async fn seal_new_record(
    context: &ServerContext,
    trust: &RecordVerifier,
    generation: u64,
) -> Result<BootstrapRecord, TokenError> {
    let key = trust.token.key().await?;
    let seal = SealedCaBundle::close(&trust.bundle, &key, &trust.token.parameters())?;
    let mut record = BootstrapRecord::new(trust.cluster_id.clone(), generation, seal, &trust.key)?;
    record.uploads_archive = *context.uploads_by_default.borrow() == Some(true);
    let password = trust.token.password();
    Ok(blocking(move || record.with_strength_of(&password)).await?)
}

/// Finishes an interrupted rotation on this server, if its record was stored in etcd.
async fn finish_pending(service: &TokenService, client: &mut EtcdClient) -> Result<(), TokenError> {
    let Some(pending) = load_state(service).await?.pending else { return Ok(()) };
    let value = client.own_value(&record_key(&pending.seal_id)).await?;
    let stored = value.and_then(|value| BootstrapRecord::seal_in(&value));
    if stored.is_some_and(|seal| seal.id() == pending.seal_id) {
        let generation = pending.generation;
        apply_rotation(service, pending).await?;
        tracing::warn!(event = "token-rotated", generation, "finished an interrupted token rotation");
    }
    Ok(())
}

/// Clears the pending rotation if it was fenced off, because it can no longer take effect.
async fn clear_fenced_rotation(service: &TokenService, is_fenced: bool) -> Result<(), TokenError> {
    if is_fenced {
        let state = load_state(service).await?;
        write_state(service, TokenState { pending: None, ..state }).await?;
        tracing::warn!(
            event = "token-rotation-undone",
            "a token rotation was interrupted before it was stored in etcd; the token is unchanged"
        );
    }
    Ok(())
}

/// Applies a rotation that is already stored in etcd to this server's token files and memory. The call is idempotent.
pub(super) async fn apply_rotation(service: &TokenService, rotation: PendingRotation) -> Result<(), TokenError> {
    let data = service.context.data.clone();
    let password = rotation.password();
    let written = {
        let password = password.clone();
        blocking(move || {
            faults::point("token::sealed").on("write", &data.token())?;
            quorate_pki::token::remember(&data)?;
            quorate_pki::token::replace(&data, &password)?;
            faults::point("token::written").on("write", &data.token_state())?;
            TokenState { generation: rotation.generation, ..TokenState::default() }.write(&data)
        })
        .await?
    };
    // Reject the old token from now on, even if the files could not be written.
    service.context.token.replace(password);
    written.map_err(TokenError::NotWritten)
}

/// Gets the new token after a rotation on another server. It tries the configured token first, and then asks each of
/// the other servers.
async fn fetch_rotated_token(
    service: &TokenService,
    facts: &MemberHealth,
    record: &BootstrapRecord,
    generation: u64,
    opened: &mut Option<OpenedRecord>,
) -> Result<(), TokenError> {
    publish_seal(service, None);

    let configured =
        service.context.config.token.as_ref().and_then(|token| quorate_pki::token::password_in(token).ok());
    if let Some(password) = configured.filter(|password| *password != service.context.token.password())
        && try_password(service, record, password, "configuration", opened).await?
    {
        return Ok(());
    }

    // Just after a start, the addresses of the other launchers may not have been read yet.
    let members = service.cluster.current_members(facts).await.unwrap_or_else(|_| facts.member_list.clone());
    let mut last = None;
    for member in members.iter().filter(|member| member.id != facts.member_id) {
        match ask_for_password(&service.cluster, member).await {
            Ok(password) => {
                if try_password(service, record, password, &member.name, opened).await? {
                    return Ok(());
                }
            }
            Err(why) => last = Some(why.to_report()),
        }
    }
    Err(TokenError::Outdated { generation, why: last })
}

/// Adopts `password` as this server's token if it opens the record, and returns whether it did. `from` names the
/// password's source for the log.
async fn try_password(
    service: &TokenService,
    record: &BootstrapRecord,
    password: Secret,
    from: &str,
    opened: &mut Option<OpenedRecord>,
) -> Result<bool, TokenError> {
    if !password_opens_record(record, &password).await? {
        return Ok(false);
    }
    let generation = record.generation;
    apply_rotation(service, PendingRotation::new(generation, record.seal.id(), &password)).await?;
    *opened = None;
    publish_seal(service, Some(record.seal.clone()));
    tracing::info!(
        event = "token-learned",
        from,
        generation,
        "received the new token, which was rotated while this server was offline"
    );
    Ok(true)
}

/// Returns true if `password` opens the record's seal.
pub(super) async fn password_opens_record(record: &BootstrapRecord, password: &Secret) -> Result<bool, TokenError> {
    let seal = record.seal.clone();
    let password = password.clone();
    match blocking(move || seal.open(password.reveal())).await? {
        Ok(_) => Ok(true),
        Err(quorate_pki::PkiError::SealClosed) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the sealed CAs for a snapshot's manifest. This is the seal from etcd, or a new seal if no check has
/// published one. On failure it logs a warning and returns `None`, because the snapshot is still useful without the
/// CAs.
pub async fn seal_for_snapshot(context: &ServerContext) -> Option<SealedCaBundle> {
    if let Some(seal) = context.seal.borrow().as_deref() {
        return Some(seal.clone());
    }
    let sealed = async {
        let data = context.data.clone();
        let token = context.token.current();
        let bundle = blocking(move || CaBundle::load(&data)).await??;
        Ok::<_, TokenError>(SealedCaBundle::close(&bundle, &*token.key().await?, &token.parameters())?)
    };
    match sealed.await {
        Ok(seal) => Some(seal),
        Err(error) => {
            log_failure!(warn, ErrorReport::of(&error), "the snapshot will not include the cluster's sealed CAs");
            None
        }
    }
}

/// Deletes the bootstrap record and triggers a check, which seals the CAs again. A regular check would keep the old
/// record as long as the CA keys are unchanged.
///
/// # Errors
/// Fails if etcd is not healthy. If the CA keys have changed, the next check replaces the record anyway.
pub async fn seal_again(service: &TokenService) -> Result<(), TokenError> {
    let opened = service.turn.lock().await;
    let mut client = service.client().await?;
    replaced_seals::record(service).await;
    for name in client.own_keys(BOOTSTRAP_KEY_PREFIX).await?.names {
        client.delete_own(&String::from_utf8_lossy(&name)).await?;
    }
    drop(opened);
    service.check_now.notify_one();
    Ok(())
}

/// Timeout for a token request to another server, including the connection. It is long because that server checks the
/// password against its etcd.
pub(super) const TOKEN_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Fetches the token password that another server is using.
async fn ask_for_password(cluster: &ClusterService, member: &ListedMember) -> Result<Secret, AppError> {
    let url = cluster.control_url_of(member)?;
    let asked = async { cluster.connect(&url).await?.get(endpoints::PASSWORD).await };
    Ok(Secret::new(with_timeout(TOKEN_REQUEST_TIMEOUT, &url, asked).await?.password))
}
