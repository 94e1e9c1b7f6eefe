//! Reset and restore of one server: from a snapshot, or from the remaining data of a cluster, to data that an etcd runs on; rolled
//! back unless it is verified. Of all servers at once: `server::restore_all`.
//!
//! `operation` has the steps: prepare, swap, verify, commit, roll back. `stage` and `undo` prepare: `build` creates a
//! new data directory next to the one in use, `replay` applies a log in a copy first. `swap` replaces the data by
//! renames in the open directories of `workspace`, commits or rolls back, also what was interrupted; `gate` runs an `isolated_etcd` on it
//! and compares its contents. The `journal` records each step. `retired` manages old
//! data, `identity` decides about CAs and token, which are next to the others until then. `drill` rehearses a restore without changing
//! anything. `plan::restore` makes the decisions.

pub mod build;
mod bump;
pub mod drill;
pub(crate) mod dry_run;
pub mod error;
pub mod gate;
pub(crate) mod identity;
pub mod isolated_etcd;
pub mod journal;
pub(crate) mod offline_snapshot;
pub(crate) mod operation;
pub mod replay;
pub mod report;
pub mod retired;
pub(crate) mod revision;
pub(crate) mod set_aside;
pub(crate) mod stage;
pub mod swap;
pub(crate) mod undo;
pub mod workspace;
