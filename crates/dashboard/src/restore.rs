//! Restores a snapshot or a moment, or undoes a restore. A dry run comes first, then a confirmation, and then the
//! restore itself.
//!
//! Servers that do not respond are left out of the plan, and the confirmation repeats exactly that choice. The browser
//! only ever names a snapshot, a moment or an operation, never a file.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::keys::KeyHistoryRequest;
use quorate_api::restore_all::{RestorePlan, RestoreRequest};
use quorate_api::status::{Reachability, ServerStatus};
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::archive::moment::{Moment, is_moment};
use quorate_plan::restore_vote::RestoreDecision;

use super::actions::{ActionKind, ActionOutcome, DashboardAction, PlanInputs, RestorePoint, RestoreSubject};
use super::catalog::{self, InventoryEntry};
use super::context::DashboardContext;
use super::document::{RequestParams, link};
use super::layout::{self, NavTab, PageLayout};
use super::restore_plan::{self, EXCLUDE_PARAMETER, WITHOUT_QUORUM_FIELD};
use super::sessions::BrowserSession;
use super::{external, key_source, restore_progress, undo};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// After this many seconds, opening the page makes a new plan.
const PLAN_TTL_SECONDS: u64 = 600;
/// The query parameter that shows a warning that the confirmation was mistyped.
const MISTYPED_PARAMETER: &str = "mistyped";

#[derive(Debug, thiserror::Error)]
enum RestoreActionError {
    #[error("the restore was rolled back, and all servers are using their previous data")]
    RolledBack,
    #[error("the result of this restore is no longer available in this dashboard")]
    Forgotten,
    #[error("the snapshot {0} was not found on any reachable server or in the bucket")]
    NoSnapshot(String),
    #[error("several servers have different snapshots that are named {0}")]
    SharedName(String),
    #[error("no reachable server has data from before this restore that an undo can use")]
    NoPreviousData,
}

diagnostic! { RestoreActionError {
    Self::RolledBack => ResetRolledBack("find out which servers are missing, then check their logs: quorate status"),
    Self::Forgotten => OperationUnknown("check the state of the cluster: quorate status"),
    Self::NoSnapshot(_) => SnapshotNotFound("choose a snapshot on the Snapshots page"),
    Self::SharedName(_) => SnapshotAmbiguous("on the server that has the file, pass its path to: quorate restore"),
    Self::NoPreviousData => NoEarlierData("start the servers that are down, or restore a snapshot from before that restore"),
}}

/// The contents of the page.
struct RestoreView {
    contents: Markup,
    /// True if the page refreshes every second.
    is_moving: bool,
}

impl RestoreView {
    const fn without_refresh(contents: Markup) -> Self {
        Self { contents, is_moving: false }
    }

    const fn with_refresh(contents: Markup) -> Self {
        Self { contents, is_moving: true }
    }
}

/// Parses `@REVISION:TIMELINE`. Returns `None` for any other name, including a moment whose meaning can change.
fn parse_pinned_moment(name: &str, time_ms: Option<u64>) -> Option<RestoreSubject> {
    let point = key_source::pinned_point(name)?;
    Some(RestoreSubject::Moment {
        name: Moment::exact(point.timeline.clone(), point.revision).to_string(),
        point,
        time_ms,
    })
}

fn parse_subject(asked: &RequestParams) -> Option<RestoreSubject> {
    let time_ms = asked.get("time").and_then(|text| text.parse().ok());
    let parse =
        |name: &str| parse_pinned_moment(name, time_ms).unwrap_or_else(|| RestoreSubject::Snapshot(name.to_owned()));
    let snapshot = asked.get("name").map(parse);
    snapshot.or_else(|| asked.get("undo").map(|operation| RestoreSubject::Undo(operation.to_owned())))
}

/// Shows the plan for the snapshot or undo that the URL names, and otherwise the progress of the last restore.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    let status = match dashboard.status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(&session, NavTab::Snapshots, &error),
    };

    let view = match parse_subject(&asked) {
        _ if status.external.is_some() => RestoreView::without_refresh(external::restore_help(asked.get("name"))),
        // The Timeline page pins a moment such as `@-15m` to a revision.
        Some(RestoreSubject::Snapshot(name)) if is_moment(&name) => {
            return Redirect::to(&link("timeline", "at", &name)).into_response();
        }
        Some(subject) => {
            let down = status.servers.iter().filter(|server| server.reachable != Reachability::ControlApi);
            let down = down.map(|server| server.node.clone()).collect();
            let inputs = PlanInputs { subject, exclude: asked.all(EXCLUDE_PARAMETER), down };
            let planned =
                plan_view(&dashboard, &session, &status, &inputs, asked.get(MISTYPED_PARAMETER).is_some()).await;
            planned.unwrap_or_else(|report| {
                RestoreView::without_refresh(restore_plan::render_failure(&status, &inputs, &report))
            })
        }
        None => last_restore_view(&dashboard, &session, &status).await,
    };

    let refresh = view.is_moving.then_some(1);
    let frame = PageLayout { title: "Restore", tab: NavTab::Snapshots, session: &session, refresh };
    layout::page(&frame, Some(&status), &view.contents)
}

/// Shows the plan for `inputs`, and starts a dry run if there is no current plan.
async fn plan_view(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    status: &ServerStatus,
    inputs: &PlanInputs,
    is_mistyped: bool,
) -> Result<RestoreView, ErrorReport> {
    let now = clock::unix_seconds(clock::now());

    if let Some(action) = dashboard.actions.last()
        && let ActionKind::Plan(planned) = &action.what
    {
        let is_current = planned == inputs && now.saturating_sub(action.ended) <= PLAN_TTL_SECONDS;
        match &action.end {
            // Also wait for a dry run with different inputs, because only one action can run at a time.
            None => return Ok(RestoreView::with_refresh(restore_plan::dry_run_progress(&action, &planned.subject))),
            Some(Ok(ActionOutcome::Planned(plan, point))) if is_current => {
                let confirmation = restore_plan::RestoreConfirmation { inputs, plan, point, is_mistyped };
                let status = with_current_revision(dashboard, status).await;
                return Ok(RestoreView::without_refresh(confirmation.render(session, &status, now)));
            }
            Some(Err(report)) if is_current => {
                // Discard the failure, so that the next request retries the dry run.
                dashboard.actions.forget();
                return Err(report.clone());
            }
            Some(_) => {}
        }
    }

    let started = async {
        let RestoreSource { coordinator, request, point } =
            find_restore_source(dashboard, status, &inputs.subject).await?;
        let request = RestoreRequest {
            exclude: inputs.exclude.clone(),
            exclude_unreachable: true,
            without_quorum: true,
            dry_run: true,
            stages_backup: true,
            ..request
        };
        let planned = |plan: RestorePlan| ActionOutcome::Planned(Box::new(plan), point);
        dashboard.actions.start(ActionKind::Plan(inputs.clone()), &coordinator, endpoints::RESTORE, request, planned)
    };
    started.await.map_err(|refusal| refusal.to_report())?;

    let action = dashboard.actions.last().ok_or_else(|| ErrorReport::of(&RestoreActionError::Forgotten))?;
    Ok(RestoreView::with_refresh(restore_plan::dry_run_progress(&action, &inputs.subject)))
}

/// Returns `status` with the revision that etcd has right now. The status is polled, so it would leave the newest
/// writes out of the number that a restore discards. If etcd does not respond, the result has no revision.
async fn with_current_revision(dashboard: &DashboardContext, status: &ServerStatus) -> ServerStatus {
    let mut status = status.clone();
    // A cluster without a quorum can neither answer the read nor accept writes.
    if !status.size.has_quorum {
        return status;
    }
    let request = KeyHistoryRequest { key: QUORATE_KEY_PREFIX.to_owned(), ..KeyHistoryRequest::default() };
    let read = dashboard.target.stream(endpoints::KEY_HISTORY, &request, REQUEST_TIMEOUT, |_, _, _| {});
    match (tokio::time::timeout(REQUEST_TIMEOUT, read).await, &mut status.member) {
        (Ok(Ok(live)), Some(member)) => member.revision = live.revision,
        _ => status.member = None,
    }
    status
}

/// The server that coordinates a restore, the request to send to it, and the point that the cluster returns to.
struct RestoreSource {
    coordinator: ControlTarget,
    request: RestoreRequest,
    point: RestorePoint,
}

async fn find_restore_source(
    dashboard: &DashboardContext,
    status: &ServerStatus,
    subject: &RestoreSubject,
) -> Result<RestoreSource, AppError> {
    match subject {
        RestoreSubject::Snapshot(name) => {
            let found = catalog::collect(dashboard, status).await?;
            let row = found.named(name).ok_or_else(|| RestoreActionError::NoSnapshot(name.clone()))?;
            let has_namesake = found.rows.iter().any(|other| other.name == *name && other.is_namesake);
            let snapshot = snapshot_reference(row, has_namesake)?;
            let request = RestoreRequest { snapshot, ..RestoreRequest::default() };
            let point = RestorePoint { revision: row.comparable_revision(status), undone: None };
            Ok(RestoreSource { coordinator: dashboard.target.clone(), request, point })
        }
        RestoreSubject::Moment { point, .. } => {
            let request = RestoreRequest { snapshot: subject.argument(), ..RestoreRequest::default() };
            let current = status.archive.as_ref().and_then(|archive| archive.timeline.as_ref());
            let revision = (current == Some(&point.timeline)).then_some(point.revision);
            let point = RestorePoint { revision, undone: None };
            Ok(RestoreSource { coordinator: dashboard.target.clone(), request, point })
        }
        RestoreSubject::Undo(operation) => {
            let offers = undo::find_offers(&dashboard.answering_servers(status).await).await;
            let offer = offers.into_iter().find(|offer| offer.restore.operation == *operation);
            let offer = offer.ok_or(RestoreActionError::NoPreviousData)?;
            let request = RestoreRequest { undo: Some(operation.clone()), ..RestoreRequest::default() };
            let point = RestorePoint { revision: offer.restore.restored_revision, undone: Some(offer.restore) };
            Ok(RestoreSource { coordinator: offer.coordinator, request, point })
        }
    }
}

/// Returns the value that identifies the snapshot in a restore request. The servers search their own directories for a
/// name, so a snapshot needs its URL if it is only in the bucket, or if they could find another snapshot instead.
pub(crate) fn snapshot_reference(row: &InventoryEntry, has_namesake: bool) -> Result<String, AppError> {
    let is_on_a_server = row.undamaged_copies().any(|copy| !copy.is_in_s3());
    match row.copies.iter().find(|copy| copy.is_in_s3()) {
        Some(there) if has_namesake || !is_on_a_server => Ok(there.location.clone()),
        _ if has_namesake => Err(RestoreActionError::SharedName(row.name.clone()).into()),
        _ => Ok(row.name.clone()),
    }
}

/// Shows the restore that was started last from this dashboard, or else the restores that can be undone.
async fn last_restore_view(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    status: &ServerStatus,
) -> RestoreView {
    if let Some(action) = dashboard.actions.last()
        && let ActionKind::Restore(subject) = &action.what
    {
        return started_restore_view(session, status, &action, subject).await.unwrap_or_else(|report| {
            let inputs = PlanInputs { subject: subject.clone(), exclude: Vec::new(), down: Vec::new() };
            RestoreView::without_refresh(restore_plan::render_failure(status, &inputs, &report))
        });
    }
    let restores =
        undo::render_section(&dashboard.answering_servers(status).await, clock::unix_seconds(clock::now())).await;
    RestoreView::without_refresh(html! {
        section.answer id="answer" { h1 { "No restore is in progress in this dashboard." } p { a href="snapshots" { "Choose a snapshot" } } }
        (restores)
    })
}

/// Shows the progress or the result of a restore that has started.
async fn started_restore_view(
    session: &BrowserSession,
    status: &ServerStatus,
    action: &DashboardAction,
    subject: &RestoreSubject,
) -> Result<RestoreView, ErrorReport> {
    // Ignore errors, because the coordinator does not respond while it restarts.
    let outcome = action.target.get(endpoints::RESTORE_OUTCOME, REQUEST_TIMEOUT).await.unwrap_or_default();

    let plan = match &action.end {
        Some(Err(report)) => return Err(report.clone()),
        Some(Ok(ActionOutcome::Started(plan))) => plan,
        _ => return Ok(RestoreView::with_refresh(restore_progress::render_running(session, action, &outcome))),
    };

    if outcome.operation.is_some() && outcome.operation != plan.operation {
        return Err(ErrorReport::of(&RestoreActionError::Forgotten));
    }

    match outcome.decision {
        Some(RestoreDecision::RollBack) => {
            Err(outcome.failure.unwrap_or_else(|| ErrorReport::of(&RestoreActionError::RolledBack)))
        }
        Some(RestoreDecision::Commit) => {
            Ok(RestoreView::with_refresh(restore_progress::render_restored(status, subject, plan)))
        }
        None => Ok(RestoreView::with_refresh(restore_progress::render_running(session, action, &outcome))),
    }
}

/// Starts a confirmed restore or undo, or cancels the restore that is being prepared. If the typed confirmation does
/// not match, it returns to the plan without starting anything.
pub async fn submit(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(form): Extension<RequestParams>,
) -> Response {
    let ordered = match (form.get("act"), parse_subject(&form)) {
        (Some("cancel"), _) => cancel_restore(&dashboard).await,
        (_, Some(subject)) if subject.is_confirmed_by(form.get("typed").unwrap_or_default()) => {
            start_restore(&dashboard, &session, subject, &form).await
        }
        (_, Some(subject)) => {
            let plan = restore_plan::plan_url(&subject, &form.all(restore_plan::CHOSEN_FIELD));
            return Redirect::to(&format!("{plan}&{MISTYPED_PARAMETER}=yes")).into_response();
        }
        (_, None) => Ok(()),
    };
    let Err(refusal) = ordered else { return Redirect::to("restore").into_response() };
    let frame = PageLayout { title: "Restore", tab: NavTab::Snapshots, session: &session, refresh: None };
    layout::page(&frame, dashboard.status().await.ok().as_ref(), &layout::error_heading(&refusal.to_report()))
}

/// Returns the exact name of the data in the last plan, if that plan was for `subject`.
fn planned_name(dashboard: &DashboardContext, subject: &RestoreSubject) -> Option<String> {
    let action = dashboard.actions.last()?;
    match (action.what, action.end) {
        (ActionKind::Plan(inputs), Some(Ok(ActionOutcome::Planned(plan, _)))) if inputs.subject == *subject => {
            plan.exact_name
        }
        _ => None,
    }
}

async fn start_restore(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    subject: RestoreSubject,
    form: &RequestParams,
) -> Result<(), AppError> {
    let status = dashboard.status().await?;
    let RestoreSource { coordinator, request, .. } = find_restore_source(dashboard, &status, &subject).await?;
    let request = RestoreRequest {
        snapshot: planned_name(dashboard, &subject).unwrap_or(request.snapshot),
        exclude: form.all(EXCLUDE_PARAMETER),
        without_quorum: form.get(WITHOUT_QUORUM_FIELD).is_some(),
        requested_by: session.requester.clone(),
        ..request
    };
    let started = |plan: RestorePlan| ActionOutcome::Started(Box::new(plan));
    dashboard.actions.start(ActionKind::Restore(subject), &coordinator, endpoints::RESTORE, request, started)
}

async fn cancel_restore(dashboard: &DashboardContext) -> Result<(), AppError> {
    let coordinator = dashboard.actions.last().map_or_else(|| dashboard.target.clone(), |action| action.target);
    Ok(coordinator.stream(endpoints::CANCEL_RESTORE, &(), REQUEST_TIMEOUT, |_, _, _| {}).await?)
}
