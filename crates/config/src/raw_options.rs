//! Holds the option values from the command line and the environment, before any file is read.
//!
//! This module also splits and validates values from any source, and turns the given options back into flags for the
//! commands that messages suggest.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use quorate_base::environment;
use quorate_base::shell::quote;
use quorate_plan::command::CliInvocation;

use crate::foreign_variables;
use crate::options::{Arity, CONFIG_VARIABLE, LOG_VARIABLE, OPTIONS, OptionKind, OptionScope, OptionSpec, WORKING_DIR};
use crate::problem::{ConfigProblem, OptionOrigin, ProblemKind};
use crate::{normalize, options, yaml};

/// The values from the command line and the environment, before any file is read.
#[derive(Clone, Debug, Default)]
pub struct RawOptions {
    /// The path from `--config` or `QUORATE_CONFIG`, and its origin.
    pub config: Option<(PathBuf, OptionOrigin)>,
    /// The values of each option and their origin, by option name.
    pub options: BTreeMap<&'static str, (Vec<String>, OptionOrigin)>,
    /// The value of `QUORATE_LOG`.
    pub log_filter: Option<String>,
    /// Errors that were found while the values were collected.
    pub problems: Vec<ConfigProblem>,
    /// Warnings about empty values, and about quotes that may be unintended.
    pub notes: Vec<ConfigProblem>,
    /// True if the configuration is the service's configuration, and its environment files have been read.
    pub is_for_service: bool,
}

impl RawOptions {
    /// Sets an option.
    ///
    /// An empty value counts as not set and causes a warning, because scripts often pass flags such as
    /// `--tls-san="$NAMES"`. See [`options::may_be_empty`] for the exceptions.
    pub fn set(&mut self, spec: &OptionSpec, texts: Vec<String>, origin: OptionOrigin) {
        let (blank, set): (Vec<String>, Vec<String>) =
            texts.into_iter().partition(|text| options::may_be_empty(spec) && normalize::is_blank(spec, text));
        if !blank.is_empty() {
            self.notes.push(
                ConfigProblem::new(origin.clone(), normalize::EMPTY_VALUE_MESSAGE)
                    .about(spec)
                    .with_kind(ProblemKind::EmptyValue),
            );
        }
        if set.iter().any(|text| normalize::has_quotes(spec, text)) {
            self.notes.push(ConfigProblem::new(origin.clone(), normalize::QUOTED_VALUE_MESSAGE));
        }
        if !set.is_empty() {
            let meant = set.iter().map(|text| normalize::normalize_value(spec, text)).collect();
            self.options.insert(spec.name, (meant, origin));
        }
    }

    /// Reads the options from the `QUORATE_*` environment variables.
    #[must_use]
    pub fn from_environment() -> Self {
        Self::from_variables(|name| environment::var_os(name).map(OsStr::to_os_string))
    }

    /// Like [`Self::from_environment`], but only for the variables that come from the service's environment files.
    pub(super) fn from_environment_files() -> Self {
        Self::from_variables(|name| environment::file_variable(name).map(|variable| variable.value.clone().into()))
    }

    /// Reads the options from the variables that `look` returns. An empty variable counts as not set, as is usual in
    /// environment files. The exception is the restore path, because ignoring it would turn a restore into a plain
    /// reset.
    fn from_variables(look: impl Fn(&str) -> Option<OsString>) -> Self {
        let mut given = Self::default();
        let is_set = |value: &OsString| !value.is_empty();

        if let Some(path) = look(CONFIG_VARIABLE).filter(is_set) {
            let origin = OptionOrigin::of_variable(CONFIG_VARIABLE);
            let path = if origin.is_file() { Path::new(WORKING_DIR).join(path) } else { path.into() };
            given.config = Some((path, origin));
        }

        given.log_filter =
            look(LOG_VARIABLE).and_then(|value| value.into_string().ok()).filter(|text| !text.trim().is_empty());

        for spec in OPTIONS {
            let variable = spec.variable();
            let Some(value) = look(&variable).filter(|value| is_set(value) || spec.kind == OptionKind::Snapshot) else {
                continue;
            };
            if foreign_variables::is_service_link(&variable, &value) {
                continue;
            }

            let origin = OptionOrigin::of_variable(&variable);
            match value.into_string() {
                Ok(text) => given.set(spec, vec![text], origin),
                Err(_) => {
                    given.problems.push(ConfigProblem::new(origin, "this variable is not UTF-8 text"));
                }
            }
        }

        given
    }

    /// Merges two sets of options. The values in `more` take precedence.
    #[must_use]
    pub fn overridden_by(mut self, more: Self) -> Self {
        self.config = more.config.or(self.config);
        self.options.extend(more.options);
        self.log_filter = more.log_filter.or(self.log_filter);
        self.problems.extend(more.problems);
        self.notes.extend(more.notes);
        self.is_for_service |= more.is_for_service;
        self
    }
}

/// Validates one value of an option, and adds any problem to `problems`. Secrets never appear in the message.
pub(super) fn check_value(spec: &OptionSpec, text: &str, origin: &OptionOrigin, problems: &mut Vec<ConfigProblem>) {
    if let Err(requirement) = spec.kind.check(text) {
        let shown = if spec.secret { "***" } else { text };
        let message = match text.trim() {
            "" => format!("`{}` {requirement}, but is empty", spec.name),
            // Do not repeat the value. The message already names the invalid part, and another part may be a password.
            _ if matches!(
                spec.kind,
                OptionKind::Endpoint
                    | OptionKind::HeartbeatUrl
                    | OptionKind::Datastore
                    | OptionKind::ClientCertificate
                    | OptionKind::ClientUrl(_)
            ) =>
            {
                format!("`{}` {requirement}", spec.name)
            }
            _ => format!("`{}` {requirement}, not `{}`", spec.name, quorate_base::text::escape_control(shown)),
        };

        let invisible = text.chars().find_map(yaml::describe_invisible);
        let invisible = invisible.map_or_default(|name| format!("; it contains {name}"));
        problems.push(ConfigProblem::new(origin.clone(), message + &invisible).about(spec));
    } else if let Some((kind, why)) = normalize::find_mistake(spec, text) {
        problems.push(ConfigProblem::new(origin.clone(), format!("`{}` {why}", spec.name)).about(spec).with_kind(kind));
    }
}

/// The kind of source that a value comes from, which affects how a list is split.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueSource {
    File,
    Environment,
    CommandLine,
}

/// Splits `text` into values according to the option's arity, and normalizes each value.
pub(super) fn split_values(spec: &OptionSpec, text: &str, source: ValueSource) -> Vec<String> {
    let text = normalize::normalize_value(spec, text);
    let parts: Vec<&str> = match spec.arity {
        Arity::Commas => text.split(',').filter(|part| !normalize::is_blank(spec, part)).collect(),
        // A mapping contains commas of its own, but a program's name never does.
        Arity::Entries if !text.starts_with('{') && text.contains(',') => {
            text.split(',').filter(|part| !part.trim().is_empty()).collect()
        }
        Arity::Words if source == ValueSource::Environment => text.split_whitespace().collect(),
        Arity::One | Arity::Words | Arity::Entries => vec![&text],
    };
    parts.into_iter().map(|part| normalize::normalize_value(spec, part)).collect()
}

/// Checks for an invalid value that must still not be repeated, because it may contain a secret.
fn may_contain_secret(spec: &OptionSpec, text: &str) -> bool {
    match spec.kind {
        OptionKind::ClientUrl(_) => text.contains('@'),
        OptionKind::Path => quorate_base::secret::is_secret_instead_of_file(spec.name, text),
        _ => false,
    }
}

/// Returns the `quorate server --print-config` command that uses the same file, variables and flags as `given`. Secrets
/// are omitted, and so are client flags such as `--etcd-server`, which `quorate server` does not accept.
pub(super) fn print_config_command(given: &RawOptions) -> String {
    let mut variables = Vec::new();
    let mut flags = Vec::new();
    let mut say = |name: &str, text: &str, origin: &OptionOrigin| match origin {
        OptionOrigin::EnvironmentFile { .. } => {}
        // Other variables, such as `RKE_CONFIG`, are read only by the RKE1 commands, so they are shown as flags.
        OptionOrigin::Environment(variable) if variable.starts_with("QUORATE_") => {
            variables.push(format!("{variable}={} ", quote(text)));
        }
        _ => flags.push(format!(" --{name}={}", quote(text))),
    };

    if let Some((path, origin)) = &given.config {
        say(options::CONFIG, &path.to_string_lossy(), origin);
    }

    for spec in OPTIONS.iter().filter(|spec| !spec.secret) {
        let Some((texts, origin)) = given.options.get(spec.name) else { continue };
        if spec.scope == OptionScope::Client && matches!(origin, OptionOrigin::CommandLine(_)) {
            continue;
        }
        for text in texts.iter().filter(|text| !may_contain_secret(spec, text)) {
            say(spec.name, text, origin);
        }
    }

    if let Some(filter) = &given.log_filter
        && environment::file_variable(LOG_VARIABLE).is_none()
    {
        variables.push(format!("{}={} ", options::LOG_VARIABLE, quote(filter)));
    }

    format!("{}quorate server --print-config{}", variables.concat(), flags.concat())
}

/// The name prefixes of options that apply to a single run, and must not be repeated in suggested commands.
const ONE_TIME_OPTIONS: [&str; 3] =
    [options::NEW_CLUSTER.name, options::CLUSTER_RESET.name, options::ETCD_S3_AS_OF.name];

/// Returns the flags that suggested commands need in order to act on the same server. Environment variables are
/// converted to flags, because the user's shell does not have the service's environment. Commands in a container
/// do have the same environment, and every command reads the environment files.
pub(super) fn invocation(given: &RawOptions) -> CliInvocation {
    let mut invocation = CliInvocation::default();
    let is_inherited = |origin: &OptionOrigin| {
        let is_variable = matches!(origin, OptionOrigin::Environment(_));
        origin.is_file() || (is_variable && quorate_base::host::container_runtime().is_some())
    };

    if let Some((path, _)) = given.config.as_ref().filter(|(_, origin)| !is_inherited(origin)) {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
        let _ = write!(invocation.common, " --{}={}", options::CONFIG, quote(&path.to_string_lossy()));
    }

    // Skip client options, because `quorate server` does not accept them as flags.
    let is_repeated = |spec: &&OptionSpec| {
        !spec.secret
            && spec.scope != OptionScope::Client
            && !ONE_TIME_OPTIONS.iter().any(|once| spec.name.starts_with(once))
    };
    for spec in OPTIONS.iter().filter(is_repeated) {
        let Some((texts, _)) = given.options.get(spec.name).filter(|(_, origin)| !is_inherited(origin)) else {
            continue;
        };
        for text in texts.iter().filter(|text| !may_contain_secret(spec, text)) {
            let flag = format!(" --{}={}", spec.name, quote(text));
            if *spec == options::DATA_DIR {
                invocation.common.push_str(&flag);
            } else if *spec == options::ETCD_BINARY {
                invocation.etcd = flag;
            } else if ![options::DEBUG, options::LOG_FORMAT].contains(spec) {
                // Logging options do not affect what a command does.
                invocation.server.push_str(&flag);
            }
        }
    }

    invocation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_given_is_repeated_but_for_secrets() {
        let mut given = RawOptions {
            config: Some(("my c.yaml".into(), OptionOrigin::CommandLine("config".into()))),
            ..RawOptions::default()
        };
        let by_flag = |name: &str| OptionOrigin::CommandLine(name.to_owned());
        given.options.insert("tls-san", (vec!["a".into(), "b c".into()], by_flag("tls-san")));
        given.options.insert("token", (vec!["hunter2".into()], by_flag("token")));
        given.options.insert("debug", (vec!["maybe".into()], OptionOrigin::Environment("QUORATE_DEBUG".into())));
        assert_eq!(
            print_config_command(&given),
            "QUORATE_DEBUG=maybe quorate server --print-config --config='my c.yaml' --tls-san=a --tls-san='b c'"
        );
        let given = RawOptions {
            config: Some(("cluster.yml".into(), OptionOrigin::Environment("RKE_CONFIG".into()))),
            ..RawOptions::default()
        };
        assert_eq!(print_config_command(&given), "quorate server --print-config --config=cluster.yml");
    }

    #[test]
    fn print_config_command_omits_client_options() {
        let mut given = RawOptions::default();
        let origin = OptionOrigin::CommandLine("etcd-server".into());
        given.options.insert("etcd-server", (vec!["https://10.0.0.1:9345".into()], origin));
        assert_eq!(print_config_command(&given), "quorate server --print-config");
    }
}
