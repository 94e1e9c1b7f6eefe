//! The task that writes the key file for the current token to the snapshot directory and the bucket.
//!
//! Every backup also writes that file first. This task exists so that a new token opens the earlier backups right after
//! a rotation, and not only after the next backup.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::blocking;
use quorate_base::{durable, faults, log_failure};
use quorate_config::encryption::EncryptionMode;
use quorate_pki::backup::key_file;
use quorate_recovery::known_backups::StoreTimeout;
use quorate_snapshot::protection::key_files;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::save;
use quorate_snapshot::store::s3::Bucket;

use crate::etcd_health::EtcdHealth;
use crate::snapshots::service::{SnapshotService, dir};

const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(15);

/// Writes the key file at startup, and again whenever the token or the settings change.
pub async fn run(service: Arc<SnapshotService>) {
    if marker_path(&service).exists() {
        *service.key_file_failure.lock() = Some(not_stored(&StillPending.into()));
    }

    // Deriving keys would only delay etcd's start.
    let _ = service.context.health.clone().wait_for(|health| matches!(health, EtcdHealth::Healthy(_))).await;

    let mut settings = service.watch_settings();
    let mut token = service.context.token.subscribe();
    let mut announced = quorate_config::encryption::EncryptionConfig::default();

    loop {
        let encryption = settings.get_and_update().encryption;
        token.mark_unchanged();

        let has_changed = (encryption.mode, &encryption.recipients) != (announced.mode, &announced.recipients);
        if has_changed && encryption.unread_recipients().is_none() {
            log_settings(encryption.mode, encryption.recipients.iter().map(|one| one.id.to_string()).collect());
            announced = encryption;
        }

        let has_failed = publish(&service).await.is_err();
        tokio::select! {
            Ok(()) = settings.changed() => {}
            Ok(()) = token.changed() => {}
            () = tokio::time::sleep(faults::tunable("QUORATE_TEST_LOOK_MS", RETRY_INTERVAL)), if has_failed => {}
            else => return,
        }
    }
}

/// Returns the file that exists while the key file is missing, so that the status is also true right after a restart.
fn marker_path(service: &SnapshotService) -> PathBuf {
    service.context.data.backup_keys().with_extension("pending")
}

#[derive(Debug, thiserror::Error)]
#[error("the last attempt before the server restarted has failed")]
struct StillPending;

diagnostic!(StillPending => BackupKeysNotStored("wait for the next attempt"));

fn not_stored(failure: &AppError) -> ErrorReport {
    let cause = failure.to_report();
    ErrorReport {
        code: ErrorCode::BackupKeysNotStored,
        message: "cannot store the key file, so the current token alone may not open earlier backups".to_owned(),
        because: std::iter::once(cause.message.clone()).chain(cause.because.clone()).collect(),
        ..cause
    }
}

fn log_settings(mode: EncryptionMode, recipients: Vec<String>) {
    let message = match (mode, recipients.len()) {
        (EncryptionMode::Off, _) => "new backups are no longer encrypted",
        (EncryptionMode::Token, 0) => {
            "backups are encrypted, and cannot be recovered without the token. Keep a copy of it somewhere safe, and \
             consider a spare key in etcd-snapshot-recipients-file"
        }
        (EncryptionMode::Token, _) => {
            "backups are encrypted, and cannot be recovered without the token or the private key of a recipient"
        }
        (EncryptionMode::Recipients, 1) => {
            "backups are encrypted, and cannot be recovered without the private key of the only recipient. Consider \
             adding a second recipient"
        }
        (EncryptionMode::Recipients, _) => {
            "backups are encrypted, and cannot be recovered without the private key of a recipient"
        }
    };
    let recipients = recipients.into_iter().reduce(|all, one| format!("{all},{one}"));
    tracing::info!(event = "backup-encryption", mode = mode.word(), recipients, "{message}");
}

/// Writes the key file wherever it is missing, and records the result for `quorate status`.
pub async fn publish(service: &SnapshotService) -> Result<(), ErrorReport> {
    let published = tokio::time::timeout(PUBLISH_TIMEOUT, publish_everywhere(service)).await;
    let published = published.unwrap_or_else(|_| Err(StoreTimeout(PUBLISH_TIMEOUT).into()));
    let failure = published.err().as_ref().map(not_stored);
    let marker = marker_path(service);
    let is_missing = failure.is_some();
    // The marker only bridges the time until the first attempt after a restart, so a failure to write it is ignored.
    let _ = blocking(move || match (is_missing, marker.exists()) {
        (true, false) => durable::write_file(&marker, b"", durable::PRIVATE_FILE_MODE),
        (false, true) => durable::remove_file(&marker).map(drop),
        _ => Ok(()),
    })
    .await;
    let before = std::mem::replace(&mut *service.key_file_failure.lock(), failure.clone());
    if let (None, Some(report)) = (before, &failure) {
        log_failure!(warn, report.clone(), "keep the old token until the key file has been stored");
    }
    failure.map_or(Ok(()), Err)
}

/// Reads and stores the former keys from the key files, while the current token still opens them. A server that joined
/// after an earlier rotation has no other source for those keys.
async fn learn(service: &SnapshotService) -> Result<(), AppError> {
    let place = dir(service);
    let s3 = service.settings().s3;
    blocking(move || key_files::learn_from_dir(&place)).await?;
    if s3.is_on {
        key_files::learn_from_bucket(&Bucket::connect(s3.target()?, None).await?).await?;
    }
    let data = service.context.data.clone();
    Ok(blocking(move || key_file::store_keys(&data, &BackupKeys::load().former)).await??)
}

/// Tries to read the former keys. A failure must not block a rotation, which may be urgent, and [`publish`] reports a
/// store that cannot be reached.
pub async fn learn_before_rotation(service: &SnapshotService) {
    let _ = tokio::time::timeout(PUBLISH_TIMEOUT, learn(service)).await;
}

async fn publish_everywhere(service: &SnapshotService) -> Result<(), AppError> {
    let keys = blocking(BackupKeys::load).await?;
    let place = dir(service);
    // Without a rotation, the token alone opens everything, and the first backup writes the file for the `age` tool.
    if keys.former.is_empty() {
        return Ok(());
    }
    let s3 = service.settings().s3;
    let in_bucket = async {
        if s3.is_on {
            key_files::publish_in_bucket(&Bucket::connect(s3.target()?, None).await?).await?;
        }
        Ok::<_, AppError>(())
    };
    let in_dir = blocking(move || {
        save::prepare_dir(&place)?;
        key_files::publish_in_dir(&place, &keys)
    });
    let (in_bucket, in_dir) = tokio::join!(in_bucket, in_dir);
    in_bucket.and(in_dir?)
}
