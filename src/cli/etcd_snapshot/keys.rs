//! Implements `quorate etcd-snapshot keys`, which shows which key opens which snapshots. It only reads manifests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use quorate_base::clock;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::text::{escape_control, format_ago};
use quorate_pki::backup::KeyId;
use quorate_snapshot::archive::store::ARCHIVE_DIR;
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::list_protection::appears_encrypted;
use quorate_snapshot::manage::stores::{self, StoreListing};
use quorate_snapshot::manifest::EncryptionKey;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::store::s3::store::S3Store;
use serde::Serialize;

use crate::cli::etcd_snapshot::context::{SnapshotContext, StoreSelection};
use crate::cli::output::{self, OutputFormat, TableColumn, plural, table};
use crate::cli::request::block_on;

/// The maximum number of snapshots that the text output names.
const MAX_NAMED_SNAPSHOTS: usize = 5;
const MAX_LABEL_WIDTH: usize = 28;

/// Show which keys open the encrypted snapshots
///
/// HERE shows whether this command has the private key, from a token or from --identity. A snapshot that is both on
/// this server and in S3 counts once.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot keys
  quorate etcd-snapshot keys --s3 --identity key.txt
  quorate etcd-snapshot keys -o json")]
pub(super) struct KeysArgs {
    #[command(flatten)]
    which: StoreSelection,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The kinds of keys, in the order of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum KeyKind {
    Token,
    FormerToken,
    /// A token that is not known to have preceded the current token.
    OtherToken,
    Recipient,
}

/// One key in JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct KeyItem {
    id: KeyId,
    kind: KeyKind,
    label: Option<String>,
    /// The number of snapshots that the key opens.
    snapshots: usize,
    newest: Option<String>,
    here: bool,
    #[serde(skip)]
    newest_at: Option<u64>,
}

#[derive(Debug, Default, Serialize)]
struct KeyReport {
    items: Vec<KeyItem>,
    plain_snapshots: usize,
    /// The number of segments and bases in the archive of changes that are not encrypted.
    plain_archive_files: usize,
    /// The names of the snapshots that no key here opens, newest first.
    without_key: Vec<String>,
    /// The names of encrypted snapshots whose keys are not recorded in a manifest.
    unknown_keys: Vec<String>,
}

pub(super) fn run(context: &SnapshotContext, args: &KeysArgs) -> Result<AppExitCode, AppError> {
    let StoreListing { items, failed, .. } = block_on(stores::list(&context.stores, args.which.local))?;
    // Load the keys after the listing, which reads the former keys from the stores.
    let all = items.into_iter().map(|found| found.listed).collect();
    let mut report = KeyReport::new(all, &BackupKeys::load(), &context.encryption.recipients);
    let counted = block_on(count_plain_archive_files(context, args.which.local))?;
    report.plain_archive_files = *counted.as_ref().unwrap_or(&0);
    let failed = failed.or(counted.err());
    if !output::print_structured(&report, args.output)? {
        output::print_stdout(&report.render(context.encryption.is_on()))?;
    }
    failed.map_or(Ok(AppExitCode::Done), Err)
}

/// Counts by file name alone, because an unsigned file exposes its contents as much as a signed file does.
async fn count_plain_archive_files(context: &SnapshotContext, local: bool) -> Result<usize, AppError> {
    let mut names = Vec::new();
    if context.stores.is_local(local) {
        for dir in std::fs::read_dir(context.stores.dir.join(ARCHIVE_DIR)).into_iter().flatten().flatten() {
            let files = std::fs::read_dir(dir.path()).into_iter().flatten().flatten();
            names.extend(files.map(|file| file.file_name().to_string_lossy().into_owned()));
        }
    }
    if let Some(S3Store { bucket, .. }) = context.stores.remote(local).await? {
        let objects = bucket.list(&bucket.key(&format!("{ARCHIVE_DIR}/")), false).await?;
        names.extend(objects.into_iter().map(|object| object.key));
    }
    Ok(names.iter().filter(|name| std::path::Path::new(name).extension().is_some_and(|end| end == "zst")).count())
}

impl KeyItem {
    fn new(key: &EncryptionKey, keys: &BackupKeys) -> Self {
        let kind = if keys.is_current(&key.id) {
            KeyKind::Token
        } else if keys.former.iter().any(|former| *former.id() == key.id) {
            KeyKind::FormerToken
        } else if key.is_token() {
            KeyKind::OtherToken
        } else {
            KeyKind::Recipient
        };
        let label = Some(key.label.clone()).filter(|label| !label.is_empty());
        Self {
            id: key.id.clone(),
            kind,
            label,
            snapshots: 0,
            newest: None,
            here: keys.has_key(&key.id),
            newest_at: None,
        }
    }

    fn add_snapshot(&mut self, listed: &ListedSnapshot) {
        self.snapshots += 1;
        if self.newest_at < Some(listed.created) {
            self.newest_at = Some(listed.created);
            self.newest = UNIX_EPOCH.checked_add(Duration::from_secs(listed.created)).map(clock::rfc3339);
        }
    }

    fn cells(&self, now: u64) -> Vec<String> {
        let kind = match self.kind {
            KeyKind::Token => "token",
            KeyKind::FormerToken => "former token",
            KeyKind::OtherToken => "other token",
            KeyKind::Recipient => "recipient",
        };
        let label = self.label.as_deref().map(|label| output::truncate(&escape_control(label), MAX_LABEL_WIDTH));
        vec![
            self.id.to_string(),
            label.map_or_else(|| kind.to_owned(), |label| format!("{kind} ({label})")),
            self.snapshots.to_string(),
            self.newest_at.map_or_else(|| "-".to_owned(), |at| format_ago(at, now)),
            if self.here { "yes" } else { "no" }.to_owned(),
        ]
    }
}

impl KeyReport {
    /// Describes the keys of `all`, and also the current token and the configured `recipients`.
    fn new(mut all: Vec<ListedSnapshot>, keys: &BackupKeys, recipients: &[EncryptionKey]) -> Self {
        let token = keys.token.iter().map(|token| EncryptionKey { id: token.key.id().clone(), ..Default::default() });
        let configured = token.chain(recipients.iter().cloned());
        let mut items: BTreeMap<KeyId, KeyItem> =
            configured.map(|key| (key.id.clone(), KeyItem::new(&key, keys))).collect();

        // Of the copies of a snapshot, keep one that has a manifest.
        all.sort_by_key(|listed| (listed.manifest.is_none(), std::cmp::Reverse(listed.created)));
        let mut seen = BTreeSet::new();
        all.retain(|listed| seen.insert((listed.name.clone(), listed.size)));

        let mut report = Self::default();
        for listed in all {
            let encryption = listed.manifest.as_ref().and_then(|manifest| manifest.encryption.as_ref());
            let needed = encryption.map_or(&[][..], |encryption| &encryption.keys);
            for key in needed {
                items.entry(key.id.clone()).or_insert_with(|| KeyItem::new(key, keys)).add_snapshot(&listed);
            }

            if !appears_encrypted(&listed.name, listed.is_encrypted()) {
                report.plain_snapshots += 1;
            } else if needed.is_empty() {
                report.unknown_keys.push(listed.name);
            } else if !needed.iter().any(|key| keys.has_key(&key.id)) {
                report.without_key.push(listed.name);
            }
        }

        report.items = items.into_values().collect();
        report.items.sort_by_key(|item| (item.kind, std::cmp::Reverse(item.newest_at)));
        report
    }

    fn render(&self, is_encryption_on: bool) -> String {
        let head = [
            TableColumn::left("KEY"),
            TableColumn::left("KIND"),
            TableColumn::right("SNAPSHOTS"),
            TableColumn::left("NEWEST"),
            TableColumn::left("HERE"),
        ];
        let now = clock::unix_seconds(clock::now());
        let rows: Vec<_> = self.items.iter().map(|item| item.cells(now)).collect();
        let mut text = table(&head, &rows, true, None).unwrap_or_default();

        if !is_encryption_on {
            text += "New snapshots are not encrypted here, because etcd-snapshot-encryption is off.\n";
        }
        if self.plain_snapshots > 0 {
            let verb = if self.plain_snapshots == 1 { "is" } else { "are" };
            let _ = writeln!(text, "{} {verb} not encrypted.", plural(self.plain_snapshots, "snapshot"));
        }
        if self.plain_archive_files > 0 {
            let _ =
                writeln!(text, "The archive of changes has {}.", plural(self.plain_archive_files, "unencrypted file"));
        }

        for (what, names) in
            [("No key here opens", &self.without_key), ("No manifest lists the keys of", &self.unknown_keys)]
        {
            if names.is_empty() {
                continue;
            }

            let _ = writeln!(text, "{what} {}:", plural(names.len(), "snapshot"));
            for name in names.iter().take(MAX_NAMED_SNAPSHOTS) {
                let _ = writeln!(text, "  {}", escape_control(name));
            }
            if names.len() > MAX_NAMED_SNAPSHOTS {
                let _ = writeln!(text, "  and {} more (-o json lists all)", names.len() - MAX_NAMED_SNAPSHOTS);
            }
        }

        text
    }
}
