//! Checks that the archive is intact and exact, without asking etcd.
//!
//! The proof of exactness uses two snapshots: replaying the older snapshot up to the newer snapshot's revision must
//! give the newer snapshot's HashKV.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use quorate_base::durable::PathContext as _;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_plan::archive::index::{ArchiveIndex, BaseSnapshot, StoredSegment};
use quorate_plan::archive::intervals::END;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::{ArchivePoint, choose_base, nearest_to_revision};
use quorate_plan::authenticity::SignatureState;
use quorate_plan::history::graph::History;
use serde::Serialize;

use crate::archive::error::ArchiveError;
use crate::archive::protect::SegmentOpenError;
use crate::archive::reader::{ArchiveReader, MAX_CONCURRENT_READS};
use crate::archive::restore::{ReplayHistory, ReplayOptions, ReplayProgress};
use crate::archive::segment::{RevisionDigest, SegmentFault};
use crate::catalog::outline::OutlineEffort;
use crate::store::remote::RemoteSnapshot;
use crate::trailer::file_sha256;

/// A snapshot that a replay of the archive has reproduced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReproducedSnapshot {
    pub snapshot: String,
    /// The revision of the older snapshot from which the replay started.
    pub from_revision: i64,
    pub revision: i64,
    pub hash_kv: u32,
}

/// The number of segments that have passed a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckedSegments {
    pub count: usize,
    /// How many of them no key opens, so that only their hashes were checked.
    pub unopened: usize,
    /// True if a listed segment has been deleted since, so that an earlier outline is outdated.
    pub has_pruned: bool,
    pub signatures: CheckedSignatures,
}

/// What the signatures of the segments and bases show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CheckedSignatures {
    pub valid: usize,
    /// The number of files that are used although they are unsigned, or are signed with an unknown token.
    pub unconfirmed: usize,
    /// The number of files that are not used because of their signatures.
    pub ignored: usize,
}

/// What [`ArchiveReader::check_segments`] has found so far.
#[derive(Default)]
struct SegmentTally {
    checked: CheckedSegments,
    /// The number of bytes that have been read.
    done: u64,
    damaged: Vec<(StoredSegment, SegmentFault)>,
    /// The end of the segment that was read last.
    previous: Option<(ArchivePoint, RevisionDigest)>,
}

impl CheckedSignatures {
    fn add(&mut self, state: SignatureState, shown: String) -> Result<(), ArchiveError> {
        match state {
            SignatureState::Invalid => return Err(ArchiveError::InvalidSignature(shown)),
            SignatureState::Current | SignatureState::Former => self.valid += 1,
            SignatureState::Unsigned | SignatureState::UnknownKey => self.unconfirmed += 1,
        }
        Ok(())
    }
}

impl ArchiveReader {
    fn own_history(&self) -> Result<History, AppError> {
        self.select(None, "the archive")
    }

    /// Returns the outline of this cluster's archive.
    pub async fn own_outline(&self) -> Result<ArchiveIndex, AppError> {
        self.check_ignored()?;
        let history = self.own_history()?;
        self.catalog.outline(|timeline| history.contains(timeline), OutlineEffort::Exact).await
    }

    fn check_ignored(&self) -> Result<(), ArchiveError> {
        let invalid = self.ignored().iter().find(|file| file.signature == SignatureState::Invalid);
        invalid.map_or(Ok(()), |file| Err(ArchiveError::InvalidSignature(file.shown.clone())))
    }

    /// Compares the newest base in each store with the SHA-256 in its manifest, if no key opens that base. Returns true
    /// if there is such a base.
    pub async fn check_unopened_bases(&self) -> Result<bool, AppError> {
        let index = self.index_of(&self.own_history()?);
        let mut has_unopened = false;

        for is_local in [true, false] {
            let newest = index.bases.iter().filter(|base| base.is_local == is_local).max_by_key(|base| base.created_ms);
            let Some((base, manifest)) = newest.and_then(|base| Some((base, self.manifest_of(base)?))) else {
                continue;
            };
            if self.catalog.keys.can_open(manifest) {
                continue;
            }

            has_unopened = true;
            let (sha256, location) = if !is_local && let Some(bucket) = &self.catalog.bucket {
                let object = RemoteSnapshot::head(bucket.store_of(base), &base.name).await?;
                (object.stream_sha256().await?, object.url())
            } else {
                let path = self.catalog.local.base_path(base);
                let location = path.display().to_string();
                (blocking(move || file_sha256(&path).on("read", &path)).await??, location)
            };

            if sha256 != manifest.sha256 {
                let why = format!("{} does not match the SHA-256 in its manifest", escape_control(&location));
                return Err(ArchiveError::Damaged(vec![why]).into());
            }
        }

        Ok(has_unopened)
    }

    /// Reads every copy of this cluster's segments, and checks its signature and its hash. If a key opens the segment,
    /// it also checks the contents and the link to the segment before it. `total` is their size, for `progress`.
    pub async fn check_segments(
        &mut self,
        total: u64,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<CheckedSegments, AppError> {
        let mut tally = SegmentTally::default();
        for timeline in &self.own_history()?.past {
            let mut ends = BTreeSet::from([END]);
            for base in self.index().bases_of(timeline) {
                let state = self.catalog.keys.check_signature(&base.name, self.manifest_of(base));
                tally.checked.signatures.add(state, escape_control(&base.name))?;
                ends.insert(base.revision);
            }

            let mut first = 0;
            for last in ends {
                self.catalog.list_range(timeline, &(first..=last)).await?;
                self.check_ignored()?;
                let listed = self.index().segments_of(timeline).filter(|one| (first..=last).contains(&one.name.last));
                self.check_each(listed.cloned().collect(), &mut tally, &mut |done| progress(done.min(total), total))
                    .await?;
                self.catalog.forget_older_segments(timeline);
                first = last + 1;
            }
        }

        for (segment, why) in &tally.damaged {
            self.discard(segment, why)?;
        }
        tally.checked.signatures.ignored = self.ignored().len();

        if !tally.damaged.is_empty()
            && let Some(error) = self.unusable_files()
        {
            return Err(error.into());
        }
        Ok(tally.checked)
    }

    async fn check_each(
        &self,
        mut segments: Vec<StoredSegment>,
        tally: &mut SegmentTally,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(), AppError> {
        segments.sort_by(|one, other| one.name.cmp(&other.name));
        let fetches = stream::iter(segments).map(|stored| async move { (self.fetch(&stored).await, stored) });
        let mut fetches = fetches.buffered(MAX_CONCURRENT_READS);

        while let Some((file, stored)) = fetches.next().await {
            if matches!(file, Ok(Err(SegmentFault::Pruned))) {
                tally.checked.has_pruned = true;
                tally.damaged.push((stored, SegmentFault::Pruned));
                continue;
            }

            let name = &stored.name;
            tally.checked.signatures.add(self.catalog.keys.check_segment_signature(name), self.location(&stored))?;
            tally.checked.count += 1;
            tally.done += stored.size;
            progress(tally.done);

            let previous = tally.previous.as_ref().filter(|(point, _)| point.timeline == name.timeline);
            let read = self.try_decode(&stored, file?).await?.and_then(|segment| match previous {
                Some((point, digest)) if segment.digest(point.revision).is_some_and(|one| one != *digest) => {
                    Err(SegmentFault::Damaged(format!(
                        "it does not continue the history up to revision {}",
                        point.revision
                    ))
                    .into())
                }
                _ => Ok(segment.digest(name.last)),
            });

            let end = ArchivePoint { timeline: name.timeline.clone(), revision: name.last };
            match read {
                Ok(digest) => tally.previous = digest.map(|digest| (end, digest)),
                Err(SegmentOpenError::Unusable(why)) => tally.damaged.push((stored, why)),
                Err(SegmentOpenError::KeyMissing) => tally.checked.unopened += 1,
            }
        }

        Ok(())
    }

    /// Checks that each store can restore its own newest change without the other store, and returns the larger
    /// number of gaps. A store without segments is skipped, because the archive may not be sent there.
    pub fn check_each_store(&self, outline: &ArchiveIndex) -> Result<usize, AppError> {
        let history = self.own_history()?;
        let mut gaps = 0;
        for (is_local, store) in [(true, "on this server"), (false, "in the bucket")] {
            let mut index = outline.clone();
            index.segments.retain(|segment| segment.is_local == is_local);
            index.bases.retain(|base| base.is_local == is_local);
            if index.segments.is_empty() {
                continue;
            }

            let Some(point) = end_of(&index, &history) else { continue };
            if choose_base(&index, &point).is_none() {
                let nearest = nearest_to_revision(&index.all_windows(&point.timeline), point.revision);
                let why = "a snapshot or some of the changes before it are missing there";
                return Err(self.gap(&format!("the newest change {store}"), why, nearest));
            }
            gaps =
                gaps.max(index.timelines().into_iter().map(|one| index.windows_of(one).len().saturating_sub(1)).sum());
        }
        Ok(gaps)
    }

    /// Replays the archive up to the newest snapshot that an older snapshot reaches, and compares the hashes. Returns
    /// `None` if the current timeline has no such pair of snapshots.
    pub async fn reproduce_snapshot(
        &mut self,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<Option<ReproducedSnapshot>, AppError> {
        let Some((newer, from_revision)) = self.comparable_pair().await? else { return Ok(None) };
        let manifest = self.manifest_of(&newer).cloned().unwrap_or_default();
        let history = manifest.compact_revision.map_or(ReplayHistory::Kept, ReplayHistory::CompactedAt);
        let point = ArchivePoint { timeline: newer.timeline.clone(), revision: newer.revision };
        let snapshot = escape_control(&newer.name);
        let all_bases = self.catalog.facts.index.bases.clone();
        self.catalog.facts.index.bases.retain(|base| base.revision < newer.revision);
        let replayed = self.replay(&point, &snapshot, &ReplayOptions { history, ..options.clone() }, progress).await;
        self.catalog.facts.index.bases = all_bases;
        let replayed = replayed?;
        quorate_base::durable::remove_file(&replayed.path)?;
        let found = replayed.manifest.hash_kv;
        let expected = manifest.hash_kv;
        if found != expected {
            return Err(ArchiveError::Mismatch { snapshot, found, expected }.into());
        }
        Ok(Some(ReproducedSnapshot { snapshot, from_revision, revision: newer.revision, hash_kv: found }))
    }

    /// Returns the newest base of the current timeline that an older base reaches, and the older base's revision.
    async fn comparable_pair(&mut self) -> Result<Option<(BaseSnapshot, i64)>, AppError> {
        let Some(ArchivePoint { timeline, .. }) = end_of(self.index(), &self.own_history()?) else { return Ok(None) };
        let mut bases: Vec<BaseSnapshot> = self.index().bases_of(&timeline).cloned().collect();
        bases.sort_by_key(|base| base.revision);
        while let Some(newer) = bases.pop() {
            bases.retain(|base| base.revision < newer.revision);
            let Some(previous) = bases.last() else { break };
            self.catalog.forget_older_segments(&timeline);
            self.catalog.list_range(&timeline, &(previous.revision..=newer.revision)).await?;
            let older =
                ArchiveIndex { segments: self.index().segments_of(&timeline).cloned().collect(), bases: bases.clone() };
            if let Some(base) =
                choose_base(&older, &ArchivePoint { timeline: timeline.clone(), revision: newer.revision })
            {
                return Ok(Some((newer, base.revision)));
            }
        }
        Ok(None)
    }
}

/// Returns the last revision of the newest timeline of `history` that has files in `index`.
fn end_of(index: &ArchiveIndex, history: &History) -> Option<ArchivePoint> {
    let end = |timeline: &Timeline| {
        Some(ArchivePoint { timeline: timeline.clone(), revision: index.last_revision(timeline)? })
    };
    history.past.iter().find_map(end)
}
