//! Implements `quorate upgrade-check`, which checks whether the cluster is ready for another version of etcd.

use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::health_summary::HealthSummary;
use quorate_api::maintenance::{TargetSource, UpgradeCheckRequest, UpgradeCheckResult};
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::error::{AppError, AppExitCode, ErrorCode};
use quorate_base::text::escape_control;
use quorate_base::version::EtcdVersion;
use quorate_config::{Config, RawOptions};
use quorate_etcd::{binary, embedded};
use quorate_plan::check_row::{CheckResult, CheckRow};
use quorate_plan::upgrade;
use quorate_plan::upgrade::{UpgradeCandidate, UpgradeFacts, UpgradeRefusal};

use crate::cli::command_config::{CommandAccess, load_config, with_running_etcd};
use crate::cli::options::ClientOptions;
use crate::cli::output::OutputFormat;
use crate::cli::request::{block_on, get_json, query_server, target};
use crate::cli::{doctor, output};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

/// Check that the cluster is ready for another version of etcd
///
/// Checks that every server's data is compatible with the new version, that the cluster is healthy, and that there is a
/// recent snapshot. Nothing is changed. Without --to, the new version is the etcd version that this server would run if
/// you restarted it now.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate upgrade-check
  quorate upgrade-check --to 3.6
  quorate upgrade-check -o json")]
pub(super) struct UpgradeCheckArgs {
    #[command(flatten)]
    client: ClientOptions,
    /// etcd version to upgrade to, such as 3.6 or 3.6.5
    #[arg(long, value_name = "VERSION", value_parser = parse_etcd_version)]
    to: Option<EtcdVersion>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

fn parse_etcd_version(text: &str) -> Result<EtcdVersion, String> {
    // A minor version stands for the embedded release, if there is one.
    if let Some(release) = embedded::versions().into_iter().find(|release| release.minor_text() == text) {
        return Ok(release);
    }
    let whole = if text.split('.').count() == 2 { format!("{text}.0") } else { text.to_owned() };
    whole.parse().map_err(|error| format!("{error}"))
}

pub(super) fn run(given: &RawOptions, args: &UpgradeCheckArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(&args.client.merged_over(given), CommandAccess::Read)?;
    let target = target(&config)?;
    let status: ServerStatus = get_json(&target, endpoints::STATUS, STATUS_TIMEOUT)?;
    let config = with_running_etcd(config, matches!(target, ControlTarget::Local(_)).then_some(&status));

    let (next, source) = match args.to {
        Some(next) => (next, TargetSource::Given),
        None if config.etcd.version.is_some() => (installed_version(&config)?, TargetSource::Setting),
        None => (installed_version(&config)?, TargetSource::Installed),
    };

    let request = UpgradeCheckRequest { to: next, source };
    let mut answers: Vec<UpgradeCheckResult> = query_server(&target, endpoints::CHECK_UPGRADE, &request)?;

    // A SQL datastore rejects every etcd version, which only matters if the operator has asked for a version. This is
    // decided here, because the servers still run the previous release at this point of an upgrade.
    let sql_upgrade = (args.to.is_none() && !status.datastore.is_etcd()).then(|| describe_sql_upgrade(&status));
    if sql_upgrade.is_some() {
        for answer in &mut answers {
            answer.refusal.take_if(|refusal| refusal.code == ErrorCode::DatastoreUnfit);
        }
    }

    let save = config.invocation.command("etcd-snapshot save --name before-upgrade");
    let downgrade = status.warnings.iter().find(|warning| warning.code == ErrorCode::EtcdMinorsDiffer).cloned();
    let facts = collect_facts(status, answers, save);
    let mut rows = match &sql_upgrade {
        Some(versions) => upgrade::sql_rows(&facts, next, versions),
        None => upgrade::rows(&facts, next),
    };
    rows.extend(downgrade.map(|warning| CheckRow::note("downgrade", warning.message, warning.next)));

    let bad = rows.iter().filter(|row| row.result == CheckResult::Bad).count();
    let json = serde_json::json!({ "ready": bad == 0, "to": next, "items": rows });
    if !output::print_structured(&json, args.output)? {
        output::print_stdout(&doctor::render_table(&rows, bad))?;
    }
    Ok(if bad == 0 { AppExitCode::Done } else { AppExitCode::Failed })
}

/// Names the versions of quorate that the servers run, the version of this executable, and the datastore.
fn describe_sql_upgrade(status: &ServerStatus) -> String {
    let others = status.servers.iter().filter_map(|server| server.version.as_deref());
    let mut running: Vec<&str> = others.chain([status.launcher.version.as_str()]).collect();
    running.sort_unstable();
    running.dedup();
    let running = escape_control(&running.join(" and "));
    let own = env!("CARGO_PKG_VERSION");
    if running == own {
        format!("already {own}, on {}", status.datastore)
    } else {
        format!("{running} to {own}, on {}", status.datastore)
    }
}

fn installed_version(config: &Config) -> Result<EtcdVersion, AppError> {
    let data = config.data();
    Ok(block_on(binary::find_installed(config, &data))??.version)
}

fn collect_facts(status: ServerStatus, answers: Vec<UpgradeCheckResult>, save: String) -> UpgradeFacts {
    let server = |UpgradeCheckResult { node, is_known, refusal }: UpgradeCheckResult| {
        let seen = status.servers.iter().find(|server| server.node == node);
        let own = || status.etcd.version.parse().ok();
        UpgradeCandidate {
            version: match seen {
                Some(seen) => seen.etcd_version.as_deref().and_then(|version| version.parse().ok()),
                None => own(),
            },
            is_learner: seen.is_some_and(|server| server.is_learner),
            is_known,
            refusal: refusal.map(|report| UpgradeRefusal { message: report.message, next: report.next }),
            node,
        }
    };

    let age = |created: &str| {
        let age = clock::now().duration_since(clock::parse_rfc3339(created)?).unwrap_or_default();
        Some(age.as_secs())
    };

    // A snapshot on any server or in the bucket counts, as it does in `quorate status`.
    let HealthSummary { snapshot, upload, .. } = HealthSummary::of(&status);
    let snapshot_age = snapshot.iter().chain(&upload).filter_map(|last| age(&last.created)).min();

    UpgradeFacts { servers: answers.into_iter().map(server).collect(), snapshot_age, problems: status.problems, save }
}
