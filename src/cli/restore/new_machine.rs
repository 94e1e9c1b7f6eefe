//! Loads the configuration for `quorate restore`, and writes it on a machine that only has a bucket's URL.
//!
//! The new file combines the command's own options with the settings that the cluster has signed and saved with its
//! backups. It never overrides an option that an existing file sets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_base::datadir::lock;
use quorate_base::durable::{self, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PendingDir};
use quorate_base::environment;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::host::{self, HostFacts};
use quorate_config::files::DropInDraft;
use quorate_config::options::{self, OPTIONS, OptionKind, OptionSpec};
use quorate_config::{
    Config, LoadedConfig, OptionOrigin, RawOptions, ResolvedOptions, parse_switch, s3, saved_settings,
};
use quorate_plan::history::record::SavedSettings;
use quorate_plan::restore::method::LocalData;
use quorate_snapshot::protection::keyring;

use super::context::RestoreContext;
use super::source::{self, BucketFolder};
use crate::cli::command_config::{CommandAccess, config_from_loaded};
use crate::cli::etcd_snapshot::context::temporary_dir;

const RECIPIENTS_FILE: &str = "restored-recipients.txt";
/// The archive's retention if the cluster's own value is unknown. It is long enough never to delete anything.
const UNLIMITED_RETENTION: &str = "3650d";
/// The options that only concern this command, or whose secret the restore stores in the data directory.
const NOT_WRITTEN: [&OptionSpec; 11] = [
    &options::ETCD_S3_AS_OF,
    &options::DEBUG,
    &options::LOG_FORMAT,
    &options::TOKEN,
    &options::TOKEN_FILE,
    &options::ETCD_SNAPSHOT_IDENTITY_FILE,
    &options::ETCD_S3_SESSION_TOKEN,
    &options::NEW_CLUSTER,
    &options::CLUSTER_RESET,
    &options::CLUSTER_RESET_RESTORE_PATH,
    &options::CLUSTER_RESET_BUMP_REVISION,
];
/// The variables with which the AWS tools locate a bucket, in the order of their precedence.
const AWS_VARIABLES: [(&str, &OptionSpec); 5] = [
    ("AWS_ENDPOINT_URL_S3", &options::ETCD_S3_ENDPOINT),
    ("AWS_ENDPOINT_URL", &options::ETCD_S3_ENDPOINT),
    ("AWS_REGION", &options::ETCD_S3_REGION),
    ("AWS_DEFAULT_REGION", &options::ETCD_S3_REGION),
    ("AWS_CA_BUNDLE", &options::ETCD_S3_ENDPOINT_CA),
];

type OptionValues = BTreeMap<&'static str, Vec<String>>;

#[derive(Debug, thiserror::Error)]
enum NewMachineError {
    #[error("--copy needs a data directory that has no data and no running server; nothing was changed")]
    CopyHasData,
    #[error(
        "--copy cannot be used with `{0}`, because the copy could then affect the real cluster; nothing was changed"
    )]
    CopyIsConnected(&'static str),
    #[error("this cluster set `datastore-endpoint`, which is not stored with its backups; nothing was changed")]
    NeedsDatastore,
}

diagnostic! { NewMachineError {
    Self::CopyHasData | Self::CopyIsConnected(_) => RequestRefused(
        "use another machine, or give the copy a new --data-dir and a new --config file. To refresh a staging \
         cluster, give it its own token, and restore a file from `quorate etcd-snapshot export @latest FILE`"
    ),
    Self::NeedsDatastore => Usage(
        "add --datastore-endpoint with the URL of the database, or --datastore-endpoint=etcd to restore into etcd. If \
         quorate only backed up that etcd, add --members-out DIR instead"
    ),
}}

fn set(given: &mut RawOptions, spec: &OptionSpec, value: &str) {
    given.options.insert(spec.name, (vec![value.to_owned()], OptionOrigin::CommandLine(spec.name.to_owned())));
}

/// Loads the configuration as `quorate server --cluster-reset` would, as if the file to write contained `text`.
fn load_with_text(given: &RawOptions, text: String) -> LoadedConfig {
    let mut given = given.clone();
    set(&mut given, &options::CLUSTER_RESET, "true");
    let draft = DropInDraft { path: saved_settings::file_to_write(&given), text };
    quorate_config::load_with(&given, &HostFacts::observe(), &draft)
}

/// Sets the options for a bucket's folder. `typed` is the configuration without them.
fn select_folder(given: &mut RawOptions, typed: &LoadedConfig, BucketFolder { bucket, folder }: &BucketFolder) {
    // An empty value would not override a configured folder, but a slash does.
    let folder = if folder.is_empty() { "/" } else { folder };
    for (spec, value) in
        [(&options::ETCD_S3, "true"), (&options::ETCD_S3_BUCKET, bucket), (&options::ETCD_S3_FOLDER, folder)]
    {
        set(given, spec, value);
    }

    let has_own_settings =
        typed.resolved.is_set(&options::ETCD_S3_BUCKET) || typed.resolved.is_set(&options::ETCD_S3_CONFIG_FILE);
    if has_own_settings {
        return;
    }

    for (variable, spec) in AWS_VARIABLES {
        let value = environment::var(variable).filter(|value| !value.trim().is_empty());
        if let Some(value) = value
            && !typed.resolved.is_set(spec)
            && !given.options.contains_key(spec.name)
        {
            set(given, spec, value.trim());
        }
    }
}

/// Returns the options for the folder at `url`, or `None` if it is not an S3 URL.
pub(in crate::cli) fn with_bucket_url(given: &RawOptions, url: &str) -> Option<RawOptions> {
    let folder = BucketFolder::of(source::s3_path(url)?);
    let mut selected = given.clone();
    select_folder(&mut selected, &quorate_config::load_for_command(given, &HostFacts::observe()), &folder);
    Some(selected)
}

/// Returns the options with the bucket's folder added, and the configuration that they give.
pub(super) fn load(given: &RawOptions, folder: Option<&BucketFolder>) -> Result<(RawOptions, Config), AppError> {
    let host = HostFacts::observe();
    let mut given = given.clone();
    let typed = quorate_config::load_for_command(&given, &host);
    if let Some(folder) = folder {
        select_folder(&mut given, &typed, folder);
    }
    let path = saved_settings::file_to_write(&given);
    let mut loaded = if typed.tentative.as_ref().is_some_and(|config| lock::is_taken(&config.data())) {
        // The running server has checked its own settings, which may include flags that this command lacks.
        quorate_config::load_for_command(&given, &host)
    } else if folder.is_some() && !path.exists() {
        load_with_text(&given, String::new())
    } else {
        let mut as_reset = given.clone();
        set(&mut as_reset, &options::CLUSTER_RESET, "true");
        quorate_config::load(&as_reset, &host)
    };
    // Suggested commands repeat only what was typed, and not the options that stand for the URL.
    for config in loaded.config.iter_mut().chain(&mut loaded.tentative) {
        config.invocation = typed.tentative.as_ref().map_or_default(|typed| typed.invocation.clone());
    }
    Ok((given, config_from_loaded(loaded, CommandAccess::Write)?))
}

/// Returns the options that apply without any flags, which is how the service will run.
fn without_flags(given: &RawOptions) -> ResolvedOptions {
    let files_and_variables = RawOptions { config: given.config.clone(), ..RawOptions::from_environment() };
    quorate_config::load_for_command(&files_and_variables, &HostFacts::observe()).resolved
}

fn is_in_file(resolved: &ResolvedOptions, spec: &OptionSpec) -> bool {
    resolved.origin(spec).is_file()
}

fn has_uploads(resolved: &ResolvedOptions) -> bool {
    resolved.one(&options::ETCD_S3).is_some_and(|(text, _)| parse_switch(text) == Some(true))
}

/// Returns a warning if the backup comes from a bucket, but the server will not upload its own backups.
pub(super) fn no_uploads_note(context: &RestoreContext<'_>) -> Option<String> {
    let lasting = without_flags(&context.given);
    if !context.access.is_bucket_only || context.args.copy || context.found.uploads || has_uploads(&lasting) {
        return None;
    }

    let note = "etcd-s3 is off in this server's configuration files, so its new backups will not reach the bucket";
    if !context.host.is_server() || !needs_settings(context, &lasting) {
        return Some(note.to_owned());
    }
    Some(format!(
        "{note}. A running server cannot take the cluster's backup settings, including its encryption. Either stop the \
         server before you restore, or configure them yourself afterward"
    ))
}

/// Checks whether this is a new machine whose files, which give the options `lasting`, do not say where its backups go.
fn needs_settings(context: &RestoreContext<'_>, lasting: &ResolvedOptions) -> bool {
    let has_bucket =
        [&options::ETCD_S3_BUCKET, &options::ETCD_S3_CONFIG_FILE].iter().any(|spec| is_in_file(lasting, spec));
    let is_new = context.access.is_bucket_only && context.found.situation.data == LocalData::Missing;
    is_new && !has_bucket && !saved_settings::file_to_write(&context.given).exists()
}

/// Returns the lines that bring back the URLs for clients without a certificate, if a new machine lacks them.
pub(super) fn client_url_lines(context: &RestoreContext<'_>) -> Vec<String> {
    let config = &context.config;
    match &context.found.settings {
        Some(saved) if context.found.situation.data == LocalData::Missing => {
            saved_settings::client_url_lines(saved, &config.client_urls, config.node_ip(), host::can_listen_on)
        }
        _ => Vec::new(),
    }
}

/// Fails unless a restored copy would be isolated from the real cluster, its database and its backups.
pub(super) fn check_rehearsal(context: &RestoreContext<'_>) -> Result<(), AppError> {
    let config = &context.config;
    let lasting = without_flags(&context.given);
    if context.found.situation.data != LocalData::Missing || lock::is_taken(&config.data()) {
        return Err(NewMachineError::CopyHasData.into());
    }
    let uploads = has_uploads(&lasting);
    let connections = [
        (uploads, options::ETCD_S3.name),
        (config.shared.is_some() || config.external.is_some(), options::DATASTORE_ENDPOINT.name),
        (!config.servers.is_empty(), options::SERVER.name),
        (config.snapshot.dir.is_some(), options::ETCD_SNAPSHOT_DIR.name),
        // The copy's heartbeats would hide an outage of the real cluster.
        (config.heartbeat_url.is_some(), options::HEARTBEAT_URL.name),
    ];
    let connection = connections.into_iter().find(|(is_set, _)| *is_set);
    connection.map_or(Ok(()), |(_, name)| Err(NewMachineError::CopyIsConnected(name).into()))
}

/// The configuration of a new machine, which has not been written yet.
pub(super) struct NewConfiguration {
    /// The configuration with which the restore runs. The ports in it become part of the restored data.
    pub config: Config,
    pub notes: Vec<String>,
    /// The path and the contents of each file.
    files: Vec<(PathBuf, String)>,
    /// Holds the recipients file until it has been written.
    _scratch: PendingDir,
}

impl NewConfiguration {
    /// Returns `None` if the server has data, or if its files already say where its backups go.
    pub(super) fn prepare(context: &RestoreContext<'_>) -> Result<Option<Self>, AppError> {
        let given = &context.given;
        let lasting = without_flags(&context.given);
        let path = saved_settings::file_to_write(given);

        if context.host.is_server() || !needs_settings(context, &lasting) {
            return Ok(None);
        }

        let (mut values, mut notes) = restored_values(context)?;
        values.extend(own_values(context, &mut notes));
        let is_copy = context.args.copy;
        values.retain(|name, _| {
            let is_for_uploads = s3::is_ours(name) || *name == options::ETCD_S3_ARCHIVE.name;
            !(is_copy && is_for_uploads) && options::find(name).is_some_and(|spec| !is_in_file(&lasting, spec))
        });

        if is_copy {
            notes.push(
                "this is a copy, so it never uploads backups. It has the real cluster's CAs and token".to_owned(),
            );
        }

        let scratch = temporary_dir(None)?;
        let mut for_restore = given.clone();
        let mut files = Vec::new();

        let recipients = context.found.settings.as_ref().map_or_default(|saved| saved.recipients.join("\n"));
        let spec = &options::ETCD_SNAPSHOT_RECIPIENTS_FILE;
        if !recipients.is_empty() && !lasting.is_set(spec) && !values.contains_key(spec.name) {
            let draft = scratch.path().join(RECIPIENTS_FILE);
            let lasting = path.with_file_name(RECIPIENTS_FILE);
            durable::write_file(&draft, recipients.as_bytes(), PRIVATE_FILE_MODE)?;
            set(&mut for_restore, spec, &draft.to_string_lossy());
            values.insert(spec.name, vec![absolute(&lasting.to_string_lossy())]);
            files.push((lasting, recipients + "\n"));
        }

        let text = saved_settings::to_yaml(&values);
        let config = Config {
            invocation: context.config.invocation.clone(),
            ..load_with_text(&for_restore, text.clone()).config?
        };
        keyring::configure(&config);
        check_writable(&path)?;
        files.push((path, text));
        Ok(Some(Self { config, notes, files, _scratch: scratch }))
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.files.iter().map(|(path, _)| path.clone()).collect()
    }

    /// Writes the files, runs `restore`, and removes the files again if nothing was restored. The files come first, so
    /// that restored data never starts with the default retention.
    pub(super) fn write_around<T>(&self, restore: impl FnOnce() -> Result<T, AppError>) -> Result<T, AppError> {
        let data = self.config.data();
        let write = |(path, text): &(PathBuf, String)| {
            let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.exists());
            dir.map_or(Ok(()), |dir| durable::create_dir_all(dir, PRIVATE_DIR_MODE))?;
            durable::write_file(&absolute_path(path), text.as_bytes(), PRIVATE_FILE_MODE)
        };
        let had_dirs = self.files.iter().all(|(path, _)| path.parent().is_some_and(Path::exists));
        let done = self.files.iter().try_for_each(write).map_err(AppError::from).and_then(|()| restore());
        if done.is_err() && !quorate_etcd::data_state::has_data(&data) {
            // Report the original error. A leftover file only has the settings that a second attempt needs too.
            if had_dirs {
                self.files.iter().for_each(|(path, _)| _ = durable::remove_file(&absolute_path(path)));
            } else {
                let _ = durable::remove_files(&self.paths());
            }
        }
        let done = done?;
        if self.files.iter().any(|(_, text)| text.contains(options::ETCD_S3_BUCKET.name)) {
            durable::write_file(&data.snapshot_due(), b"", PRIVATE_FILE_MODE)?;
        }
        Ok(done)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot save the backups' settings in {}", .0.display())]
struct SettingsNotWritable(PathBuf, #[source] nix::errno::Errno);

const UNWRITABLE_ADVICE: &str = "make that directory writable, or put the S3 settings in the configuration yourself, so that nothing has to be saved";

diagnostic! { SettingsNotWritable {
    Self(_, nix::errno::Errno::EROFS) => ReadOnlyFileSystem(UNWRITABLE_ADVICE),
    Self(_, nix::errno::Errno::ENOTDIR) => PathInTheWay("move the file or the broken link in that path away"),
    Self(..) => PermissionDenied(UNWRITABLE_ADVICE),
}}

/// Fails if `path` could not be created, so that a dry run fails like the restore.
fn check_writable(path: &Path) -> Result<(), SettingsNotWritable> {
    let path = absolute_path(path);
    let Some(dir) = path.ancestors().skip(1).find(|dir| dir.symlink_metadata().is_ok()) else { return Ok(()) };
    if !dir.is_dir() {
        return Err(SettingsNotWritable(path.clone(), nix::errno::Errno::ENOTDIR));
    }
    nix::unistd::access(dir, nix::unistd::AccessFlags::W_OK).map_err(|errno| SettingsNotWritable(path.clone(), errno))
}

fn absolute_path(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}

fn absolute(path: &str) -> String {
    absolute_path(Path::new(path)).to_string_lossy().into_owned()
}

/// Returns the cluster's saved settings, or settings that delete nothing if there are none, with notes about them.
fn restored_values(context: &RestoreContext<'_>) -> Result<(OptionValues, Vec<String>), AppError> {
    let Some(SavedSettings { options: saved, omitted, .. }) = &context.found.settings else {
        let mut values = OptionValues::from([
            (options::ETCD_SNAPSHOT_RETENTION.name, vec!["0".to_owned()]),
            (options::ETCD_ARCHIVE_RETENTION.name, vec![UNLIMITED_RETENTION.to_owned()]),
        ]);
        if context.found.has_archive {
            values.insert(options::ETCD_S3_ARCHIVE.name, vec!["true".to_owned()]);
        }
        if context.found.is_protected {
            values.insert(options::ETCD_SNAPSHOT_ENCRYPTION.name, vec!["token".to_owned()]);
        }

        let note = "these backups have no settings that are signed with the token, so the new configuration turns \
                    pruning off. Review its schedule, retention and encryption";
        return Ok((values, vec![note.to_owned()]));
    };

    let lasting = without_flags(&context.given);
    let lacks = |spec: &OptionSpec| !context.given.options.contains_key(spec.name) && !is_in_file(&lasting, spec);
    let lacks_datastore = omitted.iter().any(|name| name == options::DATASTORE_ENDPOINT.name);
    if lacks_datastore && !context.config.is_datastore_set && !context.args.copy {
        return Err(NewMachineError::NeedsDatastore.into());
    }

    let known = saved.iter().filter(|(name, values)| saved_settings::is_saved(name, values));
    let values = known.filter_map(|(name, values)| Some((options::find(name)?.name, values.clone()))).collect();
    // The plan shows the options whose values were only recorded.
    let unknown = omitted.iter().filter(|name| !saved.contains_key(*name));
    let missing: Vec<&str> = unknown.map(String::as_str).filter(|name| options::find(name).is_none_or(lacks)).collect();
    let note = (!missing.is_empty()).then(|| format!("these options were not saved: {}", missing.join(", ")));
    Ok((values, note.into_iter().collect()))
}

/// Returns the options from the command line and the environment, which the service will not have.
fn own_values(context: &RestoreContext<'_>, notes: &mut Vec<String>) -> OptionValues {
    let lasts = |spec: &&OptionSpec| !NOT_WRITTEN.contains(spec) && spec.scope != options::OptionScope::Client;
    let resolved = quorate_config::load_for_command(&context.given, &HostFacts::observe()).resolved;

    let mut values = OptionValues::new();
    let is_own = |spec: &&OptionSpec| context.given.options.get(spec.name).is_some_and(|(_, origin)| !origin.is_file());
    for spec in OPTIONS.iter().filter(lasts).filter(is_own) {
        let text = |(text, _): &(String, _)| {
            if spec.kind == OptionKind::Path { absolute(text) } else { s3::from_here(spec.name, text) }
        };
        values.insert(spec.name, resolved.all(spec).iter().map(text).collect());
    }

    if context.args.copy {
        return values;
    }

    let keys = [options::ETCD_S3_ACCESS_KEY.name, options::ETCD_S3_SECRET_KEY.name];
    let said = &context.access.s3;
    values.extend(keys.iter().filter_map(|name| Some((*name, vec![said.get(*name)?.clone()]))));
    if said.contains_key(options::ETCD_S3_SESSION_TOKEN.name) || resolved.is_set(&options::ETCD_S3_SESSION_TOKEN) {
        values.retain(|name, _| !keys.contains(name));
        notes.push("the S3 credentials are temporary, so they are not written. Give the server its own".to_owned());
    } else if values.contains_key(keys[1]) {
        notes.push("the configuration includes the S3 keys, and only its owner can read it".to_owned());
    }
    values
}
