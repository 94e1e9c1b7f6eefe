//! The known flaws that let a client bypass etcd's permission checks, and the warning about them.
//!
//! The warning never changes a server's health, because a degraded cluster would fail the `upgrade-check` that leads to
//! the fix. CONTRIBUTING.md describes how to keep the table up to date.

use quorate_base::error::ErrorCode;
use quorate_base::version::EtcdVersion;
use serde::{Deserialize, Serialize};

use crate::command::CliInvocation;

/// A flaw in etcd's authorization.
struct AuthBypass {
    effect: &'static str,
    /// The ID of etcd's security advisory, if it is known.
    advisory: Option<&'static str>,
    /// The first release of each minor version that has the fix, oldest first. Earlier minor versions never got the
    /// fix, and later minor versions never had the flaw.
    fixed_in: &'static [EtcdVersion],
}

const fn v3(minor: u32, patch: u32) -> EtcdVersion {
    EtcdVersion::new(3, minor, patch)
}

/// The versions come from `CHANGELOG/` in etcd's repository, unless a comment names another source.
const AUTH_BYPASSES: [AuthBypass; 5] = [
    AuthBypass {
        effect: "anonymous clients can compact the history and revoke leases",
        advisory: Some("GHSA-q8m4-xhhv-38mg"),
        fixed_in: &[v3(4, 42), v3(5, 28), v3(6, 9)],
    },
    AuthBypass {
        effect: "a nested transaction can read and write any key",
        advisory: Some("GHSA-rfx7-8w68-q57q"),
        fixed_in: &[v3(4, 42), v3(5, 28), v3(6, 9)],
    },
    AuthBypass {
        effect: "a transaction can read keys through prev_kv",
        advisory: Some("GHSA-x35m-3gp4-4fh5"),
        fixed_in: &[v3(4, 44), v3(5, 30), v3(6, 11)],
    },
    AuthBypass {
        effect: "a watch on one key can read all later keys",
        advisory: Some("GHSA-xg4h-6gfc-h4m8"),
        fixed_in: &[v3(5, 33), v3(6, 14), v3(7, 1)],
    },
    // An explicitly empty `range_end` was authorized as one key but served as an open range. These releases changed
    // `mkGteRange` in etcd's server module.
    AuthBypass {
        effect: "a range request for one key can read all later keys",
        advisory: None,
        fixed_in: &[v3(5, 37), v3(6, 18), v3(7, 5)],
    },
];

/// Something that an operator should fix, although it does not affect the server's health.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityWarning {
    pub code: ErrorCode,
    pub message: String,
    /// The suggested next step.
    pub next: String,
}

/// Who can install another version of etcd.
#[derive(Clone, Copy, Debug)]
pub enum EtcdOwner<'a> {
    /// quorate runs etcd, and its commands need these flags.
    Quorate(&'a CliInvocation),
    External,
}

/// Returns the flaws of `version`, each with the closest release that fixes it.
fn flaws_of(version: EtcdVersion) -> impl Iterator<Item = (&'static AuthBypass, EtcdVersion)> {
    AUTH_BYPASSES.iter().filter_map(move |flaw| {
        let fix = flaw.fixed_in.iter().find(|fix| fix.first_of_minor() >= version.first_of_minor())?;
        (version < *fix).then_some((flaw, *fix))
    })
}

/// Returns the closest release without a known bypass, or `None` if `version` has no known bypass.
#[must_use]
pub fn fixing_release(version: EtcdVersion) -> Option<EtcdVersion> {
    flaws_of(version).map(|(_, fix)| fix).max()
}

/// Returns the warning for a cluster whose members run `versions`, or `None` if no version has a known bypass. The
/// caller must only show it if authentication is enabled.
#[must_use]
pub fn auth_bypass_warning(
    versions: impl IntoIterator<Item = EtcdVersion>,
    owner: EtcdOwner<'_>,
) -> Option<SecurityWarning> {
    let (version, fix) = versions.into_iter().filter_map(|version| Some((version, fixing_release(version)?))).min()?;
    let describe = |(flaw, fix): (&AuthBypass, EtcdVersion)| {
        let advisory = flaw.advisory.map_or_default(|id| format!("{id}, "));
        format!("{} ({advisory}fixed in {fix})", flaw.effect)
    };
    let flaws: Vec<String> = flaws_of(version).map(describe).collect();
    let next = match owner {
        EtcdOwner::Quorate(invocation) => format!(
            "upgrade every server to etcd {fix} or later. Install a current quorate, or update the etcd in etcd-binary \
             if you set it. Then restart the servers: {}",
            invocation.command("rolling-restart")
        ),
        EtcdOwner::External => format!("upgrade every member to etcd {fix} or later, with the tool that manages it"),
    };
    let message =
        format!("authentication is enabled, but etcd {version} does not enforce it fully: {}", flaws.join("; "));
    Some(SecurityWarning { code: ErrorCode::EtcdAuthBypass, message, next })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_is_pointed_to_the_closest_fix() {
        for (version, flaws, fix) in [
            ("3.3.27", 5, Some("3.5.37")),
            ("3.4.23", 5, Some("3.5.37")),
            ("3.4.45", 2, Some("3.5.37")),
            ("3.5.29", 3, Some("3.5.37")),
            ("3.5.30", 2, Some("3.5.37")),
            ("3.5.33", 1, Some("3.5.37")),
            ("3.5.37", 0, None),
            ("3.6.0", 5, Some("3.6.18")),
            ("3.6.14", 1, Some("3.6.18")),
            ("3.6.18", 0, None),
            ("3.7.0", 2, Some("3.7.5")),
            ("3.7.5", 0, None),
            ("3.8.0", 0, None),
        ] {
            let version = version.parse().unwrap();
            assert_eq!(flaws_of(version).count(), flaws, "{version}");
            assert_eq!(fixing_release(version), fix.map(|fix| fix.parse().unwrap()), "{version}");
        }
    }

    #[test]
    fn warning_is_about_the_oldest_affected_member() {
        let warning = auth_bypass_warning([v3(6, 14), v3(5, 37), v3(5, 30)], EtcdOwner::External).unwrap();
        assert!(["3.5.30", "GHSA-xg4h-6gfc-h4m8", "3.5.33"].iter().all(|fact| warning.message.contains(fact)));
        assert!(warning.next.contains("3.5.37"), "{warning:?}");
        assert_eq!(auth_bypass_warning([v3(5, 37), v3(6, 18)], EtcdOwner::External), None);
    }
}
