//! The local cache of a bucket's manifests and verification results, and the format of the verification index.
//!
//! Objects are cached by key and ETag. The cache is a local file that may be lost at any time, which only slows down
//! the next listing.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_base::durable::{PRIVATE_DIR_MODE, PRIVATE_FILE_MODE};
use quorate_base::{clock, durable};
use quorate_plan::archive::name::SegmentName;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::manifest::VerificationResult;
use crate::status::SnapshotStatus;

/// The version of the cache file's format. A file with another version is ignored.
const CACHE_VERSION: u32 = 1;

/// The local cache of the manifests and verification results in a bucket's folder.
#[derive(Debug, Default)]
pub(super) struct MetadataCache {
    path: Option<PathBuf>,
    /// The ETag and contents of each cached object, by key.
    known: BTreeMap<String, (String, Value)>,
    /// All verification results for existing snapshots that this node has read or produced.
    index: VerificationIndex,
    is_changed: bool,
}

/// The format of the cache file.
#[derive(Serialize, Deserialize)]
struct CacheFile {
    version: u32,
    known: BTreeMap<String, (String, Value)>,
    #[serde(default)]
    index: VerificationIndex,
}

impl MetadataCache {
    /// Loads the cache from `path`, or starts with an empty cache if the file is unusable. Without a path, the cache is
    /// never saved.
    pub(super) fn open(path: Option<&Path>) -> Self {
        let read = path.and_then(|path| std::fs::read(path).ok());
        let file = read.and_then(|bytes| serde_json::from_slice::<CacheFile>(&bytes).ok());
        let (known, index) =
            file.filter(|file| file.version == CACHE_VERSION).map_or_default(|file| (file.known, file.index));
        Self { path: path.map(Path::to_path_buf), known, index, is_changed: false }
    }

    /// Returns the cached contents of the object `key`, if they have this ETag.
    pub(super) fn get(&self, key: &str, etag: &str) -> Option<&Value> {
        self.known.get(key).filter(|(known, _)| known == etag).map(|(_, value)| value)
    }

    pub(super) fn put(&mut self, key: String, etag: String, value: Value) {
        self.known.insert(key, (etag, value));
        self.is_changed = true;
    }

    pub(super) fn index(&self) -> &VerificationIndex {
        &self.index
    }

    /// Replaces the cached verification results.
    pub(super) fn set_index(&mut self, index: VerificationIndex) {
        self.is_changed |= self.index != index;
        self.index = index;
    }

    /// Drops the entries of all objects whose keys are not in `present`.
    pub(super) fn retain(&mut self, present: &HashSet<&str>) {
        let before = self.known.len();
        self.known.retain(|key, _| present.contains(key.as_str()));
        self.is_changed |= self.known.len() != before;
    }

    /// Writes the cache file if anything has changed. A failure is only logged, because it merely slows down the next
    /// listing. Returns true if the file has been written.
    pub(super) fn save(self) -> bool {
        let Some(path) = self.path.filter(|_| self.is_changed) else { return false };

        let file = CacheFile { version: CACHE_VERSION, known: self.known, index: self.index };
        let bytes = serde_json::to_vec(&file).unwrap_or_default();
        let written = path.parent().map_or(Ok(false), |dir| durable::create_dir(dir, PRIVATE_DIR_MODE));
        if let Err(error) = written.and_then(|_| durable::write_file(&path, &bytes, PRIVATE_FILE_MODE)) {
            tracing::debug!(%error, "cannot write the bucket cache");
            return false;
        }
        true
    }
}

/// How long to keep the result for a snapshot that is missing from a listing. The snapshot may simply be newer than
/// that listing.
const UNLISTED_RESULT_TTL: Duration = Duration::from_secs(86_400);

/// The number of segments for which the index has results. It keeps the newest segments, which a recovery needs most.
const MAX_SEGMENT_RESULTS: usize = 2000;

/// The result of verifying one version of a snapshot in a bucket.
#[derive(Clone, Debug)]
pub struct VerificationRecord {
    pub name: String,
    /// The version of the object that was verified, as returned by `ListedObject::version`.
    pub version: String,
    pub verification: VerificationResult,
}

/// The latest verification result for each snapshot in a bucket's folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct VerificationIndex {
    /// The version of the verified object and the result, by snapshot name.
    verified: BTreeMap<String, (String, VerificationResult)>,
    /// The result for each segment that has ever been found damaged, by its path in the archive.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    segments: BTreeMap<String, SegmentResult>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct SegmentResult {
    /// When the segment was read or replaced, in Unix seconds.
    at: u64,
    corrupt: bool,
}

/// Returns the time of a verification.
pub(super) fn verification_time(verification: &VerificationResult) -> Option<SystemTime> {
    clock::parse_rfc3339(&verification.at)
}

impl VerificationIndex {
    /// Returns the result for this version of the snapshot `name`.
    pub(super) fn result_for_version(&self, name: &str, version: &str) -> Option<&VerificationResult> {
        self.verified.get(name).filter(|(known, _)| known == version).map(|(_, verification)| verification)
    }

    /// Returns the latest result for any version of the snapshot `name`.
    pub(super) fn latest_result(&self, name: &str) -> Option<&VerificationResult> {
        self.verified.get(name).map(|(_, verification)| verification)
    }

    /// Merges `other` into this index. For each snapshot, the later result wins.
    pub(super) fn merge(&mut self, other: Self) {
        for (name, (version, verification)) in other.verified {
            self.add(VerificationRecord { name, version, verification });
        }

        for (path, result) in other.segments {
            let known = self.segments.entry(path).or_insert(result);
            *known = result.max(*known);
        }
        self.limit_segments();
    }

    /// Returns the names of the snapshots and the paths of the segments whose latest result is not good.
    pub(super) fn damaged(&self) -> BTreeSet<String> {
        let snapshots = self.verified.iter().filter(|(_, (_, result))| result.outcome() != SnapshotStatus::Good);
        let segments = self.segments.iter().filter(|(_, result)| result.corrupt);
        snapshots.map(|(name, _)| name).chain(segments.map(|(path, _)| path)).cloned().collect()
    }

    /// Adds a result that has just been found. It replaces a contrary result, even if another clock has dated that
    /// result later.
    pub(super) fn add_latest(&mut self, mut found: VerificationRecord) {
        let contrary = self.latest_result(&found.name).filter(|known| known.status != found.verification.status);
        if let Some(known) = contrary.and_then(verification_time)
            && verification_time(&found.verification) <= Some(known)
        {
            found.verification.at = clock::rfc3339(known + Duration::from_secs(1));
        }
        self.add(found);
    }

    /// Like [`Self::add_latest`], for a segment.
    pub(super) fn add_segment(&mut self, name: &SegmentName, is_damaged: bool) {
        let known = self.segments.entry(name.path()).or_default();
        let at = clock::unix_seconds(clock::now()).max(known.at.saturating_add(1));
        *known = SegmentResult { at, corrupt: is_damaged };
        self.limit_segments();
    }

    fn limit_segments(&mut self) {
        let excess = self.segments.len().saturating_sub(MAX_SEGMENT_RESULTS);
        if excess == 0 {
            return;
        }

        let mut paths: Vec<String> = self.segments.keys().cloned().collect();
        paths.sort_by_cached_key(|path| SegmentName::parse(path).map(|name| name.last_ms));
        for path in &paths[..excess] {
            self.segments.remove(path);
        }
    }

    /// Adds a result, unless the index already has a later result for that snapshot. A doubtful snapshot stays
    /// doubtful, because a verification cannot find wrong data.
    fn add(&mut self, found: VerificationRecord) {
        let is_older = self.verified.get(&found.name).is_some_and(|(_, known)| {
            let rank = |result: &VerificationResult| (result.is_doubtful(), verification_time(result));
            rank(known) > rank(&found.verification)
        });
        if !is_older {
            self.verified.insert(found.name, (found.version, found.verification));
        }
    }

    /// Drops old results for snapshots that no longer exist.
    pub(super) fn drop_obsolete(&mut self, is_there: impl Fn(&str) -> bool) {
        let now = clock::now();
        let is_old = |found: &VerificationResult| {
            verification_time(found)
                .is_none_or(|at| now.duration_since(at).is_ok_and(|passed| passed > UNLISTED_RESULT_TTL))
        };
        self.verified.retain(|name, (_, found)| is_there(name) || !is_old(found));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(name: &str, version: &str, status: &str, seconds: u64) -> VerificationRecord {
        let at = clock::rfc3339(clock::now() - Duration::from_secs(seconds));
        let verification = VerificationResult { status: status.into(), at, ..VerificationResult::default() };
        VerificationRecord { name: name.into(), version: version.into(), verification }
    }

    fn index(findings: &[VerificationRecord]) -> VerificationIndex {
        let mut index = VerificationIndex::default();
        findings.iter().cloned().for_each(|finding| index.add(finding));
        index
    }

    #[test]
    fn of_two_findings_the_later_counts() {
        let mut ours = index(&[finding("a", "1", "good", 50), finding("b", "1", "corrupt", 10)]);
        ours.merge(index(&[
            finding("a", "2", "corrupt", 40),
            finding("b", "1", "good", 20),
            finding("c", "1", "good", 0),
        ]));
        assert_eq!(ours.result_for_version("a", "1"), None, "it is another version now");
        assert_eq!(ours.result_for_version("a", "2").unwrap().status.as_str(), "corrupt");
        assert_eq!(ours.result_for_version("b", "1").unwrap().status.as_str(), "corrupt");
        assert_eq!(ours.result_for_version("c", "1").unwrap().status.as_str(), "good");
    }

    #[test]
    fn what_is_gone_is_forgotten_after_a_while() {
        let mut index = index(&[
            finding("here", "1", "good", 200_000),
            finding("gone", "1", "good", 200_000),
            finding("new", "1", "corrupt", 60),
        ]);
        index.drop_obsolete(|name| name == "here");
        assert_eq!(index.verified.keys().collect::<Vec<_>>(), ["here", "new"]);
    }
}
