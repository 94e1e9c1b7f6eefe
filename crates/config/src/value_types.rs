//! Validates and parses option values according to their [`OptionKind`], and lists the etcd flags that `etcd-arg` must
//! not set.

use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr as _;

use quorate_base::compression::Compression;
use quorate_base::datastore_endpoint;
use quorate_base::text::duration;
use quorate_plan::retention::{ParsePolicyError, RetentionPolicy};
use quorate_plan::schedule::Schedule;
use quorate_plan::snapshot_name::NamePrefix;

use crate::client_certificates;
use crate::client_url::ClientUrl;
use crate::encryption::EncryptionMode;
use crate::heartbeat_url::HeartbeatUrl;
use crate::options::OptionKind;
use crate::server_url::{ServerUrl, is_host_name, is_label};

impl OptionKind {
    /// Checks that `text` is a valid value of this kind. The error describes the requirement, such as "must be a whole
    /// number".
    pub fn check(self, text: &str) -> Result<(), String> {
        if let Self::Choice(words) = self {
            return if words.contains(&text) { Ok(()) } else { Err(format!("must be {}", words.join(" or "))) };
        }
        if let (Self::Retention, Err(ParsePolicyError::Age { source, .. })) = (self, text.parse::<RetentionPolicy>()) {
            return Err(source.to_string());
        }

        let (good, requirement) = match self {
            Self::Switch => (parse_switch(text).is_some(), "must be true or false"),
            Self::Text | Self::Path => (!text.trim().is_empty(), "must have a value"),
            Self::ServerUrl => return text.parse::<ServerUrl>().map(drop).map_err(|error| error.to_string()),
            Self::ClientUrl(access) => return ClientUrl::parse(text, access).map(drop).map_err(str::to_owned),
            Self::HeartbeatUrl => return text.parse::<HeartbeatUrl>().map(drop).map_err(str::to_owned),
            Self::Datastore => return datastore_endpoint::check(text),
            Self::Endpoint => return crate::s3::endpoint::check_endpoint(text),
            Self::Snapshot => {
                (!text.trim().is_empty(), "must name the snapshot to restore: a name, a path or s3://BUCKET/KEY")
            }
            Self::Port => (text.parse::<u16>().is_ok_and(|port| port > 0), "must be a port from 1 to 65535"),
            Self::Millis => (parse_millis(text).is_some(), "must be a whole number of milliseconds from 1 to 60000"),
            Self::Bytes => (parse_bytes(text).is_some(), "must be a number of bytes, such as 8589934592 or 8GiB"),
            Self::Address => (IpAddr::from_str(text).is_ok(), "must be an IP address"),
            Self::DnsLabel => {
                (is_label(&text.to_lowercase()), "must be a DNS label (up to 63 letters, digits and inner hyphens)")
            }
            Self::DnsName => (
                is_host_name(text) && !text.starts_with('*') && IpAddr::from_str(text).is_err(),
                "must be a DNS name without a scheme or a port, such as etcd-1.example.com",
            ),
            Self::HostName => (is_host_name(text), "must be a DNS name or an IP address"),
            Self::KeyValue => (parse_etcd_arg(text).is_some(), "must be key=value"),
            Self::Compression => (parse_compression(text).is_some(), "must be true, false, zstd or zip"),
            Self::Encryption => (parse_encryption(text).is_some(), "must be token, recipients or false"),
            Self::Count => (text.parse::<u32>().is_ok(), "must be a whole number"),
            Self::Number => (text.parse::<u64>().is_ok(), "must be a whole number"),
            Self::Retention => (
                text.parse::<RetentionPolicy>().is_ok(),
                "must be rules such as last=5,daily=7,weekly=4,monthly=12,yearly=3,within=30d",
            ),
            // The data directory affects only the default location of the files, so any path will do.
            Self::ClientCertificate => return client_certificates::parse(text, Path::new("/")).map(drop),
            Self::Cron => return text.parse::<Schedule>().map(drop).map_err(|error| error.to_string()),
            Self::Duration => {
                (duration::parse(text).is_some_and(|seconds| seconds > 0), "must be a duration such as 30s, 10m or 2h")
            }
            Self::SnapshotName => {
                (text.parse::<NamePrefix>().is_ok(), "must be at most 128 letters, digits and . _ : + - characters")
            }
            Self::Choice(_) => (true, ""),
        };

        if good { Ok(()) } else { Err(requirement.to_owned()) }
    }
}

/// Parses a boolean, ignoring case.
#[must_use]
pub fn parse_switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Parses the name of a compression format, or a boolean, where true selects zstd.
pub(super) fn parse_compression(text: &str) -> Option<Compression> {
    let switched = || parse_switch(text).map(|compress| if compress { Compression::Zstd } else { Compression::Raw });
    Compression::named(text).or_else(switched)
}

/// Parses an encryption mode, or a boolean, for which true means `token`.
pub(super) fn parse_encryption(text: &str) -> Option<EncryptionMode> {
    let switched = || parse_switch(text).map(|is_on| if is_on { EncryptionMode::Token } else { EncryptionMode::Off });
    let modes = [EncryptionMode::Token, EncryptionMode::Recipients];
    modes.into_iter().find(|mode| text.eq_ignore_ascii_case(mode.word())).or_else(switched)
}

/// Parses a number of milliseconds from 1 to 60000, with an optional `ms` suffix.
pub(super) fn parse_millis(text: &str) -> Option<u32> {
    let digits = text.strip_suffix("ms").unwrap_or(text).trim_end();
    digits.parse().ok().filter(|millis| (1..=60_000).contains(millis))
}

/// Parses a positive number of bytes, with an optional binary unit such as `GiB`, or a decimal unit such as `GB`.
pub(super) fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let factor: u128 = match unit.to_ascii_lowercase().as_str() {
        // In some locales, a period separates thousands.
        "" | "b" if !number.contains('.') => 1,
        "kib" | "ki" => 1 << 10,
        "mib" | "mi" => 1 << 20,
        "gib" | "gi" => 1 << 30,
        "tib" | "ti" => 1 << 40,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        _ => return None,
    };
    let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let bytes = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(factor)? / divisor;
    // etcd stores sizes as signed 64-bit integers.
    i64::try_from(bytes).ok().filter(|bytes| *bytes > 0).map(i64::unsigned_abs)
}

/// Parses `key=value`, ignoring any leading dashes.
pub(super) fn parse_etcd_arg(text: &str) -> Option<EtcdArg> {
    let (key, value) = text.split_once('=')?;
    let key = key.trim().trim_start_matches('-');
    (!key.is_empty()).then(|| EtcdArg { key: key.to_owned(), value: value.to_owned() })
}

/// One entry of `etcd-arg`, which sets an etcd flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdArg {
    /// The name of the flag, without leading dashes.
    pub key: String,
    /// The value, as it appears on etcd's command line.
    pub value: String,
}

/// If quorate controls the etcd flag `key`, returns a hint on what to do instead of setting it.
#[must_use]
pub fn reserved_flag_hint(key: &str) -> Option<&'static str> {
    const DATA: &str = "use `data-dir`";
    const ADDRESS: &str = "use `node-ip` and the port options";
    const TLS: &str = "quorate creates the certificates; see `tls-san`";
    const BEGIN: &str = "quorate controls how the cluster is bootstrapped";
    const LOG: &str = "use `debug`, `log-format` and QUORATE_LOG";
    const NAME: &str = "use `node-name`";
    const FILE: &str = "pass individual settings instead";
    const FSYNC: &str = "without fsync, acknowledged writes can be lost";

    let instead = match key {
        "data-dir" | "wal-dir" => DATA,
        "name" => NAME,
        "listen-peer-urls" | "advertise-client-urls" => ADDRESS,
        "listen-client-urls" | "listen-client-http-urls" => {
            "for clients without a certificate, use `client-urls-password`, or `client-urls-open`, which gives anyone \
             full access while authentication is disabled. Otherwise, use `node-ip` and the port options"
        }
        "cert-file"
        | "key-file"
        | "client-cert-auth"
        | "trusted-ca-file"
        | "auto-tls"
        | "peer-cert-file"
        | "peer-key-file"
        | "peer-client-cert-auth"
        | "peer-trusted-ca-file"
        | "peer-auto-tls"
        | "client-cert-file"
        | "client-key-file"
        | "peer-client-cert-file"
        | "peer-client-key-file"
        | "ca-file"
        | "peer-ca-file"
        | "client-crl-file"
        | "peer-crl-file"
        | "peer-skip-client-san-verification"
        | "experimental-peer-skip-client-san-verification" => TLS,
        // These flags would lock out the launcher or the other members.
        _ if key.starts_with("client-cert-allowed-") || key.starts_with("peer-cert-allowed-") => TLS,
        "force-new-cluster" => BEGIN,
        "logger"
        | "log-level"
        | "log-outputs"
        | "log-format"
        | "log-package-levels"
        | "debug"
        | "enable-log-rotation"
        | "log-rotation-config-json" => LOG,
        "config-file" | "version" | "help" | "h" => FILE,
        "unsafe-no-fsync" => FSYNC,
        "socket-reuse-port" | "socket-reuse-address" => "a second etcd process on the same port would go unnoticed",
        _ if ["initial-", "discovery", "proxy"].iter().any(|start| key.starts_with(start)) => BEGIN,
        _ => return None,
    };
    Some(instead)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_with_and_without_units() {
        for (text, expected) in [
            ("1024", Some(1024)),
            ("8GiB", Some(8 << 30)),
            ("2 Mi", Some(2 << 20)),
            ("8gib", Some(8 << 30)),
            ("8.0 GiB", Some(8 << 30)),
            ("1.5GiB", Some(3 << 29)),
            ("8GB", Some(8_000_000_000)),
            ("8.000", None),
            ("1.2.3GB", None),
            ("GB", None),
            ("é", None),
            ("-1", None),
            ("0", None),
        ] {
            assert_eq!(parse_bytes(text), expected, "{text}");
        }
        assert_eq!(parse_bytes("99999999TiB"), None, "larger than etcd can count");
    }

    #[test]
    fn what_quorate_owns_is_refused_with_the_way_to_do_it() {
        for key in [
            "data-dir",
            "name",
            "initial-cluster-token",
            "initial-election-tick-advance",
            "cert-file",
            "unsafe-no-fsync",
            "client-cert-allowed-hostname",
            "peer-cert-allowed-cn",
            "socket-reuse-port",
        ] {
            assert!(reserved_flag_hint(key).is_some(), "{key}");
        }
        for key in ["max-txn-ops", "snapshot-count", "quota-backend-bytes", "cipher-suites", "listen-metrics-urls"] {
            assert!(reserved_flag_hint(key).is_none(), "{key}");
        }
    }
}
