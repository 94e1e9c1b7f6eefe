//! Maps URLs to dashboard pages, and adds security headers to every response. Every route except the style sheet and
//! the script requires a session.

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Extension, Router};

use super::context::DashboardContext;
use super::sessions::{self, BrowserSession, MAX_FORM_BYTES};
use super::{
    document, key_copy, key_detail, key_list, overview, restore, schedule, snapshot_detail, snapshot_list, space,
    timeline,
};

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("page.js");
/// The Content Security Policy. It allows only the dashboard's own script and style sheet, and forbids framing.
const CSP: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Builds the router for all pages, under the base path of the session manager.
pub fn router(dashboard: &Arc<DashboardContext>) -> Router {
    let at = |page: &str| format!("{}/{page}", dashboard.sessions.base());
    let pages = Router::new()
        .route(&at(""), get(overview::page))
        .route(&at("snapshots"), get(snapshot_list::page).post(snapshot_list::save))
        .route(&at("snapshot"), get(snapshot_detail::page).post(snapshot_detail::submit))
        .route(&at("timeline"), get(timeline::page))
        .route(&at("download"), get(snapshot_detail::download))
        .route(&at("keys"), get(key_list::page))
        .route(&at("key"), get(key_detail::page))
        .route(&at("copy-back"), get(key_copy::page).post(key_copy::submit))
        .route(&at("restore"), get(restore::page).post(restore::submit))
        .route(&at("recurring"), get(schedule::page).post(schedule::submit))
        .route(&at("space"), get(space::page).post(space::submit))
        .route(&at("sign-out"), post(sign_out))
        .route(&at("{*other}"), any(overview::not_found))
        .route_layer(from_fn_with_state(dashboard.sessions.clone(), sessions::require_session));

    Router::new()
        .route(&at("style.css"), get(|| async { static_file("text/css", STYLE) }))
        .route(&at("page.js"), get(|| async { static_file("text/javascript", SCRIPT) }))
        .merge(pages)
        .route_layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .route_layer(map_response(add_security_headers))
        .with_state(dashboard.clone())
}

async fn sign_out(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
) -> Response {
    dashboard.sessions.end_session(&session);
    document::standalone_page("You are signed out.", dashboard.sessions.sign_out_hint()).into_response()
}

fn static_file(kind: &'static str, text: &'static str) -> Response {
    let headers = [(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-cache")];
    (headers, text).into_response()
}

/// Adds the security and caching headers to a response.
async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(CSP));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // Allow same-origin referrers, because browsers would otherwise not report the origin of a form.
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}
