//! Takes a safety snapshot of a stopped etcd before its data is replaced, or before another version of etcd changes its
//! format.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_base::job::{JobControl, blocking};
use quorate_base::log_failure;
use quorate_config::Config;
use quorate_config::s3::S3Config;
use quorate_etcd::client;
use quorate_pki::seal::SealedCaBundle;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::retention::RetentionPolicy;
use quorate_plan::snapshot_name::NamePrefix;
use quorate_plan::verdict::RetentionRequest;
use quorate_snapshot::manage::pruner::Pruner;
use quorate_snapshot::save::request::SaveRequest;
use quorate_snapshot::store::local::LocalStore;
use quorate_snapshot::store::locate::{SearchScope, SnapshotLocator};
use quorate_snapshot::{save, share};

/// The change to the data that a safety snapshot protects against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataChange {
    /// A reset or restore is about to replace the data.
    Restore,
    /// Another minor version of etcd is about to change the data's format.
    Upgrade,
}

impl DataChange {
    fn prefix(self) -> NamePrefix {
        match self {
            Self::Restore => NamePrefix::pre_restore(),
            Self::Upgrade => NamePrefix::pre_upgrade(),
        }
    }

    /// Returns the value for the manifest's `reason` field.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Restore => "pre-restore",
            Self::Upgrade => "pre-upgrade",
        }
    }
}

/// Takes a snapshot of a stopped etcd's database and returns its path. Writes that exist only in the WAL are not
/// included.
///
/// # Errors
/// If the database cannot be read, or the snapshot cannot be written.
pub async fn save(
    change: DataChange,
    config: &Config,
    data: &DataDir,
    known: ClusterRecord,
    control: &JobControl,
) -> Result<PathBuf, AppError> {
    let sealed = data.clone();
    let request = SaveRequest {
        dir: config.snapshot.place(data),
        base: change.prefix(),
        node: config.node_name.clone(),
        packing: config.snapshot.packing,
        reason: change.reason(),
        slot: None,
        labels: BTreeMap::new(),
        lineage: known.lineage.clone(),
        // If the server has no token or no CAs, the snapshot simply has no seal.
        seal: blocking(move || SealedCaBundle::of_data(&sealed)).await.ok().and_then(Result::ok),
        external: None,
        timeline: None,
        machine_starts: BTreeMap::new(),
        live: None,
        last_named: 0,
        job: control.clone(),
    };

    let facts = client::SourceMemberStatus {
        member_id: known.member_id,
        cluster_id: known.cluster_id,
        version: known.etcd_version.map_or_default(|version| version.to_string()),
        db_size: 0,
        alarms: Vec::new(),
    };

    let data = data.clone();
    let saved = blocking(move || {
        let save_in = |dir: PathBuf| {
            share::check(&dir).and_then(|()| share::check_writes(&dir))?;
            save::save_offline(&SaveRequest { dir: dir.clone(), ..request.clone() }, &data, &facts)
                .map(|one| (dir, one))
        };
        match save_in(request.dir.clone()) {
            // An upgrade keeps no other copy of the data, so its snapshot must not depend on a share.
            Err(_) if matches!(change, DataChange::Upgrade) && request.dir != data.snapshots() => {
                save_in(data.snapshots())
            }
            saved => saved,
        }
    });
    let (dir, manifest) = saved.await??;

    tracing::info!(
        name = manifest.name,
        revision = manifest.revision,
        "saved a snapshot of the current data before changing it"
    );
    Ok(dir.join(&manifest.name))
}

/// Deletes older safety snapshots of the same kind. It keeps as many as the configured number of retired data
/// directories.
pub async fn prune(change: DataChange, config: &Config, data: &DataDir) {
    let dir = config.snapshot.place(data);
    let locator = SnapshotLocator {
        dirs: vec![dir.clone()],
        s3: S3Config::default(),
        provider: None,
        owner: quorate_etcd::cluster::record_file::snapshot_owner(data, &config.node_name, None),
        whose: SearchScope::Server,
        data: data.clone(),
        notify: |_| {},
    };

    let base = &change.prefix();
    let policy = RetentionPolicy::newest(config.etcd_old_retention);
    match Box::pin(Pruner::for_safety_copies(LocalStore(dir), &locator)).await {
        Ok(pruner) => {
            _ = pruner.prune_and_log(&RetentionRequest { base, policy, is_automatic: true, queued: &[] }).await;
        }
        Err(failure) => {
            log_failure!(warn, failure.to_report(), "cannot prune older {base} snapshots");
        }
    }
}
