//! Implements `quorate etcd-snapshot ls`, which lists snapshots, or the keys in one snapshot.

use clap::ValueEnum;
use quorate_api::client::{ControlTarget, other_servers};
use quorate_api::endpoints;
use quorate_api::inventory::{self, SnapshotCopy};
use quorate_api::snapshots::{ListSnapshotsRequest, ListSnapshotsResponse, SnapshotEntry};
use quorate_base::clock;
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::text::escape_control;
use quorate_config::RawOptions;
use quorate_snapshot::manage::stores;
use quorate_snapshot::manage::stores::StoreListing;
use serde::Serialize;

use crate::cli::etcd_snapshot::context::{RemoteUsageError, SnapshotContext, StoreSelection};
use crate::cli::etcd_snapshot::ls_table::SortBy;
use crate::cli::etcd_snapshot::{all_nodes, browse, context, ls_table};
use crate::cli::output;
use crate::cli::output::OutputFormat;
use crate::cli::request::{block_on, query_server};

/// List snapshots, or the keys in a snapshot
///
/// The server does not have to be running. The status column shows the result of the last verification. To check a
/// snapshot again, run `verify`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot ls --sort-by age -o wide
  quorate etcd-snapshot ls --s3 -o json
  quorate etcd-snapshot ls --all-nodes
  quorate etcd-snapshot ls latest /registry/")]
pub(super) struct LsArgs {
    /// List the keys in this snapshot. Accepts a name, a base name, a path, `latest` or `s3://BUCKET/KEY`
    #[arg(value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// List only the keys with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// List the keys at this revision, if the snapshot still contains that revision
    #[arg(long, value_name = "REVISION", requires = "snapshot")]
    rev: Option<i64>,
    #[command(flatten)]
    which: StoreSelection,
    /// Also list the local snapshots of all other servers in the cluster
    #[arg(long, conflicts_with = "snapshot")]
    all_nodes: bool,
    /// Also show location, time, revision, key count and etcd version (same as -o wide)
    #[arg(long, short)]
    wide: bool,
    /// Sort order [default: oldest first]
    #[arg(long, value_enum, value_name = "FIELD")]
    sort_by: Option<SortBy>,
    /// Omit the header line
    #[arg(long)]
    no_headers: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: ListFormat,
}

/// The values of `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ListFormat {
    /// Human-readable table
    #[default]
    Table,
    /// Table with all columns
    Wide,
    /// One name per line
    Name,
    /// Stable, for scripts
    Json,
    /// Same fields as JSON
    Yaml,
}

/// An option that only applies to the list of snapshots was given together with a snapshot name.
#[derive(Debug, thiserror::Error)]
#[error("{0} applies only when listing snapshots, not keys")]
struct NotForKeys(&'static str);

diagnostic!(NotForKeys => Usage("omit either the option or the snapshot name"));

/// The JSON output. It is serialized directly instead of through `json!`, because there may be thousands of items.
#[derive(Serialize)]
struct Items<'a> {
    items: &'a [SnapshotCopy],
}

fn output_format(args: &LsArgs) -> OutputFormat {
    match args.output {
        ListFormat::Json => OutputFormat::Json,
        ListFormat::Yaml => OutputFormat::Yaml,
        ListFormat::Table | ListFormat::Wide | ListFormat::Name => OutputFormat::Table,
    }
}

pub(super) fn run(context: &SnapshotContext, args: &LsArgs) -> Result<AppExitCode, AppError> {
    if let Some(snapshot) = &args.snapshot {
        if matches!(args.output, ListFormat::Wide | ListFormat::Name) || args.wide {
            return Err(NotForKeys("-o wide or -o name").into());
        }
        return browse::list(context, snapshot, args.which, &args.prefix, args.rev, output_format(args));
    }
    let StoreListing { items, places, failed } = block_on(stores::list(&context.stores, args.which.local))?;
    let items = inventory::list_entries(items, &context.stores.dir, true);
    let here = ControlTarget::Local(context.stores.data.clone());
    print_listing(items, &places, failed, args, &here, &context.stores.owner.node)
}

/// Lists the snapshots in the directory and the bucket of the server at `target`.
pub(super) fn run_on_server(
    target: &ControlTarget,
    given: &RawOptions,
    args: &LsArgs,
) -> Result<AppExitCode, AppError> {
    if args.snapshot.is_some() {
        return Err(RemoteUsageError::Keys.into());
    }
    let body = ListSnapshotsRequest { brief: true, local: args.which.local, s3: context::cli_overrides(given) };
    let ListSnapshotsResponse { node, items, places, failure, .. } =
        query_server(target, endpoints::LIST_SNAPSHOTS, &body)?;
    let places: Vec<String> = places.iter().map(|place| escape_control(place)).collect();
    print_listing(items, &places, failure.map(AppError::from), args, target, &node)
}

/// Prints the snapshots. With `--all-nodes`, it first adds the snapshots of the other servers in the cluster of
/// `target`, whose name is `node`.
///
/// `places` names the stores that were searched, for the message about an empty list. `failed` is the error from a
/// store that could not be listed, and is returned after the other snapshots have been printed.
fn print_listing(
    entries: Vec<SnapshotEntry>,
    places: &[String],
    mut failed: Option<AppError>,
    args: &LsArgs,
    target: &ControlTarget,
    node: &str,
) -> Result<AppExitCode, AppError> {
    let server = args.all_nodes.then_some(node);
    let mut items: Vec<SnapshotCopy> = entries.into_iter().map(|entry| SnapshotCopy::new(entry, server)).collect();

    if args.all_nodes {
        let answers = block_on(other_servers::snapshots(target, other_servers::COMMAND_TIMEOUT))??;
        if let Err(incomplete) = all_nodes::merge(&mut items, answers) {
            failed.get_or_insert(incomplete.into());
        }
    }

    if let Some(by) = args.sort_by {
        ls_table::sort(&mut items, by);
    }

    if !output::print_structured(&Items { items: &items }, output_format(args))? {
        if args.sort_by.is_none() {
            items.sort_by(|left, right| (left.taken_at, &left.name).cmp(&(right.taken_at, &right.name)));
        }
        if !items.is_empty() {
            output::print_stdout(&render_table(&items, args))?;
            if args.output != ListFormat::Name && items.iter().any(|item| item.ignored.is_some()) {
                output::print_note("quorate: `latest` skips ignored snapshots. To use one, give its full name\n");
            }
        } else if failed.is_none() {
            output::print_note(&format!("quorate: there are no snapshots in {}\n", places.join(" or ")));
        }
    }

    match failed {
        Some(failure) => Err(failure),
        None => Ok(AppExitCode::Done),
    }
}

fn render_table(items: &[SnapshotCopy], args: &LsArgs) -> String {
    let columns = output::terminal_width();
    let now = clock::unix_seconds(clock::now());
    match args.output {
        ListFormat::Name => ls_table::render_names(items),
        ListFormat::Wide => ls_table::render_wide(items, !args.no_headers, columns, now),
        _ if args.wide => ls_table::render_wide(items, !args.no_headers, columns, now),
        _ => ls_table::render_short(items, !args.no_headers, columns, now),
    }
}
