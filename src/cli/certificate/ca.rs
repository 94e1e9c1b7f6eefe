//! Implements `quorate certificate rotate-ca` and `renew-ca`, which replace the cluster's CAs or extend their validity.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::rolling::RollingAction;
use quorate_api::token::{CaFiles, PrepareCaRequest, PreparedCa};
use quorate_base::datadir::{DataDir, lock};
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::host;
use quorate_config::RawOptions;
use quorate_pki::trust_report::{self, RevocationPlan};
use quorate_pki::{CaBundle, PkiError, SERVER_CA, rotation};
use quorate_services::rolling::RollingError;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::confirm::IgnoredYes;
use crate::cli::output::OutputFormat;
use crate::cli::request::{block_on, call_server, local_target};
use crate::cli::{output, rolling};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

/// Renew this server's CAs after they have expired
///
/// Stop the servers, run the command on every server, and start them again. Then give clients the new server-ca.crt
/// from any server.
///
/// The renewed CAs keep their names and keys, and are valid for as long as a new CA. An expired CA that you have
/// imported becomes a self-signed CA. To switch to new CAs of your own instead, pass --ca-dir.
///
/// If the CAs are still valid, use `quorate certificate rotate-ca` instead.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate certificate renew-ca
  quorate certificate renew-ca --ca-dir /root/new-cas")]
pub(super) struct RenewCaArgs {
    /// Switch to the CAs in this directory, which has the same files as for rotate-ca. Use the same CAs on every server
    #[arg(long, value_name = "DIR")]
    ca_dir: Option<PathBuf>,
}

pub(super) fn renew(given: &RawOptions, args: &RenewCaArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(given, CommandAccess::Write)?;
    let data = config.data();
    let path = data.certificate(SERVER_CA).certificate;
    if matches!(path.try_exists(), Ok(false)) {
        return Err(PkiError::CaMissing(path).into());
    }

    // Fail if the server is running. It would restart etcd to load the new files, and `rotate-ca` can replace its CAs
    // without an interruption.
    let _lock = lock::take(&data)?;
    data.check_owners()?;

    let Some(dir) = &args.ca_dir else {
        rotation::renew(&data)?;
        output::print_stdout(&format!(
            "renewed the CAs on this server. Run this command on the other servers too, then start them all. Give \
             clients the new {}\n",
            path.display()
        ))?;
        return Ok(AppExitCode::Done);
    };

    let bundle = read_cas(dir)?.to_bundle()?;
    bundle.check(&config.certificate_names())?;
    describe_import(&bundle);
    rotation::switch_while_stopped(&data, &bundle)?;

    output::print_stdout(&format!(
        "this server now uses the CAs from {}. Run this command on the other servers too, then start them all. Give \
         clients new certificates, and the new {}\n",
        dir.display(),
        path.display()
    ))?;
    output::print_note("next: once all servers are running: quorate certificate rotate-ca --drop-old\n");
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
  quorate certificate rotate-ca --drop-old --dry-run
  quorate certificate rotate-ca --drop-old
  quorate certificate rotate-ca --ca-dir /root/new-cas")]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct RotateCaArgs {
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
    /// Stop trusting the old CAs, and any other issuer that etcd still trusts. Every client must already have the new
    /// files
    #[arg(long)]
    drop_old: bool,
    /// With --drop-old, only name the issuers that would lose access
    #[arg(long, requires = "drop_old", conflicts_with_all = ["ca_dir", "trust_only", "sign"])]
    dry_run: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    yes: IgnoredYes,
}

pub(super) fn rotate(given: &RawOptions, args: &RotateCaArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(given, CommandAccess::Write)?;
    // Always use the local server, so that this command never sends CA keys over the network.
    let target = local_target(&config);
    let has_imported_ca = rotation::has_imported_ca(&config.data()).unwrap_or(false);
    if args.ca_dir.is_some() || has_imported_ca {
        check_own_version(&target)?;
    }
    if args.drop_old {
        return drop_old(&target, &config.data(), args);
    }

    if has_imported_ca && args.ca_dir.is_none() && rotation::next(&config.data())?.is_none() {
        if args.sign {
            return Err(NothingToSignWith.into());
        }
        output::print_stderr(
            "warning: this replaces your imported CAs with generated CAs, because --ca-dir is not given\n",
        );
    }

    let request = PrepareCaRequest { given: args.ca_dir.as_deref().map(read_cas).transpose()? };
    let imported = request.given.as_ref().map(CaFiles::to_bundle).transpose()?;
    let PreparedCa { dir, is_vouched_for, old_expires } =
        call_server(&target, endpoints::PREPARE_CAS, &request, "quorate certificate check", |_, _, _| {})?;
    if let Some(imported) = &imported {
        describe_import(imported);
    }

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

/// Fails if the local server is too old for an imported CA. That server checks the other servers.
fn check_own_version(target: &ControlTarget) -> Result<(), AppError> {
    let own = block_on(target.get(endpoints::OWN_STATUS, STATUS_TIMEOUT))??;
    if own.limits_trust { Ok(()) } else { Err(RollingError::TrustsWholeChain(own.node).into()) }
}

/// Names the issuers that lose access, and then finishes the rotation on every server.
fn drop_old(target: &ControlTarget, data: &DataDir, args: &RotateCaArgs) -> Result<AppExitCode, AppError> {
    let order = rolling::plan(target, RollingAction::DropOldCa)?;
    let plan = RevocationPlan::of(data)?;

    if plan.is_switch_pending {
        output::print_stderr(
            "warning: the servers still use certificates from the old CAs, and first switch to the new CAs. Every \
             client must already have the new server-ca.crt\n",
        );
    }
    for issuer in &plan.revoked {
        output::print_stderr(&format!("loses access: {issuer}\n"));
    }
    for reason in &plan.still_accepted {
        output::print_stderr(&format!("not revoked: {reason}\n"));
    }
    if args.dry_run {
        if !output::print_structured(&order, args.output)? {
            let issuers = if plan.revoked.is_empty() { "No issuer would lose access. " } else { "" };
            output::print_stdout(&format!("{issuers}This is a dry run, so nothing was changed.\n"))?;
        }
        return Ok(AppExitCode::Done);
    }

    // First update any servers that missed the previous step.
    rolling::run_without_report(target, RollingAction::SignWithCa)?;
    rolling::run(target, RollingAction::DropOldCa, args.output)?;

    let outcome = match (plan.revoked.is_empty(), plan.still_accepted.is_empty()) {
        (false, true) => "the old CAs are no longer trusted",
        (false, false) => "only the issuers that are marked above have lost access",
        (true, false) => "nothing was revoked, for the reason above",
        (true, true) => "every server only trusts the current CAs. This server had no other CA to revoke",
    };
    output::print_note(&format!(
        "{outcome}. The CA hash in the token may have changed, so update any setting that has the full token with the \
         output of: quorate token show\n"
    ));
    Ok(AppExitCode::Done)
}

fn describe_import(bundle: &CaBundle) {
    output::print_stderr(&trust_report::describe(bundle));
    for warning in trust_report::import_warnings(bundle).into_iter().chain(trust_report::incomplete_chain(bundle)) {
        output::print_stderr(&format!("warning: {warning}\n"));
    }
}

/// `--sign` would replace imported CAs with generated CAs that no client trusts yet.
#[derive(Debug, thiserror::Error)]
#[error("this server has no new CAs to sign with; nothing was changed")]
struct NothingToSignWith;

diagnostic!(NothingToSignWith => RequestRefused(
    "if the last rotation is finished, there is nothing to do. To start another, add --ca-dir DIR for your own CAs, or \
     omit --sign for generated CAs"
));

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
        let bytes = host::read_small(&path).map_err(|source| UnreadableCaFile { path, source })?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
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
