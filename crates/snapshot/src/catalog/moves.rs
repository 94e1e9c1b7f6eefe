//! Keeps a restore from choosing writes that may be a clone's, until an operator confirms that the cluster has moved.
//! `quorate_plan::history::moved` finds the moves.

use quorate_base::error::{AppError, ErrorCode, diagnostic};
use quorate_base::text::escape_control;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::command::CliInvocation;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::history::moved::{ClusterMove, moves_on};

use crate::archive::describe::zoned_second;
use crate::catalog::Catalog;
use crate::catalog::describe::exact_name;

#[derive(Debug, thiserror::Error)]
#[error("the cluster's data may have been started on another machine at {time}, so the later writes may be a clone's")]
struct MovedCluster {
    time: String,
    before: Option<String>,
    after: String,
}

diagnostic! { MovedCluster {
    Self { before: None, after, .. } => SnapshotAmbiguous(
        "no backup from before that is left here. To accept those writes, restore {after}. After a bucket's URL, a \
         name that begins with @ goes in --to"
    ),
    Self { before: Some(before), after, .. } => SnapshotAmbiguous(
        "if that was the real cluster, restore {after}. If it was a clone, restore {before}. After a bucket's URL, a \
         name that begins with @ goes in --to"
    ),
}}

impl Catalog {
    fn unconfirmed_moves(&self, timeline: &Timeline) -> Vec<ClusterMove<'_>> {
        let mut moves = moves_on(&self.settings_records, timeline);
        moves.retain(|one| !one.is_confirmed(&self.facts.records));
        moves
    }

    /// Checks whether the viewer is one of the machines to which the cluster has made `last` move.
    fn has_taken_part(&self, last: &ClusterMove<'_>) -> bool {
        let (timeline, viewer) = (&last.point.timeline, &self.viewer);
        let moves = moves_on(&self.settings_records, timeline);
        let own = moves.iter().filter(|one| one.known.record.node == viewer.node).map(|one| one.time_ms).max();
        let serves_with_them = own.is_none() && viewer.has_quorum && viewer.timeline.as_ref() == Some(timeline);
        viewer.served.contains(&timeline.cluster_id)
            && (serves_with_them || self.machine_since_ms >= own.unwrap_or(last.time_ms))
    }

    /// Returns the moves that have led to the viewer's machine, and that nobody has confirmed.
    #[must_use]
    pub fn own_unconfirmed_moves(&self) -> Vec<ClusterMove<'_>> {
        let moves = self.viewer.timeline.as_ref().map(|own| self.unconfirmed_moves(own)).unwrap_or_default();
        let last = moves.iter().max_by_key(|one| one.time_ms);
        if last.is_some_and(|last| self.has_taken_part(last)) { moves } else { Vec::new() }
    }

    /// Returns a warning if the viewer's cluster has moved, and a restore on a new machine would therefore stop to ask.
    #[must_use]
    pub fn move_warning(&self, invocation: &CliInvocation) -> Option<SecurityWarning> {
        let time = zoned_second(self.own_unconfirmed_moves().iter().map(|one| one.time_ms).max()?);
        Some(SecurityWarning {
            code: ErrorCode::SnapshotAmbiguous,
            message: format!(
                "this cluster may have been a copy since {time}, so a restore on a new machine asks which state to use"
            ),
            next: format!(
                "if this is a clone, set `etcd-s3: false`. If this is the real cluster, run: {}",
                invocation.command("backups confirm")
            ),
        })
    }

    /// Fails if `point`, which quorate has chosen, was written after an unconfirmed move. The new machines are not
    /// asked, because it is their own data.
    pub(crate) async fn refuse_moved(&mut self, point: &ArchivePoint) -> Result<(), AppError> {
        let moves = self.unconfirmed_moves(&point.timeline);
        let last = moves.iter().filter(|one| one.point.revision < point.revision).max_by_key(|one| one.time_ms);
        let Some(last) = last.filter(|last| !self.has_taken_part(last)) else { return Ok(()) };
        let (shared, time) = (last.point.clone(), zoned_second(last.time_ms));
        self.list_around(&shared).await?;
        let name = |point| self.graph.restorable(&self.facts, point).map(|found| exact_name(&found));
        let snapshots = self.snapshots_of(&self.graph.history(&point.timeline));
        let earlier = snapshots.iter().find(|one| one.revision <= shared.revision);
        let before = name(&shared).or(earlier.map(|one| escape_control(&one.name)));
        Err(MovedCluster { time, before, after: name(point).unwrap_or_else(|| point.to_string()) }.into())
    }

    /// Fails if the newest state may be a clone's.
    pub async fn refuse_contested_newest(&mut self) -> Result<(), AppError> {
        let Some(newest) = self.choice.chosen().and_then(|history| self.newest(history)) else { return Ok(()) };
        Box::pin(self.refuse_mixed(&newest.point)).await?;
        Box::pin(self.refuse_moved(&newest.point)).await
    }
}
