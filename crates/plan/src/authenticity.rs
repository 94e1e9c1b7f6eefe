//! Decides which backups to trust, given what their signatures show, and keeps the rest from affecting retention.
//!
//! Anyone who can write to a bucket can add a file to it, and anyone with a public key can encrypt that file. Only a
//! signature shows that a backup was written by someone who had the cluster token.

use serde::{Deserialize, Serialize};

use crate::retention::{self, RetentionCandidate, RetentionDecision, RetentionPolicy};

/// The result of checking a backup's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SignatureState {
    /// The signature is valid, and was made with the current token.
    Current,
    /// The signature is valid, and was made with a token that has since been rotated.
    Former,
    Unsigned,
    /// The signature names a key that is not available here.
    UnknownKey,
    /// The signature names a known key, but does not match.
    Invalid,
}

impl SignatureState {
    #[must_use]
    pub const fn is_valid(self) -> bool {
        matches!(self, Self::Current | Self::Former)
    }

    /// Returns the word for this state in JSON output.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Current | Self::Former => "valid",
            Self::Unsigned => "none",
            Self::UnknownKey => "unknown-key",
            Self::Invalid => "invalid",
        }
    }

    /// Returns why the signature does not vouch for the backup, or `None` if it does.
    #[must_use]
    pub const fn doubt(self) -> Option<&'static str> {
        match self {
            Self::Current | Self::Former => None,
            Self::Unsigned => Some("it is not signed"),
            Self::UnknownKey => Some("it is signed with a token that is not available here"),
            Self::Invalid => Some("its signature is invalid"),
        }
    }
}

/// The configuration that decides whether signatures are enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SignaturePolicy {
    pub has_token: bool,
    pub encrypts: bool,
    /// The value of `etcd-snapshot-require-signature`.
    pub is_required: bool,
}

/// The facts about one backup in a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignedBackup {
    pub signature: SignatureState,
    pub is_encrypted: bool,
    /// When the backup claims to have been taken, in Unix seconds.
    pub created: u64,
}

/// Checks whether backups without a valid signature must be ignored. A signed and encrypted backup turns enforcement
/// on, so that a new machine is protected before it has the cluster's configuration.
#[must_use]
pub fn is_enforced(policy: SignaturePolicy, all: &[SignedBackup]) -> bool {
    policy.is_required
        || (policy.encrypts && policy.has_token)
        || all.iter().any(|backup| backup.is_encrypted && backup.signature.is_valid())
}

/// Returns the reason to ignore each backup, or `None` for a backup that counts.
///
/// A token is often rotated because it has leaked. A former token therefore only vouches for the time before the first
/// backup that the current token signed.
#[must_use]
pub fn reasons_to_ignore(policy: SignaturePolicy, all: &[SignedBackup]) -> Vec<Option<&'static str>> {
    let is_enforced = is_enforced(policy, all);
    let current = all.iter().filter(|backup| backup.signature == SignatureState::Current);
    let rotated_by = current.map(|backup| backup.created).min().unwrap_or(u64::MAX);
    let reason = |backup: &SignedBackup| match backup.signature {
        _ if !is_enforced => None,
        SignatureState::Former if backup.created > rotated_by => {
            Some("it is signed with a token that had already been rotated")
        }
        signature => signature.doubt(),
    };
    all.iter().map(reason).collect()
}

/// Applies `policy` so that ignored snapshots never displace a snapshot that counts. `ignored` has one entry for each
/// candidate, from [`reasons_to_ignore`].
///
/// An ignored snapshot may be genuine, for example from before signatures existed. It is only deleted once it is older
/// than every kept snapshot that counts, and the rules would delete it even if it counted.
#[must_use]
pub fn plan_retention(
    candidates: &[RetentionCandidate],
    ignored: &[Option<&'static str>],
    policy: &RetentionPolicy,
    now: u64,
) -> Vec<RetentionDecision> {
    let rows = || candidates.iter().zip(ignored.iter().copied());
    let plan_without = |is_left_out: &dyn Fn(&RetentionCandidate) -> bool| {
        let mark = |(candidate, why): (&RetentionCandidate, Option<&'static str>)| {
            let why = if is_left_out(candidate) { why } else { None };
            RetentionCandidate { suspect: candidate.suspect.or(why), ..candidate.clone() }
        };
        retention::plan(&rows().map(mark).collect::<Vec<_>>(), policy, now)
    };

    let trusted = plan_without(&|_| true);
    if ignored.iter().all(Option::is_none) {
        return trusted;
    }

    let is_kept = |((candidate, why), decision): &((&RetentionCandidate, Option<_>), &RetentionDecision)| {
        why.is_none()
            && candidate.suspect.is_none()
            && !candidate.is_held
            && matches!(decision, RetentionDecision::Keep(_))
    };
    let oldest_kept = rows().zip(&trusted).filter(is_kept).map(|((candidate, _), _)| candidate.created).min();
    let with_older = plan_without(&|candidate| oldest_kept.is_none_or(|oldest| candidate.created >= oldest));

    let decisions = ignored.iter().zip(trusted.into_iter().zip(with_older));
    decisions.map(|(why, (trusted, with_older))| if why.is_some() { with_older } else { trusted }).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::SignatureState::{Current, Former, Invalid, UnknownKey, Unsigned};
    use super::*;
    use crate::retention::LocalTime;

    #[test]
    fn signatures_are_enforced_by_the_options_or_by_an_encrypted_backup() {
        let policy = |has_token, encrypts, is_required| SignaturePolicy { has_token, encrypts, is_required };
        for (policy, other, expected) in [
            (policy(true, false, false), (Current, false), false),
            (policy(true, false, false), (UnknownKey, true), false),
            (policy(true, false, false), (Invalid, true), false),
            (policy(true, false, false), (Current, true), true),
            (policy(true, false, false), (Former, true), true),
            (policy(true, true, false), (Unsigned, false), true),
            (policy(false, true, false), (UnknownKey, true), false),
            (policy(false, false, true), (UnknownKey, false), true),
        ] {
            let all = [(Unsigned, false), other].map(|(signature, is_encrypted)| SignedBackup {
                signature,
                is_encrypted,
                created: 1,
            });
            assert_eq!(reasons_to_ignore(policy, &all)[0].is_some(), expected, "{policy:?} {other:?}");
        }
    }

    #[test]
    fn a_former_token_only_vouches_for_the_time_before_the_rotation() {
        let all = [(Former, 1), (Current, 2), (Former, 3), (Current, 4)].map(|(signature, created)| SignedBackup {
            signature,
            is_encrypted: true,
            created,
        });
        let ignored = reasons_to_ignore(SignaturePolicy::default(), &all);
        assert_eq!(ignored.iter().map(Option::is_some).collect::<Vec<_>>(), [false, false, true, false]);
    }

    fn candidate(day: u32) -> RetentionCandidate {
        RetentionCandidate {
            name: format!("s-{day}"),
            created: u64::from(day) * 86_400,
            local: LocalTime { year: 2026, month: 1 + day / 31, day_of_year: day, week: (2026, day / 7), hour: 0 },
            point: None,
            is_good: true,
            suspect: None,
            is_held: false,
        }
    }

    fn kept(days: &[(u32, bool)], policy: &RetentionPolicy) -> Vec<(u32, bool)> {
        let candidates: Vec<_> = days.iter().map(|(day, _)| candidate(*day)).collect();
        let ignored: Vec<_> = days.iter().map(|(_, is_signed)| (!is_signed).then_some("unsigned")).collect();
        let decided = days.iter().zip(plan_retention(&candidates, &ignored, policy, 400 * 86_400));
        decided.filter(|(_, decision)| matches!(decision, RetentionDecision::Keep(_))).map(|(day, _)| *day).collect()
    }

    #[test]
    fn snapshots_from_before_an_upgrade_age_out_one_at_a_time() {
        let days = [(1, false), (2, false), (3, false), (4, true)];
        assert_eq!(kept(&days, &RetentionPolicy::newest(3)), days[1..]);
        assert_eq!(kept(&days[..3], &RetentionPolicy::newest(1)), days[..3]);
    }

    proptest! {
        #[test]
        fn ignored_snapshots_never_change_which_signed_snapshots_are_kept(
            days in prop::collection::btree_map(1..300u32, any::<bool>(), 0..40),
            last in 0..6u32,
            weekly in 0..4u32,
        ) {
            let policy = RetentionPolicy { weekly, ..RetentionPolicy::newest(last) };
            let all: Vec<_> = days.into_iter().collect();
            let signed: Vec<_> = all.iter().copied().filter(|(_, is_signed)| *is_signed).collect();
            let found = kept(&all, &policy);
            let found_signed: Vec<_> = found.iter().copied().filter(|(_, is_signed)| *is_signed).collect();
            prop_assert_eq!(found_signed, kept(&signed, &policy));
            // An unsigned snapshot lasts at least as long as it would if it were signed.
            let as_if_signed: Vec<_> = all.iter().map(|(day, _)| (*day, true)).collect();
            for (day, _) in kept(&as_if_signed, &policy).into_iter().filter(|(day, _)| all.contains(&(*day, false))) {
                prop_assert!(found.contains(&(day, false)));
            }
        }
    }
}
