//! Waits until the bucket has the record of a restore, reset or undo. Without that record, a recovery from the bucket
//! would bring back the data that the operation has replaced.

use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::status::{RecordUpload, ServerStatus};
use quorate_base::clock;

use crate::cli::interrupt;
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::get_json;

const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for the server's first attempt, and returns a warning unless it has succeeded. `status` must be from after the
/// operation. This never fails, because the server is already serving the new data.
pub(super) fn wait_for_upload(target: &ControlTarget, status: &ServerStatus) -> Option<String> {
    let mut upload = status.snapshots.timeline_record?;
    interrupt::set_message("the operation is complete, but the bucket may have no record of it yet");
    let begun = clock::monotonic();
    let mut progress = ProgressDisplay::new("updating the bucket");
    while upload == RecordUpload::Pending && begun.elapsed() < UPLOAD_TIMEOUT {
        progress.set(0, 0);
        std::thread::sleep(POLL_INTERVAL);
        let status = get_json(target, endpoints::OWN_STATUS, STATUS_TIMEOUT).ok();
        upload = status.and_then(|status| status.snapshots.timeline_record).unwrap_or_default();
    }
    interrupt::set_message("");
    upload.warning().map(str::to_owned)
}
