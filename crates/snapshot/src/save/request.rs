//! The parameters for taking a snapshot.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_base::compression::Compression;
use quorate_base::datadir::DataDir;
use quorate_base::durable::PathContext as _;
use quorate_base::error::AppError;
use quorate_base::faults;
use quorate_base::job::JobControl;
use quorate_pki::seal::SealedCaBundle;
use quorate_plan::archive::name::Timeline;
use quorate_plan::cluster_record::MemberIdentity;
use quorate_plan::snapshot_name::NamePrefix;

use crate::archive::store::BASES_DIR;
use crate::manifest::ExternalOrigin;
use crate::protection::key_files;
use crate::protection::keyring::BackupKeys;
use crate::protection::new_backup::{BackupProtection, ProtectionError};
use crate::save::error::SaveError;

/// Describes the snapshot to take: its directory, name, compression and manifest fields.
#[derive(Clone, Debug)]
pub struct SaveRequest {
    pub dir: PathBuf,
    /// The base name, which is followed by the node name and the time.
    pub base: NamePrefix,
    pub node: String,
    /// The compression to use. An encrypted snapshot always uses zstd.
    pub packing: Compression,
    /// Why the snapshot is taken, such as `on-demand` or `scheduled`.
    pub reason: &'static str,
    /// The time for which a scheduled snapshot was planned, in seconds since 1970.
    pub slot: Option<u64>,
    pub labels: BTreeMap<String, String>,
    /// The earlier identities of the data directory.
    pub lineage: Vec<MemberIdentity>,
    /// The cluster's CAs, encrypted with its token.
    pub seal: Option<SealedCaBundle>,
    /// Set if the snapshot is taken from an etcd that quorate does not run.
    pub external: Option<ExternalOrigin>,
    /// The timeline of the archive that is being recorded, if any.
    pub timeline: Option<Timeline>,
    /// The value of the manifest's field of this name.
    pub machine_starts: BTreeMap<String, u64>,
    /// The running etcd's data, if a direct copy is allowed.
    pub live: Option<LiveSource>,
    /// The timestamp in the newest name that has been used, or 0 if there is none. The new name must be later, because
    /// a name that is free locally may already exist in the bucket.
    pub last_named: u64,
    pub job: JobControl,
}

/// A request together with the protection that applies to it, which stays the same throughout a save.
#[derive(Clone, Debug)]
pub(super) struct ProtectedRequest {
    request: SaveRequest,
    pub(super) protection: BackupProtection,
}

impl ProtectedRequest {
    /// Decides how the snapshot is encrypted and signed, and writes the key file. The directory must exist.
    pub(super) fn prepare(mut request: SaveRequest) -> Result<Self, AppError> {
        let keys = BackupKeys::load();
        let mut protection = BackupProtection::decide(&keys)?;
        if protection.encryption.is_some() {
            if request.packing == Compression::Zip {
                return Err(ProtectionError::Zip.into());
            }
            request.packing = Compression::Zstd;
        }
        request.seal = request.seal.and_then(|seal| protection.place_seal(seal, keys.token.as_ref()));
        // The bases of the archive share the key files of the snapshot directory.
        let levels = if request.dir.ends_with(BASES_DIR) { Path::new(BASES_DIR).components().count() } else { 0 };
        let root = request.dir.ancestors().nth(levels).unwrap_or(&request.dir);
        key_files::required_before_backup(key_files::publish_in_dir(root, &keys))?;
        Ok(Self { request, protection })
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.protection.encryption.is_some()
    }
}

impl std::ops::Deref for ProtectedRequest {
    type Target = SaveRequest;

    fn deref(&self) -> &SaveRequest {
        &self.request
    }
}

/// The data directory of a running etcd, from which a direct copy can be made.
#[derive(Clone)]
pub struct LiveSource {
    pub data: DataDir,
    /// Checks that the same etcd process is still running. After a restart, the pages are no longer pinned.
    pub is_same: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for LiveSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Source").field(&self.data).finish()
    }
}

/// Marks a step of a save. It fails if the save has been cancelled, or if a test injects a fault at `snapshot::<name>`.
pub fn step(request: &SaveRequest, name: &'static str, path: &Path) -> Result<(), SaveError> {
    if request.job.is_cancelled() {
        return Err(SaveError::Cancelled);
    }
    faults::cancellable_point(&format!("snapshot::{name}"), || request.job.is_cancelled()).on("save", path)?;
    Ok(())
}
