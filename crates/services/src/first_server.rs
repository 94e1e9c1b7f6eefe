//! Warns if the server that has created a cluster would create another one after losing its disk.
//!
//! `cluster-init` names no server to join, so only the backups in a bucket can show a new machine that a cluster
//! exists.

use quorate_base::datadir::DataDir;
use quorate_base::error::{AdvisedAction, ErrorCode, ServiceVerb};
use quorate_config::Config;
use quorate_etcd::cluster::record_file;
use quorate_plan::etcd_advisories::SecurityWarning;

/// Returns the warning if this server has `cluster-init`, other etcd members and no bucket. This blocks.
#[must_use]
pub fn check(config: &Config, data: &DataDir, has_bucket: bool) -> Option<SecurityWarning> {
    if !config.cluster_init || !config.servers.is_empty() || has_bucket || !data.datastore()?.is_etcd() {
        return None;
    }

    // A member's URL is unknown for a moment after it has joined, and until it has been adopted.
    let record = record_file::load(data).ok()??;
    let mut urls: Vec<String> = record.other_control_urls().map(str::to_owned).collect();
    if urls.is_empty() {
        return None;
    }
    urls.push(config.control_url().to_string());
    urls.sort();

    // YAML would take the brackets around an IPv6 address for a list.
    for url in urls.iter_mut().filter(|url| url.contains('[')) {
        *url = format!("\"{url}\"");
    }

    let token = if config.token.is_some() { "" } else { ", set `token-file` to a file with the cluster's token" };
    Some(SecurityWarning {
        code: ErrorCode::ClusterInitUnsafe,
        message:
            "this server has `cluster-init` and no bucket, so it would start a new, empty cluster if it lost its disk"
                .to_owned(),
        next: format!(
            "replace `cluster-init` with `server: [{}]`{token}, and restart this server: {}",
            urls.join(", "),
            AdvisedAction::service(ServiceVerb::Restart).command
        ),
    })
}
