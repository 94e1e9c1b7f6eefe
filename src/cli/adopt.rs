//! Implements `quorate adopt`, which prepares the takeover of this host's etcd member, or gives the member back.

use std::fmt::Write as _;
use std::path::PathBuf;

use quorate_base::error::{AppError, AppExitCode};
use quorate_base::job::JobControl;
use quorate_base::text::escape_control;
use quorate_config::RawOptions;
use quorate_plan::adoption::record::AdoptionState;
use quorate_plan::command::listed;
use quorate_recovery::adopt::{self, AdoptRequest, AdoptionPlan, CaOrigin, UndoPlan};
use quorate_server::launcher;
use serde::Serialize;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::confirm::confirm;
use crate::cli::external_access::EtcdctlFlags;
use crate::cli::interrupt;
use crate::cli::output::{self, DEFAULT_WIDTH, OutputFormat, labelled_row, wrap_text};
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::block_on;

/// Take over this host's member of a running etcd cluster, or give it back
///
/// Run this on one host at a time, while etcd is running. It checks the member and its cluster, saves a snapshot, and
/// writes the options that keep etcd's addresses and settings. It never stops etcd. When you then stop etcd and start
/// quorate, the server takes the member's data, and clients notice no more than a restart of that member.
///
/// Every host needs the same token. If etcd uses TLS, the first host also needs the private key of etcd's CA. Without
/// any flags for etcd, the command connects with etcd's own URLs and certificate.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # Take over a member
  quorate adopt --ca-key /etc/kubernetes/pki/etcd/ca.key
  systemctl disable --now etcd
  systemctl enable --now quorate-server

  # Give it back
  quorate adopt --undo --dry-run
  systemctl disable --now quorate-server
  quorate adopt --undo
  systemctl unmask etcd
  systemctl enable --now etcd")]
pub(super) struct AdoptArgs {
    /// Private key of the CA that signed etcd's certificates. Repeat it if the peers have another CA
    #[arg(long, value_name = "FILE", conflicts_with = "undo")]
    ca_key: Vec<PathBuf>,
    /// Give the member back to its previous service, with its current data
    #[arg(long)]
    undo: bool,
    /// Only run the checks, and print the plan
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    etcd: EtcdctlFlags,
}

/// The structured output of the command.
#[derive(Serialize)]
struct AdoptOutput<'a, P> {
    #[serde(flatten)]
    plan: &'a P,
    dry_run: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<PathBuf>,
    /// The commands that finish the move. A command for the previous service is left out if that service is unknown.
    next: Vec<String>,
}

pub(super) fn run(given: &RawOptions, args: &AdoptArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(given, CommandAccess::Write)?;
    let access = args.etcd.credentials(&config)?;
    if args.undo {
        block_on(give_back(args, &config, access.login))??;
    } else {
        block_on(prepare(args, &AdoptRequest { given: given.clone(), ca_keys: args.ca_key.clone(), access }))??;
    }
    Ok(AppExitCode::Done)
}

async fn prepare(args: &AdoptArgs, request: &AdoptRequest) -> Result<(), AppError> {
    // The plan keeps a launcher's certificate in a temporary directory.
    interrupt::listen();
    let planned = adopt::plan(request).await?;
    let plan = &planned.plan;
    launcher::check_ports_beside(&planned.config, plan.pid)?;

    let mut snapshot = None;
    if args.dry_run && planned.obstacle.is_some() {
        let caveat = "This is a dry run, so no files were written. Repeat it without --dry-run before you change etcd.";
        output::print_stderr(&format!("{}\n{caveat}\n", format_plan(plan)));
    } else if !args.dry_run {
        output::print_stderr(&format!("{}\n", format_plan(plan)));
        confirm("Continue? etcd keeps running.", args.yes)?;

        let job = JobControl::default();
        let mut bar = None;
        interrupt::cancel_on_first_signal(&job);
        let progress = |done, all| bar.get_or_insert_with(|| ProgressDisplay::new("saving")).set(done, all);
        snapshot = planned.prepare(&job, progress).await?;
    }

    if let Some(obstacle) = &planned.obstacle {
        return Err(obstacle.clone().into());
    }

    let stop = plan.service.disable_command();
    let finish = match (&stop, &plan.dependent_units[..]) {
        (None, _) => "stop and disable etcd, and then run".to_owned(),
        (Some(_), []) => "run".to_owned(),
        (Some(_), units) => format!("first change {} as the warning says, and then run", escape_control(&names(units))),
    };
    let text = match &snapshot {
        None => format!("{}\nThis is a dry run, so nothing was changed.\n", format_plan(plan)),
        Some(path) => format!(
            "saved {}\n{} is prepared, and etcd is still running. To finish, {finish}:\n",
            path.display(),
            escape_control(&plan.member)
        ),
    };
    let next = stop.into_iter().chain(["systemctl enable --now quorate-server".to_owned()]).collect();
    print(args, &text, &AdoptOutput { plan, dry_run: args.dry_run, snapshot, next })
}

async fn give_back(
    args: &AdoptArgs,
    config: &quorate_config::Config,
    login: Option<quorate_config::external::EtcdLogin>,
) -> Result<(), AppError> {
    let planned = adopt::plan_undo(config, login, args.dry_run).await?;
    let plan = &planned.plan;
    let start = planned.plan.service.enable_command();
    let text = if args.dry_run {
        format!("{}\nThis is a dry run, so nothing was changed.\n", format_undo(plan))
    } else {
        output::print_stderr(&format!("{}\n", format_undo(plan)));
        // The member is already down, and `quorate adopt` reverses this, so any other prompt would only prolong that.
        if plan.exceeded_quota.is_some() {
            confirm("Have you raised etcd's quota?", args.yes)?;
        }
        planned.run().await?;
        let then =
            if start.is_some() { ". If etcd is not running, run:" } else { ". Start etcd if it is not running." };
        format!("{} belongs to its previous service again{then}\n", escape_control(&plan.member))
    };
    print(args, &text, &AdoptOutput { plan, dry_run: args.dry_run, snapshot: None, next: start.into_iter().collect() })
}

fn print(args: &AdoptArgs, text: &str, result: &AdoptOutput<'_, impl Serialize>) -> Result<(), AppError> {
    if !output::print_structured(result, args.output)? {
        let commands: String =
            if args.dry_run { String::new() } else { result.next.iter().map(|line| format!("  {line}\n")).collect() };
        output::print_result(&format!("{text}{commands}"))?;
    }
    Ok(())
}

fn names(names: &[String]) -> String {
    listed(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

fn format_plan(plan: &AdoptionPlan) -> String {
    let row = |label, value: String| labelled_row(label, &escape_control(&value));

    let member = format!("member {} (pid {})", escape_control(&plan.member), plan.pid);
    let cas = match plan.cas {
        CaOrigin::Cluster => "read from etcd with the token",
        CaOrigin::Imported => {
            "imported, and stored in etcd and in backups, encrypted with the token. Anyone who has the token can issue certificates"
        }
        CaOrigin::Created => "created, and stored in etcd and in backups, encrypted with the token",
    };
    let warnings = format_warnings(plan.warnings.iter().map(|warning| &warning.message));

    if plan.state == AdoptionState::AwaitingPeers {
        let certificate = format!("quorate keeps a peer certificate for this etcd in {}", plan.data_dir.display());
        return format!(
            "Prepare {member} for peers that use TLS:\n{}{}{warnings}",
            row("CAs", cas.into()),
            row("files", certificate)
        );
    }

    let mut text = format!("Take over {member} when quorate next starts:\n");
    text += &row("data", format!("moves from {} to {}", plan.data_dir.display(), plan.new_data_dir.display()));
    text += &row("etcd", format!("{} now, and {} afterwards", plan.etcd_version, plan.new_etcd_version));
    for (label, members) in [("adopted", &plan.adopted), ("remaining", &plan.unmanaged)] {
        if !members.is_empty() {
            text += &row(label, names(members));
        }
    }
    text += &row("CAs", cas.into());
    text += &row("snapshot", format!("saved in {} first", plan.snapshot_dir.display()));

    if !plan.config_lines.is_empty() {
        text += &row("options", format!("written to {}:", plan.config_file.display()));
        for line in &plan.config_lines {
            let _ = writeln!(text, "{:14}{}", "", escape_control(line));
        }
    }

    text + &warnings
}

fn format_undo(plan: &UndoPlan) -> String {
    let member = escape_control(&plan.member);
    let dir = plan.data_dir.display();
    let action = if plan.moves_data {
        format!("Give member {member} back, and move its data to {dir}.\n")
    } else {
        format!("Leave member {member} with its previous service, which has its data in {dir}.\n")
    };
    action + &format_warnings(plan.warnings.iter())
}

fn format_warnings<'a>(warnings: impl Iterator<Item = &'a String>) -> String {
    warnings.map(|warning| wrap_text(&format!("warning: {warning}"), 2, DEFAULT_WIDTH) + "\n").collect()
}
