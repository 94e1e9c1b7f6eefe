//! Defines how `ls -o json` and `save -o json` describe a snapshot.
//!
//! The fields are documented in `docs/reference/json.md`. They may be added, but are never renamed. Unknown values are
//! `null`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use quorate_api::snapshots::SnapshotEntry;
use quorate_base::clock;
use quorate_base::text::string_enum::OpenEnum;
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::list_protection::{ListedProtection, appears_encrypted};
use quorate_snapshot::manage::stores::FoundSnapshot;
use quorate_snapshot::manifest::{Manifest, ManifestEncryption, VerificationResult};
use quorate_snapshot::status::SnapshotStatus;
use serde::Serialize;

/// The Unix time at the end of the year 9999, which is the latest time that RFC 3339 can represent.
const MAX_UNIX_SECONDS: u64 = 253_402_300_799;

/// One copy of a snapshot in one store, as it appears in JSON output.
#[derive(Clone, Debug, Serialize)]
pub(super) struct SnapshotItem {
    pub(super) name: String,
    /// The node that took the snapshot.
    pub(super) node: Option<String>,
    /// The server whose directory contains this copy. Only set with `--all-nodes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) server: Option<String>,
    pub(super) location: String,
    pub(super) size: u64,
    pub(super) created: String,
    pub(super) revision: Option<i64>,
    pub(super) keys: Option<u64>,
    pub(super) etcd_version: Option<String>,
    pub(super) sha256: Option<String>,
    pub(super) compression: String,
    pub(super) reason: Option<String>,
    /// The Unix time for which a scheduled snapshot was planned.
    pub(super) slot: Option<u64>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) status: OpenEnum<SnapshotStatus>,
    pub(super) verified_at: Option<String>,
    pub(super) held: bool,
    pub(super) encrypted: bool,
    /// The keys that decrypt the snapshot, according to its manifest.
    pub(super) encryption: Option<ManifestEncryption>,
    /// One of `valid`, `none`, `unknown-key` and `invalid`, or `None` if signatures were not checked.
    pub(super) signature: Option<&'static str>,
    /// Why `latest` and base names skip the snapshot, if they do.
    pub(super) ignored: Option<String>,
    /// The words that the table adds to the status if the signature needs attention.
    #[serde(skip)]
    pub(super) signature_label: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) uploaded_to: Option<String>,
    /// The Unix time at which the snapshot was taken.
    #[serde(skip)]
    pub(super) taken_at: u64,
}

/// Returns `None` for an empty string.
fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

impl SnapshotItem {
    /// Describes a snapshot in this node's directory `dir` or in its bucket.
    pub(super) fn from_found(found: FoundSnapshot, dir: &Path) -> Self {
        let FoundSnapshot { listed, location } = found;
        if location.starts_with("s3://") {
            return Self::from_listed(listed, &location);
        }
        let revision = listed.revision(dir);
        Self { revision, ..Self::from_listed(listed, &location) }
    }

    /// Describes a snapshot in the directory `dir` of another server.
    pub(super) fn from_other_server(listed: SnapshotEntry, node: &str, dir: &Path) -> Self {
        let location = format!("file://{}", dir.join(&listed.name).display());
        Self { server: Some(node.to_owned()), ..Self::from_response(listed, location) }
    }

    /// Describes a snapshot from a server's list response.
    pub(super) fn from_response(listed: SnapshotEntry, location: String) -> Self {
        let SnapshotEntry { name, size, created: taken_at, status, revision, manifest, protection, .. } = listed;
        let created = clock::rfc3339(UNIX_EPOCH + Duration::from_secs(taken_at.min(MAX_UNIX_SECONDS)));
        let manifest = manifest.unwrap_or_else(|| Manifest { name: name.clone(), created, ..Manifest::default() });
        let of_manifest = Self::from_manifest(manifest, location);
        let revision = revision.or(of_manifest.revision);
        Self { name, size, revision, status, taken_at, ..of_manifest }.with_protection(protection)
    }

    /// Adds the result of checking the signature.
    pub(super) fn with_protection(self, protection: Option<ListedProtection>) -> Self {
        let Some(protection) = protection else { return self };
        let (signature, signature_label) = (Some(protection.signature.word()), protection.warning_label());
        Self { signature, signature_label, ignored: protection.ignored, ..self }
    }

    /// Describes a snapshot that a store has listed at `location`.
    pub(super) fn from_listed(listed: ListedSnapshot, location: &str) -> Self {
        let created = clock::rfc3339(UNIX_EPOCH + Duration::from_secs(listed.created));
        let manifest =
            listed.manifest.unwrap_or_else(|| Manifest { name: listed.name.clone(), created, ..Manifest::default() });
        let item = Self::from_manifest(manifest, location.to_owned());
        Self { name: listed.name, size: listed.size, status: listed.status.into(), taken_at: listed.created, ..item }
    }

    /// Describes a snapshot from its manifest alone, for example right after it was saved.
    pub(super) fn from_manifest(manifest: Manifest, location: String) -> Self {
        // If a snapshot was never read completely, its manifest has no checksum, and its revision and key count are
        // zero.
        let was_read = !manifest.sha256.is_empty();
        let status = manifest
            .verification
            .as_ref()
            .map_or_else(|| SnapshotStatus::Unverified.into(), VerificationResult::outcome);
        Self {
            location,
            encrypted: appears_encrypted(&manifest.name, manifest.encryption.is_some()),
            encryption: manifest.encryption.map(|found| ManifestEncryption { seal: None, ..found }),
            signature: None,
            ignored: None,
            signature_label: None,
            taken_at: clock::parse_rfc3339(&manifest.created).map(clock::unix_seconds).unwrap_or_default(),
            name: manifest.name,
            node: non_empty(manifest.node),
            server: None,
            size: manifest.size,
            created: manifest.created,
            revision: was_read.then_some(manifest.revision),
            keys: was_read.then_some(manifest.keys),
            etcd_version: non_empty(manifest.etcd_version),
            sha256: non_empty(manifest.sha256),
            compression: manifest.compression,
            reason: non_empty(manifest.reason),
            slot: manifest.slot,
            labels: manifest.labels,
            status,
            verified_at: manifest.verification.map(|found| found.at),
            held: manifest.held,
            uploaded_to: None,
        }
    }

    /// Checks whether this copy is in S3.
    pub(super) fn is_in_s3(&self) -> bool {
        self.location.starts_with("s3://")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_known_is_null() {
        let listed = |status, manifest| ListedSnapshot {
            name: "p-n1-1700000001".into(),
            size: 1,
            created: 1_700_000_001,
            status,
            manifest,
        };
        let foreign = listed(SnapshotStatus::Unverified, None);
        let written = Manifest {
            verification: Some(VerificationResult { status: "corrupt".into(), ..VerificationResult::default() }),
            ..foreign.manifest_or_minimal()
        };
        for listed in [foreign, listed(SnapshotStatus::Corrupt, Some(written))] {
            let item = serde_json::to_value(SnapshotItem::from_listed(listed, "file:///x")).unwrap();
            for field in ["revision", "keys", "etcd_version", "sha256", "node", "reason", "slot"] {
                assert_eq!(item[field], serde_json::Value::Null, "{field}");
            }
            assert_eq!((&item["size"], &item["created"]), (&1.into(), &"2023-11-14T22:13:21Z".into()));
        }
        let empty = Manifest { sha256: "00".into(), revision: 1, keys: 0, node: "n".into(), ..Manifest::default() };
        let item = SnapshotItem::from_manifest(empty, "file:///x".into());
        assert_eq!((item.revision, item.keys, item.node.as_deref()), (Some(1), Some(0), Some("n")));
    }
}
