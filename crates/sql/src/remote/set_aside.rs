//! Moves a local copy out of the way without deleting it.
//!
//! The server may run as a user who can write only inside `member`, so the copy goes to `member/set-aside-N/member`.
//! The launcher then moves it to the other retired data and reports it (`quorate_recovery::set_aside`).

use std::path::{Path, PathBuf};

use quorate_base::datadir::{DataDir, Datastore, SQLITE_FILE, SQLITE_LOCK_FILE};
use quorate_base::durable::{PathContext as _, WriteError};
use quorate_base::host::files::read_small;
use quorate_base::{clock, durable};

use super::lineage::CopyVerdict;

/// The start of the name of a directory that holds a set-aside copy. A Unix timestamp follows it.
pub const DIR_PREFIX: &str = "set-aside-";
/// The file with the [`CopyVerdict`], beside the copy's `member` directory.
pub const VERDICT_FILE: &str = "verdict.json";
/// The file that is present in `member` after a server has found its copy damaged.
const DAMAGE_MARKER: &str = "state.damaged";
/// The file in `member` that holds the revision of a replaced copy, until the cluster's revision has been bumped past
/// it.
const SERVED_REVISION_FILE: &str = "served-revision";

/// Records that clients may have seen `revision` of a history that the database has lost.
pub(crate) fn record_served_revision(member: &Path, revision: i64) -> Result<(), WriteError> {
    let text = revision.max(served_revision(member)?.unwrap_or(0)).to_string();
    durable::write_file(&member.join(SERVED_REVISION_FILE), text.as_bytes(), durable::PRIVATE_FILE_MODE)
}

/// Returns the revision from [`record_served_revision`], or `None` if no bump is pending.
pub(crate) fn served_revision(member: &Path) -> Result<Option<i64>, WriteError> {
    let path = member.join(SERVED_REVISION_FILE);
    let revision = match read_small(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.and_then(|text| String::from_utf8_lossy(&text).trim().parse().map_err(std::io::Error::other)),
    };
    // Skipping the bump would give revisions out twice.
    revision.map(Some).map_err(|source| WriteError { act: "read", path, source })
}

pub(crate) fn forget_served_revision(member: &Path) -> Result<(), WriteError> {
    durable::remove_file(&member.join(SERVED_REVISION_FILE)).map(drop)
}

/// Marks the local copy as damaged, so that the next start replaces it.
pub fn mark_damaged(member: &Path) -> Result<(), WriteError> {
    durable::write_file(&member.join(DAMAGE_MARKER), b"", durable::PRIVATE_FILE_MODE)
}

#[must_use]
pub(crate) fn is_marked_damaged(member: &Path) -> bool {
    member.join(DAMAGE_MARKER).exists()
}

/// Returns the names of the files that make up the copy, with the database first.
fn copy_file_names(member: &Path) -> Result<Vec<String>, WriteError> {
    let entries = std::fs::read_dir(member).on("list", member)?;
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| name.starts_with("state.") && name != SQLITE_LOCK_FILE).collect();
    names.sort_by_key(|name| name != SQLITE_FILE);
    Ok(names)
}

/// Deletes the copy, or what is left of it.
pub fn discard(member: &Path) -> Result<(), WriteError> {
    copy_file_names(member)?.iter().try_for_each(|name| durable::remove_file(&member.join(name)).map(drop))
}

/// Moves the copy to a new directory inside `member`, and returns that directory.
pub fn move_aside(member: &Path, datastore: Datastore, verdict: CopyVerdict) -> Result<PathBuf, WriteError> {
    let mut second = clock::unix_seconds(clock::now());
    while member.join(format!("{DIR_PREFIX}{second}")).exists() {
        second += 1;
    }
    let dir = member.join(format!("{DIR_PREFIX}{second}"));
    let kept = dir.join(DataDir::MEMBER_NAME);
    durable::create_dir_all(&kept, durable::PRIVATE_DIR_MODE)?;
    record_verdict(&dir, verdict)?;
    if let Some(mark) = datastore.mark() {
        durable::write_file(&kept.join(mark), b"", durable::PRIVATE_FILE_MODE)?;
    }
    for name in copy_file_names(member)? {
        durable::rename(&member.join(&name), &kept.join(&name))?;
    }
    Ok(dir)
}

/// Records in a set-aside directory what discarding its copy would lose.
pub fn record_verdict(dir: &Path, verdict: CopyVerdict) -> Result<(), WriteError> {
    durable::write_file(
        &dir.join(VERDICT_FILE),
        &serde_json::to_vec(&verdict).unwrap_or_default(),
        durable::PRIVATE_FILE_MODE,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_served_revision_is_not_taken_for_no_bump() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(served_revision(dir.path()).unwrap(), None);
        record_served_revision(dir.path(), 7).unwrap();
        assert_eq!(served_revision(dir.path()).unwrap(), Some(7));
        std::fs::write(dir.path().join(SERVED_REVISION_FILE), "\0").unwrap();
        served_revision(dir.path()).unwrap_err();
    }
}
