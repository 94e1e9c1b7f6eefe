//! Keeps a restore from choosing writes that may be a clone's, until an operator confirms that the cluster has moved.
//! `quorate_plan::history::moved` finds the moves.

use quorate_base::error::{AppError, ErrorCode, diagnostic};
use quorate_base::text::escape_control;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::command::CliInvocation;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::history::moved::{
    ClusterMove, MAX_START_SPREAD_MS, confirming_record, first_of_each_start, moves_on,
};
use quorate_plan::history::record::TimelineRecord;

use crate::archive::describe::zoned_second;
use crate::catalog::Catalog;
use crate::catalog::describe::exact_name;

#[derive(Debug, thiserror::Error)]
#[error("the cluster's data was started on another machine at {time}, so the later writes may be a clone's")]
struct MovedCluster {
    time: String,
    /// The state before each move, as far as it can still be restored.
    before: Vec<String>,
    after: String,
}

diagnostic! { MovedCluster {
    Self { before, after, .. } => SnapshotAmbiguous(
        "if the real cluster has made those writes, restore {after}. {}. After a bucket's URL, a name that begins \
         with @ goes in --to",
        if before.is_empty() {
            "No backup from before that is left here".to_owned()
        } else {
            format!("To discard them all, restore {}", before.join(" or "))
        }
    ),
}}

impl Catalog {
    fn unconfirmed_moves(&self, timeline: &Timeline) -> Vec<ClusterMove<'_>> {
        self.graph.unconfirmed_moves(&self.settings_records, &self.facts.records, timeline)
    }

    fn is_viewers_copy(&self, one: &ClusterMove<'_>) -> bool {
        one.is_copy_of(&self.member_ids, &self.served.machine_start)
    }

    /// Checks whether the viewer's data has writes that may be a clone's.
    #[must_use]
    pub fn is_move_unconfirmed(&self) -> bool {
        self.viewer.timeline.as_ref().is_some_and(|own| !self.unconfirmed_moves(own).is_empty())
    }

    /// Returns the point at which a copy of the viewer has started on `timeline`, together with a quorum. After a
    /// confirmation, that only counts for a single server, because a member of a cluster catches up with the copies.
    #[must_use]
    pub fn copied_at(&self, timeline: &Timeline) -> Option<ArchivePoint> {
        let alone = moves_on(&self.settings_records, timeline).into_iter().filter(|one| one.start.quorum == 1);
        let mut moves = self.unconfirmed_moves(timeline).into_iter().chain(alone);
        moves.find(|one| one.point.timeline == *timeline && self.is_viewers_copy(one)).map(|one| one.point.clone())
    }

    /// Checks whether the viewer is one of the machines that `moves` have led to, or is serving together with them.
    fn has_taken_part(&self, moves: &[ClusterMove<'_>]) -> bool {
        let Some(last) = moves.last() else { return false };

        let own = &self.served.machine_start;
        let has_moved = own.moved_at.is_some() && own.time_ms.saturating_add(MAX_START_SPREAD_MS) >= last.start.time_ms;
        let has_served = self.viewer.served.contains(&last.point.timeline.cluster_id);
        // On a timeline that the viewer has left, it can no longer answer a copy by starting a new timeline.
        let is_contested = |one: &ClusterMove<'_>| {
            self.viewer.timeline.as_ref() == Some(&one.point.timeline) && self.is_viewers_copy(one)
        };
        has_served && (has_moved || self.viewer.has_quorum) && !moves.iter().any(is_contested)
    }

    /// Returns the record that confirms the moves which have led to the viewer's machine, unless there are none.
    #[must_use]
    pub fn move_confirmation(&self) -> Option<TimelineRecord> {
        let own = self.viewer.timeline.as_ref()?;
        let moves = self.unconfirmed_moves(own);
        if self.has_taken_part(&moves) { confirming_record(own, &moves, &self.viewer.node) } else { None }
    }

    /// Returns a warning if the viewer's cluster has been moved or copied, and a restore on a new machine would
    /// therefore stop to ask.
    #[must_use]
    pub fn move_warning(&self, invocation: &CliInvocation) -> Option<SecurityWarning> {
        let (cause, command) = if let Some(confirmation) = self.move_confirmation() {
            let time = zoned_second(confirmation.time_ms);
            let cause = format!("this cluster was moved or copied before {time}, so it prunes nothing in the bucket");
            (cause, "backups confirm".to_owned())
        } else {
            let other = self.graph.recovered_copy(&self.graph.history(self.viewer.timeline.as_ref()?))?;
            let cause = "another copy of this cluster has written to the same backups".to_owned();
            (cause, format!("backups abandon {}", other.head))
        };
        Some(SecurityWarning {
            code: ErrorCode::SnapshotAmbiguous,
            message: format!("{cause}, and a restore on a new machine asks which state to use"),
            next: format!(
                "if this is a clone, set `etcd-s3: false`. If this is the real cluster, stop any copy, and run: {}",
                invocation.command(&command)
            ),
        })
    }

    /// Fails if `point`, which quorate has chosen, was written after an unconfirmed move. The new machines are not
    /// asked, because it is their own data.
    pub(crate) async fn refuse_moved(&mut self, point: &ArchivePoint) -> Result<(), AppError> {
        let moves = self.unconfirmed_moves(&point.timeline);
        let mut starts = first_of_each_start(&moves);
        starts.retain(|one| one.point.timeline != point.timeline || one.point.revision < point.revision);
        let starts: Vec<_> = starts.iter().map(|one| (one.point.clone(), zoned_second(one.start.time_ms))).collect();
        if starts.is_empty() || self.has_taken_part(&moves) {
            return Ok(());
        }
        let mut before = Vec::new();
        for (shared, time) in &starts {
            self.list_around(shared).await?;
            let snapshots = self.snapshots_of(&self.graph.history(&shared.timeline));
            let earlier = snapshots.iter().find(|one| one.revision <= shared.revision);
            let name = self.name_of(shared).or(earlier.map(|one| escape_control(&one.name)));
            before.extend(name.map(|name| format!("{name} (the data that was started at {time})")));
        }
        let time = starts.into_iter().map(|(_, time)| time).collect::<Vec<_>>().join(" and ");
        Err(MovedCluster { time, before, after: self.name_of(point).unwrap_or_else(|| point.to_string()) }.into())
    }

    fn name_of(&self, point: &ArchivePoint) -> Option<String> {
        self.graph.restorable(&self.facts, point).map(|found| exact_name(&found))
    }

    /// Fails if the newest state may be a clone's.
    pub async fn refuse_contested_newest(&mut self) -> Result<(), AppError> {
        let Some(newest) = self.choice.chosen().and_then(|history| self.newest(history)) else { return Ok(()) };
        Box::pin(self.refuse_mixed(&newest.point)).await?;
        Box::pin(self.refuse_moved(&newest.point)).await
    }
}
