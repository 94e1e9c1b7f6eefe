//! Parses `heartbeat-url`. Anyone who has the URL can fake a heartbeat, so neither an error nor `Debug` shows it.

use std::fmt;
use std::str::FromStr;

use aws_smithy_types::base64;
use hyper::Uri;
use quorate_base::secret::Secret;
use quorate_base::text::percent_decode;

use crate::s3::endpoint::is_valid_authority;

const INVALID_URL_MESSAGE: &str = "must be an http or https URL, such as https://hc-ping.com/UUID";

/// The URL of a monitor that expects regular requests.
#[derive(Clone, PartialEq, Eq)]
pub struct HeartbeatUrl {
    uri: Uri,
    authorization: Option<Secret>,
}

impl HeartbeatUrl {
    /// Returns the URL without its user name and password. Never print or log the result.
    #[must_use]
    pub fn reveal(&self) -> &Uri {
        &self.uri
    }

    /// Returns the value of the `Authorization` header, if the URL has a user name.
    #[must_use]
    pub fn authorization(&self) -> Option<&Secret> {
        self.authorization.as_ref()
    }

    fn parse(text: &str) -> Option<Self> {
        let given: Uri = text.parse().ok()?;
        let scheme = given.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
        let authority = given.authority().filter(|authority| is_valid_authority(authority))?.as_str();
        let (login, host) = authority.rsplit_once('@').map_or((None, authority), |(login, host)| (Some(login), host));
        let query = given.query().map_or_default(|query| format!("?{query}"));
        let authorization = login.map(|login| {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            let encoded = base64::encode(format!("{}:{}", percent_decode(user), percent_decode(password)));
            Secret::new(format!("Basic {encoded}"))
        });
        Some(Self { uri: format!("{scheme}://{host}{}{query}", given.path()).parse().ok()?, authorization })
    }
}

impl FromStr for HeartbeatUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or(INVALID_URL_MESSAGE)
    }
}

impl fmt::Debug for HeartbeatUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HeartbeatUrl(***)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_and_query_are_kept_and_a_login_becomes_a_header() {
        for (text, uri, authorization) in [
            ("https://hc-ping.com/Ab-1", "https://hc-ping.com/Ab-1", None),
            ("HTTP://kuma:3001/api/push/A?status=up&ping=", "http://kuma:3001/api/push/A?status=up&ping=", None),
            ("http://[::1]:80?a=b#c", "http://[::1]:80/?a=b", None),
            ("https://a:b%40c@monitor/x", "https://monitor/x", Some("Basic YTpiQGM=")),
        ] {
            let url: HeartbeatUrl = text.parse().unwrap();
            assert_eq!(url.reveal().to_string(), uri);
            assert_eq!(url.authorization().map(Secret::reveal), authorization);
            assert_eq!(format!("{url:?}"), "HeartbeatUrl(***)");
        }
    }

    #[test]
    fn other_text_is_rejected() {
        for text in ["", "hc-ping.com/a", "/a", "ftp://host/a", "https://", "https://host:99999/", "https://host/a b"] {
            assert!(text.parse::<HeartbeatUrl>().is_err(), "{text}");
        }
    }
}
