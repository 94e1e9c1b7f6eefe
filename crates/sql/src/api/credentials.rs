//! Determines who is making a call, from its token or from the certificate of its connection.

use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use quorate_base::clock;
use tonic::Request;
use tonic::metadata::MetadataMap;

use super::ApiServer;
use super::connections::ConnectionOrigin;
use crate::auth::AuthError;
use crate::auth::access::Caller;

/// The gRPC metadata keys that may carry a token, in order of precedence.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];
/// The HTTP headers that may carry a token to the JSON gateway, in order of precedence.
const GATEWAY_TOKEN_HEADERS: [&str; 3] = ["grpc-metadata-token", "authorization", "grpc-metadata-authorization"];
/// The header that marks a request from a password URL. A client that sets it itself only restricts its own request.
const MUST_LOG_IN_HEADER: &str = "quorate-must-log-in";

/// Makes a request fail without a valid token, even if authentication is disabled by the time that it is evaluated.
pub fn require_login(headers: &mut HeaderMap) {
    headers.insert(MUST_LOG_IN_HEADER, HeaderValue::from_static("1"));
}

/// What a client has presented to prove its identity.
#[derive(Clone, Debug)]
pub enum Credentials {
    None,
    /// The token, if there is one, of a client that must log in.
    Required(Option<Bytes>),
    /// The common name of a verified certificate.
    Certificate(Bytes),
    Token(Bytes),
    /// An identity that was verified when a longer call began.
    Verified(Caller),
}

impl Credentials {
    /// Extracts the credentials of a call. As in etcd, a token takes precedence over the certificate, even if the token
    /// is invalid.
    pub fn of<T>(request: &Request<T>) -> Self {
        let token = TOKEN_KEYS.iter().find_map(|key| request.metadata().get(*key)).map(|value| {
            let value = value.as_encoded_bytes();
            Bytes::copy_from_slice(value.strip_prefix(b"Bearer ").unwrap_or(value))
        });
        if request.metadata().contains_key(MUST_LOG_IN_HEADER) {
            return Self::Required(token);
        }
        if let Some(token) = token {
            return Self::Token(token);
        }
        let name = request.extensions().get::<ConnectionOrigin>().and_then(ConnectionOrigin::common_name);
        name.cloned().map_or(Self::None, Self::Certificate)
    }
}

/// Wraps a message from the JSON gateway in a request that carries the token from `headers`. As in etcd, a certificate
/// never identifies a caller of the gateway.
pub fn gateway_request<T>(headers: &HeaderMap, message: T) -> Request<T> {
    let token: Option<&HeaderValue> = GATEWAY_TOKEN_HEADERS.iter().find_map(|name| headers.get(*name));
    let mut metadata = HeaderMap::new();
    if let Some(token) = token {
        metadata.insert(TOKEN_KEYS[0], token.clone());
    }
    if headers.contains_key(MUST_LOG_IN_HEADER) {
        require_login(&mut metadata);
    }
    Request::from_parts(MetadataMap::from_headers(metadata), tonic::Extensions::default(), message)
}

impl ApiServer {
    /// Returns the identity that the credentials prove. Verifying a token also keeps it from expiring.
    pub(super) fn identify(&self, credentials: &Credentials) -> Caller {
        let verify = |token| self.tokens.verify(token, clock::unix_seconds(clock::now()));
        match credentials {
            Credentials::None => Caller::Anonymous,
            Credentials::Certificate(name) => Caller::Certificate(name.clone()),
            Credentials::Token(token) => verify(token),
            Credentials::Verified(caller) => caller.clone(),
            Credentials::Required(None) => Caller::Rejected(AuthError::UserEmpty),
            Credentials::Required(Some(token)) => match verify(token) {
                Caller::InvalidToken => Caller::Rejected(AuthError::InvalidToken),
                caller => caller,
            },
        }
    }

    /// Returns the identity of the client that sent `request`.
    pub(super) fn caller<T>(&self, request: &Request<T>) -> Caller {
        self.identify(&Credentials::of(request))
    }

    /// Splits a request into the identity of its sender and its message.
    pub(super) fn open<T>(&self, request: Request<T>) -> (Caller, T) {
        (self.caller(&request), request.into_inner())
    }
}
