//! Connects the key browser to the running etcd, and reads several keys at one revision. It never writes.

use std::sync::Arc;

use etcd_client::KeyValue;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::faults;
use quorate_base::job::{blocking_future, first_some};
use quorate_etcd::browse::KeyAtRevision;
use quorate_etcd::client::{ClientError, EtcdClient};

use crate::context::ServerContext;

/// The number of values that are read at the same time. Each of them can be as large as etcd's request limit.
const MAX_CONCURRENT_READS: usize = 8;

#[derive(Debug, thiserror::Error)]
pub(super) enum LiveReadError {
    #[error("cannot read the live data")]
    Request(#[from] ClientError),
    #[error("etcd compacted its history while the live data was being read")]
    Compacted,
}

diagnostic! { LiveReadError {
    Self::Request(_) => EtcdRequestFailed("check the state of the cluster: quorate status"),
    Self::Compacted => RevisionUnavailable("try again"),
}}

/// Runs `read` with a client for this server's etcd, or for a member of the external etcd.
pub(super) async fn with_client<T: Send + 'static, F: Future<Output = Result<T, LiveReadError>>>(
    context: &Arc<ServerContext>,
    read: impl FnOnce(EtcdClient) -> F + Send + 'static,
) -> Result<T, AppError> {
    let context = Arc::clone(context);
    blocking_future(move |_| async move {
        // Tests use this fault point only to imitate a slow etcd, so an injected error is ignored.
        let _ = faults::point("keys::connect");
        Ok(read(connect(&context).await?).await?)
    })
    .await?
}

async fn connect(context: &ServerContext) -> Result<EtcdClient, AppError> {
    let Some(external) = &context.external else { return Ok(context.etcd().await.map_err(LiveReadError::from)?) };
    // Use the first member that has a quorum, so that a member that is down does not delay every page.
    let probe = async |url| Box::pin(external.etcd.probe(url)).await.ok().filter(|source| source.has_quorum);
    match first_some(external.etcd.config.endpoints.iter().map(probe)).await {
        Some(source) => Ok(source.client),
        None => Ok(external.etcd.source().await?.client),
    }
}

/// Reads one key at a revision that etcd has just reported.
pub(super) async fn read_key(
    client: &EtcdClient,
    key: &[u8],
    revision: i64,
) -> Result<Option<KeyValue>, LiveReadError> {
    match client.read_at(key, revision).await? {
        KeyAtRevision::Exists(pair) => Ok(Some(pair)),
        KeyAtRevision::Missing => Ok(None),
        KeyAtRevision::Compacted => Err(LiveReadError::Compacted),
    }
}

/// Reads `keys` at `revision`, and returns the result of `summarize` for each key, or `None` if the key does not exist.
/// The values are dropped as they arrive.
pub(super) async fn read_keys<T>(
    client: &EtcdClient,
    keys: &[Vec<u8>],
    revision: i64,
    summarize: impl Fn(&KeyValue) -> T,
) -> Result<Vec<Option<T>>, LiveReadError> {
    let reads = stream::iter(keys).map(|key| read_key(client, key, revision)).buffered(MAX_CONCURRENT_READS);
    reads.map_ok(|pair| pair.as_ref().map(&summarize)).try_collect().await
}
