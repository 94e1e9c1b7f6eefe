//! Parses the source of an import, which is a path or a value of k3s's `datastore-endpoint`.
//!
//! Text that is not understood may contain a password, so it is never repeated in an error.

use std::fmt;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use quorate_base::datastore_endpoint::{self, DatabaseEndpoint, LibpqEnvironment};
use quorate_base::host;

use super::error::KineError;
use super::sqlite_file::SQLITE_MAGIC;

/// The file that k3s uses if its `datastore-endpoint` is unset, or is `sqlite://` without a path.
const K3S_DATABASE: &str = "/var/lib/rancher/k3s/server/db/state.db";
/// The location of the file relative to k3s's `db`, `server` and data directories.
const PATHS_IN_DIRECTORY: [&str; 3] = ["state.db", "db/state.db", "server/db/state.db"];

/// The location of kine's database. Its `Display` and `Debug` forms never contain a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KineSource {
    /// An existing SQLite file. Symbolic links are resolved, because the write-ahead log is next to the real file.
    File(PathBuf),
    /// A PostgreSQL or MySQL database.
    Server(Box<DatabaseEndpoint>),
}

impl KineSource {
    /// Parses the path of a SQLite file or of a directory that contains it, or a value of k3s's `datastore-endpoint`.
    pub fn parse(text: &str) -> Result<Self, KineError> {
        let text = text.trim();
        if let Some((kind, address)) = datastore_endpoint::shared(text) {
            let endpoint = datastore_endpoint::resolve_as_kine(kind, address, &LibpqEnvironment::observe());
            return endpoint.map(|endpoint| Self::Server(Box::new(endpoint))).map_err(KineError::InvalidSource);
        }
        let Some((scheme, rest)) = text.split_once("://") else {
            return if text.is_empty() { Err(invalid("it is empty")) } else { Self::locate(Path::new(text)) };
        };
        match scheme.to_ascii_lowercase().as_str() {
            "sqlite" | "sqlite3" | "litestream" => {
                let path = rest.split_once('?').map_or(rest, |(path, _parameters)| path);
                let path = path.strip_prefix("file:").unwrap_or(path);
                Self::locate(Path::new(if path.is_empty() { K3S_DATABASE } else { path }))
            }
            "http" | "https" | "unix" | "unixs" | "etcd" => Err(KineError::EtcdAddress),
            _ => Err(invalid("its scheme must be sqlite://, postgres:// or mysql://")),
        }
    }

    /// Parses the only line of the file at `path`. If the file is itself a SQLite database, it is the source.
    pub fn from_file(path: &Path) -> Result<Self, KineError> {
        let failed = |source| match read_error(path, source) {
            KineError::NotFound(place) => KineError::EndpointFileNotFound(place),
            other => other,
        };
        let mut magic = [0; SQLITE_MAGIC.len()];
        if host::open_file(path).map_err(failed)?.read_exact(&mut magic).is_ok() && magic == *SQLITE_MAGIC {
            return Self::locate(path);
        }
        let text = String::from_utf8(host::read_small(path).map_err(failed)?).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| invalid("the file in --from-file is not UTF-8 text"))?;
        let line = text.trim_start_matches('\u{feff}').trim();
        let line = ['"', '\''].iter().find_map(|quote| line.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(line);
        let has_scheme = line.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(char::is_alphanumeric));
        if line.contains('\n') {
            return Err(invalid("the file in --from-file must contain only the endpoint, on a single line"));
        }
        if !has_scheme && !line.starts_with('/') {
            return Err(invalid("the line in --from-file must start with mysql://, postgres://, sqlite:// or /"));
        }
        Self::parse(line)
    }

    /// Returns the directory of k3s's embedded etcd, if it is next to this file. k3s then no longer uses the file.
    #[must_use]
    pub fn embedded_etcd(&self) -> Option<PathBuf> {
        if let Self::File(path) = self { embedded_etcd_next_to(path) } else { None }
    }

    fn locate(path: &Path) -> Result<Self, KineError> {
        let file = if path.is_dir() {
            let candidates = || PATHS_IN_DIRECTORY.iter().map(|name| path.join(name));
            let found = candidates().find(|file| file.exists());
            let found = found.or_else(|| candidates().find(|file| embedded_etcd_next_to(file).is_some()));
            found.unwrap_or_else(|| path.join(PATHS_IN_DIRECTORY[0]))
        } else {
            path.to_path_buf()
        };
        if let Some(etcd) = embedded_etcd_next_to(&file)
            && !file.exists()
        {
            return Err(KineError::OnlyEmbeddedEtcd(etcd.display().to_string()));
        }
        file.canonicalize().map(Self::File).map_err(|source| read_error(&file, source))
    }
}

impl fmt::Display for KineSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Server(endpoint) => {
                let hosts: Vec<String> = endpoint.places.iter().map(ToString::to_string).collect();
                write!(f, "the {} database `{}` at {}", endpoint.kind.datastore(), endpoint.database, hosts.join(","))
            }
        }
    }
}

fn embedded_etcd_next_to(file: &Path) -> Option<PathBuf> {
    Some(file.with_file_name("etcd")).filter(|etcd| etcd.join("member/wal").exists())
}

fn invalid(why: &str) -> KineError {
    KineError::InvalidSource(why.to_owned())
}

/// Returns the error for a path that cannot be opened. The path is left out if it may be a mistyped connection string.
fn read_error(path: &Path, source: io::Error) -> KineError {
    let text = path.display().to_string();
    let place = if text.contains(['@', '=', ':']) { "the given file".to_owned() } else { text };
    match source.kind() {
        io::ErrorKind::NotFound => KineError::NotFound(place),
        _ => KineError::Read { place, source },
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_base::error::{ErrorCode, ErrorReport};

    use super::*;

    #[test]
    fn a_file_is_found_by_its_path_its_directories_and_its_endpoint() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let file = root.join("server/db/state.db");
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, SQLITE_MAGIC).unwrap();
        std::os::unix::fs::symlink(&file, root.join("link")).unwrap();
        let expected = KineSource::File(file.clone());
        for form in [
            "ROOT",
            "ROOT/link",
            "ROOT/server/",
            "ROOT/server/db",
            " ROOT/server/db/state.db\r\n",
            "SQLite://ROOT/server/db/state.db?_journal=WAL&cache=shared",
            "sqlite://file:ROOT/server/db/state.db",
        ] {
            assert_eq!(KineSource::parse(&form.replace("ROOT", root.to_str().unwrap())).unwrap(), expected, "{form}");
        }
        assert_eq!(KineSource::from_file(&file).unwrap(), expected);
    }

    #[test]
    fn endpoints_select_the_same_database_as_in_kine() {
        for (text, expected) in [
            ("postgres://k3s:hunter2@db:5433", "the PostgreSQL database `kubernetes` at db:5433"),
            ("postgresql://k3s:hunter2@db:5432/K3S?sslmode=disable", "the PostgreSQL database `k3s` at db:5432"),
            ("postgres://k3s:hunter2@db:5432/?dbname=K3S", "the PostgreSQL database `K3S` at db:5432"),
            ("postgres://k3s:hunter2@db:5432/quorate", "the PostgreSQL database `quorate` at db:5432"),
            ("mysql://k3s:hunter2/@tcp(db:3306)/K3S", "the MySQL database `K3S` at db:3306"),
            ("mysql://", "the MySQL database `kubernetes` at /var/run/mysqld/mysqld.sock"),
        ] {
            let source = KineSource::parse(text).unwrap();
            assert_eq!(source.to_string(), expected);
            assert!(!format!("{source:?}").contains("hunter2"));
        }
    }

    #[test]
    fn a_file_may_have_a_byte_order_mark_quotes_and_crlf() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let endpoint = "mysql://k3s:hunter2@tcp(db)/k3s";
        fs::write(&file, format!("\u{feff} \"{endpoint}\" \r\n\r\n")).unwrap();
        assert_eq!(KineSource::from_file(file.path()).unwrap(), KineSource::parse(endpoint).unwrap());
    }

    #[test]
    fn mistakes_with_from_file_name_their_cause() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("endpoint");
        let report = || ErrorReport::of(&KineSource::from_file(&file).unwrap_err());
        assert!(report().next.unwrap().contains("--from-file"));
        fs::write(&file, "k3s:hunter2@tcp(db)/k3s\n").unwrap();
        assert!(report().message.contains("mysql://"));
    }

    #[test]
    fn mistakes_are_reported_without_the_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let in_file = |text: &str| {
            fs::write(&file, text).unwrap();
            KineSource::from_file(file.path())
        };
        for (result, code) in [
            (KineSource::parse(" "), ErrorCode::ImportSourceInvalid),
            (KineSource::parse("nats://k3s:hunter2@db"), ErrorCode::ImportSourceInvalid),
            (KineSource::parse("https://k3s:hunter2@db:2379"), ErrorCode::ImportSourceInvalid),
            (KineSource::parse("postgres://k3s:hunter2@db:port/k3s"), ErrorCode::ImportSourceInvalid),
            (KineSource::parse("k3s:hunter2@tcp(db)/k3s"), ErrorCode::ImportSourceNotFound),
            (KineSource::parse("host=db password=hunter2"), ErrorCode::ImportSourceNotFound),
            (KineSource::from_file(Path::new("postgres://k3s:hunter2@db")), ErrorCode::ImportSourceNotFound),
            (in_file("hunter2\n"), ErrorCode::ImportSourceInvalid),
            (in_file("datastore-endpoint: postgres://k3s:hunter2@db\n"), ErrorCode::ImportSourceInvalid),
            (in_file("postgres://k3s@db/k3s\nhunter2\n"), ErrorCode::ImportSourceInvalid),
        ] {
            let report = ErrorReport::of(&result.unwrap_err());
            assert_eq!(report.code, code, "{report}");
            assert!(!format!("{report:?}").contains("hunter2"), "{report}");
        }
    }
}
