//! Tests whether etcd starts with the settings in `etcd-arg`, so that a running etcd is not stopped for settings that
//! do not work.
//!
//! `etcd --version` parses the flags, but exits before it validates most of their values (`parse` in etcd's
//! server/etcdmain/config.go). This module therefore starts etcd briefly with the real flags, as a new member in an
//! empty directory and on separate loopback ports. It never touches the server's data.
//!
//! Settings are rejected only if etcd starts without them. The test usually takes less than a second, and is skipped if
//! `etcd-arg` is empty.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_base::datadir::{DataDir, DataDirError};
use quorate_base::host::{ReservedPorts, SystemUser};
use quorate_base::{durable, host};
use quorate_config::{Config, EtcdArg};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::binary;
use crate::binary::{BinaryError, BinarySource, EtcdProgram, InstalledEtcd};
use crate::child::process::{become_user, die_with_us, kill_group, spawn_registered};
use crate::client::{ClientError, EtcdClient, HealthError};
use crate::log_line::{is_last_word, reason_line};
use crate::settings::{EtcdFlag, rehearsal_settings};

/// How long etcd may take to start serving. It usually needs 0.1 seconds, or about a second with the election timeout
/// of a cluster.
const START_TIMEOUT: Duration = Duration::from_secs(8);
/// The total timeout for the runs that identify which settings etcd rejects.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The text that every etcd version logs once it serves clients, with or without TLS (`serve` in etcd's
/// server/embed/serve.go).
const SERVING_TEXT: &str = "serving client traffic";
/// The maximum amount of output to read, which is many times more than a normal start prints.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// The free space that the temporary directory needs. etcd preallocates two WAL segments of 64 MB each, and the test
/// must not use up space that the running etcd needs.
const MIN_FREE_BYTES: u64 = 1 << 30;
const TEMP_DIR_NAME: &str = "rehearsal";

/// The reason why the settings could not be tested. It does not mean that they are invalid.
#[derive(Debug, thiserror::Error)]
pub enum RehearsalError {
    #[error("etcd fails to start in an empty directory even without these settings: {0}")]
    Otherwise(String),
    #[error("etcd did not become ready within {} s", START_TIMEOUT.as_secs())]
    Slow,
    #[error(transparent)]
    Binary(BinaryError),
    #[error("cannot run etcd: {0}")]
    System(#[from] io::Error),
    #[error(
        "no directory has the {} of free space needed for a test run",
        quorate_base::text::format_bytes(MIN_FREE_BYTES)
    )]
    NoSpace,
    #[error(transparent)]
    Place(#[from] DataDirError),
}

/// The result of one test run.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Serves,
    /// etcd exited or is unusable, for the given reason.
    Refused(String),
}

/// Finds the configured etcd, and starts it briefly with `etcd-arg`. This does not disturb a running server.
///
/// # Errors
/// The inner result is [`BinaryError::Arguments`] if etcd rejects the settings. The outer result is an error if they
/// could not be tested.
pub async fn check_configured(config: &Config) -> Result<Result<(), BinaryError>, RehearsalError> {
    if config.etcd.args.is_empty() {
        return Ok(Ok(()));
    }
    let data = config.data();
    match binary::find_installed(config, &data).await {
        Ok(etcd) => check_start(config, &data, &etcd).await,
        Err(refused @ BinaryError::Arguments { .. }) => Ok(Err(refused)),
        Err(other) => Err(RehearsalError::Binary(other)),
    }
}

/// Starts `etcd` briefly with the `etcd-arg` settings in `config`.
///
/// # Errors
/// The inner result is [`BinaryError::Arguments`], with the settings that prevent etcd from starting. The outer result
/// is an error if the settings could not be tested.
pub async fn check_start(
    config: &Config,
    data: &DataDir,
    etcd: &InstalledEtcd,
) -> Result<Result<(), BinaryError>, RehearsalError> {
    if config.etcd.args.is_empty() {
        return Ok(Ok(()));
    }
    let stage = Rehearsal::new(config, data, etcd)?;
    let mut args = config.etcd.args.clone();
    let Outcome::Refused(first) = stage.run(&args).await? else { return Ok(Ok(())) };
    if let Outcome::Refused(why) = stage.run(&[]).await? {
        return Err(RehearsalError::Otherwise(why));
    }
    let mut refused = Vec::new();
    let search = find_refused(&stage, &mut args, first.clone(), &mut refused);
    let found = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
    if refused.is_empty() && !matches!(found, Ok(Ok(()))) {
        refused.push(describe_refused_arguments(&config.etcd.args, &first));
    }
    Ok(Err(BinaryError::Arguments { version: etcd.version, refused }))
}

/// Identifies the rejected settings, removes them from `args`, and adds their descriptions to `refused`. `reason` is
/// the error with which etcd rejects `args`. The results so far remain in `refused` if the search is cancelled.
///
/// etcd stops at the first setting that it rejects. A setting is therefore to blame if leaving it out changes the error
/// or lets etcd start.
async fn find_refused(
    stage: &Rehearsal<'_>,
    args: &mut Vec<EtcdArg>,
    mut reason: String,
    refused: &mut Vec<String>,
) -> Result<(), RehearsalError> {
    'reasons: loop {
        for index in 0..args.len() {
            let mut others = args.clone();
            let left_out = others.remove(index);
            let outcome = stage.run(&others).await?;
            if outcome == Outcome::Refused(reason.clone()) {
                continue;
            }

            refused.push(describe_refused_arguments(&[left_out], &reason));
            *args = others;
            match outcome {
                Outcome::Serves => return Ok(()),
                Outcome::Refused(next) => reason = next,
            }
            continue 'reasons;
        }

        // No single setting is to blame, so report the remaining settings together.
        refused.push(describe_refused_arguments(args, &reason));
        return Ok(());
    }
}

fn describe_refused_arguments(args: &[EtcdArg], reason: &str) -> String {
    let shown: Vec<String> = args.iter().map(|arg| format!("{}={}", arg.key, arg.value)).collect();
    quorate_base::text::escape_control(&format!("{}: {reason}", shown.join(" ")))
}

/// The environment in which the test runs take place.
struct Rehearsal<'a> {
    config: &'a Config,
    /// The server's data directory, which provides the certificates if it has any.
    data: &'a DataDir,
    etcd: &'a InstalledEtcd,
    user: Option<&'a SystemUser>,
    /// The parent of the temporary directories. Each run gets a new one, because a failed start leaves a partial WAL on
    /// which the next etcd would hang.
    place: PathBuf,
    ports: ReservedPorts,
}

impl<'a> Rehearsal<'a> {
    fn new(config: &'a Config, data: &'a DataDir, etcd: &'a InstalledEtcd) -> Result<Self, RehearsalError> {
        let user = config.etcd.user.as_ref().filter(|user| can_run_as(&etcd.program, user));
        let places = [data.db(), std::env::temp_dir()].into_iter();
        let mut places = places.filter(|dir| host::free_bytes(dir).is_some_and(|free| free >= MIN_FREE_BYTES));
        let place = places
            .find(|dir| durable::create_pending_dir(&dir.join(TEMP_DIR_NAME)).is_ok())
            .ok_or(RehearsalError::NoSpace)?;
        Ok(Self { config, data, etcd, user, place, ports: ReservedPorts::new()? })
    }

    /// Runs etcd with these arguments until it serves or exits.
    async fn run(&self, args: &[EtcdArg]) -> Result<Outcome, RehearsalError> {
        let mut config = self.config.clone();
        config.etcd.args = args.to_vec();

        let dir = durable::create_pending_dir(&self.place.join(TEMP_DIR_NAME)).map_err(DataDirError::from)?;
        let own = DataDir::new(dir.path()).with_etcd_user(self.user.cloned());
        own.prepare_for_lock()?;
        own.prepare()?;
        own.prepare_etcd()?;

        let settings = rehearsal_settings(&config, self.data, self.etcd.version, &own.etcd(), self.ports.ports);
        let mut command = build_command(&self.etcd.program, &settings, self.user);
        die_with_us(&mut command);
        let (mut child, _registered) = spawn_registered(command)?;

        let mut lines = child.stderr.take().map(|output| BufReader::new(output.take(MAX_OUTPUT_BYTES)).lines());
        let watched = async {
            let mut reason = None;
            while let Some(lines) = &mut lines {
                let Some(line) = lines.next_line().await? else { break };
                if line.contains(SERVING_TEXT) {
                    return Ok(self.check_connection(&settings).await);
                }
                if is_last_word(&line) {
                    reason = Some(reason_line(&line));
                }
            }
            let status = child.wait().await?;
            Ok::<_, io::Error>(Outcome::Refused(reason.unwrap_or_else(|| status.to_string())))
        };
        let outcome = tokio::time::timeout(START_TIMEOUT, watched).await;

        // There is no need for a graceful stop, because the data is discarded. `id` returns `None` if the process has
        // already been reaped.
        if let Some(pid) = child.id() {
            kill_group(pid);
        }
        child.wait().await?;
        Ok(outcome.map_err(|_| RehearsalError::Slow)??)
    }

    /// Checks that quorate can connect to the test etcd. Some TLS settings let etcd start, but lock quorate out.
    async fn check_connection(&self, settings: &[EtcdFlag]) -> Outcome {
        let url = format!("https://127.0.0.1:{}", self.ports.ports[0]);
        if !settings.iter().any(|setting| setting.value == url) {
            return Outcome::Serves;
        }
        let asked = async {
            let mut client = EtcdClient::connect(self.data, &url).await.map_err(HealthError::Unreachable)?;
            client.source().await
        };
        match asked.await {
            // A certificate error only means that the current user cannot read the launcher's key.
            Ok(_) | Err(HealthError::Unreachable(ClientError::Certificate { .. })) => Outcome::Serves,
            Err(why) => Outcome::Refused(format!("quorate cannot use etcd with this setting: {why}")),
        }
    }
}

/// Checks whether the test should run as `user`, so that it fails on a key file that the real etcd could not read.
/// Only the embedded etcd may run with more privileges, if the server has not yet let that user reach it.
fn can_run_as(program: &EtcdProgram, user: &SystemUser) -> bool {
    if program.source != BinarySource::Embedded {
        return true;
    }

    let is_in_memory = program.path.starts_with("/proc/self/fd");
    let is_open =
        |dir: &Path| dir.metadata().is_ok_and(|found| host::can_traverse(&found, user.uid, |gid| gid == user.gid));
    nix::unistd::geteuid().is_root() && (is_in_memory || program.path.ancestors().skip(1).all(is_open))
}

fn build_command(program: &EtcdProgram, settings: &[EtcdFlag], user: Option<&SystemUser>) -> Command {
    let mut command = program.command(settings.iter().map(EtcdFlag::flag));
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    if let Some(user) = user {
        become_user(&mut command, user);
    }
    command
}
