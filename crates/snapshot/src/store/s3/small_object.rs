//! Reads and writes small objects, such as manifests and the verification index, in a single request.

use aws_sdk_s3::primitives::ByteStream;

use crate::store::s3::error::{S3Error, S3ErrorKind};
use crate::store::s3::{Bucket, md5_base64, unquote_etag, with_customer_key, with_encryption};

/// The maximum size of a manifest or of the index.
const MAX_OBJECT_BYTES: usize = 32 << 20;

/// The precondition for writing an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteCondition {
    /// Write unconditionally.
    None,
    /// Write only if the object still has this ETag (`If-Match`).
    Still(String),
    /// Write only if the object does not exist (`If-None-Match: *`).
    Missing,
}

/// One way to express a [`WriteCondition`] in a request.
enum ConditionHeader {
    IfMatch(String),
    IfNoneMatch,
}

impl Bucket {
    /// Reads a small object. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If the object cannot be read, or is larger than any metadata that quorate writes.
    pub async fn read(&self, key: &str) -> Result<Option<Vec<u8>>, S3Error> {
        Ok(self.read_version(key).await?.map(|(bytes, _)| bytes))
    }

    /// Reads a small object, and returns its contents and its ETag. The ETag is empty if the store does not send it.
    /// Returns `None` if the object does not exist.
    ///
    /// # Errors
    /// If the object cannot be read, or is larger than any metadata that quorate writes.
    pub async fn read_version(&self, key: &str) -> Result<Option<(Vec<u8>, String)>, S3Error> {
        let request = with_customer_key!(self.client.get_object().bucket(&self.target.bucket).key(key), &self.target);
        let found = match request.send().await {
            Ok(found) => found,
            Err(error) => {
                let error = self.request_error("read", key, &error);
                return if error.kind == S3ErrorKind::NoObject { Ok(None) } else { Err(error) };
            }
        };

        let etag = unquote_etag(found.e_tag());
        let mut body = found.body;
        let mut bytes = Vec::new();
        loop {
            match tokio::time::timeout(self.target.timeout, body.try_next()).await {
                Ok(Ok(Some(chunk))) if bytes.len() + chunk.len() <= MAX_OBJECT_BYTES => bytes.extend_from_slice(&chunk),
                Ok(Ok(Some(_))) => {
                    return Err(S3Error::new(
                        "read",
                        self.url(key),
                        S3ErrorKind::Other,
                        "the object is larger than any metadata that quorate writes",
                    ));
                }
                Ok(Ok(None)) => return Ok(Some((bytes, etag))),
                Ok(Err(error)) => {
                    return Err(S3Error::new("read", self.url(key), S3ErrorKind::Unreachable, error.to_string()));
                }
                Err(_) => {
                    return Err(S3Error::new(
                        "read",
                        self.url(key),
                        S3ErrorKind::Timeout,
                        "timed out waiting for data",
                    ));
                }
            }
        }
    }

    /// Writes a small object unconditionally, and returns its ETag.
    pub async fn write(&self, key: &str, bytes: Vec<u8>, content_type: &str) -> Result<String, S3Error> {
        self.write_if(key, bytes, content_type, &WriteCondition::None).await
    }

    /// Writes a small object if `condition` holds, and returns its ETag. If the store does not support conditional
    /// writes, or keeps rejecting a condition that holds, it writes unconditionally.
    ///
    /// # Errors
    /// If the store rejects the request. The kind is [`S3ErrorKind::Replaced`] if the condition does not hold.
    pub async fn write_if(
        &self,
        key: &str,
        bytes: Vec<u8>,
        content_type: &str,
        condition: &WriteCondition,
    ) -> Result<String, S3Error> {
        let headers = match condition {
            WriteCondition::None => Vec::new(),
            // Ceph and DigitalOcean Spaces compare the header with the ETag without its quotes.
            WriteCondition::Still(etag) => {
                vec![ConditionHeader::IfMatch(format!("\"{etag}\"")), ConditionHeader::IfMatch(etag.clone())]
            }
            WriteCondition::Missing => vec![ConditionHeader::IfNoneMatch],
        };

        for header in headers {
            match self.put(key, &bytes, content_type, Some(header)).await {
                Err(error) if error.kind == S3ErrorKind::Unsupported => break,
                Err(error) if error.kind == S3ErrorKind::Replaced => {
                    // This code reports a competing write that may not be visible yet.
                    if error.has_store_code("ConditionalRequestConflict") || !self.holds(key, condition).await? {
                        return Err(error);
                    }
                }
                done => return done,
            }
        }

        self.put(key, &bytes, content_type, None).await
    }

    /// Reads the object to check `condition`, without relying on the store's support for conditions.
    async fn holds(&self, key: &str, condition: &WriteCondition) -> Result<bool, S3Error> {
        let current = self.read_version(key).await?.map(|(_, etag)| etag);
        Ok(match condition {
            WriteCondition::None => true,
            WriteCondition::Still(etag) => current.as_ref() == Some(etag),
            WriteCondition::Missing => current.is_none(),
        })
    }

    async fn put(
        &self,
        key: &str,
        bytes: &[u8],
        content_type: &str,
        header: Option<ConditionHeader>,
    ) -> Result<String, S3Error> {
        let (matches, none) = match header {
            None => (None, None),
            Some(ConditionHeader::IfMatch(value)) => (Some(value), None),
            Some(ConditionHeader::IfNoneMatch) => (None, Some("*".to_owned())),
        };
        let request = self.client.put_object().bucket(&self.target.bucket).key(key).content_type(content_type);
        let request = request.set_if_match(matches).set_if_none_match(none).content_md5(md5_base64(bytes));
        let request = with_encryption!(request, &self.target);
        let done = request.body(ByteStream::from(bytes.to_vec())).send().await;
        done.map(|put| unquote_etag(put.e_tag())).map_err(|error| self.request_error("write", key, &error))
    }
}
