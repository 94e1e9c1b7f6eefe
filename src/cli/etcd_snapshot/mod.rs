//! Implements `quorate etcd-snapshot`. Start at `run`, which dispatches to a file for each subcommand. The `context`
//! module determines the stores and credentials that the subcommands use.

pub(super) mod all_nodes;
pub(super) mod backup;
pub(super) mod backups;
mod backups_list;
mod browse;
mod change_gaps;
mod changes;
pub(super) mod context;
pub(super) mod copy_back;
mod delete;
mod export;
mod key_history;
mod keys;
mod ls;
mod ls_table;
pub(super) mod member_list;
mod member_steps;
mod one_shot;
mod output_dir;
mod prune;
mod restore;
mod restore_build;
pub(super) mod restore_members;
mod retention_args;
mod s3_check;
mod save;
pub(super) mod sentences;
mod status;
mod verify;

use std::path::PathBuf;

use clap::Subcommand;
use context::{RemoteUsageError, SnapshotContext};
use quorate_api::client::ControlTarget;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, repeat_snapshot_flag};
use quorate_base::shell;
use quorate_config::options::ETCD_SERVER;
use quorate_config::{Config, RawOptions};
use quorate_plan::check_row::CheckRow;

use crate::cli::command_config::{CommandAccess, load_config, or_config_error};
use crate::cli::external_access::{EtcdTarget, with_ignored_endpoints};
use crate::cli::key_options::KeyOptions;
use crate::cli::options::{ClientOptions, S3Options};
use crate::cli::{interrupt, output, request, split_warning};

/// `quorate etcd-snapshot`.
#[derive(Debug, clap::Args)]
pub(super) struct EtcdSnapshotArgs {
    #[command(flatten)]
    stores: StoreOptions,
    #[command(subcommand)]
    verb: SnapshotVerb,
}

// The options that select the stores, the keys and the server. A doc comment here would replace the command's help.
#[derive(Debug, clap::Args)]
struct StoreOptions {
    /// Snapshot directory [default: the running server's etcd-snapshot-dir, or else the configured value]
    #[arg(long, alias = "etcd-snapshot-dir", value_name = "DIR", global = true, display_order = 100, help_heading = None)]
    dir: Option<PathBuf>,
    /// Print only results, warnings and errors
    #[arg(long, short, global = true, display_order = 101, help_heading = None)]
    quiet: bool,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    client: ClientOptions,
    #[command(flatten)]
    s3: S3Options,
}

#[derive(Debug, Subcommand)]
enum SnapshotVerb {
    Save(Box<save::SaveArgs>),
    #[command(visible_aliases = ["list", "l"])]
    Ls(ls::LsArgs),
    Keys(keys::KeysArgs),
    Delete(delete::DeleteArgs),
    Prune(prune::PruneArgs),
    /// Protect snapshots from pruning and deletion
    ///
    /// A hold applies both locally and in S3, and lasts until you release it.
    Hold(delete::SnapshotNameArgs),
    /// Remove the hold from snapshots
    Release(delete::SnapshotNameArgs),
    Verify(verify::VerifyArgs),
    Status(status::SnapshotStatusArgs),
    Restore(restore::RestoreDataDirArgs),
    Export(export::ExportArgs),
    S3Check(s3_check::S3CheckArgs),
    /// Print the value of a key in a snapshot, without restoring it
    Get(browse::KeyArgs),
    /// Show the history of a key, as recorded in a snapshot
    History(key_history::HistoryArgs),
    Diff(browse::DiffArgs),
    Changes(changes::ChangesArgs),
    CopyBack(copy_back::CopyBackArgs),
}

impl SnapshotVerb {
    const fn changes_backups(&self) -> bool {
        matches!(
            self,
            Self::Save(_) | Self::Delete(_) | Self::Prune(_) | Self::Hold(_) | Self::Release(_) | Self::S3Check(_)
        )
    }

    fn command_access(&self) -> CommandAccess {
        match self {
            // This only writes to the directory on the command line, and needs no configuration to find a snapshot by
            // its path.
            Self::Restore(args) if args.is_snapshot_path() => CommandAccess::Read,
            Self::Save(_)
            | Self::Delete(_)
            | Self::Prune(_)
            | Self::Hold(_)
            | Self::Release(_)
            | Self::S3Check(_)
            | Self::CopyBack(_)
            | Self::Export(_)
            | Self::Restore(_) => CommandAccess::Write,
            Self::Ls(_)
            | Self::Keys(_)
            | Self::Verify(_)
            | Self::Status(_)
            | Self::Get(_)
            | Self::History(_)
            | Self::Diff(_)
            | Self::Changes(_) => CommandAccess::Read,
        }
    }
}

/// Runs `s3-check` and returns its results as findings for `quorate doctor`.
pub(super) fn s3_findings(config: &Config, given: &RawOptions) -> Result<Vec<CheckRow>, AppError> {
    s3_check::findings(&SnapshotContext::load(config, given, None)?)
}

pub(super) fn run(given: &RawOptions, args: &EtcdSnapshotArgs) -> Result<AppExitCode, AppError> {
    let mut given = args.stores.keys.merged_over(&args.stores.client.merged_over(&args.stores.s3.merged_over(given)));
    if let SnapshotVerb::Save(save) = &args.verb {
        given = save.encryption.merged_over(&given);
    }

    if args.verb.changes_backups() {
        context::refuse_past_view(&given)?;
    }

    // A save only needs read access to the configuration, because the running server uses its own settings.
    let intent =
        if matches!(args.verb, SnapshotVerb::Save(_)) { CommandAccess::Read } else { args.verb.command_access() };
    let config = load_config(&given, intent)?;

    interrupt::listen();
    if args.stores.quiet {
        output::set_quiet();
    }

    let dir = context::absolute_dir(args.stores.dir.as_deref())?;
    let mut repeated = dir.as_ref().map_or_default(|dir| format!(" --dir={}", shell::quote_path(dir)));
    if matches!(args.verb, SnapshotVerb::Save(_)) {
        repeated += &context::s3_flags(&given);
    }
    repeat_snapshot_flag(&repeated);

    if let SnapshotVerb::Save(save) = &args.verb
        && (config.etcd_server.is_none() || save.etcd.has_endpoints())
    {
        // Without a server, this command relies on the configuration, so errors in it are fatal.
        let strict = || load_config(&given, CommandAccess::Write);
        match save.etcd.resolve(&config, &given)? {
            EtcdTarget::Named(etcd) => return save::run_once(&strict()?, &given, dir, save, etcd, false),
            EtcdTarget::Configured(etcd) => return save::run_once(&strict()?, &given, dir, save, etcd, true),
            EtcdTarget::Own | EtcdTarget::Monitored(_) => {}
        }
    }

    let target = request::target(&config)?;
    if matches!(args.verb, SnapshotVerb::Save(_) | SnapshotVerb::CopyBack(_)) {
        split_warning::print(&target);
    }
    if target.is_remote()
        && let Some(done) = run_on_server(&target, &given, args)
    {
        return done;
    }

    let context = || SnapshotContext::load(&config, &given, dir.clone());
    let keys = &args.stores.keys;
    match &args.verb {
        SnapshotVerb::Save(args) => {
            keys.refuse_for_server()?;
            let saved = save::run(&request::local_target(&config), &given, dir, args);
            saved.map_err(|why| with_ignored_endpoints(&config, or_config_error(&given, why)))
        }
        SnapshotVerb::Ls(args) => ls::run(&context()?, args),
        SnapshotVerb::Keys(args) => self::keys::run(&context()?, args),
        SnapshotVerb::Delete(args) => delete::delete(&context()?, args),
        SnapshotVerb::Prune(args) => {
            // Prefer the running server, because its command line and environment may set different retention rules.
            let is_for_server = dir.is_none() && keys.refuse_for_server().is_ok();
            let asked = is_for_server.then(|| prune::run_on_server(&request::local_target(&config), &given, args));
            // Prune directly if no server is running, or if it is an older version that has no prune route.
            let is_answer = |done: &Result<AppExitCode, AppError>| !matches!(done, Err(why) if [ErrorCode::NotRunning, ErrorCode::RestartRequired].contains(&why.code()));
            asked.filter(is_answer).unwrap_or_else(|| prune::run(&config, &context()?, args))
        }
        SnapshotVerb::Hold(args) => delete::hold(&context()?, args, true),
        SnapshotVerb::Release(args) => delete::hold(&context()?, args, false),
        SnapshotVerb::Verify(args) => verify::run(&config, &given, &context()?, args),
        SnapshotVerb::Status(args) => status::run(&context()?, args),
        SnapshotVerb::Restore(args) => restore::run(&context()?, &given, args),
        SnapshotVerb::Export(args) => export::run(&context()?, args),
        SnapshotVerb::S3Check(args) => s3_check::run(&context()?, args),
        SnapshotVerb::Get(args) => browse::get(&context()?, args),
        SnapshotVerb::History(args) => key_history::run(&context()?, args),
        SnapshotVerb::Diff(args) => browse::diff(&context()?, args),
        SnapshotVerb::Changes(args) => changes::run(&context()?, args),
        SnapshotVerb::CopyBack(args) => copy_back::run(&config, &given, &context()?, args),
    }
}

/// Runs the subcommand on a remote server. Returns `None` for a subcommand that runs on this node even if the
/// configuration or the environment sets `etcd-server`.
fn run_on_server(
    target: &ControlTarget,
    given: &RawOptions,
    args: &EtcdSnapshotArgs,
) -> Option<Result<AppExitCode, AppError>> {
    let is_asked = matches!(
        args.verb,
        SnapshotVerb::Save(_)
            | SnapshotVerb::Ls(_)
            | SnapshotVerb::Delete(_)
            | SnapshotVerb::Hold(_)
            | SnapshotVerb::Release(_)
            | SnapshotVerb::Prune(_)
    );
    if is_asked && args.stores.dir.is_some() {
        return Some(Err(RemoteUsageError::Dir.into()));
    }
    if is_asked && let Err(refusal) = args.stores.keys.refuse_for_server() {
        return Some(Err(refusal.into()));
    }

    match &args.verb {
        SnapshotVerb::Save(args) => Some(save::run(target, given, None, args)),
        SnapshotVerb::Ls(args) => Some(ls::run_on_server(target, given, args)),
        SnapshotVerb::Delete(args) => Some(delete::delete_on_server(target, given, args)),
        SnapshotVerb::Hold(args) => Some(delete::hold_on_server(target, given, args, true)),
        SnapshotVerb::Release(args) => Some(delete::hold_on_server(target, given, args, false)),
        SnapshotVerb::Prune(args) => Some(prune::run_on_server(target, given, args)),
        _ if args.stores.client.has(&ETCD_SERVER) => Some(Err(RemoteUsageError::Verb.into())),
        _ => None,
    }
}
