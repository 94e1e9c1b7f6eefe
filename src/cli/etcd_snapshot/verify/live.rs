//! Implements `verify --against-live`, which compares a snapshot with the running member.

use std::path::PathBuf;
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, diagnostic};
use quorate_config::{Config, RawOptions};
use quorate_etcd::client::{ClientError, EtcdClient, KvHash};
use quorate_etcd::external::ExternalEtcd;
use quorate_plan::timeout;
use quorate_snapshot::verify::VerifiedSnapshot;

use crate::cli::external_access::EtcdctlFlags;
use crate::cli::request::block_on;
use crate::cli::status;

/// The timeout for the status request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The comparison failed, or found a difference.
#[derive(Debug, thiserror::Error)]
enum LiveComparisonError {
    #[error("cannot query the live member")]
    Unreachable(#[source] ClientError),
    #[error("cannot compare {} with the live member: {why}", path.display())]
    Incomparable { path: PathBuf, why: String },
    #[error(
        "{} is intact, but the live member has different keys or values at revision {revision}: its HashKV is {live}, \
         not {ours}",
        path.display()
    )]
    Mismatch { path: PathBuf, revision: i64, live: u32, ours: u32 },
}

diagnostic! { LiveComparisonError {
    Self::Unreachable(_) => EtcdRequestFailed("quorate status"),
    Self::Incomparable { .. } => NotComparable("verify it without --against-live"),
    Self::Mismatch { .. } => LiveMemberDiffers(
        "if the snapshot is from this cluster, either the member or the snapshot has wrong data. Keep both, and \
         compare the members with etcdctl endpoint hashkv --cluster"
    ),
}}

/// Compares the snapshot's HashKV with the running member's HashKV at the same revision. Never returns false, because a
/// mismatch is an error.
///
/// # Errors
///
/// Fails if the hashes differ or cannot be compared.
pub(super) fn compare(config: &Config, given: &RawOptions, verified: &VerifiedSnapshot) -> Result<bool, AppError> {
    let data = DataDir::new(&config.data_dir);
    let revision = verified.inspection.revision;
    let ours = verified.inspection.hash_kv;

    let external = EtcdctlFlags::default().resolve(config, given)?.into_external();
    let live = block_on(async {
        if let Some(external) = external {
            let source = ExternalEtcd::new(external).source().await?;
            let timeout = timeout::scan(source.facts().db_size);
            return Ok(source.client.with_timeout(timeout).hash_kv(revision).await);
        }
        let status = status::fetch(&data, REQUEST_TIMEOUT).await?;
        let size = status.member.as_ref().map_or(0, |member| member.db_size.unsigned_abs());
        let connected = EtcdClient::connect_for(&data, &status.local_client_url, timeout::scan(size)).await;
        let mut client = connected.map_err(LiveComparisonError::Unreachable)?;
        Ok::<_, AppError>(client.hash_kv(revision).await)
    })??;

    let path = verified.path.clone();
    let incomparable = |why: String| LiveComparisonError::Incomparable { path: path.clone(), why };
    let KvHash { hash, compact_revision } = match live {
        Ok(live) => live,
        Err(ClientError::Etcd(error)) => return Err(incomparable(ClientError::Etcd(error).to_string()).into()),
        Err(error) => return Err(LiveComparisonError::Unreachable(error).into()),
    };

    let compacted = verified.inspection.compact_revision.unwrap_or(-1);
    // Since etcd 3.5.5, a member returns a hash from before its last compaction for revisions up to that compaction
    // (etcd `server/storage/mvcc/hash.go`, `HashByRev`).
    if revision <= compacted {
        let why = format!(
            "the snapshot has no changes after its last compaction at revision {compacted}, and only later revisions \
             can be compared"
        );
        return Err(incomparable(why).into());
    }
    if compact_revision != compacted {
        let why = format!(
            "the member is compacted up to revision {compact_revision}, but the snapshot up to revision {compacted}"
        );
        return Err(incomparable(why).into());
    }

    if hash != ours {
        return Err(LiveComparisonError::Mismatch { path, revision, live: hash, ours }.into());
    }
    Ok(true)
}
