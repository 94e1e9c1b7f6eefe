//! Implements `quorate backup`, which saves a snapshot, and writes the pending changes to the archive.

use quorate_api::endpoints;
use quorate_base::error::{AppError, AppExitCode};
use quorate_config::RawOptions;

use super::save::SaveArgs;
use super::{EtcdSnapshotArgs, SnapshotVerb, StoreOptions};
use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::request::{self, query_server};

/// Take a snapshot now
///
/// The snapshot is uploaded if S3 is configured. The command exits 0 only if the snapshot is complete, synced to disk
/// and verified. It waits if another snapshot is being taken.
///
/// With --endpoints, it backs up an etcd that quorate does not run, and needs no server or configuration.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate backup
  quorate backup --name before-upgrade
  quorate backup --endpoints https://10.0.0.1:2379 \\
      --cacert ca.crt --cert client.crt --key client.key --dir backups")]
pub(in crate::cli) struct BackupArgs {
    #[command(flatten)]
    save: SaveArgs,
    #[command(flatten)]
    stores: StoreOptions,
}

pub(in crate::cli) fn run(
    given: &RawOptions,
    BackupArgs { mut save, stores }: BackupArgs,
) -> Result<AppExitCode, AppError> {
    save.wait = true;
    let has_server = !save.etcd.has_endpoints();
    let with_client = given.clone().overridden_by(stores.client.to_raw());
    let saved = super::run(given, &EtcdSnapshotArgs { stores, verb: SnapshotVerb::Save(Box::new(save)) })?;
    if has_server
        && let Ok(target) = load_config(&with_client, CommandAccess::Write).and_then(|config| request::target(&config))
    {
        // The snapshot already has every write, and the status reports a failing archive.
        let _ = query_server(&target, endpoints::FLUSH_ARCHIVE, &());
    }
    Ok(saved)
}
