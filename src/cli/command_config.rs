//! Loads the configuration for a command other than `server`, and decides whether errors in it are fatal.

use quorate_api::status::ServerStatus;
use quorate_base::datadir::lock;
use quorate_base::error::{AppError, ErrorCode, repeat_flags};
use quorate_base::host::{self, HostFacts};
use quorate_config::options::{self, OptionSpec};
use quorate_config::{Config, ConfigProblem, LoadedConfig, LogFormat, OptionOrigin, ProblemKind, RawOptions, service};
use quorate_snapshot::protection::keyring;
use serde_json::json;

use crate::cli::output;

/// Whether a command only reads data or also changes it. This determines how it handles an invalid configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandAccess {
    /// The command only reads. It reports configuration errors and continues with the valid settings, so that a broken
    /// configuration does not prevent diagnosis.
    Read,
    /// The command writes or deletes. Configuration errors are fatal, so that it never acts on a guessed directory or
    /// with incomplete rules.
    Write,
}

/// Loads the configuration. Errors in it are fatal for commands that write or delete. Commands that only read print a
/// warning, unless the error is in a command-line flag.
pub(super) fn load_config(given: &RawOptions, intent: CommandAccess) -> Result<Config, AppError> {
    config_from_loaded(quorate_config::load_for_command(given, &HostFacts::observe()), intent)
}

/// Returns the configuration from `loaded`, and treats its errors as fatal or as warnings, depending on `intent`.
pub(super) fn config_from_loaded(loaded: LoadedConfig, intent: CommandAccess) -> Result<Config, AppError> {
    let LoadedConfig { config, tentative, resolved, warnings } = loaded;
    warn_about_misread_files(&warnings);

    let known = config.as_ref().ok().or(tentative.as_ref());
    if let Some(config) = known {
        configure_process(config);
        keyring::configure(config);
    }

    let errors = match config {
        Ok(config) => return Ok(config),
        Err(errors) => errors,
    };

    let is_typed = errors.problems.iter().any(is_from_command_line);
    let tolerates_errors = intent == CommandAccess::Read && !is_typed;
    if !tolerates_errors {
        return Err(errors.into());
    }
    let Some(config) = tentative else {
        return Err(errors.into());
    };

    let problems: String = errors.problems.iter().map(|problem| format!("  {problem}\n")).collect();
    let guess = if resolved.is_set(&options::DATA_DIR) {
        ""
    } else {
        ", which is a guess because the configuration may set a different data directory"
    };
    output::print_stderr(&format!(
        "quorate: warning: the configuration has errors; reading {}{guess}\n{problems}",
        config.data_dir.display()
    ));

    Ok(config)
}

/// Applies the settings that hold for the whole process, which are the flags in suggested commands and the
/// directories for snapshots and temporary files.
pub(super) fn configure_process(config: &Config) {
    repeat_flags(&config.invocation.common, &config.invocation.server_flags());
    quorate_snapshot::share::configure(config);
    host::set_temp_dir_fallback(config.data().db());
}

/// Prints the warnings that explain why a command may use the wrong token, folder or directory. A command may load its
/// configuration several times, but prints them only once.
fn warn_about_misread_files(warnings: &[ConfigProblem]) {
    static PRINTED: std::sync::Once = std::sync::Once::new();
    const FILES: [&OptionSpec; 4] =
        [&options::TOKEN_FILE, &options::ETCD_S3_CONFIG_FILE, &options::DATA_DIR, &options::ETCD_SNAPSHOT_DIR];
    let is_about_file = |warning: &&ConfigProblem| FILES.iter().any(|spec| warning.is_about(spec));
    let relevant = warnings.iter().filter(|warning| warning.kind == ProblemKind::SuspiciousValue).filter(is_about_file);
    let text: String = relevant.map(|warning| format!("quorate: warning: {warning}\n")).collect();
    if !text.is_empty() {
        PRINTED.call_once(|| output::print_note(&text));
    }
}

/// Checks that a reset or restore acts on the service's data, and warns about any of its settings that this command
/// lacks. Call this before anything is changed.
pub(super) fn check_service_settings(given: &RawOptions, config: &Config) -> Result<(), AppError> {
    // A running server carries the operation out with its own settings.
    if lock::is_taken(&config.data()) {
        return Ok(());
    }

    for warning in service::check_recovery(given, config)? {
        if config.log_format == LogFormat::Json {
            let origin = warning.origin.to_string();
            let line = json!({ "level": "warn", "target": "quorate", "message": warning.message, "origin": origin });
            output::print_stderr(&format!("{line}\n"));
        } else {
            output::print_stderr(&format!("quorate: warning: {warning}\n"));
        }
    }
    Ok(())
}

/// Sets the etcd executable to the one that the running server was given, because a restart would use it. An executable
/// that was given to this command takes precedence.
pub(super) fn with_running_etcd(mut config: Config, running: Option<&ServerStatus>) -> Config {
    let given = running.and_then(|status| status.etcd.given_binary.as_ref());
    if let Some(path) = given
        && config.invocation.etcd.is_empty()
    {
        config.etcd.binary = Some(path.into());
    }
    config
}

/// Replaces a "not running" error with the configuration's errors, if there are any, because they may be the reason why
/// no server was found. Use it after a request that tolerates an invalid configuration because the server uses its own
/// settings.
pub(super) fn or_config_error(given: &RawOptions, why: AppError) -> AppError {
    if why.code() == ErrorCode::NotRunning {
        load_config(given, CommandAccess::Write).err().unwrap_or(why)
    } else {
        why
    }
}

/// Checks whether a problem comes from a command-line flag other than `--config`. Such a problem is always fatal.
fn is_from_command_line(problem: &ConfigProblem) -> bool {
    matches!(&problem.origin, OptionOrigin::CommandLine(name) if name != options::CONFIG)
}
