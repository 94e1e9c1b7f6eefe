//! Undoes a restore of all servers by running another restore from the previous data.
//!
//! Each server has kept its own previous data, and any one copy may lack acknowledged writes. However, within any
//! majority of the servers, the copy with the newest last log entry contains all of them. The undo therefore compares
//! the copies and restores that one. A copy does not count if its member was marked, or was on one side of a split.

use std::path::PathBuf;
use std::time::Duration;

use quorate_api::client::{ControlCredentials, RemoteConnection};
use quorate_api::endpoints;
use quorate_api::restore_all::{RestoreOperationRequest, RetiredDataResponse, UndoableRestore};
use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirError, DirHandle};
use quorate_base::error::AppError;
use quorate_base::job::{JobControl, blocking};
use quorate_base::raft::LogPosition;
use quorate_base::text::escape_control;
use quorate_etcd::data_state;
use quorate_plan::data_split::DisputedMember;
use quorate_plan::membership::quorum;
use quorate_plan::restore_vote::RestoreDecision;
use quorate_recovery::vote::{UNDO_EXPORT_FILE, VoteRecord};
use quorate_recovery::{export, known_backups, retired};

use crate::context::ServerContext;
use crate::restore_all::error::RestoreAllError;
use crate::restore_all::service::{OfferedSnapshot, RestoreService};
use crate::restore_all::{fetch, prepare};

/// Timeout for the server with the newest data if it reports no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the record of the restore to undo. An empty `operation` means the latest restore, but earlier restores can
/// also be undone.
///
/// # Errors
/// Fails if the restore is unknown or was not committed.
pub(super) async fn find_committed(service: &RestoreService, operation: &str) -> Result<VoteRecord, AppError> {
    let data = service.context.data.clone();
    let wanted = operation.to_owned();
    let record = blocking(move || VoteRecord::find(&data, &wanted)).await??;
    let record = record.ok_or_else(|| RestoreAllError::UnknownOperation { operation: operation.to_owned() })?;
    if record.voter.decided != Some(RestoreDecision::Commit) {
        return Err(RestoreAllError::NothingToUndo { operation: record.operation }.into());
    }
    Ok(record)
}

/// Lists the committed restores whose previous data is on this server and is not disputed, newest first.
///
/// # Errors
///
/// Fails if the record of a restore cannot be read.
pub async fn undoable(service: &RestoreService) -> Result<Vec<UndoableRestore>, AppError> {
    let data = service.context.data.clone();
    blocking(move || {
        let mut restores = Vec::new();
        for (index, old) in retired::list(&data).into_iter().enumerate() {
            if old.is_disputed {
                continue;
            }
            let Some(operation) = old.operation else { continue };
            let record = VoteRecord::find(&data, &operation)?;
            let Some(record) = record.filter(|record| record.voter.decided == Some(RestoreDecision::Commit)) else {
                continue;
            };
            restores.push(UndoableRestore {
                operation,
                snapshot: if record.is_undo() { None } else { Some(record.snapshot) },
                started: record.started,
                restored_revision: if index == 0 { record.restored_revision } else { None },
            });
        }
        Ok(restores)
    })
    .await?
}

/// Opens the `member` directory of the data that the restore retired on this server, unless that data may be wrong.
fn open_retired_member(data: &DataDir, record: VoteRecord) -> Result<DirHandle, AppError> {
    let VoteRecord { operation, retired, .. } = record;
    if let Some(why) = retired.as_ref().and_then(|path| retired::wrong_data_warning(data, path)) {
        return Err(RestoreAllError::PreviousDataDiffers { why }.into());
    }

    match retired.map(|path| export::retired_member(data, &path)) {
        None | Some(Err(DirError::Missing(_))) => Err(RestoreAllError::NoDataFromBefore { operation }.into()),
        Some(found) => Ok(found?),
    }
}

/// Returns the position of the last log entry in this server's data from before the restore.
///
/// # Errors
/// Fails if that data is gone or may be wrong, or if its WAL cannot be read.
pub async fn retired_log_end(service: &RestoreService, operation: &str) -> Result<RetiredDataResponse, AppError> {
    let record = find_committed(service, operation).await?;
    let data = service.context.data.clone();
    let end = blocking(move || {
        let member = open_retired_member(&data, record)?;
        Ok::<_, AppError>(data_state::log_end_of(&member)?)
    });
    Ok(RetiredDataResponse { last_entry: end.await??.map(|end| end.last) })
}

/// Builds a database file from this server's data from before the restore, and offers it to the coordinator of the
/// undo. Returns the file's path. Call this on a thread that may block.
///
/// # Errors
/// Fails if that data is gone or may be wrong, or if etcd does not run on a copy of it.
pub async fn export(service: &RestoreService, operation: &str, job: &JobControl) -> Result<PathBuf, AppError> {
    let record = find_committed(service, operation).await?;
    let context = &service.context;
    let operation = record.operation.clone();
    let member = open_retired_member(&context.data, record)?;
    let path = fetch::clear_downloads(&context.data)?.join(UNDO_EXPORT_FILE);
    let reporter = job.clone();
    let progress = move |step, done, all| reporter.report(step, done, all);
    let program = prepare::isolated_program(context);
    export::export_database(&context.config, &program, &context.data, member, &path, job, progress).await?;
    let offered = OfferedSnapshot { operation, path: path.clone() };
    *service.exported.lock() = Some(offered);
    Ok(path)
}

/// Returns the servers whose members were marked when the restore `operation` replaced them. Those servers may have
/// lost their records, or may run an earlier version that offers its data regardless.
///
/// # Errors
/// Fails if the members had a split that nothing has settled.
async fn marked_servers(context: &ServerContext, operation: &str) -> Result<Vec<String>, AppError> {
    let data = context.data.clone();
    let operation = operation.to_owned();
    let read_record = move || retired::read_record(&retired::find(&data, Some(&operation)).ok()??.1.dir).ok()?;
    let Some(previous) = blocking(read_record).await? else { return Ok(Vec::new()) };

    let disputed = context.agreement.state.borrow().record.disputed_members(&previous.cluster_id);
    if let Some(DisputedMember { mark, opponents }) = disputed.first() {
        let why = format!("the data of {} differed from the data of {}", mark.node, opponents.join(" and "));
        return Err(RestoreAllError::PreviousDataDiffers { why: escape_control(&why) }.into());
    }

    // A repaired server has kept its name, but has a new member.
    let mut marks = known_backups::local_marks(&context.config, &context.data).await;
    marks.extend(context.agreement.marks());
    marks.retain(|mark| previous.servers.iter().any(|server| mark.is_about(&previous.cluster_id, &server.member_id)));
    Ok(marks.into_iter().map(|mark| mark.node).collect())
}

/// Finds the server with the newest data from before the restore, and returns the path of a local copy of its database.
/// Call this on a thread that may block.
///
/// # Errors
/// Fails unless a majority of the members at that time still have their data. If `without_quorum` is true, one server's
/// data is enough.
pub(super) async fn fetch_newest_previous_data(
    service: &RestoreService,
    operation: &str,
    without_quorum: bool,
    job: &JobControl,
) -> Result<PathBuf, AppError> {
    job.report("comparing the previous data", 0, 0);
    let VoteRecord { operation, participants, members, .. } = find_committed(service, operation).await?;

    let request = RestoreOperationRequest { operation: operation.clone() };
    let marked = marked_servers(&service.context, &operation).await?;
    let unless_marked = |node: &String, answer| {
        if !marked.contains(node) {
            return answer;
        }
        let why = format!("the data of {} differed from the data of a quorum", escape_control(node));
        Err(AppError::from(RestoreAllError::PreviousDataDiffers { why }))
    };

    let own = unless_marked(&service.context.config.node_name, retired_log_end(service, &operation).await);
    let answers = service.post_to_others(&participants, endpoints::RETIRED_DATA, &request).await?;
    let answers: Vec<_> = answers
        .into_iter()
        .map(|(node, answer)| (node.clone(), unless_marked(&node, answer.map_err(AppError::from))))
        .collect();

    let mut newest: (Option<LogPosition>, Option<&str>) = (own.as_ref().ok().and_then(|own| own.last_entry), None);
    // Some servers may have no previous data, because they are gone or have since rejoined as new members.
    let found = || answers.iter().filter_map(|(node, answer)| Some((node.as_str(), answer.as_ref().ok()?)));
    let needed = if without_quorum { 1 } else { quorum(members) };
    if found().count() + usize::from(own.is_ok()) < needed {
        own?;
        let failure = answers.iter().find_map(|(node, answer)| Some((node, answer.as_ref().err()?)));
        let (node, error) =
            failure.ok_or_else(|| RestoreAllError::NoDataFromBefore { operation: operation.clone() })?;
        let report = Box::new(error.to_report());
        return Err(RestoreAllError::NotPrepared { node: node.clone(), report }.into());
    }

    for (node, there) in found() {
        if there.last_entry > newest.0 {
            newest = (there.last_entry, Some(node));
        }
    }

    let there = newest.1.and_then(|node| Some((node, participants.get(node)?)));
    let Some((node, url)) = there else { return export(service, &operation, job).await };

    tracing::info!(node, "the newest previous data is on another server");
    let credentials = ControlCredentials::of_launcher(&service.context.data).await?;
    let mut connection = RemoteConnection::open(url, &credentials).await?;
    connection.stream(endpoints::EXPORT_RETIRED_DATA, &request, STALL_TIMEOUT, |_, _, _| {}).await?;
    fetch::copy_from(&service.context.data, url, &operation, UNDO_EXPORT_FILE, 0, job).await
}
