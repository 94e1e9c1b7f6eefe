//! The released signatures of `quorate::recovery`.

mod build {
    use std::fs::File;
    use std::path::{Path, PathBuf};

    use quorate::boltdb::membership::{Membership, MembershipError};
    use quorate::boltdb::page::ReadError;
    use quorate::datadir::Datastore;
    use quorate::job::JobControl;
    use quorate::plan::restore::RestoreRefusal;
    use quorate::recovery::build::*;
    use quorate::snapshot::file::SnapshotFile;
    use quorate::snapshot::inspect::marks::Inspection;
    use quorate::snapshot::verify::VerifyError;
    use quorate::version::Version;

    released! { struct DataDirSpec { name: String, membership: Membership, target: Version, datastore: Datastore,
        raise: u64, above: i64, allow_empty: bool, keeps_leases: bool } }
    released! { struct DroppedLeases { leases: u64, keys: u64 } }
    released! { struct Built { revision_before: i64, inspection: Inspection, cleared_alarms: Vec<String>, size: u64,
        members_before: usize, dropped: DroppedLeases, note: Option<String> } }
    released! { enum BuildError::Snapshot { 0: VerifyError } }
    released! { enum BuildError::Refused { 0: RestoreRefusal } }
    released! { enum BuildError::Write { 0: _ } }
    released! { enum BuildError::Datastore { 0: _ } }
    released! { enum BuildError::NoSuchMember { 0: String } }
    released! { struct ExpectedCluster { own_name: String, members: Vec<_>, token: String } }
    released! { fn etcd_version_of(snapshot: &SnapshotFile) -> Result<Version, VerifyError> }
    released! { fn build(snapshot: &SnapshotFile, dir: &Path, spec: &DataDirSpec, control: &JobControl,
        progress: &mut dyn FnMut(u64, u64)) -> Result<Built, BuildError> }
    released! { fn build_in_place(dir: &Path, spec: &DataDirSpec) -> Result<Built, BuildError> }
    released! { fn place(dir: &Path) -> Result<PathBuf, _> }
    released! { fn last_revision(database: &File) -> Result<i64, ReadError> }
    released! { fn DroppedLeases::find(snapshot: &SnapshotFile, control: &JobControl) -> Result<DroppedLeases,
        VerifyError> }
    released! { fn DroppedLeases::note(this: DroppedLeases) -> Option<String> }
    released! { fn ExpectedCluster::alone(own_name: String, peer_url: String, token: String) -> ExpectedCluster }
    released! { fn ExpectedCluster::control_url(this: &ExpectedCluster, name: &str) -> Option<String> }
    released! { fn ExpectedCluster::membership(this: &ExpectedCluster) -> Result<Membership, MembershipError> }
}

mod drill {
    use std::path::{Path, PathBuf};
    use std::time::Duration;

    use quorate::boltdb::membership::MembershipError;
    use quorate::config::Config;
    use quorate::datadir::DataDirError;
    use quorate::job::JobControl;
    use quorate::recovery::build::BuildError;
    use quorate::recovery::drill::*;
    use quorate::recovery::gate::GateError;
    use quorate::recovery::isolated_etcd::IsolatedProgram;
    use quorate::snapshot::file::OpenError;
    use quorate::snapshot::manifest::Manifest;
    use quorate::snapshot::verify::VerifyError;
    use quorate::version::Version;

    released! { enum DrillError::Open { 0: OpenError } }
    released! { enum DrillError::Verify { 0: VerifyError } }
    released! { enum DrillError::Space { needed: u64, free: u64, dir: PathBuf } }
    released! { enum DrillError::Build { 0: BuildError } }
    released! { enum DrillError::Gate { 0: GateError } }
    released! { enum DrillError::Mismatch { what: &'static str, found: String, expected: String } }
    released! { enum DrillError::Place { 0: DataDirError } }
    released! { enum DrillError::Held { 0: _ } }
    released! { enum DrillError::Write { 0: _ } }
    released! { enum DrillError::Member { 0: MembershipError } }
    released! { enum DrillError::System { 0: std::io::Error } }
    released! { struct Drill { config: &Config, program: &IsolatedProgram, dir: &Path, skip_hash: bool } }
    released! { struct Passed { etcd: Version, revision: i64, keys: u64, hash_kv: u32, healthy_after: Duration,
        took: Duration } }
    released! { fn DrillError::is_cancelled(this: &DrillError) -> bool }
    released! { async fn Drill::run(this: &Drill<'_>, path: &Path, manifest: Option<&Manifest>, control: &JobControl,
        progress: impl FnMut(u64, u64) + Send + 'static) -> Result<Passed, DrillError> }
}

mod error {
    use std::path::PathBuf;

    use quorate::boltdb::membership::MembershipError;
    use quorate::error::ErrorReport;
    use quorate::plan::command::Invocation;
    use quorate::plan::start::KnownSnapshot;
    use quorate::recovery::error::*;

    released! { enum ResetError::NoData { etcd: PathBuf, invocation: Box<Invocation>,
        newest: Option<Box<KnownSnapshot>>, others: Vec<String> } }
    released! { enum ResetError::MissingWal { 0: PathBuf } }
    released! { enum ResetError::NoEarlierData { 0: PathBuf } }
    released! { enum ResetError::UnknownData { wanted: String, dir: PathBuf, commands: Vec<String> } }
    released! { enum ResetError::Space { needed: u64, free: u64, dir: PathBuf } }
    released! { enum ResetError::Membership { 0: MembershipError } }
    released! { enum ResetError::Untouched { act: &'static str, why: ErrorReport } }
    released! { enum ResetError::RolledBack { act: &'static str, why: ErrorReport } }
    released! { enum ResetError::NotRolledBack { act: &'static str, why: String, source: ErrorReport } }
    released! { enum ResetError::NotRecorded { act: &'static str, source: ErrorReport } }
}

mod gate {
    use std::time::Duration;

    use quorate::etcd::client::{ClientError, Expected, MemberFacts};
    use quorate::job::JobControl;
    use quorate::recovery::build::ExpectedCluster;
    use quorate::recovery::gate::*;
    use quorate::recovery::isolated_etcd::{IsolatedEtcd, IsolatedEtcdError, IsolatedProgram};
    use quorate::recovery::journal::ExpectedData;

    released! { enum GateError::IsolatedEtcd { 0: IsolatedEtcdError } }
    released! { enum GateError::Mismatch { what: &'static str, found: String, expected: String } }
    released! { enum GateError::Client { act: &'static str, source: ClientError } }
    released! { enum GateError::System { 0: std::io::Error } }
    released! { struct GateInput { own: Expected, expected: &ExpectedCluster, data: Option<&ExpectedData>, size: u64 } }
    released! { struct GateReport { member: MemberFacts, took: Duration, revision: i64 } }
    released! { async fn verify(isolated_etcd: &IsolatedEtcd<'_>, program: &IsolatedProgram, input: &GateInput<'_>,
        control: &JobControl) -> Result<GateReport, GateError> }
}

mod journal {
    use std::path::PathBuf;

    use quorate::datadir::DataDir;
    use quorate::plan::restore::JournalPhase;
    use quorate::recovery::journal::*;
    use quorate::snapshot::inspect::marks::Inspection;

    released! { struct ExpectedData { revision: i64, keys: u64, hash_kv: u32, size: u64 } }
    released! { struct Journal { version: u32, kind: OperationKind, operation: Option<String>, phase: JournalPhase,
        started: String, current: PathBuf, staged: PathBuf, old: Option<PathBuf>, work: PathBuf, before: Option<_>,
        after: _, expected: Option<ExpectedData> } }
    released! { struct RecoveryPaths { current: PathBuf, staged: PathBuf, old: Option<PathBuf>, work: PathBuf } }
    released! { fn OperationKind::word(this: OperationKind) -> &'static str }
    released! { fn ExpectedData::of(inspection: &Inspection, size: u64) -> ExpectedData }
    released! { fn Journal::read(data: &DataDir) -> Result<Option<Journal>, JournalUnreadable> }
    released! { fn Journal::write(this: &Journal, data: &DataDir) -> Result<(), _> }
}

mod report {
    use std::path::PathBuf;

    use quorate::config::Datastore;
    use quorate::recovery::build::DroppedLeases;
    use quorate::recovery::journal::OperationKind;
    use quorate::recovery::report::*;

    released! { struct ResetOptions { undo: bool, undo_to: Option<String>, migrate_to: Option<Datastore>, rejoin: bool,
        dry_run: bool, skip_hash: bool, allow_empty: bool, keep_leases: bool, no_pre_restore_snapshot: bool,
        new_identity: bool, force: bool, keeps_identity: bool } }
    released! { struct RecoveryReport { kind: Option<OperationKind>, datastore: Datastore, from: Option<PathBuf>,
        old: Option<PathBuf>, pre_restore_snapshot: Option<PathBuf>, size: u64, revision: Option<(i64, i64)>,
        keys: Option<u64>, members_before: usize, cleared_alarms: Vec<String>, dropped: DroppedLeases,
        space: Option<(u64, u64)>, has_new_cas: bool, needed_etcd: Option<String>, is_verified: bool,
        notes: Vec<String>, silent: Vec<String>, returns_to: Option<String>, serving: Vec<String>, is_rejoin: bool,
        invocation: quorate::plan::command::Invocation } }
    released! { fn ResetOptions::flags(this: &ResetOptions) -> String }
}

mod retired {
    use std::path::{Path, PathBuf};

    use quorate::datadir::DataDir;
    use quorate::error::AppError;
    use quorate::plan::command::Invocation;
    use quorate::plan::restore::RetiredReason;
    use quorate::recovery::retired::*;
    use quorate::recovery::workspace::{RecoveryDirs, RetiredHandle};

    released! { struct RetiredData { path: PathBuf, second: u64, bytes: u64, missing: Option<MissingWrites>,
        reason: Option<RetiredReason>, operation: Option<String>, revision: Option<i64>, undo: String } }
    released! { struct RetiredNote { reason: Option<RetiredReason>, operation: Option<String>,
        compared_with: Option<String> } }
    released! { struct MissingWrites { writes: u64 } }
    released! { fn keep(place: &RecoveryDirs, missing: MissingWrites) -> Result<(), _> }
    released! { fn unmark_data_in_use(data: &DataDir) -> Result<(), _> }
    released! { fn compare(data: &DataDir) -> Result<Vec<(PathBuf, MissingWrites)>, AppError> }
    released! { fn list(data: &DataDir) -> Vec<RetiredData> }
    released! { fn is_in_use(data: &DataDir) -> bool }
    released! { fn named(data: &DataDir, path: &Path) -> Option<PathBuf> }
    released! { fn find(data: &DataDir, wanted: Option<&str>) -> Result<Option<(RetiredData, RetiredHandle)>, _> }
    released! { fn delete_oldest(data: &DataDir, keep: usize) -> Result<Vec<RetiredData>, _> }
    released! { fn RetiredData::command(this: &RetiredData, invocation: &Invocation) -> Option<String> }
}

mod swap {
    use std::path::PathBuf;

    use quorate::datadir::{DataDir, DataDirError};
    use quorate::recovery::journal::{Journal, JournalUnreadable};
    use quorate::recovery::swap::*;

    released! { enum SwapError::Write { 0: _ } }
    released! { enum SwapError::Held { 0: _ } }
    released! { enum SwapError::Place { 0: DataDirError } }
    released! { enum SwapError::Journal { 0: JournalUnreadable } }
    released! { enum SwapError::Record { 0: _ } }
    released! { enum SwapError::PathInTheWay { path: PathBuf, act: &'static str } }
    released! { fn swap_in(data: &DataDir, journal: &Journal) -> Result<(), SwapError> }
    released! { fn clean_up(data: &DataDir) -> Result<(), SwapError> }
}

mod workspace {
    use std::ffi::{OsStr, OsString};
    use std::path::{Path, PathBuf};

    use quorate::datadir::{DataDir, DataDirError};
    use quorate::recovery::journal::{Journal, RecoveryPaths};
    use quorate::recovery::workspace::*;

    released! { struct RecoveryDirs { dir: _, name: OsString, is_inside: bool } }
    released! { struct Work { dir: _ } }
    released! { struct RetiredHandle { dir: _ } }
    released! { fn staged(data: &DataDir, journal: &Journal) -> Result<Option<_>, _> }
    released! { fn old(data: &DataDir, journal: &Journal) -> Result<Option<_>, _> }
    released! { fn check_in_place(data: &DataDir, expected: (u64, u64)) -> Result<(), _> }
    released! { fn RecoveryDirs::of(data: &DataDir) -> Result<Option<RecoveryDirs>, _> }
    released! { fn RecoveryDirs::path(this: &RecoveryDirs) -> &Path }
    released! { fn RecoveryDirs::aside(this: &RecoveryDirs) -> &'static str }
    released! { fn RecoveryDirs::retire(this: &RecoveryDirs, now: u64) -> Result<Option<PathBuf>, _> }
    released! { fn RecoveryDirs::has_work(this: &RecoveryDirs) -> Result<bool, _> }
    released! { fn RecoveryDirs::remove_work(this: &RecoveryDirs) -> Result<(), _> }
    released! { fn RecoveryDirs::clear(this: &RecoveryDirs, data: &DataDir) -> Result<Work, DataDirError> }
    released! { fn Work::through(this: &Work, name: &str) -> PathBuf }
    released! { fn Work::path(this: &Work, name: &str) -> PathBuf }
    released! { fn Work::names(this: &Work) -> (String, String) }
    released! { fn Work::enter(this: &Work, names: &[&str]) -> Result<_, _> }
    released! { fn RecoveryPaths::of(data: &DataDir, now: u64) -> Result<RecoveryPaths, _> }
    released! { fn RetiredHandle::of(place: &RecoveryDirs, name: &OsStr) -> Result<Option<RetiredHandle>, _> }
    released! { fn RetiredHandle::member(this: &RetiredHandle) -> Result<_, _> }
}
