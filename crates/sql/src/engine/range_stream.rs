//! Serves a range in chunks, as etcd 3.7's `RangeStream` does (`rangeStream` in `server/etcdserver/v3_server.go`).
//!
//! All chunks come from one revision, and only the last chunk has the header, `more` and `count`. A chunk is read only
//! when the client is ready for it, so a stream needs little memory however large its range is.

use bytes::Bytes;
use futures_util::{Stream, stream};

use super::error::EngineError;
use super::handle::Engine;
use super::key_index::{KeyVersion, PartialCount};
use super::key_range::KeyRange;
use super::range::{self, check_revision};
use super::read::{KEYS_PER_STEP, find_value};
use super::response_budget::BudgetPermit;
use crate::api::proto::{RangeRequest, RangeResponse, ResponseHeader};
use crate::auth::access::Caller;

/// The size of the keys and values after which a chunk ends.
const MAX_CHUNK_BYTES: u64 = 512 << 10;

/// The progress of one stream.
struct RangeCursor {
    engine: Engine,
    request: RangeRequest,
    range: KeyRange,
    header: ResponseHeader,
    /// The revision that is being read.
    revision: i64,
    /// The last key that has been scanned.
    after: Option<Bytes>,
    /// The number of keys that have been sent.
    sent: usize,
    /// The permit of the last chunk, which is held until the connection asks for the next chunk.
    permit: Option<BudgetPermit>,
    is_finished: bool,
}

impl Engine {
    /// Returns the chunks of a range whose keys are in ascending order and are not filtered.
    pub(crate) async fn range_stream(
        &self,
        caller: &Caller,
        request: RangeRequest,
    ) -> Result<impl Stream<Item = Result<RangeResponse, EngineError>> + use<>, EngineError> {
        self.prepare_range(caller, &request).await?;
        let header = self.header();
        // Permissions are published before revisions, so this check is at least as new as the data.
        self.authorize_range(caller, &request)?;

        let revision = if request.revision > 0 { request.revision } else { header.revision };
        check_revision(revision, header.revision, self.shared.compacted())?;

        let engine = self.clone();
        let range = KeyRange::of(&request.key, &request.range_end);
        let cursor = RangeCursor {
            engine,
            request,
            range,
            header,
            revision,
            after: None,
            sent: 0,
            permit: None,
            is_finished: false,
        };

        Ok(stream::try_unfold(cursor, |mut cursor| async move {
            if cursor.is_finished { Ok(None) } else { Ok(Some((cursor.next_chunk().await?, cursor))) }
        }))
    }
}

impl RangeCursor {
    async fn next_chunk(&mut self) -> Result<RangeResponse, EngineError> {
        self.permit = None;
        let (entries, bytes) = self.select().await;
        let shared = &self.engine.shared;
        self.permit = shared.room.acquire(bytes).await?;

        let with_values = !self.request.keys_only;
        let missing = if with_values {
            self.engine.uncached_rows(entries.iter().map(|(_, version)| version))
        } else {
            Vec::new()
        };
        let read = self.engine.read_rows(missing).await?;
        let mut chunk = RangeResponse::default();
        for (key, version) in entries {
            let value = if with_values { find_value(shared, &read, &version)? } else { Bytes::new() };
            chunk.kvs.push(range::key_value(key, &version, value));
        }

        self.sent += chunk.kvs.len();
        if self.is_finished || self.sent == self.limit() {
            let rest = if self.is_finished { 0 } else { self.count_rest().await };
            chunk.count = i64::try_from(self.sent + rest).unwrap_or(i64::MAX);
            chunk.header = Some(self.header);
            chunk.more = rest > 0 && !self.request.count_only;
            self.is_finished = true;
        }

        // A compaction during the read may have removed keys from the chunk.
        check_revision(self.revision, self.header.revision, self.engine.shared.compacted())?;
        Ok(chunk)
    }

    fn limit(&self) -> usize {
        if self.request.count_only { 0 } else { range::limit(&self.request).unwrap_or(usize::MAX) }
    }

    /// Returns the keys of the next chunk, and the bytes that they need. The result is empty only at the end.
    async fn select(&mut self) -> (Vec<(Bytes, KeyVersion)>, u64) {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let wanted = self.limit() - self.sent;
        while wanted > 0 && entries.is_empty() && !self.is_finished {
            tokio::task::consume_budget().await;
            let index = self.engine.shared.index();
            self.after =
                index.visit(&self.range, self.after.as_deref(), self.revision, KEYS_PER_STEP, |key, version| {
                    bytes += key.len() as u64 + if self.request.keys_only { 0 } else { u64::from(version.size) };
                    entries.push((key.clone(), *version));
                    entries.len() < wanted && bytes < MAX_CHUNK_BYTES
                });
            self.is_finished = self.after.is_none();
        }
        (entries, bytes)
    }

    /// Counts the keys after the last chunk.
    async fn count_rest(&mut self) -> usize {
        let mut rest = 0;
        loop {
            let PartialCount { count, next } =
                self.engine.shared.index().count(&self.range, self.after.as_deref(), self.revision, KEYS_PER_STEP);
            rest += count;
            self.after = next;
            if self.after.is_none() {
                return rest;
            }
            tokio::task::yield_now().await;
        }
    }
}
