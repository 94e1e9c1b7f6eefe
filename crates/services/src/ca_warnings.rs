//! Warns about CAs that admit more than this cluster, or that the operator has to replace soon. The status and `doctor`
//! show these warnings, which never affect the health.

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::error::ErrorCode;
use quorate_pki::{PEER_CA, SERVER_CA, trust_report};
use quorate_plan::command::CliInvocation;
use quorate_plan::etcd_advisories::SecurityWarning;

/// A CA is never replaced automatically, and a new CA may need the approval of another team.
const CA_WARNING_DAYS: u64 = 180;

/// Returns the warnings about the CAs in `data`. Other checks report files that cannot be read. This blocks.
#[must_use]
pub fn check(data: &DataDir, invocation: &CliInvocation) -> Vec<SecurityWarning> {
    wider_trust(data, invocation).into_iter().chain(expiring_ca(data, invocation)).collect()
}

fn wider_trust(data: &DataDir, invocation: &CliInvocation) -> Option<SecurityWarning> {
    let message = trust_report::wider_trust(data).ok()??;
    let undo = if data.adoption().exists() { ", and you no longer need `adopt --undo`" } else { "" };
    let next = format!(
        "once every client has a certificate from quorate{undo}, stop trusting the other issuers: {}",
        invocation.command("certificate rotate-ca --drop-old")
    );
    Some(SecurityWarning { code: ErrorCode::CaRotationUnfinished, message, next })
}

fn expiring_ca(data: &DataDir, invocation: &CliInvocation) -> Option<SecurityWarning> {
    let expiries = quorate_pki::expiries(data).ok()?;
    let cas = expiries.into_iter().filter(|expiry| [SERVER_CA, PEER_CA].contains(&expiry.name));
    let own = cas.min_by_key(|expiry| expiry.not_after)?;
    // A CA that is not valid now is reported as a problem.
    let own_days = own.days_left()?;

    let (name, expiry, consequence) = match trust_report::first_expiring_issuer(data).ok()? {
        Some((issuer, expiry)) if expiry < own.not_after && own_days >= CA_WARNING_DAYS => {
            (format!("the issuer {issuer}"), expiry, "clients that verify the whole chain cannot connect")
        }
        _ => (own.name.to_owned(), own.not_after, "the cluster stops"),
    };
    if clock::days_until(expiry).is_some_and(|days| days >= CA_WARNING_DAYS) {
        return None;
    }

    Some(SecurityWarning {
        code: ErrorCode::CertificateExpiring,
        message: format!("{name} is only valid until {}. After that, {consequence}", clock::rfc3339(expiry)),
        next: format!(
            "replace the CAs, and add --ca-dir DIR to use your own: {}",
            invocation.command("certificate rotate-ca")
        ),
    })
}
