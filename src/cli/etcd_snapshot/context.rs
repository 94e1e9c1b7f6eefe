//! Works out which snapshot directory, bucket and S3 credentials an `etcd-snapshot` subcommand uses, and makes
//! snapshots available as local files.
//!
//! The settings come from the running server if there is one, and otherwise from the configuration. Options on the
//! command line override both.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider, future};
use parking_lot::Mutex;
use quorate_api::client::{ControlError, ControlTarget};
use quorate_api::status::EncryptionStatus;
use quorate_api::{client, endpoints};
use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirHandle, PendingDir};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::text::escape_control;
use quorate_base::{durable, environment, shell};
use quorate_config::s3::S3Config;
use quorate_config::{Config, OptionOrigin, RawOptions, options, s3};
use quorate_plan::archive::name::Timeline;
use quorate_plan::drill::BackupCopy;
use quorate_plan::restore::hazards::{BackupReview, RestoreTarget, RestoredContents};
use quorate_plan::restore::intent::{RestoreEntrance, RestoreOverride};
use quorate_plan::restore::note::PlanNote;
use quorate_plan::snapshot_owner::SnapshotOwner;
use quorate_recovery::backup_plan;
use quorate_recovery::isolated_etcd::IsolatedProgram;
use quorate_recovery::review::{self, ReviewedBackup, StoredValues};
use quorate_recovery::{export, retired};
use quorate_services::snapshots::archive::moments::FLUSH_TIMEOUT;
use quorate_snapshot::archive::reader::ArchiveFreshness;
use quorate_snapshot::archive::restore::ReplayHistory;
use quorate_snapshot::external::ONE_SHOT_NODE;
use quorate_snapshot::fetch::{FetchOptions, FetchStep, FetchedBackup, ResolvedBackup, ScratchDir};
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::host_files::recover::RecoveredFiles;
use quorate_snapshot::manage::stores::SnapshotStores;
use quorate_snapshot::manifest::{METADATA_DIR, Manifest};
use quorate_snapshot::protection::keyring;
use quorate_snapshot::provenance::{BackupOrigin, Provenance};
use quorate_snapshot::store::locate::{SearchScope, SnapshotLocator};
use quorate_snapshot::store::s3::credentials::CREDENTIALS_TIMEOUT;
use quorate_snapshot::store::s3::store::S3Store;
use quorate_snapshot::store::select::SearchNotice;
use quorate_snapshot::store::source::SnapshotSource;
use quorate_snapshot::{file, list};

use crate::cli::external_access::has_server_or_config;
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::block_on;
use crate::cli::{interrupt, output, status as server_status};

/// The timeout for requests to the local server.
pub(in crate::cli) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The name of the option for the S3 access key.
const ACCESS_KEY_OPTION: &str = "etcd-s3-access-key";
/// The label in the name of a temporary download directory.
const DOWNLOAD_DIR_LABEL: &str = "quorate-download";

/// A relative `--dir` cannot be resolved, because the working directory is unknown.
#[derive(Debug, thiserror::Error)]
#[error("cannot make --dir absolute")]
struct InvalidDirOption(#[source] std::io::Error);

diagnostic!(InvalidDirOption => Usage);

/// Resolves `--dir` against the command's working directory, which is not the server's.
pub(in crate::cli) fn absolute_dir(dir: Option<&Path>) -> Result<Option<PathBuf>, AppError> {
    Ok(dir.map(std::path::absolute).transpose().map_err(InvalidDirOption)?)
}

/// Selects the stores. By default, these are the local directory and, if uploads are enabled, the bucket.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(in crate::cli) struct StoreSelection {
    /// Use only local snapshots. If --s3 is also given, use both locations
    #[arg(long)]
    pub(in crate::cli) local: bool,
}

/// The snapshot stores and the configuration that an `etcd-snapshot` subcommand works with.
pub(in crate::cli) struct SnapshotContext {
    pub(in crate::cli) stores: SnapshotStores,
    /// The configuration. If it does not set an etcd executable, this has the running server's executable, which may
    /// have been set on the server's command line.
    pub(in crate::cli) config: Config,
    /// True if the S3 access key comes from this command's environment.
    has_key_of_environment: bool,
    /// How new backups are protected, according to the running server or else the configuration.
    pub(in crate::cli) encryption: EncryptionStatus,
    /// The S3 flags and `--dir`, for suggested commands other than `etcd-snapshot`.
    pub(in crate::cli) store_flags: String,
    /// True if a running server is recording the archive of changes.
    pub(in crate::cli) is_archiving: bool,
    /// The risk that the operator accepts if a backup is fetched for a restore.
    pub(in crate::cli) accepted: RestoreOverride,
}

/// A snapshot that is available as a local file. If the file is temporary, it is deleted when this value is dropped.
pub(in crate::cli) struct DownloadedSnapshot {
    pub(in crate::cli) path: PathBuf,
    /// The path or URL to show in messages.
    pub(in crate::cli) shown: String,
    /// The manifest, if the snapshot was downloaded or replayed.
    pub(in crate::cli) manifest: Option<Manifest>,
    /// Describes the backup. It only has a name, unless the backup was fetched for a restore or an export.
    pub(in crate::cli) origin: BackupOrigin,
    pub(in crate::cli) provenance: Provenance,
    /// The notes about the choice of the backup that have not been printed.
    pub(in crate::cli) notes: Vec<String>,
    pub(in crate::cli) copy: BackupCopy,
    source: SnapshotSource,
    _dir: Option<ScratchDir>,
}

/// Where to look for a snapshot, and what it is needed for.
#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "each is a separate requirement")]
struct FetchRequest<'a> {
    which: StoreSelection,
    /// A temporary file is created next to this path, or else in the system's temporary directory.
    near: Option<&'a Path>,
    history: ReplayHistory,
    /// Whether to find out where the data comes from, and to leave the notes to the caller.
    is_reviewed: bool,
    /// Whether to fail if `latest` selects data that a restore has discarded.
    refuses_discarded: bool,
    /// Whether to fail if a time may select outdated data.
    refuses_uncertain: bool,
    /// Whether to fail if the newest state of a folder cannot be restored.
    requires_newest: bool,
}

impl DownloadedSnapshot {
    /// Checks whether this command has built the file, from a data directory or from the archive.
    pub(super) const fn is_temporary(&self) -> bool {
        matches!(self.source, SnapshotSource::Unlisted)
    }

    /// Returns the hazards of restoring this backup as `contents`, followed by the notes about its choice.
    pub(in crate::cli) fn all_notes(&self, review: &BackupReview, contents: &RestoredContents) -> Vec<PlanNote> {
        review.notes(contents).into_iter().chain(self.notes.iter().cloned().map(PlanNote::from)).collect()
    }

    /// Returns the manifest, also of a local snapshot.
    pub(in crate::cli) fn any_manifest(&self) -> Option<Manifest> {
        self.manifest.clone().or_else(|| list::at(&self.path)?.manifest)
    }

    /// Fetches the host files that belong to this backup.
    pub(in crate::cli) fn host_files(&self, config: &Config) -> Result<RecoveredFiles, AppError> {
        block_on(RecoveredFiles::fetch(config, &self.provenance.host_files, self.any_manifest().as_ref()))
    }

    pub(in crate::cli) fn reviewed_origin(&self, review: &BackupReview) -> BackupOrigin {
        BackupOrigin { is_own: review.is_own(), ..self.origin.clone() }
    }

    /// Returns the result of reading this snapshot unchanged. If it shows that the snapshot is corrupt, records that
    /// first.
    pub(in crate::cli) fn record_if_corrupt<T>(&self, result: Result<T, impl Into<AppError>>) -> Result<T, AppError> {
        match result {
            Ok(value) => Ok(value),
            Err(failure) => block_on(self.source.checked(Err(failure.into())))?,
        }
    }

    /// Opens the file, and records the snapshot as corrupt if that reveals damage.
    pub(in crate::cli) fn open(&self) -> Result<SnapshotFile, AppError> {
        self.record_if_corrupt(file::open(&self.path))
    }
}

/// Returns the S3 options from the command line, by name. As in RKE2, `--s3` also gives AWS keys in the environment the
/// precedence of command-line options.
pub(in crate::cli) fn cli_overrides(given: &RawOptions) -> BTreeMap<String, String> {
    const KEYS: [(&str, &str); 3] = [
        (ACCESS_KEY_OPTION, "AWS_ACCESS_KEY_ID"),
        (options::ETCD_S3_SECRET_KEY.name, "AWS_SECRET_ACCESS_KEY"),
        (options::ETCD_S3_SESSION_TOKEN.name, "AWS_SESSION_TOKEN"),
    ];
    let ours = given
        .options
        .iter()
        .filter(|(name, (_, origin))| s3::is_ours(name) && matches!(origin, OptionOrigin::CommandLine(_)));
    let ours = ours.filter_map(|(name, (texts, _))| Some(((*name).to_owned(), s3::from_here(name, texts.first()?))));
    let mut said: BTreeMap<String, String> = ours.collect();
    if said.contains_key(options::ETCD_S3_AS_OF.name) {
        said.insert(s3::ENABLE_OPTION.to_owned(), "true".to_owned());
    }

    if said.contains_key(s3::ENABLE_OPTION) && !said.contains_key(KEYS[0].0) {
        // The service's own variables rank below its options, as they do for the service.
        let found = KEYS
            .iter()
            .filter(|(_, variable)| environment::file_variable(variable).is_none())
            .filter_map(|(name, variable)| Some(((*name).to_owned(), environment::var(variable)?.to_owned())));
        said.extend(found.filter(|(_, text)| !text.is_empty()));
    }
    said
}

#[derive(Debug, thiserror::Error)]
#[error("--s3-as-of only works with commands that read or restore backups")]
struct WriteToPast;

diagnostic!(WriteToPast => Usage("omit --s3-as-of"));

/// Fails if `--s3-as-of` is given. Call it for a command that writes or deletes backups.
pub(in crate::cli) fn refuse_past_view(given: &RawOptions) -> Result<(), AppError> {
    if given.options.contains_key(options::ETCD_S3_AS_OF.name) { Err(WriteToPast.into()) } else { Ok(()) }
}

/// Returns the S3 flags on the command line for a suggested command, each with a leading space. Keys are left out.
pub(in crate::cli) fn s3_flags(given: &RawOptions) -> String {
    let is_repeated = |name: &str| {
        s3::is_ours(name)
            && ![ACCESS_KEY_OPTION, options::ETCD_S3_ONLY.name, options::ETCD_S3_RETENTION.name].contains(&name)
    };
    let flags = options::OPTIONS.iter().filter(|spec| !spec.secret && is_repeated(spec.name)).filter_map(|spec| {
        let (texts, OptionOrigin::CommandLine(_)) = given.options.get(spec.name)? else { return None };
        Some(format!(" --{}={}", spec.name.trim_start_matches("etcd-"), shell::quote(texts.first()?)))
    });
    flags.collect()
}

/// Creates a temporary directory next to `near`, or in the system's temporary directory. An interrupt removes it.
pub(in crate::cli) fn temporary_dir(near: Option<&Path>) -> Result<PendingDir, AppError> {
    let usual = || {
        let temporary = quorate_base::host::temp_dir();
        let _ = durable::sweep_named(&temporary, DOWNLOAD_DIR_LABEL);
        temporary.join(DOWNLOAD_DIR_LABEL)
    };
    let dir = durable::create_pending_dir(&near.map_or_else(usual, Path::to_path_buf))?;
    interrupt::remove_on_interrupt(dir.path());
    Ok(dir)
}

/// Returns the working directory if a one-shot backup has saved a snapshot there, as it does without `--dir`.
fn one_shot_working_dir() -> Option<PathBuf> {
    let dir = std::env::current_dir().ok().filter(|dir| dir.join(METADATA_DIR).is_dir())?;
    list::list(&dir).ok()?.iter().any(|listed| listed.origin().node == ONE_SHOT_NODE).then_some(dir)
}

/// Returns the running server's S3 options, merged with the command-line options in `said`.
async fn server_settings(data: &DataDir, said: &BTreeMap<String, String>) -> Option<BTreeMap<String, String>> {
    client::local::call(data, endpoints::S3_OPTIONS, said, REQUEST_TIMEOUT).await.ok()?
}

impl SnapshotContext {
    /// Builds the context from the running server's settings, because its command line and environment may differ from
    /// this command's. Uses the configuration if no server is running. This command's own options take precedence in
    /// both cases.
    pub(in crate::cli) fn load(config: &Config, given: &RawOptions, dir: Option<PathBuf>) -> Result<Self, AppError> {
        let data = DataDir::new(&config.data_dir);
        let said = cli_overrides(given);
        let mut provider = None;

        let running = match block_on(server_status::fetch(&data, REQUEST_TIMEOUT))? {
            Err(error) if !matches!(error, ControlError::NotRunning(_)) => {
                let why = AppError::from(error).to_report();
                output::print_stderr(&format!(
                    "quorate: warning: {}; falling back to the local configuration\n",
                    why.message
                ));
                None
            }
            running => running.ok().filter(|status| !status.snapshots.dir.is_empty()),
        };

        let encryption = running.as_ref().and_then(|status| status.encryption.clone());
        if encryption.as_ref().is_some_and(|encryption| encryption.requires_signature) {
            keyring::require_signatures();
        }
        let encryption = encryption.unwrap_or_else(|| EncryptionStatus::of_config(&config.snapshot.encryption));

        let etcd = running.as_ref().map(|status| PathBuf::from(&status.etcd.binary)).filter(|path| path.is_file());
        // If the server runs an embedded etcd, a drill can choose among all embedded versions.
        let is_embedded = |path: &PathBuf| path.starts_with(data.unpacked()) || path.starts_with("/proc/self");
        let etcd = etcd.filter(|path| !is_embedded(path) || quorate_etcd::embedded::versions().is_empty());

        let is_archiving = running.as_ref().is_some_and(|status| status.archive.is_some());
        let dir_flag = dir.as_ref().map_or_default(|dir| format!(" --dir={}", shell::quote_path(dir)));
        let has_quorum = running.as_ref().is_some_and(|status| status.member.is_some());

        let (usual, node, configured) = if let Some(status) = running {
            let s3 = match block_on(server_settings(&data, &said))? {
                Some(theirs) => {
                    // A server without a bucket has no credentials to share, so the command finds its own for a URL.
                    let s3 = S3Config::default().with(&theirs)?;
                    provider = s3.is_configured().then(|| ServerCredentials::new(&data, &said));
                    s3
                }
                None => config.snapshot.s3.clone(),
            };
            (PathBuf::from(status.snapshots.dir), status.node, s3)
        } else {
            let is_unset = config.snapshot.dir.is_none() && !has_server_or_config(config, given);
            let here = is_unset.then(one_shot_working_dir).flatten();
            let dir = here.unwrap_or_else(|| config.snapshot.place(&data));
            (dir, config.node_name.clone(), config.snapshot.s3.clone())
        };

        let is_typed = matches!(given.options.get(ACCESS_KEY_OPTION), Some((_, OptionOrigin::CommandLine(_))));
        let has_key_of_environment = said.contains_key(ACCESS_KEY_OPTION) && !is_typed;
        let s3 = configured.with(&said)?.guarded_by(s3::suspect_file::load(&data).as_ref());
        let is_on = said.contains_key(s3::ENABLE_OPTION).then_some(s3.is_on);

        let owner =
            SnapshotOwner { has_quorum, ..quorate_etcd::cluster::record_file::snapshot_owner(&data, &node, None) };
        let stores = SnapshotStores {
            dir: dir.unwrap_or(usual),
            owner,
            whose: SearchScope::ServerElseCluster(config.token.clone()),
            s3,
            data,
            asked: is_on,
            overrides: said,
            provider: provider.map(SharedCredentialsProvider::new),
        };

        let mut config = config.clone();
        config.etcd.binary = config.etcd.binary.or(etcd);
        let store_flags = dir_flag + &s3_flags(given);
        Ok(Self {
            stores,
            config,
            has_key_of_environment,
            encryption,
            store_flags,
            is_archiving,
            accepted: RestoreOverride::None,
        })
    }

    /// Returns the command that abandons a timeline in these stores. The operator has to fill in the timelines.
    pub(in crate::cli) fn abandon_command(&self, given: &RawOptions) -> String {
        let is_file_given = given.options.contains_key(options::TOKEN_FILE.name);
        let file = if is_file_given { self.config.token_file.as_ref() } else { None };
        let token = file.map_or_default(|file| format!(" --token-file={}", shell::quote_path(file)));
        format!(
            "{} TIMELINE --keep OTHER{}{token}",
            self.config.invocation.command("backups abandon"),
            self.store_flags
        )
    }

    /// Checks whether the S3 access key comes from this command's environment.
    pub(in crate::cli) fn has_key_from_environment(&self) -> bool {
        self.has_key_of_environment
    }

    /// Returns a locator that searches the selected stores for a snapshot, and prints notes about its choice.
    pub(in crate::cli) fn locator(&self, which: StoreSelection) -> SnapshotLocator {
        let notify: fn(SearchNotice<'_>) = |notice| match notice {
            SearchNotice::Unseen(failure) => output::print_stderr(&format!(
                "quorate: warning: cannot search object storage; using the snapshot on this node\n{}\n",
                failure
                    .to_report()
                    .because
                    .iter()
                    .map(|why| format!("  because: {why}\n"))
                    .collect::<String>()
                    .trim_end()
            )),
            SearchNotice::Considered(line) | SearchNotice::Chosen(line) => {
                output::print_note(&format!("quorate: {line}\n"));
            }
        };
        self.stores.locator(which.local, notify)
    }

    /// Resolves an `s3://` URL to its store and snapshot name. Returns `None` if `named` is not such a URL.
    pub(in crate::cli) async fn resolve_s3_url(&self, named: &str) -> Result<Option<(S3Store, String)>, AppError> {
        self.stores.at(named).await
    }

    /// Finds a snapshot by name, path or `s3://` URL, and returns it as a local file. A snapshot in S3 is downloaded to
    /// a temporary directory next to `near`, or in the system's temporary directory. If `named` is an etcd data
    /// directory, it is exported to a temporary database file.
    pub(in crate::cli) fn fetch(&self, named: &str, near: Option<&Path>) -> Result<DownloadedSnapshot, AppError> {
        self.fetch_from(StoreSelection::default(), named, near)
    }

    /// Like `fetch`, but also finds out where the data comes from, for [`Self::review`]. If the file
    /// `replaces_data`, a folder must be able to provide its newest state.
    pub(in crate::cli) fn fetch_for_export(
        &self,
        named: &str,
        near: &Path,
        replaces_data: bool,
    ) -> Result<DownloadedSnapshot, AppError> {
        let request = FetchRequest {
            near: Some(near),
            is_reviewed: true,
            requires_newest: replaces_data,
            ..FetchRequest::default()
        };
        self.fetch_as(named, &request)
    }

    /// Like `fetch_for_export`, but fails if `latest` selects data that a restore has discarded.
    pub(in crate::cli) fn fetch_for_restore(&self, named: &str, near: &Path) -> Result<DownloadedSnapshot, AppError> {
        let request =
            FetchRequest { near: Some(near), is_reviewed: true, refuses_discarded: true, ..FetchRequest::default() };
        self.fetch_as(named, &request)
    }

    /// Like `fetch`, but fails if a time may select outdated data.
    pub(in crate::cli) fn fetch_for_copy(&self, named: &str) -> Result<DownloadedSnapshot, AppError> {
        self.fetch_as(named, &FetchRequest { refuses_uncertain: true, ..FetchRequest::default() })
    }

    /// Like `fetch`, but searches only the stores that `which` selects.
    pub(in crate::cli) fn fetch_from(
        &self,
        which: StoreSelection,
        named: &str,
        near: Option<&Path>,
    ) -> Result<DownloadedSnapshot, AppError> {
        self.fetch_as(named, &FetchRequest { which, near, ..FetchRequest::default() })
    }

    /// Like `fetch_from`, but fails if `named` is a folder whose newest state cannot be restored.
    pub(in crate::cli) fn fetch_for_drill(
        &self,
        which: StoreSelection,
        named: &str,
        near: &Path,
    ) -> Result<DownloadedSnapshot, AppError> {
        self.fetch_as(
            named,
            &FetchRequest { which, near: Some(near), requires_newest: true, ..FetchRequest::default() },
        )
    }

    fn fetch_as(&self, named: &str, request: &FetchRequest<'_>) -> Result<DownloadedSnapshot, AppError> {
        let data = &self.stores.data;
        let given = Path::new(named);

        let doubt = retired::wrong_data_warning(data, given);
        if let Some(warning) = doubt.as_ref().filter(|_| !request.is_reviewed) {
            output::print_stderr(&format!("quorate: warning: {}\n", escape_control(warning)));
        }

        let old_data = match retired::named(data, given) {
            Some(retired) => Some((export::retired_member(data, &retired)?, retired)),
            None if given.is_dir() => export::copied_member(data, given)?.map(|member| (member, given.to_path_buf())),
            None => None,
        };
        let locator = self.locator(request.which);

        // A name without a slash only means a directory if no backup has that name.
        let is_backup = || {
            let found = block_on(locator.resolve_with_provenance(named, async { ArchiveFreshness::Unknown }));
            found.is_ok_and(|found| found.is_ok())
        };
        if let Some((member, path)) = old_data.filter(|_| named.contains('/') || !is_backup()) {
            let mut exported = self.export_data_dir(&path, member)?;
            exported.provenance.standing.doubt = doubt;
            return Ok(exported);
        }

        let flush = async {
            let freshness = self.flush_archive().await;
            // The server's local archive says nothing about how recent the copy in the bucket is.
            if self.stores.is_local(request.which.local) { freshness } else { ArchiveFreshness::Unknown }
        };

        let scratch = |step| {
            let dir = temporary_dir(request.near)?;
            let path = if step == FetchStep::Download { dir.proc_path() } else { dir.path().to_path_buf() };
            Ok(ScratchDir { path, pending: Some(dir) })
        };

        let (fetched, exact_name, mut provenance) = block_on(async {
            let (resolved, provenance) = self.resolve(&locator, named, request, flush).await?;
            let exact_name = resolved.exact_name();

            let bar: Mutex<Option<ProgressDisplay>> = Mutex::new(None);
            let job = JobControl::default().reporting_to(Arc::new(move |step, done, all| {
                bar.lock().get_or_insert_with(|| ProgressDisplay::new(step)).set(done, all);
            }));
            let options = FetchOptions { history: request.history, job, ..FetchOptions::default() };
            Ok::<_, AppError>((resolved.fetch(&options, scratch).await?, exact_name, provenance))
        })??;

        let FetchedBackup { path, manifest, shown, summary, notes, source, copy, scratch, .. } = fetched;
        let origin = BackupOrigin::new(exact_name, shown.clone(), summary, manifest.as_ref(), &provenance);
        provenance.manifest = manifest.clone().map(Box::new);

        // The commands that copy keys have no review, which would show this warning.
        if request.refuses_uncertain {
            let mut warning = provenance.standing.doubt.clone();
            if warning.is_none() && manifest.is_none() {
                warning = block_on(review::warning_without_manifest(&locator, &path))?;
            }
            if let Some(warning) = warning {
                output::print_stderr(&format!("quorate: warning: {}\n", escape_control(&warning)));
            }
        }
        provenance.standing.doubt = provenance.standing.doubt.take().or(doubt);

        let mut notes = [provenance.notes.clone(), notes].concat();
        if !request.is_reviewed {
            if let Some(summary) = &origin.moment {
                output::print_note(&format!("quorate: using {summary}\n"));
            }
            for note in notes.drain(..) {
                output::print_stderr(&format!("quorate: note: {}\n", escape_control(&note)));
            }
        }

        let manifest = if scratch.is_some() { manifest } else { None };
        Ok(DownloadedSnapshot { path, shown, manifest, origin, provenance, notes, copy, source, _dir: scratch })
    }

    /// Finds the backup `named`, and applies the refusals that `request` asks for.
    async fn resolve(
        &self,
        locator: &SnapshotLocator,
        named: &str,
        request: &FetchRequest<'_>,
        flush: impl Future<Output = ArchiveFreshness>,
    ) -> Result<(ResolvedBackup, Provenance), AppError> {
        if request.refuses_discarded {
            let intent = backup_plan::intent(RestoreEntrance::Restore, named, self.accepted);
            let (resolved, provenance) = backup_plan::resolve(locator, named, intent, flush).await?;
            backup_plan::check_choice(intent, &provenance, &resolved.name())?;
            return Ok((resolved, provenance));
        }

        if request.is_reviewed {
            let (resolved, mut provenance) = locator.resolve_with_provenance(named, flush).await?;
            provenance.refuse_contested()?;
            if request.requires_newest {
                resolved.require_newest().map_err(|shortfall| {
                    let next = "make the missing backups or their token available, or name an older snapshot or moment";
                    shortfall.to_report().with_next(next.to_owned())
                })?;
            }
            provenance.notes.extend(provenance.uncertain.take().map(|doubt| doubt.message));
            return Ok((resolved, provenance));
        }

        let resolved = locator.resolve(named, flush).await?;
        if request.requires_newest {
            resolved.require_newest()?;
        }

        // The replay of a moment has its own warning about disputed data.
        let mut provenance = Provenance { host_files: resolved.host_files.clone(), ..Provenance::default() };
        if request.refuses_uncertain {
            match resolved.snapshot() {
                None => resolved.provenance(locator).await.refuse_uncertain()?,
                Some(_) => provenance.standing.doubt = resolved.dispute_warning(locator).await,
            }
        }
        Ok((resolved, provenance))
    }

    /// Collects the facts for the warnings about `backup`, which is open as `file`.
    pub(in crate::cli) fn review(
        &self,
        backup: &DownloadedSnapshot,
        file: &SnapshotFile,
        target: RestoreTarget,
    ) -> Result<BackupReview, AppError> {
        let reviewed = ReviewedBackup {
            config: &self.config,
            target,
            locator: &self.locator(StoreSelection::default()),
            provenance: &backup.provenance,
            cas: None,
            is_unused: None,
            // A serving cluster is the usual source of an export.
            asks_servers: target != RestoreTarget::File,
            had_auth: None,
        };
        block_on(review::review(&reviewed, async { StoredValues::read(file).ok() }))
    }

    /// Like `fetch_from`, but a moment also has the earlier versions of its keys if `needs_history` is true.
    pub(in crate::cli) fn fetch_with_history(
        &self,
        which: StoreSelection,
        named: &str,
        needs_history: bool,
    ) -> Result<DownloadedSnapshot, AppError> {
        let history = if needs_history { ReplayHistory::Kept } else { ReplayHistory::Dropped };
        self.fetch_as(named, &FetchRequest { which, history, ..FetchRequest::default() })
    }

    /// Asks the running server, if there is one, to write its pending changes to the archive.
    pub(in crate::cli) async fn flush_archive(&self) -> ArchiveFreshness {
        self.flush_timeline().await.0
    }

    /// Like [`Self::flush_archive`], and also returns the timeline that the server is archiving.
    pub(super) async fn flush_timeline(&self) -> (ArchiveFreshness, Option<Timeline>) {
        let target = ControlTarget::Local(self.stores.data.clone());
        let flushed = target.stream(endpoints::FLUSH_ARCHIVE, &(), 3 * FLUSH_TIMEOUT, |_, _, _| {});
        let response = flushed.await.unwrap_or_default();
        let freshness = match response.is_current {
            Some(true) => ArchiveFreshness::Current,
            Some(false) => ArchiveFreshness::Behind,
            None => ArchiveFreshness::Unknown,
        };
        (freshness, response.timeline)
    }

    /// Converts an etcd data directory into a single database file. This replays the WAL, because the most recent
    /// writes may exist only there.
    fn export_data_dir(&self, path: &Path, member: DirHandle) -> Result<DownloadedSnapshot, AppError> {
        let data = &self.stores.data;
        let dir = durable::create_pending_dir(&data.db().join(DOWNLOAD_DIR_LABEL))?;
        interrupt::remove_on_interrupt(dir.path());
        let database = dir.path().join("db");

        let job = JobControl::default();
        interrupt::cancel_on_first_signal(&job);
        let mut bar = ProgressDisplay::new("reading the old data");
        let made = block_on(async {
            let (program, _installed) = IsolatedProgram::find(&self.config, data).await?;
            export::export_database(&self.config, &program, data, member, &database, &job, move |step, done, all| {
                bar.set_step(step, done, all);
            })
            .await
        })?;
        interrupt::forget_job();
        made?;
        interrupt::check_not_interrupted()?;

        Ok(DownloadedSnapshot {
            shown: path.display().to_string(),
            path: database,
            manifest: None,
            origin: BackupOrigin { name: path.display().to_string(), ..BackupOrigin::default() },
            provenance: Provenance::default(),
            notes: Vec::new(),
            copy: BackupCopy::Local,
            source: SnapshotSource::Unlisted,
            _dir: Some(dir.into()),
        })
    }

    /// Checks whether the S3 settings and credentials come from a running server.
    pub(in crate::cli) fn uses_server_settings(&self) -> bool {
        self.stores.provider.is_some()
    }
}

/// A subcommand or option that cannot be combined with `--etcd-server`.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum RemoteUsageError {
    #[error("--etcd-server only works with save, ls, delete, prune, hold and release")]
    Verb,
    #[error("--dir refers to a local directory, so it cannot be combined with --etcd-server")]
    Dir,
    #[error("the keys in a snapshot cannot be listed with --etcd-server")]
    Keys,
}

diagnostic!(RemoteUsageError => Usage("run this command directly on that server"));

/// An AWS credentials provider that gets credentials from the local server, and requests new credentials when they
/// expire.
#[derive(Clone, Debug)]
pub(in crate::cli) struct ServerCredentials {
    data: DataDir,
    /// The S3 options from the command line, by name.
    said: RedactedOptions,
}

/// Options by name. The `Debug` output omits the values, because some of them are secret.
#[derive(Clone)]
struct RedactedOptions(BTreeMap<String, String>);

impl std::fmt::Debug for RedactedOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// The server has no S3 credentials, or failed to load them.
#[derive(Debug, thiserror::Error)]
#[error("the running server has no credentials: {0}")]
struct NoCredentials(String);

impl ServerCredentials {
    pub(in crate::cli) fn new(data: &DataDir, said: &BTreeMap<String, String>) -> Self {
        Self { data: data.clone(), said: RedactedOptions(said.clone()) }
    }

    async fn fetch_credentials(&self) -> Result<Credentials, CredentialsError> {
        let timeout = CREDENTIALS_TIMEOUT + CREDENTIALS_TIMEOUT / 2;
        let answer = client::local::call(&self.data, endpoints::S3_CREDENTIALS, &self.said.0, timeout).await;
        let answer = answer.map_err(|error| CredentialsError::provider_error(error.for_read_only_request()))?;
        match answer {
            Some(Ok(credentials)) => Ok(credentials.source_label()),
            Some(Err(mut report)) => {
                let why = report.because.pop().unwrap_or(report.message);
                Err(CredentialsError::not_loaded(NoCredentials(why)))
            }
            None => Err(CredentialsError::not_loaded(NoCredentials("its response contains no credentials".into()))),
        }
    }
}

impl ProvideCredentials for ServerCredentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.fetch_credentials())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_lists_every_subcommand_that_works_remotely() {
        let message = RemoteUsageError::Verb.to_string();
        for verb in ["save", "ls", "delete", "prune", "hold", "release"] {
            assert!(message.contains(verb), "{message}");
        }
    }
}
