//! The archive of changes, from which any moment can be turned into an ordinary snapshot.
//!
//! `quorate_plan::archive` defines the terms and makes the decisions. This module reads and writes the files:
//!
//! | Task | Module |
//! |---|---|
//! | Encode and decode a segment | `segment` |
//! | Encrypt and sign a segment, and check and open its file | `protect` |
//! | Leave out the files that are not validly signed | `listing` |
//! | List, read, write and delete the files, on disk and in a bucket | `store` |
//! | Read the files that the catalog has found | `reader` |
//! | Resolve a moment such as `@-15m`, and turn it into a snapshot | `lookup`, then `restore`, `downloads`, `attempt` and `replay` |
//! | List what changed, and suggest how to undo a deletion | `changes`, `key_times`, `namespace_search` |
//! | Tell the writes that a reset has kept from the previous cluster's | `uncommitted`, `kept_writes` |
//! | Go back through the current history, and report its gaps | `walk`, `base`, `gap` |
//! | Find deleted keys with their last values, or the last change | `deleted`, `spool` |
//! | Follow Kubernetes objects back past their marks and status updates | `versions`, `object_search`, `edit_search`, `terminating` |
//! | Take earlier values from the running datastore instead | `live` |
//! | Sum up the changes since a revision | `recent` |
//! | Archive the last revisions of a stopped etcd | `tail` |
//! | Check the archive against the snapshots | `check` |

mod append;
mod attempt;
mod attempt_error;
pub mod base;
pub mod changes;
pub mod check;
pub mod compact;
pub mod damage;
pub mod deleted;
pub mod describe;
mod downloads;
pub mod edit_search;
pub mod error;
mod fork;
pub mod gap;
mod kept_writes;
mod key_times;
pub mod listing;
pub mod live;
pub mod local_moment;
mod lookup;
mod namespace_search;
pub mod object_search;
pub mod protect;
pub mod reader;
pub mod recent;
mod replay;
pub mod restore;
pub mod segment;
pub mod spool;
pub mod store;
pub mod tail;
pub mod terminating;
mod uncommitted;
pub mod versions;
mod walk;
