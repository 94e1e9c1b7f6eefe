//! Chooses the snapshot for a restore of all servers, among the best match that each server has found for a name.
//!
//! The servers may be configured differently, so the rules of [`authenticity`] are applied again to all matches.

use crate::authenticity::{self, SignaturePolicy, SignedBackup};
use crate::history::newest::HistoryPosition;

/// Snapshots whose times differ by at most this many seconds count as equally new, because one command may have saved
/// them on several servers.
const SAME_TIME_SECONDS: u64 = 2;

/// The snapshot that one server has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerMatch {
    pub backup: SignedBackup,
    /// The snapshot's position in the cluster's history, if it has one. A higher position is newer.
    pub position: Option<HistoryPosition>,
    /// True if the coordinator found it, in its own directory or in the bucket.
    pub is_own: bool,
    /// True if the operator gave the name of this very file, with or without its extension.
    pub is_named: bool,
}

/// The result of [`choose`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchChoice {
    /// The index of the match to restore.
    pub chosen: Option<usize>,
    pub is_enforced: bool,
    /// For each match, the reason why it does not count.
    pub ignored: Vec<Option<&'static str>>,
}

/// Chooses the newest match that counts, and prefers the coordinator's match among equally new matches. A match that
/// lacks a required signature is only chosen if it was named and no other match counts.
#[must_use]
pub fn choose(policy: SignaturePolicy, all: &[ServerMatch]) -> MatchChoice {
    let backups: Vec<SignedBackup> = all.iter().map(|found| found.backup).collect();
    let ignored = authenticity::reasons_to_ignore(policy, &backups);
    // Clocks only decide if the history does not have all of the matches.
    let is_placed = (0..all.len()).all(|index| ignored[index].is_some() || all[index].position.is_some());
    let rank = |index: &usize| {
        let ServerMatch { backup, position, is_own, .. } = all[*index];
        let time = backup.created.saturating_add(if is_own { SAME_TIME_SECONDS } else { 0 });
        let comparable_position = if is_placed { position } else { None };
        (comparable_position, time, is_own, position)
    };
    let counting = (0..all.len()).filter(|index| ignored[*index].is_none()).max_by_key(rank);
    let named = (0..all.len()).filter(|index| all[*index].is_named);
    let chosen = counting.or_else(|| named.max_by_key(|index| (all[*index].is_own, rank(index))));
    MatchChoice { chosen, is_enforced: authenticity::is_enforced(policy, &backups), ignored }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authenticity::SignatureState::{self, Current, Invalid, Unsigned};

    fn other(signature: SignatureState, created: u64) -> ServerMatch {
        let backup = SignedBackup { signature, is_encrypted: false, created };
        ServerMatch { backup, position: None, is_own: false, is_named: false }
    }

    #[test]
    fn the_newest_match_wins_unless_it_lacks_a_required_signature() {
        let own = |signature, created| ServerMatch { is_own: true, ..other(signature, created) };
        let position = |revision| Some(HistoryPosition { age: std::cmp::Reverse(0), external_ms: 0, revision });
        let at = |revision, found| ServerMatch { position: position(revision), ..found };
        let named = ServerMatch { is_named: true, ..other(Unsigned, 99) };
        let mut encrypted = other(Current, 10);
        encrypted.backup.is_encrypted = true;
        for (is_required, all, expected) in [
            (false, vec![], None),
            (false, vec![own(Current, 10), other(Current, 12)], Some(0)),
            (false, vec![own(Current, 10), other(Current, 13)], Some(1)),
            (false, vec![at(8, other(Current, 10)), at(7, own(Current, 99))], Some(0)),
            (false, vec![at(8, other(Current, 10)), own(Current, 99)], Some(1)),
            (false, vec![own(Current, 10), other(Unsigned, 99)], Some(1)),
            (false, vec![own(Unsigned, 99), encrypted], Some(1)),
            (true, vec![own(Current, 10), other(Unsigned, 99), other(Invalid, 99)], Some(0)),
            (true, vec![other(Unsigned, 99)], None),
            (true, vec![named], Some(0)),
            (true, vec![ServerMatch { is_named: true, ..own(Unsigned, 10) }, named], Some(0)),
            (true, vec![named, other(Current, 10)], Some(1)),
        ] {
            let policy = SignaturePolicy { has_token: true, encrypts: false, is_required };
            assert_eq!(choose(policy, &all).chosen, expected, "{is_required} {all:?}");
        }
    }
}
