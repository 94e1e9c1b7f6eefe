//! Reads the sources that libpq uses for anything a connection string omits: the service file, the `PG*` environment
//! variables, the files in `~/.postgresql` and the password file.
//!
//! The libpq chapter of the PostgreSQL manual describes their formats and their precedence.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::endpoint::{DatabaseEndpoint, DatabaseHost, DatabaseKind, TlsMode};
use super::interpret::DEFAULT_DATABASE;
use super::parameters::{ConnectionParameter, ConnectionParameters, EndpointError};
use crate::environment;
use crate::host::files::read_small;
use crate::shell::quote;

/// The environment variables that quorate reads, with the parameter that each variable sets. libpq's other variables
/// only set parameters that quorate ignores.
const VARIABLES: [(&str, &str); 31] = [
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGSERVICE", "service"),
    ("PGSERVICEFILE", "servicefile"),
    ("PGOPTIONS", "options"),
    ("PGAPPNAME", "application_name"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGSSLMODE", "sslmode"),
    ("PGREQUIRESSL", "requiressl"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLSNI", "sslsni"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
    ("PGMINPROTOCOLVERSION", "min_protocol_version"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGCLIENTENCODING", "client_encoding"),
];

/// The directory in which the distributions' builds of libpq look for the server's socket.
const SOCKET_DIRECTORY: &str = "/var/run/postgresql";
/// The directory in which the distributions' builds of libpq look for the system-wide service file.
const SYSTEM_DIRECTORY: &str = "/etc/postgresql-common";

/// The parts of the launcher's environment from which libpq would take its defaults.
#[derive(Default)]
pub struct LibpqEnvironment {
    /// The `PG*` variables that are not empty.
    pub(super) variables: BTreeMap<String, String>,
    pub(super) home: Option<PathBuf>,
    /// The name of the operating system user.
    pub(super) user: Option<String>,
    pub(super) has_socket_directory: bool,
}

impl LibpqEnvironment {
    /// Collects the `PG*` variables, the user and the home directory of this process.
    pub fn observe() -> Self {
        let account = nix::unistd::User::from_uid(nix::unistd::geteuid()).ok().flatten();
        let variables = environment::vars().iter().filter_map(|(name, value)| name.to_str().zip(value.to_str()));
        let variables = variables.filter(|(name, value)| name.starts_with("PG") && !value.is_empty());
        let home = environment::var_os("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
        Self {
            variables: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            home: home.or_else(|| account.as_ref().map(|account| account.dir.clone())),
            user: account.map(|account| account.name),
            has_socket_directory: Path::new(SOCKET_DIRECTORY).is_dir(),
        }
    }

    /// Adds the parameters that the endpoint does not set, first from the service file and then from the variables.
    pub(super) fn inherit(&self, parameters: &mut ConnectionParameters) -> Result<(), EndpointError> {
        let mut from_variables = ConnectionParameters::default();
        for (variable, name) in VARIABLES {
            if let Some(value) = self.variables.get(variable) {
                from_variables.inherit(ConnectionParameter {
                    source: Some(variable.to_owned()),
                    ..ConnectionParameter::new(name, value)
                });
            }
        }
        let given = |name| parameters.find(name).or_else(|| from_variables.find(name)).cloned();
        if let Some(service) = given("service").filter(|service| !service.value.is_empty()) {
            for parameter in self.read_service_parameters(&service, given("servicefile").as_ref())? {
                parameters.inherit(parameter);
            }
        }
        for parameter in from_variables.iter() {
            parameters.inherit(parameter.clone());
        }
        Ok(())
    }

    fn read_service_parameters(
        &self,
        service: &ConnectionParameter,
        file: Option<&ConnectionParameter>,
    ) -> Result<Vec<ConnectionParameter>, EndpointError> {
        let own = file.map(|file| PathBuf::from(&file.value)).or_else(|| self.path_in_home(".pg_service.conf"));
        let system = self.variables.get("PGSYSCONFDIR").map_or(SYSTEM_DIRECTORY, String::as_str);
        if let Some(file) = file.filter(|file| read_text(Path::new(&file.value)).is_err()) {
            return Err(file.error("names a file that cannot be read"));
        }
        let mut paths = own.into_iter().chain([Path::new(system).join("pg_service.conf")]);
        let found = paths.find_map(|path| parse_service_section(&read_text(&path).ok()?, &service.value, &path));
        found.ok_or_else(|| service.error("names a service that is not in PGSERVICEFILE or pg_service.conf"))
    }

    /// Sets the user, the host, the port and the database if no source has set them. `is_bare` means that the endpoint
    /// is just `postgres://`, which uses kine's defaults.
    pub(super) fn set_defaults(&self, parameters: &mut ConnectionParameters, is_bare: bool) {
        let user = if is_bare { None } else { self.user.as_deref() };
        parameters.set_default("user", user.unwrap_or("postgres"));
        if parameters.value("hostaddr").is_none() {
            let has_socket = self.has_socket_directory && !is_bare;
            parameters.set_default("host", if has_socket { SOCKET_DIRECTORY } else { "localhost" });
        }
        parameters.set_default("port", &DatabaseKind::Postgres.default_port().to_string());
        parameters.set_default("dbname", DEFAULT_DATABASE);
    }

    /// Adds each TLS file that exists in `~/.postgresql`, if `endpoint` would use such a file but does not name one.
    pub(super) fn add_default_tls_files(&self, parameters: &mut ConnectionParameters, endpoint: &DatabaseEndpoint) {
        let existing =
            |name: &str| self.path_in_home(".postgresql").map(|dir| dir.join(name)).filter(|path| path.is_file());

        let verifies = !matches!(endpoint.encryption, TlsMode::Off | TlsMode::Preferred);
        let ca = if verifies && endpoint.ca_file.is_none() { existing("root.crt") } else { None };

        let sends_certificate = parameters.find("sslcertmode").is_none_or(|mode| mode.keyword() != "disable");
        let cert = if sends_certificate && endpoint.cert_file.is_none() { existing("postgresql.crt") } else { None };
        let needs_key = (cert.is_some() || endpoint.cert_file.is_some()) && endpoint.key_file.is_none();
        let key = if needs_key { existing("postgresql.key") } else { None };

        for (name, path) in [("sslrootcert", ca), ("sslcert", cert), ("sslkey", key)] {
            if let Some(path) = path {
                parameters.set_default(name, &path.display().to_string());
            }
        }
    }

    /// Looks up the password for each host in the password file.
    ///
    /// # Errors
    /// Returns a warning that explains why the file is ignored.
    pub(super) fn look_up_passwords(
        &self,
        parameters: &ConnectionParameters,
        endpoint: &DatabaseEndpoint,
    ) -> Result<Vec<Option<String>>, String> {
        let named = parameters.value("passfile").map(PathBuf::from);
        let Some(path) = named.clone().or_else(|| self.path_in_home(".pgpass")) else { return Ok(Vec::new()) };
        let shown = quote(&path.display().to_string());

        let (mode, text) = match fs::metadata(&path).and_then(|found| Ok((found.mode(), read_text(&path)?))) {
            Ok(found) => found,
            Err(_) if named.is_none() => return Ok(Vec::new()),
            Err(error) => return Err(format!("the password file {shown} cannot be read: {error}")),
        };

        if crate::host::exposing_bits(&path, mode) != 0 {
            return Err(format!(
                "the password file {shown} is ignored because other users can access it; {}",
                crate::host::how_to_restrict(&path)
            ));
        }

        let passwords = endpoint.places.iter().zip(&endpoint.options.hosts).map(|(place, options)| {
            let host = match place {
                DatabaseHost::Host(host, _) => host.clone(),
                DatabaseHost::Socket(dir) if dir == Path::new(SOCKET_DIRECTORY) => "localhost".to_owned(),
                DatabaseHost::Socket(dir) => dir.display().to_string(),
            };
            let port = options.port.to_string();
            text.lines().find_map(|line| matching_password(line, [&host, &port, &endpoint.database, &endpoint.user]))
        });
        Ok(passwords.collect())
    }

    fn path_in_home(&self, name: &str) -> Option<PathBuf> {
        self.home.as_ref().map(|home| home.join(name))
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&read_small(path)?).trim_start_matches('\u{feff}').to_owned())
}

/// Returns the parameters in the section `[name]` of a service file, or `None` if there is no such section.
fn parse_service_section(text: &str, name: &str, path: &Path) -> Option<Vec<ConnectionParameter>> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.find(|line| *line == format!("[{name}]"))?;
    let pairs = lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
    let source = Some(path.display().to_string());
    let parameter = |(name, value): (&str, &str)| ConnectionParameter {
        source: source.clone(),
        ..ConnectionParameter::new(name.trim(), value.trim())
    };
    Some(pairs.map(parameter).collect())
}

/// Returns the password from a `host:port:database:user:password` line, if each of its other fields is `*` or matches
/// `wanted`.
fn matching_password(line: &str, wanted: [&str; 4]) -> Option<String> {
    if line.starts_with('#') {
        return None;
    }
    let mut rest = line;
    for wanted in wanted {
        let is_wildcard = rest.starts_with("*:");
        let (field, after) = next_field(rest);
        if !is_wildcard && field != wanted {
            return None;
        }
        rest = after?;
    }
    Some(next_field(rest).0)
}

/// Returns the text up to the first colon that is not escaped with a backslash, and what follows that colon.
fn next_field(text: &str) -> (String, Option<&str>) {
    let mut field = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            ':' => return (field, Some(characters.as_str())),
            '\\' => field.push(characters.next().unwrap_or('\\')),
            other => field.push(other),
        }
    }
    (field, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_file_lines_match_as_in_libpq() {
        for (line, expected) in [
            (r"\:\:1:5432:k:u:pass", Some("pass")),
            (r"*:*:*:*:a\:b\\c:comment", Some(r"a:b\c")),
            ("*:*:other:*:pass", None),
            (r"*:*:\*:*:pass", None),
            ("*:*:*:u", None),
            ("#*:*:*:*:pass", None),
        ] {
            assert_eq!(matching_password(line, ["::1", "5432", "k", "u"]).as_deref(), expected, "{line}");
        }
    }
}
