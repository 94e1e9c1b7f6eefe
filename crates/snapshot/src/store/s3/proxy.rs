//! Determines which HTTP proxy, if any, to use for object storage.

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use quorate_base::environment;
use quorate_config::s3::{ProxyMode, S3Target};

/// Returns the effective proxy as a value for `etcd-s3-proxy`, which is either a URL or `none`. The URL includes the
/// password, so it must not be logged.
#[must_use]
pub fn proxy_in_words(target: &S3Target) -> String {
    let Some(way) = proxy(target) else { return "none".into() };
    let url = way.uri().to_string();
    match (way.raw_auth(), url.split_once("://")) {
        (Some((user, password)), Some((scheme, rest))) => {
            format!("{scheme}://{}:{}@{rest}", percent_encode(user), percent_encode(password))
        }
        _ => url,
    }
}

/// Returns the proxy's host and port, without credentials, for use in messages.
pub(super) fn proxy_host(target: &S3Target) -> Option<String> {
    proxy(target)?.uri().authority().map(|authority| authority.host().to_owned() + &port_suffix(authority.port_u16()))
}

fn port_suffix(port: Option<u16>) -> String {
    port.map_or_default(|port| format!(":{port}"))
}

/// Percent-encodes `text` for use in a URL.
fn percent_encode(text: &str) -> String {
    let one =
        |byte: u8| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    text.bytes().map(one).collect()
}

/// Returns the proxy to use for the store, or `None` for a direct connection.
pub(super) fn proxy(target: &S3Target) -> Option<Intercept> {
    let endpoint: Uri = match &target.endpoint {
        Some(url) => url.parse().ok()?,
        None => format!("https://s3.{}.amazonaws.com", target.region).parse().ok()?,
    };
    match &target.proxy {
        ProxyMode::None => None,
        ProxyMode::Environment => environment_proxy(&endpoint),
        ProxyMode::Url(url) => Matcher::builder().all(url.reveal().to_owned()).build_lossy().intercept(&endpoint),
    }
}

/// Returns the proxy that `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` select for `endpoint`.
#[must_use]
pub fn environment_proxy(endpoint: &Uri) -> Option<Intercept> {
    let no_proxy = ["NO_PROXY", "no_proxy"].into_iter().find_map(environment::var).unwrap_or_default();
    let proxy = Matcher::from_env().intercept(endpoint)?;
    if is_exempt(endpoint, no_proxy) { None } else { Some(proxy) }
}

/// Returns true if `no_proxy` exempts the endpoint. It adds the forms that Go programs such as k3s accept and
/// [`Matcher`] does not: `host:port`, `[address]`, `*.domain`, and capital letters.
fn is_exempt(endpoint: &Uri, no_proxy: &str) -> bool {
    let port = endpoint.port_u16().unwrap_or(if endpoint.scheme_str() == Some("http") { 80 } else { 443 });
    let no_proxy = no_proxy.to_lowercase();
    let hosts: Vec<&str> = no_proxy.split(',').filter_map(|entry| host_for_port(entry.trim(), port)).collect();
    let matcher = Matcher::builder().all("http://proxy.invalid").no(hosts.join(",")).build_lossy();
    let Ok(endpoint) = endpoint.to_string().to_lowercase().parse::<Uri>() else { return false };
    hosts.contains(&"*") || matcher.intercept(&endpoint).is_none()
}

/// Returns the host, domain or address range of a `NO_PROXY` entry, unless the entry is for another port.
fn host_for_port(entry: &str, port: u16) -> Option<&str> {
    let host = match entry.rsplit_once(':') {
        // In an IPv6 address without brackets, the last colon does not introduce a port.
        Some((host, given)) if !host.contains(':') || host.ends_with(']') => {
            (given.parse() == Ok(port)).then_some(host)?
        }
        _ => entry,
    };
    let host = host.trim_matches(['[', ']']);
    Some(host.strip_prefix("*.").unwrap_or(host)).filter(|host| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_entries_match_as_in_go() {
        for (endpoint, no_proxy, expected) in [
            ("http://127.0.0.1:9000", "127.0.0.1:9000", true),
            ("http://127.0.0.1:9000", "127.0.0.1:9001", false),
            ("http://127.0.0.1:9000", "example.com, 127.0.0.0/8", true),
            ("http://127.0.0.1:9000", "*", true),
            ("http://127.0.0.1:9000", "", false),
            ("https://s3.example.com", "s3.example.com:443", true),
            ("http://s3.example.com", "s3.example.com:443", false),
            ("http://s3.example.com", ".example.com:80", true),
            ("https://s3.example.com:9000", "*.example.com", true),
            ("https://S3.example.com:9000", "s3.EXAMPLE.com:9000", true),
            ("https://s3.notexample.com:9000", "example.com:9000", false),
            ("http://[fd00::5]:9000", "[fd00::5]:9000", true),
            ("http://[fd00::5]:9000", "[fd00::5]:80", false),
            ("http://[fd00::5]:9000", "[fd00::5]", true),
            ("http://[fd00::5]:9000", "fd00::5", true),
            ("http://[fd00::5]:9000", "fd00::/64", true),
        ] {
            assert_eq!(is_exempt(&endpoint.parse().unwrap(), no_proxy), expected, "{endpoint} with {no_proxy}");
        }
    }
}
