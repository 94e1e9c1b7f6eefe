//! A FUSE mount that stands in for a network share. Suspending its process resembles a dead file server.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_base::host::disk::is_mounted;

use super::{eventually, skip, skip_optional};

/// A mounted share, which is unmounted when this value is dropped.
pub struct Share {
    at: PathBuf,
    server: Child,
}

impl Share {
    /// Shows the directory `files` at `at`, with these options of bindfs. Skips the test if that is not possible.
    pub fn mount(files: &Path, at: &Path, options: &[&str]) -> Option<Self> {
        for dir in [files, at] {
            std::fs::create_dir_all(dir).unwrap();
        }
        let mut bindfs = Command::new("bindfs");
        bindfs.args(["-f", "-o", "attr_timeout=0,entry_timeout=0"]).args(options).args([files, at]);
        let Some(Ok(server)) = nix::unistd::geteuid().is_root().then(|| bindfs.spawn()) else {
            skip("a share needs root and bindfs");
            return None;
        };
        let mut share = Self { at: at.to_path_buf(), server };
        let has_started = || is_mounted(at).filter(|is_there| *is_there || share.server.try_wait().unwrap().is_some());
        if !eventually("the share", has_started) {
            skip_optional("this kernel cannot mount a FUSE file system");
            return None;
        }
        Some(share)
    }

    pub fn set_hanging(&self, hangs: bool) {
        let signal = if hangs { Signal::SIGSTOP } else { Signal::SIGCONT };
        kill(Pid::from_raw(self.server.id().cast_signed()), signal).unwrap();
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.server.id().cast_signed()), Signal::SIGCONT);
        let _ = Command::new("umount").args(["--lazy", "--no-canonicalize", "--internal-only"]).arg(&self.at).status();
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
