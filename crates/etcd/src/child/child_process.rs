//! Implements the supervisor's [`SpawnChild`] and [`SupervisedProcess`] traits for real processes.
//!
//! Each process is recorded on disk before the supervisor reports it as started, so that the next launcher can
//! recognize it as an orphan. Its output is forwarded to the log, and its exit is detected by a [`ProcessHandle`].

use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::durable::WriteError;
use quorate_base::error::ErrorReport;
use quorate_base::host::{OomKillCounter, ProcessIdentity};
use quorate_base::{durable, host, log_failure};
use tokio::net::unix::pipe;
use tokio::task::JoinSet;

use crate::child::handle::LaunchSpec;
use crate::child::output::OutputTail;
use crate::child::pinned::ExecutablePath;
use crate::child::process::{ProcessHandle, ProcessSpawner, become_user, child_environment};
use crate::child::supervisor::{SpawnChild, SupervisedProcess};
use crate::child::{output, process};
use crate::client_socket;

/// How long to keep reading the child's pipes after it exits.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the kernel's OOM kill counter is read. A SIGKILL is attributed to the OOM killer only if the counter has
/// increased since the last reading.
const OOM_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often to check whether the process has exited, if its handle cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl SpawnChild for ProcessSpawner {
    type Process = ChildProcess;

    async fn spawn(&mut self, launch: &LaunchSpec, tail: OutputTail) -> Result<ChildProcess, String> {
        let name = launch.program.path();
        let cannot_run = |error| format!("cannot run {}: {error}", name.display());
        let mut command = match launch.program.executable().map_err(cannot_run)? {
            // A relative path would be resolved in the child's working directory.
            ExecutablePath::AsChecked(path) => Command::new(std::path::absolute(path).map_err(cannot_run)?),
            ExecutablePath::Replaced(link) => {
                tracing::warn!(
                    event = "etcd-binary-replaced",
                    program = %name.display(),
                    "the etcd binary has been replaced; the previous binary remains in use until quorate is restarted"
                );
                let mut command = Command::new(link);
                command.arg0(name);
                command
            }
        };

        child_environment(&mut command);
        if let Some(user) = &launch.user {
            become_user(&mut command, user);
        }
        if launch.has_client_socket {
            client_socket::prepare_dir(&launch.data, launch.user.as_ref())
                .map_err(|error| format!("{error}: {}", error.source))?;
            command.current_dir(launch.data.client_socket_dir());
        }
        command
            .args(launch.program.leading())
            .args(&launch.args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let mut child = ProcessSpawner::spawn(self, command).await.map_err(cannot_run)?;
        let pid = i32::try_from(child.id()).unwrap_or_default();
        let handle = match ProcessHandle::open(pid) {
            Ok(handle) => handle,
            Err(error) => {
                let _ = child.kill();
                let _ = child.wait();
                process::forget(pid);
                return Err(format!("cannot monitor the process: {error}"));
            }
        };

        if let Some(identity) = host::identify_process(pid) {
            log_record_failure(record(&launch.data, &identity));
        }

        let mut pumps = JoinSet::new();
        let pipes = [child.stdout.take().map(Into::into), child.stderr.take().map(Into::into)];
        for fd in pipes.into_iter().flatten() {
            match pipe::Receiver::from_owned_fd(fd) {
                Ok(receiver) => drop(pumps.spawn(output::forward_output(receiver, tail.clone()))),
                Err(error) => tracing::warn!(%error, "cannot read etcd's output"),
            }
        }

        let memory_kills = OomKillCounter::of(pid);
        Ok(ChildProcess {
            child,
            handle,
            memory_kills,
            pumps,
            was_killed: false,
            data: launch.data.clone(),
            exit: None,
        })
    }
}

/// Writes the child's identity to the data directory, so that the next launcher can recognize the process.
pub fn record(data: &DataDir, child: &ProcessIdentity) -> Result<(), WriteError> {
    let text = serde_json::to_vec(child).unwrap_or_default();
    durable::write_file(&data.child_record(), &text, durable::PRIVATE_FILE_MODE)
}

/// Removes the record of the child. Call this after the child has been reaped.
pub fn remove_record(data: &DataDir) -> Result<(), WriteError> {
    durable::remove_file(&data.child_record()).map(|_| ())
}

/// Reads the identity of the most recently started child, if there is a record of it.
pub fn recorded(data: &DataDir) -> io::Result<Option<ProcessIdentity>> {
    match host::read_small(&data.child_record()) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// A spawned child process, together with the tasks that forward its output.
#[derive(Debug)]
pub struct ChildProcess {
    child: Child,
    handle: ProcessHandle,
    memory_kills: OomKillCounter,
    pumps: JoinSet<()>,
    was_killed: bool,
    data: DataDir,
    exit: Option<String>,
}

impl SupervisedProcess for ChildProcess {
    fn pid(&self) -> i32 {
        self.handle.pid
    }

    async fn ended(&mut self) {
        let mut memory = tokio::time::interval(OOM_CHECK_INTERVAL);
        loop {
            tokio::select! {
                ended = self.handle.ended() => match ended {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::error!(%error, "cannot wait for the etcd process to exit; polling it instead");
                        break;
                    }
                },
                _ = memory.tick() => self.memory_kills.refresh(),
            }
        }
        while self.try_reap().is_none() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn terminate(&mut self) {
        let _ = self.handle.terminate();
    }

    fn kill(&mut self) {
        self.was_killed = true;
        let _ = self.handle.kill();
    }

    async fn reap(&mut self) -> Option<String> {
        let exit = self.try_reap()?;
        log_record_failure(remove_record(&self.data));
        let drained = async { while self.pumps.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, drained).await;
        Some(exit)
    }
}

impl ChildProcess {
    /// Reaps the process and describes how it exited. Returns `None` if it is still running.
    fn try_reap(&mut self) -> Option<String> {
        if self.exit.is_none() {
            let exit = match self.child.try_wait() {
                Ok(Some(status)) => {
                    let killer =
                        if self.was_killed { Killer::Supervisor } else { Killer::from_oom_counter(&self.memory_kills) };
                    describe_exit(status, killer)
                }
                Ok(None) => return None,
                Err(error) => format!("an unknown exit status ({error})"),
            };
            process::forget(self.handle.pid);
            self.exit = Some(exit);
        }
        self.exit.clone()
    }
}

/// The likely sender of a SIGKILL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Killer {
    Supervisor,
    OutOfMemory,
    Unknown,
}

impl Killer {
    fn from_oom_counter(memory_kills: &OomKillCounter) -> Self {
        if memory_kills.has_increased() { Self::OutOfMemory } else { Self::Unknown }
    }
}

/// Describes an exit status, such as `exit code 1` or `signal SIGSEGV`. For SIGKILL, the description names the likely
/// sender.
fn describe_exit(status: ExitStatus, killer: Killer) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(9)) => match killer {
            Killer::Supervisor => "signal SIGKILL".into(),
            Killer::OutOfMemory => {
                "signal SIGKILL (the kernel's out-of-memory killer has killed a process: journalctl -k | grep -i oom)"
                    .into()
            }
            Killer::Unknown => "signal SIGKILL (sent by another process; to check for the out-of-memory killer: \
                 journalctl -k | grep -i oom)"
                .into(),
        },
        (None, Some(signal)) => match nix::sys::signal::Signal::try_from(signal) {
            Ok(signal) => format!("signal {signal}"),
            Err(_) => format!("signal {signal}"),
        },
        (None, None) => status.to_string(),
    }
}

fn log_record_failure(done: Result<(), WriteError>) {
    if let Err(error) = done {
        log_failure!(warn, ErrorReport::of(&error), "cannot update the record of the etcd process");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_are_described_for_people() {
        for (raw, killer, expected) in [
            (7 << 8, Killer::Unknown, "exit code 7"),
            (9, Killer::Supervisor, "signal SIGKILL"),
            (11, Killer::OutOfMemory, "signal SIGSEGV"),
        ] {
            assert_eq!(describe_exit(ExitStatus::from_raw(raw), killer), expected);
        }
        // The signal does not identify its sender, so both messages point to the usual cause, the OOM killer.
        for (killer, expected) in [(Killer::OutOfMemory, "killer has killed"), (Killer::Unknown, "another process")] {
            let text = describe_exit(ExitStatus::from_raw(9), killer);
            assert!(text.contains(expected) && text.contains("oom"), "{text}");
        }
    }
}
