//! Decisions about the archive, which records every change to etcd so that any moment can be restored.
//!
//! - A *segment* is a file with the changes of consecutive revisions.
//! - A *base* is a snapshot onto which segments can be replayed.
//! - A *timeline* is one history of revisions. A restore, a reset or a rollback starts a new timeline.
//! - A *window* is a range of revisions that can all be restored. It consists of a base and the segments after it.
//!
//! Most decisions are made from the names of the files, which [`index::ArchiveIndex`] holds.

pub mod changed_keys;
pub mod clock;
pub mod deletions;
pub mod fate;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod index;
pub mod intervals;
pub mod link;
pub mod moment;
pub mod name;
pub mod outline;
pub mod paged_pruning;
pub mod prefixes;
pub mod reading_order;
pub mod resolve;
pub mod resume;
pub mod retention;
pub mod space;
pub mod timing;
pub mod trust;
pub mod upload;
pub mod users;
