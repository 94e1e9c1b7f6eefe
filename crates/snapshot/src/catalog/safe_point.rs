//! Finds the state that a new machine would restore from the bucket, with the same decision as `quorate restore`.

use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::choose_base;
use quorate_plan::archive::users::AuthVersion;
use quorate_plan::at_risk::check::{BucketCheck, SafePoint};
use quorate_plan::history::shortfall::BackupShortfall;

use crate::catalog::Catalog;

impl Catalog {
    /// Describes what the bucket at `place` has of the cluster that is serving `timeline`. The catalog must list only
    /// that bucket.
    #[must_use]
    pub fn bucket_check(&self, place: String, timeline: &Timeline) -> BucketCheck {
        let is_known = self.graph.timelines().any(|known| known == timeline);
        BucketCheck {
            place,
            timeline: timeline.clone(),
            safe_point: self.safe_point(timeline),
            oldest_base: self.facts.index.bases_of(timeline).map(|base| base.revision).min(),
            is_replaced: is_known && !self.graph.heads().contains(timeline),
            age_ms: 0,
        }
    }

    /// Returns the version of the users and roles in the snapshot `name`, if its manifest has it.
    pub(super) fn users_of(&self, name: &str) -> Option<AuthVersion> {
        self.snapshots.iter().find(|found| found.listed.name == name)?.listed.manifest.as_ref()?.auth
    }

    fn safe_point(&self, timeline: &Timeline) -> Option<SafePoint> {
        let history = self.graph.history(timeline);
        let newest = self.newest(&history)?;
        if self.graph.shortfall(&self.facts, &history, &newest.point) == Some(BackupShortfall::Discarded) {
            return None;
        }
        let base = choose_base(&self.facts.index, &newest.point);
        let name = base.map(|base| &base.name).or(newest.snapshot.as_ref().map(|snapshot| &snapshot.name));
        Some(SafePoint {
            time_ms: newest.time_ms,
            base_revision: base.map(|base| base.revision),
            users: name.and_then(|name| self.users_of(name)),
            point: newest.point,
        })
    }
}
