//! The test kit. It runs real `quorate` and etcd binaries on free loopback ports, in temporary directories.
//!
//! Start with [`Node`], which is one server with its own directory, and [`Cluster`], which groups several nodes. Tests
//! start, signal, kill and restart nodes. They wait for conditions with [`eventually`], never for a fixed time. If a
//! test fails, the server's log is printed, and no process is left behind however the test ends. `tests/README.md`
//! describes each part.

#![allow(dead_code, unused_imports, missing_docs, reason = "a bench uses a part of the kit")]

mod access;
mod bare;
pub mod browser;
pub mod bucket_proxy;
pub mod checker;
pub mod client_urls;
mod cluster;
pub mod database;
pub mod divergence;
pub mod dns;
mod etcd;
pub mod events;
pub mod external;
mod hint;
mod hold;
pub mod http_mock;
pub mod kine;
pub mod kubernetes;
mod members;
pub mod network;
mod node;
mod notify;
pub mod old_cluster;
pub mod past;
pub mod plain;
mod ports;
mod process;
pub mod prometheus;
pub mod relay;
pub mod s3;
pub mod seaweedfs;
mod settled;
pub mod share;
mod skip;
mod slow_syncs;
mod writer;

use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

pub use access::Access;
pub use bare::{BareEtcd, MemberProcess, member_command, start_joining};
pub use cluster::{Cluster, TOKEN};
pub use etcd::{Etcd, minor_of_new_clusters};
pub use hold::FaultHold;
pub use network::Network;
pub use node::{Host, Node, PATIENT_ELECTION_MILLIS};
pub use notify::Notifications;
pub use ports::Ports;
pub use process::{
    assert_no_drafts, copy_dir, delete_dir, drafts_under, etcds_on, eventually_gone, eventually_no_drafts, fake_etcd,
    files_outside_archive, files_under, is_draft, is_running, is_stopped,
};
use quorate_base::error::ErrorCode;
pub use skip::{skip, skip_optional, skip_without_conda};
pub use slow_syncs::SlowSyncs;
pub use writer::{Ledger, Writer};

/// How long a test waits for a condition. It is generous enough that only a hang reaches it, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);
/// The longest pause between two quick polls.
const MAX_POLL: Duration = Duration::from_millis(250);
/// The longest pause after a slow poll.
const MAX_SLOW_POLL: Duration = Duration::from_secs(1);

/// Polls `look` until it returns a value. Panics with the description `what` after [`DEADLINE`].
#[track_caller]
pub fn eventually<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    eventually_or(|| what.to_owned(), look)
}

/// Polls `look` until it returns a value. `what` is only called once the deadline has passed, so it can describe the
/// actual state.
#[track_caller]
pub fn eventually_or<T>(what: impl Fn() -> String, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        let poll_begun = Instant::now();
        if let Some(found) = look() {
            return found;
        }
        let waited = begun.elapsed();
        assert!(waited < DEADLINE, "waited in vain for: {}", what());
        // Back off, because many polls run a command, which takes CPU time away from the server.
        let after_command = (poll_begun.elapsed() * 8).min(waited / 2).min(MAX_SLOW_POLL);
        std::thread::sleep((waited / 10).clamp(POLL, MAX_POLL).max(after_command));
    }
}

/// Returns the number in the environment variable `name`, or `usual` if it is not set. Tests use this for longer or
/// repeated runs.
pub fn number(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text}")))
}

/// Returns Cargo's `target` directory, where `make` also puts the tools that tests need.
pub(crate) fn target() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target")
}

/// The output and exit code of a finished command.
#[derive(Debug)]
pub struct Ran {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl Ran {
    pub fn of(output: &Output) -> Self {
        for text in [&output.stdout, &output.stderr].into_iter().filter_map(|bytes| str::from_utf8(bytes).ok()) {
            assert!(!text.contains('\u{fdd0}'), "the marker of a verbatim command has reached the output: {text}");
        }
        Self {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns the stable error code from standard error. It is in the last `code: NAME` line, or in the `code` field
    /// of a JSON error.
    pub fn error_code(&self) -> Option<ErrorCode> {
        let of_line = |line: &str| match line.trim().strip_prefix("code: ") {
            Some(name) => ErrorCode::named(name),
            None => ErrorCode::named(serde_json::from_str::<serde_json::Value>(line).ok()?["code"].as_str()?),
        };
        self.err.lines().rev().find_map(of_line)
    }

    /// Returns whether the error suggests a next step, in a `next: …` line or in the `next` field of a JSON error.
    pub fn has_next_step(&self) -> bool {
        self.err.lines().any(|line| line.trim().starts_with("next: ") || line.contains("\"next\":\""))
    }

    /// Asserts that the command failed with `code` and its usual exit code, that it suggests a next step, and that
    /// standard error contains each of `facts`. Facts are names, paths, numbers, options and commands, never wording.
    #[track_caller]
    pub fn fails(&self, code: ErrorCode, facts: &[&str]) {
        self.fails_with(code, code.exit() as i32, facts);
    }

    /// Asserts the same as [`Self::fails`], but with an explicit exit code. Use it if the exit code comes from a cause
    /// with a different error code.
    #[track_caller]
    pub fn fails_with(&self, code: ErrorCode, exit: i32, facts: &[&str]) {
        // These errors need no next step, because the message shows the correct usage or nothing can be done.
        const WITHOUT_NEXT: [ErrorCode; 4] =
            [ErrorCode::Usage, ErrorCode::InvalidSnapshotName, ErrorCode::OutputFailed, ErrorCode::OsError];
        assert_eq!(self.error_code(), Some(code), "{self:#?}");
        assert!(WITHOUT_NEXT.contains(&code) || self.has_next_step(), "{code} without a next step:\n{}", self.err);
        self.exits(exit, facts);
    }

    /// Asserts the exit code, and that standard error contains each of `facts`. Use it for programs that have no error
    /// codes.
    #[track_caller]
    pub fn exits(&self, exit: i32, facts: &[&str]) {
        assert_eq!(self.code, Some(exit), "{self:#?}");
        for fact in facts {
            assert!(self.err.contains(fact), "standard error lacks `{fact}`:\n{}", self.err);
        }
    }

    /// Asserts that the command exited with code 0, and returns its standard output.
    #[track_caller]
    pub fn succeeds(&self) -> &str {
        assert_eq!(self.code, Some(0), "{self:#?}");
        &self.out
    }
}

/// Returns the path of the quorate executable under test.
pub fn executable() -> PathBuf {
    std::env::var_os("QUORATE_TEST_EXECUTABLE")
        .map_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_quorate")), PathBuf::from)
}

/// Returns the path of the executable with an embedded etcd, or skips the test if it has not been built.
pub fn embedded_executable() -> Option<PathBuf> {
    let path = target().join("embedded").join("quorate");
    if path.exists() {
        return Some(path);
    }
    skip("target/embedded/quorate was not built (make embedded)");
    None
}

/// Creates a self-signed CA for a server that a test runs.
pub fn new_authority() -> rcgen::CertifiedIssuer<'static, rcgen::KeyPair> {
    let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap()
}

/// A small mounted file system, which is unmounted when this value is dropped.
pub struct Mount {
    pub path: PathBuf,
}

impl Mount {
    /// Mounts a tmpfs. Skips the test and returns `None` if mounting is not allowed.
    pub fn tmpfs(at: &Path, options: &str) -> Option<Self> {
        fs::create_dir_all(at).unwrap();
        let done = Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(at).output();
        if done.is_ok_and(|output| output.status.success()) {
            return Some(Self { path: at.to_path_buf() });
        }
        skip("mounting a tmpfs is not allowed here");
        None
    }

    /// Mounts an ext4 file system of `mib` MiB, stored in the file `image`. Unlike a tmpfs, it can be frozen. Skips the
    /// test and returns `None` if mounting is not possible.
    pub fn ext4(at: &Path, image: &Path, mib: u64) -> Option<Self> {
        fs::create_dir_all(at).unwrap();
        File::create(image).unwrap().set_len(mib << 20).unwrap();
        let succeeds = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        if succeeds(Command::new("mkfs.ext4").arg("-q").arg(image))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(image).arg(at))
        {
            return Some(Self { path: at.to_path_buf() });
        }
        skip("mounting an ext4 from a file is not possible here");
        None
    }

    /// Blocks all writes until the returned guard is dropped, which simulates an unresponsive disk.
    pub fn freeze(&self) -> Frozen<'_> {
        assert!(Command::new("fsfreeze").arg("-f").arg(&self.path).status().unwrap().success());
        Frozen(self)
    }

    /// Simulates a power failure. Unsynced data is lost, and all I/O fails until [`Self::restore_power`] is called.
    /// Only works with [`Self::ext4`].
    pub fn lose_power(&self) {
        /// `EXT4_IOC_SHUTDOWN`, used with `EXT4_GOING_FLAGS_NOLOGFLUSH`. Linux provides it for this kind of test
        /// (fs/ext4/ext4.h).
        const SHUTDOWN: libc::Ioctl = 0x8004_587d;
        let without_flush = 2u32;
        let dir = File::open(&self.path).unwrap();
        #[allow(unsafe_code, reason = "no dependency wraps this call, which reads a number")]
        let done = unsafe { libc::ioctl(dir.as_raw_fd(), SHUTDOWN, &raw const without_flush) };
        assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
    }

    /// Returns the name of the block device, such as `loop0`.
    fn device(&self) -> String {
        let source = Command::new("findmnt").args(["-no", "SOURCE"]).arg(&self.path).output().unwrap();
        String::from_utf8(source.stdout).unwrap().trim().trim_start_matches("/dev/").to_owned()
    }

    /// Triggers a file system error (`trigger_fs_error` in Linux's Documentation/ABI/testing/sysfs-fs-ext4). Only works
    /// with [`Self::ext4`].
    pub fn fail(&self) {
        fs::write(format!("/sys/fs/ext4/{}/trigger_fs_error", self.device()), "1").unwrap();
    }

    /// Remounts whatever reached the disk, as a reboot would. No process may be using the file system.
    pub fn restore_power(&self) {
        let succeeds = |command: &mut Command| assert!(command.status().unwrap().success());
        let device = self.device();
        let image = fs::read_to_string(format!("/sys/block/{device}/loop/backing_file")).unwrap();
        // Mount a copy, because other mount namespaces may still hold the old image, and the kernel would reuse that
        // mount.
        let (image, copy) = (image.trim(), format!("{}.copy", image.trim()));
        succeeds(Command::new("cp").args(["--sparse=always", image, &copy]));
        succeeds(Command::new("umount").arg("-l").arg(&self.path));
        fs::rename(&copy, image).unwrap();
        succeeds(Command::new("mount").args(["-o", "loop", image]).arg(&self.path));
    }

    pub fn remount(&self, options: &str) {
        // Retry, because a file system cannot become read-only while the archive is writing a file to it.
        eventually(&format!("the remount with {options}"), || {
            let done = Command::new("mount").args(["-o", &format!("remount,{options}")]).arg(&self.path).output();
            done.unwrap().status.success().then_some(())
        });
    }
}

/// A guard that keeps a file system frozen until it is dropped.
pub struct Frozen<'a>(&'a Mount);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("-u").arg(&self.0.path).status();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}

/// Sends a plain HTTP GET request to 127.0.0.1, and returns the status and body.
pub fn http_get(port: u16, path: &str) -> (u16, String) {
    try_http_get((Ipv4Addr::LOCALHOST, port).into(), path).unwrap()
}

/// Sends a plain HTTP GET request to `address`. Returns the status and body, or `None` if there is no response.
pub fn try_http_get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    let stream = TcpStream::connect_timeout(&address, Duration::from_secs(2)).ok()?;
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    Some(http_get_over(stream, path)).filter(|(code, _)| *code != 0)
}

/// Sends an HTTP GET request over `stream`, and returns the status and body. The status is 0 if the stream closes
/// without a response.
pub fn http_get_over(mut stream: impl std::io::Read + std::io::Write, path: &str) -> (u16, String) {
    let mut text = String::new();
    let asked = write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    if asked.and_then(|()| stream.read_to_string(&mut text)).is_err() {
        return (0, String::new());
    }
    let status = text.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
    let body = text.split_once("\r\n\r\n").map_or_default(|(_, body)| body.to_owned());
    (status, body)
}
