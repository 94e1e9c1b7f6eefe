//! Warns that a command only sees one side of a cluster that has split.

use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_base::error::{ErrorCode, with_given_flags};
use quorate_base::text::escape_control;

use crate::cli::etcd_snapshot::sentences::format_warning;
use crate::cli::output;
use crate::cli::request::block_on;

/// A server that takes longer is left to the command itself, which reports why.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints a warning if the server at `target` reports `cluster-conflict`. It prints nothing if no server is running.
pub(super) fn print(target: &ControlTarget) {
    let Ok(Ok(status)) = block_on(target.get(endpoints::OWN_STATUS, STATUS_TIMEOUT)) else { return };
    let Some(split) = status.problems.iter().find(|problem| problem.code == ErrorCode::ClusterConflict) else { return };

    let warning = format!(
        "{} (code: {}). This command only applies to this server's side",
        escape_control(&split.message),
        split.code
    );
    let next =
        output::format_next_step(&with_given_flags("choose a side first, as the status describes: quorate status"), 2);
    output::print_stderr(&(format_warning(&warning) + &next));
}
