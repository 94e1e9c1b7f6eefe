//! Decides when the archive needs a base because users, roles or the authentication switch have changed. A watch does
//! not report these changes, so only a snapshot can preserve them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The minimum time between the end of a base and a base for changed users.
const MIN_USERS_BASE_INTERVAL: Duration = Duration::from_secs(45);
/// While users keep changing, the pause after a base is this many times as long as the base took.
const PAUSE_FACTOR: u32 = 10;

/// Identifies the state of etcd's users, roles and authentication switch.
///
/// Within a timeline, a later state is always greater. Every change increases the revision, except for enabling
/// authentication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthVersion {
    /// etcd's auth revision, which starts at 1.
    pub revision: u64,
    pub is_enabled: bool,
}

impl AuthVersion {
    /// Checks whether no user or role has ever been created.
    #[must_use]
    pub const fn is_initial(self) -> bool {
        self.revision <= 1 && !self.is_enabled
    }

    /// Checks whether a snapshot has this state or a later state. `saved` is `None` if its manifest does not tell.
    #[must_use]
    pub fn is_covered_by(self, saved: Option<Self>) -> bool {
        self.is_initial() || saved >= Some(self)
    }
}

/// Returns how long changes to users have to wait for the next base, after a base that took `duration`.
#[must_use]
pub fn pause_after_base(duration: Duration) -> Duration {
    duration.saturating_mul(PAUSE_FACTOR).max(MIN_USERS_BASE_INTERVAL)
}

/// Checks whether authentication has been turned on since the users `saved`. Such a change does not wait for
/// [`pause_after_base`], because a restore without it would let every client in.
#[must_use]
pub fn is_newly_enabled(current: Option<AuthVersion>, saved: Option<AuthVersion>) -> bool {
    current.is_some_and(|current| current.is_enabled) && !saved.is_some_and(|saved| saved.is_enabled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_to_users_or_to_the_switch_needs_a_newer_snapshot() {
        let version = |revision, is_enabled| AuthVersion { revision, is_enabled };
        for (case, current, saved, expected) in [
            ("no users", version(1, false), None, true),
            ("a snapshot from an earlier release", version(4, true), None, false),
            ("unchanged", version(4, true), Some(version(4, true)), true),
            ("a new password", version(5, true), Some(version(4, true)), false),
            ("enabled", version(4, true), Some(version(4, false)), false),
            ("disabled", version(5, false), Some(version(4, true)), false),
            ("another server was faster", version(4, true), Some(version(5, false)), true),
        ] {
            assert_eq!(current.is_covered_by(saved), expected, "{case}");
        }
    }
}
