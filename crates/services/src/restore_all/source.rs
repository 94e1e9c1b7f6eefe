//! Finds the data for a restore of all servers, and makes it available as a file on the coordinator.
//!
//! The data is a snapshot on this server, on another server or in S3, or the previous data in the case of an undo.
//! A restore searches and checks again, but takes over the file of its plan if it finds the same data.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use quorate_api::restore_all::{NewClusterMember, RestoreRequest};
use quorate_base::datadir::DataDir;
use quorate_base::durable;
use quorate_base::error::{AppError, system_error};
use quorate_base::job::{JobControl, blocking};
use quorate_config::server_url::ServerUrl;
use quorate_pki::backup::stream::FileKey;
use quorate_recovery::archive_tail;
use quorate_recovery::known_backups::point_before;
use quorate_recovery::options::StagedBackup;
use quorate_recovery::source::SnapshotInput;
use quorate_snapshot::archive::restore::ReplayHistory;
use quorate_snapshot::fetch::{FetchOptions, FetchedBackup, ScratchDir};
use quorate_snapshot::host_files::recover::RecoveredFiles;
use quorate_snapshot::host_files::sources::HostFileSources;
use quorate_snapshot::protection::decrypt::KeyMissing;
use quorate_snapshot::protection::keyring::{BackupKeys, LentFileKey};
use quorate_snapshot::provenance::{BackupOrigin, Provenance};
use quorate_snapshot::store::select::LocatedSnapshot;
use quorate_snapshot::store::source::{SnapshotSource, suggests_damage};
use quorate_snapshot::verify::{SnapshotUsage, VerifiedSnapshot};
use quorate_snapshot::{file, trailer};

use crate::restore_all::error::RestoreAllError;
use crate::restore_all::fetch::ServerOffer;
use crate::restore_all::prepare::LocalSnapshot;
use crate::restore_all::search::{MatchPlace, SearchResult, SnapshotMatch};
use crate::restore_all::{fetch, file_key, search, undo};
use crate::snapshots::service;
use crate::state::ServerState;

/// The label in the name of the temporary directory for the backup.
const PLAN_DIR_LABEL: &str = "quorate-plan";

/// The file to restore, and where it came from.
pub(super) struct RestoreSource {
    pub(super) backup: FetchedBackup,
    /// Set by the replay or by the plan, so that the build need not hash the file again.
    pub(super) verified: OnceLock<VerifiedSnapshot>,
    /// Where the search has found the data.
    place: String,
    /// The control URL of the server that the file was downloaded from, if any.
    copied_from: Option<ServerUrl>,
    /// What the operator should know about the search or the replay.
    pub(super) notes: Vec<String>,
    /// A name that refers to this data, whatever is saved later. An undo has none.
    pub(super) exact_name: Option<String>,
    pub(super) provenance: Provenance,
    /// The key of the file, if it is encrypted.
    pub(super) file_key: Option<FileKey>,
    /// Lets this server open the file until the restore has been prepared.
    _lent_key: Option<LentFileKey>,
}

impl RestoreSource {
    /// Keeps the file for the restore that follows this plan.
    pub(super) fn stage(mut self, staged: &StagedBackup) {
        self.backup.open = None;
        let input = SnapshotInput::closed(self.verified, false);
        staged.keep(self.exact_name.unwrap_or_default() + &self.place, self.backup, input);
        staged.expire();
    }

    /// Describes the file for this server's build.
    pub(super) fn for_build(&self) -> LocalSnapshot {
        // Nothing else reads a replay that was not hashed, so it can become the new database.
        let is_private = self.verified.get().is_some_and(|verified| verified.sha256.is_empty());
        LocalSnapshot {
            path: self.backup.path.clone(),
            input: SnapshotInput::closed(self.verified.clone(), is_private),
        }
    }

    /// Fetches the host files that belong to the backup. An undo has none.
    pub(super) async fn host_files(&self, state: &ServerState, request: &RestoreRequest) -> RecoveredFiles {
        if request.undo.is_some() {
            return RecoveredFiles::default();
        }

        let sources = match (&self.copied_from, search::locator(state, request)) {
            (Some(_), Ok(own)) => HostFileSources::of_server(own.snapshot_dir().to_path_buf(), &own.s3, None),
            _ => self.provenance.host_files.clone(),
        };
        RecoveredFiles::fetch(&state.context.config, &sources, self.backup.manifest.as_ref()).await
    }

    /// Compares the file with the SHA-256 in its manifest.
    async fn check_signed_contents(&self) -> Result<(), AppError> {
        let path = self.backup.path.clone();
        let found = blocking(move || trailer::file_sha256(&path)).await?.map_err(system_error("read the snapshot"))?;
        let is_signed = self.backup.manifest.as_ref().is_some_and(|manifest| manifest.sha256 == found);
        if is_signed { Ok(()) } else { Err(RestoreAllError::NotSignedFile(self.location()).into()) }
    }

    /// Returns the location to show to the operator. For a download from S3, this is the object's URL.
    pub(super) fn location(&self) -> String {
        self.backup.summary.as_ref().unwrap_or(&self.backup.shown).clone()
    }

    /// Describes the backup for the plan. Returns `None` for an undo.
    pub(super) fn describe(&self) -> Option<BackupOrigin> {
        let name = self.exact_name.clone()?;
        let manifest = self.backup.manifest.as_ref();
        Some(BackupOrigin::new(name, self.location(), self.backup.summary.clone(), manifest, &self.provenance))
    }

    /// Returns `result` unchanged. If it suggests that the snapshot is corrupt, this first has the corruption recorded
    /// wherever the snapshot is stored.
    pub(super) async fn record_if_corrupt<T>(
        &self,
        data: &DataDir,
        result: Result<T, AppError>,
    ) -> Result<T, AppError> {
        if let Some(url) = &self.copied_from
            && result.as_ref().is_err_and(suggests_damage)
        {
            let name = self.backup.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            fetch::request_verification(data, url, name).await;
        }
        self.backup.source.checked(result).await
    }
}

/// Finds the data to restore, and downloads it if necessary. This is either a snapshot on this server, on another
/// server or in S3, or the previous data in the case of an undo.
pub(super) async fn resolve(
    state: &Arc<ServerState>,
    request: &RestoreRequest,
    servers: &[NewClusterMember],
    job: &JobControl,
) -> Result<RestoreSource, AppError> {
    let context = &state.context;
    let staged = &state.restore.staged;
    if request.dry_run {
        staged.discard();
    }

    if let Some(operation) = &request.undo {
        let undone = undo::find_committed(&state.restore, operation).await?.operation;
        // A server that has returned since the plan may have newer data.
        let place = servers.iter().fold(undone.clone(), |place, server| place + " " + &server.node);
        let backup = if let Some((backup, _)) = staged.take(&place) {
            backup
        } else {
            let fetching = undo::fetch_newest_previous_data(&state.restore, operation, request.without_quorum, job);
            keep_download(&context.data, &fetching.await?, String::new())?
        };

        // Without its parent, the record of the undo could not lead a later recovery to this data.
        let point = point_before(&context.config, &context.data, &undone, &backup.path).await;
        if !request.dry_run
            && let Some(end) = point.clone()
        {
            archive_tail::before_undo(&context.config, &context.data, end, &backup.path).await;
        }

        let notes = Vec::new();
        let provenance = Provenance { point, ..Provenance::default() };
        return Ok(RestoreSource {
            backup,
            verified: OnceLock::new(),
            place,
            copied_from: None,
            notes,
            exact_name: None,
            provenance,
            file_key: None,
            _lent_key: None,
        });
    }

    let SearchResult { found, notes, relies_on_signature, provenance } =
        Box::pin(search::find(state, request, servers, job)).await?;
    let key = unlock(state, request, servers, &found).await?;
    let lent_key = key.clone().map(LentFileKey::new);

    // Other servers and the isolated etcd of a full dry run verify the file themselves.
    let is_shared = servers.len() > 1 || (request.dry_run && !request.preview);
    let usage = if is_shared { SnapshotUsage::Shared } else { SnapshotUsage::Private };
    // If a server has joined since the plan, the plan's private file is of no use.
    let place = format!("{} {}", found.location(), servers.len());

    // A bare name keeps the checks of the signature that a path would skip.
    let exact_name = match &found.place {
        MatchPlace::Here(resolved) if request.snapshot.contains('/') || resolved.snapshot().is_none() => {
            resolved.exact_name()
        }
        _ => found.name.clone(),
    };
    let copied_from = if let MatchPlace::OtherServer(offer) = &found.place { Some(offer.url.clone()) } else { None };

    let (backup, verified) = if let Some((backup, input)) = staged.take(&(exact_name.clone() + &place)) {
        (backup, input.into_verified())
    } else {
        let history = ReplayHistory::for_restore(&context.config, ReplayHistory::Dropped);
        let options = FetchOptions { history, usage, job: job.clone(), ..FetchOptions::default() };
        let backup = Box::pin(make_available(&context.data, found, &options)).await?;
        let verified = backup.open.as_ref().map_or_default(|open| OnceLock::from(open.verified.clone()));
        (backup, verified)
    };

    let notes = [notes, provenance.notes.clone(), backup.notes.clone()].concat();
    let provenance = Provenance { manifest: backup.manifest.clone().map(Box::new), ..provenance };
    let source = RestoreSource {
        backup,
        verified,
        place,
        copied_from,
        notes,
        exact_name: Some(exact_name),
        provenance,
        file_key: key,
        _lent_key: lent_key,
    };

    if relies_on_signature && source.copied_from.is_some() {
        source.record_if_corrupt(&context.data, source.check_signed_contents().await).await?;
    }
    Ok(source)
}

/// Returns the file key of `found` if it is encrypted, and fails if that key is not available.
async fn unlock(
    state: &ServerState,
    request: &RestoreRequest,
    servers: &[NewClusterMember],
    found: &SnapshotMatch,
) -> Result<Option<FileKey>, AppError> {
    let Some(header) = found.header().await? else { return Ok(None) };
    if let Some(key) = file_key::find(state, request, servers, &header).await? {
        return Ok(Some(key));
    }
    let Some(LocatedSnapshot::Local(path)) = found.located() else {
        return Err(KeyMissing::new(&found.location(), found.manifest.as_ref()).into());
    };
    // Opening the file also tries the key files next to it, and tells a damaged header from a missing key.
    let at = path.clone();
    let opened = blocking(move || file::open(&at).map(|_| BackupKeys::load().file_key(&header).ok())).await?;
    SnapshotSource::file(path, &service::dir(&state.snapshots)).checked(opened.map_err(AppError::from)).await
}

/// Downloads the snapshot or replays the moment, unless the file is on this server.
async fn make_available(
    data: &DataDir,
    found: SnapshotMatch,
    options: &FetchOptions,
) -> Result<FetchedBackup, AppError> {
    let shown = found.location();
    match found.place {
        MatchPlace::Here(resolved) => {
            resolved.fetch(options, |_| ScratchDir::temporary(&data.db(), PLAN_DIR_LABEL)).await
        }
        MatchPlace::OtherServer(offer) => {
            let ServerOffer { node, url, operation, found } = *offer;
            tracing::info!(node, name = found.name, revision = found.revision, "the snapshot is on another server");
            let path = fetch::copy_from(data, &url, &operation, &found.name, found.size, &options.job).await?;
            Ok(FetchedBackup { manifest: found.manifest, ..keep_download(data, &path, shown)? })
        }
    }
}

/// Moves a file out of the download directory, which the next request empties.
fn keep_download(data: &DataDir, path: &Path, shown: String) -> Result<FetchedBackup, AppError> {
    let scratch = ScratchDir::temporary(&data.db(), PLAN_DIR_LABEL)?;
    let kept = scratch.path.join(path.file_name().unwrap_or_default());
    durable::rename(path, &kept)?;
    Ok(FetchedBackup::unlisted(kept, shown, scratch))
}
