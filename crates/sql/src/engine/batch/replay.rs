//! Applies the journal entries that other servers have appended to a shared database.
//!
//! An entry contains the results of requests, so nothing is evaluated again. An entry whose revisions do not continue
//! from the local copy is rejected as malformed.

use bytes::Bytes;
use quorate_boltdb::{keyspace, schema};

use super::staged_leases::LeaseChange;
use super::{AppliedEffect, BatchResult, EXPIRY_KEY, SCHEDULED_COMPACTION_KEY, WriteBatch};
use crate::engine::alarm_store::{self, AlarmId};
use crate::engine::key_index::KeyVersion;
use crate::lost_writes::DataVersion;
use crate::remote::entry::{EntryBucket, EntryPair, EntryReader, MalformedEntry};
use crate::remote::error::DatabaseError;
use crate::remote::tables::{JournalEntry, JournalPosition};

impl WriteBatch<'_> {
    /// Applies the journal entry that follows `previous`.
    pub(in crate::engine) fn apply_entry(
        &mut self,
        previous: JournalPosition,
        entry: &JournalEntry,
    ) -> BatchResult<()> {
        self.advance_position(previous, DataVersion::of(self.revision, &self.auth), entry.position)?;
        let entry = EntryReader::parse(&entry.data).map_err(DatabaseError::from)?;
        let silent = self.silent + entry.silent;

        for pair in entry {
            let pair = pair.map_err(DatabaseError::from)?;
            let EntryPair { bucket, key, value } = pair;
            let id = || key.try_into().map(i64::from_be_bytes).map_err(|_| DatabaseError::from(MalformedEntry));
            match (bucket, value) {
                (EntryBucket::Key, Some(value)) => {
                    let change = keyspace::change(key, value).map_err(|_| DatabaseError::from(MalformedEntry))?;
                    self.apply_change(&change)?;
                    continue;
                }
                (EntryBucket::Renewal, _) => {
                    self.leases.push(id()?, LeaseChange::Renewed);
                    continue;
                }
                (EntryBucket::Lease, Some(value)) => {
                    self.leases.push(id()?, LeaseChange::Granted(schema::lease_ttl(value).unwrap_or_default()));
                }
                (EntryBucket::Lease, None) => self.leases.push(id()?, LeaseChange::Revoked),
                (EntryBucket::Alarm, value) => {
                    let effect = |AlarmId { member, kind }| AppliedEffect::Alarm(member, kind, value.is_some());
                    self.news.extend(alarm_store::decode_key(key).map(effect));
                }
                (EntryBucket::Meta, Some(value)) if key == SCHEDULED_COMPACTION_KEY => {
                    self.news.extend(keyspace::compaction(value).ok().map(AppliedEffect::Compaction));
                }
                (EntryBucket::Identity, _) if key == EXPIRY_KEY => self.news.push(AppliedEffect::ExpiryAnnounced),
                (EntryBucket::Identity, Some(value)) => {
                    if let Some(following) = &self.shared.following {
                        following.forwarding.observe(key, value);
                    }
                }
                _ => {}
            }

            if !bucket.name().is_empty() {
                self.set_pair(pair)?;
            }
        }

        self.end_revision();
        self.silent = silent;
        Ok(())
    }

    fn apply_change(&mut self, change: &keyspace::KeyChange<'_>) -> BatchResult<()> {
        let revision = change.record.revision.main;
        if revision > self.revision + 1 {
            self.end_revision();
        }
        if change.record.is_revision_bump() && revision > self.revision {
            return self.bump_revision_to(revision);
        }
        if revision != self.revision + 1 {
            return Err(DatabaseError::from(MalformedEntry).into());
        }

        let before = self.newest_version(change.record.key).map_or(0, |before| before.lease);
        let version = KeyVersion {
            revision,
            created: change.create_revision,
            changes: change.version,
            lease: change.lease,
            row: self.next_row,
            size: u32::try_from(change.value.len()).unwrap_or(u32::MAX),
            is_deletion: change.record.is_tombstone,
            value_check: 0,
        };

        self.add_version(change.record.key, &Bytes::copy_from_slice(change.value), version)?;
        let key = self.events.last().map_or_default(|event| event.key.clone());
        self.reassign_lease(&key, before, change.lease);
        Ok(())
    }
}
