//! Reports the histories on which the operator has to decide, with a command for each choice.

use quorate_base::error::{ActionCondition, Advice, ErrorReport, diagnostic};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::command::CliInvocation;
use quorate_plan::history::conflict::HistoryConflict;
use quorate_plan::history::graph::History;
use quorate_plan::history::record::DivergenceCause;

use crate::archive::describe::zoned_second;
use crate::catalog::Catalog;
use crate::catalog::describe::exact_name;

#[derive(Debug, thiserror::Error)]
enum ConflictProblem {
    #[error("the cluster has gone back to older data, and lacks writes that the backups have, {end}")]
    WentBack { end: String, next: Advice },
    #[error("another copy of this cluster has written to the same backups, so a restore has to choose")]
    Copied { next: Advice },
}

diagnostic! { ConflictProblem {
    Self::WentBack { next, .. } => EtcdWentBack(next.clone()),
    Self::Copied { next, .. } => SnapshotAmbiguous(next.clone()),
}}

impl Catalog {
    /// Returns a warning if a clone may have written `point`.
    pub(crate) fn copy_note(&self, point: &ArchivePoint) -> Option<String> {
        let history = self.choice.chosen()?;
        if self.bucket.is_some()
            && let Some(shared) = self.graph.shared_before_copy(history, point)
        {
            let revision = shared.revision;
            return Some(format!("another copy of the cluster may have written the changes after revision {revision}"));
        }
        None
    }

    /// Returns the revision after which the viewer's writes differ from those that lead to `point`, if `point` is on
    /// another timeline of the same cluster ID.
    pub(crate) fn shared_revision(&self, point: &ArchivePoint) -> Option<i64> {
        let own = self.viewer.timeline.as_ref()?;
        let other = &point.timeline;
        if own == other || own.cluster_id != other.cluster_id {
            return None;
        }

        let start_of = |timeline: &Timeline| {
            let bases = self.facts.index.bases_of(timeline).map(|base| base.revision);
            bases.chain(self.graph.summary(timeline).diverged_from().map(|shared| shared.revision)).min()
        };
        let is_parent =
            self.graph.summary(own.max(other)).diverged_from().is_none_or(|one| one.timeline == *own.min(other));
        let earlier_start = if is_parent { None } else { start_of(own.min(other)) };
        let starts = start_of(own.max(other)).into_iter().chain(earlier_start);
        starts.chain([point.revision]).min()
    }

    /// Returns the timeline with which the data of `history` has left `left`, and the last revision that both may
    /// share.
    pub(crate) fn fork_from(&self, history: &History, left: &Timeline) -> Option<(Timeline, i64)> {
        // A fork no longer counts if the operator has since restored its other side.
        let ancestry = self.graph.ancestry(&history.head, &history.past).into_iter();
        let forks = ancestry.filter_map(|timeline| Some((self.graph.fork_point(&self.facts, &timeline)?, timeline)));
        let (point, timeline) =
            forks.filter(|(point, _)| point.timeline == *left).max_by_key(|(point, _)| point.revision)?;

        // Without the bucket, a copy's files are not listed, and the server's own files are right.
        (self.bucket.is_some() || self.began_with_rollback(&timeline)).then_some((timeline, point.revision))
    }

    pub(crate) fn began_with_rollback(&self, timeline: &Timeline) -> bool {
        let mut forks = self.graph.summary(timeline).divergences.iter().filter(|record| record.parent.is_some());
        forks.any(|record| record.divergence == Some(DivergenceCause::WentBack))
    }

    /// Returns the last revision of `timeline` that can be part of `history`, if `history` has diverged from it.
    #[must_use]
    pub fn last_own_revision(&self, history: &History, timeline: &Timeline) -> Option<i64> {
        self.fork_from(history, timeline).map(|(_, revision)| revision)
    }

    /// Returns a report for each conflict of the cluster whose history is `own`.
    #[must_use]
    pub fn conflicts(&self, own: &History, invocation: &CliInvocation) -> Vec<ErrorReport> {
        let report = |HistoryConflict { cause, other, is_local }| {
            let newest = self.newest(&other)?;

            // Without the bucket, a clone only sees the past that it shares with its original.
            let is_shared = !is_local && self.shared_revision(&newest.point) == Some(newest.point.revision);
            if self.bucket.is_none() && (cause == DivergenceCause::Copied || is_shared) {
                return None;
            }

            // A copy may still be writing.
            let is_growing = cause == DivergenceCause::Copied && newest.is_archived;
            let name = if is_growing { format!("@latest:{}", newest.point.timeline) } else { exact_name(&newest) };
            let end = format!("up to revision {} at {}", newest.point.revision, zoned_second(newest.time_ms));

            let abandon = invocation.action(&["backups", "abandon", &other.head.to_string()]);
            let abandon = abandon.when(ActionCondition::KeepThisSide);
            let is_external = self.is_external(&own.head);
            let args: &[&str] = if is_external { &[&name, "--members-out=./restored"] } else { &[&name] };
            let restore = invocation.restore_action(args).when(ActionCondition::KeepOtherSide);

            Some(ErrorReport::of(&match cause {
                DivergenceCause::WentBack => {
                    let text = format!(
                        "to recover those writes, and discard the writes since the cluster went back, run: {restore}. \
                         To accept the loss, run: {abandon}. If this machine is a clone, set `etcd-s3: false` instead"
                    );
                    ConflictProblem::WentBack { end, next: Advice::new(text, [restore, abandon]) }
                }
                DivergenceCause::Copied => {
                    let text = format!(
                        "stop the clone, or set `etcd-s3: false` on it. Then, if this is the real cluster, run: \
                         {abandon}. To continue here with the other data instead, run: {restore}"
                    );
                    ConflictProblem::Copied { next: Advice::new(text, [abandon, restore]) }
                }
            }))
        };

        self.graph.conflicts(own).into_iter().filter_map(report).collect()
    }
}
