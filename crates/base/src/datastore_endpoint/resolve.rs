//! Combines an endpoint with all other sources of connection settings. This happens once, when the launcher reads its
//! configuration.
//!
//! From highest to lowest precedence, the sources are the database that the server already uses, the `datastore-*file`
//! options, the endpoint, the service file, the `PG*` variables and the defaults. Service files and variables only
//! apply to PostgreSQL.

use super::endpoint::{DatabaseEndpoint, DatabaseKind, TlsMode};
use super::libpq::LibpqEnvironment;
use super::parameters::{ConnectionParameters, EndpointError};
use super::shared_config::{ResolvedSettings, SharedDatabaseConfig};
use super::{continuity, syntax};

/// The inputs other than the configuration that affect how an endpoint is resolved.
pub struct ResolveContext<'a> {
    pub environment: &'a LibpqEnvironment,
    /// The content of `datastore.json`, if this server already has data in a shared database.
    pub previous: Option<&'a SharedDatabaseConfig>,
    /// Whether the child runs as another user, who may be unable to read the TLS files.
    pub has_other_user: bool,
}

impl SharedDatabaseConfig {
    /// Combines all sources of settings into [`Self::resolution`], and returns any warnings. After an error,
    /// [`Self::endpoint`] also fails.
    pub fn resolve(&mut self, circumstances: &ResolveContext<'_>) -> Result<Vec<String>, EndpointError> {
        self.resolve_with_database(circumstances, None)
            .inspect_err(|error| self.resolution.failure = Some(error.summary()))
    }

    /// Combines all sources of settings. If `database` is given, it replaces the database name in the endpoint.
    pub(super) fn resolve_with_database(
        &mut self,
        circumstances: &ResolveContext<'_>,
        database: Option<&str>,
    ) -> Result<Vec<String>, EndpointError> {
        let ResolveContext { environment, previous, has_other_user } = *circumstances;
        let is_postgres = self.kind == DatabaseKind::Postgres;
        let is_bare = self.address.reveal().is_empty();

        let written = syntax::parameters(self.kind, self.address.reveal())?;
        let mut parameters = written.clone();
        if let Some(database) = database {
            parameters.set("dbname", database);
        }
        // As in kine, this takes precedence over PGSSLMODE.
        if self.ca_file.is_some() && written.find("sslmode").is_none() {
            parameters.set("sslmode", "verify-full");
        }

        if is_postgres {
            environment.inherit(&mut parameters)?;
            environment.set_defaults(&mut parameters, is_bare);
        }
        parameters.make_paths_absolute();

        let previous = previous.filter(|previous| previous.kind == self.kind);
        let mut warnings =
            previous.map_or_else(Vec::new, |previous| continuity::keep_previous(previous, &written, &mut parameters));

        if self.ca_file.is_some() {
            parameters.remove("sslrootcert");
        }
        // A client certificate is pointless if the connection may fall back to plain text.
        if self.cert_file.is_some() && parameters.find("sslmode").is_none() && parameters.find("sslrootcert").is_none()
        {
            parameters.set("sslmode", "require");
        }

        let mut resolution = ResolvedSettings::default();
        if is_postgres {
            let endpoint = self.build_endpoint(&parameters)?;
            environment.add_default_tls_files(&mut parameters, &endpoint);
            if parameters.value("password").is_none() {
                match environment.look_up_passwords(&parameters, &endpoint) {
                    Ok(passwords) => resolution.passwords = passwords,
                    Err(warning) => warnings.push(warning),
                }
            }
            if is_bare {
                parameters.set_default("password", "postgres");
            }
        }

        let endpoint = self.build_endpoint(&parameters)?;
        check_tls(&endpoint, &parameters)?;
        warnings.extend(self.tls_warning(&endpoint));
        if has_other_user && endpoint.may_use_tls() {
            resolution.copies = endpoint.copy_tls_files();
        }

        self.resolution = ResolvedSettings { parameters: Some(parameters), ..resolution };
        Ok(warnings)
    }

    fn build_endpoint(&self, parameters: &ConnectionParameters) -> Result<DatabaseEndpoint, EndpointError> {
        let mut endpoint = DatabaseEndpoint::from_parameters(self.kind, parameters)?;
        endpoint.with_files(self.ca_file.clone(), self.cert_file.clone(), self.key_file.clone());
        Ok(endpoint)
    }

    fn tls_warning(&self, endpoint: &DatabaseEndpoint) -> Option<String> {
        let warning = match endpoint.encryption {
            TlsMode::Off if endpoint.ca_file.is_some() || self.cert_file.is_some() => {
                "TLS is turned off, so the CA and the client certificate are not used and the connection is not encrypted"
            }
            TlsMode::Preferred | TlsMode::Required if self.cert_file.is_some() && endpoint.may_use_tls() => {
                "the database's certificate is not verified; set datastore-cafile"
            }
            _ => return None,
        };
        Some(warning.to_owned())
    }
}

/// Rejects the combinations of TLS parameters that psql rejects.
fn check_tls(endpoint: &DatabaseEndpoint, parameters: &ConnectionParameters) -> Result<(), EndpointError> {
    let reject = |name, why| parameters.find(name).map_or(Ok(()), |parameter| Err(parameter.error(why)));
    if endpoint.encryption == TlsMode::Authority && endpoint.ca_file.is_none() && endpoint.may_use_tls() {
        return reject(
            "sslmode",
            "is verify-ca without a CA, which would accept any certificate from any public CA; set datastore-cafile, or use verify-full",
        );
    }
    if endpoint.options.tls.is_direct && matches!(endpoint.encryption, TlsMode::Off | TlsMode::Preferred) {
        return reject("sslnegotiation", "is direct, which requires sslmode=require, verify-ca or verify-full");
    }
    if endpoint.options.requires_channel_binding && !endpoint.may_use_tls() {
        return reject("channel_binding", "is require, which needs a TCP connection with TLS");
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests write plain files")]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::super::endpoint::DatabaseHost;
    use super::*;
    use crate::secret::Secret;

    /// The result of one server start, read back from `datastore.json` in the same way as the child reads it.
    struct Start {
        config: SharedDatabaseConfig,
        endpoint: DatabaseEndpoint,
        warnings: Vec<String>,
    }

    fn try_start(
        address: &str,
        variables: &[(&str, &str)],
        previous: Option<&SharedDatabaseConfig>,
    ) -> Result<Start, String> {
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let environment = LibpqEnvironment { variables, user: Some("operator".into()), ..LibpqEnvironment::default() };
        let mut config = SharedDatabaseConfig {
            kind: DatabaseKind::Postgres,
            address: Secret::new(address.to_owned()),
            ca_file: None,
            cert_file: None,
            key_file: None,
            connections: 0,
            resolution: ResolvedSettings::default(),
        };
        let resolved = config.resolve(&ResolveContext { environment: &environment, previous, has_other_user: false });
        assert_eq!(resolved.is_ok(), config.endpoint().is_ok());
        let warnings = resolved.map_err(|error| error.to_string())?;
        let of_child = SharedDatabaseConfig::of_json(&config.to_json()).unwrap();
        assert_eq!(of_child.endpoint(), config.endpoint());
        Ok(Start { endpoint: of_child.endpoint().unwrap(), config: of_child, warnings })
    }

    fn start(address: &str, variables: &[(&str, &str)], previous: Option<&SharedDatabaseConfig>) -> Start {
        try_start(address, variables, previous).unwrap()
    }

    fn written_by_0_2(address: &str) -> SharedDatabaseConfig {
        let file = serde_json::json!({ "postgres": true, "address": address, "ca_file": null, "connections": 4 });
        SharedDatabaseConfig::of_json(file.to_string().as_bytes()).unwrap()
    }

    fn host(name: &str, port: u16) -> Vec<DatabaseHost> {
        vec![DatabaseHost::Host(name.into(), port)]
    }

    #[test]
    fn the_endpoint_overrides_the_service_which_overrides_variables() {
        let dir = tempfile::tempdir().unwrap();
        let services = dir.path().join("services");
        fs::write(&services, "[other]\nport=1\n[k3s]\n# comment\nhost=db\nuser=ignored\n[last]\nport=2\n").unwrap();
        let variables = [
            ("PGSERVICEFILE", services.to_str().unwrap()),
            ("PGHOST", "ignored"),
            ("PGPORT", "6000"),
            ("PGSSLMODE", "verify-full"),
        ];
        let Start { endpoint, .. } = start("u@/k?service=k3s", &variables, None);
        assert_eq!((endpoint.places, endpoint.user), (host("db", 6000), "u".into()));
        assert_eq!(endpoint.encryption, TlsMode::Name);
        assert!(try_start("u@/k?service=missing", &variables, None).err().unwrap().contains("`service`"));
        assert!(try_start("u@db/k", &[("PGSSLMODE", "on")], None).err().unwrap().contains("PGSSLMODE"));
        assert_eq!(start("db/k", &[], None).endpoint.user, "operator");
    }

    #[test]
    fn each_host_gets_its_password_from_a_private_password_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pgpass");
        fs::write(&file, "a:5432:k:u:first\nb:*:*:*:second\n").unwrap();
        for (mode, expected) in [(0o600, [Some("first"), Some("second"), None]), (0o644, [None; 3])] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            let started = start("u@a,b,c/k", &[("PGPASSFILE", file.to_str().unwrap())], None);
            let hosts = started.endpoint.options.hosts.iter();
            assert_eq!(hosts.map(|host| host.password.as_ref().map(Secret::reveal)).collect::<Vec<_>>(), expected);
            assert_eq!(started.warnings.len(), usize::from(mode == 0o644));
        }
    }

    #[test]
    fn a_lower_cased_endpoint_keeps_its_database_until_the_name_is_changed() {
        let address = "U:PassWord@db/K3S_Prod?sslmode=Disable";
        let upgraded = start(address, &[], Some(&written_by_0_2(&address.to_lowercase())));
        let restarted = start(address, &[], Some(&upgraded.config));
        for Start { endpoint, warnings, .. } in [&upgraded, &restarted] {
            assert_eq!([&endpoint.user, endpoint.password.reveal(), &endpoint.database], ["u", "password", "k3s_prod"]);
            assert_eq!(warnings.len(), 3);
            assert!(!warnings.concat().contains("PassWord"));
        }
        let rotated = start("U:NewWord@db/K3S_Prod", &[], Some(&restarted.config));
        assert_eq!([rotated.endpoint.password.reveal(), &rotated.endpoint.database], ["NewWord", "k3s_prod"]);
        assert_eq!(start("u:NewWord@db/k3s_prod", &[], Some(&rotated.config)).warnings, [""; 0]);
        assert_eq!(start(address, &[], None).endpoint.database, "K3S_Prod");
    }

    #[test]
    fn an_upgrade_does_not_move_a_server_to_another_database() {
        let variables = [
            ("PGHOST", "other"),
            ("PGHOSTADDR", "127.0.0.9"),
            ("PGPORT", "1"),
            ("PGDATABASE", "other"),
            ("PGUSER", "other"),
            ("PGOPTIONS", "-c search_path=other"),
        ];
        for address in ["", "u:p@db", "?dbname=a+b&password=c+d", "u@/k?host=/run/pg&port=7", "u@db:7/k?host=a&host=b"]
        {
            let previous = written_by_0_2(address);
            assert_eq!(start(address, &variables, Some(&previous)).endpoint, previous.endpoint().unwrap(), "{address}");
        }
        let unaffected = "u:p@db:7/k?sslmode=require";
        assert_eq!(start(unaffected, &[], Some(&written_by_0_2(unaffected))).warnings, [""; 0]);
    }

    #[test]
    fn the_previous_start_cannot_choose_another_file() {
        let address = "u@db/k?sslcert=/a.crt&sslkey=/a.key";
        let recorded = String::from_utf8(start(address, &[], None).config.to_json()).unwrap();
        let edited =
            SharedDatabaseConfig::of_json(recorded.replace("\"/a.key\"", "\"/other.key\"").as_bytes()).unwrap();
        assert_eq!(edited.endpoint().unwrap().key_file, Some("/other.key".into()));
        assert_eq!(start(address, &[], Some(&edited)).endpoint.key_file, Some("/a.key".into()));
    }

    #[test]
    fn a_host_follows_its_variable_but_the_database_does_not() {
        let first = start("u@", &[("PGHOST", "a"), ("PGDATABASE", "k")], None);
        let moved = start("u@", &[("PGHOST", "b"), ("PGDATABASE", "other")], Some(&first.config));
        assert_eq!((&moved.endpoint.places, moved.endpoint.database.as_str()), (&host("b", 5432), "k"));
        let from_a_shell = start("u@", &[], Some(&moved.config));
        assert_eq!(from_a_shell.endpoint, moved.endpoint);
        assert_eq!(start("u@/other", &[], Some(&moved.config)).endpoint.database, "other");
    }
}
