//! Implements `quorate etcd-snapshot export`, which writes a snapshot in etcd's own format for other tools to restore.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use quorate_base::durable::{PRIVATE_FILE_MODE, PathContext as _, PendingFile};
use quorate_base::error::{AppError, AppExitCode, ErrorReport, OutOfSpace, diagnostic};
use quorate_base::text::{escape_control, format_bytes};
use quorate_base::{clock, durable, host, shell};
use quorate_plan::restore::hazards::{RestoreTarget, RestoredContents};
use quorate_plan::revision::RevisionBump;
use quorate_recovery::build::DroppedLeases;
use quorate_recovery::bumped_snapshot::{SnapshotBump, bump_copy, finish_snapshot};
use quorate_recovery::review;
use quorate_snapshot::file::TRAILER_BYTES;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::verify::{self, VerifyError, VerifyOptions};

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::etcd_snapshot::restore_build::{print_source, write_host_files_beside};
use crate::cli::output;
use crate::cli::progress::ProgressDisplay;

/// Write a snapshot as a plain file that k3s, RKE2, Talos or etcdutl can restore
///
/// The snapshot is downloaded, decrypted and decompressed if necessary, and the new file is verified. Like any
/// etcd snapshot, it can contain deleted and overwritten values. The export of a moment, such as `@latest`, has none.
///
/// Those tools restore the snapshot's old revision, so clients that watch keys would miss changes. Add --bump-revision
/// if the file will replace the data of a cluster. Any host files are then written to FILE.host-files.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot export latest ./snapshot.db
  quorate etcd-snapshot export s3://backups/prod/ ./snapshot.db --bump-revision")]
pub(super) struct ExportArgs {
    /// Snapshot name, `latest`, base name, path (anything with a /), `s3://BUCKET/KEY`, a moment such as `@-15m`, or a
    /// folder such as `s3://BUCKET/FOLDER/`
    #[arg(value_name = "SNAPSHOT")]
    snapshot: String,
    /// File to write. It must not exist yet
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Raise the revision above every earlier revision, and drop the leases, as `quorate restore` does
    #[arg(long)]
    bump_revision: bool,
    /// With --bump-revision, keep the leases and their keys
    #[arg(long, requires = "bump_revision")]
    keep_leases: bool,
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

    let got = context.fetch_for_export(&args.snapshot, &out, args.bump_revision)?;
    let mut snapshot = got.open()?;
    if snapshot.trailer.is_none() && got.is_temporary() {
        // etcd has just read this database from a data directory, where it has no checksum.
        finish_snapshot(&durable::open_read_write(&got.path)?, &got.path, Path::new(&got.shown))?;
        snapshot = got.open()?;
    }
    if snapshot.trailer.is_none() {
        let next = "if the file is a raw copy of member/snap/db, export its data directory instead";
        let failure = ErrorReport::of(&VerifyError::NoHash(snapshot.path)).with_next(next.to_owned());
        return got.record_if_corrupt(Err(failure));
    }

    let review = context.review(&got, &snapshot, RestoreTarget::File)?;

    let size = snapshot.database_size + TRAILER_BYTES;
    OutOfSpace::check("the exported snapshot", size, host::free_bytes(dir), dir, "free some space there")?;

    let (draft, file) = PendingFile::create(dir, &label, PRIVATE_FILE_MODE)?;
    let mut progress = ProgressDisplay::new("exporting");
    durable::copy(&snapshot.database, &file, &mut |done| progress.set(done, size)).on("write", &out)?;
    durable::sync(&file, &out)?;

    // Verify the copy before any edit, because a new checksum would hide that the source is damaged.
    let draft_path = draft.path().display().to_string();
    let mut summary = got
        .record_if_corrupt(summary_of(draft.path()))
        .map_err(|failure| failure.to_report().renamed(&draft_path, &got.shown))?;

    let mut dropped = DroppedLeases::default();
    if args.bump_revision {
        let bump = RevisionBump::choose(None, 0, clock::now());
        let how = SnapshotBump { revision: summary.revision, bump, keeps_leases: args.keep_leases };
        dropped = bump_copy(&snapshot, &durable::open_read_write(draft.path())?, &out, how)?;
        summary = summary_of(draft.path())?;
    }
    drop(progress);

    let size = file.metadata().on("stat", &out)?.len();
    if draft.publish(&out)?.is_some() {
        return Err(FileExists(out).into());
    }

    let predicted = review::predicted_contents(&summary, dropped, None)?;
    let contents = RestoredContents { keeps_revision: !args.bump_revision, ..predicted };
    let mut notes = got.all_notes(&review, &contents);
    let mut host_files = None;
    if args.bump_revision {
        host_files = write_host_files_beside(&context.config, &got, &out, &mut notes)?;
    }
    print_source(&got.reviewed_origin(&review), notes);

    let path = escape_control(&shell::quote_path(&out));
    output::print_result(&format!("{path}: {}, revision {}, verified\n", format_bytes(size), summary.revision))?;
    print_file_warnings(&summary, snapshot.is_encrypted);

    let steps = if args.bump_revision {
        distribution_steps(&path, host_files.is_some())
    } else {
        restore_steps(context, &path)
    };
    output::print_note(&steps);
    if let Some(written) = host_files {
        output::print_note(&format!("\n{}", written.steps));
    }
    Ok(AppExitCode::Done)
}

fn summary_of(path: &Path) -> Result<DatabaseSummary, VerifyError> {
    Ok(verify::verify(path, VerifyOptions::default(), &mut |_, _| ControlFlow::Continue(()))?.inspection)
}

fn print_file_warnings(inspection: &DatabaseSummary, was_encrypted: bool) {
    if was_encrypted {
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
}

/// Says how to restore the bumped file at `path` with the commands of a Kubernetes distribution.
fn distribution_steps(path: &str, has_host_files: bool) -> String {
    let new_machines = if has_host_files {
        "Then follow the steps for the host files below, also on surviving servers."
    } else {
        "New machines need the configuration and server/token from your own\n     backup, because they are not in the \
         snapshot."
    };
    format!(
        "To restore the file with k3s:\n  \
         1. Stop the service on ALL servers.\n     \
         {new_machines}\n  \
         2. On one server, remove the option `server` from the configuration and the\n     \
         service. Run this there with the service's flags, and then start the service:\n       \
         K3S_TOKEN=$(cat /var/lib/rancher/k3s/server/token) \
         k3s server --cluster-reset --etcd-s3=false --cluster-reset-restore-path={path}\n  \
         3. On each other server, move /var/lib/rancher/k3s/server/db aside, make sure\n     \
         that `server` leads to the restored server, and start the service.\n\
         With RKE2, replace k3s with rke2 in the paths, and run this in step 2:\n       \
         RKE2_TOKEN=$(cat /var/lib/rancher/rke2/server/token) \
         rke2 server --cluster-reset --etcd-s3=false --cluster-reset-restore-path={path}\n\
         With Talos, wipe etcd on ALL control plane nodes, and then bootstrap one of them:\n       \
         talosctl -n NODE reset --graceful=false --reboot --system-labels-to-wipe=EPHEMERAL\n       \
         talosctl -n NODE bootstrap --recover-from={path}\n\
         Afterwards, run `quorate status` where quorate backs up this etcd. It may report\n\
         etcd-went-back, because it cannot tell this restore from an accident. Run the\n\
         last command in its advice, which accepts the loss, and then run `quorate backup`.\n"
    )
}

/// Says how to restore the file at `path`, whose revision has not been bumped.
fn restore_steps(context: &SnapshotContext, path: &str) -> String {
    let own = match context.config.external {
        Some(_) => format!("quorate etcd-snapshot restore {path} --members-out ./restored"),
        // The flags name the source of the data, which the server that restores it must not inherit.
        None if !context.config.data().etcd_member().exists() => {
            quorate_base::error::verbatim(&format!("quorate restore {path}"))
        }
        None => format!("quorate restore {path}"),
    };
    format!(
        "Restore the file with the tool that manages your etcd:\n  \
         {own}\n  \
         etcdutl snapshot restore {path} --data-dir DIR\n\
         For k3s, RKE2 or Talos, export it again with --bump-revision, which also prints their steps.\n"
    )
}
