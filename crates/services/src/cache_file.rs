//! Writes the files in `server/cache`, which may be deleted at any time.

use std::path::PathBuf;

use quorate_base::durable::{self, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE};
use quorate_base::job::blocking;
use serde::Serialize;

/// Replaces the file at `path` with `value` as JSON, and creates its directory if necessary. A failure is only logged.
pub(crate) async fn write(path: PathBuf, value: &(impl Serialize + Sync)) {
    let text = serde_json::to_vec(value).unwrap_or_default();
    let write = move || {
        path.parent().map(|dir| durable::create_dir(dir, PRIVATE_DIR_MODE)).transpose()?;
        durable::write_file(&path, &text, PRIVATE_FILE_MODE)
    };
    if let Ok(Err(error)) = blocking(write).await {
        tracing::debug!(%error, "cannot save a file in the cache");
    }
}
