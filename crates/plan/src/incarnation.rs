//! The parts of the cluster record that track a cluster's incarnations.
//!
//! An incarnation lasts from a cluster's creation, reset or restore until its next reset or restore. Each incarnation
//! has its own cluster ID. Stored fields and API fields call incarnations `lives`.

use quorate_base::clock;
use quorate_base::clock::SinceBoot;
use quorate_base::raft::LogPosition;
use serde::{Deserialize, Serialize};

/// An earlier incarnation of a cluster, which ended with a reset or restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The epoch that the cluster record had during this incarnation.
    pub epoch: u64,
    /// The cluster ID of this incarnation, in hexadecimal.
    pub cluster_id: String,
    /// The end of the Raft log on the server that ended this incarnation, or `None` if that server had no log.
    ///
    /// Any later entries on other servers were written without that server, so the operator may not have known about
    /// them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<LogPosition>,
    /// When the reset or restore was committed, in Unix seconds on the clock of the server that ran it. Older versions
    /// of quorate did not record this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<u64>,
    /// The time in `ended`, measured since that server booted. It stays correct even if the wall clock was wrong, but
    /// is only meaningful on that server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_since_boot: Option<SinceBoot>,
    /// Set instead of `ended_at` if quorate chose a backup of this incarnation as the newest state. Nobody has then
    /// decided to give up the writes after that backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredState>,
    /// The revision in the database of the server that ended this incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_revision: Option<i64>,
    /// The revision of the data with which the next incarnation began, before any bump.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_revision: Option<i64>,
    /// True if a backup has replaced the data of this incarnation. Versions before 0.8.0 did not record this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replaced: bool,
    /// True if an operator has given up this incarnation with an undo.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_undone: bool,
}

/// The revisions of the member whose data a reset has kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptRevisions {
    /// The last revision that the member had applied, and that the cluster had therefore committed.
    pub applied: i64,
    /// The last revision in its log.
    pub kept: i64,
}

/// How far a restored backup reaches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredState {
    pub revision: i64,
    /// etcd's counter of the changes to users and roles.
    pub auth_revision: u64,
    /// The number of client keys, including those with a lease.
    pub keys: u64,
}

/// Records in `lives` that the newest backup, which is from the cluster `cluster_id`, only reaches `restored`.
pub fn end_with_backup(lives: &mut Vec<Incarnation>, cluster_id: &str, restored: RestoredState) {
    let at = lives.iter().rposition(|life| life.cluster_id == cluster_id).unwrap_or_else(|| {
        let epoch = lives.last().map_or(1, |life| life.epoch + 1);
        lives.push(Incarnation { epoch, cluster_id: cluster_id.to_owned(), ..Incarnation::default() });
        lives.len() - 1
    });
    let mut affected = lives.iter_mut().skip(at);
    if let Some(life) = affected.next() {
        (life.ended_at, life.restored) = (None, Some(restored));
    }
    // The backup has nothing from a later incarnation.
    affected.for_each(|life| (life.ended_at, life.restored) = (Some(LogPosition::default()), None));
}

/// Returns the incarnations that the last recovery has ended, which are those at the end of `lives` with the same time.
///
/// If the result of that recovery is replaced before it has been served, they only end with the second recovery. A
/// quorum between the two is then no reason to keep their data, just as if there had only been the second recovery.
pub fn ended_last(lives: &[Incarnation]) -> impl Iterator<Item = &Incarnation> {
    let last = lives.last().and_then(|life| life.ended);
    lives.iter().rev().take_while(move |life| last.is_some() && life.ended == last)
}

impl Incarnation {
    /// Returns what was kept of this incarnation, unless it ended with an undo or a restore.
    #[must_use]
    pub fn kept_by_reset(&self) -> Option<KeptRevisions> {
        let applied = self.ended_revision?;
        let kept = self.next_revision?;
        let is_reset = !self.is_undone && !self.is_replaced && self.restored.is_none() && applied <= kept;
        is_reset.then_some(KeptRevisions { applied, kept })
    }

    /// Records the current time as the end of this incarnation, unless an end is already recorded.
    pub fn end_now(&mut self) {
        if self.ended.is_none() {
            self.ended = Some(clock::unix_seconds(clock::now()));
            self.ended_since_boot = Some(clock::since_boot());
        }
    }

    /// Returns this incarnation with `ended` recalculated from the current wall-clock time, `now`, to cancel out any
    /// clock changes.
    ///
    /// This only works until the server that ended the incarnation reboots. After that, the recorded time is kept.
    #[must_use]
    pub fn ended_by_clock(self, now: u64, since_boot: &SinceBoot) -> Self {
        let then = self.ended_since_boot.as_ref().filter(|then| then.boot == since_boot.boot);
        let age = then.map(|then| since_boot.seconds.saturating_sub(then.seconds));
        Self { ended: age.map(|age| now.saturating_sub(age)).or(self.ended), ..self }
    }
}

/// The most recent evidence that the cluster had a quorum. A server uses it to decide whether to keep its data if
/// another server has started a later incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastQuorum {
    /// When the quorum was confirmed, in Unix seconds on this server's clock.
    pub at: u64,
    /// The cluster IDs of later incarnations that this server already knew about while it had the quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub later_lives: Vec<String>,
    /// The index of the last entry that this server had applied at that time. Any entry committed later also needed a
    /// quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<u64>,
}

impl LastQuorum {
    /// Updates the evidence from the WAL, whose last entry has the index `last` and which was last modified at
    /// `written`.
    ///
    /// Entries after `applied` show that there was still a quorum when they were written. A leader only keeps writing
    /// for a moment after it loses its quorum, and `pre-vote` prevents elections without a quorum.
    #[must_use]
    pub fn updated_from_wal(self, last: Option<u64>, written: Option<u64>) -> Self {
        match (self.applied, last, written) {
            // Update the index even if the entries were written in the same second. The record must include the last
            // entry before etcd starts and modifies the WAL again.
            (Some(applied), Some(last), Some(written)) if last > applied => {
                Self { at: written.max(self.at), applied: Some(last), ..self }
            }
            _ => self,
        }
    }
}

/// A reset or restore that another server announced before starting it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncedReset {
    /// The node name of the server that made the announcement.
    pub node: String,
    /// The time of the announcement, in RFC 3339 format.
    pub at: String,
    /// When this server received the announcement, in Unix seconds on its own clock. Older versions of quorate did not
    /// record this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heard: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reset_keeps_the_revisions_of_an_incarnation() {
        let ended = |applied, kept| Incarnation { ended_revision: applied, next_revision: kept, ..Default::default() };
        let reset = ended(Some(8), Some(9));

        for (life, expected) in [
            (reset.clone(), Some(KeptRevisions { applied: 8, kept: 9 })),
            (ended(Some(9), Some(9)), Some(KeptRevisions { applied: 9, kept: 9 })),
            (ended(Some(9), Some(5)), None),
            (ended(None, Some(9)), None),
            (ended(Some(8), None), None),
            (Incarnation { is_undone: true, ..reset.clone() }, None),
            (Incarnation { is_replaced: true, ..reset.clone() }, None),
            (Incarnation { restored: Some(RestoredState::default()), ..reset }, None),
        ] {
            assert_eq!(life.kept_by_reset(), expected, "{life:?}");
        }
    }

    #[test]
    fn a_clock_that_is_set_later_does_not_move_the_end_of_a_life() {
        let at = |boot: &str, seconds| SinceBoot { boot: boot.to_owned(), seconds };
        // The incarnation ended 100 s after boot, when the clock was an hour ahead.
        let ended = Incarnation { ended: Some(13_600), ended_since_boot: Some(at("a", 100)), ..Incarnation::default() };
        let ended_before = Incarnation { ended_since_boot: None, ..ended.clone() };
        for (life, since_boot, expected) in [
            (&ended, at("a", 150), Some(10_000)),
            (&ended, at("b", 150), Some(13_600)),
            (&ended_before, at("a", 150), Some(13_600)),
            (&Incarnation::default(), at("a", 150), None),
        ] {
            assert_eq!(life.clone().ended_by_clock(10_050, &since_boot).ended, expected, "{since_boot:?}");
        }
    }

    /// If all servers lose power just after an acknowledged write, only the WAL shows that they still had a quorum.
    /// They must not discard their data in favour of a server that was reset before that write.
    #[test]
    fn the_log_shows_a_quorum_that_was_not_recorded_any_more() {
        let seen = |applied| LastQuorum { at: 100, applied, ..LastQuorum::default() };
        for (applied, last, written, expected) in [
            (Some(7), Some(8), Some(130), 130),
            (Some(7), Some(7), Some(130), 100),
            (Some(7), Some(8), Some(90), 100),
            (Some(7), None, None, 100),
            // Older versions of quorate did not record the applied index.
            (None, Some(8), Some(130), 100),
        ] {
            assert_eq!(seen(applied).updated_from_wal(last, written).at, expected, "{applied:?} {last:?} {written:?}");
        }
    }

    /// A server may stop in the same second as its last update of the record. If the next start of its etcd counted as
    /// a quorum, the server would stay in an incarnation that a reset on another server has ended.
    #[test]
    fn the_start_of_etcd_is_no_quorum() {
        let recorded = LastQuorum { at: 100, applied: Some(7), ..LastQuorum::default() };
        for stopped in [90, 100, 101] {
            let at_start = recorded.clone().updated_from_wal(Some(8), Some(stopped));
            assert_eq!(at_start.clone().updated_from_wal(Some(8), Some(130)), at_start, "{stopped}");
            assert_eq!(at_start.at, stopped.max(100));
        }
    }
}
