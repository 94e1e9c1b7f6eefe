//! Converts the copies of a shared database that the SQL server has set aside into ordinary retired data.
//!
//! The SQL server can only move a copy within its own directory (see `quorate_sql::remote::set_aside`). Once the copy
//! has been retired, `status` reports any writes that exist only in that copy, and `etcd-snapshot diff` and `copy-back`
//! can read it.

use std::path::PathBuf;

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirError, DirHandle};
use quorate_plan::restore::{RetiredReason, lacking};
use quorate_sql::remote::lineage::CopyVerdict;
use quorate_sql::remote::set_aside::{DIR_PREFIX, VERDICT_FILE};

use crate::retired;
use crate::retired::{MissingWrites, RetiredNote};
use crate::workspace::RecoveryDirs;

const MAX_VERDICT_BYTES: u64 = 1024;

/// Retires all copies that have been set aside, and returns their new paths. The SQL server must not be in the middle
/// of setting a copy aside.
pub fn retire_copies(data: &DataDir) -> Result<Vec<PathBuf>, DirError> {
    let Some(member) = data.open_member()? else { return Ok(Vec::new()) };
    let mut paths = Vec::new();
    for name in member.names()?.into_iter().filter(|name| name.to_string_lossy().starts_with(DIR_PREFIX)) {
        let (Some(place), Some(dir)) = (RecoveryDirs::of(data)?, member.open_dir(&name)?) else { continue };
        let verdict = dir.read(VERDICT_FILE, MAX_VERDICT_BYTES)?.and_then(|text| serde_json::from_slice(&text).ok());
        let verdict = verdict.unwrap_or(CopyVerdict::Ahead(0));

        let retired_name = place.unused_retired_name(clock::unix_seconds(clock::now()))?;
        if !place.is_inside {
            annotate(&dir, verdict)?;
            member.rename(&name, &place.dir, &retired_name)?;
        } else if let Some(copy) = dir.open_dir(DataDir::MEMBER_NAME)? {
            annotate(&copy, verdict)?;
            dir.rename(DataDir::MEMBER_NAME, &place.dir, &retired_name)?;
            member.remove_all(&name)?;
        } else {
            member.remove_all(&name)?;
            continue;
        }

        let path = place.path().join(retired_name);
        let why = match verdict {
            CopyVerdict::Ahead(writes) => format!("it has {} that the database lacks", lacking(writes)),
            CopyVerdict::Damaged => "it is damaged".to_owned(),
            CopyVerdict::Abandoned => "the restore that created it was interrupted".to_owned(),
            CopyVerdict::Contained => "you requested a new copy".to_owned(),
            CopyVerdict::Unknown | CopyVerdict::Unrelated => "it may have writes that the database lacks".to_owned(),
        };
        tracing::warn!(event = "data-set-aside", to = %path.display(), "kept the previous copy of the database, because {why}");
        paths.push(path);
    }

    Ok(paths)
}

/// Records in `dir` why the copy was replaced, and whether it has writes that the database lacks.
fn annotate(dir: &DirHandle, verdict: CopyVerdict) -> Result<(), DirError> {
    let reason = if verdict == CopyVerdict::Damaged { RetiredReason::Damaged } else { RetiredReason::CopyReplaced };
    if let CopyVerdict::Ahead(writes) = verdict {
        retired::write_missing(dir, MissingWrites { writes })?;
    }
    retired::write_note(dir, &RetiredNote { reason: Some(reason), ..RetiredNote::default() })
}
