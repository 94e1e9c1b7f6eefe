//! Writes the key with which a SQL datastore signs login tokens.
//!
//! The key is derived from the private key of the server CA. All servers of a cluster therefore have the same key,
//! although it is in neither the database nor any snapshot, and rotating the CA ends all logins. The child gets the
//! derived key in its own file, because it must not be able to read the CA's key.

use std::os::unix::fs::MetadataExt as _;

use quorate_base::datadir::DataDir;
use quorate_base::durable;

use crate::authority::CaBundle;
use crate::error::PkiError;
use crate::tls::read_if_exists;

const PURPOSE: &[u8] = b"quorate login tokens 1";

/// Writes the key file, unless it already has the right content and permissions.
pub fn write(data: &DataDir) -> Result<(), PkiError> {
    let key = hex::encode(CaBundle::load(data)?.derive_key(PURPOSE)?);
    let path = data.login_key();
    let access = data.shared_access();
    let has_access = std::fs::metadata(&path).is_ok_and(|found| {
        found.mode() & 0o777 == access.mode && access.group.is_none_or(|group| found.gid() == group)
    });
    if has_access && read_if_exists(&path).is_ok_and(|found| found.is_some_and(|found| found == key)) {
        return Ok(());
    }
    Ok(durable::write_file(&path, key.as_bytes(), access)?)
}

/// Updates the key file after the CA may have changed. It does nothing on a server that has no such file.
pub(crate) fn update(data: &DataDir) -> Result<(), PkiError> {
    if data.login_key().exists() { write(data) } else { Ok(()) }
}
