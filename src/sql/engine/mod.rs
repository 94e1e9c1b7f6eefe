//! The rules of etcd over rows: revisions, transactions, leases, watches, compaction.
//!
//! One thread writes (`writer`): it takes what waits as one `batch`, and nothing is acknowledged, or seen by a reader or a watch, before the
//! commit is durable. Readers take a revision and the `index` in memory; values come from a cache or the rows. `handle` is what the API has
//! of it.

pub mod alarm;
pub mod batch;
pub mod change;
pub mod check;
mod checkpoint;
mod compaction;
pub mod follow;
mod following;
pub mod handle;
mod hash;
mod history;
pub mod hub;
pub mod image;
pub mod index;
pub mod keys;
mod lease;
mod load;
pub mod open;
pub mod range;
mod read;
pub mod refusal;
pub mod room;
pub mod shared;
pub mod spool;
mod values;
mod writer;
