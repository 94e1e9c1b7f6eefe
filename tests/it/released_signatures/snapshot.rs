//! The released signatures of `quorate::snapshot`.

mod browse {
    use std::collections::BTreeMap;

    use quorate::boltdb::page::ReadError;
    use quorate::boltdb::walk::Flow;
    use quorate::snapshot::browse::*;
    use quorate::snapshot::file::SnapshotFile;

    released! { struct Value { create_revision: i64, mod_revision: i64, version: i64, lease: i64, length: u64,
        content: Content } }
    released! { enum Content::Digest { 0: [u8; 32] } }
    released! { enum Content::Value { 0: Vec<u8> } }
    released! { enum BrowseError::Read { 0: ReadError } }
    released! { enum BrowseError::Future { wanted: i64, newest: i64 } }
    released! { enum BrowseError::Compacted { wanted: i64, compacted: i64 } }
    released! { enum KeyEvent::Put { 0: Value } }
    released! { enum KeyEvent::Deleted { 0: i64 } }
    released! { fn list_keys(snapshot: &SnapshotFile, prefix: &[u8], revision: Option<i64>, wanted: Wanted)
        -> Result<BTreeMap<Vec<u8>, Value>, BrowseError> }
    released! { fn each_value(snapshot: &SnapshotFile, keys: &BTreeMap<Vec<u8>, Value>, see: impl FnMut(&[u8], &[u8])
        -> Flow) -> Result<(), BrowseError> }
    released! { fn get(snapshot: &SnapshotFile, key: &[u8], revision: Option<i64>) -> Result<Option<Value>,
        BrowseError> }
    released! { fn values_below(snapshot: &SnapshotFile, prefix: &str, max_bytes: usize) -> Result<Vec<Vec<u8>>,
        BrowseError> }
    released! { fn history(snapshot: &SnapshotFile, key: &[u8], revision: Option<i64>) -> Result<Vec<KeyEvent>,
        BrowseError> }
    released! { fn differences(first: &BTreeMap<Vec<u8>, Value>, second: &BTreeMap<Vec<u8>, Value>, prefix: &str)
        -> Vec<(Vec<u8>, Difference)> }
    released! { fn Content::value(this: &Content) -> Option<&[u8]> }
    released! { fn Content::is_of(this: &Content, value: &[u8]) -> bool }
}

mod list {
    use std::ffi::OsStr;
    use std::path::Path;

    use quorate::plan::owner::Origin;
    use quorate::snapshot::list::*;
    use quorate::snapshot::manifest::Manifest;

    released! { struct Listed { name: String, size: u64, created: u64, status: SnapshotStatus,
        manifest: Option<Manifest> } }
    released! { fn list(dir: &Path) -> Result<Vec<Listed>, _> }
    released! { fn read_details(path: &Path) -> Option<i64> }
    released! { fn one(dir: &Path, name: &OsStr) -> Option<Listed> }
    released! { fn at(path: &Path) -> Option<Listed> }
    released! { fn SnapshotStatus::word(this: SnapshotStatus) -> &'static str }
    released! { fn Listed::of_manifest(name: String, manifest: Manifest) -> Listed }
    released! { fn Listed::origin(this: &Listed) -> Origin<'_> }
    released! { fn Listed::is_held(this: &Listed) -> bool }
    released! { fn Listed::manifest_or_minimal(this: &Listed) -> Manifest }
    released! { fn Listed::is_of_same_slot(this: &Listed, manifest: &Manifest) -> bool }
    released! { fn Listed::revision(this: &Listed, dir: &Path) -> Option<i64> }
}

mod manifest {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::Path;

    use quorate::pki::seal::Seal;
    use quorate::plan::retention::TimePoint;
    use quorate::snapshot::manifest::*;

    released! { struct Manifest { version: u32, name: String, base: String, node: String, size: u64, created: String,
        revision: i64, keys: u64, total_keys: u64, database_size: u64, etcd_version: String, sha256: String,
        hash_kv: u32, compression: String, reason: String, slot: Option<u64>, labels: BTreeMap<String, String>,
        member_id: String, cluster_id: String, lineage: Vec<_>, alarms: Vec<String>, verification: Option<Verification>,
        held: bool, seal: Option<Seal> } }
    released! { struct Verification { status: String, at: String, size: u64, modified: i128, finding: Option<String> } }
    released! { enum ManifestState::Read { 0: Box<Manifest> } }
    released! { fn remove(dir: &Path, name: &str) -> Result<(), _> }
    released! { fn orphans(dir: &Path) -> Result<Vec<String>, _> }
    released! { fn modified(found: &fs::Metadata) -> i128 }
    released! { fn Manifest::point(this: &Manifest) -> Option<TimePoint> }
    released! { fn Manifest::find(dir: &Path, name: &str) -> ManifestState }
    released! { fn Manifest::life(this: &Manifest) -> _ }
    released! { fn Manifest::write_lineage(this: &Manifest) -> Vec<_> }
    released! { fn Manifest::write(this: &Manifest, dir: &Path) -> Result<(), _> }
}

mod manage_delete {
    use quorate::error::AppError;
    use quorate::snapshot::manage::delete::*;
    use quorate::snapshot::manage::stores::SnapshotStores;
    use quorate::snapshot::store::local::Directory;
    use quorate::snapshot::store::s3::store::Remote;

    released! { enum DeleteRefused::NotFound { 0: String } }
    released! { enum DeleteRefused::Held { 0: String } }
    released! { enum DeleteRefused::Unreadable { 0: String } }
    released! { enum DeleteRefused::LastGood { 0: String } }
    released! { struct DeleteTarget { local: Option<In<Directory>>, remote: Vec<In<Remote>> } }
    released! { struct DeletedSnapshot { name: String, location: String, is_deleted: bool, reason: Option<String> } }
    released! { struct Deleted { items: Vec<DeletedSnapshot>, failed: Option<AppError> } }
    released! { struct HeldSnapshot { name: String, location: String } }
    released! { struct Held { items: Vec<HeldSnapshot>, failed: Option<AppError> } }
    released! { async fn hold(place: &SnapshotStores, names: &[String], local: bool, held: bool) -> Result<Held,
        AppError> }
    released! { async fn delete(place: &SnapshotStores, names: &[String], local: bool, force: bool) -> Result<Deleted,
        AppError> }
    released! { async fn DeleteTarget::of(place: &SnapshotStores, names: &[String], local: bool, act: DeleteAction)
        -> Result<DeleteTarget, AppError> }
    released! { fn DeleteTarget::all(this: &DeleteTarget) -> _ }
}

mod manage_prune {
    use std::borrow::Cow;
    use std::collections::BTreeMap;

    use quorate::error::AppError;
    use quorate::plan::owner::Owner;
    use quorate::plan::retention::Policy;
    use quorate::plan::snapshot_name::NamePrefix;
    use quorate::snapshot::list::Listed;
    use quorate::snapshot::manage::prune::*;
    use quorate::snapshot::manage::stores::SnapshotStores;
    use quorate::snapshot::store::Store;

    released! { struct PruneOrder { base: NamePrefix, node: Option<String>, rules: Policy, configured: Policy,
        local: bool, pending: Vec<String>, dry_run: bool } }
    released! { struct PrunedSnapshot { name: String, location: String, action: Cow<'static, str>, reason: String } }
    released! { struct Pruned { items: Vec<PrunedSnapshot>, places: Vec<String>, notes: Vec<String>,
        failed: Option<AppError> } }
    released! { struct OtherNodeSnapshots { earlier: BTreeMap<String, usize>, namesakes: usize } }
    released! { async fn prune(place: &SnapshotStores, order: &PruneOrder) -> Pruned }
    released! { async fn retain(store: &impl Store, all: &[Listed], arg2: (&NamePrefix, &Owner, Scope), policy: &Policy,
        kept: &[String]) -> usize }
    released! { fn renamed(all: &[Listed], base: &NamePrefix, owner: &Owner) -> OtherNodeSnapshots }
}

mod manage_stores {
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    use aws_credential_types::provider::SharedCredentialsProvider;
    use quorate::config::s3::S3Config;
    use quorate::datadir::DataDir;
    use quorate::error::AppError;
    use quorate::plan::owner::Owner;
    use quorate::snapshot::list::Listed;
    use quorate::snapshot::manage::stores::*;
    use quorate::snapshot::store::local::Directory;
    use quorate::snapshot::store::locate::{SnapshotLocator, Whose};
    use quorate::snapshot::store::s3::Bucket;
    use quorate::snapshot::store::s3::store::Remote;
    use quorate::snapshot::store::select::Notice;

    released! { struct SnapshotStores { dir: PathBuf, owner: Owner, whose: Whose, s3: S3Config, data: DataDir,
        asked: Option<bool>, overrides: BTreeMap<String, String>, provider: Option<SharedCredentialsProvider> } }
    released! { struct FoundSnapshot { listed: Listed, location: String } }
    released! { struct Found { items: Vec<FoundSnapshot>, places: Vec<String>, failed: Option<AppError> } }
    released! { async fn list(place: &SnapshotStores, local: bool) -> Found }
    released! { fn SnapshotStores::is_overridden(this: &SnapshotStores, option: &str) -> bool }
    released! { fn SnapshotStores::locator(this: &SnapshotStores, local: bool, notify: fn(Notice<'_>))
        -> SnapshotLocator }
    released! { async fn SnapshotStores::at(this: &SnapshotStores, named: &str) -> Result<Option<(Remote, String)>,
        AppError> }
    released! { fn SnapshotStores::local(this: &SnapshotStores, local: bool) -> Result<Option<Directory>, AppError> }
    released! { fn SnapshotStores::is_local(this: &SnapshotStores, local: bool) -> bool }
    released! { async fn SnapshotStores::remote(this: &SnapshotStores, local: bool) -> Result<Option<Remote>,
        AppError> }
    released! { fn SnapshotStores::check_remote(this: &SnapshotStores, local: bool) -> Result<(), AppError> }
    released! { async fn SnapshotStores::bucket_to_check(this: &SnapshotStores) -> Result<Bucket, AppError> }
}

mod save {
    use quorate::datadir::DataDir;
    use quorate::error::AppError;
    use quorate::etcd::client::{self, EtcdClient};
    use quorate::snapshot::manifest::Manifest;
    use quorate::snapshot::save::request::SaveRequest;
    use quorate::snapshot::save::*;

    released! { async fn save(request: &SaveRequest, client: &mut EtcdClient, facts: &client::MemberSource,
        progress: impl FnMut(u64, u64)) -> Result<Manifest, AppError> }
    released! { fn save_offline(request: &SaveRequest, data: &DataDir, facts: &client::MemberSource) -> Result<Manifest,
        AppError> }
}

mod verify {
    use std::io;
    use std::path::{Path, PathBuf};

    use quorate::boltdb::page::Corruption;
    use quorate::snapshot::file::OpenError;
    use quorate::snapshot::inspect;
    use quorate::snapshot::inspect::marks::Inspection;
    use quorate::snapshot::verify::*;

    released! { enum VerifyError::Open { 0: OpenError } }
    released! { enum VerifyError::Corrupt { path: PathBuf, finding: Corruption, hash_is_right: Option<bool> } }
    released! { enum VerifyError::NoHash { 0: PathBuf } }
    released! { enum VerifyError::Read { path: PathBuf, source: io::Error } }
    released! { struct Verified { path: PathBuf, stored_size: u64, packing: _, database_size: u64, sha256: String,
        inspection: Inspection } }
    released! { struct VerifyOptions { skip_hash: bool } }
    released! { fn verify(path: &Path, demands: VerifyOptions, progress: &mut inspect::ProgressCallback<'_>)
        -> Result<Verified, VerifyError> }
    released! { fn VerifyError::is_finding(this: &VerifyError) -> bool }
}

mod store {
    use quorate::error::AppError;
    use quorate::snapshot::store::*;

    released! { struct Removed { gone: Vec<String>, kept: Vec<(String, String)>, failed: Option<AppError> } }
}

mod store_locate {
    use std::path::PathBuf;

    use aws_credential_types::provider::SharedCredentialsProvider;
    use quorate::config::s3::S3Config;
    use quorate::datadir::DataDir;
    use quorate::error::AppError;
    use quorate::plan::owner::Owner;
    use quorate::snapshot::store::locate::*;
    use quorate::snapshot::store::s3::Bucket;
    use quorate::snapshot::store::select::{Located, Notice};

    released! { struct SnapshotLocator { dirs: Vec<PathBuf>, s3: S3Config, provider: Option<SharedCredentialsProvider>,
        owner: Owner, whose: Whose, data: DataDir, notify: fn(Notice<'_>) } }
    released! { fn with_rke1_dirs(own: PathBuf) -> Vec<PathBuf> }
    released! { fn path_of(named: &str) -> &str }
    released! { async fn SnapshotLocator::locate(this: &SnapshotLocator, named: &str) -> Result<Located, AppError> }
    released! { async fn SnapshotLocator::at(this: &SnapshotLocator, named: &str) -> Result<Option<(Bucket, &str)>,
        AppError> }
}

mod store_remote {
    use std::path::{Path, PathBuf};

    use quorate::error::AppError;
    use quorate::job::JobControl;
    use quorate::snapshot::manifest::Manifest;
    use quorate::snapshot::store::remote::*;

    released! { fn RemoteSnapshot::manifest(this: &RemoteSnapshot) -> Option<&Manifest> }
    released! { fn RemoteSnapshot::url(this: &RemoteSnapshot) -> String }
    released! { async fn RemoteSnapshot::fetch(this: &RemoteSnapshot, dir: &Path, job: &JobControl,
        progress: &mut (dyn FnMut(u64, u64) + Send)) -> Result<PathBuf, AppError> }
}

mod store_select {
    use std::path::PathBuf;

    use quorate::error::AppError;
    use quorate::plan::owner::Owner;
    use quorate::snapshot::list::Listed;
    use quorate::snapshot::store::remote::RemoteSnapshot;
    use quorate::snapshot::store::select::*;

    released! { enum Notice::Unseen { 0: &AppError } }
    released! { enum Notice::Considered { 0: String } }
    released! { enum Notice::Chosen { 0: String } }
    released! { enum Located::Local { 0: PathBuf } }
    released! { enum Located::Remote { 0: Box<RemoteSnapshot> } }
    released! { fn expected(all: &[(Listed, bool)], owner: &Owner, now: u64) -> Option<usize> }
    released! { fn similar_name(word: &str, names: std::iter::Empty<&str>) -> Option<&str> }
    released! { fn log_notice(notice: Notice<'_>) -> () }
}

mod store_s3 {
    use aws_credential_types::provider::SharedCredentialsProvider;
    use error::S3Error;
    use quorate::config::s3::Target;
    use quorate::snapshot::store::s3::*;

    released! { struct Object { key: String, size: u64, etag: String, modified: u64 } }
    released! { struct Uploaded { etag: String, crc64nvme: String, verified_by: String } }
    released! { async fn head(bucket: &Bucket, key: &str) -> Result<_, S3Error> }
    released! { fn Object::version(this: &Object) -> String }
    released! { async fn Bucket::connect(target: Target, provider: Option<SharedCredentialsProvider>) -> Result<Bucket,
        S3Error> }
    released! { async fn Bucket::prepare(target: Target, provider: Option<SharedCredentialsProvider>) -> Result<Bucket,
        S3Error> }
    released! { fn Bucket::target(this: &Bucket) -> &Target }
    released! { fn Bucket::key(this: &Bucket, name: &str) -> String }
    released! { fn Bucket::manifest_key(this: &Bucket, name: &str) -> String }
    released! { fn Bucket::url(this: &Bucket, key: &str) -> String }
    released! { async fn Bucket::identity(this: &Bucket) -> Result<(String, String), S3Error> }
}

mod store_s3_download {
    use std::collections::HashMap;
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use hyper::body::Bytes;
    use quorate::error::OutOfSpace;
    use quorate::snapshot::store::s3::Bucket;
    use quorate::snapshot::store::s3::download::*;
    use quorate::snapshot::store::s3::error::S3Error;

    released! { enum DownloadError::S3 { 0: S3Error } }
    released! { enum DownloadError::Space { 0: OutOfSpace } }
    released! { enum DownloadError::Write { 0: _ } }
    released! { struct RemoteObject { key: String, size: u64, etag: String, crc64nvme: Option<String>,
        sha256: Option<String>, matches_manifest: bool, metadata: HashMap<String, String> } }
    released! { async fn head(bucket: &Bucket, key: &str) -> Result<RemoteObject, S3Error> }
    released! { async fn download(bucket: &Bucket, remote: &RemoteObject, to: &Path, done: &Arc<AtomicU64>)
        -> Result<(), DownloadError> }
    released! { async fn stream(bucket: &Bucket, remote: &RemoteObject) -> Result<Stream, S3Error> }
    released! { async fn Stream::next(this: &mut Stream) -> Result<Option<Bytes>, S3Error> }
}

mod store_s3_listing {
    use std::path::Path;

    use quorate::snapshot::list::Listed;
    use quorate::snapshot::manifest::Manifest;
    use quorate::snapshot::store::s3::error::S3Error;
    use quorate::snapshot::store::s3::listing::*;
    use quorate::snapshot::store::s3::{Bucket, Object, Uploaded};

    released! { struct RemoteManifest { manifest: Manifest, object: Uploaded } }
    released! { struct InBucket { listed: Listed, object: Object, crc64nvme: Option<String> } }
    released! { async fn list(bucket: &Bucket, cache: Option<&Path>) -> Result<Vec<InBucket>, S3Error> }
    released! { async fn write_manifest(bucket: &Bucket, manifest: &Manifest, uploaded: &Uploaded) -> Result<(),
        S3Error> }
    released! { async fn read_manifest(bucket: &Bucket, name: &str) -> Result<Option<RemoteManifest>, S3Error> }
    released! { async fn hold(bucket: &Bucket, name: &str, held: bool) -> Result<(), S3Error> }
    released! { async fn Bucket::list(this: &Bucket, prefix: &str, within: bool) -> Result<Vec<Object>, S3Error> }
}

mod store_s3_upload {
    use std::collections::HashMap;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use quorate::snapshot::store::s3::error::S3Error;
    use quorate::snapshot::store::s3::upload::*;
    use quorate::snapshot::store::s3::{Bucket, Uploaded};

    released! { struct UploadRequest { path: PathBuf, size: u64, sha256: String, key: String,
        content_type: &'static str, metadata: HashMap<String, String> } }
    released! { async fn conflicting_object(bucket: &Bucket, sending: &UploadRequest, name: &str) -> Option<S3Error> }
    released! { async fn upload(bucket: &Bucket, sending: &UploadRequest, notify: impl Fn(&str, MultipartState),
        done: &Arc<AtomicU64>) -> Result<Uploaded, S3Error> }
    released! { async fn abort(bucket: &Bucket, key: &str, id: &str) -> Result<(), S3Error> }
}

mod store_s3_verify {
    use quorate::snapshot::store::s3::Bucket;
    use quorate::snapshot::store::s3::error::S3Error;
    use quorate::snapshot::store::s3::listing::InBucket;
    use quorate::snapshot::store::s3::verify::*;
    use quorate::snapshot::stream::Streamed;

    released! { enum RemoteVerifyError::S3 { 0: S3Error } }
    released! { enum RemoteVerifyError::Corrupt { url: String, what: String } }
    released! { enum RemoteVerifyError::Foreign { url: String, format: _ } }
    released! { async fn verify(bucket: &Bucket, found: &InBucket, progress: impl FnMut(u64)) -> Result<Streamed,
        RemoteVerifyError> }
    released! { fn finding(found: &InBucket, verified: &Result<Streamed, RemoteVerifyError>)
        -> Option<_> }
    released! { fn RemoteVerifyError::is_finding(this: &RemoteVerifyError) -> bool }
}
