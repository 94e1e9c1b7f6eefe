//! Encrypts and signs backups, and checks their signatures. `docs/internals/backup-formats.md` describes the formats.
//!
//! - [`keyring`] holds the keys of this process. Every save and every read consults it, so no caller can forget to
//!   encrypt.
//! - [`new_backup`] decides how a new backup is protected. It fails instead of falling back to a plain file.
//! - [`decrypt`] finds the key for an encrypted file.
//! - [`signature`] signs manifests, and tells which snapshots in a listing can be trusted.
//! - [`key_files`] keeps the keys of former tokens next to the backups.

pub mod decrypt;
pub mod key_files;
pub mod keyring;
pub mod new_backup;
pub mod signature;
