//! Implements `quorate certificate`. The subcommand `rotate` is in this file, and the others have their own files.
//! Start at `run`.

mod ca;
mod check;
mod client;

use clap::Subcommand;
use quorate_api::rolling::RollingAction;
use quorate_base::error::{AppError, AppExitCode};
use quorate_config::RawOptions;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::confirm::IgnoredYes;
use crate::cli::options::ClientOptions;
use crate::cli::output::OutputFormat;
use crate::cli::request::target;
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
    RotateCa(ca::RotateCaArgs),
    RenewCa(ca::RenewCaArgs),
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
        Verb::RotateCa(args) => ca::rotate(given, args),
        Verb::RenewCa(args) => ca::renew(given, args),
    }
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
    #[command(flatten)]
    yes: IgnoredYes,
}

fn rotate(given: &RawOptions, args: &RotateArgs) -> Result<AppExitCode, AppError> {
    let target = target(&load_config(&args.client.merged_over(given), CommandAccess::Write)?)?;
    rolling::run(&target, RollingAction::RenewCertificates, args.output)?;
    output::print_note("clients can now switch to the new client certificate. To see its path: quorate env\n");
    Ok(AppExitCode::Done)
}
