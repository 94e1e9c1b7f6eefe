//! Describes where a backup comes from, and how it compares with the other backups of its cluster.

use quorate_base::clock;
use quorate_base::error::{AppError, ErrorReport};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::external::members::ExternalMember;
use quorate_plan::history::graph::History;
use quorate_plan::history::record::RecordReason;
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_plan::restore::hazards::BackupStanding;
use quorate_plan::restore::loss::RestoreLoss;
use quorate_plan::restore::note::{NoteKind, PlanNote};
use quorate_plan::snapshot_name::{self, NamePrefix};
use quorate_plan::snapshot_select;

use crate::catalog::describe::NamedAs;
use crate::catalog::disputed::DisputedData;
use crate::catalog::{Catalog, LaterSeals};
use crate::doubt;
use crate::list::listed_from;
use crate::manifest::Manifest;

/// Where the data of a restore comes from.
#[derive(Clone, Debug, Default)]
pub struct Provenance {
    /// The timeline and revision of the data, if its manifest names a cluster.
    pub point: Option<ArchivePoint>,
    /// The end of the history that the data is part of.
    pub history_end: Option<ArchivePoint>,
    /// The last revision that this server may share with the data, if that is from another timeline of its cluster ID.
    pub shared_revision: Option<i64>,
    pub later: LaterSeals,
    /// Set if `latest` has selected a snapshot whose data a restore has discarded.
    pub discarded: Option<ErrorReport>,
    /// Set if later revisions may also have been written before the time that the operator has named, or if only
    /// doubtful backups have the newest writes.
    pub uncertain: Option<ErrorReport>,
    /// Set if the data is from one side of a split that nothing has settled.
    pub disputed: Option<DisputedData>,
    /// True if the operator has given a snapshot's path, URL or full name, so that quorate has chosen nothing.
    pub is_named_exactly: bool,
    /// Set if `latest` or `@latest` has selected the data of an external etcd that had lost writes.
    pub contested: Option<ErrorReport>,
    /// Says how to give up the other histories, if the data is from one of several.
    pub choice_note: Option<String>,
    /// True if that time is after the end of the archive, so that a server may have later revisions from before it.
    pub is_past_end: bool,
    /// Names the timeline, its servers, and who began it.
    pub timeline: Option<String>,
    /// Like `timeline`, but without the ID. It is only set if the backups have no other history.
    pub cluster: Option<String>,
    /// What the operator should know about the timeline and its choice, apart from the hazards in `standing`.
    pub notes: Vec<String>,
    pub standing: BackupStanding,
    /// The manifest of the snapshot or, once a moment has been replayed, of the result.
    pub manifest: Option<Box<Manifest>>,
    /// The newest list of an external etcd's members in the history of the data.
    pub newest_members: Option<RecordedMembers>,
    /// Set if the data is from an earlier state of a bucket's folder, which a restored cluster must then avoid.
    pub suspect_folder: Option<quorate_plan::suspect_folder::SuspectFolder>,
    pub host_files: crate::host_files::sources::HostFileSources,
}

/// The voters that an external etcd had when a snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedMembers {
    pub voters: Vec<ExternalMember>,
    /// When the snapshot was taken, in Unix seconds.
    pub time: u64,
}

/// The data that a restore brings in, as its plan describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct BackupOrigin {
    /// A name that refers to this data on this server, whatever is saved later.
    pub name: String,
    /// The path or URL of the snapshot, or `None` for a moment.
    pub location: Option<String>,
    /// For a moment, its time and its revision.
    pub moment: Option<String>,
    pub revision: Option<i64>,
    /// Set if this server's writes differ from the data's after this revision, and possibly before it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_revision: Option<i64>,
    /// When the snapshot was taken, or when the moment's revision was written, in RFC 3339 format.
    pub time: Option<String>,
    /// The ID of the cluster that the data is from, in hexadecimal.
    pub cluster_id: Option<String>,
    /// Names the timeline, its servers, and who began it.
    pub timeline: Option<String>,
    /// Like `timeline`, but without the ID. It is only set if the backups have no other history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// True if the requested time is after the end of the archive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_past_end: bool,
    /// True if the backup is known to be from the cluster that this server has the data of.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_own: bool,
}

impl BackupOrigin {
    /// `location` is ignored if `moment` is set.
    #[must_use]
    pub fn new(
        name: String,
        location: String,
        moment: Option<String>,
        manifest: Option<&Manifest>,
        provenance: &Provenance,
    ) -> Self {
        // A file that was copied without its manifest usually still has its time in its name.
        let in_name = || {
            let seconds = snapshot_name::taken_at(location.rsplit('/').next()?)?;
            Some(clock::rfc3339(std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds)))
        };
        let time = manifest.map(|manifest| manifest.created.clone()).or_else(in_name);

        Self {
            name,
            location: moment.is_none().then_some(location),
            moment,
            revision: provenance.point.as_ref().map(|point| point.revision).or(manifest.map(|found| found.revision)),
            shared_revision: provenance.shared_revision,
            time,
            cluster_id: provenance.point.as_ref().map(|point| point.timeline.cluster_id.clone()),
            timeline: provenance.timeline.clone(),
            cluster: provenance.cluster.clone(),
            is_past_end: provenance.is_past_end,
            is_own: false,
        }
    }

    /// Returns what is lost if this backup replaces the data of the cluster `cluster_id`, which is at `revision`.
    #[must_use]
    pub fn loss(&self, cluster_id: &str, revision: i64, keeps_leases: bool) -> RestoreLoss {
        let is_same_timeline = self.cluster_id.as_deref() == Some(cluster_id) && self.shared_revision.is_none();
        let own = if is_same_timeline { self.revision } else { None };
        RestoreLoss::new(own, revision, !keeps_leases)
    }

    /// Names the cluster that the backup is from, unless the operator knows that. The ID of its timeline is only given
    /// if the backups have another history.
    #[must_use]
    pub fn cluster_to_mention(&self) -> Option<&str> {
        match &self.cluster {
            Some(_) if self.is_own => None,
            Some(cluster) => Some(cluster),
            None => self.timeline.as_deref(),
        }
    }

    /// Returns this description as notes, for programs that only read those.
    #[must_use]
    pub fn notes(&self) -> Vec<PlanNote> {
        let point = self.revision.zip(self.timeline.as_ref());
        let point = point.map(|(revision, timeline)| format!("the data is revision {revision} of {timeline}"));
        let moment = self.moment.as_ref().map(|moment| format!("the source is {moment}"));
        point.into_iter().chain(moment).map(|note| NoteKind::Origin.note(note)).collect()
    }

    /// Names the data briefly: a moment without its revision, or a snapshot by its name if it is on this server.
    #[must_use]
    pub fn short_name(&self) -> &str {
        if let Some(moment) = &self.moment {
            return self
                .revision
                .and_then(|revision| moment.strip_suffix(&crate::archive::describe::revision_suffix(revision)))
                .unwrap_or(moment);
        }
        self.location.as_ref().filter(|location| !location.starts_with('/')).unwrap_or(&self.name)
    }
}

impl Catalog {
    /// Compares the data at `point` with the other backups of its history.
    pub(crate) fn standing(&self, point: &ArchivePoint, named: NamedAs<'_>) -> BackupStanding {
        let is_latest = named.is_latest;
        let Some(history) = self.history_with(&point.timeline) else {
            return BackupStanding { is_latest, ..BackupStanding::default() };
        };

        let is_discarded = self.graph.shortfall(&self.facts, &history, point) == Some(BackupShortfall::Discarded)
            && (is_latest || named.is_safety_copy || self.knows_what_was_restored(&history));
        let what = if named.is_moment { "the data at this moment" } else { "the data in this snapshot" };
        let discarded = if is_discarded { self.shortfall(&history, point, what) } else { None };

        // A folder without this server's backups has a chosen history too, which may be any cluster's.
        let own = self.viewer.timeline.as_ref();
        let has_own = own.is_some_and(|own| history.contains(own) || history.abandoned.contains(own));

        BackupStanding {
            newer: self.newer_point_note(&history, point, named),
            newer_command: self.restore_newest_command(&history, named.folder),
            is_latest,
            discarded: discarded.map(|report| report.message),
            doubt: None,
            is_in_own_history: has_own && self.choice.chosen() == Some(&history),
        }
    }

    /// Returns the standing of a snapshot without a manifest, whose keys name the cluster `cluster_id`.
    #[must_use]
    pub fn standing_of_copy(&self, cluster_id: &str, revision: i64) -> BackupStanding {
        let doubt = self.warning_for_revision(cluster_id, revision);

        // Right after a restore, the keys still name the previous cluster, which has never reached their revision.
        let timeline = Timeline::first(cluster_id);
        if revision > self.graph.summary(&timeline).last_revision {
            return BackupStanding { doubt, ..BackupStanding::default() };
        }
        BackupStanding { doubt, ..self.standing(&ArchivePoint { timeline, revision }, NamedAs::default()) }
    }

    /// Returns false if a restore in `history` had a source without a manifest, which may have been any earlier data.
    fn knows_what_was_restored(&self, history: &History) -> bool {
        let spans = self.graph.spans(history);
        let origin = spans.last().and_then(|oldest| self.graph.summary(&oldest.end.timeline).origin.as_ref());
        origin.is_none_or(|origin| origin.reason != RecordReason::Restored || origin.parent.is_some())
    }

    /// Returns the newest list of an external etcd's members in `history`.
    fn newest_members(&self, history: &History) -> Option<RecordedMembers> {
        let listed = self.snapshots.iter().map(|found| &found.listed);
        let in_history = listed.filter(|listed| self.timeline_of(listed).is_some_and(|one| history.contains(&one)));
        let lists = in_history.filter_map(|listed| {
            let voters = &listed.manifest.as_ref()?.external.as_ref()?.members;
            (!voters.is_empty()).then_some((listed.created, voters))
        });
        lists.max_by_key(|(time, _)| *time).map(|(time, voters)| RecordedMembers { voters: voters.clone(), time })
    }
}

impl Provenance {
    /// Describes the data at `point`.
    pub(crate) fn of_point(catalog: &Catalog, point: ArchivePoint, named: NamedAs<'_>) -> Self {
        let mut found = Self {
            timeline: Some(catalog.describe_timeline(&point.timeline)),
            cluster: catalog.describe_only_cluster(&point.timeline),
            contested: if named.is_latest { catalog.rollback_question(&point) } else { None },
            choice_note: catalog.choice_note(&point),
            notes: catalog.copy_note(&point).into_iter().chain(catalog.move_note(&point)).collect(),
            standing: catalog.standing(&point, named),
            shared_revision: catalog.shared_revision(&point),
            ..Self::default()
        };

        if let Some(history) = catalog.history_with(&point.timeline) {
            let revision = catalog.graph.summary(&history.head).last_revision;
            found.history_end = Some(ArchivePoint { timeline: history.head.clone(), revision });
            found.later = catalog.later_seals(&history, &point);
            found.newest_members = catalog.newest_members(&history);

            if named.is_latest {
                found.uncertain = catalog.doubtful_shortfall(&history);
            }
            if named.is_latest && found.standing.discarded.is_some() {
                found.discarded = catalog.shortfall(&history, &point, "the data in the newest snapshot");
            }
        }
        Self { point: Some(point), ..found }
    }

    /// Describes the snapshot that has this manifest, and that the operator has called `named`.
    #[must_use]
    pub fn of_snapshot(catalog: &Catalog, manifest: Option<&Manifest>, named: &str) -> Self {
        let is_url = named.starts_with("s3://");
        let folder = named.rfind('/').filter(|_| is_url).map_or("", |slash| &named[..=slash]);
        let found = Self::of_snapshot_in(catalog, manifest, snapshot_select::is_latest(named), folder);

        let word = &named[folder.len()..];
        let has_name = |manifest: &Manifest| word == manifest.name || word == snapshot_name::stem(&manifest.name);
        Self { is_named_exactly: word.contains('/') || manifest.is_some_and(has_name), ..found }
    }

    /// Like [`Self::of_snapshot`]. `folder` is what `catalog` lists, unless that is the usual stores.
    pub(crate) fn of_snapshot_in(
        catalog: &Catalog,
        manifest: Option<&Manifest>,
        is_latest: bool,
        folder: &str,
    ) -> Self {
        let Some(manifest) = manifest else { return Self::default() };
        let mut listed = listed_from(manifest);

        let is_safety_copy = manifest.base == NamePrefix::pre_restore().to_string();
        let named = NamedAs { folder, is_latest, is_moment: false, is_safety_copy };
        let point = catalog.timeline_of(&listed).map(|timeline| ArchivePoint { timeline, revision: manifest.revision });
        let mut found = point.map_or_default(|point| Self::of_point(catalog, point, named));

        doubt::flag(&catalog.facts.marks, &mut listed);
        found.disputed = catalog.dispute_of_snapshot(&listed);
        let dispute = found.disputed.as_ref().map(ToString::to_string);
        found.standing.doubt = listed.manifest.as_ref().and_then(doubt::warning).or(dispute);
        Self { manifest: Some(Box::new(manifest.clone())), ..found }
    }

    /// Fails if quorate has chosen the data, although an external etcd had lost writes before it.
    pub fn refuse_contested(&self) -> Result<(), AppError> {
        self.contested.clone().map_or(Ok(()), |report| Err(report.into()))
    }

    /// Fails if a time may have selected outdated data.
    pub fn refuse_uncertain(&self) -> Result<(), AppError> {
        self.uncertain.clone().map_or(Ok(()), |report| Err(report.into()))
    }
}
