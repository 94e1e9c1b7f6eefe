//! The options that select which keys are copied back.

use clap::builder::TypedValueParser as _;
use quorate_base::shell::quote;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_snapshot::kubernetes;

use crate::cli::key_argument::KeyArgument;

#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct KeySelection {
    /// Copy the keys with this prefix; may be repeated
    #[arg(
        long = "prefix",
        value_name = "PREFIX",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "all"
    )]
    prefixes: Vec<KeyArgument>,
    /// Copy this Kubernetes namespace and all objects in it except Events; may be repeated
    #[arg(long = "namespace", value_name = "NAME", conflicts_with = "all", value_parser = parse_namespace_name)]
    pub(super) namespaces: Vec<String>,
    /// Copy all keys in the snapshot
    #[arg(long)]
    pub(super) all: bool,
    /// Skip the keys with this prefix; may be repeated
    #[arg(long = "exclude", value_name = "PREFIX", value_parser = clap::builder::NonEmptyStringValueParser::new().try_map(|text| text.parse::<KeyArgument>()))]
    pub(super) excluded: Vec<KeyArgument>,
}

pub(super) fn parse_namespace_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim().to_ascii_lowercase();
    let is_valid =
        (1..=63).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_valid { Ok(name) } else { Err("must be 1 to 63 letters, digits or hyphens") }
}

pub(super) fn texts(keys: &[KeyArgument]) -> Vec<String> {
    keys.iter().map(KeyArgument::to_text).collect()
}

fn find_matching_prefix<'p>(prefixes: &'p [KeyArgument], key: &[u8]) -> Option<&'p KeyArgument> {
    prefixes.iter().find(|prefix| key.starts_with(prefix.bytes()))
}

impl KeySelection {
    /// Selects the keys with `prefix`, which may be empty.
    pub(super) fn of_prefix(prefix: &[u8]) -> Self {
        Self { prefixes: vec![prefix.into()], all: prefix.is_empty(), ..Self::default() }
    }

    pub(super) fn of_namespace(name: &str) -> Self {
        Self { namespaces: vec![name.to_owned()], ..Self::default() }
    }

    pub(super) fn prefixes(&self) -> &[KeyArgument] {
        // The default value, a single empty string, means that no prefix was given.
        if self.prefixes == [KeyArgument::default()] { &[] } else { &self.prefixes }
    }

    /// Checks whether the user has failed to select any keys. An empty prefix usually comes from an unset shell
    /// variable, so it does not select all keys.
    pub(super) fn is_missing(&self) -> bool {
        let is_empty = self.prefixes().is_empty() && self.namespaces.is_empty();
        !self.all && (is_empty || self.prefixes().iter().any(|prefix| prefix.bytes().is_empty()))
    }

    /// Checks whether `key` is selected. quorate's own keys are never selected.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let is_included = self.all || find_matching_prefix(self.prefixes(), key).is_some() || self.is_in_namespace(key);
        is_included && !self.excludes(key) && !key.starts_with(QUORATE_KEY_PREFIX.as_bytes())
    }

    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        find_matching_prefix(&self.excluded, key).is_some()
    }

    fn is_in_namespace(&self, key: &[u8]) -> bool {
        let is_selected = |name: &str| self.namespaces.iter().any(|selected| selected == name);
        !self.namespaces.is_empty()
            && kubernetes::namespace_of(key).is_some_and(is_selected)
            && !kubernetes::is_event(key)
    }

    /// Returns a function for the prefix that a selected key shares only with other selected keys, apart from excluded
    /// keys. Comparing one such range at a time avoids reading the unrelated keys between two ranges.
    pub(super) fn range_prefix(&self) -> impl Fn(&[u8]) -> &[u8] {
        |key| {
            let length = match find_matching_prefix(self.prefixes(), key) {
                Some(prefix) => prefix.bytes().len(),
                None if self.all => 0,
                None => key.iter().rposition(|byte| *byte == b'/').unwrap_or(0),
            };
            &key[..length]
        }
    }

    /// Splits the selection into one selection for each prefix and namespace.
    pub(super) fn parts(&self) -> Vec<Self> {
        let base = Self { excluded: self.excluded.clone(), ..Self::default() };
        let prefixes = self.prefixes().iter().map(|prefix| Self { prefixes: vec![prefix.clone()], ..base.clone() });
        let namespaces = self.namespaces.iter().map(|name| Self { namespaces: vec![name.clone()], ..base.clone() });
        prefixes.chain(namespaces).chain(self.all.then(|| self.clone())).collect()
    }

    /// Returns this selection as command-line options, quoted for a shell.
    pub(super) fn to_shell_options(&self) -> String {
        let mut words = Vec::from_iter(self.all.then(|| "--all".to_owned()));
        for (flag, values) in [
            ("prefix", texts(self.prefixes())),
            ("namespace", self.namespaces.clone()),
            ("exclude", texts(&self.excluded)),
        ] {
            words.extend(values.iter().map(|value| quote(&format!("--{flag}={value}"))));
        }
        words.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_and_namespaces_add_up_and_exclusions_win() {
        let selection = KeySelection {
            prefixes: vec!["/a/".parse().unwrap(), "/q".parse().unwrap()],
            namespaces: vec![parse_namespace_name(" Shop").unwrap()],
            excluded: vec!["/a/tmp/".parse().unwrap(), "/registry/secrets/".parse().unwrap()],
            all: false,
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
        assert!(parse_namespace_name("a/b").is_err() && parse_namespace_name("").is_err());
    }
}
