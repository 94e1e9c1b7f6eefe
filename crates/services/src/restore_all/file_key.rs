//! Finds the key of an encrypted snapshot for a restore of all servers.
//!
//! The coordinator sends this *file key* to the participants, so they need no keys of their own. It opens no other
//! file, and is only ever kept in memory. Recovery after a crash does not need it, because that only uses the data that
//! has already been built.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::time::Duration;

use quorate_api::endpoints;
use quorate_api::restore_all::{NewClusterMember, RestoreRequest, SnapshotHeader};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorCode, with_given_flags};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_base::{host, shell};
use quorate_config::encryption::EncryptionMode;
use quorate_pki::backup::stream::{self, AgeHeader, FileKey};
use quorate_plan::archive::moment::is_moment;
use quorate_snapshot::protection::key_files;
use quorate_snapshot::protection::keyring::BackupKeys;

use crate::snapshots::manage;
use crate::snapshots::service::{SnapshotService, dir};
use crate::state::ServerState;

/// How long the coordinator waits for the key files in the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the encryption header of the file at `path`. Returns `None` for a file that is not encrypted, and also for a
/// file that is unreadable or damaged, because opening that file gives the better error.
pub(super) fn read_header(path: &Path) -> Option<AgeHeader> {
    let mut file = BufReader::new(host::open_regular(path).ok()?);
    stream::is_encrypted(file.fill_buf().ok()?).then(|| AgeHeader::read(&mut file).ok())?
}

/// Returns the key of the file that starts with `header`. It comes from the request, from this server's own keys, from
/// the key files in the bucket, or from another server that has had the token in question.
pub(super) async fn find(
    state: &ServerState,
    request: &RestoreRequest,
    servers: &[NewClusterMember],
    header: &AgeHeader,
) -> Result<Option<FileKey>, AppError> {
    if let Some(given) = request.file_key.as_ref().filter(|key| header.accepts(key)) {
        return Ok(Some(given.clone()));
    }

    let with_own_keys = async || {
        let header = header.clone();
        let dir = dir(&state.snapshots);
        blocking(move || load_keys(&dir).file_key(&header).ok()).await
    };
    if let Some(key) = with_own_keys().await? {
        return Ok(Some(key));
    }

    let participants = servers.iter().map(|server| (server.node.clone(), server.control_url.clone())).collect();
    let asked = SnapshotHeader { header: Some(header.clone()) };
    let answers = state.restore.post_to_others(&participants, endpoints::UNWRAP_FILE_KEY, &asked).await?;
    if let Some(key) = answers.into_values().flatten().flatten().find(|key| header.accepts(key)) {
        return Ok(Some(key));
    }

    let from_bucket = async {
        let store = manage::stores(&state.snapshots, request.s3.clone()).ok()?.remote(false).await.ok()??;
        key_files::learn_from_bucket(&store.bucket).await.ok()
    };
    let _ = tokio::time::timeout(BUCKET_TIMEOUT, from_bucket).await;
    Ok(with_own_keys().await?)
}

fn load_keys(snapshot_dir: &Path) -> BackupKeys {
    key_files::learn_from_dir(snapshot_dir);
    BackupKeys::load()
}

/// Unwraps a file key for another server, using the keys of the current and former tokens. An identity file is never
/// used, because the other server is not meant to have that key.
pub async fn unwrap_for_other(
    snapshots: &SnapshotService,
    request: SnapshotHeader,
) -> Result<Option<FileKey>, AppError> {
    let dir = dir(snapshots);
    let unwrap = move || {
        let mut keys = load_keys(&dir);
        keys.settings.identities.clear();
        keys.file_key(&request.header?).ok()
    };
    Ok(blocking(unwrap).await?)
}

/// Replaces the next step of a missing key, which otherwise names flags that `quorate etcd snapshot-restore` lacks.
pub(super) fn with_restore_hint(failure: AppError, request: &RestoreRequest, data: &DataDir) -> AppError {
    if failure.code() != ErrorCode::SnapshotKeyMissing {
        return failure;
    }

    let name = shell::quote(&escape_control(&request.snapshot));
    // A sandboxed server may be unable to read other directories.
    let file = shell::quote_path(&data.server().join("exported.db"));
    let export = |flag: &str| {
        format!(
            "quorate etcd-snapshot export {name} {file} {flag} FILE. Then restore that file, and delete it \
             afterwards: quorate restore {file}"
        )
    };

    let next = if is_moment(&request.snapshot) {
        format!("export the moment with the private key of a recipient: {}", export("--identity"))
    } else if request.file_key.is_some() {
        "run the command again, because the name now refers to another snapshot".to_owned()
    } else if quorate_snapshot::protection::keyring::settings().mode == EncryptionMode::Recipients {
        format!("pass the private key of a recipient: quorate restore {name} --identity FILE")
    } else {
        format!(
            "pass the private key of a recipient: quorate restore {name} --identity FILE. If the \
             snapshot needs a token that this cluster never had, export it with that token: {}",
            export("--token-file")
        )
    };

    failure.to_report().with_next(with_given_flags(&next)).into()
}
