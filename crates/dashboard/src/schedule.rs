//! The page for scheduled snapshots. It shows whether they work, and lets the operator change their settings.
//!
//! Changed S3 settings are saved only after the bucket has passed a check, unless the operator overrides that. Keys
//! that were typed but not saved stay in the session, so the page never has to contain them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use quorate_api::client::{ControlError, settings};
use quorate_api::endpoints;
use quorate_api::settings::{BackupSettings, S3CheckRequest, S3CheckResponse, SettingsCommand};
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::secret::Secret;
use quorate_config::options;
use quorate_plan::retention::RetentionPolicy;

use super::backups::{self, UploadSummary};
use super::context::DashboardContext;
use super::document::RequestParams;
use super::layout::{self, DisplayedProblem, NavTab, PageLayout, format_time, parse_time, spell_count};
use super::next_step;
use super::sessions::BrowserSession;
use super::settings_fields::{DRAFT_FIELD, FORM_ID, SettingsFields, UnsavedForm};
use super::settings_form::{
    FormError, SubmittedSettings, WRITE_ONLY_OPTIONS, WriteOnlyValues, interval_hours, is_on, saved_value, with_labels,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a bucket check, which sends about fifteen requests to a bucket that may be far away.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum length of a key that is redacted in messages. A shorter key would match ordinary words.
const MIN_REDACTED_KEY_BYTES: usize = 6;

/// Why a submitted form is shown again.
enum NotSaved {
    Refused(ErrorReport),
    /// The operator only asked for a check.
    Checked(S3CheckResponse),
    /// The operator wanted to save, but the bucket failed the check or could not be checked.
    CheckFailed(Result<S3CheckResponse, ErrorReport>),
}

/// Renders the page with the saved settings.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    let notice = html! { @if asked.get("saved").is_some() { section id="saved" { p role="status" { strong { "Saved and applied." } } } } };
    render_page(&dashboard, &session, None, &notice).await
}

async fn fetch_settings(dashboard: &DashboardContext) -> Result<BackupSettings, ControlError> {
    dashboard.target.get(endpoints::SETTINGS, REQUEST_TIMEOUT).await
}

async fn render_page(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    unsaved: Option<&UnsavedForm>,
    result: &Markup,
) -> Response {
    let (status, settings) = match tokio::try_join!(dashboard.status(), fetch_settings(dashboard)) {
        Ok(read) => read,
        Err(error) => return layout::unavailable_page(session, NavTab::Recurring, &error),
    };
    let servers = dashboard.answering_servers(&status).await;
    let issues = backups::issues(&servers);
    let contents = html! {
        (render_heading(&status, &settings, &issues, UploadSummary::from_servers(&servers), unsaved.is_some()))
        (result)
        (layout::render_issues(&issues))
        (super::encryption::render_summary(&status))
        section id="settings" { (SettingsFields { settings: &settings, unsaved }.render(session, &status)) }
    };
    let frame = PageLayout { title: "Snapshot schedule", tab: NavTab::Recurring, session, refresh: None };
    layout::page(&frame, Some(&status), &contents)
}

/// Renders the heading section, which summarizes the schedule and whether it works.
fn render_heading(
    status: &ServerStatus,
    settings: &BackupSettings,
    issues: &[DisplayedProblem],
    uploads: Option<UploadSummary>,
    has_unsaved: bool,
) -> Markup {
    let now = clock::unix_seconds(clock::now());
    if is_on(settings, &options::ETCD_DISABLE_SNAPSHOTS) {
        let title = "Scheduled snapshots are turned off.";
        return html! { section.answer.attention id="answer" { (layout::page_heading("attention", title)) p { "You can only restore snapshots that you take manually." } } };
    }

    let schedule = saved_value(settings, &options::ETCD_SNAPSHOT_SCHEDULE_CRON).unwrap_or_default();
    let when = match interval_hours(schedule) {
        Some(1) => "every hour".to_owned(),
        Some(24) => "every day".to_owned(),
        Some(hours) => format!("every {hours} hours"),
        None => format!("on the schedule {schedule}"),
    };
    let place = match (is_on(settings, &options::ETCD_S3), is_on(settings, &options::ETCD_S3_ONLY)) {
        (true, true) => "in S3",
        (true, false) => "on each server and in S3",
        _ => "on each server",
    };

    let next = status.snapshots.next.as_deref().and_then(parse_time);
    let policy = saved_value(settings, &options::ETCD_SNAPSHOT_RETENTION_POLICY).unwrap_or_default();
    let kept = retention_summary(saved_value(settings, &options::ETCD_SNAPSHOT_RETENTION).unwrap_or_default(), policy);

    let promise = format!("Snapshots are taken {when} and stored {place}.");
    let outage = super::overview::heading(status);
    let (class, title) = match uploads {
        _ if !issues.is_empty() => ("attention", "Backups are failing."),
        _ if status.member.is_none() => ("attention", outage.as_str()),
        Some(uploads) if uploads.last.is_none() || uploads.pending > 0 => ("", promise.as_str()),
        // Green would suggest that the form was accepted.
        _ if has_unsaved => ("", promise.as_str()),
        _ => ("good", promise.as_str()),
    };

    html! {
        section.answer.(class) id="answer" {
            (layout::page_heading(class, title))
            p { @if let Some(next) = next { "The next snapshot is due at " (format_time(next, now)) ". " } (kept) }
            @if let Some(uploads) = uploads { (uploads.render(now)) }
        }
    }
}

/// Describes which snapshots are kept, given the values of `etcd-snapshot-retention` and its policy option. Returns an
/// empty string if either value is invalid.
fn retention_summary(count: &str, policy: &str) -> String {
    let Ok(policy) = policy.parse::<RetentionPolicy>() else { return String::new() };
    // As in pruning, a `last` rule takes precedence over the count.
    let Some(last) = policy.last.or_else(|| count.parse().ok()) else { return String::new() };
    let others = RetentionPolicy { last: None, ..policy };
    let newest = spell_count(usize::try_from(last).unwrap_or(usize::MAX), "snapshot");
    match (last, others.keeps_all()) {
        (0, true) => "All snapshots are kept.".to_owned(),
        (0, false) => format!("quorate keeps the snapshots that match {others}."),
        (_, true) => format!("quorate keeps {newest} per server."),
        (_, false) => format!("quorate keeps {newest} per server, plus any that match {others}."),
    }
}

impl NotSaved {
    fn render(&self, typed: &WriteOnlyValues) -> Markup {
        let keys = WRITE_ONLY_OPTIONS.iter().filter(|spec| spec.secret).filter_map(|spec| typed.get(spec.name));
        let keys: Vec<&str> = keys.map(Secret::reveal).filter(|key| key.len() >= MIN_REDACTED_KEY_BYTES).collect();
        // A store may repeat the key in its error message.
        let clean = |text: &str| with_labels(&keys.iter().fold(text.to_owned(), |text, key| text.replace(key, "***")));
        let refusal = |report: &ErrorReport| {
            layout::inline_error(&ErrorReport {
                message: clean(&report.message),
                because: report.because.iter().map(|why| clean(why)).collect(),
                next: report.next.as_deref().map(clean),
                ..report.clone()
            })
        };

        match self {
            Self::Refused(report) => html! { section.stack id="refused" role="alert" { (refusal(report)) } },
            Self::Checked(checked) => render_bucket_check(checked, &clean),
            Self::CheckFailed(result) => html! {
                section.stack id="refused" role="alert" {
                    p { span.is.broken { "Nothing was saved, because the bucket failed the check." } }
                    @if let Err(report) = result { (refusal(report)) }
                    p { "Correct the settings below and save again. If you expect the bucket to work later, you can save them as they are." }
                    div.actions {
                        // The first button of a form is the one that the Enter key presses, and that must be a normal
                        // save.
                        button form=(FORM_ID) hidden { "Save" }
                        button.danger form=(FORM_ID) name="act" value="save-anyway" { "Save anyway" }
                    }
                }
                @if let Ok(checked) = result { (render_bucket_check(checked, &clean)) }
            },
        }
    }
}

fn render_bucket_check(checked: &S3CheckResponse, clean: &impl Fn(&str) -> String) -> Markup {
    html! {
        section.stack id="checked" {
            div.head { h2 { "Bucket check" } }
            p role="status" {
                @if checked.good { span.is.good { "Snapshots can be stored" } } @else { span.is.broken { "Snapshots cannot be stored" } }
                " in " span.mono { (checked.place) }
            }
            dl.pairs {
                @for item in &checked.items {
                    @let (class, result) = match (item.result.as_str(), item.check.as_str()) {
                        // This step only finds the credentials. Later steps show whether they work.
                        ("good", "credentials") => ("", "found"),
                        ("good", _) => ("good", "passed"),
                        ("note", _) => ("", "note"),
                        _ => ("broken", "failed"),
                    };
                    dt { (item.check) }
                    dd { span.is.(class) { (result) } ": " (clean(&item.what)) @if let Some(next) = &item.next { (next_step::render(&clean(next))) } }
                }
            }
            details { summary { "Minimum permissions for the access key" } pre.mono tabindex="0" { (checked.policy) } }
        }
    }
}

/// Handles the settings form. It either saves the settings or checks the bucket with them.
pub async fn submit(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(form): Extension<RequestParams>,
) -> Response {
    let (write_only, is_complete) = write_only_values(&session, &form);
    let applied = if is_complete {
        check_or_save(&dashboard, &session, &form, &write_only).await
    } else {
        Err(FormError::Expired.into())
    };
    let not_saved = match applied {
        Ok(None) => {
            session.keep_draft(WriteOnlyValues::new());
            return Redirect::to("recurring?saved=yes").into_response();
        }
        Ok(Some(not_saved)) => not_saved,
        Err(error) => NotSaved::Refused(error.to_report()),
    };
    let result = not_saved.render(&write_only);
    let unsaved = UnsavedForm { fields: form, draft: session.keep_draft(write_only.clone()), write_only };
    render_page(&dashboard, &session, Some(&unsaved), &result).await
}

/// Returns the values of the write-only fields, from this form and from the session's draft. The second result is false
/// if the draft is no longer available.
fn write_only_values(session: &BrowserSession, form: &RequestParams) -> (WriteOnlyValues, bool) {
    let earlier = form.get(DRAFT_FIELD).map_or_else(|| Some(WriteOnlyValues::new()), |draft| session.draft(draft));
    let is_complete = earlier.is_some();
    let mut values = earlier.unwrap_or_default();
    for spec in WRITE_ONLY_OPTIONS {
        values.extend(form.get(spec.name).map(|text| (spec.name, Secret::new(text.to_owned()))));
    }
    (values, is_complete)
}

/// Validates the form, and checks the bucket or saves the settings. Returns `None` if the settings were saved.
async fn check_or_save(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    form: &RequestParams,
    write_only: &WriteOnlyValues,
) -> Result<Option<NotSaved>, AppError> {
    let submitted = SubmittedSettings::read(form, write_only, &fetch_settings(dashboard).await?, !session.is_remote())?;
    let check = async |request: S3CheckRequest| {
        dashboard.target.stream(endpoints::CHECK_BUCKET, &request, CHECK_TIMEOUT, |_, _, _| {}).await
    };

    if form.get("act") == Some("check") {
        return Ok(Some(NotSaved::Checked(check(submitted.bucket_check_request()).await?)));
    }

    let is_forced = form.get("act") == Some("save-anyway");
    if submitted.needs_bucket_check() && !is_forced {
        // Validate the values first, so that the page does not offer "Save anyway" for settings that can never be
        // saved.
        let command = SettingsCommand::Check(submitted.all.clone());
        dashboard.target.stream(endpoints::UPDATE_SETTINGS, &command, REQUEST_TIMEOUT, |_, _, _| {}).await?;
        let checked = check(submitted.bucket_check_request()).await.map_err(|error| ErrorReport::of(&error));
        if !checked.as_ref().is_ok_and(|checked| checked.good) {
            return Ok(Some(NotSaved::CheckFailed(checked)));
        }
    }

    settings::save(&dashboard.target, &submitted.all, form.get("servers") == Some("all")).await?;
    if is_forced && submitted.enables_uploads() {
        // The server reports a failed check of its own settings in its status, so no page is green until an upload
        // works.
        let _ = check(S3CheckRequest { s3: BTreeMap::new(), unset: Vec::new() }).await;
    }

    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_summary_follows_the_rules_that_pruning_uses() {
        for (count, policy, expected) in [
            ("5", "", "quorate keeps five snapshots per server."),
            ("5", "last=2", "quorate keeps two snapshots per server."),
            ("0", "last=2,daily=7", "quorate keeps two snapshots per server, plus any that match daily=7."),
            ("0", "daily=7", "quorate keeps the snapshots that match daily=7."),
            ("5", "last=0", "All snapshots are kept."),
            ("0", "", "All snapshots are kept."),
            ("5", "nonsense", ""),
        ] {
            assert_eq!(retention_summary(count, policy), expected);
        }
    }
}
