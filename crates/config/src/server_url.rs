//! Parses the URL of a server's control API, as used in `server` and `--etcd-server`, and validates host names.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The port of the control API, if a URL does not specify one.
pub const DEFAULT_SUPERVISOR_PORT: u16 = 9345;

/// The URL of a server's control API, in the form `https://HOST[:PORT]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServerUrl {
    /// The host name in lowercase, or an IP address. An IPv6 address has no brackets.
    pub host: String,
    pub port: u16,
}

/// The reason why a string is not a valid [`ServerUrl`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseServerUrlError {
    #[error("must begin with https://, such as https://10.0.0.1:9345")]
    Scheme,
    #[error("must be https://HOST or https://HOST:PORT, without a path, a user or a query")]
    Form,
}

impl ServerUrl {
    /// Guesses another member's control API URL by combining the host in its `peer_url` with this URL's port. Returns
    /// `None` if `peer_url` is invalid, or if the result equals this URL.
    ///
    /// A wrong guess is detected when the certificate at that address is verified.
    #[must_use]
    pub fn with_host_of(&self, peer_url: &str) -> Option<Self> {
        let url = Self { port: self.port, ..peer_url.parse().ok()? };
        (url != *self).then_some(url)
    }

    #[must_use]
    pub fn new(host: IpAddr, port: u16) -> Self {
        Self { host: host.to_string(), port }
    }

    /// Returns the host as an IP address, or `None` if it is a DNS name.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

impl FromStr for ServerUrl {
    type Err = ParseServerUrlError;

    fn from_str(text: &str) -> Result<Self, ParseServerUrlError> {
        let rest = text.trim().strip_prefix("https://").ok_or(ParseServerUrlError::Scheme)?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.strip_prefix('[') {
            Some(rest) => {
                let (host, port) = rest.split_once(']').ok_or(ParseServerUrlError::Form)?;
                host.parse::<std::net::Ipv6Addr>().map_err(|_| ParseServerUrlError::Form)?;
                (
                    host,
                    port.strip_prefix(':')
                        .map(Some)
                        .or(port.is_empty().then_some(None))
                        .ok_or(ParseServerUrlError::Form)?,
                )
            }
            None => rest.split_once(':').map_or((rest, None), |(host, port)| (host, Some(port))),
        };

        // Check the digits first, because `parse` accepts `+80`.
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let port = match port {
            None => DEFAULT_SUPERVISOR_PORT,
            Some(text) if is_number(text) => {
                text.parse().ok().filter(|port| *port > 0).ok_or(ParseServerUrlError::Form)?
            }
            Some(_) => return Err(ParseServerUrlError::Form),
        };

        if host.starts_with('*') || !is_host_name(host) {
            return Err(ParseServerUrlError::Form);
        }
        let host = host.parse::<IpAddr>().map_or_else(|_| host.to_ascii_lowercase(), |address| address.to_string());
        Ok(Self { host, port })
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "https://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "https://{}:{}", self.host, self.port)
        }
    }
}

impl TryFrom<String> for ServerUrl {
    type Error = ParseServerUrlError;

    fn try_from(text: String) -> Result<Self, ParseServerUrlError> {
        text.parse()
    }
}

impl From<ServerUrl> for String {
    fn from(url: ServerUrl) -> Self {
        url.to_string()
    }
}

/// Checks whether `text` is a lowercase DNS label (RFC 1123).
pub(super) fn is_label(text: &str) -> bool {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&text.len()) && text.chars().all(inner) && !text.starts_with('-') && !text.ends_with('-')
}

/// Checks whether `text` is an IP address or a DNS name, which may start with the wildcard `*.`.
pub(super) fn is_host_name(text: &str) -> bool {
    if text.parse::<IpAddr>().is_ok() {
        return true;
    }
    let name = text.strip_prefix("*.").unwrap_or(text).to_ascii_lowercase();
    // A value such as 10.0.0.256 is a mistyped address, not a name.
    let numeric = name.split('.').all(|label| label.chars().all(|c| c.is_ascii_digit()));
    // Resolvers and TLS libraries accept underscores, and installers copy such names from their inventories.
    name.len() <= 253 && !numeric && name.replace('_', "x").split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_of_servers_and_what_is_none() {
        for (text, shown) in [
            ("https://10.0.0.1", Some("https://10.0.0.1:9345")),
            ("https://10.0.0.1:9345/", Some("https://10.0.0.1:9345")),
            ("https://Etcd-1.Example.com:443", Some("https://etcd-1.example.com:443")),
            ("https://[FE80::0001]:7", Some("https://[fe80::1]:7")),
            ("https://[::1]", Some("https://[::1]:9345")),
            ("http://10.0.0.1:9345", None),
            ("10.0.0.1:9345", None),
            ("https://", None),
            ("https://10.0.0.256", None),
            ("https://a b", None),
            ("https://a:0", None),
            ("https://a:+80", None),
            ("https://a:65536", None),
            ("https://a:1:2", None),
            ("https://::1", None),
            ("https://[::1", None),
            ("https://[::1]x", None),
            ("https://user@a", None),
            ("https://a/path", None),
            ("https://a?x", None),
            ("https://*.a", None),
        ] {
            let parsed = text.parse::<ServerUrl>().ok().map(|url| url.to_string());
            assert_eq!(parsed.as_deref(), shown, "{text}");
            if let Some(shown) = shown {
                assert_eq!(shown.parse::<ServerUrl>().unwrap().to_string(), shown);
            }
        }
    }
}
