//! Finds out whether a server has finished the work that follows its start: storing its sealed CAs in etcd, recording
//! its timeline, and saving the first base snapshot of its archive.
//!
//! It looks at the results of that work and not at the log, because a restarted server has nothing new to log.

use std::fs;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;

use quorate_base::datadir::DataDir;
use quorate_etcd::client::EtcdClient;
use quorate_pki::bootstrap::BOOTSTRAP_KEY_PREFIX;
use serde_json::Value;

use super::{DEADLINE, Node, http_get_over, network};

impl Node {
    /// Returns what this server has yet to store, or `None` if it has settled.
    pub(super) fn unsettled_work(&self) -> Option<&'static str> {
        let Some(status) = self.status_from_socket() else { return Some("status") };

        // A release before 0.4.0 keeps no record of its timeline, and reports too little.
        if ["0.1.", "0.2.", "0.3."].iter().any(|old| status["launcher"]["version"].as_str().unwrap().starts_with(old)) {
            return None;
        }

        let Some(cluster_id) = status["member"]["cluster_id"].as_str().or(status["cluster_id"].as_str()) else {
            return Some("cluster ID");
        };

        if !has_base(&status["archive"], cluster_id) {
            return Some("first base snapshot");
        }
        if !self.has_recorded_timeline(cluster_id) {
            return Some("timeline record");
        }
        // quorate stores nothing in an external etcd.
        let client_url = status["local_client_url"].as_str().unwrap();
        if status["external"].is_null() && !self.has_stored_cas(client_url, cluster_id) {
            return Some("sealed CAs");
        }
        None
    }

    /// Reads the status without starting a command, which would take much more CPU time.
    fn status_from_socket(&self) -> Option<Value> {
        // The path of a socket is limited to 107 bytes, but the path of a descriptor is always short.
        let dir = fs::File::open(self.server_dir()).ok()?;
        let path = format!("/proc/self/fd/{}/quorate.sock", dir.as_raw_fd());
        let socket = UnixStream::connect(path).ok()?;
        socket.set_read_timeout(Some(DEADLINE)).unwrap();

        let (code, body) = http_get_over(socket, "/v1/status");
        if code == 200 { serde_json::from_str(&body).ok() } else { None }
    }

    fn has_recorded_timeline(&self, cluster_id: &str) -> bool {
        let served = fs::read(self.server_dir().join("timeline.json")).unwrap_or_default();
        let served: Value = serde_json::from_slice(&served).unwrap_or_default();

        is_timeline_of(&served["current"], cluster_id) && served["pending"].as_array().is_some_and(Vec::is_empty)
    }

    /// After a restore, etcd has the record of the previous cluster until the server replaces it.
    fn has_stored_cas(&self, client_url: &str, cluster_id: &str) -> bool {
        // Connect as the launcher does, which also works if etcd has users or an adopted CA.
        let data = DataDir::new(&self.data_dir);
        let read = async || {
            let mut client = EtcdClient::connect(&data, client_url).await.ok()?;
            client.own_values_at(BOOTSTRAP_KEY_PREFIX, 0).await.ok()?
        };

        let found = network::block_on(self.host.namespace.as_deref(), read);
        let Some([record]) = found.as_ref().map(|found| &found.values[..]) else { return false };
        serde_json::from_slice::<Value>(record).is_ok_and(|record| record["cluster_id"] == cluster_id)
    }
}

/// Checks whether the local archive can restore the current timeline, or is turned off.
fn has_base(archive: &Value, cluster_id: &str) -> bool {
    let local = &archive["local"];
    let is_restorable = local["revision"].as_i64() > Some(0) && local["is_base_missing"] != true;

    archive.is_null() || (is_timeline_of(&archive["timeline"], cluster_id) && is_restorable)
}

fn is_timeline_of(timeline: &Value, cluster_id: &str) -> bool {
    timeline.as_str().is_some_and(|timeline| timeline.starts_with(cluster_id))
}
