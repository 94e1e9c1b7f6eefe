//! Checks that the new data of a reset or restore fits on the disk. The plan and the operation share this check.

use std::path::Path;

use quorate_base::error::AppError;
use quorate_base::host;
use quorate_base::text::format_bytes;
use quorate_boltdb::wal;
use quorate_plan::disk_space::DISK_LOW_BYTES;

use crate::error::ResetError;
use crate::journal::RecoveryPaths;
use crate::operation::{RESERVED_FREE_BYTES, RecoveryOperation};
use crate::replay;
use crate::source::SourceSnapshot;

impl RecoveryOperation<'_> {
    /// Checks that there is room to build new data from `snapshot`, or from the data in use if that is `None`. Returns
    /// the needed and the free space in bytes.
    pub(crate) fn check_space(
        &self,
        paths: &RecoveryPaths,
        snapshot: Option<&SourceSnapshot>,
    ) -> Result<(u64, u64), AppError> {
        let dir = paths.work.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/"));
        let copied = match snapshot {
            // Another datastore needs room for the converted data.
            Some(snapshot) if self.program.datastore().is_etcd() && snapshot.will_move_to(dir) => 0,
            Some(snapshot) => snapshot.file.database_size,
            None => replay::size(self.data),
        };
        let needed = copied + RESERVED_FREE_BYTES;
        let free = host::free_bytes(dir).unwrap_or(u64::MAX);
        if free < needed {
            Err(ResetError::Space { needed, free, dir: dir.to_path_buf() }.into())
        } else {
            Ok((needed, free))
        }
    }
}

/// Returns a warning if the disk is almost full after the new data and the safety snapshot have been written.
pub(crate) fn low_space_note(paths: &RecoveryPaths) -> Option<String> {
    let free = host::free_bytes(&paths.work)?;
    // When etcd starts, it allocates its next WAL segment.
    (free < DISK_LOW_BYTES + wal::SEGMENT_BYTES).then(|| {
        format!(
            "the data disk has only {} free, and the server fails if the disk fills up. Free up more space before \
             clients write to it",
            format_bytes(free)
        )
    })
}
