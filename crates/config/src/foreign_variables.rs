//! Recognizes the environment variables that Kubernetes sets for Services, and warns about variables that are meant for
//! etcd. The warnings never include a value, because it may be a secret.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use crate::options;
use crate::problem::{ConfigProblem, OptionOrigin};
use crate::value_types::reserved_flag_hint;

/// Checks whether Kubernetes has set the variable for a Service, as it sets `QUORATE_METRICS_PORT=tcp://10.96.0.7:9346`
/// for a Service named `quorate-metrics`.
pub(super) fn is_service_link(name: &str, value: &OsStr) -> bool {
    let has_protocol = |rest: &str| ["_TCP", "_UDP", "_SCTP"].iter().any(|protocol| rest.contains(protocol));
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.to_string_lossy().starts_with(scheme));
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && is_url)
        || name.split_once("_PORT_").is_some_and(|(_, rest)| has_protocol(rest))
}

/// Returns a warning for each variable that would configure a plain etcd, because quorate does not pass it on.
pub(super) fn ignored_etcd_variables(variables: &BTreeMap<OsString, OsString>) -> Vec<ConfigProblem> {
    let warning = |(name, value): (&OsString, &OsString)| {
        let name = name.to_str().filter(|name| !value.is_empty() && !is_service_link(name, value))?;
        let message = format!("quorate ignores this variable; {}", replacement(name.strip_prefix("ETCD_")?));
        Some(ConfigProblem::no_effect(OptionOrigin::of_variable(name), message))
    };
    variables.iter().filter_map(warning).collect()
}

/// Describes what to set instead of the variable `ETCD_<name>`.
fn replacement(name: &str) -> String {
    let flag = name.to_lowercase().replace('_', "-");
    let option = match flag.as_str() {
        "root-password" | "root-password-file" => Some(&options::ROOT_PASSWORD_FILE),
        flag => options::find(&format!("etcd-{flag}")),
    };
    match (option, reserved_flag_hint(&flag)) {
        (Some(option), _) => format!("set {} instead", option.variable()),
        (None, Some(hint)) => hint.to_owned(),
        (None, None) => format!("if `{flag}` is one of etcd's flags, set it with `etcd-arg`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_services_are_told_from_options() {
        for (name, value, is_link) in [
            ("QUORATE_SERVICE_HOST", "10.96.0.7", true),
            ("QUORATE_SERVICE_PORT_CLIENT", "2379", true),
            ("QUORATE_PORT", "tcp://10.96.0.7:2379", true),
            ("QUORATE_PORT_2379_TCP_ADDR", "10.96.0.7", true),
            ("QUORATE_METRICS_PORT", "tcp://10.96.0.7:9346", true),
            ("QUORATE_METRICS_PORT", "9346", false),
            ("QUORATE_PORT", "2379", false),
        ] {
            assert_eq!(is_service_link(name, value.as_ref()), is_link, "{name}={value}");
        }
    }

    #[test]
    fn etcd_variables_are_answered_with_the_matching_option() {
        for (name, expected) in [
            ("ETCD_QUOTA_BACKEND_BYTES", Some("QUORATE_ETCD_QUOTA_BACKEND_BYTES")),
            ("ETCD_ROOT_PASSWORD", Some("QUORATE_ROOT_PASSWORD_FILE")),
            ("ETCD_LISTEN_CLIENT_URLS", Some("client-urls-open")),
            ("ETCD_MAX_TXN_OPS", Some("etcd-arg")),
            ("ETCD_SERVICE_HOST", None),
            ("ETCDCTL_API", None),
        ] {
            let warnings = ignored_etcd_variables(&[(name.into(), "secret".into())].into());
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{name}");
            for (warning, expected) in warnings.iter().zip(expected) {
                assert!(warning.message.contains(expected) && !warning.message.contains("secret"), "{warning}");
            }
        }
    }
}
