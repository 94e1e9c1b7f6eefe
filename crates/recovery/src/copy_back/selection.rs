//! Selects the keys of a repair. quorate's own keys are never selected.

use std::collections::BTreeSet;

use quorate_base::shell::quote;
use quorate_etcd::browse::range_end;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_snapshot::display::escape_key;
use quorate_snapshot::kubernetes::{self, REGISTRY_PREFIX};

use super::writer::key_successor;

#[derive(Clone, Debug, Default)]
pub struct KeySelection {
    /// An empty prefix selects all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// True if `prefixes` are whole keys.
    pub is_exact: bool,
    pub namespaces: Vec<String>,
    /// The prefixes to leave out.
    pub excluded: Vec<Vec<u8>>,
    /// The whole keys to leave out.
    pub excepted: BTreeSet<Vec<u8>>,
}

impl KeySelection {
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        Self { prefixes: vec![prefix.to_vec()], ..Self::default() }
    }

    #[must_use]
    pub fn of_namespace(name: &str) -> Self {
        Self { namespaces: vec![name.to_owned()], ..Self::default() }
    }

    fn matching_prefix(&self, key: &[u8]) -> Option<&Vec<u8>> {
        self.prefixes.iter().find(|prefix| if self.is_exact { key == *prefix } else { key.starts_with(prefix) })
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let is_in = |name: &String| kubernetes::namespace_of(key) == Some(name) && !kubernetes::is_event(key);
        let is_included = self.matching_prefix(key).is_some() || self.namespaces.iter().any(is_in);
        is_included && !self.excludes(key) && !key.starts_with(QUORATE_KEY_PREFIX.as_bytes())
    }

    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        self.excluded.iter().any(|prefix| key.starts_with(prefix)) || self.excepted.contains(key)
    }

    /// Returns the prefix that a selected key shares only with other selected keys, apart from excluded keys. Comparing
    /// one such range at a time avoids reading the unrelated keys between two ranges.
    pub(super) fn range_prefix<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let directory = || key.iter().rposition(|byte| *byte == b'/');
        &key[..self.matching_prefix(key).map(Vec::len).or_else(directory).unwrap_or(0)]
    }

    /// Returns the start and the end of a range with all selected keys.
    pub(super) fn range(&self) -> (&[u8], Vec<u8>) {
        let prefix: &[u8] = match (self.prefixes.as_slice(), self.namespaces.as_slice()) {
            ([key], []) if self.is_exact => return (key, key_successor(key)),
            ([prefix], []) => prefix,
            ([], _) => REGISTRY_PREFIX.as_bytes(),
            _ => b"",
        };
        (prefix, range_end(prefix))
    }

    /// Splits the selection into one selection for each prefix and namespace.
    pub fn parts(&self) -> impl Iterator<Item = Self> {
        let prefixes = self.prefixes.iter().map(|prefix| Self::of_prefix(prefix));
        let all = prefixes.chain(self.namespaces.iter().map(|name| Self::of_namespace(name)));
        all.map(|part| Self { excluded: self.excluded.clone(), ..part })
    }

    /// Returns this selection as options of `copy-back`, quoted for a shell.
    #[must_use]
    pub fn to_shell_options(&self) -> String {
        let option = |flag, value: &[u8]| quote(&format!("--{flag}={}", escape_key(value)));
        let prefixes =
            self.prefixes.iter().map(|one| if one.is_empty() { "--all".into() } else { option("prefix", one) });
        let namespaces = self.namespaces.iter().map(|name| option("namespace", name.as_bytes()));
        let excluded = self.excluded.iter().map(|prefix| option("exclude", prefix));
        prefixes.chain(namespaces).chain(excluded).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_and_namespaces_add_up_and_exclusions_win() {
        let selection = KeySelection {
            prefixes: vec!["/a/".into(), "/q".into()],
            namespaces: vec!["shop".into()],
            excluded: vec!["/a/tmp/".into(), "/registry/secrets/".into()],
            ..KeySelection::default()
        };
        for (key, expected) in [
            ("/a/1", true),
            ("/a/tmp/1", false),
            ("/b/1", false),
            ("/quorate/servers/1", false),
            ("/registry/namespaces/shop", true),
            ("/registry/namespaces/shop-2", false),
            ("/registry/pods/shop/web", true),
            ("/registry/events/shop/web.1", false),
            ("/registry/secrets/shop/key", false),
        ] {
            assert_eq!(selection.contains(key.as_bytes()), expected, "{key}");
        }
    }
}
