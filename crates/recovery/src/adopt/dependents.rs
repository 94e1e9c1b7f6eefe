//! Asks systemd which units stop together with the previous service.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The reverse dependencies along which systemd propagates a stop (systemd.unit(5), "Mapping of unit properties to
/// their inverses").
const PROPERTIES: &str = "--property=RequiredBy,RequisiteOf,BoundBy,ConsistsOf";

/// Returns the loaded units that stop with the service `unit`, or none if systemd cannot be asked.
pub(super) async fn of_service(unit: &str) -> Vec<String> {
    let mut command = Command::new("systemctl");
    command.args(["show", "--value", PROPERTIES, "--", &format!("{unit}.service")]);
    command.stdin(Stdio::null()).kill_on_drop(true);

    let Ok(Ok(output)) = tokio::time::timeout(QUERY_TIMEOUT, command.output()).await else { return Vec::new() };

    let mut units: Vec<String> =
        String::from_utf8_lossy(&output.stdout).split_whitespace().map(str::to_owned).collect();
    units.sort();
    units.dedup();
    units
}
