//! Resets, restores, migrates or undoes the data of one server, and rolls the change back unless the new data passes
//! verification.
//!
//! The new data comes from a snapshot, from the server's own data, or from retired data. `quorate_plan::restore` makes
//! the decisions.
//!
//! [`offline::recover`] is the entry point for every operation on one server, whose etcd must be stopped unless it is a
//! dry run. A restore of all servers is coordinated by `quorate-services`, and uses the same steps together with the
//! [`vote`] record.
//!
//! `operation` runs these steps, and records each of them in the `journal`:
//!
//! 1. Check. `check` decides whether the operation may go on, and which CAs it uses. A `dry_run` ends after this step.
//! 2. Build. `stage` uses `build` to create a new data directory next to the data in use. For a reset, `replay` first
//!    applies the WAL in a copy. `undo` selects retired data instead, and `identity` prepares the CAs and the token.
//! 3. Swap. `swap` renames the new data into place, using the open directories from `workspace`.
//! 4. Verify. `gate` runs an `isolated_etcd` on the new data and checks what it serves.
//! 5. Commit or roll back. `swap` does this too, including at the next start if the operation was interrupted.
//!
//! `retired` manages the data that was replaced, and `export` reads a complete database from it. `drill` rehearses a
//! restore without changing anything. `copy_back` writes single keys from a snapshot into the running etcd.
//!
//! A starting server shares these modules with the offline operations:
//!
//! | Module | Job |
//! |---|---|
//! | [`data_lock`] | Locks the data directory, and stops any orphaned etcd |
//! | [`adopt`] | Takes over the member of a plain etcd, and gives it back |
//! | [`ca_recovery`] | Recovers missing CAs from a seal |
//! | [`survey`] | Asks the other servers about the cluster |
//! | [`late_writes`] | Asks the bucket whether the cluster is serving without this server |
//! | [`rejoin`] | Retires data that no longer belongs to the cluster |
//! | [`unserved`] | Keeps the record of recovered data until its first start |
//! | [`first_start`] | Recognises an unused cluster, and sets a separate cluster aside |
//! | [`known_backups`] | Finds the newest backup, for a server without data |
//! | [`shared_database`] | Inspects or replaces the contents of a shared database |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests create and damage files as an operator would"))]

pub mod adopt;
pub mod announcement;
pub mod archive_tail;
pub mod authentication;
pub mod backup_plan;
pub mod build;
mod bump;
pub mod bumped_snapshot;
pub mod ca_recovery;
mod check;
pub mod client_data;
pub mod copy_back;
pub mod data_lock;
pub mod database_cas;
pub mod drill;
mod drop_history;
pub(crate) mod dry_run;
pub mod error;
mod expected_cluster;
pub mod export;
pub mod first_start;
pub mod gate;
pub mod identity;
pub mod isolated_etcd;
pub mod journal;
pub mod known_backups;
pub mod late_writes;
pub mod listed_servers;
pub mod offline;
pub mod offline_snapshot;
pub mod operation;
pub mod options;
pub mod preload;
mod record_in_use;
pub mod rejoin;
pub mod replay;
pub mod report;
pub mod retired;
pub mod review;
pub mod revision;
pub mod set_aside;
pub mod shared_database;
pub mod source;
mod space;
pub(crate) mod stage;
mod stored_values;
pub mod survey;
pub mod survivors;
pub mod swap;
pub(crate) mod undo;
mod undone;
pub mod unserved;
pub mod vote;
pub mod workspace;
