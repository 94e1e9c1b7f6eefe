//! Helpers for the tests and the benchmark that run pods: a Kubernetes node, a Helm release and a ledger of writes.

mod ledger;
mod node;
mod release;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

pub use ledger::{Client, Writer};
pub use node::{DnsCache, Node};
pub use release::Release;

/// Long enough that only a hang reaches it, even on a busy machine and with several rounds of DNS caching.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the absolute path of a file in the repository.
pub fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Returns the executable under test, which must have etcd embedded.
pub fn executable() -> PathBuf {
    std::env::var_os("QUORATE_TEST_EMBEDDED").map_or_else(|| repository("target/embedded/quorate"), PathBuf::from)
}

/// Repeats `attempt` until it succeeds, and panics with its last error if the deadline passes.
#[track_caller]
pub fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + CONDITION_TIMEOUT;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "gave up waiting for {what}: {error}"),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Turns a condition into a result for [`eventually`], with `state` as the error.
pub fn require(condition: bool, state: impl std::fmt::Display) -> Result<(), String> {
    if condition { Ok(()) } else { Err(state.to_string()) }
}

/// The output of a finished command.
#[derive(Debug)]
pub struct Ran {
    pub is_success: bool,
    pub out: String,
    pub err: String,
}

impl Ran {
    #[track_caller]
    pub fn of(command: &mut Command) -> Self {
        let output = command.output().unwrap();
        Self {
            is_success: output.status.success(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns the standard output if the command succeeded, and otherwise everything that it printed.
    pub fn result(self) -> Result<String, String> {
        if self.is_success { Ok(self.out) } else { Err(self.out + &self.err) }
    }

    /// Asserts that the command succeeded, and returns its standard output.
    #[track_caller]
    pub fn succeeds(self) -> String {
        assert!(self.is_success, "{}{}", self.out, self.err);
        self.out
    }

    /// Asserts that the command failed, and that its standard error contains `fact`.
    #[track_caller]
    pub fn fails(self, fact: &str) {
        assert!(!self.is_success && self.err.contains(fact), "expected a failure with {fact:?}: {self:?}");
    }
}

/// Records that a test was skipped, for the summary of `make test`.
pub fn skip(why: &str) {
    println!("SKIPPED: {why}");
    note("skipped", why);
}

/// Returns whether `path` exists. If it does not, the test is reported as skipped.
///
/// # Panics
/// Panics if the path is missing and `QUORATE_TEST_REQUIRE` lists `piece` or is `all`.
pub fn has(piece: &str, path: &Path) -> bool {
    if path.exists() {
        return true;
    }
    let why = format!("{} is missing (make embedded container-tools provides it)", path.display());
    let required = std::env::var("QUORATE_TEST_REQUIRE").unwrap_or_default();
    assert!(!required.split(',').any(|one| one == piece || one == "all"), "QUORATE_TEST_REQUIRE={required}, and {why}");
    skip(&why);
    false
}

fn note(kind: &str, text: &str) {
    let Some(path) = std::env::var_os("QUORATE_TEST_NOTES") else { return };
    if let Ok(mut notes) = File::options().append(true).create(true).open(path) {
        let _ = notes.write_all(format!("{kind}\t{text}\n").as_bytes());
    }
}

/// A guard that records a test's duration and whether it failed, for the summary of `make test`.
pub struct Timed(Instant);

impl Timed {
    pub fn start() -> Self {
        Self(Instant::now())
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        let name = std::thread::current().name().unwrap_or("?").to_owned();
        note("time", &format!("{}\t{name}", self.0.elapsed().as_millis()));
        if std::thread::panicking() {
            note("failed", &format!("{name}: see the output of tests/containers above"));
        }
    }
}
