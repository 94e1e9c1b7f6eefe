//! Issues and renews the client certificates of programs on this host, as configured in `client-certificates`.
//!
//! The certificates are checked every hour, and immediately after the configuration, a CA or one of this server's
//! certificates changes. A renewal restarts nothing, but runs the program's command if one is configured.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_base::error::{AdvisedAction, ErrorCode, ErrorReport, ReportDeduplicator, ServiceVerb, in_one_line};
use quorate_base::job::blocking;
use quorate_base::{clock, faults, log_failure};
use quorate_config::ClientCertificate;
use quorate_pki::client_cert::{ProvisionedCert, RenewalMode};
use quorate_pki::{CertificateExpiry, client_cert};
use tokio::sync::watch;

use crate::context::ServerContext;
use crate::on_event::run_command;

const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// The state of one program's client certificate after the last check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertStatus {
    /// The program's name in `client-certificates`.
    pub name: String,
    /// When the certificate expires, or `None` if there is no readable certificate.
    pub not_after: Option<SystemTime>,
    /// Why the certificate could not be checked, renewed or made accessible, and the suggested next step.
    pub failure: Option<(String, Option<String>)>,
}

/// Holds the configured client certificates, and the result of their last check.
#[derive(Debug)]
pub struct ClientCertService {
    context: Arc<ServerContext>,
    settings: watch::Sender<Vec<ClientCertificate>>,
    seen: watch::Sender<Vec<ClientCertStatus>>,
}

impl ClientCertService {
    #[must_use]
    pub fn new(context: Arc<ServerContext>) -> Self {
        let settings = watch::Sender::new(context.config.client_certificates.clone());
        Self { context, settings, seen: watch::Sender::new(Vec::new()) }
    }

    /// Replaces the list of certificates after a reload, which triggers a check.
    pub fn configure(&self, wanted: Vec<ClientCertificate>) {
        self.settings.send_replace(wanted);
    }

    /// Returns the state of each certificate after the last check.
    #[must_use]
    pub fn statuses(&self) -> Vec<ClientCertStatus> {
        self.seen.borrow().clone()
    }
}

/// Checks and renews the client certificates until the server stops. A change in `certificates`, the server's own
/// certificates, triggers a check.
pub async fn run(service: Arc<ClientCertService>, mut certificates: watch::Receiver<Vec<CertificateExpiry>>) {
    let interval = faults::tunable("QUORATE_TEST_CERTIFICATE_MS", CHECK_INTERVAL);
    let mut settings = service.settings.subscribe();
    let mut last = HashMap::<String, ReportDeduplicator>::new();
    loop {
        let wanted = settings.borrow_and_update().clone();
        certificates.mark_unchanged();
        last.retain(|name, _| wanted.iter().any(|wanted| wanted.certificate.name == *name));
        let mut seen = Vec::new();
        for wanted in wanted {
            let last = last.entry(wanted.certificate.name.clone()).or_default();
            seen.push(renew_if_due(&service.context, wanted, last).await);
        }
        service.seen.send_replace(seen);
        tokio::select! {
            Ok(()) = settings.changed() => {}
            Ok(()) = certificates.changed() => {}
            () = service.context.scheduler.sleep(interval) => {}
        }
    }
}

/// Issues or renews one certificate if that is due, and returns its state. `last` suppresses repeated log lines for the
/// same failure.
async fn renew_if_due(
    context: &ServerContext,
    wanted: ClientCertificate,
    last: &mut ReportDeduplicator,
) -> ClientCertStatus {
    let data = context.data.clone();
    let certificate = wanted.certificate.clone();
    let provided = blocking(move || client_cert::provide(&data, &certificate, RenewalMode::WhenDue)).await;

    let name = wanted.certificate.name;
    let dir = wanted.certificate.dir;
    let report = match provided {
        Ok(Ok(ProvisionedCert { not_after, why, closed })) => {
            last.clear();
            if let Some(why) = why {
                let valid_until = clock::rfc3339(not_after);
                let event = "client-certificate-renewed";
                tracing::info!(event, program = name, why, valid_until, dir = %dir.display(), "client certificate written");
                if let Some(command) = &wanted.command {
                    let dir = dir.to_string_lossy();
                    run_command("client-certificates", command, &[("PROGRAM", &name), ("DIRECTORY", &dir)], None).await;
                }
            }

            let owner = wanted.certificate.owner.unwrap_or_default();
            let failure = closed.map(|closed| {
                let next =
                    "set `directory` to a directory that this user can access, or let every user enter it: chmod o+x "
                        .to_owned();
                (format!("{owner} cannot access {}", closed.display()), Some(next + &closed.to_string_lossy()))
            });
            return ClientCertStatus { name, not_after: Some(not_after), failure };
        }
        Ok(Err(error)) => ErrorReport::of(&error),
        Err(error) => ErrorReport::of(&error),
    };

    let next = match report.code {
        ErrorCode::ReadOnlyFileSystem if quorate_plan::command::is_read_only_for_service(&dir) => {
            let dir = dir.display();
            Some(format!(
                "remove the `directory` setting, or allow the service to write there. Create the directory: mkdir -p \
                 {dir}. Add the lines [Service] and ReadWritePaths={dir} to the unit: systemctl edit \
                 quorate-server. Then restart it: {}",
                AdvisedAction::service(ServiceVerb::Restart).command
            ))
        }
        _ => report.next.clone(),
    };

    let report = ErrorReport { next: next.clone(), ..report };
    let message = in_one_line(&report.to_string());
    if last.is_new(&report) {
        log_failure!(error, report, program = name, "cannot issue or renew a client certificate; retrying later");
    }

    let not_after = client_cert::expiry(&dir);
    ClientCertStatus { name, not_after, failure: Some((message, next)) }
}
