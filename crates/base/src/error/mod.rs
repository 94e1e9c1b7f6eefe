//! Reports failures to operators, with a message, its causes, a next step, a stable code and an exit code.
//!
//! Each module defines its own error types. The message states what failed and on what, and the chain of sources
//! explains why. The `diagnostic!` macro implements [`Diagnostic`] for such a type, which adds the next command to run
//! and a stable [`ErrorCode`]. The code also determines the exit code, and is documented in `docs/reference/errors.md`.
//!
//! Start with [`Diagnostic`]. [`AppError`] boxes any such error on its way to `main`, and [`ErrorReport`] is the form
//! that is sent between processes. Always return an error instead of logging and discarding it.

mod advice;
mod code;
mod commands;
mod container_commands;
mod exit;

use std::error::Error;
use std::fmt::{self, Write as _};
use std::io;
use std::path::{Path, PathBuf};

pub use advice::{ActionCondition, ActionKind, Advice, AdvisedAction};
pub use code::ErrorCode;
pub use commands::{VerbatimCommand, repeat_flags, repeat_snapshot_flag, verbatim, with_given_flags};
pub use container_commands::{ServiceVerb, for_this_host};
pub use exit::AppExitCode;
use serde::{Deserialize, Serialize};

use crate::clock;
pub use crate::text::commands::{COMMAND_GROUPS, STANDALONE_COMMANDS};
use crate::text::{format_bytes, is_control, json_line};

/// Checks whether an I/O error means that the disk is full or a disk quota is exceeded.
#[must_use]
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Iterates over the chain of an error's sources, starting with the direct cause.
pub fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    let mut next = error.source();
    std::iter::from_fn(move || {
        let cause = next?;
        next = cause.source();
        Some(cause)
    })
}

/// The serializable form of an error, which is sent between quorate processes and printed in JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorReport {
    /// The stable code. It is [`ErrorCode::Unknown`] if the report comes from a server that predates error codes.
    #[serde(default)]
    pub code: ErrorCode,
    pub message: String,
    /// The messages of the causes, starting with the direct cause.
    pub because: Vec<String>,
    /// The suggested next step for the operator.
    pub next: Option<String>,
    /// The actions that `next` describes. Only advice about recovery and health has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub actions: Vec<AdvisedAction>,
    pub exit_code: u8,
}

impl ErrorReport {
    /// The name of the log field that carries the report when a quorate child process exits with an error.
    pub const FIELD: &str = "report";

    /// Builds the report for `error`, and adds this process's flags to the commands in its next step.
    pub fn of(error: &dyn Diagnostic) -> Self {
        let (message, because) = match error.reported() {
            Some((message, because)) => (message.to_owned(), because.to_vec()),
            None => (error.to_string(), causes(error).map(ToString::to_string).collect()),
        };
        let next = error.next_step().map(|step| with_given_flags(&step));
        Self { code: error.code(), message, because, next, actions: error.actions(), exit_code: error.exit() as u8 }
    }

    /// Returns the next step together with its actions.
    #[must_use]
    pub fn advice(&self) -> Option<Advice> {
        Some(Advice { text: self.next.clone()?, actions: self.actions.clone() })
    }

    /// Replaces the next step and its actions.
    #[must_use]
    pub fn with_next(self, advice: impl Into<Advice>) -> Self {
        let Advice { text, actions } = advice.into();
        Self { next: Some(text), actions, ..self }
    }

    /// Joins the causes into one line. Returns `None` if there are no causes.
    #[must_use]
    pub fn because_line(&self) -> Option<String> {
        (!self.because.is_empty()).then(|| self.because.join(": "))
    }

    /// Returns the message, followed by its causes.
    #[must_use]
    pub fn message_with_causes(&self) -> String {
        self.because_line().map_or_else(|| self.message.clone(), |because| format!("{}: {because}", self.message))
    }

    /// Replaces `from` with `to` in the message, the causes and the next step, for example to hide an internal path.
    #[must_use]
    pub fn renamed(self, from: &str, to: &str) -> Self {
        let other = |text: String| text.replace(from, to);
        Self {
            message: other(self.message),
            because: self.because.into_iter().map(other).collect(),
            next: self.next.map(other),
            ..self
        }
    }
}

/// Joins the message and the causes of a formatted [`ErrorReport`] into one line.
#[must_use]
pub fn in_one_line(report: &str) -> String {
    report.replace(CAUSE_PREFIX, ": ")
}

/// The text that precedes each cause in a formatted report.
const CAUSE_PREFIX: &str = "\n  because: ";

impl fmt::Display for ErrorReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        for cause in &self.because {
            write!(f, "{CAUSE_PREFIX}{cause}")?;
        }
        Ok(())
    }
}

impl Error for ErrorReport {}

impl Diagnostic for ErrorReport {
    fn code(&self) -> ErrorCode {
        self.code
    }

    fn exit(&self) -> AppExitCode {
        [
            AppExitCode::Usage,
            AppExitCode::InUse,
            AppExitCode::Refused,
            AppExitCode::NotFound,
            AppExitCode::NotRunning,
            AppExitCode::Busy,
        ]
        .into_iter()
        .find(|exit| *exit as u8 == self.exit_code)
        .unwrap_or(AppExitCode::Failed)
    }

    fn next_step(&self) -> Option<String> {
        // The process that created the report has already added its own flags.
        self.next.as_deref().map(verbatim)
    }

    fn actions(&self) -> Vec<AdvisedAction> {
        self.actions.clone()
    }

    fn reported(&self) -> Option<(&str, &[String])> {
        Some((&self.message, &self.because))
    }
}

/// Logs a failure that does not end the program, with its code, message, causes and next step as fields.
///
/// The arguments are the level, an `ErrorReport`, and then the usual fields and message of a `tracing` event, as in
/// `log_failure!(warn, report, name, "the snapshot was not uploaded")`.
#[macro_export]
macro_rules! log_failure {
    ($level:ident, $report:expr, $($field:tt)*) => {{
        let report: $crate::error::ErrorReport = $report;
        tracing::$level!(
            code = report.code.name(),
            error = report.message,
            because = report.because_line(),
            next = $crate::error::Diagnostic::next_step(&report),
            $($field)*
        );
    }};
}

/// A boxed [`Diagnostic`] of any type. Commands return it to `main`.
#[derive(Debug)]
pub struct AppError(Box<dyn Diagnostic>);

impl<E: Diagnostic> From<E> for AppError {
    fn from(error: E) -> Self {
        Self(Box::new(error))
    }
}

impl AppError {
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        self.0.code()
    }

    /// Returns the exit code for this error.
    #[must_use]
    pub fn exit(&self) -> AppExitCode {
        self.0.exit()
    }

    /// Returns the original error if it has the type `E`.
    #[must_use]
    pub fn downcast_ref<E: Diagnostic>(&self) -> Option<&E> {
        (&*self.0 as &dyn Error).downcast_ref()
    }

    /// Checks whether the error was caused by a lack of disk space.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.0.is_out_of_space()
    }

    /// Converts the error to a report for another quorate process, the log or JSON output.
    #[must_use]
    pub fn to_report(&self) -> ErrorReport {
        ErrorReport::of(&*self.0)
    }

    /// Formats the error as a JSON log line.
    #[must_use]
    pub fn json_line(&self) -> String {
        let ErrorReport { code, message, because, next, actions, exit_code } = self.to_report();
        json_line([
            ("time", clock::rfc3339_millis(clock::now()).into()),
            ("level", "error".into()),
            ("code", code.name().into()),
            ("message", message.into()),
            ("target", "quorate".into()),
            ("because", because.into()),
            ("next", next.into()),
            ("actions", serde_json::to_value(actions).unwrap_or_default()),
            ("exit_code", exit_code.into()),
        ])
    }

    /// Formats the error for standard error, with its message, causes, next step and code.
    #[must_use]
    pub fn report(&self) -> String {
        let mut text = format!("quorate: {}\n", escape_message(&self.0.to_string()));
        for cause in causes(&*self.0) {
            let _ = writeln!(text, "  because: {}", escape_message(&cause.to_string()));
        }
        if let Some(next) = self.0.next_step() {
            let _ = writeln!(text, "  next: {}", escape_message(&with_given_flags(&next)));
        }
        let _ = writeln!(text, "  code: {}", self.code());
        text
    }
}

/// Replaces control characters with `?`, but keeps a newline that is followed by indentation, which marks an intended
/// continuation line.
///
/// Messages can contain file names and the output of other programs, which must not be able to move the cursor or fake
/// another line.
fn escape_message(text: &str) -> String {
    let mut rest = text.chars().peekable();
    let mut clean = String::with_capacity(text.len());
    while let Some(c) = rest.next() {
        let is_meant = c == '\n' && rest.peek() == Some(&' ');
        clean.push(if is_control(c) && !is_meant { '?' } else { c });
    }
    clean
}

/// Remembers the last failure of an operation that is retried, so that a repeated failure is logged only once.
#[derive(Debug, Default)]
pub struct ReportDeduplicator(Option<String>);

impl ReportDeduplicator {
    /// Records `report`, and returns true if it differs from the previous report.
    pub fn is_new(&mut self, report: &ErrorReport) -> bool {
        let text = Some(report.to_string());
        let is_new = self.0 != text;
        self.0 = text;
        is_new
    }

    /// Forgets the last failure. Call this after a success, so that the next failure counts as new.
    pub fn clear(&mut self) {
        self.0 = None;
    }
}

/// The failure of a basic operating system service, such as creating a thread, installing a signal handler or
/// generating random numbers.
#[derive(Debug, thiserror::Error)]
#[error("cannot {act}")]
pub struct SystemError {
    act: &'static str,
    source: io::Error,
}

impl Diagnostic for SystemError {
    fn code(&self) -> ErrorCode {
        match self.source.kind() {
            _ if is_disk_full(&self.source) => ErrorCode::NoSpace,
            // This kind does not come from the operating system, but from a worker thread that panicked.
            io::ErrorKind::Other => ErrorCode::InternalError,
            _ => ErrorCode::OsError,
        }
    }

    fn next_step(&self) -> Option<String> {
        is_disk_full(&self.source).then(|| "find the full file system (df -h), and free some space on it".into())
    }
}

/// The next step for [`ErrorCode::OutOfMemory`].
pub const OUT_OF_MEMORY_ADVICE: &str = "the file may well be intact. Free some memory, or raise this command's limit \
                                        (ulimit -v, or the container's limit), and try again";

/// Checks whether an allocation has failed. zstd only reports that in the text of its error.
#[must_use]
pub fn is_out_of_memory(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::OutOfMemory || error.to_string().starts_with("Allocation error")
}

/// Checks whether a decoder has failed because of the machine, so that its input may be intact. The kernel rejects the
/// offsets in a damaged file as invalid arguments.
#[must_use]
pub fn is_machine_failure(error: &io::Error) -> bool {
    is_out_of_memory(error) || (error.raw_os_error().is_some() && error.kind() != io::ErrorKind::InvalidInput)
}

/// Returns a function for `map_err` that wraps an I/O error in a [`SystemError`]. `act` is a verb with its object, and
/// completes the message "cannot …".
pub fn system_error(act: &'static str) -> impl Fn(io::Error) -> SystemError {
    move |source| SystemError { act, source }
}

/// An error that can be shown to an operator, with a stable code, an exit code and a next step.
pub trait Diagnostic: Error + Send + Sync + 'static {
    /// Returns the stable code. An error that wraps another error returns the code of the wrapped error.
    fn code(&self) -> ErrorCode;

    /// Returns the exit code of a command that fails with this error.
    fn exit(&self) -> AppExitCode {
        self.code().exit()
    }

    /// Returns what the operator should do or run next. Pass the text through [`with_given_flags`] before showing it,
    /// as [`ErrorReport::of`] does.
    fn next_step(&self) -> Option<String> {
        None
    }

    /// Returns the actions that the next step describes.
    fn actions(&self) -> Vec<AdvisedAction> {
        Vec::new()
    }

    /// Returns the message and the causes if the error came from another process as text, and so has no chain of
    /// sources.
    fn reported(&self) -> Option<(&str, &[String])> {
        None
    }

    /// Checks whether the error was caused by a lack of disk space.
    fn is_out_of_space(&self) -> bool {
        false
    }
}

/// Implements `Diagnostic` for an error type, from a table that maps each pattern to a code and an optional next step.
///
/// - `pattern => CodeName("next step")` sets the code and the next step. The parentheses contain either arguments for
///   `format!` or an expression. If the expression is an [`Advice`], it also sets the actions.
/// - `pattern => (error)` uses the code and the next step of the wrapped `error`.
/// - `pattern => {code}` computes the code from an expression.
/// - Variants that are listed in square brackets after the type name wrap another error, and use its code and next
///   step.
///
/// Make an error type an enum only if its variants differ in this table, or if a caller needs to distinguish them.
#[doc(hidden)]
#[macro_export]
macro_rules! diagnostic {
    (@code ($error:ident)) => { $error.code() };
    (@code $code:ident) => { $crate::error::ErrorCode::$code };
    (@code {$code:expr}) => { $code };
    (@next ($error:ident)) => { $error.next_step() };
    (@next $code:ident) => { None };
    (@next $code:tt $text:literal $($rest:tt)*) => { Some(format!($text $($rest)*)) };
    (@next $code:tt $($text:tt)+) => { Some(String::from($($text)+)) };
    (@actions ($error:ident)) => { $error.actions() };
    (@actions $code:ident) => { Vec::new() };
    (@actions $code:tt $text:literal $($rest:tt)*) => { Vec::new() };
    (@actions $code:tt $($text:tt)+) => { $crate::error::Advice::from($($text)+).actions };
    ($error:ident => $code:ident $(($($next:tt)+))?) => {
        $crate::error::diagnostic! { $error { _ => $code $(($($next)+))?, } }
    };
    ($error:ident $([$($inner:ident),+])? { $($pattern:pat $(if $guard:expr)? => $code:tt $(($($next:tt)+))?,)* } $($more:tt)*) => {
        #[allow(unused_imports, unused_variables, clippy::match_same_arms, clippy::useless_format, reason = "of a table")]
        impl $crate::error::Diagnostic for $error {
            fn code(&self) -> $crate::error::ErrorCode {
                use $crate::error::Diagnostic as _;
                match self {
                    $($(Self::$inner(error) => error.code(),)+)?
                    $($pattern $(if $guard)? => $crate::error::diagnostic!(@code $code),)*
                }
            }

            fn next_step(&self) -> Option<String> {
                use $crate::error::Diagnostic as _;
                match self {
                    $($(Self::$inner(error) => error.next_step(),)+)?
                    $($pattern $(if $guard)? => $crate::error::diagnostic!(@next $code $($($next)+)?),)*
                }
            }

            fn actions(&self) -> Vec<$crate::error::AdvisedAction> {
                use $crate::error::Diagnostic as _;
                match self {
                    $($(Self::$inner(error) => error.actions(),)+)?
                    $($pattern $(if $guard)? => $crate::error::diagnostic!(@actions $code $($($next)+)?),)*
                }
            }

            $($more)*
        }
    };
}
pub use diagnostic;

/// The error for an operation that needs more disk space than is available.
#[derive(Debug, thiserror::Error)]
#[error("{what} needs {}, but only {} is free in {}", format_bytes(*needed), format_bytes(*free), dir.display())]
pub struct OutOfSpace {
    what: String,
    needed: u64,
    free: u64,
    dir: PathBuf,
    remedy: String,
}

impl OutOfSpace {
    /// Checks that the `needed` bytes fit into the `free` bytes of `dir`. `what` names the operation in the message.
    /// The check passes if the free space is unknown.
    ///
    /// # Errors
    /// Fails if there is not enough space. `remedy` becomes the next step.
    pub fn check(
        what: impl Into<String>,
        needed: u64,
        free: Option<u64>,
        dir: &Path,
        remedy: impl Into<String>,
    ) -> Result<(), Self> {
        match free {
            Some(free) if free < needed => {
                Err(Self { what: what.into(), needed, free, dir: dir.to_path_buf(), remedy: remedy.into() })
            }
            _ => Ok(()),
        }
    }
}

impl Diagnostic for OutOfSpace {
    fn code(&self) -> ErrorCode {
        ErrorCode::NoSpace
    }

    fn next_step(&self) -> Option<String> {
        Some(self.remedy.clone())
    }

    fn is_out_of_space(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot read /x")]
    struct Sample(#[source] std::io::Error);

    impl Diagnostic for Sample {
        fn code(&self) -> ErrorCode {
            ErrorCode::SnapshotNotFound
        }
        fn next_step(&self) -> Option<String> {
            Some("search for it".into())
        }
    }

    #[test]
    fn a_report_has_what_why_and_next() {
        let failure = AppError::from(Sample(std::io::Error::other("it is gone")));
        assert_eq!(
            failure.report(),
            "quorate: cannot read /x\n  because: it is gone\n  next: search for it\n  code: snapshot-not-found\n"
        );
        let hostile = AppError::from(Sample(std::io::Error::other("\u{1b}[2J")));
        assert_eq!(
            hostile.report(),
            "quorate: cannot read /x\n  because: ?[2J\n  next: search for it\n  code: snapshot-not-found\n"
        );
        // A newline in a name is escaped, but an indented continuation line is kept.
        let broken = AppError::from(Sample(std::io::Error::other("a\nb: good\n    its last line")));
        assert_eq!(
            broken.report(),
            "quorate: cannot read /x\n  because: a?b: good\n    its last line\n  next: search for it\n  code: snapshot-not-found\n"
        );
        assert_eq!(failure.exit(), AppExitCode::NotFound);
        let line: serde_json::Value = serde_json::from_str(&failure.json_line()).unwrap();
        assert_eq!((&line["because"][0], &line["exit_code"]), (&"it is gone".into(), &5.into()));
        assert_eq!(line["code"], "snapshot-not-found");
        // A report from another process is passed on unchanged, and a report from a server that predates error codes is
        // accepted.
        assert_eq!(AppError::from(failure.to_report()).to_report(), failure.to_report());
        let mut older = serde_json::to_value(failure.to_report()).unwrap();
        older.as_object_mut().unwrap().remove("code");
        assert_eq!(serde_json::from_value::<ErrorReport>(older).unwrap().code, ErrorCode::Unknown);
    }
}
