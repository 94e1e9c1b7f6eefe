//! Hosts the dashboard inside a server, if `dashboard: true` is set. It is served on the control API's port with the
//! cluster's certificate, or on a separate port if it has its own certificate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::response::Redirect;
use axum::routing::get;
use parking_lot::Mutex;
use quorate_api::client::ControlTarget;
use quorate_api::session::RemoteAccess;
use quorate_base::error::{AppError, ReportDeduplicator, diagnostic, system_error};
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_config::{DashboardCertificate, DashboardConfig};
use quorate_dashboard::{ActionRunner, DashboardContext, SessionManager, SessionStore, SignIn, router, starting_page};
use quorate_pki::SERVER_CA;
use quorate_services::context::ServerContext;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::http::remote;
use crate::http::remote::{ListenerState, ServerTls};

/// The URL prefix of the pages.
const BASE_PATH: &str = "/ui";
/// The interval between checks for a renewed certificate, and between retries if the dashboard cannot start.
const RECHECK_INTERVAL: Duration = Duration::from_secs(if cfg!(feature = "fault-injection") { 1 } else { 60 });

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} (dashboard-port)")]
struct NotListening {
    address: SocketAddr,
    source: std::io::Error,
}

diagnostic!(NotListening => ListenFailed("stop the process that is using the port, or choose a different dashboard-port"));

/// The sessions and the most recent action, which last as long as the process.
static PROCESS_STATE: Mutex<Option<(SessionStore, ActionRunner)>> = Mutex::new(None);

/// Returns the process-wide sessions and actions. After a restore, the server restarts within the same process, and the
/// browser must still be able to see the result and undo the restore.
fn process_state() -> std::io::Result<(SessionStore, ActionRunner)> {
    let mut kept = PROCESS_STATE.lock();
    if let Some(kept) = &*kept {
        return Ok(kept.clone());
    }
    Ok(kept.insert((SessionStore::new()?, ActionRunner::default())).clone())
}

fn build_router(
    context: &ServerContext,
    access: &Arc<RemoteAccess>,
    settings: &DashboardConfig,
) -> std::io::Result<Router> {
    let node = context.config.node_name.clone();
    let sign_in = SignIn { access: access.clone(), password_file: settings.password_file.clone(), node };
    let (known, actions) = process_state()?;
    let sessions = SessionManager::with_sign_in(BASE_PATH, sign_in, known);
    let pages = router(&DashboardContext::new(ControlTarget::Local(context.data.clone()), sessions, actions));
    Ok(pages.route(BASE_PATH, get(|| async { Redirect::to("/ui/") })))
}

/// Returns the dashboard's routes for the control API's port. The router is empty if the dashboard is disabled or has
/// its own port.
pub fn control_port_routes(context: &ServerContext, access: &Arc<RemoteAccess>) -> Router {
    let wanted = context.config.dashboard.as_ref().filter(|settings| settings.own.is_none());
    let made = wanted.map(|settings| build_router(context, access, settings));
    match made {
        Some(Ok(pages)) => {
            tracing::info!(url = %format_args!("{}{BASE_PATH}/", context.config.control_url()), "serving the dashboard");
            pages
        }
        Some(Err(error)) => {
            tracing::error!(%error, "cannot start the dashboard, because the operating system did not provide random numbers");
            Router::new()
        }
        None => Router::new(),
    }
}

/// Returns the placeholder routes for a server that has not started etcd yet. They are served even if the dashboard is
/// disabled, in which case no pages appear afterwards.
pub fn startup_routes() -> Router {
    let page = || async { (StatusCode::SERVICE_UNAVAILABLE, starting_page()) };
    Router::new()
        .route(BASE_PATH, get(page))
        .route(&format!("{BASE_PATH}/"), get(page))
        .route(&format!("{BASE_PATH}/{{*page}}"), get(page))
}

/// Serves the dashboard on its own port if it has its own certificate, and reloads the certificate when it is renewed.
/// Never returns.
pub async fn run(context: Arc<ServerContext>) {
    let settings = context.config.dashboard.as_ref();
    let Some((settings, own)) = settings.and_then(|settings| Some((settings, settings.own.as_ref()?))) else {
        return std::future::pending().await;
    };

    let mut last = ReportDeduplicator::default();
    let (front, listener) = loop {
        match bind_own_port(&context, settings, own).await {
            Ok(begun) => break begun,
            Err(error) => {
                let report = error.to_report();
                if last.is_new(&report) {
                    log_failure!(error, report, "cannot start the dashboard; retrying every minute");
                }
            }
        }
        tokio::time::sleep(RECHECK_INTERVAL).await;
    };
    last.clear();

    let serving = remote::serve(listener, front.subscribe());

    let following = async {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            match load_certificate(own).await {
                Ok(tls) => {
                    last.clear();
                    front.send_if_modified(|front| {
                        let is_new = front.tls.certificate != tls.certificate;
                        front.tls = tls;
                        is_new
                    });
                }
                Err(error) => {
                    let report = error.to_report();
                    if last.is_new(&report) {
                        log_failure!(
                            error,
                            report,
                            "cannot reload the dashboard's certificate; continuing to use the previous certificate"
                        );
                    }
                }
            }
        }
    };

    tokio::join!(serving, following);
}

async fn bind_own_port(
    context: &ServerContext,
    settings: &DashboardConfig,
    own: &DashboardCertificate,
) -> Result<(watch::Sender<ListenerState>, TcpListener), AppError> {
    let tls = load_certificate(own).await?;
    let config = &context.config;
    let address = SocketAddr::new(config.bind_address.unwrap_or_else(|| config.node_ip()), own.port);
    let listener = TcpListener::bind(address).await.map_err(|source| NotListening { address, source })?;
    // Failed attempts on this port are counted separately from attempts on the control API's port.
    let (_, cluster_id) = watch::channel(String::new());
    let authority = context.data.certificate(SERVER_CA).certificate;
    let access = Arc::new(RemoteAccess::new(context.token.clone(), cluster_id, authority)?);
    let pages = build_router(context, &access, settings).map_err(system_error("get random numbers"))?;
    let router = pages.route("/", get(|| async { Redirect::to("/ui/") }));
    tracing::info!(url = %format_args!("https://{address}{BASE_PATH}/"), "serving the dashboard");
    Ok((watch::Sender::new(ListenerState { router, tls }), listener))
}

async fn load_certificate(own: &DashboardCertificate) -> Result<ServerTls, AppError> {
    let certificate = own.certificate.clone();
    let key = own.key.clone();
    Ok(blocking(move || ServerTls::from_files(&certificate, &key)).await??)
}
