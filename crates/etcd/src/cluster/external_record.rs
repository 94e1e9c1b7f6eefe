//! Reads and writes `server/external`, the record of the external etcd that this server monitors.
//!
//! The file also keeps a server from starting an empty etcd next to the external one if `datastore-endpoint` is lost.

use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PRIVATE_FILE_MODE, WriteError};
use quorate_base::host;
use quorate_base::text::json_file;
use quorate_plan::external::members::ExternalMember;
use quorate_plan::external::problems::Rollback;
use serde::{Deserialize, Serialize};

const FORMAT_VERSION: u32 = 1;

/// The contents of `server/external`. Times are in Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalRecord {
    version: u32,
    /// When this server first started to monitor an external etcd.
    pub created: u64,
    /// The cluster ID in hexadecimal, or an empty string if etcd has never responded.
    pub cluster_id: String,
    /// The previous cluster ID, for a day after it changed.
    pub previous_cluster: Option<PreviousCluster>,
    /// The last time that etcd went back, until the operator acknowledges it or a day has passed.
    pub rollback: Option<Rollback>,
    /// The voters that etcd had when it last had a quorum.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<ExternalMember>,
}

/// A cluster ID that the endpoints used to have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousCluster {
    pub cluster_id: String,
    pub until: u64,
}

impl ExternalRecord {
    /// Returns the record, or `None` if it is missing or unreadable. Everything in it can be observed again.
    #[must_use]
    pub fn load(data: &DataDir) -> Option<Self> {
        host::read_versioned(&data.external(), FORMAT_VERSION).ok().flatten()
    }

    /// Creates the record of a server that starts to monitor an external etcd at the time `now`.
    #[must_use]
    pub fn new(now: u64) -> Self {
        Self { version: FORMAT_VERSION, created: now, ..Self::default() }
    }

    pub fn write(&self, data: &DataDir) -> Result<(), WriteError> {
        durable::write_if_changed(&data.external(), &json_file(self), PRIVATE_FILE_MODE).map(drop)
    }
}
