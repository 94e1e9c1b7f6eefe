//! Stores this server's step in the last rolling operation in `server/db/rolling.json`, so that it survives a restart.

use std::io;
use std::path::PathBuf;

use quorate_api::maintenance::DefragResult;
use quorate_api::rolling::{RollingOperation, RollingStep};
use quorate_base::datadir::DataDir;
use quorate_base::durable::{PRIVATE_FILE_MODE, WriteError};
use quorate_base::error::{ErrorReport, diagnostic};
use quorate_base::text::json_file;
use quorate_base::{durable, host, shell};
use quorate_plan::rolling::StepState;
use serde::{Deserialize, Serialize};

const VERSION: u32 = 1;

/// A rolling operation, and the state of this server's step in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StepRecord {
    pub(super) version: u32,
    pub(super) operation: RollingOperation,
    pub(super) state: StepState,
    /// The ID of the launcher run that started the step.
    #[serde(default)]
    pub(super) begun_by: Option<String>,
    /// The result of the step, if it was a defragmentation.
    pub(super) defragmented: Option<DefragResult>,
    pub(super) failure: Option<ErrorReport>,
}

/// The step record exists, but cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}, which records this server's step in a rolling operation", path.display())]
pub(super) struct StepUnreadable {
    path: PathBuf,
    source: io::Error,
}

diagnostic! { StepUnreadable {
    Self { path, .. } => ReadFailed(
        "if no rolling operation is in progress, it is safe to delete the file: rm {}", shell::quote_path(path)
    ),
}}

impl StepRecord {
    /// Creates a pending step.
    pub(super) const fn new(operation: RollingOperation) -> Self {
        Self {
            version: VERSION,
            operation,
            state: StepState::Pending,
            begun_by: None,
            defragmented: None,
            failure: None,
        }
    }

    pub(super) fn read(data: &DataDir) -> Result<Option<Self>, StepUnreadable> {
        let path = data.rolling();
        host::read_versioned(&path, VERSION).map_err(|source| StepUnreadable { path, source })
    }

    pub(super) fn write(&self, data: &DataDir) -> Result<(), WriteError> {
        durable::write_file(&data.rolling(), &json_file(self), PRIVATE_FILE_MODE)
    }

    /// Converts the record to its representation in the control API.
    pub(super) fn into_rolling_step(self, node: &str) -> RollingStep {
        let Self { state, defragmented, failure, .. } = self;
        RollingStep { node: node.to_owned(), state: Some(state), defragmented, failure }
    }
}
