//! Uploads a saved snapshot under its own name, without overwriting a different snapshot.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use quorate_base::compression::Compression;

use crate::manifest::Manifest;
use crate::store::s3::error::{S3Error, S3ErrorKind};
use crate::store::s3::upload::{MultipartState, UploadRequest};
use crate::store::s3::{Bucket, SHA256_METADATA_KEY, UploadedObject, upload};

/// Uploads the snapshot in `dir` that `manifest` describes, and verifies the stored object. The caller then writes the
/// manifest. `notify` and `done` are passed to [`upload::upload`].
pub async fn send_snapshot(
    bucket: &Bucket,
    dir: &Path,
    manifest: &Manifest,
    notify: impl Fn(&str, MultipartState),
    done: &Arc<AtomicU64>,
) -> Result<UploadedObject, S3Error> {
    let sending = UploadRequest {
        path: dir.join(&manifest.name),
        size: manifest.size,
        sha256: manifest.sha256.clone(),
        key: bucket.key(&manifest.name),
        content_type: match Compression::named(&manifest.compression) {
            Some(Compression::Zip) if manifest.encryption.is_none() => "application/zip",
            Some(Compression::Zstd) if manifest.encryption.is_none() => "application/zstd",
            _ => "application/octet-stream",
        },
        metadata: HashMap::from([
            ("quorate-node-name".into(), manifest.node.clone()),
            ("quorate-cluster-id".into(), manifest.cluster_id.clone()),
            ("quorate-created".into(), manifest.created.clone()),
            ("quorate-revision".into(), manifest.revision.to_string()),
            (SHA256_METADATA_KEY.into(), manifest.sha256.clone()),
            ("quorate-etcd-version".into(), manifest.etcd_version.clone()),
        ]),
    };

    if let Some(other) = upload::conflicting_object(bucket, &sending, &manifest.name).await {
        return Err(other);
    }

    let sent = upload::upload(bucket, &sending, notify, done).await;
    if matches!(&sent, Err(error) if error.kind == S3ErrorKind::ChecksumMismatch) {
        // Delete the mismatched object, so that it cannot be mistaken for a snapshot.
        let _ = bucket.delete(std::slice::from_ref(&sending.key)).await;
    }
    sent
}
