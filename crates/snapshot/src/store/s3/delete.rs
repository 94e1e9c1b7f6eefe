//! Deletes objects from a bucket, in batches if the store supports that and one at a time otherwise.

use aws_sdk_s3::types::{Delete, ObjectIdentifier};
use futures_util::future::BoxFuture;

use crate::store::s3::error::{S3Error, S3ErrorKind, mentions_object_lock};
use crate::store::s3::{Bucket, MAX_DELETE_KEYS, md5_base64};

impl Bucket {
    /// Deletes objects in batches of 1,000. Returns the key and the error for each object that was not deleted. A
    /// missing object counts as deleted.
    ///
    /// # Errors
    /// Fails if the request for a whole batch fails. Earlier batches have then been processed, but their results are
    /// not returned.
    pub fn delete<'a>(&'a self, keys: &'a [String]) -> BoxFuture<'a, Result<Vec<(String, S3Error)>, S3Error>> {
        Box::pin(async move {
            let mut refused = Vec::new();
            for batch in keys.chunks(MAX_DELETE_KEYS) {
                let ids: Result<Vec<_>, _> =
                    batch.iter().map(|key| ObjectIdentifier::builder().key(key).build()).collect();
                let wanted = ids.and_then(|ids| Delete::builder().set_objects(Some(ids)).quiet(true).build());
                let wanted = wanted.map_err(|error| {
                    S3Error::new("delete from", self.target.to_string(), S3ErrorKind::Other, error.to_string())
                })?;

                // Older stores reject this request without a checksum, and support only MD5.
                let request = self.client.delete_objects().bucket(&self.target.bucket).delete(wanted).customize();
                let request = request.mutate_request(|request| {
                    if let Some(md5) = request.body().bytes().map(md5_base64) {
                        request.headers_mut().insert("content-md5", md5);
                    }
                });
                let done = match request.send().await {
                    Ok(done) => done,
                    Err(error) => {
                        let error = self.request_error("delete", &format!("{} and other objects", batch[0]), &error);
                        if error.kind != S3ErrorKind::Unsupported {
                            return Err(error);
                        }
                        refused.extend(self.delete_each(batch).await?);
                        continue;
                    }
                };

                for error in done.errors() {
                    let code = error.code().unwrap_or_default();
                    let said = error.message().unwrap_or_default();
                    let kind = match code {
                        // The object is already gone.
                        "NoSuchKey" => continue,
                        _ if mentions_object_lock(said) || code.contains("Lock") => S3ErrorKind::Locked,
                        "AccessDenied" => S3ErrorKind::Denied,
                        _ => S3ErrorKind::Other,
                    };
                    let key = error.key().unwrap_or_default();
                    refused
                        .push((key.to_owned(), S3Error::new("delete", self.url(key), kind, format!("{code}: {said}"))));
                }
            }

            Ok(refused)
        })
    }

    /// Deletes objects one at a time, for stores that do not support `DeleteObjects`.
    async fn delete_each(&self, keys: &[String]) -> Result<Vec<(String, S3Error)>, S3Error> {
        let mut refused = Vec::new();
        for (number, key) in keys.iter().enumerate() {
            let done = self.client.delete_object().bucket(&self.target.bucket).key(key).send().await;
            match done.map_err(|error| self.request_error("delete", key, &error)) {
                Ok(_) => {}
                Err(error) if matches!(error.kind, S3ErrorKind::NoObject) => {}
                Err(error) if matches!(error.kind, S3ErrorKind::Locked | S3ErrorKind::Denied) => {
                    refused.push((key.clone(), error));
                }
                Err(error) if number == 0 => return Err(error),
                // Earlier keys have already been processed, so return a partial result instead of an error.
                Err(error) => {
                    refused.push((key.clone(), error));
                    let untried = |key: &String| {
                        let why = "not attempted, because another request failed";
                        (key.clone(), S3Error::new("delete", self.url(key), S3ErrorKind::Other, why))
                    };
                    refused.extend(keys[number + 1..].iter().map(untried));
                    break;
                }
            }
        }
        Ok(refused)
    }
}
