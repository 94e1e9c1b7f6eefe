//! Implements `quorate etcd-snapshot get`, `diff` and `ls SNAPSHOT`, which read the keys in a snapshot
//! without restoring it.

use std::fmt::Write as _;
use std::io::IsTerminal as _;

use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::text::format_bytes;
use quorate_snapshot::browse;
use quorate_snapshot::browse::{KeyDifference, SnapshotValue, ValueDetail};
pub(super) use quorate_snapshot::browse_error::browse_error;
use quorate_snapshot::display::{describe_value, escape_key, parse_key_argument};
use quorate_snapshot::file::SnapshotFile;
use serde::Serialize;

use crate::cli::etcd_snapshot::context::{DownloadedSnapshot, SnapshotContext, StoreSelection};
use crate::cli::key_argument::{KeyArgument, shortened_key};
use crate::cli::output;
use crate::cli::output::OutputFormat;

/// Selects a key in a snapshot.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot get latest /registry/config
  quorate etcd-snapshot get before-upgrade /registry/config --rev 41
  quorate etcd-snapshot history s3://backups/prod/latest /registry/config")]
pub(super) struct KeyArgs {
    /// Snapshot name, `latest`, base name, path (anything with a /), `s3://BUCKET/KEY`, or a moment such as `@-15m`
    #[arg(value_name = "SNAPSHOT")]
    pub(super) snapshot: String,
    /// Key to look up. `\xNN` stands for a byte that cannot be typed
    pub(super) key: KeyArgument,
    /// Show the key at this revision, if the snapshot still contains that revision
    #[arg(long, value_name = "REVISION")]
    pub(super) rev: Option<i64>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    pub(super) output: OutputFormat,
}

/// Show the keys that differ between two snapshots
///
/// Keys are marked with + if only B has them, - if only A has them, and ~ if their values differ. quorate's own keys
/// are omitted unless --prefix starts with /quorate/.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot diff before-upgrade latest
  quorate etcd-snapshot diff ./monday.db ./tuesday.db --prefix /registry/")]
pub(super) struct DiffArgs {
    /// Older snapshot: a name, `latest`, base name, path, `s3://BUCKET/KEY`, or a moment such as `@-15m`
    #[arg(value_name = "A")]
    first: String,
    /// Newer snapshot, in any of the same forms
    #[arg(value_name = "B")]
    second: String,
    /// Compare only the keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: KeyArgument,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The snapshot does not contain the key.
#[derive(Debug, thiserror::Error)]
#[error("{snapshot} has no key {key}{}", .revision.map_or_default(|revision| format!(" at revision {revision}")))]
pub(super) struct KeyNotFound {
    pub snapshot: String,
    pub key: String,
    pub revision: Option<i64>,
}

diagnostic!(KeyNotFound => KeyNotFound("list the snapshot's keys: quorate etcd-snapshot ls NAME-OR-PATH [PREFIX]. For \
     a deleted key, use the `history` subcommand"));

/// A key in JSON output. Keys and values that are not valid UTF-8 are encoded in hexadecimal.
#[derive(Serialize)]
pub(super) struct KeyItem {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
    value_size: u64,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: String,
}

fn text_or_hex(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(hex::encode(bytes))),
    }
}

impl KeyItem {
    pub(super) fn new(key: &[u8], value: &SnapshotValue) -> Self {
        let (text, in_hex) = text_or_hex(key);
        let (value_text, value_hex) = value.content.value().map_or((None, None), text_or_hex);
        Self {
            key: text,
            key_hex: in_hex,
            value: value_text,
            value_hex,
            value_size: value.length,
            create_revision: value.create_revision,
            mod_revision: value.mod_revision,
            version: value.version,
            lease: format!("{:x}", value.lease),
        }
    }
}

/// Opens a snapshot. The second value must be kept alive, because dropping it deletes a downloaded file.
pub(super) fn open(
    context: &SnapshotContext,
    named: &str,
    needs_history: bool,
) -> Result<(SnapshotFile, DownloadedSnapshot), AppError> {
    let got = context.fetch_with_history(StoreSelection::default(), named, needs_history)?;
    Ok((got.open()?, got))
}

/// Prints the value of one key.
pub(super) fn get(context: &SnapshotContext, args: &KeyArgs) -> Result<AppExitCode, AppError> {
    let (snapshot, got) = open(context, &args.snapshot, args.rev.is_some())?;
    let found = got
        .record_if_corrupt(browse::get(&snapshot, args.key.bytes(), args.rev).map_err(browse_error(&snapshot.path)))?;
    let missing =
        || KeyNotFound { snapshot: got.shown.clone(), key: shortened_key(args.key.bytes()), revision: args.rev };
    let value = found.ok_or_else(missing)?;
    if output::print_structured(&KeyItem::new(args.key.bytes(), &value), args.output)? {
        return Ok(AppExitCode::Done);
    }
    let bytes = value.content.value().unwrap_or_default();
    if std::io::stdout().is_terminal() {
        print_on_terminal(bytes)?;
    } else {
        // Do not escape the value, because it may be redirected to a file or written back to etcd.
        output::write_stdout(&[bytes, b"\n"].concat())?;
    }
    Ok(AppExitCode::Done)
}

/// Prints a text value with its control characters escaped, or the description of a binary value.
fn print_on_terminal(value: &[u8]) -> Result<(), AppError> {
    let description = describe_value(value, usize::MAX);
    let why = if let Some(what) = &description.binary {
        output::print_stdout(&format!("{what}, {}\n", format_bytes(value.len() as u64)))?;
        "binary values are not printed on a terminal"
    } else {
        output::print_stdout(&format!("{}\n", description.text))?;
        if !description.is_escaped {
            return Ok(());
        }
        r"control characters are shown as \xNN"
    };
    output::print_note(&format!(
        "quorate: {why}.\nTo save the exact bytes, add this to the command: | head -c -1 > value.bin\n"
    ));
    Ok(())
}

/// Prints the keys that start with `prefix` in the snapshot called `named`.
pub(super) fn list(
    context: &SnapshotContext,
    named: &str,
    which: StoreSelection,
    prefix: &str,
    revision: Option<i64>,
    format: OutputFormat,
) -> Result<AppExitCode, AppError> {
    let got = context.fetch_with_history(which, named, revision.is_some())?;
    let snapshot = got.open()?;
    let keys = got.record_if_corrupt(
        browse::list_keys(&snapshot, &parse_key_argument(prefix), revision, ValueDetail::Length)
            .map_err(browse_error(&snapshot.path)),
    )?;

    let items: Vec<KeyItem> = keys.iter().map(|(key, value)| KeyItem::new(key, value)).collect();
    if !output::print_structured(&serde_json::json!({ "keys": items }), format)? {
        let mut text = format!("{:>12}  {:>8}  {:>10}  KEY\n", "REVISION", "VERSION", "SIZE");
        for (key, value) in &keys {
            let _ = writeln!(
                text,
                "{:>12}  {:>8}  {:>10}  {}",
                value.mod_revision,
                value.version,
                format_bytes(value.length),
                escape_key(key)
            );
        }
        output::print_stdout(&text)?;
    }

    Ok(AppExitCode::Done)
}

/// Prints the keys that differ between two snapshots.
pub(super) fn diff(context: &SnapshotContext, args: &DiffArgs) -> Result<AppExitCode, AppError> {
    let keys = |named: &str| -> Result<_, AppError> {
        let (snapshot, got) = open(context, named, false)?;
        got.record_if_corrupt(
            browse::list_keys(&snapshot, args.prefix.bytes(), None, ValueDetail::Digest)
                .map_err(browse_error(&snapshot.path)),
        )
    };
    let differences =
        browse::differences(&keys(&args.first)?, &keys(&args.second)?, &String::from_utf8_lossy(args.prefix.bytes()));

    let items: Vec<serde_json::Value> = differences
        .iter()
        .map(|(key, difference)| {
            let (text, in_hex) = text_or_hex(key);
            let word = match difference {
                KeyDifference::Added => "added",
                KeyDifference::Removed => "removed",
                KeyDifference::Changed => "changed",
            };
            serde_json::json!({ "key": text, "key_hex": in_hex, "difference": word })
        })
        .collect();

    if !output::print_structured(&serde_json::json!({ "differences": items }), args.output)? {
        let mut text = String::new();
        for (key, difference) in &differences {
            let sign = match difference {
                KeyDifference::Added => '+',
                KeyDifference::Removed => '-',
                KeyDifference::Changed => '~',
            };
            let _ = writeln!(text, "{sign} {}", escape_key(key));
        }
        output::print_stdout(&text)?;
        if differences.is_empty() {
            output::print_note("quorate: both snapshots have the same keys and values\n");
        }
    }

    Ok(AppExitCode::Done)
}
