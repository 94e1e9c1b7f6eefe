//! Reads and prints etcd keys in one notation, so that a key can be pasted from one command into another.

use std::convert::Infallible;
use std::str::FromStr;

pub(super) use quorate_snapshot::display::shortened_key;
use quorate_snapshot::display::{escape_key, parse_key_argument};
use serde_json::{Value, json};

/// A key or a prefix on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyArgument(Vec<u8>);

impl FromStr for KeyArgument {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(parse_key_argument(text)))
    }
}

impl KeyArgument {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the key as it would be typed.
    pub(super) fn to_text(&self) -> String {
        escape_key(&self.0)
    }
}

/// Returns a key for JSON output, in hexadecimal unless it is valid UTF-8.
pub(super) fn key_item(key: &[u8]) -> Value {
    std::str::from_utf8(key).map_or_else(|_| json!({ "key_hex": hex::encode(key) }), |key| json!({ "key": key }))
}
