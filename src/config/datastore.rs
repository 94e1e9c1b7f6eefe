//! Where the data of the cluster is kept: `datastore-endpoint`, in the forms that k3s and RKE2 have, which are those of kine.
//!
//! PostgreSQL has URLs, also with several hosts (its documentation, "Connection URIs"). MySQL has the form of Go's driver
//! (`dsn.go` of go-sql-driver/mysql), which is no URL: a password may have any character, so it is read from the right. A URL is read, too.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::secret::Secret;

pub use crate::datadir::Datastore;

impl Datastore {
    /// Its name in commands and JSON.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Sqlite => "sqlite",
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
        }
    }

    /// Its value of `datastore-endpoint`.
    #[must_use]
    pub const fn endpoint(self) -> &'static str {
        match self {
            Self::Etcd => "etcd://",
            Self::Sqlite => "sqlite://",
            Self::Postgres => "postgres://USER:PASSWORD@HOST/DATABASE",
            Self::Mysql => "mysql://USER:PASSWORD@tcp(HOST)/DATABASE",
        }
    }
}

impl fmt::Display for Datastore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Etcd => "etcd",
            Self::Sqlite => "SQLite",
            Self::Postgres => "PostgreSQL",
            Self::Mysql => "MySQL",
        })
    }
}

/// What is wrong with an endpoint. It may have a password, which is not repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotADatastore {
    #[error("must be sqlite://, postgres://… or mysql://…, or not set for an etcd")]
    Form,
    #[error("must be sqlite:// without a path or parameters: the file is in the data directory, which `data-dir` sets")]
    Path,
    #[error(
        "must not be the address of an etcd: quorate runs its own. Remove the line; docs/migrate.md moves the data of another etcd here"
    )]
    OtherEtcd,
    #[error("is no address of a database: {0}")]
    Address(&'static str),
}

impl FromStr for Datastore {
    type Err = NotADatastore;

    fn from_str(text: &str) -> Result<Self, NotADatastore> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or((text.trim(), ""));
        match scheme.to_ascii_lowercase().as_str() {
            "sqlite" | "sqlite3" if rest.is_empty() => Ok(Self::Sqlite),
            "sqlite" | "sqlite3" => Err(NotADatastore::Path),
            "etcd" if rest.is_empty() => Ok(Self::Etcd),
            "http" | "https" | "unix" | "unixs" | "etcd" => Err(NotADatastore::OtherEtcd),
            _ => match shared(text) {
                Some((kind, address)) => {
                    Endpoint::parse(kind, address).map_err(NotADatastore::Address)?;
                    Ok(kind.datastore())
                }
                None => Err(NotADatastore::Form),
            },
        }
    }
}

/// The kind and address of a database that servers share.
#[must_use]
pub fn shared(text: &str) -> Option<(Kind, &str)> {
    let (scheme, address) = text.trim().split_once("://")?;
    match scheme.to_ascii_lowercase().as_str() {
        "postgres" | "postgresql" => Some((Kind::Postgres, address)),
        "mysql" | "mariadb" => Some((Kind::Mysql, address)),
        _ => None,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Postgres,
    Mysql,
}

impl Kind {
    #[must_use]
    pub const fn datastore(self) -> Datastore {
        match self {
            Self::Postgres => Datastore::Postgres,
            Self::Mysql => Datastore::Mysql,
        }
    }
}

/// Where a server of the database is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    Host(String, u16),
    /// For PostgreSQL the directory of its socket.
    Socket(PathBuf),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    Off,
    /// If the server has it.
    Preferred,
    /// With any certificate.
    Required,
    /// With a certificate of a known CA.
    Authority,
    /// And with the name that was asked for.
    Name,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub kind: Kind,
    /// In the order in which they are asked.
    pub places: Vec<Place>,
    pub user: String,
    pub password: Secret,
    pub database: String,
    pub encryption: Encryption,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// Of the session, such as `search_path`.
    pub settings: Vec<(String, String)>,
}

/// `datastore-endpoint` of a shared database, and the files that belong to it. The server over it gets them as a file: an address with a
/// password has no place on a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedConfig {
    pub kind: Kind,
    /// What follows the scheme.
    pub address: Secret,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// At the most; 0 is no limit.
    pub connections: usize,
}

/// As it is in that file.
#[derive(Serialize, Deserialize)]
struct SharedFile {
    postgres: bool,
    address: String,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    #[serde(default)]
    connections: usize,
}

impl SharedConfig {
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        let Self { kind, address, ca_file, cert_file, key_file, connections } = self.clone();
        let (postgres, address) = (kind == Kind::Postgres, address.reveal().to_owned());
        let file = SharedFile { postgres, address, ca_file, cert_file, key_file, connections };
        serde_json::to_vec(&file).unwrap_or_default()
    }

    #[must_use]
    pub fn of_json(text: &[u8]) -> Option<Self> {
        let SharedFile { postgres, address, ca_file, cert_file, key_file, connections } =
            serde_json::from_slice(text).ok()?;
        let kind = if postgres { Kind::Postgres } else { Kind::Mysql };
        Some(Self { kind, address: Secret::new(address), ca_file, cert_file, key_file, connections })
    }

    /// # Errors
    /// What is wrong with the address. The configuration was checked for that.
    pub fn endpoint(&self) -> Result<Endpoint, &'static str> {
        let mut endpoint = Endpoint::parse(self.kind, self.address.reveal())?;
        endpoint.with_files(self.ca_file.clone(), self.cert_file.clone(), self.key_file.clone());
        Ok(endpoint)
    }
}

/// What is wrong, without any part of the text, which may have a password.
type Read<T> = Result<T, &'static str>;

/// The name of the database if none is given.
const DATABASE: &str = "quorate";
const POSTGRES_PORT: u16 = 5432;
const MYSQL_PORT: u16 = 3306;
const MYSQL_SOCKET: &str = "/var/run/mysqld/mysqld.sock";
/// Parameters of Go's drivers for themselves: they mean nothing here.
const OF_DRIVERS: [&str; 25] = [
    "allowAllFiles",
    "allowCleartextPasswords",
    "allowFallbackToPlaintext",
    "allowNativePasswords",
    "allowOldPasswords",
    "charset",
    "checkConnLiveness",
    "clientFoundRows",
    "collation",
    "columnsWithAlias",
    "compress",
    "connect_timeout",
    "connectionAttributes",
    "default_query_exec_mode",
    "interpolateParams",
    "loc",
    "maxAllowedPacket",
    "multiStatements",
    "parseTime",
    "readTimeout",
    "rejectReadOnly",
    "serverPubKey",
    "statement_cache_capacity",
    "timeout",
    "writeTimeout",
];

impl Endpoint {
    /// Reads what follows the scheme.
    pub fn parse(kind: Kind, text: &str) -> Read<Self> {
        let (address, parameters) = text.split_once('?').filter(|_| kind == Kind::Postgres).unwrap_or((text, ""));
        let mut endpoint = Self {
            kind,
            places: Vec::new(),
            user: if kind == Kind::Postgres { "postgres" } else { "root" }.to_owned(),
            password: Secret::new(String::new()),
            database: DATABASE.to_owned(),
            encryption: Encryption::Preferred,
            ca_file: None,
            cert_file: None,
            key_file: None,
            settings: Vec::new(),
        };
        match kind {
            Kind::Postgres => {
                endpoint.read_url(address, POSTGRES_PORT)?;
                if text.is_empty() {
                    endpoint.password = Secret::new("postgres".into());
                }
                endpoint.read_parameters(parameters)?;
            }
            Kind::Mysql => endpoint.read_dsn(address)?,
        }
        if endpoint.places.is_empty() {
            endpoint.places.push(match kind {
                Kind::Mysql if text.is_empty() => Place::Socket(MYSQL_SOCKET.into()),
                Kind::Mysql => Place::Host("127.0.0.1".into(), MYSQL_PORT),
                Kind::Postgres => Place::Host("localhost".into(), POSTGRES_PORT),
            });
        }
        Ok(endpoint)
    }

    /// `datastore-cafile` and the others: with a CA, the server has to have a certificate of it and its name, as in kine.
    pub fn with_files(&mut self, ca: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) {
        if ca.is_some() && matches!(self.encryption, Encryption::Preferred | Encryption::Required) {
            self.encryption = Encryption::Name;
        }
        self.ca_file = ca.or(self.ca_file.take());
        self.cert_file = cert.or(self.cert_file.take());
        self.key_file = key.or(self.key_file.take());
    }

    fn read_user(&mut self, text: &str, decode: fn(&str) -> String) {
        let (user, password) = text.split_once(':').unwrap_or((text, ""));
        if !user.is_empty() {
            self.user = decode(user);
        }
        self.password = Secret::new(decode(password));
    }

    /// `[user[:password]@][host[:port],…][/database]`.
    fn read_url(&mut self, text: &str, port: u16) -> Read<()> {
        // A password that is not encoded may have an `@` or a `/`.
        let (user, rest) = text.rsplit_once('@').map_or((None, text), |(user, rest)| (Some(user), rest));
        if let Some(user) = user {
            self.read_user(user, decoded);
        }
        let (hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
        for host in hosts.split(',').filter(|host| !host.is_empty()) {
            self.places.push(place(host, port)?);
        }
        if !database.is_empty() {
            self.database = decoded(database);
        }
        Ok(())
    }

    /// `[user[:password]@][protocol[(address)]]/database[?parameters]`.
    fn read_dsn(&mut self, text: &str) -> Read<()> {
        let (address, rest) = text.rsplit_once('/').unwrap_or((text, ""));
        let (database, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let (user, place) = address.rsplit_once('@').map_or((None, address), |(user, place)| (Some(user), place));
        let (protocol, inner) = match place.split_once('(') {
            Some((protocol, inner)) => (protocol, Some(inner.strip_suffix(')').ok_or("a `)` is missing")?)),
            None => (place, None),
        };
        let is_url = inner.is_none() && !matches!(protocol, "" | "tcp" | "unix");
        if let Some(user) = user {
            self.read_user(user, if is_url { decoded } else { str::to_owned });
        }
        let host = match (protocol, inner) {
            ("unix", socket) => {
                self.places.push(Place::Socket(socket.unwrap_or(MYSQL_SOCKET).into()));
                None
            }
            ("" | "tcp", host) => host,
            (host, None) => Some(host),
            _ => return Err("the protocol must be tcp or unix"),
        };
        if let Some(host) = host.filter(|host| !host.is_empty()) {
            self.places.push(self::place(host, MYSQL_PORT)?);
        }
        if !database.is_empty() {
            self.database = decoded(database);
        }
        self.read_parameters(parameters)
    }

    fn read_parameters(&mut self, text: &str) -> Read<()> {
        let (mut hosts, mut port) = (Vec::new(), None);
        for (name, value) in form_urlencoded::parse(text.as_bytes()) {
            let value = value.into_owned();
            match &*name {
                "host" => hosts.extend(value.split(',').map(str::to_owned)),
                "port" => port = Some(value.parse().map_err(|_| "the port is no number up to 65535")?),
                "user" => self.user = value,
                "password" => self.password = Secret::new(value),
                "dbname" | "database" => self.database = value,
                "sslmode" | "tls" => self.encryption = encryption(&value)?,
                "sslrootcert" => self.ca_file = Some(value.into()),
                "sslcert" => self.cert_file = Some(value.into()),
                "sslkey" => self.key_file = Some(value.into()),
                // Only one that can be written to is used, whatever it says.
                "target_session_attrs" => {}
                name if OF_DRIVERS.contains(&name) || name.starts_with("pool_") => {}
                name if name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '.') && !name.is_empty() => {
                    self.settings.push((name.to_owned(), value));
                }
                _ => return Err("a parameter has no proper name"),
            }
        }
        if !hosts.is_empty() {
            let port = port.unwrap_or(POSTGRES_PORT);
            self.places = hosts.iter().map(|host| place(host, port)).collect::<Result<_, _>>()?;
        } else if let Some(given) = port {
            for place in &mut self.places {
                if let Place::Host(_, port) = place {
                    *port = given;
                }
            }
        }
        Ok(())
    }
}

fn encryption(value: &str) -> Read<Encryption> {
    Ok(match value {
        "disable" | "false" => Encryption::Off,
        "allow" | "prefer" | "preferred" => Encryption::Preferred,
        "require" | "skip-verify" => Encryption::Required,
        "verify-ca" => Encryption::Authority,
        "verify-full" | "true" | "kine" => Encryption::Name,
        _ => {
            return Err(
                "sslmode must be disable, prefer, require, verify-ca or verify-full; tls true, false, skip-verify or preferred",
            );
        }
    })
}

/// A host with an optional port, or a socket.
fn place(text: &str, port: u16) -> Read<Place> {
    let text = decoded(text);
    if text.starts_with('/') {
        return Ok(Place::Socket(text.into()));
    }
    let (host, given) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':')),
        // An IPv6 address without brackets has no port.
        None if text.matches(':').count() > 1 => (text.as_str(), None),
        None => text.split_once(':').map_or((text.as_str(), None), |(host, port)| (host, Some(port))),
    };
    let port = match given.filter(|given| !given.is_empty()) {
        Some(given) => given.parse().map_err(|_| "the port is no number up to 65535")?,
        None => port,
    };
    Ok(Place::Host(if host.is_empty() { "localhost" } else { host }.to_owned(), port))
}

/// Without percent encoding. What is none stays as it is.
fn decoded(text: &str) -> String {
    let bytes = text.as_bytes();
    let (mut all, mut at) = (Vec::with_capacity(bytes.len()), 0);
    while let Some(byte) = bytes.get(at) {
        let code = (*byte == b'%').then(|| bytes.get(at + 1..at + 3)).flatten();
        if let Some(code) = code.and_then(|code| hex::decode(code).ok()) {
            all.extend(code);
            at += 3;
        } else {
            all.push(*byte);
            at += 1;
        }
    }
    String::from_utf8(all).unwrap_or_else(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_k3s_has_them_and_never_repeated() {
        for (text, expected) in [
            ("sqlite://", Ok(Datastore::Sqlite)),
            ("SQLite://", Ok(Datastore::Sqlite)),
            ("sqlite", Ok(Datastore::Sqlite)),
            ("etcd", Ok(Datastore::Etcd)),
            ("sqlite:///var/lib/state.db", Err(NotADatastore::Path)),
            ("sqlite://?_journal=WAL", Err(NotADatastore::Path)),
            ("https://10.0.0.1:2379,https://10.0.0.2:2379", Err(NotADatastore::OtherEtcd)),
            ("mysql://root:hunter2@tcp(db:3306)/k3s", Ok(Datastore::Mysql)),
            ("PostgreSQL://root:hunter2@db/k3s", Ok(Datastore::Postgres)),
            ("postgres://root:hunter2@db:port/k3s", Err(NotADatastore::Address("the port is no number up to 65535"))),
            ("nats://x", Err(NotADatastore::Form)),
            ("state.db", Err(NotADatastore::Form)),
        ] {
            let read = text.parse::<Datastore>();
            assert_eq!(read, expected, "{text}");
            assert!(read.is_ok() || !read.unwrap_err().to_string().contains("hunter2"));
        }
    }

    fn read(kind: Kind, text: &str) -> (String, String, String, String) {
        let endpoint = Endpoint::parse(kind, text).unwrap();
        let place = |place: &Place| match place {
            Place::Host(host, port) => format!("{host}:{port}"),
            Place::Socket(path) => path.display().to_string(),
        };
        let places = endpoint.places.iter().map(place).collect::<Vec<_>>().join(" ");
        (endpoint.user, endpoint.password.reveal().to_owned(), places, endpoint.database)
    }

    #[test]
    fn addresses_of_postgresql_are_read() {
        for (text, expected) in [
            ("", ("postgres", "postgres", "localhost:5432", "quorate")),
            ("u:p@db/k3s", ("u", "p", "db:5432", "k3s")),
            ("u:p%40%2f%3A@db:6000/k3s?sslmode=disable", ("u", "p@/:", "db:6000", "k3s")),
            // Not encoded, as people type it.
            ("u:p@ss/w:rd%@db:6000/k3s", ("u", "p@ss/w:rd%", "db:6000", "k3s")),
            ("u@a,b:7,[::1]:8/k?target_session_attrs=read-write", ("u", "", "a:5432 b:7 ::1:8", "k")),
            ("u:p@/k?host=/run/pg&port=1", ("u", "p", "/run/pg", "k")),
            ("u:p@%2Frun%2Fpg/k", ("u", "p", "/run/pg", "k")),
            ("?host=a,b&port=9&user=u&password=%26&dbname=d", ("u", "&", "a:9 b:9", "d")),
        ] {
            let found = read(Kind::Postgres, text);
            assert_eq!((&*found.0, &*found.1, &*found.2, &*found.3), expected, "{text}");
        }
        let options = Endpoint::parse(Kind::Postgres, "h/d?search_path=s&pool_max_conns=9&sslrootcert=/ca").unwrap();
        assert_eq!((options.settings, options.ca_file), (vec![("search_path".into(), "s".into())], Some("/ca".into())));
    }

    #[test]
    fn addresses_of_mysql_are_read_as_gos_driver_reads_them() {
        for (text, expected) in [
            ("", ("root", "", MYSQL_SOCKET, "quorate")),
            ("u:p@tcp(db:3307)/k3s", ("u", "p", "db:3307", "k3s")),
            ("u:p@tcp(db)/", ("u", "p", "db:3306", "quorate")),
            // Any character, also those of the address itself.
            ("u:a@b/c:d(e)%20?f@tcp([::1]:3307)/k3s?tls=true", ("u", "a@b/c:d(e)%20?f", "::1:3307", "k3s")),
            ("u:p@unix(/run/my.sock)/k3s?charset=utf8mb4&parseTime=true", ("u", "p", "/run/my.sock", "k3s")),
            ("u@/k3s", ("u", "", "127.0.0.1:3306", "k3s")),
            ("/k3s", ("root", "", "127.0.0.1:3306", "k3s")),
            ("u:p%40@db:3307/k3s", ("u", "p@", "db:3307", "k3s")),
        ] {
            let found = read(Kind::Mysql, text);
            assert_eq!((&*found.0, &*found.1, &*found.2, &*found.3), expected, "{text}");
        }
    }

    #[test]
    fn what_is_wrong_is_said_without_the_text() {
        for (kind, text) in [
            (Kind::Postgres, "u:hunter2@db:x/k"),
            (Kind::Postgres, "u:hunter2@db/k?sslmode=sometimes"),
            (Kind::Postgres, "u:hunter2@db/k?a%20b=c"),
            (Kind::Mysql, "u:hunter2@tcp(db:3306/k"),
            (Kind::Mysql, "u:hunter2@udp(db)/k"),
        ] {
            let why = Endpoint::parse(kind, text).unwrap_err();
            assert!(!why.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn a_ca_demands_the_name_of_the_server() {
        let mut endpoint = Endpoint::parse(Kind::Mysql, "u@tcp(db)/k").unwrap();
        endpoint.with_files(Some("/ca".into()), None, None);
        assert_eq!((endpoint.encryption, endpoint.ca_file), (Encryption::Name, Some("/ca".into())));
        let mut endpoint = Endpoint::parse(Kind::Postgres, "h/k?sslmode=verify-ca").unwrap();
        endpoint.with_files(Some("/ca".into()), None, None);
        assert_eq!(endpoint.encryption, Encryption::Authority);
    }
}
