//! Handles the public routes of the remote listener (`/ping`, `/cacerts`, `/v1/auth` and `/v1/auth/proof`), and the
//! token routes under `/v1/token`.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use quorate_api::endpoint::TextReply;
use quorate_api::session::{ExpectedProof, PendingChallenge, RemoteAccess, RemoteSession};
use quorate_api::token::{
    AdoptPasswordRequest, AuthChallenge, AuthProof, AuthRequest, PasswordResponse, RotateTokenRequest,
    RotateTokenResponse, TokenResponse,
};
use quorate_base::error::{AppError, ErrorReport, diagnostic, verbatim};
use quorate_base::job::blocking;
use quorate_base::random;
use quorate_base::secret::Secret;
use quorate_pki::proof::ProverRole;
use quorate_pki::{PkiError, proof};
use quorate_services::snapshots::key_files;
use quorate_services::state::ServerState;
use quorate_services::token;
use quorate_services::token::TokenError;

use crate::http::route::{JsonResponse, Reply, StreamResponse};
use crate::http::routes::stream;
use crate::http::routes::stream::{JsonBody, LenientBody, OnDisconnect};

#[derive(Debug, thiserror::Error)]
enum AuthError {
    #[error("the token does not match this cluster")]
    WrongToken,
    #[error("too many failed authentication attempts from this address")]
    TooMany,
    #[error("the request is malformed")]
    Malformed,
    #[error("this server has no CA yet, because it is not part of a cluster")]
    NoAuthority,
    #[error("cannot check the token")]
    Failed(#[source] PkiError),
}

diagnostic! { AuthError [Failed] {
    Self::WrongToken => WrongToken(verbatim("use the cluster's current token, which changes with each rotation. To \
         print it, run this on any of its servers: quorate token show")),
    Self::TooMany => TooManyAttempts("wait a minute, then retry with the correct token"),
    Self::Malformed => RequestRefused,
    Self::NoAuthority => CaMissing,
}}

impl AuthError {
    fn to_response<Kind>(&self) -> Reply<Kind> {
        let status = match self {
            Self::WrongToken => StatusCode::UNAUTHORIZED,
            Self::TooMany => StatusCode::TOO_MANY_REQUESTS,
            Self::Malformed => StatusCode::BAD_REQUEST,
            Self::NoAuthority => StatusCode::NOT_FOUND,
            Self::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Reply::new(stream::error_response(status, &ErrorReport::of(self)))
    }
}

/// `GET /ping`: checks connectivity.
pub async fn ping() -> Reply<TextReply> {
    Reply::new("pong\n")
}

/// `GET /cacerts`: returns the server CA in PEM format.
pub async fn ca_certificate(State(access): State<Arc<RemoteAccess>>) -> Reply<TextReply> {
    let path = access.authority.clone();
    match blocking(move || std::fs::read(path)).await {
        Ok(Ok(pem)) => Reply::new(pem),
        _ => AuthError::NoAuthority.to_response(),
    }
}

/// `POST /v1/auth`: returns a challenge, as the first step of a proof of the token.
pub async fn challenge(
    State(access): State<Arc<RemoteAccess>>,
    Extension(session): Extension<Arc<RemoteSession>>,
    LenientBody(request): LenientBody<AuthRequest>,
) -> JsonResponse<AuthChallenge> {
    if access.is_blocked(session.peer) {
        return AuthError::TooMany.to_response();
    }
    let Some(AuthRequest { client_nonce }) = request else {
        return AuthError::Malformed.to_response();
    };

    let server_nonce = match random::random_bytes() {
        Ok(nonce) => nonce,
        Err(error) => return AuthError::Failed(PkiError::Random(error)).to_response(),
    };

    let cluster_id = access.cluster_id.borrow().clone();
    let token = access.token.current();
    let kdf = token.parameters();
    session.set_challenge(PendingChallenge { client_nonce, server_nonce, cluster_id: cluster_id.clone(), token });

    stream::respond(Ok(AuthChallenge {
        server_nonce,
        kdf,
        cluster_id,
        instance: access.instance.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
    }))
}

/// `POST /v1/auth/proof`: checks the client's proof. On success, it authenticates the connection and returns the
/// server's own proof.
pub async fn prove(
    State(access): State<Arc<RemoteAccess>>,
    Extension(session): Extension<Arc<RemoteSession>>,
    LenientBody(request): LenientBody<AuthProof>,
) -> JsonResponse<AuthProof> {
    if access.is_blocked(session.peer) {
        return AuthError::TooMany.to_response();
    }

    let expected = session.take_expected_proof();
    let Some(AuthProof { proof: theirs }) = request else {
        return AuthError::Malformed.to_response();
    };
    let Some(ExpectedProof { token, transcript }) = expected else {
        return AuthError::Malformed.to_response();
    };

    let checked = async {
        let key = token.key().await?;
        let is_right = proof::verify(ProverRole::Client, &key, &transcript, &theirs)? && !token.is_revoked();
        let ours = if is_right { Some(proof::prove(ProverRole::Server, &key, &transcript)?) } else { None };
        Ok::<_, PkiError>(ours)
    };

    match checked.await {
        Ok(Some(ours)) => {
            session.record_proof(token);
            stream::respond(Ok(AuthProof { proof: ours }))
        }
        Ok(None) => {
            access.record_failure(session.peer);
            AuthError::WrongToken.to_response()
        }
        Err(error) => AuthError::Failed(error).to_response(),
    }
}

// The routes below handle the cluster's token. `show_token` and `rotate` are for root on this node, and `adopt` and
// `share_password` are for the launchers of other servers.

const ON_DISCONNECT: OnDisconnect =
    OnDisconnect { gone: "the token rotation continues", stopping: Some(|| TokenError::Stopping.into()) };

/// `GET /v1/token`: returns the full token.
pub async fn show_token(State(state): State<Arc<ServerState>>) -> JsonResponse<TokenResponse> {
    let data = state.context.data.clone();
    let password = state.context.token.password();
    let shown = async {
        let of_token = password.clone();
        let token = blocking(move || quorate_pki::token::with_hash(&data, &of_token)).await??;
        state.context.copied_tokens.record(password).await;
        Ok(TokenResponse { token: token.reveal().to_owned() })
    };
    stream::respond(shown.await)
}

/// `POST /v1/token/rotate`: replaces the token, and notifies the other servers.
pub async fn rotate(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<RotateTokenRequest>,
) -> StreamResponse<RotateTokenResponse> {
    stream::stream_response(state, ON_DISCONNECT, |state, _| async move {
        let service = state.tokens.clone();
        key_files::learn_before_rotation(&state.snapshots).await;
        let rotated = token::rotate(service, request.token.map(Secret::new)).await?;
        let key_file_failure = key_files::publish(&state.snapshots).await.err();
        Ok::<_, AppError>(RotateTokenResponse { key_file_failure, ..rotated })
    })
}

/// `POST /v1/token/adopt`: accepts the new password from a server that has rotated the token.
pub async fn adopt(
    State(state): State<Arc<ServerState>>,
    JsonBody(AdoptPasswordRequest { password, is_supplied }): JsonBody<AdoptPasswordRequest>,
) -> JsonResponse<()> {
    let password = Secret::new(password);
    if is_supplied {
        state.context.copied_tokens.record(password.clone()).await;
    }
    stream::respond(token::adopt(&state.tokens, password).await.map_err(AppError::from))
}

/// `GET /v1/token/password`: returns the current password to a server that missed a rotation.
pub async fn share_password(State(state): State<Arc<ServerState>>) -> JsonResponse<PasswordResponse> {
    stream::respond(Ok(PasswordResponse { password: state.context.token.password().reveal().to_owned() }))
}
