//! Writes files atomically and durably. quorate writes all of its files through this module, and `clippy.toml` bans the
//! standard library's equivalents elsewhere.
//!
//! After [`write_file`], a file is either unchanged, or complete with the requested mode and safe against power loss.
//! The bytes go to a temporary file in the same directory, which is fsynced and renamed, and then the directory is
//! fsynced. A failed fsync is never retried, because Linux drops the dirty pages, so a later success would prove
//! nothing. The functions that modify an open file in place, such as [`write_at`], give no such guarantee. Nothing in
//! this module is specific to etcd.
//!
//! Start with [`write_file`]. Use [`PendingFile`] or [`PendingDir`] to build something large under a temporary name,
//! and [`DirHandle`] to work in a directory that another user can modify. [`sweep()`] removes the temporary files that
//! a crash has left behind.

mod access;
mod dir;
mod dir_entries;
mod dir_error;
mod dir_handle;
mod error;
mod file;
mod pending;
mod safe_path;
mod sweep;
mod temporary;
mod tree;

pub use access::{EXECUTABLE_MODE, FileAccess, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE};
pub use dir::{create_dir, create_dir_all, remove_dir_all, rename, set_mode, set_owner, sync_dirs};
pub use dir_error::DirError;
pub use dir_handle::DirHandle;
pub use error::{PathContext, WriteError};
pub use file::{
    copy, copy_range, create, create_anonymous, link, open_lock, open_read_write, preallocate, probe, remove_file,
    remove_files, rewrite_open, set_length, sync, write_at, write_back, write_file, write_if_changed, write_stream,
};
pub use pending::{PendingDir, PendingFile, create_pending_dir, remove_temporary_dirs};
pub use sweep::{sweep, sweep_named};
