//! Keeps snapshots in a bucket of S3-compatible object storage.
//!
//! A snapshot is the object `<folder>/<name>`. Its manifest, `<folder>/.metadata/<name>.json`, is written after the
//! upload has been verified and never changes. Later verification results and holds are stored in separate objects. k3s
//! and RKE2 use the same layout, so their snapshots are listed too.
//!
//! Start with [`Bucket`], the client that all other modules use:
//!
//! - `upload`, `download` and `verify` transfer and check snapshots.
//! - `listing` lists snapshots and manages holds, and `index` records verification results.
//! - `connector`, `proxy`, `region` and `credentials` set up the connection, and `error` classifies its failures.
//! - `transport` times out the requests that stall, and `throttle` retries the requests that the store throttles.
//! - `versions` reads a versioned bucket as it was at an earlier time.
//! - `check` tests a bucket for `s3-check`.

pub(crate) mod cache;
mod certificate;
pub mod check;
mod connector;
pub mod credentials;
mod delete;
pub mod download;
mod download_stream;
pub mod error;
mod headers;
pub mod index;
pub mod listing;
mod page_guard;
pub(crate) mod pagination;
pub mod proxy;
mod read_only;
mod refusal;
pub mod region;
pub mod send;
mod small_object;
pub mod socket;
pub mod store;
mod throttle;
mod transport;
pub mod upload;
pub mod verify;
mod versions;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aws_credential_types::provider::SharedCredentialsProvider;
use aws_sdk_s3::Client;
use aws_sdk_s3::config::{
    IdentityCache, Region, RequestChecksumCalculation, ResponseChecksumValidation, StalledStreamProtectionConfig,
};
use aws_sdk_s3::operation::head_object::HeadObjectOutput;
use aws_sdk_s3::types::{ChecksumMode, ServerSideEncryption};
use aws_smithy_runtime::client::retries::{RetryPartition, TokenBucket};
use aws_smithy_types::base64;
use aws_smithy_types::retry::RetryConfig;
use aws_smithy_types::timeout::TimeoutConfig;
use credentials::CachedCredentials;
use error::{S3Error, S3ErrorKind};
use futures_util::FutureExt as _;
use md5::{Digest as _, Md5};
use quorate_config::s3::{BucketLookup, S3Encryption, S3Target};
use serde::{Deserialize, Serialize};
pub use small_object::WriteCondition;

/// The subfolder that holds the manifests, the holds and the verification index.
pub const METADATA_PREFIX: &str = ".metadata/";
/// The maximum number of attempts for each request. Most transient faults have passed by then.
const MAX_ATTEMPTS: u32 = 4;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The maximum number of keys in one delete request (Amazon S3 API reference, `DeleteObjects`).
const MAX_DELETE_KEYS: usize = 1000;
/// The content type of manifests, holds and the index.
const JSON_CONTENT_TYPE: &str = "application/json";

/// A client for one folder in one S3 bucket.
#[derive(Clone, Debug)]
pub struct Bucket {
    client: Client,
    target: S3Target,
    credentials: CachedCredentials,
    known_versions: Arc<parking_lot::Mutex<KnownVersions>>,
}

/// What a client has learned about an earlier state of the bucket, which never changes.
#[derive(Debug, Default)]
struct KnownVersions {
    /// The ID of each object's version, by key.
    ids: HashMap<String, String>,
    /// The listings by their prefix and delimiter.
    listings: HashMap<(String, Option<String>), Arc<ObjectPage>>,
}

/// An object as it appears in the listing of a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    pub key: String,
    pub size: u64,
    /// The ETag without quotes. It is empty if the store does not list ETags.
    pub etag: String,
    /// The modification time in seconds since 1970.
    pub modified: u64,
    /// True if its storage class needs a retrieval before the object can be read.
    pub is_cold: bool,
}

/// One page of a listing.
#[derive(Debug, Default)]
pub struct ObjectPage {
    pub objects: Vec<ListedObject>,
    /// The keys of the subfolders, each with its final slash.
    pub folders: Vec<String>,
}

/// What a listing asks for.
#[derive(Clone, Debug)]
struct PageQuery {
    prefix: String,
    /// `/` if objects in subfolders are omitted.
    delimiter: Option<String>,
    /// Only the keys that sort after this key are listed.
    after: Option<String>,
    page_size: Option<i32>,
}

/// Checks whether objects in this storage class have to be retrieved before they can be read, which takes hours.
pub(crate) fn is_cold_class(class: &str) -> bool {
    ["GLACIER", "DEEP_ARCHIVE"].iter().any(|cold| class.eq_ignore_ascii_case(cold))
}

impl ListedObject {
    /// Returns a string that changes whenever the object is rewritten: its ETag, or else its size and modification
    /// time. This is not an S3 version ID.
    #[must_use]
    pub fn version(&self) -> String {
        if self.etag.is_empty() { format!("{}@{}", self.size, self.modified) } else { self.etag.clone() }
    }
}

/// Adds the SSE-C headers to a request, if a customer-provided key is configured.
macro_rules! with_customer_key {
    ($request:expr, $target:expr) => {{
        let request = $request;
        match crate::store::s3::customer_key($target) {
            Some((key, md5)) => {
                request.sse_customer_algorithm("AES256").sse_customer_key(key).sse_customer_key_md5(md5)
            }
            None => request,
        }
    }};
}

/// Adds the configured server-side encryption to a request that creates an object.
macro_rules! with_encryption {
    ($request:expr, $target:expr) => {{
        let (encryption, key) = crate::store::s3::encryption($target);
        let request = $request.set_server_side_encryption(encryption).set_ssekms_key_id(key);
        crate::store::s3::with_customer_key!(request, $target)
    }};
}

/// Adds the configured storage class and encryption to a request that creates a snapshot. Manifests are read often, so
/// they do not use the storage class.
macro_rules! with_storage_class {
    ($request:expr, $target:expr) => {{
        let class = $target.storage_class.as_deref().map(aws_sdk_s3::types::StorageClass::from);
        crate::store::s3::with_encryption!($request.set_storage_class(class), $target)
    }};
}

pub(super) use with_customer_key;
pub(super) use with_encryption;
pub(super) use with_storage_class;

/// Returns the SSE-C key and its MD5, both in base64, if such a key is configured.
fn customer_key(target: &S3Target) -> Option<(String, String)> {
    let Some(S3Encryption::Customer(key)) = &target.encryption else { return None };
    let bytes = base64::decode(key.reveal()).ok()?;
    Some((key.reveal().to_owned(), md5_base64(&bytes)))
}

/// Returns the server-side encryption mode and the KMS key ID to request.
fn encryption(target: &S3Target) -> (Option<ServerSideEncryption>, Option<String>) {
    match &target.encryption {
        Some(S3Encryption::Aes256) => (Some(ServerSideEncryption::Aes256), None),
        Some(S3Encryption::Kms(key)) => (Some(ServerSideEncryption::AwsKms), key.clone()),
        Some(S3Encryption::Customer(_)) | None => (None, None),
    }
}

/// Returns the MD5 of `bytes` in base64, as the `Content-MD5` header requires.
fn md5_base64(bytes: &[u8]) -> String {
    base64::encode(Md5::digest(bytes))
}

impl Bucket {
    /// Creates a client and looks up its credentials. It uses the keys in `target`, then `provider`, and then the AWS
    /// default credential chain. It sends nothing to the store yet, unless it has to check for versions.
    ///
    /// # Errors
    /// If TLS cannot be set up as configured, or there are no credentials.
    pub async fn connect(target: S3Target, provider: Option<SharedCredentialsProvider>) -> Result<Self, S3Error> {
        let bucket = Self::prepare(target, provider).await?;
        bucket.credentials.find(&bucket.target).await?;
        if bucket.is_past_view() {
            bucket.require_versions().boxed().await?;
        }
        Ok(bucket)
    }

    /// Creates a client without looking up its credentials yet.
    #[allow(clippy::unused_async, reason = "the signature has been released")]
    pub async fn prepare(target: S3Target, provider: Option<SharedCredentialsProvider>) -> Result<Self, S3Error> {
        let credentials = CachedCredentials::new(&target, provider).await?;
        let http = connector::store_client(&target)?;
        let throttle = throttle::ThrottleRetries::new(target.timeout);
        // By default, the SDK stops retrying once many requests have failed, which is just what throttling causes.
        let retries = RetryPartition::custom("s3").token_bucket(TokenBucket::unlimited()).build();

        let mut config = aws_sdk_s3::Config::builder()
            .behavior_version(connector::sdk_behavior())
            .http_client(http)
            .interceptor(headers::MergeRepeatedHeaders)
            .credentials_provider(credentials.clone())
            // The SDK's cache could not discard credentials that the store has rejected.
            .identity_cache(IdentityCache::no_cache())
            .region(Region::new(target.region.clone()))
            .force_path_style(is_path_style(&target))
            // Many stores reject the checksum trailers that the SDK sends by default. `upload` compares checksums
            // itself instead.
            .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
            // `transport` has the only timeout.
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
            .timeout_config(TimeoutConfig::disabled())
            .retry_config(RetryConfig::standard().with_max_attempts(MAX_ATTEMPTS).with_max_backoff(MAX_RETRY_DELAY))
            .retry_partition(retries)
            .interceptor(throttle.clone())
            .retry_classifier(throttle);

        if let Some(url) = &target.endpoint {
            config = config.endpoint_url(url);
        }
        if let Some(search) = region::RegionSearch::new(&target) {
            config = config.interceptor(search.clone()).retry_classifier(search);
        }
        if target.as_of_ms.is_some() {
            config = config.interceptor(read_only::RefuseWrites(error::ForbiddenWrite::PastView));
        } else if target.is_suspect() {
            config = config.interceptor(read_only::RefuseWrites(error::ForbiddenWrite::SuspectFolder));
        }

        let client = Client::from_conf(config.build());
        Ok(Self { client, target, credentials, known_versions: Arc::default() })
    }

    /// Returns the settings for the bucket and the connection.
    #[must_use]
    pub fn target(&self) -> &S3Target {
        &self.target
    }

    /// Returns a client for the subfolder `path` of this client's folder.
    #[must_use]
    pub fn subfolder(&self, path: &str) -> Self {
        // The subfolders hold quorate's own files, which must be readable at once.
        let storage_class = self.target.storage_class.clone().filter(|class| !is_cold_class(class));
        Self { target: S3Target { folder: self.key(path), storage_class, ..self.target.clone() }, ..self.clone() }
    }

    /// Returns a client for another folder in the same bucket.
    pub(crate) fn with_folder(&self, folder: &str) -> Self {
        Self { target: S3Target { folder: folder.to_owned(), ..self.target.clone() }, ..self.clone() }
    }

    /// Returns the object key of the snapshot `name`.
    #[must_use]
    pub fn key(&self, name: &str) -> String {
        format!("{}{name}", self.target.prefix())
    }

    /// Returns the object key of the manifest of the snapshot `name`.
    #[must_use]
    pub fn manifest_key(&self, name: &str) -> String {
        format!("{}{METADATA_PREFIX}{name}.json", self.target.prefix())
    }

    /// Returns the URL of an object, in the form `s3://bucket/key`.
    #[must_use]
    pub fn url(&self, key: &str) -> String {
        format!("s3://{}/{key}", self.target.bucket)
    }

    /// Looks up the credentials. Returns the access key ID and a description of its source.
    pub async fn identity(&self) -> Result<(String, String), S3Error> {
        let (found, source) = self.credentials.find(&self.target).await?;
        Ok((found.access_key_id().to_owned(), source))
    }

    /// Converts an SDK error from doing `act` on the object `key`.
    fn request_error<E>(
        &self,
        act: &str,
        key: &str,
        error: &aws_sdk_s3::error::SdkError<E, aws_smithy_runtime_api::client::orchestrator::HttpResponse>,
    ) -> S3Error
    where
        E: aws_sdk_s3::error::ProvideErrorMetadata + std::error::Error + 'static,
    {
        let error = S3Error::from_sdk_error(&self.target, act, self.url(key), error);
        self.credentials.note_failure(&error);
        error
    }

    /// Refines a "not found" error from a HEAD request. The response has no body, so a second request is needed to
    /// distinguish a missing object from a missing bucket.
    pub(super) async fn refine_not_found(&self, error: S3Error) -> S3Error {
        if error.kind != S3ErrorKind::NoObject || self.is_past_view() {
            return error;
        }
        let asked = self.client.head_bucket().bucket(&self.target.bucket).send().await;
        match asked.map_err(|error| self.request_error("reach", "", &error)) {
            Err(missing) if matches!(missing.kind, S3ErrorKind::NoObject | S3ErrorKind::NoBucket) => {
                let why = format!("bucket {} does not exist", self.target.bucket);
                S3Error::new("reach", self.target.to_string(), S3ErrorKind::NoBucket, why)
            }
            Err(other) if matches!(other.kind, S3ErrorKind::OtherRegion(_)) => other,
            _ => error,
        }
    }
}

fn unquote_etag(etag: Option<&str>) -> String {
    etag.unwrap_or_default().trim_matches('"').to_owned()
}

/// Checks whether to put the bucket name in the path instead of the host name.
///
/// With `auto`, AWS and Alibaba get the bucket in the host name, provided that the name can match their certificates.
/// All other stores get it in the path.
fn is_path_style(target: &S3Target) -> bool {
    let wants_dns =
        target.endpoint.is_none() || target.host.contains("amazonaws.com") || target.host.contains("aliyuncs.com");
    match target.lookup {
        BucketLookup::Dns => false,
        BucketLookup::Path => true,
        BucketLookup::Auto => {
            !wants_dns
                || target.bucket.contains('.')
                || target.bucket.chars().any(|c| c.is_ascii_uppercase() || c == '_')
        }
    }
}

/// The key in an object's metadata that holds the snapshot's SHA-256.
pub const SHA256_METADATA_KEY: &str = "quorate-sha256";

/// Identifies an object whose upload has been verified. It is stored in the snapshot's manifest in the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UploadedObject {
    /// The ETag without quotes.
    pub etag: String,
    /// The object's CRC-64/NVME, in base64.
    pub crc64nvme: String,
    /// How the upload was verified: `CRC-64/NVME`, `CRC-32C`, `MD5`, or `content` if it was read back.
    pub verified_by: String,
}

/// Sends a `HeadObject` request for `key`, and asks the store to include its checksums.
pub async fn head(bucket: &Bucket, key: &str) -> Result<HeadObjectOutput, S3Error> {
    let version = bucket.version_id(key).await?;
    let request = bucket.client.head_object().bucket(&bucket.target.bucket).key(key).set_version_id(version.clone());
    let request = with_customer_key!(request.checksum_mode(ChecksumMode::Enabled), &bucket.target);
    let error = match request.send().await {
        Ok(found) => return Ok(found),
        Err(error) => bucket.request_error("read the metadata of", key, &error),
    };
    if !matches!(error.kind, S3ErrorKind::Denied | S3ErrorKind::Other) {
        return Err(error);
    }

    // The response to a HEAD request has no body, so only a GET request shows the store's reason.
    let request = bucket.client.get_object().bucket(&bucket.target.bucket).key(key).set_version_id(version);
    let refusal = with_customer_key!(request.range("bytes=0-0"), &bucket.target).send().boxed().await.err();
    let refusal = refusal.map(|refusal| bucket.request_error("read the metadata of", key, &refusal));
    Err(refusal.filter(S3Error::has_remedy_from_store).unwrap_or(error))
}

#[cfg(test)]
mod tests {
    use quorate_config::S3Config;

    use super::*;

    #[test]
    fn the_bucket_goes_where_the_store_wants_it() {
        for (endpoint, bucket, lookup, is_path) in [
            ("s3.amazonaws.com", "backups", "auto", false),
            ("s3.amazonaws.com", "with.dots", "auto", true),
            ("s3.eu-west-1.amazonaws.com", "backups", "auto", false),
            ("oss-cn-hangzhou.aliyuncs.com", "backups", "auto", false),
            ("minio:9000", "backups", "auto", true),
            ("minio:9000", "backups", "dns", false),
            ("s3.amazonaws.com", "backups", "path", true),
        ] {
            let texts = [("endpoint", endpoint), ("bucket", bucket), ("bucket-lookup-type", lookup)];
            let texts = texts.map(|(name, text)| (format!("etcd-s3-{name}"), text.to_owned())).into();
            let target = S3Config::default().with(&texts).unwrap().target().unwrap();
            assert_eq!(is_path_style(&target), is_path, "{endpoint} {bucket} {lookup}");
        }
    }
}
