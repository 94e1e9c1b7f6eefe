//! Detects whether quorate runs in a container of its own, and adapts to the read-only file systems that are common
//! there.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::sys::statvfs::{self, FsFlags};
use nix::unistd::{AccessFlags, access};

use crate::host::program_name;
use crate::{environment, shell};

/// The program that starts and restarts quorate's container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerRuntime {
    Kubernetes,
    Podman,
    Docker,
}

/// Returns the runtime if quorate is the main process of a container, or a command in such a container. A container
/// that runs systemd counts as a machine.
#[must_use]
pub fn container_runtime() -> Option<ContainerRuntime> {
    static DETECTED: OnceLock<Option<ContainerRuntime>> = OnceLock::new();
    *DETECTED.get_or_init(|| {
        program_name(1).filter(|name| name == "quorate")?;
        Some(if environment::var("KUBERNETES_SERVICE_HOST").is_some() {
            ContainerRuntime::Kubernetes
        } else if environment::var("container") == Some("podman") {
            ContainerRuntime::Podman
        } else {
            ContainerRuntime::Docker
        })
    })
}

fn is_on_read_only_mount(path: &Path) -> bool {
    statvfs::statvfs(path).is_ok_and(|found| found.flags().contains(FsFlags::ST_RDONLY))
}

/// Checks whether this process can create files in `dir`.
#[must_use]
pub fn is_writable_dir(dir: &Path) -> bool {
    access(dir, AccessFlags::W_OK | AccessFlags::X_OK).is_ok()
}

/// Returns the permission bits in `mode` that expose the secret in the file `path` to other users.
///
/// The file's group may read it if it is on a read-only mount. Kubernetes mounts every Secret like that if the pod has
/// an `fsGroup`, and the mode cannot be changed.
#[must_use]
pub fn exposing_bits(path: &Path, mode: u32) -> u32 {
    let tolerated = if mode & 0o040 != 0 && is_on_read_only_mount(path) { 0o040 } else { 0 };
    mode & 0o077 & !tolerated
}

/// Returns the advice for a secret in the file `path` that other users can read.
#[must_use]
pub fn how_to_restrict(path: &Path) -> String {
    if let Some(runtime) = container_runtime()
        && is_on_read_only_mount(path)
    {
        return if runtime == ContainerRuntime::Kubernetes {
            "set defaultMode: 0440 on its volume".to_owned()
        } else {
            "change its mode to 0440 on the host".to_owned()
        };
    }

    format!("restrict it: chmod 600 {}", shell::quote_path(path))
}

static TEMP_DIR_FALLBACK: OnceLock<PathBuf> = OnceLock::new();

/// Sets the directory that [`temp_dir`] returns if the usual directory is not writable. Only the first call has an
/// effect.
pub fn set_temp_dir_fallback(dir: PathBuf) {
    TEMP_DIR_FALLBACK.get_or_init(|| dir);
}

/// Returns the directory for temporary files. This is `TMPDIR` if it is set, and otherwise `/tmp` or, if that is not
/// writable, a directory inside the data directory.
#[must_use]
pub fn temp_dir() -> PathBuf {
    let usual = std::env::temp_dir();
    let is_usable = environment::var("TMPDIR").is_some_and(|dir| !dir.is_empty()) || is_writable_dir(&usual);
    TEMP_DIR_FALLBACK.get().filter(|dir| !is_usable && is_writable_dir(dir)).cloned().unwrap_or(usual)
}
