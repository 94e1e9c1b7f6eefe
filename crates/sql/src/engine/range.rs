//! Evaluates a range request against the index: selects, filters, sorts, limits and counts its keys. The semantics
//! follow `executeRange` in etcd's `server/etcdserver/txn/txn.go`.

use bytes::Bytes;

use super::error::EngineError;
use super::key_index::{KeyIndex, KeyVersion, PartialCount};
use super::key_range::KeyRange;
use crate::api::proto::range_request::{SortOrder, SortTarget};
use crate::api::proto::{KeyValue, RangeRequest, RangeResponse, ResponseHeader};

/// The keys that a range request selects at one revision, without their values. It can be built in steps, so that a
/// long scan does not hold the index lock throughout.
#[derive(Debug, Default)]
pub struct RangeSelection {
    pub entries: Vec<(Bytes, KeyVersion)>,
    /// The number of keys in the whole range, regardless of the filters and the limit.
    pub count: i64,
    /// The key after which the next step resumes, if the scan is unfinished.
    next: Option<Bytes>,
    /// Whether the limit cut off any entries. It is `None` until the entries are sorted.
    more: Option<bool>,
}

/// Checks that the revision `asked` is neither compacted nor in the future. 0 means the newest revision. A negative
/// revision is compared with the compact revision like any other, as in etcd's `checkRange` for transactions.
pub(super) fn check_revision(asked: i64, newest: i64, compacted: i64) -> Result<(), EngineError> {
    match asked {
        0 => Ok(()),
        asked if asked > newest => Err(EngineError::FutureRevision),
        asked if asked < compacted => Err(EngineError::Compacted),
        _ => Ok(()),
    }
}

/// Returns the effective sort order and target. No order means ascending order.
fn sort_order_and_target(request: &RangeRequest) -> (SortOrder, SortTarget) {
    let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
    let order = SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None);
    match (order, target) {
        (SortOrder::None, _) => (SortOrder::Ascend, target),
        given => given,
    }
}

/// Checks whether a request asks for no order, or for the order of the keys.
#[must_use]
pub fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_order == SortOrder::None as i32
        || sort_order_and_target(request) == (SortOrder::Ascend, SortTarget::Key)
}

/// Checks whether a request selects keys by their revisions.
#[must_use]
pub fn is_filtered(request: &RangeRequest) -> bool {
    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    filters.iter().any(|filter| *filter != 0)
}

fn matches_filters(request: &RangeRequest, version: &KeyVersion) -> bool {
    let is_within = |value: i64, least: i64, most: i64| (least == 0 || value >= least) && (most == 0 || value <= most);
    is_within(version.revision, request.min_mod_revision, request.max_mod_revision)
        && is_within(version.created, request.min_create_revision, request.max_create_revision)
}

/// Returns the request's limit on entries, or `None` if it has none.
pub(super) fn limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

impl RangeSelection {
    /// Scans the whole range at once.
    #[must_use]
    pub fn of(index: &KeyIndex, request: &RangeRequest, revision: i64) -> Self {
        let mut selection = Self::default();
        while selection.step(index, request, revision, usize::MAX) {}
        selection
    }

    /// Scans up to `most` more keys, or `most` blocks once the remaining keys only need counting. Returns whether the
    /// scan must continue.
    pub fn step(&mut self, index: &KeyIndex, request: &RangeRequest, revision: i64, most: usize) -> bool {
        let range = KeyRange::of(&request.key, &request.range_end);
        // Without a sort order or filters, the keys beyond the limit only need to be counted.
        let is_cut = request.sort_order == SortOrder::None as i32 && !is_filtered(request);
        let kept = match limit(request) {
            _ if request.count_only => 0,
            Some(limit) if is_cut => limit.saturating_add(1),
            _ => usize::MAX,
        };

        let after = self.next.take();
        if self.entries.len() < kept {
            self.next = index.visit(&range, after.as_deref(), revision, most, |key, version| {
                self.count += 1;
                if matches_filters(request, version) {
                    self.entries.push((key.clone(), *version));
                }
                self.entries.len() < kept
            });
        } else {
            let PartialCount { count, next } = index.count(&range, after.as_deref(), revision, most);
            self.count += i64::try_from(count).unwrap_or(i64::MAX);
            self.next = next;
        }
        self.next.is_some()
    }

    /// Returns the bytes of keys and values that the response needs. It sorts and limits the entries first, unless they
    /// are sorted by value, so that only the necessary values are read.
    pub fn prepare_and_measure(&mut self, request: &RangeRequest) -> u64 {
        if !sorts_by_value(request) {
            self.finish(request);
        }
        let with_values = needs_values(request);
        let cost = |(key, version): &(Bytes, KeyVersion)| {
            key.len() as u64 + if with_values { u64::from(version.size) } else { 0 }
        };
        self.entries.iter().map(cost).sum()
    }

    /// Sorts the entries and applies the limit, unless that was already done. Returns whether the limit cut off any
    /// entries.
    pub fn finish(&mut self, request: &RangeRequest) -> bool {
        if let Some(more) = self.more {
            return more;
        }
        let (order, target) = sort_order_and_target(request);
        let by: Option<fn(&KeyVersion) -> i64> = match target {
            SortTarget::Version => Some(|version| version.changes),
            SortTarget::Create => Some(|version| version.created),
            SortTarget::Mod => Some(|version| version.revision),
            SortTarget::Key | SortTarget::Value => None,
        };
        if let Some(by) = by {
            self.entries.sort_by_key(|(_, version)| by(version));
        }
        if order == SortOrder::Descend {
            self.entries.reverse();
        }
        *self.more.insert(truncate_to_limit(&mut self.entries, request))
    }
}

/// Applies the request's limit to `all`. Returns whether any entries were removed.
fn truncate_to_limit<T>(all: &mut Vec<T>, request: &RangeRequest) -> bool {
    match limit(request) {
        Some(limit) if all.len() > limit => {
            all.truncate(limit);
            true
        }
        _ => false,
    }
}

/// Checks whether the request sorts by value, in which case the values must be read before the limit is applied.
#[must_use]
pub fn sorts_by_value(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Value as i32
}

/// Checks whether values must be read to serve the request.
#[must_use]
pub fn needs_values(request: &RangeRequest) -> bool {
    !request.count_only && (!request.keys_only || sorts_by_value(request))
}

/// Builds the response for a selection. `value` is called to get each value that is needed.
pub fn respond(
    request: &RangeRequest,
    mut selection: RangeSelection,
    newest: i64,
    value: &mut dyn FnMut(&KeyVersion) -> Result<Bytes, EngineError>,
) -> Result<RangeResponse, EngineError> {
    let is_by_value = sorts_by_value(request) && !request.count_only;
    let mut more = !is_by_value && selection.finish(request);

    let mut kvs = Vec::with_capacity(selection.entries.len());
    for (key, version) in selection.entries {
        let value = if request.keys_only && !is_by_value { Bytes::new() } else { value(&version)? };
        kvs.push(key_value(key, &version, value));
    }

    if is_by_value {
        kvs.sort_by(|one, other| one.value.cmp(&other.value));
        if sort_order_and_target(request).0 == SortOrder::Descend {
            kvs.reverse();
        }
        more = truncate_to_limit(&mut kvs, request);
        if request.keys_only {
            for pair in &mut kvs {
                pair.value = Bytes::new();
            }
        }
    }

    let header = Some(ResponseHeader { revision: newest, ..ResponseHeader::default() });
    Ok(RangeResponse { header, kvs, more, count: selection.count })
}

/// Builds the API's key-value message for a version of a key.
#[must_use]
pub fn key_value(key: Bytes, version: &KeyVersion, value: Bytes) -> KeyValue {
    KeyValue {
        key,
        create_revision: version.created,
        mod_revision: version.revision,
        version: version.changes,
        value,
        lease: version.lease,
    }
}
