//! Works on a shared database while the local child is not running, which is during startup and during a reset, restore
//! or migration.
//!
//! - `access` connects to the database and opens the local copy. The other modules build on it, so start there.
//! - `first_start` starts a server that has no local copy.
//! - `replace` uploads the result of a reset, restore, undo or migration.
//! - `contents` finds out what the database contains, without changing the local copy.
//! - `disagreement` rejects operations that would discard other servers' writes.
//! - `accept` implements `--rejoin`.

mod accept;
mod access;
mod contents;
mod disagreement;
mod first_start;
mod replace;

pub(crate) use accept::accept_database;
pub(crate) use contents::DatabaseInspector;
pub(crate) use disagreement::{
    check_intact, check_ownership, check_reset, check_restore_without_data, check_undo, prepare_to_leave, standing,
};
pub use first_start::{CopyState, FirstStart, find_data, write_connection_settings};
pub(crate) use replace::{ReplacementKind, begin_replacing, cancel_replacing, finish_replacing};
pub use replace::{prepare_staged_restore, resume_replacing};
