//! Decides whether the writes that a cluster has lost or regained are explained by what has happened to it. It never
//! relies on quorate's own account.

use std::collections::BTreeSet;

use super::ledger::WriteId;

#[derive(Debug, Default)]
pub struct Oracle {
    /// For each rollback or loss since the last check, the writes that it has to keep. It may lose any other write.
    pub kept_by_events: Vec<BTreeSet<WriteId>>,
    /// The acknowledged writes that are missing for a good reason.
    pub lost: BTreeSet<WriteId>,
    /// The writes that a successful rollback or undo has discarded.
    pub discarded: BTreeSet<WriteId>,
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
