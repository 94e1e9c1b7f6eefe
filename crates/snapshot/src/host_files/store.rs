//! The versions of host files in `.files`, next to the snapshots in a directory or a bucket.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use quorate_base::durable::{self, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PathContext as _};
use quorate_base::error::AppError;
use quorate_base::host;
use quorate_base::job::blocking;
use quorate_plan::host_files::FileVersion;

use crate::archive::store::entries;
use crate::host_files::tree::MAX_BYTES;
use crate::protection::key_files;
use crate::protection::keyring::BackupKeys;
use crate::share;
use crate::store::s3::Bucket;
use crate::store::s3::error::S3ErrorKind;

/// The name of the directory, and of the folder in a bucket.
const FILES_DIR: &str = ".files";
/// The limit for a stored version, which also has the names of its files.
const MAX_STORED_BYTES: u64 = 3 * MAX_BYTES;

/// A snapshot directory or a folder in a bucket.
#[derive(Clone, Debug)]
pub enum HostFileStore {
    Directory(PathBuf),
    Bucket(Box<Bucket>),
}

/// A version in a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListedVersion {
    pub version: FileVersion,
    /// Changes whenever the file is rewritten.
    pub stamp: String,
}

fn list_dir(dir: &Path) -> Result<Vec<ListedVersion>, AppError> {
    share::check(dir)?;

    let mut listed = Vec::new();
    for host in entries(&dir.join(FILES_DIR))?.into_iter().filter(|host| host.path().is_dir()) {
        for file in entries(&host.path())? {
            let path = Path::new(&host.file_name()).join(file.file_name());
            let Some(version) = path.to_str().and_then(FileVersion::parse) else { continue };
            let stamp = file.metadata().map_or_default(|found| crate::manifest::modified(&found));
            listed.push(ListedVersion { version, stamp: stamp.to_string() });
        }
    }
    Ok(listed)
}

impl HostFileStore {
    #[must_use]
    pub fn bucket(bucket: Bucket) -> Self {
        Self::Bucket(Box::new(bucket))
    }

    /// Returns the path or the URL of `version`.
    pub(super) fn location(&self, version: &FileVersion) -> String {
        match self {
            Self::Directory(dir) => Self::path_in(dir, version).display().to_string(),
            Self::Bucket(bucket) => bucket.url(&Self::key_in(bucket, version)),
        }
    }

    fn path_in(dir: &Path, version: &FileVersion) -> PathBuf {
        dir.join(FILES_DIR).join(version.to_string())
    }

    fn key_in(bucket: &Bucket, version: &FileVersion) -> String {
        bucket.key(&format!("{FILES_DIR}/{version}"))
    }

    /// Lists the versions of all hosts, whether or not their signatures are valid. If they need the keys of former
    /// tokens, it adds those keys to the keyring.
    pub(super) async fn list(&self) -> Result<Vec<ListedVersion>, AppError> {
        let listed = match self {
            Self::Directory(dir) => {
                let dir = dir.clone();
                blocking(move || list_dir(&dir)).await??
            }
            Self::Bucket(bucket) => {
                let prefix = bucket.key(&format!("{FILES_DIR}/"));
                let objects = bucket.list(&prefix, false).await?.into_iter().filter_map(|object| {
                    let version = FileVersion::parse(object.key.strip_prefix(&prefix)?)?;
                    Some(ListedVersion { version, stamp: object.version() })
                });
                objects.collect()
            }
        };
        if listed.is_empty() {
            return Ok(listed);
        }

        let keys = blocking(BackupKeys::load).await?;
        let known: Vec<String> = keys.token_keys().map(|key| key.id().to_string()).collect();
        if listed.iter().any(|one| !known.contains(&one.version.key)) {
            match self.clone() {
                Self::Directory(dir) => blocking(move || key_files::learn_from_dir(&dir)).await?,
                Self::Bucket(bucket) => key_files::learn_from_bucket(&bucket).await?,
            }
        }
        Ok(listed)
    }

    /// Returns the stored file, which is empty if it has been deleted.
    pub(super) async fn read(&self, version: &FileVersion) -> Result<Vec<u8>, AppError> {
        match self {
            Self::Bucket(bucket) => Ok(bucket.read(&Self::key_in(bucket, version)).await?.unwrap_or_default()),
            Self::Directory(dir) => {
                let path = Self::path_in(dir, version);
                let read = move || {
                    let mut bytes = Vec::new();
                    match host::open_regular(&path).and_then(|file| file.take(MAX_STORED_BYTES).read_to_end(&mut bytes))
                    {
                        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(bytes),
                        read => read.map(|_| bytes).on("read", &path),
                    }
                };
                Ok(blocking(read).await??)
            }
        }
    }

    pub(super) async fn write(&self, version: &FileVersion, stored: Vec<u8>) -> Result<(), AppError> {
        match self {
            Self::Bucket(bucket) => {
                bucket.write(&Self::key_in(bucket, version), stored, "application/octet-stream").await?;
                Ok(())
            }
            Self::Directory(dir) => {
                let dir = dir.clone();
                let version = version.clone();
                let write = move || {
                    crate::save::prepare_dir(&dir)?;
                    durable::create_dir_all(&dir.join(FILES_DIR).join(&version.host), PRIVATE_DIR_MODE)?;
                    Ok(durable::write_file(&Self::path_in(&dir, &version), &stored, PRIVATE_FILE_MODE)?)
                };
                blocking(write).await?
            }
        }
    }

    /// Deletes `versions`, except those that an object lock protects.
    pub(super) async fn remove(&self, versions: &[&FileVersion]) -> Result<(), AppError> {
        match self {
            Self::Bucket(bucket) => {
                let keys: Vec<String> = versions.iter().map(|version| Self::key_in(bucket, version)).collect();
                let mut refused = bucket.delete(&keys).await?.into_iter();
                refused
                    .find(|(_, error)| error.kind != S3ErrorKind::Locked)
                    .map_or(Ok(()), |(_, error)| Err(error.into()))
            }
            Self::Directory(dir) => {
                let paths: Vec<PathBuf> = versions.iter().map(|version| Self::path_in(dir, version)).collect();
                Ok(blocking(move || durable::remove_files(&paths)).await??)
            }
        }
    }
}
