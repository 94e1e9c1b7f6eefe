//! Rotates the token on this server, in etcd, and on every reachable server.
//!
//! The etcd transaction is the commit point. Before it, the new password is only stored in `server/token.json`. After
//! it, this server updates `server/token`, either immediately or at its next start. The other servers do so when they
//! are notified, or when they ask for the new token.

use std::sync::Arc;

use quorate_api::endpoints;
use quorate_api::token::{AdoptPasswordRequest, NotifiedServer, RotateTokenResponse};
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_base::faults;
use quorate_base::job::{WorkerPanicked, blocking};
use quorate_base::secret::Secret;
use quorate_config::encryption::EncryptionMode;
use quorate_etcd::client::MemberHealth;
use quorate_pki::bootstrap::BOOTSTRAP_KEY_PREFIX;
use quorate_pki::token_holder::TokenHolder;
use quorate_pki::token_state::{PendingRotation, TokenState};
use quorate_plan::bootstrap;
use quorate_plan::bootstrap::BootstrapAction;
use quorate_plan::membership::ListedMember;
use quorate_snapshot::protection::keyring;

use crate::cluster::roster;
use crate::token::check::{
    TOKEN_REQUEST_TIMEOUT, apply_rotation, load_state, password_opens_record, publish_seal, reconcile, seal_new_record,
    write_state,
};
use crate::token::error::TokenError;
use crate::token::record::{RecordVerifier, record_key};
use crate::token::replaced_seals;
use crate::token::service::TokenService;

/// Rotates the token to `given`, which is a password or a complete token of this cluster, or to a random password if it
/// is `None`. Once started, the rotation continues even if the client disconnects.
///
/// # Errors
/// Fails if etcd is not healthy or a file cannot be written. The old token then remains valid, unless the error states
/// otherwise.
pub async fn rotate(service: Arc<TokenService>, given: Option<Secret>) -> Result<RotateTokenResponse, TokenError> {
    let task = tokio::spawn(async move {
        let is_supplied = given.is_some();
        let servers = if service.context.external.is_some() {
            rotate_without_etcd(&service, given).await.map(|()| Vec::new())?
        } else {
            let (password, facts) = Box::pin(rotate_here(&service, given)).await?;
            notify_other_servers(&service, &facts, &password, is_supplied).await
        };
        Ok(RotateTokenResponse {
            is_configured: service.context.config.token.is_some(),
            servers,
            key_file_failure: None,
            encrypts_backups: keyring::settings().mode == EncryptionMode::Token,
        })
    });
    task.await.map_err(|_| WorkerPanicked)?
}

/// Returns the password to rotate to, after checking that it is acceptable.
async fn choose_password(service: &TokenService, given: Option<Secret>) -> Result<Secret, TokenError> {
    let data = service.context.data.clone();
    let is_supplied = given.is_some();
    let password = blocking(move || quorate_pki::token::password_for(&data, given.as_ref())).await??;
    if password == service.context.token.password() {
        return Err(TokenError::Unchanged);
    }
    let strength = quorate_pki::strength::PasswordStrength::of(&password);
    if strength.is_weak() && keyring::settings().mode == EncryptionMode::Token {
        return Err(TokenError::TooWeakForBackups);
    }
    if is_supplied {
        service.context.copied_tokens.record(password.clone()).await;
    }
    Ok(password)
}

/// Rotates the token of a server that backs up an external etcd. No other server shares it, and nothing is in etcd.
async fn rotate_without_etcd(service: &TokenService, given: Option<Secret>) -> Result<(), TokenError> {
    let _turn = service.turn.lock().await;
    let password = choose_password(service, given).await?;
    let data = service.context.data.clone();
    let new = password.clone();
    blocking(move || quorate_pki::token::remember(&data).and_then(|()| quorate_pki::token::replace(&data, &new)))
        .await??;
    service.context.token.replace(password);
    tracing::info!(event = "token-rotated", "the token was rotated; the old token is no longer accepted");
    Ok(())
}

async fn rotate_here(service: &TokenService, given: Option<Secret>) -> Result<(Secret, MemberHealth), TokenError> {
    service.context.require_all_managed("rotate the token").await?;
    let mut opened = service.turn.lock().await;
    let facts = service.facts()?;
    let mut client = service.client().await?;

    if load_state(service).await?.pending.is_some() {
        // Resolve the earlier pending rotation before a new one overwrites it.
        match reconcile(service, &facts, &mut client, &mut opened).await {
            Ok(()) | Err(TokenError::Outdated { .. }) => {}
            Err(error) => return Err(error),
        }
    }

    let password = choose_password(service, given).await?;
    let mut trust = RecordVerifier::load(&service.context, facts.cluster_id.clone()).await?;
    let listing = trust.list(&mut client, &mut opened).await?;
    let state = load_state(service).await?;
    if bootstrap::plan(state.generation, &listing.found, false) == BootstrapAction::OutdatedCas {
        return Err(TokenError::OutdatedCas);
    }

    let newest = listing.records.iter().map(|(_, record)| record.generation).max().unwrap_or(0);
    let generation = newest.max(state.generation).max(state.replaced_by.unwrap_or(0)).saturating_add(1);

    // Seal the record with the new token.
    trust.token = TokenHolder::new(password.clone())?.current();
    let record = seal_new_record(&service.context, &trust, generation).await?;
    let pending = PendingRotation::new(generation, record.seal.id(), &password);

    replaced_seals::record(service).await;
    faults::point("token::begun").map_err(system_error("start the token rotation"))?;
    write_state(service, TokenState { pending: Some(pending.clone()), ..state.clone() }).await?;
    faults::point("token::journalled").map_err(system_error("store the new token in etcd"))?;

    match client
        .keep_one_key(BOOTSTRAP_KEY_PREFIX, &record_key(&pending.seal_id), Some(&record.encode()?), listing.revision)
        .await
    {
        Ok(true) => {}
        Ok(false) => {
            write_state(service, TokenState { pending: None, ..state }).await?;
            return Err(TokenError::Contended);
        }
        Err(why) => {
            service.check_now.notify_one();
            return Err(TokenError::Undecided(why));
        }
    }

    *opened = None;
    apply_rotation(service, pending).await?;
    publish_seal(service, Some(record.seal));
    tracing::info!(event = "token-rotated", generation, "the token was rotated; the old token is no longer accepted");

    let strength = quorate_pki::strength::PasswordStrength::of(&password);
    if strength.is_weak() {
        tracing::warn!(event = "token-weak", bits = strength.bits, "the new token is easy to guess");
    }
    Ok((password, facts))
}

/// Sends the new password to all other members concurrently, and returns the result for each. The result also lists the
/// stopped servers of a shared database.
async fn notify_other_servers(
    service: &Arc<TokenService>,
    facts: &MemberHealth,
    password: &Secret,
    is_supplied: bool,
) -> Vec<NotifiedServer> {
    // List the members again, so that a server that has just left neither gets the token nor appears in the result.
    let members = service.cluster.current_members(facts).await.unwrap_or_else(|_| facts.member_list.clone());
    let stopped = roster::stopped_nodes(&service.context, &members).await.unwrap_or_else(|error| {
        quorate_base::log_failure!(warn, ErrorReport::of(&error), "cannot list the servers that are not running");
        Vec::new()
    });
    let others: Vec<ListedMember> = members.into_iter().filter(|member| member.id != facts.member_id).collect();

    // Each recipient verifies the password against the record in etcd, unless it already has that password.
    let request = AdoptPasswordRequest { password: password.reveal().to_owned(), is_supplied };
    let answers = service
        .cluster
        .post_to_members(others.iter(), endpoints::ADOPT_PASSWORD, &request, TOKEN_REQUEST_TIMEOUT)
        .await;

    let notified = |member: ListedMember| NotifiedServer {
        node: service.cluster.context.node_of(&member),
        failure: match &answers {
            Ok(answers) => answers.get(&member.id).and_then(|answer| answer.as_ref().err()).map(AppError::to_report),
            Err(why) => Some(why.to_report()),
        },
        name: if member.name.is_empty() { member.peer_urls.join(",") } else { member.name },
    };

    let mut servers: Vec<NotifiedServer> = others.into_iter().map(notified).collect();
    let not_running = || Some(ErrorReport::of(&TokenError::NotRunning));
    servers.extend(stopped.into_iter().map(|node| NotifiedServer { name: node.clone(), node, failure: not_running() }));
    servers.sort_by(|left, right| left.name.cmp(&right.name));

    for NotifiedServer { name, failure, .. } in &servers {
        if let Some(why) = failure {
            quorate_base::log_failure!(warn, why.clone(), server = name, "a server does not have the new token yet");
        }
    }
    servers
}

/// Adopts a password from another server, provided that it opens the newest record in etcd. Adopting the current
/// password again changes nothing.
///
/// # Errors
/// Returns [`TokenError::NotPresent`] for any other password.
pub async fn adopt(service: &TokenService, password: Secret) -> Result<(), TokenError> {
    let mut opened = service.turn.lock().await;
    if password == service.context.token.password() {
        return Ok(());
    }

    let facts = service.facts()?;
    let mut client = service.client().await?;
    let trust = RecordVerifier::load(&service.context, facts.cluster_id.clone()).await?;
    let listing = trust.list(&mut client, &mut opened).await?;
    let state = load_state(service).await?;

    let newest = listing.records.iter().map(|(_, record)| record).max_by_key(|record| record.generation);
    let Some(record) = newest.filter(|record| record.generation >= state.generation) else {
        return Err(TokenError::NotPresent);
    };
    if !password_opens_record(record, &password).await? {
        return Err(TokenError::NotPresent);
    }

    let rotation = PendingRotation::new(record.generation, record.seal.id(), &password);
    let generation = record.generation;
    let seal = record.seal.clone();
    *opened = None;
    apply_rotation(service, rotation).await?;
    publish_seal(service, Some(seal));

    tracing::info!(event = "token-learned", generation, "received the new token from the server that rotated it");
    Ok(())
}
