//! Goes through all segments of a timeline in the bucket, one page at a time, to outline it or to prune it.
//!
//! Outlining a year takes thousands of requests, so the outline of a long timeline is cached for a day, and only
//! extended until then. A restore never relies on an outline.

use std::collections::BTreeSet;
use std::path::PathBuf;

use quorate_base::clock;
use quorate_base::durable::{self, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_plan::archive::index::{ArchiveIndex, StoredSegment};
use quorate_plan::archive::name::{SegmentName, Timeline};
use quorate_plan::archive::outline::add_to_outline;
use quorate_plan::archive::retention::{ArchiveLimits, prune};
use quorate_plan::archive::trust;
use serde::{Deserialize, Serialize};

use crate::archive::store::{BucketArchive, check_segment_count};
use crate::catalog::Catalog;

/// An outline is cached if its timeline has at least this many segments. The default retention stays below that.
const MIN_CACHED_SEGMENTS: usize = 100_000;
const CACHE_TTL_MS: u64 = 24 * 3_600_000;

/// The cached outline of one timeline.
#[derive(Default, Serialize, Deserialize)]
struct CachedOutline {
    /// When the whole timeline was last listed, in Unix milliseconds.
    listed_ms: u64,
    /// Describes the keys and options that have decided which segments count.
    trust: String,
    /// The path and the size of each entry.
    entries: Vec<(String, u64)>,
}

fn cache_path(bucket: &BucketArchive, timeline: &Timeline) -> Option<PathBuf> {
    Some(bucket.0.cache.as_ref()?.with_extension(format!("outline-{timeline}.json")))
}

impl Catalog {
    /// Returns the files of the timelines that `is_wanted` accepts, with an outline in place of the bucket's segments.
    pub async fn outline(&self, is_wanted: impl Fn(&Timeline) -> bool) -> Result<ArchiveIndex, AppError> {
        let local = self.facts.index.segments.iter().filter(|segment| segment.is_local).cloned().collect();
        let mut index = ArchiveIndex { segments: local, bases: self.facts.index.bases.clone() };
        index.retain_timelines(&is_wanted);
        let Some(bucket) = &self.bucket else { return Ok(index) };
        let wanted: Vec<&Timeline> = self.listed.keys().filter(|timeline| is_wanted(timeline)).collect();
        for timeline in wanted {
            index.segments.extend(self.outline_timeline(bucket, timeline).await?);
        }
        Ok(index)
    }

    /// Like [`Self::outline`], but its windows only start at bases that can be read without a retrieval.
    pub async fn restorable_outline(&self, is_wanted: impl Fn(&Timeline) -> bool) -> Result<ArchiveIndex, AppError> {
        Ok(self.outline(is_wanted).await?.without_bases(&self.cold_bases()))
    }

    async fn outline_timeline(
        &self,
        bucket: &BucketArchive,
        timeline: &Timeline,
    ) -> Result<Vec<StoredSegment>, AppError> {
        let path = cache_path(bucket, timeline);
        let now_ms = clock::unix_millis(clock::now());
        let keys: Vec<&str> = self.keys.token_keys().map(|key| key.id().as_str()).collect();
        let trust = if self.is_enforced { keys.join(" ") } else { "all".to_owned() };
        let trust = self.facts.marks.iter().fold(trust, |trust, mark| format!("{trust} !{}", mark.found_ms));

        let file = path.clone();
        let cached: Option<CachedOutline> =
            blocking(move || serde_json::from_slice(&std::fs::read(file?).ok()?).ok()).await?;
        let cached = cached.filter(|cached| cached.trust == trust && now_ms.abs_diff(cached.listed_ms) < CACHE_TTL_MS);

        let mut outline = Vec::new();
        let mut check = self.check.clone();
        let mut count = 0;
        if let Some(cached) = &cached {
            let first = bucket.pages(timeline, 0).next().await?.unwrap_or_default();
            let oldest = first.first().map_or(0, |segment| segment.name.last);
            let parse = |(path, size): &(String, u64)| {
                Some(StoredSegment { name: SegmentName::parse(path)?, size: *size, is_local: false })
            };
            outline.extend(cached.entries.iter().filter_map(parse).filter(|entry| entry.name.last >= oldest));
        }

        let mut pages = bucket.pages(timeline, outline.last().map_or(0, |entry| entry.name.last + 1));
        while let Some(page) = pages.next().await? {
            count += page.len();
            check.split(page).index.segments.into_iter().for_each(|segment| add_to_outline(&mut outline, segment));
            check_segment_count(outline.len())?;
        }

        let is_long = count >= MIN_CACHED_SEGMENTS;
        let should_cache = is_long || (cached.is_some() && count > 0);
        if should_cache && let Some(path) = path {
            let entries = outline.iter().map(|entry| (entry.name.path(), entry.size)).collect();
            let file = CachedOutline { listed_ms: cached.map_or(now_ms, |cached| cached.listed_ms), trust, entries };
            // A missing cache only slows down the next outline.
            let _ = blocking(move || {
                durable::create_dir(path.parent().unwrap_or(&path), PRIVATE_DIR_MODE)?;
                durable::write_file(&path, &serde_json::to_vec(&file).unwrap_or_default(), PRIVATE_FILE_MODE)
            })
            .await;
        }

        Ok(outline)
    }

    /// Applies the retention period to the bucket's files on `prunable`, and to the files of those timelines' clusters
    /// that lack a valid signature. The catalog must list only the bucket, and is out of date afterwards.
    pub async fn prune_bucket(&self, prunable: &BTreeSet<Timeline>, retention_ms: u64) -> Result<(), AppError> {
        let Some(bucket) = &self.bucket else { return Ok(()) };

        let current = self.viewer.timeline.as_ref();
        let now_ms = clock::unix_millis(clock::now());
        let limits = ArchiveLimits { retention_ms, max_bytes: u64::MAX };
        let is_ours = |timeline: &Timeline| prunable.iter().any(|one| one.cluster_id == timeline.cluster_id);

        // The bases and the end of each timeline decide what retention keeps.
        let ends = prunable.iter().filter_map(|one| self.facts.index.segments_of(one).max_by_key(|end| end.name.last));
        let mut frame = ArchiveIndex { segments: ends.cloned().collect(), bases: self.facts.index.bases.clone() };
        frame.retain_timelines(|timeline| prunable.contains(timeline));
        let plan = prune(&frame, current, now_ms, limits);
        let expired = |ignored| trust::expired(ignored, &plan.kept, now_ms.saturating_sub(retention_ms));

        let ours: Vec<&Timeline> = self.listed.keys().filter(|timeline| is_ours(timeline)).collect();
        for timeline in ours {
            let mut pages = bucket.pages(timeline, 0);
            let mut check = self.check.clone();
            while let Some(page) = pages.next().await? {
                let checked = check.split(page);
                let mut doomed = expired(checked.ignored);
                let mut segments = checked.index.segments;

                let newest = segments.last().cloned();
                let mut with_page = frame.clone();
                if !prunable.contains(timeline) {
                    segments.clear();
                }
                with_page.segments.retain(|end| !segments.contains(end));
                with_page.segments.extend(segments.iter().cloned());
                let pruned = prune(&with_page, current, now_ms, limits).pruned.segments.into_iter();
                let in_page = |one: &StoredSegment| {
                    one.name.timeline == *timeline && Some(&one.name) <= newest.as_ref().map(|last| &last.name)
                };
                doomed.segments.extend(pruned.filter(in_page));

                bucket.remove(&doomed).await?;
                if newest.is_some_and(|newest| !doomed.segments.contains(&newest)) {
                    break;
                }
            }
        }

        // Delete the bases last, because a timeline without a base would have to be listed in full.
        let mut ignored = self.ignored_bases.clone();
        ignored.retain_timelines(is_ours);
        let bases = plan.pruned.bases.iter().cloned().chain(expired(ignored).bases).collect();
        bucket.remove(&ArchiveIndex { segments: Vec::new(), bases }).await
    }
}
