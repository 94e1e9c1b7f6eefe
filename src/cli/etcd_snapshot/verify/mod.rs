//! Implements `quorate etcd-snapshot verify`. Start at `run`, which verifies local files itself and passes snapshots in
//! S3 to `remote`. A failure does not stop the remaining snapshots from being verified.

mod age;
mod archive;
mod drill;
mod live;
mod outcome;
mod protection;
mod remote;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

pub(super) use outcome::{VerifyArgs, VerifyResults};
use protection::{ProtectionItem, UnopenedItem};
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::text::{escape_control, format_bytes};
use quorate_boltdb::walk::CONTINUE;
use quorate_config::{Config, RawOptions};
use quorate_plan::archive::moment::is_moment;
use quorate_snapshot::manifest::{Manifest, ManifestState};
use quorate_snapshot::store::SnapshotStore;
use quorate_snapshot::store::s3::listing::BucketSnapshot;
use quorate_snapshot::store::s3::store::S3Store;
use quorate_snapshot::store::select::LocatedSnapshot;
use quorate_snapshot::verification_record::ManifestUpdate;
use quorate_snapshot::verify::{VerifiedSnapshot, VerifyError, VerifyOptions};
use quorate_snapshot::{dir, list, verification_record, verify};
use serde::Serialize;

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::output;
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::runtime;

/// A good snapshot in JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct VerifiedItem {
    path: String,
    status: &'static str,
    size: u64,
    compression: &'static str,
    database_size: u64,
    sha256: String,
    revision: i64,
    compact_revision: Option<i64>,
    keys: u64,
    total_keys: u64,
    hash: String,
    hash_kv: u32,
    /// The etcd version of the server that took the snapshot.
    etcd_version: Option<String>,
    /// The cluster version that is stored in the database.
    cluster_version: Option<String>,
    storage_version: Option<String>,
    members: usize,
    leases: u64,
    alarms: Vec<String>,
    auth_enabled: bool,
    same_as_live: Option<bool>,
    /// The snapshot must be restored by quorate, because `etcdutl` would not repair it.
    needs_repair: bool,
    #[serde(flatten)]
    protection: ProtectionItem,
}

impl VerifiedItem {
    fn new(verified: VerifiedSnapshot, same_as_live: Option<bool>, protection: ProtectionItem) -> Self {
        let inspection = verified.inspection;
        let manifest = verified.path.parent().zip(verified.path.file_name().and_then(|name| name.to_str()));
        let manifest = manifest.map(|(dir, name)| Manifest::find(dir, name));
        let etcd_version = match manifest {
            Some(ManifestState::Read(manifest)) if manifest.sha256 == verified.sha256 => {
                Some(manifest.etcd_version).filter(|version| !version.is_empty())
            }
            _ => None,
        };

        Self {
            path: verified.path.display().to_string(),
            status: "good",
            needs_repair: inspection.needs_repair(),
            size: verified.stored_size,
            compression: verified.packing.word(),
            database_size: verified.database_size,
            sha256: verified.sha256,
            revision: inspection.revision,
            compact_revision: inspection.compact_revision,
            keys: inspection.keys,
            total_keys: inspection.total_pairs,
            hash: format!("{:x}", inspection.status_hash),
            hash_kv: inspection.hash_kv,
            etcd_version,
            cluster_version: inspection.cluster_version,
            storage_version: inspection.storage_version,
            members: inspection.members.len(),
            leases: inspection.leases,
            alarms: inspection.alarms,
            auth_enabled: inspection.auth_enabled,
            same_as_live,
            protection,
        }
    }

    fn summary(&self) -> String {
        let mut text = String::new();
        let mut row = |name: &str, value: String| {
            let _ = writeln!(text, "  {name:<12}{value}");
        };

        let packed = if self.compression.is_empty() { String::new() } else { format!(" as {}", self.compression) };
        row("size", format!("{}, database {}{packed}", format_bytes(self.size), format_bytes(self.database_size)));
        row(
            "revision",
            match self.compact_revision {
                Some(compact) => format!("{}, compacted up to {compact}", self.revision),
                None => self.revision.to_string(),
            },
        );
        row("keys", format!("{} ({} records, including history and metadata)", self.keys, self.total_keys));
        row("hash", format!("{} (as in etcdutl snapshot status), HashKV {}", self.hash, self.hash_kv));

        let versions = [("", &self.etcd_version), ("cluster version ", &self.cluster_version)];
        let versions = versions.iter().filter_map(|(name, version)| Some(format!("{name}{}", version.as_ref()?)));
        let versions: Vec<String> = versions.collect();
        if !versions.is_empty() {
            row("etcd", versions.join(", "));
        }

        if !self.alarms.is_empty() {
            row("alarms", self.alarms.join(", "));
        }
        if self.same_as_live == Some(true) {
            row("live", format!("the live member had the same keys and values at revision {}", self.revision));
        }

        text += self.protection.rows();
        format!("{}\n{text}", output::fit_to_terminal(&format!("{}: good", escape_control(&self.path))))
    }
}

/// An argument that cannot be used for snapshots in S3.
#[derive(Debug, thiserror::Error)]
enum NotSupportedForRemote {
    #[error("{0} is a local path, but --s3 selects snapshots in S3")]
    Path(String),
    #[error("--against-live and --skip-hash-check require a local snapshot, because snapshots in S3 are streamed")]
    Flags,
}

diagnostic! { NotSupportedForRemote {
    Self::Path(_) => Usage("use its name or URL as shown by ls, or add --local"),
    Self::Flags => Usage("omit these flags, or verify the local copy"),
}}

/// No snapshots were found. This is an error so that a scheduled command with a wrong path does not appear to succeed.
#[derive(Debug, thiserror::Error)]
#[error("no snapshots to verify in {0}")]
struct NothingToVerify(String);

diagnostic!(NothingToVerify => NoSnapshots("take a snapshot: quorate etcd-snapshot save. To search another directory, use --data-dir or --dir"));

pub(super) fn run(
    config: &Config,
    given: &RawOptions,
    context: &SnapshotContext,
    args: &VerifyArgs,
) -> Result<AppExitCode, AppError> {
    if args.drill {
        return drill::run(context, args);
    }
    if args.changes {
        return archive::run(context, args);
    }
    check_flags(context, args)?;
    let runtime = runtime()?;
    let mut outcome = VerifyResults { max_age: args.max_age, ..VerifyResults::default() };
    let mut places = Vec::new();
    // The snapshot directory is not needed if all snapshots are given as paths or URLs.
    let is_searched = args.all || args.names.iter().any(|name| !name.contains('/'));
    let local = if is_searched { context.stores.local(args.which.local) } else { Ok(None) };
    let local = local.unwrap_or_else(|failure| {
        outcome.record_listing_failure(&context.stores.dir.display().to_string(), &failure);
        None
    });
    places.extend(local.as_ref().map(SnapshotStore::place));
    let (bucket, in_bucket) = runtime.block_on(list_bucket_if_needed(context, args, &mut outcome));
    places.extend(bucket.as_ref().map(SnapshotStore::place));
    let is_there = |name: &str| in_bucket.iter().any(|found| found.listed.name == name);
    let named = runtime.block_on(resolve_names(context, args, is_there, &mut outcome));

    let mut files = if args.all && local.is_some() { dir::snapshots(&context.stores.dir)? } else { Vec::new() };
    let mut objects: Vec<&BucketSnapshot> = if args.all { in_bucket.iter().collect() } else { Vec::new() };
    let mut urls = Vec::new();
    for named in named {
        match named {
            ResolvedName::File(path) => files.push(path),
            ResolvedName::Url(url) => urls.push(url),
            ResolvedName::Everywhere(name) => {
                files.extend(local.as_ref().map(|local| local.0.join(&name)).filter(|path| path.exists()));
                objects.extend(in_bucket.iter().filter(|found| found.listed.name == name));
            }
        }
    }
    for path in files {
        match verify_local_file(config, given, context, args, &path) {
            Ok(LocalItem::Opened(item)) => outcome.record_good(list::at(&path).as_ref(), &item, item.summary()),
            Ok(LocalItem::Unopened(item)) => outcome.record_good(list::at(&path).as_ref(), &item, item.summary()),
            Err(failure) => outcome.record_failure(&path.display().to_string(), &failure),
        }
    }
    for name in args.names.iter().filter(|name| is_moment(name)) {
        let verified = context.fetch_from(args.which, name, None).and_then(|got| {
            let mut item = verify_local_file(config, given, context, args, &got.path)?;
            if let LocalItem::Opened(item) = &mut item {
                item.path.clone_from(&got.shown);
            }
            Ok((list::at(&got.path), item))
        });
        match verified {
            Ok((listed, LocalItem::Opened(item))) => outcome.record_good(listed.as_ref(), &item, item.summary()),
            Ok((listed, LocalItem::Unopened(item))) => outcome.record_good(listed.as_ref(), &item, item.summary()),
            Err(failure) => outcome.record_failure(name, &failure),
        }
    }
    if let Some(bucket) = &bucket {
        runtime.block_on(remote::verify_objects(bucket, &in_bucket, objects, &mut outcome));
    }
    for url in urls {
        let verified =
            check_url_flags(args).and_then(|()| runtime.block_on(remote::verify_url(context, &url, &mut outcome)));
        if let Err(failure) = verified {
            outcome.record_failure(&url, &failure);
        }
    }
    if outcome.all.is_empty() {
        return Err(NothingToVerify(places.join(" or ")).into());
    }
    outcome.print(args)
}

/// Rejects arguments that conflict with the selected stores.
fn check_flags(context: &SnapshotContext, args: &VerifyArgs) -> Result<(), AppError> {
    let remote_only = !context.stores.is_local(args.which.local);
    if let Some(name) = args.names.iter().find(|name| remote_only && is_path(name)) {
        return Err(NotSupportedForRemote::Path(escape_control(name)).into());
    }
    if remote_only || args.names.iter().any(|name| name.starts_with("s3://")) {
        check_url_flags(args)?;
    }
    Ok(())
}

/// Rejects flags that cannot be used for snapshots in S3.
fn check_url_flags(args: &VerifyArgs) -> Result<(), AppError> {
    if args.against_live || args.skip_hash_check { Err(NotSupportedForRemote::Flags.into()) } else { Ok(()) }
}

/// Returns the bucket and its snapshots, if the bucket needs to be searched. A failure to list it is recorded in
/// `outcome`, so that the command fails.
async fn list_bucket_if_needed(
    context: &SnapshotContext,
    args: &VerifyArgs,
    outcome: &mut VerifyResults,
) -> (Option<S3Store>, Vec<BucketSnapshot>) {
    // URLs and paths do not need a search.
    if !args.all && args.names.iter().all(|name| name.contains('/')) {
        return (None, Vec::new());
    }
    let remote = match context.stores.remote(args.which.local).await {
        Ok(Some(remote)) => remote,
        Ok(None) => return (None, Vec::new()),
        Err(failure) => {
            outcome.record_listing_failure("s3", &failure);
            return (None, Vec::new());
        }
    };
    match remote::list(&remote).await {
        Ok(all) => (Some(remote), all),
        Err(failure) => {
            outcome.record_listing_failure(&remote.place(), &failure);
            (None, Vec::new())
        }
    }
}

/// A local snapshot that has passed verification.
enum LocalItem {
    Opened(Box<VerifiedItem>),
    Unopened(UnopenedItem),
}

/// Verifies one local file. If it is in the snapshot directory, the result is recorded in its manifest.
fn verify_local_file(
    config: &Config,
    given: &RawOptions,
    context: &SnapshotContext,
    args: &VerifyArgs,
    path: &Path,
) -> Result<LocalItem, AppError> {
    let name = path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned();

    let mut progress = ProgressDisplay::new(&format!("verifying {}", output::truncate(&escape_control(&name), 24)));
    let demands = VerifyOptions { skip_hash: args.skip_hash_check };
    let before = fs::metadata(path);
    let verified = verify::verify(path, demands, &mut |done, all| {
        progress.set(done, all);
        CONTINUE
    });
    drop(progress);

    let is_in_store = path.parent() == Some(context.stores.dir.as_path());
    if is_in_store && let Ok(before) = before {
        let name = escape_control(&name);
        match verification_record::write(path, &before, &verified) {
            Ok(ManifestUpdate::Replaced) => output::print_stderr(&format!(
                "quorate: warning: {name} is intact, but is not the file that was originally saved under this name; \
                 its manifest was updated\n"
            )),
            Ok(ManifestUpdate::Nothing | ManifestUpdate::Result) => {}
            Err(error) => output::print_stderr(&format!(
                "quorate: warning: cannot update the manifest of {name}: {}\n",
                error.source
            )),
        }
    } else if verified.as_ref().is_err_and(VerifyError::is_damage) {
        verification_record::record_if_corrupt(path, &context.stores.dir);
    }

    let listed = list::at(path);
    let location = path.display().to_string();
    let is_unopened = !args.against_live && verified.as_ref().is_err_and(VerifyError::is_intact_but_unopened);
    if is_unopened && let Some(listed) = &listed {
        return Ok(LocalItem::Unopened(UnopenedItem::check(location, listed)?));
    }

    let verified = verified?;
    let protection = ProtectionItem::check(&location, listed.as_ref(), &verified.sha256, verified.is_encrypted)?;
    if verified.inspection.needs_repair() {
        output::print_stderr(&format!(
            "quorate: warning: {} contains all of its data, but has a branch page with a single child, which can make \
             etcd panic. quorate repairs this during a restore. Instead of etcdutl snapshot restore, run: quorate \
             etcd-snapshot restore {} --data-dir-out DIR\n",
            escape_control(&name),
            escape_control(&quorate_base::shell::quote_path(path))
        ));
    }

    let same_as_live = args.against_live.then(|| live::compare(config, given, &verified)).transpose()?;
    Ok(LocalItem::Opened(Box::new(VerifiedItem::new(verified, same_as_live, protection))))
}

/// The snapshot that a name on the command line refers to.
enum ResolvedName {
    /// A file on this node.
    File(PathBuf),
    /// A name that exists on this node, in the configured bucket, or in both. Every copy is verified.
    Everywhere(String),
    /// The URL of an S3 object.
    Url(String),
}

/// Resolves each name on the command line, and records names that are not found in `outcome`. `is_in_bucket` checks
/// whether the bucket has a snapshot with a given name.
async fn resolve_names(
    context: &SnapshotContext,
    args: &VerifyArgs,
    is_in_bucket: impl Fn(&str) -> bool,
    outcome: &mut VerifyResults,
) -> Vec<ResolvedName> {
    let places = context.locator(args.which);
    let mut resolved = Vec::new();
    for name in args.names.iter().filter(|name| !is_moment(name)) {
        let is_bare = !name.contains('/');
        let is_here = is_bare && context.stores.is_local(args.which.local) && context.stores.dir.join(name).exists();
        if is_bare && name != quorate_plan::snapshot_select::LATEST && (is_here || is_in_bucket(name)) {
            resolved.push(ResolvedName::Everywhere(name.clone()));
            continue;
        }
        match places.locate(name).await {
            Ok(LocatedSnapshot::Local(path)) => resolved.push(ResolvedName::File(path)),
            Ok(LocatedSnapshot::Remote(there)) => resolved.push(ResolvedName::Url(there.url())),
            Err(failure) => outcome.record_failure(name, &failure),
        }
    }
    resolved
}

/// Checks whether a name is a local path.
fn is_path(name: &str) -> bool {
    name.contains('/') && !name.starts_with("s3://") && !is_moment(name)
}
