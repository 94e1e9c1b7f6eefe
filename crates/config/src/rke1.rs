//! Translates the snapshot settings in RKE1's `cluster.yml` into quorate's options. A file counts as a `cluster.yml` if
//! it has `services` or `nodes`.
//!
//! Only the keys for recurring snapshots under `services.etcd` are read. They are interpreted as in RKE 0.2 to 1.8 (see
//! its `types/rke_types.go` and `cluster/defaults.go`):
//!
//! - `null`, `""`, `0` and `{}`, which RKE's tools write, mean "not set" and select RKE's defaults.
//! - By default, `snapshot` is on, `creation` is 12h and `retention` is 72h. In `backup_config`, `enabled` is on,
//!   `interval_hours` is 12 and `retention` is 6. Snapshots are therefore disabled only by an explicit
//!   `snapshot: false` or `enabled: false`.
//! - `backup_config` replaces the older keys `snapshot`, `creation` and `retention`.
//!
//! As in quorate's own files, a key that closely resembles a known key is an error. Every other source takes precedence
//! over a `cluster.yml`.

use quorate_base::text::{duration, escape_control};

use crate::yaml::{YamlNode, YamlValue};
use crate::{options, suggest};

pub(super) const SCHEDULE_OPTION: &str = "etcd-snapshot-schedule-cron";
const DISABLE_OPTION: &str = "etcd-disable-snapshots";
pub(super) const RETENTION_OPTION: &str = "etcd-snapshot-retention";
pub(super) const POLICY_OPTION: &str = "etcd-snapshot-retention-policy";
const TIMEOUT_OPTION: &str = "etcd-snapshot-timeout";
const DIR_OPTION: &str = "etcd-snapshot-dir";

/// Groups of related options. If another source sets any option in a group, the whole group from `cluster.yml` is
/// ignored.
const OPTION_GROUPS: [&[&str]; 12] = [
    &[SCHEDULE_OPTION, DISABLE_OPTION],
    &[RETENTION_OPTION, POLICY_OPTION],
    &[TIMEOUT_OPTION],
    &[DIR_OPTION],
    &[options::ETCD_S3.name],
    &[options::ETCD_S3_ACCESS_KEY.name],
    &[options::ETCD_S3_SECRET_KEY.name],
    &[options::ETCD_S3_BUCKET.name],
    &[options::ETCD_S3_REGION.name],
    &[options::ETCD_S3_ENDPOINT.name],
    &[options::ETCD_S3_FOLDER.name],
    &[options::ETCD_S3_ENDPOINT_CA.name],
];

/// Returns the group that contains the option `name`, or `None` if a `cluster.yml` cannot set that option.
pub(super) fn group(name: &str) -> Option<&'static [&'static str]> {
    OPTION_GROUPS.into_iter().find(|group| group.contains(&name))
}

/// Checks whether `name` is one of the two options for local retention.
pub(super) fn is_retention(name: &str) -> bool {
    name == RETENTION_OPTION || name == POLICY_OPTION
}

/// The keys of `s3backupconfig`, each with the equivalent quorate option.
pub(super) const S3_KEYS: [(&str, &str); 7] = [
    ("access_key", options::ETCD_S3_ACCESS_KEY.name),
    ("secret_key", options::ETCD_S3_SECRET_KEY.name),
    ("bucket_name", options::ETCD_S3_BUCKET.name),
    ("region", options::ETCD_S3_REGION.name),
    ("endpoint", options::ETCD_S3_ENDPOINT.name),
    ("folder", options::ETCD_S3_FOLDER.name),
    ("custom_ca", options::ETCD_S3_ENDPOINT_CA.name),
];

/// RKE's default for `creation`.
const DEFAULT_CREATION_SECS: u64 = 12 * 3600;
/// RKE's default for the older `retention` key.
const DEFAULT_RETENTION_SECS: u64 = 72 * 3600;

/// The schema of one mapping in `cluster.yml`.
struct Rke1Section {
    name: &'static str,
    /// The keys that quorate reads.
    read: &'static [&'static str],
    /// The keys that are valid in RKE1, but that quorate ignores.
    others: &'static [&'static str],
}

const SERVICES_SECTION: Rke1Section = Rke1Section {
    name: "services",
    read: &["etcd"],
    others: &["kube-api", "kube-controller", "scheduler", "kubelet", "kubeproxy"],
};
const ETCD_SECTION: Rke1Section = Rke1Section {
    name: "services.etcd",
    read: &["snapshot", "creation", "retention", "backup_config"],
    others: &[
        "image",
        "extra_args",
        "extra_args_array",
        "extra_binds",
        "extra_env",
        "win_extra_args",
        "win_extra_args_array",
        "win_extra_binds",
        "win_extra_env",
        "external_urls",
        "ca_cert",
        "cert",
        "key",
        "path",
        "uid",
        "gid",
    ],
};
const BACKUP_SECTION: Rke1Section = Rke1Section {
    name: "backup_config",
    read: &["enabled", "interval_hours", "retention", "safe_timestamp", "timeout", "s3backupconfig"],
    others: &[],
};
const S3_BACKUP_SECTION: Rke1Section = Rke1Section {
    name: "s3backupconfig",
    read: &["access_key", "secret_key", "bucket_name", "region", "endpoint", "folder", "custom_ca"],
    others: &[],
};
/// The nested mappings whose keys users may put at the wrong level.
const NESTED_SECTIONS: [&Rke1Section; 2] = [&BACKUP_SECTION, &S3_BACKUP_SECTION];

/// A value, and the number of the line that it comes from.
pub(super) type WithLine<T> = (T, usize);

/// The options, warnings and errors that result from translating a `cluster.yml`.
#[derive(Debug, Default)]
pub(super) struct Rke1Translation {
    pub(super) values: Vec<(&'static str, WithLine<String>)>,
    pub(super) notes: Vec<WithLine<String>>,
    pub(super) problems: Vec<WithLine<String>>,
    /// True if the file does not set a retention, so that RKE's default is used.
    pub(super) is_retention_default: bool,
    /// Explains how the retention was interpreted. It is shown only if no other source overrides the retention.
    pub(super) retention_note: Option<WithLine<String>>,
    /// Explains the default schedule. It is shown only if no other source overrides the schedule.
    pub(super) schedule_note: Option<WithLine<String>>,
}

impl Rke1Translation {
    fn set(&mut self, name: &'static str, text: impl Into<String>, line: usize) {
        self.values.push((name, (text.into(), line)));
    }

    fn add_warning(&mut self, line: usize, text: impl Into<String>) {
        self.notes.push((text.into(), line));
    }

    fn add_problem(&mut self, line: usize, text: impl Into<String>) {
        self.problems.push((text.into(), line));
    }

    /// Returns the entries of a mapping after checking its keys. Returns no entries if the node is blank, or if it is
    /// not a mapping, which is reported.
    fn section_entries<'n>(&mut self, place: &Rke1Section, node: &'n YamlNode) -> &'n [(YamlNode, YamlNode)] {
        match &node.value {
            YamlValue::Map(entries) => {
                self.check_keys(place, entries);
                entries
            }
            _ if node.is_blank() => &[],
            _ => {
                let name = place.name.rsplit('.').next().unwrap_or(place.name);
                self.add_problem(node.line, format!("`{name}` must be a mapping"));
                &[]
            }
        }
    }

    /// Parses the value of the key `name`. Returns `None` if it is not set, or if it is invalid, which is reported.
    fn parse_key<T>(
        &mut self,
        entries: &[(YamlNode, YamlNode)],
        name: &str,
        requirement: &str,
        parse: impl Fn(&str) -> ParseOutcome<T>,
    ) -> Option<WithLine<T>> {
        let node = find_value(entries, name).filter(|node| !node.is_blank())?;
        let text = match &node.value {
            YamlValue::Text(text) => text.trim(),
            _ => "a list or a mapping",
        };
        match parse(text) {
            ParseOutcome::As(value) => Some((value, node.line)),
            ParseOutcome::NotSet => None,
            ParseOutcome::Wrong => {
                self.add_problem(node.line, format!("`{name}` must be {requirement}, not `{}`", escape_control(text)));
                None
            }
        }
    }

    /// Reports duplicate, misspelled and misplaced keys as errors, and other unused keys as a warning.
    fn check_keys(&mut self, place: &Rke1Section, entries: &[(YamlNode, YamlNode)]) {
        let mut others = Vec::new();
        let mut seen: Vec<&str> = Vec::new();
        for (key, _) in entries {
            let YamlValue::Text(name) = &key.value else {
                self.add_problem(key.line, "a key must be a string");
                continue;
            };

            let shown = escape_control(name);
            if seen.contains(&name.as_str()) {
                self.add_problem(key.line, format!("`{shown}` is given twice in {}", place.name));
            } else if place.read.contains(&name.as_str()) {
            } else if place.others.contains(&name.as_str()) {
                others.push(shown);
            } else if let Some(meant) = suggest_key(name, place.read) {
                self.add_problem(key.line, format!("unknown key `{shown}` in {}; did you mean `{meant}`?", place.name));
            } else if let Some((below, meant)) = NESTED_SECTIONS
                .iter()
                .filter(|below| place.name != "services" && below.name != place.name)
                .find_map(|below| Some((below, suggest_key(name, below.read)?)))
            {
                self.add_problem(
                    key.line,
                    format!("`{shown}` does not belong in {}; put `{meant}` under `{}`", place.name, below.name),
                );
            } else {
                others.push(shown);
            }
            seen.push(name);
        }

        if !others.is_empty()
            && let Some((key, _)) = entries.first()
        {
            self.add_warning(key.line, format!("quorate ignores these keys in {}: {}", place.name, others.join(", ")));
        }
    }
}

/// Returns the known key that differs from `name` only in separators, case, or a letter or two.
fn suggest_key(name: &str, known: &'static [&'static str]) -> Option<&'static str> {
    let plain = |text: &str| suggest::kebab(text).replace('-', "");
    let wrong = plain(name);
    let same = known.iter().find(|known| plain(known) == wrong).copied();
    same.or_else(|| {
        let kebabs: Vec<String> = known.iter().map(|known| suggest::kebab(known)).collect();
        let closest = suggest::closest(name, kebabs.iter().map(String::as_str))?;
        known.iter().zip(&kebabs).find(|(_, kebab)| *kebab == closest).map(|(known, _)| *known)
    })
}

enum ParseOutcome<T> {
    As(T),
    NotSet,
    Wrong,
}

fn find_value<'n>(entries: &'n [(YamlNode, YamlNode)], name: &str) -> Option<&'n YamlNode> {
    let mut all = entries.iter().filter(|(key, _)| key.value == YamlValue::Text(name.to_owned()));
    all.next().map(|(_, value)| value)
}

/// Parses a boolean according to YAML 1.1, the version that RKE1 uses.
fn parse_yaml_bool(text: &str) -> ParseOutcome<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" => ParseOutcome::As(true),
        "n" => ParseOutcome::As(false),
        _ => crate::value_types::parse_switch(text).map_or(ParseOutcome::Wrong, ParseOutcome::As),
    }
}

fn parse_positive_number(text: &str) -> ParseOutcome<u32> {
    match text.parse() {
        Ok(0) => ParseOutcome::NotSet,
        Ok(number) => ParseOutcome::As(number),
        Err(_) => ParseOutcome::Wrong,
    }
}

/// Parses a duration into seconds. Zero means "not set".
fn parse_duration_seconds(text: &str) -> ParseOutcome<u64> {
    match duration::parse(text) {
        Some(0) => ParseOutcome::NotSet,
        Some(seconds) => ParseOutcome::As(seconds),
        None if text == "0" => ParseOutcome::NotSet,
        None => ParseOutcome::Wrong,
    }
}

/// Translates the value of the `services` key, which is on line `line`.
pub(super) fn translate(line: usize, services: &YamlNode) -> Rke1Translation {
    let mut out = Rke1Translation::default();
    let entries = out.section_entries(&SERVICES_SECTION, services);
    let nothing = YamlNode { line, value: YamlValue::Nothing };
    let node = find_value(entries, "etcd").unwrap_or(&nothing);
    let etcd = out.section_entries(&ETCD_SECTION, node);
    // An empty mapping counts as present, and selects RKE's defaults.
    let is_there = |found: &&YamlNode| !found.is_blank() || matches!(found.value, YamlValue::Map(_));
    match find_value(etcd, "backup_config").filter(is_there) {
        Some(found) => backup_config(&mut out, found, etcd),
        None => translate_legacy_keys(&mut out, node.line, etcd),
    }
    out
}

/// Translates the older keys, which specify an interval and a maximum age.
fn translate_legacy_keys(out: &mut Rke1Translation, line: usize, etcd: &[(YamlNode, YamlNode)]) {
    let (is_on, at) = out.parse_key(etcd, "snapshot", "true or false", parse_yaml_bool).unwrap_or((true, line));

    let requirement = "a duration such as 5m0s or 24h";
    let creation = out.parse_key(etcd, "creation", requirement, parse_duration_seconds);
    let is_creation_default = creation.is_none();
    let (creation, creation_at) = creation.unwrap_or((DEFAULT_CREATION_SECS, at));

    let retention = out.parse_key(etcd, "retention", requirement, parse_duration_seconds);
    out.is_retention_default = retention.is_none();
    let (retention, retention_at) = retention.unwrap_or((DEFAULT_RETENTION_SECS, at));

    if !is_on {
        out.set(DISABLE_OPTION, "true", at);
        out.add_warning(at, "no scheduled snapshots: `snapshot` is false");
        return;
    }

    out.set(SCHEDULE_OPTION, format!("@every {}", duration::format_go(creation)), creation_at);
    if is_creation_default {
        // RKE changed this default after its documentation was written.
        let what = "`creation` is not set, so snapshots are taken every 12 hours, as in later versions of RKE1; for \
             the 5 minutes that RKE1's documentation states, set `creation: 5m0s` in services.etcd";
        out.schedule_note = Some((what.to_owned(), creation_at));
    }

    // Keep the newest snapshot regardless of its age.
    out.set(POLICY_OPTION, format!("last=1,within={}", duration::format_age(retention)), retention_at);
    let what = format!(
        "`retention` is an age here: scheduled snapshots older than {} are deleted, except the newest",
        duration::format_go(retention)
    );
    out.retention_note = Some((what, retention_at));
}

fn s3_backup_config(out: &mut Rke1Translation, found: &YamlNode) {
    let entries = out.section_entries(&S3_BACKUP_SECTION, found);
    let before = out.values.len();
    for (theirs, ours) in S3_KEYS {
        let text = |text: &str| ParseOutcome::As(text.to_owned());
        if let Some((text, line)) = out.parse_key(entries, theirs, "a string", text) {
            out.set(ours, text, line);
        }
    }
    if out.values.len() > before {
        out.set(options::ETCD_S3.name, "true", found.line);
    }
}

/// Translates `backup_config` (RKE 0.2 and later), which specifies an interval and a number of snapshots to keep.
fn backup_config(out: &mut Rke1Translation, found: &YamlNode, etcd: &[(YamlNode, YamlNode)]) {
    let config = out.section_entries(&BACKUP_SECTION, found);

    let is_set = |name: &&str| find_value(etcd, name).is_some_and(|node| !node.is_blank());
    let older: Vec<&str> = ["snapshot", "creation", "retention"].into_iter().filter(is_set).collect();
    if !older.is_empty() {
        out.add_warning(found.line, format!("`backup_config` overrides the older etcd settings: {}", older.join(", ")));
    }

    let (is_on, at) = out.parse_key(config, "enabled", "true or false", parse_yaml_bool).unwrap_or((true, found.line));
    let (hours, hours_at) =
        out.parse_key(config, "interval_hours", "a number of hours", parse_positive_number).unwrap_or((12, at));
    let count = out.parse_key(config, "retention", "a number of snapshots", parse_positive_number);
    out.is_retention_default = count.is_none();
    let (count, count_at) = count.unwrap_or((6, at));

    // Validate the value but ignore it, because quorate's timestamps never contain colons.
    out.parse_key(config, "safe_timestamp", "true or false", parse_yaml_bool);
    if let Some((seconds, line)) = out.parse_key(config, "timeout", "a number of seconds", parse_positive_number) {
        out.set(TIMEOUT_OPTION, format!("{seconds}s"), line);
    }
    if let Some(s3) = find_value(config, "s3backupconfig") {
        s3_backup_config(out, s3);
    }

    if !is_on {
        out.set(DISABLE_OPTION, "true", at);
        out.add_warning(at, "no scheduled snapshots: `backup_config` is not enabled");
        return;
    }

    out.set(SCHEDULE_OPTION, format!("@every {hours}h"), hours_at);
    out.set(RETENTION_OPTION, count.to_string(), count_at);
    let what = format!(
        "`retention` is a count here, as in RKE's documentation: the newest {count} scheduled snapshots of this node \
         are kept (RKE's own code treated it as an age of {count} times {hours} h, and one Rancher page describes \
         it as days)"
    );
    out.retention_note = Some((what, count_at));
}
