//! An etcd-compatible server that stores its data in SQLite, PostgreSQL or MySQL.
//!
//! With a SQL datastore, the launcher runs this server as its child process, in place of etcd. The server accepts
//! etcd's flags, serves etcd's API and logs in etcd's format. It stores the same records as etcd
//! (`quorate_boltdb::keyspace`), so snapshots can be moved between all datastores.
//!
//! Every server reads from a local SQLite file. With the SQLite datastore, that file is the only copy of the data. With
//! a *shared database* (PostgreSQL or MySQL), a write is first appended to a journal in that database, and the local
//! file is only a cache.
//!
//! A request passes through these modules:
//!
//! - [`api`] serves gRPC and the JSON gateway over TLS, and enforces the limits on connections and requests.
//! - [`auth`] identifies the caller, and decides what the caller's roles permit.
//! - [`engine`] implements etcd's semantics: revisions, transactions, leases, watches and compaction. Its main type is
//!   `Engine`.
//! - [`remote`] implements the protocol through which several servers share a database.
//! - [`store`] reads and writes the local SQLite file (`SqliteStore`), and `wal_integrity` detects a lost write-ahead
//!   log.
//!
//! [`datastore`] and `import` convert data between SQLite and etcd's bbolt format while no server is running.
//! [`kine`] converts the database of k3s to that format, so that it can be imported.
//!
//! Start with [`child`], which is the entry point of the process, and then read [`engine`].

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests create and damage files as an operator would"))]

pub mod api;
pub mod auth;
mod auto_compaction;
pub mod child;
pub mod datastore;
pub mod engine;
pub mod flags;
mod import;
pub mod kine;
mod log;
pub mod lost_writes;
pub mod remote;
#[cfg(test)]
mod simulation;
pub mod store;
mod wal_integrity;

/// The etcd version whose API this server implements. Its minor version changes only if the data format changes.
pub(crate) const VERSION: quorate_base::version::EtcdVersion = quorate_base::version::EtcdVersion::new(3, 6, 14);
