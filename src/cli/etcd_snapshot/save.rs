//! Implements `quorate etcd-snapshot save`, which requests a snapshot from a running server and shows its progress.
//! For an external etcd without a server, it runs `one_shot` instead.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::inventory::SnapshotCopy;
use quorate_api::snapshots::{SAVING_STEP, SaveSnapshotRequest, SaveSnapshotResponse};
use quorate_base::compression::Compression;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_base::text::{escape_control, format_bytes};
use quorate_config::external::ExternalEtcdConfig;
use quorate_config::options::ETCD_S3_BUCKET;
use quorate_config::s3::ENABLE_OPTION;
use quorate_config::{Config, RawOptions};
use quorate_etcd::external::ExternalEtcd;
use quorate_plan::retention::RetentionPolicy;
use quorate_plan::snapshot_name::ON_DEMAND;
use quorate_snapshot::doubt;
use quorate_snapshot::external::ONE_SHOT_NODE;
use quorate_snapshot::one_shot::{OneShotBackup, OneShotOutcome};
use quorate_snapshot::protection::keyring;

use crate::cli::etcd_snapshot::context;
use crate::cli::etcd_snapshot::one_shot::OneShotDisplay;
use crate::cli::etcd_snapshot::prune::BadName;
use crate::cli::etcd_snapshot::retention_args::RetentionArgs;
use crate::cli::external_access::EtcdctlFlags;
use crate::cli::key_options::EncryptionOptions;
use crate::cli::output::OutputFormat;
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::{call_server, get_json};
use crate::cli::{interrupt, output};

const NOT_UPLOADED_WARNING: &str =
    "the snapshot is not uploaded, because the bucket's folder may have forged backups. Set another etcd-s3-folder";

/// Printed if the command is interrupted while the snapshot is being saved.
const SAVE_INTERRUPTED: &str = "the snapshot was cancelled; the server removes its partial files";
/// Printed if the command is interrupted during the upload.
const UPLOAD_INTERRUPTED: &str =
    "the snapshot was saved on this server, and the upload continues in the background; to check it: quorate status";

/// Take a snapshot of the running etcd, and upload it if S3 is configured
///
/// The command exits 0 only if the snapshot is complete, synced to disk and verified.
///
/// With --endpoints, it backs up an etcd that quorate does not run, and needs no server or configuration. The snapshot
/// is kept in --dir, in S3 or, if neither is given, in the current directory. Add --keep-last or a similar rule to
/// prune earlier snapshots afterwards.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot save
  quorate etcd-snapshot save --name before-upgrade --label ticket=4711
  quorate etcd-snapshot save --snapshot-compress=zstd --s3 --s3-bucket backups
  quorate etcd-snapshot save --endpoints https://10.0.0.1:2379 \\
      --cacert ca.crt --cert client.crt --key client.key \\
      --s3 --s3-bucket backups --keep-last 28")]
pub(super) struct SaveArgs {
    /// Base name, which is the first part of the file name. It may contain letters, digits and . _ : + -
    #[arg(long, default_value = ON_DEMAND)]
    name: String,
    /// Compress the snapshot with zstd, or with zip for tools that expect RKE2's format
    #[arg(long, visible_alias = "etcd-snapshot-compress", value_name = "zstd|zip|none", num_args = 0..=1, require_equals = true, default_missing_value = "zstd")]
    snapshot_compress: Option<String>,
    /// Attach a label to the snapshot; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// Wait if another snapshot is being taken, instead of failing
    #[arg(long)]
    pub(super) wait: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    pub(super) etcd: EtcdctlFlags,
    #[command(flatten, next_help_heading = "Pruning after a backup with --endpoints")]
    rules: RetentionArgs,
    #[command(flatten)]
    pub(super) encryption: EncryptionOptions,
}

#[derive(Debug, thiserror::Error)]
enum SaveUsageError {
    #[error("the --keep flags only apply to a backup with --endpoints, because a server prunes separately")]
    Rules,
    #[error("--snapshot-compress must be zstd, zip or none")]
    Compression,
    #[error("--s3-bucket has no effect without --s3, so nothing would be uploaded")]
    BucketWithoutS3,
}

diagnostic! { SaveUsageError {
    Self::Rules => Usage("save the snapshot without them, and then run: quorate etcd-snapshot prune"),
    Self::BucketWithoutS3 => Usage("add --s3"),
    Self::Compression => Usage("choose one of these formats"),
}}

impl SaveArgs {
    fn compression(&self) -> Option<String> {
        self.snapshot_compress.clone().map(|word| match word.as_str() {
            "true" => "zstd".into(),
            "false" => "none".into(),
            _ => word,
        })
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("must be key=value")?;
    if key.is_empty() || text.chars().any(char::is_control) {
        return Err("must be key=value, without control characters".into());
    }
    Ok((key.to_owned(), value.to_owned()))
}

pub(super) fn run(
    target: &ControlTarget,
    given: &RawOptions,
    dir: Option<PathBuf>,
    args: &SaveArgs,
) -> Result<AppExitCode, AppError> {
    if args.rules.policy() != RetentionPolicy::default() {
        return Err(SaveUsageError::Rules.into());
    }
    args.encryption.refuse_for_server()?;

    let request = SaveSnapshotRequest {
        name: args.name.clone(),
        dir,
        compression: args.compression(),
        labels: args.labels.iter().cloned().collect::<BTreeMap<_, _>>(),
        wait: args.wait,
        s3: context::cli_overrides(given),
        requires_encryption: !target.is_remote() && keyring::settings().is_on(),
    };
    let is_elsewhere = request.dir.is_some();

    interrupt::set_message(SAVE_INTERRUPTED);
    let mut progress = ProgressDisplay::new("saving");
    let look = "quorate etcd-snapshot ls";
    let saved = call_server(target, endpoints::SAVE_SNAPSHOT, &request, look, |what, done, all| {
        if !what.is_empty() && what != SAVING_STEP {
            interrupt::set_message(UPLOAD_INTERRUPTED);
        }
        progress.set_step(what, done, all);
    })?;
    drop(progress);
    interrupt::set_message("");

    let status =
        saved.upload.is_none().then(|| get_json(target, endpoints::STATUS, context::REQUEST_TIMEOUT).ok()).flatten();
    if status.and_then(|status| status.at_risk).is_some_and(|risk| risk.is_suspended) {
        output::print_note(&super::sentences::format_warning(NOT_UPLOADED_WARNING));
    }

    print_saved(saved, is_elsewhere, " and removed from this server (etcd-s3-only)", args)
}

/// Backs up `external` without a server. `is_configured` is true if it is the etcd that the configuration names.
pub(super) fn run_once(
    config: &Config,
    given: &RawOptions,
    dir: Option<PathBuf>,
    args: &SaveArgs,
    external: ExternalEtcdConfig,
    is_configured: bool,
) -> Result<AppExitCode, AppError> {
    let s3_overrides = context::cli_overrides(given);
    let mut s3 = config.snapshot.s3.clone();
    let mut usual_dir = config.snapshot.dir.clone();
    let mut host_files = config.snapshot.host_files.clone().unwrap_or_default();
    if is_configured {
        usual_dir = Some(config.snapshot.place(&config.data()));
    } else if config.data().server().exists() {
        // Keep the snapshots of another etcd out of the local server's stores, unless the command line asks for them.
        s3.is_on = s3.is_on && s3_overrides.contains_key(ENABLE_OPTION);
        usual_dir = None;
        if !args.encryption.lists_host_files() {
            host_files.clear();
        }
    }

    if !s3.is_on && s3_overrides.contains_key(ETCD_S3_BUCKET.name) && !s3_overrides.contains_key(ENABLE_OPTION) {
        return Err(SaveUsageError::BucketWithoutS3.into());
    }

    let packing = args.compression().map(|word| Compression::named(&word).ok_or(SaveUsageError::Compression));
    let display = OneShotDisplay::default();
    let backup = OneShotBackup {
        config,
        etcd: ExternalEtcd::new(external),
        node: if is_configured { config.node_name.clone() } else { ONE_SHOT_NODE.to_owned() },
        dir: dir.or(usual_dir),
        s3: s3.with(&s3_overrides)?,
        s3_overrides,
        base: args.name.parse().map_err(BadName)?,
        packing: packing.transpose()?.unwrap_or(config.snapshot.packing),
        labels: args.labels.iter().cloned().collect(),
        rules: args.rules.policy(),
        host_files,
        report: &|event| display.show(event),
    };

    let OneShotOutcome { manifest, path, url, is_remote_only, took, failure } =
        crate::cli::process::runtime()?.block_on(Box::pin(backup.run())).map_err(without_server_hint)?;

    let mut warnings = Vec::new();
    if url.is_none() && config.snapshot.s3.is_suspended() {
        warnings.push(NOT_UPLOADED_WARNING.to_owned());
    }

    let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    let saved =
        SaveSnapshotResponse { manifest, path, upload: url.map(Ok), remote_only: is_remote_only, took_ms, warnings };
    print_saved(saved, !is_remote_only, "", args)?;
    failure.map_or(Ok(AppExitCode::Done), Err)
}

/// Replaces advice to look at the server, because a one-shot backup has none.
fn without_server_hint(failure: AppError) -> AppError {
    let next = match failure.code() {
        ErrorCode::SnapshotStreamFailed => "check that etcd is running, and then try again",
        ErrorCode::SnapshotCorrupt => "this member's data may be damaged. Check etcd's log, or use another endpoint",
        ErrorCode::Cancelled => "run the same command again",
        _ => return failure,
    };
    failure.to_report().with_next(next.to_owned()).into()
}

/// Prints the result of a save, with the file's full path if `is_elsewhere` is set. `removed` is added to the line if
/// the snapshot is only in S3.
fn print_saved(
    saved: SaveSnapshotResponse,
    is_elsewhere: bool,
    removed: &str,
    args: &SaveArgs,
) -> Result<AppExitCode, AppError> {
    let SaveSnapshotResponse { manifest, path, upload, remote_only, took_ms, warnings } = saved;
    for warning in doubt::warning(&manifest).into_iter().chain(warnings.iter().map(|text| escape_control(text))) {
        output::print_stderr(&format!("warning: {warning}\n"));
    }

    let encrypted = manifest.encryption.as_ref().map_or_default(|keys| format!(", encrypted for {keys}"));

    let here = SnapshotCopy::from_manifest(manifest.clone(), format!("file://{}", path.display()));
    let there = upload
        .as_ref()
        .and_then(|upload| upload.as_ref().ok())
        .map(|url| SnapshotCopy::from_manifest(manifest, url.clone()));
    let uploaded_to = there.as_ref().map(|there| there.location.clone());
    let shown = if remote_only && let Some(there) = there { there } else { here };
    let item = SnapshotCopy { uploaded_to, ..shown };

    if !output::print_structured(&item, args.output)? {
        let name = if is_elsewhere { path.display().to_string() } else { item.name.clone() };
        let uploaded = match &item.uploaded_to {
            Some(url) if remote_only => format!("; uploaded to {url}{removed}"),
            Some(url) => format!("; uploaded to {url}"),
            None => String::new(),
        };

        let size = format_bytes(item.size);
        let revision = item.revision.unwrap_or_default();
        let took = std::time::Duration::from_millis(took_ms).as_secs_f64();
        let line = format!("saved {name} ({size}, revision {revision}{encrypted}) in {took:.1} s{uploaded}");
        output::print_result(&format!("{}\n", output::fit_to_terminal(&escape_control(&line))))?;
    }

    match upload {
        Some(Err(report)) => Err(report.into()),
        _ => Ok(AppExitCode::Done),
    }
}
