//! Publishes the result of a local reset, restore, undo or migration to the shared database, so that all servers adopt
//! it.
//!
//! The operation runs on the local data, which is then uploaded as an image that replaces everything in the database.
//! The file `server/replacing` records the intention, so that the next start can finish an interrupted upload.

use std::path::PathBuf;

use futures_util::future::BoxFuture;
use quorate_base::datadir::{DataDir, Datastore, SQLITE_FILE};
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_base::host::files::read_small;
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::{datadir, durable, faults, log_failure};
use quorate_config::Config;
use quorate_sql::datastore;
use quorate_sql::engine::error::EngineError;
use quorate_sql::engine::handle::Engine;
use quorate_sql::remote::error::DatabaseError;
use quorate_sql::remote::image::{ImageManifest, UploadedImage};
use quorate_sql::remote::lineage::{CopyHistory, CopyVerdict};
use quorate_sql::remote::local_copy::CopyRelation;
use quorate_sql::remote::tables::{DatabaseTables, JournalLock, JournalPosition};
use quorate_sql::remote::{image, local_copy, set_aside};
use quorate_sql::store::StoreError;
use serde::{Deserialize, Serialize};

use super::access::{
    self, DatabaseHandle, SharedAccessError, catch_up, cluster_id_in, discard_copy, log_and_pause, modify_copy,
    open_copy,
};
use crate::retired::MissingWrites;
use crate::{export, retired, undone};

/// How many attempts are made to fetch the other servers' latest writes before the operation continues without them.
const MAX_CATCH_UP_TRIES: u32 = 3;
/// After this many conflicts, the data is replaced without locking the journal.
const MAX_LOCKED_CONFLICTS: u32 = 2;

/// The source of the data that replaces the database's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplacementKind {
    /// This server's current data.
    Reset,
    /// A snapshot.
    Restore,
    /// Retired data.
    Undo,
    /// A copy that was retired because the database's history did not continue it.
    DivergedCopy,
    /// Data from another datastore. The database must be empty.
    Migration,
}

/// The contents of `server/replacing`. The first line holds the position, for compatibility with earlier versions, and
/// the rest is JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ReplacementIntent {
    /// The last journal entry in the local data before the operation.
    #[serde(skip)]
    position: JournalPosition,
    cluster: Option<u64>,
    /// Whether the new data is the server's current data, as in a reset or migration.
    keeps_data: bool,
    /// Whether the new data has a separate history, so that later writes in the previous data are being lost
    /// unintentionally.
    is_diverged: bool,
    /// The database's newest entry at the time a command began the operation. `None` if the running server began it.
    database_at: Option<JournalPosition>,
    /// The image that was last sent, which may already have replaced the database's data.
    sent: Option<ImageManifest>,
}

impl ReplacementIntent {
    fn read(data: &DataDir) -> Option<Self> {
        let text = String::from_utf8(read_small(&data.replacing()).ok()?).unwrap_or_default();
        let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
        let (seq, mark) = first.split_once(' ').unwrap_or_default();
        let position = JournalPosition { seq: seq.parse().unwrap_or_default(), mark: mark.parse().unwrap_or_default() };
        Some(Self { position, ..serde_json::from_str(rest).unwrap_or_default() })
    }

    fn write(&self, data: &DataDir) -> Result<(), durable::WriteError> {
        let JournalPosition { seq, mark } = self.position;
        let text = format!("{seq} {mark}\n{}", serde_json::to_string(self).unwrap_or_default());
        durable::write_file(&data.replacing(), text.as_bytes(), durable::PRIVATE_FILE_MODE)
    }

    /// Returns whether the local data is unchanged, because the operation never began or was rolled back.
    fn is_unchanged(&self, present: &CopyHistory) -> bool {
        present.position == self.position && (self.position.seq > 0 || self.cluster == Some(present.cluster))
    }
}

/// Records the intention to replace the database's data. The local copy catches up first, so that revisions never go
/// backwards and an undo loses nothing. The data directory must be locked.
pub(crate) async fn begin_replacing(
    config: &Config,
    data: &DataDir,
    replacement: ReplacementKind,
) -> Result<(), AppError> {
    let database = access::configured_database(config)?;
    let cluster = cluster_id_in(&database).await?;
    if cluster.is_some() && replacement == ReplacementKind::Migration {
        return Err(SharedAccessError::Occupied.into());
    }

    if let Some(cluster) = cluster
        && data.datastore().is_none_or(Datastore::is_shared)
        && (replacement == ReplacementKind::Restore || is_only_behind(data, &database, cluster).await?)
        && let Err(failure) = modify_copy(data, catch_up(config, data, &database)).await
    {
        match failure.database_error() {
            Some(&DatabaseError::WentBack { known, newest, .. }) => {
                tracing::warn!(
                    known,
                    newest,
                    "the shared database lacks changes that this server has; keeping those changes"
                );
            }
            Some(DatabaseError::DamagedImage(_)) => {
                log_failure!(
                    warn,
                    ErrorReport::of(&failure),
                    "continuing without the current data in the shared database"
                );
            }
            _ => return Err(failure.into()),
        }
    }

    // Damaged data has no position.
    let before = local_copy::read_history(&data.etcd_member()).ok();
    let intent = ReplacementIntent {
        position: before.as_ref().map_or_default(|before| before.position),
        cluster: before.map(|before| before.cluster),
        keeps_data: matches!(replacement, ReplacementKind::Reset | ReplacementKind::Migration),
        is_diverged: replacement == ReplacementKind::DivergedCopy,
        database_at: Some(database.tables().newest().await.map_err(SharedAccessError::from)?),
        sent: None,
    };
    Ok(intent.write(data)?)
}

/// Returns whether the local copy can catch up without losing anything. Otherwise, catching up would set the copy
/// aside. That copy is the data that a reset is meant to keep, and an undo would mistake it for the newest retired
/// data.
async fn is_only_behind(data: &DataDir, database: &DatabaseHandle, cluster: u64) -> Result<bool, SharedAccessError> {
    let member = data.etcd_member();
    match local_copy::read_history(&member) {
        Ok(own) => {
            let relation = local_copy::relation(&mut *database.clone().tables(), cluster, &member, &own).await?;
            Ok(relation == CopyRelation::Contained)
        }
        Err(error) => Ok(matches!(error, StoreError::Missing(_))),
    }
}

/// Prepares to test a restore that was staged while this server was running. Returns the reason if that is not
/// possible. Does nothing unless the server uses a shared database.
pub async fn prepare_staged_restore(config: &Config, data: &DataDir) -> Option<ErrorReport> {
    if !data.datastore().is_some_and(Datastore::is_shared) {
        return None;
    }
    let begun = async {
        begin_replacing(config, data, ReplacementKind::Restore).await?;
        // This kind of restore is normally finished by a start, and the other servers keep writing until then.
        let intent = ReplacementIntent::read(data).unwrap_or_default();
        Ok::<_, AppError>(ReplacementIntent { database_at: None, ..intent }.write(data)?)
    };
    begun.await.err().map(|failure| failure.to_report())
}

/// Reverts [`begin_replacing`] after a failed operation, unless the next start has to finish or roll back that
/// operation. If `had_data` is false, the local copy was only fetched for the operation, so it is removed too.
pub(crate) fn cancel_replacing(config: &Config, data: &DataDir, had_data: bool) -> Result<(), AppError> {
    let member = data.etcd_member();
    let is_changed = |intent: ReplacementIntent| {
        member.join(SQLITE_FILE).exists()
            && !local_copy::read_history(&member).is_ok_and(|present| intent.is_unchanged(&present))
    };
    if data.restore_journal().exists() || ReplacementIntent::read(data).is_some_and(is_changed) {
        return Ok(());
    }
    if !had_data && member.exists() {
        discard_copy(data, &access::configured_database(config)?);
    }
    Ok(durable::remove_file(&data.replacing()).map(drop)?)
}

/// Uploads the new data to the database at the end of the command. Waits for as long as the database is unavailable.
pub(crate) async fn finish_replacing(config: &Config, data: &DataDir) -> Result<(), AppError> {
    faults::point("shared::replace").map_err(system_error("send the data to the shared database"))?;
    let Some(intent) = ReplacementIntent::read(data) else { return Ok(()) };
    publish(config, data, ReplacementIntent { database_at: None, ..intent }).await
}

/// Finishes an interrupted operation during startup. The interruption may have been days ago, so an interrupted command
/// is abandoned instead if other servers have written since.
pub async fn resume_replacing(config: &Config, data: &DataDir) -> Result<(), AppError> {
    let Some(intent) = ReplacementIntent::read(data) else { return Ok(()) };
    publish(config, data, intent).await
}

/// Replaces the database's data with the local data, unless the operation left the local data unchanged. If
/// `intent.database_at` is set and other servers have written since then, the operation is abandoned instead.
fn publish<'a>(
    config: &'a Config,
    data: &'a DataDir,
    intent: ReplacementIntent,
) -> BoxFuture<'a, Result<(), AppError>> {
    Box::pin(async move {
        let member = data.etcd_member();
        let present = match member.join(SQLITE_FILE).exists().then(|| local_copy::read_history(&member)) {
            // Only the data from before the operation can be damaged.
            Some(Err(error)) if error.is_damaged() => None,
            present => present.transpose().map_err(SharedAccessError::from)?,
        };
        let Some(present) = present.filter(|present| !intent.is_unchanged(present)) else {
            durable::remove_file(&data.replacing())?;
            return Ok(());
        };

        let database = access::configured_database(config)?;
        let mut sender =
            ImagePublisher { data, database: &database, intent, present, uploaded: None, tries: 0, conflicts: 0 };
        let mut waiting = LogThrottle::default();
        let manifest = loop {
            match sender.try_publish().await {
                Ok(Some(manifest)) => break manifest,
                Ok(None) => return abandon(data, &database, &sender.intent).await,
                Err(failure) if failure.is_transient() => log_and_pause(&failure, &mut waiting).await,
                Err(failure) => return Err(failure.into()),
            }
        };

        modify_copy(data, async { Ok(local_copy::adopt(&member, database.datastore(), &manifest)?) }).await?;
        durable::remove_file(&data.replacing())?;
        tracing::info!(
            event = "database-replaced",
            "the shared database now contains this server's data; the other servers will switch to it"
        );

        // If this fails, the leader removes the old images later.
        let _ = image::trim_images(&mut *database.tables(), manifest.position.seq).await;
        Ok(())
    })
}

/// Abandons the operation and sets the new data aside, so that this server fetches a fresh copy from the database.
async fn abandon(data: &DataDir, database: &DatabaseHandle, intent: &ReplacementIntent) -> Result<(), AppError> {
    tracing::warn!(
        event = "replacement-abandoned",
        "abandoning an interrupted reset, restore or migration, because other servers have written since; the shared \
         database keeps its data"
    );
    let member = data.etcd_member();
    let datastore = database.datastore();
    let verdict = if intent.keeps_data { CopyVerdict::Ahead(0) } else { CopyVerdict::Abandoned };
    let set_aside = async {
        local_copy::mark_as_copy(&member, datastore)?;
        Ok(set_aside::move_aside(&member, datastore, verdict)?)
    };
    modify_copy(data, set_aside).await?;
    // If the flag remained, this start would report the operation as complete.
    durable::remove_file(&data.reset_flag())?;
    Ok(durable::remove_file(&data.replacing()).map(drop)?)
}

/// Deletes the remaining journal entries before the image `seq`, so that no server can continue the old history.
async fn finish_trimming(tables: &mut dyn DatabaseTables, seq: i64) -> Result<(), DatabaseError> {
    // If another server has stored a later image, that server trims the journal.
    if tables.newest_image().await?.is_some_and(|image| image.seq == seq) {
        image::trim_journal(tables, seq - 1, seq).await?;
    }
    Ok(())
}

/// Uploads the new data and swaps it into the database, keeping its progress between attempts.
struct ImagePublisher<'a> {
    data: &'a DataDir,
    database: &'a DatabaseHandle,
    intent: ReplacementIntent,
    /// The history of the new data.
    present: CopyHistory,
    /// The uploaded image. It is kept between attempts, because the upload can take minutes.
    uploaded: Option<UploadedImage>,
    tries: u32,
    conflicts: u32,
}

impl ImagePublisher<'_> {
    /// Makes one attempt to replace the database's data. Returns `None` if other servers have written since the command
    /// was interrupted.
    async fn try_publish(&mut self) -> Result<Option<ImageManifest>, SharedAccessError> {
        self.tries += 1;
        let tables = &mut *self.database.clone().tables();
        tables.prepare().await?;

        // Replacing the data a second time would discard what the other servers have written since the first time.
        if let Some(sent) = &self.intent.sent
            && local_copy::has_entry(tables, sent.position).await?
        {
            finish_trimming(tables, sent.position.seq).await?;
            return Ok(Some(sent.clone()));
        }
        if let Some(then) = self.intent.database_at
            && tables.newest().await? != then
        {
            return Ok(None);
        }

        let uploaded = match self.uploaded.take() {
            Some(uploaded) => uploaded,
            None => self.upload(tables).await?,
        };
        let replaced = self.replace_database_contents(tables, uploaded.clone()).await;
        tables.release().await;

        // After a conflict, some of the uploaded rows may be missing.
        let is_conflict =
            |failure: &SharedAccessError| matches!(failure.database_error(), Some(DatabaseError::Conflict(_)));
        if replaced.as_ref().is_err_and(is_conflict) {
            self.conflicts += 1;
        } else {
            self.uploaded = Some(uploaded);
        }

        let manifest = replaced?;
        finish_trimming(tables, manifest.position.seq).await?;
        Ok(Some(manifest))
    }

    async fn upload(&self, tables: &mut dyn DatabaseTables) -> Result<UploadedImage, SharedAccessError> {
        let data = self.data.clone();
        let state = blocking(move || datastore::database_in_use(&data)).await.map_err(|_| EngineError::Stopped)?;
        let state = state
            .map_err(|error| SharedAccessError::Unreadable(ErrorReport::of(&error)))?
            .ok_or(SharedAccessError::NoData)?;
        let data_bytes = std::fs::metadata(self.data.etcd_member().join(SQLITE_FILE)).map_or(0, |file| file.len());
        let own = if self.present.position.seq > self.intent.position.seq {
            self.present.position
        } else {
            self.intent.position
        };
        let position = image::replacement_position(tables, own).await?;
        Ok(image::upload(tables, state, ImageManifest { position, data_bytes, ..ImageManifest::default() }).await?)
    }

    /// Swaps the `uploaded` image into the database, and returns its manifest. The manifest is first recorded in the
    /// intent file, so that a retry can detect that the swap has already happened.
    async fn replace_database_contents(
        &mut self,
        tables: &mut dyn DatabaseTables,
        mut uploaded: UploadedImage,
    ) -> Result<ImageManifest, SharedAccessError> {
        let former_cluster = match local_copy::cluster_id(tables).await {
            Err(DatabaseError::DamagedImage(_) | DatabaseError::Malformed(_)) => None,
            cluster => cluster?,
        };

        // The other servers' latest writes belong in the previous data, so that an undo brings them back. A reset skips
        // this and only claims the writes that it keeps. A server with later writes then sets its copy aside and
        // reports them.
        let previous = self.previous_copy();
        let following = match &previous {
            Some(member) if !self.intent.keeps_data => self.open_and_catch_up(member).await?,
            _ => None,
        };

        let is_overtaking = self.conflicts >= MAX_LOCKED_CONFLICTS;
        let locked = tables.lock(if is_overtaking { JournalLock::Nothing } else { JournalLock::Replace }).await;
        if let Some(engine) = following {
            engine.request_catch_up(i64::MAX);
            engine.stop().await;
            locked?;
            let known = engine.applied_seq();
            let newest = tables.newest().await?.seq;
            if known < newest && self.tries < MAX_CATCH_UP_TRIES && !is_overtaking {
                return Err(DatabaseError::Silent(tables.place()).into());
            }
        } else {
            locked?;
        }

        let member = previous;
        let mut previous = member.as_ref().and_then(|member| local_copy::read_history(member).ok());
        if self.intent.is_diverged {
            let lineage = &self.present.lineage;
            let cluster = self.present.cluster;
            let judge = |(member, previous): (PathBuf, _)| local_copy::judge(lineage, cluster, &member, &previous);
            if let Some(CopyVerdict::Ahead(writes)) = member.zip(previous.take()).map(judge) {
                retired::mark_newest(self.data, MissingWrites { writes })?;
            }
            previous = Some(self.present.clone());
        } else if previous.is_some() {
            undone::mark_newest_again(self.data)?;
        }

        let same_data_as =
            if self.intent.keeps_data { previous.as_ref().map(|previous| previous.position) } else { None };
        let mut lineage = previous.as_ref().map_or_default(|previous| previous.lineage.clone());
        for cluster in former_cluster.into_iter().chain(previous.map(|previous| previous.cluster)) {
            lineage.add_former_cluster(cluster);
        }

        // If another server's reset kept data that the new data also contains, that reset is superseded too.
        let superseded = tables.newest().await?;
        let kept_there = image::manifest(tables, superseded.seq).await?.and_then(|manifest| manifest.same_data_as);
        if kept_there.is_some_and(|kept| lineage.contains(kept) == Some(true)) {
            lineage.add(superseded, self.present.version);
        }
        lineage.add(uploaded.manifest.position, self.present.version);

        uploaded.manifest.lineage = lineage;
        uploaded.manifest.same_data_as = same_data_as;
        self.intent.sent = Some(uploaded.manifest.clone());
        ReplacementIntent { sent: self.intent.sent.clone(), ..ReplacementIntent::read(self.data).unwrap_or_default() }
            .write(self.data)?;

        if is_overtaking {
            uploaded.replace_without_lock(tables, self.present.cluster).await?;
        } else {
            faults::point("shared::conflict").map_err(|_| DatabaseError::Conflict(tables.place()))?;
            uploaded.replace_everything(tables, self.present.cluster).await?;
        }
        Ok(uploaded.manifest)
    }

    /// Returns the `member` directory of the copy that the operation retired, if there was one.
    fn previous_copy(&self) -> Option<PathBuf> {
        let newest = retired::list(self.data).into_iter().next()?;
        let had_copy = self.intent.position.seq > 0;
        if !had_copy {
            return None;
        }

        let member = export::retired_member(self.data, &newest.path).ok()?;
        datadir::datastore_of(&member).ok()??.is_shared().then(|| member.path().to_path_buf())
    }

    /// Opens the copy in `member` and brings it up to date. Returns `None` if the database's journal does not continue
    /// that copy.
    async fn open_and_catch_up(&self, member: &std::path::Path) -> Result<Option<Engine>, SharedAccessError> {
        match open_copy(member, self.database).await {
            Ok(engine) => Ok(Some(engine)),
            Err(failure) if matches!(failure.database_error(), Some(DatabaseError::WentBack { .. })) => Ok(None),
            Err(failure) if failure.is_transient() && self.tries < MAX_CATCH_UP_TRIES => Err(failure),
            Err(failure) => {
                log_failure!(
                    warn,
                    ErrorReport::of(&failure),
                    "this server's old data may lack the latest writes from other servers"
                );
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_an_earlier_version_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        std::fs::create_dir(data.server()).unwrap();
        std::fs::write(data.replacing(), "12 -34").unwrap();
        let intent = ReplacementIntent::read(&data).unwrap();
        assert_eq!((intent.position, intent.keeps_data), (JournalPosition { seq: 12, mark: -34 }, false));
        ReplacementIntent { keeps_data: true, ..intent }.write(&data).unwrap();
        let again = ReplacementIntent::read(&data).unwrap();
        assert_eq!((again.position.mark, again.keeps_data), (-34, true));
    }
}
