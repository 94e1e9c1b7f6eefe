//! Implements `quorate doctor`, which runs all checks for the server on this node and prints the results and remedies
//! in one table.

mod report;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use console::Style;
use quorate_api::client::ControlError;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::host::HostFacts;
use quorate_config::{Config, ConfigErrors, LoadedConfig, RawOptions};
use quorate_plan::check_row::{CheckResult, CheckRow};
use quorate_server::launcher::{doctor, doctor_fsync};

use crate::cli::command_config::{CommandAccess, config_from_loaded, with_running_etcd};
use crate::cli::etcd_snapshot::s3_findings;
use crate::cli::output::{DEFAULT_WIDTH, OutputFormat, wrap_text};
use crate::cli::request::runtime;
use crate::cli::{output, status};

/// Check this server for problems; exit 1 if a check fails
///
/// Checks the disk, clock, fsync latency, ports, file permissions, versions, certificates, snapshot age, S3 and
/// configuration. The server does not have to be running. The command changes nothing, apart from writing and deleting
/// test data on the disk and, if S3 is configured, in the bucket. It also lists the recent elections and stalls.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate doctor
  quorate doctor --no-s3
  quorate doctor --report report.json
  quorate doctor -o json | jq '.items[] | select(.result != \"ok\")'")]
pub(super) struct DoctorArgs {
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    /// Skip the S3 checks
    #[arg(long)]
    no_s3: bool,
    /// Write a report on all reachable servers for a maintainer, or - for standard output. It contains no secrets, key
    /// names or values. The command then exits 0 if it has written the report
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Only measure the fsync latency in this data directory
    #[arg(long = doctor_fsync::PROBE_FLAG, value_name = "DIR", hide = true)]
    probe_fsync: Option<PathBuf>,
}

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// The offset of the table's second column, in characters.
const SECOND_COLUMN_OFFSET: usize = 14;

pub(super) fn run(given: &RawOptions, args: &DoctorArgs) -> Result<AppExitCode, AppError> {
    if let Some(dir) = &args.probe_fsync {
        output::print_stdout(&doctor_fsync::probe(&DataDir::new(dir)))?;
        return Ok(AppExitCode::Done);
    }

    let host = HostFacts::observe();
    let loaded = quorate_config::load_for_command(given, &host);
    let mut found = configuration_findings(quorate_config::load(given, &host), loaded.config.as_ref().err());
    let config = config_from_loaded(loaded, CommandAccess::Read)?;

    let data = DataDir::new(&config.data_dir);
    let running = match runtime()?.block_on(status::fetch_fresh(&data, STATUS_TIMEOUT)) {
        // Without permission to inspect the server, every check would report a misleading result.
        Err(denied @ ControlError::NotAllowed(_)) => return Err(denied.into()),
        running => running.ok(),
    };
    let config = with_running_etcd(config, running.as_ref());

    found.extend(runtime()?.block_on(doctor::run_checks(&config, &data, running.as_ref())));
    if config.snapshot.s3.is_on && !args.no_s3 {
        found.extend(s3_findings(&config, given).unwrap_or_else(|failure| vec![s3_failure_finding(&failure, &config)]));
    }

    let bad = found.iter().filter(|finding| finding.result == CheckResult::Bad).count();
    let json = serde_json::json!({ "healthy": bad == 0, "items": found });
    if args.report.as_deref() != Some(Path::new("-")) && !output::print_structured(&json, args.output)? {
        output::print_stdout(&render_table(&without_contradicted(&found), bad))?;
    }

    if let Some(path) = &args.report {
        runtime()?.block_on(report::write(path, &config, given, &found))?;
        return Ok(AppExitCode::Done);
    }
    Ok(if bad == 0 { AppExitCode::Done } else { AppExitCode::Failed })
}

/// Returns the findings about the configuration. `of_server` is the configuration as a server would load it.
/// `for_command` has the errors from loading it for a command, which also fails on things that a starting server would
/// wait for, such as a missing token file.
fn configuration_findings(of_server: LoadedConfig, for_command: Option<&ConfigErrors>) -> Vec<CheckRow> {
    let LoadedConfig { config, warnings, .. } = of_server;
    let mut found: Vec<CheckRow> = match config.as_ref().err().or(for_command) {
        None => vec![CheckRow::ok("configuration", "no errors")],
        Some(errors) => {
            let next = quorate_base::error::ErrorReport::of(errors).next;
            errors
                .problems
                .iter()
                .map(|problem| CheckRow::bad("configuration", problem.to_string(), next.clone()))
                .collect()
        }
    };
    let note = |problem: &quorate_config::ConfigProblem| CheckRow {
        check: "configuration",
        result: CheckResult::Note,
        what: problem.to_string(),
        next: None,
    };
    found.extend(warnings.iter().map(note));
    found
}

/// Leaves out the passed rows of each check that has also failed, so that no check is both `ok` and `BAD`.
fn without_contradicted(found: &[CheckRow]) -> Vec<CheckRow> {
    let has_failed = |check: &str| found.iter().any(|row| row.check == check && row.result == CheckResult::Bad);
    found.iter().filter(|row| row.result != CheckResult::Ok || !has_failed(row.check)).cloned().collect()
}

/// Formats the findings as a table with a summary line. `bad` is the number of failed checks.
pub(super) fn render_table(found: &[CheckRow], bad: usize) -> String {
    let mut text = String::new();
    for finding in found {
        let (word, style) = match finding.result {
            CheckResult::Ok => ("ok", Style::new().green()),
            CheckResult::Note => ("note", Style::new().yellow()),
            CheckResult::Bad => ("BAD", Style::new().red().bold()),
        };
        let head = format!("{:<SECOND_COLUMN_OFFSET$}{}", finding.check, style.apply_to(format!("{word:<6}")));
        let what = quorate_base::text::escape_control(&finding.what);
        let _ = writeln!(text, "{head}{}", wrap_text(&what, SECOND_COLUMN_OFFSET + 6, DEFAULT_WIDTH));
        if let Some(next) = &finding.next {
            text += &output::format_next_step(next, SECOND_COLUMN_OFFSET + 6);
        }
    }
    let notes = found.iter().filter(|finding| finding.result == CheckResult::Note).count();
    let checks = output::plural(found.len(), "check");
    let result = if bad == 0 { format!("{checks} passed") } else { format!("{bad} of {checks} failed") };
    let notes = if notes == 0 { String::new() } else { format!(", with {}", output::plural(notes, "note")) };
    let _ = writeln!(text, "\n{result}{notes}");
    text
}

/// Converts a failure to run the S3 check into a finding.
fn s3_failure_finding(failure: &AppError, config: &Config) -> CheckRow {
    let mut finding = doctor::failure_row("s3", failure);
    finding.next = finding.next.or_else(|| Some(config.invocation.command("etcd-snapshot s3-check")));
    finding
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_is_not_also_shown_as_passed() {
        let found = [
            CheckRow::ok("clock", "synchronized"),
            CheckRow::ok("encryption", "for the token"),
            CheckRow::bad("encryption", "the token has no copy", None),
        ];
        let shown: Vec<_> = without_contradicted(&found).iter().map(|row| (row.check, row.result)).collect();
        assert_eq!(shown, [("clock", CheckResult::Ok), ("encryption", CheckResult::Bad)]);
    }
}
