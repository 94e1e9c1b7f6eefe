//! Defines [`ConfigProblem`], a single error or warning about the configuration, and [`OptionOrigin`], the source of a
//! value.

use std::fmt;
use std::path::PathBuf;

use quorate_base::environment;

use crate::options;
use crate::options::OptionSpec;

/// The source of an option's value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OptionOrigin {
    Default,
    /// A line in a configuration file.
    File {
        path: PathBuf,
        /// The line number, starting at 1. Line 0 refers to the whole file.
        line: usize,
    },
    /// A line in one of the service's environment files.
    EnvironmentFile {
        path: PathBuf,
        line: usize,
    },
    /// The environment variable with this name.
    Environment(String),
    /// The flag with this name, without its leading dashes.
    CommandLine(String),
}

impl OptionOrigin {
    /// Returns the source of the environment variable `name`, which is a file if this process has read it from one.
    pub(super) fn of_variable(name: &str) -> Self {
        match environment::file_variable(name) {
            Some(variable) => Self::EnvironmentFile { path: variable.path.clone(), line: variable.line },
            None => Self::Environment(name.to_owned()),
        }
    }

    /// Checks whether the source is a file, so that the service and every other command have the value too.
    #[must_use]
    pub const fn is_file(&self) -> bool {
        matches!(self, Self::File { .. } | Self::EnvironmentFile { .. })
    }

    pub(super) fn sort_key(&self) -> Self {
        self.clone()
    }

    /// Returns the precedence of the source. A higher rank overrides a lower one.
    #[must_use]
    pub fn rank(&self) -> u8 {
        match self {
            Self::Default => 0,
            Self::File { .. } => 1,
            Self::EnvironmentFile { .. } => 2,
            Self::Environment(_) => 3,
            Self::CommandLine(_) => 4,
        }
    }
}

impl fmt::Display for OptionOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line: 0 } => write!(f, "{}", path.display()),
            Self::File { path, line } | Self::EnvironmentFile { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::CommandLine(name) => write!(f, "command line --{name}"),
        }
    }
}

/// An error or a warning about the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    pub origin: OptionOrigin,
    /// What is wrong, and what would be valid.
    pub message: String,
    /// True if the problem may resolve itself, as with an address that the network has not assigned yet.
    pub may_pass: bool,
    /// The name of the option whose value is invalid. It is `None` for a conflict between options, and for a problem
    /// with a whole file.
    pub option: Option<&'static str>,
    pub kind: ProblemKind,
}

/// Classifies the problems that need special handling, so that no code depends on the wording of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// A flag or an environment variable is empty, and therefore counts as not set.
    EmptyValue,
    /// The value is valid but probably unintended, such as a template that was not rendered.
    SuspiciousValue,
    /// The S3 settings cannot be used.
    UnusableS3Setting,
    /// A recipients file or an identity file cannot be used.
    UnusableKeyList,
    /// The setting is valid, but the server does not use it.
    NoEffect,
    /// One of the service's environment files, or a line in it, was not applied.
    ServiceEnvironment,
    Other,
}

impl ConfigProblem {
    pub(super) fn new(origin: OptionOrigin, message: impl Into<String>) -> Self {
        Self { origin, message: message.into(), may_pass: false, option: None, kind: ProblemKind::Other }
    }

    pub(super) fn no_effect(origin: OptionOrigin, message: impl Into<String>) -> Self {
        Self::new(origin, message).with_kind(ProblemKind::NoEffect)
    }

    /// Attributes the problem to the value of this option.
    pub(super) fn about(self, spec: &OptionSpec) -> Self {
        Self { option: Some(spec.name), ..self }
    }

    pub(super) fn with_kind(self, kind: ProblemKind) -> Self {
        Self { kind, ..self }
    }

    /// Checks whether the problem is attributed to the value of this option.
    #[must_use]
    pub fn is_about(&self, spec: &OptionSpec) -> bool {
        self.option == Some(spec.name)
    }
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.origin, self.message)
    }
}

/// Returns the problem for a `QUORATE_LOG` value that cannot be parsed.
pub(super) fn log_filter_problem(filter: &str, error: &impl fmt::Display) -> ConfigProblem {
    let shown = quorate_base::text::escape_control(filter);
    ConfigProblem::new(
        OptionOrigin::of_variable(options::LOG_VARIABLE),
        format!("`{shown}` is not a log filter such as `quorate=debug,etcd=warn`: {error}"),
    )
}
