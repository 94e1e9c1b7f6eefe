//! Implements `quorate etcd-snapshot history`, which lists the changes to one key.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal as _;

use quorate_base::error::{AppError, AppExitCode};
use quorate_base::text::{escape_control, format_bytes, plural};
use quorate_plan::archive::moment::to_utc;
use quorate_snapshot::archive::describe::zoned_time;
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::browse::{self, KeyEvent};
use quorate_snapshot::display::describe_value;
use quorate_snapshot::kubernetes::{self, fields};
use serde_json::{Value, json};

use super::browse::{KeyArgs, KeyItem, KeyNotFound, browse_error, open};
use super::context::{SnapshotContext, StoreSelection};
use crate::cli::key_argument::shortened_key;
use crate::cli::output;
use crate::cli::request::block_on;

// A doc comment here would replace the command's help.
#[derive(Debug, clap::Args)]
pub(super) struct HistoryArgs {
    #[command(flatten)]
    pub(super) selection: KeyArgs,
    /// Also show what has changed in a Kubernetes Secret
    #[arg(long)]
    show_values: bool,
}

/// Prints every change to one key that the snapshot contains.
pub(super) fn run(context: &SnapshotContext, args: &HistoryArgs) -> Result<AppExitCode, AppError> {
    let KeyArgs { snapshot: name, key, rev, output: format } = &args.selection;
    let key = key.bytes();
    let (snapshot, got) = open(context, name, true)?;
    let events = got.record_if_corrupt(browse::history(&snapshot, key, *rev).map_err(browse_error(&snapshot.path)))?;
    if events.is_empty() {
        return Err(KeyNotFound { snapshot: got.shown, key: shortened_key(key), revision: *rev }.into());
    }

    let is_object = kubernetes::is_in_registry(key);
    let times = if is_object { block_on(find_times(context, key, &events))? } else { BTreeMap::new() };

    let items: Vec<Value> = events.iter().map(|event| to_json(key, event, &times)).collect();
    if !output::print_structured(&json!({ "history": items }), *format)? {
        let is_hidden = kubernetes::is_secret(key) && !args.show_values;
        output::print_stdout(&to_table(key, &events, &times, is_hidden))?;
    }
    Ok(AppExitCode::Done)
}

/// The times are optional, so the history is shown without them if there is no archive.
async fn find_times(context: &SnapshotContext, key: &[u8], events: &[KeyEvent]) -> BTreeMap<i64, u64> {
    let locator = context.locator(StoreSelection { local: context.is_archiving });
    match ArchiveReader::open(&locator).await {
        Ok(mut reader) => reader.times_of(key, events).await,
        Err(_) => BTreeMap::new(),
    }
}

const fn revision_of(event: &KeyEvent) -> i64 {
    match event {
        KeyEvent::Put(value) => value.mod_revision,
        KeyEvent::Deleted(revision) => *revision,
    }
}

fn to_json(key: &[u8], event: &KeyEvent, times: &BTreeMap<i64, u64>) -> Value {
    let mut item = match event {
        KeyEvent::Put(value) => json!({ "put": KeyItem::new(key, value) }),
        KeyEvent::Deleted(revision) => json!({ "deleted": { "mod_revision": revision } }),
    };
    if let Some(ms) = times.get(&revision_of(event)) {
        item["time"] = to_utc(*ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true).into();
    }
    item
}

/// Lists the events. A Kubernetes object only shows how it differs from its previous value, unless `is_hidden` is set.
fn to_table(key: &[u8], events: &[KeyEvent], times: &BTreeMap<i64, u64>, is_hidden: bool) -> String {
    let time_column = |text: &str| if times.is_empty() { String::new() } else { format!("{text:<30}  ") };
    let mut text = format!("{:>12}  {:>8}  {:>10}  {}VALUE\n", "REVISION", "VERSION", "SIZE", time_column("TIME"));

    let mut previous: Option<Vec<String>> = None;
    for event in events {
        let revision = revision_of(event);
        let time = time_column(&times.get(&revision).map_or_default(|ms| zoned_time(*ms)));
        let KeyEvent::Put(saved) = event else {
            let _ = writeln!(text, "{revision:>12}  {:>8}  {:>10}  {time}deleted", "", "");
            previous = None;
            continue;
        };

        let value = saved.content.value().unwrap_or_default();
        let lines = fields::lines_of(key, value);
        let differences = previous.as_ref().zip(lines.as_ref()).map(|(old, new)| fields::differences(old, new));
        let cell = match &differences {
            None if lines.is_some() && saved.version == 1 => "created".to_owned(),
            None if lines.is_some() => "the oldest value in this data".to_owned(),
            None if kubernetes::object::is_encrypted(value) => describe_value(value, 0).to_line(),
            None if is_hidden => "to see the value, add --show-values".to_owned(),
            None => history_cell(value),
            Some(found) if found.is_empty() => "changed numbers, flags or order".to_owned(),
            Some(found) if is_hidden => {
                format!("{}; to see them, add --show-values", plural(found.len(), "difference"))
            }
            Some(_) => "changed".to_owned(),
        };

        let size = format_bytes(saved.length);
        let _ = writeln!(text, "{revision:>12}  {:>8}  {size:>10}  {time}{cell}", saved.version);
        for line in differences.iter().flatten().filter(|_| !is_hidden) {
            let _ = writeln!(text, "{:14}{line}", "");
        }
        previous = lines;
    }
    text
}

/// Formats a value for the last column of `history`.
fn history_cell(value: &[u8]) -> String {
    const MIN_WIDTH: usize = 42;
    /// The width of the columns before the value.
    const INDENT: usize = 36;
    if !std::io::stdout().is_terminal() {
        return output::truncate(&escape_bytes(value), MIN_WIDTH);
    }
    let width = output::terminal_width().unwrap_or(0).saturating_sub(INDENT).max(MIN_WIDTH);
    output::truncate(&describe_value(value, width * size_of::<char>()).to_line(), width)
}

/// Converts a value to text for a terminal, with control characters escaped.
fn escape_bytes(bytes: &[u8]) -> String {
    escape_control(&String::from_utf8_lossy(bytes))
}
