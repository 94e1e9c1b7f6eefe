//! Accounts for the backups that a catalog has set aside because their member had wrong data, so that it never falls
//! back to older backups silently.

use quorate_base::clock;
use quorate_base::error::{ErrorReport, diagnostic};
use quorate_base::text::{escape_control, format_ago};
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::doubt::{DoubtfulBackup, miscounted_until_ms};
use quorate_plan::history::graph::{History, TimelineGraph};
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_plan::start::KnownSnapshot;

use crate::catalog::Catalog;
use crate::doubt;
use crate::list::ListedSnapshot;

#[derive(Debug, thiserror::Error)]
#[error(
    "{data} ends at revision {revision}, and may lack later writes that only {node} has backed up. Those backups are \
     not used, because {node} had wrong data"
)]
pub(super) struct OnlyDoubtful {
    pub data: String,
    pub revision: i64,
    pub node: String,
}

diagnostic!(OnlyDoubtful => NewestStateMissing(
    "if a server without wrong data still has its disk, recover on that server. Otherwise, give the exact name of a \
     backup, or pass --accept-loss to `quorate restore`. To see the newest good backup, run: quorate backups"
));

impl Catalog {
    /// Adds the doubtful snapshots and `segments` to the facts.
    pub(super) fn add_doubtful(&mut self, segments: &[StoredSegment]) {
        let marks = &self.facts.marks;
        let of_segment = |StoredSegment { name, .. }: &StoredSegment| {
            let mark = marks.iter().find(|mark| mark.covers_segment(name))?;
            Some(DoubtfulBackup {
                timeline: name.timeline.clone(),
                revision: name.last,
                time_ms: name.last_ms,
                node: mark.node.clone(),
                miscounted_until_ms: miscounted_until_ms(marks, mark),
            })
        };
        let of_snapshot = |listed: &ListedSnapshot| {
            let facts = self.facts_of(listed).filter(|facts| !facts.is_safety_copy)?;
            Some(DoubtfulBackup {
                timeline: self.graph.placement.timeline_of(&facts),
                revision: facts.revision,
                time_ms: facts.created_ms,
                node: facts.node,
                // Without its mark, nothing shows that the snapshot's revision can be relied on.
                miscounted_until_ms: match doubt::mark_for(marks, listed) {
                    Some(mark) => miscounted_until_ms(marks, mark),
                    None => Some(facts.created_ms),
                },
            })
        };

        let snapshots = self.snapshots.iter().map(|found| &found.listed).filter(|listed| listed.is_doubtful());
        self.facts.doubtful = snapshots.filter_map(of_snapshot).chain(segments.iter().filter_map(of_segment)).collect();
        if !self.facts.doubtful.is_empty() {
            self.graph = TimelineGraph::new(&self.facts);
        }
    }

    /// Explains why the newest good state of `history` may be outdated, if only doubtful backups show that.
    #[must_use]
    pub fn doubtful_shortfall(&self, history: &History) -> Option<ErrorReport> {
        if self.facts.doubtful.is_empty() {
            return None;
        }

        let point = self.newest(history)?.point;
        match self.graph.shortfall(&self.facts, history, &point)? {
            BackupShortfall::Doubtful { .. } => self.shortfall(history, &point, "the newest good backup"),
            BackupShortfall::Gap { .. } | BackupShortfall::Discarded => None,
        }
    }

    /// Describes the newest doubtful backup of `history`. It cannot be restored, but shows that the cluster existed.
    #[must_use]
    pub fn doubtful_advice(&self, history: &History) -> Option<KnownSnapshot> {
        let own = self.facts.doubtful.iter().filter(|backup| history.contains(&backup.timeline));
        let newest = own.max_by_key(|backup| backup.revision)?;
        Some(KnownSnapshot {
            name: format!("a doubtful backup of {}", escape_control(&newest.node)),
            place: self.places.last().cloned().unwrap_or_default(),
            taken: format_ago(newest.time_ms / 1000, clock::unix_seconds(clock::now())),
            revision: Some(newest.revision),
            is_verified: false,
            is_newest_state: true,
        })
    }

    /// Names the servers whose backups have been set aside, and the newest of their snapshots.
    pub(super) fn describe_doubtful(&self) -> Option<String> {
        let node = &self.facts.doubtful.iter().max_by_key(|backup| backup.time_ms)?.node;
        let snapshots = self.ordinary_snapshots().map(|(listed, _)| listed).filter(|listed| listed.is_doubtful());
        let newest = snapshots.max_by_key(|listed| listed.created);

        let advice = newest.map(|listed| format!("; to restore its newest snapshot anyway, name it: {}", listed.name));
        Some(escape_control(&format!(
            "passed over the backups of {node}, because it had wrong data{}",
            advice.unwrap_or_default()
        )))
    }
}
