//! The protocol through which several servers share a PostgreSQL or MySQL database.
//!
//! The database is the source of truth. It holds a *journal*, which has one entry for each committed batch of writes,
//! and an *image*, which is a checkpoint of the whole state. Each server serves reads from a *local copy* in SQLite,
//! which is only a cache. A server commits by appending the entry that follows its own last entry. That fails if
//! another server appended first or if the database no longer has that entry, so a server that is out of date can never
//! change anything.
//!
//! An entry is identified by its sequence number and a random *mark*, because a failover can reuse sequence numbers.
//!
//! Start with `tables`, which lists the operations on the database, and then read `journal` and `local_copy`.
//! `docs/internals/sql-protocol.md` describes the whole protocol.

mod abandoned;
mod client;
pub(crate) mod connection;
pub(crate) mod entry;
pub mod error;
pub mod image;
pub(crate) mod journal;
pub mod lineage;
pub mod local_copy;
pub mod pool;
mod primary_check;
pub(crate) mod process_list;
pub mod servers;
mod session;
pub mod set_aside;
mod statements;
pub mod tables;
