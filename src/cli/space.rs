//! Implements `quorate space`, which shows what uses space in the database, reclaims space with `--free`, and
//! deletes old data directories with `--delete-old`.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use quorate_api::endpoints;
use quorate_api::external::ExternalRefusal;
use quorate_api::maintenance::{DefragRequest, ReclaimResult};
use quorate_api::rolling::RollingAction;
use quorate_api::space::{PrefixSpace, SpaceReport};
use quorate_api::status::ServerStatus;
use quorate_base::error::{AppError, AppExitCode, diagnostic, with_given_flags};
use quorate_base::text::format_bytes;
use quorate_config::{Config, RawOptions};
use quorate_plan::defrag;
use quorate_recovery::offline::is_restore_unfinished;
use quorate_recovery::retired;
use quorate_services::space;
use quorate_services::space::SpaceLimits;

use crate::cli::command_config::{CommandAccess, load_config, or_config_error};
use crate::cli::defrag::format_summary;
use crate::cli::external_access::EtcdctlFlags;
use crate::cli::output::{DEFAULT_WIDTH, OutputFormat, truncate, wrap_text};
use crate::cli::request::{block_on, call_server};
use crate::cli::{output, request, rolling, status};

/// The timeout for the status request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The offset of the table's second column, in characters.
const SECOND_COLUMN_OFFSET: usize = 13;

/// Show what uses space in the database, and reclaim space with --free
///
/// Shows how much of the database is used by keys, history and free pages, and which prefixes use the most. With
/// --free, the command compacts the history, defragments the database, and disarms the NOSPACE alarm if there is enough
/// space again.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate space
  quorate space --top 30 -o json
  quorate space --free
  quorate space --delete-old etcd-old-1767225600")]
pub(super) struct SpaceArgs {
    /// Compact the history, defragment, and disarm the NOSPACE alarm. A member serves no requests while it is being
    /// defragmented
    #[arg(long)]
    free: bool,
    /// With --free, wait if a snapshot is being taken
    #[arg(long, requires = "free")]
    wait: bool,
    /// Permanently delete old data directories that a reset or restore has replaced. `quorate status -v` lists them
    #[arg(long, value_name = "DIR", num_args = 1.., conflicts_with = "free")]
    delete_old: Vec<PathBuf>,
    /// Number of prefixes to show
    #[arg(long, default_value_t = 10, value_name = "N")]
    top: usize,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The database is still at its quota after compaction and defragmentation, because the current keys fill it.
#[derive(Debug, thiserror::Error)]
#[error("the database is still at its quota ({} of {}), so the alarm is still active", format_bytes(*size), format_bytes(*quota))]
struct StillFull {
    size: u64,
    quota: u64,
}

diagnostic!(StillFull => QuotaStillFull(
    "find the keys that use the most space: {}. Delete some keys, which is allowed during the alarm, and retry: {}. \
     Alternatively, raise etcd-quota-backend-bytes and restart the server",
    with_given_flags("quorate space"),
    with_given_flags("quorate space --free")
));

#[derive(Debug, thiserror::Error)]
#[error("a reset or restore is unfinished, and may need the old data; nothing was deleted")]
struct RestoreUnfinished;

diagnostic!(RestoreUnfinished => OperationUndecided(
    "make sure that the server is running, and see what the restore is waiting for: quorate status"
));

pub(super) fn run(given: &RawOptions, args: &SpaceArgs) -> Result<AppExitCode, AppError> {
    if !args.delete_old.is_empty() {
        return delete_old_data(&load_config(given, CommandAccess::Write)?, args);
    }
    let config = load_config(given, CommandAccess::Read)?;
    if EtcdctlFlags::default().resolve(&config, given)?.into_external().is_some() {
        return Err(ExternalRefusal::Space.into());
    }
    if args.free {
        return reclaim_space(&config, args).map_err(|why| or_config_error(given, why));
    }
    let data = config.data();
    let report = block_on(async {
        let status = status::fetch(&data, REQUEST_TIMEOUT).await?;
        let quota = status.member.as_ref().map_or(0, |member| member.db_quota);
        let limits = SpaceLimits { quota, disk_free: status.disk.free };
        space::measure(&data, &status.local_client_url, limits, args.top).await
    })??;
    if !output::print_structured(&report, args.output)? {
        output::print_stdout(&render_report(&report, &config.invocation.command("space --free")))?;
    }
    Ok(AppExitCode::Done)
}

fn delete_old_data(config: &Config, args: &SpaceArgs) -> Result<AppExitCode, AppError> {
    let data = config.data();
    if is_restore_unfinished(&data)? {
        return Err(RestoreUnfinished.into());
    }
    let deleted = retired::delete(&data, &args.delete_old)?;
    if !output::print_structured(&serde_json::json!({ "deleted": deleted }), args.output)? {
        for old in deleted {
            output::print_stdout(&format!("deleted {} ({})\n", old.path.display(), format_bytes(old.bytes)))?;
        }
    }
    Ok(AppExitCode::Done)
}

fn reclaim_space(config: &Config, args: &SpaceArgs) -> Result<AppExitCode, AppError> {
    let status: ServerStatus = block_on(request::local_target(config).get(endpoints::STATUS, REQUEST_TIMEOUT))??;
    if status.member.as_ref().is_some_and(|member| member.members > 1) {
        return reclaim_on_all_members(config, args);
    }
    let body = DefragRequest { wait: args.wait };
    let freed: ReclaimResult =
        call_server(&request::local_target(config), endpoints::RECLAIM_SPACE, &body, "quorate space", |_, _, _| {})?;
    if !output::print_structured(&freed, args.output)? {
        let what = if freed.is_compacted { "old revisions were removed" } else { "there were no old revisions" };
        output::print_stdout(&format!(
            "compacted at revision {}: {what}\n{}",
            freed.compact_revision,
            format_summary(&freed.defragmented)
        ))?;
    }
    let done = &freed.defragmented;
    if !defrag::has_room(done.after.file, done.quota) {
        return Err(StillFull { size: done.after.file, quota: done.quota }.into());
    }
    Ok(AppExitCode::Done)
}

/// Reclaims space on every member. The quota applies to each member's file, and a single full member blocks writes for
/// the whole cluster.
fn reclaim_on_all_members(config: &Config, args: &SpaceArgs) -> Result<AppExitCode, AppError> {
    let status = rolling::run(&request::local_target(config), RollingAction::Free, args.output)?;
    let full = status.steps.iter().filter_map(|step| step.defragmented.as_ref());
    match full.filter(|done| !defrag::has_room(done.after.file, done.quota)).max_by_key(|done| done.after.file) {
        Some(done) => Err(StillFull { size: done.after.file, quota: done.quota }.into()),
        None => Ok(AppExitCode::Done),
    }
}

/// Formats the report. `free` is the command to suggest for reclaiming space.
fn render_report(report: &SpaceReport, free: &str) -> String {
    let mut text = String::new();
    let mut row = |name: &str, value: String| {
        let _ =
            writeln!(text, "{name:<SECOND_COLUMN_OFFSET$}{}", wrap_text(&value, SECOND_COLUMN_OFFSET, DEFAULT_WIDTH));
    };
    let quota = if report.quota == 0 { "none".into() } else { format_bytes(report.quota) };
    let unused = report.size.saturating_sub(report.in_use);
    row(
        "database",
        format!(
            "{} (quota: {quota}), including {} of free pages that defragmentation reclaims",
            format_bytes(report.size),
            format_bytes(unused)
        ),
    );
    row("keys", format!("{} ({}), at revision {}", report.keys, format_bytes(report.key_bytes), report.revision));
    let since = report.compact_revision.map_or_else(|| "never compacted".into(), |at| format!("since revision {at}"));
    row(
        "history",
        format!(
            "{} old values and deletions ({}), {since}; compaction removes them",
            report.records - report.keys - report.own_keys,
            format_bytes(report.bytes - report.key_bytes - report.own_key_bytes)
        ),
    );
    if let Some(free) = report.disk_free {
        row("disk", format!("{} free", format_bytes(free)));
    }
    if !report.alarms.is_empty() {
        row("alarms", report.alarms.join(", "));
    }
    if !report.prefixes.is_empty() {
        let _ =
            writeln!(text, "\n{:<32} {:>10} {:>10} {:>10} {:>10}", "PREFIX", "BYTES", "RECORDS", "KEYS", "LIVE SIZE");
    }
    for prefix in &report.prefixes {
        let PrefixSpace { name, keys, key_bytes, records, bytes } = prefix;
        let (bytes, key_bytes) = (format_bytes(*bytes), format_bytes(*key_bytes));
        // Keys without a separator have no prefix.
        let name = if name.is_empty() { "(other keys)" } else { name.as_str() };
        let _ = writeln!(text, "{:<32} {bytes:>10} {records:>10} {keys:>10} {key_bytes:>10}", truncate(name, 32));
    }
    if report.alarms.iter().any(|alarm| alarm == "NOSPACE") {
        let _ = writeln!(text, "\nnext: compact, defragment and disarm the alarm:\n  {free}");
    }
    text
}
