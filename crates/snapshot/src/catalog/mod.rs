//! The catalog of backups: the snapshots, segments and timeline records on disk and in the bucket, and how they are
//! related. Every command, guard and pruner asks it, and `quorate_plan::history` makes its decisions.
//!
//! Files that lack a required signature never enter the catalog. A bucket that cannot be listed is remembered as a
//! failure, and is never taken for an empty bucket.
//!
//! | Task | Module |
//! |---|---|
//! | List the stores | `stores` |
//! | List older segments on demand, outline a whole timeline, and prune it | `segments`, `outline` |
//! | Read and write timeline records | `records`, `served` |
//! | Link the backups of earlier versions | `authority` |
//! | Report another history of the same cluster | `conflict` |
//! | Tell two writers on one timeline apart | `branches` |
//! | Account for a move to other machines | `moves` |
//! | Find the writes that an external etcd has lost | `rollback` |
//! | Account for the backups of a member that had wrong data, or may have had | `doubtful`, `disputed` |
//! | Account for the damaged files in the bucket | `damaged` |
//! | Describe an answer, and what it has passed over | `describe`, `origin` |
//! | Find what a new machine would restore from the bucket | `safe_point` |

mod authority;
mod branches;
mod conflict;
mod damaged;
pub mod describe;
pub mod disputed;
mod doubtful;
mod moves;
mod origin;
pub mod outline;
pub mod records;
mod rollback;
pub mod safe_point;
mod segments;
pub mod served;
mod stores;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::secret::Secret;
use quorate_base::text::escape_control;
use quorate_config::s3::suspect_file;
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::token;
use quorate_plan::archive::index::{BaseSnapshot, StoredSegment};
use quorate_plan::archive::intervals::END;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::authenticity::SignatureState;
use quorate_plan::history::choose::{HistoryChoice, Viewer};
use quorate_plan::history::facts::{BackupFacts, SnapshotFacts};
use quorate_plan::history::graph::{History, TimelineGraph};
use quorate_plan::history::newest::HistoryPosition;
use quorate_plan::history::prune::{PrunedFiles, TimelineRelations};
use quorate_plan::history::record::{KnownRecord, RecordReason, SavedSettings, Trust};
use quorate_plan::history::served::ServedTimelines;
use quorate_plan::snapshot_name::NamePrefix;
use quorate_plan::snapshot_owner::SnapshotOwner;
use quorate_plan::suspect_folder::SuspectFolder;
use records::RecordFile;
use stores::{BucketFiles, LocalFiles};

use crate::archive::damage::RecordedDamage;
use crate::archive::listing::{FoundSnapshot, IgnoredFile, KnownFiles, SegmentCheck, lineage_of};
use crate::archive::store::{BucketArchive, LocalArchive, OlderSegments};
use crate::doubt;
use crate::list::ListedSnapshot;
use crate::manifest::Manifest;
use crate::protection::keyring::BackupKeys;
use crate::store::SnapshotStore as _;
use crate::store::error::{LocateError, SEARCH_TIMEOUT};
use crate::store::s3::Bucket;
use crate::store::s3::listing::BucketSnapshot;
use crate::store::s3::store::S3Store;

/// The stores that a catalog lists, and the machine that looks at them.
pub struct CatalogQuery<'a> {
    /// The local directories. Only the first can have an archive.
    pub dirs: Vec<PathBuf>,
    /// Connects to the bucket, if it is to be listed.
    pub bucket: Option<BoxFuture<'a, Result<Bucket, AppError>>>,
    /// True if the local backups are no substitute for the bucket's, so that its listing may take any time.
    pub needs_bucket: bool,
    pub owner: SnapshotOwner,
    /// The configured token. Without it, the token in the data directory identifies the cluster.
    pub token: Option<Secret>,
    pub data: DataDir,
}

/// The backups in the snapshot directory and in the bucket.
#[derive(Debug)]
pub struct Catalog {
    /// The files that count. Of the older segments, it only has those that have been asked for.
    pub facts: BackupFacts,
    pub graph: TimelineGraph,
    pub viewer: Viewer,
    /// The history of the viewer's cluster.
    pub choice: HistoryChoice,
    /// The stores that have been listed, for messages.
    pub places: Vec<String>,
    /// Why the bucket could not be listed. It may have newer backups.
    pub bucket_failure: Option<ErrorReport>,
    pub bucket: Option<BucketArchive>,
    /// True if only validly signed files count.
    pub is_enforced: bool,
    /// The files that do not count because of their signatures, as far as they have been listed.
    pub ignored: Vec<IgnoredFile>,
    pub local_records: Vec<RecordFile>,
    pub bucket_records: Vec<RecordFile>,
    /// The records that carry settings. They are not in `facts`, because they say nothing about the history.
    pub settings_records: Vec<KnownRecord>,
    pub(crate) local: LocalArchive,
    pub(crate) keys: Arc<BackupKeys>,
    /// The snapshots that count, including the archive's own bases.
    pub(crate) snapshots: Vec<FoundSnapshot>,
    /// All ordinary snapshots in each local directory, whether or not they count.
    pub(crate) directories: Vec<(PathBuf, Vec<ListedSnapshot>)>,
    /// All ordinary snapshots in the bucket.
    pub(crate) objects: Vec<BucketSnapshot>,
    pub(crate) recorded_damage: RecordedDamage,
    /// The keys of the listed files that have to be retrieved before they can be read.
    cold: BTreeSet<String>,
    /// The bases that do not count.
    ignored_bases: Vec<BaseSnapshot>,
    /// The revisions for which the bucket's segments are in `facts`, for each timeline that has segments there.
    listed: BTreeMap<Timeline, Vec<RangeInclusive<i64>>>,
    /// The revisions for which the local segments are in `facts`, for each timeline that was only listed in part.
    listed_locally: BTreeMap<Timeline, Vec<RangeInclusive<i64>>>,
    /// The local segments that the first listing has left out.
    older_locally: BTreeMap<Timeline, OlderSegments>,
    /// The points after which the local files of a timeline do not count, because another writer has continued it.
    local_ends: Vec<ArchivePoint>,
    /// An outline of the bucket's segments that have been listed, but are no longer in `facts`.
    passed: Vec<StoredSegment>,
    check: SegmentCheck,
    /// What the viewer's data directory remembers.
    pub(crate) served: ServedTimelines,
    /// The etcd member IDs that the viewer has had.
    member_ids: BTreeSet<String>,
}

/// Returns what a manifest states about its snapshot, or `None` if it does not name the snapshot's cluster.
fn facts_of(listed: &ListedSnapshot, keys: &BackupKeys) -> Option<SnapshotFacts> {
    let manifest = listed.manifest.as_ref().filter(|manifest| !manifest.cluster_id.is_empty())?;
    Some(SnapshotFacts {
        name: listed.name.clone(),
        cluster_id: manifest.cluster_id.clone(),
        timeline: listed.timeline(),
        revision: manifest.revision,
        created_ms: listed.created.saturating_mul(1000),
        node: manifest.node.clone(),
        lineage: manifest.lineage.iter().map(|life| life.cluster_id.clone()).collect(),
        machine_starts: manifest.machine_starts.clone(),
        has_keys: manifest.keys > 0,
        is_local: false,
        is_damaged: listed.condition().is_unusable(),
        is_archive_base: false,
        is_safety_copy: manifest.base == NamePrefix::pre_restore().to_string(),
        is_external: manifest.external.is_some(),
        trust: keys.check_signature(&listed.name, Some(manifest)).into(),
    })
}

impl Catalog {
    /// Lists the stores. If the bucket fails, the catalog has only the local files, and `bucket_failure` is set. If
    /// there are local backups, the bucket is given `SEARCH_TIMEOUT`.
    pub async fn open(query: CatalogQuery<'_>) -> Result<Self, AppError> {
        Box::pin(Self::list(query)).await
    }

    async fn list(query: CatalogQuery<'_>) -> Result<Self, AppError> {
        let CatalogQuery { dirs, bucket, needs_bucket, owner, token, data } = query;

        // Read this before the listing, because the server may write its pending records in the meantime.
        let served_in = data.clone();
        let (served, local) =
            blocking(move || (served::load(&served_in), stores::list_local(&dirs, &served_in))).await?;
        let is_restore_unrecorded = served.is_restore_unrecorded(&owner.cluster_id);
        let local = local?;

        let mut remote = None;
        let mut bucket_failure = None;
        if let Some(connecting) = bucket {
            let listing = async {
                let bucket = BucketArchive(S3Store::new(connecting.await?, &data));
                Ok::<_, AppError>((stores::list_bucket(&bucket, &local).await?, bucket))
            };
            let limit = if needs_bucket || local.listing.snapshots.is_empty() { Duration::MAX } else { SEARCH_TIMEOUT };
            match tokio::time::timeout(limit, Box::pin(listing)).await {
                Ok(Ok(listed)) => remote = Some(listed),
                Ok(Err(failure)) => bucket_failure = Some(failure.to_report()),
                Err(_) => bucket_failure = Some(ErrorReport::of(&LocateError::Timeout)),
            }
        }

        let mut catalog = blocking(move || Self::of_files(local, remote, &owner, token, &data)).await?;
        catalog.bucket_failure = bucket_failure;
        catalog.served = served;
        catalog.viewer.is_restore_unrecorded |= is_restore_unrecorded;
        catalog.complete().await?;
        Ok(catalog)
    }

    /// Checks the signatures, and relates the timelines. This blocks.
    fn of_files(
        local: LocalFiles,
        remote: Option<(BucketFiles, BucketArchive)>,
        owner: &SnapshotOwner,
        token: Option<Secret>,
        data: &DataDir,
    ) -> Self {
        let LocalFiles { mut listing, older, records: local_records, own_marks, mut directories } = local;
        let (remote, bucket) = remote.unzip();
        let BucketFiles { listing: there, records: bucket_records, mut objects, cold, listed, damage } =
            remote.unwrap_or_default();

        let reports = bucket_records.iter().filter(|file| file.record.divergence.is_some());
        let signed = reports.filter(|file| file.check_signature(&BackupKeys::load()).is_valid());
        let local_ends = if bucket.is_some() {
            stores::drop_diverged(&mut listing, signed.chain(&local_records))
        } else {
            Vec::new()
        };
        listing.extend(there);

        // Check both stores together, so that an encrypted file in either store enforces signatures in both.
        let mut listing = listing.check(&KnownFiles::default());

        let mut marks = records::marks_in(local_records.iter().chain(&bucket_records), listing.is_enforced);
        marks.retain(|mark| !own_marks.contains(mark));
        marks.extend(own_marks);
        listing.set_aside_doubtful(&marks);
        let here = directories.iter_mut().flat_map(|(_, all)| all);
        for listed in here.chain(objects.iter_mut().map(|object| &mut object.listed)) {
            doubt::flag(&marks, listed);
        }

        let is_empty = listing.snapshots.is_empty() && local_records.is_empty() && bucket_records.is_empty();
        // Deriving the keys takes time, and would delay the first start of every new server.
        let keys = Arc::new(if is_empty && listing.index.segments.is_empty() {
            BackupKeys::default()
        } else {
            BackupKeys::load()
        });
        let check = SegmentCheck::new(&listing, keys.clone(), marks.clone());

        let to_facts = |found: &FoundSnapshot| {
            let FoundSnapshot { is_local, is_archive_base, .. } = *found;
            Some(SnapshotFacts { is_local, is_archive_base, ..facts_of(&found.listed, &keys)? })
        };
        let snapshots = listing.snapshots.iter().filter(|found| !found.listed.is_doubtful()).filter_map(to_facts);
        let snapshots = snapshots.collect();
        let dirs = directories.iter().map(|(dir, _)| dir.display().to_string());

        let mut catalog = Self {
            facts: BackupFacts {
                snapshots,
                index: listing.index,
                marks,
                damaged: damage.segments().collect(),
                ..BackupFacts::default()
            },
            graph: TimelineGraph::default(),
            viewer: Viewer::default(),
            choice: HistoryChoice::None,
            places: dirs.chain(bucket.as_ref().map(|one| one.0.place())).map(|place| escape_control(&place)).collect(),
            bucket_failure: None,
            bucket,
            is_enforced: listing.is_enforced,
            ignored: listing.doubts,
            local_records,
            bucket_records,
            settings_records: Vec::new(),
            local: LocalArchive(directories.first().map_or_default(|(dir, _)| dir.clone())),
            keys,
            snapshots: listing.snapshots,
            directories,
            objects,
            recorded_damage: damage,
            cold,
            ignored_bases: listing.ignored.bases,
            listed,
            listed_locally: older.iter().map(|(timeline, older)| (timeline.clone(), vec![older.until..=END])).collect(),
            older_locally: older,
            local_ends,
            passed: Vec::new(),
            check,
            served: ServedTimelines::default(),
            member_ids: owner.lives.iter().map(|life| life.member_id.clone()).collect(),
        };

        catalog.add_records();
        catalog.graph = TimelineGraph::new(&catalog.facts);
        catalog.add_doubtful(&listing.doubtful_segments);

        let histories = catalog.graph.histories();
        let is_unsigned = |history: &History| !history.past.iter().any(|timeline| catalog.graph.is_opened(timeline));
        if histories.len() > 1 || histories.iter().any(is_unsigned) {
            // A malformed token opens nothing. The code that needs the token reports the error.
            let password = token.map_or_else(|| token::load(data), |given| token::password_in(&given)).ok();
            catalog.facts.authorities = authority::look_up(&catalog.snapshots, password.as_ref(), &catalog.keys);
            catalog.graph = TimelineGraph::new(&catalog.facts);
        }

        let lineage = lineage_of(owner, &catalog.snapshots);
        catalog.viewer = Viewer::of(owner, &served::load(data), lineage, &catalog.graph);
        if catalog.precedes_own_restore(data) {
            catalog.viewer = Viewer { node: std::mem::take(&mut catalog.viewer.node), ..Viewer::default() };
        }
        catalog.drop_strangers_from_ignored();
        catalog
    }

    /// Checks whether this is an earlier state of the folder that this server's cluster was restored from. No record
    /// there links the two.
    fn precedes_own_restore(&self, data: &DataDir) -> bool {
        let (Some(archive), Some(own)) = (&self.bucket, &self.viewer.timeline) else { return false };
        let target = archive.0.bucket.target();
        let is_source = |record: SuspectFolder| record.bucket == target.bucket && record.folder == target.folder;

        target.as_of_ms.is_some()
            && self.graph.timelines().all(|timeline| timeline.cluster_id != own.cluster_id)
            && suspect_file::load(data).is_some_and(is_source)
    }

    fn add_records(&mut self) {
        let files = self.local_records.iter().map(|file| (file, "on this server"));
        for (file, place) in files.chain(self.bucket_records.iter().map(|file| (file, "in the bucket"))) {
            let signature = file.check_signature(&self.keys);
            let known = KnownRecord { id: file.id.clone(), record: file.record.clone(), trust: signature.into() };

            let doubt = if self.is_enforced { signature.doubt() } else { None };
            match doubt {
                None if known.record.doubtful.is_some() => {}
                None if known.record.reason == RecordReason::Configured => self.settings_records.push(known),
                None if self.facts.records.contains(&known) => {}
                None => self.facts.records.push(known),
                Some(why) => {
                    // The record only matters if it tries to replace a timeline that counts.
                    let mut replaced = file.record.replaces.iter().map(|end| &end.timeline);
                    let Some(timeline) = replaced.find(|one| self.facts.index.bases_of(one).next().is_some()) else {
                        continue;
                    };

                    let shown = format!("the timeline record {} {place}", file.id);
                    let timeline = timeline.clone();
                    self.ignored.push(IgnoredFile {
                        shown,
                        timeline,
                        revision: i64::MAX,
                        signature,
                        is_encrypted: false,
                        why,
                    });
                }
            }
        }
    }

    /// A server need not be told about the files of the other clusters that share its folder.
    fn drop_strangers_from_ignored(&mut self) {
        let known = &self.viewer.lineage;
        self.ignored.retain(|file| {
            known.is_empty()
                || known.contains(&file.timeline.cluster_id)
                || file.signature != SignatureState::UnknownKey
        });
    }

    /// Lists and reads the few further files that the choice of a history and its newest point depend on.
    async fn complete(&mut self) -> Result<(), AppError> {
        let count = self.facts.index.segments.len();
        self.list_tails().await?;
        Box::pin(self.recheck_damaged_segments()).await;

        let histories = self.graph.histories();
        // Segments without a base are only a loss if a client has written in them.
        let lacks_base = |history: &History| {
            history.past.len() > 1
                && self.graph.summary(&history.head).has_backups
                && self.graph.newest_on(&self.facts, &history.head).is_none()
        };
        let has_keyless =
            (histories.len() > 1 || histories.iter().any(lacks_base)) && self.find_keyless_timelines().await;
        if has_keyless || self.facts.index.segments.len() != count {
            self.graph = TimelineGraph::new(&self.facts);
        }

        self.choice = self.graph.choose(&self.viewer);

        for parent in self.graph.fallback_points(&self.facts) {
            self.list_around(&parent).await?;
        }

        Ok(())
    }

    /// Chooses the history again, as a machine that only has the viewer's configuration would. The node name can
    /// tell the viewer's cluster from the unrelated clusters in its folder. Between the branches of one cluster, it is
    /// not relied on, because a new machine may well have another name.
    pub fn view_from_new_machine(&mut self) {
        let own = self.viewer.timeline.as_ref().map(|timeline| self.graph.history(timeline));
        let is_branch_of = |own: &History, other: &History| {
            !own.contains(&other.head) && own.past.iter().any(|timeline| timeline.cluster_id == other.head.cluster_id)
        };
        let has_branch = own.is_some_and(|own| self.graph.histories().iter().any(|other| is_branch_of(&own, other)));

        let node = if has_branch { String::new() } else { std::mem::take(&mut self.viewer.node) };
        self.viewer = Viewer { node, ..Viewer::default() };
        self.choice = self.graph.choose(&self.viewer);
    }

    /// Fails if the bucket could not be listed.
    pub fn require_all_stores(&self) -> Result<(), AppError> {
        self.bucket_failure.clone().map_or(Ok(()), |failure| Err(failure.into()))
    }

    /// Returns what the manifest of `listed` states, or `None` if it does not name the snapshot's cluster.
    #[must_use]
    pub fn facts_of(&self, listed: &ListedSnapshot) -> Option<SnapshotFacts> {
        facts_of(listed, &self.keys)
    }

    /// Returns the timeline of a snapshot, or `None` if its manifest does not name its cluster.
    #[must_use]
    pub fn timeline_of(&self, listed: &ListedSnapshot) -> Option<Timeline> {
        Some(self.graph.placement.timeline_of(&self.facts_of(listed)?))
    }

    /// Returns the position of a snapshot in `history`, or `None` if it is not part of that history.
    #[must_use]
    pub fn position_of(&self, history: &History, listed: &ListedSnapshot) -> Option<HistoryPosition> {
        self.graph.position_in(history, &self.facts_of(listed)?)
    }

    /// Returns the history that `timeline` is part of. That is this cluster's history, or else the only such history.
    #[must_use]
    pub fn history_with(&self, timeline: &Timeline) -> Option<History> {
        let mut all = self.graph.histories().into_iter().filter(|history| history.contains(timeline));
        let own = self.choice.chosen().filter(|history| history.contains(timeline));
        own.cloned().or_else(|| {
            let only = all.next()?;
            all.next().is_none().then_some(only)
        })
    }

    /// Returns the seals in the snapshots that are newer than `restored` in `history`, newest first.
    #[must_use]
    pub fn later_seals(&self, history: &History, restored: &ArchivePoint) -> LaterSeals {
        let order = |listed: &ListedSnapshot| {
            let point =
                ArchivePoint { timeline: self.timeline_of(listed)?, revision: listed.manifest.as_ref()?.revision };
            self.graph.write_order(history, &point)
        };
        let since = self.graph.write_order(history, restored);
        let mut later: Vec<&ListedSnapshot> = self.snapshots.iter().map(|found| &found.listed).collect();
        later.retain(|listed| order(listed) > since);
        later.sort_by_cached_key(|listed| Reverse((order(listed), listed.created)));
        let state = |listed: &ListedSnapshot| self.keys.check_signature(&listed.name, listed.manifest.as_ref());
        // Anyone who can write to the store could copy a revoked seal into an unsigned manifest.
        let signed = later.iter().filter(|listed| Trust::from(state(listed)) > Trust::Unconfirmed);
        LaterSeals {
            seals: authority::distinct_seals(signed.filter_map(|listed| listed.manifest.as_ref()), &self.keys),
            has_newer_token: self.keys.token.is_some()
                && later.first().is_some_and(|newest| state(newest) == SignatureState::UnknownKey),
        }
    }

    /// Returns the newest settings that a server of `history` has signed with the token.
    #[must_use]
    pub fn saved_settings(&self, history: &History) -> Option<&SavedSettings> {
        let signed = self.settings_records.iter().filter(|known| known.trust > Trust::Unconfirmed);
        let signed = signed.filter(|known| known.record.settings.is_some());
        let placed = signed.filter_map(|known| Some((Reverse(history.age_of(&known.record.timeline)?), &known.record)));
        placed.max_by_key(|(age, record)| (*age, record.time_ms))?.1.settings.as_ref()
    }

    /// Returns all ordinary snapshots, whether or not they count. The flag is true for those on this server.
    pub fn ordinary_snapshots(&self) -> impl Iterator<Item = (&ListedSnapshot, bool)> {
        let here = self.directories.iter().flat_map(|(_, all)| all).map(|listed| (listed, true));
        here.chain(self.objects.iter().map(|object| (&object.listed, false)))
    }

    /// Returns when the oldest snapshot or base was taken, whether or not it counts, in Unix milliseconds.
    #[must_use]
    pub fn oldest_backup_ms(&self) -> Option<u64> {
        let snapshots = self.snapshots.iter().map(|found| &found.listed);
        let snapshots = snapshots.chain(self.ordinary_snapshots().map(|(listed, _)| listed));
        let ignored = self.ignored_bases.iter().map(|base| base.created_ms);
        snapshots.map(|listed| listed.created.saturating_mul(1000)).chain(ignored).min()
    }

    /// Returns the manifests of the snapshots that count.
    pub(crate) fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.snapshots.iter().filter_map(|found| found.listed.manifest.as_ref())
    }

    /// Checks whether any snapshot of `timeline` has a signature, whether or not it can be verified here.
    #[must_use]
    pub fn is_signed(&self, timeline: &Timeline) -> bool {
        self.manifests().any(|manifest| manifest.cluster_id == timeline.cluster_id && manifest.signature.is_some())
    }

    /// Returns the timelines that have segments or bases.
    #[must_use]
    pub fn archived_timelines(&self) -> BTreeSet<Timeline> {
        self.facts.index.timelines().into_iter().cloned().collect()
    }

    /// Relates the timelines to the viewer's, for the verdicts on `files`.
    #[must_use]
    pub fn relations(&self, files: PrunedFiles) -> TimelineRelations {
        self.graph.relations(&self.facts, &self.viewer, files, clock::unix_millis(clock::now()))
    }

    /// Returns the timelines that the viewer may prune now.
    #[must_use]
    pub fn prunable(&self) -> BTreeSet<Timeline> {
        self.graph.prunable(&self.viewer, clock::unix_millis(clock::now()))
    }
}

/// What the snapshots after a restored point show about the cluster's CAs and token.
#[derive(Clone, Debug, Default)]
pub struct LaterSeals {
    /// The seals in the validly signed manifests, newest first.
    pub seals: Vec<SealedCaBundle>,
    /// True if the newest snapshot is signed with a token that is not available here.
    pub has_newer_token: bool,
}
