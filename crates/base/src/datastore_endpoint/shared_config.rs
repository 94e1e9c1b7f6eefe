//! The configuration of a shared database, and the file `datastore.json`, through which the launcher passes it to the
//! child.
//!
//! The child does not have the launcher's environment, and with `etcd-user` it also lacks the launcher's permissions.
//! So the file contains the settings after environment variables and password files have been applied, and both
//! processes connect in exactly the same way.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::endpoint::{DatabaseEndpoint, DatabaseKind, TlsCopies};
use super::parameters::ConnectionParameters;
use super::syntax;
use crate::secret::Secret;

/// The `datastore-endpoint` of a shared database, together with its related options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedDatabaseConfig {
    pub kind: DatabaseKind,
    /// The text of the endpoint after the scheme. It may contain a password.
    pub address: Secret,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The maximum number of connections, or 0 for no limit.
    pub connections: usize,
    pub resolution: ResolvedSettings,
}

/// The settings that the launcher has added to an endpoint from its environment and from files. The default value adds
/// nothing.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedSettings {
    /// The parameters from all sources combined. If it is `None`, only the endpoint's text is used.
    pub(super) parameters: Option<ConnectionParameters>,
    /// The password file's entry for each host.
    #[serde(default)]
    pub(super) passwords: Vec<Option<String>>,
    #[serde(default)]
    pub(super) copies: TlsCopies,
    /// Whether `datastore.json` was written by quorate 0.2.0, which converted some endpoints to lower case.
    #[serde(skip)]
    pub(super) is_from_0_2: bool,
    /// The reason why the sources could not be combined. It prevents connecting with only some of the settings.
    #[serde(skip)]
    pub(super) failure: Option<&'static str>,
}

impl fmt::Debug for ResolvedSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolution").field("parameters", &self.parameters).finish_non_exhaustive()
    }
}

/// The content of `datastore.json`.
#[derive(Serialize, Deserialize)]
struct SharedFile {
    postgres: bool,
    address: String,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    #[serde(default)]
    connections: usize,
    /// This field is missing in files that quorate 0.2.0 wrote.
    #[serde(default)]
    resolution: Option<ResolvedSettings>,
}

impl SharedDatabaseConfig {
    /// Serializes the configuration as the content of `datastore.json`, including its passwords.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        let Self { kind, address, ca_file, cert_file, key_file, connections, resolution } = self.clone();
        let postgres = kind == DatabaseKind::Postgres;
        let address = address.reveal().to_owned();
        let resolution = Some(resolution);
        let file = SharedFile { postgres, address, ca_file, cert_file, key_file, connections, resolution };
        serde_json::to_vec(&file).unwrap_or_default()
    }

    /// Parses the content of `datastore.json`. Returns `None` if it is malformed.
    #[must_use]
    pub fn of_json(text: &[u8]) -> Option<Self> {
        let SharedFile { postgres, address, ca_file, cert_file, key_file, connections, resolution } =
            serde_json::from_slice(text).ok()?;
        let kind = if postgres { DatabaseKind::Postgres } else { DatabaseKind::Mysql };
        let resolution = resolution.unwrap_or_else(|| ResolvedSettings {
            parameters: syntax::parameters_as_in_0_2(kind, &address).ok(),
            is_from_0_2: true,
            ..ResolvedSettings::default()
        });
        Some(Self { kind, address: Secret::new(address), ca_file, cert_file, key_file, connections, resolution })
    }

    /// Returns the complete settings for connecting to the database.
    ///
    /// # Errors
    /// Fails if the endpoint is invalid. Loading the configuration reports the same problem in more detail.
    pub fn endpoint(&self) -> Result<DatabaseEndpoint, &'static str> {
        let ResolvedSettings { parameters, passwords, copies, failure, .. } = &self.resolution;
        let mut endpoint = match (failure, parameters) {
            (Some(why), _) => return Err(why),
            (None, Some(all)) => DatabaseEndpoint::from_parameters(self.kind, all).map_err(|error| error.summary())?,
            (None, None) => DatabaseEndpoint::parse(self.kind, self.address.reveal())?,
        };
        endpoint.with_files(self.ca_file.clone(), self.cert_file.clone(), self.key_file.clone());
        for (host, password) in endpoint.options.hosts.iter_mut().zip(passwords) {
            host.password = password.clone().map(Secret::new);
        }
        endpoint.options.tls.copies = copies.clone();
        Ok(endpoint)
    }

    /// Returns the environment variables and service files that contribute to the endpoint.
    pub fn other_sources(&self) -> impl Iterator<Item = &str> {
        self.resolution
            .parameters
            .iter()
            .flat_map(ConnectionParameters::iter)
            .filter_map(|parameter| parameter.source.as_deref())
    }
}
