//! Finds problems with etcd's open files, and with the disks that hold the data and the snapshots.

use std::path::Path;

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, ErrorCode, ServiceVerb};
use quorate_base::host::disk::DiskUsage;
use quorate_base::shell;

use crate::command::advise;
use crate::condition::{HealthCondition, HealthProblem, problem};
use crate::disk_space::{ObservedDisk, space_problem};
use crate::health::facts::{FilePresence, RescueSnapshot, ServerFacts, StorageFacts, WatchedDisk};

/// How much the free space of one file system may change between two consecutive samples.
const MAX_SAMPLE_DRIFT_BYTES: u64 = 64 << 20;

/// Reports a database or WAL that was deleted, moved or replaced while etcd is running.
pub(super) fn file_problems(seen: &ServerFacts) -> Vec<HealthProblem> {
    let member = seen.etcd_dir.join("member");
    let database = &seen.storage.database;
    let log = &seen.storage.log;
    let [of_database, of_log] = seen.storage.places.clone();
    let named = if database == log {
        vec![([ErrorCode::DataMissing, ErrorCode::DataMoved, ErrorCode::DataReplaced], "data", member, database)]
    } else {
        vec![
            (
                [ErrorCode::DatabaseMissing, ErrorCode::DatabaseMoved, ErrorCode::DatabaseReplaced],
                "database",
                of_database,
                database,
            ),
            ([ErrorCode::LogMissing, ErrorCode::LogMoved, ErrorCode::LogReplaced], "write-ahead log", of_log, log),
        ]
    };

    let rescue = rescue_step(seen);
    let lost = if seen.shares_database {
        "no data is lost, because it is only a copy of the shared database"
    } else if seen.others_serve {
        "this server's copy will be lost when etcd stops, but the other servers have the data"
    } else {
        "all data will be lost when etcd stops"
    };

    let mut problems = Vec::new();
    for ([missing, moved, replaced], what, path, presence) in named {
        let path = path.display().to_string();
        let (code, message) = match presence {
            FilePresence::Unknown | FilePresence::Present => continue,
            FilePresence::Missing => (
                missing,
                format!(
                    "etcd's {what} {path} is gone (it was deleted, or its disk was unmounted while etcd was \
                     running): {lost}"
                ),
            ),
            FilePresence::Moved { from, to } => (
                moved,
                format!(
                    "etcd's {what} {} was moved to {} while etcd was running, and etcd cannot restart without it",
                    from.display(),
                    to.display()
                ),
            ),
            FilePresence::Replaced => (
                replaced,
                format!(
                    "etcd's {what} {path} was replaced by another file while etcd was running, so new writes will be \
                     lost when etcd stops"
                ),
            ),
        };

        let next = match presence {
            FilePresence::Moved { from, to } => {
                let above = shell::quote_path(from.parent().unwrap_or(Path::new("/")));
                format!("move it back: mkdir -p {above} && mv {} {}", shell::quote_path(to), shell::quote_path(from))
                    .into()
            }
            _ => rescue.clone(),
        };
        problems.push(problem(HealthCondition::Unhealthy, code, message, next));
    }

    problems
}

/// Returns the advice for a server whose files are gone while etcd still has them open.
fn rescue_step(seen: &ServerFacts) -> Advice {
    let restart = AdvisedAction::service(ServiceVerb::Restart).when(ActionCondition::DataLost);
    match &seen.rescued {
        _ if seen.shares_database => advise(
            "check that the data disk is mounted. The shared database has all the data, so restart this server to \
             fetch a new copy",
            restart,
        ),
        _ if seen.others_serve => advise(
            "check that the data disk is mounted. The other servers have the data, so restart this server to copy it \
             from them",
            restart,
        ),
        None => advise(
            "do not stop the server: etcd still has the data open, but will exit within 30 s. Save a snapshot to \
             another disk now",
            AdvisedAction::with_flags(
                &["etcd-snapshot", "save"],
                &seen.invocation.common,
                &["--wait", "--dir=/var/tmp"],
            ),
        ),
        Some(RescueSnapshot { snapshot, revision }) => {
            let path = format!("--cluster-reset-restore-path={}", snapshot.display());
            let restore = seen.invocation.server_action(&["--cluster-reset", &path]).while_stopped();
            let text = format!(
                "the data was saved up to revision {revision}, and etcd has rejected writes since then. Restore that \
                 snapshot: {restore}"
            );
            Advice::new(text, restore.actions)
        }
    }
}

/// Reports data and snapshot disks that are unresponsive, read-only or running out of space.
pub(super) fn disk_problems(seen: &ServerFacts) -> Vec<HealthProblem> {
    let storage = &seen.storage;
    let mut problems = Vec::new();
    if let Some(waited) = storage.unanswered {
        problems.push(problem(
            HealthCondition::Unhealthy,
            ErrorCode::DiskNotAnswering,
            format!("the disk that holds {} has not responded for {} s", seen.data_dir.display(), waited.as_secs()),
            "check whether a network file system or device has disappeared: dmesg | tail".to_owned(),
        ));
        return problems;
    }

    if let Some(waited) = storage.snapshots_unanswered {
        problems.push(problem(
            HealthCondition::Degraded,
            ErrorCode::SnapshotsUnlisted,
            format!("the file system that holds the snapshots has not responded for {} s", waited.as_secs()),
            "if it is a network share, check its file server. All backups, including uploads, are blocked until it \
             responds, but etcd is not affected"
                .to_owned(),
        ));
    }

    let usage = |disk: &Option<WatchedDisk>| disk.as_ref().and_then(|disk| disk.usage);
    let of_data = usage(&storage.data_disk);
    let of_snapshots = usage(&storage.snapshot_disk);
    if let (Some(disk), Some(usage)) = (&storage.data_disk, of_data) {
        let contents = seen.data_contents.as_ref();
        let last_words = seen.last_words;
        let disk = ObservedDisk { path: &disk.path, usage, has_data: true, contents, last_words };
        problems.extend(space_problem(disk, &seen.invocation));
    }

    // If the data and the snapshots share a disk, report it only once.
    let is_shared = of_data.zip(of_snapshots).is_some_and(|(data, other)| is_same_file_system(data, other));
    if !is_shared && let (Some(disk), Some(usage)) = (&storage.snapshot_disk, of_snapshots) {
        let contents = seen.snapshot_contents.as_ref();
        let disk = ObservedDisk { path: &disk.path, usage, has_data: false, contents, last_words: None };
        problems.extend(space_problem(disk, &seen.invocation));
    }

    problems
}

/// Returns true if `code` is a problem with etcd's open files, which can only be observed while etcd is running.
#[must_use]
pub const fn is_of_open_files(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::DataMissing
            | ErrorCode::DataMoved
            | ErrorCode::DataReplaced
            | ErrorCode::DatabaseMissing
            | ErrorCode::DatabaseMoved
            | ErrorCode::DatabaseReplaced
            | ErrorCode::LogMissing
            | ErrorCode::LogMoved
            | ErrorCode::LogReplaced
    )
}

/// Returns true if a problem with etcd's files or their disk prevents etcd from running until it is fixed.
#[must_use]
pub fn stops_etcd(storage: &StorageFacts) -> bool {
    let seen = ServerFacts { storage: storage.clone(), ..ServerFacts::default() };
    file_problems(&seen)
        .into_iter()
        .chain(disk_problems(&seen))
        .any(|problem| problem.condition == HealthCondition::Unhealthy)
}

/// Returns true if two samples taken at about the same time appear to describe the same file system.
fn is_same_file_system(one: DiskUsage, other: DiskUsage) -> bool {
    (one.size, one.is_read_only) == (other.size, other.is_read_only)
        && one.free.abs_diff(other.free) < MAX_SAMPLE_DRIFT_BYTES
}
