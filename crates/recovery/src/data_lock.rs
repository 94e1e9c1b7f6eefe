//! Takes exclusive control of the data directory, for a start or an offline recovery. It also corrects the owners and
//! modes of the files, and logs the corrections.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use quorate_base::datadir::{DataDir, DataDirError, PermissionFix, lock};
use quorate_base::error::{AppError, system_error};
use quorate_base::{durable, faults, host};
use quorate_config::Config;
use quorate_etcd::orphan;

/// Takes exclusive control of the data directory. Locks it, stops any etcd that an earlier launcher left running, and
/// fixes permissions.
pub async fn lock_data(config: &Config, data: &DataDir, grace: Duration) -> Result<lock::DataDirLock, AppError> {
    let mut fixes = data.prepare_for_lock()?;
    let lock = lock::take(data)?;
    faults::point("server::locked").map_err(system_error("continue after locking the data directory"))?;
    // An orphaned etcd would keep the ports open and could still create files.
    orphan::clear(data, grace).await?;
    fixes.extend(data.prepare()?);
    log_fixes(&fixes);
    remove_temporary_files(data, &config.snapshot.place(data))?;
    crate::first_start::finish_leaving(data)?;
    Ok(lock)
}

/// Removes the temporary files of interrupted writes.
fn remove_temporary_files(data: &DataDir, snapshots: &Path) -> Result<(), DataDirError> {
    let removed = |dir: &Path, names: Vec<OsString>| {
        for name in names {
            tracing::info!(file = %name.to_string_lossy(), dir = %dir.display(), "removed a temporary file left by an interrupted write");
        }
    };
    for dir in data.written_to(snapshots).into_iter().filter(|dir| quorate_snapshot::share::check(dir).is_ok()) {
        removed(&dir, durable::sweep(&dir));
    }
    if let Some(etcd) = data.open_etcd()? {
        removed(etcd.path(), etcd.sweep(None));
    }
    Ok(())
}

/// Logs each correction. In a container, corrected modes share one line, because Kubernetes opens every file in a
/// volume to `fsGroup`.
pub fn log_fixes(fixes: &[PermissionFix]) {
    let mut closed = Vec::new();
    let mut transferred = Vec::new();
    for fix in fixes {
        match fix {
            PermissionFix::ModeTightened(path) => closed.push(path),
            PermissionFix::OwnerChanged(path) => transferred.push(path),
        }
    }
    let paths_per_line = if host::container_runtime().is_some() { usize::MAX } else { 1 };
    for (path, others) in closed.chunks(paths_per_line).filter_map(<[_]>::split_first) {
        let others = (!others.is_empty()).then_some(others.len());
        tracing::warn!(event = "access-closed", path = %path.display(), others, "permissions were too open; fixed");
    }
    for path in transferred {
        tracing::warn!(
            event = "owner-changed",
            path = %path.display(),
            "changed the owner to the user that etcd runs as"
        );
    }
}
