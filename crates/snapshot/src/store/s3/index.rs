//! Records verification results for the snapshots in a bucket, in the single object `.metadata/.index.json`.
//!
//! Several servers may update the index at the same time. Each server writes with `If-Match`, and reads the index again
//! after a conflict. Each server also keeps all results in its local cache. If the index is lost, or overwritten on a
//! store that does not support `If-Match`, the next update rebuilds it.

use std::path::Path;
use std::time::Duration;

use quorate_plan::uploads;

use crate::status::SnapshotStatus;
use crate::store::s3::cache::{MetadataCache, VerificationRecord};
use crate::store::s3::error::{S3Error, S3ErrorKind};
use crate::store::s3::{Bucket, JSON_CONTENT_TYPE, METADATA_PREFIX, WriteCondition};

/// The name of the index object. It cannot collide with a manifest, because snapshot names never start with a dot.
pub(super) const INDEX_NAME: &str = ".index.json";
/// The maximum number of attempts to write the index if other servers keep changing it.
const MAX_ATTEMPTS: u32 = 8;
/// The upper limit of the first delay between attempts. Later delays are longer.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns true if this node has learned that a snapshot in the bucket is corrupt. It reads only the local cache file.
#[must_use]
pub fn is_known_corrupt(cache: &Path, name: &str) -> bool {
    MetadataCache::open(Some(cache))
        .index()
        .latest_result(name)
        .is_some_and(|found| found.outcome() == SnapshotStatus::Corrupt)
}

/// Adds the results in `found` to the bucket's index and to the local cache file `cache`. `is_there` reports whether a
/// snapshot still exists, so that obsolete results can be dropped.
pub async fn record(
    bucket: &Bucket,
    cache: Option<&Path>,
    found: &[VerificationRecord],
    is_there: impl Fn(&str) -> bool,
) -> Result<(), S3Error> {
    let key = format!("{}{METADATA_PREFIX}{INDEX_NAME}", bucket.target().prefix());
    let mut attempt = 1;
    loop {
        let before = bucket.read_version(&key).await?;

        let mut remembered = MetadataCache::open(cache);
        let mut index = remembered.index().clone();
        let (bytes, condition) = match before {
            Some((bytes, etag)) if etag.is_empty() => (bytes, WriteCondition::None),
            Some((bytes, etag)) => (bytes, WriteCondition::Still(etag)),
            None => (Vec::new(), WriteCondition::Missing),
        };
        index.merge(serde_json::from_slice(&bytes).unwrap_or_default());
        found.iter().cloned().for_each(|finding| index.add(finding));
        index.drop_obsolete(&is_there);

        let bytes = serde_json::to_vec(&index).unwrap_or_default();
        match bucket.write_if(&key, bytes, JSON_CONTENT_TYPE, &condition).await {
            // Another server has updated the index in the meantime.
            Err(error) if error.kind == S3ErrorKind::Replaced && attempt < MAX_ATTEMPTS => {
                tokio::time::sleep(uploads::pause(attempt, RETRY_DELAY, quorate_base::random::jitter())).await;
                attempt += 1;
            }
            written => {
                remembered.set_index(index);
                remembered.save();
                return written.map(|_| ());
            }
        }
    }
}
