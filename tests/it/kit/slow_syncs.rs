//! Delays `fdatasync` in a running process with strace.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Delays syncs until this is dropped, which also releases the syncs that are waiting.
pub struct SlowSyncs(Child);

impl SlowSyncs {
    /// Affects only the given files, or every file if there are none.
    pub fn of(pid: i32, files: &[PathBuf], delay: Duration) -> Self {
        let mut strace = Command::new("strace");
        for file in files {
            strace.arg("-P").arg(file);
        }
        strace.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync", "-p", &pid.to_string()]);
        let inject = format!("inject=fdatasync:delay_enter={}", delay.as_micros());
        Self(strace.args(["-e", &inject]).stdin(Stdio::null()).spawn().unwrap())
    }

    pub fn hanging(pid: i32, files: &[PathBuf]) -> Self {
        Self::of(pid, files, Duration::from_secs(600))
    }
}

impl Drop for SlowSyncs {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
