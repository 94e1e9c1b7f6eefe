//! Reads and writes quorate's own keys, which are stored under `/quorate/` in the same keyspace as user data.
//!
//! Any client with full permissions can write arbitrary data there, so every read is bounded. These keys are also
//! counted separately from user keys.

use std::collections::HashSet;
use std::time::Duration;

use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, SortOrder, SortTarget, Txn, TxnOp, WatchOptions};

use super::client::{ClientError, EtcdClient, with_request_timeout};

/// The prefix of all of quorate's own keys.
pub const QUORATE_KEY_PREFIX: &str = "/quorate/";
/// The prefix under which each server publishes its addresses, followed by its member ID.
pub const SERVER_KEY_PREFIX: &str = "/quorate/servers/";
/// The prefix of the keys that mark the members that quorate has not adopted, followed by the member ID.
pub const UNMANAGED_KEY_PREFIX: &str = "/quorate/unmanaged/";
/// How long etcd may take to replay the history of a prefix, for which it reads the history of all keys.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);
/// The default limit on the number of keys to list. The length of each key is bounded by etcd's request size limit,
/// which is 1.5 MiB by default.
const MAX_KEYS: i64 = 16;
/// The maximum number of keys that `OwnKeyCounter` tracks. Any further keys are counted as user keys.
const MAX_COUNTED_KEYS: usize = 4096;
/// The maximum length of a key that `OwnKeyCounter` tracks. Longer keys are counted as user keys.
const MAX_COUNTED_KEY_BYTES: usize = 256;

/// The result of listing quorate's own keys under a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnKeyList {
    /// The keys, oldest first. The list is truncated if there are more keys than quorate ever needs.
    pub names: Vec<Vec<u8>>,
    /// The revision at which the keys were listed.
    pub revision: i64,
    /// The total number of keys under the prefix, including any that are not in `names`.
    pub count: i64,
}

/// The values of quorate's own keys under a prefix, at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnValues {
    pub values: Vec<Vec<u8>>,
    /// The revision at which the values were read.
    pub revision: i64,
    /// The newest revision at which one of the values was written, or `None` if there are no values.
    pub last_written: Option<i64>,
    /// True if there are more keys than quorate ever needs, so that some values are missing.
    pub is_truncated: bool,
}

impl EtcdClient {
    /// Reads up to 16 values under `prefix` from this member alone, at `revision` or at the newest revision if that is
    /// 0. Returns `None` if the revision has been compacted.
    pub async fn own_values_at(&mut self, prefix: &str, revision: i64) -> Result<Option<OwnValues>, ClientError> {
        let options = GetOptions::new().with_prefix().with_limit(MAX_KEYS).with_revision(revision).with_serializable();
        let answer = match with_request_timeout(self.client.get(prefix, Some(options))).await {
            Err(error) if error.is_compacted() => return Ok(None),
            answer => answer?,
        };
        let newest = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
        Ok(Some(OwnValues {
            values: answer.kvs().iter().map(|pair| pair.value().to_vec()).collect(),
            revision: if revision == 0 { newest } else { revision },
            last_written: answer.kvs().iter().map(etcd_client::KeyValue::mod_revision).max(),
            is_truncated: answer.more(),
        }))
    }

    /// Returns the revisions in the history that have changed `prefix` before the revision `before`, oldest first.
    /// `before` must have changed the prefix too, because that is how the end of the replay is recognized.
    pub async fn own_changes_before(&mut self, prefix: &str, before: i64) -> Result<Vec<i64>, ClientError> {
        let replay = async {
            let mut start = 1;
            let mut revisions = Vec::new();
            while start < before {
                let options = WatchOptions::new().with_prefix().with_start_revision(start);
                let mut watch = self.client.watch(prefix, Some(options)).await?;
                start = loop {
                    let Some(response) = watch.message().await? else { return Err(ClientError::Timeout) };
                    if response.compact_revision() > start {
                        break response.compact_revision();
                    }
                    for revision in response.events().iter().filter_map(|event| Some(event.kv()?.mod_revision())) {
                        if revision >= before {
                            return Ok(revisions);
                        }
                        revisions.push(revision);
                    }
                };
            }
            Ok(revisions)
        };
        tokio::time::timeout(REPLAY_TIMEOUT, Box::pin(replay)).await.unwrap_or(Err(ClientError::Timeout))
    }

    /// Lists up to 16 keys under `prefix`. If the response would be too large, returns only their count.
    pub async fn own_keys(&mut self, prefix: &str) -> Result<OwnKeyList, ClientError> {
        self.own_keys_up_to(prefix, MAX_KEYS).await
    }

    /// Like [`Self::own_keys`], for a prefix that may have up to `limit` keys.
    pub async fn own_keys_up_to(&mut self, prefix: &str, limit: i64) -> Result<OwnKeyList, ClientError> {
        let options = GetOptions::new()
            .with_prefix()
            .with_keys_only()
            .with_limit(limit)
            .with_sort(SortTarget::Create, SortOrder::Ascend);
        let answer = match with_request_timeout(self.client.get(prefix, Some(options))).await {
            Err(error) if is_too_large(&error) => {
                let options = GetOptions::new().with_prefix().with_count_only();
                with_request_timeout(self.client.get(prefix, Some(options))).await?
            }
            answer => answer?,
        };
        let revision = answer.header().map_or(0, etcd_client::ResponseHeader::revision);
        let names = answer.kvs().iter().map(|pair| pair.key().to_vec()).collect();
        Ok(OwnKeyList { names, revision, count: answer.count() })
    }

    /// Returns the value of a key, or `None` if the key does not exist or its value is too large to receive.
    pub async fn own_value(&mut self, key: &str) -> Result<Option<Vec<u8>>, ClientError> {
        match with_request_timeout(self.client.get(key, None)).await {
            Err(error) if is_too_large(&error) => Ok(None),
            answer => Ok(answer?.kvs().first().map(|pair| pair.value().to_vec())),
        }
    }

    /// Writes one of quorate's own keys.
    pub async fn put_own(&mut self, key: &str, value: &[u8]) -> Result<(), ClientError> {
        with_request_timeout(self.client.put(key, value, None)).await.map(|_| ())
    }

    /// Writes one of quorate's own keys, unless it exists.
    pub async fn create_own(&mut self, key: &str, value: &[u8]) -> Result<(), ClientError> {
        let is_missing = Compare::create_revision(key, CompareOp::Equal, 0);
        let transaction = Txn::new().when([is_missing]).and_then([TxnOp::put(key, value, None)]);
        with_request_timeout(self.client.txn(transaction)).await.map(|_| ())
    }

    /// Deletes one of quorate's own keys.
    pub async fn delete_own(&mut self, key: &str) -> Result<(), ClientError> {
        with_request_timeout(self.client.delete(key, None)).await.map(|_| ())
    }

    /// Deletes every key under `prefix` except `key`, and sets `key` to `value` if one is given, all in one
    /// transaction.
    ///
    /// Returns false without changing anything if any key under `prefix` was written after `revision`.
    pub async fn keep_one_key(
        &mut self,
        prefix: &str,
        key: &str,
        value: Option<&[u8]>,
        revision: i64,
    ) -> Result<bool, ClientError> {
        // A transaction cannot both put and delete the same key, so delete the ranges before and after it.
        let before = DeleteOptions::new().with_range(key);
        let after = DeleteOptions::new().with_range(prefix_range_end(prefix));
        let mut acts =
            vec![TxnOp::delete(prefix, Some(before)), TxnOp::delete([key.as_bytes(), b"\0"].concat(), Some(after))];
        acts.extend(value.map(|value| TxnOp::put(key, value, None)));
        // If the range has no keys, etcd compares against revision 0.
        let unchanged = Compare::mod_revision(prefix, CompareOp::Less, revision.saturating_add(1)).with_prefix();
        let answer = with_request_timeout(self.client.txn(Txn::new().when([unchanged]).and_then(acts))).await?;
        Ok(answer.succeeded())
    }
}

/// Returns the end of the key range for `prefix`. The last byte of the prefix must be less than 0xff.
fn prefix_range_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end
}

/// Checks whether a response exceeded the client library's limit of 4 MiB.
fn is_too_large(error: &ClientError) -> bool {
    matches!(error, ClientError::Etcd(etcd_client::Error::GRpcStatus(status)) if status.message().contains("message length too large"))
}

/// Counts how many of quorate's own keys exist after a sequence of changes, which must be applied oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnKeyCounter(HashSet<Vec<u8>>);

impl OwnKeyCounter {
    /// Records a put if `is_put` is true, and a deletion otherwise. Keys outside `/quorate/` are ignored.
    pub fn changed(&mut self, key: &[u8], is_put: bool) {
        if !key.starts_with(QUORATE_KEY_PREFIX.as_bytes()) || key.len() > MAX_COUNTED_KEY_BYTES {
        } else if !is_put {
            self.0.remove(key);
        } else if self.0.len() < MAX_COUNTED_KEYS {
            self.0.insert(key.to_vec());
        }
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_keys_are_counted_within_bounds() {
        let mut counter = OwnKeyCounter::default();
        for (key, is_put) in [
            ("/quorate/a", true),
            ("/quorate/b", true),
            ("/quorate", true),
            ("quorate/a", true),
            ("a", true),
            ("/quorate/b", false),
            ("/quorate/a", true),
        ] {
            counter.changed(key.as_bytes(), is_put);
        }
        counter.changed(format!("/quorate/{}", "x".repeat(300)).as_bytes(), true);
        assert_eq!(counter.count(), 1);
        for number in 0..10_000 {
            counter.changed(format!("/quorate/{number}").as_bytes(), true);
        }
        assert_eq!(counter.count(), 4096);
        assert_eq!(prefix_range_end("/quorate/bootstrap/"), b"/quorate/bootstrap0");
    }
}
