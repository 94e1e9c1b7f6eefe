//! Reads and writes etcd's file formats without running etcd: the bbolt database, the write-ahead log (WAL) and the
//! Raft snapshot.
//!
//! This crate defines what the bytes mean, and contains no policy. It treats every file as untrusted, so damaged input
//! causes an error instead of a panic.
//!
//! Start with [`database::BoltDatabase`], which opens a database file and passes its key-value pairs to a
//! [`walk::BucketVisitor`].
//!
//! | Modules | Purpose |
//! |---|---|
//! | [`page`], [`database`], [`walk`] | Parse a page, open a database, and traverse and verify its tree |
//! | [`keyspace`], [`schema`], [`leases`] | Parse the contents of etcd's buckets |
//! | [`recent`], [`last_changes`] | Read the newest records, and compare them between two databases |
//! | [`edit`], [`patch`], [`bulk`] | Modify an existing database, or write a new database |
//! | [`wal`], [`client_writes`] | Read and write the WAL, and find client writes in it |
//! | [`membership`], [`raft_snapshot`] | Derive the IDs and the Raft snapshot of a new cluster |
//! | [`protobuf`] | Decode and encode the protobuf messages in these files |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests create and damage files as an operator would"))]

pub mod bulk;
pub mod client_writes;
pub mod database;
pub mod edit;
pub mod keyspace;
pub mod last_changes;
pub mod leases;
pub mod membership;
pub mod page;
pub mod patch;
pub mod protobuf;
pub mod raft_snapshot;
mod read_ahead;
mod read_at;
pub mod recent;
pub mod schema;
pub mod wal;
pub mod walk;
