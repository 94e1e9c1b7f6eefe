//! The names of timelines and segments. A segment's name has everything that is needed to plan a replay.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::snapshot_name::ENCRYPTED_EXTENSION;

const SEGMENT_EXTENSION: &str = ".zst";
/// Follows the node name in the writer of a provisional segment. A node name has no dot.
const PROVISIONAL_SUFFIX: &str = ".provisional";
/// The highest revision in a name, which leaves room for arithmetic.
const MAX_REVISION: i64 = i64::MAX / 2;

/// One history of revisions, written as `CLUSTER-ID-NUMBER`. Within a timeline, a revision always has the same changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Timeline {
    /// The cluster ID, in hexadecimal.
    pub cluster_id: String,
    /// Starts at 1, and increases whenever the cluster goes back to older data without changing its ID.
    pub number: u32,
}

/// The text is not the name of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a timeline such as cdf818194e3a8c32-1")]
pub struct ParseTimelineError;

impl Timeline {
    #[must_use]
    pub fn first(cluster_id: &str) -> Self {
        Self { cluster_id: cluster_id.to_owned(), number: 1 }
    }

    #[must_use]
    pub fn next(&self) -> Self {
        Self { cluster_id: self.cluster_id.clone(), number: self.number.saturating_add(1) }
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster_id, self.number)
    }
}

impl FromStr for Timeline {
    type Err = ParseTimelineError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (cluster, number) = text.split_once('-').ok_or(ParseTimelineError)?;
        let cluster = u64::from_str_radix(cluster, 16).map_err(|_| ParseTimelineError)?;
        let timeline =
            Self { cluster_id: format!("{cluster:x}"), number: number.parse().map_err(|_| ParseTimelineError)? };
        if timeline.to_string() == text { Ok(timeline) } else { Err(ParseTimelineError) }
    }
}

impl TryFrom<String> for Timeline {
    type Error = ParseTimelineError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Timeline> for String {
    fn from(timeline: Timeline) -> Self {
        timeline.to_string()
    }
}

/// Identifies a segment. Its path is `TIMELINE/LAST-FIRST-FIRST_MS-LAST_MS-WRITER.TAG.zst`, so that a listing is sorted
/// by the last revision. The path of an encrypted segment ends in `.zst.age`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentName {
    pub timeline: Timeline,
    /// The last revision in the segment.
    pub last: i64,
    /// The first revision in the segment.
    pub first: i64,
    /// When the first revision was received, in Unix milliseconds.
    pub first_ms: u64,
    /// When the last revision was received, in Unix milliseconds.
    pub last_ms: u64,
    /// The node name of the server that wrote the segment, or the result of [`provisional_writer`].
    pub writer: String,
    /// The file's hash and signature, in URL-safe base64. It is empty until the file is complete.
    pub tag: String,
    pub is_encrypted: bool,
}

/// Returns the writer of the provisional segments of the server `node`. See [`SegmentName::is_provisional`].
#[must_use]
pub fn provisional_writer(node: &str) -> String {
    format!("{node}{PROVISIONAL_SUFFIX}")
}

/// Parses a number that has neither a sign nor leading zeros, so that each segment has only one name.
fn canonical_number(text: &str) -> Option<u64> {
    if text == "0" || text.starts_with(|first: char| ('1'..='9').contains(&first)) { text.parse().ok() } else { None }
}

impl SegmentName {
    /// Returns the name of a segment that starts at the revision `first`, and has no revisions yet.
    #[must_use]
    pub fn empty(timeline: Timeline, writer: String, first: i64) -> Self {
        Self {
            timeline,
            last: first - 1,
            first,
            first_ms: 0,
            last_ms: 0,
            writer,
            tag: String::new(),
            is_encrypted: false,
        }
    }

    /// Checks whether a reset has taken this segment from the log of one of several members. The timeline's cluster may
    /// never have committed those writes, so the segment must not be there if that cluster continues.
    #[must_use]
    pub fn is_provisional(&self) -> bool {
        self.writer.ends_with(PROVISIONAL_SUFFIX)
    }

    /// Returns the node name of the server that wrote the segment.
    #[must_use]
    pub fn node(&self) -> &str {
        self.writer.strip_suffix(PROVISIONAL_SUFFIX).unwrap_or(&self.writer)
    }

    /// Returns the path relative to the archive's directory.
    #[must_use]
    pub fn path(&self) -> String {
        self.path_with_tag(&self.tag)
    }

    /// Returns the path that the segment would have with another tag.
    #[must_use]
    pub fn path_with_tag(&self, tag: &str) -> String {
        let Self { timeline, last, first, first_ms, last_ms, writer, .. } = self;
        let end = if self.is_encrypted { ENCRYPTED_EXTENSION } else { "" };
        format!("{timeline}/{last:019}-{first}-{first_ms}-{last_ms}-{writer}.{tag}{SEGMENT_EXTENSION}{end}")
    }

    /// Parses a path that [`Self::path`] has returned. Returns `None` for any other file.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        let (timeline, file) = path.split_once('/')?;
        Self::parse_file(&timeline.parse().ok()?, file)
    }

    /// Parses the name of a file in the directory of `timeline`. Returns `None` unless it is a segment.
    #[must_use]
    pub fn parse_file(timeline: &Timeline, file: &str) -> Option<Self> {
        let inner = file.strip_suffix(ENCRYPTED_EXTENSION);
        let (fields, tag) = inner.unwrap_or(file).strip_suffix(SEGMENT_EXTENSION)?.rsplit_once('.')?;
        let mut parts = fields.splitn(5, '-').skip(1);
        let name = Self {
            timeline: timeline.clone(),
            last: Self::last_revision_in(file)?,
            first: canonical_number(parts.next()?)?.try_into().ok()?,
            first_ms: canonical_number(parts.next()?)?,
            last_ms: canonical_number(parts.next()?)?,
            writer: parts.next()?.to_owned(),
            tag: tag.to_owned(),
            is_encrypted: inner.is_some(),
        };

        let mut bytes = name.writer.bytes().chain(tag.bytes());
        let is_plain = bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        let is_ordered = 1 <= name.first && name.first <= name.last && name.last <= MAX_REVISION;
        (is_plain && is_ordered && name.first_ms <= name.last_ms).then_some(name)
    }

    /// Returns the last revision of the segment that `file` may be the name of, without parsing the rest.
    #[must_use]
    pub fn last_revision_in(file: &str) -> Option<i64> {
        let (digits, _) = file.split_once('-')?;
        if digits.len() == 19 && digits.starts_with(|first: char| first.is_ascii_digit()) {
            digits.parse().ok()
        } else {
            None
        }
    }

    #[must_use]
    pub fn contains(&self, revision: i64) -> bool {
        (self.first..=self.last).contains(&revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_paths_are_segments() {
        let path = "ab12-1/0000000000000000009-5-1000-2000-node-1.T-a_g.zst";
        let name = SegmentName::parse(path).unwrap();
        assert_eq!((name.first, name.last, name.writer.as_str(), name.path().as_str()), (5, 9, "node-1", path));
        assert!(!name.is_encrypted && SegmentName::parse(&format!("{path}.age")).unwrap().is_encrypted);
        for (from, to) in [
            (".T-a_g", ""),
            ("T-a_g", "T/g"),
            ("-5-", "-05-"),
            ("ab12", "AB12"),
            ("ab12-1", "bases"),
            ("0009", "0004"),
            ("-2000", "-999"),
            ("node-1", "../x"),
            ("/0", "/.0"),
            (".zst", ".zst.tmp"),
        ] {
            assert_eq!(SegmentName::parse(&path.replace(from, to)), None, "{to}");
        }
    }
}
