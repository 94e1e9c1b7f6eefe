//! Reads the database of kine, the SQL backend of k3s, and converts it to an etcd database that can be restored.
//!
//! kine appends one row to its table for each change, and the row's `id` is the revision. The result has the newest row
//! of each key that is not deleted, with the same value, create revision and mod revision that kine returns. History is
//! not carried over. The source is only ever read, and only one value at a time is held in memory.
//!
//! - `source` parses the path or endpoint that the operator gives.
//! - `reader` checks that the source is not in use, and copies its keys. Start there.
//! - `sqlite_file` and `database_server` read the rows from each kind of database.
//! - `convert` writes the rows in etcd's format.

mod convert;
mod database_server;
mod error;
mod reader;
mod source;
mod sqlite_file;
mod write_ahead_log;

pub use error::KineError;
pub use reader::{KineReader, database_exists, has_kine_table};
pub use source::KineSource;
