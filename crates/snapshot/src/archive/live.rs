//! Reads earlier values from the running datastore, which keeps every revision until its next compaction.
//!
//! This is only a shortcut. It answers for a point on the timeline that the cluster is serving, and checks the cluster
//! ID in every response. After any failure, including a compaction, the caller reads the archive instead.

use std::collections::BTreeSet;

use etcd_client::KeyValue;
use quorate_base::datadir::DataDir;
use quorate_base::faults;
use quorate_boltdb::keyspace::{KeyChange, KeyRecord, Revision};
use quorate_etcd::browse::PastKeys;
use quorate_etcd::changes::ClusterHead;
use quorate_etcd::client::{ClientError, EtcdClient};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::range_pages::{RangePage, RangePager};

use crate::archive::spool::ValueSpool;

/// The number of keys in one request, which is etcd's default limit for a transaction.
pub(super) const KEYS_PER_REQUEST: usize = 128;
/// Pages begin small, because values can be large, and then grow until they have this many keys or bytes.
const MIN_PAGE_KEYS: i64 = 16;
const MAX_PAGE_KEYS: i64 = 4096;
const MAX_PAGE_BYTES: usize = 4 << 20;

/// The history in this server's own datastore.
#[derive(Debug)]
pub struct LiveHistory {
    client: EtcdClient,
    head: ClusterHead,
    timeline: Timeline,
}

/// Returns the write that has created `pair`.
pub(super) fn as_change(pair: &KeyValue) -> KeyChange<'_> {
    let revision = Revision { main: pair.mod_revision(), sub: 0 };
    KeyChange {
        record: KeyRecord { revision, is_tombstone: false, key: pair.key() },
        create_revision: pair.create_revision(),
        version: pair.version(),
        lease: pair.lease(),
        value: pair.value(),
    }
}

/// Checks whether a datastore at `head` that is serving `timeline` has passed through `point`. To etcd, the revision 0
/// would mean the current revision.
fn has_passed(timeline: &Timeline, head: &ClusterHead, point: &ArchivePoint) -> bool {
    point.timeline == *timeline
        && timeline.cluster_id == head.cluster_id
        && (1..=head.revision).contains(&point.revision)
}

impl LiveHistory {
    /// Connects to the server's datastore at `url`, which has reached `head`. The server must have just confirmed that
    /// it is archiving that datastore on `timeline`.
    pub async fn connect(data: &DataDir, url: &str, head: &ClusterHead, timeline: Timeline) -> Option<Self> {
        Some(Self { client: EtcdClient::connect(data, url).await.ok()?, head: head.clone(), timeline })
    }

    async fn read(
        &self,
        point: &ArchivePoint,
        ask: impl Future<Output = Result<PastKeys, ClientError>>,
    ) -> Option<PastKeys> {
        if !has_passed(&self.timeline, &self.head, point) {
            return None;
        }
        faults::point("repair::live").ok()?;
        Box::pin(ask).await.ok().filter(|found| found.cluster_id == self.head.cluster_id)
    }

    /// Returns those of up to [`KEYS_PER_REQUEST`] `keys` that existed at `point`.
    pub(super) async fn keys_at(&self, point: &ArchivePoint, keys: &[&[u8]]) -> Option<Vec<KeyValue>> {
        Some(self.read(point, self.client.keys_at(keys, point.revision)).await?.pairs)
    }

    /// Checks whether `point` is on the timeline that the datastore is serving.
    #[must_use]
    pub fn has_passed(&self, point: &ArchivePoint) -> bool {
        has_passed(&self.timeline, &self.head, point)
    }

    /// Returns the number of keys from `first` up to `end`. etcd blocks writes while it counts them.
    pub async fn count(&self, first: &[u8], end: &[u8]) -> Option<u64> {
        Some(Box::pin(self.client.page_at(first.max(b"\0"), end, 0, 1)).await.ok()?.count)
    }

    /// Returns the values that `keys` had at `point`, or `None` if a read fails. Missing keys are left out.
    pub async fn values_at(&self, point: &ArchivePoint, keys: &BTreeSet<Vec<u8>>) -> Option<ValueSpool> {
        let mut values = ValueSpool::create().ok()?;
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        for batch in keys.chunks(KEYS_PER_REQUEST) {
            let pairs = self.keys_at(point, batch).await?;
            pairs.iter().try_for_each(|pair| values.push(point.revision, &as_change(pair))).ok()?;
        }
        values.finish().ok().map(|()| values)
    }

    /// Returns all keys from `first` up to `end` as they were at `point`, or `None` if any of them cannot be read.
    /// `progress` receives the number of bytes so far.
    pub async fn range_at(
        &self,
        point: &ArchivePoint,
        first: &[u8],
        end: &[u8],
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Option<ValueSpool> {
        let mut values = ValueSpool::create().ok()?;
        let mut pager = RangePager::new(first, end);
        let mut limit = MIN_PAGE_KEYS;
        let mut total = 0;
        loop {
            let PastKeys { pairs, count, .. } =
                self.read(point, self.client.page_at(pager.start(), &pager.end(), point.revision, limit)).await?;
            pairs.iter().try_for_each(|pair| values.push(point.revision, &as_change(pair))).ok()?;

            let bytes = pairs.iter().map(|pair| pair.value().len()).sum::<usize>();
            total += bytes as u64;
            progress(total);

            let page = range_page(&pairs, count);
            if bytes > MAX_PAGE_BYTES {
                limit = (limit / 2).max(MIN_PAGE_KEYS);
            } else if page.partial.is_some() {
                limit = (limit * 2).min(MAX_PAGE_KEYS);
            }
            if !pager.advance(page) {
                return values.finish().ok().map(|()| values);
            }
        }
    }
}

/// Describes the response to a range request, whose range has `count` keys.
#[must_use]
pub fn range_page(pairs: &[KeyValue], count: u64) -> RangePage<'_> {
    let ends = pairs.first().map(KeyValue::key).zip(pairs.last().map(KeyValue::key));
    RangePage { partial: if count > pairs.len() as u64 { ends } else { None }, count }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_past_revisions_of_the_served_timeline_are_read() {
        let (own, forked): (Timeline, Timeline) = (Timeline::first("c1"), "c1-2".parse().unwrap());
        for (served, cluster_id, timeline, revision, expected) in [
            (&own, "c1", &own, 1, true),
            (&own, "c1", &own, 50, true),
            (&own, "c1", &own, 51, false),
            (&own, "c1", &own, 0, false),
            (&own, "c2", &own, 10, false),
            (&forked, "c1", &own, 10, false),
            (&own, "c1", &Timeline::first("c0"), 10, false),
        ] {
            let head = ClusterHead { cluster_id: cluster_id.into(), revision: 50 };
            let point = ArchivePoint { timeline: timeline.clone(), revision };
            assert_eq!(has_passed(served, &head, &point), expected, "{point} on {served} of {cluster_id}");
        }
    }
}
