//! Reads and writes `server/suspect-folder.json`, which names a folder in a bucket that this server must not use.

use std::path::PathBuf;

use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, WriteError};
use quorate_base::text::json_file;
use quorate_base::{clock, host};
use quorate_plan::suspect_folder::SuspectFolder;
use serde::{Deserialize, Serialize};

const FORMAT_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct SuspectFile {
    version: u32,
    #[serde(flatten)]
    folder: SuspectFolder,
}

fn path(data: &DataDir) -> PathBuf {
    data.server().join("suspect-folder.json")
}

/// Returns the record, which may have been confirmed. This blocks.
#[must_use]
pub fn load(data: &DataDir) -> Option<SuspectFolder> {
    let file: Option<SuspectFile> = host::read_versioned(&path(data), FORMAT_VERSION).ok().flatten();
    file.map(|file| file.folder)
}

/// Writes `folder`, unless the server already has a later record. This blocks.
pub fn store(data: &DataDir, folder: &SuspectFolder) -> Result<(), WriteError> {
    if load(data).as_ref() >= Some(folder) { Ok(()) } else { replace(data, Some(folder)) }
}

/// Writes or removes the record, whatever the server had. This blocks.
pub fn replace(data: &DataDir, folder: Option<&SuspectFolder>) -> Result<(), WriteError> {
    let Some(folder) = folder.cloned() else { return durable::remove_file(&path(data)).map(drop) };
    if !data.server().is_dir() {
        durable::create_dir_all(&data.server(), PRIVATE_DIR_MODE)?;
    }
    durable::write_file(&path(data), &json_file(&SuspectFile { version: FORMAT_VERSION, folder }), PRIVATE_FILE_MODE)
}

/// Returns a new record that supersedes this server's record, whatever the clock says. This blocks.
#[must_use]
pub fn new_record(data: &DataDir, bucket: &str, folder: &str, as_of_ms: u64) -> SuspectFolder {
    let previous = load(data);
    let after_previous = previous.as_ref().map_or(0, |previous| previous.restored_ms.saturating_add(1));
    let record = SuspectFolder {
        restored_ms: clock::unix_millis(clock::now()).max(after_previous),
        is_confirmed: false,
        bucket: bucket.to_owned(),
        folder: folder.to_owned(),
        as_of_ms,
        earlier: Vec::new(),
    };

    let mut earlier = previous.map_or_default(|previous| previous.forbidden_urls());
    earlier.retain(|url| *url != record.url());
    SuspectFolder { earlier, ..record }
}
