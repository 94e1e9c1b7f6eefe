//! Reads whether authentication is enabled in the data that a restore is about to replace.

use quorate_base::datadir::{DataDir, Datastore};
use quorate_config::Config;
use quorate_plan::client_access::ClientAccess;
use quorate_plan::restore::AuthChange;
use quorate_snapshot::browse;
use quorate_sql::datastore;

/// The note for restored data without authentication, if the data in use cannot be read.
pub(crate) const UNKNOWN_BEFORE_NOTE: &str =
    "authentication is disabled in the restored data, so enable it again afterwards if this cluster has been using it";

/// Combines the state of authentication before and after a restore with this server's configuration.
pub(crate) fn change(config: &Config, before: Option<bool>, after: bool) -> AuthChange {
    AuthChange { before, after, has_open_urls: has_open_urls(config) }
}

pub(crate) fn has_open_urls(config: &Config) -> bool {
    config.client_urls.iter().any(|url| url.access == ClientAccess::Open)
}

/// Returns whether authentication is enabled in the data in use, or `None` if there is no data or it cannot be read.
/// The file of a SQL datastore can only be read while no server is running on it.
pub fn is_enabled_in_use(data: &DataDir, is_running: bool) -> Option<bool> {
    if !data.datastore().is_some_and(Datastore::is_etcd) {
        return if is_running { None } else { datastore::is_auth_enabled_in_sqlite(data) };
    }
    let database = datastore::database_in_use(data).ok()??;
    // Retry, because a running etcd may overwrite the pages while they are being read.
    (0..10).find_map(|_| browse::is_auth_enabled(&database).ok())
}
