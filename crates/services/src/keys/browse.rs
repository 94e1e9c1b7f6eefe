//! Lists keys and their history, one page at a time, from the live data or from a snapshot. The size of a response does
//! not depend on the number of keys or on the size of their values.

use std::collections::BTreeMap;

use aws_lc_rs::digest;
use etcd_client::KeyValue;
use quorate_api::keys::{
    KeyHistoryEntry, KeyHistoryRequest, KeyHistoryResponse, KeySource, KeyVersion, ListKeysRequest, ListKeysResponse,
    ListedFolder, ListedKey, LiveState,
};
use quorate_base::error::{AppError, diagnostic};
use quorate_etcd::browse::KeyAtRevision;
use quorate_etcd::client::EtcdClient;
use quorate_snapshot::browse::{KeyEvent, SnapshotValue, ValueContent};
use quorate_snapshot::browse_page;
use quorate_snapshot::display::{describe_value, escape_key, unescape_key};
use quorate_snapshot::kubernetes::fields;

use super::live::{self, LiveReadError};
use super::open_snapshot::{self, KeysUnreadable, OpenSnapshot};
use crate::keys::service::KeyService;

const PAGE_KEYS: usize = 50;
const MAX_FOLDERS: usize = 100;
/// The number of keys that one request of a search for folders reads, without their values.
const FOLDER_SEARCH_KEYS: usize = 1000;
/// etcd blocks writes while it counts the keys for a page, so the search for folders among more keys is cut short.
const MAX_RECOUNTED_KEYS: u64 = 100_000;
const FOLDER_SEARCH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);
/// The maximum number of changes in one response.
const MAX_CHANGES: usize = 20;
/// How much of a value is shown in a listing.
const MAX_PREVIEW_BYTES: usize = 80;
/// How much of a value is shown on the page of its key.
const MAX_VALUE_BYTES: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
#[error("no key was given")]
struct NoKeyGiven;

diagnostic!(NoKeyGiven => RequestRefused("choose a key from the list"));

/// Lists one page of keys. The keys of a snapshot are also compared with the live data, if etcd responds.
pub async fn list(service: &KeyService, request: ListKeysRequest) -> Result<ListKeysResponse, AppError> {
    let prefix = unescape_key(&request.prefix);
    let after = unescape_key(&request.after);
    if request.from.is_live() {
        return live::with_client(&service.context, |client| list_live(client, prefix, after)).await;
    }

    let snapshot = open_snapshot::open(&service.snapshots, &service.cache, &request.from).await?;
    let read = move |snapshot: &OpenSnapshot| {
        let is_selected = |key: &[u8]| key.starts_with(&prefix) && key > after.as_slice();
        let keep = |saved, value: &[u8]| (saved, preview(value));
        let page =
            browse_page::first_keys(&snapshot.file, is_selected, None, PAGE_KEYS, keep).map_err(KeysUnreadable)?;
        let counts = (page.has_more && after.is_empty()).then(|| browse_page::count_by_folder(&snapshot.file, &prefix));
        Ok((page, counts.transpose().map_err(KeysUnreadable)?))
    };
    let (page, counts) = snapshot.read(&service.snapshots, read).await?;

    let mut items = Vec::new();
    let mut digests = BTreeMap::new();
    for (key, (SnapshotValue { mod_revision, length, content, .. }, preview)) in page.keys {
        items.push(ListedKey { key: escape_key(&key), mod_revision, size: length, preview, live: None });
        digests.insert(key, content);
    }

    let compared = live::with_client(&service.context, |client| compare_with_live(client, digests)).await;
    for (item, state) in items.iter_mut().zip(compared.iter().flatten()) {
        item.live = Some(*state);
    }

    Ok(ListKeysResponse {
        from: snapshot.key_source(),
        recorded: snapshot.recorded(),
        warning: snapshot.warning(),
        revision: snapshot.revision,
        items,
        has_more: page.has_more,
        count: counts.as_ref().map(|counts| counts.total),
        folders: to_listed_folders(counts.unwrap_or_default().folders),
        live_failure: compared.err().map(|failure| failure.to_report()),
    })
}

fn to_listed_folders(folders: BTreeMap<Vec<u8>, u64>) -> Vec<ListedFolder> {
    let first = folders.into_iter().take(MAX_FOLDERS);
    first.map(|(prefix, count)| ListedFolder { prefix: escape_key(&prefix), count }).collect()
}

/// Finds the first folders below `prefix`. A large folder is counted by etcd and then skipped, so it is never read.
async fn live_folders(client: &EtcdClient, prefix: &[u8]) -> Result<BTreeMap<Vec<u8>, u64>, LiveReadError> {
    let mut folders = BTreeMap::<Vec<u8>, u64>::new();
    let mut after = Vec::new();
    let begun = quorate_base::clock::monotonic();
    for _ in 0..MAX_FOLDERS {
        let page = client.list_page(prefix, &after, FOLDER_SEARCH_KEYS).await?;
        for folder in page.keys.iter().filter_map(|key| browse_page::folder_of(key, prefix)) {
            *folders.entry(folder.to_vec()).or_default() += 1;
        }

        let has_more = page.count > page.keys.len() as u64;
        if !has_more {
            break;
        }

        let Some(last) = page.keys.last() else { break };
        after.clone_from(last);
        if let Some(folder) = browse_page::folder_of(last, prefix) {
            folders.insert(folder.to_vec(), client.list_page(folder, &[], 1).await?.count);
            after = after.max([folder, &[0xff; 16]].concat());
        }
        let is_slow = page.count > MAX_RECOUNTED_KEYS && begun.elapsed() > FOLDER_SEARCH_TIMEOUT;
        if folders.len() >= MAX_FOLDERS || is_slow {
            break;
        }
    }
    Ok(folders)
}

fn preview(value: &[u8]) -> String {
    describe_value(value, MAX_PREVIEW_BYTES).to_line()
}

async fn list_live(client: EtcdClient, prefix: Vec<u8>, after: Vec<u8>) -> Result<ListKeysResponse, LiveReadError> {
    // The values are read separately, because a page of large values would not fit into one response.
    let page = client.list_page(&prefix, &after, PAGE_KEYS).await?;
    let has_more = page.count > page.keys.len() as u64;
    let folders = if has_more && after.is_empty() { live_folders(&client, &prefix).await? } else { BTreeMap::new() };
    let to_item = |pair: &KeyValue| ListedKey {
        key: escape_key(pair.key()),
        mod_revision: pair.mod_revision(),
        size: pair.value().len() as u64,
        preview: preview(pair.value()),
        live: None,
    };
    Ok(ListKeysResponse {
        revision: page.revision,
        items: live::read_keys(&client, &page.keys, page.revision, to_item).await?.into_iter().flatten().collect(),
        has_more,
        folders: to_listed_folders(folders),
        count: Some(page.count),
        ..ListKeysResponse::default()
    })
}

/// Returns the live state of each key in `saved`, in the same order.
async fn compare_with_live(
    mut client: EtcdClient,
    saved: BTreeMap<Vec<u8>, ValueContent>,
) -> Result<Vec<LiveState>, LiveReadError> {
    let keys: Vec<Vec<u8>> = saved.keys().cloned().collect();
    let compare = |pair: &KeyValue| match saved.get(pair.key()) {
        Some(content) if content.is_of(pair.value()) => LiveState::Same,
        _ => LiveState::Changed,
    };
    let revision = client.revision().await?;
    let states = live::read_keys(&client, &keys, revision, compare).await?;
    Ok(states.into_iter().map(|state| state.unwrap_or(LiveState::Missing)).collect())
}

/// Describes a key's value and its most recent changes.
pub async fn history(service: &KeyService, request: KeyHistoryRequest) -> Result<KeyHistoryResponse, AppError> {
    let key = unescape_key(&request.key);
    if key.is_empty() {
        return Err(NoKeyGiven.into());
    }
    let before = request.before.unwrap_or(i64::MAX);
    let limit = request.limit.min(MAX_CHANGES);
    if request.from.is_live() {
        return live::with_client(&service.context, move |client| live_history(client, key, before, limit)).await;
    }
    let read = move |snapshot: &OpenSnapshot| {
        let page = browse_page::last_changes(&snapshot.file, &key, before, limit).map_err(KeysUnreadable)?;
        Ok(KeyHistoryResponse {
            from: snapshot.key_source(),
            revision: snapshot.revision,
            current: page.current.as_ref().map(|value| to_version(&key, value)),
            changes: page.events.iter().map(|event| to_history_entry(&key, event)).collect(),
            warning: snapshot.warning(),
        })
    };
    open_snapshot::open(&service.snapshots, &service.cache, &request.from).await?.read(&service.snapshots, read).await
}

/// Follows a live key back through its versions. etcd cannot look up the revision at which a key was deleted, so the
/// history ends where the key was last created, or where it has been compacted.
async fn live_history(
    mut client: EtcdClient,
    key: Vec<u8>,
    mut before: i64,
    limit: usize,
) -> Result<KeyHistoryResponse, LiveReadError> {
    let revision = client.revision().await?;
    let current = live::read_key(&client, &key, revision).await?.map(|pair| to_version(&key, &from_live(&pair)));
    let mut changes = Vec::new();
    while changes.len() < limit && before > 1 {
        let KeyAtRevision::Exists(pair) = client.read_at(&key, revision.min(before - 1)).await? else { break };
        before = pair.mod_revision();
        changes.push(to_history_entry(&key, &KeyEvent::Put(from_live(&pair))));
    }
    Ok(KeyHistoryResponse { from: KeySource::default(), revision, current, changes, warning: None })
}

fn from_live(pair: &KeyValue) -> SnapshotValue {
    SnapshotValue {
        create_revision: pair.create_revision(),
        mod_revision: pair.mod_revision(),
        version: pair.version(),
        lease: pair.lease(),
        length: pair.value().len() as u64,
        content: ValueContent::Value(pair.value().to_vec()),
    }
}

fn to_history_entry(key: &[u8], event: &KeyEvent) -> KeyHistoryEntry {
    match event {
        KeyEvent::Put(value) => KeyHistoryEntry { revision: value.mod_revision, put: Some(to_version(key, value)) },
        KeyEvent::Deleted(revision) => KeyHistoryEntry { revision: *revision, put: None },
    }
}

fn to_version(key: &[u8], saved: &SnapshotValue) -> KeyVersion {
    let value = saved.content.value().unwrap_or_default();

    // A part of the fields would show differences where there are none.
    let is_small = |lines: &Vec<String>| lines.iter().map(String::len).sum::<usize>() <= MAX_VALUE_BYTES;
    let fields = fields::lines_of(key, value).filter(is_small).unwrap_or_default();
    KeyVersion {
        mod_revision: saved.mod_revision,
        version: saved.version,
        has_lease: saved.lease != 0,
        size: saved.length,
        sha256: hex::encode(digest::digest(&digest::SHA256, value)),
        value: describe_value(value, MAX_VALUE_BYTES),
        fields,
    }
}
