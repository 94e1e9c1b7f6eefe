//! Describes the moves of a cluster to other machines, and pauses pruning after them, because the new machine may be a
//! clone. A move only keeps a restore from choosing the newest state if the earlier machine has backed up writes too.
//! `quorate_plan::history::moved` finds the moves.

use quorate_base::clock;
use quorate_base::error::{AppError, ErrorCode, diagnostic};
use quorate_base::text::escape_control;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::command::CliInvocation;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::history::facts::SnapshotFacts;
use quorate_plan::history::moved::{
    ClusterMove, confirming_record, first_of_each_start, moves_on, pruning_resumes_ms, without_copies,
};
use quorate_plan::history::prune::PruningPause;
use quorate_plan::history::record::TimelineRecord;

use crate::archive::describe::zoned_second;
use crate::catalog::Catalog;

/// The number of moves that a plan names. The newest are chosen.
const MAX_NAMED_MOVES: usize = 3;

#[derive(Debug, thiserror::Error)]
#[error(
    "the newest state is ambiguous, because the data was started on another machine at {moved}, and both machines have \
     backed up writes since"
)]
struct BothMachinesWrote {
    moved: String,
    /// Says which backup has the writes of which machine.
    choices: Vec<String>,
}

diagnostic! { BothMachinesWrote {
    Self { choices, .. } => SnapshotAmbiguous(
        "name the backup to restore. {}. If the new machine runs the real cluster, run `quorate backups confirm` there",
        choices.join(". ")
    ),
}}

impl Catalog {
    fn unconfirmed_moves(&self, timeline: &Timeline) -> Vec<ClusterMove<'_>> {
        self.graph.unconfirmed_moves(&self.settings_records, &self.facts.records, timeline)
    }

    fn is_viewers_copy(&self, one: &ClusterMove<'_>) -> bool {
        one.is_copy_of(&self.member_ids, &self.served.machine_start)
    }

    /// Returns the unconfirmed moves that have led to the viewer's cluster. The moves of its copies are left out.
    fn viewers_moves(&self) -> Vec<ClusterMove<'_>> {
        let all = self.viewer.timeline.as_ref().map_or_default(|own| self.unconfirmed_moves(own));
        without_copies(&all, |one| self.is_viewers_copy(one))
    }

    /// Returns why the viewer must not prune the bucket now, if there is a reason.
    #[must_use]
    pub fn pruning_pause(&self) -> Option<PruningPause> {
        self.graph.pruning_pause(&self.facts, &self.viewer, &self.viewers_moves(), clock::unix_millis(clock::now()))
    }

    /// Returns the point at which a copy of the viewer has started on `timeline`, if that copy has backed up a write.
    #[must_use]
    pub fn copied_at(&self, timeline: &Timeline) -> Option<ArchivePoint> {
        let is_own_copy = |one: &ClusterMove<'_>| self.is_viewers_copy(one);
        self.graph.copied_at(&self.settings_records, &self.facts.records, timeline, is_own_copy).cloned()
    }

    /// Fails if `point`, which quorate has chosen, may be from an original or from its copy.
    pub(super) fn refuse_contested_move(&self, point: &ArchivePoint) -> Result<(), AppError> {
        let Some(contested) = self.graph.contested_move(&self.facts, &self.settings_records, point) else {
            return Ok(());
        };

        let moment = |revision| ArchivePoint { timeline: point.timeline.clone(), revision }.to_string();
        let name_of = |snapshot: &SnapshotFacts| {
            if snapshot.is_archive_base { moment(snapshot.revision) } else { escape_control(&snapshot.name) }
        };

        let mut choices = vec![format!("The earlier machine's last snapshot is {}", name_of(contested.original))];
        choices.extend(contested.copy.map(|copy| format!("The new machine's last snapshot is {}", name_of(copy))));
        if let Some(last) = contested.archived {
            choices.push(format!("The archived changes end at {}, and can be from either machine", moment(last)));
        }
        Err(BothMachinesWrote { moved: zoned_second(contested.time_ms), choices }.into())
    }

    /// Returns the point at which the viewer has moved on `timeline`, if its previous machine has backed up other
    /// writes since. The viewer is then a copy.
    #[must_use]
    pub fn outlived_at(&self, timeline: &Timeline) -> Option<ArchivePoint> {
        let own = self.viewers_moves().into_iter().find(|one| *one.start == self.served.machine_start)?;
        let is_here = |name: &str| self.facts.snapshots.iter().any(|one| one.is_local && one.name == name);

        let mut theirs = self.facts.snapshots.iter().filter(|one| own.is_outlived_by(one, &self.viewer.node));
        let is_outlived = theirs.any(|one| self.graph.placement.timeline_of(one) == *timeline && !is_here(&one.name));
        (is_outlived && own.point.timeline == *timeline).then(|| own.point.clone())
    }

    /// Returns the record that confirms the moves in the viewer's history, unless there are none.
    #[must_use]
    pub fn move_confirmation(&self) -> Option<TimelineRecord> {
        confirming_record(self.viewer.timeline.as_ref()?, &self.viewers_moves(), &self.viewer.node)
    }

    /// Returns a warning while a recent move pauses the pruning of the bucket.
    #[must_use]
    pub fn move_warning(&self, invocation: &CliInvocation) -> Option<SecurityWarning> {
        let moves = self.viewers_moves();
        let resumes = zoned_second(pruning_resumes_ms(&moves, clock::unix_millis(clock::now()))?);
        let moved = zoned_second(moves.last()?.start.time_ms);

        Some(SecurityWarning {
            code: ErrorCode::ArchiveNotPruned,
            message: format!(
                "this cluster's data was started on another machine at {moved}, so the bucket is not pruned until \
                 {resumes}"
            ),
            next: format!(
                "if this is a clone, set `etcd-s3: false`. If this is the real cluster, wait, or resume pruning now: {}",
                invocation.command("backups confirm")
            ),
        })
    }

    /// Returns a note if `point` has writes from after a move that nobody has confirmed.
    pub(crate) fn move_note(&self, point: &ArchivePoint) -> Option<String> {
        let moves = self.unconfirmed_moves(&point.timeline);
        let mut starts = first_of_each_start(&moves);
        starts.retain(|one| one.has_written(&moves));
        starts.retain(|one| one.point.timeline != point.timeline || one.point.revision < point.revision);

        let describe = |one: &ClusterMove<'_>| {
            let before = self.name_before(one.point).unwrap_or_else(|| "no longer in the backups".to_owned());
            format!("The state before the start at {} is {before}", zoned_second(one.start.time_ms))
        };
        let states: Vec<String> = starts.iter().rev().take(MAX_NAMED_MOVES).map(describe).collect();
        if states.is_empty() {
            return None;
        }

        Some(format!(
            "the data was started on another machine, so if that was a test copy, this has its writes. {}",
            states.join(". ")
        ))
    }

    /// Names the last state up to `point`. The older segments have not been listed, so the archive may have a gap
    /// there.
    fn name_before(&self, point: &ArchivePoint) -> Option<String> {
        let index = &self.facts.index;
        let has_base = index.bases_of(&point.timeline).any(|base| base.revision <= point.revision);
        if has_base && index.segments_of(&point.timeline).next().is_some() {
            return Some(point.to_string());
        }

        let snapshots = self.snapshots_of(&self.graph.history(&point.timeline));
        snapshots.iter().find(|one| one.revision <= point.revision).map(|one| escape_control(&one.name))
    }

    /// Returns the moves that the records of `timeline` have, each with the name of its server. After a fork, those
    /// records still name the timeline on which the server has moved.
    fn moves_recorded_on(&self, timeline: &Timeline) -> Vec<(ClusterMove<'_>, &str)> {
        let same_cluster = self.graph.timelines().filter(|one| one.cluster_id == timeline.cluster_id);
        let moves: Vec<_> = same_cluster.flat_map(|one| moves_on(&self.settings_records, one)).collect();

        let records = self.settings_records.iter().map(|known| &known.record);
        let own = records.filter(|record| record.timeline == *timeline).filter_map(|record| {
            let found = moves.iter().find(|one| Some(one.start) == record.machine.as_ref())?;
            Some((*found, record.node.as_str()))
        });
        own.collect()
    }

    /// Returns the last move that the newest data of `timeline` has come through, and the name of its server.
    pub(super) fn last_move(&self, timeline: &Timeline) -> Option<(ClusterMove<'_>, &str)> {
        let recorded = self.moves_recorded_on(timeline);
        let moves: Vec<_> = recorded.iter().map(|(one, _)| *one).collect();

        // A copy records its start before it notices its original, and then takes that start to a timeline of its own.
        let is_fork =
            |one: &&Timeline| self.graph.summary(one).diverged_from().is_some_and(|left| left.timeline == *timeline);
        let departed: Vec<_> =
            self.graph.timelines().filter(is_fork).flat_map(|fork| self.moves_recorded_on(fork)).collect();
        let has_departed = |one: &ClusterMove<'_>| {
            !one.has_written(&moves) && departed.iter().any(|(other, _)| other.is_together_with(one))
        };

        // If the copy has backed up no write, the later revisions are its original's.
        let last_revision = self.graph.summary(timeline).last_revision;
        let is_given_up = |one: &ClusterMove<'_>| {
            one.point.timeline == *timeline && one.point.revision < last_revision && !one.has_written(&moves)
        };

        let kept = recorded.into_iter().filter(|(one, _)| !has_departed(one) && !is_given_up(one));
        kept.max_by_key(|(one, _)| one.start.time_ms)
    }
}
