//! Runs kine, the SQL backend of k3s (`scripts/fetch-kine.sh`), and creates tables in its layout.

use std::process::{Child, Command, Stdio};

use super::database::Kind;
use super::{Access, Ports, eventually, skip, target};

/// Returns the SQL that creates kine's table and the index that lookups by name use. `None` selects SQLite.
pub fn schema(kind: Option<Kind>) -> String {
    let (id, name, revision, bytes) = match kind {
        // This is the type of `name` in older databases, in which numeric keys are stored as numbers.
        None => ("INTEGER PRIMARY KEY AUTOINCREMENT", "INTEGER", "INTEGER", "BLOB"),
        // Older databases have 32-bit IDs.
        Some(Kind::Postgres) => ("SERIAL PRIMARY KEY", "VARCHAR(630)", "INTEGER", "bytea"),
        Some(Kind::Postgres18) => ("BIGSERIAL PRIMARY KEY", "text COLLATE \"C\"", "BIGINT", "bytea"),
        Some(Kind::Mariadb | Kind::Mysql) => (
            "BIGINT UNSIGNED AUTO_INCREMENT PRIMARY KEY",
            "VARCHAR(630) CHARACTER SET ascii",
            "BIGINT UNSIGNED",
            "MEDIUMBLOB",
        ),
    };
    format!(
        "CREATE TABLE kine (id {id}, name {name}, created INTEGER, deleted INTEGER, create_revision {revision}, \
         prev_revision {revision}, lease INTEGER, value {bytes}, old_value {bytes}); \
         CREATE INDEX kine_name_id_index ON kine (name, id);"
    )
}

/// A kine process, which is killed when this value is dropped.
pub struct Kine {
    pub process: Child,
    pub access: Access,
    _ports: Ports,
    _dir: tempfile::TempDir,
}

impl Kine {
    /// Starts kine with the certificates from `of`. Records a skip and returns `None` if kine has not been built.
    pub fn start(endpoint: &str, of: &Access) -> Option<Self> {
        let Ok(program) = target().join("tools/kine/kine").canonicalize() else {
            skip("kine is not in target/tools (scripts/fetch-kine.sh builds it)");
            return None;
        };
        let (ports, dir) = (Ports::claim(), tempfile::tempdir().unwrap());
        let (address, tls) = (format!("127.0.0.1:{}", ports.client()), of.tls.display());
        let process = Command::new(program)
            .current_dir(dir.path())
            .args([
                "--metrics-bind-address=0",
                &format!("--listen-address={address}"),
                &format!("--endpoint={endpoint}"),
            ])
            .arg(format!("--server-cert-file={tls}/server-client.crt"))
            .arg(format!("--server-key-file={tls}/server-client.key"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let kine = Self { process, access: of.at_port(ports.client()), _ports: ports, _dir: dir };
        eventually("kine", || kine.access.ask(async |client| client.get("x", None).await.ok().map(|_| ())));
        Some(kine)
    }
}

impl Drop for Kine {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
