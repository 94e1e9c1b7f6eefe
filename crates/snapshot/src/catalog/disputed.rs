//! Finds the backups from a period in which the members had different data, and no quorum has shown which were wrong.
//!
//! Such a backup may be the only right one, so it is listed and retained as usual. A restore warns if the operator
//! has named it, and needs the operator's consent to choose it.

use quorate_base::error::diagnostic;
use quorate_base::text::escape_control;
use quorate_plan::archive::index::{BaseSnapshot, StoredSegment};
use quorate_plan::archive::resolve::{ArchivePoint, choose_base};
use quorate_plan::data_split::DisputedMember;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::history::newest::RestorablePoint;
use quorate_plan::snapshot_name;

use crate::archive::listing::FoundSnapshot;
use crate::catalog::Catalog;
use crate::doubt;
use crate::list::ListedSnapshot;

/// Says why the data in a backup may be wrong.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the data may be wrong, because it is from {node} while its data differed from the data of {opponents}, and no \
     quorum has shown which was right"
)]
pub struct DisputedData {
    node: String,
    opponents: String,
}

diagnostic!(DisputedData => CopiesDiffer(
    "compare the snapshots of the sides, or earlier snapshots, with `quorate etcd-snapshot diff`, and restore the right \
     snapshot by its full name. To use this data anyway, write it to a file with `quorate etcd-snapshot export`, and \
     restore that file. If you ran `quorate restore`, you can add --accept-loss instead"
));

impl Catalog {
    /// Checks whether any member has been marked, or has been on one side of a split.
    #[must_use]
    pub fn knows_of_differences(&self) -> bool {
        !self.facts.marks.is_empty() || self.settings_records.iter().any(|known| known.record.disputed.is_some())
    }

    /// Returns the dispute about the first member for whose mark `covers` is true.
    fn dispute(&self, covers: impl Fn(&DoubtMark) -> bool) -> Option<DisputedData> {
        let records = self.settings_records.iter().map(|known| &known.record);
        let splits = records.filter_map(|record| Some((record.disputed.as_ref()?, record.time_ms)));
        let mut members = splits.flat_map(|(split, stored_ms)| split.disputed_members(stored_ms, &self.facts.marks));

        let DisputedMember { mark, opponents } = members.find(|member| covers(&member.mark))?;
        Some(DisputedData { node: escape_control(&mark.node), opponents: escape_control(&opponents.join(" and ")) })
    }

    pub(crate) fn dispute_of_snapshot(&self, listed: &ListedSnapshot) -> Option<DisputedData> {
        self.dispute(|mark| doubt::mark_for(std::slice::from_ref(mark), listed).is_some())
    }

    fn dispute_of_name(&self, name: &str) -> Option<DisputedData> {
        let found = self.snapshots.iter().find(|found| found.listed.name == name)?;
        self.dispute_of_snapshot(&found.listed)
    }

    /// Returns a warning if a snapshot that was copied without its manifest is doubtful or disputed. Only its `name`
    /// shows which server took it, and when.
    pub(crate) fn warning_for_copy(&self, name: &str) -> Option<String> {
        let stem = snapshot_name::stem(name);
        let original = self.snapshots.iter().find(|found| snapshot_name::stem(&found.listed.name) == stem);
        if let Some(FoundSnapshot { listed, .. }) = original {
            let dispute = self.dispute_of_snapshot(listed).map(|dispute| dispute.to_string());
            return listed.manifest.as_ref().and_then(doubt::warning).or(dispute);
        }

        let seconds = snapshot_name::taken_at(name)?;
        let created_ms = seconds.saturating_mul(1000);
        let covers = |mark: &DoubtMark| {
            stem.ends_with(&format!("-{}-{seconds}", mark.node)) && mark.covers_snapshot(0, created_ms)
        };

        // A marked server's later snapshots are from its next member.
        let marked = self.facts.marks.iter().find(|mark| covers(mark) && created_ms <= mark.found_ms);
        let node = marked.map(|mark| escape_control(&mark.node)).or_else(|| Some(self.dispute(covers)?.node))?;
        Some(format!(
            "the data may be wrong, because the file's name suggests that it is from {node} while its data differed \
             from another member's data"
        ))
    }

    /// Returns a warning if a snapshot without a manifest may be doubtful or disputed, whatever it is called. Its keys
    /// only show its cluster and its `revision`, and not which member it is from.
    pub(crate) fn warning_for_revision(&self, cluster_id: &str, revision: i64) -> Option<String> {
        let manifests =
            self.snapshots.iter().filter_map(|found| Some((found.listed.manifest.as_ref()?, &found.listed)));
        let earlier =
            manifests.filter(|(manifest, _)| manifest.cluster_id == cluster_id && manifest.revision < revision);
        let after_ms = earlier.map(|(_, listed)| listed.created.saturating_mul(1000)).max().unwrap_or(0);
        let covers = |mark: &DoubtMark| mark.cluster_id == cluster_id && mark.may_cover_snapshot(revision, after_ms);

        let marked = self.facts.marks.iter().find(|mark| covers(mark));
        let node = marked.map(|mark| escape_control(&mark.node)).or_else(|| Some(self.dispute(covers)?.node))?;
        Some(format!(
            "the data may be wrong, because the file has no manifest, and could be from {node} while its data \
             differed from another member's data"
        ))
    }

    /// Returns the dispute about the result of [`Self::newest`].
    #[must_use]
    pub fn dispute_of_newest(&self, newest: &RestorablePoint) -> Option<DisputedData> {
        match &newest.snapshot {
            Some(snapshot) => self.dispute_of_name(&snapshot.name),
            None => self.dispute_of_point(&newest.point),
        }
    }

    /// Returns the dispute about the data that is replayed from `base` and `segments`.
    pub(crate) fn dispute_of_files(
        &self,
        base: Option<&BaseSnapshot>,
        segments: &[StoredSegment],
    ) -> Option<DisputedData> {
        let of_base = base.and_then(|base| self.dispute_of_name(&base.name));
        of_base.or_else(|| self.dispute(|mark| segments.iter().any(|segment| mark.covers_segment(&segment.name))))
    }

    /// Returns the dispute about any of the files from which `point` can be replayed.
    pub(crate) fn dispute_of_point(&self, point: &ArchivePoint) -> Option<DisputedData> {
        let index = &self.facts.index;
        let base = choose_base(index, point)?;

        let is_replayed =
            |one: &&StoredSegment| one.name.first.max(base.revision + 1) <= one.name.last.min(point.revision);
        let segments: Vec<_> = index.segments_of(&point.timeline).filter(is_replayed).cloned().collect();
        self.dispute_of_files(Some(base), &segments)
    }
}
