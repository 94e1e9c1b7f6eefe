//! Decides whether the URLs for clients without a certificate may be served.
//!
//! These URLs are set with `client-urls-password` and `client-urls-open`. The decision fails closed: a password URL is
//! served only if etcd has just rejected an anonymous request.

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, ErrorCode, ServiceVerb};
use quorate_base::version::EtcdVersion;
use serde::{Deserialize, Serialize};

use crate::command::{CliInvocation, advise};
use crate::condition::{HealthCondition, HealthProblem, problem};

/// For each minor version, the first etcd release that requires a login to compact, manage leases and disarm alarms.
const FIRST_SAFE_RELEASES: [EtcdVersion; 3] =
    [EtcdVersion::new(3, 4, 42), EtcdVersion::new(3, 5, 28), EtcdVersion::new(3, 6, 9)];

/// The kind of a URL for clients without a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientAccess {
    /// The URL is served only while etcd's authentication is enabled.
    Password,
    /// The URL is served whether or not authentication is enabled, except that it waits for `root-password-file`.
    Open,
}

impl ClientAccess {
    pub const ALL: [Self; 2] = [Self::Password, Self::Open];

    /// Returns the name of the option that lists the URLs of this kind.
    #[must_use]
    pub const fn option(self) -> &'static str {
        match self {
            Self::Password => "client-urls-password",
            Self::Open => "client-urls-open",
        }
    }
}

/// The reason why the URLs of one kind are not being served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientRefusal {
    #[error("a restore has not been committed or rolled back yet")]
    RestoreUndecided,
    #[error("etcd is not ready, or is still being checked")]
    EtcdNotReady,
    #[error("etcd {found} lets anonymous clients compact the history and revoke leases")]
    OldEtcd { found: EtcdVersion, fixed_in: EtcdVersion },
    #[error("the token is easy to guess, so any client could decrypt the CAs that are stored in etcd")]
    WeakToken,
    #[error("etcd's history may still contain the CAs encrypted with a weak token")]
    WeakSealInHistory,
    #[error("the check of etcd's history failed ({0})")]
    HistoryUnknown(String),
    #[error("authentication is disabled")]
    AuthDisabled,
    #[error("the authentication check failed ({0})")]
    AuthUnknown(String),
}

/// The state of the server on which [`check_server`] bases its decision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AdmissionFacts {
    pub is_restore_undecided: bool,
    /// True if the current etcd process has passed a health check and is not stopping.
    pub is_etcd_ready: bool,
    /// The version of etcd, or `None` for a SQL datastore.
    pub etcd_version: Option<EtcdVersion>,
}

/// Whether a client with full access could read CAs that are sealed with a weak token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SealExposure {
    None,
    /// The current token is weak.
    WeakToken,
    /// The current token is strong, but the history may contain a seal that was made with a weak token.
    InHistory,
    /// The history could not be read, for this reason.
    Unknown(String),
}

/// Checks the conditions that need no request to etcd. A password URL must also pass [`check_authentication`], and
/// an open URL must pass [`check_seals`].
pub fn check_server(access: ClientAccess, facts: AdmissionFacts) -> Result<(), ClientRefusal> {
    if facts.is_restore_undecided {
        return Err(ClientRefusal::RestoreUndecided);
    }
    if !facts.is_etcd_ready {
        return Err(ClientRefusal::EtcdNotReady);
    }
    match (access, facts.etcd_version) {
        (ClientAccess::Password, Some(found)) => {
            let is_fix = |fixed_in: &EtcdVersion| fixed_in.minor == found.minor && found < *fixed_in;
            let fix = FIRST_SAFE_RELEASES.into_iter().find(is_fix);
            fix.map_or(Ok(()), |fixed_in| Err(ClientRefusal::OldEtcd { found, fixed_in }))
        }
        _ => Ok(()),
    }
}

/// Decides about a password URL. `is_enabled` is the result of asking etcd whether it requires a login.
pub fn check_authentication(is_enabled: Result<bool, String>) -> Result<(), ClientRefusal> {
    match is_enabled {
        Ok(true) => Ok(()),
        Ok(false) => Err(ClientRefusal::AuthDisabled),
        Err(why) => Err(ClientRefusal::AuthUnknown(why)),
    }
}

/// Decides about an open URL.
pub fn check_seals(exposure: SealExposure) -> Result<(), ClientRefusal> {
    match exposure {
        SealExposure::None => Ok(()),
        SealExposure::WeakToken => Err(ClientRefusal::WeakToken),
        SealExposure::InHistory => Err(ClientRefusal::WeakSealInHistory),
        SealExposure::Unknown(why) => Err(ClientRefusal::HistoryUnknown(why)),
    }
}

/// Reports that the URLs of one kind are not being served. Returns `None` if the cause keeps all clients out, because
/// another problem already reports that.
pub(crate) fn refusal_problem(
    access: ClientAccess,
    refusal: &ClientRefusal,
    invocation: &CliInvocation,
) -> Option<HealthProblem> {
    let next = match refusal {
        ClientRefusal::RestoreUndecided | ClientRefusal::EtcdNotReady => return None,
        ClientRefusal::OldEtcd { fixed_in, .. } => {
            let restart = AdvisedAction::service(ServiceVerb::Restart).when(ActionCondition::Reconfigured);
            advise(&format!("install etcd {fixed_in} or later, and restart the server"), restart)
        }
        ClientRefusal::WeakToken => {
            let rotate = invocation.action(&["token", "rotate"]);
            let free = invocation.action(&["space", "--free"]);
            let text = "replace the token, and remove the CAs that the old token encrypted from etcd's history";
            Advice::new(format!("{text}: {rotate} && {free}"), [rotate, free])
        }
        ClientRefusal::WeakSealInHistory => {
            advise("remove the old copy of the CAs from etcd's history", invocation.action(&["space", "--free"]))
        }
        ClientRefusal::AuthDisabled => advise(
            "enable authentication (if there are no users yet, first create root and a user for each client)",
            invocation.etcdctl_action(&["auth", "enable"]).when(ActionCondition::Reconfigured),
        ),
        ClientRefusal::AuthUnknown(_) | ClientRefusal::HistoryUnknown(_) => {
            advise("check the log", AdvisedAction::service(ServiceVerb::Log))
        }
    };

    let message = format!("the URLs in {} are not being served because {refusal}", access.option());
    Some(problem(HealthCondition::Degraded, ErrorCode::ClientUrlsNotServed, message, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    const READY: AdmissionFacts =
        AdmissionFacts { is_restore_undecided: false, is_etcd_ready: true, etcd_version: None };

    #[test]
    fn no_url_is_served_during_a_restore_or_before_etcd_is_ready() {
        for access in ClientAccess::ALL {
            assert_eq!(check_server(access, READY), Ok(()));
            let undecided = AdmissionFacts { is_restore_undecided: true, ..READY };
            assert_eq!(check_server(access, undecided), Err(ClientRefusal::RestoreUndecided));
            let starting = AdmissionFacts { is_etcd_ready: false, ..READY };
            assert_eq!(check_server(access, starting), Err(ClientRefusal::EtcdNotReady));
        }
    }

    #[test]
    fn password_urls_need_an_etcd_that_checks_every_call() {
        for (version, is_safe) in [
            ("3.4.23", false),
            ("3.4.41", false),
            ("3.4.42", true),
            ("3.5.0", false),
            ("3.5.27", false),
            ("3.5.28", true),
            ("3.6.8", false),
            ("3.6.9", true),
            ("3.7.0", true),
        ] {
            let facts = AdmissionFacts { etcd_version: Some(version.parse().unwrap()), ..READY };
            assert_eq!(check_server(ClientAccess::Password, facts).is_ok(), is_safe, "{version}");
            assert_eq!(check_server(ClientAccess::Open, facts), Ok(()), "{version}");
        }
    }

    #[test]
    fn open_urls_need_a_history_without_weak_seals() {
        assert_eq!(check_seals(SealExposure::None), Ok(()));
        assert_eq!(check_seals(SealExposure::WeakToken), Err(ClientRefusal::WeakToken));
        assert_eq!(check_seals(SealExposure::InHistory), Err(ClientRefusal::WeakSealInHistory));
        assert!(check_seals(SealExposure::Unknown("timeout".into())).is_err());
    }

    #[test]
    fn failed_authentication_check_closes_password_urls() {
        assert_eq!(check_authentication(Ok(true)), Ok(()));
        assert_eq!(check_authentication(Ok(false)), Err(ClientRefusal::AuthDisabled));
        assert_eq!(check_authentication(Err("timeout".into())), Err(ClientRefusal::AuthUnknown("timeout".into())));
    }
}
