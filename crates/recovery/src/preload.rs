//! Reads prepared data into the page cache while the previous data is still being served.
//!
//! etcd reads its whole database before it serves clients. If the kernel has evicted the database since it was built,
//! that read would add to the downtime.

use std::fs::File;
use std::time::Duration;

use quorate_base::clock;
use quorate_base::datadir::{self, DataDir};
use quorate_base::error::{AppError, system_error};
use quorate_base::job::{JobControl, blocking};
use quorate_snapshot::trailer::for_each_chunk;

use crate::journal::RecoveryJournal;
use crate::workspace;

/// The cluster may already be down, and the database may not fit into memory, so the delay is limited.
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// Reads the prepared etcd database, if there is one. It never fails, because etcd's start is the test of the data.
pub async fn preload_prepared(data: &DataDir, job: &JobControl) {
    let data = data.clone();
    let job = job.clone();
    let reading = blocking(move || read_database(&data, &job));
    if let Ok(Ok(Err(failure))) = tokio::time::timeout(PRELOAD_TIMEOUT, reading).await {
        tracing::debug!(error = failure.to_report().message, "cannot read the new data into the page cache");
    }
}

fn read_database(data: &DataDir, job: &JobControl) -> Result<(), AppError> {
    let begun = clock::monotonic();
    let mut done = 0;
    let Some(database) = open_database(data)? else { return Ok(()) };
    let read = database.metadata().and_then(|found| {
        for_each_chunk(&database, found.len(), |chunk| {
            if job.is_cancelled() || begun.elapsed() >= PRELOAD_TIMEOUT {
                return false;
            }
            done += chunk.len() as u64;
            job.report("loading the new data", done, found.len());
            true
        })
    });
    Ok(read.map_err(system_error("read the new database"))?)
}

fn open_database(data: &DataDir) -> Result<Option<File>, AppError> {
    let Some(journal) = RecoveryJournal::read(data)? else { return Ok(None) };
    let Some(staged) = workspace::staged(data, &journal)? else { return Ok(None) };
    // If `db/etcd` is a mount point or a link, only `member` is swapped.
    let member = staged.open_dir(DataDir::MEMBER_NAME)?.unwrap_or(staged);
    Ok(datadir::database_name(&member)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::DirBuilderExt as _;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use quorate_plan::cluster_record::ClusterRecord;

    use super::*;
    use crate::build;
    use crate::journal::{OperationKind, RecoveryPaths};
    use crate::workspace::StageDir;

    #[test]
    fn whole_database_is_read_wherever_it_was_prepared() {
        for is_linked in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let data = DataDir::new(dir.path());
            // A link is only followed in a private directory, which the umask does not guarantee.
            fs::DirBuilder::new().recursive(true).mode(0o700).create(data.restore()).unwrap();
            if is_linked {
                fs::create_dir(dir.path().join("disk")).unwrap();
                std::os::unix::fs::symlink(dir.path().join("disk"), data.etcd()).unwrap();
            }
            let paths = RecoveryPaths::of(&data, 0).unwrap();
            fs::create_dir_all(&paths.work).unwrap();
            fs::write(build::place(&paths.work.join(StageDir::BUILT)).unwrap(), vec![1; 1 << 20]).unwrap();
            let journal =
                RecoveryJournal::begin(OperationKind::Restore, String::new(), paths, ClusterRecord::default());
            journal.write(&data).unwrap();

            let read = Arc::new(AtomicU64::new(0));
            let counter = read.clone();
            let job =
                JobControl::default().reporting_to(Arc::new(move |_, done, _| counter.store(done, Ordering::Relaxed)));
            read_database(&data, &job).unwrap();
            assert_eq!(read.swap(0, Ordering::Relaxed), 1 << 20);
            job.cancel();
            read_database(&data, &job).unwrap();
            assert_eq!(read.load(Ordering::Relaxed), 0);
        }
    }
}
