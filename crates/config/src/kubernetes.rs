//! Recognizes the configuration files of k3s, RKE2 and RKE1, and the keys in them that configure Kubernetes.
//!
//! Users bring these files to quorate because their etcd keys have the same meaning here. The other keys are listed by
//! name, so that a single message can tell the user which keys to remove, instead of suggesting unrelated options with
//! similar names.
//!
//! The lists come from `k3s server --help`, `k3s agent --help`, `rke2 server --help` and `rke2 agent --help` (1.18 to
//! 1.34), including hidden and deprecated flags.

use std::collections::BTreeMap;
use std::ffi::OsString;

use quorate_base::text::escape_control;

use crate::options;
use crate::problem::{ConfigProblem, OptionOrigin};
use crate::suggest::kebab;
use crate::yaml::{YamlNode, YamlValue};

/// Keys that exist in k3s or RKE2, but not in quorate.
const KUBERNETES_KEYS: &[&str] = &[
    "advertise-address",
    "advertise-port",
    "agent-token",
    "agent-token-file",
    "airgap-extra-registry",
    "alsologtostderr",
    "apiserver-bind-address",
    "apiserver-port",
    "audit-policy-file",
    "bootstrap-save",
    "cis",
    "cluster-cidr",
    "cluster-dns",
    "cluster-domain",
    "cluster-secret",
    "cni",
    "container-runtime-endpoint",
    "default-local-storage-path",
    "default-runtime",
    "disable",
    "disable-agent",
    "disable-apiserver",
    "disable-apiserver-lb",
    "disable-cloud-controller",
    "disable-controller-manager",
    "disable-default-registry-endpoint",
    "disable-etcd",
    "disable-helm-controller",
    "disable-kube-proxy",
    "disable-network-policy",
    "disable-scheduler",
    "disable-selinux",
    "docker",
    "egress-selector-mode",
    "embedded-registry",
    "enable-pprof",
    "enable-servicelb",
    "etcd-extra-env",
    "etcd-extra-mount",
    "etcd-image",
    "etcd-snapshot-reconcile-interval",
    "helm-controller-arg",
    "helm-job-image",
    "http-listen-port",
    "https-listen-port",
    "image-credential-provider-bin-dir",
    "image-credential-provider-config",
    "image-service-endpoint",
    "images",
    "ingress-controller",
    "kine-tls",
    "lb-server-port",
    "log",
    "multi-cluster-cidr",
    "no-deploy",
    "no-flannel",
    "node-external-dns",
    "node-internal-dns",
    "node-label",
    "node-name-from-cloud-provider-metadata",
    "node-taint",
    "nonroot-devices",
    "pause-image",
    "pod-security-admission-config-file",
    "pod-security-policy",
    "prefer-bundled-bin",
    "prime",
    "private-registry",
    "profile",
    "protect-kernel-defaults",
    "repo",
    "resolv-conf",
    "rootless",
    "runtime-image",
    "secrets-encryption",
    "secrets-encryption-provider",
    "selinux",
    "service-cidr",
    "service-node-port-range",
    "servicelb-namespace",
    "snapshotter",
    "storage-backend",
    "storage-cafile",
    "storage-certfile",
    "storage-endpoint",
    "storage-keyfile",
    "supervisor-metrics",
    "system-default-registry",
    "tls-san-security",
    "v",
    "vmodule",
    "vpn-auth",
    "vpn-auth-file",
    "with-node-id",
    "write-kubeconfig",
    "write-kubeconfig-group",
    "write-kubeconfig-mode",
    "write-kubeconfig-name",
];

/// Prefixes of further Kubernetes keys. These also match keys that future versions add.
const KUBERNETES_KEY_PREFIXES: &[&str] = &[
    "kube-",
    "kubelet-",
    "kubernetes-",
    "flannel-",
    "cloud-controller-",
    "cloud-provider-",
    "containerd-",
    "control-plane-",
];

/// Keys of k3s and RKE2, including commonly misremembered ones, each with the equivalent quorate option.
const COUNTERPARTS: &[(&str, &str)] = &[
    ("advertise-address", "node-ip"),
    ("etcd-image", "etcd-binary"),
    ("etcd-s3-config-secret", "etcd-s3-config-file"),
    ("etcd-s3-insecure-skip-verify", "etcd-s3-skip-ssl-verify"),
    ("etcd-s3-insecure-skip-tls-verify", "etcd-s3-skip-ssl-verify"),
    ("etcd-s3-skip-verify", "etcd-s3-skip-ssl-verify"),
    ("etcd-s3-endpoint-ca-name", "etcd-s3-endpoint-ca"),
    ("etcd-s3-bucket-name", "etcd-s3-bucket"),
    ("etcd-snapshot-cron", "etcd-snapshot-schedule-cron"),
    ("etcd-snapshot-schedule", "etcd-snapshot-schedule-cron"),
    ("snapshot-cron", "etcd-snapshot-schedule-cron"),
    ("url", "server"),
];

/// Checks whether `name` is a k3s or RKE2 key that does not apply to quorate.
#[must_use]
pub fn is_key(name: &str) -> bool {
    let name = kebab(name);
    KUBERNETES_KEYS.contains(&name.as_str())
        || KUBERNETES_KEY_PREFIXES.iter().any(|family| name.starts_with(family))
        || (is_of_datastore(&name) && options::find(&name).is_none())
}

/// Returns the quorate option that is equivalent to a k3s or RKE2 key with a different name.
#[must_use]
pub fn counterpart(name: &str) -> Option<&'static str> {
    let name = kebab(name);
    COUNTERPARTS.iter().find(|(theirs, _)| *theirs == name).map(|(_, ours)| *ours)
}

/// Returns the quorate environment variable that is equivalent to a k3s or RKE2 variable, if there is one.
fn variable_counterpart(variable: &str) -> Option<String> {
    let name = ["K3S_", "RKE2_"].iter().find_map(|prefix| variable.strip_prefix(prefix))?;
    let name = name.to_lowercase().replace('_', "-");
    let option = match name.as_str() {
        "config-file" => return Some(options::CONFIG_VARIABLE.to_owned()),
        "url" => options::SERVER.name,
        "cluster-secret" => options::TOKEN.name,
        name => counterpart(name).unwrap_or(name),
    };
    options::find(option).map(options::OptionSpec::variable)
}

/// Returns a warning for each k3s or RKE2 environment variable that has an equivalent in quorate. The warnings never
/// include the value, because it may be a secret.
pub(super) fn ignored_variables(variables: &BTreeMap<OsString, OsString>) -> Vec<ConfigProblem> {
    let warning = |name: &str| {
        let message = format!("quorate ignores this variable; set {} instead", variable_counterpart(name)?);
        Some(ConfigProblem::new(OptionOrigin::of_variable(name), message))
    };
    variables.iter().filter(|(_, value)| !value.is_empty()).filter_map(|(name, _)| warning(name.to_str()?)).collect()
}

/// Checks whether `name` configures the SQL database that k3s and RKE2 can use instead of etcd.
#[must_use]
pub fn is_of_datastore(name: &str) -> bool {
    let name = kebab(name);
    name == "kine-tls" || ["datastore-", "storage-"].iter().any(|family| name.starts_with(family))
}

/// Returns one message that lists all the k3s and RKE2 keys that must be removed from a file.
pub(super) fn unsupported_keys_message(names: &[String]) -> String {
    let (of_datastore, others): (Vec<String>, Vec<String>) =
        names.iter().cloned().partition(|name| is_of_datastore(name));
    let datastore = || {
        format!(
            "quorate only needs the address of the database (datastore-endpoint); remove {}",
            of_datastore.join(", ")
        )
    };
    match (of_datastore.is_empty(), others.is_empty()) {
        (true, _) => kubernetes_keys_message(&others),
        (false, true) => datastore(),
        (false, false) => format!("{}. {}", datastore(), kubernetes_keys_message(&others)),
    }
}

/// Returns the part of the message that lists the keys for Kubernetes, as opposed to the keys for its SQL database.
fn kubernetes_keys_message(names: &[String]) -> String {
    let shown: Vec<String> = names
        .iter()
        .map(|name| match counterpart(name) {
            Some(ours) => format!("{name} (use {ours} instead)"),
            None => name.clone(),
        })
        .collect();
    let shown = shown.join(", ");
    match names.len() {
        1 => format!("1 key is for Kubernetes and has no effect here; remove it: {shown}"),
        count => format!("{count} keys are for Kubernetes and have no effect here; remove them: {shown}"),
    }
}

/// The key in RKE1's `cluster.yml` that contains the snapshot settings.
pub(super) const SERVICES: &str = "services";
/// The key in RKE1's `cluster.yml` that lists the nodes.
pub(super) const NODES: &str = "nodes";

/// The top-level keys of RKE1's `cluster.yml`, from its `types/rke_types.go`.
const RKE1_KEYS: [&str; 27] = [
    NODES,
    SERVICES,
    "network",
    "authentication",
    "addons",
    "addons_include",
    "system_images",
    "ssh_key_path",
    "ssh_cert_path",
    "ssh_agent_auth",
    "authorization",
    "ignore_docker_version",
    "enable_cri_dockerd",
    "kubernetes_version",
    "private_registries",
    "ingress",
    "cluster_name",
    "cloud_provider",
    "prefix_path",
    "win_prefix_path",
    "addon_job_timeout",
    "bastion_host",
    "monitoring",
    "restore",
    "rotate_certificates",
    "dns",
    "upgrade_strategy",
];

/// The format of a configuration file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FileKind {
    /// A quorate configuration file. Files from k3s and RKE2 have the same format.
    Own,
    /// RKE1's `cluster.yml`.
    Rke1,
    /// A format that quorate does not support, such as a Kubernetes object.
    Other {
        /// What the user should do instead.
        message: String,
        /// The line that identifies the format.
        line: usize,
    },
}

fn find_entry<'n>(entries: &'n [(YamlNode, YamlNode)], name: &str) -> Option<&'n (YamlNode, YamlNode)> {
    entries.iter().find(|(key, _)| matches!(&key.value, YamlValue::Text(text) if text == name))
}

/// Detects the format of a file from its top-level entries.
pub(super) fn file_kind(entries: &[(YamlNode, YamlNode)]) -> FileKind {
    for key in ["rancher_kubernetes_engine_config", "rancherKubernetesEngineConfig"] {
        if let Some((node, _)) = find_entry(entries, key) {
            let what = format!(
                "this is a Rancher cluster definition; copy `services` and its `etcd` section from under `{key}` into \
                 a separate file, with `services` at the top level"
            );
            return FileKind::Other { message: what, line: node.line };
        }
    }

    if let Some((key, value)) = find_entry(entries, "apiVersion") {
        let version = if let YamlValue::Text(text) = &value.value { escape_control(text) } else { String::new() };
        let group = version.split('/').next().unwrap_or_default();
        let instead = match group {
            "provisioning.cattle.io" => {
                "set etcd-snapshot-schedule-cron, etcd-snapshot-retention and etcd-s3… to the values of snapshotScheduleCron, snapshotRetention and s3 in `spec.rkeConfig.etcd`"
            }
            "management.cattle.io" => {
                "copy `services` and its `etcd` section from `spec.rancherKubernetesEngineConfig` into a separate \
                 file, and use RKE1's key names (backup_config, not backupConfig)"
            }
            _ => "see docs/reference/configuration.md for all keys",
        };
        return FileKind::Other {
            message: format!("this is a Kubernetes object ({version}), not a quorate configuration file; {instead}"),
            line: key.line,
        };
    }

    let is_rke1 = find_entry(entries, SERVICES).is_some()
        || find_entry(entries, NODES).is_some_and(|(_, value)| matches!(value.value, YamlValue::List(_)));
    if is_rke1 { FileKind::Rke1 } else { FileKind::Own }
}

/// Checks whether `name` is a top-level key of RKE1's `cluster.yml`.
pub(super) fn is_rke1_key(name: &str) -> bool {
    RKE1_KEYS.contains(&name)
        || ["rotate_encryption_key", "version", "etcd"].contains(&name)
        || name.starts_with("cri_dockerd_")
}

/// Checks whether the value of `restore` in a `cluster.yml` requests a restore, as in `restore: {restore: true}`.
pub(super) fn requests_restore(value: &YamlNode) -> bool {
    let YamlValue::Map(entries) = &value.value else { return false };
    let text = find_entry(entries, "restore").map(|(_, value)| &value.value);
    matches!(text, Some(YamlValue::Text(text)) if crate::value_types::parse_switch(text) == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_another_datastore_are_refused_for_their_own_reason() {
        let message =
            |names: &[&str]| unsupported_keys_message(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        assert!(message(&["storage-cafile"]).ends_with("(datastore-endpoint); remove storage-cafile"));
        let both = message(&["cni", "kine-tls", "storage_cafile"]);
        assert!(both.contains("; remove kine-tls, storage_cafile. 1 key is for Kubernetes"), "{both}");
        assert!(!message(&["cni"]).contains("datastore"));
    }

    #[test]
    fn none_of_our_own_options_is_taken_for_theirs() {
        for spec in options::OPTIONS {
            assert!(!is_key(spec.name), "{}", spec.name);
            assert_eq!(counterpart(spec.name), None, "{}", spec.name);
        }
        for (theirs, ours) in COUNTERPARTS {
            assert!(options::find(ours).is_some(), "{theirs}: {ours}");
        }
        assert!(
            KUBERNETES_KEYS.is_sorted_by(|left, right| left < right || left.starts_with("http")),
            "in order, to see what is missing"
        );
    }
}
