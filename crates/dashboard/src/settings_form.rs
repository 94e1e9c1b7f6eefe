//! Turns the submitted settings form into options. It is given the form and the current settings, and does no I/O.
//!
//! It never silently drops input. A field that would have no effect is rejected, with the reason.

use std::collections::BTreeMap;

use quorate_api::settings::{BackupSettings, S3CheckRequest, SettingsChanges};
use quorate_base::error::diagnostic;
use quorate_base::secret::Secret;
use quorate_config::options::OptionSpec;
use quorate_config::{dashboard_file, options, s3};

use super::document::RequestParams;

/// Values that were typed into [`WRITE_ONLY_OPTIONS`] fields, by option name.
pub type WriteOnlyValues = BTreeMap<&'static str, Secret>;

/// Fields that are never filled in, so an empty field keeps the saved value. The CA is included because it can exceed
/// the maximum size of a form.
pub const WRITE_ONLY_OPTIONS: [&OptionSpec; 3] =
    [&options::ETCD_S3_ACCESS_KEY, &options::ETCD_S3_SECRET_KEY, &options::ETCD_S3_ENDPOINT_CA];
/// The checkbox that removes both S3 keys.
pub const REMOVE_KEYS_FIELD: &str = "no-keys";
/// The checkbox that removes the CA of the S3 endpoint.
pub const REMOVE_CA_FIELD: &str = "no-ca";

/// Fields that show the saved value, so an empty field removes it.
const PREFILLED_OPTIONS: [&OptionSpec; 7] = [
    &options::ETCD_SNAPSHOT_RETENTION,
    &options::ETCD_SNAPSHOT_RETENTION_POLICY,
    &options::ETCD_S3_RETENTION,
    &options::ETCD_S3_ENDPOINT,
    &options::ETCD_S3_BUCKET,
    &options::ETCD_S3_FOLDER,
    &options::ETCD_S3_REGION,
];

/// The label of each option in the form.
const LABELS: [(&OptionSpec, &str); 14] = [
    (&options::ETCD_DISABLE_SNAPSHOTS, "Snapshots"),
    (&options::ETCD_SNAPSHOT_SCHEDULE_CRON, "When"),
    (&options::ETCD_SNAPSHOT_RETENTION, "Keep"),
    (&options::ETCD_SNAPSHOT_RETENTION_POLICY, "Also keep"),
    (&options::ETCD_S3_RETENTION, "In S3"),
    (&options::ETCD_S3, "Save to"),
    (&options::ETCD_S3_ONLY, "Save to"),
    (&options::ETCD_S3_ENDPOINT, "Endpoint"),
    (&options::ETCD_S3_ENDPOINT_CA, "CA"),
    (&options::ETCD_S3_BUCKET, "Bucket"),
    (&options::ETCD_S3_FOLDER, "Folder"),
    (&options::ETCD_S3_REGION, "Region"),
    (&options::ETCD_S3_ACCESS_KEY, "Access key"),
    (&options::ETCD_S3_SECRET_KEY, "Secret key"),
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormError {
    #[error("the number of hours must be a whole number greater than 0")]
    Hours,
    #[error("“{0}” must not be empty")]
    Empty(&'static str),
    #[error("you changed the {0}, but selected the other kind of schedule")]
    NotSelected(&'static str),
    #[error("you entered a value for “{0}” and also chose to remove it")]
    TypedAndRemoved(&'static str),
    #[error("“{label}” cannot be changed here, because {source_name} overrides it")]
    Overridden { label: &'static str, source_name: String },
    #[error("“CA” is a file path on the server, which is not allowed over the network")]
    Path,
    #[error("the keys or the CA that you entered earlier are no longer available")]
    Expired,
}

diagnostic! { FormError {
    Self::Hours | Self::Empty(_) | Self::TypedAndRemoved(_) => InvalidConfiguration("correct the field and save again"),
    Self::NotSelected(_) => InvalidConfiguration("select the kind of schedule that you want, and clear the other field"),
    Self::Overridden { .. } => InvalidConfiguration("change the setting at its source"),
    Self::Path => RequestRefused("paste the base64-encoded certificate, or set the path in each server's configuration"),
    Self::Expired => InvalidConfiguration("enter them again"),
}}

/// Returns the label of an option, or `None` if the form has no field for it.
pub fn label(option: &str) -> Option<&'static str> {
    LABELS.iter().find(|(spec, _)| spec.name == option).map(|(_, label)| *label)
}

/// Replaces the names of options in a message with the labels of their fields. Flags such as `--etcd-s3` are left
/// alone.
pub fn with_labels(message: &str) -> String {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '`';
    let mut text = String::new();
    for piece in message.split_inclusive(|c| !is_name(c)) {
        let (word, separator) = piece.split_at(piece.trim_end_matches(|c| !is_name(c)).len());
        match label(word.trim_matches('`')) {
            Some(label) => text.extend(["“", label, "”", separator]),
            None => text.push_str(piece),
        }
    }
    text
}

/// Returns the server's current value of an option.
pub fn saved_value<'a>(settings: &'a BackupSettings, spec: &OptionSpec) -> Option<&'a str> {
    settings.options.get(spec.name)?.value.as_deref()
}

/// Reads a switch in any of the spellings that a configuration file accepts.
pub fn is_on(settings: &BackupSettings, spec: &OptionSpec) -> bool {
    saved_value(settings, spec)
        .is_some_and(|text| ["true", "yes", "on", "1"].iter().any(|on| text.eq_ignore_ascii_case(on)))
}

/// Returns the number of hours between snapshots, or `None` if the schedule is not a fixed interval of whole hours.
pub fn interval_hours(schedule: &str) -> Option<u32> {
    if schedule == "0 0 * * *" || schedule == "@daily" || schedule == "@midnight" {
        return Some(24);
    }
    if schedule == "0 * * * *" || schedule == "@hourly" {
        return Some(1);
    }
    let of_day = schedule.strip_prefix("0 */").and_then(|rest| rest.strip_suffix(" * * *"));
    if let Some(hours) = of_day.and_then(|hours| hours.parse().ok()) {
        // An interval that does not divide a day is uneven, because cron restarts it at midnight.
        return Some(hours).filter(|hours| (1..24).contains(hours) && 24 % hours == 0);
    }
    schedule.strip_prefix("@every ")?.strip_suffix('h')?.parse().ok().filter(|hours| *hours > 0)
}

/// Returns the schedule with this many hours between snapshots. It uses fixed hours of the day if the interval divides
/// a day.
fn schedule_for_interval(hours: u32) -> String {
    match hours {
        1 => "0 * * * *".into(),
        24 => "0 0 * * *".into(),
        2..24 if 24 % hours == 0 => format!("0 */{hours} * * *"),
        _ => format!("@every {hours}h"),
    }
}

/// Returns the schedule that the form selects. The `current` schedule keeps its spelling if the interval is unchanged.
/// Fails if the field for the other kind of schedule was edited, because that input would be lost.
fn submitted_schedule(form: &RequestParams, current: &str) -> Result<String, FormError> {
    let typed_hours = form.get("hours").map(|text| text.parse::<u32>().ok().filter(|hours| *hours > 0));
    let cron = form.get("cron");
    if form.get("when") == Some("cron") {
        let cron = cron.ok_or(FormError::Empty("cron"))?;
        let is_dropped =
            typed_hours.is_some_and(|typed| typed != interval_hours(current) && typed != interval_hours(cron));
        return if is_dropped { Err(FormError::NotSelected("number of hours")) } else { Ok(cron.to_owned()) };
    }
    let wanted = typed_hours.flatten().ok_or(FormError::Hours)?;
    if cron.is_some_and(|cron| cron != current && interval_hours(cron) != Some(wanted)) {
        return Err(FormError::NotSelected("cron expression"));
    }
    Ok(if interval_hours(current) == Some(wanted) { current.to_owned() } else { schedule_for_interval(wanted) })
}

/// The options of a submitted form.
#[derive(Debug)]
pub struct SubmittedSettings {
    /// Every option in the form, including unchanged values, so that saving them on all servers makes the servers
    /// agree.
    pub all: SettingsChanges,
    changed: Vec<&'static str>,
}

impl SubmittedSettings {
    /// Validates the form, and converts it to options. `allows_paths` must be false for a browser that has signed in
    /// over the network.
    pub fn read(
        form: &RequestParams,
        write_only: &WriteOnlyValues,
        current: &BackupSettings,
        allows_paths: bool,
    ) -> Result<Self, FormError> {
        let mut submitted = Self { all: SettingsChanges::new(), changed: Vec::new() };
        for spec in PREFILLED_OPTIONS {
            let value = form.get(spec.name);
            submitted.set(spec, value, value != saved_value(current, spec));
        }

        // An empty field would silently mean the default, which may prune snapshots.
        let retention = &options::ETCD_SNAPSHOT_RETENTION;
        if form.get(retention.name).is_none() && saved_value(current, retention).is_some() {
            return Err(FormError::Empty("Keep"));
        }

        let saved_schedule = saved_value(current, &options::ETCD_SNAPSHOT_SCHEDULE_CRON).unwrap_or_default();
        let schedule = submitted_schedule(form, saved_schedule)?;
        submitted.set(&options::ETCD_SNAPSHOT_SCHEDULE_CRON, Some(&schedule), schedule != saved_schedule);

        let target = form.get("target");
        for (spec, on) in [
            (&options::ETCD_DISABLE_SNAPSHOTS, form.get("enabled").is_none()),
            (&options::ETCD_S3, matches!(target, Some("both" | "s3"))),
            (&options::ETCD_S3_ONLY, target == Some("s3")),
        ] {
            // `etcd-s3-only` has no effect without uploads, and the form does not show it then.
            let is_shown = *spec != options::ETCD_S3_ONLY || submitted.enables_uploads();
            submitted.set(spec, Some(&on.to_string()), is_shown && on != is_on(current, spec));
        }

        for spec in WRITE_ONLY_OPTIONS {
            let is_removed = form.get(if spec.secret { REMOVE_KEYS_FIELD } else { REMOVE_CA_FIELD }).is_some();
            match write_only.get(spec.name).map(Secret::reveal) {
                Some(_) if is_removed => return Err(FormError::TypedAndRemoved(label(spec.name).unwrap_or_default())),
                Some(text) if !allows_paths && s3::is_path(spec.name, text) => return Err(FormError::Path),
                Some(text) => submitted.set(spec, Some(text), true),
                None if is_removed => submitted.set(spec, None, true),
                None => {}
            }
        }

        for name in &submitted.changed {
            if let Some(source_name) = current.options.get(*name).and_then(|setting| setting.overridden_by.clone()) {
                return Err(FormError::Overridden { label: label(name).unwrap_or(name), source_name });
            }
        }

        Ok(submitted)
    }

    fn set(&mut self, spec: &OptionSpec, value: Option<&str>, is_changed: bool) {
        self.all.insert(spec.name.to_owned(), value.map(str::to_owned));
        if is_changed {
            self.changed.push(spec.name);
        }
    }

    /// Checks whether the submitted settings enable uploads to S3.
    pub fn enables_uploads(&self) -> bool {
        self.all.get(options::ETCD_S3.name).is_some_and(|value| value.as_deref() == Some("true"))
    }

    /// Checks whether snapshots would be uploaded with settings that have not been used yet.
    pub fn needs_bucket_check(&self) -> bool {
        self.enables_uploads()
            && self.changed.iter().any(|name| s3::is_ours(name) && *name != options::ETCD_S3_RETENTION.name)
    }

    /// Returns the request that checks the bucket with the changes applied to the server's settings.
    pub fn bucket_check_request(&self) -> S3CheckRequest {
        let mut request = S3CheckRequest { s3: BTreeMap::new(), unset: Vec::new() };
        let changed = dashboard_file::EDITABLE_OPTIONS.iter().filter(|spec| self.changed.contains(&spec.name));
        for name in changed.map(|spec| spec.name.to_owned()).filter(|name| s3::is_ours(name)) {
            match self.all.get(&name).cloned().flatten() {
                Some(value) => drop(request.s3.insert(name, value)),
                None => request.unset.push(name),
            }
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::settings::BackupSetting;

    use super::*;

    const UNCHANGED: &str = "enabled=on&when=hours&hours=12&cron=0+*/12+*+*+*&target=both&etcd-s3-bucket=b&etcd-s3-folder=f\
        &etcd-snapshot-retention=5&etcd-s3-region=r";

    /// Submits the unchanged form, with the fields in `changes` replaced.
    fn submit(changes: &str) -> Result<SubmittedSettings, FormError> {
        let setting = |(name, value): (&str, &str)| {
            let overridden_by = (name == "etcd-s3-region").then(|| "a flag".to_owned());
            (name.to_owned(), BackupSetting { value: Some(value.to_owned()), is_set: true, overridden_by })
        };
        let options = [
            ("etcd-snapshot-schedule-cron", "0 */12 * * *"),
            ("etcd-snapshot-retention", "5"),
            ("etcd-s3", "Yes"),
            ("etcd-s3-bucket", "b"),
            ("etcd-s3-folder", "f"),
            ("etcd-s3-region", "r"),
        ];
        let current = BackupSettings { options: options.map(setting).into(), ..BackupSettings::default() };
        let form = RequestParams::parse(format!("{changes}&{UNCHANGED}").as_bytes());
        let typed =
            WRITE_ONLY_OPTIONS.iter().filter_map(|spec| Some((spec.name, Secret::new(form.get(spec.name)?.into()))));
        SubmittedSettings::read(&form, &typed.collect(), &current, false)
    }

    #[test]
    fn schedule_in_hours_round_trips() {
        for (wanted, schedule) in
            [(1, "0 * * * *"), (6, "0 */6 * * *"), (24, "0 0 * * *"), (5, "@every 5h"), (48, "@every 48h")]
        {
            assert_eq!(schedule_for_interval(wanted), schedule);
            assert_eq!(interval_hours(schedule), Some(wanted));
            assert!(schedule.parse::<quorate_plan::schedule::Schedule>().is_ok());
        }
        for other in ["0 */5 * * *", "30 */6 * * *", "@every 90m", "0 3 * * 1", "@every 0h", ""] {
            assert_eq!(interval_hours(other), None, "{other}");
        }
    }

    #[test]
    fn input_that_would_have_no_effect_is_refused() {
        for (changes, expected) in [
            ("cron=0+3+*+*+*", FormError::NotSelected("cron expression")),
            ("when=cron&hours=6", FormError::NotSelected("number of hours")),
            ("hours=", FormError::Hours),
            ("hours=0", FormError::Hours),
            ("hours=x", FormError::Hours),
            ("when=cron&cron=", FormError::Empty("cron")),
            ("etcd-snapshot-retention=", FormError::Empty("Keep")),
            ("no-keys=on&etcd-s3-secret-key=x", FormError::TypedAndRemoved("Secret key")),
            ("etcd-s3-region=other", FormError::Overridden { label: "Region", source_name: "a flag".into() }),
            ("etcd-s3-endpoint-ca=/etc/ca.pem", FormError::Path),
        ] {
            assert_eq!(submit(changes).err(), Some(expected), "{changes}");
        }
    }

    #[test]
    fn bucket_is_checked_with_exactly_the_changes() {
        for (changes, is_needed, set, unset) in [
            ("", false, "", ""),
            ("hours=6", false, "", ""),
            ("etcd-s3-retention=9", false, "etcd-s3-retention", ""),
            ("etcd-s3-secret-key=x", true, "etcd-s3-secret-key", ""),
            ("etcd-s3-folder=", true, "", "etcd-s3-folder"),
            ("no-keys=on", true, "", "etcd-s3-access-key etcd-s3-secret-key"),
            ("target=s3", true, "etcd-s3-only", ""),
            ("target=local&etcd-s3-bucket=c", false, "etcd-s3 etcd-s3-bucket", ""),
        ] {
            let submitted = submit(changes).unwrap();
            let request = submitted.bucket_check_request();
            let names = request.s3.into_keys().collect::<Vec<_>>().join(" ");
            assert_eq!((submitted.needs_bucket_check(), &*names, &*request.unset.join(" ")), (is_needed, set, unset));
        }
        let all = submit("hours=6").unwrap().all;
        assert_eq!(all["etcd-snapshot-schedule-cron"].as_deref(), Some("0 */6 * * *"));
        assert!(!all.contains_key("etcd-s3-secret-key"), "a secret that is not typed stays");
    }

    #[test]
    fn messages_use_the_labels_of_the_form() {
        assert!(dashboard_file::EDITABLE_OPTIONS.iter().all(|spec| label(spec.name).is_some()));
        assert_eq!(
            with_labels("`etcd-s3-secret-key` is not set; check etcd-s3-bucket, ä, etcd-s3-proxy or --etcd-s3"),
            "“Secret key” is not set; check “Bucket”, ä, etcd-s3-proxy or --etcd-s3"
        );
    }
}
