//! Finds the data for a restore of all servers, and makes it available as a file on the coordinator.
//!
//! The data is a snapshot on this server, on another server or in S3, or the previous data in the case of an undo.
//! Downloads go to the download directory, which the caller removes.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_api::restore_all::{NewClusterMember, RestoreRequest};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, system_error};
use quorate_base::job::{JobControl, blocking};
use quorate_config::server_url::ServerUrl;
use quorate_pki::backup::stream::FileKey;
use quorate_recovery::archive_tail;
use quorate_recovery::known_backups::point_before;
use quorate_snapshot::fetch::{BackupOrigin, FetchOptions, FetchStep, FetchedBackup, Provenance, ScratchDir};
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::protection::decrypt::KeyMissing;
use quorate_snapshot::protection::keyring::{BackupKeys, LentFileKey};
use quorate_snapshot::store::select::LocatedSnapshot;
use quorate_snapshot::store::source::{SnapshotSource, suggests_damage};
use quorate_snapshot::{file, trailer};

use crate::restore_all::error::RestoreAllError;
use crate::restore_all::fetch::ServerOffer;
use crate::restore_all::search::{MatchPlace, SearchResult, SnapshotMatch};
use crate::restore_all::{fetch, file_key, search, undo};
use crate::snapshots::service;
use crate::state::ServerState;

/// The file to restore, and where it came from.
pub(super) struct RestoreSource {
    pub(super) path: PathBuf,
    pub(super) manifest: Option<Manifest>,
    origin: SnapshotSource,
    /// The control URL of the server that the file was downloaded from, if any.
    copied_from: Option<ServerUrl>,
    /// Describes the moment, if the file was replayed from the archive.
    moment: Option<String>,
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
    fn unlisted(path: PathBuf, copied_from: Option<ServerUrl>) -> Self {
        Self {
            path,
            manifest: None,
            origin: SnapshotSource::Unlisted,
            copied_from,
            moment: None,
            notes: Vec::new(),
            exact_name: None,
            provenance: Provenance::default(),
            file_key: None,
            _lent_key: None,
        }
    }

    /// Compares the file with the SHA-256 in its manifest. `location` names the original in the error.
    async fn check_signed_contents(&self, location: String) -> Result<(), AppError> {
        let path = self.path.clone();
        let found = blocking(move || trailer::file_sha256(&path)).await?.map_err(system_error("read the snapshot"))?;
        let is_signed = self.manifest.as_ref().is_some_and(|manifest| manifest.sha256 == found);
        if is_signed { Ok(()) } else { Err(RestoreAllError::NotSignedFile(location).into()) }
    }

    /// Returns the location to show to the operator. For a download from S3, this is the object's URL.
    pub(super) fn location(&self) -> String {
        match &self.origin {
            SnapshotSource::Download { object, .. } => object.url(),
            _ => self.moment.clone().unwrap_or_else(|| self.path.display().to_string()),
        }
    }

    /// Describes the backup for the plan. Returns `None` for an undo.
    pub(super) fn describe(&self) -> Option<BackupOrigin> {
        let (name, manifest) = (self.exact_name.clone()?, self.manifest.as_ref());
        let location =
            self.copied_from.as_ref().map_or_else(|| self.location(), |url| format!("{name} on {}", url.host));
        Some(BackupOrigin::new(name, location, self.moment.clone(), manifest, &self.provenance))
    }

    /// Returns `result` unchanged. If it suggests that the snapshot is corrupt, this first has the corruption recorded
    /// wherever the snapshot is stored.
    pub(super) async fn record_if_corrupt<T>(
        &self,
        data: &DataDir,
        result: Result<T, AppError>,
    ) -> Result<T, AppError> {
        if let Some(url) = self.copied_from.as_ref().filter(|_| result.as_ref().is_err_and(suggests_damage)) {
            let name = self.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            fetch::request_verification(data, url, name).await;
        }
        self.origin.checked(result).await
    }
}

/// Finds the data to restore, and downloads it if necessary. This is either a snapshot on this server, on another
/// server or in S3, or the previous data in the case of an undo.
pub(super) async fn resolve(
    state: &Arc<ServerState>,
    request: &RestoreRequest,
    servers: &[NewClusterMember],
    job: &JobControl,
    progress: impl Fn(&'static str, u64, u64) + Clone + Send + Sync + 'static,
) -> Result<RestoreSource, AppError> {
    if request.undo.is_some() && request.is_preview() {
        return Ok(RestoreSource::unlisted(PathBuf::new(), None));
    }
    if let Some(operation) = &request.undo {
        let path =
            undo::fetch_newest_previous_data(&state.restore, operation, request.without_quorum, job, progress).await?;
        let (context, undone) = (&state.context, undo::find_committed(&state.restore, operation).await?.operation);
        let mut source = RestoreSource::unlisted(path, None);
        // Without its parent, the record of the undo could not lead a later recovery to this data.
        source.provenance.point = point_before(&context.config, &context.data, &undone, &source.path).await;
        if let Some(end) = source.provenance.point.clone().filter(|_| !request.dry_run) {
            archive_tail::before_undo(&context.config, &context.data, end, &source.path).await;
        }
        return Ok(source);
    }
    let SearchResult { found, notes, relies_on_signature, provenance } =
        Box::pin(search::find(state, request, servers, &progress)).await?;
    let key = unlock(state, request, servers, &found).await?;
    let lent_key = key.clone().map(LentFileKey::new);
    let location = found.location();
    // A bare name keeps the checks of the signature that a path would skip.
    let exact_name = Some(match &found.place {
        MatchPlace::Here(resolved) if request.snapshot.contains('/') => resolved.location(),
        MatchPlace::Here(resolved) if resolved.snapshot().is_none() => resolved.exact_name(),
        _ => found.name.clone(),
    });
    let source = Box::pin(make_available(state, request, found, job, progress)).await?;
    if relies_on_signature && source.copied_from.is_some() {
        let checked = source.check_signed_contents(location).await;
        source.record_if_corrupt(&state.context.data, checked).await?;
    }
    let notes = [notes, provenance.notes.clone(), source.notes.clone()].concat();
    Ok(RestoreSource { notes, exact_name, provenance, file_key: key, _lent_key: lent_key, ..source })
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
    state: &Arc<ServerState>,
    request: &RestoreRequest,
    SnapshotMatch { place, manifest, .. }: SnapshotMatch,
    job: &JobControl,
    progress: impl Fn(&'static str, u64, u64) + Clone + Send + Sync + 'static,
) -> Result<RestoreSource, AppError> {
    let data = &state.context.data;
    let source = match place {
        // A preview needs no download if the manifest already records whether the snapshot has Kubernetes keys.
        MatchPlace::Here(resolved)
            if request.is_preview()
                && matches!(resolved.snapshot(), Some(LocatedSnapshot::Remote(_)))
                && manifest.as_ref().is_some_and(|found| found.kubernetes.is_some()) =>
        {
            RestoreSource::unlisted(resolved.location().into(), None)
        }
        MatchPlace::Here(resolved) => {
            let options = FetchOptions { job: job.clone(), ..FetchOptions::default() };
            let scratch = |_| Ok(ScratchDir { path: fetch::clear_downloads(data)?, pending: None });
            let mut notify = move |step: FetchStep, done, all| progress(step.label(), done, all);
            let FetchedBackup { path, manifest, summary: moment, notes, source: origin, .. } =
                resolved.fetch(&options, scratch, &mut notify).await?;
            return Ok(RestoreSource { manifest, origin, moment, notes, ..RestoreSource::unlisted(path, None) });
        }
        MatchPlace::OtherServer(offer) => {
            let ServerOffer { node, url, operation, found } = *offer;
            tracing::info!(node, name = found.name, revision = found.revision, "the snapshot is on another server");
            let path = fetch::copy_from(data, &url, &operation, &found.name, found.size, progress).await?;
            RestoreSource::unlisted(path, Some(url))
        }
    };
    Ok(RestoreSource { manifest, ..source })
}
