//! Verifies snapshots in S3. They are streamed, and never written to disk.

use std::collections::HashSet;
use std::fmt::Write as _;

use quorate_base::error::AppError;
use quorate_base::text::{escape_control, format_bytes};
use quorate_snapshot::manage::delete::DeleteRefused;
use quorate_snapshot::protection::signature::InvalidSignature;
use quorate_snapshot::store::s3::listing::BucketSnapshot;
use quorate_snapshot::store::s3::store::S3Store;
use quorate_snapshot::store::s3::{index, listing, verify};
use quorate_snapshot::verify_stream::{StreamEncryption, StreamSummary};
use serde::Serialize;

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::etcd_snapshot::verify::outcome::VerifyResults;
use crate::cli::etcd_snapshot::verify::protection::{ProtectionItem, UnopenedItem};
use crate::cli::output;
use crate::cli::progress::ProgressDisplay;

/// A good snapshot in a bucket, in JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct RemoteVerifiedItem {
    path: String,
    status: &'static str,
    size: u64,
    compression: &'static str,
    database_size: u64,
    sha256: String,
    revision: Option<i64>,
    keys: Option<u64>,
    etcd_version: Option<String>,
    #[serde(flatten)]
    protection: ProtectionItem,
}

impl RemoteVerifiedItem {
    fn new(url: String, streamed: StreamSummary, found: &BucketSnapshot) -> Result<Self, InvalidSignature> {
        let is_encrypted = streamed.encryption != StreamEncryption::Plain;
        let protection = ProtectionItem::check(&url, Some(&found.listed), &streamed.sha256, is_encrypted)?;
        let manifest = found.listed.manifest.as_ref().filter(|manifest| manifest.sha256 == streamed.sha256);
        Ok(Self {
            protection,
            path: url,
            status: "good",
            size: streamed.stored_size,
            compression: streamed.packing.word(),
            database_size: streamed.database_size,
            sha256: streamed.sha256,
            revision: manifest.map(|manifest| manifest.revision),
            keys: manifest.map(|manifest| manifest.keys),
            etcd_version: manifest.map(|manifest| manifest.etcd_version.clone()),
        })
    }

    fn summary(&self) -> String {
        let packed = if self.compression.is_empty() { String::new() } else { format!(" as {}", self.compression) };
        let mut text = output::fit_to_terminal(&format!("{}: good", escape_control(&self.path))) + "\n";
        let mut row = |name: &str, value: String| {
            let _ = writeln!(text, "  {name:<12}{value}");
        };
        row("size", format!("{}, database {}{packed}", format_bytes(self.size), format_bytes(self.database_size)));
        match (self.revision, self.keys) {
            (Some(revision), Some(keys)) => {
                row("sha256", "matches the snapshot that was verified before the upload".into());
                row("revision", revision.to_string());
                row("keys", keys.to_string());
            }
            _ => row("sha256", "correct, but the pages are unverified (no quorate manifest)".into()),
        }
        text + self.protection.rows()
    }
}

/// Lists all snapshots in the bucket.
pub(super) async fn list(remote: &S3Store) -> Result<Vec<BucketSnapshot>, AppError> {
    Ok(listing::list(&remote.bucket, remote.cache.as_deref()).await?)
}

/// Verifies the snapshot at an `s3://` URL.
pub(super) async fn verify_url(
    context: &SnapshotContext,
    url: &str,
    outcome: &mut VerifyResults,
) -> Result<(), AppError> {
    let missing = || AppError::from(DeleteRefused::NotFound(escape_control(url)));
    let (remote, name) = context.resolve_s3_url(url).await?.ok_or_else(missing)?;
    let there = list(&remote).await?;
    let found = there.iter().find(|known| known.listed.name == name).ok_or_else(missing)?;
    verify_objects(&remote, &there, vec![found], outcome).await;
    Ok(())
}

/// Verifies the snapshots in `found`, and records the results in the bucket's index. `there` must list all snapshots in
/// the bucket.
pub(super) async fn verify_objects(
    remote: &S3Store,
    there: &[BucketSnapshot],
    found: Vec<&BucketSnapshot>,
    outcome: &mut VerifyResults,
) {
    let mut findings = Vec::new();
    for known in found {
        let url = remote.bucket.url(&known.object.key);
        let mut progress =
            ProgressDisplay::new(&format!("verifying {}", output::truncate(&escape_control(&known.listed.name), 24)));
        let size = known.object.size;
        let verified = verify::verify(&remote.bucket, known, |came| progress.set(came, size)).await;
        drop(progress);
        findings.extend(verify::finding(known, &verified));

        let recorded = verified.map_err(AppError::from).and_then(|streamed| {
            if streamed.encryption == StreamEncryption::Unopened {
                let item = UnopenedItem::check(url.clone(), &known.listed)?;
                outcome.record_good(Some(&known.listed), &item, item.summary());
            } else {
                let item = RemoteVerifiedItem::new(url.clone(), streamed, known)?;
                outcome.record_good(Some(&known.listed), &item, item.summary());
            }
            Ok(())
        });
        if let Err(failure) = recorded {
            outcome.record_failure(&url, &failure);
        }
    }

    if findings.is_empty() {
        return;
    }

    let present: HashSet<&str> = there.iter().map(|known| known.listed.name.as_str()).collect();
    let is_there = |name: &str| present.contains(name);
    if let Err(error) = index::record(&remote.bucket, remote.cache.as_deref(), &findings, is_there).await {
        output::print_stderr(&format!("quorate: warning: cannot record the result in the bucket: {}\n", error.why()));
    }
}
