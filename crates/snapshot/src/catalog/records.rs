//! Reads and writes timeline records, which are the files in `.timelines` in the snapshot directory and in the bucket.
//! `docs/internals/backup-formats.md` describes the format.
//!
//! A record's ID is derived from its contents, so it is the same in every store and cannot be chosen by renaming a
//! file.

use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest;
use quorate_base::durable::{PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PathContext as _, WriteError};
use quorate_base::error::AppError;
use quorate_base::text::json_file;
use quorate_base::{durable, host};
use quorate_pki::backup::BackupSignature;
use quorate_plan::authenticity::SignatureState;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::history::record::TimelineRecord;
use serde_json::Value;

use crate::archive::store::entries;
use crate::protection::keyring::BackupKeys;
use crate::protection::new_backup::BackupProtection;
use crate::store::s3::error::S3Error;
use crate::store::s3::listing;
use crate::store::s3::store::S3Store;

/// The name of the directory with the records, and of their folder in the bucket.
pub const RECORDS_DIR: &str = ".timelines";
/// The version of the format that this version of quorate writes. Records with a newer version are ignored.
const RECORD_VERSION: u64 = 1;
/// Larger files are not records.
const MAX_RECORD_BYTES: u64 = 256 << 10;
/// The first signed field, which keeps the signature of a record from being valid for anything else.
const SIGNATURE_PURPOSE: &[u8] = b"quorate timeline record 1";
const ID_HASH_BYTES: usize = 12;
/// How long a command waits for the marks in a bucket if it can do without them.
pub const MARKS_TIMEOUT: Duration = Duration::from_secs(5);

/// The file of a record.
#[derive(Clone, Debug)]
pub struct RecordFile {
    /// `TIMELINE.HASH`, which is also the file name without its extension.
    pub id: String,
    pub record: TimelineRecord,
    /// The signed fields, including those that a newer version of quorate has added.
    body: Value,
    signature: Option<BackupSignature>,
}

impl RecordFile {
    /// Signs `record`, if there is a token. This blocks.
    pub fn sign(record: &TimelineRecord) -> Result<Self, AppError> {
        let signer = BackupProtection::signer(&BackupKeys::load())?;
        let mut body = serde_json::to_value(record).unwrap_or_default();
        body["version"] = RECORD_VERSION.into();
        let mut file = Self::of_body(body, record.clone());
        file.signature = signer.map(|key| key.sign(&[SIGNATURE_PURPOSE, &file.signed_bytes()]));
        Ok(file)
    }

    fn of_body(mut body: Value, record: TimelineRecord) -> Self {
        body.sort_all_objects();
        let hash = digest::digest(&digest::SHA256, body.to_string().as_bytes());
        let id = format!("{}.{}", record.timeline, hex::encode(&hash.as_ref()[..ID_HASH_BYTES]));
        Self { id, record, body, signature: None }
    }

    fn parse(mut body: Value) -> Option<Self> {
        let signature = body.as_object_mut()?.remove("signature").and_then(|value| serde_json::from_value(value).ok());
        body["version"].as_u64().filter(|version| *version <= RECORD_VERSION)?;
        let record = serde_json::from_value(body.clone()).ok()?;
        Some(Self { signature, ..Self::of_body(body, record) })
    }

    fn signed_bytes(&self) -> Vec<u8> {
        self.body.to_string().into_bytes()
    }

    fn to_json(&self) -> Vec<u8> {
        let mut value = self.body.clone();
        if let Some(signature) = &self.signature {
            value["signature"] = serde_json::to_value(signature).unwrap_or_default();
        }
        json_file(&value)
    }

    #[must_use]
    pub fn check_signature(&self, keys: &BackupKeys) -> SignatureState {
        let Some(signature) = &self.signature else { return SignatureState::Unsigned };
        match keys.token_keys().find(|key| *key.id() == signature.key) {
            None => SignatureState::UnknownKey,
            Some(key) if !key.has_signed(&[SIGNATURE_PURPOSE, &self.signed_bytes()], signature) => {
                SignatureState::Invalid
            }
            Some(key) if keys.is_current(key.id()) => SignatureState::Current,
            Some(_) => SignatureState::Former,
        }
    }

    /// Checks whether `other` is this record with this signature.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.id, &self.signature) == (&other.id, &other.signature)
    }

    /// Writes the record durably into the snapshot directory `dir`, which must exist. This blocks.
    pub fn write(&self, dir: &Path) -> Result<(), WriteError> {
        crate::share::check(dir)?;
        let dir = dir.join(RECORDS_DIR);
        durable::create_dir(&dir, PRIVATE_DIR_MODE)?;
        durable::write_file(&dir.join(format!("{}.json", self.id)), &self.to_json(), PRIVATE_FILE_MODE)
    }

    pub async fn upload(&self, store: &S3Store) -> Result<(), S3Error> {
        let key = store.bucket.key(&format!("{RECORDS_DIR}/{}.json", self.id));
        Box::pin(store.bucket.write(&key, self.to_json(), "application/json")).await.map(drop)
    }
}

fn is_record(name: &str, size: u64) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "json") && size <= MAX_RECORD_BYTES
}

/// Reads the records in the snapshot directory `dir`, and skips any other files. This blocks.
pub fn read_local(dir: &Path) -> Result<Vec<RecordFile>, WriteError> {
    let mut all = Vec::new();
    for entry in entries(&dir.join(RECORDS_DIR))? {
        let size = entry.metadata().ok().filter(std::fs::Metadata::is_file).map(|found| found.len());
        if size.is_some_and(|size| is_record(&entry.file_name().to_string_lossy(), size)) {
            let bytes = host::read_small(&entry.path()).on("read", &entry.path())?;
            all.extend(serde_json::from_slice(&bytes).ok().and_then(RecordFile::parse));
        }
    }
    Ok(all)
}

/// Reads the records in the bucket, and skips any other objects. Once they are cached, this takes one request.
pub async fn read_bucket(store: &S3Store) -> Result<Vec<RecordFile>, S3Error> {
    let folder = store.subfolder(RECORDS_DIR, "timelines");
    let all = listing::read_json_folder(&folder.bucket, folder.cache.as_deref(), |one| is_record(&one.key, one.size));
    Ok(Box::pin(all).await?.into_iter().filter_map(|(_, value)| RecordFile::parse(value)).collect())
}

/// Returns the marks in `records`. If `needs_signature` is true, it leaves out those without a valid signature. This
/// blocks.
pub fn marks_in<'a>(records: impl IntoIterator<Item = &'a RecordFile>, needs_signature: bool) -> Vec<DoubtMark> {
    let keys = std::sync::LazyLock::new(BackupKeys::load);
    let mut marks = Vec::new();
    for file in records {
        if let Some(mark) = &file.record.doubtful
            && !marks.contains(mark)
            && (!needs_signature || file.check_signature(&keys).is_valid())
        {
            marks.push(mark.clone());
        }
    }
    marks
}

/// Returns the marks in a bucket, whether or not they are signed. It returns none if the bucket cannot be listed in
/// time, so use it only where a failure must not stop the operator.
pub async fn try_marks_in_bucket(store: &S3Store) -> Vec<DoubtMark> {
    let listed = tokio::time::timeout(MARKS_TIMEOUT, Box::pin(read_bucket(store))).await;
    marks_in(&listed.ok().and_then(Result::ok).unwrap_or_default(), false)
}

#[cfg(test)]
mod tests {
    use quorate_base::secret::Secret;
    use quorate_pki::backup::TokenKey;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_signature_covers_every_field_and_survives_reformatting() {
        let key = TokenKey::derive(&Secret::new("000102030405060708090a0b0c0d0e0f".into())).unwrap();
        let body = json!({ "version": 1, "timeline": "b-1", "reason": "added-later", "node": "n", "time_ms": 5,
            "replaces": [{ "timeline": "a-1", "revision": 7 }], "unknown": true });
        let mut file = RecordFile::parse(body).unwrap();
        assert_eq!(
            String::from_utf8(file.signed_bytes()).unwrap(),
            r#"{"node":"n","reason":"added-later","replaces":[{"revision":7,"timeline":"a-1"}],"time_ms":5,"timeline":"b-1","unknown":true,"version":1}"#,
            "the format is frozen"
        );
        file.signature = Some(key.sign(&[SIGNATURE_PURPOSE, &file.signed_bytes()]));
        let (keys, text) = (BackupKeys::with_former(key), String::from_utf8(file.to_json()).unwrap());
        let read = |text: String| RecordFile::parse(serde_json::from_str(&text).unwrap());
        let state = |text: String| read(text).map(|file| file.check_signature(&keys));
        assert_eq!(read(text.replace('\n', "\r\n")).unwrap().id, file.id);
        assert_eq!(state(text.replace('\n', "\r\n")), Some(SignatureState::Former));
        assert_eq!(state(text.replace("\"revision\": 7", "\"revision\": 8")), Some(SignatureState::Invalid));
        assert_eq!(state(text.replace("true", "false")), Some(SignatureState::Invalid));
        assert_eq!(state(text.replace("\"version\": 1", "\"version\": 2")), None);
    }
}
