//! Reports the expiry of exported client certificates. It never affects the health. A certificate that any server has
//! reissued for the same program supersedes the earlier certificate.

use std::collections::BTreeMap;

use quorate_api::status::CertificateValidity;
use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_base::shell::quote;
use quorate_plan::check_row::EXPIRY_WARNING_DAYS;
use quorate_plan::etcd_advisories::SecurityWarning;

use crate::state::ServerState;

const NAME_PREFIX: &str = "exported/";

/// Returns what this server has exported, except for the programs whose certificates it renews by itself.
fn own(state: &ServerState) -> Vec<CertificateValidity> {
    let sample = state.disk_sampler.latest();
    let renewed = state.client_certs.statuses();
    let exported = sample.exported_certs.iter().filter(|one| renewed.iter().all(|other| other.name != one.name));
    exported
        .map(|one| CertificateValidity {
            name: format!("{NAME_PREFIX}{}", one.name),
            expires: clock::rfc3339(one.not_after),
            days_left: clock::days_until(one.not_after).unwrap_or(0),
        })
        .collect()
}

/// Returns the certificate of each program that expires last. This server's superseded certificates are
/// remembered, so that their warnings do not return while the other server is down.
fn newest(state: &ServerState) -> BTreeMap<String, CertificateValidity> {
    let view = state.view.latest();
    let own = own(state);
    let theirs = view.iter().flat_map(|view| view.statuses.values().flat_map(|status| status.certificates.clone()));
    let mut all: Vec<_> = theirs.filter(|one| one.name.starts_with(NAME_PREFIX)).collect();
    let mut superseded = state.superseded_certs.lock();
    let expiry = |one: &CertificateValidity| clock::parse_rfc3339(&one.expires);
    let is_superseded = |one: &CertificateValidity| {
        let is_remembered = superseded.contains(&(one.name.clone(), one.expires.clone()));
        is_remembered || all.iter().any(|other| other.name == one.name && expiry(other) > expiry(one))
    };
    let (old, own): (Vec<_>, Vec<_>) = own.into_iter().partition(is_superseded);
    *superseded = old.into_iter().map(|one| (one.name, one.expires)).collect();
    all.extend(own);
    all.sort_by_key(expiry);
    all.into_iter().map(|one| (one.name.clone(), one)).collect()
}

/// Returns the certificates that this server has exported, and that have not been superseded.
#[must_use]
pub fn current(state: &ServerState) -> Vec<CertificateValidity> {
    let newest = newest(state);
    own(state).into_iter().filter(|one| newest.get(&one.name) == Some(one)).collect()
}

/// Returns a warning for each exported certificate of the cluster that expires soon or has expired.
#[must_use]
pub fn warnings(state: &ServerState) -> Vec<SecurityWarning> {
    let warning = |CertificateValidity { name, expires, .. }| {
        let program = name.strip_prefix(NAME_PREFIX).unwrap_or(&name);
        let verb = if clock::parse_rfc3339(&expires) < Some(clock::now()) { "expired" } else { "expires" };
        SecurityWarning {
            code: ErrorCode::ExportedCertificateExpiring,
            message: format!("the client certificate that was exported for {program} {verb} at {expires}"),
            next: format!(
                "give the program a certificate that is valid for more than {EXPIRY_WARNING_DAYS} days. Add the options that \
                 you used before, such as --out and --user: {}",
                state.context.config.invocation.command(&format!("certificate client {}", quote(program)))
            ),
        }
    };
    newest(state).into_values().filter(|one| one.days_left < EXPIRY_WARNING_DAYS).map(warning).collect()
}
