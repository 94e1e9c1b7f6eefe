//! Implements `quorate certificate`. The subcommands `rotate`, `rotate-ca` and `renew-ca` are in this file, and `check`
//! and `client` have their own files. Start at `run`.

mod check;
mod client;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use quorate_api::endpoints;
use quorate_api::rolling::RollingAction;
use quorate_api::token::{CaFiles, PrepareCaRequest, PreparedCa};
use quorate_base::datadir::lock;
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_config::RawOptions;
use quorate_pki::{SERVER_CA, rotation};

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::options::ClientOptions;
use crate::cli::output::OutputFormat;
use crate::cli::request::{call_server, local_target, target};
use crate::cli::{output, rolling};

#[derive(Debug, clap::Args)]
pub(super) struct CertificateArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Check(check::CertificateCheckArgs),
    Client(client::ClientCertificateArgs),
    Rotate(RotateArgs),
    RotateCa(RotateCaArgs),
    RenewCa(RenewCaArgs),
}

pub(super) fn run(given: &RawOptions, args: &CertificateArgs) -> Result<AppExitCode, AppError> {
    // This server's CAs only serve its dashboard, so a certificate from them would be useless for an external etcd.
    let tentative = quorate_config::load_for_command(given, &quorate_base::host::HostFacts::observe()).tentative;
    if tentative.is_some_and(|config| config.external.is_some()) && !matches!(args.verb, Verb::Check(_)) {
        return Err(quorate_api::external::ExternalRefusal::Other.into());
    }
    match &args.verb {
        Verb::Check(args) => check::run(given, args),
        Verb::Client(args) => client::run(given, args),
        Verb::Rotate(args) => rotate(given, args),
        Verb::RotateCa(args) => rotate_ca(given, args),
        Verb::RenewCa(args) => renew_ca(given, args),
    }
}

/// Renew this server's CAs after they have expired
///
/// Use this command if the CAs expired while the cluster was shut down. The renewed CAs keep their names and keys, and
/// are valid for as long as a new CA. Run the command on every server, start the servers, and give clients the new
/// server-ca.crt from any server.
///
/// If the CAs are still valid, use `quorate certificate rotate-ca` instead.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate certificate renew-ca")]
struct RenewCaArgs {}

fn renew_ca(given: &RawOptions, _: &RenewCaArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(given, CommandAccess::Write)?;
    let data = config.data();
    // Fail if the server is running. It would restart etcd to load the new files, and `rotate-ca` can replace its CAs
    // without an interruption.
    let _lock = lock::take(&data)?;
    rotation::renew(&data)?;
    let path = data.certificate(SERVER_CA).certificate;
    output::print_stdout(&format!(
        "renewed the CAs on this server. Run this command on the other servers too, then start them all. Give clients \
         the new {}\n",
        path.display()
    ))?;
    Ok(AppExitCode::Done)
}

/// Replace every server's keys and certificates, one server at a time
///
/// Use this command if a key may have been compromised. Routine renewal is automatic, and keeps the same keys. The new
/// certificates come from the same CAs, and etcd restarts on one server at a time.
///
/// The client certificate in the data directory, server/tls/etcd/client.crt, is replaced too, but the old certificate
/// is accepted until it expires. To invalidate it sooner, replace the CAs with `quorate certificate rotate-ca`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate certificate rotate")]
struct RotateArgs {
    #[command(flatten)]
    client: ClientOptions,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

fn rotate(given: &RawOptions, args: &RotateArgs) -> Result<AppExitCode, AppError> {
    let target = target(&load_config(&args.client.merged_over(given), CommandAccess::Write)?)?;
    rolling::run(&target, RollingAction::RenewCertificates, args.output)?;
    output::print_note("clients can now switch to the new client certificate. To see its path: quorate env\n");
    Ok(AppExitCode::Done)
}

/// Replace the cluster's CAs without downtime
///
/// The rotation has two steps. First, run the command without flags. It creates new CAs, makes every server trust them
/// alongside the old CAs, and reissues the servers' certificates. Clients keep working with their current files while
/// you give them the new server-ca.crt, client.crt and client.key. Then run the command with --drop-old to stop
/// trusting the old CAs.
///
/// Each step restarts etcd once, on one server at a time. If a step is interrupted, run the same command again.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate certificate rotate-ca
  quorate certificate rotate-ca --drop-old
  quorate certificate rotate-ca --ca-dir /root/new-cas")]
struct RotateCaArgs {
    /// Use the CAs in this directory instead of generating new CAs. It must contain server-ca.crt, server-ca.key,
    /// peer-ca.crt and peer-ca.key. For an intermediate CA, append its chain to the certificate
    #[arg(long, value_name = "DIR", conflicts_with = "drop_old")]
    ca_dir: Option<PathBuf>,
    /// Make every server trust the new CAs, but keep signing certificates with the old CAs
    #[arg(long, conflicts_with = "drop_old")]
    trust_only: bool,
    /// Start signing with the new CAs, even if the old CAs cannot cross-sign them. All clients must already trust the
    /// new CAs
    #[arg(long, conflicts_with_all = ["drop_old", "trust_only"])]
    sign: bool,
    /// Stop trusting the old CAs. Every client must already have the new files
    #[arg(long)]
    drop_old: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

fn rotate_ca(given: &RawOptions, args: &RotateCaArgs) -> Result<AppExitCode, AppError> {
    // Always use the local server, so that this command never sends CA keys over the network.
    let target = local_target(&load_config(given, CommandAccess::Write)?);
    if args.drop_old {
        // First update any servers that missed the previous step.
        rolling::run_without_report(&target, RollingAction::SignWithCa)?;
        rolling::run(&target, RollingAction::DropOldCa, args.output)?;
        output::print_note(
            "the old CAs are no longer trusted, and the token now contains the new CA's hash. Update any setting that \
             has the full token with the output of: quorate token show\n",
        );
        return Ok(AppExitCode::Done);
    }
    let request = PrepareCaRequest { given: args.ca_dir.as_deref().map(read_cas).transpose()? };
    let PreparedCa { dir, is_vouched_for, old_expires } =
        call_server(&target, endpoints::PREPARE_CAS, &request, "quorate certificate check", |_, _, _| {})?;
    if args.trust_only || !(is_vouched_for || args.sign) {
        rolling::run(&target, RollingAction::TrustCa, args.output)?;
        output::print_note(&format!(
            "all servers now trust the new CAs, but still use certificates from the old CAs. Give {dir}/server-ca.crt \
             to all clients\nnext: quorate certificate rotate-ca --sign\n"
        ));
        return Ok(AppExitCode::Done);
    }
    rolling::run_without_report(&target, RollingAction::TrustCa)?;
    rolling::run(&target, RollingAction::SignWithCa, args.output)?;
    output::print_note(&format!(
        "all servers now use certificates from the new CAs. Clients can keep using their current files until those \
         expire or you drop the old CAs, which expire at {old_expires}.\nBefore then, issue new files with `quorate \
         certificate client`, or give the clients server-ca.crt, client.crt and client.key from {dir}\nThe CA hash in \
         the token has changed, so update any setting that has the full token: quorate token show\nnext: once \
         all clients have the new files: quorate certificate rotate-ca --drop-old\n"
    ));
    Ok(AppExitCode::Done)
}

/// A file in `--ca-dir` could not be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}", path.display())]
struct UnreadableCaFile {
    path: PathBuf,
    source: std::io::Error,
}

diagnostic!(UnreadableCaFile => OsError(
    "make sure that --ca-dir contains readable server-ca.crt, server-ca.key, peer-ca.crt and peer-ca.key files"
));

fn read_cas(dir: &Path) -> Result<CaFiles, UnreadableCaFile> {
    let file = |name: &str| {
        let path = dir.join(name);
        std::fs::read_to_string(&path).map_err(|source| UnreadableCaFile { path, source })
    };
    Ok(CaFiles {
        server_certificate: file("server-ca.crt")?,
        server_key: file("server-ca.key")?,
        peer_certificate: file("peer-ca.crt")?,
        peer_key: file("peer-ca.key")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_ca_file_is_named() {
        let error = read_cas(Path::new("/nonexistent/cas")).err().unwrap();
        assert_eq!(error.to_string(), "cannot read /nonexistent/cas/server-ca.crt");
    }
}
