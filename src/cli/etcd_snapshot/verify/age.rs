//! Implements `verify --max-age`, which is the alarm for a backup job that has stopped running.

use quorate_base::clock;
use quorate_base::error::diagnostic;
use quorate_base::text::duration::format_age;
use quorate_base::text::{escape_control, short_age};
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::manifest::Manifest;

/// A snapshot that is dated further in the future than this many seconds has an unknown age.
const MAX_CLOCK_SKEW_SECONDS: u64 = 300;

/// The snapshot is intact, but is not a recent backup.
#[derive(Debug, thiserror::Error)]
#[error("{name} is intact, but {why}")]
pub(super) struct NotRecent {
    name: String,
    why: String,
    is_empty: bool,
}

diagnostic! { NotRecent {
    Self { is_empty: true, .. } => SnapshotEmpty("check whether etcd has lost its data: quorate etcd-snapshot ls"),
    _ => SnapshotTooOld("check why the backup job did not run or failed, and then take a new snapshot"),
}}

/// Checks that a snapshot is at most `max_age` seconds old, if there is such a limit.
pub(super) fn check_age(listed: Option<&ListedSnapshot>, max_age: Option<u64>) -> Result<(), NotRecent> {
    let Some(max_age) = max_age else { return Ok(()) };
    let Some(listed) = listed else {
        return Err(NotRecent {
            name: "the snapshot".to_owned(),
            why: "its age is unknown".to_owned(),
            is_empty: false,
        });
    };

    let now = clock::unix_seconds(clock::now());
    let age = now.saturating_sub(listed.created);
    let is_empty = listed.manifest.as_ref().is_some_and(|manifest| manifest.external.is_some() && manifest.keys == 0);

    let why = if is_empty {
        "it has no keys".to_owned()
    } else if age > max_age {
        format!("it was taken {} ago, and --max-age is {}", short_age(age), format_age(max_age))
    } else if listed.created > now + MAX_CLOCK_SKEW_SECONDS {
        "it is dated in the future, so its age is unknown".to_owned()
    } else if listed.manifest.as_ref().is_some_and(Manifest::lacks_quorum) {
        "it was taken without a quorum, so its data may be much older".to_owned()
    } else {
        return Ok(());
    };

    Err(NotRecent { name: escape_control(&listed.name), why, is_empty })
}
