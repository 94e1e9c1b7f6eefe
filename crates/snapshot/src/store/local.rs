//! The snapshot store for a directory on this node.

use std::path::PathBuf;

use quorate_base::durable;
use quorate_base::durable::WriteError;
use quorate_base::error::AppError;
use quorate_base::job::blocking;

use crate::list::ListedSnapshot;
use crate::manifest::Manifest;
use crate::store::{RemoveOutcome, SnapshotStore};
use crate::{copies, dir, list, manifest};

/// A snapshot store in the local directory at this path.
#[derive(Clone, Debug)]
pub struct LocalStore(pub PathBuf);

impl LocalStore {
    /// Runs `work` on a blocking thread, because the directory may hold thousands of snapshots on a slow disk.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&std::path::Path) -> Result<T, WriteError> + Send + 'static,
    ) -> Result<T, AppError> {
        let dir = self.0.clone();
        Ok(blocking(move || work(&dir)).await??)
    }
}

impl SnapshotStore for LocalStore {
    fn place(&self) -> String {
        self.0.display().to_string()
    }

    fn location(&self, name: &str) -> String {
        format!("file://{}", self.0.join(name).display())
    }

    async fn list(&self) -> Result<Vec<ListedSnapshot>, AppError> {
        self.run_blocking(|dir| {
            let mut all = list::list(dir)?;
            copies::recognize_listed(dir, &mut all, copies::LISTING_TIMEOUT);
            Ok(all)
        })
        .await
    }

    async fn remove(&self, names: &[String]) -> Result<RemoveOutcome, AppError> {
        let names = names.to_vec();
        self.run_blocking(move |dir| {
            let mut removed = RemoveOutcome::default();
            for name in names {
                let path = dir.join(&name);
                let done = durable::remove_file(&path).and_then(|_| manifest::remove(dir, &name));
                if let Err(error) = done {
                    // Remember the first failure, and continue with the remaining snapshots.
                    removed.failed.get_or_insert_with(|| error.into());
                }
                if std::fs::symlink_metadata(&path).is_err() {
                    removed.gone.push(name);
                }
            }
            if let Err(error) = dir::remove_links(dir, &removed.gone) {
                removed.failed.get_or_insert_with(|| error.into());
            }
            Ok(removed)
        })
        .await
    }

    async fn hold(&self, listed: &ListedSnapshot, held: bool) -> Result<(), AppError> {
        let manifest = Manifest { held, ..listed.manifest_or_minimal() };
        self.run_blocking(move |dir| manifest.write(dir)).await
    }
}
