//! Implements `quorate backups`, which shows the histories in the stores and their newest states, and `backups abandon`
//! and `backups confirm`, which record the operator's choice of a history.

use std::path::PathBuf;
use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_config::Config;
use quorate_config::RawOptions;
use quorate_config::s3::{S3Config, suspect_file};
use quorate_etcd::cluster::record_file;
use quorate_plan::archive::name::Timeline;
use quorate_plan::at_risk::{DAMAGE_CAUSE, DataAtRisk, RiskExtent};
use quorate_plan::history::graph::{History, TimelineGraph};
use quorate_plan::history::record::KnownRecord;
use quorate_plan::suspect_folder::SuspectFolder;
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::catalog::Catalog;
use quorate_snapshot::catalog::records::RecordFile;
use quorate_snapshot::protection::keyring::BackupKeys;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::confirm;
use crate::cli::etcd_snapshot::backups_list;
use crate::cli::etcd_snapshot::context::absolute_dir;
use crate::cli::etcd_snapshot::context::{SnapshotContext, StoreSelection, refuse_past_view};
use crate::cli::etcd_snapshot::sentences::format_warning;
use crate::cli::key_options::KeyOptions;
use crate::cli::options::S3Options;
use crate::cli::output::{self, OutputFormat, Verbosity};
use crate::cli::request::block_on;
use crate::cli::status::fetch_fresh;

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

/// Show what can be restored
///
/// This shows the newest state, the periods that `quorate restore --to` can return to, the snapshots, and what would be
/// lost together with the servers.
///
/// A timeline is the history of a cluster's data since its last restore or reset. The command only names timelines if
/// you may have to choose between them, for example because clusters share a folder, or because a restored copy has
/// uploaded backups beside its original.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate backups
  quorate backups s3://backups/prod/ --token-file token
  quorate backups abandon 5f2c9a0e41b7d3c8-1")]
pub(in crate::cli) struct BackupsArgs {
    /// A bucket's folder, as in `s3://BUCKET/FOLDER/` [default: this server's backups]
    #[arg(value_name = "URL")]
    url: Option<String>,
    /// Snapshot directory [default: the running server's etcd-snapshot-dir, or else the configured value]
    #[arg(long, alias = "etcd-snapshot-dir", value_name = "DIR", global = true, display_order = 100)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    which: StoreSelection,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    verbosity: Verbosity,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    s3: S3Options,
    #[command(subcommand)]
    verb: Option<BackupsVerb>,
}

#[derive(Debug, clap::Subcommand)]
enum BackupsVerb {
    Abandon(AbandonArgs),
    Confirm(ConfirmArgs),
}

/// Confirm that this cluster has moved to other machines, and is not a clone
///
/// After a move, the cluster prunes nothing in the bucket for seven days, and the plan of a restore names the state
/// before the move. This command ends both. Run it on a server of the real cluster, and never on a clone.
///
/// After a restore with --s3-as-of, this command confirms that the cluster may use that folder again.
#[derive(Debug, clap::Args)]
struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Give up a timeline that no cluster uses any more
///
/// Afterwards, latest and moments no longer select its backups, and retention may delete them. If a cluster is still
/// running on the timeline, that cluster cancels this within about a minute. To go back to a timeline that was replaced
/// or abandoned by mistake, abandon its successor, and pass the earlier timeline to --keep.
#[derive(Debug, clap::Args)]
struct AbandonArgs {
    /// Timeline to give up, as quorate backups shows it
    timeline: Timeline,
    /// Timeline that takes its place [default: this cluster's timeline, or the only other timeline]
    #[arg(long, value_name = "TIMELINE")]
    keep: Option<Timeline>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the argument must be a bucket's folder, such as s3://backups/prod/, or a subcommand")]
struct NotABucketUrl;

diagnostic!(NotABucketUrl => Usage("to show this server's backups, run: quorate backups"));

#[derive(Debug, thiserror::Error)]
#[error("this machine has no cluster; nothing was confirmed")]
struct NotMovedHere;

diagnostic!(NotMovedHere => RequestRefused("run this command on a running server whose `quorate status` asks for it"));

/// The reason why a timeline was not abandoned.
#[derive(Debug, thiserror::Error)]
enum AbandonError {
    #[error("the timeline {0} has no backups here, or has already been abandoned")]
    Unknown(Timeline),
    #[error("this server is serving the timeline {0}")]
    Serving(Timeline),
    #[error("cannot tell which timeline takes the place of {0}")]
    NoSuccessor(Timeline),
    #[error("the backups are signed, so abandoning {0} needs the cluster's token")]
    Untrusted(Timeline),
}

diagnostic! { AbandonError {
    Self::Unknown(_) => SnapshotNotFound("list the timelines: quorate backups"),
    Self::Serving(_) => RequestRefused("restore the data that you want to keep first, or stop this cluster for good"),
    Self::NoSuccessor(_) => Usage("add --keep with another timeline from this list: quorate backups"),
    Self::Untrusted(_) => WrongToken("pass the cluster's newest token with --token-file FILE"),
}}

pub(in crate::cli) fn run(given: &RawOptions, args: &BackupsArgs) -> Result<AppExitCode, AppError> {
    args.verbosity.apply();
    let mut given = args.keys.merged_over(&args.s3.merged_over(given));
    if let Some(url) = &args.url {
        crate::cli::restore::check_scheme(url)?;
        given = crate::cli::restore::with_bucket_url(&given, url).ok_or(NotABucketUrl)?;
    }

    if args.verb.is_some() {
        refuse_past_view(&given)?;
    }

    let config = load_config(&given, if args.verb.is_some() { CommandAccess::Write } else { CommandAccess::Read })?;
    crate::cli::split_warning::print(&crate::cli::request::local_target(&config));

    let dir = absolute_dir(args.dir.as_deref())?;
    let context = SnapshotContext::load(&config, &given, dir)?;
    if let Some(BackupsVerb::Confirm(ConfirmArgs { yes })) = &args.verb
        && let Some(folder) = suspect_file::load(&config.data())
        && is_meant(&folder, &context.stores.s3)
    {
        return confirm_folder(&config, folder, *yes);
    }

    if let Some(time_ms) = context.stores.s3.target().ok().and_then(|target| target.as_of_ms) {
        output::print_note(&format_warning(&format!(
            "this shows the bucket as it was at {}. Forged backups have valid signatures, so choose a time before the \
             intrusion",
            zoned_second(time_ms)
        )));
    } else if context.stores.s3.is_on && context.stores.s3.target().is_ok_and(|target| target.is_suspect()) {
        output::print_note(&format_warning("this folder may have forged backups"));
    } else if config.snapshot.s3.is_suspended() && !args.which.local {
        output::print_note(&format_warning("the bucket is not searched, because its folder may have forged backups"));
    } else if config.snapshot.s3.is_configured() && !config.snapshot.s3.is_on && !args.which.local {
        output::print_note(&format_warning(
            "the bucket is not searched, because etcd-s3 is off. To search it, add --s3",
        ));
    }

    // The figure is about the server's own bucket, so it would mislead beside any other listing.
    let is_own = args.verb.is_none() && args.url.is_none() && context.stores.overrides.is_empty();
    let status = if is_own { block_on(fetch_fresh(&context.stores.data, STATUS_TIMEOUT))?.ok() } else { None };
    let (at_risk, warnings) = status.map_or_default(|status| (status.at_risk, status.warnings));

    let mut catalog = block_on(async {
        context.flush_archive().await;
        let mut catalog = context.locator(args.which).catalog().await?;
        catalog.list_bucket_tails().await.map(|()| catalog)
    })??;

    match &args.verb {
        Some(BackupsVerb::Abandon(abandon_args)) => abandon(&context, &catalog, abandon_args)?,
        Some(BackupsVerb::Confirm(ConfirmArgs { yes })) => confirm_move(&context, &catalog, *yes)?,
        None => {
            let windows = block_on(catalog.restorable_outline(|_| true))??.windows();
            let at_risk = at_risk.map(|risk| checked_against(&catalog, risk));
            backups_list::print(&catalog, &windows, at_risk.as_ref(), &super::context::s3_flags(&given), args.output)?;

            if let Err(doubt) = block_on(catalog.refuse_contested_newest())? {
                let doubt = doubt.to_report();
                let next = doubt.next.as_deref().map_or_default(|next| output::format_next_step(next, 2));
                let what = doubt.message_with_causes();
                let warning = format_warning(&format!("a restore would stop: {what}"));
                output::print_stderr(&(warning + &next));
            }
            let questions = warnings.into_iter().filter(|warning| warning.code == ErrorCode::SnapshotAmbiguous);
            for warning in questions.chain(catalog.move_warning(&config.invocation)) {
                let next = output::format_next_step(&warning.next, 2);
                output::print_stderr(&(format_warning(&warning.message) + &next));
            }

            if catalog.choice.candidates().len() > 1 {
                output::print_note(&format!(
                    "Times and `latest` are ambiguous. Restore a newest state by its name, or give up a \
                     timeline:\n  {}\n",
                    context.abandon_command(&given)
                ));
            }
            if catalog.graph.histories().is_empty()
                && let Some(folders) = block_on(catalog.describe_backup_folders())?
            {
                output::print_note(&format!("quorate: {folders}\n"));
            }
        }
    }

    catalog.require_all_stores().map(|()| AppExitCode::Done)
}

/// Corrects the server's figure if `catalog`, which was listed afterwards, shows that the bucket has lost backups.
fn checked_against(catalog: &Catalog, risk: DataAtRisk) -> DataAtRisk {
    if catalog.bucket.is_none() {
        return risk;
    }
    let Some(safe) = risk.safe_point.as_ref() else { return risk };

    let corrected = DataAtRisk { uploads: risk.uploads, checked_seconds_ago: Some(0), ..DataAtRisk::default() };
    let found = catalog.newest_in_bucket(&catalog.graph.history(&safe.timeline)).map(|newest| newest.point);
    let restorable = found.as_ref().filter(|found| found.timeline == safe.timeline).map(|found| found.revision);
    if restorable >= Some(safe.revision) {
        return risk;
    }

    let is_damaged = catalog.graph.bucket_damage(&catalog.facts, &safe.timeline).last_revision > restorable;
    let corrected = DataAtRisk { is_damaged, is_overdue: is_damaged, ..corrected };
    match found {
        Some(_) if is_damaged => DataAtRisk { reason: Some(DAMAGE_CAUSE.to_owned()), ..corrected },
        Some(_) => DataAtRisk { reason: Some("the bucket has just lost its newest backups".to_owned()), ..corrected },
        None => DataAtRisk { extent: RiskExtent::Everything, ..corrected },
    }
}

/// Returns the timeline that takes the place of `timeline`, which is part of `history`.
fn successor(catalog: &Catalog, history: &History, timeline: &Timeline, named: Option<&Timeline>) -> Option<Timeline> {
    if history.head != *timeline {
        return named.is_none_or(|named| *named == history.head).then(|| history.head.clone());
    }

    let mut others = catalog.graph.heads();
    others.extend(catalog.viewer.timeline.clone().filter(|own| catalog.viewer.has_quorum && !others.contains(own)));
    if named.is_some() {
        others.extend(history.past.iter().chain(&history.abandoned).cloned());
    }
    others.retain(|other| other != timeline);

    let chosen = catalog.choice.chosen().map(|own| &own.head).filter(|own| others.contains(own));
    match (named, chosen, catalog.graph.rivals(history).as_slice()) {
        (Some(named), ..) if others.contains(named) => Some(named.clone()),
        (None, Some(own), _) if catalog.viewer.timeline.as_ref() == Some(own) => Some(own.clone()),
        (None, _, [only]) => Some(only.head.clone()),
        _ => None,
    }
}

fn abandon(context: &SnapshotContext, catalog: &Catalog, args: &AbandonArgs) -> Result<(), AppError> {
    catalog.require_all_stores()?;

    let timeline = &args.timeline;
    let viewer = &catalog.viewer;
    if viewer.has_quorum && viewer.timeline.as_ref() == Some(timeline) {
        return Err(AbandonError::Serving(timeline.clone()).into());
    }

    let head = catalog.graph.histories().into_iter().find(|history| history.head == *timeline);
    let history = head.or_else(|| catalog.history_with(timeline).filter(|one| !one.abandoned.contains(timeline)));
    let history = history.ok_or_else(|| AbandonError::Unknown(timeline.clone()))?;
    let kept = successor(catalog, &history, timeline, args.keep.as_ref());
    let kept = kept.ok_or_else(|| AbandonError::NoSuccessor(timeline.clone()))?;

    let record = catalog.graph.abandoning_record(timeline, &kept, &viewer.node, clock::unix_millis(clock::now()));
    let file = RecordFile::sign(&record)?;

    let mut after = catalog.facts.clone();
    let signature = file.check_signature(&BackupKeys::load());
    after.records.push(KnownRecord { id: file.id.clone(), record, trust: signature.into() });
    // A record that the cluster's own token cannot verify would be void for everyone who has that token.
    let lacks_token = [timeline, &kept].iter().any(|one| catalog.is_signed(one))
        && !(signature.is_valid() && [timeline, &kept].iter().any(|one| catalog.graph.is_opened(one)));
    let after = TimelineGraph::new(&after);
    if lacks_token
        || after.heads().contains(timeline)
        || !after.history(&kept).abandoned.contains(timeline)
        || (catalog.is_enforced && !signature.is_valid())
    {
        return Err(AbandonError::Untrusted(timeline.clone()).into());
    }

    output::print_stderr(&output::labelled_row("abandon", &catalog.describe_history(&catalog.graph.history(timeline))));
    output::print_stderr(&output::labelled_row("keep", &catalog.describe_history(&catalog.graph.history(&kept))));
    confirm::confirm("Abandon the timeline, and allow retention to delete its backups?", args.yes)?;

    store_record(context, catalog, &file)?;
    Ok(output::print_stdout(&format!("abandoned the timeline {timeline} in favor of {kept}\n"))?)
}

/// Checks whether `confirm` refers to `folder`, and not to a move. A machine on which only a restore has run may have
/// no settings for the bucket.
fn is_meant(folder: &SuspectFolder, s3: &S3Config) -> bool {
    if !s3.is_configured() {
        return !folder.is_confirmed;
    }
    s3.target().is_ok_and(|target| folder.forbids(&target.bucket, &target.folder))
}

/// Lets the cluster use a folder again that it was restored from with `--s3-as-of`.
fn confirm_folder(config: &Config, folder: SuspectFolder, is_confirmed: bool) -> Result<AppExitCode, AppError> {
    let url = folder.url();
    output::print_stderr(&format!(
        "The cluster was restored from {url} as it was at {}. Any backup that was forged since then can be restored as \
         if it were real.\n",
        zoned_second(folder.as_of_ms)
    ));
    confirm::confirm("Use this folder again?", is_confirmed)?;

    let data = config.data();
    suspect_file::store(&data, &SuspectFolder { is_confirmed: true, ..folder })?;

    let has_cluster = matches!(record_file::load(&data), Ok(Some(_)));
    let effect = if has_cluster { "all servers use it again within a minute" } else { "this machine uses it again" };
    output::print_stdout(&format!("confirmed {url}; {effect}\n"))?;
    Ok(AppExitCode::Done)
}

fn confirm_move(context: &SnapshotContext, catalog: &Catalog, is_confirmed: bool) -> Result<(), AppError> {
    catalog.require_all_stores()?;
    if catalog.viewer.timeline.is_none() {
        return Err(NotMovedHere.into());
    }
    let Some(record) = catalog.move_confirmation() else {
        return Ok(output::print_stdout("nothing was changed, because this cluster has no unconfirmed move\n")?);
    };
    let moved = format!("{} to another machine at {}", record.timeline, zoned_second(record.time_ms));
    output::print_stderr(&output::labelled_row("moved", &moved));
    let file = RecordFile::sign(&record)?;
    confirm::confirm("Is this the real cluster, so that it may prune the bucket?", is_confirmed)?;
    store_record(context, catalog, &file)?;
    Ok(output::print_stdout(&format!("confirmed that this cluster continues the timeline {}\n", record.timeline))?)
}

fn store_record(context: &SnapshotContext, catalog: &Catalog, file: &RecordFile) -> Result<(), AppError> {
    if let Some(bucket) = &catalog.bucket {
        block_on(file.upload(&bucket.0))??;
    }
    if catalog.bucket.is_none() || (context.stores.is_local(false) && context.stores.dir.is_dir()) {
        file.write(&context.stores.dir)?;
    }
    output::print_note("Running servers notice this within a minute.\n");
    Ok(())
}
