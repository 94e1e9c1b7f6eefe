//! Records that an operator has a copy of the token, for the problem `backup-key-only-here`.
//!
//! A token counts as copied if it is configured, was supplied for a rotation or a restore, or was printed by `quorate
//! token show`. Each server reports this in its status, and learns it from the status of the other servers. A failure
//! to write the record is only logged, because it merely brings the warning back after a restart.

use std::path::PathBuf;
use std::sync::Arc;

use aws_lc_rs::digest;
use parking_lot::Mutex;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PRIVATE_FILE_MODE, WriteError};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_base::secret::Secret;
use quorate_base::text::json_file;
use quorate_config::Config;
use quorate_pki::backup::{KeyId, TokenKey};
use quorate_pki::token;

const FILE_NAME: &str = "copied-tokens.json";
/// More than one token is kept, because a token is recorded before its rotation, which may still fail.
const MAX_TOKENS: usize = 32;

/// The tokens that an operator has a copy of. Clones share their state.
#[derive(Clone)]
pub struct CopiedTokens {
    path: PathBuf,
    /// The hash of the configured password, which may be outdated.
    configured: Option<String>,
    /// The SHA-256 hashes of the recorded passwords, oldest first.
    recorded: Arc<Mutex<Vec<String>>>,
    /// Held while the file is written, so that readers of `recorded` never wait for the disk.
    writing: Arc<Mutex<()>>,
}

impl std::fmt::Debug for CopiedTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CopiedTokens").finish_non_exhaustive()
    }
}

fn hash(password: &Secret) -> String {
    hex::encode(digest::digest(&digest::SHA256, password.reveal().as_bytes()))
}

/// Returns the ID of the backup key that is derived from `password`.
pub async fn key_id(password: Secret) -> Option<KeyId> {
    Some(blocking(move || TokenKey::derive(&password)).await.ok()?.ok()?.id().clone())
}

impl CopiedTokens {
    /// Reads `server/copied-tokens.json`. A file that cannot be read counts as empty.
    #[must_use]
    pub fn load(config: &Config, data: &DataDir) -> Self {
        let path = data.server().join(FILE_NAME);
        let recorded = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let configured = config.token.as_ref().and_then(|given| token::password_in(given).ok());
        Self {
            path,
            configured: configured.as_ref().map(hash),
            recorded: Arc::new(Mutex::new(recorded.unwrap_or_default())),
            writing: Arc::default(),
        }
    }

    #[must_use]
    pub fn contains(&self, password: &Secret) -> bool {
        let hash = hash(password);
        self.configured.as_ref() == Some(&hash) || self.recorded.lock().contains(&hash)
    }

    /// Records `password`, and blocks until the record is on disk.
    pub fn record_blocking(&self, password: &Secret) -> Result<(), WriteError> {
        let _turn = self.writing.lock();
        let hash = hash(password);
        let mut recorded = self.recorded.lock();
        if recorded.contains(&hash) {
            return Ok(());
        }
        recorded.push(hash);
        let excess = recorded.len().saturating_sub(MAX_TOKENS);
        recorded.drain(..excess);
        let contents = json_file(&*recorded);
        drop(recorded);
        durable::write_file(&self.path, &contents, PRIVATE_FILE_MODE)
    }

    /// Records `password`. It waits for the disk only briefly, because the token must be available when a disk hangs.
    pub async fn record(&self, password: Secret) {
        const WRITE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
        let tokens = self.clone();
        let write = async { Ok::<_, AppError>(blocking(move || tokens.record_blocking(&password)).await??) };
        if let Ok(Err(failure)) = tokio::time::timeout(WRITE_TIMEOUT, write).await {
            log_failure!(warn, failure.to_report(), "cannot record that the token has been copied");
        }
    }

    /// Records `password` if its key is among `reported`, the keys that other servers know to be copied.
    pub async fn learn(&self, password: Secret, reported: &[KeyId]) {
        if reported.is_empty() || self.contains(&password) {
            return;
        }
        if key_id(password.clone()).await.is_some_and(|own| reported.contains(&own)) {
            self.record(password).await;
        }
    }
}
