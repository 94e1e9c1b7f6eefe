//! Implements `quorate etcd-snapshot export`, which writes a snapshot in etcd's own format for other tools to restore.

use std::ops::ControlFlow;
use std::path::PathBuf;

use quorate_base::durable::{PRIVATE_FILE_MODE, PathContext as _, PendingFile};
use quorate_base::error::{AppError, AppExitCode, OutOfSpace, diagnostic};
use quorate_base::text::{escape_control, format_bytes};
use quorate_base::{durable, host, shell};
use quorate_snapshot::file::TRAILER_BYTES;
use quorate_snapshot::verify::{self, VerifyError, VerifyOptions};

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::output;
use crate::cli::progress::ProgressDisplay;

/// Write a snapshot as a plain file that k3s, RKE2, Talos or etcdutl can restore
///
/// The snapshot is downloaded, decrypted and decompressed if necessary, and the new file is verified.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot export latest ./snapshot.db
  quorate etcd-snapshot export s3://backups/prod/latest ./snapshot.db")]
pub(super) struct ExportArgs {
    /// Snapshot name, `latest`, base name, path (anything with a /), `s3://BUCKET/KEY`, or a moment such as `@-15m`
    #[arg(value_name = "SNAPSHOT")]
    snapshot: String,
    /// File to write. It must not exist yet
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

#[derive(Debug, thiserror::Error)]
#[error("{} already exists", .0.display())]
struct FileExists(PathBuf);

diagnostic!(FileExists => PathInTheWay("choose another file name, or move that file away"));

pub(super) fn run(context: &SnapshotContext, args: &ExportArgs) -> Result<AppExitCode, AppError> {
    let out = std::path::absolute(&args.file).on("resolve", &args.file)?;
    if out.symlink_metadata().is_ok() {
        return Err(FileExists(out).into());
    }
    let Some(dir) = out.parent() else {
        return Err(FileExists(out).into());
    };

    let label = out.file_name().unwrap_or_default().to_string_lossy();
    let _ = durable::sweep_named(dir, &label);

    let got = context.fetch_for_export(&args.snapshot, &out)?;
    let snapshot = got.open()?;
    if snapshot.trailer.is_none() {
        return got.record_if_corrupt(Err(VerifyError::NoHash(snapshot.path)));
    }

    let size = snapshot.database_size + TRAILER_BYTES;
    OutOfSpace::check("the exported snapshot", size, host::free_bytes(dir), dir, "free some space there")?;

    let (draft, file) = PendingFile::create(dir, &label, PRIVATE_FILE_MODE)?;
    let mut progress = ProgressDisplay::new("exporting");
    durable::copy(&snapshot.database, &file, &mut |done| progress.set(done, size)).on("write", &out)?;
    durable::sync(&file, &out)?;

    let verified = verify::verify(draft.path(), VerifyOptions::default(), &mut |_, _| ControlFlow::Continue(()));
    drop(progress);
    let draft_path = draft.path().display().to_string();
    let verified =
        got.record_if_corrupt(verified).map_err(|failure| failure.to_report().renamed(&draft_path, &got.shown))?;

    if draft.publish(&out)?.is_some() {
        return Err(FileExists(out).into());
    }

    let path = escape_control(&shell::quote_path(&out));
    let inspection = &verified.inspection;
    output::print_result(&format!("{path}: {}, revision {}, verified\n", format_bytes(size), inspection.revision))?;

    if snapshot.is_encrypted {
        output::print_note("quorate: this file is not encrypted, so delete it once you no longer need it\n");
    }
    if inspection.is_empty() {
        output::print_stderr("quorate: warning: this snapshot has no keys, so restoring it would empty the cluster\n");
    }
    if inspection.needs_repair() {
        output::print_stderr(
            "quorate: warning: this snapshot has a branch page with a single child, which can make etcd panic. Only \
             `quorate etcd-snapshot restore` repairs it\n",
        );
    }

    let own = match context.config.external {
        Some(_) => format!("quorate etcd-snapshot restore {path} --members-out ./restored"),
        // The flags name the source of the data, which the server that restores it must not inherit.
        None if !context.config.data().etcd_member().exists() => {
            quorate_base::error::verbatim(&format!("quorate restore {path}"))
        }
        None => format!("quorate restore {path}"),
    };
    output::print_note(&format!(
        "The file is not encrypted. Restore it with the tool that manages your etcd:\n  \
         {own}\n  \
         k3s server --cluster-reset --etcd-s3=false --cluster-reset-restore-path={path}\n  \
         rke2 server --cluster-reset --etcd-s3=false --cluster-reset-restore-path={path}\n  \
         talosctl -n NODE bootstrap --recover-from={path}\n  \
         etcdutl snapshot restore {path} --data-dir DIR\n\
         k3s and RKE2 also need the cluster's original token, which is not in the snapshot.\n"
    ));
    Ok(AppExitCode::Done)
}
