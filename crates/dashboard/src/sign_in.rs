//! Handles sign-in for a dashboard that a server hosts. The cluster's token gives full access, and the optional
//! password gives read-only access.

use std::path::PathBuf;
use std::sync::Arc;

use maud::html;
use quorate_api::session::{RemoteAccess, RemoteSession};
use quorate_base::job::blocking;
use quorate_base::secret::Secret;
use quorate_config::dashboard_password;
use quorate_pki::token;
use quorate_pki::token_holder::CurrentToken;

use super::document::{HtmlResponse, document};

/// The form field for the token or the password.
pub const SECRET_FIELD: &str = "secret";

/// Checks credentials, and renders the sign-in page.
#[derive(Debug)]
pub struct SignIn {
    /// Provides the token, and limits failed attempts in the same way as for other remote clients.
    pub access: Arc<RemoteAccess>,
    /// The file with the read-only password. It is read on every use, so that a change takes effect immediately.
    pub password_file: Option<PathBuf>,
    pub node: String,
}

/// The credential that a browser has signed in with. The session ends when that credential is replaced.
#[derive(Clone, Debug)]
pub enum SignInCredential {
    Token(Arc<CurrentToken>),
    Password(Secret),
}

/// The reason why a sign-in was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignInError {
    /// The input is neither the token nor the password.
    Wrong,
    /// The client's address has made too many failed attempts.
    TooMany,
}

impl SignIn {
    /// Checks the token or password that a client has entered.
    ///
    /// # Errors
    /// Fails if the input is neither the token nor the password, or if the client's address has made too many failed
    /// attempts.
    pub async fn check(&self, client: &RemoteSession, given: &str) -> Result<SignInCredential, SignInError> {
        if self.access.is_blocked(client.peer) {
            return Err(SignInError::TooMany);
        }
        let present = self.access.token.current();
        if !present.is_revoked() && token::parse(given).is_ok_and(|parts| present.password().is_same(parts.password)) {
            return Ok(SignInCredential::Token(present));
        }
        match self.read_password().await {
            Some(password) if password.is_same(given) => Ok(SignInCredential::Password(password)),
            _ => {
                self.access.record_failure(client.peer);
                Err(SignInError::Wrong)
            }
        }
    }

    /// Checks whether a credential is still the current token or password.
    pub async fn is_current(&self, shown: &SignInCredential) -> bool {
        match shown {
            SignInCredential::Token(token) => !token.is_revoked() && token.password() == self.access.token.password(),
            SignInCredential::Password(password) => self.read_password().await.as_ref() == Some(password),
        }
    }

    /// Reads the password. Returns `None` if none is configured. An empty or unreadable file is logged and also yields
    /// `None`, so that it can never let a browser in without a password.
    async fn read_password(&self) -> Option<Secret> {
        let path = self.password_file.clone()?;
        let read = blocking(move || dashboard_password::read(&path).map_err(|error| (path, error))).await.ok()?;
        let refused = |(path, error): (PathBuf, _)| {
            tracing::warn!(path = %path.display(), %error, "cannot read the dashboard password");
        };
        read.map_err(refused).ok()
    }

    /// Renders the sign-in page, with the reason why the previous attempt failed.
    pub fn page(&self, refusal: Option<SignInError>) -> HtmlResponse {
        let why = refusal.map(|refusal| match refusal {
            SignInError::Wrong => "Incorrect token or password.",
            SignInError::TooMany => "Too many failed attempts from your address. Try again in a minute.",
        });
        let has_password = self.password_file.is_some();
        let name = if has_password { "Token or password" } else { "Token" };

        document(
            "Sign in",
            &html! {
                body { main id="content" {
                    form.alone.stack method="post" {
                        h1 { "Sign in to quorate on " (self.node) }
                        @if let Some(why) = why { p.is.broken id="failed" role="alert" { (why) } }
                        div.typed {
                            label for="secret" { (name) }
                            input id="secret" name=(SECRET_FIELD) type="password" required autofocus autocomplete="current-password"
                                aria-describedby="secret-note";
                        }
                        button.first { "Sign in" }
                        p.note id="secret-note" {
                            "The token gives full access. To print it, run " code { "quorate token show" } " on a server."
                            @if has_password { " The password gives read-only access." }
                            " A session ends after a day, or when the server restarts."
                        }
                    }
                } }
            },
        )
    }
}
