//! Implements etcd's semantics on top of the SQLite file: revisions, transactions, leases, watches and compaction.
//!
//! A single thread (`writer`) applies all waiting writes as one `batch`. A write is never acknowledged, read or sent to
//! a watch before its commit is durable. Readers pick a revision, look up keys in the in-memory `key_index`, and get
//! the values from the `value_cache` or from SQLite.
//!
//! With a shared database, the writer also appends each batch to the journal (`shared_commit`) or forwards it to the
//! leader (`forwarding`), and `replication` keeps the local copy up to date.
//!
//! Start with `handle`, which defines `Engine`. Then read `writer` and `batch` for writes, `read` for reads, and
//! `watch_hub` for watches.

mod alarm_store;
mod authorize;
mod availability;
mod batch;
pub(crate) mod change;
mod checkpoint;
mod command;
mod compaction;
pub mod error;
pub(crate) mod export;
mod export_error;
mod export_plan;
mod forward_messages;
mod forward_receive;
pub(crate) mod forward_send;
pub(crate) mod forwarding;
pub mod handle;
mod hash;
pub mod hash_check;
mod history;
pub(crate) mod image_upkeep;
mod key_index;
pub(crate) mod key_range;
mod lease_expiry;
pub(crate) mod lease_store;
mod load;
pub mod open;
pub(crate) mod range;
mod range_stream;
mod read;
mod renewal_tracker;
mod replica;
mod replication;
pub(crate) mod response_budget;
mod shared_commit;
pub(crate) mod spool;
pub mod state;
mod txn_compare;
pub(crate) mod validation;
mod value_cache;
pub(crate) mod watch_hub;
mod writer;
