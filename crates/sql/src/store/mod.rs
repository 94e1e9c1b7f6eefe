//! Stores the data in a local SQLite file.
//!
//! The table `log` holds the records of etcd's `key` bucket, and the table `bucket` holds the key-value pairs of etcd's
//! other buckets, in etcd's encodings. Row IDs in `log` are consecutive and in revision order, and only compaction
//! deletes rows. There is no SQL index on keys, because it would cut the speed by two thirds. The engine keeps that
//! index in memory instead. The value is the last column, so that a scan can skip it.
//!
//! A commit is durable when it returns, because SQLite syncs the write-ahead log after each transaction with
//! `journal_mode=WAL` and `synchronous=FULL` (`PRAGMA synchronous` on sqlite.org). `state.lock` keeps out a second
//! server, which SQLite itself would allow to write. A new file is built under a temporary name, so `state.db` is
//! complete if it exists. A database whose write-ahead log has lost commits is never opened (see `wal_integrity`).
//!
//! Start with `file`, which creates, locks and opens the file. `rows` has the queries on its tables.

mod checksum;
mod error;
mod file;
mod rows;

pub use self::checksum::{DataChecksum, checksum_mismatch};
pub use self::error::StoreError;
pub use self::file::{SqliteStore, StoreIdentity};
pub use self::rows::{
    DatabaseSize, FETCHED_SETTING, LogRow, MARK_SETTING, RowKind, SEQ_SETTING, SILENT_CHANGES_SETTING,
    compact_revision, delete_rows, first_row_from, insert, mark_auth_enabled, newest_revision, pairs, remove_pair,
    scan, scan_keys, scan_keys_in, set_pair, set_setting, setting, size, truncate_wal, value, visit_rows,
};
