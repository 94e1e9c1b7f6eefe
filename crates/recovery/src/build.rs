//! Builds an etcd data directory from a snapshot or a database: a database with the new membership, a WAL and a Raft
//! snapshot.
//!
//! It does in one pass what etcdutl does in five (`etcdutl/snapshot`). One thread hashes the snapshot and another finds
//! the keys that are attached to leases, while a third copies the database, edits the copy and walks all of its pages.
//!
//! etcd could start from the database alone, but a joining member would then receive only the few entries in the WAL,
//! and none of the keys. Because the WAL starts after a Raft snapshot, a joining member receives the whole database.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use quorate_base::datadir::Datastore;
use quorate_base::durable::{DirError, DirHandle, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PathContext as _, WriteError};
use quorate_base::error::diagnostic;
use quorate_base::job::JobControl;
use quorate_base::version::EtcdVersion;
use quorate_base::{durable, faults};
use quorate_boltdb::database::{BoltDatabase, LengthCheck};
use quorate_boltdb::edit::{BoltEditor, EditError};
use quorate_boltdb::leases::LeaseTable;
use quorate_boltdb::membership::InitialMembership;
use quorate_boltdb::page::{DatabaseCorruption, NO_FREELIST, ReadError};
use quorate_boltdb::walk::CONTINUE;
use quorate_boltdb::{keyspace, raft_snapshot, wal};
use quorate_plan::restore as plan;
use quorate_plan::restore::RestoreRefusal;
use quorate_plan::revision::RevisionBump;
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::inspect::summary::DatabaseSummary;
pub use quorate_snapshot::leases::DroppedLeases;
use quorate_snapshot::leases::{length_check, read_leases};
use quorate_snapshot::verify::VerifyError;
use quorate_snapshot::{inspect, trailer};
use quorate_sql::datastore;
use quorate_sql::datastore::DatastoreError;

use crate::drop_history::drop_history;
pub use crate::expected_cluster::ExpectedCluster;
use crate::journal::fault_point;
use crate::source::SourceSnapshot;
pub use crate::stored_values::last_revision;

/// The number of bytes that are copied at a time, and between two progress reports.
const CHUNK_BYTES: usize = 4 << 20;

/// The disk space that a new data directory needs in addition to the database: one WAL segment, and room for the edits.
pub const EXTRA_BYTES: u64 = wal::SEGMENT_BYTES + (4 << 20);

/// Returns the version of etcd that wrote `snapshot`, or the oldest supported version if that is unknown.
pub fn etcd_version_of(snapshot: &SnapshotFile) -> Result<EtcdVersion, VerifyError> {
    let wrong = |error: EditError| match error {
        EditError::Read(error) => VerifyError::of(error, &snapshot.path, None),
        EditError::Write(error) => VerifyError::Read { path: snapshot.path.clone(), source: error.source },
    };
    let mut editor = BoltEditor::open(&snapshot.database).map_err(wrong)?;
    let before = OriginalDatabase::from_editor(&snapshot.database, &mut editor).map_err(wrong)?;
    Ok(before.written.unwrap_or(EtcdVersion::OLDEST))
}

/// Describes the data directory to build.
#[derive(Clone, Debug)]
pub struct DataDirSpec {
    /// The name of the member that will run on the data.
    pub name: String,
    /// The members of the new cluster.
    pub membership: InitialMembership,
    /// The version of etcd that will run on the data.
    pub target: EtcdVersion,
    /// The datastore whose format the result must have.
    pub datastore: Datastore,
    /// The amount by which to bump the revision. With 0, the revision stays the same.
    pub raise: u64,
    /// The newest revision that clients may have seen. The bump starts here if the database has an older revision, so
    /// that revisions never go backwards.
    pub above: i64,
    /// Whether to accept a snapshot that has no user keys.
    pub allow_empty: bool,
    /// Whether to keep the leases. Otherwise all leases and their keys are dropped, so that a client that held a lock
    /// at the time of the snapshot does not get it back.
    pub keeps_leases: bool,
}

/// Describes a newly built data directory, and how it differs from its source.
#[derive(Clone, Debug)]
pub struct BuiltDataDir {
    /// The revision of the source, before the bump.
    pub revision_before: i64,
    /// A summary of the new database.
    pub inspection: DatabaseSummary,
    /// The alarms that were active in the source and have been removed.
    pub cleared_alarms: Vec<String>,
    /// The size of the new database in bytes.
    pub size: u64,
    /// The number of members in the source.
    pub members_before: usize,
    pub dropped: DroppedLeases,
    /// A message for the operator, if a newer version of etcd wrote the source.
    pub note: Option<String>,
}

/// An error that occurs while building a data directory.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    Snapshot(#[from] VerifyError),
    #[error(transparent)]
    Refused(#[from] RestoreRefusal),
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The data cannot be converted to this server's datastore.
    #[error(transparent)]
    Datastore(#[from] DatastoreError),
    /// The new membership does not include this member's name.
    #[error("{0} is not in the member list")]
    NoSuchMember(String),
    #[error("{} has changed since it was verified", .0.display())]
    Changed(PathBuf),
    #[error("internal error: a worker thread of the restore panicked")]
    WorkerPanicked,
    #[error("the restore was cancelled")]
    Cancelled,
}

diagnostic! { BuildError [Snapshot, Refused, Write, Datastore] {
    Self::NoSuchMember(_) => InvalidMembership("add it to --initial-cluster"),
    Self::Changed(_) => DatabaseChanged("run the same command again"),
    Self::WorkerPanicked => InternalError("run the same command again"),
    Self::Cancelled => Cancelled("run the same command again"),
}}

/// Builds a data directory in `dir`, which must not exist yet, and verifies `snapshot` in the process. Everything is
/// durable when it returns. `progress` receives the number of bytes done and the total.
///
/// # Errors
/// If the snapshot is invalid or writing fails. The caller must then discard `dir`.
pub fn build(
    snapshot: &SnapshotFile,
    dir: &Path,
    spec: &DataDirSpec,
    control: &JobControl,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BuiltDataDir, BuildError> {
    create_directories(dir)?;
    let path = database_path(dir);
    let file = durable::create(&path, PRIVATE_FILE_MODE)?;

    let (hash, built) = std::thread::scope(|scope| {
        let hash = snapshot.trailer.map(|trailer| scope.spawn(move || matches_trailer(snapshot, trailer, control)));
        let leases = (!spec.keeps_leases).then(|| scope.spawn(|| read_leases(snapshot, control)));
        let built = copy_database(snapshot, &file, &path, control, progress).and_then(|()| {
            let found = |error| VerifyError::of(error, &snapshot.path, None);
            BoltDatabase::open(&file, snapshot.database_size, length_check(snapshot)).map_err(found)?;
            let leases = leases.map(|leases| leases.join().map_err(|_| BuildError::WorkerPanicked)).transpose()?;
            finish_data_dir(&file, dir, spec, leases.transpose().map_err(found)?, &snapshot.path)
        });
        (hash.map(std::thread::ScopedJoinHandle::join), built)
    });

    let hash_is_right = match hash {
        None => None,
        Some(Ok(Ok(is_right))) => Some(is_right),
        Some(Ok(Err(source))) => return Err(VerifyError::Read { path: snapshot.path.clone(), source }.into()),
        Some(Err(_)) => return Err(BuildError::WorkerPanicked),
    };
    if control.is_cancelled() {
        return Err(BuildError::Cancelled);
    }

    match built {
        Err(BuildError::Snapshot(VerifyError::Corrupt { path, finding, .. })) => {
            Err(VerifyError::Corrupt { path, finding, hash_is_right }.into())
        }
        Ok(_) if hash_is_right == Some(false) => {
            let finding =
                DatabaseCorruption::new(snapshot.database_size, "the trailing SHA-256 does not match the database");
            Err(VerifyError::Corrupt { path: snapshot.path.clone(), finding, hash_is_right: None }.into())
        }
        built => complete(built?, dir, spec, control, progress),
    }
}

/// Like [`build`], but does not hash a snapshot again that has been verified. A checksum of the new database confirms
/// that it has the verified contents. A temporary file becomes the new database, and is gone even if the build fails.
pub(crate) fn build_from_source(
    source: &SourceSnapshot,
    dir: &Path,
    spec: &DataDirSpec,
    control: &JobControl,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BuiltDataDir, BuildError> {
    let snapshot = &source.file;
    let Some(verified) = source.verified() else { return build(snapshot, dir, spec, control, progress) };
    let file = move_or_copy_database(source, &place(dir)?, control, progress)?;

    let changed = || BuildError::Changed(snapshot.path.clone());
    let found = |error| match error {
        ReadError::Damaged(_) => changed(),
        error => VerifyError::of(error, &snapshot.path, None).into(),
    };

    // An edit only appends pages, so the original tree can be read at the same time.
    let original = BoltDatabase::open(&file, snapshot.database_size, length_check(snapshot)).map_err(found)?;
    let (checksum, built) = std::thread::scope(|scope| {
        let checksum = scope.spawn(|| inspect::status_hash(&original));
        let leases = (!spec.keeps_leases).then(|| LeaseTable::read(&original, &|| control.flow())).transpose();
        let built = leases.map_err(found).and_then(|leases| finish_data_dir(&file, dir, spec, leases, &snapshot.path));
        (checksum.join(), built)
    });

    if checksum.map_err(|_| BuildError::WorkerPanicked)?.map_err(found)? != verified.inspection.status_hash {
        return Err(changed());
    }
    if control.is_cancelled() {
        return Err(BuildError::Cancelled);
    }

    complete(built?, dir, spec, control, progress)
}

/// Puts the database of `source` at `path`, without its trailer.
fn move_or_copy_database(
    source: &SourceSnapshot,
    path: &Path,
    control: &JobControl,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<File, BuildError> {
    let snapshot = &source.file;
    let is_linked = source.is_movable() && durable::link(&snapshot.database, path).is_ok();
    if source.is_temporary {
        // If the build fails, the edited download must not be taken as evidence that the bucket's object is corrupt.
        durable::remove_file(&snapshot.path)?;
    }
    if !is_linked {
        let file = durable::create(path, PRIVATE_FILE_MODE)?;
        return copy_database(snapshot, &file, path, control, progress).map(|()| file);
    }
    progress(0, 0);
    fault_point("copy", "build", path)?;
    let file = durable::open_read_write(path)?;
    durable::set_length(&file, path, snapshot.database_size)?;
    Ok(file)
}

/// Takes the steps that have to wait until the snapshot is known to be intact.
fn complete(
    mut built: BuiltDataDir,
    dir: &Path,
    spec: &DataDirSpec,
    control: &JobControl,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BuiltDataDir, BuildError> {
    // Count the dropped keys too, because a snapshot that contains only locks is not empty.
    plan::check_not_empty(built.inspection.keys + built.dropped.keys, spec.allow_empty)?;

    if spec.raise > 0
        && spec.datastore == Datastore::Etcd
        && let Some(compacted) = drop_history(&database_path(dir), &built.inspection, built.size, control, progress)?
    {
        built.inspection = compacted.summary;
        built.size = compacted.size;
    }
    if control.is_cancelled() {
        return Err(BuildError::Cancelled);
    }

    convert_datastore(dir, spec)?;
    Ok(built)
}

/// Builds a data directory around a stopped etcd's database, which must already be at the path that [`place`] returns.
/// It always keeps the leases.
pub fn build_in_place(dir: &Path, spec: &DataDirSpec) -> Result<BuiltDataDir, BuildError> {
    create_directories(dir)?;
    let path = database_path(dir);
    let file = durable::open_read_write(&path)?;
    let built = finish_data_dir(&file, dir, spec, None, &path)?;
    convert_datastore(dir, spec)?;
    Ok(built)
}

/// Converts the etcd data directory that was just built, if the server uses another datastore.
fn convert_datastore(dir: &Path, spec: &DataDirSpec) -> Result<(), BuildError> {
    if spec.datastore == Datastore::Etcd {
        return Ok(());
    }
    fault_point("convert", "build", dir)?;
    Ok(datastore::convert_to_sqlite(&dir.join("member"), &spec.membership, &spec.name)?)
}

/// Creates the subdirectories of a data directory, and returns the path at which [`build_in_place`] expects the
/// database.
pub fn place(dir: &Path) -> Result<PathBuf, WriteError> {
    create_directories(dir)?;
    Ok(database_path(dir))
}

/// Moves the database from the data directory `from` to `dir`. etcd may have run on `from` as another user, so the
/// database must be a regular file that belongs to that user.
pub fn take_database(from: &DirHandle, dir: &DirHandle) -> Result<(), DirError> {
    faults::point("restore::adopt").on("move the database from", from.path())?;
    create_directories(&dir.proc_path())?;
    let snap = |dir: &DirHandle| {
        let missing = || DirError::Missing(dir.path().join("member/snap"));
        dir.open_nested(&["member", "snap"])?.ok_or_else(missing)
    };
    let from = snap(from)?;
    let to = snap(dir)?;
    from.rename(DATABASE_FILE, &to, DATABASE_FILE)?;
    // Check the file after the move, when no other user can replace it any more.
    let missing = || DirError::Replaced(to.path().join(DATABASE_FILE));
    let found = to.stat(DATABASE_FILE)?.ok_or_else(missing)?;
    from.check_file(&to.path().join(DATABASE_FILE), &found)
}

const DATABASE_FILE: &str = "db";

fn database_path(dir: &Path) -> PathBuf {
    dir.join("member").join("snap").join(DATABASE_FILE)
}

fn create_directories(dir: &Path) -> Result<(), WriteError> {
    for dir in [dir.to_path_buf(), dir.join("member"), dir.join("member/snap"), dir.join("member/wal")] {
        durable::create_dir(&dir, PRIVATE_DIR_MODE)?;
    }
    Ok(())
}

fn matches_trailer(snapshot: &SnapshotFile, trailer: [u8; 32], control: &JobControl) -> io::Result<bool> {
    let mut context = Context::new(&SHA256);
    trailer::feed(&mut context, &snapshot.database, snapshot.database_size, |_| !control.is_cancelled())?;
    Ok(context.finish().as_ref() == trailer)
}

fn copy_database(
    snapshot: &SnapshotFile,
    file: &File,
    path: &Path,
    control: &JobControl,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), BuildError> {
    fault_point("copy", "build", path)?;
    let size = snapshot.database_size;
    durable::preallocate(file, size).map_err(|source| WriteError {
        act: "preallocate",
        path: path.to_path_buf(),
        source,
    })?;

    let mut at = 0;
    while at < size {
        if control.is_cancelled() {
            return Err(BuildError::Cancelled);
        }

        let wanted = usize::try_from(size - at).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        match durable::copy_range(&snapshot.database, file, at, wanted) {
            Ok(0) => {
                let finding = DatabaseCorruption::new(at, "the file is truncated");
                return Err(VerifyError::Corrupt { path: snapshot.path.clone(), finding, hash_is_right: None }.into());
            }
            Ok(count) => {
                // Otherwise, the disk would be idle until the copy is complete.
                durable::write_back(file, at..at + count as u64, 0..0);
                at += count as u64;
            }
            Err(source) => {
                return Err(WriteError { act: "copy the snapshot to", path: path.to_path_buf(), source }.into());
            }
        }
        progress(at, size);
    }

    Ok(())
}

/// Edits and inspects the database, writes the WAL and the Raft snapshot, and syncs everything. `origin` is the path to
/// show in error messages.
fn finish_data_dir(
    file: &File,
    dir: &Path,
    spec: &DataDirSpec,
    leases: Option<LeaseTable>,
    origin: &Path,
) -> Result<BuiltDataDir, BuildError> {
    let path = database_path(dir);
    // Start syncing early, so that writeback overlaps with the inspection.
    std::thread::scope(|scope| {
        let early = scope.spawn(|| durable::sync(file, &path));
        let dropped = leases.as_ref().map_or_default(DroppedLeases::from_table);
        let edited = edit_database(file, &path, spec, leases, origin)?;
        let (inspection, size) = inspect_and_repair(file, &path, origin)?;
        early.join().map_err(|_| BuildError::WorkerPanicked)??;
        fault_point("edited", "build", &path)?;
        write_raft_files(dir, spec)?;
        durable::sync(file, &path)?;
        durable::sync_dirs(&[&dir.join("member/snap"), &dir.join("member/wal"), &dir.join("member"), dir])?;
        fault_point("built", "build", dir)?;
        let EditSummary { revision_before, cleared_alarms, members_before, note } = edited;
        Ok(BuiltDataDir { revision_before, inspection, cleared_alarms, size, members_before, dropped, note })
    })
}

/// Inspects the database, and returns its summary and its size. It also repairs the branch pages with a single child
/// that quorate 0.2.0 could write into a snapshot of an SQL datastore.
pub(crate) fn inspect_and_repair(
    file: &File,
    path: &Path,
    origin: &Path,
) -> Result<(DatabaseSummary, u64), BuildError> {
    let inspect = || {
        let size = file.metadata().map_err(|source| VerifyError::Read { path: path.to_path_buf(), source })?.len();
        let inspection = inspect::inspect(file, size, LengthCheck::Exact, &mut |_, _| CONTINUE);
        Ok::<_, BuildError>((inspection.map_err(|error| VerifyError::of(error, origin, None))?, size))
    };
    let (inspection, size) = inspect()?;
    if !inspection.needs_repair() {
        return Ok((inspection, size));
    }
    BoltEditor::open(file)
        .and_then(|editor| editor.repair_branches(path))
        .map_err(|error| edit_failure(error, origin))?;
    inspect()
}

pub(crate) fn edit_failure(error: EditError, origin: &Path) -> BuildError {
    match error {
        EditError::Read(error) => BuildError::Snapshot(VerifyError::of(error, origin, None)),
        EditError::Write(error) => BuildError::Write(error),
    }
}

struct EditSummary {
    revision_before: i64,
    cleared_alarms: Vec<String>,
    members_before: usize,
    note: Option<String>,
}

/// Rewrites the database for the new cluster. It sets the members, the consistent index and the fields for the target
/// version, clears the alarms, bumps the revision, and drops `leases`.
fn edit_database(
    file: &File,
    path: &Path,
    spec: &DataDirSpec,
    leases: Option<LeaseTable>,
    origin: &Path,
) -> Result<EditSummary, BuildError> {
    let found = |error: EditError| edit_failure(error, origin);
    let unread = |error: ReadError| found(error.into());
    let mut editor = BoltEditor::open(file).map_err(found)?;
    let before = OriginalDatabase::from_editor(file, &mut editor).map_err(found)?;
    let note = before.written.map(|written| plan::check_target(written, spec.target)).transpose()?.flatten();

    if editor.meta().freelist != NO_FREELIST {
        // Validate the freelist now, because the editor discards it and the later inspection cannot check it.
        BoltDatabase::open_newest(file).and_then(|database| database.reachable_pages()).map_err(unread)?;
    }

    let members = editor.bucket(b"members").map_err(found)?;
    let members_before = members.len();
    members.clear();
    for member in &spec.membership.members {
        members.insert(member.key().into_bytes(), member.json().into_bytes());
    }
    editor.bucket(b"members_removed").map_err(found)?.clear();

    let alarms = editor.bucket(b"alarm").map_err(found)?;
    // Each member can raise the same alarm.
    let mut cleared_alarms = Vec::new();
    for name in alarms.keys().filter_map(|key| inspect::alarm_name(key)) {
        if !cleared_alarms.contains(&name) {
            cleared_alarms.push(name);
        }
    }
    alarms.clear();

    let meta = editor.bucket(b"meta").map_err(found)?;
    meta.insert(b"consistent_index".to_vec(), spec.membership.count().to_be_bytes().to_vec());
    if spec.target.minor >= 5 {
        meta.insert(b"term".to_vec(), raft_snapshot::INITIAL_TERM.to_be_bytes().to_vec());
        meta.insert(b"confState".to_vec(), spec.membership.conf_state_json().into_bytes());
    } else {
        meta.remove(&b"term"[..]);
        meta.remove(&b"confState"[..]);
    }

    if spec.target.minor < 6 {
        meta.remove(&b"storageVersion"[..]);
    } else if before.storage.is_some_and(|storage| storage.minor > spec.target.minor) {
        // The storage format has not changed since 3.6, but etcd rejects a storage version that is newer than its own.
        meta.insert(b"storageVersion".to_vec(), format!("{}.0", spec.target.minor_text()).into_bytes());
    }

    let bump = RevisionBump { by: spec.raise, above: spec.above };
    bump_and_drop_leases(&mut editor, before.revision, bump, leases, origin)?;

    let cluster = editor.bucket(b"cluster").map_err(found)?;
    if before.cluster.is_some_and(|agreed| (agreed.major, agreed.minor) > (spec.target.major, spec.target.minor)) {
        let version = EtcdVersion::new(spec.target.major, spec.target.minor, 0);
        cluster.insert(b"clusterVersion".to_vec(), version.to_string().into_bytes());
    }

    editor.write(path).map_err(found)?;
    Ok(EditSummary { revision_before: before.revision, cleared_alarms, members_before, note })
}

/// Raises the revision of a database that is at `revision`, and drops `leases`. `origin` is the path to show in errors.
pub(crate) fn bump_and_drop_leases(
    editor: &mut BoltEditor<'_>,
    revision: i64,
    bump: RevisionBump,
    leases: Option<LeaseTable>,
    origin: &Path,
) -> Result<(), BuildError> {
    let found = |error: EditError| edit_failure(error, origin);
    let above = if bump.by > 0 { bump.above } else { 0 };
    let raised = plan::bumped(revision.max(above), bump.by)?;

    let mark = (bump.by > 0).then(|| keyspace::revision_key(raised).to_vec());
    if let Some(mark) = &mark {
        // etcd finishes this compaction at startup, which makes all older revisions unavailable.
        editor.bucket(b"meta").map_err(found)?.insert(b"scheduledCompactRev".to_vec(), mark.clone());
    }

    // Drop the leases as if they had expired, so that a watcher that resumes after the compaction sees their keys being
    // deleted.
    if leases.is_some() {
        editor.clear(b"lease");
    }
    let leases = leases.unwrap_or_default();
    plan::bumped(raised, leases.revisions())?;

    let records = mark.map(|mark| (mark, Vec::new())).into_iter().chain(leases.deletions(raised));
    editor.append(b"key", records).map_err(found)
}

/// The revision and versions of a database before it is edited.
struct OriginalDatabase {
    revision: i64,
    /// The version of etcd that wrote the database, if it is known.
    written: Option<EtcdVersion>,
    storage: Option<EtcdVersion>,
    cluster: Option<EtcdVersion>,
}

impl OriginalDatabase {
    fn from_editor(file: &File, editor: &mut BoltEditor<'_>) -> Result<Self, EditError> {
        let version =
            |text: Option<&Vec<u8>>| text.and_then(|text| std::str::from_utf8(text).ok()?.parse::<EtcdVersion>().ok());
        let cluster = version(editor.bucket(b"cluster")?.get(&b"clusterVersion"[..]));
        let meta = editor.bucket(b"meta")?;
        let compacted = [&b"scheduledCompactRev"[..], b"finishedCompactRev"]
            .iter()
            .filter_map(|mark| meta.get(*mark))
            .filter_map(|value| keyspace::revision(value).ok())
            .map(|(revision, _)| revision.main)
            .max();
        // etcd records the storage version from 3.6 on, and the term from 3.5 on (see
        // `schema.UnsafeDetectSchemaVersion`).
        let term = meta.get(&b"term"[..]).is_some_and(|term| term.iter().any(|byte| *byte != 0));
        let storage = version(meta.get(&b"storageVersion"[..])).or(term.then_some(EtcdVersion::new(3, 5, 0)));
        let last = last_revision(file)?;
        Ok(Self { revision: last.max(compacted.unwrap_or(1)), written: storage.max(cluster), storage, cluster })
    }
}

/// Writes the first WAL segment, the Raft snapshot and the file that holds the member's name.
fn write_raft_files(dir: &Path, spec: &DataDirSpec) -> Result<(), BuildError> {
    let us = spec.membership.named(&spec.name);
    let us = us.ok_or_else(|| BuildError::NoSuchMember(spec.name.clone()))?;
    let log = wal::new_log(us.id, &spec.membership);
    durable::write_stream(&dir.join("member/wal").join(wal::FIRST_SEGMENT_NAME), PRIVATE_FILE_MODE, |file| {
        use io::Write as _;
        durable::preallocate(file, wal::SEGMENT_BYTES)?;
        file.write_all(&log)?;
        file.set_len(wal::SEGMENT_BYTES)
    })?;
    let name = raft_snapshot::file_name(&spec.membership);
    durable::write_file(
        &dir.join("member/snap").join(name),
        &raft_snapshot::encode(&spec.membership),
        PRIVATE_FILE_MODE,
    )?;
    Ok(durable::write_file(&dir.join("name"), spec.name.as_bytes(), PRIVATE_FILE_MODE)?)
}

/// The names under which these items were released.
#[doc(hidden)]
pub use self::BuiltDataDir as Built;
