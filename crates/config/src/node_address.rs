//! Chooses the server's address if `node-ip` is not set.
//!
//! Clients and other members know a server by its address, so it keeps that address for as long as the host has it. For
//! a server that is new or has lost its address, RKE1's `cluster.yml` or else the default route decides.

use std::net::IpAddr;

use quorate_base::datadir::DataDir;
use quorate_base::host::{self, HostFacts};
use quorate_plan::cluster_record::ClusterRecord;

use crate::server_url::ServerUrl;

/// Returns the address at which this server has last served, unless that is a loopback address.
pub(crate) fn recorded(data: &DataDir) -> Option<IpAddr> {
    let stored = || String::from_utf8(host::read_small(&data.address()).ok()?).ok()?.trim().parse().ok();
    // Up to 0.5.0, only the peer URL has the address.
    let advertised = || {
        let record = ClusterRecord::read(&data.cluster()).ok()??;
        record.own_entry()?.peer_urls.first()?.parse::<ServerUrl>().ok()?.address()
    };
    stored().or_else(advertised).filter(|address| !address.is_loopback())
}

/// Returns the address to use, or `None` if the host is offline. `listed` is this host's address in `cluster.yml`.
pub(crate) fn choose(recorded: Option<IpAddr>, listed: Option<IpAddr>, host: &HostFacts) -> Option<IpAddr> {
    let is_usable = |address: &IpAddr| !address.is_loopback() && host.has_address(*address);
    recorded.into_iter().chain(listed).find(is_usable).or(host.default_address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_address_wins_while_the_host_has_it() {
        let [lan, vpn] = ["10.0.0.5", "100.64.0.9"].map(|text| text.parse::<IpAddr>().unwrap());
        for (recorded, addresses, default_address, expected) in [
            (Some(lan), vec![lan, vpn], Some(vpn), Some(lan)),
            (Some(lan), vec![lan], None, Some(lan)),
            (Some(lan), vec![vpn], Some(vpn), Some(vpn)),
            (Some(lan), vec![vpn], None, None),
            (None, vec![lan, vpn], Some(vpn), Some(vpn)),
        ] {
            let host = HostFacts { hostname: String::new(), addresses, default_address, rke1_snapshots: None };
            assert_eq!(choose(recorded, None, &host), expected, "{recorded:?} on {host:?}");
        }
    }

    #[test]
    fn cluster_yml_decides_only_for_a_new_server() {
        let [internal, public] = ["10.0.0.5", "192.0.2.9"].map(|text| text.parse::<IpAddr>().unwrap());
        let addresses = vec![internal, public];
        let host =
            HostFacts { hostname: String::new(), addresses, default_address: Some(public), rke1_snapshots: None };

        assert_eq!(choose(None, Some(internal), &host), Some(internal));
        assert_eq!(choose(Some(public), Some(internal), &host), Some(public));
        assert_eq!(choose(None, "127.0.0.1".parse().ok(), &host), Some(public));
    }
}
