//! Implements `quorate etcd-snapshot s3-check`, which tests every bucket operation that snapshots need.

use std::fmt::Write as _;

use quorate_api::settings::S3CheckResponse;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::text::escape_control;
use quorate_plan::check_row;
use quorate_plan::check_row::CheckRow;
use quorate_snapshot::store::s3::check;
use quorate_snapshot::store::s3::check::{CheckStep, StepResult};

use crate::cli::etcd_snapshot::context::SnapshotContext;
use crate::cli::output;
use crate::cli::output::{DEFAULT_WIDTH, OutputFormat, wrap_text};
use crate::cli::request::runtime;

/// Test the S3 configuration end to end (connect, list, upload, read back, delete)
///
/// The command deletes its test objects afterwards, and exits 0 if every operation that snapshots need works.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot s3-check
  quorate etcd-snapshot s3-check --s3-endpoint minio:9000 --s3-bucket backups")]
pub(super) struct S3CheckArgs {
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The offset of the table's second column, in characters.
const SECOND_COLUMN_OFFSET: usize = 18;

pub(super) fn run(context: &SnapshotContext, args: &S3CheckArgs) -> Result<AppExitCode, AppError> {
    let (mut steps, policy, shown) = runtime()?.block_on(async {
        let bucket = context.stores.bucket_to_check().await?;
        let policy = check::policy_for(&bucket);
        let shown = bucket.target().to_string();
        Ok::<_, AppError>((check::check(&bucket).await, policy, shown))
    })?;
    if context.has_key_from_environment() {
        for step in steps.iter_mut().filter(|step| step.name == "credentials") {
            step.what = step.what.replace("etcd-s3-access-key", "AWS_ACCESS_KEY_ID in this command's environment");
        }
    }
    steps.insert(0, settings_source_step(context));
    let checked = S3CheckResponse::from_steps(shown, steps, policy);
    if !output::print_structured(&checked, args.output)? {
        output::print_stdout(&render_table(&checked))?;
    }
    Ok(if checked.good { AppExitCode::Done } else { AppExitCode::Failed })
}

/// Runs the check and returns its steps as findings. All successful steps are combined into one finding.
pub(super) fn findings(context: &SnapshotContext) -> Result<Vec<CheckRow>, AppError> {
    let steps = runtime()?.block_on(async {
        let bucket = context.stores.bucket_to_check().await?;
        Ok::<_, AppError>(check::check(&bucket).await)
    })?;
    let good = steps.iter().filter(|step| step.verdict == StepResult::Good).count();
    let mut found: Vec<CheckRow> = steps
        .into_iter()
        .filter(|step| step.verdict != StepResult::Good)
        .map(|step| {
            let result = if step.verdict == StepResult::Bad {
                check_row::CheckResult::Bad
            } else {
                check_row::CheckResult::Note
            };
            CheckRow { check: "s3", result, what: format!("{}: {}", step.name, step.what), next: step.next }
        })
        .collect();
    found.insert(0, CheckRow::ok("s3", format!("{good} bucket checks passed")));
    Ok(found)
}

/// Returns a step that reports where the settings came from, because the server and the command may have different
/// environments.
fn settings_source_step(context: &SnapshotContext) -> CheckStep {
    let (what, verdict) = if context.uses_server_settings() {
        ("from the running server, with its credentials and proxy", StepResult::Good)
    } else {
        (
            "from the configuration, because no server is running; the credentials and proxy come from this command's \
             environment, which may differ from the server's environment under systemd",
            StepResult::Note,
        )
    };
    CheckStep { name: "settings", what: what.into(), verdict, next: None, state: None }
}

fn render_table(checked: &S3CheckResponse) -> String {
    let mut text = String::new();
    for item in &checked.items {
        let head = format!("{:<12}{}", item.check, item.result);
        let _ = writeln!(
            text,
            "{head:<SECOND_COLUMN_OFFSET$}{}",
            wrap_text(&escape_control(&item.what), SECOND_COLUMN_OFFSET, DEFAULT_WIDTH)
        );
        if let Some(next) = &item.next {
            let _ = writeln!(
                text,
                "{:<SECOND_COLUMN_OFFSET$}next: {}",
                "",
                wrap_text(&escape_control(next), SECOND_COLUMN_OFFSET, DEFAULT_WIDTH)
            );
        }
    }
    let verdict = if checked.good { "snapshots can be stored in" } else { "snapshots CANNOT be stored in" };
    let place = escape_control(&checked.place);
    let policy = &checked.policy;
    let _ = writeln!(text, "\n{verdict} {place}\n\nMinimum permissions for the access key:\n{policy}");
    text
}
