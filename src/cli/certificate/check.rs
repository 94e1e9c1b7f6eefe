//! Implements `quorate certificate check`, which shows when the certificates of all servers expire, or checks a single
//! certificate file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::status::{CertificateValidity, ServerStatus};
use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode, verbatim};
use quorate_base::text::escape_control;
use quorate_config::RawOptions;
use quorate_pki::client_cert;
use quorate_pki::client_cert::CertInspection;
use quorate_plan::check_row::EXPIRY_WARNING_DAYS;
use serde::Serialize;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::options::ClientOptions;
use crate::cli::output;
use crate::cli::output::{OutputFormat, TableColumn, table};
use crate::cli::request::{get_json, target};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

/// Show when each server's certificates expire; exit 1 if any expires within 30 days
///
/// The command also exits 1 if it cannot get a server's certificates. If the local server is not running, it reads the
/// local files instead.
///
/// To check a single certificate instead, such as a program's copy, pass FILE. The command reports when the certificate
/// expires, and whether its key is in the same directory. On a server, it also reports whether the certificate belongs
/// to this cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate certificate check
  quorate certificate check /etc/patroni/etcd/client.crt
  quorate certificate check -o json")]
pub(super) struct CertificateCheckArgs {
    /// Client certificate to check
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    client: ClientOptions,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// One certificate of one server, as a table row and in JSON output.
#[derive(Debug, Serialize)]
struct ServerCertificateItem {
    node: String,
    /// `None` if the server does not respond.
    #[serde(flatten)]
    certificate: Option<CertificateValidity>,
}

pub(super) fn run(given: &RawOptions, args: &CertificateCheckArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(&args.client.merged_over(given), CommandAccess::Read)?;
    if let Some(file) = &args.file {
        return check_file(file, &DataDir::new(&config.data_dir), args.output);
    }

    let target = target(&config)?;
    let items = match (get_json(&target, endpoints::STATUS, STATUS_TIMEOUT), &target) {
        (Ok(status), ControlTarget::Local(data)) => {
            // Read the files again. etcd loads them at each handshake, so the server's cached information may be out of
            // date.
            let mut found: Vec<CertificateValidity> =
                quorate_pki::expiries(data).unwrap_or_default().iter().map(Into::into).collect();

            // Client certificates for programs are stored outside the data directory, so take them from the status.
            let is_new = |known: &CertificateValidity| found.iter().all(|found| found.name != known.name);
            let more: Vec<CertificateValidity> =
                status.certificates.iter().filter(|known| is_new(known)).cloned().collect();
            found.extend(more);

            certificates_of_all_servers(ServerStatus { certificates: found, ..status })
        }
        (Ok(status), _) => certificates_of_all_servers(status),
        (Err(_), ControlTarget::Local(data)) if data.tls().is_dir() => {
            let found = quorate_pki::expiries(data)?;
            let node = &config.node_name;
            found
                .iter()
                .map(|found| ServerCertificateItem { node: node.clone(), certificate: Some(found.into()) })
                .collect()
        }
        (Err(failure), _) => return Err(failure),
    };

    let is_fine = |item: &ServerCertificateItem| {
        item.certificate.as_ref().is_some_and(|found| found.days_left >= EXPIRY_WARNING_DAYS)
    };
    let all_fine = items.iter().all(is_fine);

    let json = serde_json::json!({ "healthy": all_fine, "items": items });
    if !output::print_structured(&json, args.output)? {
        output::print_stdout(&render_table(&items))?;
        if !all_fine {
            output::print_note(&format!("next: find out what needs fixing: {}\n", config.invocation.command("doctor")));
        }
    }

    Ok(if all_fine { AppExitCode::Done } else { AppExitCode::Failed })
}

/// The JSON result of checking a certificate file. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct CheckedFile {
    file: PathBuf,
    /// The name of the certificate's subject.
    name: String,
    /// The expiry time, in RFC 3339 format.
    expires: String,
    days_left: u64,
    /// The reasons why a program could not connect with this certificate.
    problems: Vec<String>,
}

/// Checks one certificate file and prints the result. Returns `Failed` if the certificate has a problem or expires
/// soon.
fn check_file(file: &Path, data: &DataDir, format: OutputFormat) -> Result<AppExitCode, AppError> {
    let CertInspection { name, not_after, problems } = client_cert::examine(file, data)?;
    let days_left = clock::days_until(not_after).unwrap_or(0);
    let expires = clock::rfc3339(not_after);
    let checked = CheckedFile { file: file.to_path_buf(), name, expires, days_left, problems };
    let is_fine = checked.problems.is_empty() && days_left >= EXPIRY_WARNING_DAYS;
    let json = serde_json::json!({ "healthy": is_fine, "items": [&checked] });
    if !output::print_structured(&json, format)? {
        let head = [TableColumn::left("CERTIFICATE"), TableColumn::left("EXPIRES"), TableColumn::right("DAYS LEFT")];
        let row = vec![escape_control(&checked.name), output::timestamp(&checked.expires), days_left.to_string()];
        let problems: String = checked.problems.iter().map(|problem| format!("{problem}\n")).collect();
        output::print_stdout(&(table(&head, &[row], true, None).unwrap_or_default() + &problems))?;
        if !is_fine {
            output::print_note(&verbatim(
                "next: issue a new certificate on a server: quorate certificate client NAME --owner USER\n",
            ));
        }
    }
    Ok(if is_fine { AppExitCode::Done } else { AppExitCode::Failed })
}

/// Lists the certificates of every server in `status`, starting with the server that reported it.
fn certificates_of_all_servers(status: ServerStatus) -> Vec<ServerCertificateItem> {
    let item = |node: &str, certificate| ServerCertificateItem { node: node.to_owned(), certificate };
    let own = status.certificates.into_iter().map(|found| item(&status.node, Some(found)));
    let others = status.servers.iter().filter(|server| !server.is_self).flat_map(|server| match &server.certificates {
        found if found.is_empty() => vec![item(&server.node, None)],
        found => found.iter().map(|found| item(&server.node, Some(found.clone()))).collect(),
    });
    own.chain(others).collect()
}

/// Checks whether a certificate is not valid yet. Such a certificate reports zero days left, although it expires in the
/// future.
fn is_not_yet_valid(expires: &str, days_left: u64) -> bool {
    days_left == 0
        && clock::parse_rfc3339(expires).is_some_and(|end| clock::days_until(end).is_some_and(|days| days > 0))
}

fn render_table(items: &[ServerCertificateItem]) -> String {
    let head = [
        TableColumn::left("NODE"),
        TableColumn::left("CERTIFICATE"),
        TableColumn::left("EXPIRES"),
        TableColumn::right("DAYS LEFT"),
    ];
    let row = |item: &ServerCertificateItem| match &item.certificate {
        None => vec![escape_control(&item.node), "unknown".into(), "the server did not respond".into(), String::new()],
        Some(CertificateValidity { name, expires, days_left }) => {
            let left =
                if is_not_yet_valid(expires, *days_left) { "not valid yet".to_owned() } else { days_left.to_string() };
            vec![escape_control(&item.node), name.clone(), output::timestamp(expires), left]
        }
    };
    table(&head, &items.iter().map(row).collect::<Vec<_>>(), true, None).unwrap_or_default()
}
