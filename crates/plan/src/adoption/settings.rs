//! Derives the options with which quorate runs an adopted member as its previous service did, and refuses a member
//! whose addresses or trust quorate cannot reproduce.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use quorate_base::datastore_endpoint::EtcdUrl;
use serde::{Deserialize, Serialize};

use crate::adoption::flags::EtcdFlags;
use crate::adoption::{AdoptionRefusal, AdoptionWarning, USE_SNAPSHOT, WarningKind};
use crate::command::is_read_only_for_service;
use crate::membership::ListedMember;

const ETCD_DEFAULT_QUOTA: i64 = 2 << 30;
/// The port for clients with a certificate, if the usual port serves clients without one.
const SPARE_CLIENT_PORT: u16 = 2378;
const CHANGE_ETCD_FIRST: &str = "change that in etcd's configuration, restart etcd, and run this command again";

/// The flags that quorate cannot reproduce, each with the consequence.
const UNSUPPORTED_FLAGS: [(&str, &str); 5] = [
    ("wal-dir", "quorate keeps the write-ahead log beside the database"),
    ("listen-client-http-urls", "quorate serves gRPC and HTTP on the same port"),
    ("peer-cert-allowed-cn", "the other members would reject quorate's peer certificate"),
    ("peer-cert-allowed-hostname", "the other members would reject quorate's peer certificate"),
    ("client-cert-allowed-hostname", "etcd would reject quorate's client certificate"),
];
/// Like [`UNSUPPORTED_FLAGS`], for boolean flags.
const UNSUPPORTED_SWITCHES: [(&str, &str); 5] = [
    ("force-new-cluster", "a member that is given back would leave the cluster"),
    ("auto-tls", "self-signed certificates have no CA"),
    ("peer-auto-tls", "self-signed certificates have no CA"),
    ("peer-skip-client-san-verification", "quorate always checks the addresses in peer certificates"),
    ("experimental-peer-skip-client-san-verification", "quorate always checks the addresses in peer certificates"),
];
/// The unsupported flags that keep somebody out, each with what its removal allows.
const ACCESS_CONTROLS: [(&str, &str); 5] = [
    ("peer-cert-allowed-cn", OPENS_PEER_PORT),
    ("peer-cert-allowed-hostname", OPENS_PEER_PORT),
    (
        "client-cert-allowed-hostname",
        "Without that flag, every certificate from the trusted CAs can connect as a client, so enable authentication \
         first if those CAs have issued certificates to others",
    ),
    ("auto-tls", "Give the members certificates from a CA instead, or their clients' traffic is no longer encrypted"),
    ("peer-auto-tls", "Give the members certificates from a CA instead, or their traffic is no longer encrypted"),
];
const OPENS_PEER_PORT: &str = "Without that flag, every certificate from the peers' CA can reach the peer port, which \
    checks no users. That includes the clients' certificates if they have the same CA. After the last host, `quorate \
    certificate rotate-ca` gives the peers a CA of their own";
/// The flags that are not passed on in `etcd-arg`, because they have their own option or quorate decides about them.
const REPLACED_FLAGS: [&str; 7] = [
    "heartbeat-interval",
    "election-timeout",
    "quota-backend-bytes",
    "auto-compaction-retention",
    "enable-v2",
    "experimental-initial-corrupt-check",
    "strict-reconfig-check",
];

/// One value of one of quorate's options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptSetting {
    pub option: String,
    pub value: String,
}

impl KeptSetting {
    #[must_use]
    #[allow(clippy::needless_pass_by_value, reason = "most values are numbers")]
    pub fn new(option: &str, value: impl ToString) -> Self {
        Self { option: option.to_owned(), value: value.to_string() }
    }
}

/// What is known about the member, apart from its flags.
#[derive(Clone, Debug)]
pub struct MemberFacts {
    pub listed: ListedMember,
    /// The addresses of the DNS names in the member's advertised URLs.
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The subject alternative names of the member's server and peer certificates, and the addresses from which its
    /// host connects to the other members. etcd rejects a peer whose certificate lacks that address.
    pub certificate_names: Vec<String>,
    pub is_auth_enabled: bool,
    pub has_other_members: bool,
    /// The values of `node-ip` and `etcd-client-port` in quorate's configuration.
    pub configured_ip: IpAddr,
    pub configured_port: u16,
}

/// The options that keep a member as it is, and what changes nevertheless.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeptMember {
    pub settings: Vec<KeptSetting>,
    pub warnings: Vec<AdoptionWarning>,
}

/// Returns the URLs on which etcd listens for clients.
pub fn client_urls(flags: &EtcdFlags) -> Result<Vec<EtcdUrl>, AdoptionRefusal> {
    parse_urls(flags.list("listen-client-urls", "http://localhost:2379"))
}

/// Returns the URLs on which etcd listens for its peers.
pub fn peer_urls(flags: &EtcdFlags) -> Result<Vec<EtcdUrl>, AdoptionRefusal> {
    parse_urls(flags.list("listen-peer-urls", "http://localhost:2380"))
}

fn parse_urls<'a>(urls: impl Iterator<Item = &'a str>) -> Result<Vec<EtcdUrl>, AdoptionRefusal> {
    let refusal = |url| AdoptionRefusal::new(format!("etcd uses {url}, which quorate cannot serve"), CHANGE_ETCD_FIRST);
    urls.map(|url| EtcdUrl::parse(url, false).map_err(|_| refusal(url))).collect()
}

fn address_of(url: &EtcdUrl) -> Option<IpAddr> {
    if url.host == "localhost" { Some(Ipv4Addr::LOCALHOST.into()) } else { url.host.parse().ok() }
}

/// Refuses the flags that quorate cannot reproduce. This needs no request to etcd.
pub fn check_flags(flags: &EtcdFlags) -> Result<(), AdoptionRefusal> {
    let given = UNSUPPORTED_FLAGS.iter().filter(|(key, _)| flags.get(key).is_some());
    if let Some((key, why)) = given.chain(UNSUPPORTED_SWITCHES.iter().filter(|(key, _)| flags.is_on(key))).next() {
        let control = ACCESS_CONTROLS.iter().find(|(control, _)| control == key);
        let opened = control.map(|(_, opened)| format!(". {opened}")).unwrap_or_default();
        let next = format!("remove {key} from every member, with a rolling restart{opened}. Otherwise, {USE_SNAPSHOT}");
        return Err(AdoptionRefusal::new(format!("etcd runs with {key}, but {why}"), next));
    }
    if peer_urls(flags)?.iter().any(|url| url.is_tls) && flags.get("peer-trusted-ca-file").is_none() {
        let why = "etcd's peers use TLS without peer-trusted-ca-file, so their CA is unknown";
        return Err(AdoptionRefusal::new(why, CHANGE_ETCD_FIRST));
    }
    Ok(())
}

/// Refuses a data directory from which quorate's service cannot move the data.
pub fn check_data_dir(dir: &Path) -> Result<(), AdoptionRefusal> {
    if !is_read_only_for_service(dir) {
        return Ok(());
    }
    Err(AdoptionRefusal::new(
        format!("etcd's data is in {}, which is read-only for quorate's service", dir.display()),
        "stop this member, move its data to /var/lib/etcd, and start it with that data-dir. Then run this command again",
    ))
}

/// Returns the options that keep the member as it is. `is_passed_on` checks whether a flag may be set in `etcd-arg`.
pub fn keep(
    flags: &EtcdFlags,
    facts: &MemberFacts,
    is_passed_on: impl Fn(&str) -> bool,
) -> Result<KeptMember, AdoptionRefusal> {
    check_flags(flags)?;
    let mut kept = KeptMember::default();
    let node_ip = kept.keep_peer_url(flags, facts)?;
    kept.keep_client_urls(flags, facts, node_ip)?;
    kept.keep_metrics(flags)?;
    facts.certificate_names.iter().for_each(|name| kept.set("tls-san", name));
    kept.keep_limits(flags, is_passed_on);
    kept.warn_about_access(flags, facts);
    Ok(kept)
}

impl KeptMember {
    fn set(&mut self, option: &str, value: impl ToString) {
        let setting = KeptSetting::new(option, value);
        if !self.settings.contains(&setting) {
            self.settings.push(setting);
        }
    }

    fn warn(&mut self, kind: WarningKind, message: impl AsRef<str>) {
        self.warnings.push(AdoptionWarning::new(kind, message));
    }

    /// Keeps the host and port of the peer URL, and returns the address for `node-ip`.
    fn keep_peer_url(&mut self, flags: &EtcdFlags, facts: &MemberFacts) -> Result<IpAddr, AdoptionRefusal> {
        let listened = peer_urls(flags)?;
        let advertised = parse_urls(facts.listed.peer_urls.iter().map(String::as_str))?;

        let refusal = || {
            let urls: Vec<String> = listened.iter().map(ToString::to_string).collect();
            let why = format!(
                "etcd listens for peers on {} and is registered at {}, but quorate needs one address and port for both",
                urls.join(","),
                facts.listed.peer_urls.join(",")
            );
            AdoptionRefusal::new(why, format!("{CHANGE_ETCD_FIRST}. Otherwise, {USE_SNAPSHOT}"))
        };
        let [url] = advertised.as_slice() else { return Err(refusal()) };

        let is_external = |address: &IpAddr| !address.is_loopback() && !address.is_unspecified();
        let bound: Vec<IpAddr> = listened.iter().filter_map(address_of).filter(|one| !one.is_unspecified()).collect();
        let resolved = facts.addresses.get(&url.host).into_iter().flatten().copied();
        let node_ip = address_of(url)
            .or_else(|| bound.iter().copied().chain(resolved).find(is_external))
            .or_else(|| bound.first().copied())
            .unwrap_or(facts.configured_ip);

        if listened.iter().any(|one| one.port != url.port || !is_served(one, node_ip)) {
            return Err(refusal());
        }

        self.set("node-ip", node_ip);
        self.set("advertise-host", if address_of(url).is_some() { "" } else { &url.host });
        self.set("etcd-peer-port", url.port);
        Ok(node_ip)
    }

    /// Keeps the URLs that require a certificate on etcd's own port, and serves the other URLs through the relay.
    fn keep_client_urls(
        &mut self,
        flags: &EtcdFlags,
        facts: &MemberFacts,
        node_ip: IpAddr,
    ) -> Result<(), AdoptionRefusal> {
        // A CA alone makes etcd require certificates (`ServerConfig` in client/pkg/transport/listener.go).
        let has_ca = flags.get("trusted-ca-file").is_some() || flags.is_on("client-cert-auth");
        let needs_certificate = |url: &EtcdUrl| url.is_tls && has_ca;
        let (secure, open): (Vec<_>, Vec<_>) = client_urls(flags)?.into_iter().partition(needs_certificate);

        let is_open_port = |port: u16| open.iter().any(|url| url.port == port);
        let unused = [facts.configured_port].into_iter().chain((1..=SPARE_CLIENT_PORT).rev());
        let port = secure.iter().map(|url| url.port).chain(unused.filter(|port| !is_open_port(*port))).next();
        let port = port.unwrap_or(SPARE_CLIENT_PORT);

        let refusal = |url: &EtcdUrl| {
            let why = format!(
                "etcd serves clients at {url}, but quorate serves clients with a certificate only on {node_ip} and \
                 loopback, and uses port {port} for no other clients"
            );
            AdoptionRefusal::new(why, format!("move the clients of that URL. Then {CHANGE_ETCD_FIRST}"))
        };

        let advertised = parse_urls(facts.listed.client_urls.iter().map(String::as_str))?;
        let leads_elsewhere = |url: &&EtcdUrl| match address_of(url) {
            Some(_) => !is_served(url, node_ip),
            None => facts
                .addresses
                .get(&url.host)
                .is_some_and(|all| !all.contains(&node_ip) && all.iter().any(|address| !address.is_loopback())),
        };

        let lost = (secure.iter().find(|url| url.port != port || !is_served(url, node_ip)))
            .or_else(|| open.iter().find(|url| url.port == port))
            .or_else(|| advertised.iter().filter(|url| needs_certificate(url)).find(leads_elsewhere));
        if let Some(url) = lost {
            return Err(refusal(url));
        }

        if secure.iter().filter_map(address_of).any(|address| address.is_unspecified()) {
            let message = format!("etcd will accept clients on {node_ip} and loopback, instead of on every address");
            self.warn(WarningKind::NotServed, message);
        }

        self.set("etcd-client-port", port);
        for url in &open {
            // Go listens on both address families if it is given 0.0.0.0.
            let address =
                address_of(url).map(|one| if one.is_unspecified() { Ipv6Addr::UNSPECIFIED.into() } else { one });
            let address = SocketAddr::new(address.ok_or_else(|| refusal(url))?, url.port);
            self.set("client-urls-open", format!("{}://{address}", if url.is_tls { "https" } else { "http" }));
        }

        if !open.is_empty() && facts.has_other_members {
            let message = format!(
                "until the last member is adopted, the remaining members list this member with port {port}, which \
                 requires a certificate. A client that discovers endpoints also needs all addresses in its configuration"
            );
            self.warn(WarningKind::NotServed, message);
        }

        if !open.is_empty() {
            let message = "the URLs without a client certificate will accept at most 4,096 connections, and 1,024 from \
                           one address. They will reject WebSockets and requests from browsers";
            self.warn(WarningKind::NotServed, message);
        }

        Ok(())
    }

    fn keep_metrics(&mut self, flags: &EtcdFlags) -> Result<(), AdoptionRefusal> {
        let urls = parse_urls(flags.list("listen-metrics-urls", ""))?;
        let port = urls.iter().find(|url| !url.is_tls).map(|url| url.port);
        for url in &urls {
            if url.is_tls || Some(url.port) != port {
                self.warn(WarningKind::NotServed, format!("etcd's metrics will no longer be served at {url}"));
                continue;
            }
            self.set("etcd-metrics-port", url.port);
            if address_of(url).is_none_or(|address| !address.is_loopback()) {
                self.set("etcd-expose-metrics", true);
            }
        }
        Ok(())
    }

    /// Keeps the timings, the quota, the compaction and any other flag, including the defaults that quorate changes.
    fn keep_limits(&mut self, flags: &EtcdFlags, is_passed_on: impl Fn(&str) -> bool) {
        self.set("etcd-heartbeat-interval", flags.get("heartbeat-interval").unwrap_or("100"));
        self.set("etcd-election-timeout", flags.get("election-timeout").unwrap_or("1000"));
        match flags.get("quota-backend-bytes").unwrap_or("0") {
            "0" => self.set("etcd-quota-backend-bytes", ETCD_DEFAULT_QUOTA),
            bytes if bytes.starts_with('-') => self.set("etcd-arg", format!("quota-backend-bytes={bytes}")),
            bytes => self.set("etcd-quota-backend-bytes", bytes),
        }
        let retention = flags.get("auto-compaction-retention").unwrap_or("0");
        self.set("etcd-arg", format!("auto-compaction-retention={retention}"));
        for (key, value) in flags.iter().filter(|(key, _)| !REPLACED_FLAGS.contains(key) && is_passed_on(key)) {
            // quorate only enables this check if the other members are serving, because it delays a joint start.
            let is_kept = |gate: &&str| key != "feature-gates" || !gate.starts_with("InitialCorruptCheck=");
            let value = value.split(',').filter(is_kept).collect::<Vec<_>>().join(",");
            if !value.is_empty() {
                self.set("etcd-arg", format!("{key}={value}"));
            }
        }
    }

    fn warn_about_access(&mut self, flags: &EtcdFlags, facts: &MemberFacts) {
        let uses_tls = client_urls(flags).is_ok_and(|urls| urls.iter().any(|url| url.is_tls));
        if facts.is_auth_enabled && uses_tls && !flags.is_on("client-cert-auth") {
            let message = "quorate enables client-cert-auth, so any certificate from this CA will log in without a \
                password, as the user in its common name, which may be root. etcd's JSON API will reject certificates \
                that have a common name, so give Patroni a certificate without one first";
            self.warn(WarningKind::AccessGained, message);
        }
        for key in ["client-crl-file", "peer-crl-file"].into_iter().filter(|key| flags.get(key).is_some()) {
            let message = format!("quorate does not use {key}, so revoked certificates will be accepted again");
            self.warn(WarningKind::AccessGained, message);
        }
        if flags.is_on("enable-v2") {
            self.warn(WarningKind::NotServed, "etcd's v2 API will no longer be served");
        }
        if facts.is_auth_enabled {
            let message = "the restart makes this member's clients log in again. If Patroni uses this etcd, run \
                           `patronictl pause --wait` first, and `patronictl resume` after the last member";
            self.warn(WarningKind::LoginsEnd, message);
        }
    }
}

/// Checks whether an etcd that listens on `node_ip` and on loopback takes the place of a listener on `url`.
fn is_served(url: &EtcdUrl, node_ip: IpAddr) -> bool {
    let loopback: IpAddr = if node_ip.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    url.host == "localhost"
        || address_of(url).is_some_and(|one| one.is_unspecified() || [node_ip, loopback].contains(&one))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_the_service_cannot_move_is_refused() {
        for (dir, is_accepted) in
            [("/var/lib/etcd", true), ("/etcd", true), ("/usr/local/etcd/data", false), ("/etc/etcd/data", false)]
        {
            assert_eq!(check_data_dir(Path::new(dir)).is_ok(), is_accepted, "{dir}");
        }
    }

    #[test]
    fn advice_to_remove_an_access_control_says_what_that_opens() {
        for (flag, opened) in [
            ("--peer-cert-allowed-cn=etcd", "peer port"),
            ("--peer-cert-allowed-hostname=etcd", "peer port"),
            ("--client-cert-allowed-hostname=app", "connect as a client"),
            ("--auto-tls", "no longer encrypted"),
            ("--peer-auto-tls", "no longer encrypted"),
        ] {
            let refusal = check_flags(&EtcdFlags::of_process(&[flag.to_owned()], &[])).unwrap_err();
            assert!(refusal.next.contains(opened), "{flag}: {}", refusal.next);
        }
    }
}
