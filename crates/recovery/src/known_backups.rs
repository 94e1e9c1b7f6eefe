//! Finds the cluster's newest backup, for a start without data and for messages that recommend a restore.
//!
//! This only lists backups, and never verifies or downloads them. If S3 fails or times out, the failure is reported and
//! is never mistaken for an empty bucket.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::error::{ActionCondition, Advice, AppError, ErrorReport, diagnostic};
use quorate_base::text::{escape_control, format_ago};
use quorate_base::{clock, log_failure, shell};
use quorate_config::Config;
use quorate_etcd::cluster::record_file;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::history::record::RecordReason;
use quorate_plan::initial_backup::InitialBackup;
use quorate_plan::snapshot_owner::SnapshotOwner;
use quorate_plan::start::restore_or_create;
use quorate_plan::start::{KnownSnapshot, StartRefusal};
use quorate_snapshot::archive::reader::ArchiveFreshness;
use quorate_snapshot::catalog::{Catalog, served};
use quorate_snapshot::list::SnapshotStatus;
use quorate_snapshot::store::locate::{SearchScope, SnapshotLocator, with_rke1_dirs};
use quorate_snapshot::store::select::{self, log_notice};

use crate::{build, record_in_use, retired};

/// Timeout for listing the backups in S3.
const S3_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error("object storage did not respond within {} s", .0.as_secs())]
pub struct StoreTimeout(pub Duration);

diagnostic!(StoreTimeout => S3Timeout("check the connection to S3: quorate etcd-snapshot s3-check"));

/// The result of searching for the cluster's newest backup.
#[derive(Debug, Default)]
pub struct KnownSnapshots {
    /// The newest snapshot or moment that is not known to be damaged.
    pub newest: Option<KnownSnapshot>,
    /// The error from listing S3, if that failed. The bucket may then contain a newer backup.
    pub unseen: Option<AppError>,
    /// Describes each history, if the operator has to choose between several.
    candidates: Vec<String>,
    /// Describes the timeline of `newest`, if there is only one history.
    source: Option<String>,
}

impl KnownSnapshots {
    /// Returns the newest backup, unless the operator has to choose between several histories.
    #[must_use]
    pub(crate) fn only(self) -> Option<KnownSnapshot> {
        if self.candidates.is_empty() { self.newest } else { None }
    }

    /// Adds what the search has passed over to a refusal that recommends its result.
    pub fn explain(&self, refusal: &StartRefusal, config: &Config) -> ErrorReport {
        let mut report = ErrorReport::of(refusal);
        if !matches!(
            refusal,
            StartRefusal::DataLost { .. }
                | StartRefusal::SnapshotsExist { .. }
                | StartRefusal::DataIncomplete { database: None, .. }
        ) {
            return report;
        }

        if let Some(failure) = &self.unseen {
            let why = failure.to_report().message;
            report.because.push(format!("the bucket may have newer backups, but cannot be listed: {why}"));
        }

        if matches!(refusal, StartRefusal::SnapshotsExist { .. })
            && let Some(wanted) = &config.restore_if_new
            && let Err(why) = wanted.to_restore(self.newest.as_ref(), config.cluster_init)
        {
            report.because.push(why.to_string());
        }
        report.because.extend(self.source.iter().map(|source| format!("the newest backup is from {source}")));

        if let Some(newest) = &self.newest
            && config.shared.is_some()
        {
            let introduction = format!(
                "check that datastore-endpoint names the right database. If its data is lost, the newest backup is \
                 {newest}. Restore it on one server only, and then start all servers"
            );
            report = report.with_next(restore_or_create(&introduction, newest, &config.invocation));
        }

        if !self.candidates.is_empty() {
            report.because.extend(self.candidates.iter().cloned());
            let list = config.invocation.action(&["backups"]);
            let restore = config.invocation.restore("NAME");
            let create = config.invocation.server_action(&["--new-cluster"]).when(ActionCondition::LossAccepted);
            let text = format!(
                "check that the data disk is mounted. There are backups of several timelines, so list them: {list}. \
                 Restore the newest state of the right timeline by its name: {restore}; or create an empty cluster: \
                 {create}"
            );
            report = report.with_next(Advice::new(text, [list, create]));
        }

        report
    }
}

/// Returns the locator with which a stopped server looks for backups.
pub(crate) fn locator(config: &Config, data: &DataDir) -> SnapshotLocator {
    let stored = record_file::load(data).ok().flatten();
    let followed = stored.and_then(|stored| record_in_use::followed(data, &stored));

    SnapshotLocator {
        dirs: with_rke1_dirs(config.snapshot.place(data)),
        s3: config.snapshot.s3.clone(),
        provider: None,
        owner: record_file::snapshot_owner(data, &config.node_name, followed.map(|record| record.identity())),
        whose: SearchScope::ServerElseCluster(config.token.clone()),
        data: data.clone(),
        notify: log_notice,
    }
}

/// Returns a locator for the stores that this server writes to. It leaves out a directory that cannot be listed.
async fn own_stores(config: &Config, data: &DataDir) -> SnapshotLocator {
    let mut locator = SnapshotLocator { dirs: vec![config.snapshot.place(data)], ..locator(config, data) };
    if let Err(failure) = locator.local_catalog().await {
        log_failure!(warn, failure.to_report(), "cannot list the backups on this server");
        locator.dirs.clear();
    }
    locator
}

/// Searches for the newest backup on this node, and in S3 if uploads are enabled.
pub async fn newest(config: &Config, data: &DataDir) -> KnownSnapshots {
    let locator = own_stores(config, data).await;
    let listed = tokio::time::timeout(S3_TIMEOUT, locator.catalog()).await;
    let (unseen, catalog) = match listed.unwrap_or_else(|_| Err(StoreTimeout(S3_TIMEOUT).into())) {
        Ok(catalog) => (catalog.require_all_stores().err(), Some(catalog)),
        Err(failure) => (Some(failure), locator.local_catalog().await.ok()),
    };
    let Some(catalog) = catalog else { return KnownSnapshots { unseen, ..KnownSnapshots::default() } };

    let mut histories = catalog.graph.recoverable(&catalog.viewer);
    let mut left = served::load(data).left;
    // An import cannot hide anything of a cluster that was never used.
    if matches!(config.restore_if_new, Some(InitialBackup::Named(_))) {
        left.extend(unused_clusters(&catalog).await);
        if histories.iter().all(|history| left.contains(&history.head.cluster_id)) {
            histories = catalog.graph.histories();
            histories.retain(|history| catalog.graph.may_own(&catalog.viewer, history));
        }
    }
    histories.retain(|history| !left.contains(&history.head.cluster_id));
    let doubtful = histories.iter().find_map(|history| catalog.doubtful_advice(history));
    histories.retain(|history| catalog.newest(history).is_some());

    let newest = histories
        .first()
        .and_then(|history| catalog.advice(history))
        .or(doubtful)
        .or_else(|| newest_unplaced(&catalog, &locator.owner, &left));

    let candidates: Vec<String> = if histories.len() > 1 {
        histories.iter().map(|history| catalog.describe_history(history)).collect()
    } else {
        Vec::new()
    };
    let only = if let [history] = &histories[..] { catalog.newest(history) } else { None };
    let source = only.map(|newest| catalog.describe_timeline(&newest.point.timeline));
    KnownSnapshots { newest, unseen, candidates, source }
}

/// Returns the IDs of the clusters that have backups, but were never used.
async fn unused_clusters(catalog: &Catalog) -> BTreeSet<String> {
    let mut unused = BTreeSet::new();
    for history in catalog.graph.histories() {
        if catalog.is_unused(&history).await {
            unused.insert(history.head.cluster_id);
        }
    }
    unused
}

#[derive(Debug, thiserror::Error)]
#[error("the newest backup is of a cluster that was never used, but there are other backups with this node name: {0}")]
struct HiddenBackups(String);

diagnostic!(HiddenBackups => SnapshotAmbiguous(
    "set token or token-file to the token of those backups, or set restore-if-new to the name of the backup that you \
     want. To list the backups: quorate backups. To start empty: quorate server --new-cluster"
));

/// Fails if the newest backup is of an unused cluster, and hides backups that the token does not open or that another
/// program has taken. A server that starts with the wrong token uploads such a backup within seconds.
pub async fn check_nothing_is_hidden(config: &Config, data: &DataDir) -> Result<(), AppError> {
    let listed = tokio::time::timeout(S3_TIMEOUT, locator(config, data).catalog()).await;
    let catalog = listed.map_err(|_| StoreTimeout(S3_TIMEOUT))??;
    let graph = &catalog.graph;
    let unused = Box::pin(unused_clusters(&catalog)).await;
    if catalog.choice.chosen().is_none_or(|chosen| !unused.contains(&chosen.head.cluster_id)) {
        return Ok(());
    }
    let other = graph.histories().into_iter().find(|one| {
        !unused.contains(&one.head.cluster_id) && graph.holds_keys(one) && graph.may_own(&catalog.viewer, one)
    });
    let placed = graph.timelines().map(|timeline| timeline.cluster_id.clone()).collect();
    let unplaced = || newest_unplaced(&catalog, &SnapshotOwner::named(&config.node_name), &placed);
    let hidden =
        other.map(|history| catalog.describe_history(&history)).or_else(|| unplaced().map(|one| one.to_string()));
    hidden.map_or(Ok(()), |hidden| Err(HiddenBackups(hidden).into()))
}

#[derive(Debug, thiserror::Error)]
#[error("the option may be left over from an earlier restore, and {named} would hide the backups of {timeline}")]
struct RestoredBefore {
    named: String,
    timeline: String,
}

diagnostic! { RestoredBefore {
    Self { named, .. } => SnapshotsExist(
        "to restore the newest state, set restore-if-new to true on every server. To restore that backup anyway, run \
         this on one server: quorate restore {}",
        shell::quote(named)
    ),
}}

/// Fails if the cluster has already been restored from the backup `named`, and has newer backups. `restore-if-new` may
/// then be left over from that recovery.
pub async fn check_not_restored_before(config: &Config, data: &DataDir, named: &str) -> Result<(), AppError> {
    let stores = own_stores(config, data).await;
    let catalog = tokio::time::timeout(S3_TIMEOUT, stores.catalog()).await.map_err(|_| StoreTimeout(S3_TIMEOUT))??;
    catalog.require_all_stores()?;
    let records = catalog.facts.records.iter().map(|known| &known.record);
    let mut restores: Vec<_> = records.filter(|record| record.reason == RecordReason::Restored).collect();
    if restores.is_empty() {
        return Ok(());
    }
    let locator = SnapshotLocator { notify: |_| {}, ..locator(config, data) };
    let resolved = Box::pin(locator.resolve(named, async { ArchiveFreshness::Unknown })).await?;
    // A snapshot without a manifest has no point, so it matches any earlier import.
    let point = Box::pin(resolved.provenance(&locator)).await.point;
    restores.retain(|record| record.parent == point);
    let mut histories = catalog.graph.histories();
    histories.retain(|history| {
        catalog.graph.may_own(&catalog.viewer, history) && restores.iter().any(|one| history.contains(&one.timeline))
    });
    let newer = histories.iter().filter_map(|one| catalog.newest(one)).find(|one| Some(&one.point) != point.as_ref());
    let Some(newer) = newer else { return Ok(()) };
    let timeline = catalog.describe_timeline(&newer.point.timeline);
    Err(RestoredBefore { named: escape_control(named), timeline }.into())
}

/// The backups with keys that would keep a new machine with this configuration from creating a cluster.
#[derive(Debug)]
pub enum OtherBackups {
    None,
    /// The token opens the backups of the clusters with these IDs.
    Opened(Vec<String>),
    /// There are backups with this server's node name, but the token opens none of them.
    Locked,
}

/// Searches for backups that this server may own, apart from the backups of its cluster `own`.
pub async fn other_clusters(config: &Config, data: &DataDir, own: &str) -> Result<OtherBackups, AppError> {
    let listed = tokio::time::timeout(S3_TIMEOUT, locator(config, data).catalog()).await;
    let catalog = listed.map_err(|_| StoreTimeout(S3_TIMEOUT))??;
    catalog.require_all_stores()?;

    let graph = &catalog.graph;
    let mut all = catalog.graph.histories();
    let mut passed = served::load(data).left;
    passed.insert(own.to_owned());
    all.retain(|one| {
        !passed.contains(&one.head.cluster_id) && graph.holds_keys(one) && graph.may_own(&catalog.viewer, one)
    });

    let opened = all.iter().filter(|one| graph.opens(one)).flat_map(|history| &history.past);
    let ids: Vec<String> = opened.map(|timeline| timeline.cluster_id.clone()).collect();
    if !ids.is_empty() {
        return Ok(OtherBackups::Opened(ids));
    }
    if !all.is_empty() {
        return Ok(OtherBackups::Locked);
    }

    // If signatures are required, the backups of another token are in no history.
    passed.extend(graph.timelines().map(|timeline| timeline.cluster_id.clone()));
    let unplaced = newest_unplaced(&catalog, &SnapshotOwner::named(&config.node_name), &passed);
    Ok(match unplaced {
        None => OtherBackups::None,
        // Only a manifest gives the revision. Without a manifest, as from RKE2, no token is known to be wrong.
        Some(snapshot) if snapshot.revision.is_none() => OtherBackups::Opened(Vec::new()),
        Some(_) => OtherBackups::Locked,
    })
}

/// Returns the timeline and revision of `database`, which has the data from before the restore of all servers
/// `operation`.
pub async fn point_before(config: &Config, data: &DataDir, operation: &str, database: &Path) -> Option<ArchivePoint> {
    let (_, held) = retired::find(data, Some(operation)).ok()??;
    let cluster_id = retired::read_record(&held.dir).ok()??.cluster_id;
    let timeline = locator(config, data).local_catalog().await.ok()?.graph.placement.timeline_at(&cluster_id, u64::MAX);
    Some(ArchivePoint { timeline, revision: build::last_revision(&File::open(database).ok()?).ok()? })
}

/// Returns the marks that are stored with this server's backups, or in its own record.
pub async fn local_marks(config: &Config, data: &DataDir) -> Vec<DoubtMark> {
    locator(config, data).local_catalog().await.map_or_default(|catalog| catalog.facts.marks.clone())
}

/// Returns the advice for a former member without data, in case the other members have lost their data too.
pub fn total_loss_hint(config: &Config) -> String {
    format!(
        "If no server has data any more, check the backups: {}. Then restore the newest state on one server: {}",
        config.invocation.command("backups"),
        config.invocation.recover()
    )
}

/// Returns this server's newest snapshot among those that are in no history, because they lack a manifest or a required
/// signature. They still show that a cluster existed. The snapshots of the clusters in `passed` do not count.
fn newest_unplaced(catalog: &Catalog, owner: &SnapshotOwner, passed: &BTreeSet<String>) -> Option<KnownSnapshot> {
    let mut all: Vec<_> = catalog.ordinary_snapshots().map(|(listed, is_here)| (listed.clone(), is_here)).collect();
    all.retain(|(listed, _)| listed.manifest.as_ref().is_none_or(|found| !passed.contains(&found.cluster_id)));
    let now = clock::unix_seconds(clock::now());
    let (listed, is_here) = all.swap_remove(select::expected(&all, owner, now)?);
    Some(KnownSnapshot {
        is_newest_state: false,
        taken: format_ago(listed.created, now),
        revision: listed.manifest.as_ref().map(|manifest| manifest.revision).filter(|revision| *revision > 0),
        is_verified: listed.status == SnapshotStatus::Good,
        name: listed.name,
        place: if is_here { catalog.places.first() } else { catalog.places.last() }.cloned().unwrap_or_default(),
    })
}
