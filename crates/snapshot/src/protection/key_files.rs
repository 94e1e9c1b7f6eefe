//! Reads and writes the key files in `.keys`, next to the snapshots in a directory or a bucket.
//!
//! `<key ID>-<count>.age` holds the keys of one token and of all tokens before it, encrypted with that token's
//! password. A new token therefore opens every backup, and an old token only opens the backups from its own time and
//! before. A key file is never changed or deleted. If it lacks a key, a file with a higher count is added.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_base::durable::{self, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::{host, log_failure};
use quorate_config::encryption::EncryptionMode;
use quorate_pki::backup::BackupRecipient;
use quorate_pki::backup::key_file::{self, KeyFile, MAX_KEY_FILE_BYTES};

use crate::manifest::{self, Manifest};
use crate::protection::keyring::{self, BackupKeys, SigningToken};
use crate::store::s3::Bucket;
use crate::store::s3::error::S3Error;

/// The name of the directory, and of the folder in a bucket.
pub const KEYS_DIR: &str = ".keys";
/// The maximum number of files that are tried for one token, highest count first. Each costs a key derivation.
const MAX_TRIED_FILES: usize = 32;
const MAX_CACHED_FILES: usize = 256;

/// The contents of the files that this process has tried, by location and version. `None` means that it did not open.
static OPENED: Mutex<BTreeMap<String, Option<KeyFile>>> = Mutex::new(BTreeMap::new());

/// Decrypts a key file, and adds its keys to the keyring.
fn open(token: &SigningToken, version: String, bytes: &[u8]) -> Option<KeyFile> {
    let file = KeyFile::decrypt(bytes, &token.password);
    if let Some(file) = &file {
        keyring::add_learned(token.key.id(), &file.keys);
    }
    let mut opened = OPENED.lock();
    if opened.len() >= MAX_CACHED_FILES {
        opened.clear();
    }
    opened.insert(version, file.clone());
    file
}

fn file_name(token: &SigningToken, count: usize) -> String {
    format!("{}-{count}.age", token.key.id())
}

/// The key files of one token in one store.
#[derive(Default)]
struct StoredKeyFiles {
    /// The count in the name of each file, whether it opens or not.
    counts: Vec<usize>,
    opened: Vec<KeyFile>,
}

impl StoredKeyFiles {
    /// Selects the files of `token` from pairs of a file name and a handle. Returns the handles to try.
    fn select<T>(token: &SigningToken, files: impl Iterator<Item = (String, T)>) -> (Self, Vec<T>) {
        let count_in = |name: &str| {
            let count = name.strip_suffix(".age")?.rsplit_once('-')?.1.parse().ok()?;
            (name == file_name(token, count)).then_some(count)
        };
        let mut files: Vec<(usize, T)> = files.filter_map(|(name, file)| Some((count_in(&name)?, file))).collect();
        files.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        let counts = files.iter().map(|(count, _)| *count).collect();
        (Self { counts, opened: Vec::new() }, files.into_iter().take(MAX_TRIED_FILES).map(|(_, file)| file).collect())
    }

    /// Returns the name and the encrypted contents of the file to add, unless an existing file has all known keys.
    fn missing_file(&self, token: &SigningToken) -> Result<Option<(String, Vec<u8>)>, AppError> {
        // Load the keys again, because they now include those from the store.
        let keys = BackupKeys::load();
        // If the token has just been rotated, the old token must not get any keys that came after it.
        let former = if keys.is_current(token.key.id()) { keys.former.as_slice() } else { &[] };
        let lists_post_quantum = keys.settings.recipients.iter().any(BackupRecipient::is_post_quantum)
            || self.opened.iter().any(|file| file.lists_post_quantum);
        let wanted = KeyFile { keys: former.iter().chain([&token.key]).cloned().collect(), lists_post_quantum };

        // A failure is not fatal, because an emergency snapshot is taken when the data directory is gone.
        if let Some(Err(error)) = token.data.as_ref().map(|data| key_file::store_keys(data, &wanted.keys)) {
            log_failure!(warn, AppError::from(error).to_report(), "cannot store the backup keys on this server");
        }
        if self.opened.iter().any(|file| file.covers(&wanted)) {
            return Ok(None);
        }
        // Prefer a count above all others, because the file with the highest count is tried first.
        let above = self.counts.first().and_then(|highest| highest.checked_add(1)).unwrap_or(0);
        let free = (wanted.keys.len().max(above)..=usize::MAX).find(|count| !self.counts.contains(count));
        Ok(Some((file_name(token, free.unwrap_or(0)), wanted.encrypt(&token.password)?)))
    }
}

fn read_dir(dir: &Path, token: &SigningToken) -> StoredKeyFiles {
    let entries = crate::share::check(dir)
        .ok()
        .and_then(|()| std::fs::read_dir(dir.join(KEYS_DIR)).ok())
        .into_iter()
        .flatten()
        .flatten();
    let named = entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()));
    let (mut stored, paths) = StoredKeyFiles::select(token, named);
    let read = |path: &PathBuf| {
        let file = host::open_regular(path).ok()?;
        let version = format!("{} {}", path.display(), manifest::modified(&file.metadata().ok()?));
        let cached = OPENED.lock().get(&version).cloned();
        cached.unwrap_or_else(|| {
            let mut bytes = Vec::new();
            file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut bytes).ok()?;
            open(token, version, &bytes)
        })
    };
    stored.opened = paths.iter().filter_map(read).collect();
    stored
}

async fn read_bucket(bucket: &Bucket, token: &SigningToken) -> Result<StoredKeyFiles, S3Error> {
    let folder = bucket.key(&format!("{KEYS_DIR}/"));
    let objects = bucket.list(&format!("{folder}{}-", token.key.id()), false).await?;
    let named = objects.into_iter().filter_map(|object| Some((object.key.strip_prefix(&folder)?.to_owned(), object)));
    let (mut stored, objects) = StoredKeyFiles::select(token, named);
    for object in objects.into_iter().filter(|object| object.size <= MAX_KEY_FILE_BYTES) {
        let version = format!("{} {}", bucket.url(&object.key), object.version());
        let cached = OPENED.lock().get(&version).cloned();
        if let Some(file) = cached {
            stored.opened.extend(file);
            continue;
        }
        let bytes = match bucket.read(&object.key).await {
            Err(error) if error.is_of_one_object() => None,
            read => read?,
        };
        let token = token.clone();
        stored.opened.extend(blocking(move || open(&token, version, &bytes?)).await.ok().flatten());
    }
    Ok(stored)
}

/// Returns the current token if any of `manifests` is signed with a key that this process does not have.
fn token_if_keys_are_missing<'a>(manifests: impl Iterator<Item = &'a Manifest>) -> Option<SigningToken> {
    let mut ids = manifests.filter_map(|manifest| Some(&manifest.signature.as_ref()?.key)).peekable();
    ids.peek()?;
    let keys = BackupKeys::load();
    ids.any(|id| !keys.token_keys().any(|key| key.id() == id)).then_some(keys.token)?
}

/// Adds the former keys from the key files in the snapshot directory `dir` to the keyring.
pub fn learn_from_dir(dir: &Path) {
    if let Some(token) = BackupKeys::load().token {
        read_dir(dir, &token);
    }
}

/// Like [`learn_from_dir`], but only if one of `manifests` needs another key.
pub(crate) fn learn_from_dir_for<'a>(dir: &Path, manifests: impl Iterator<Item = &'a Manifest>) {
    let has_keys = crate::share::check(dir).is_ok() && dir.join(KEYS_DIR).exists();
    if let Some(token) = has_keys.then(|| token_if_keys_are_missing(manifests)).flatten() {
        read_dir(dir, &token);
    }
}

/// Adds the former keys from the key files in the bucket to the keyring.
pub async fn learn_from_bucket(bucket: &Bucket) -> Result<(), S3Error> {
    let Some(token) = BackupKeys::load().token else { return Ok(()) };
    Box::pin(read_bucket(bucket, &token)).await.map(drop)
}

/// Like [`learn_from_bucket`], but only if one of `manifests` needs another key. Credentials that may read a single
/// object, but not list the bucket, are not an error.
pub(crate) async fn learn_from_bucket_for(bucket: &Bucket, manifests: Vec<&Manifest>) -> Result<(), S3Error> {
    let Some(token) = token_if_keys_are_missing(manifests.into_iter()) else { return Ok(()) };
    match Box::pin(read_bucket(bucket, &token)).await {
        Err(error) if !error.is_of_one_object() => Err(error),
        _ => Ok(()),
    }
}

/// Returns the current token if the stores need a key file for it. Without encryption, that is only the case after a
/// rotation, so that the signatures of earlier backups can still be checked.
fn token_to_publish(keys: &BackupKeys) -> Option<&SigningToken> {
    let needs_key_file = keys.settings.mode == EncryptionMode::Token || !keys.former.is_empty();
    if needs_key_file { keys.token.as_ref() } else { None }
}

/// Makes sure that the snapshot directory `dir` has a key file for the current token, if it needs one.
pub fn publish_in_dir(dir: &Path, keys: &BackupKeys) -> Result<(), AppError> {
    let Some(token) = token_to_publish(keys) else { return Ok(()) };
    crate::share::check(dir)?;
    if let Some((name, bytes)) = read_dir(dir, token).missing_file(token)? {
        durable::create_dir(&dir.join(KEYS_DIR), PRIVATE_DIR_MODE)?;
        durable::write_file(&dir.join(KEYS_DIR).join(name), &bytes, PRIVATE_FILE_MODE)?;
    }
    Ok(())
}

/// Makes sure that the bucket has a key file for the current token, if it needs one.
pub fn publish_in_bucket(bucket: &Bucket) -> BoxFuture<'_, Result<(), AppError>> {
    Box::pin(async move {
        let keys = blocking(BackupKeys::load).await?;
        let Some(token) = token_to_publish(&keys).cloned() else { return Ok(()) };
        let stored = Box::pin(read_bucket(bucket, &token)).await?;
        if let Some((name, bytes)) = blocking(move || stored.missing_file(&token)).await?? {
            bucket.write(&bucket.key(&format!("{KEYS_DIR}/{name}")), bytes, "application/octet-stream").await?;
        }
        Ok(())
    })
}

/// Decides whether a failure to write the key file fails the backup that follows it. That is only the case if the token
/// decrypts the backup, because the `age` tool then needs the file.
pub fn required_before_backup(published: Result<(), AppError>) -> Result<(), AppError> {
    match published {
        Err(failure) if keyring::settings().mode != EncryptionMode::Token => {
            log_failure!(warn, failure.to_report(), "cannot store the keys of former tokens next to the backups");
            Ok(())
        }
        published => published,
    }
}
