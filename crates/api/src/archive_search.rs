//! The request and response of `POST /v1/archive/search`, which lists what the archive can restore and what changed.
//! All times are in Unix milliseconds.

use chrono::{DateTime, Utc};
use quorate_base::clock;
use quorate_base::error::ErrorReport;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::{Moment, ParseMomentError};
use quorate_plan::archive::name::Timeline;
use serde::{Deserialize, Serialize};

/// The request for `POST /v1/archive/search`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveSearchRequest {
    /// A time or revision to look up. A time without a zone is in UTC. Only the changes up to this moment are listed.
    pub moment: Option<String>,
    /// Selects the changes to list. If it is absent, the response contains no key names.
    pub changes: Option<ChangeQuery>,
    /// Finds the last deletion under this key prefix.
    pub last_deletion: Option<String>,
}

/// Selects changes. The newest matching revisions are listed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeQuery {
    /// A key prefix, in which `\xNN` stands for one byte.
    pub prefix: String,
    /// Selects a Kubernetes namespace and its objects, unless it is empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub only_deletions: bool,
    /// Leaves out Kubernetes' Leases and Events, unless the prefix selects them.
    pub hides_routine: bool,
    pub from_ms: Option<u64>,
    /// The end of the period, inclusive.
    pub to_ms: Option<u64>,
    /// Continues a previous list: a revision at exactly `to_ms` is only selected if it is below this revision.
    pub below_revision: Option<i64>,
    /// If this is not empty, the response only has the changes of these revisions that are found within a second.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revisions: Vec<i64>,
}

/// The response to `POST /v1/archive/search`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "each answers a separate part of the request")]
pub struct ArchiveSearchResponse {
    /// The ranges that can be restored from this server and the bucket together, oldest first.
    pub windows: Vec<ArchiveWindow>,
    /// True if the newest window of the current timeline has all of etcd's changes.
    pub is_current: bool,
    /// The hours in which revisions were archived, oldest first.
    pub hours: Vec<HourlyRevisions>,
    /// The revision that the requested moment refers to.
    pub moment: Option<RestorableMoment>,
    /// True if later revisions may also have been written before the requested time. `notes` says why.
    pub is_moment_uncertain: bool,
    /// The requested moment in Unix milliseconds, if it is a time.
    pub requested_ms: Option<u64>,
    /// The reason why the requested moment cannot be restored, or why no key opens the changes. No changes are
    /// listed in either case.
    pub moment_failure: Option<ErrorReport>,
    /// The restorable moments that are closest to a moment that has failed.
    pub nearest: Vec<RestorableMoment>,
    /// The matching revisions, newest first.
    pub changes: Vec<ListedRevision>,
    /// True if older revisions also match.
    pub has_more: bool,
    /// The number of changes that `hides_routine` has left out.
    pub hidden_changes: u64,
    /// The oldest revision that was searched, if the time has run out among those changes.
    pub stopped_at: Option<SearchPosition>,
    /// The moment before the requested last deletion, with the time of that deletion.
    pub before_deletion: Option<RestorableMoment>,
    /// The number of keys without a lease in that deletion.
    pub deleted_keys: usize,
    /// True if that deletion took several revisions, so that `before_deletion` may have outdated values.
    pub is_deletion_spread: bool,
    /// Warnings about the result, such as damaged segments or an unreachable bucket.
    pub notes: Vec<String>,
}

/// The position of a revision in a list of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchPosition {
    pub time_ms: u64,
    pub revision: i64,
}

/// The number of revisions that were archived in one hour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HourlyRevisions {
    /// The start of the hour.
    pub from_ms: u64,
    pub revisions: u64,
}

/// A revision that can be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorableMoment {
    pub timeline: Timeline,
    pub revision: i64,
    /// When the revision was recorded, if that is known.
    pub time_ms: Option<u64>,
}

/// The selected changes of one revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "each is a field of the response")]
pub struct ListedRevision {
    pub timeline: Timeline,
    pub revision: i64,
    pub time_ms: u64,
    /// True if the revision was recorded late, so it was made at an unknown time before `time_ms`.
    pub is_late: bool,
    /// True if the previous cluster has made the change, and a reset has not kept it.
    #[serde(default)]
    pub is_lost_in_reset: bool,
    /// True if a reset may have kept another write at this revision.
    #[serde(default)]
    pub is_uncertain: bool,
    /// Set if the revision just before this one is on another timeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline_before: Option<Timeline>,
    pub is_restorable: bool,
    /// True if the revision just before this one can be restored.
    pub is_previous_restorable: bool,
    /// A printable prefix that all selected keys of the revision share.
    pub prefix: String,
    pub keys: Vec<ListedKeys>,
}

/// The keys that one revision has changed in the same way. Key names are escaped, and shortened if they are very long.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListedKeys {
    /// `created`, `updated` or `deleted`.
    pub how: String,
    pub count: u64,
    /// The lowest key.
    pub first: String,
    /// The highest key.
    pub last: String,
}

/// Parses a moment from a request. A time without a zone is in UTC, like every time that the dashboard shows.
pub fn parse_utc_moment(text: &str) -> Result<Moment, ParseMomentError> {
    Moment::parse(text, &DateTime::<Utc>::from(clock::now()))
}
