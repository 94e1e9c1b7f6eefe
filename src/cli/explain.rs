//! Implements `quorate explain`, which explains an error code, an exit code or a log event. Without an argument, it
//! lists all error codes. The hidden flag `--markdown` generates `docs/reference/errors.md`.

use std::fmt::Write as _;

use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_config::suggest;
use quorate_server::logging::events::EVENTS;
use serde::Serialize;

use crate::cli::output;
use crate::cli::output::OutputFormat;

/// `quorate explain`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate explain data-lost
  quorate explain writes-kept
  quorate explain 4
  quorate explain | less")]
pub(super) struct ExplainArgs {
    /// Error code, exit code or log event to explain [default: list all error codes]
    ///
    /// The code appears on the `code:` line of an error, and in `quorate status`. The event is the `event` field of a
    /// log line.
    code: Option<String>,
    /// Print all error codes as the Markdown page docs/reference/errors.md
    #[arg(long, hide = true, conflicts_with_all = ["code", "output"])]
    markdown: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The explanation of an error code in JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct Explanation {
    code: ErrorCode,
    exit_code: u8,
    cause: &'static str,
    remedy: &'static str,
    /// The log event with the same name as the code, if there is one.
    #[serde(flatten)]
    event: Option<ExplainedEvent>,
}

impl From<ErrorCode> for Explanation {
    fn from(code: ErrorCode) -> Self {
        Self { code, exit_code: code.exit() as u8, cause: code.cause(), remedy: code.remedy(), event: None }
    }
}

/// The explanation of a log event in JSON output.
#[derive(Debug, Serialize)]
struct ExplainedEvent {
    event: &'static str,
    meaning: &'static str,
}

/// The explanation of an exit code in JSON output.
#[derive(Debug, Serialize)]
struct ExplainedExitCode {
    exit_code: u8,
    meaning: &'static str,
    /// The error codes that lead to this exit code.
    codes: Vec<ErrorCode>,
}

/// Every exit code with its meaning, as in `docs/reference/commands.md`.
const EXIT_CODES: [(AppExitCode, &str); 8] = [
    (AppExitCode::Done, "The command succeeded, or the server stopped on request."),
    (AppExitCode::Failed, "The command failed. The message explains what went wrong and what to do."),
    (AppExitCode::Usage, "The command line or the configuration is invalid, and nothing was changed."),
    (AppExitCode::InUse, "The data directory is in use."),
    (AppExitCode::Refused, "quorate refused to continue in order to protect data."),
    (AppExitCode::NotFound, "A file, snapshot or program that you named does not exist."),
    (AppExitCode::NotRunning, "The server is not running or cannot be reached."),
    (AppExitCode::Busy, "The server is busy. Try again later."),
];

impl ExplainedExitCode {
    /// Returns `None` if `given` is not one of quorate's exit codes.
    fn find(given: &str) -> Option<Self> {
        let exit_code: u8 = given.trim().parse().ok()?;
        let (exit, meaning) = EXIT_CODES.into_iter().find(|(exit, _)| *exit as u8 == exit_code)?;
        let codes = ErrorCode::ALL.iter().copied().filter(|code| code.exit() == exit).collect();
        Some(Self { exit_code, meaning, codes })
    }

    fn render(&self) -> String {
        let mut text = format!("Exit code {}\n{}", self.exit_code, section("Meaning", self.meaning));
        if !self.codes.is_empty() {
            let mut names: Vec<&str> = self.codes.iter().map(|code| code.name()).collect();
            names.sort_unstable();
            let advice = "Find the line `code: CODE` at the end of the error message, or in the server's log. Then \
                          look up that code: quorate explain CODE";
            text += &section("What to do", advice);
            text += &section("Error codes with this exit code", &names.join(", "));
        }
        text
    }
}

/// Formats a blank line, a heading and an indented paragraph.
fn section(heading: &str, paragraph: &str) -> String {
    format!("\n{heading}:\n  {}\n", output::wrap_text(paragraph, 2, output::DEFAULT_WIDTH))
}

#[derive(Debug, thiserror::Error)]
#[error("unknown error code, exit code or log event `{given}`")]
struct NoSuchCode {
    given: String,
    similar: Option<&'static str>,
}

diagnostic! { NoSuchCode {
    Self { similar: Some(similar), .. } => Usage("try the closest match: quorate explain {similar}"),
    _ => Usage("list all error codes: quorate explain"),
}}

pub(super) fn run(args: &ExplainArgs) -> Result<AppExitCode, AppError> {
    let Some(given) = &args.code else {
        let all: Vec<Explanation> = ErrorCode::ALL.iter().copied().map(Explanation::from).collect();
        if !output::print_structured(&serde_json::json!({ "items": all }), args.output)? {
            output::print_stdout(&if args.markdown { markdown() } else { list() })?;
        }
        return Ok(AppExitCode::Done);
    };

    if let Some(explained) = ExplainedExitCode::find(given) {
        if !output::print_structured(&explained, args.output)? {
            output::print_stdout(&explained.render())?;
        }
        return Ok(AppExitCode::Done);
    }

    let event = EVENTS.iter().copied().find(|(name, _)| name == given);
    if let Some((event, meaning)) = event
        && ErrorCode::named(given).is_none()
    {
        if !output::print_structured(&ExplainedEvent { event, meaning }, args.output)? {
            output::print_stdout(&format!("{event} (a log event, not a failure)\n{}", section("Meaning", meaning)))?;
        }
        return Ok(AppExitCode::Done);
    }

    let code = ErrorCode::named(given)
        .ok_or_else(|| NoSuchCode { given: quorate_base::text::escape_control(given), similar: closest_name(given) })?;
    let event = event.map(|(event, meaning)| ExplainedEvent { event, meaning });
    let explained = Explanation { event, ..code.into() };
    if !output::print_structured(&explained, args.output)? {
        let mut text = format!("{code} (exit code {})\n", explained.exit_code);
        text += &section("What happened", explained.cause);
        text += &section("What to do", &quorate_base::error::for_this_host(explained.remedy));
        text.extend(explained.event.map(|event| section("As a log event", event.meaning)));
        output::print_stdout(&text)?;
    }

    Ok(AppExitCode::Done)
}

/// Returns the error code or log event that the user probably meant by `given`.
fn closest_name(given: &str) -> Option<&'static str> {
    // Check etcd's alarms first, because `NOSPACE` also resembles `no-space`, which is the code for a full disk.
    let alarm = ErrorCode::named(&format!("alarm-{}", given.to_lowercase())).map(ErrorCode::name);
    let names = ErrorCode::ALL.iter().map(|code| code.name()).chain(EVENTS.iter().map(|(name, _)| *name));
    alarm.or_else(|| suggest::closest(given, names))
}

/// Lists every error code with its exit code and its cause.
fn list() -> String {
    const INDENT: &str = "    ";
    let mut text = String::new();
    for code in ErrorCode::ALL {
        let cause = output::wrap_text(code.cause(), INDENT.len(), output::DEFAULT_WIDTH);
        let _ = writeln!(text, "{code} (exit code {})\n{INDENT}{cause}\n", code.exit() as u8);
    }
    text + "To see what to do about an error: quorate explain CODE\n"
}

/// Generates `docs/reference/errors.md`.
fn markdown() -> String {
    let mut text = String::from(INTRODUCTION);
    for code in COMMON_CODES {
        let _ = writeln!(text, "| `{code}` | {} | {} | {} |", code.exit() as u8, code.cause(), code.remedy());
    }
    text.push_str(OTHER_CODES_HEADING);
    for code in ErrorCode::ALL.iter().filter(|code| !COMMON_CODES.contains(code)) {
        let _ = writeln!(text, "| `{code}` | {} | {} |", code.exit() as u8, code.cause());
    }
    text
}

/// The codes that operators are most likely to meet: first in an outage, then in a recovery, and then during setup.
const COMMON_CODES: &[ErrorCode] = &[
    ErrorCode::NoQuorum,
    ErrorCode::NoFailureTolerated,
    ErrorCode::MemberUnreachable,
    ErrorCode::NotRunning,
    ErrorCode::AlarmNoSpace,
    ErrorCode::DiskFull,
    ErrorCode::DataLost,
    ErrorCode::SnapshotsExist,
    ErrorCode::BackupsAtRisk,
    ErrorCode::UploadsFailing,
    ErrorCode::ServerUnreachable,
    ErrorCode::NewerDataElsewhere,
    ErrorCode::ClusterHasQuorum,
    ErrorCode::OperationUndecided,
    ErrorCode::SnapshotAmbiguous,
    ErrorCode::ArchiveGap,
    ErrorCode::WrongToken,
    ErrorCode::InvalidConfiguration,
    ErrorCode::PortInUse,
    ErrorCode::S3AccessDenied,
];

const OTHER_CODES_HEADING: &str = "
## Other codes

`quorate explain CODE` also says what to do.

| Code | Exit code | What happened |
|---|---|---|
";

const INTRODUCTION: &str = "\
# Error codes

Every failure has a stable code. Messages may be reworded, but codes never change. The code appears on the last line of
an error on the terminal, in the `code` field of a JSON error (with `-o json` or `--log-format json`), and in the `code`
field of log lines about failures. The problems that `quorate status` reports use the same codes.

To look up a code on the command line, run `quorate explain CODE`.

A JSON error has the fields `code`, `message`, `because` (the causes, starting with the direct cause), `next` (the
suggested next step, or null) and `exit_code`. If one failure causes another, the error has the code of the cause. For
example, a restore that fails because the snapshot is corrupt has the code `snapshot-corrupt`.

This page is generated by `quorate explain --markdown`.

## Common codes

| Code | Exit code | What happened | What to do |
|---|---|---|---|
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_of_error_codes_is_that_of_the_table() {
        let hint = "update it: quorate explain --markdown > docs/reference/errors.md";
        assert_eq!(include_str!("../../docs/reference/errors.md"), markdown(), "{hint}");
    }

    #[test]
    fn exit_codes_are_explained_as_in_the_manual() {
        let page = include_str!("../../docs/reference/commands.md");
        for (exit, meaning) in EXIT_CODES {
            assert!(page.contains(&format!("| {} | {meaning}", exit as u8)), "{meaning}");
        }
        for code in ErrorCode::ALL {
            let explained = ExplainedExitCode::find(&(code.exit() as u8).to_string()).unwrap();
            assert!(explained.codes.contains(code), "{code}");
        }
        assert!(ExplainedExitCode::find("4").unwrap().render().contains("data-lost"));
        assert!(["7", "256", "-1", ""].iter().all(|given| ExplainedExitCode::find(given).is_none()));
    }

    #[test]
    fn alarm_names_lead_to_their_codes() {
        assert_eq!(closest_name("NOSPACE"), Some("alarm-nospace"));
        assert_eq!(closest_name("CORRUPT"), Some("alarm-corrupt"));
        assert_eq!(closest_name("no_space"), Some("no-space"));
    }

    #[test]
    fn codes_are_unique_words_and_each_is_explained() {
        let mut names: Vec<_> = ErrorCode::ALL.iter().map(|code| code.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), ErrorCode::ALL.len());
        for code in ErrorCode::ALL {
            assert!(
                code.name().bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-'),
                "{code}"
            );
            assert!(code.cause().ends_with('.') && !code.remedy().is_empty(), "{code}");
            assert_ne!(code.exit(), AppExitCode::Done, "{code}");
            assert_eq!(ErrorCode::named(code.name()), Some(*code));
        }
    }
}
