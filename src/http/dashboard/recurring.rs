//! Recurring snapshots: what is saved, when, and where? The settings of this page are saved on all servers, or on none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};

use super::context::Dashboard;
use super::document::Parameters;
use super::frame::{self, Frame, Place, count, moment, seconds, worded};
use super::visitors::Visitor;
use crate::api::settings::{NewSettings, S3CheckRequest, S3Checked, Setting, Settings};
use crate::api::status::ServerStatus;
use crate::client::settings;
use crate::clock;
use crate::config::options::{self, Spec};
use crate::error::{AppError, ErrorReport};

const TIMEOUT: Duration = Duration::from_secs(10);
/// A bucket that is far away answers some fifteen requests.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// What was done with the form before it is shown.
enum Done {
    Nothing,
    Refused(ErrorReport),
    Checked(S3Checked),
}

pub async fn page(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(visitor): Extension<Visitor>,
    Extension(asked): Extension<Parameters>,
) -> Response {
    show(&dashboard, &visitor, asked.get("saved").is_some(), None, &Done::Nothing).await
}

/// `typed`: what the form had, if it was not saved.
async fn show(
    dashboard: &Dashboard,
    visitor: &Visitor,
    is_saved: bool,
    typed: Option<&Parameters>,
    done: &Done,
) -> Response {
    let read = async {
        let status = dashboard.status().await?;
        Ok((status, dashboard.target.get::<Settings>("/v1/settings", TIMEOUT).await?))
    };
    let (status, settings) = match read.await {
        Ok(read) => read,
        Err(error) => return frame::unanswered(visitor, Place::Recurring, &error),
    };
    let form = Form { settings: &settings, typed };
    let contents = html! {
        (answer(&status, &form))
        div.cols id="settings" {
            form method="post" action="recurring" {
                (frame::form_key(visitor))
                @if is_saved { p.is.good role="status" { "Saved, and in use." } }
                @if let Done::Refused(report) = done { div id="refused" role="alert" { (frame::refusal(report)) } }
                (schedule(&form, &status))
                (retention(&form))
                (target(&form))
                (save_where(&form, &status))
            }
            @if let Done::Checked(checked) = done { (checked_bucket(checked)) }
        }
    };
    let frame = Frame { title: "Recurring snapshots", place: Place::Recurring, visitor, refresh: None };
    frame::page(&frame, Some(&status), &contents)
}

/// What the fields show: the settings of the server, or what was typed.
struct Form<'a> {
    settings: &'a Settings,
    typed: Option<&'a Parameters>,
}

impl Form<'_> {
    fn setting(&self, spec: &Spec) -> Setting {
        self.settings.options.get(spec.name).cloned().unwrap_or_default()
    }

    fn saved(&self, spec: &Spec) -> String {
        self.setting(spec).value.unwrap_or_default()
    }

    fn is_on(&self, spec: &Spec) -> bool {
        self.saved(spec) == "true"
    }

    /// A field that has the name of its option.
    fn value(&self, spec: &Spec) -> String {
        match self.typed {
            Some(typed) => typed.get(spec.name).unwrap_or_default().to_owned(),
            None => self.saved(spec),
        }
    }

    fn typed(&self, name: &str, saved: impl FnOnce() -> String) -> String {
        self.typed.map_or_else(saved, |typed| typed.get(name).unwrap_or_default().to_owned())
    }
}

/// The hours between snapshots, if the schedule is as simple as that.
fn hours(schedule: &str) -> Option<u32> {
    if schedule == "0 0 * * *" || schedule == "@daily" || schedule == "@midnight" {
        return Some(24);
    }
    if schedule == "0 * * * *" || schedule == "@hourly" {
        return Some(1);
    }
    let of_day = schedule.strip_prefix("0 */").and_then(|rest| rest.strip_suffix(" * * *"));
    if let Some(hours) = of_day.and_then(|hours| hours.parse().ok()) {
        // Others begin again at midnight.
        return Some(hours).filter(|hours| (1..24).contains(hours) && 24 % hours == 0);
    }
    schedule.strip_prefix("@every ")?.strip_suffix('h')?.parse().ok().filter(|hours| *hours > 0)
}

/// The schedule with this many hours between snapshots: at whole hours of the day if it has as many.
fn every(hours: u32) -> String {
    match hours {
        1 => "0 * * * *".into(),
        24 => "0 0 * * *".into(),
        2..24 if 24 % hours == 0 => format!("0 */{hours} * * *"),
        _ => format!("@every {hours}h"),
    }
}

fn answer(status: &ServerStatus, form: &Form<'_>) -> Markup {
    let now = clock::unix_seconds(clock::now());
    let schedule = form.saved(&options::ETCD_SNAPSHOT_SCHEDULE_CRON);
    if form.is_on(&options::ETCD_DISABLE_SNAPSHOTS) {
        let title = "No snapshots are taken on a schedule.";
        return html! { section.answer.attention id="answer" { (frame::title("attention", title)) p { "A restore would bring back what you have saved by hand." } } };
    }
    let when = match hours(&schedule) {
        Some(1) => "every hour".to_owned(),
        Some(24) => "every day".to_owned(),
        Some(hours) => format!("every {hours} hours"),
        None => format!("by the schedule {schedule}"),
    };
    let place = match (form.is_on(&options::ETCD_S3), form.is_on(&options::ETCD_S3_ONLY)) {
        (true, true) => "in S3",
        (true, false) => "on each server and in S3",
        _ => "on each server",
    };
    let next = status.snapshots.next.as_deref().and_then(seconds);
    let kept = match form.saved(&options::ETCD_SNAPSHOT_RETENTION).parse() {
        Ok(0) => "All are kept.".to_owned(),
        Ok(kept) => format!("The newest {} of each server are kept.", worded(kept)),
        Err(_) => String::new(),
    };
    html! {
        section.answer.good id="answer" {
            (frame::title("good", &format!("A snapshot is taken {when}, {place}.")))
            p { @if let Some(next) = next { "The next one is due at " (moment(next, now)) ". " } (kept) }
        }
    }
}

/// A field with the name of an option. One that another source overrides can be read alone.
fn field(form: &Form<'_>, spec: &Spec, label: &str, note: &str, class: &str, more: &str) -> Markup {
    let setting = form.setting(spec);
    let (name, note_id) = (spec.name, format!("{}-note", spec.name));
    let is_short = class == "short";
    let placeholder = if spec.secret && setting.is_set { "is set" } else { "" };
    let kind = if *spec == options::ETCD_S3_SECRET_KEY {
        "password"
    } else if is_short {
        "number"
    } else {
        "text"
    };
    html! {
        div.field {
            label for=(name) { (label) }
            div {
                input id=(name) name=(name) type=(kind) class=[(!class.is_empty()).then_some(class)] value=(form.value(spec)) placeholder=(placeholder)
                    min=[is_short.then_some("0")] readonly[setting.overridden_by.is_some()] aria-describedby=(note_id)
                    autocomplete=(if kind == "password" { "new-password" } else { "off" });
                (more)
                p.note id=(note_id) { (overridden(&setting)) (note) }
            }
        }
    }
}

fn overridden(setting: &Setting) -> Markup {
    html! {
        @if let Some(by) = &setting.overridden_by {
            span.is.attention { "overridden" } " by " span.mono { (by) } ", which has precedence. Change it there. "
        }
    }
}

fn schedule(form: &Form<'_>, status: &ServerStatus) -> Markup {
    let saved = form.saved(&options::ETCD_SNAPSHOT_SCHEDULE_CRON);
    let is_on =
        form.typed.map_or(!form.is_on(&options::ETCD_DISABLE_SNAPSHOTS), |typed| typed.get("enabled").is_some());
    let in_hours = form.typed("hours", || hours(&saved).map_or_else(String::new, |hours| hours.to_string()));
    let is_cron = form.typed("when", || if hours(&saved).is_some() { "hours".into() } else { "cron".into() }) == "cron";
    let cron = form.typed("cron", || saved.clone());
    let next = status.snapshots.next.as_deref().and_then(seconds);
    html! {
        fieldset {
            legend { "Schedule" }
            div.field {
                span { "Snapshots" }
                div.options { label { input type="checkbox" name="enabled" checked[is_on]; "take them on a schedule" } }
            }
            div.field role="radiogroup" aria-labelledby="when" {
                span id="when" { "When" }
                div.options {
                    label { input type="radio" name="when" value="hours" checked[!is_cron]; "every "
                        input.short type="number" name="hours" min="1" max="744" value=(in_hours) aria-label="hours"; " hours" }
                    label { input type="radio" name="when" value="cron" checked[is_cron]; "cron "
                        input.mono name="cron" value=(cron) aria-label="cron line"; }
                    p.note {
                        (overridden(&form.setting(&options::ETCD_SNAPSHOT_SCHEDULE_CRON)))
                        "In the time zone of each server."
                        @if let Some(next) = next { " Next: " (moment(next, clock::unix_seconds(clock::now()))) }
                    }
                }
            }
        }
    }
}

fn retention(form: &Form<'_>) -> Markup {
    html! {
        fieldset {
            legend { "Retention" }
            (field(form, &options::ETCD_SNAPSHOT_RETENTION, "Keep", "0 keeps all. The newest good one and held ones are always kept.", "short", " snapshots of each server"))
            (field(form, &options::ETCD_S3_RETENTION, "In S3", "If it is empty, as many as on a server.", "short", " snapshots of each server"))
            (field(form, &options::ETCD_SNAPSHOT_RETENTION_POLICY, "Also keep", "Such as daily=7,weekly=4,monthly=12: the newest of each day, week or month; within=30d: all that are younger.", "mono", ""))
        }
    }
}

fn target(form: &Form<'_>) -> Markup {
    let saved = || match (form.is_on(&options::ETCD_S3), form.is_on(&options::ETCD_S3_ONLY)) {
        (true, true) => "s3".to_owned(),
        (true, false) => "both".into(),
        _ => "local".into(),
    };
    let chosen = form.typed("target", saved);
    let has_keys = form.setting(&options::ETCD_S3_ACCESS_KEY).is_set;
    html! {
        fieldset {
            legend { "Target" }
            div.field role="radiogroup" aria-labelledby="target" {
                span id="target" { "Save to" }
                div.options {
                    @for (value, words) in [("local", "each server"), ("both", "each server and S3"), ("s3", "S3, and keep no local copy")] {
                        label { input type="radio" name="target" value=(value) checked[chosen == value]; (words) }
                    }
                }
            }
            (field(form, &options::ETCD_S3_ENDPOINT, "Endpoint", "Host, host:port or URL.", "", ""))
            (field(form, &options::ETCD_S3_BUCKET, "Bucket", "", "", ""))
            (field(form, &options::ETCD_S3_FOLDER, "Folder", "", "", ""))
            (field(form, &options::ETCD_S3_REGION, "Region", "If it is empty, that of the endpoint.", "", ""))
            (field(form, &options::ETCD_S3_ACCESS_KEY, "Access key", "Without keys, the role of each machine is used.", "", ""))
            (field(form, &options::ETCD_S3_SECRET_KEY, "Secret key", "It can be replaced, and is never shown.", "", ""))
            @if has_keys {
                div.field { span {} div.options { label { input type="checkbox" name="no-keys"; "remove both keys" } } }
            }
            (field(form, &options::ETCD_S3_ENDPOINT_CA, "CA", "To trust for the endpoint, in addition to those of the system: PEM in base64, or a file on each server.", "mono", ""))
        }
    }
}

fn save_where(form: &Form<'_>, status: &ServerStatus) -> Markup {
    let servers = status.size.voters;
    let name = form.settings.file.display().to_string();
    html! {
        fieldset {
            legend { "Save" }
            @if servers > 1 {
                div.field {
                    label for="servers" { "Servers" }
                    div { select id="servers" name="servers" { option value="all" { "all " (count(servers, "server")) } option value="own" { (form.settings.node) } } }
                }
            }
            div.field {
                span {}
                div {
                    div.actions {
                        button.first name="act" value="save" { "Save" }
                        button name="act" value="check" { "Check the bucket" }
                    }
                    p.note { "As " span.mono { (name) } @if servers > 1 { ", on all of them or on none" } ". No restart is needed." }
                }
            }
        }
    }
}

fn checked_bucket(checked: &S3Checked) -> Markup {
    let class = |result: &str| match result {
        "good" => "good",
        "note" => "",
        _ => "broken",
    };
    html! {
        section.stack id="checked" {
            div.head { h2 { "Check of the bucket" } }
            p role="status" {
                @if checked.good { span.is.good { "Snapshots can be stored" } } @else { span.is.broken { "Snapshots cannot be stored" } }
                " in " span.mono { (checked.place) }
            }
            div.scroll role="region" aria-label="Check of the bucket" tabindex="0" {
                table {
                    thead { tr { th scope="col" { "Check" } th scope="col" { "Result" } th scope="col" { "What was found" } } }
                    tbody { @for item in &checked.items {
                        tr {
                            th scope="row" { (item.check) }
                            td { span.is.(class(&item.result)) { (item.result.to_lowercase()) } }
                            td { (item.what) @if let Some(next) = &item.next { br; (frame::capital(next)) } }
                        }
                    } }
                }
            }
            h2 { "Minimum permissions of the key" }
            pre.mono tabindex="0" { (checked.policy) }
        }
    }
}

/// The settings that a form has, by option.
fn settings_of(form: &Parameters) -> NewSettings {
    const AS_TYPED: [&Spec; 8] = [
        &options::ETCD_SNAPSHOT_RETENTION,
        &options::ETCD_SNAPSHOT_RETENTION_POLICY,
        &options::ETCD_S3_RETENTION,
        &options::ETCD_S3_ENDPOINT,
        &options::ETCD_S3_ENDPOINT_CA,
        &options::ETCD_S3_BUCKET,
        &options::ETCD_S3_FOLDER,
        &options::ETCD_S3_REGION,
    ];
    let text = |name: &str| form.get(name).map(str::to_owned);
    let switch = |is_on: bool| Some(is_on.to_string());
    let mut new: NewSettings = AS_TYPED.iter().map(|spec| (spec.name.to_owned(), text(spec.name))).collect();
    let mut set = |spec: &Spec, value: Option<String>| drop(new.insert(spec.name.to_owned(), value));
    set(&options::ETCD_DISABLE_SNAPSHOTS, switch(form.get("enabled").is_none()));
    let in_hours = form.get("hours").filter(|_| form.get("when") != Some("cron"));
    let schedule = match in_hours.map(str::parse) {
        Some(Ok(hours)) if hours > 0 => Some(every(hours)),
        // The check says what is wrong with it.
        Some(_) => in_hours.map(str::to_owned),
        None => text("cron"),
    };
    set(&options::ETCD_SNAPSHOT_SCHEDULE_CRON, schedule);
    let target = form.get("target");
    set(&options::ETCD_S3, switch(matches!(target, Some("both" | "s3"))));
    set(&options::ETCD_S3_ONLY, switch(target == Some("s3")));
    for spec in [&options::ETCD_S3_ACCESS_KEY, &options::ETCD_S3_SECRET_KEY] {
        // What is not typed stays as it is: it was not shown.
        match text(spec.name) {
            _ if form.get("no-keys").is_some() => set(spec, None),
            Some(typed) => set(spec, Some(typed)),
            None => {}
        }
    }
    new
}

/// Saves the settings, or checks the bucket with them.
pub async fn order(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(visitor): Extension<Visitor>,
    Extension(form): Extension<Parameters>,
) -> Response {
    let new = settings_of(&form);
    let done = if form.get("act") == Some("check") {
        let s3: BTreeMap<String, String> = new
            .into_iter()
            .filter(|(name, _)| name.starts_with("etcd-s3"))
            .filter_map(|(name, text)| Some((name, text?)))
            .collect();
        let request = S3CheckRequest { s3, unset: Vec::new() };
        let asked = dashboard.target.stream("/v1/s3/check", &request, CHECK_TIMEOUT, |_, _, _| {});
        asked.await.map(Done::Checked).map_err(AppError::from)
    } else {
        match settings::save(&dashboard.target, &new, form.get("servers") == Some("all")).await {
            Ok(()) => return Redirect::to("recurring?saved=yes").into_response(),
            Err(error) => Err(error),
        }
    };
    let done = done.unwrap_or_else(|error| Done::Refused(error.to_report()));
    show(&dashboard, &visitor, false, Some(&form), &done).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_in_hours_is_one() {
        for (wanted, schedule) in
            [(1, "0 * * * *"), (6, "0 */6 * * *"), (24, "0 0 * * *"), (5, "@every 5h"), (48, "@every 48h")]
        {
            assert_eq!(every(wanted), schedule);
            assert_eq!(hours(schedule), Some(wanted));
            assert!(schedule.parse::<crate::plan::schedule::Schedule>().is_ok());
        }
        for other in ["0 */5 * * *", "30 */6 * * *", "@every 90m", "0 3 * * 1", "@every 0h", ""] {
            assert_eq!(hours(other), None, "{other}");
        }
    }

    #[test]
    fn a_form_becomes_options() {
        let of = |form: &str| settings_of(&Parameters::parse(form.as_bytes()));
        let new = of(
            "enabled=on&when=hours&hours=6&cron=x&target=both&etcd-s3-bucket=b&etcd-s3-folder=&etcd-snapshot-retention=0",
        );
        let text = |name: &str| new.get(name).cloned().flatten();
        assert_eq!(text("etcd-snapshot-schedule-cron").as_deref(), Some("0 */6 * * *"));
        assert_eq!(text("etcd-disable-snapshots").as_deref(), Some("false"));
        assert_eq!((text("etcd-s3").as_deref(), text("etcd-s3-only").as_deref()), (Some("true"), Some("false")));
        assert_eq!((text("etcd-s3-bucket").as_deref(), new["etcd-s3-folder"].as_ref()), (Some("b"), None));
        assert!(!new.contains_key("etcd-s3-secret-key"), "a secret that is not typed stays");
        assert_eq!(of("no-keys=on&etcd-s3-secret-key=x")["etcd-s3-secret-key"], None);
        assert_eq!(of("when=hours&hours=x")["etcd-snapshot-schedule-cron"].as_deref(), Some("x"));
    }
}
