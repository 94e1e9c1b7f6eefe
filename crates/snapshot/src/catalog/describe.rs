//! Builds the messages about the backup catalog: which newer backups a selection has skipped, which backup to restore,
//! and why the operator has to choose.

use std::collections::HashMap;

use futures_util::future::join_all;
use quorate_base::clock;
use quorate_base::error::{ErrorCode, ErrorReport, diagnostic, with_given_flags};
use quorate_base::text::{escape_control, format_ago, plural};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::{ArchivePoint, choose_base};
use quorate_plan::authenticity::SignatureState;
use quorate_plan::history::facts::{BackupFacts, SnapshotFacts};
use quorate_plan::history::graph::{History, TimelineGraph};
use quorate_plan::history::newest::RestorablePoint;
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_plan::start::KnownSnapshot;

use crate::archive::describe::zoned_second;
use crate::archive::store::ARCHIVE_DIR;
use crate::catalog::Catalog;
use crate::catalog::doubtful::OnlyDoubtful;
use crate::list::{ListedSnapshot, SnapshotStatus};
use crate::manifest::METADATA_DIR;
use crate::store::SnapshotStore as _;

/// How the operator has named the data of a restore.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NamedAs<'a> {
    /// The folder with its trailing slash, which must precede any suggested name. It is empty for the usual stores.
    pub folder: &'a str,
    /// True for `latest`.
    pub is_latest: bool,
    pub is_moment: bool,
    pub is_safety_copy: bool,
}

/// The number of servers and of other histories that a message names.
pub(super) const MAX_NAMED: usize = 5;

/// Several histories could be this cluster's.
#[derive(Debug, thiserror::Error)]
#[error("{name} is ambiguous, because there are backups of several timelines in {}", places.join(" and "))]
struct SeveralHistories {
    name: String,
    places: Vec<String>,
    /// The name of each history's newest backup.
    choices: Vec<String>,
    /// True if the token opens all of them, so that another token would not help.
    shares_token: bool,
}

diagnostic! { SeveralHistories {
    Self { choices, shares_token, .. } => SnapshotAmbiguous(
        "specify the data by its full name ({}){}. After a bucket's URL, a name that begins with @ goes in --to. To \
         give up a timeline that no cluster uses any more, run: quorate backups abandon TIMELINE",
        choices.join(" or "),
        if *shares_token { "" } else { ", or set `token` to the token of the cluster that you want" }
    ),
}}

/// Some data is not the newest state that the backups prove to have existed.
#[derive(Debug, thiserror::Error)]
enum NotNewest {
    #[error("{data} ends at revision {revision}, but the cluster reached {known}, and {why}")]
    Gap { data: String, revision: i64, known: String, why: String },
    #[error("{data} was discarded by a restore, and the cluster continued on {head}")]
    Discarded { data: String, head: String },
}

diagnostic!(NotNewest => NewestStateMissing(
    "if another server still has its disk, recover on that server. If files were deleted from a versioned bucket, \
     bring them back"
));

#[derive(Debug, thiserror::Error)]
#[error("there are newer backups that are signed with another token, such as {0}, so it was rotated or replaced")]
struct NewerToken(String);

diagnostic!(NewerToken => WrongToken("pass the cluster's newest token with --token-file FILE"));

/// Returns a name that always refers to `point`: the name of a snapshot, or `@REVISION:TIMELINE`.
#[must_use]
pub fn exact_name(point: &RestorablePoint) -> String {
    match &point.snapshot {
        Some(snapshot) if !point.is_archived => escape_control(&snapshot.name),
        _ => point.point.to_string(),
    }
}

/// Returns `name` in `folder`, as a word for a shell. An empty folder stands for the usual stores.
fn in_folder(folder: &str, name: &str) -> String {
    if folder.is_empty() {
        name.to_owned()
    } else {
        quorate_base::shell::quote(&format!("{}{name}", escape_control(folder)))
    }
}

fn abandon_command(timeline: &Timeline) -> String {
    with_given_flags(&format!("quorate backups abandon {timeline}"))
}

/// Checks whether `other` has nothing but safety copies, which servers of `own` took of data that came from `own`. A
/// cluster that serves also leaves a record, a segment or another snapshot, so a real rival never passes.
fn is_unserved_leftover(graph: &TimelineGraph, facts: &BackupFacts, own: &History, other: &History) -> bool {
    let has_served = graph.any_in(other, |summary| summary.last_ms > 0);
    let is_own = |snapshot: &SnapshotFacts| {
        graph.nodes(own).contains(snapshot.node.as_str())
            && own.past.iter().any(|timeline| snapshot.lineage.contains(&timeline.cluster_id))
    };
    let mut snapshots = facts.snapshots.iter().filter(|one| other.contains(&graph.placement.timeline_of(one)));
    other.head != own.head && !has_served && snapshots.all(is_own)
}

impl Catalog {
    /// Returns the newest state of `history` that can be restored.
    #[must_use]
    pub fn newest(&self, history: &History) -> Option<RestorablePoint> {
        self.graph.newest(&self.facts, history)
    }

    /// Like [`Self::shortfall`], for the result of [`Self::newest`].
    #[must_use]
    pub fn shortfall_of_newest(&self, history: &History, newest: &RestorablePoint, data: &str) -> Option<ErrorReport> {
        self.shortfall(history, &newest.point, data).or_else(|| self.unreadable_shortfall(history, newest))
    }

    /// Explains why `point`, which messages call `data`, is not the newest state of `history`. Returns `None` if
    /// nothing newer is known.
    #[must_use]
    pub fn shortfall(&self, history: &History, point: &ArchivePoint, data: &str) -> Option<ErrorReport> {
        let data = data.to_owned();
        let revision = point.revision;
        Some(ErrorReport::of(&match self.graph.shortfall(&self.facts, history, point)? {
            BackupShortfall::Doubtful { node } => {
                return Some(ErrorReport::of(&OnlyDoubtful { data, revision, node: escape_control(&node) }));
            }
            BackupShortfall::Discarded => NotNewest::Discarded { data, head: self.describe_timeline(&history.head) },
            BackupShortfall::Gap { known } if known.timeline == point.timeline => {
                let cover = self.facts.index.cover(&known.timeline, revision + 1, known.revision);
                let why = match (self.damaged_after(point), cover.missing.first()) {
                    (Some(file), _) => format!("{file} is damaged"),
                    (None, Some(gap)) if gap.start() == gap.end() => format!("revision {} is missing", gap.end()),
                    (None, Some(gap)) => format!("revisions {} to {} are missing", gap.start(), gap.end()),
                    (None, None) => "no snapshot reaches those changes".to_owned(),
                };
                NotNewest::Gap { data, revision, known: format!("revision {}", known.revision), why }
            }
            BackupShortfall::Gap { known } => {
                let known = format!("revision {} of the later timeline {}", known.revision, known.timeline);
                NotNewest::Gap { data, revision, known, why: "no snapshot reaches that revision".to_owned() }
            }
        }))
    }

    /// Names the last backup of the same cluster that is newer than `newest`, but is signed with an unknown token.
    #[must_use]
    pub fn newer_with_other_token(&self, newest: &RestorablePoint) -> Option<String> {
        let ArchivePoint { timeline, revision } = &newest.point;
        let is_newer = |listed: &&ListedSnapshot| {
            self.is_enforced
                && super::facts_of(listed, &self.keys).is_some_and(|facts| newest.precedes(&facts))
                && self.keys.describe(listed).signature == SignatureState::UnknownKey
        };
        let snapshots = self.ordinary_snapshots().map(|(listed, _)| listed).filter(is_newer);
        let files = self.ignored.iter().filter(|file| {
            file.signature == SignatureState::UnknownKey && file.timeline == *timeline && file.revision > *revision
        });
        let snapshot = snapshots.max_by_key(|listed| listed.created).map(|listed| escape_control(&listed.name));
        snapshot.or_else(|| Some(files.max_by_key(|file| file.revision)?.shown.clone()))
    }

    /// Describes a history and its end.
    #[must_use]
    pub fn describe_history(&self, history: &History) -> String {
        let timeline = self.describe_timeline(&history.head);
        let Some(newest) = self.newest(history) else { return format!("{timeline}, has nothing that can be restored") };
        let snapshots =
            self.facts.snapshots.iter().filter(|one| !one.is_damaged && !one.is_archive_base && !one.is_safety_copy);
        let placed = snapshots.filter_map(|one| Some(((self.graph.position_in(history, one)?, one.created_ms), one)));
        let snapshot = if newest.is_archived { placed.max_by_key(|(order, _)| *order) } else { None };
        let snapshot = snapshot.map(|(_, one)| format!(" (newest snapshot {})", escape_control(&one.name)));
        let name = exact_name(&newest);
        let time = zoned_second(newest.time_ms);
        format!("{timeline}, ends with {name} at {time}{}", snapshot.unwrap_or_default())
    }

    /// Returns the error for `name` if several histories could be this cluster's. Clusters that only share a folder
    /// are reported with the code `neighbours`, which scripts already expect for them.
    #[must_use]
    pub fn ambiguous(&self, name: &str, histories: &[History], neighbours: ErrorCode) -> ErrorReport {
        let mut report = ErrorReport::of(&SeveralHistories {
            name: escape_control(name),
            places: self.places.clone(),
            choices: histories.iter().filter_map(|history| self.newest(history)).map(|one| exact_name(&one)).collect(),
            shares_token: histories.iter().all(|history| self.graph.opens(history)),
        });
        report.because = histories.iter().map(|history| self.describe_history(history)).collect();
        let has_name = |history: &History| self.graph.nodes(history).contains(self.viewer.node.as_str());
        let is_contested = histories.iter().any(has_name)
            || histories
                .iter()
                .any(|one| histories.iter().any(|other| one != other && self.graph.are_related(one, other)));
        if is_contested {
            report
        } else {
            ErrorReport { code: neighbours, exit_code: neighbours.exit() as u8, ..report }
        }
    }

    /// Describes the backups that exist, for an error that says that none of them is this cluster's.
    pub(super) fn describe_unused(&self) -> Vec<String> {
        let histories = self.graph.histories().into_iter().filter(|history| self.newest(history).is_some());
        let mut lines: Vec<String> = histories
            .take(MAX_NAMED)
            .map(|history| format!("passed over {}", self.describe_history(&history)))
            .collect();
        lines.extend(crate::archive::listing::describe_ignored(&self.ignored));
        lines.extend(self.describe_doubtful());
        lines.extend(self.describe_damaged());
        let unplaced = self.ordinary_snapshots().filter(|(listed, _)| listed.manifest.is_none());
        if let Some((listed, _)) = unplaced.max_by_key(|(listed, _)| listed.created) {
            lines.push(format!("{} has no manifest, so it must be named", escape_control(&listed.name)));
        }
        lines
    }

    /// Returns the intact ordinary snapshots of `history`, newest first. The copies of one snapshot are adjacent.
    #[must_use]
    pub fn snapshots_of(&self, history: &History) -> Vec<&SnapshotFacts> {
        let usable = self.facts.snapshots.iter().filter(|one| !one.is_damaged && !one.is_archive_base);
        let mut all: Vec<_> = usable.filter_map(|one| Some((self.graph.position_in(history, one)?, one))).collect();
        all.sort_by_key(|(position, one)| std::cmp::Reverse((*position, one.created_ms, &one.name)));
        all.into_iter().map(|(_, one)| one).collect()
    }

    /// Checks whether `other` only holds data that this cluster's servers have built and replaced without serving it.
    #[must_use]
    pub fn is_unserved_leftover(&self, other: &History) -> bool {
        self.choice.chosen().is_some_and(|own| is_unserved_leftover(&self.graph, &self.facts, own, other))
    }

    /// Returns the files of [`Self::snapshots_of`] with their URLs. For this cluster's history, it adds the snapshots
    /// of the timelines that never served.
    #[must_use]
    pub fn listing_of(&self, history: &History) -> Vec<(&ListedSnapshot, String)> {
        let mut all = self.snapshots_of(history);
        if self.choice.chosen() == Some(history) {
            let leftovers = self.graph.histories().into_iter().filter(|other| self.is_unserved_leftover(other));
            for added in leftovers.flat_map(|other| self.snapshots_of(&other)) {
                all.insert(all.iter().take_while(|one| one.created_ms > added.created_ms).count(), added);
            }
        }
        let files: HashMap<_, _> =
            self.ordinary_snapshots().map(|(one, is_local)| ((&one.name, is_local), one)).collect();
        let locate = |SnapshotFacts { name, is_local, .. }: &SnapshotFacts| {
            let url = match &self.bucket {
                Some(bucket) if !is_local => bucket.0.location(name),
                _ => format!("file://{}", self.local.0.join(name).display()),
            };
            Some((*files.get(&(name, *is_local))?, url))
        };
        all.into_iter().filter_map(locate).collect()
    }

    /// Names the folders directly below the bucket's folder that have backups, if there are any. It helps an operator
    /// who has found nothing, so a failure counts as no folders.
    pub async fn describe_backup_folders(&self) -> Option<String> {
        const MAX_FOLDERS: usize = 20;
        let bucket = &self.bucket.as_ref()?.0.bucket;
        let folders = bucket.list_folders(&bucket.key("")).await.ok()?;
        let checks = folders.iter().take(MAX_FOLDERS).map(|folder| async move {
            let own = [METADATA_DIR, ARCHIVE_DIR].map(|name| format!("{folder}{name}/"));
            let within = bucket.list_folders(folder).await.ok()?;
            within.iter().any(|one| own.contains(one)).then(|| escape_control(&bucket.url(folder)))
        });
        let found: Vec<String> = join_all(checks).await.into_iter().flatten().collect();
        (!found.is_empty()).then(|| format!("these folders have backups: {}", found.join(", ")))
    }

    /// Returns the newest state of `history` that would survive the loss of this server.
    #[must_use]
    pub fn newest_in_bucket(&self, history: &History) -> Option<RestorablePoint> {
        let mut facts = self.facts.clone();
        facts.snapshots.retain(|snapshot| !snapshot.is_local);
        facts.index.bases.retain(|base| !base.is_local);
        facts.index.segments.retain(|segment| !segment.is_local);
        self.graph.newest(&facts, history)
    }

    /// Describes the other histories that may be the same cluster as `history`.
    #[must_use]
    pub fn rival_notes(&self, history: &History) -> Vec<String> {
        let describe = |rival: &History| {
            format!(
                "passed over the backups of another timeline: {}. If no cluster uses it, and you do not need \
                 its data, run: {}",
                self.describe_history(rival),
                abandon_command(&rival.head)
            )
        };
        let mut rivals = self.graph.rivals(history);
        rivals.retain(|rival| self.choice.chosen() != Some(rival));
        rivals.iter().filter(|rival| !self.is_unserved_leftover(rival)).take(MAX_NAMED).map(describe).collect()
    }

    /// Returns the commands that keep the next restore from asking again, if restoring `point` leaves other histories.
    pub(crate) fn choice_note(&self, point: &ArchivePoint) -> Option<String> {
        let chosen = self.history_with(&point.timeline).unwrap_or_else(|| self.graph.history(&point.timeline));

        // The restore itself replaces the history that this server is on.
        let is_left = |rival: &&History| {
            self.viewer.timeline.as_ref() != Some(&rival.head)
                && self.graph.holds_keys(rival)
                && self.graph.are_related(&chosen, rival)
                && !self.is_unserved_leftover(rival)
        };
        let rivals = self.graph.rivals(&chosen);
        let commands: Vec<String> = rivals.iter().filter(is_left).map(|rival| abandon_command(&rival.head)).collect();
        if commands.is_empty() {
            return None;
        }

        Some(format!(
            "the backups also have another history, so the next restore on a new machine asks again. To make this \
             choice permanent, run this once the restored cluster is serving: {}",
            commands.join(" && ")
        ))
    }

    /// Returns a warning if a time has selected `timeline`, although the data of `history` did not come from there.
    #[must_use]
    pub fn dead_end_note(&self, history: &History, timeline: &Timeline) -> Option<String> {
        (!self.graph.ancestry(&history.head, &history.past).contains(timeline)).then(|| {
            format!(
                "this time is on {}. The cluster has since returned to other data. If that timeline was only a \
                 rehearsal, run: {}",
                self.describe_timeline(timeline),
                abandon_command(timeline)
            )
        })
    }

    /// Returns a warning if `history` continues with older data than it once had, although nobody restored it.
    #[must_use]
    pub fn rollback_note(&self, history: &History) -> Option<String> {
        let before = self.graph.newest_on(&self.facts, self.graph.rolled_back(history)?)?;
        let name = exact_name(&before);
        let time = zoned_second(before.time_ms);
        Some(format!("etcd was wiped or went back to older data after {time}. The data from before is {name}"))
    }

    /// Returns a warning if newer data than `point` can be restored.
    pub(crate) fn newer_point_note(
        &self,
        history: &History,
        point: &ArchivePoint,
        named: NamedAs<'_>,
    ) -> Option<String> {
        let newest = self.newest(history)?;
        let name = in_folder(named.folder, &self.advised_name(history, &newest));
        let time = zoned_second(newest.time_ms);
        let this = if named.is_moment { "this moment" } else { "this snapshot" };

        if newest.point.timeline != point.timeline {
            // The restore that began the timeline of `point` may have no backup that the listing has found.
            let is_later = history.age_of(&newest.point.timeline) < history.age_of(&point.timeline);
            return is_later.then(|| {
                format!("the cluster was restored or reset after {this}. Its newest state is {name}, from {time}")
            });
        }

        let count = newest.point.revision - point.revision;
        let place = if newest.snapshot.is_none() { "the archive has" } else { "the backups have" };
        (count > 0).then(|| {
            let revisions = plural(count, "revision");
            format!("{place} {revisions} after {this}, up to {time}. For the newest data, use {name}")
        })
    }

    /// Returns a command that restores the newest state of `history` in `folder`, whatever is restored or saved later.
    pub(crate) fn restore_newest_command(&self, history: &History, folder: &str) -> Option<String> {
        let name = in_folder(folder, &exact_name(&self.newest(history)?));
        Some(with_given_flags(&format!("quorate restore {name}")))
    }

    /// Explains that the backups continue after `newest` with another token, if they do.
    #[must_use]
    pub fn newer_token_shortfall(&self, newest: &RestorablePoint) -> Option<ErrorReport> {
        self.newer_with_other_token(newest).map(|name| ErrorReport::of(&NewerToken(name)))
    }

    /// Returns the newest state of the viewer's cluster, if that is newer than `revision` of the viewer's timeline.
    #[must_use]
    pub fn newer_than_own(&self, revision: i64) -> Option<RestorablePoint> {
        let own = self.viewer.timeline.as_ref()?;
        let history = self.history_with(own)?;
        let newest = self.newest(&history)?;
        let is_newer = if newest.point.timeline == *own {
            newest.point.revision > revision
        } else {
            history.age_of(&newest.point.timeline) < history.age_of(own)
        };
        is_newer.then_some(newest)
    }

    /// Returns the simplest name that refers to `newest`, which is the newest state of `history`.
    fn advised_name(&self, history: &History, newest: &RestorablePoint) -> String {
        let is_end = self.facts.index.last_revision(&history.head) == Some(newest.point.revision)
            && newest.point.timeline == history.head;
        // Changes to users have no revision, so a base can have newer users than a snapshot of the same revision.
        let base_users = choose_base(&self.facts.index, &newest.point).and_then(|base| self.users_of(&base.name));
        let has_users =
            |one: &&SnapshotFacts| base_users.is_none_or(|users| users.is_covered_by(self.users_of(&one.name)));
        match newest.snapshot.as_ref().filter(has_users) {
            Some(snapshot) => escape_control(&snapshot.name),
            None if is_end && self.choice.chosen() == Some(history) => "@latest".to_owned(),
            None => newest.point.to_string(),
        }
    }

    /// Returns the backup to suggest for recovering `history`.
    #[must_use]
    pub fn advice(&self, history: &History) -> Option<KnownSnapshot> {
        let newest = self.newest(history)?;
        let is_local = newest.snapshot.as_ref().map_or_else(
            || {
                self.facts.index.segment_with(&newest.point.timeline, newest.point.revision).map_or_else(
                    || self.facts.index.bases_of(&newest.point.timeline).any(|base| base.is_local),
                    |segment| segment.is_local,
                )
            },
            |snapshot| snapshot.is_local,
        );

        let is_unverified = |name: &String| {
            !self
                .snapshots
                .iter()
                .any(|found| found.listed.name == *name && found.listed.status == SnapshotStatus::Good)
        };

        Some(KnownSnapshot {
            is_newest_state: self.choice.chosen() == Some(history),
            name: self.advised_name(history, &newest),
            place: if is_local { self.places.first() } else { self.places.last() }.cloned().unwrap_or_default(),
            taken: format_ago(newest.time_ms / 1000, clock::unix_seconds(clock::now())),
            revision: Some(newest.point.revision).filter(|revision| *revision > 0),
            is_verified: !newest.snapshot.is_some_and(|snapshot| is_unverified(&snapshot.name)),
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_plan::history::record::RecordReason;

    use quorate_plan::history::record::{KnownRecord, TimelineRecord, Trust};

    use super::*;

    #[test]
    fn only_own_data_that_never_served_is_a_leftover() {
        let snapshot = |id: &str, created_ms| SnapshotFacts {
            cluster_id: id.into(),
            node: "s1".into(),
            created_ms,
            ..SnapshotFacts::default()
        };
        let descendant = SnapshotFacts { lineage: ["a".to_owned()].into(), ..snapshot("b", 2000) };
        let safety_copy = SnapshotFacts { is_safety_copy: true, ..descendant.clone() };
        let record = TimelineRecord::new(Timeline::first("b"), RecordReason::Reset, "s1", 1500);
        let served = KnownRecord { id: "1".into(), record, trust: Trust::CurrentToken };
        for (what, of_other, record, expected) in [
            ("a reset that never served", safety_copy.clone(), None, true),
            ("a reset that served", safety_copy.clone(), Some(served), false),
            ("an ordinary snapshot", descendant, None, false),
            ("another server", SnapshotFacts { node: "clone".into(), ..safety_copy.clone() }, None, false),
            ("another cluster", SnapshotFacts { lineage: ["x".to_owned()].into(), ..safety_copy }, None, false),
        ] {
            let snapshots = vec![snapshot("a", 9000), of_other];
            let facts = BackupFacts { snapshots, records: record.into_iter().collect(), ..BackupFacts::default() };
            let graph = TimelineGraph::new(&facts);
            let [own, other] = ["a", "b"].map(|id| graph.history(&Timeline::first(id)));
            assert_eq!(is_unserved_leftover(&graph, &facts, &own, &other), expected, "{what}");
        }
    }
}
