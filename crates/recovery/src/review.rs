//! Collects the facts from which `quorate_plan::restore::hazards` derives the warnings about a backup. Every way to
//! restore or export a backup calls [`review`].
//!
//! It only reads, and never fails. A bucket or a server that does not respond within seconds only leaves a fact
//! unknown.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use quorate_api::client::{ClientTls, ControlCredentials};
use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_base::version::EtcdVersion;
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::binary;
use quorate_etcd::cluster::external_record::ExternalRecord;
use quorate_etcd::data_state::has_data;
use quorate_pki::CaBundle;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::rejoin::SurveyRequest;
use quorate_plan::restore::check_target;
use quorate_plan::restore::hazards::{
    BackupReview, BackupStanding, Kinship, KinshipEvidence, RestoreTarget, RestoredContents,
};
use quorate_snapshot::catalog::{Catalog, served};
use quorate_snapshot::file;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::provenance::Provenance;
use quorate_snapshot::store::locate::SnapshotLocator;
use tokio::time::timeout;

use crate::build::{BuiltDataDir, DroppedLeases};
pub use crate::stored_values::StoredValues;
use crate::survey::ClusterSurvey;
use crate::{authentication, first_start};

/// How long the bucket and the backup's servers may each take.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// A backup, and what it is needed for.
pub struct ReviewedBackup<'a> {
    pub config: &'a Config,
    pub target: RestoreTarget,
    /// The stores in which a snapshot without a manifest may have a history.
    pub locator: &'a SnapshotLocator,
    pub provenance: &'a Provenance,
    /// The CAs in the backup, if the caller has already opened them.
    pub cas: Option<&'a CaBundle>,
    /// Whether this server counts as a new machine, or `None` to find that out.
    pub is_unused: Option<bool>,
    /// False if the backup's servers have already been asked, or are expected to be serving.
    pub asks_servers: bool,
    /// Whether authentication is enabled in the data that is replaced, if that is known.
    pub had_auth: Option<bool>,
}

/// What this machine knows about the cluster that it runs or backs up.
#[derive(Default)]
struct OwnCluster {
    current_id: String,
    ids: BTreeSet<String>,
    has_data: bool,
    /// The peer URLs of the members, if the cluster is an external etcd.
    external_urls: Option<BTreeSet<String>>,
}

impl OwnCluster {
    /// This blocks.
    fn load(data: &DataDir, is_unused: Option<bool>) -> Self {
        if let Some(record) = ExternalRecord::load(data) {
            let previous = record.previous_cluster.map(|previous| previous.cluster_id);
            let ids = previous.into_iter().chain([record.cluster_id.clone()]).filter(|id| !id.is_empty()).collect();
            let urls = record.voters.into_iter().flat_map(|voter| voter.peer_urls).collect();
            return Self { current_id: record.cluster_id, ids, has_data: false, external_urls: Some(urls) };
        }

        if is_unused.unwrap_or_else(|| first_start::is_unused(data, false)) {
            return Self::default();
        }

        let record = crate::record_in_use::load(data).ok().flatten().unwrap_or_default();
        let mut ids: BTreeSet<String> = served::load(data).clusters.into_iter().collect();
        ids.extend(record.lives.into_iter().map(|life| life.cluster_id));
        ids.extend(record.lineage.into_iter().map(|identity| identity.cluster_id));
        ids.insert(record.cluster_id.clone());
        ids.remove("");
        Self { current_id: record.cluster_id, ids, has_data: has_data(data), external_urls: None }
    }
}

/// Finds out what can be known about a backup before its data is built. `values` reads the whole snapshot, so it is
/// only awaited if the manifest is not enough.
pub async fn review(backup: &ReviewedBackup<'_>, values: impl Future<Output = Option<StoredValues>>) -> BackupReview {
    let ReviewedBackup { config, target, provenance, is_unused, .. } = *backup;
    let data = config.data();
    let own = blocking(move || OwnCluster::load(&data, is_unused)).await.unwrap_or_default();
    let manifest = provenance.manifest.as_deref();

    // Most backups are this cluster's own, and their manifest proves that.
    let mut standing = provenance.standing.clone();
    let mut evidence = evidence_in_manifest(&own, manifest, &standing);
    let can_compare = !own.ids.is_empty() || config.token.is_some() || backup.locator.s3.is_on;
    let is_external = manifest.is_some_and(|manifest| manifest.external.is_some());
    let needs_values = can_compare && !is_external && evidence.kinship() != Kinship::Own;
    let values = if needs_values { values.await.unwrap_or_default() } else { StoredValues::default() };

    // A file that was copied without its manifest still has quorate's own keys.
    evidence.earlier_backup_ids.extend(values.earlier_cluster_ids());
    if evidence.backup_id.is_none()
        && let Some(cluster_id) = values.cluster_id()
    {
        let stored = standing_in_stores(backup.locator, &cluster_id, values.revision).await;
        standing = BackupStanding { doubt: standing.doubt.or(stored.doubt), ..stored };
        evidence.is_in_own_history = standing.is_in_own_history;
        evidence.backup_id = Some(cluster_id);
    }
    if standing.discarded.is_none() {
        standing.discarded = discarded_without_record(&config.data(), &own, provenance.point.as_ref());
    }

    // Opening the CAs is slow, and only helps with a backup that may be from elsewhere.
    let mut serving = Vec::new();
    if evidence.kinship() != Kinship::Own && (!own.ids.is_empty() || backup.asks_servers) {
        let cas = open_cas(backup, &values).await;
        evidence.shares_identity = shares_identity(backup, &own, &values, cas.as_ref());
        if let Some(cas) = cas.filter(|_| backup.asks_servers) {
            serving = serving_nodes(backup, &own, &values, &cas).await;
        }
    }

    // A directory or a file only replaces this machine's cluster if that is an external etcd.
    let is_replaced = target == RestoreTarget::Cluster || own.external_urls.is_some();
    let kinship = match evidence.kinship() {
        Kinship::Other if !is_replaced => Kinship::Unknown,
        kinship => kinship,
    };
    if kinship == Kinship::Own && !is_replaced && backup.asks_servers && backup.locator.owner.has_quorum {
        serving.push(backup.locator.owner.node.clone());
    }

    let is_plain = evidence.backup_id.is_none() && values.all.is_empty();
    let plain_members = values.members.iter().filter(|_| is_plain).map(|name| escape_control(name)).collect();

    let has_open_urls = target == RestoreTarget::Cluster && authentication::has_open_urls(config);
    BackupReview {
        target,
        has_own_data: own.has_data,
        standing,
        kinship,
        plain_members,
        serving,
        had_auth: backup.had_auth,
        has_open_urls,
    }
}

fn evidence_in_manifest(own: &OwnCluster, manifest: Option<&Manifest>, standing: &BackupStanding) -> KinshipEvidence {
    let lineage = manifest.into_iter().flat_map(|manifest| &manifest.lineage);
    KinshipEvidence {
        own_ids: own.ids.clone(),
        backup_id: manifest.map(|manifest| manifest.cluster_id.clone()).filter(|id| !id.is_empty()),
        earlier_backup_ids: lineage.map(|identity| identity.cluster_id.clone()).collect(),
        is_in_own_history: standing.is_in_own_history,
        shares_identity: None,
    }
}

/// Compares a snapshot without a manifest with the backups of the cluster that its keys name.
async fn standing_in_stores(locator: &SnapshotLocator, cluster_id: &str, revision: i64) -> BackupStanding {
    let catalog = match timeout(CHECK_TIMEOUT, locator.catalog()).await {
        Ok(Ok(catalog)) => Ok(catalog),
        Ok(Err(_)) | Err(_) => locator.local_catalog().await,
    };
    catalog.map_or_default(|catalog| catalog.standing_of_copy(cluster_id, revision))
}

/// Returns a warning if the snapshot at `path`, which has no manifest, may be from a member with wrong data. It is for
/// the commands that copy keys, which need no full [`review`]. It never waits for the bucket.
pub async fn warning_without_manifest(locator: &SnapshotLocator, path: &Path) -> Option<String> {
    // Reading the snapshot is slow, and the members of most clusters have never differed.
    let catalog = locator.local_catalog().await.ok().filter(Catalog::knows_of_differences)?;

    let path = path.to_path_buf();
    let values = blocking(move || StoredValues::read(&file::open(&path).ok()?).ok()).await.ok()??;
    catalog.standing_of_copy(&values.cluster_id()?, values.revision).doubt
}

/// Reports data that this server's last restore has discarded, before the backups have a record of that restore.
fn discarded_without_record(data: &DataDir, own: &OwnCluster, point: Option<&ArchivePoint>) -> Option<String> {
    let is_discarded = served::load(data).has_discarded(&own.current_id, point?);
    is_discarded.then(|| "this data was discarded by the last restore on this server".to_owned())
}

/// Returns the backup's CAs, if this machine has a token that opens them.
async fn open_cas(backup: &ReviewedBackup<'_>, values: &StoredValues) -> Option<CaBundle> {
    if let Some(cas) = backup.cas {
        return Some(cas.clone());
    }

    let given = backup.config.token.as_ref().and_then(|token| quorate_pki::token::password_in(token).ok());
    let password = given.or_else(|| quorate_pki::token::load(&backup.config.data()).ok())?;
    let of_manifest = backup.provenance.manifest.as_ref().and_then(|manifest| BackupKeys::load().seal_of(manifest));
    let seal = of_manifest.or_else(|| values.seals().into_iter().next())?;
    blocking(move || seal.open_with_former(&password, &BackupKeys::load().former).ok()).await.ok()?
}

/// Compares the backup's `cas` or its members with this machine's cluster. Returns `None` if either is unknown.
fn shares_identity(
    backup: &ReviewedBackup<'_>,
    own: &OwnCluster,
    values: &StoredValues,
    cas: Option<&CaBundle>,
) -> Option<bool> {
    let external = backup.provenance.manifest.as_ref().and_then(|manifest| manifest.external.as_ref());
    if let (Some(own_urls), Some(origin)) = (&own.external_urls, external) {
        let mut urls = origin.members.iter().flat_map(|member| &member.peer_urls);
        let is_known = !own_urls.is_empty() && !origin.members.is_empty();
        return is_known.then(|| urls.any(|url| own_urls.contains(url)));
    }

    // Only one of the two clusters is run by quorate.
    let has_cas = !values.seals().is_empty();
    if external.is_some() || (own.external_urls.is_some() && has_cas) {
        return Some(false);
    }

    let data = backup.config.data();
    match cas {
        Some(cas) => quorate_pki::token::has_had_authority(&data, &cas.server.certificate).ok(),
        // None of the tokens that this cluster has had opens the CAs.
        None => (has_cas && quorate_pki::token::load(&data).is_ok()).then_some(false),
    }
}

/// Returns the servers that the backup names, and that are serving another cluster than this server's.
async fn serving_nodes(
    backup: &ReviewedBackup<'_>,
    own: &OwnCluster,
    values: &StoredValues,
    cas: &CaBundle,
) -> Vec<String> {
    let config = backup.config;
    let data = config.data();

    // The servers of a shared database follow whatever it contains.
    if backup.target == RestoreTarget::Cluster && binary::datastore(config, &data).is_shared() {
        return Vec::new();
    }
    let Ok(tls) = ClientTls::temporary_launcher(cas, &data) else { return Vec::new() };

    let published = values.published_servers().into_iter().map(|server| server.control_url);
    let urls: Vec<ServerUrl> = published.filter(|url| !config.may_have_published(url)).collect();
    let request = SurveyRequest { cluster_id: values.cluster_id().unwrap_or_default(), ..SurveyRequest::default() };

    let mut survey = ClusterSurvey::repeated(config);
    let credentials = ControlCredentials::Launcher(tls);
    let _ = timeout(CHECK_TIMEOUT, survey.query_with(&credentials, &[], &urls, &request, |_| false)).await;

    let serving =
        survey.answers().into_iter().filter(|answer| answer.has_quorum && answer.cluster_id != own.current_id);
    serving.map(|answer| escape_control(&answer.node)).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Predicts the restored data from a summary of the backup. `etcd` is the version that will run on it, if that is
/// known.
///
/// # Errors
/// Fails if that version cannot read the backup.
pub fn predicted_contents(
    backup: &DatabaseSummary,
    dropped: DroppedLeases,
    etcd: Option<EtcdVersion>,
) -> Result<RestoredContents, AppError> {
    let written_by = backup.etcd_version().and_then(|text| text.parse::<EtcdVersion>().ok());
    let checked = written_by.zip(etcd).map(|(written, etcd)| check_target(written, etcd)).transpose()?;

    Ok(RestoredContents {
        is_auth_enabled: backup.auth_enabled,
        has_kubernetes_keys: backup.has_kubernetes_keys,
        keeps_revision: false,
        dropped_leases: dropped.leases,
        dropped_keys: dropped.keys,
        alarms: backup.alarms.clone(),
        version_note: checked.flatten(),
    })
}

/// Describes the data that a real run has built.
#[must_use]
pub fn built_contents(built: &BuiltDataDir) -> RestoredContents {
    RestoredContents {
        is_auth_enabled: built.inspection.auth_enabled,
        has_kubernetes_keys: built.inspection.has_kubernetes_keys,
        keeps_revision: false,
        dropped_leases: built.dropped.leases,
        dropped_keys: built.dropped.keys,
        alarms: built.cleared_alarms.clone(),
        version_note: built.note.clone(),
    }
}
