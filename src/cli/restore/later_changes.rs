//! Looks at the changes after the restored moment: which keys they affect, and whether this server's archive has missed
//! some from before the requested time.

use std::time::Duration;

use quorate_base::error::AppError;
use quorate_plan::archive::prefixes::PrefixSummary;
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::archive::recent::LaterChanges;
use quorate_snapshot::fetch::BackupOrigin;
use serde::Serialize;

use super::context::RestoreContext;
use super::source::RequestedData;
use crate::cli::etcd_snapshot::context::{SnapshotContext, StoreSelection};
use crate::cli::key_argument::shortened_key;
use crate::cli::other_archives::{self, ArchiveEndsEarly};
use crate::cli::output::{self, plural};
use crate::cli::request::block_on;

/// How long a plan may be delayed to name the prefixes.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PREFIXES: usize = 8;

/// The changes that a restore discards.
#[derive(Debug, Serialize)]
pub(super) struct DiscardedChanges {
    prefixes: Vec<PrefixChanges>,
    /// False if there may be changes under further prefixes.
    complete: bool,
}

#[derive(Debug, Serialize)]
struct PrefixChanges {
    prefix: String,
    changes: u64,
}

impl DiscardedChanges {
    /// Returns the discarded changes, if the archive shows any. It never fails, because the plan is complete without
    /// them.
    pub(super) fn find(context: &RestoreContext<'_>, origin: &BackupOrigin) -> Option<Self> {
        let (revision, cluster_id) = (origin.shared_revision.or(origin.revision)?, origin.cluster_id.as_ref()?);
        let stores = SnapshotContext::load(&context.config, &context.given, None).ok()?;
        let locator = stores.locator(StoreSelection { local: !context.access.is_bucket_only });
        let search = async {
            stores.flush_archive().await;
            let mut reader = ArchiveReader::open(&locator).await.ok()?;
            reader.catalog.choice.chosen()?.past.iter().find(|timeline| timeline.cluster_id == *cluster_id)?;
            Box::pin(reader.changes_after(revision, SEARCH_TIMEOUT)).await.ok()
        };
        let found = block_on(async { tokio::time::timeout(2 * SEARCH_TIMEOUT, Box::pin(search)).await });
        let LaterChanges { prefixes, is_complete } = found.ok()?.ok()??;
        let PrefixSummary { prefixes, other_changes } = prefixes.summarize(MAX_PREFIXES);
        let prefixes: Vec<_> = prefixes
            .into_iter()
            .map(|(prefix, changes)| PrefixChanges { prefix: shortened_key(&prefix), changes })
            .collect();
        (!prefixes.is_empty()).then_some(Self { prefixes, complete: is_complete && other_changes == 0 })
    }

    pub(super) fn to_text(&self) -> String {
        let describe = |one: &PrefixChanges| {
            format!("{} under {}", plural(usize::try_from(one.changes).unwrap_or(usize::MAX), "change"), one.prefix)
        };
        format!(
            "{}{}. To undo only some of them, use `quorate revert` or `quorate undelete` instead",
            self.prefixes.iter().map(describe).collect::<Vec<_>>().join(", "),
            if self.complete { "" } else { ", and possibly others" }
        )
    }
}

/// With `--accept-loss`, replaces a time whose data may be outdated by its revision, which is never refused.
pub(super) fn accept_uncertain_time(context: &mut RestoreContext<'_>) -> Result<(), AppError> {
    let Some(moment) = context.data.moment().filter(|_| context.args.accept_loss) else { return Ok(()) };
    let stores = SnapshotContext::load(&context.config, &context.given, None)?;
    let locator = stores.locator(StoreSelection::default());
    let accepted = block_on(async {
        let resolved = locator.resolve(&moment.to_string(), stores.flush_archive()).await.ok()?;
        Some((resolved.provenance(&locator).await.uncertain?, resolved.name()))
    })?;
    if let Some((doubt, revision)) = accepted {
        output::print_stderr(&format!("quorate: warning: {}\n", doubt.message));
        context.data = RequestedData::Named(revision);
    }
    Ok(())
}

/// Fails if the requested time is after the end of this server's archive, and another server has more from before it.
pub(super) fn check_end(context: &RestoreContext<'_>, origin: &BackupOrigin) -> Result<(), AppError> {
    let is_checked = origin.is_past_end && !context.args.accept_loss && !context.args.copy;
    let (Some(moment), Some(cluster_id), Some(revision), true) =
        (context.data.moment(), &origin.cluster_id, origin.revision, is_checked)
    else {
        return Ok(());
    };
    let servers = block_on(other_archives::servers_beyond(&context.config.data(), &moment, cluster_id, revision))?;
    if servers.is_empty() { Ok(()) } else { Err(ArchiveEndsEarly { revision, flag: "--accept-loss" }.into()) }
}
