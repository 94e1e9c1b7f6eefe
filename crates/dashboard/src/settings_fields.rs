//! Renders the fields of the settings form. S3 keys and the CA are never written into the page.

use maud::{Markup, html};
use quorate_api::settings::{BackupSetting, BackupSettings};
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_config::options::OptionSpec;
use quorate_config::{options, s3};

use super::document::RequestParams;
use super::layout::{self, format_time, parse_time, spell_count};
use super::sessions::BrowserSession;
use super::settings_form::{
    self, REMOVE_CA_FIELD, REMOVE_KEYS_FIELD, WRITE_ONLY_OPTIONS, WriteOnlyValues, interval_hours,
};

/// The ID of the form element.
pub const FORM_ID: &str = "settings-form";
/// The hidden field that refers to the write-only values in the session.
pub const DRAFT_FIELD: &str = "draft";

/// A form that was submitted and not saved.
#[derive(Debug)]
pub struct UnsavedForm {
    pub fields: RequestParams,
    /// The keys and the CA that were typed, which are not sent back to the browser.
    pub write_only: WriteOnlyValues,
    /// The number under which the session keeps `write_only`.
    pub draft: u64,
}

/// The values for the settings form: the server's settings, or the input of an unsaved form.
pub struct SettingsFields<'a> {
    pub settings: &'a BackupSettings,
    pub unsaved: Option<&'a UnsavedForm>,
}

impl SettingsFields<'_> {
    /// Renders the whole form.
    pub fn render(&self, session: &BrowserSession, status: &ServerStatus) -> Markup {
        html! {
            form id=(FORM_ID) method="post" action="recurring" {
                (layout::csrf_field(session))
                @if let Some(unsaved) = self.unsaved.filter(|unsaved| !unsaved.write_only.is_empty()) {
                    input type="hidden" name=(DRAFT_FIELD) value=(unsaved.draft);
                }
                fieldset disabled[session.is_read_only()] { (self.render_schedule(status)) (self.render_retention()) (self.render_target()) (self.render_buttons(status)) }
            }
        }
    }

    fn setting(&self, spec: &OptionSpec) -> BackupSetting {
        self.settings.options.get(spec.name).cloned().unwrap_or_default()
    }

    fn saved_value(&self, spec: &OptionSpec) -> &str {
        settings_form::saved_value(self.settings, spec).unwrap_or_default()
    }

    fn is_on(&self, spec: &OptionSpec) -> bool {
        settings_form::is_on(self.settings, spec)
    }

    /// Returns the text that was typed into the field `name`, or `saved` if the form has not been submitted.
    fn displayed_value<'a>(&'a self, name: &str, saved: &'a str) -> &'a str {
        self.unsaved.map_or(saved, |unsaved| unsaved.fields.get(name).unwrap_or_default())
    }

    /// Renders the field for an option. It is read-only if another source overrides the option.
    fn render_field(&self, spec: &OptionSpec, note: &str, class: &str, unit: &str) -> Markup {
        let setting = self.setting(spec);
        let name = spec.name;
        let note_id = format!("{}-note", spec.name);

        let is_entered = self.unsaved.is_some_and(|unsaved| unsaved.write_only.contains_key(name));
        let (value, placeholder) = match self.displayed_value(name, self.saved_value(spec)) {
            _ if is_entered => ("", "entered, not saved yet"),
            _ if WRITE_ONLY_OPTIONS.contains(&spec) => {
                ("", if setting.is_set { "saved; leave empty to keep it" } else { "" })
            }
            // Do not show a URL that contains credentials.
            url if *spec == options::ETCD_S3_ENDPOINT && url.contains('@') => ("", ""),
            value => (value, ""),
        };
        let kind = match class {
            _ if *spec == options::ETCD_S3_SECRET_KEY => "password",
            "short" => "number",
            _ => "text",
        };

        html! {
            div.field {
                label for=(name) { (settings_form::label(name).unwrap_or(name)) }
                div {
                    input id=(name) name=(name) type=(kind) class=[(!class.is_empty()).then_some(class)] value=(value) placeholder=(placeholder)
                        min=[(kind == "number").then_some("0")] readonly[setting.overridden_by.is_some()] aria-describedby=(note_id)
                        autocomplete=(if kind == "password" { "new-password" } else { "off" });
                    (unit)
                    p.note id=(note_id) { (self.render_override_note(spec)) (note) }
                }
            }
        }
    }

    fn render_override_note(&self, spec: &OptionSpec) -> Markup {
        html! {
            @if let Some(by) = self.setting(spec).overridden_by {
                span.is.attention { "overridden" } " by " span.mono { (by) } ", which takes precedence. Change it there. "
            }
        }
    }

    fn render_checkbox(&self, name: &str, label: &str) -> Markup {
        let is_checked = !self.displayed_value(name, "").is_empty();
        html! { div.field { span {} div.options { label { input type="checkbox" name=(name) checked[is_checked]; (label) } } } }
    }

    fn render_schedule(&self, status: &ServerStatus) -> Markup {
        let saved = self.saved_value(&options::ETCD_SNAPSHOT_SCHEDULE_CRON);
        let saved_hours = interval_hours(saved).map_or_else(String::new, |hours| hours.to_string());
        let is_on = !self
            .displayed_value("enabled", if self.is_on(&options::ETCD_DISABLE_SNAPSHOTS) { "" } else { "on" })
            .is_empty();
        let is_cron = self.displayed_value("when", if saved_hours.is_empty() { "cron" } else { "hours" }) == "cron";
        let next = status.snapshots.next.as_deref().and_then(parse_time);

        html! {
            fieldset {
                legend { "Schedule" }
                div.field {
                    span { "Snapshots" }
                    div.options {
                        label { input type="checkbox" name="enabled" checked[is_on]; "take snapshots on a schedule" }
                        p.note { (self.render_override_note(&options::ETCD_DISABLE_SNAPSHOTS)) }
                    }
                }
                div.field role="radiogroup" aria-labelledby="when" {
                    span id="when" { "When" }
                    div.options {
                        label { input type="radio" name="when" value="hours" checked[!is_cron]; "every "
                            input.short type="number" name="hours" min="1" value=(self.displayed_value("hours", &saved_hours)) aria-label="hours"; " hours" }
                        label { input type="radio" name="when" value="cron" checked[is_cron]; "cron "
                            input.mono name="cron" value=(self.displayed_value("cron", saved)) aria-label="cron expression"; }
                        p.note {
                            (self.render_override_note(&options::ETCD_SNAPSHOT_SCHEDULE_CRON))
                            "Each server uses its own time zone."
                            @if let Some(next) = next { " Next snapshot: " (format_time(next, clock::unix_seconds(clock::now()))) }
                        }
                    }
                }
            }
        }
    }

    fn render_retention(&self) -> Markup {
        let keep = "Enter 0 to keep all snapshots. Older snapshots are deleted after the next scheduled snapshot, \
             except for held snapshots and the newest good snapshot.";
        let also = "For example, daily=7,weekly=4 keeps the newest snapshot of each day and week, and within=30d \
             keeps all snapshots from the last 30 days.";
        html! {
            fieldset {
                legend { "Retention" }
                (self.render_field(&options::ETCD_SNAPSHOT_RETENTION, keep, "short", " snapshots per server"))
                (self.render_field(&options::ETCD_S3_RETENTION, "Leave empty to keep the same number as on each server. Scheduled snapshots are counted across the cluster.", "short", " snapshots"))
                (self.render_field(&options::ETCD_SNAPSHOT_RETENTION_POLICY, also, "mono", ""))
            }
        }
    }

    fn render_target(&self) -> Markup {
        let saved = match (self.is_on(&options::ETCD_S3), self.is_on(&options::ETCD_S3_ONLY)) {
            (true, true) => "s3",
            (true, false) => "both",
            _ => "local",
        };
        let chosen = self.displayed_value("target", saved);

        let ca = &options::ETCD_S3_ENDPOINT_CA;
        let ca_file = Some(self.saved_value(ca)).filter(|text| s3::is_path(ca.name, text));
        let ca_file = ca_file.map_or_else(String::new, |path| format!(" It is currently read from {path}."));

        html! {
            fieldset {
                legend { "Storage" }
                div.field role="radiogroup" aria-labelledby="target" {
                    span id="target" { "Save to" }
                    div.options {
                        @for (value, words) in [("local", "each server"), ("both", "each server and S3"), ("s3", "S3 only, with no local copy")] {
                            label { input type="radio" name="target" value=(value) checked[chosen == value]; (words) }
                        }
                        p.note { (self.render_override_note(&options::ETCD_S3)) }
                    }
                }
                div.s3 {
                    (self.render_field(&options::ETCD_S3_ENDPOINT, "Host, host:port or URL.", "", ""))
                    (self.render_field(&options::ETCD_S3_BUCKET, "", "", ""))
                    (self.render_field(&options::ETCD_S3_FOLDER, "", "", ""))
                    (self.render_field(&options::ETCD_S3_REGION, "Leave empty to use the endpoint's region.", "", ""))
                    (self.render_field(&options::ETCD_S3_ACCESS_KEY, "If no keys are set, each server uses its machine's IAM role.", "", ""))
                    (self.render_field(&options::ETCD_S3_SECRET_KEY, "Keys can be replaced, but are never shown.", "", ""))
                    @if self.setting(&options::ETCD_S3_ACCESS_KEY).is_set { (self.render_checkbox(REMOVE_KEYS_FIELD, "remove both keys")) }
                    (self.render_field(ca, &format!("An additional CA certificate to trust for the endpoint, as base64-encoded PEM.{ca_file}"), "mono", ""))
                    @if self.setting(ca).is_set { (self.render_checkbox(REMOVE_CA_FIELD, "remove the CA")) }
                }
            }
        }
    }

    fn render_buttons(&self, status: &ServerStatus) -> Markup {
        let servers = status.size.voters;
        html! {
            fieldset {
                legend { "Save" }
                @if servers > 1 {
                    div.field {
                        label for="servers" { "Servers" }
                        div { select id="servers" name="servers" {
                            option value="all" { "all " (spell_count(servers, "server")) }
                            option value="own" selected[self.displayed_value("servers", "all") == "own"] { (self.settings.node) }
                        } }
                    }
                }
                div.field {
                    span {}
                    div {
                        div.actions {
                            button.first name="act" value="save" { "Save" }
                            button.s3 name="act" value="check" { "Check the bucket" }
                            @if self.unsaved.is_some() { a.button href="recurring" { "Discard changes" } }
                        }
                        p.note {
                            "The settings are written to " span.mono { (self.settings.file.display()) } " and take effect without a restart."
                            @if servers > 1 { " If any server rejects them, nothing is saved." }
                        }
                    }
                }
            }
        }
    }
}
