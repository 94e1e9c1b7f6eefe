//! Keeps a shared database from growing without limit. From time to time, the leader stores a new *image*, which is a
//! checkpoint of the whole state, and deletes the older images and journal entries.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_base::backoff::Backoff;
use quorate_base::clock;
use quorate_base::error::ErrorReport;

use super::error::EngineError;
use super::export::ExportedFile;
use super::handle::Engine;
use super::replica::ReplicaState;
use crate::log::{LogLevel, log};
use crate::remote::error::DatabaseError;
use crate::remote::image;
use crate::remote::image::{ImageError, ImageManifest};
use crate::remote::lineage::CopyHistory;
use crate::remote::tables::{DatabaseTables, StoredImage};
use crate::store;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// An image is due after this many bytes of journal entries, regardless of their number.
const MAX_JOURNAL_BYTES: u64 = 64 << 20;
/// The smallest amount of space that is worth reclaiming.
const MIN_RECLAIM_BYTES: u64 = 16 << 20;
/// The minimum time for which the entries before an image are kept, so that all running servers can apply them.
const TRIM_DELAY: Duration = Duration::from_secs(30);

/// Determines when the leader stores the next image.
#[derive(Clone, Copy, Debug)]
pub struct ImagePolicy {
    /// The number of journal entries after which an image is due, like etcd's `snapshot-count`.
    pub entries: i64,
}

/// The measurements that decide whether a new image is due.
#[derive(Clone, Copy, Debug, Default)]
struct ImageStats {
    entries_since: i64,
    bytes_since: u64,
    /// The compressed size of the newest image.
    packed_bytes: u64,
    /// The size of the data when the image was stored, if that is known.
    data_bytes_then: Option<u64>,
    data_bytes_now: u64,
    is_damaged: bool,
}

impl ImagePolicy {
    fn is_due(self, facts: ImageStats) -> bool {
        let has_shrunk =
            facts.data_bytes_then.unwrap_or(facts.packed_bytes) > 2 * facts.data_bytes_now + MIN_RECLAIM_BYTES;
        let has_many_entries = facts.entries_since >= self.entries || facts.bytes_since >= MAX_JOURNAL_BYTES;
        // Wait until the entries are as large as the image, so that images never cost more writes than the entries did.
        facts.is_damaged || has_shrunk || (has_many_entries && facts.bytes_since >= facts.packed_bytes)
    }
}

/// The leader's cached measurements of the newest image, so that it measures the journal only once per image.
struct KnownImage {
    seq: i64,
    packed_bytes: u64,
    data_bytes: Option<u64>,
    /// The size of the entries after the image, at the time when `ReplicaState::applied_bytes` was `applied_then`.
    bytes_then: u64,
    applied_then: u64,
    seen_at: Instant,
    is_trimmed: bool,
}

/// A failure to store an image or to trim the journal.
#[derive(Debug, thiserror::Error)]
pub enum UpkeepError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("{}", ErrorReport::of(.0))]
    Image(#[from] ImageError),
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

impl Engine {
    /// Stores an image from time to time while this server is the leader. Never returns.
    pub async fn store_images(&self, policy: ImagePolicy) {
        let Some(following) = &self.shared.following else { return std::future::pending().await };
        let mut tables = following.database.clone().tables();
        let mut known = None;
        let mut interval = CHECK_INTERVAL;
        let mut backoff = Backoff::new(2 * CHECK_INTERVAL, MAX_RETRY_INTERVAL);
        loop {
            tokio::time::sleep(interval).await;
            // While the copies differ, the database's image and journal are the only data that is known to be good.
            if !self.is_leader() || !self.differing_copies().is_empty() {
                continue;
            }
            interval = match self.store_image_or_trim(following, &mut *tables, policy, &mut known).await {
                Ok(()) => {
                    backoff.reset();
                    CHECK_INTERVAL
                }
                Err(error) => {
                    log(
                        LogLevel::Warn,
                        "cannot store a checkpoint or trim the journal; retrying",
                        &[("error", &error)],
                    );
                    backoff.next_delay()
                }
            };
        }
    }

    /// Stores a new image if one is due. Otherwise, once `TRIM_DELAY` has passed, it deletes the older images, and also
    /// the entries before the newest image if they are much larger than it.
    async fn store_image_or_trim(
        &self,
        following: &ReplicaState,
        tables: &mut dyn DatabaseTables,
        policy: ImagePolicy,
        known: &mut Option<KnownImage>,
    ) -> Result<(), UpkeepError> {
        let newest = tables.newest_image().await?;
        let known = match known {
            Some(known) if known.seq == newest.map_or(0, |image| image.seq) => known,
            other => other.insert(self.measure_image(following, tables, newest).await?),
        };

        let facts = ImageStats {
            entries_since: self.applied_seq() - known.seq,
            bytes_since: known.bytes_then + following.applied_bytes.load(Ordering::Relaxed) - known.applied_then,
            packed_bytes: known.packed_bytes,
            data_bytes_then: known.data_bytes,
            data_bytes_now: self.size().in_use,
            is_damaged: newest.is_some_and(|image| image.is_damaged),
        };

        if policy.is_due(facts) {
            let seq = self.store_image(tables).await?;
            log(LogLevel::Info, "stored a checkpoint of the data in the shared database", &[("entry", &seq)]);
        } else if !known.is_trimmed && known.seen_at.elapsed() > TRIM_DELAY {
            // An interrupted trim may have left older images behind.
            image::trim_images(tables, known.seq).await?;

            // The entries before the image help a returning server to catch up, unless they are much larger than the
            // image.
            let worthwhile = 2 * known.packed_bytes + MIN_RECLAIM_BYTES;
            if image::journal_bytes(tables, 0, known.seq - 1, worthwhile).await? >= worthwhile {
                image::trim_journal(tables, known.seq - 1, known.seq).await?;
            }
            known.is_trimmed = true;
        }

        Ok(())
    }

    async fn measure_image(
        &self,
        following: &ReplicaState,
        tables: &mut dyn DatabaseTables,
        image: Option<StoredImage>,
    ) -> Result<KnownImage, DatabaseError> {
        /// The size of a part in images without a manifest.
        const PART_BYTES: u64 = 1 << 20;
        let (seq, parts) = image.map_or((0, 0), |image| (image.seq, image.parts.unsigned_abs()));
        let manifest = image::manifest(tables, seq).await?;
        let packed_bytes = manifest.as_ref().map_or(parts.saturating_sub(1) * PART_BYTES, |found| found.packed_bytes);
        let until = self.applied_seq();
        let applied_then = following.applied_bytes.load(Ordering::Relaxed);
        Ok(KnownImage {
            seq,
            packed_bytes,
            data_bytes: manifest.map(|manifest| manifest.data_bytes),
            bytes_then: image::journal_bytes(tables, seq, until, packed_bytes.max(MAX_JOURNAL_BYTES)).await?,
            applied_then,
            seen_at: clock::monotonic(),
            is_trimmed: seq == 0,
        })
    }

    /// Stores an image, then deletes the previous image and the entries before it. Returns the sequence number of the
    /// new image.
    pub async fn store_image(&self, tables: &mut dyn DatabaseTables) -> Result<i64, UpkeepError> {
        let previous = tables.newest_image().await?.map_or(0, |image| image.seq);
        // Each upload needs an entry that no other upload has used.
        self.append_empty_entry().await?;
        let describe = |connection: &rusqlite::Connection| {
            let CopyHistory { position, lineage, .. } = CopyHistory::read(connection)?;
            let silent_changes = store::setting(connection, store::SILENT_CHANGES_SETTING)?.unwrap_or_default();
            let data_bytes = store::size(connection)?.in_use;
            Ok(ImageManifest { position, lineage, silent_changes, data_bytes, ..ImageManifest::default() })
        };
        let ExportedFile { file: state, metadata: manifest } = self.export_to_file(describe).await?;
        let seq = manifest.position.seq;
        image::upload(tables, state, manifest).await?.complete(tables, self.identity().cluster_id).await?;
        image::trim_images(tables, seq).await?;
        image::trim_journal(tables, previous.min(seq - 1), seq).await?;
        Ok(seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_due_after_growth_shrinkage_or_damage() {
        const MIB: u64 = 1 << 20;
        let usual = ImageStats {
            packed_bytes: 100 * MIB,
            data_bytes_then: Some(200 * MIB),
            data_bytes_now: 200 * MIB,
            ..ImageStats::default()
        };
        for (facts, expected) in [
            (usual, false),
            (ImageStats { entries_since: 20_000, bytes_since: 70 * MIB, ..usual }, false),
            (ImageStats { entries_since: 100, bytes_since: 100 * MIB, ..usual }, true),
            (ImageStats { entries_since: 10_000, bytes_since: MIB, packed_bytes: 1000, ..usual }, true),
            (ImageStats { data_bytes_now: MIB, ..usual }, true),
            (ImageStats { data_bytes_now: MIB, data_bytes_then: None, ..usual }, true),
            (ImageStats { is_damaged: true, ..usual }, true),
        ] {
            assert_eq!(ImagePolicy { entries: 10_000 }.is_due(facts), expected, "{facts:?}");
        }
    }
}
