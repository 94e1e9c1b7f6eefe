//! Cleans up option values that were typed, pasted or templated, and detects values that are probably mistakes.
//!
//! Normalization tolerates surrounding whitespace, quotes left by a shell or an environment file, the wrong letter
//! case, and brackets around an IPv6 address. A value that is already valid keeps its meaning. Where quotes could be
//! part of the value, as in a password or a path, they are kept and cause a warning.

use std::path::Path;

use crate::options::{Arity, OptionKind, OptionSpec};
use crate::problem::ProblemKind;
use crate::{options, yaml};

const QUOTES: [(char, char); 7] =
    [('"', '"'), ('\'', '\''), ('“', '”'), ('„', '“'), ('‘', '’'), ('«', '»'), ('＂', '＂')];

/// Returns the value that the user meant by `text`. If there is no valid interpretation, the value stays invalid, so
/// that validation reports it.
pub(super) fn normalize_value(spec: &OptionSpec, text: &str) -> String {
    let text = trim(text);
    // Never change the case of an endpoint, because it contains names and a password. Its parser accepts keywords in
    // any case.
    if spec.kind == OptionKind::Datastore {
        return trim(unquoted(text).unwrap_or(text)).to_owned();
    }
    if !may_have_quotes(spec) && spec.kind.check(text).is_err() {
        let bare = trim(unquoted(text).unwrap_or(text));
        let lower = bare.to_lowercase();
        let reading = match spec.kind {
            // Remove inner spaces, as in `10 m`.
            OptionKind::Duration => lower.split_whitespace().collect(),
            OptionKind::Address | OptionKind::HostName => lower.trim_matches(['[', ']']).to_owned(),
            OptionKind::DnsName => lower.trim_end_matches('.').to_owned(),
            _ => lower,
        };
        if let Some(found) = [bare.to_owned(), reading].into_iter().find(|text| spec.kind.check(text).is_ok()) {
            return found;
        }
    }
    // Neither an etcd flag nor a list item can start with a quote, so these quotes are safe to remove.
    let is_bare = spec.kind == OptionKind::KeyValue || spec.arity == Arity::Commas;
    if is_bare { unquoted(text).unwrap_or(text).to_owned() } else { text.to_owned() }
}

/// Checks whether `text` is only whitespace, or a list without items, which `"$ONE,$TWO"` produces if both variables
/// are unset.
pub(super) fn is_blank(spec: &OptionSpec, text: &str) -> bool {
    trim(text).chars().all(|c| c.is_whitespace() || (c == ',' && spec.arity == Arity::Commas))
}

/// Checks whether a value is enclosed in quotes that will be treated as part of it. Always false for a shell command.
pub(super) fn has_quotes(spec: &OptionSpec, text: &str) -> bool {
    // Quotes in a command are harmless, because the shell removes them.
    may_have_quotes(spec) && !is_command(spec) && unquoted(trim(text)).is_some()
}

/// Checks whether the option's value is a shell command.
fn is_command(spec: &OptionSpec) -> bool {
    [options::ON_EVENT, options::ETCD_SNAPSHOT_ON_FAILURE].contains(spec)
}

/// Detects a value that is valid but almost certainly unintended, and returns the kind of problem and its message.
///
/// For example, an unrendered template would be a guessable password or an empty data directory, and a quota of 8 bytes
/// would always be full.
pub(super) fn find_mistake(spec: &OptionSpec, text: &str) -> Option<(ProblemKind, &'static str)> {
    // These are what Jinja, JavaScript, Helm and Go print for a missing value.
    const MISSING: [&str; 4] = ["None", "undefined", "<no value>", "<nil>"];
    let inner = |open, close| Some(text.split_once(open)?.1.split_once(close)?.0);
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let is_template = inner("{{", "}}").is_some() || inner("${", "}").is_some_and(is_name);
    let is_free_text = may_have_quotes(spec) || spec.kind == OptionKind::HeartbeatUrl;
    if is_free_text && !is_command(spec) && (is_template || (spec.secret && MISSING.contains(&text))) {
        return Some((ProblemKind::SuspiciousValue, TEMPLATE_MESSAGE));
    }
    if *spec == options::TOKEN && text.starts_with('/') && Path::new(text).is_file() {
        return Some((ProblemKind::SuspiciousValue, TOKEN_IS_PATH_MESSAGE));
    }
    let is_few = spec.kind == OptionKind::Bytes && text.parse::<u64>().is_ok_and(|bytes| bytes < 1 << 20);
    is_few
        .then_some((ProblemKind::Other, "has no unit, so it is in bytes and less than 1 MiB; add a unit, such as 8GiB"))
}

pub(super) const EMPTY_VALUE_MESSAGE: &str = "the value is empty, so it is treated as not set";
pub(super) const TEMPLATE_MESSAGE: &str =
    "looks like an unrendered template, or a template's placeholder for an unset variable";
pub(super) const TOKEN_IS_PATH_MESSAGE: &str =
    "is the path of a file; to read the token from that file, use `token-file`";
pub(super) const QUOTED_VALUE_MESSAGE: &str = "the quotes are part of the value; remove them if that is not intended";

/// Checks whether quotes can be a legitimate part of the option's value.
fn may_have_quotes(spec: &OptionSpec) -> bool {
    matches!(spec.kind, OptionKind::Text | OptionKind::Path | OptionKind::Snapshot)
}

/// Removes surrounding whitespace, including invisible Unicode characters such as a zero-width space.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || yaml::describe_invisible(c).is_some())
}

/// Returns the text inside a matching pair of quotes, or `None` if `text` is not quoted.
pub(super) fn unquoted(text: &str) -> Option<&str> {
    QUOTES.into_iter().find_map(|(open, close)| {
        let inner = text.strip_prefix(open)?.strip_suffix(close)?;
        (!inner.contains([open, close])).then_some(inner)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_typed_has_the_result_of_a_clean_value() {
        for (name, typed, meant) in [
            ("node-ip", "\"10.0.0.5\"", "10.0.0.5"),
            ("node-ip", " 10.0.0.5\r\n", "10.0.0.5"),
            ("node-ip", "[FE80::1]", "fe80::1"),
            ("etcd-client-port", "'2379'", "2379"),
            ("etcd-client-port", "2379\u{a0}", "2379"),
            ("etcd-quota-backend-bytes", "8gib", "8gib"),
            ("etcd-snapshot-timeout", "10 M", "10m"),
            ("etcd-snapshot-timeout", "“10m”", "10m"),
            ("log-format", "JSON", "json"),
            ("etcd-snapshot-compress", "ZSTD", "zstd"),
            ("debug", "\"True\"", "True"),
            ("server", "HTTPS://Etcd-1:9345 ", "https://etcd-1:9345"),
            ("etcd-snapshot-schedule-cron", "'@Daily'", "@Daily"),
            ("etcd-snapshot-schedule-cron", "\"0 */12 * * *\"", "0 */12 * * *"),
            ("etcd-arg", "\"max-txn-ops=5\"", "max-txn-ops=5"),
            ("tls-san", "\"a.example,b.example\"", "a.example,b.example"),
            ("node-name", "Server-1 ", "Server-1"),
            // Invalid values are never guessed.
            ("etcd-quota-backend-bytes", "8 gigs", "8 gigs"),
            ("etcd-client-port", "23 79", "23 79"),
            ("etcd-client-port", "\"many\"", "\"many\""),
            ("node-ip", "10.0.0.5/24", "10.0.0.5/24"),
            // Quotes may be part of a password, and changing a path would select different data.
            ("token", "\"abc\" ", "\"abc\""),
            ("data-dir", "\"/srv/x\"", "\"/srv/x\""),
        ] {
            assert_eq!(normalize_value(options::find(name).unwrap(), typed), meant, "{name}: {typed:?}");
        }
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
        for (name, text, expected) in [
            ("token", "{{ vault_token }}", true),
            ("token", "None", true),
            ("data-dir", "${DATA_DIR}", true),
            ("data-dir", "/srv/{{ name }}/q", true),
            ("etcd-quota-backend-bytes", "8", true),
            ("token", "a${b{{c", false),
            ("data-dir", "/srv/None", false),
            ("on-event", "echo ${QUORATE_EVENT}", false),
            ("etcd-quota-backend-bytes", "8KiB", false),
            ("etcd-quota-backend-bytes", "2147483648", false),
        ] {
            assert_eq!(find_mistake(options::find(name).unwrap(), text).is_some(), expected, "{name}: {text}");
        }
    }

    #[test]
    fn quotes_that_stay_are_pointed_out() {
        for (name, text, expected) in [
            ("token", "\"abc\"", true),
            ("token", "“abc”", true),
            ("data-dir", "'/srv/x' ", true),
            ("token", "it's", false),
            ("token", "\"a\"b\"", false),
            ("on-event", "\"/usr/local/bin/my script\"", false),
            ("node-ip", "\"10.0.0.5\"", false),
        ] {
            assert_eq!(has_quotes(options::find(name).unwrap(), text), expected, "{name}: {text}");
        }
    }
}
