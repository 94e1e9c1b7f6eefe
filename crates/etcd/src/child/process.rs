//! Spawns processes that cannot outlive the launcher, and signals them without the risk of hitting another process.
//!
//! The kernel sends the `PR_SET_PDEATHSIG` signal when the *thread* that spawned a process exits. The child is
//! therefore spawned from a dedicated thread that lives as long as the launcher. Because the launcher could die between
//! `fork` and `prctl`, the new process checks its parent again after `prctl`. Signals are sent through a pidfd, which
//! is not affected by PID reuse. If the kernel has no pidfds, the process's directory in `/proc` takes that role.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::sync::mpsc;

use nix::sys::prctl;
use nix::sys::signal::Signal as NixSignal;
use parking_lot::Mutex;
use quorate_base::host::SystemUser;
use quorate_base::{environment, host};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

use crate::child::proc_dir::ProcDir;

/// The PIDs of the child processes that some task will wait for. [`reap_adopted`] skips them.
static OWN_CHILDREN: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

/// The variables that etcd inherits: the search path, time zone, locale, Go runtime settings and location of the
/// system's CAs.
///
/// Proxy variables are excluded because they would affect connections between members. Credentials are excluded because
/// etcd's user could read them from `/proc/PID/environ`.
const CHILD_ENVIRONMENT: [&str; 10] = [
    "PATH",
    "TZ",
    "LANG",
    "GODEBUG",
    "GOGC",
    "GOMAXPROCS",
    "GOMEMLIMIT",
    "GOTRACEBACK",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
];

/// Restricts a command's environment to the few variables that etcd may inherit.
pub fn child_environment(command: &mut Command) {
    command.env_clear();
    command.envs(CHILD_ENVIRONMENT.iter().filter_map(|name| environment::var_os(name).map(|value| (name, value))));
    #[cfg(feature = "fault-injection")]
    command.envs(environment::var_os("QUORATE_TEST_CHILD_FAILPOINTS").map(|points| ("FAILPOINTS", points)));
}

/// Removes the variables that an operator's hook command must not inherit: systemd's sockets and watchdog, etcd's and
/// quorate's settings, and secrets.
pub fn operator_environment(command: &mut Command) {
    for name in environment::vars().keys() {
        let text = name.to_string_lossy();
        let is_unwanted = text == "NOTIFY_SOCKET"
            || environment::THIRD_PARTY_SECRET_VARS.contains(&&*text)
            || ["WATCHDOG_", "LISTEN_", "ETCD_", "QUORATE_", "FAILPOINTS"]
                .iter()
                .any(|prefix| text.starts_with(prefix));
        if is_unwanted {
            command.env_remove(name);
        }
    }
}

/// Makes a command run as `user`, with only that user's primary group.
pub fn become_user(command: &mut Command, user: &SystemUser) {
    // The standard library drops root's supplementary groups when it changes the user ID.
    command.uid(user.uid).gid(user.gid);
}

type SpawnRequest = (Command, oneshot::Sender<io::Result<Child>>);

/// A handle to the thread that spawns child processes, which lives as long as the launcher.
#[derive(Clone, Debug)]
pub struct ProcessSpawner {
    requests: mpsc::Sender<SpawnRequest>,
}

impl ProcessSpawner {
    /// Starts the spawning thread. It runs until the process exits.
    pub fn start() -> io::Result<Self> {
        Self::start_with_setup(|| {})
    }

    /// Starts a spawning thread whose processes run at the lowest priority.
    pub fn start_gently() -> io::Result<Self> {
        // On Linux, each thread has its own priority, and the processes that it spawns inherit it.
        Self::start_with_setup(host::lower_priority)
    }

    fn start_with_setup(prepare: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (requests, queue) = mpsc::channel::<SpawnRequest>();
        std::thread::Builder::new().name("quorate-spawn".into()).spawn(move || {
            prepare();
            while let Ok((command, reply)) = queue.recv() {
                let spawned = spawn_on_this_thread(command);
                if let Err(Ok(mut unwanted)) = reply.send(spawned) {
                    // The requester is gone, so nobody would supervise the process.
                    let _ = unwanted.kill();
                    let _ = unwanted.wait();
                }
            }
            // All senders are gone, but exiting this thread would terminate its children. See the module header.
            loop {
                std::thread::park();
            }
        })?;
        Ok(Self { requests })
    }

    /// Spawns `command` in a new process group. The process receives SIGTERM if the launcher dies.
    pub async fn spawn(&self, command: Command) -> io::Result<Child> {
        let (reply, answer) = oneshot::channel();
        let gone = || io::Error::other("the spawning thread is gone");
        self.requests.send((command, reply)).map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

/// Makes a command run in a new process group, and receive SIGTERM when the thread that spawned it exits.
pub fn die_with_us(command: &mut Command) {
    let launcher = nix::unistd::getpid();
    let bind_to_us = move || {
        prctl::set_pdeathsig(NixSignal::SIGTERM)?;
        if nix::unistd::getppid() == launcher { Ok(()) } else { Err(io::Error::from(nix::errno::Errno::ESRCH)) }
    };
    // With a separate process group, Ctrl-C at a terminal reaches only the launcher, which then stops the child
    // gracefully.
    command.process_group(0);
    // SAFETY: the closure runs between fork and exec. prctl and getppid are async-signal-safe system calls that touch
    // no memory.
    #[allow(unsafe_code, reason = "there is no safe way to run prctl in the child")]
    unsafe {
        command.pre_exec(bind_to_us);
    }
}

fn spawn_on_this_thread(mut command: Command) -> io::Result<Child> {
    die_with_us(&mut command);
    let mut known = OWN_CHILDREN.lock();
    let child = command.spawn()?;
    known.extend(i32::try_from(child.id()).ok());
    Ok(child)
}

/// Kills the process group of a child. The child must not have been reaped yet, so that its ID cannot have been reused.
pub fn kill_group(leader: u32) {
    if let Some(group) = i32::try_from(leader).ok().and_then(Pid::from_raw) {
        // The group may already be gone.
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
    }
}

/// A guard for a child process that tokio waits for. While the guard exists, [`reap_adopted`] does not consume the exit
/// status of that process.
#[derive(Debug)]
pub struct ChildRegistration {
    pid: Option<i32>,
}

impl Drop for ChildRegistration {
    fn drop(&mut self) {
        if let Some(pid) = self.pid {
            forget(pid);
        }
    }
}

/// Spawns a command through tokio, and returns the process and its registration guard. Every process that a
/// [`ProcessSpawner`] does not spawn must be spawned with this function.
pub fn spawn_registered(command: Command) -> io::Result<(tokio::process::Child, ChildRegistration)> {
    // The reaper takes the same lock, so it never sees a child before it is registered.
    let mut known = OWN_CHILDREN.lock();
    let child = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    known.extend(pid);
    Ok((child, ChildRegistration { pid }))
}

/// Unregisters a child process after it has been reaped.
pub fn forget(pid: i32) {
    OWN_CHILDREN.lock().remove(&pid);
}

/// Reaps the orphaned zombies that quorate inherits when it runs as PID 1, and returns their PIDs. Registered children
/// are left alone.
pub fn reap_adopted() -> Vec<i32> {
    use nix::sys::wait::{WaitPidFlag, waitpid};
    let known = OWN_CHILDREN.lock();
    let mut zombies = adopted_zombies(&known);
    zombies.retain(|pid| waitpid(nix::unistd::Pid::from_raw(*pid), Some(WaitPidFlag::WNOHANG)).is_ok());
    zombies
}

/// Returns the child processes that have exited and are not in `known`.
fn adopted_zombies(known: &BTreeSet<i32>) -> Vec<i32> {
    let us = nix::unistd::getpid();
    let Ok(processes) = procfs::process::all_processes() else { return Vec::new() };
    processes
        .flatten()
        .filter_map(|process| process.stat().ok())
        .filter(|stat| stat.ppid == us.as_raw() && stat.state == 'Z' && !known.contains(&stat.pid))
        .map(|stat| stat.pid)
        .collect()
}

#[derive(Debug)]
enum ProcessDescriptor {
    Pidfd(AsyncFd<OwnedFd>),
    ProcDir(ProcDir),
}

/// A reference to a process, which stays valid even if the PID is reused.
#[derive(Debug)]
pub struct ProcessHandle {
    descriptor: ProcessDescriptor,
    pub pid: i32,
}

impl ProcessHandle {
    /// Opens the process that currently has `pid`. The caller must verify the identity of the process *after* opening
    /// it.
    pub fn open(pid: i32) -> io::Result<Self> {
        let wanted = Pid::from_raw(pid).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        // `NONBLOCK` would need Linux 5.10, and makes no difference to polling.
        let pidfd = match rustix::process::pidfd_open(wanted, PidfdFlags::empty()) {
            // The call is missing before Linux 5.3, and a container's seccomp filter may forbid it.
            Err(Errno::NOSYS | Errno::PERM) => {
                return Ok(Self { descriptor: ProcessDescriptor::ProcDir(ProcDir::open(wanted)?), pid });
            }
            opened => opened?,
        };
        // SAFETY: the `AsyncFd` owns the descriptor and is the only one to close it, and `OwnedFd` always returns the
        // same descriptor.
        #[allow(unsafe_code, reason = "tokio has no safe way to watch a descriptor that is neither socket nor pipe")]
        let pidfd = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }?;
        Ok(Self { descriptor: ProcessDescriptor::Pidfd(pidfd), pid })
    }

    /// Sends SIGTERM, and SIGCONT so that a stopped process can handle it.
    pub fn terminate(&self) -> io::Result<()> {
        self.send(Signal::TERM)?;
        self.send(Signal::CONT)
    }

    /// Sends SIGKILL.
    pub fn kill(&self) -> io::Result<()> {
        self.send(Signal::KILL)
    }

    fn send(&self, signal: Signal) -> io::Result<()> {
        match &self.descriptor {
            ProcessDescriptor::Pidfd(pidfd) => Ok(rustix::process::pidfd_send_signal(pidfd.get_ref(), signal)?),
            ProcessDescriptor::ProcDir(dir) => dir.send(signal),
        }
    }

    /// Waits until the process exits, without reaping it.
    pub async fn ended(&self) -> io::Result<()> {
        match &self.descriptor {
            ProcessDescriptor::Pidfd(pidfd) => pidfd.readable().await.map(|_| ()),
            ProcessDescriptor::ProcDir(dir) => dir.ended().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The reaper must not consume the exit status of a child that tokio waits for.
    #[tokio::test]
    async fn a_registered_child_is_not_adopted() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "exit 7"]);
        let (mut child, registered) = spawn_registered(command).unwrap();
        let pid = i32::try_from(child.id().unwrap()).unwrap();
        let deadline = quorate_base::clock::monotonic() + Duration::from_secs(20);
        // With an empty set of registered children, the process is found as soon as it exits.
        while !adopted_zombies(&BTreeSet::new()).contains(&pid) {
            assert!(quorate_base::clock::monotonic() < deadline, "the child did not end");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(!adopted_zombies(&OWN_CHILDREN.lock()).contains(&pid));
        assert_eq!(child.wait().await.unwrap().code(), Some(7));
        drop(registered);
        assert!(!OWN_CHILDREN.lock().contains(&pid));
    }
}
