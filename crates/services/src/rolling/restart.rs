//! The step of a rolling restart, which restarts this server with the installed executable and the current
//! configuration.
//!
//! The restart only goes ahead after checking that the server would start again.

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use quorate_base::environment;
use quorate_base::environment::OriginalCommand;
use quorate_base::error::{AppError, ErrorCode, ErrorReport, verbatim};
use quorate_base::host::HostFacts;
use quorate_base::job::blocking;
use quorate_base::version::EtcdVersion;
use quorate_config::EtcdConfig;
use quorate_etcd::binary;
use quorate_plan::etcd_choice;
use serde::Deserialize;
use tokio::process::Command;

use crate::context::LauncherCommand;
use crate::disruption::DisruptionPermit;
use crate::rolling::RollingService;
use crate::rolling::error::RollingStepError;
use crate::upgrade;

/// Checks that this server would start again, and then has the launcher restart. On success this never returns, and the
/// next run of the launcher marks the step as done.
///
/// # Errors
/// Fails if the configuration is invalid, or if the new etcd version cannot run on the current data.
pub(super) async fn restart(service: &RollingService, permit: &DisruptionPermit) -> Result<Infallible, AppError> {
    let given = service.given.clone();
    let loaded = blocking(move || quorate_config::load(&given, &HostFacts::observe())).await?;
    let embedded = match (check_installed_executable().await, loaded.config.is_err()) {
        // If both executables reject the configuration, report this executable's error, which is more detailed.
        (Err(_), true) => {
            let Err(errors) = loaded.config else { return Err(RollingStepError::Stopping.into()) };
            // The error's own message says that nothing was done, but other servers may have restarted already.
            let problems: Vec<String> = errors.problems.iter().map(ToString::to_string).collect();
            let message = format!("not restarted, because its configuration is invalid:\n  {}", problems.join("\n  "));
            return Err(ErrorReport { message, ..ErrorReport::of(&errors) }.into());
        }
        (found, _) => found?,
    };

    let context = &service.cluster.context;
    // The configuration may contain an option that only the new version supports.
    let config = loaded.config.ok().or(loaded.tentative).unwrap_or_else(|| context.config.clone());
    let embedded = etcd_choice::preferred(&embedded, config.etcd.version.or(Some(context.binary.version)));

    // If the embedded etcd has the same version as the running one, inspect the installed binary, which also validates
    // `etcd-arg`.
    let is_other = |version: &EtcdVersion| config.etcd.binary.is_none() && *version != context.binary.version;
    // SQL datastores are served by the new executable itself, so they need no etcd check.
    if context.binary.datastore.is_etcd() {
        let version = match embedded.filter(is_other) {
            Some(version) => version,
            None => binary::find_installed(&config, &context.data).await?.version,
        };
        upgrade::check(context, version).await?;
    }

    if config.data_dir != context.config.data_dir {
        return Err(RollingStepError::OtherDirectory(config.data_dir).into());
    }

    permit.hand_over_leadership().await?;
    service.commands.send(LauncherCommand::Restart).await.map_err(|_| RollingStepError::Stopping)?;
    std::future::pending().await
}

impl RollingService {
    /// Reads the etcd options that this server would use after a restart. Returns `None` if the configuration is
    /// invalid.
    pub async fn etcd_options_after_restart(&self) -> Option<EtcdConfig> {
        let given = self.given.clone();
        let loaded = blocking(move || quorate_config::load(&given, &HostFacts::observe())).await.ok()?;
        Some(loaded.config.ok()?.etcd)
    }
}

// The code below checks the executable that a restart would run. A package upgrade may have replaced it, along with its
// embedded etcd, since this process started.

/// Timeout for each run of the installed executable.
const EXECUTABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of lines of the executable's output that an error includes.
const MAX_ERROR_LINES: usize = 5;

/// The relevant part of the output of `quorate version -o json`.
#[derive(Deserialize)]
struct Versions {
    /// The oldest embedded etcd, which is the only one in 0.3.0 and earlier.
    etcd: Option<Embedded>,
    #[serde(default)]
    etcd_versions: Vec<String>,
}

#[derive(Deserialize)]
struct Embedded {
    version: String,
}

/// Runs the installed executable to check that it would start with the current configuration. Returns the
/// versions of etcd that it embeds.
///
/// # Errors
/// Fails if the executable does not run or rejects the configuration.
pub(super) async fn check_installed_executable() -> Result<Vec<EtcdVersion>, AppError> {
    let Some(OriginalCommand { executable, arguments }) = environment::original_command() else {
        return Ok(Vec::new());
    };
    let with = |flag: &str| arguments.iter().cloned().chain([flag.into()]).collect::<Vec<_>>();
    match run_executable(executable, &with("--dry-run")).await {
        // Older versions only accept `--dry-run` together with a reset.
        Err(RollingStepError::Successor { code: ErrorCode::FlagsRequireReset, .. }) => {
            run_executable(executable, &with("--print-config")).await?;
        }
        checked => drop(checked?),
    }
    let output = run_executable(executable, &["version".into(), "-o".into(), "json".into()]).await?;
    let Ok(Versions { etcd, etcd_versions }) = serde_json::from_slice(&output.stdout) else { return Ok(Vec::new()) };
    let all = etcd.map(|oldest| oldest.version).into_iter().chain(etcd_versions);
    Ok(all.filter_map(|text| text.parse().ok()).collect())
}

async fn run_executable(executable: &Path, arguments: &[OsString]) -> Result<Output, RollingStepError> {
    let failed = |why: String, code: Option<ErrorCode>, next: Option<String>| RollingStepError::Successor {
        path: executable.to_path_buf(),
        why,
        code: code.unwrap_or(ErrorCode::InvalidConfiguration),
        next: next.map_or_else(
            || "on that server, look for the cause: quorate doctor. Then run the command again".into(),
            |next| verbatim(&next),
        ),
    };
    let refused = |why: String| failed(why, None, None);

    let mut command = Command::new(executable);
    command.args(arguments).env_clear().envs(environment::original_vars()).stdin(Stdio::null()).kill_on_drop(true);
    let output = match tokio::time::timeout(EXECUTABLE_TIMEOUT, command.output()).await {
        Ok(output) => output.map_err(|error| refused(error.to_string()))?,
        Err(_) => return Err(refused(format!("no response within {} s", EXECUTABLE_TIMEOUT.as_secs()))),
    };

    if output.status.success() {
        return Ok(output);
    }

    let text = String::from_utf8_lossy(&output.stderr);
    let mut lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    // Extract the `code:` and `next:` lines that quorate prints with an error.
    let mut take = |mark: &str| {
        let at = lines.iter().position(|line| line.starts_with(mark))?;
        lines.remove(at).strip_prefix(mark).map(quorate_base::text::escape_control)
    };
    let code = take("code: ").and_then(|name| ErrorCode::named(&name));
    let next = take("next: ");

    lines.truncate(MAX_ERROR_LINES);
    let said = if lines.is_empty() { output.status.to_string() } else { lines.join("; ") };
    Err(failed(quorate_base::text::escape_control(said.trim_start_matches("quorate: ")), code, next))
}
