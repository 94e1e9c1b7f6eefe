//! Decides which snapshot a name refers to in a restore of all servers. It searches this server, the bucket and the
//! other servers, but downloads nothing.

use quorate_api::restore_all::{NewClusterMember, RestoreRequest};
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorCode, ErrorReport, in_one_line};
use quorate_base::job::{JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_pki::backup::stream::AgeHeader;
use quorate_plan::archive::moment::is_moment;
use quorate_plan::authenticity::{self, SignatureState, SignedBackup};
use quorate_plan::restore::intent::{RestoreEntrance, RestoreObstacle, RestoreOverride};
use quorate_plan::restore_choice::{self, ServerMatch};
use quorate_plan::snapshot_name;
use quorate_plan::snapshot_select::LATEST;
use quorate_recovery::backup_plan;
use quorate_recovery::revision::database_revision;
use quorate_snapshot::catalog::Catalog;
use quorate_snapshot::fetch::{ResolvedBackup, listed_from};
use quorate_snapshot::list;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::provenance::Provenance;
use quorate_snapshot::store::locate::{SnapshotLocator, with_rke1_dirs};
use quorate_snapshot::store::select::{LocatedSnapshot, log_notice};

use crate::restore_all::error::RestoreAllError;
use crate::restore_all::fetch::{ServerAnswers, ServerOffer};
use crate::restore_all::{fetch, file_key};
use crate::snapshots::archive::moments;
use crate::snapshots::manage;
use crate::state::ServerState;

/// Where a matching snapshot is stored.
pub(super) enum MatchPlace {
    /// On this server or in the bucket.
    Here(Box<ResolvedBackup>),
    OtherServer(Box<ServerOffer>),
}

/// A snapshot that matches the requested name.
pub(super) struct SnapshotMatch {
    pub(super) place: MatchPlace,
    pub(super) name: String,
    pub(super) manifest: Option<Manifest>,
    /// When the snapshot was taken, in Unix seconds.
    created: u64,
}

/// The snapshot to restore.
pub(super) struct SearchResult {
    pub(super) found: SnapshotMatch,
    /// The warnings for the operator.
    pub(super) notes: Vec<String>,
    /// True if the snapshot was chosen because of its signature, so that the file must match its manifest.
    pub(super) relies_on_signature: bool,
    pub(super) provenance: Provenance,
}

impl SnapshotMatch {
    async fn of_resolved(resolved: ResolvedBackup) -> Result<Self, AppError> {
        let name = resolved.name();
        let manifest = resolved.manifest().cloned();
        let created = if let Some(LocatedSnapshot::Local(path)) = resolved.snapshot() {
            let path = path.clone();
            blocking(move || list::at(&path).map_or(0, |listed| listed.created)).await?
        } else {
            let written = manifest.as_ref().and_then(|manifest| clock::parse_rfc3339(&manifest.created));
            let created = written.map(clock::unix_seconds).or_else(|| snapshot_name::taken_at(&name));
            created.unwrap_or_else(|| clock::unix_seconds(clock::now()))
        };
        Ok(Self { place: MatchPlace::Here(Box::new(resolved)), name, manifest, created })
    }

    fn of_offer(offer: ServerOffer) -> Self {
        let found = &offer.found;
        let name = found.name.clone();
        let manifest = found.manifest.clone();
        let created = found.created;
        Self { place: MatchPlace::OtherServer(Box::new(offer)), name, manifest, created }
    }

    /// Returns the location for messages.
    pub(super) fn location(&self) -> String {
        escape_control(&match &self.place {
            MatchPlace::Here(resolved) => resolved.location(),
            MatchPlace::OtherServer(offer) => format!("{} on {}", self.name, offer.node),
        })
    }

    /// Returns the encryption header, or `None` if the snapshot is not encrypted.
    pub(super) async fn header(&self) -> Result<Option<AgeHeader>, AppError> {
        if let MatchPlace::OtherServer(offer) = &self.place {
            return Ok(offer.found.header.clone());
        }
        match self.located() {
            Some(LocatedSnapshot::Local(path)) => {
                let path = path.clone();
                Ok(blocking(move || file_key::read_header(&path)).await?)
            }
            Some(LocatedSnapshot::Remote(there)) => there.read_header().await,
            None => Ok(None),
        }
    }

    /// Returns the snapshot, if it is on this server or in the bucket.
    pub(super) fn located(&self) -> Option<&LocatedSnapshot> {
        if let MatchPlace::Here(resolved) = &self.place { resolved.snapshot() } else { None }
    }

    fn facts(&self, catalog: &Catalog, keys: &BackupKeys, word: &str) -> ServerMatch {
        let (signature, is_own) = match &self.place {
            MatchPlace::OtherServer(offer) => (offer.found.signature.unwrap_or(SignatureState::Unsigned), false),
            MatchPlace::Here(_) => (keys.check_signature(&self.name, self.manifest.as_ref()), true),
        };
        let placed = catalog.choice.chosen().zip(self.manifest.as_ref());
        let is_encrypted = self.manifest.as_ref().is_some_and(|manifest| manifest.encryption.is_some());
        ServerMatch {
            backup: SignedBackup { signature, is_encrypted, created: self.created },
            position: placed.and_then(|(history, manifest)| catalog.position_of(history, &listed_from(manifest))),
            is_own,
            is_named: word != LATEST && (self.name == word || snapshot_name::stem(&self.name) == word),
        }
    }
}

/// Returns the cluster's revision or, without a quorum, the revision in this server's database.
async fn current_revision(state: &ServerState) -> Result<i64, AppError> {
    if let Ok(mut client) = state.context.etcd().await
        && let Ok(revision) = client.revision().await
    {
        return Ok(revision);
    }
    let data = state.context.data.clone();
    Ok(blocking(move || database_revision(&data)).await?)
}

pub(super) fn locator(state: &ServerState, request: &RestoreRequest) -> Result<SnapshotLocator, AppError> {
    // `--s3` selects the snapshot in the bucket, even if this server has one with the same name.
    let places = manage::stores(&state.snapshots, request.s3.clone())?;
    let dirs = with_rke1_dirs(places.dir.clone());
    Ok(SnapshotLocator { dirs, ..places.locator(false, log_notice) })
}

/// Finds the snapshot or the moment that the request names.
pub(super) async fn find(
    state: &ServerState,
    request: &RestoreRequest,
    servers: &[NewClusterMember],
    job: &JobControl,
) -> Result<SearchResult, AppError> {
    job.report("looking for the snapshot", 0, 0);
    let locator = locator(state, request)?;
    let accepted = RestoreOverride::AcceptLoss.given(request.accept_loss);
    let intent = backup_plan::intent(RestoreEntrance::Restore, &request.snapshot, accepted);

    // Read this before the flush, because clients keep writing.
    let current = if intent.stops_at(RestoreObstacle::NewerData) { Some(current_revision(state).await?) } else { None };

    let (here, mut notes, provenance) =
        match backup_plan::resolve(&locator, &request.snapshot, intent, Box::pin(moments::flush(&state.snapshots)))
            .await
        {
            Err(failure) if matches!(failure.code(), ErrorCode::SnapshotNotFound | ErrorCode::NoGoodSnapshot) => {
                let notes = (failure.code() == ErrorCode::NoGoodSnapshot).then(|| failure.to_report().message);
                (Err(failure), notes.into_iter().collect(), Provenance::default())
            }
            resolved => {
                let (resolved, provenance) = resolved?;
                backup_plan::check_not_folder(&request.snapshot, &resolved)?;
                let notes = resolved.notes.clone();
                (Ok(SnapshotMatch::of_resolved(resolved).await?), notes, provenance)
            }
        };

    if let (Some(current), Some(point), Ok(found)) = (current, &provenance.point, &here) {
        let owner = &locator.owner;
        let id = &point.timeline.cluster_id;
        let is_earlier = if *id == owner.cluster_id {
            point.revision < current
        } else {
            owner.lives.iter().any(|life| life.cluster_id == *id)
        };
        if is_earlier {
            return Err(RestoreAllError::ArchiveBehind(found.name.clone()).into());
        }
    }

    // Anything but an exact file name selects the newest of several snapshots, and another server may have a newer one.
    // A planted file may also be named like the base name of a signed snapshot on another server.
    let keys = blocking(BackupKeys::load).await?;
    let may_be_base_name =
        authenticity::is_enforced(keys.signature_policy(), &[]) && snapshot_name::taken_at(&request.snapshot).is_none();
    let is_exact = !may_be_base_name && here.as_ref().is_ok_and(|found| found.name == request.snapshot);
    let ServerAnswers { offers, failures } = if is_exact || is_moment(&request.snapshot) {
        ServerAnswers::default()
    } else {
        fetch::ask_others(&state.restore, servers, request, job).await?
    };

    notes
        .extend(failures.iter().map(|failure| in_one_line(&ErrorReport { next: None, ..failure.clone() }.to_string())));

    if offers.is_empty() {
        // The snapshot may be on a server whose search failed, so report that error instead of "not found".
        let is_missing = here.as_ref().is_err_and(|failure| failure.code() == ErrorCode::SnapshotNotFound);
        if is_missing && let Some(failure) = failures.into_iter().next() {
            return Err(failure.into());
        }
        let found = here?;
        backup_plan::check_choice(intent, &provenance, &found.name)?;
        return Ok(SearchResult { found, notes, relies_on_signature: false, provenance });
    }

    let mut all: Vec<SnapshotMatch> = here.into_iter().chain(offers.into_iter().map(SnapshotMatch::of_offer)).collect();
    let catalog = locator.local_catalog().await?;
    let facts: Vec<ServerMatch> = all.iter().map(|found| found.facts(&catalog, &keys, &request.snapshot)).collect();
    let choice = restore_choice::choose(keys.signature_policy(), &facts);

    let since = choice.chosen.map_or(0, |chosen| all[chosen].created);
    let skipped = (0..all.len()).filter(|index| Some(*index) != choice.chosen && all[*index].created >= since);
    let skipped = skipped.filter_map(|index| Some(format!("{}: {}", all[index].location(), choice.ignored[index]?)));
    let Some(chosen) = choice.chosen else {
        let failure = RestoreAllError::NoneSigned(escape_control(&request.snapshot));
        return Err(ErrorReport { because: skipped.collect(), ..ErrorReport::of(&failure) }.into());
    };
    notes.extend(skipped.map(|line| format!("skipped {line}")));

    let found = all.swap_remove(chosen);
    let provenance = if let MatchPlace::OtherServer(offer) = &found.place {
        notes.extend(offer.found.notes.iter().map(|note| format!("on {}: {note}", offer.node)));
        Provenance::of_snapshot(&catalog, found.manifest.as_ref(), &request.snapshot)
    } else {
        provenance
    };

    backup_plan::check_choice(intent, &provenance, &found.name)?;
    let relies_on_signature = choice.is_enforced && choice.ignored[chosen].is_none();
    Ok(SearchResult { found, notes, relies_on_signature, provenance })
}
