//! Resolves each option from its sources, and provides typed access to the result.
//!
//! The command line has the highest precedence, followed by the environment, the files and the defaults. Among the
//! files, a later key replaces an earlier one, and `key+` appends to a list. A list on the command line or in the
//! environment replaces the list from the files. Every value keeps its origin, so that messages can point to it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use quorate_base::secret;

use crate::merge::FileValues;
use crate::options::{OPTIONS, OptionKind, OptionSpec};
use crate::problem::{ConfigProblem, OptionOrigin, ProblemKind};
use crate::raw_options::{RawOptions, ValueSource, check_value, split_values};
use crate::rke1::{POLICY_OPTION, RETENTION_OPTION, SCHEDULE_OPTION};
use crate::rke1_nodes::Rke1Node;
use crate::value_types::parse_switch;
use crate::{kubernetes, options, rke1, suggest};

/// The effective values of all options, as text, each with its origin. Options that are not set have their default
/// value.
#[derive(Clone, Debug, Default)]
pub struct ResolvedOptions {
    values: BTreeMap<&'static str, Vec<(String, OptionOrigin)>>,
    /// True if the snapshot schedule comes from RKE1's `cluster.yml`.
    pub is_scheduled_by_rke1: bool,
    /// True if one of the files is an RKE1 `cluster.yml`.
    pub has_cluster_yml: bool,
    /// Warnings that explain how the schedule and retention in RKE1's `cluster.yml` were interpreted, if they are in
    /// effect.
    pub(super) rke1_notes: Vec<ConfigProblem>,
    /// The etcd nodes in RKE1's `cluster.yml`.
    pub(super) rke1_nodes: Vec<Rke1Node>,
    /// The file and line of RKE1's `nodes` key.
    pub(super) rke1_nodes_origin: Option<OptionOrigin>,
    /// The file and line of an empty `cluster-reset-restore-path`, if no other source sets that option.
    pub(super) blank_restore_path: Option<OptionOrigin>,
}

impl ResolvedOptions {
    /// Returns all values of an option as `(text, origin)` pairs. The slice is empty if the option has no value.
    #[must_use]
    pub fn all(&self, spec: &OptionSpec) -> &[(String, OptionOrigin)] {
        self.values.get(spec.name).map_or(&[], Vec::as_slice)
    }

    pub(super) fn all_mut(&mut self, spec: &OptionSpec) -> &mut [(String, OptionOrigin)] {
        self.values.get_mut(spec.name).map_or(&mut [], Vec::as_mut_slice)
    }

    /// Returns the first value of an option, which is the only value unless the option is a list, as `(text, origin)`.
    #[must_use]
    pub fn one(&self, spec: &OptionSpec) -> Option<&(String, OptionOrigin)> {
        self.all(spec).first()
    }

    /// Replaces the values of the option `name` with its values in `other`.
    pub fn take(&mut self, name: &'static str, other: &Self) {
        self.values.insert(name, other.values.get(name).cloned().unwrap_or_default());
    }

    /// Returns the origin of an option's first value.
    #[must_use]
    pub fn origin(&self, spec: &OptionSpec) -> OptionOrigin {
        self.one(spec).map_or(OptionOrigin::Default, |(_, origin)| origin.clone())
    }

    /// Checks whether an option was set explicitly, rather than left at its default.
    #[must_use]
    pub fn is_set(&self, spec: &OptionSpec) -> bool {
        self.one(spec).is_some_and(|(_, origin)| *origin != OptionOrigin::Default)
    }
}

/// Selects the source with the highest precedence for each option. Invalid values from the command line and the
/// environment are added to `problems`. Values from files have already been validated.
pub fn resolve(given: &RawOptions, files: &FileValues, problems: &mut Vec<ConfigProblem>) -> ResolvedOptions {
    let mut resolved = ResolvedOptions {
        rke1_nodes: files.rke1_nodes.clone(),
        rke1_nodes_origin: files.rke1_nodes_origin.clone(),
        ..ResolvedOptions::default()
    };

    let is_said = |name: &&str| {
        given.options.contains_key(*name) || files.values.get(*name).is_some_and(|texts| !texts.is_empty())
    };
    let is_group_said = |name: &str| rke1::group(name).is_some_and(|group| group.iter().any(is_said));
    let from_rke1 = |name: &str| {
        let rke1 = files.rke1.as_ref()?;
        // RKE's default retention suits RKE's schedule. With a different schedule, it could delete too many snapshots.
        let is_stray = rke1.is_retention_default && rke1::is_retention(name) && is_group_said(SCHEDULE_OPTION);
        if is_stray || is_group_said(name) { None } else { rke1.values.get(name) }
    };

    resolved.is_scheduled_by_rke1 = from_rke1(SCHEDULE_OPTION).is_some();
    resolved.has_cluster_yml = files.rke1.is_some();
    if let Some(rke1) = &files.rke1 {
        let is_retained_by_rke1 = [RETENTION_OPTION, POLICY_OPTION].into_iter().any(|name| from_rke1(name).is_some());
        if resolved.is_scheduled_by_rke1 {
            resolved.rke1_notes.extend(rke1.schedule_note.clone());
        }
        if is_retained_by_rke1 {
            resolved.rke1_notes.extend(rke1.retention_note.clone());
        }
    }

    for spec in OPTIONS {
        let from_given = given.options.get(spec.name).and_then(|(texts, origin)| {
            let source = match origin {
                OptionOrigin::Environment(_) | OptionOrigin::EnvironmentFile { .. } => ValueSource::Environment,
                _ => ValueSource::CommandLine,
            };
            let parts = texts.iter().flat_map(|text| split_values(spec, text, source));
            Some(parts.map(|text| (text, origin.clone())).collect()).filter(|parts: &Vec<_>| !parts.is_empty())
        });

        let from_files = || {
            let texts = files.values.get(spec.name).filter(|texts| !texts.is_empty());
            let texts = texts.or_else(|| from_rke1(spec.name))?;
            Some(texts.iter().map(|text| (text.text.clone(), text.origin.clone())).collect())
        };
        let by_default = || match spec.default {
            "" => Vec::new(),
            default => vec![(default.to_owned(), OptionOrigin::Default)],
        };
        let values: Vec<(String, OptionOrigin)> = from_given.or_else(from_files).unwrap_or_else(by_default);

        for (text, origin) in values.iter().filter(|(_, origin)| !matches!(origin, OptionOrigin::File { .. })) {
            check_value(spec, text, origin, problems);
        }

        if values.is_empty() && spec.kind == OptionKind::Snapshot {
            resolved.blank_restore_path.clone_from(&files.blank_restore_path);
        }
        resolved.values.insert(spec.name, values);
    }

    resolved
}

/// Returns a problem for each unknown environment variable that starts with `QUORATE_`, because it is probably
/// misspelled.
pub fn unknown_variables<'v>(variables: impl Iterator<Item = &'v OsString>) -> Vec<ConfigProblem> {
    // These variables are valid, although they are not options.
    const OTHERS: [&str; 4] =
        [options::CONFIG_VARIABLE, options::LOG_VARIABLE, "QUORATE_COMMIT", "QUORATE_PREVIOUS_NODES"];
    let known: Vec<String> = OPTIONS.iter().map(OptionSpec::variable).collect();
    let is_known = |name: &str| known.iter().any(|known| known == name) || OTHERS.contains(&name);
    let mut problems: Vec<ConfigProblem> = variables
        .filter_map(|name| name.to_str())
        .filter(|name| name.starts_with("QUORATE_") && !name.starts_with("QUORATE_TEST_") && !is_known(name))
        .map(|name| {
            let plain = name.trim_start_matches("QUORATE_").to_lowercase().replace('_', "-");
            let meant = kubernetes::counterpart(&plain)
                .or_else(|| suggest::closest(&plain, OPTIONS.iter().map(|spec| spec.name)));
            let message = match meant {
                Some(meant) => {
                    format!("unknown variable; did you mean {}?", variable_for_option(meant))
                }
                None => "unknown variable".into(),
            };
            ConfigProblem::new(OptionOrigin::of_variable(name), message)
        })
        .collect();
    problems.sort_by_key(|problem| problem.origin.sort_key());
    problems
}

fn variable_for_option(name: &str) -> String {
    options::find(name).map_or_default(OptionSpec::variable)
}

/// Whether the configuration is loaded for a server or for another command. Some checks apply only to servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadPurpose {
    Server,
    /// Any command other than `quorate server`. Incomplete S3 settings are accepted, because the running server may
    /// have the rest.
    Command,
}

/// Parses the resolved values of options into typed values, and collects any problems.
pub(super) struct OptionParser<'a> {
    pub(super) resolved: &'a ResolvedOptions,
    pub(super) problems: &'a mut Vec<ConfigProblem>,
}

impl OptionParser<'_> {
    /// Parses the value of a single-valued option. Returns `None` if the option is unset or invalid. Invalid values
    /// have already been reported by the check of their `OptionKind`.
    pub(super) fn parse_single<T>(&self, spec: &OptionSpec, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        self.resolved.one(spec).and_then(|(text, _)| parse(text))
    }

    /// Parses the values of a list option, skipping invalid values.
    pub(super) fn list<T>(&self, spec: &OptionSpec, parse: impl Fn(&str) -> Option<T>) -> Vec<T> {
        self.resolved.all(spec).iter().filter_map(|(text, _)| parse(text)).collect()
    }

    /// Returns the value of a port option, or 0 if it is invalid.
    pub(super) fn port(&self, spec: &OptionSpec) -> u16 {
        self.parse_single(spec, |text| text.parse().ok()).unwrap_or_default()
    }

    /// Returns the value of a boolean option, or false if it is invalid.
    pub(super) fn switch(&self, spec: &OptionSpec) -> bool {
        self.parse_single(spec, parse_switch).unwrap_or(false)
    }

    /// Reports a problem that is not attributed to the value of a single option.
    pub(super) fn problem(&mut self, origin: OptionOrigin, message: impl Into<String>) {
        self.problems.push(ConfigProblem::new(origin, message));
    }

    /// Reports a problem with the value of one option.
    fn report_invalid(&mut self, spec: &OptionSpec, message: String) {
        self.problems.push(ConfigProblem::new(self.resolved.origin(spec), message).about(spec));
    }

    /// Returns the value of a path option as an absolute path. Reports a path that starts with `~` or is not UTF-8.
    pub(super) fn path(&mut self, spec: &OptionSpec) -> Option<PathBuf> {
        let text = self.resolved.one(spec)?.0.clone();
        self.parse_path(spec, &text)
    }

    /// Like [`Self::path`], for an option whose flag can be repeated.
    pub(super) fn paths(&mut self, spec: &OptionSpec) -> Vec<PathBuf> {
        let texts = self.list(spec, |text| Some(text.to_owned()));
        texts.iter().filter_map(|text| self.parse_path(spec, text)).collect()
    }

    fn parse_path(&mut self, spec: &OptionSpec, text: &str) -> Option<PathBuf> {
        let name = spec.name;
        if secret::is_secret_instead_of_file(name, text) {
            let message = format!("`{name}` {}", secret::NOT_A_FILE_MESSAGE);
            let problem = ConfigProblem::new(self.resolved.origin(spec), message).about(spec);
            self.problems.push(problem.with_kind(ProblemKind::SuspiciousValue));
            return None;
        }

        let is_typed = matches!(self.resolved.origin(spec), OptionOrigin::CommandLine(_));
        let is_standard_input = text == "-" && is_typed && secret::names_secret_file(name);
        let path = PathBuf::from(if is_standard_input { quorate_base::host::STANDARD_INPUT } else { text });
        if path.starts_with("~") {
            let message = format!("`{name}` is {}, but quorate does not expand ~; use the full path", path.display());
            self.report_invalid(spec, message);
            return None;
        }

        match std::path::absolute(&path) {
            // Paths are passed to etcd as text.
            Ok(path) if path.to_str().is_none() => {
                let message = format!("`{name}` is {}, which is not UTF-8 text", path.display());
                self.report_invalid(spec, message);
                None
            }
            Ok(path) => Some(path),
            Err(error) => {
                self.report_invalid(spec, format!("cannot make `{name}` absolute: {error}"));
                None
            }
        }
    }
}

/// A difference between the running configuration and a reloaded one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigChange {
    /// The name of the option.
    pub key: &'static str,
    /// The previous value, formatted for messages. Secrets are masked.
    pub from: String,
    /// The new value, formatted for messages. Secrets are masked.
    pub to: String,
    /// True if a running server can apply the change, or false if it requires a restart.
    pub is_live: bool,
}

/// Returns the options that differ between the running configuration and a new one.
#[must_use]
pub fn compare(running: &ResolvedOptions, wanted: &ResolvedOptions) -> Vec<ConfigChange> {
    OPTIONS
        .iter()
        .filter_map(|spec| {
            let texts = |resolved: &ResolvedOptions| {
                resolved.all(spec).iter().map(|(text, _)| text.clone()).collect::<Vec<String>>().join(",")
            };
            let from = texts(running);
            let to = texts(wanted);
            let shown = |text: String| match (spec.secret, text.is_empty()) {
                (_, true) => "not set".into(),
                (true, false) => "***".into(),
                (false, false) => text,
            };
            (from != to).then(|| ConfigChange { key: spec.name, from: shown(from), to: shown(to), is_live: spec.live })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::merge::merge_file;
    use super::*;

    fn merge(files: &[&str]) -> (ResolvedOptions, Vec<ConfigProblem>) {
        let (mut values, mut problems) = (FileValues::default(), Vec::new());
        for (index, text) in files.iter().enumerate() {
            merge_file(Path::new(&format!("/{index}.yaml")), text, &mut values, &mut problems);
        }
        (resolve(&RawOptions::default(), &values, &mut problems), problems)
    }

    fn texts_of(resolved: &ResolvedOptions, name: &str) -> Vec<String> {
        resolved.all(options::find(name).unwrap()).iter().map(|(text, _)| text.clone()).collect()
    }

    #[test]
    fn later_files_replace_and_plus_appends() {
        let (resolved, problems) = merge(&["tls-san: [a, b]\nnode-name: one\n", "tls-san+: c\nnode-name: two\n"]);
        assert_eq!(problems, []);
        assert_eq!(texts_of(&resolved, "tls-san"), ["a", "b", "c"]);
        assert_eq!(texts_of(&resolved, "node-name"), ["two"]);
        let (resolved, _) = merge(&["tls-san: [a]\n", "tls-san+: b\n", "tls-san: c\n"]);
        assert_eq!(texts_of(&resolved, "tls-san"), ["c"], "a later plain key discards what was appended before");
        assert_eq!(resolved.origin(&options::TLS_SAN), OptionOrigin::File { path: "/2.yaml".into(), line: 1 });
    }

    const PAGE: &str =
        "nodes:\n- address: 10.0.0.1\nservices:\n  etcd:\n    snapshot: true\n    creation: 5m0s\n    retention: 24h\n";
    const BACKUP: &str =
        "services:\n  etcd:\n    creation: 1h\n    backup_config:\n      interval_hours: 6\n      retention: 60\n";

    #[test]
    fn a_cluster_yml_is_translated_and_our_own_words_count_more() {
        let values = |files: &[&str]| {
            let (resolved, problems) = merge(files);
            assert_eq!(problems, [], "{files:?}");
            let one = |name: &str| resolved.one(options::find(name).unwrap()).map_or("", |(text, _)| text).to_owned();
            let names = ["schedule-cron", "retention", "retention-policy", "timeout"]
                .map(|name| format!("etcd-snapshot-{name}"));
            let mut found = names.map(|name| one(&name)).to_vec();
            found.push(one("etcd-disable-snapshots"));
            found
        };
        const USUAL: [&str; 5] = ["@every 12h0m0s", "5", "last=1,within=72h", "", "false"];
        const OFF: [&str; 5] = ["0 */12 * * *", "5", "", "", "true"];
        for (files, expected) in [
            (&[PAGE][..], ["@every 5m0s", "5", "last=1,within=24h", "", "false"]),
            // RKE's tools write empty values to mean "not set", so these values must not disable snapshots.
            (&["services: {etcd: {snapshot: yes}}"], USUAL),
            (&["services: {etcd: {snapshot: null, retention: \"\", creation: \"\", backup_config: null}}"], USUAL),
            (&["services: {etcd: {snapshot: \"\", retention: 0, creation: 0, backup_config: \"\"}}"], USUAL),
            (&["services: {etcd: {}}"], USUAL),
            (&["services: {etcd: ~}"], USUAL),
            (&["services: {kubelet: {}}"], USUAL),
            (&["services:"], USUAL),
            (&["nodes: [{address: 10.0.0.1}]"], USUAL),
            (&["services: {etcd: {snapshot: false}}"], OFF),
            (&["services: {etcd: {snapshot: n, creation: 6h}}"], OFF),
            (&[BACKUP], ["@every 6h", "60", "", "", "false"]),
            (&["services: {etcd: {backup_config: {}}}"], ["@every 12h", "6", "", "", "false"]),
            (
                &["services: {etcd: {snapshot: false, backup_config: {interval_hours: 0, retention: 0, timeout: 0, \
                   enabled: \"\", s3backupconfig: {}, safe_timestamp: \"\"}}}"],
                ["@every 12h", "6", "", "", "false"],
            ),
            (&["services: {etcd: {backup_config: {enabled: false}, snapshot: true}}"], OFF),
            (
                &["services: {etcd: {backup_config: ~, snapshot: true, creation: 6h0s}}"],
                ["@every 6h0m0s", "5", "last=1,within=72h", "", "false"],
            ),
            (
                &["services: {etcd: {backup_config: {timeout: 300, safe_timestamp: true}}}"],
                ["@every 12h", "6", "", "300s", "false"],
            ),
            (&[PAGE, BACKUP], ["@every 6h", "60", "", "", "false"]),
            (&[BACKUP, "etcd-snapshot-retention: 9"], ["@every 6h", "9", "", "", "false"]),
            (&[PAGE, "etcd-snapshot-retention: 9"], ["@every 5m0s", "9", "", "", "false"]),
            // RKE's default retention applies only together with RKE's schedule.
            (&["etcd-snapshot-schedule-cron: '@weekly'", "services: {}"], ["@weekly", "5", "", "", "false"]),
            (
                &["etcd-snapshot-schedule-cron: '@daily'", "services: {etcd: {retention: 24h}}"],
                ["@daily", "5", "last=1,within=24h", "", "false"],
            ),
        ] {
            assert_eq!(values(files), expected, "{files:?}");
        }
    }

    /// The actual default of `creation` differs from the one in RKE1's documentation, so quorate warns about it.
    #[test]
    fn a_cluster_yml_without_creation_is_pointed_out() {
        for (files, expected) in [
            (&["services: {etcd: {snapshot: true}}"][..], true),
            (&["nodes: [{address: 10.0.0.1}]"], true),
            (&[PAGE], false),
            (&[BACKUP], false),
            (&["services: {etcd: {snapshot: false}}"], false),
            (&["services: {etcd: {snapshot: true}}", "etcd-snapshot-schedule-cron: '@daily'"], false),
        ] {
            let notes = merge(files).0.rke1_notes;
            assert_eq!(notes.iter().any(|note| note.message.contains("creation: 5m0s")), expected, "{files:?}");
        }
    }

    #[test]
    fn mistakes_in_a_cluster_yml_are_named() {
        let (resolved, _) = merge(&[BACKUP]);
        assert!(resolved.is_scheduled_by_rke1);
        assert_eq!(
            resolved.origin(&options::ETCD_SNAPSHOT_RETENTION),
            OptionOrigin::File { path: "/0.yaml".into(), line: 6 }
        );
        assert!(!merge(&[BACKUP, "etcd-snapshot-schedule-cron: '@daily'"]).0.is_scheduled_by_rke1);
        let (without, _) = merge(&["services: {etcd: {snapshot: false}}"]);
        assert!(without.has_cluster_yml && !merge(&["debug: true"]).0.has_cluster_yml);
        let (resolved, _) =
            merge(&["services: {etcd: {backup_config: {s3backupconfig: {bucket_name: '', region: ''}}}}"]);
        assert!(!resolved.is_set(&options::ETCD_S3), "empty texts are no bucket");
        for (text, what) in [
            ("services: [x]", "must be a mapping"),
            ("services: {etcd: 5}", "must be a mapping"),
            ("services: {etcd: {snapshot: true, creation: 5}}", "such as 5m0s or 24h, not `5`"),
            ("services: {etcd: {snapshot: true, creation: 5s}}", "at least one minute between two"),
            ("services: {etcd: {snapshot: [x]}}", "true or false, not `a list or a mapping`"),
            ("services: {etcd: {backup_config: {interval_hours: x}}}", "must be a number of hours, not `x`"),
            ("services: {etcd: {backup_config: {retention: -1}}}", "must be a number of snapshots, not `-1`"),
            // A key that closely resembles a known key is an error.
            ("services: {etcd: {backupConfig: {enabled: true, intervalHours: 6}}}", "did you mean `backup_config`?"),
            ("services: {etcd: {backup_config: {interval-hours: 6}}}", "did you mean `interval_hours`?"),
            ("services: {etcd: {backup_config: {retentoin: 6}}}", "did you mean `retention`?"),
            ("services: {etcd: {Snapshot: true}}", "did you mean `snapshot`?"),
            ("services: {etcd: {backup_config: {s3BackupConfig: {}}}}", "did you mean `s3backupconfig`?"),
            ("services: {etcd: {backup_config: {s3_backup_config: {}}}}", "did you mean `s3backupconfig`?"),
            ("services: {etcd: {backup_config: {s3backupconfig: {bucketName: x}}}}", "did you mean `bucket_name`?"),
            ("services: {etcd: {interval_hours: 6}}", "put `interval_hours` under `backup_config`"),
            ("services: {etcd: {backup_config: {bucket_name: x}}}", "put `bucket_name` under `s3backupconfig`"),
            ("services: {etcd: {snapshot: true, snapshot: false}}", "`snapshot` is given twice in services.etcd"),
            ("services: {etdc: {snapshot: true}}", "did you mean `etcd`?"),
            ("nodes: []\nservice: {}", "did you mean `services`?"),
            ("nodes: []\ncluster_reset: true", "did you mean `cluster-reset`?"),
            ("nodes: []\nrestore: {restore: true, snapshot_name: x}", "--cluster-reset-restore-path=NAME"),
            ("rancher_kubernetes_engine_config: {services: {}}\ndocker_root_dir: /x", "a Rancher cluster definition"),
            ("apiVersion: provisioning.cattle.io/v1\nkind: Cluster\nspec: {}", "spec.rkeConfig.etcd"),
            ("apiVersion: v1\nkind: Secret", "a Kubernetes object (v1)"),
            ("services: {etcd: {backup_config: {s3backupconfig: x}}}", "`s3backupconfig` must be a mapping"),
            ("services: {}\netcd-snapshot-retentoin: 5", "did you mean `etcd-snapshot-retention`"),
        ] {
            let (_, problems) = merge(&[text]);
            assert_eq!(problems.len(), 1, "{text}: {problems:?}");
            assert!(problems[0].message.contains(what), "{text}: {problems:?}");
        }
    }

    #[test]
    fn rke1s_directory_is_used_unless_another_one_is_named() {
        let (mut values, mut problems) = (FileValues::default(), Vec::new());
        let dir = |values: &FileValues| {
            resolve(&RawOptions::default(), values, &mut Vec::new())
                .one(&options::ETCD_SNAPSHOT_DIR)
                .map(|(text, _)| text.clone())
        };
        values.keep_snapshots_in(Path::new("/opt/rke/etcd-snapshots"));
        assert_eq!(dir(&values), None, "not used without a cluster.yml");
        merge_file(Path::new("/f"), BACKUP, &mut values, &mut problems);
        values.keep_snapshots_in(Path::new("/opt/rke/etcd-snapshots"));
        assert_eq!(dir(&values).as_deref(), Some("/opt/rke/etcd-snapshots"));
        merge_file(Path::new("/g"), "etcd-snapshot-dir: /srv", &mut values, &mut problems);
        assert_eq!(dir(&values).as_deref(), Some("/srv"));
    }

    #[test]
    fn every_problem_is_found_with_its_line() {
        let (_, problems) =
            merge(&["data-dirr: /x\nnode-name: a\nnode-name: b\netcd-client-port: 99999\ndebug: maybe\n\
             node-ip: {a: b}\ntoken: [a]\nnode-name+: c\netcd-arg: {a: b}\n"]);
        let lines: Vec<usize> = problems
            .iter()
            .map(|problem| match &problem.origin {
                OptionOrigin::File { line, .. } => *line,
                _ => 0,
            })
            .collect();
        let mut sorted = lines.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, [1, 3, 4, 5, 6, 7, 8, 9], "{problems:#?}");
        assert!(problems[0].message.contains("did you mean `data-dir`?"));
    }

    #[test]
    fn secrets_are_masked_in_problems() {
        let spec = options::find("token").unwrap();
        assert!(spec.secret);
    }

    #[test]
    fn the_command_line_beats_the_environment_beats_the_files() {
        let (mut values, mut problems) = (FileValues::default(), Vec::new());
        merge_file(Path::new("/f"), "tls-san: [file]\nnode-name: file\ndebug: yes\n", &mut values, &mut problems);
        let mut given = RawOptions::default();
        given.options.insert("tls-san", (vec!["x, y".into()], OptionOrigin::CommandLine("tls-san".into())));
        given.options.insert("node-name", (vec!["env".into()], OptionOrigin::Environment("QUORATE_NODE_NAME".into())));
        let resolved = resolve(&given, &values, &mut problems);
        assert_eq!(problems, []);
        assert_eq!(texts_of(&resolved, "tls-san"), ["x", "y"]);
        assert_eq!(texts_of(&resolved, "node-name"), ["env"]);
        assert_eq!(texts_of(&resolved, "debug"), ["yes"]);
        assert_eq!(texts_of(&resolved, "etcd-client-port"), ["2379"]);
    }

    #[test]
    fn a_variable_that_means_nothing_is_pointed_out() {
        let vars = ["QUORATE_DATADIR", "QUORATE_DEBUG", "QUORATE_LOG", "PATH"];
        let found = unknown_variables(vars.map(OsString::from).iter());
        assert_eq!(found.len(), 1);
        assert!(found[0].message.contains("QUORATE_DATA_DIR"), "{found:?}");
    }

    fn resolved(options: &[(&'static str, &str)]) -> ResolvedOptions {
        let mut given = RawOptions::default();
        for (name, text) in options {
            given.options.insert(name, (vec![(*text).to_owned()], OptionOrigin::CommandLine((*name).to_owned())));
        }
        resolve(&given, &FileValues::default(), &mut Vec::new())
    }

    #[test]
    fn differences_are_named_with_what_they_need_and_secrets_stay_secret() {
        let running = resolved(&[("token", "one"), ("tls-san", "a,b")]);
        let wanted = resolved(&[("token", "two"), ("tls-san", "a"), ("debug", "true"), ("etcd-client-port", "2379")]);
        let change =
            |key, from: &str, to: &str, is_live| ConfigChange { key, from: from.into(), to: to.into(), is_live };
        assert_eq!(
            compare(&running, &wanted),
            [
                change("debug", "false", "true", true),
                change("tls-san", "a,b", "a", true),
                change("token", "***", "***", false),
            ]
        );
        assert_eq!(compare(&wanted, &wanted), [], "an explicit default is no change");
    }
}
