//! Reads the bootstrap records under `/quorate/bootstrap/` in etcd, and classifies them.
//!
//! Any client can write to these keys, so a record only counts as this cluster's if it is authenticated with a key
//! derived from the CAs.

use std::sync::Arc;

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::error::Diagnostic as _;
use quorate_base::job::blocking;
use quorate_etcd::client::EtcdClient;
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord, RecordKey};
use quorate_pki::kdf::PasswordKey;
use quorate_pki::token::has_had_authority;
use quorate_pki::token_holder::CurrentToken;
use quorate_pki::token_state::TokenState;
use quorate_pki::{CaBundle, PkiError};
use quorate_plan::bootstrap::{BootstrapRecordState, ObservedBootstrapKey};

use crate::context::ServerContext;
use crate::token::error::TokenError;

/// The CAs, keys and token with which this server authenticates and opens bootstrap records.
pub(super) struct RecordVerifier {
    data: DataDir,
    pub(super) bundle: CaBundle,
    /// The key that authenticates this cluster's records.
    pub(super) key: RecordKey,
    pub(super) cluster_id: String,
    pub(super) token: Arc<CurrentToken>,
    shares_database: bool,
}

/// Caches a record that the current token has opened, so that it is not opened again until the record or the token
/// changes.
#[derive(Debug)]
pub(super) struct OpenedRecord {
    value: Vec<u8>,
    token: Arc<CurrentToken>,
}

/// The result of reading all keys under the bootstrap prefix.
pub(super) struct BootstrapListing {
    /// The classification of each well-formed key.
    pub(super) found: Vec<ObservedBootstrapKey>,
    /// This cluster's records, each with its key.
    pub(super) records: Vec<(String, BootstrapRecord)>,
    /// The revision at which the keys were listed.
    pub(super) revision: i64,
    /// The total number of keys under the prefix, including malformed keys.
    pub(super) count: i64,
    /// True if a record has the default to upload the archive. After a restore, that is the record of the old cluster.
    pub(super) uploads_archive: bool,
}

/// Returns the etcd key of the record with this seal ID.
pub(super) fn record_key(seal_id: &str) -> String {
    format!("{BOOTSTRAP_KEY_PREFIX}{seal_id}")
}

impl RecordVerifier {
    /// Loads this server's CAs from disk, and combines them with the current token.
    pub(super) async fn load(context: &ServerContext, cluster_id: String) -> Result<Self, TokenError> {
        let data = context.data.clone();
        let of_bundle = data.clone();
        let bundle = blocking(move || CaBundle::load(&of_bundle)).await??;
        let key = RecordKey::of(&bundle)?;
        Ok(Self {
            data,
            bundle,
            key,
            cluster_id,
            token: context.token.current(),
            shares_database: context.binary.datastore.is_shared(),
        })
    }

    /// Classifies a stored value. Also returns the decoded record if it belongs to this cluster.
    async fn classify(
        &self,
        key: &str,
        value: &[u8],
        opened: &mut Option<OpenedRecord>,
    ) -> Result<(BootstrapRecordState, Option<BootstrapRecord>), TokenError> {
        let foreign = Ok((BootstrapRecordState::Foreign, None));
        let Some(record) = BootstrapRecord::read(value, &self.key) else {
            return Ok((self.classify_unverified(value).await?, None));
        };
        if record.cluster_id != self.cluster_id || record_key(&record.seal.id()) != key {
            return foreign;
        }

        let generation = record.generation;
        if opened.as_ref().is_some_and(|opened| opened.value == value && Arc::ptr_eq(&opened.token, &self.token)) {
            return Ok((BootstrapRecordState::Opened { generation }, Some(record)));
        }

        let password = if record.seal.kdf == self.token.parameters() {
            self.token.key().await?
        } else {
            let password = self.token.password();
            let kdf = record.seal.kdf;
            match blocking(move || PasswordKey::derive(password.reveal(), &kdf)).await? {
                Ok(key) => Arc::new(key),
                Err(PkiError::KdfParameters) => return foreign,
                Err(error) => return Err(error.into()),
            }
        };

        match record.seal.open_with(&password) {
            // Compare the keys and not the certificates, which can differ during a CA rotation.
            Ok(bundle) if bundle.server.key == self.bundle.server.key && bundle.peer.key == self.bundle.peer.key => {
                // The sealed certificates have since been renewed, and no server could join with the old ones.
                if bundle.made(&self.data, clock::now()).is_err() {
                    return foreign;
                }
                *opened = Some(OpenedRecord { value: value.to_vec(), token: self.token.clone() });
                Ok((BootstrapRecordState::Opened { generation }, Some(record)))
            }
            Err(PkiError::SealClosed) => Ok((BootstrapRecordState::Closed { generation }, Some(record))),
            Ok(_) => foreign,
            Err(error) => {
                tracing::debug!(code = error.code().name(), key, "ignoring a sealed record in etcd");
                foreign
            }
        }
    }

    /// Classifies a record that was not written with this server's CAs. An etcd member with retired CAs cannot reach
    /// its cluster, but a server of a shared database still can, and must not overwrite the current CAs.
    async fn classify_unverified(&self, value: &[u8]) -> Result<BootstrapRecordState, TokenError> {
        let is_of_cluster = |record: &BootstrapRecord| self.shares_database && record.cluster_id == self.cluster_id;
        let Some(record) = BootstrapRecord::unverified(value).filter(is_of_cluster) else {
            return Ok(BootstrapRecordState::Foreign);
        };
        let data = self.data.clone();
        let password = self.token.password();
        let own_key = self.bundle.server.key.clone();
        let is_newer = blocking(move || match record.seal.open(password.reveal()) {
            Ok(bundle) => Ok(bundle.server.key != own_key && !has_had_authority(&data, &bundle.server.certificate)?),
            Err(PkiError::SealClosed) => Ok(record.generation > TokenState::load(&data)?.generation),
            Err(_) => Ok::<_, PkiError>(false),
        });
        Ok(if is_newer.await?? { BootstrapRecordState::NewerCas } else { BootstrapRecordState::Foreign })
    }

    /// Reads and classifies all keys under the bootstrap prefix.
    pub(super) async fn list(
        &self,
        client: &mut EtcdClient,
        opened: &mut Option<OpenedRecord>,
    ) -> Result<BootstrapListing, TokenError> {
        let keys = client.own_keys(BOOTSTRAP_KEY_PREFIX).await?;
        let mut listing = BootstrapListing {
            found: Vec::new(),
            records: Vec::new(),
            revision: keys.revision,
            count: keys.count,
            uploads_archive: false,
        };

        for name in keys.names {
            let Ok(key) = String::from_utf8(name) else { continue };
            if !is_record_key(&key) {
                continue;
            }

            let Some(value) = client.own_value(&key).await? else { continue };
            listing.uploads_archive |= BootstrapRecord::unverified(&value).is_some_and(|one| one.uploads_archive);
            let (content, record) = self.classify(&key, &value, opened).await?;
            listing.records.extend(record.map(|record| (key.clone(), record)));
            listing.found.push(ObservedBootstrapKey { key, content });
        }
        Ok(listing)
    }
}

fn is_record_key(key: &str) -> bool {
    key.strip_prefix(BOOTSTRAP_KEY_PREFIX)
        .is_some_and(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_seals_are_read() {
        assert!(is_record_key("/quorate/bootstrap/0123456789abcdef"));
        for other in [
            "/quorate/bootstrap/",
            "/quorate/bootstrap/0123456789abcde",
            "/quorate/bootstrap/../../../etc/pass",
            "/quorate/x/0123456789abcdef",
        ] {
            assert!(!is_record_key(other), "{other}");
        }
    }
}
