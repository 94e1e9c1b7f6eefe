//! Parses the URLs in `client-urls-password` and `client-urls-open`, on which clients connect without a certificate.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use quorate_plan::client_access::ClientAccess;

use crate::server_url::ServerUrl;

/// A URL on which the server listens for clients that have no certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientUrl {
    pub access: ClientAccess,
    /// True for `https`, and false for `http`.
    pub is_tls: bool,
    pub address: SocketAddr,
    /// The address that clients discover in place of the node's. Only a listener on every address can have one.
    pub advertised_ip: Option<IpAddr>,
}

impl ClientUrl {
    /// Parses a URL whose host is an IP address or `localhost`. The error describes the required form.
    pub fn parse(text: &str, access: ClientAccess) -> Result<Self, &'static str> {
        if text.contains('@') {
            return Err("must not contain a user name or password, because clients send their own when they log in");
        }
        let requirement = match access {
            ClientAccess::Password => "must be https://IP:PORT or http://IP:PORT, such as https://10.0.0.1:2389",
            ClientAccess::Open => "must be https://IP:PORT or http://IP:PORT, such as http://127.0.0.1:2390",
        };
        let text = text.trim().to_ascii_lowercase();
        let (is_tls, rest) = match text.split_once("://") {
            Some(("https", rest)) => (true, rest),
            Some(("http", rest)) => (false, rest),
            _ => return Err(requirement),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let address = match rest.strip_prefix("localhost:") {
            Some(port) => format!("{}:{port}", Ipv4Addr::LOCALHOST).parse::<SocketAddr>(),
            None => rest.parse(),
        };
        let address = address.ok().filter(|address| address.port() > 0).ok_or(requirement)?;
        Ok(Self { access, is_tls, address, advertised_ip: None })
    }

    /// Checks whether this URL, if it is listed together with `listener`, only says which address that advertises.
    pub(crate) fn is_advertised_by(&self, listener: &Self) -> bool {
        let own = self.address.ip();
        let everywhere = listener.address.ip();
        let is_covered = everywhere.is_unspecified() && (everywhere.is_ipv6() || own.is_ipv4());

        (self.access, self.is_tls, self.address.port()) == (listener.access, listener.is_tls, listener.address.port())
            && is_covered
            && !own.is_unspecified()
            && !own.is_loopback()
    }

    /// Checks whether the two URLs cannot both be bound.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let own = self.address;
        let other = other.address;
        own.port() == other.port()
            && (own.ip() == other.ip() || own.ip().is_unspecified() || other.ip().is_unspecified())
    }

    /// Describes the conflict with `other`, as the rest of a sentence that begins with this URL.
    pub(crate) fn describe_conflict(&self, other: &Self) -> String {
        if self == other {
            return "is listed twice; remove one of the entries".into();
        }
        let addresses = [self.address.ip(), other.address.ip()];
        let is_dual_stack = addresses.contains(&Ipv6Addr::UNSPECIFIED.into()) && addresses.iter().any(IpAddr::is_ipv4);
        format!(
            "has the same port as {other} in `{}`{}; remove one of the URLs, or use different ports",
            other.access.option(),
            if is_dual_stack { ", and [::] also covers IPv4" } else { "" }
        )
    }

    /// Returns the URL that this server's entry in the member list has for clients of this listener. `node_host` is the
    /// host that the server advertises for `node_ip`.
    #[must_use]
    pub fn advertised(&self, node_ip: IpAddr, node_host: &str) -> String {
        let address = self.address.ip();
        let is_at_node = address.is_unspecified() || address == node_ip;
        let host = match self.advertised_ip {
            Some(advertised) => advertised.to_string(),
            None if is_at_node => node_host.to_owned(),
            None => address.to_string(),
        };
        let url = ServerUrl { host, port: self.address.port() }.to_string();
        if self.is_tls { url } else { url.replacen("https", "http", 1) }
    }

    /// Checks whether only clients on this machine can use the URL, although the server can be reached from elsewhere.
    #[must_use]
    pub fn is_local(&self, node_ip: IpAddr) -> bool {
        self.address.ip().is_loopback() && self.address.ip() != node_ip
    }

    /// Returns a warning if other machines can reach this URL, and it is open or unencrypted.
    #[must_use]
    pub fn warning(&self) -> Option<&'static str> {
        if self.address.ip().to_canonical().is_loopback() {
            return None;
        }
        match (self.access, self.is_tls) {
            (ClientAccess::Password, true) => None,
            (ClientAccess::Password, false) => Some("passwords and data cross the network unencrypted"),
            (ClientAccess::Open, true) => Some(
                "anyone who can reach this URL has full access if authentication is ever disabled or was never enabled",
            ),
            (ClientAccess::Open, false) => Some(
                "anyone who can reach this URL has full access if authentication is ever disabled or was never \
                 enabled, and traffic is unencrypted",
            ),
        }
    }
}

impl fmt::Display for ClientUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_need_a_scheme_an_address_and_a_port() {
        for (text, expected) in [
            ("https://10.0.0.1:2389", Some("https://10.0.0.1:2389")),
            (" HTTP://LocalHost:2390/\r", Some("http://127.0.0.1:2390")),
            ("https://[FD00::1]:2389", Some("https://[fd00::1]:2389")),
            ("http://0.0.0.0:80", Some("http://0.0.0.0:80")),
            ("10.0.0.1:2389", None),
            ("unix://clients:0", None),
            ("https://10.0.0.1", None),
            ("https://10.0.0.1:0", None),
            ("https://etcd.example.com:2389", None),
            ("https://10.0.0.1:2389/v3", None),
            ("https://user@10.0.0.1:2389", None),
        ] {
            let parsed = ClientUrl::parse(text, ClientAccess::Open).ok().map(|url| url.to_string());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn open_or_unencrypted_urls_beyond_loopback_have_a_warning() {
        for (text, access, has_warning) in [
            ("http://127.0.0.1:1", ClientAccess::Open, false),
            ("http://[::1]:1", ClientAccess::Password, false),
            ("https://10.0.0.1:1", ClientAccess::Password, false),
            ("http://10.0.0.1:1", ClientAccess::Password, true),
            ("https://10.0.0.1:1", ClientAccess::Open, true),
            ("http://0.0.0.0:1", ClientAccess::Open, true),
        ] {
            assert_eq!(ClientUrl::parse(text, access).unwrap().warning().is_some(), has_warning, "{text} {access:?}");
        }
    }
}
