//! Runs the program in `tests/robustness`, which sends etcd's own robustness traffic to a cluster and checks the
//! responses against etcd's model.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

use tempfile::TempDir;

use super::{Ran, skip, target};

/// The kinds of traffic that etcd's robustness tests define.
#[derive(Clone, Copy, Debug)]
pub enum Traffic {
    /// Puts, deletions, transactions, leases and range streams.
    Etcd,
    /// The compare-and-swap updates and paged lists of kube-apiserver.
    Kubernetes,
}

/// One run of the checker. It is killed when this value is dropped.
pub struct Checker {
    program: PathBuf,
    traffic: Traffic,
    process: Option<Child>,
    dir: TempDir,
}

impl Checker {
    /// Skips the test and returns `None` if the checker has not been built.
    pub fn new(traffic: Traffic) -> Option<Self> {
        let program = target().join("tools/checker/checker");
        if !program.exists() {
            skip("the robustness checker is not in target/tools (make checker builds it with Go)");
            return None;
        }
        Some(Self { program, traffic, process: None, dir: tempfile::tempdir().unwrap() })
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["-traffic", &format!("{:?}", self.traffic).to_lowercase(), "-check-timeout", "10m"]);
        command.current_dir(self.dir.path());
        command
    }

    /// Starts the traffic. `urls` must belong to a new cluster, and must not use TLS.
    pub fn start(&mut self, urls: &[&str], options: &[&str]) {
        let output = |name| File::create(self.dir.path().join(name)).unwrap();
        let mut command = self.command();
        command.args(["-endpoints", &urls.join(",")]).args(options);
        command.args(["-qps", "80", "-duration", "1h", "-stop-file", "stop", "-out", "."]);
        self.process = Some(command.stdout(output("stdout")).stderr(output("stderr")).spawn().unwrap());
    }

    /// Ends the traffic and returns the verdict. The exit code is 0 for a pass, 1 for a violation, and 2 if the run
    /// proves nothing.
    pub fn finish(&mut self) -> Ran {
        fs::write(self.dir.path().join("stop"), "").unwrap();
        let status = self.process.take().unwrap().wait().unwrap();
        let [stdout, stderr] = ["stdout", "stderr"].map(|name| fs::read(self.dir.path().join(name)).unwrap());
        Ran::of(&std::process::Output { status, stdout, stderr })
    }

    /// Ends the traffic and asserts that all checks pass. Otherwise, it keeps the record for `checker -recheck`.
    #[track_caller]
    pub fn assert_passes(&mut self) -> Ran {
        let verdict = self.finish();
        self.dir.disable_cleanup(verdict.code != Some(0));
        assert_eq!(verdict.code, Some(0), "the record is in {}: {verdict:#?}", self.dir.path().display());
        println!("{:?} traffic: {}", self.traffic, verdict.out.trim());
        verdict
    }

    /// Checks the record of the finished run again, after falsifying one of its responses.
    pub fn check_falsified(&self, response: &str) -> Ran {
        Ran::of(&self.command().args(["-recheck", "record.json", "-tamper", response]).output().unwrap())
    }
}

impl Drop for Checker {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
