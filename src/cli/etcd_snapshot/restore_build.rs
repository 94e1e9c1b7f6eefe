//! The steps that both forms of `quorate etcd-snapshot restore` share, so that they make the same checks and print the
//! same warnings. The output directory does not change until the result is published.

use std::path::{Path, PathBuf};

use quorate_base::durable::{self, PendingDir};
use quorate_base::error::{AppError, OutOfSpace};
use quorate_base::host;
use quorate_base::job::JobControl;
use quorate_base::version::EtcdVersion;
use quorate_recovery::build;
use quorate_recovery::build::{BuiltDataDir, DataDirSpec};
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::verify::VerifyError;

use crate::cli::etcd_snapshot::context::{DownloadedSnapshot, SnapshotContext};
use crate::cli::etcd_snapshot::output_dir::OutputDir;
use crate::cli::progress::ProgressDisplay;
use crate::cli::{interrupt, output};

/// An open snapshot, and the directory in which data directories are to be built from it.
pub(super) struct DataDirBuilder {
    pub(super) snapshot: SnapshotFile,
    pub(super) source: DownloadedSnapshot,
    output: OutputDir,
}

impl DataDirBuilder {
    /// Checks the output directory `out`, and opens the snapshot `named`. Rejects a snapshot without a trailing hash
    /// unless `skip_hash` is set.
    pub(super) fn open(context: &SnapshotContext, named: &str, out: &Path, skip_hash: bool) -> Result<Self, AppError> {
        let output = OutputDir::check(out)?;
        let source = context.fetch_for_restore(named, &output.draft)?;
        let snapshot = source.open()?;
        if snapshot.trailer.is_none() && !skip_hash {
            return source.record_if_corrupt(Err(VerifyError::NoHash(snapshot.path)));
        }
        Ok(Self { snapshot, source, output })
    }

    /// Returns the etcd version to build for, which is `requested` or else the version that wrote the snapshot.
    pub(super) fn target_version(&self, requested: Option<EtcdVersion>) -> Result<EtcdVersion, AppError> {
        requested.map_or_else(|| self.source.record_if_corrupt(build::etcd_version_of(&self.snapshot)), Ok)
    }

    /// Checks that `count` data directories fit on the disk, and creates the hidden directory to build them in.
    pub(super) fn create_draft(&self, count: u64) -> Result<PendingDir, AppError> {
        let parent = self.output.staging_parent();
        let needed = (self.snapshot.database_size + build::EXTRA_BYTES) * count;
        let remedy = "free some space there, or choose another directory";
        OutOfSpace::check("the restored data", needed, host::free_bytes(parent), parent, remedy)?;
        let draft = durable::create_pending_dir(&self.output.draft)?;
        interrupt::remove_on_interrupt(draft.path());
        Ok(draft)
    }

    /// Builds one data directory, in `subdirectory` of `draft` or else in `draft` itself.
    pub(super) fn build(
        &self,
        draft: &PendingDir,
        subdirectory: Option<&str>,
        spec: &DataDirSpec,
    ) -> Result<BuiltDataDir, AppError> {
        // Access the directory through its file descriptor, so that the owner of the output directory cannot redirect
        // the writes elsewhere.
        let root = draft.proc_path();
        let dir: PathBuf = subdirectory.map_or_else(|| root.clone(), |name| root.join(name));
        let label = subdirectory.map_or_else(|| "building".to_owned(), |name| format!("building {name}"));
        let mut progress = ProgressDisplay::new(&label);
        let notify = &mut |done, all| progress.set(done, all);
        let built = build::build(&self.snapshot, &dir, spec, &JobControl::default(), notify);
        drop(progress);
        let held = root.display().to_string();
        let shown = draft.path().display().to_string();
        Ok(self.source.record_if_corrupt(built).map_err(|failure| failure.to_report().renamed(&held, &shown))?)
    }

    /// Moves `entries` from `draft` to the output directory, in order. Then prints `summary`, followed by a warning for
    /// each way in which `built` differs from the snapshot.
    pub(super) fn publish(
        &self,
        draft: PendingDir,
        entries: &[&str],
        built: &BuiltDataDir,
        summary: &str,
    ) -> Result<(), AppError> {
        self.output.publish(draft, entries)?;
        output::print_stdout(summary)?;
        let alarms = (!built.cleared_alarms.is_empty())
            .then(|| format!("cleared these alarms in the restored data: {}", built.cleared_alarms.join(", ")));
        for warning in [built.dropped.note(), built.note.clone(), alarms].into_iter().flatten() {
            output::print_note(&format!("quorate: {warning}\n"));
        }
        Ok(())
    }
}
