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
use quorate_etcd::external::ExternalEtcd;
use quorate_plan::defrag;
use quorate_plan::health::is_near_quota;
use quorate_plan::space::obstacle::ObstacleReason;
use quorate_plan::space::outlook::{GrowthCause, SpaceOutlook};
use quorate_recovery::offline::is_restore_unfinished;
use quorate_recovery::retired;
use quorate_services::space::report::{self, MeasuredDatabase, SpaceLimits};

use crate::cli::command_config::{CommandAccess, load_config, or_config_error};
use crate::cli::confirm::confirm_or_proceed;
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
/// Shows how much of the database is used by keys, history, leases and free pages, which prefixes use the most, and
/// when the database will be full. With --free, the command compacts the history, defragments the database, and disarms
/// the NOSPACE alarm if there is enough space again.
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
    /// Do not ask before deleting a directory that has writes which the cluster lacks
    #[arg(long, short)]
    yes: bool,
}

/// The database is still at its quota after compaction and defragmentation, because the current keys fill it.
#[derive(Debug, thiserror::Error)]
#[error(
    "the database still uses {} of its quota of {}, and a NOSPACE alarm only ends below {}",
    format_bytes(*size),
    format_bytes(*quota),
    format_bytes(defrag::room_limit(*quota))
)]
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
    let external = EtcdctlFlags::default().resolve(&config, given)?.into_external().map(ExternalEtcd::new);
    let report = match &external {
        Some(_) if args.free => return Err(ExternalRefusal::Space.into()),
        None if args.free => return reclaim_space(&config, args).map_err(|why| or_config_error(given, why)),
        Some(etcd) => block_on(measure_external(&config, etcd, args.top))??,
        None => block_on(measure_local(&config, args.top))??,
    };
    if !output::print_structured(&report, args.output)? {
        let next = next_step(&report, &config, external.is_some()).unwrap_or_default();
        output::print_stdout(&(render_report(&report) + &next))?;
    }
    Ok(AppExitCode::Done)
}

async fn measure_local(config: &Config, top: usize) -> Result<SpaceReport, AppError> {
    let data = config.data();
    let status = status::fetch(&data, REQUEST_TIMEOUT).await?;
    let quota = status.member.as_ref().map_or(0, |member| member.db_quota);
    let database = MeasuredDatabase::Local { data: &data, client_url: &status.local_client_url };
    Ok(report::measure(database, SpaceLimits { quota, disk_free: status.disk.free }, top)
        .await?
        .with_outlook(status.space))
}

/// Measures an external etcd. Only the forecast needs a running server.
async fn measure_external(config: &Config, etcd: &ExternalEtcd, top: usize) -> Result<SpaceReport, AppError> {
    let data = config.data();
    let status = status::fetch(&data, REQUEST_TIMEOUT).await.ok();
    let known = status.as_ref().and_then(|status| status.member.as_ref()).map_or(0, |member| member.db_quota);
    let limits = SpaceLimits { quota: etcd.quota().await.unwrap_or(known), disk_free: None };
    let scratch_dir = &if status.is_some() { data.root().to_path_buf() } else { quorate_base::host::temp_dir() };
    let report = report::measure(MeasuredDatabase::External { etcd, scratch_dir }, limits, top).await?;
    Ok(report.with_outlook(status.map_or_default(|status| status.space)))
}

fn delete_old_data(config: &Config, args: &SpaceArgs) -> Result<AppExitCode, AppError> {
    let data = config.data();
    for old in retired::list(&data) {
        if old.missing.is_some() && args.delete_old.iter().any(|path| retired::is_named(&old, path)) {
            let question = format!("{} has writes that the cluster lacks. Delete it for good?", old.path.display());
            confirm_or_proceed(&question, args.yes)?;
        }
    }

    // Check this after the prompt, during which a restore may have begun.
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

fn render_report(report: &SpaceReport) -> String {
    let mut text = String::new();
    let mut row = |name: &str, value: String| {
        let _ =
            writeln!(text, "{name:<SECOND_COLUMN_OFFSET$}{}", wrap_text(&value, SECOND_COLUMN_OFFSET, DEFAULT_WIDTH));
    };

    let quota = if report.quota == 0 { "none known".into() } else { format_bytes(report.quota) };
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
            format_bytes(report.history_bytes())
        ),
    );

    if report.leases.count > 0 {
        row("leases", format!("{} ({})", report.leases.count, format_bytes(report.leases.bytes)));
    }
    if let Some(free) = report.disk_free {
        row("disk", format!("{} free", format_bytes(free)));
    }
    if !report.alarms.is_empty() {
        row("alarms", report.alarms.join(", "));
    }

    let forecast = report.forecast.clone();
    let largest = report.largest.clone();
    let findings = SpaceOutlook {
        forecast,
        largest,
        leases: None,
        shortened: report.shortened,
        postponed: report.postponed.clone(),
    }
    .paragraph();
    if !findings.is_empty() {
        let _ = writeln!(text, "\n{}", wrap_text(&findings, 0, DEFAULT_WIDTH));
    }

    if !report.prefixes.is_empty() {
        let _ =
            writeln!(text, "\n{:<32} {:>10} {:>10} {:>10} {:>10}", "PREFIX", "BYTES", "RECORDS", "KEYS", "LIVE SIZE");
    }
    for prefix in &report.prefixes {
        let PrefixSpace { name, keys, key_bytes, records, bytes } = prefix;
        let bytes = format_bytes(*bytes);
        let key_bytes = format_bytes(*key_bytes);
        // Keys without a separator have no prefix.
        let name = if name.is_empty() { "(other keys)" } else { name.as_str() };
        let _ = writeln!(text, "{:<32} {bytes:>10} {records:>10} {keys:>10} {key_bytes:>10}", truncate(name, 32));
    }

    text
}

/// Returns the remedy for a database that is full or filling, which depends on what uses the space.
fn next_step(report: &SpaceReport, config: &Config, is_external: bool) -> Option<String> {
    let is_alarmed = report.alarms.iter().any(|alarm| alarm == "NOSPACE");
    let cause = report.forecast.as_ref().map(|forecast| forecast.cause);
    if !is_alarmed && !is_near_quota(report.size, report.quota) && cause.is_none() {
        return None;
    }

    let reclaimable = report.history_bytes() + report.size.saturating_sub(report.in_use);
    let ends_alarm = is_alarmed && defrag::has_room(report.size.saturating_sub(reclaimable), report.quota);
    let is_leaking = matches!(cause, Some(GrowthCause::NewKeys | GrowthCause::Leases));

    let (text, commands) = if ends_alarm || (reclaimable > report.size / 10 && !is_leaking) {
        let etcdctl = config.invocation.command("etcdctl");
        let commands = if is_external {
            // The default timeout of five seconds is too short for a large database.
            let revision = report.revision;
            let patient = "--command-timeout=10m";
            let compact = (report.compact_revision < Some(revision))
                .then(|| format!("{etcdctl} compaction --physical {patient} {revision}"));
            let disarm = is_alarmed.then(|| format!("{etcdctl} alarm disarm"));
            compact.into_iter().chain([format!("{etcdctl} defrag --cluster {patient}")]).chain(disarm).collect()
        } else {
            vec![config.invocation.command("space --free")]
        };

        let first = match report.postponed.as_ref().map(|postponed| postponed.obstacle.reason) {
            None => "",
            Some(ObstacleReason::OpenSnapshot) => {
                "wait for the snapshot, or stop the program that is reading it. Then "
            }
            Some(_) => "stop the client that fills the database, because it could crash etcd. Then ",
        };
        (format!("{first}discard the history and the free pages:"), commands)
    } else {
        let remedy = if report.leases.bytes > report.key_bytes { "revoke the leases" } else { "delete the keys" };
        let option = if is_external { "etcd's --quota-backend-bytes" } else { "etcd-quota-backend-bytes" };
        let text = format!(
            "compaction alone will not help for long. Raise {option}, or stop the growth and {remedy} that you do not need. Then check again:"
        );
        (text, vec![config.invocation.command("space")])
    };

    Some(format!("\nnext: {}\n  {}\n", wrap_text(&text, "next: ".len(), DEFAULT_WIDTH), commands.join("\n  ")))
}
