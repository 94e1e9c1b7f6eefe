//! The events of the log: informational lines that programs and tests wait for have a stable name in the field `event`.
//!
//! Messages may be reworded at any time; a name is never changed. Failures have the field `code` instead
//! ([`Code`](crate::error::Code)). This table is that of docs/log.md, and the names are written where the lines are logged.

/// Each event, and what it means.
pub const EVENTS: &[(&str, &str)] = &[
    ("server-starting", "quorate starts: its version, that of etcd, data directory and configuration."),
    ("new-cluster", "A new, empty cluster begins."),
    ("founders-waiting", "A server that begins a cluster with others waits; the message says for which."),
    ("founders-agreed", "All servers in `server` have agreed that this one begins the cluster."),
    ("join-waiting", "A server that joins waits; the message says for what."),
    ("join-progress", "How far the copy of the cluster's data is; `copied` and `expected` are bytes."),
    (
        "rejoin-waiting",
        "Before etcd is started: the data here is outdated, and no quorum of the other servers answers yet.",
    ),
    (
        "starting-again",
        "The data here is not that of the cluster any more: etcd was stopped, and the server starts again, to join.",
    ),
    (
        "writes-kept",
        "The cluster was reset without the last `writes` that this server had; the data with them is in `kept`, and never deleted automatically.",
    ),
    ("joined", "This server was added to a cluster as a learner, and copies its data."),
    ("member-added", "Another server joins: it was added as a learner."),
    ("member-replaced", "The earlier member of a server that joins again was removed."),
    ("learner-removed", "A learner that made no progress for 5 minutes was removed, so that others can join."),
    (
        "timing-changed",
        "Others vote, and etcd was restarted with the settings of a cluster: its timing, or for founders the checks of new members.",
    ),
    ("token-refused", "A client of the control API tried a wrong token; `address` is its address."),
    ("dashboard-signed-in", "A browser at `address` signed in to the dashboard; `read_only` is true for the password."),
    ("data-resumed", "etcd resumes the existing data."),
    ("etcd-ready", "etcd serves clients at the address in the message; again after each restart."),
    ("etcd-exited", "etcd exited unexpectedly and is restarted; `exit` is its exit status."),
    ("etcd-removed", "etcd has ended because its member was removed from the cluster; it is not started again."),
    ("member-removed", "The member `id` of `node` was removed from the cluster."),
    ("member-promoted", "The learner `id` of `node` has the data of the cluster, and votes now."),
    ("leadership-moved", "Leadership was moved from the member `from` to `to`, on request or before a stop."),
    ("etcd-stopped", "etcd exited because quorate stopped it."),
    (
        "datastore-differs",
        "The data is in another datastore than `datastore-endpoint` names; the message has the command that moves it.",
    ),
    (
        "database-waiting",
        "The database that servers share does not answer; the start or the restore goes on when it does.",
    ),
    (
        "replacement-abandoned",
        "A reset, restore or migration on a shared database was interrupted, and other servers have written since. The database keeps its data.",
    ),
    ("copy-missing", "The local copy of a shared database is missing, and the server fetches a new one."),
    ("database-begun", "The database in `datastore-endpoint` was empty, and this server begins the cluster in it."),
    ("token-lost", "The file `server/token` was gone, and the server has a new token."),
    ("cas-recovered", "The CAs of this server were gone, and are back; `from` says who had them."),
    ("database-joined", "A new server has the certificates of the cluster in the database, and a copy of its data."),
    (
        "database-replaced",
        "After a restore on one server, the database that servers share has its data; the others take it over.",
    ),
    ("data-damaged", "etcd cannot run, because its data is damaged; it is replaced by that of the other servers."),
    (
        "restore-trying",
        "A snapshot is restored on all servers: etcd runs on the restored data, and clients are kept out.",
    ),
    ("restore-committed", "The servers have decided that the restored data stays; clients are served from it."),
    (
        "restore-discarded",
        "A restore of all servers was interrupted before any etcd was stopped; what it had prepared was removed.",
    ),
    ("restore-rolled-back", "The servers have decided that the previous data stays, and it is in place again."),
    ("etcd-killed", "etcd did not exit within the grace period and is killed."),
    ("second-signal", "A second signal was received, and etcd is killed."),
    ("etcd-binary-replaced", "The etcd binary was replaced; the checked one is used until quorate restarts."),
    ("etcd-lines-dropped", "etcd logged too many lines; `dropped` of them were dropped."),
    ("orphan-found", "An etcd left by an earlier quorate is still running and is stopped first."),
    ("orphan-killed", "That etcd did not exit within the grace period and is killed."),
    ("stopping", "A signal was received, and the server stops."),
    ("stopped", "The server has stopped in order."),
    ("process-reaped", "As PID 1: an orphaned process was reaped (debug)."),
    ("reload-ended", "A reload of the configuration has ended; the message has the result."),
    ("setting-changed", "A reload changed the setting `key`."),
    ("setting-pending", "A reload found a change of the setting `key`, which takes effect at the next restart."),
    ("server-ignored", "The option `server` is ignored: this server has its own data."),
    ("access-closed", "The permissions of `path` were too open, and were fixed."),
    ("owner-changed", "The owner of `path` was changed to the user that etcd runs as."),
    ("disk-slow", "Fsync on the disk of the data takes longer than etcd recommends."),
    ("data-behind-link", "`path`, a part of the data directory, is a symbolic link."),
    ("data-in-memory", "The data directory is on a tmpfs."),
    ("first-start-interrupted", "The data directory is that of a first start that was interrupted."),
    (
        "data-retired",
        "Data that is not that of the cluster any more was moved to `to`; the server joins again as a new member.",
    ),
    (
        "data-set-aside",
        "Old data was moved to `to`, before a new cluster or in favour of a new copy of a shared database.",
    ),
    ("peer-url-changed", "This server's address has changed, and its peer URL is updated."),
    (
        "client-certificate-renewed",
        "The certificate of `program` in `client-certificates` was made or renewed, in `dir`; `why` is the reason.",
    ),
    ("certificate-renewed", "`certificate` was renewed; `why` is the reason."),
    ("ca-replaced", "The CA files changed, and etcd is restarted to trust them."),
    ("token-file-awaited", "The start waits for the token file `file`, for up to `limit_s` seconds."),
    ("token-outdated", "The configured token was replaced on this server since, and the present one is used."),
    ("token-weak", "The token has a password that is easy to guess; `bits` is the binary logarithm of the tries."),
    (
        "bootstrap-stored",
        "The CAs were stored in etcd, sealed with the token, as `seal`; `generation` counts the rotations of the token.",
    ),
    ("bootstrap-cleaned", "Other keys below `/quorate/bootstrap/` were removed from etcd."),
    ("token-rotated", "The token was rotated on this server, or an interrupted rotation was finished."),
    (
        "token-rotation-undone",
        "A rotation of the token was interrupted before it was stored in etcd; the token is unchanged.",
    ),
    ("token-learned", "The token was rotated on another server, and this one has the new token now."),
    ("snapshot-scheduled", "When the next scheduled snapshot is due."),
    ("rolling-backups", "The rolling backups of RKE1's `cluster.yml` begin, with `creation` and `retention`."),
    ("snapshot-due", "A scheduled snapshot is taken now."),
    ("operation-queued", "A snapshot or another operation waits for the present one, `busy` (debug)."),
    ("snapshot-saved", "The snapshot `name` was saved and verified."),
    ("snapshot-with-alarms", "A snapshot is taken while etcd has raised `alarms`."),
    ("snapshot-streamed", "The direct copy failed, and the snapshot stream of etcd is used."),
    ("node-renamed", "Snapshots of this server under an earlier `node-name` count for retention."),
    ("foreign-snapshots", "Snapshots of this `node-name`, but of other data, are ignored by retention."),
    ("snapshot-marked-corrupt", "A command or the server found the snapshot at `location` corrupt, and recorded that."),
    ("snapshot-deleted", "Retention deleted the snapshot `name`."),
    ("snapshot-uploaded", "The snapshot `name` is in object storage, verified."),
    (
        "slot-uploaded-already",
        "The snapshot `name` is not uploaded: object storage has one of the same slot, at `url`, usually of another server.",
    ),
    ("drill-due", "A scheduled restore drill begins."),
    ("drill-passed", "A restore drill passed."),
    (
        "rolling-ordered",
        "An operation on all servers begins, one after the other; `operation` is its ID and `act` what each does.",
    ),
    ("rolling-step-done", "This server has done its part in such an operation."),
    ("maintenance-mode", "The maintenance mode of the cluster was turned on, `until` a time, or off."),
    ("defragment-due", "The database is near its quota, most of it is free, and it is defragmented."),
    ("defragmented", "The database was defragmented."),
    ("alarm-cleared", "The alarm NOSPACE was disarmed, and etcd accepts writes again."),
    ("reset-discarded", "An interrupted reset or restore had not changed anything; its files were removed."),
    ("reset-finished", "An interrupted reset or restore was finished: its data was in place and verified."),
    ("reset-undone", "An interrupted reset or restore was rolled back: the previous data is in place again."),
    ("reset-not-begun", "An interrupted reset or restore had not swapped the data."),
    ("reset-checking", "A dry run or an undo verifies a snapshot or data, before anything is changed."),
    ("old-data-removed", "Retired data was deleted according to `etcd-old-retention`."),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    fn events_in(dir: &Path, found: &mut BTreeSet<String>) {
        for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                events_in(&path, found);
            } else if !path.ends_with("logging/events.rs") {
                let text = std::fs::read_to_string(&path).unwrap_or_default();
                found.extend(
                    text.split("event = \"").skip(1).filter_map(|rest| rest.split('"').next()).map(str::to_owned),
                );
            }
        }
    }

    #[test]
    fn every_event_is_in_the_table_and_logged_somewhere() {
        let mut logged = BTreeSet::new();
        events_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut logged);
        assert_eq!(logged, EVENTS.iter().map(|(name, _)| (*name).to_owned()).collect());
        assert_eq!(logged.len(), EVENTS.len(), "an event is listed twice");
    }

    #[test]
    fn the_page_has_the_table() {
        let page = include_str!("../../docs/log.md");
        let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| `")).collect();
        let expected: Vec<String> = EVENTS.iter().map(|(name, means)| format!("| `{name}` | {means} |")).collect();
        assert_eq!(rows, expected);
    }
}
