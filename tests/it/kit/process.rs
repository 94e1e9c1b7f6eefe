//! Helpers for inspecting processes and files, and a fake etcd.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::{DEADLINE, POLL, eventually, eventually_or};

/// Returns a process's state letter from `/proc`, or `None` if the process is gone.
fn state(pid: i32) -> Option<char> {
    fs::read_to_string(format!("/proc/{pid}/stat")).ok()?.rsplit(") ").next()?.chars().next()
}

/// Returns whether the process exists and is not a zombie.
pub fn is_running(pid: i32) -> bool {
    state(pid).is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// Returns whether the process is suspended by SIGSTOP.
pub fn is_stopped(pid: i32) -> bool {
    state(pid) == Some('T')
}

/// Waits for the process to exit, and returns whether it did so before the deadline.
pub fn eventually_gone(pid: i32) -> bool {
    let begun = Instant::now();
    while is_running(pid) && begun.elapsed() < DEADLINE {
        std::thread::sleep(POLL);
    }
    !is_running(pid)
}

/// Returns the IDs of the running processes that have `dir` as their `--data-dir`.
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

/// Deletes a directory that a running server may be writing to. It retries if a newly created file causes a "not empty"
/// error.
pub fn delete_dir(dir: impl AsRef<Path>) {
    eventually("the directory to be deleted", || match fs::remove_dir_all(dir.as_ref()) {
        Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => None,
        result => {
            result.unwrap();
            Some(())
        }
    });
}

/// Copies a directory that a running server may be writing to, like `cp -a`. Files that vanish meanwhile are left out.
pub fn copy_dir(from: &Path, to: &Path) {
    let mut copy = std::process::Command::new("cp");
    let done = copy.env("LC_ALL", "C").args(["-a", "--sparse=always"]).args([from, to]).output().unwrap();
    let errors = String::from_utf8_lossy(&done.stderr);
    let has_vanished = |line: &str| line.ends_with("No such file or directory");
    assert!(done.status.success() || (from.is_dir() && to.is_dir() && errors.lines().all(has_vanished)), "{errors}");
}

/// Returns whether `path` is a draft, which is the hidden temporary file of an unfinished write.
pub fn is_draft(path: &Path) -> bool {
    path.to_string_lossy().contains("tmp-quorate")
}

/// Returns the temporary files of unfinished writes under `dir`, except for those of the archive.
pub fn drafts_under(dir: &Path) -> Vec<PathBuf> {
    files_outside_archive(dir).into_iter().filter(|path| is_draft(path)).collect()
}

/// Asserts that there is no unfinished write under `dir`. It only waits for writes to the archive and to the files in
/// which a running server records its state, because the server can make those writes at any time.
#[track_caller]
pub fn assert_no_drafts(dir: &Path) {
    let is_routine = |path: &PathBuf| {
        ["agreement.json", "history.json", "incidents.json", "cluster.json", "timeline.json"]
            .iter()
            .any(|file| path.to_string_lossy().contains(&format!(".tmp-quorate-{file}")))
    };
    let left: Vec<PathBuf> = drafts_under(dir).into_iter().filter(|path| !is_routine(path)).collect();
    assert_eq!(left, Vec::<PathBuf>::new());
    eventually_no_drafts(dir);
}

/// Waits until there is no unfinished write under `dir`. Use it while a server is running and may be in the middle of a
/// write.
#[track_caller]
pub fn eventually_no_drafts(dir: &Path) {
    let drafts = || files_under(dir).into_iter().filter(|path| is_draft(path)).collect::<Vec<_>>();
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

/// Returns the files and directories under `dir`, without the archive of changes and the timeline records. A running
/// server writes those in the background, whatever the test does.
pub fn files_outside_archive(dir: &Path) -> Vec<PathBuf> {
    let is_archived =
        |path: &PathBuf| path.strip_prefix(dir).unwrap().iter().any(|part| part == ".changes" || part == ".timelines");
    files_under(dir).into_iter().filter(|path| !is_archived(path)).collect()
}

/// Writes a shell script that poses as etcd. It reports `version` for `--version`, and otherwise runs `body`.
pub fn fake_etcd(dir: &Path, version: &str, body: &str) -> PathBuf {
    let path = dir.join("fake-etcd");
    let script = format!(
        "#!/bin/sh\nfor arg in \"$@\"; do [ \"$arg\" = --version ] && {{ echo 'etcd Version: {version}'; exit 0; }}; done\n{body}\n"
    );
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}
