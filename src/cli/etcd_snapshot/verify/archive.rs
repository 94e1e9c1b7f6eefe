//! Implements `verify --changes`, which reads every segment of the archive and reproduces a snapshot from them.
//! Without a key for an encrypted archive, it checks the hashes and the signatures.

use quorate_base::error::{AppError, AppExitCode, ErrorCode};
use quorate_base::job::JobControl;
use quorate_base::text::escape_control;
use quorate_snapshot::archive::check::{CheckedSignatures, ReproducedSnapshot};
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::archive::restore::{ReplayHistory, ReplayOptions};
use serde::Serialize;

use crate::cli::etcd_snapshot::context::{SnapshotContext, temporary_dir};
use crate::cli::etcd_snapshot::verify::outcome::VerifyArgs;
use crate::cli::output;
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::block_on;

/// The result in JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct ArchiveItem {
    status: &'static str,
    segments: usize,
    gaps: usize,
    /// False if no key here opens some of the files, so that only their hashes and signatures were checked.
    opened: bool,
    signatures: CheckedSignatures,
    reproduced: Option<ReproducedSnapshot>,
}

impl ArchiveItem {
    fn summary(&self) -> String {
        let replay = match &self.reproduced {
            Some(ReproducedSnapshot { from_revision, revision, snapshot, .. }) => {
                format!("revisions {from_revision} to {revision} give the same HashKV as {}", escape_control(snapshot))
            }
            None if self.opened => "not tested, because the archive does not span two snapshots yet".to_owned(),
            None => "not tested; to check the contents too, add --identity FILE".to_owned(),
        };
        let CheckedSignatures { valid, unconfirmed, ignored } = self.signatures;
        let doubts = [(unconfirmed, "not confirmed"), (ignored, "ignored")].into_iter().filter(|(count, _)| *count > 0);
        let signatures = doubts.fold(format!("{valid} valid"), |all, (count, what)| format!("{all}, {count} {what}"));
        let segments = output::plural(self.segments, "segment");
        let gaps = output::plural(self.gaps, "gap");
        let verdict = if self.opened { "good" } else { "intact, not opened" };
        format!("the archive is {verdict}: {segments}, {gaps}\n  signatures  {signatures}\n  replay      {replay}\n")
    }
}

pub(super) fn run(context: &SnapshotContext, args: &VerifyArgs) -> Result<AppExitCode, AppError> {
    let dir = temporary_dir(None)?;
    let item = block_on(async {
        context.flush_archive().await;
        let mut reader = ArchiveReader::open(&context.locator(args.which)).await?;
        reader.catalog.require_all_stores()?;

        let mut bar = ProgressDisplay::new("verifying the archive");
        let checked = async {
            let outline = reader.own_outline().await?;
            let size = outline.segments.iter().map(|segment| segment.size).sum();
            let segments = reader.check_segments(size, &mut |done, all| bar.set(done, all)).await?;
            let outline = if segments.has_pruned { reader.own_outline().await? } else { outline };
            Ok::<_, AppError>((segments, outline))
        };
        let checked = checked.await;
        for file in reader.ignored() {
            output::print_stderr(&format!("quorate: warning: {file}\n"));
        }
        let (segments, outline) = checked?;

        let mut opened = !reader.check_unopened_bases().await? && segments.unopened == 0;
        let history = ReplayHistory::default();
        let job = JobControl::default();
        let options = ReplayOptions::new(dir.path().to_path_buf(), history, job);
        let reproduced =
            match reader.reproduce_snapshot(&options, &mut |done, all| bar.set_step("replaying", done, all)).await {
                Err(failure) if failure.code() == ErrorCode::SnapshotKeyMissing => {
                    opened = false;
                    None
                }
                reproduced => reproduced?,
            };

        let gaps = reader.check_each_store(&outline)?;
        Ok::<_, AppError>(ArchiveItem {
            status: "good",
            segments: segments.count,
            gaps,
            opened,
            signatures: segments.signatures,
            reproduced,
        })
    })??;

    if !output::print_structured(&item, args.output)? {
        output::print_stdout(&item.summary())?;
    }
    Ok(AppExitCode::Done)
}
