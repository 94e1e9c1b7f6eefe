//! The options that select which keys are copied back.

use clap::builder::TypedValueParser as _;
use quorate_recovery::copy_back::selection::KeySelection;

use crate::cli::key_argument::KeyArgument;

#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct SelectionFlags {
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

impl SelectionFlags {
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

    pub(super) fn selection(&self) -> KeySelection {
        let bytes = |keys: &[KeyArgument]| keys.iter().map(|key| key.bytes().to_vec()).collect();
        KeySelection {
            prefixes: if self.all { vec![Vec::new()] } else { bytes(self.prefixes()) },
            namespaces: self.namespaces.clone(),
            excluded: bytes(&self.excluded),
            ..KeySelection::default()
        }
    }
}
