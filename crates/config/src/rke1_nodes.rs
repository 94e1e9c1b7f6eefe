//! Reads the `nodes` list in RKE1's `cluster.yml`. The nodes with the role `etcd` are the servers of the cluster.

use std::net::IpAddr;

use quorate_base::host::HostFacts;

use crate::server_url::{ServerUrl, is_label};
use crate::yaml::{YamlNode, YamlValue};

/// A node in `cluster.yml` that has the role `etcd`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rke1Node {
    /// The node's `internal_address` if it has one, and otherwise its `address`.
    pub(super) address: String,
    /// The node's `hostname_override`, if it is set.
    pub(super) name: Option<String>,
}

impl Rke1Node {
    /// Returns the first label of the node's name in lowercase, if it is valid as a quorate node name.
    pub(super) fn label(&self) -> Option<String> {
        let name = self.name.as_ref().filter(|name| name.parse::<IpAddr>().is_err())?;
        name.split('.').next().map(str::to_lowercase).filter(|label| is_label(label))
    }
}

/// Returns the etcd nodes in the value of the `nodes` key. Malformed entries are skipped.
pub(super) fn read(nodes: &YamlNode) -> Vec<Rke1Node> {
    let YamlValue::List(nodes) = &nodes.value else { return Vec::new() };
    nodes.iter().filter_map(parse_etcd_node).collect()
}

fn parse_etcd_node(node: &YamlNode) -> Option<Rke1Node> {
    let YamlValue::Map(entries) = &node.value else { return None };
    let find = |name: &str| {
        entries.iter().find(|(key, _)| key.value == YamlValue::Text(name.to_owned())).map(|(_, value)| &value.value)
    };
    let text = |name: &str| match find(name) {
        Some(YamlValue::Text(text)) => Some(text.trim().to_owned()).filter(|text| !text.is_empty()),
        _ => None,
    };

    let is_etcd = match find("role") {
        Some(YamlValue::List(roles)) => roles.iter().any(|role| role.value == YamlValue::Text("etcd".into())),
        _ => text("role").is_some_and(|roles| roles.split(',').any(|role| role.trim() == "etcd")),
    };
    if !is_etcd {
        return None;
    }

    let address = text("internal_address").or_else(|| text("address"))?;
    Some(Rke1Node { address, name: text("hostname_override") })
}

/// Returns the control API URLs of the nodes. Returns no URLs for a single node, because it runs as a standalone
/// server.
pub(super) fn servers(nodes: &[Rke1Node], port: u16) -> Vec<ServerUrl> {
    let url = |node: &Rke1Node| {
        let host = if node.address.contains(':') { format!("[{}]", node.address) } else { node.address.clone() };
        format!("https://{host}:{port}").parse().ok()
    };
    if nodes.len() < 2 { Vec::new() } else { nodes.iter().filter_map(url).collect() }
}

/// Finds the node that represents this host. A node's address may be an IP address or a host name.
pub(super) fn own_node<'a>(nodes: &'a [Rke1Node], host: &HostFacts) -> Option<&'a Rke1Node> {
    let first_label = |name: &str| name.split('.').next().unwrap_or_default().to_lowercase();
    nodes.iter().find(|node| match node.address.parse::<IpAddr>() {
        Ok(address) => host.has_address(address),
        Err(_) => first_label(&node.address) == first_label(&host.hostname),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml;

    #[test]
    fn nodes_with_the_role_etcd_are_servers() {
        let text = "nodes:\n\
            - {address: 10.0.0.1, internal_address: 172.16.0.1, role: [controlplane, etcd], hostname_override: one}\n\
            - {address: 10.0.0.2, internal_address: \"\", role: [etcd]}\n\
            - {address: 10.0.0.3, role: [worker]}\n\
            - nonsense\n";
        let entries = yaml::read(text).unwrap();
        let nodes = read(&entries[0].1);
        assert_eq!(nodes.len(), 2);
        let urls: Vec<String> = servers(&nodes, 9345).iter().map(ToString::to_string).collect();
        assert_eq!(urls, ["https://172.16.0.1:9345", "https://10.0.0.2:9345"]);
        assert_eq!(servers(&nodes[..1], 9345), []);
        let host = |address: &str| HostFacts {
            hostname: "h".into(),
            addresses: vec![address.parse().unwrap()],
            default_address: None,
            rke1_snapshots: None,
        };
        let own_name = |nodes: &[Rke1Node], host: &HostFacts| own_node(nodes, host).and_then(Rke1Node::label);
        assert_eq!(own_name(&nodes, &host("172.16.0.1")).as_deref(), Some("one"));
        assert_eq!(own_name(&nodes, &host("10.0.0.2")), None);
    }
}
