//! Types for `GET /v1/diagnostics`, which adds to a server's status what `quorate doctor --report` needs. The response
//! never contains a secret, a key name or a value.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The response to `GET /v1/diagnostics`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerDiagnostics {
    /// The options that are set. Any value that could be private is masked.
    pub settings: BTreeMap<String, Vec<String>>,
    /// Facts about the machine, such as its kernel, its memory and its load.
    pub host: BTreeMap<String, String>,
    /// The lines of etcd's metrics about its disk, its peers, Raft and the size of its data.
    pub metrics: Vec<String>,
}
