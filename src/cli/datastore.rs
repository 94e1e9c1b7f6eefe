//! Implements `quorate datastore migrate`, which moves the data of a stopped server to another datastore, or imports
//! kine's database. A migration runs as a special kind of reset, and an import as a special kind of restore.

use std::path::PathBuf;

use clap::{ArgGroup, Subcommand};
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::host::HostFacts;
use quorate_config::{Config, Datastore, LoadedConfig, RawOptions};
use quorate_etcd::binary;
use quorate_plan::restore::intent::{RestoreIntent, RestoreOverride};
use quorate_recovery::options::{RecoveryAction, RecoveryOptions};
use quorate_snapshot::protection::keyring;
use quorate_sql::kine::KineSource;

use crate::cli::command_config::{check_service_settings, configure_process};
use crate::cli::options::ServerOptions;
use crate::cli::{output, reset};

/// Move the data to another datastore, or import it from k3s
#[derive(Debug, clap::Args)]
pub(super) struct DatastoreArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Migrate(MigrateArgs),
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum MigrationTarget {
    /// etcd, which other servers can join
    Etcd,
    /// A SQLite file, for a single server
    Sqlite,
    /// The empty PostgreSQL database at datastore-endpoint, which other servers can share
    Postgres,
    /// The empty MySQL or MariaDB database at datastore-endpoint, which other servers can share
    Mysql,
}

impl From<MigrationTarget> for Datastore {
    fn from(target: MigrationTarget) -> Self {
        match target {
            MigrationTarget::Etcd => Self::Etcd,
            MigrationTarget::Sqlite => Self::Sqlite,
            MigrationTarget::Postgres => Self::Postgres,
            MigrationTarget::Mysql => Self::Mysql,
        }
    }
}

/// An import was asked to use a different datastore from the one that this server uses.
#[derive(Debug, thiserror::Error)]
#[error("cannot import into {wanted}, because this server uses {in_use}")]
struct OtherDatastoreInUse {
    wanted: Datastore,
    in_use: Datastore,
    has_data: bool,
}

diagnostic! { OtherDatastoreInUse {
    Self { wanted, has_data: true, .. } => DatastoreUnfit(
        "move the server to that datastore first: quorate datastore migrate --to={}", wanted.word()
    ),
    Self { wanted, .. } => DatastoreUnfit("set datastore-endpoint to {}, or omit --to", wanted.endpoint()),
}}

/// Move the data of a stopped server to another datastore, or import it from k3s
///
/// The migration preserves all keys, revisions and leases, and verifies the new data before switching to it. It keeps
/// the old data, so you can switch back with `quorate server --undo-reset`.
///
/// With --from, the command imports the database of k3s or kine into this server's datastore instead. Keys keep their
/// values and revisions, and the source is never modified. Stop k3s on all servers first.
///
/// This command also accepts the configuration options of `quorate server`. If you start the server with flags, pass
/// the same flags here.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate datastore migrate --to etcd
  quorate datastore migrate --to sqlite --dry-run
  quorate datastore migrate --from /var/lib/rancher/k3s/server/db/state.db
  quorate datastore migrate --from-file /root/k3s-endpoint --dry-run")]
#[command(group = ArgGroup::new("source").args(["from", "from_file"]))]
struct MigrateArgs {
    /// Datastore to move the data to
    #[arg(long, value_enum, value_name = "DATASTORE", required_unless_present = "source")]
    to: Option<MigrationTarget>,
    /// Import from k3s or kine: the path of state.db or its directory, or the value of k3s's datastore-endpoint
    #[arg(long, value_name = "SOURCE")]
    from: Option<String>,
    /// Read the value of --from from a file, to keep a password off the command line
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
    /// Import even if the datastore already has keys. On a shared database, this replaces the data of all servers, even
    /// while they are running. The current data is kept, so you can undo the import
    #[arg(long, requires = "source")]
    replace: bool,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Migrate from a shared database even if it is unreachable or other servers are still using it. With --from,
    /// import even if another program has the source open, the other servers of an etcd cluster are still running, or
    /// the token cannot be verified against the shared database
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    options: ServerOptions,
}

pub(super) fn run(global: &RawOptions, args: &DatastoreArgs) -> Result<AppExitCode, AppError> {
    output::Verbosity::FULL.apply();
    let Verb::Migrate(args) = &args.verb;
    let given = args.options.merged_over(global);
    let LoadedConfig { config, mut warnings, .. } = quorate_config::load(&given, &HostFacts::observe());
    let config = config?;
    configure_process(&config);
    keyring::configure(&config);

    check_service_settings(&given, &config)?;
    warnings.retain(|warning| warning.kind != quorate_config::ProblemKind::ServiceEnvironment);

    let source = match (&args.from, &args.from_file) {
        (Some(text), _) => Some(KineSource::parse(text)?),
        (None, Some(path)) => Some(KineSource::from_file(path)?),
        (None, None) => None,
    };
    if let Some(source) = source {
        return reset::recover_and_report(&config, &warnings, &import_options(&config, args, source)?);
    }
    let target = args.to.map_or(config.datastore, Datastore::from);
    let data = config.data();
    if data.datastore().is_some() && binary::datastore(&config, &data) == target {
        output::print_stdout(&format!("The data is already in {target}.\n"))?;
        return Ok(AppExitCode::Done);
    }
    // Keep the leases, so that clients can continue to use them.
    let options = RecoveryOptions {
        action: RecoveryAction::Migrate { to: target },
        dry_run: args.dry_run,
        intent: RestoreIntent { accepted: RestoreOverride::Force.given(args.force), ..RestoreIntent::default() },
        keep_leases: true,
        ..RecoveryOptions::default()
    };
    reset::recover_and_report(&config, &warnings, &options)
}

/// Returns the options for importing `source` into the datastore that this server uses.
fn import_options(
    config: &Config,
    args: &MigrateArgs,
    source: KineSource,
) -> Result<RecoveryOptions, OtherDatastoreInUse> {
    let data = config.data();
    let in_use = binary::datastore(config, &data);
    // etcd is also the default if datastore-endpoint is unset, so it does not show what the operator wants.
    let configured = Some(config.datastore).filter(|configured| !configured.is_etcd());
    if let Some(wanted) = args.to.map(Datastore::from).or(configured).filter(|wanted| *wanted != in_use) {
        return Err(OtherDatastoreInUse { wanted, in_use, has_data: data.datastore().is_some() });
    }
    Ok(RecoveryOptions {
        action: RecoveryAction::Import { source, replace: args.replace },
        dry_run: args.dry_run,
        intent: RestoreIntent { accepted: RestoreOverride::Force.given(args.force), ..RestoreIntent::default() },
        // The keys with a TTL are attached to leases.
        keep_leases: true,
        // The converted database is a temporary file without a trailer.
        skip_hash: true,
        ..RecoveryOptions::default()
    })
}
