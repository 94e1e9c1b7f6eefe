//! Reads an object, or a range of it, as a stream. An interrupted transfer is resumed after the last byte received, and
//! only from the same object.

use std::ops::Range;
use std::time::Duration;

use aws_sdk_s3::error::SdkError;
use aws_sdk_s3::operation::get_object::builders::GetObjectFluentBuilder;
use aws_sdk_s3::primitives::ByteStream;
use futures_util::FutureExt as _;
use hyper::body::Bytes;
use quorate_base::backoff::Backoff;
use quorate_base::error::causes;

use crate::store::s3::error::{S3Error, S3ErrorKind, TransferStalled, root_cause};
use crate::store::s3::{Bucket, unquote_etag, with_customer_key};

/// The maximum number of attempts in a row that make no progress.
const MAX_ATTEMPTS: u32 = 5;
/// The number of bytes that an attempt must transfer to reset the attempt counter.
const MIN_PROGRESS_BYTES: u64 = 256 << 10;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(300), Duration::from_secs(5));

/// The body of an object that is being downloaded.
#[derive(Debug)]
pub struct DownloadStream {
    bucket: Bucket,
    key: String,
    /// The ETag that the object must still have when the download is resumed. It is empty if it is unknown.
    etag: String,
    /// The ETag in the last response, which some stores spell differently than in a listing.
    response_etag: String,
    /// The offset of the next byte to return.
    position: u64,
    /// The offset after the last byte to return, unless the store has not sent the size.
    end: Option<u64>,
    body: ByteStream,
    /// The offset of the next byte in `body`. It is below `position` if the store has ignored the range.
    body_position: u64,
    /// The value of `position` when the current attempt began.
    attempt_start: u64,
    failures: u32,
}

async fn get_request(bucket: &Bucket, key: &str) -> Result<GetObjectFluentBuilder, S3Error> {
    let request = bucket.client.get_object().bucket(&bucket.target.bucket).key(key);
    Ok(with_customer_key!(request.set_version_id(bucket.version_id(key).await?), &bucket.target))
}

impl DownloadStream {
    fn new(bucket: &Bucket, key: &str, etag: String, position: u64, end: Option<u64>) -> Self {
        Self {
            bucket: bucket.clone(),
            key: key.to_owned(),
            etag,
            response_etag: String::new(),
            position,
            end,
            body: ByteStream::default(),
            body_position: position,
            attempt_start: position,
            failures: 0,
        }
    }

    /// Requests `range` of an object of `size` bytes. It fails if the object no longer has `etag`.
    pub(super) async fn open(
        bucket: &Bucket,
        key: &str,
        etag: &str,
        range: Range<u64>,
        size: u64,
    ) -> Result<Self, S3Error> {
        let mut stream = Self::new(bucket, key, etag.to_owned(), range.start, Some(range.end));
        stream.request_rest(range.end - range.start < size).await?;

        // Reading every part from the start of the object would take quadratic time.
        if stream.body_position != stream.position {
            return Err(stream.error(S3ErrorKind::Unsupported, "the object store does not support range requests"));
        }
        Ok(stream)
    }

    /// Requests the whole object, whichever ETag it has.
    pub(super) async fn open_current(bucket: &Bucket, key: &str) -> Result<Self, S3Error> {
        let found = get_request(bucket, key).await?.send().await;
        let found = found.map_err(|error| bucket.request_error("read", key, &error))?;

        let size = found.content_length().and_then(|size| u64::try_from(size).ok());
        let etag = unquote_etag(found.e_tag());
        Ok(Self { body: found.body, response_etag: etag.clone(), ..Self::new(bucket, key, etag, 0, size) })
    }

    pub(super) fn into_etag(self) -> String {
        self.etag
    }

    /// Returns the next chunk, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, S3Error> {
        loop {
            let remaining = self.end.map(|end| end - self.position);
            let failure = match self.body.try_next().boxed().await {
                Ok(Some(_)) | Err(_) if remaining == Some(0) => return Ok(None),
                Ok(Some(chunk)) => match self.wanted_part(chunk, remaining) {
                    chunk if chunk.is_empty() => continue,
                    chunk => return Ok(Some(chunk)),
                },
                Ok(None) if remaining.unwrap_or(0) == 0 => return Ok(None),
                Ok(None) => self.error(S3ErrorKind::Unreachable, "the object store's response was truncated"),
                Err(error) if causes(&error).any(<dyn std::error::Error>::is::<TransferStalled>) => {
                    self.error(S3ErrorKind::Timeout, root_cause(&error))
                }
                Err(error) => self.error(S3ErrorKind::Unreachable, root_cause(&error)),
            };

            let has_progressed = self.position - self.attempt_start >= MIN_PROGRESS_BYTES;
            self.failures = if has_progressed { 1 } else { self.failures + 1 };
            if self.failures >= MAX_ATTEMPTS {
                return Err(failure);
            }

            tokio::time::sleep(RETRY_BACKOFF.nth_delay(self.failures)).await;
            self.attempt_start = self.position;
            self.request_rest(self.position > 0).boxed().await?;
        }
    }

    /// Cuts off the bytes that have already been returned, and the bytes after the end.
    fn wanted_part(&mut self, mut chunk: Bytes, remaining: Option<u64>) -> Bytes {
        let repeated = usize::try_from(self.position - self.body_position).unwrap_or(usize::MAX).min(chunk.len());
        let mut wanted = chunk.split_off(repeated);
        wanted.truncate(remaining.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX));

        self.body_position += (repeated + wanted.len()) as u64;
        self.position += wanted.len() as u64;
        wanted
    }

    /// Replaces the body with a response that has the bytes from `position`.
    async fn request_rest(&mut self, is_ranged: bool) -> Result<(), S3Error> {
        let last = self.end.map_or_default(|end| end.saturating_sub(1).to_string());
        let range = is_ranged.then(|| format!("bytes={}-{last}", self.position));
        let request = get_request(&self.bucket, &self.key).await?.set_range(range);

        // A version cannot change, and SeaweedFS would compare the header with the current version.
        let needs_condition = !self.etag.is_empty() && !self.bucket.is_past_view();
        let quoted = needs_condition.then(|| format!("\"{}\"", self.etag));
        let mut found = request.clone().set_if_match(quoted).send().await;
        let response = found.as_ref().err().and_then(SdkError::raw_response);
        if response.is_some_and(|response| response.status().as_u16() == 412) {
            // Some stores compare the header with the ETag without its quotes. A replaced object matches neither form.
            found = request.if_match(&self.etag).send().await;
        }

        let found = found.map_err(|error| match self.bucket.request_error("download", &self.key, &error) {
            error if error.kind == S3ErrorKind::Replaced => self.replaced(),
            error => error,
        })?;

        self.body_position = match found.content_range() {
            None => 0,
            Some(range) if range.starts_with(&format!("bytes {}-", self.position)) => self.position,
            Some(_) => return Err(self.error(S3ErrorKind::Unsupported, "the object store has sent the wrong range")),
        };

        // A store that ignores `If-Match` must not get two objects joined together.
        let etag = unquote_etag(found.e_tag());
        if !self.response_etag.is_empty() && etag != self.response_etag {
            return Err(self.replaced());
        }

        self.response_etag = etag;
        self.body = found.body;
        Ok(())
    }

    fn replaced(&self) -> S3Error {
        self.error(S3ErrorKind::Replaced, "the object was replaced during the download")
    }

    fn error(&self, kind: S3ErrorKind, why: impl Into<String>) -> S3Error {
        S3Error::new("download", self.bucket.url(&self.key), kind, why)
    }
}
