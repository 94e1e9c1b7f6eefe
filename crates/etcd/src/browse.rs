//! Reads users' keys from a running etcd, for the key browser and for repairs. The key browser only sends `Range`
//! requests, so it also works on the read-only connection to an external etcd.

use etcd_client::{GetOptions, GetResponse, KeyValue, ResponseHeader, Txn, TxnOp, TxnOpResponse};

use crate::client::{ClientError, EtcdClient, with_request_timeout};

/// The maximum size of a response. The client library's default is less than etcd can be configured to store in a key.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The first keys of a range, without their values.
#[derive(Debug)]
pub struct LiveKeyPage {
    pub keys: Vec<Vec<u8>>,
    /// The number of keys in the range, including the keys of this page.
    pub count: u64,
    /// The revision at which the keys were listed.
    pub revision: i64,
}

/// The state of one key at a revision.
#[derive(Debug)]
pub enum KeyAtRevision {
    Exists(KeyValue),
    Missing,
    /// The revision has been compacted, so the state is unknown.
    Compacted,
}

/// Keys as they were at an earlier revision.
#[derive(Debug)]
pub struct PastKeys {
    /// The cluster that has answered.
    pub cluster_id: String,
    pub pairs: Vec<KeyValue>,
    /// The number of keys in the range, including `pairs`. It is 0 if single keys were read.
    pub count: u64,
}

fn cluster_id_in(header: Option<&ResponseHeader>) -> String {
    format!("{:x}", header.map_or(0, ResponseHeader::cluster_id))
}

impl EtcdClient {
    /// Reads `keys` at `revision`, in one transaction.
    pub async fn keys_at(&self, keys: &[&[u8]], revision: i64) -> Result<PastKeys, ClientError> {
        let read = |key: &&[u8]| TxnOp::get(*key, Some(GetOptions::new().with_revision(revision)));
        let mut client = self.client.kv_client().max_decoding_message_size(MAX_RESPONSE_BYTES);
        let answer =
            with_request_timeout(client.txn(Txn::new().and_then(keys.iter().map(read).collect::<Vec<_>>()))).await?;
        let pairs = answer.op_responses().into_iter().flat_map(|response| match response {
            TxnOpResponse::Get(mut found) => found.take_kvs(),
            _ => Vec::new(),
        });
        Ok(PastKeys { cluster_id: cluster_id_in(answer.header()), pairs: pairs.collect(), count: 0 })
    }

    /// Reads the first `limit` keys from `first` up to `end` at `revision`.
    pub async fn page_at(&self, first: &[u8], end: &[u8], revision: i64, limit: i64) -> Result<PastKeys, ClientError> {
        let options = GetOptions::new().with_range(end).with_revision(revision).with_limit(limit);
        let mut answer = self.range(first, options).await?;
        Ok(PastKeys {
            cluster_id: cluster_id_in(answer.header()),
            count: answer.count().unsigned_abs(),
            pairs: answer.take_kvs(),
        })
    }

    async fn range(&self, key: &[u8], options: GetOptions) -> Result<GetResponse, ClientError> {
        let mut client = self.client.kv_client().max_decoding_message_size(MAX_RESPONSE_BYTES);
        with_request_timeout(client.get(key, Some(options))).await
    }

    /// Lists up to `limit` keys that start with `prefix` and sort after `after`. The read is linearizable.
    pub async fn list_page(&self, prefix: &[u8], after: &[u8], limit: usize) -> Result<LiveKeyPage, ClientError> {
        let start = prefix.to_vec().max([after, b"\0"].concat());
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let options = GetOptions::new().with_range(range_end(prefix)).with_keys_only().with_limit(limit);
        let answer = self.range(&start, options).await?;
        Ok(LiveKeyPage {
            keys: answer.kvs().iter().map(|pair| pair.key().to_vec()).collect(),
            count: answer.count().unsigned_abs(),
            revision: answer.header().map_or(0, ResponseHeader::revision),
        })
    }

    /// Reads one key at `revision`, which this member must already have applied. The read needs no quorum.
    pub async fn read_at(&self, key: &[u8], revision: i64) -> Result<KeyAtRevision, ClientError> {
        match self.range(key, GetOptions::new().with_revision(revision).with_serializable()).await {
            Ok(mut answer) => Ok(answer.take_kvs().pop().map_or(KeyAtRevision::Missing, KeyAtRevision::Exists)),
            Err(error) if error.is_compacted() => Ok(KeyAtRevision::Compacted),
            Err(error) => Err(error),
        }
    }
}

/// Returns the end of the range of keys that start with `prefix`. etcd treats a single zero byte as no end.
#[must_use]
pub fn range_end(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < 0xff) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_ends_after_the_last_key_with_the_prefix() {
        for (prefix, end) in
            [(&b"/a/"[..], &b"/a0"[..]), (b"a\xff", b"b"), (b"a\xff\xff", b"b"), (b"\xff", b"\0"), (b"", b"\0")]
        {
            assert_eq!(range_end(prefix), end);
        }
    }
}
