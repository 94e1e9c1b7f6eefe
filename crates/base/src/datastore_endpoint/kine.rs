//! Resolves an endpoint to the database that kine would use, for importing that database.

use super::endpoint::{DatabaseEndpoint, DatabaseKind};
use super::libpq::LibpqEnvironment;
use super::resolve::ResolveContext;
use super::shared_config::{ResolvedSettings, SharedDatabaseConfig};
use super::syntax;
use crate::secret::Secret;

const KINE_DEFAULT_DATABASE: &str = "kubernetes";

/// Resolves `address`, the text after the scheme, with kine's rules for the database name (`prepareConfig` in its
/// drivers). The default name is `kubernetes`, and the path of a PostgreSQL URL is converted to lower case.
///
/// # Errors
/// Fails if the endpoint is invalid. The message never contains a password.
pub fn resolve_as_kine(
    kind: DatabaseKind,
    address: &str,
    environment: &LibpqEnvironment,
) -> Result<DatabaseEndpoint, String> {
    let written = syntax::parameters(kind, address).map_err(|error| error.to_string())?;
    let is_lower_cased =
        kind == DatabaseKind::Postgres && !address.contains("?dbname=") && !address.contains("&dbname=");
    let database = match written.value("dbname") {
        Some(name) if is_lower_cased => name.to_lowercase(),
        name => name.unwrap_or(KINE_DEFAULT_DATABASE).to_owned(),
    };

    let mut config = SharedDatabaseConfig {
        kind,
        address: Secret::new(address.to_owned()),
        ca_file: None,
        cert_file: None,
        key_file: None,
        connections: 1,
        resolution: ResolvedSettings::default(),
    };

    let context = ResolveContext { environment, previous: None, has_other_user: false };
    config.resolve_with_database(&context, Some(&database)).map_err(|error| error.to_string())?;
    Ok(config.endpoint()?)
}
