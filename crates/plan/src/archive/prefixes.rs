//! Sums up any number of changed keys as a few prefixes.

use std::collections::BTreeMap;

/// The number of prefixes that are held in memory. Beyond that, the prefixes are shortened.
const MAX_PREFIXES: usize = 1000;
/// This many levels name the kind and the namespace of a Kubernetes object.
const MAX_LEVELS: usize = 3;

/// Counts changes by the prefix of their key.
#[derive(Clone, Debug)]
pub struct PrefixCounts {
    counts: BTreeMap<Vec<u8>, u64>,
    levels: usize,
    /// The changes whose prefix did not fit into `counts`.
    uncounted: u64,
}

/// The prefixes with the most changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixSummary {
    /// Each prefix with its number of changes, the highest first.
    pub prefixes: Vec<(Vec<u8>, u64)>,
    /// The number of changes under other prefixes.
    pub other_changes: u64,
}

/// Returns `key` up to the slash that ends one of its first `levels` parts, or all of it if it has no such slash.
fn prefix_of(key: &[u8], levels: usize) -> &[u8] {
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    slashes.take(levels).last().map_or(key, |(at, _)| &key[..=at])
}

impl Default for PrefixCounts {
    fn default() -> Self {
        Self { counts: BTreeMap::new(), levels: MAX_LEVELS, uncounted: 0 }
    }
}

impl PrefixCounts {
    pub fn add(&mut self, key: &[u8]) {
        self.shorten_to(MAX_PREFIXES - 1);
        let prefix = prefix_of(key, self.levels);
        let has_room = self.counts.len() < MAX_PREFIXES;
        match self.counts.get_mut(prefix) {
            Some(count) => *count += 1,
            None if has_room => _ = self.counts.insert(prefix.to_vec(), 1),
            None => self.uncounted += 1,
        }
    }

    fn shorten_to(&mut self, limit: usize) {
        while self.counts.len() > limit && self.levels > 1 {
            self.levels -= 1;
            for (prefix, count) in std::mem::take(&mut self.counts) {
                *self.counts.entry(prefix_of(&prefix, self.levels).to_vec()).or_default() += count;
            }
        }
    }

    /// Returns at most `limit` prefixes, which are as long as possible.
    #[must_use]
    pub fn summarize(mut self, limit: usize) -> PrefixSummary {
        self.shorten_to(limit);
        let mut prefixes: Vec<_> = self.counts.into_iter().collect();
        prefixes.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let others: u64 = prefixes.drain(limit.min(prefixes.len())..).map(|(_, count)| count).sum();
        PrefixSummary { prefixes, other_changes: others + self.uncounted }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize<K: AsRef<str>>(keys: impl IntoIterator<Item = K>, limit: usize) -> String {
        let mut counts = PrefixCounts::default();
        for key in keys {
            counts.add(key.as_ref().as_bytes());
        }
        let PrefixSummary { prefixes, other_changes } = counts.summarize(limit);
        let shown = prefixes.iter().map(|(prefix, count)| format!("{}={count}", String::from_utf8_lossy(prefix)));
        format!("{} +{other_changes}", shown.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn prefixes_are_only_shortened_to_fit_the_limit() {
        let keys = ["/a/x/1", "/a/y/1", "/a/y/2", "/b/c/d/e/f", "flag"];
        assert_eq!(summarize(keys, 4), "/a/y/=2 /a/x/=1 /b/c/d/=1 flag=1 +0");
        assert_eq!(summarize(keys, 3), "/a/=3 /b/=1 flag=1 +0");
        assert_eq!(summarize(keys, 1), "/a/=3 +2");
    }

    #[test]
    fn many_prefixes_lose_no_changes() {
        assert_eq!(summarize((0..5000).map(|number| format!("/users/{number}/name")), 3), "/users/=5000 +0");
        assert_eq!(summarize((0..5000).map(|number| format!("k{number}")), 1), "k0=1 +4999");
    }
}
