//! Makes the decisions of a reset or restore.
//!
//! This file checks whether a snapshot may be restored. The submodules, whose items are re-exported here, cover the
//! later steps:
//!
//! - `identity` chooses the CAs that the restored cluster uses.
//! - `interruption` decides whether an interrupted operation is finished or rolled back.
//! - `retired` describes replaced data, and chooses which of it to delete.
//!
//! [`method`] comes before all of this, and chooses what `quorate restore` does. [`survivors`] then keeps it from
//! choosing a backup over the data of another server, and [`late_writes`] from splitting a cluster that is serving.
//! [`undone`] keeps the backups of an undone restore from counting as newer data.
//! [`hazards`] derives the warnings about the chosen backup, each of which is a [`note`] with a kind.

pub mod hazards;
mod identity;
pub mod intent;
mod interruption;
pub mod late_writes;
pub mod loss;
pub mod method;
pub mod note;
mod retired;
pub mod survivors;
pub mod undone;

use quorate_base::error::diagnostic;
use quorate_base::version::EtcdVersion;

pub use self::identity::{GivenToken, IdentityDecision, LocalCas, SealedCas, decide_identity};
pub use self::interruption::{
    InterruptedSwap, InterruptionAction, JournalPhase, SwapRecovery, on_interruption, recover,
};
pub use self::retired::{RetiredReason, known_until, lacking, last_shared_revision, outdated};

/// The revision bump of a restore if the clock cannot be used (see [`crate::revision`]).
///
/// No cluster creates this many revisions between a snapshot and its restore, so no client can have seen a higher
/// revision. etcd's recovery guide uses the same number.
pub const DEFAULT_REVISION_BUMP: u64 = 1_000_000_000;

/// Why a reset or restore is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRefusal {
    /// The etcd binary is too old to read the snapshot.
    #[error("the snapshot was written by etcd {written}, and etcd {binary} may not be able to read it")]
    NeedsOtherEtcd { written: String, binary: EtcdVersion },
    #[error("the revision {revision} cannot be bumped by {by}")]
    RevisionOverflow { revision: i64, by: u64 },
    #[error("there were no keys at that time, so etcd would be empty after the restore")]
    Empty,
    /// The server has not been started since the last reset or restore.
    #[error("a reset or restore has already run, and the server has not started since then ({flag} exists)")]
    ResetFlag {
        /// The path of the reset flag, quoted for the shell.
        flag: String,
        /// Where `cluster-reset` is configured, if it is set in a way that would request a reset at every start.
        set_in: Option<String>,
    },
}

diagnostic! { RestoreRefusal {
    Self::NeedsOtherEtcd { written, .. } => SnapshotNeedsOtherEtcd(
        "restore it with etcd {written} or the minor version before it. Select an embedded version with \
         --etcd-version, or another etcd with --etcd-binary"
    ),
    Self::RevisionOverflow { .. } => RevisionOverflow("use a smaller --cluster-reset-bump-revision"),
    Self::Empty => SnapshotEmpty(
        "choose another time or snapshot (quorate backups), or add --allow-empty if this is intended"
    ),
    Self::ResetFlag { set_in: Some(place), .. } => ResetFlag(
        "remove `cluster-reset` ({place}), then start the server; a reset is a one-time action, not a permanent \
         setting"
    ),
    Self::ResetFlag { flag, set_in: None } => ResetFlag(
        "start the server once, without any reset flags (systemctl start quorate-server); the file is removed when \
         etcd is ready. To reset or migrate without starting the server first, remove the file: rm {flag}"
    ),
}}

/// Checks whether etcd `binary` may open a snapshot that etcd `written` created.
///
/// The binary may be newer, or at most one minor version older. If it is older, records that it does not support are
/// removed, and the result is a note about that for the operator.
pub fn check_target(written: EtcdVersion, binary: EtcdVersion) -> Result<Option<String>, RestoreRefusal> {
    if (binary.major, binary.minor + 1) < (written.major, written.minor) {
        return Err(RestoreRefusal::NeedsOtherEtcd { written: written.minor_text(), binary });
    }
    Ok((binary.minor < written.minor).then(|| {
        format!(
            "the data was written by etcd {}; records that etcd {} does not support are removed",
            written.minor_text(),
            binary.minor_text()
        )
    }))
}

/// Refuses to restore a snapshot that has no keys, unless `allow_empty` is set. Such a snapshot is probably a mistake,
/// taken from a new cluster or from a cluster that had lost its data.
pub fn check_not_empty(keys: u64, allow_empty: bool) -> Result<(), RestoreRefusal> {
    if keys > 0 || allow_empty { Ok(()) } else { Err(RestoreRefusal::Empty) }
}

/// The note for a restore that disables authentication.
const DISABLES_AUTH_NOTE: &str = "authentication is enabled now, but is disabled in the restored data. After the \
    restore, every client has full access, including anyone who can reach a URL in client-urls-open, and the URLs in \
    client-urls-password are not served. A server with root-password-file enables authentication again before it serves \
    those URLs";

/// The closing line of a restore that has disabled authentication.
pub const AUTH_DISABLED_REMINDER: &str = "Authentication is disabled in the restored data, so every client has full access until you or root-password-file \
     enable it again.";

/// The state of etcd's authentication before and after a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthChange {
    /// Whether authentication is enabled in the data in use, or `None` if there is no data or it cannot be read.
    pub before: Option<bool>,
    /// Whether authentication is enabled in the restored data.
    pub after: bool,
    pub has_open_urls: bool,
}

impl AuthChange {
    /// Returns true if authentication is enabled now, and the restore disables it.
    #[must_use]
    pub fn disables_auth(self) -> bool {
        self.before == Some(true) && !self.after
    }

    /// Returns a note for the operator if the restore changes, or may change, whether clients have to log in.
    #[must_use]
    pub fn note(self) -> Option<String> {
        let note = match (self.before, self.after) {
            (Some(true), false) => DISABLES_AUTH_NOTE,
            (None, false) if self.has_open_urls => {
                "authentication is disabled in the restored data, so anyone who can reach a URL in client-urls-open \
                 has full access after the restore"
            }
            (Some(false) | None, true) => {
                "authentication is enabled in the restored data, so programs must log in as one of its users after the \
                 restore"
            }
            _ => return None,
        };
        Some(note.to_owned())
    }
}

/// Estimates how many revisions clients created between the revisions `then` and `now`.
///
/// The estimate assumes that every restore in between bumped the revision by [`DEFAULT_REVISION_BUMP`], so it is
/// meaningless after a bump from the clock. quorate no longer uses this function, and only keeps it because it was
/// released.
#[must_use]
pub fn written_between(then: i64, now: i64) -> u64 {
    (now - then).max(0).unsigned_abs() % DEFAULT_REVISION_BUMP
}

/// Adds `by` to `revision`, and fails if the result would be too close to overflowing.
pub fn bumped(revision: i64, by: u64) -> Result<i64, RestoreRefusal> {
    let bumped = i64::try_from(by).ok().and_then(|by| revision.checked_add(by));
    // Leave room for future writes, which each need another revision.
    bumped.filter(|bumped| *bumped < i64::MAX / 2).ok_or(RestoreRefusal::RevisionOverflow { revision, by })
}

#[cfg(test)]
mod tests {
    use quorate_base::error::{AppExitCode, Diagnostic as _};

    use super::*;

    #[test]
    fn change_of_authentication_has_a_note() {
        for (before, after, has_open_urls, has_note) in [
            (Some(true), false, false, true),
            (Some(false), true, false, true),
            (Some(true), true, true, false),
            (Some(false), false, true, false),
            (None, true, false, true),
            (None, false, true, true),
            (None, false, false, false),
        ] {
            let change = AuthChange { before, after, has_open_urls };
            assert_eq!(change.note().is_some(), has_note, "{change:?}");
        }
    }

    #[test]
    fn an_etcd_may_be_older_by_one_minor() {
        let version = |text: &str| text.parse::<EtcdVersion>().unwrap();
        for (written, binary, is_allowed, is_noted) in [
            ("3.4.0", "3.4.23", true, false),
            ("3.4.0", "3.7.3", true, false),
            ("3.5.0", "3.4.23", true, true),
            ("3.6.0", "3.5.30", true, true),
            ("3.6.0", "3.4.23", false, false),
            ("3.7.0", "3.5.30", false, false),
        ] {
            let checked = check_target(version(written), version(binary));
            assert_eq!(checked.is_ok(), is_allowed, "{written} -> {binary}");
            assert_eq!(checked.ok().flatten().is_some(), is_noted, "{written} -> {binary}");
        }
    }

    #[test]
    fn a_revision_is_raised_while_there_is_room() {
        assert_eq!(bumped(7, DEFAULT_REVISION_BUMP), Ok(1_000_000_007));
        assert_eq!([(7, 9), (7, 2_000_000_009), (9, 7)].map(|(then, now)| written_between(then, now)), [2, 2, 0]);
        assert_eq!(bumped(7, 0), Ok(7));
        for by in [u64::MAX, i64::MAX.unsigned_abs(), i64::MAX.unsigned_abs() - 7] {
            assert!(bumped(7, by).is_err());
        }
    }

    #[test]
    fn an_empty_snapshot_is_restored_only_when_that_is_asked_for() {
        for (keys, allow_empty, is_allowed) in [(0, false, false), (0, true, true), (1, false, true), (1, true, true)] {
            assert_eq!(check_not_empty(keys, allow_empty).is_ok(), is_allowed, "{keys} {allow_empty}");
        }
        assert_eq!(RestoreRefusal::Empty.exit(), AppExitCode::Refused);
    }
}
