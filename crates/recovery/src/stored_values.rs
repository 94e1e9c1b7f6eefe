//! Reads the values that quorate has stored under its own keys in a snapshot.

use quorate_etcd::keys::{QUORATE_KEY_PREFIX, SERVER_KEY_PREFIX};
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord, MAX_RECORD_BYTES};
use quorate_pki::seal::SealedCaBundle;
use quorate_snapshot::browse::{self, BrowseError};
use quorate_snapshot::file::SnapshotFile;

/// quorate's own values, most recently written first.
#[derive(Debug, Default)]
pub(crate) struct StoredValues {
    pub all: Vec<Vec<u8>>,
    pub bootstrap: Vec<Vec<u8>>,
    pub servers: Vec<Vec<u8>>,
}

impl StoredValues {
    /// Reads the whole database once. This blocks.
    pub(crate) fn read(snapshot: &SnapshotFile) -> Result<Self, BrowseError> {
        let prefixes = [QUORATE_KEY_PREFIX, BOOTSTRAP_KEY_PREFIX, SERVER_KEY_PREFIX];
        let [all, bootstrap, servers] = browse::values_below_each(snapshot, prefixes, MAX_RECORD_BYTES)?;
        Ok(Self { all, bootstrap, servers })
    }

    pub(crate) fn seals(&self) -> Vec<SealedCaBundle> {
        self.bootstrap.iter().filter_map(|value| BootstrapRecord::seal_in(value)).collect()
    }
}
