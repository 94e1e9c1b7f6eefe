//! Finds the writes that an external etcd has lost, and keeps a restore from choosing the later data without asking.
//!
//! If no archive was there to start a new timeline, the snapshots from before the loss are held instead. The operator
//! then accepts the loss by releasing the last of them.

use quorate_base::clock;
use quorate_base::error::{ErrorReport, diagnostic};
use quorate_base::shell::quote;
use quorate_base::text::escape_control;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::external::problems::Rollback;
use quorate_plan::history::record::DivergenceCause;

use crate::catalog::Catalog;
use crate::catalog::describe::exact_name;
use crate::external::ExternalHistory;

#[derive(Debug, thiserror::Error)]
#[error("the newest state is ambiguous, because etcd was wiped or went back to older data after {before}")]
struct UndecidedRollback {
    before: String,
    after: String,
    /// The command that accepts the loss.
    accept: String,
}

diagnostic! { UndecidedRollback {
    Self { before, after, accept } => SnapshotAmbiguous(
        "to recover the lost writes, restore {before}. To keep the writes since the loss instead, restore {after}. To \
         accept the loss for good, run: {accept}"
    ),
}}

impl Catalog {
    fn external_history(&self, timeline: &Timeline) -> ExternalHistory<'_> {
        let ordinary = self.snapshots.iter().filter(|found| !found.is_archive_base).map(|found| &found.listed);
        let external = ordinary.filter(|listed| crate::external::external_manifest(listed).is_some());
        let placed = external.filter(|listed| self.timeline_of(listed).as_ref() == Some(timeline));
        ExternalHistory::of(placed, &timeline.cluster_id)
    }

    /// Returns the last loss that the snapshots of `timeline` show, unless the operator has accepted it.
    #[must_use]
    pub fn undecided_rollback(&self, timeline: &Timeline) -> Option<Rollback> {
        let history = self.external_history(timeline);
        let rollback = history.rollback()?;

        let mut copies = history.before_rollback().iter().filter(|one| Some(&one.name) == rollback.snapshot.as_ref());
        copies.any(|copy| copy.is_held()).then_some(rollback)
    }

    /// Returns a loss that no snapshot shows yet. `current` must have been read after the listing.
    #[must_use]
    pub fn unsaved_rollback(&self, current: &ArchivePoint) -> Option<Rollback> {
        let history = self.external_history(&current.timeline);
        let newest = history.newest()?.manifest.as_ref()?;

        (newest.revision > current.revision).then(|| Rollback {
            at: clock::unix_seconds(clock::now()),
            revision_before: newest.revision,
            revision_after: current.revision,
            snapshot: Some(newest.name.clone()),
        })
    }

    /// Returns the question for a restore that has selected `newest` by itself, if etcd has lost writes before it.
    pub(crate) fn rollback_question(&self, newest: &ArchivePoint) -> Option<ErrorReport> {
        let timeline = &newest.timeline;
        let after = exact_name(&self.graph.newest_on(&self.facts, timeline)?);

        if let Some(name) = self.undecided_rollback(timeline).and_then(|rollback| rollback.snapshot) {
            let before = escape_control(&name);
            let accept = format!("quorate etcd-snapshot release {}", quote(&before));
            return Some(ErrorReport::of(&UndecidedRollback { before, after, accept }));
        }

        // A server that backs up that etcd is on the new timeline, and would otherwise choose it without asking.
        if !self.is_external(timeline) {
            return None;
        }
        let conflicts = self.graph.conflicts(&self.graph.history(timeline));
        let lost = conflicts.into_iter().find(|conflict| conflict.cause == DivergenceCause::WentBack)?.other;
        let before = exact_name(&self.newest(&lost)?);
        let accept = format!("quorate backups abandon {}", lost.head);
        Some(ErrorReport::of(&UndecidedRollback { before, after, accept }))
    }

    /// Checks whether `timeline` is that of an etcd which quorate only backs up.
    pub(super) fn is_external(&self, timeline: &Timeline) -> bool {
        self.facts.snapshots.iter().any(|one| one.is_external && one.cluster_id == timeline.cluster_id)
    }
}
