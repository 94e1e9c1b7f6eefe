//! Holds a server or a command at a fault point until the test releases it, so that no test has to win a race against
//! a pause. `crates/base/src/faults.rs` implements the other side.

use std::fs;

use super::eventually;

/// Holds every thread that reaches its fault point, until it is released or dropped. A job that is cancelled stops
/// waiting, if the fault point belongs to that job.
pub struct FaultHold {
    dir: tempfile::TempDir,
}

impl FaultHold {
    pub fn new() -> Self {
        let hold = Self { dir: tempfile::Builder::new().prefix("quorate-hold-").tempdir().unwrap() };
        hold.engage();
        hold
    }

    /// Returns the action for `FAILPOINTS`, which can have a count or be followed by other actions.
    pub fn action(&self) -> String {
        format!("return(hold:{})", self.dir.path().display())
    }

    /// Returns the value of `FAILPOINTS` that attaches this hold to the fault point `name`.
    pub fn at(&self, name: &str) -> String {
        format!("{name}={}", self.action())
    }

    /// Waits until a thread is held. Each call waits for a new arrival.
    #[track_caller]
    pub fn wait_reached(&self) {
        eventually("the fault point to be reached", || self.is_reached().then_some(()));
    }

    /// Checks whether a thread has arrived since the last check.
    pub fn is_reached(&self) -> bool {
        fs::remove_file(self.dir.path().join("reached")).is_ok()
    }

    /// Lets the held threads continue, and holds no others until [`Self::engage`] is called.
    pub fn release(&self) {
        fs::remove_file(self.dir.path().join("engaged")).unwrap();
    }

    /// Holds the threads that reach the fault point from now on.
    pub fn engage(&self) {
        fs::write(self.dir.path().join("engaged"), "").unwrap();
    }
}
