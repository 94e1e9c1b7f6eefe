//! Remembers why etcd has recently exited, to tell a crash loop from the effects of another problem.

use std::time::Instant;

use quorate_etcd::child::handle::ChildStatus;
use quorate_plan::disk_space::disk_in_last_words;
use quorate_plan::health::{CRASH_LOOP_WINDOW, StorageFacts, stops_etcd};

/// The recent exits of etcd, each with a flag that is true if another problem explains it. That can only be determined
/// at the time of the exit.
#[derive(Debug, Default)]
pub struct ExitNotes(Vec<(Instant, bool)>);

impl ExitNotes {
    /// Counts the exits within [`CRASH_LOOP_WINDOW`] that no other problem explains. For example, an exit caused by a
    /// full disk does not mean that etcd is broken.
    pub(super) fn count_unexplained(&mut self, child: &ChildStatus, storage: &StorageFacts) -> usize {
        self.0.retain(|(at, _)| child.exits.contains(at));
        for at in &child.exits {
            if self.0.iter().all(|(known, _)| known != at) {
                let says_why = child.last_exit.as_deref().and_then(disk_in_last_words).is_some();
                self.0.push((*at, says_why || stops_etcd(storage)));
            }
        }
        self.0.iter().filter(|(at, is_explained)| !is_explained && at.elapsed() < CRASH_LOOP_WINDOW).count()
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::clock;
    use quorate_etcd::child::handle::SupervisorHandle;
    use quorate_plan::health::FilePresence;

    use super::*;

    #[test]
    fn exits_that_another_problem_explains_do_not_count_when_it_is_solved() {
        let (_handle, _commands, status) = SupervisorHandle::new();
        let mut child = status.borrow().clone();
        let (fine, mut notes) = (StorageFacts::default(), ExitNotes::default());
        for _ in 0..3 {
            child.exited("exit code 1: write: no space left on device".into(), clock::monotonic());
            assert_eq!(notes.count_unexplained(&child, &fine), 0);
        }
        let gone = StorageFacts { database: FilePresence::Missing, ..StorageFacts::default() };
        child.exited("exit code 1".into(), clock::monotonic());
        assert_eq!((notes.count_unexplained(&child, &gone), notes.count_unexplained(&child, &fine)), (0, 0));
        child.exited("signal 9".into(), clock::monotonic());
        assert_eq!(notes.count_unexplained(&child, &fine), 1);
    }
}
