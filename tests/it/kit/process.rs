//! What runs and what lies on the disk; programs that pass for an etcd.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::{DEADLINE, POLL, eventually, eventually_or};

/// The letter of its state in `/proc`; `None` if it is gone.
fn state(pid: i32) -> Option<char> {
    fs::read_to_string(format!("/proc/{pid}/stat")).ok()?.rsplit(") ").next()?.chars().next()
}

/// True if the process is there and not a zombie.
pub fn is_running(pid: i32) -> bool {
    state(pid).is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// True after SIGSTOP, until SIGCONT.
pub fn is_stopped(pid: i32) -> bool {
    state(pid) == Some('T')
}

pub fn eventually_gone(pid: i32) -> bool {
    let begun = Instant::now();
    while is_running(pid) && begun.elapsed() < DEADLINE {
        std::thread::sleep(POLL);
    }
    !is_running(pid)
}

/// The etcds that run on this directory: pids of processes whose arguments name it as their data-dir.
pub fn etcds_on(dir: &Path) -> Vec<i32> {
    let wanted = format!("--data-dir={}", dir.display());
    fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| {
            fs::read(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.split(|byte| *byte == 0).any(|arg| arg == wanted.as_bytes()))
                && is_running(*pid)
        })
        .collect()
}

/// Deletes a directory that a running server may write to meanwhile: a file that is made while the others go keeps it ("not empty").
pub fn delete_dir(dir: impl AsRef<Path>) {
    eventually("the directory to be deleted", || match fs::remove_dir_all(dir.as_ref()) {
        Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => None,
        result => {
            result.unwrap();
            Some(())
        }
    });
}

/// True for a hidden file of an unfinished write.
pub fn is_draft(path: &Path) -> bool {
    path.to_string_lossy().contains("tmp-quorate")
}

/// The unfinished writes below `dir`.
pub fn drafts_under(dir: &Path) -> Vec<PathBuf> {
    files_under(dir).into_iter().filter(|path| is_draft(path)).collect()
}

/// No unfinished write is below `dir`. Only those that a running server makes at any time, of its figures and its record, get time to end.
#[track_caller]
pub fn assert_no_drafts(dir: &Path) {
    let is_routine = |path: &PathBuf| {
        ["history.json", "cluster.json"]
            .iter()
            .any(|file| path.to_string_lossy().contains(&format!(".tmp-quorate-{file}")))
    };
    let left: Vec<PathBuf> = drafts_under(dir).into_iter().filter(|path| !is_routine(path)).collect();
    assert_eq!(left, Vec::<PathBuf>::new());
    eventually_no_drafts(dir);
}

/// Waits until no unfinished write is below `dir`: what a running server is writing at the moment is gone in the next.
#[track_caller]
pub fn eventually_no_drafts(dir: &Path) {
    let drafts = || drafts_under(dir);
    eventually_or(|| format!("the removal of {:?}", drafts()), || drafts().is_empty().then_some(()));
}

pub fn files_under(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        found.push(entry.path());
        if entry.path().is_dir() && !entry.path().is_symlink() {
            found.extend(files_under(&entry.path()));
        }
    }
    found
}

/// A shell script that passes for an etcd: it answers `--version`, and does `body` when run.
pub fn fake_etcd(dir: &Path, version: &str, body: &str) -> PathBuf {
    let path = dir.join("fake-etcd");
    let script = format!(
        "#!/bin/sh\nfor arg in \"$@\"; do [ \"$arg\" = --version ] && {{ echo 'etcd Version: {version}'; exit 0; }}; done\n{body}\n"
    );
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}
