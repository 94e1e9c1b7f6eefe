//! Sends one GET request to `heartbeat-url`, directly or through the proxy from the environment.
//!
//! It trusts the system's CAs, never follows a redirect, and only reads a short body. Its errors contain no
//! part of the URL.

use std::error::Error;
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::header::{AUTHORIZATION, CONNECTION, HOST, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Request, StatusCode};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use quorate_base::error::{causes, diagnostic};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_config::HeartbeatUrl;
use quorate_snapshot::store::s3::proxy::environment_proxy;
use rustls::{ClientConfig, RootCertStore};
use tower::ServiceExt as _;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_BODY_BYTES: usize = 64;
/// Healthchecks.io answers with the status 200 even if it has ignored the request.
const DISGUISED_STATUSES: [(&[u8], StatusCode); 2] =
    [(b"OK (not found)", StatusCode::NOT_FOUND), (b"OK (rate limited)", StatusCode::TOO_MANY_REQUESTS)];

type BoxError = Box<dyn Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub(super) enum HeartbeatError {
    #[error("cannot reach heartbeat-url: {0}")]
    Unreachable(String),
    #[error("heartbeat-url did not respond within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("heartbeat-url returned {0}")]
    Status(StatusCode),
}

diagnostic! { HeartbeatError {
    Self::Status(_) => HeartbeatFailed("compare heartbeat-url with the URL in the monitor. Redirects are not followed"),
    _ => HeartbeatFailed("check the network, the monitor's certificate, HTTPS_PROXY and NO_PROXY"),
}}

/// Requests `url`, and succeeds if the response has a 2xx status.
pub(super) async fn get(url: &HeartbeatUrl) -> Result<(), HeartbeatError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, fetch_status(url)).await {
        Ok(Ok(status)) if status.is_success() => Ok(()),
        Ok(Ok(status)) => Err(HeartbeatError::Status(status)),
        Ok(Err(error)) => Err(HeartbeatError::Unreachable(describe(&*error, url))),
        Err(_) => Err(HeartbeatError::Timeout),
    }
}

/// Returns the root cause of `error` without the host name, which a TLS error may contain.
fn describe(error: &(dyn Error + 'static), url: &HeartbeatUrl) -> String {
    let cause = causes(error).last().unwrap_or(error).to_string();
    let host = url.reveal().host().unwrap_or_default().trim_matches(['[', ']']);
    escape_control(&cause.replace(host, "***").replace(&host.to_lowercase(), "***"))
}

async fn fetch_status(url: &HeartbeatUrl) -> Result<StatusCode, BoxError> {
    let uri = url.reveal();
    let is_tls = uri.scheme_str() == Some("https");
    let proxy = environment_proxy(uri);

    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let https = HttpsConnectorBuilder::new().with_tls_config(tls_config(is_tls).await?).https_or_http().enable_http1();

    let mut request = Request::get(uri.path_and_query().map_or("/", PathAndQuery::as_str))
        .header(HOST, uri.authority().map_or("", Authority::as_str))
        .header(USER_AGENT, concat!("quorate/", env!("CARGO_PKG_VERSION")))
        .header(CONNECTION, "close");
    if let Some(authorization) = url.authorization() {
        request = request.header(AUTHORIZATION, authorization.reveal());
    }

    let stream = match proxy {
        None => https.wrap_connector(tcp).oneshot(uri.clone()).await?,
        Some(proxy) if is_tls => {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
            if let Some(login) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(login.clone());
            }
            https.wrap_connector(tunnel).oneshot(uri.clone()).await?
        }
        // Proxies usually allow tunnels only to port 443, so they get a plain request with the whole URL.
        Some(proxy) => {
            request = request.uri(uri.clone());
            if let Some(login) = proxy.basic_auth() {
                request = request.header(PROXY_AUTHORIZATION, login.clone());
            }
            https.wrap_connector(tcp).oneshot(proxy.uri().clone()).await?
        }
    };

    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    let response = sender.send_request(request.body(String::new())?);

    // The connection runs in this future, so that the timeout closes it too. Its errors also fail the response.
    let connection = async move {
        let _ = connection.await;
        std::future::pending().await
    };

    let status = async {
        let (head, body) = response.await?.into_parts();
        let body = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, MAX_BODY_BYTES).collect()).await;
        let body = body.ok().and_then(Result::ok).unwrap_or_default().to_bytes();
        let disguised = DISGUISED_STATUSES.iter().find(|(text, _)| body.trim_ascii().eq_ignore_ascii_case(text));
        Ok(disguised.map_or(head.status, |(_, status)| *status))
    };

    tokio::select! {
        status = status => status,
        never = connection => never,
    }
}

/// Reads the system's CAs for each request, so that a new CA needs no restart.
async fn tls_config(needs_roots: bool) -> Result<ClientConfig, BoxError> {
    let mut roots = RootCertStore::empty();
    if needs_roots {
        roots.add_parsable_certificates(blocking(|| rustls_native_certs::load_native_certs().certs).await?);
    }
    let config =
        ClientConfig::builder_with_provider(quorate_pki::tls::provider()).with_safe_default_protocol_versions()?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_monitor_times_out() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/secret", listener.local_addr().unwrap()).parse().unwrap();
        assert!(matches!(get(&url).await, Err(HeartbeatError::Timeout)));
    }

    #[tokio::test]
    async fn unknown_check_is_a_failure_despite_its_status() {
        use std::io::{BufRead as _, Write as _};
        for (body, is_received) in [("OK", true), ("OK (not found)\n", false), (&"long".repeat(99), true)] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}/check", listener.local_addr().unwrap()).parse().unwrap();
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            std::thread::spawn(move || {
                let mut stream = listener.accept().unwrap().0;
                std::io::BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                stream.write_all(response.as_bytes()).unwrap();
            });
            assert_eq!(get(&url).await.is_ok(), is_received, "{body}");
        }
    }

    #[test]
    fn errors_do_not_show_the_host() {
        let error = std::io::Error::other("certificate not valid for name \"secret.example.com\"");
        let text = describe(&error, &"https://Secret.example.com/a".parse().unwrap());
        assert!(!text.contains("example"), "{text}");
    }
}
