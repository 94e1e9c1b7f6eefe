//! Parses the client URLs of an external etcd, as they are written in `datastore-endpoint` and `--endpoints`.

use std::fmt;
use std::net::Ipv6Addr;

const DEFAULT_PORT: u16 = 2379;
/// The maximum number of URLs in a list. An etcd cluster should have at most seven members.
const MAX_URLS: usize = 16;

/// The client URL of one etcd member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdUrl {
    pub is_tls: bool,
    /// A DNS name in lower case, or an IP address without brackets.
    pub host: String,
    pub port: u16,
}

/// The reason why a list of client URLs is invalid. The message never repeats the list, which may contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EtcdUrlError {
    #[error("must list etcd's client URLs, such as https://10.0.0.1:2379,https://10.0.0.2:2379")]
    Form,
    #[error("must use http:// or https://, because quorate does not connect to etcd in any other way")]
    Scheme,
    #[error("must not contain a user or password; set them separately")]
    Login,
    #[error("must have an IPv6 address in brackets, such as https://[::1]:2379")]
    Brackets,
    #[error("must list at most {MAX_URLS} URLs")]
    TooMany,
}

impl EtcdUrl {
    /// Parses one URL. If it has no scheme, it uses TLS if `is_tls_default` is set.
    pub fn parse(text: &str, is_tls_default: bool) -> Result<Self, EtcdUrlError> {
        let text = text.trim().trim_matches(['"', '\'']).to_ascii_lowercase();
        let (is_tls, address) = match text.split_once("://") {
            Some(("https", address)) => (true, address),
            Some(("http", address)) => (false, address),
            Some(_) => return Err(EtcdUrlError::Scheme),
            None => (is_tls_default, text.as_str()),
        };
        if address.contains('@') {
            return Err(EtcdUrlError::Login);
        }

        let address = address.strip_suffix('/').unwrap_or(address);
        if address.contains("::") && !address.contains('[') || address.parse::<Ipv6Addr>().is_ok() {
            return Err(EtcdUrlError::Brackets);
        }
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => {
                (host, port.parse().ok().filter(|port| *port != 0).ok_or(EtcdUrlError::Form)?)
            }
            _ => (address, DEFAULT_PORT),
        };

        let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let host = in_brackets.filter(|host| host.parse::<Ipv6Addr>().is_ok()).or(is_name.then_some(host));
        Ok(Self { is_tls, host: host.ok_or(EtcdUrlError::Form)?.to_owned(), port })
    }

    /// Parses a comma-separated list of URLs, and drops duplicates. The result is never empty.
    pub fn parse_list(text: &str, is_tls_default: bool) -> Result<Vec<Self>, EtcdUrlError> {
        let mut urls = Vec::new();
        for item in text.split(',').filter(|item| !item.trim().is_empty()) {
            let url = Self::parse(item, is_tls_default)?;
            if !urls.contains(&url) {
                urls.push(url);
            }
            if urls.len() > MAX_URLS {
                return Err(EtcdUrlError::TooMany);
            }
        }
        if urls.is_empty() { Err(EtcdUrlError::Form) } else { Ok(urls) }
    }

    /// Returns `HOST:PORT`, with an IPv6 address in brackets.
    #[must_use]
    pub fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl fmt::Display for EtcdUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.authority())
    }
}

/// Parses a value of `datastore-endpoint` that names an external etcd. Returns `None` for any other datastore.
#[must_use]
pub fn external_etcd(text: &str) -> Option<Result<Vec<EtcdUrl>, EtcdUrlError>> {
    match text.trim().split_once("://")?.0.to_ascii_lowercase().as_str() {
        "https" => Some(EtcdUrl::parse_list(text, true)),
        "http" => Some(EtcdUrl::parse_list(text, false)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_people_type_them() {
        for (text, expected) in [
            ("https://a:1, HTTP://B:2/ ,\r\n", Ok("https://a:1 http://b:2")),
            ("10.0.0.1:2379,10.0.0.1", Ok("https://10.0.0.1:2379")),
            ("[::1]:12379,http://[::1]", Ok("https://[::1]:12379 http://[::1]:2379")),
            ("::1", Err(EtcdUrlError::Brackets)),
            ("\"https://a:1\"", Ok("https://a:1")),
            ("https://a:2379/v3", Err(EtcdUrlError::Form)),
            ("https://a:1 https://b:2", Err(EtcdUrlError::Form)),
            (" , ", Err(EtcdUrlError::Form)),
            ("unix://socket:0", Err(EtcdUrlError::Scheme)),
            ("https://root:secret@a:1", Err(EtcdUrlError::Login)),
        ] {
            let shown = |urls: Vec<EtcdUrl>| urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
            assert_eq!(EtcdUrl::parse_list(text, true).map(shown), expected.map(str::to_owned), "{text}");
        }
    }
}
