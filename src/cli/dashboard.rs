//! Implements `quorate dashboard`, which serves the dashboard on a loopback port. The pages get their data from a
//! server's control API.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use quorate_api::endpoints;
use quorate_api::status::ServerStatus;
use quorate_base::error::{AppError, AppExitCode, diagnostic, system_error};
use quorate_base::text::escape_control;
use quorate_config::RawOptions;
use quorate_dashboard::{ActionRunner, DashboardContext, SessionManager, router};
use quorate_server::http::serve_pages;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::options::ClientOptions;
use crate::cli::output;
use crate::cli::request::{get_json, runtime, target};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Show the cluster's health, snapshots and restores in a browser
///
/// Prints a single-use link, and serves the dashboard until you press Ctrl-C. No configuration is needed. The port is
/// only reachable from this machine, so forward it with ssh -L to connect from elsewhere.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate dashboard
  quorate dashboard --port 8080
  quorate dashboard --etcd-server https://10.0.0.5:9345 --etcd-token-file token")]
pub(super) struct DashboardArgs {
    #[command(flatten)]
    client: ClientOptions,
    /// Port for the dashboard on 127.0.0.1; 0 picks a free port
    #[arg(long, default_value_t = 9347, value_name = "PORT")]
    port: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}")]
struct NotListening {
    address: SocketAddr,
    source: std::io::Error,
}

diagnostic!(NotListening => ListenFailed("choose another port: quorate dashboard --port=0"));

pub(super) fn run(given: &RawOptions, args: &DashboardArgs) -> Result<AppExitCode, AppError> {
    let target = target(&load_config(&args.client.merged_over(given), CommandAccess::Write)?)?;
    // Fail early if the server is unreachable, because the error is more useful in the terminal than in a browser.
    let status: ServerStatus = get_json(&target, endpoints::STATUS, REQUEST_TIMEOUT)?;

    let (sessions, query) = SessionManager::with_key().map_err(system_error("generate a sign-in key"))?;
    runtime()?.block_on(async {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port));
        let listener = tokio::net::TcpListener::bind(address).await;
        let listener = listener.map_err(|source| NotListening { address, source })?;
        let port = listener.local_addr().map_err(system_error("determine the listening port"))?.port();

        let mut ended = [SignalKind::interrupt(), SignalKind::terminate()].map(signal);
        let [Ok(interrupted), Ok(terminated)] = &mut ended else {
            return Err(system_error("handle signals")(std::io::Error::last_os_error()).into());
        };

        output::print_stdout(&format!("http://localhost:{port}/{query}\n"))?;
        output::print_stderr(&format!(
            "quorate: open this link in a browser to view {}. The link works only once.\nFrom another machine, \
             forward the port first: ssh -L {port}:localhost:{port} HOST\nPress Ctrl-C to stop the dashboard.\n",
            escape_control(&status.node)
        ));

        let pages = router(&DashboardContext::new(target, sessions, ActionRunner::default()));
        tokio::select! {
            () = serve_pages(listener, pages) => {}
            _ = interrupted.recv() => {}
            _ = terminated.recv() => {}
        }
        Ok(AppExitCode::Done)
    })
}
