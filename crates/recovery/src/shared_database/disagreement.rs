//! Checks that stop a reset, restore, undo or migration from discarding what other servers have written to a shared
//! database. If the local copy and the database disagree, the errors list the operator's options.

use std::path::{Path, PathBuf};

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorCode, diagnostic};
use quorate_base::job::blocking;
use quorate_base::{log_failure, shell};
use quorate_config::Config;
use quorate_etcd::cluster::last_refusal;
use quorate_etcd::data_state::has_data;
use quorate_plan::command::{CliInvocation, listed, service};
use quorate_plan::restore::RetiredReason;
use quorate_plan::restore::method::DatabaseStanding;
use quorate_sql::remote::local_copy::CopyRelation;
use quorate_sql::remote::{local_copy, servers};
use quorate_sql::store::StoreError;

use super::access::{self, DatabaseHandle, SharedAccessError, catch_up, cluster_id_in, modify_copy};
use super::contents::{DatabaseInspector, DatabaseState, is_damage};
use crate::options::RecoveryOptions;
use crate::retired;

/// The reasons for rejecting an operation on a shared database.
#[derive(Debug, thiserror::Error)]
pub(super) enum SharedRefusal {
    #[error(
        "no reset is needed, because the shared database already has all of this server's data. Nothing was changed"
    )]
    NothingToReset(CliInvocation),
    #[error(
        "the shared database has writes that this server lacks, and a reset would overwrite them with this server's \
         data. Nothing was changed"
    )]
    Diverged(CliInvocation),
    #[error(
        "this old copy is not part of the shared database's history, so returning to it would discard later writes \
         from all servers. Nothing was changed"
    )]
    UndoDiverged { copy_back: String, force: String },
    #[error(
        "the database at {0} contains a different cluster, and this server's token does not match it. Nothing was changed"
    )]
    OtherCluster(String),
    #[error(
        "the database at {0} contains restored or imported data, but does not contain the cluster's certificates yet. \
         Nothing was changed"
    )]
    NotStartedYet(String),
    #[error(
        "the shared database has been restored or filled since this server refused to start, and a restore would \
         discard its later writes. Nothing was changed"
    )]
    AlreadyRecovered,
    #[error("the data in {} is damaged, and all servers would get that damage. Nothing was changed", .0.display())]
    Damaged(PathBuf, #[source] StoreError),
    #[error("the shared database is empty, so there is no data to accept. Nothing was changed")]
    Empty(CliInvocation),
    #[error("other servers are still using the shared database, and their data would diverge from this server's data: {}", .0)]
    OthersRun(String),
}

/// `quorate restore` has no `--force`, so the advice names the commands that do.
const FORCE_FLAG: &str =
    "To override this check, add --force, which `datastore migrate` and `server --cluster-reset` accept";

diagnostic! { SharedRefusal {
    Self::NothingToReset(invocation) => ClusterHasQuorum(
        "start this server: {}. To restore a snapshot on all servers instead: {}", service("start"), invocation.restore("NAME")
    ),
    Self::Diverged(invocation) => NewerDataElsewhere(
        "check datastore-endpoint. To accept the database's data and keep this server's writes so that you can copy \
         them back: {}. To replace the database's data anyway: {}",
        invocation.server("--rejoin"),
        invocation.server("--cluster-reset --force")
    ),
    Self::UndoDiverged { copy_back, force } => NewerDataElsewhere(
        "to add the old copy's keys to the current data, start the server and run: {copy_back}. To replace the \
         database's data anyway: {force}"
    ),
    Self::OtherCluster(_) => WrongToken(
        "check the host and the database name in datastore-endpoint. If they are correct, set token-file to that \
         cluster's token. {FORCE_FLAG}"
    ),
    Self::NotStartedYet(_) => DatastoreUnfit(
        "start the server that ran the restore or import ({}), then run this command again. Go ahead without it only if it \
         is permanently lost. {FORCE_FLAG}", service("start")
    ),
    Self::AlreadyRecovered => NewerDataElsewhere(
        "start this server, which then loads the database's data: {}. {FORCE_FLAG}",
        service("start")
    ),
    Self::Damaged(..) => DatabaseDamaged(
        "use the copy on another server, or restore a backup. To use this data anyway, add --force"
    ),
    Self::Empty(invocation) => DatastoreUnfit(
        "check datastore-endpoint. To fill the database with this server's data: {}", invocation.server("--cluster-reset")
    ),
    Self::OthersRun(_) => DatastoreUnfit(
        "stop those servers first: {}. To leave them running on the shared database, add --force", service("stop")
    ),
}}

/// Fails if the database holds an unrelated cluster, unless this server has that cluster's token or `--force` was
/// given.
pub(crate) async fn check_ownership(
    inspector: &mut DatabaseInspector<'_>,
    options: &RecoveryOptions,
) -> Result<(), AppError> {
    // A damaged database is allowed too, because a restore is how a damaged image is repaired.
    let DatabaseState::Cluster(cluster) = inspector.state else { return Ok(()) };
    if options.intent.is_forced() {
        return Ok(());
    }
    match is_related(inspector.data, &inspector.database, cluster).await {
        Ok(false) => {}
        Err(failure) if !is_damage(&failure) => return Err(failure.into()),
        Ok(true) | Err(_) => return Ok(()),
    }
    let place = inspector.database.place();
    match inspector.contents().await? {
        Some(contents) if !contents.has_seals => Err(SharedRefusal::NotStartedYet(place).into()),
        Some(contents) if contents.cas.is_none() => Err(SharedRefusal::OtherCluster(place).into()),
        _ => Ok(()),
    }
}

/// Checks a restore on a server without data, and returns a warning if it replaces the keys in the database.
///
/// After a total loss, every server refuses to start and advises the same restore, but only one of them may run it.
pub(crate) async fn check_restore_without_data(
    inspector: &mut DatabaseInspector<'_>,
    options: &RecoveryOptions,
) -> Result<Option<String>, AppError> {
    if options.action.is_import() || has_data(inspector.data) || !inspector.has_keys().await? {
        return Ok(None);
    }
    let refusal = last_refusal::read(inspector.data).map(|refusal| refusal.code);
    let was_empty = matches!(refusal, Some(ErrorCode::SnapshotsExist | ErrorCode::DataLost));
    if was_empty && !options.intent.is_forced() && matches!(inspector.state, DatabaseState::Cluster(_)) {
        return Err(SharedRefusal::AlreadyRecovered.into());
    }
    Ok(Some(format!(
        "the restore replaces the keys in the shared database at {}, including any writes after this backup",
        inspector.database.place()
    )))
}

/// Returns whether `cluster`, which the database holds, is related to this server's record or data.
async fn is_related(data: &DataDir, database: &DatabaseHandle, cluster: u64) -> Result<bool, SharedAccessError> {
    let recorded = quorate_etcd::cluster::record_file::load(data).ok().flatten();
    let recorded = recorded.and_then(|record| u64::from_str_radix(&record.cluster_id, 16).ok());
    let own = local_copy::read_history(&data.etcd_member()).ok();
    for known in recorded.into_iter().chain(own.as_ref().map(|own| own.cluster)) {
        if known == cluster || local_copy::descends_from(&mut *database.clone().tables(), known).await? {
            return Ok(true);
        }
    }
    Ok(own.is_some_and(|own| own.lineage.descends_from(cluster)))
}

/// Checks a reset without a snapshot. It is only allowed if the database is empty or is simply behind the local copy,
/// or if `--force` was given.
///
/// An endpoint that leads to two primaries is rejected even with `--force`.
pub(crate) async fn check_reset(config: &Config, data: &DataDir, options: &RecoveryOptions) -> Result<(), AppError> {
    let database = access::configured_database(config)?;
    let member = data.etcd_member();
    local_copy::check_single_primary(&*database).await?;
    let Some(cluster) = cluster_id_in(&database).await? else { return Ok(()) };
    if options.intent.is_forced() {
        return Ok(());
    }
    let standing = match local_copy::read_history(&member) {
        Ok(copy) => local_copy::relation(&mut *database.tables(), cluster, &member, &copy)
            .await
            .map_err(SharedAccessError::from)?,
        // Only a dry run gets here while the server is running, and a running server's copy always agrees with the
        // database.
        Err(StoreError::Missing(_) | StoreError::InUse(_)) => CopyRelation::Contained,
        Err(error) if error.is_damaged() => CopyRelation::Contained,
        Err(error) => return Err(error.into()),
    };
    match standing {
        CopyRelation::Ahead => Ok(()),
        CopyRelation::Contained => Err(SharedRefusal::NothingToReset(config.invocation.clone()).into()),
        CopyRelation::Diverged => Err(SharedRefusal::Diverged(config.invocation.clone()).into()),
    }
}

/// Compares the database with the local copy, which only counts if `has_copy` is set. Fails if the database cannot be
/// reached.
pub(crate) async fn standing(config: &Config, data: &DataDir, has_copy: bool) -> Result<DatabaseStanding, AppError> {
    let database = access::configured_database(config)?;
    let member = data.etcd_member();
    local_copy::check_single_primary(&*database).await?;
    let cluster = match cluster_id_in(&database).await {
        Err(failure) if is_damage(&failure) => None,
        cluster => cluster?,
    };
    let Some(cluster) = cluster else { return Ok(DatabaseStanding::Behind) };

    let copy = match local_copy::read_history(&member) {
        Ok(copy) if has_copy => copy,
        _ => return Ok(DatabaseStanding::Current),
    };

    let relation = local_copy::relation(&mut *database.tables(), cluster, &member, &copy).await;
    Ok(match relation.map_err(SharedAccessError::from)? {
        CopyRelation::Ahead => DatabaseStanding::Behind,
        CopyRelation::Contained => DatabaseStanding::Current,
        CopyRelation::Diverged => DatabaseStanding::Diverged,
    })
}

/// Fails if the copy that an operation is about to publish does not match its checksum, unless `--force` was given.
/// That is the retired copy for an undo, and otherwise the copy in use.
pub(crate) async fn check_intact(data: &DataDir, options: &RecoveryOptions) -> Result<(), AppError> {
    let member = if options.action.is_undo() {
        let Some((_, held)) = retired::find(data, options.action.undo_target())? else { return Ok(()) };
        held.member()?.path().to_path_buf()
    } else {
        data.etcd_member()
    };
    let damage = |member: &Path| local_copy::verify(member).err().filter(StoreError::is_damaged);
    let Some(refusal) = blocking(move || damage(&member).map(|error| SharedRefusal::Damaged(member, error))).await?
    else {
        return Ok(());
    };
    if !options.intent.is_forced() {
        return Err(refusal.into());
    }
    tracing::warn!("the data does not match its checksum, but --force was given");
    Ok(())
}

/// Returns whether an undo would go back to a copy that is not part of the database's history. Such an undo fails
/// unless `--force` was given.
pub(crate) fn check_undo(config: &Config, data: &DataDir, options: &RecoveryOptions) -> Result<bool, AppError> {
    let old = retired::find(data, options.action.undo_target())?.map(|(old, _)| old);
    let Some(old) = old.filter(|old| old.reason == Some(RetiredReason::CopyReplaced)) else { return Ok(false) };
    if options.intent.is_forced() {
        return Ok(true);
    }
    let name = old.path.file_name().unwrap_or_default().to_string_lossy();
    Err(SharedRefusal::UndoDiverged {
        copy_back: config
            .invocation
            .command(&format!("etcd-snapshot copy-back {} --lost-writes", shell::quote_path(&old.path))),
        force: config.invocation.server(&format!("--undo-reset={name} --force")),
    }
    .into())
}

/// Prepares a migration to another datastore. Checks that no other server is running, and fetches the latest writes.
pub(crate) async fn prepare_to_leave(
    config: &Config,
    data: &DataDir,
    options: &RecoveryOptions,
) -> Result<(), AppError> {
    let prepared = async {
        let database = access::last_used_database(config, data)?;
        let name = data.member_name().unwrap_or_default();
        if cluster_id_in(&database).await?.is_none() {
            return Ok(());
        }

        if !options.intent.is_forced() {
            let running = servers::running_except(&mut *database.clone().tables(), &name)
                .await
                .map_err(SharedAccessError::from)?;
            if !running.is_empty() {
                return Err(
                    SharedRefusal::OthersRun(listed(&running.iter().map(String::as_str).collect::<Vec<_>>())).into()
                );
            }
        }

        if !options.dry_run {
            modify_copy(data, catch_up(config, data, &database)).await?;
        }
        Ok::<_, AppError>(())
    };

    match prepared.await.map_err(|failure| failure.to_report()) {
        Ok(()) => Ok(()),
        Err(failure) if options.intent.is_forced() => {
            log_failure!(
                warn,
                failure,
                "migrating this server's local copy, which may lack the latest writes in the shared database"
            );
            Ok(())
        }
        Err(failure) if failure.code == quorate_base::error::ErrorCode::DatastoreUnfit => Err(failure.into()),
        Err(failure) => {
            let force = "To migrate this server's copy as it is, add --force";
            let next = failure.next.as_ref().map_or(force.to_owned(), |next| format!("{next}. {force}"));
            Err(failure.with_next(next).into())
        }
    }
}
