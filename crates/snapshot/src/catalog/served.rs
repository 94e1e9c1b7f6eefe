//! Reads and updates `server/timeline.json`, in which a server remembers the timelines that it has served.
//!
//! If the file is lost, the server claims less than it could. That can make a name ambiguous, but never selects other
//! data.

use std::path::PathBuf;

use parking_lot::Mutex;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PRIVATE_FILE_MODE, WriteError};
use quorate_base::host::{self, MachineIdentity};
use quorate_base::text::json_file;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::history::moved::UnrecordedRun;
use quorate_plan::history::served::ServedTimelines;
use serde::{Deserialize, Serialize};

const FORMAT_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct ServedFile {
    version: u32,
    #[serde(flatten)]
    served: ServedTimelines,
}

/// Held from reading the file until writing it, because a running server and its restore both update it.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

fn path(data: &DataDir) -> PathBuf {
    data.server().join("timeline.json")
}

/// Returns what the server remembers, which is nothing if the file is missing or unreadable. This blocks.
#[must_use]
pub fn load(data: &DataDir) -> ServedTimelines {
    let file: Option<ServedFile> = host::read_versioned(&path(data), FORMAT_VERSION).ok().flatten();
    file.map_or_default(|file| file.served)
}

/// Applies `change`, writes the file durably if that has changed anything, and returns the result. This blocks.
pub fn update(data: &DataDir, change: impl FnOnce(&mut ServedTimelines)) -> Result<ServedTimelines, WriteError> {
    let _only = UPDATE_LOCK.lock();
    let before = load(data);
    let mut file = ServedFile { version: FORMAT_VERSION, served: before.clone() };
    change(&mut file.served);
    if file.served != before {
        durable::write_file(&path(data), &json_file(&file), PRIVATE_FILE_MODE)?;
    }
    Ok(file.served)
}

/// Notes that the previous machine is unknown, if a version before 0.6.0 may have run the data of `cluster` elsewhere.
/// Call this before etcd starts, because that overwrites the evidence. This blocks.
pub fn check_unrecorded_run(data: &DataDir, cluster: &ClusterRecord) -> Result<(), WriteError> {
    let flags = host::read_small(&data.etcd_config()).ok();
    let run = UnrecordedRun {
        has_same_path: flags.is_none_or(|all| String::from_utf8_lossy(&all).contains(&*data.etcd().to_string_lossy())),
        has_former_address: host::container_runtime().is_none()
            && cluster.own_entry().is_some_and(|own| !own.former_urls.is_empty()),
        // The record has whole seconds.
        served_ms: cluster.own_entry().and_then(|own| own.seen).map(|seen| seen.saturating_add(1).saturating_mul(1000)),
        created_ms: MachineIdentity::observe(data, None).created_ms,
    };
    if run.may_be_elsewhere() {
        update(data, |served| _ = served.machine.get_or_insert_with(MachineIdentity::unknown))?;
    }
    Ok(())
}
