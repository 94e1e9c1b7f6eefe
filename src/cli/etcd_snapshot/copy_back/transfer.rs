//! The steps that `copy-back`, `undelete` and `revert` share: opening the source, connecting to etcd, and writing the
//! keys.

use std::ops::ControlFlow;

use quorate_api::copy_back::CopyBackSummary;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::text::format_bytes;
use quorate_config::Config;
use quorate_config::external::ExternalEtcdConfig;
use quorate_plan::defrag::packed_size;
use quorate_plan::health::is_near_quota;
use quorate_recovery::copy_back::KeysToWrite;
use quorate_recovery::copy_back::writer::{CopyDestination, KeyRequestFailed, KeyWriter, REQUEST_TIMEOUT};
use quorate_snapshot::browse::ValueSource;
use quorate_snapshot::file::{self, SnapshotFile};
use quorate_snapshot::verify::{self, VerifyOptions};

use crate::cli::etcd_snapshot::browse::browse_error;
use crate::cli::etcd_snapshot::context::{DownloadedSnapshot, SnapshotContext};
use crate::cli::output::{self, plural};
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::runtime;
use crate::cli::{interrupt, status};

/// The reasons why a copy has ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum IncompleteCopy {
    #[error("interrupted: {done}")]
    Interrupted { done: String, again: String },
    #[error("some keys were not copied back: {done}")]
    Failed { done: String, again: String, source: KeyRequestFailed },
    #[error("these keys exceed etcd's request size limit: {keys}; {done}")]
    TooLarge { keys: String, done: String, again: String },
}

diagnostic! { IncompleteCopy {
    Self::Interrupted { again, .. } => Cancelled("copy the remaining keys: {again}"),
    Self::Failed { source, again, .. } => (source)("{}; then copy the remaining keys: {again}", source.next_step().unwrap_or_default()),
    Self::TooLarge { again, .. } => EtcdRequestFailed("restart etcd with a larger `max-request-bytes` (set it in etcd-arg), then run: {again}"),
}}

/// Fetches and verifies a snapshot or a moment, so that no damaged data is written. The first value must be kept alive,
/// because dropping it deletes a downloaded file.
pub(super) fn open_verified(
    context: &SnapshotContext,
    named: &str,
) -> Result<(DownloadedSnapshot, SnapshotFile), AppError> {
    let got = context.fetch_for_copy(named)?;
    let mut progress = ProgressDisplay::new("verifying the snapshot");
    // Do not require a checksum, because a raw copy of a database has none.
    got.record_if_corrupt(verify::verify(&got.path, VerifyOptions { skip_hash: true }, &mut |done, all| {
        progress.set(done, all);
        ControlFlow::Continue(())
    }))?;
    let snapshot = file::open(&got.path)?;
    Ok((got, snapshot))
}

pub(super) fn destination(config: &Config, external: Option<ExternalEtcdConfig>) -> Result<CopyDestination, AppError> {
    Ok(match external {
        Some(etcd) => CopyDestination::External(etcd),
        // Get the endpoints from the running server and not from the configuration, so that the keys cannot be written
        // to an unrelated etcd.
        None => CopyDestination::Own(runtime()?.block_on(status::fetch(&config.data(), REQUEST_TIMEOUT))?.client_urls),
    })
}

/// Says where the keys go, if that is an external etcd. Returns whether it has said anything.
pub(super) fn warn_if_external(writer: &KeyWriter<'_>, wanted: &KeysToWrite) -> bool {
    let written = || wanted.keys.keys().chain(wanted.surplus.keys());
    let Some(cluster) = writer.external_cluster.as_ref().filter(|_| written().next().is_some()) else { return false };
    let keys = plural(written().count(), "key");
    output::print_stderr(&format!("quorate: copying {keys} to {cluster}, which quorate does not run\n"));
    if written().any(|key| key.starts_with(b"/registry/")) {
        output::print_stderr(
            "quorate: this bypasses Kubernetes' admission control, and objects whose owner is gone will be garbage \
             collected again\n",
        );
    }
    true
}

/// Warns if the keys may not fit in the quota, because a full database rejects the writes of all clients.
pub(super) fn warn_if_too_large(config: &Config, writer: &mut KeyWriter<'_>, wanted: &KeysToWrite) {
    /// A smaller copy is no greater risk than any other write.
    const MIN_CHECKED_BYTES: u64 = 1 << 20;
    let mut planned = CopyBackSummary::default();
    wanted.count_dry_run(&mut planned);
    let key_bytes: usize = wanted.keys.keys().map(Vec::len).sum();
    let needed = packed_size(wanted.keys.len() as u64, planned.bytes + key_bytes as u64);
    let Some(first) = wanted.keys.keys().next().filter(|_| needed >= MIN_CHECKED_BYTES) else { return };
    let status =
        runtime().ok().and_then(|runtime| runtime.block_on(status::fetch(&config.data(), REQUEST_TIMEOUT)).ok());
    let Some(member) = status.and_then(|status| status.member) else { return };
    let in_use = member.db_in_use.unsigned_abs();
    // The keys may go to another cluster than the local server's.
    if is_near_quota(in_use + needed, member.db_quota)
        && writer.head(first).is_ok_and(|head| head.cluster_id == member.cluster_id)
    {
        output::print_stderr(&format!(
            "quorate: warning: these keys need about {}, and {} of the quota is left. If the database fills, etcd \
             rejects all writes. To see how to make room, run: {}\n",
            format_bytes(needed),
            format_bytes(member.db_quota.saturating_sub(in_use)),
            config.invocation.command("space")
        ));
    }
}

/// Writes the keys, and counts them in `summary`. If some are not written, the inner error says why, and suggests the
/// command `again`.
pub(super) fn write_keys(
    values: &dyn ValueSource,
    wanted: &KeysToWrite,
    writer: &mut KeyWriter<'_>,
    job: &JobControl,
    summary: &mut CopyBackSummary,
    again: String,
) -> Result<Result<(), IncompleteCopy>, AppError> {
    // From here on, the first signal stops the copy after the current transaction, so that the counts are exact.
    interrupt::set_message(&format!("some keys were written; to write the rest, run: {again}"));
    interrupt::cancel_on_first_signal(job);
    let (mut progress, namespaces) = (ProgressDisplay::new("copying keys back"), summary.namespaces.clone());
    let written = wanted.write(values, &namespaces, writer, job, summary, &mut |done, all| progress.set(done, all));
    drop(progress);
    let failure = written.map_err(browse_error(values.path()))?;
    let (finished, done) = (summary.finished_keys(), summary.to_text());
    summary.complete = finished == summary.keys;
    Ok(match failure {
        _ if summary.complete => Ok(()),
        Some(source) => Err(IncompleteCopy::Failed { done, again, source }),
        None if finished + summary.too_large.len() == summary.keys => {
            Err(IncompleteCopy::TooLarge { keys: summary.too_large.join(", "), done, again })
        }
        None => Err(IncompleteCopy::Interrupted { done, again }),
    })
}
