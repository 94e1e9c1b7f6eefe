//! Measures the fsync latency for `quorate doctor`, and gives up if the disk hangs.
//!
//! The probe runs in a child process, because a process cannot exit while one of its threads waits for a disk. The
//! child is never killed, so it removes its file once the disk responds.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_plan::check_row::CheckRow;

use crate::launcher::start::fsync_probe;

/// The hidden flag of `quorate doctor` that prints the result of [`probe`] for a data directory.
pub const PROBE_FLAG: &str = "probe-fsync";
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

type ProbeResult = Result<Duration, ErrorReport>;

/// Measures the latency in this process, and returns the result as JSON for the parent process.
#[must_use]
pub fn probe(data: &DataDir) -> String {
    let measure = || Ok::<_, AppError>(fsync_probe::fsync_p99(&data.open_storage()?)?);
    let result: ProbeResult = measure().map_err(|failure| failure.to_report());
    serde_json::json!(result).to_string()
}

async fn probe_in_child(data: &DataDir) -> io::Result<ProbeResult> {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command.arg0("quorate").args(["doctor", &format!("--{PROBE_FLAG}")]).arg(data.root()).stdin(Stdio::null());
    Ok(serde_json::from_slice(&command.output().await?.stdout)?)
}

pub(super) async fn check_fsync(data: &DataDir) -> Result<CheckRow, AppError> {
    let dir = data.storage();
    if !dir.is_dir() {
        return Ok(CheckRow::ok("fsync", "not measured, because there is no data directory yet"));
    }
    let Ok(result) = tokio::time::timeout(PROBE_TIMEOUT, probe_in_child(data)).await else {
        let what = format!("a test write to {} has not returned within {} s", dir.display(), PROBE_TIMEOUT.as_secs());
        return Ok(CheckRow::bad("fsync", what, Some("check the disk, for example with dmesg and iostat -x".into())));
    };
    let p99 = result.map_err(system_error("run the fsync probe"))??;
    let millis = p99.as_secs_f64() * 1000.0;
    Ok(if p99 > fsync_probe::SLOW_FSYNC_THRESHOLD {
        CheckRow::note(
            "fsync",
            format!("p99 latency is {millis:.1} ms; etcd recommends under 10 ms"),
            "use a faster disk. In a multi-member cluster, increase etcd-heartbeat-interval and etcd-election-timeout",
        )
    } else {
        CheckRow::ok("fsync", format!("p99 latency is {millis:.1} ms in a short test"))
    })
}
