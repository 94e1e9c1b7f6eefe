//! Describes a part of the current history that the archive cannot vouch for.

use std::fmt;
use std::ops::RangeInclusive;

use quorate_plan::archive::name::Timeline;

use crate::archive::describe::zoned_second;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapKind {
    /// No file has the revisions.
    Missing,
    /// etcd has revisions that have not been archived.
    Behind,
    /// The archive has nothing older, or does not show where the timeline's data came from.
    Start,
    /// The revisions were recorded late, so their times are unknown.
    Late,
}

/// A range of revisions on one timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryGap {
    pub kind: GapKind,
    pub timeline: Timeline,
    /// The first revision, if it is known.
    pub first: Option<i64>,
    pub last: i64,
    /// A time before the first revision, in Unix milliseconds, or 0 if none is known.
    pub from_ms: u64,
    /// A time after the last revision, in Unix milliseconds.
    pub to_ms: u64,
}

impl HistoryGap {
    /// Checks whether the gap may hide a change in these ranges of revisions and Unix milliseconds.
    #[must_use]
    pub fn overlaps(&self, revisions: &RangeInclusive<i64>, times: &RangeInclusive<u64>) -> bool {
        let is_in_range = self.first.unwrap_or(self.last) <= *revisions.end() && self.last >= *revisions.start();
        is_in_range && self.from_ms <= *times.end() && self.to_ms >= *times.start()
    }

    /// Names the revisions, as in "revisions 4 to 7".
    pub(super) fn revisions(&self) -> String {
        match self.first {
            Some(first) if first == self.last => format!("revision {first}"),
            Some(first) => format!("revisions {first} to {}", self.last),
            None => format!("some revisions up to {}", self.last),
        }
    }
}

impl fmt::Display for HistoryGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revisions = self.revisions();
        let from = zoned_second(self.from_ms);
        let to = zoned_second(self.to_ms);
        let period = if self.from_ms == 0 { format!("before {to}") } else { format!("between {from} and {to}") };
        match self.kind {
            GapKind::Missing => write!(f, "the archive lacks {revisions}, written {period}"),
            GapKind::Behind if self.from_ms == 0 => write!(f, "the archive has nothing of the running cluster yet"),
            GapKind::Behind => write!(f, "the archive ends at {from}, and lacks etcd's newer changes"),
            GapKind::Start => write!(f, "the archive of the current data only goes back to {to}"),
            GapKind::Late => write!(f, "the archive only shows that {revisions} happened at some time {period}"),
        }
    }
}
