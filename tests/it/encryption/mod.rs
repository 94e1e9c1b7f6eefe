//! Encrypted and signed snapshots. The `age` and `zstd` programs serve as an independent implementation of the format.

mod configuration;
mod late_files;
mod planted;
mod recipients;
mod token;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, Ran, files_under};

const PASSWORD: &str = "000102030405060708090a0b0c0d0e0f";
pub const TOKEN_MODE: &str = "etcd-snapshot-encryption: token\n";
pub const SECRET_KEY: &str = "/payroll/Qz7kW2";
pub const SECRET_VALUE: &str = "Xv93LmPa41Tn";

/// Runs a shell command in `dir`.
pub fn shell(dir: &Path, command: &str) -> Ran {
    Ran::of(&Command::new("bash").args(["-eo", "pipefail", "-c", command]).current_dir(dir).output().unwrap())
}

/// A key pair from `age-keygen`.
pub struct AgeKey {
    dir: tempfile::TempDir,
}

impl AgeKey {
    pub fn generate() -> Self {
        let dir = tempfile::tempdir().unwrap();
        shell(dir.path(), "age-keygen -o identity; (echo '# safe'; age-keygen -y identity) >recipients").succeeds();
        Self { dir }
    }

    pub fn identity(&self) -> String {
        self.dir.path().join("identity").display().to_string()
    }

    pub fn recipients(&self) -> String {
        self.dir.path().join("recipients").display().to_string()
    }

    pub fn config(&self, mode: &str) -> String {
        format!("etcd-snapshot-encryption: {mode}\netcd-snapshot-recipients-file: {}\n", self.recipients())
    }
}

/// Starts a server whose token has the password `PASSWORD`, and stores the secret.
fn started(config: &str) -> Node {
    let mut node = Node::new(&Etcd::usual()).config(config).env("QUORATE_TOKEN", PASSWORD);
    node.start_ready();
    node.env.retain(|(name, _)| name != "QUORATE_TOKEN");
    node.etcdctl(&["put", SECRET_KEY, SECRET_VALUE]);
    node
}

/// Returns a machine that has nothing but the settings for the bucket.
pub fn new_machine(store: &Store) -> Node {
    Node::new(&Etcd::usual()).config(&store.config())
}

pub fn snapshots(node: &Node, line: &str) -> Ran {
    node.quorate(&["etcd-snapshot"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
}

/// Saves a snapshot, and returns its name.
fn save(node: &Node) -> String {
    crate::s3::basic::name_of(&crate::s3::basic::save(node, &[]))
}

pub fn snapshot_dir(node: &Node) -> PathBuf {
    node.server_dir().join("db/snapshots")
}

pub fn read_manifest(dir: &Path, name: &str) -> Value {
    serde_json::from_slice(&fs::read(dir.join(format!(".metadata/{name}.json"))).unwrap()).unwrap()
}

pub fn write_manifest(dir: &Path, name: &str, manifest: &Value) {
    fs::write(dir.join(format!(".metadata/{name}.json")), manifest.to_string()).unwrap();
}

pub fn password_of(node: &Node) -> String {
    node.quorate(&["token", "show"]).succeeds().trim().rsplit(':').next().unwrap().to_owned()
}

/// Asserts that no file below `dir` contains the secret, or is a database or an archive that could hide it.
pub fn assert_no_plaintext(dir: &Path) {
    for path in files_under(dir).into_iter().filter(|path| path.is_file()) {
        let bytes = fs::read(&path).unwrap();
        for secret in [SECRET_KEY, SECRET_VALUE, "AGE-SECRET-KEY", PASSWORD] {
            assert!(!bytes.windows(secret.len()).any(|found| found == secret.as_bytes()), "{}", path.display());
        }
        let is_harmless = bytes.is_empty() || bytes.starts_with(b"age-encryption.org/v1\n") || bytes.starts_with(b"{");
        assert!(is_harmless, "{}", path.display());
    }
}
