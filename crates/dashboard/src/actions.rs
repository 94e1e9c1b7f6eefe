//! Runs long operations that were started from the dashboard. Only one action runs at a time, and it keeps running if
//! the browser is closed.

use std::sync::Arc;
use std::time::Duration;

use maud::{Markup, html};
use parking_lot::Mutex;
use quorate_api::client::ControlTarget;
use quorate_api::endpoint::Stream;
use quorate_api::maintenance::DefragResult;
use quorate_api::restore_all::{RestorePlan, UndoableRestore};
use quorate_api::snapshots::{SaveAllResponse, SaveSnapshotResponse};
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_base::text::format_bytes;
use quorate_plan::archive::moment::{ArchivePosition, Moment};
use quorate_plan::archive::resolve::ArchivePoint;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::layout;

/// How long a streamed response may be silent. A working server sends an event every half second.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The data that a restore brings back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreSubject {
    /// The snapshot with this name.
    Snapshot(String),
    /// A moment in the archive. Its name has the form `@REVISION:TIMELINE`, so the dry run and the restore use the same
    /// data. If the operator has entered a time, that time also selects the users and roles, which have no revision.
    Moment { name: String, point: ArchivePoint, time_ms: Option<u64> },
    /// The data from before the restore with this ID.
    Undo(String),
}

/// A query parameter or form field that identifies a [`RestoreSubject`].
#[derive(Clone, Debug)]
pub struct SubjectParameter {
    pub name: &'static str,
    pub value: String,
}

impl RestoreSubject {
    /// Returns the name that the pages show.
    pub fn name(&self) -> String {
        match self {
            Self::Snapshot(name) => name.clone(),
            Self::Moment { point, .. } => format!("revision {}", point.revision),
            Self::Undo(_) => "the previous data".to_owned(),
        }
    }

    /// Returns the text that the operator has to type to confirm.
    pub fn confirmation(&self) -> &str {
        match self {
            Self::Snapshot(name) => name,
            Self::Moment { name, .. } => name.trim_start_matches('@').split(':').next().unwrap_or(name),
            Self::Undo(_) => "undo",
        }
    }

    /// Checks the operator's confirmation. A moment can also be confirmed with its full name.
    pub fn is_confirmed_by(&self, typed: &str) -> bool {
        typed == self.confirmation() || matches!(self, Self::Moment { name, .. } if name == typed)
    }

    /// Returns the value that identifies the subject in a command or a request.
    pub fn argument(&self) -> String {
        match self {
            Self::Moment { point, time_ms: Some(ms), .. } => {
                Moment { position: ArchivePosition::Time(*ms), timeline: Some(point.timeline.clone()) }.to_string()
            }
            Self::Snapshot(name) | Self::Moment { name, .. } | Self::Undo(name) => name.clone(),
        }
    }

    /// Returns the parameters that identify the subject in a URL or a form.
    pub fn parameters(&self) -> Vec<SubjectParameter> {
        let parameter = |name, value: &str| SubjectParameter { name, value: value.to_owned() };
        match self {
            Self::Moment { name, time_ms: Some(ms), .. } => {
                vec![parameter("name", name), parameter("time", &ms.to_string())]
            }
            Self::Snapshot(name) | Self::Moment { name, .. } => vec![parameter("name", name)],
            Self::Undo(operation) => vec![parameter("undo", operation)],
        }
    }
}

/// Everything that the plan of a restore depends on. The plan is made again when any of it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanInputs {
    pub subject: RestoreSubject,
    /// The servers that the operator has chosen to leave out.
    pub exclude: Vec<String>,
    /// The servers that did not respond.
    pub down: Vec<String>,
}

/// The point in the history of the cluster to which a restore returns.
#[derive(Clone, Debug)]
pub struct RestorePoint {
    /// The revision after which all writes are lost. `None` if it cannot be compared with the current revision.
    pub revision: Option<i64>,
    /// The restore that is undone, if this is an undo.
    pub undone: Option<UndoableRestore>,
}

/// The operation that a dashboard action performs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActionKind {
    /// A snapshot on one server or on all servers.
    Save,
    /// A dry run of a restore, which changes nothing.
    Plan(PlanInputs),
    Restore(RestoreSubject),
    /// A defragmentation, with or without a compaction before it.
    Free,
}

/// The result of a successful action.
#[derive(Clone, Debug)]
pub enum ActionOutcome {
    Saved(Box<SaveSnapshotResponse>),
    SavedOnAll(SaveAllResponse),
    /// The dry run of a restore has passed.
    Planned(Box<RestorePlan>, RestorePoint),
    /// The restore has started, and the servers continue it on their own.
    Started(Box<RestorePlan>),
    /// The only server of the cluster has been defragmented.
    Reclaimed(DefragResult),
    /// A rolling operation has started on all servers.
    Rolling,
}

/// A long operation that was started from the dashboard, with its progress and result.
#[derive(Clone, Debug)]
pub struct DashboardAction {
    pub what: ActionKind,
    /// The server that does the work.
    pub target: ControlTarget,
    /// The Unix time at which the action started.
    pub begun: u64,
    step: String,
    done: u64,
    total: u64,
    /// The Unix time at which the action ended, or 0 while it is running.
    pub ended: u64,
    /// The result, or `None` while the action is running.
    pub end: Option<Result<ActionOutcome, ErrorReport>>,
}

#[derive(Debug, thiserror::Error)]
enum ActionError {
    #[error("another operation from this dashboard is still running")]
    Busy,
    #[error("the operation ended without a result")]
    Lost,
}

diagnostic! { ActionError {
    Self::Busy => Busy("wait for it to finish"),
    Self::Lost => InternalError("check the state of the cluster: quorate status"),
}}

/// Starts dashboard actions, and keeps the most recent action. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct ActionRunner(Arc<Mutex<Option<DashboardAction>>>);

impl ActionRunner {
    /// Returns the most recent action, which may still be running.
    pub fn last(&self) -> Option<DashboardAction> {
        self.0.lock().clone()
    }

    /// Discards the most recent action, unless it is still running.
    pub fn forget(&self) {
        self.0.lock().take_if(|action| !action.is_running());
    }

    /// Sends `request` to `endpoint` in a background task, and tracks its progress. `outcome` converts the response.
    ///
    /// # Errors
    /// Fails if another action is still running.
    pub fn start<R: Serialize + Send + Sync + 'static, T: DeserializeOwned + Send + 'static>(
        &self,
        what: ActionKind,
        target: &ControlTarget,
        endpoint: Stream<R, T>,
        request: R,
        outcome: impl FnOnce(T) -> ActionOutcome + Send + 'static,
    ) -> Result<(), AppError> {
        let mut last = self.0.lock();
        if last.as_ref().is_some_and(|action| action.end.is_none()) {
            return Err(ActionError::Busy.into());
        }

        let begun = clock::unix_seconds(clock::now());
        *last = Some(DashboardAction {
            what,
            target: target.clone(),
            begun,
            step: String::new(),
            done: 0,
            total: 0,
            ended: 0,
            end: None,
        });
        drop(last);

        let target = target.clone();
        let action = Arc::clone(&self.0);
        let seen = Arc::clone(&self.0);
        let work = tokio::spawn(async move {
            let progress = move |step: &str, done, total| {
                if let Some(action) = seen.lock().as_mut() {
                    step.clone_into(&mut action.step);
                    action.done = done;
                    action.total = total;
                }
            };
            target.stream(endpoint, &request, STALL_TIMEOUT, progress).await.map(outcome)
        });

        tokio::spawn(async move {
            let end = match work.await {
                Ok(done) => done.map_err(|error| ErrorReport::of(&error)),
                Err(_) => Err(ErrorReport::of(&ActionError::Lost)),
            };
            if let Some(action) = action.lock().as_mut() {
                action.ended = clock::unix_seconds(clock::now());
                action.end = Some(end);
            }
        });

        Ok(())
    }
}

impl DashboardAction {
    pub fn is_running(&self) -> bool {
        self.end.is_none()
    }

    /// Renders a progress bar and the current step. `name` is the accessible label of the bar.
    pub fn render_progress(&self, name: &str) -> Markup {
        let Self { step, done, total, .. } = self;
        let of_total = format!("{} of {}", format_bytes(*done), format_bytes(*total));
        html! {
            p {
                @if *total > 0 { progress value=(done) max=(total) aria-label=(name) {} }
                @else { progress aria-label=(name) {} }
            }
            p.note { (layout::capitalize(if step.is_empty() { "starting" } else { step })) @if *total > 0 { ": " (of_total) } }
        }
    }
}
