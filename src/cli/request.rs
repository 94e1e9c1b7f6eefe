//! Sends blocking requests to the control API of the local server, or of the server that `etcd-server` names.

use std::pin::Pin;
use std::time::Duration;

use quorate_api::client::{ControlCredentials, ControlError, ControlTarget};
use quorate_api::endpoint::{Get, Stream};
use quorate_base::datadir::startup_status::StartupStatus;
use quorate_base::datadir::{DataDir, startup_status};
use quorate_base::error::{
    AdvisedAction, AppError, AppExitCode, Diagnostic, ErrorCode, ErrorReport, diagnostic, verbatim, with_given_flags,
};
use quorate_base::host::{self, HostFacts};
use quorate_base::service_unit::{self, FAILED_SERVICE_ADVICE};
use quorate_base::text::escape_control;
use quorate_config::{Config, RawOptions, options};
use quorate_etcd::cluster::last_refusal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cli::{interrupt, output};

/// How long a streamed response may be silent. A working server sends an event every half second.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The connection was lost before the result arrived.
#[derive(Debug, thiserror::Error)]
#[error("lost the connection to the server; the outcome is unknown")]
struct OutcomeUnknown {
    look: &'static str,
    source: Box<ControlError>,
}

diagnostic! { OutcomeUnknown {
    Self { look, .. } => OutcomeUnknown("check the result: {}", with_given_flags(look)),
}}

/// `etcd-server` is set, but no token was given and this node has none.
#[derive(Debug, thiserror::Error)]
#[error("`etcd-server` requires the cluster's token")]
struct NoToken;

diagnostic!(NoToken => Usage(
    verbatim("pass --etcd-token-file or set QUORATE_ETCD_TOKEN. To print the token, run this on any server in the \
         cluster: quorate token show")
));

/// Returns the target for the server that uses the configured data directory.
pub(super) fn local_target(config: &Config) -> ControlTarget {
    ControlTarget::Local(DataDir::new(&config.data_dir))
}

/// Returns the server that requests should go to: `etcd-server` if it is set, and otherwise the local server.
///
/// # Errors
/// Fails if `etcd-server` is set and no token is available.
pub(super) fn target(config: &Config) -> Result<ControlTarget, AppError> {
    let Some(url) = config.etcd_server.clone() else { return Ok(local_target(config)) };
    let token = match &config.etcd_token {
        Some(token) => token.clone(),
        // As in RKE2, fall back to this node's own token.
        None => quorate_pki::token::load(&DataDir::new(&config.data_dir)).map_err(|_| NoToken)?,
    };
    Ok(ControlTarget::Remote { url, credentials: ControlCredentials::Token(token) })
}

/// The launcher is running, but has not started etcd yet.
#[derive(Debug, thiserror::Error)]
#[error("quorate is running (pid {}, since {}), but etcd is not: {}", .0.pid, escape_control(&.0.since), escape_control(&.0.status))]
struct EtcdNotStarted(StartupStatus);

impl Diagnostic for EtcdNotStarted {
    fn code(&self) -> ErrorCode {
        ErrorCode::EtcdNotServing
    }

    /// Scripts use this exit code to find out whether a server is accepting requests.
    fn exit(&self) -> AppExitCode {
        AppExitCode::NotRunning
    }

    fn next_step(&self) -> Option<String> {
        let next = self.0.next.as_deref().unwrap_or("check the log: journalctl -u quorate-server -e");
        Some(verbatim(&output::escape_advice(next)))
    }

    fn actions(&self) -> Vec<AdvisedAction> {
        self.0.actions.clone()
    }
}

/// Adds details to a "not running" error. Even without a control socket, a launcher may be waiting to start etcd, or
/// may have recorded why it stopped.
pub(super) fn explain_not_running(failure: AppError) -> AppError {
    let Some(ControlError::NotRunning(root)) = failure.downcast_ref() else { return failure };
    if let Some(state) = startup_status::read(root) {
        return EtcdNotStarted(state).into();
    }

    let Some(refusal) = last_refusal::read(&DataDir::new(root)) else { return failure };
    let because = vec![format!("the server exited with {}: {}", refusal.code.name(), refusal.message)];
    ErrorReport { because, next: refusal.next, actions: refusal.actions, ..failure.to_report() }.into()
}

/// Replaces the advice to start the server, if that would run a second etcd on a Kubernetes control plane node, or if
/// the service has already failed.
pub(super) fn explain_useless_start(failure: AppError, given: &RawOptions) -> AppError {
    let Some(ControlError::NotRunning(root)) = failure.downcast_ref() else { return failure };
    let data = DataDir::new(root);

    let is_set_up = || {
        let loaded = quorate_config::load_for_command(given, &HostFacts::observe());
        let is_configured = loaded.config.ok().or(loaded.tentative).is_some_and(|config| config.external.is_some());
        is_configured || data.external().exists() || data.etcd_member().exists()
    };
    if let Some(advice) = host::distribution_advice().filter(|_| !is_set_up()) {
        return failure.to_report().with_next(advice).into();
    }

    // With a flag for another directory or file, the command is probably not about the service.
    let is_own_dir = given.options.get(options::DATA_DIR.name).is_none_or(|(_, origin)| origin.is_file());
    let is_about_service = is_own_dir && given.config.as_ref().is_none_or(|(_, origin)| origin.is_file());
    let Some(cause) = is_about_service.then(service_unit::service_failure).flatten() else { return failure };
    ErrorReport { because: vec![cause], ..failure.to_report() }.with_next(FAILED_SERVICE_ADVICE.to_owned()).into()
}

/// Sends a `GET` request, and parses the JSON response.
pub(super) fn get_json<T: DeserializeOwned>(
    target: &ControlTarget,
    endpoint: Get<T>,
    timeout: Duration,
) -> Result<T, AppError> {
    block_on(target.get(endpoint, timeout))?.map_err(|error| explain_not_running(error.into()))
}

/// Sends a request that may change something, and waits for the result. `progress` receives the current step, the bytes
/// done and the total. `look` is the command to suggest if the outcome is unknown.
pub(super) fn call_server<R: Serialize, T: DeserializeOwned + Send>(
    target: &ControlTarget,
    endpoint: Stream<R, T>,
    request: &R,
    look: &'static str,
    progress: impl FnMut(&str, u64, u64) + Send,
) -> Result<T, AppError> {
    match interrupt::during_request(look, || block_on(target.stream(endpoint, request, STALL_TIMEOUT, progress)))? {
        Ok(result) => Ok(result),
        Err(ControlError::OutcomeUnknown(source)) => Err(OutcomeUnknown { look, source }.into()),
        Err(error) => Err(explain_not_running(error.into())),
    }
}

/// Sends a request that changes nothing, and waits for the result.
pub(super) fn query_server<R: Serialize, T: DeserializeOwned + Send>(
    target: &ControlTarget,
    endpoint: Stream<R, T>,
    request: &R,
) -> Result<T, AppError> {
    Ok(block_on(target.stream(endpoint, request, STALL_TIMEOUT, |_, _, _| {}))?
        .map_err(ControlError::for_read_only_request)?)
}

/// Runs a future to completion on a new single-threaded runtime.
pub(super) fn block_on<'a, T: 'a>(asked: impl Future<Output = T> + 'a) -> Result<T, AppError> {
    // Box the future, so that `block_on` is compiled once per result type instead of once per call site.
    let asked: Pin<Box<dyn Future<Output = T> + 'a>> = Box::pin(asked);
    Ok(runtime()?.block_on(asked))
}

/// Creates a single-threaded runtime, for commands that run several requests over the same connections.
pub(super) fn runtime() -> Result<tokio::runtime::Runtime, AppError> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(output::RuntimeError)?)
}
