//! Selects the stores that an operation works on, which are the local directory, a bucket or both, and lists their
//! snapshots.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use aws_credential_types::provider::SharedCredentialsProvider;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, diagnostic};
use quorate_config::s3::{S3Config, S3Target};
use quorate_plan::snapshot_owner::SnapshotOwner;

use crate::list::ListedSnapshot;
use crate::store::SnapshotStore;
use crate::store::local::LocalStore;
use crate::store::locate::{SearchScope, SnapshotLocator};
use crate::store::s3::Bucket;
use crate::store::s3::store::S3Store;
use crate::store::select::SearchNotice;

/// The snapshot directory or the data directory does not exist.
#[derive(Debug, thiserror::Error)]
#[error("the {what} {} does not exist", path.display())]
struct NoDirectory {
    what: &'static str,
    path: PathBuf,
}

diagnostic!(NoDirectory => DirectoryNotFound("specify the directory with --data-dir or --dir, or add --s3 to use only object storage"));

#[derive(Debug, thiserror::Error)]
#[error("no bucket is configured")]
struct NoBucket;

diagnostic!(NoBucket => S3NotConfigured("set etcd-s3-bucket, or use --s3-bucket"));

/// The local directory and the object storage settings for one request.
pub struct SnapshotStores {
    /// The local snapshot directory.
    pub dir: PathBuf,
    /// The identity of this server, which determines the snapshots that belong to it.
    pub owner: SnapshotOwner,
    /// Which servers' snapshots `latest` and base names can refer to.
    pub whose: SearchScope,
    /// The object storage settings, with `overrides` already applied.
    pub s3: S3Config,
    pub data: DataDir,
    /// The value of `etcd-s3` in the request, if it was given. `Some(true)` selects object storage only.
    pub asked: Option<bool>,
    /// The object storage options that the request sets, by name.
    pub overrides: BTreeMap<String, String>,
    /// The credential provider to use if no access keys are configured.
    pub provider: Option<SharedCredentialsProvider>,
}

/// In these methods, `local` is the request's `--local` flag. On its own it selects only this node, and together with
/// `etcd-s3` it selects both stores.
impl SnapshotStores {
    /// Checks whether the request sets the object storage option `option`.
    #[must_use]
    pub fn is_overridden(&self, option: &str) -> bool {
        self.overrides.contains_key(option)
    }

    /// Returns a locator that searches the selected stores for a named snapshot.
    #[must_use]
    pub fn locator(&self, local: bool, notify: fn(SearchNotice<'_>)) -> SnapshotLocator {
        let mut s3 = self.s3.clone();
        s3.is_asked = self.asked == Some(true) && !local;
        s3.is_on &= !local || self.asked == Some(true);
        SnapshotLocator {
            dirs: vec![self.dir.clone()],
            s3,
            provider: self.provider.clone(),
            owner: self.owner.clone(),
            whose: self.whose.clone(),
            data: self.data.clone(),
            notify,
        }
    }

    /// Connects to the bucket in an `s3://` URL. Returns that store and the snapshot's name in it, or `None` if `named`
    /// is not such a URL.
    pub async fn at(&self, named: &str) -> Result<Option<(S3Store, String)>, AppError> {
        let found = self.locator(false, |_| {}).at(named).await?;
        Ok(found.map(|(bucket, name)| (S3Store::new(bucket, &self.data), name.to_owned())))
    }

    /// Returns the local store, or `None` if it is not selected.
    ///
    /// # Errors
    /// If the local store is selected but its directory does not exist.
    pub fn local(&self, local: bool) -> Result<Option<LocalStore>, AppError> {
        if !self.is_local(local) {
            return Ok(None);
        }
        crate::share::check(&self.dir)?;
        let is_missing =
            |path: &Path| std::fs::metadata(path).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
        let root = self.data.root();
        // The default directory is created later, by the first snapshot or the first start.
        let is_made_later = self.dir == self.data.snapshots();
        if is_made_later && is_missing(root) {
            return Err(NoDirectory { what: "data directory", path: root.to_path_buf() }.into());
        }
        if !is_made_later && is_missing(&self.dir) {
            return Err(NoDirectory { what: "snapshot directory", path: self.dir.clone() }.into());
        }
        Ok(Some(LocalStore(self.dir.clone())))
    }

    /// Checks whether the local directory is selected.
    #[must_use]
    pub fn is_local(&self, local: bool) -> bool {
        local || self.asked != Some(true)
    }

    /// Connects to object storage, or returns `None` if it is not selected.
    pub async fn remote(&self, local: bool) -> Result<Option<S3Store>, AppError> {
        if self.is_remote(local) { self.connect_to_bucket().await.map(Some) } else { Ok(None) }
    }

    /// Checks that the object storage settings are complete, if object storage is selected.
    pub fn check_remote(&self, local: bool) -> Result<(), AppError> {
        if self.is_remote(local) { self.s3_target().map(drop) } else { Ok(()) }
    }

    fn is_remote(&self, local: bool) -> bool {
        self.asked.unwrap_or(self.s3.is_on && !local)
    }

    async fn connect_to_bucket(&self) -> Result<S3Store, AppError> {
        let bucket = Bucket::connect(self.s3_target()?, self.provider.clone()).await?;
        Ok(S3Store::new(bucket, &self.data))
    }

    /// Returns a client for the configured bucket, even if it is not selected. Credentials are not looked up yet, so
    /// that `s3-check` can report that step separately.
    pub async fn bucket_to_check(&self) -> Result<Bucket, AppError> {
        Ok(Bucket::prepare(self.s3_target()?, self.provider.clone()).await?)
    }

    fn s3_target(&self) -> Result<S3Target, AppError> {
        if self.s3.is_configured() { Ok(self.s3.target()?) } else { Err(NoBucket.into()) }
    }
}

/// A listed snapshot together with its URL.
#[derive(Clone, Debug)]
pub struct FoundSnapshot {
    pub listed: ListedSnapshot,
    pub location: String,
}

/// The snapshots in the selected stores. If one store fails, the other store is still listed.
#[derive(Debug, Default)]
pub struct StoreListing {
    /// The local snapshots followed by those in the bucket, each oldest first.
    pub items: Vec<FoundSnapshot>,
    /// The directory and bucket that were listed, for messages.
    pub places: Vec<String>,
    /// The first error.
    pub failed: Option<AppError>,
}

impl StoreListing {
    async fn add_store(&mut self, store: &impl SnapshotStore) -> Result<(), AppError> {
        self.places.push(store.place());
        let all = store.list().await?;
        let found = |listed: ListedSnapshot| FoundSnapshot { location: store.location(&listed.name), listed };
        self.items.extend(all.into_iter().map(found));
        Ok(())
    }
}

/// Lists the snapshots in the selected stores.
pub async fn list(stores: &SnapshotStores, local: bool) -> StoreListing {
    let mut found = StoreListing::default();
    let here = match stores.local(local) {
        Ok(Some(store)) => found.add_store(&store).await,
        Ok(None) => Ok(()),
        Err(failure) => Err(failure),
    };
    let there = match stores.remote(local).await {
        Ok(Some(store)) => found.add_store(&store).await,
        Ok(None) => Ok(()),
        Err(failure) => Err(failure),
    };
    found.failed = here.err().or(there.err());
    found
}
