//! Decides whether the writes that a cluster has lost or regained, and the members that it has accused, are explained
//! by what has happened to it. It never relies on quorate's own account.

use std::collections::BTreeSet;

use super::ledger::WriteId;
use crate::kit::events::lines_of;

#[derive(Debug, Default)]
pub struct Oracle {
    /// For each rollback or loss since the last check, the writes that it has to keep. It may lose any other write.
    pub kept_by_events: Vec<BTreeSet<WriteId>>,
    /// The acknowledged writes that are missing for a good reason.
    pub lost: BTreeSet<WriteId>,
    /// The writes that a successful rollback or undo has discarded.
    pub discarded: BTreeSet<WriteId>,
    /// The IDs of the members that the test has given wrong data. A replacement has a new ID, and counts as healthy.
    pub damaged_members: BTreeSet<u64>,
}

impl Oracle {
    /// `present` is the ancestry of a head that was read after all of `acknowledged` had been acknowledged.
    pub fn check(&mut self, acknowledged: &BTreeSet<WriteId>, present: &BTreeSet<WriteId>) -> Result<(), String> {
        let (events, missing) = (std::mem::take(&mut self.kept_by_events), acknowledged - present);
        let is_unexplained = |id: &&WriteId| events.iter().all(|kept| kept.contains(id));
        let lost: Vec<_> = missing.difference(&self.lost).filter(is_unexplained).collect();
        let returned = &self.discarded & present;
        if !lost.is_empty() || !returned.is_empty() {
            return Err(format!("lost writes: {lost:?}; discarded writes that have returned: {returned:?}"));
        }
        self.lost = missing;
        Ok(())
    }

    /// Returns the lines of a server's log that accuse a member which the test has not damaged.
    pub fn false_accusations<'a>(&self, log: &'a str) -> Vec<&'a str> {
        let mut lines = lines_of(log, "member-differs");
        lines.retain(|line| accused_member(line).is_none_or(|id| !self.damaged_members.contains(&id)));
        lines
    }
}

/// Returns the member ID in a `member-differs` line.
pub fn accused_member(line: &str) -> Option<u64> {
    let id = line.split(' ').find_map(|word| word.strip_prefix("member="))?;
    u64::from_str_radix(id.trim_matches('"'), 16).ok()
}

#[test]
fn only_explained_changes_pass() {
    let up_to = |last: WriteId| (1..=last).collect::<BTreeSet<_>>();
    assert!(Oracle::default().check(&up_to(5), &up_to(4)).is_err());
    for (last, is_right) in [(2, false), (3, true), (4, false)] {
        let mut rollback = Oracle { kept_by_events: vec![up_to(3)], discarded: [4].into(), ..Oracle::default() };
        assert_eq!(rollback.check(&up_to(5), &up_to(last)).is_ok(), is_right);
    }
}
