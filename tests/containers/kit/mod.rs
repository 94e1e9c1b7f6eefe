//! Helpers for the tests and the benchmark that run pods: a Kubernetes node, a Helm release and a ledger of writes.

mod ledger;
mod node;
mod release;
#[path = "../../it/kit/skip.rs"]
mod skip;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

pub use ledger::{Client, Writer};
pub use node::{DnsCache, Node};
pub use release::Release;
pub use skip::{skip, skip_optional, skip_without_conda};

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

/// Returns whether `path` exists. If it does not, this calls `skip` with the reason.
pub fn has(path: &Path, skip: fn(&str)) -> bool {
    if !path.exists() {
        skip(&format!("{} is missing (make embedded container-tools provides it)", path.display()));
    }
    path.exists()
}
