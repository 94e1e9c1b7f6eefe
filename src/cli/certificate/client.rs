//! Implements `quorate certificate client`, which issues a client certificate for a program that connects to etcd.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode, diagnostic, system_error};
use quorate_base::text::escape_control;
use quorate_base::{clock, host};
use quorate_config::RawOptions;
use quorate_pki::client_cert::{ClientCertSpec, DEFAULT_KEY_MODE, DEFAULT_VALIDITY_DAYS, RenewalMode};
use quorate_pki::{client_cert, exported};
use serde::Serialize;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::output;
use crate::cli::output::OutputFormat;

/// Issue a client certificate for a program that connects to etcd
///
/// Writes server-ca.crt, client.crt and client.key to a directory. Each program gets its own key. Running the command
/// again renews the certificate with the same key.
///
/// Run the command on a server, which does not have to be running. If the program is on another machine, copy the
/// directory there. `quorate status` warns 30 days before the certificate expires.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate certificate client patroni --owner postgres
  quorate certificate client coredns --owner coredns --out /srv/coredns/etcd
  quorate certificate client backup --user backup --days 90
  quorate certificate client app --out - > app.tar")]
pub(super) struct ClientCertificateArgs {
    /// Name of the program: letters, digits, dots, hyphens and underscores
    #[arg(value_parser = client_cert::parse_name)]
    name: String,
    /// Output directory, or - for a tar archive on standard output [default: /var/lib/quorate-clients/NAME, or the
    /// equivalent next to a custom data-dir]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// User, and optionally group, that owns the key [default: the user who runs this command]
    #[arg(long, value_name = "USER[:GROUP]")]
    owner: Option<String>,
    /// File permissions of the key
    #[arg(long, default_value = "0600", value_parser = client_cert::parse_mode)]
    mode: u32,
    /// Days until the certificate expires
    #[arg(long, default_value_t = DEFAULT_VALIDITY_DAYS, value_parser = clap::value_parser!(u32).range(i64::from(*client_cert::VALIDITY_DAYS_RANGE.start())..=i64::from(*client_cert::VALIDITY_DAYS_RANGE.end())))]
    days: u32,
    /// etcd user that the program authenticates as, if etcd authentication is enabled. Programs that use etcd's JSON
    /// gateway, such as Patroni and APISIX, must log in with a password instead
    #[arg(long, value_name = "USER", value_parser = client_cert::parse_user)]
    user: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The JSON result, with the paths of the files that were written.
#[derive(Debug, Serialize)]
struct IssuedClientCertificate {
    name: String,
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
    /// The expiry time, in RFC 3339 format.
    expires: String,
}

pub(super) fn run(given: &RawOptions, args: &ClientCertificateArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(given, CommandAccess::Write)?;

    let dir = match &args.out {
        Some(dir) => std::path::absolute(dir).unwrap_or_else(|_| dir.clone()),
        None => client_cert::default_dir(&config.data_dir, &args.name),
    };
    let wanted = ClientCertSpec {
        name: args.name.clone(),
        user: args.user.clone(),
        owner: args.owner.clone(),
        dir: dir.clone(),
        mode: args.mode,
        days: args.days,
    };

    if args.out.as_deref() == Some(Path::new("-")) {
        return print_archive(&config.data(), &wanted, args);
    }

    let provided = client_cert::provide(&DataDir::new(&config.data_dir), &wanted, RenewalMode::Now)?;
    let is_renewed = config.client_certificates.iter().any(|listed| listed.certificate.dir == dir);
    if !is_renewed {
        let pem = host::read_small(&dir.join(client_cert::CERTIFICATE_FILE));
        exported::record(&config.data(), &args.name, &pem.map_err(system_error("read the new certificate"))?)?;
    }

    let made = IssuedClientCertificate {
        name: wanted.name,
        ca: dir.join(client_cert::AUTHORITY_FILE),
        certificate: dir.join(client_cert::CERTIFICATE_FILE),
        key: dir.join(client_cert::KEY_FILE),
        expires: clock::rfc3339(provided.not_after),
    };
    if !output::print_structured(&made, args.output)? {
        let ca = made.ca.display();
        let certificate = made.certificate.display();
        let key = made.key.display();
        let text = format!(
            "issued a client certificate for {}, valid until {}:\n  {ca}\n  {certificate}\n  {key}\n",
            made.name,
            output::timestamp(&made.expires)
        );
        output::print_stdout(&text)?;
    }

    if !is_renewed {
        let entry = renewal_config_entry(args, &dir);
        // The configuration is rejected if it contains `client-certificates` twice.
        let (change, line) = if config.client_certificates.is_empty() {
            ("add this line to the configuration", format!("client-certificates: [{entry}]"))
        } else if config.client_certificates.iter().any(|listed| listed.certificate.name == args.name) {
            ("replace its entry in client-certificates with this entry", entry)
        } else {
            ("add this entry to the existing client-certificates list", entry)
        };
        let advice = format!(
            "next: if the program runs on another machine, copy the directory there. If it runs on this server, \
             quorate can renew the certificate automatically. To enable that, {change} and reload:"
        );
        output::print_note(&format!("{}\n  {line}\n", output::wrap_text(&advice, 0, output::DEFAULT_WIDTH)));
    }

    if let Some(closed) = provided.closed {
        let owner = escape_control(args.owner.as_deref().unwrap_or_default());
        output::print_note(&format!(
            "warning: {owner} cannot access {}\nnext: choose another directory with --out\n",
            closed.display()
        ));
    }

    Ok(AppExitCode::Done)
}

/// The reason why `--out -` cannot be used.
#[derive(Debug, thiserror::Error)]
enum ArchiveRefusal {
    #[error("--out - writes a tar archive that contains a private key, but standard output is a terminal")]
    Terminal,
    #[error("--out - cannot be combined with --owner or --output")]
    Conflict,
}

diagnostic! { ArchiveRefusal {
    Self::Terminal => Usage("redirect the output to a file, or pipe it to tar -x. With kubectl or docker exec, omit -t"),
    Self::Conflict => Usage,
}}

/// Writes the files as a tar archive to standard output. This gets them out of a container that has no other tools.
fn print_archive(
    data: &DataDir,
    wanted: &ClientCertSpec,
    args: &ClientCertificateArgs,
) -> Result<AppExitCode, AppError> {
    if args.owner.is_some() || args.output != OutputFormat::Table {
        return Err(ArchiveRefusal::Conflict.into());
    }
    if std::io::stdout().is_terminal() {
        return Err(ArchiveRefusal::Terminal.into());
    }

    let mut archive = tar::Builder::new(Vec::new());
    let files = client_cert::issue_in_memory(data, wanted)?;
    for file in &files {
        let mut header = tar::Header::new_ustar();
        let contents = file.pem.reveal().as_bytes();
        header.set_size(contents.len() as u64);
        header.set_mode(file.mode);
        header.set_mtime(clock::unix_seconds(clock::now()));
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, file.name, contents).map_err(system_error("build the archive"))?;
    }

    output::write_stdout(&archive.into_inner().map_err(system_error("build the archive"))?)?;
    if let Some(file) = files.iter().find(|file| file.name == client_cert::CERTIFICATE_FILE) {
        exported::record(data, &wanted.name, file.pem.reveal().as_bytes())?;
    }

    Ok(AppExitCode::Done)
}

/// Returns the `client-certificates` entry that makes the server renew this certificate automatically.
fn renewal_config_entry(args: &ClientCertificateArgs, dir: &Path) -> String {
    let mut fields = serde_json::Map::new();
    let out = args.out.as_ref().map(|_| dir.display().to_string());
    let days = (args.days != DEFAULT_VALIDITY_DAYS).then(|| args.days.to_string());
    let mode = (args.mode != DEFAULT_KEY_MODE).then(|| format!("{:04o}", args.mode));
    let all = [
        ("name", Some(args.name.clone())),
        ("owner", args.owner.clone()),
        ("directory", out),
        ("user", args.user.clone()),
        ("mode", mode),
        ("days", days),
    ];
    fields.extend(all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.into()))));
    serde_json::Value::Object(fields).to_string()
}
