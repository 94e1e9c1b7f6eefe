//! Deletes a snapshot, or its damaged copies, after a confirmation that names every copy.
//!
//! Only the copies that the confirmation listed are deleted. If the copies have changed since then, the operator has to
//! confirm again.

use std::time::Duration;

use maud::{Markup, html};
use quorate_api::endpoints;
use quorate_api::snapshots::DeleteSnapshotsRequest;
use quorate_api::status::ServerStatus;
use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_plan::command::listed;

use super::catalog::{InventoryEntry, SnapshotCopy};
use super::context::DashboardContext;
use super::document::{RequestParams, link};
use super::layout::{self, format_time};
use super::sessions::BrowserSession;

/// The parameter of the snapshot page that shows the confirmation.
pub const CONFIRM_PARAMETER: &str = "confirm";
/// The form field that lists the stores from which the operator has agreed to delete a copy.
const CONFIRMED_FIELD: &str = "confirmed";
const DELETE_TIMEOUT: Duration = Duration::from_secs(300);

/// Which copies of a snapshot are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionScope {
    AllCopies,
    DamagedCopies,
}

#[derive(Debug, thiserror::Error)]
#[error("{location} was not deleted: {reason}")]
struct CopyKept {
    location: String,
    reason: String,
}

diagnostic!(CopyKept => RequestRefused("try again after the object lock has expired"));

impl DeletionScope {
    /// Returns the `act` value of the button that requests this deletion.
    pub const fn button_value(self) -> &'static str {
        match self {
            Self::AllCopies => "delete",
            Self::DamagedCopies => "delete-damaged",
        }
    }

    /// Parses the `act` value of a button. Returns `None` if it does not request a deletion.
    pub fn from_button_value(act: &str) -> Option<Self> {
        [Self::AllCopies, Self::DamagedCopies].into_iter().find(|scope| scope.button_value() == act)
    }

    fn copies(self, row: &InventoryEntry) -> Vec<&SnapshotCopy> {
        match self {
            Self::AllCopies => row.undamaged_copies().chain(row.damaged_copies()).collect(),
            Self::DamagedCopies => row.damaged_copies().collect(),
        }
    }

    fn store_labels(self, row: &InventoryEntry) -> Vec<&str> {
        self.copies(row).into_iter().map(SnapshotCopy::place).collect()
    }

    /// Checks whether `form` confirms exactly the copies that exist now.
    pub fn is_confirmed(self, row: &InventoryEntry, form: &RequestParams) -> bool {
        let places = self.store_labels(row);
        !places.is_empty() && form.all(CONFIRMED_FIELD) == places
    }

    /// Renders the confirmation form. Returns `None` if there is nothing to delete.
    pub fn confirmation(self, session: &BrowserSession, row: &InventoryEntry, now: u64) -> Option<Markup> {
        let copies = Some(self.copies(row)).filter(|copies| !copies.is_empty())?;
        let places = listed(&self.store_labels(row));
        let usable: Vec<&str> = row.undamaged_copies().map(SnapshotCopy::place).collect();
        let (what, loss) = match self {
            Self::AllCopies => {
                let taken = format_time(row.at, now);
                (
                    "",
                    format!(
                        "You will no longer be able to restore this snapshot (taken {taken}). This cannot be undone."
                    ),
                )
            }
            Self::DamagedCopies => {
                ("the damaged copy of ", format!("The snapshot can still be restored from {}.", listed(&usable)))
            }
        };

        Some(html! {
            section.answer.attention id="answer" {
                (layout::page_heading("attention", &format!("Delete {what}{} from {places}?", row.name)))
                p { (loss) }
            }
            form.stack id="confirm" method="post" action="snapshot" {
                (layout::csrf_field(session))
                input type="hidden" name="name" value=(row.name);
                h2 { "Files that will be deleted" }
                ul { @for copy in &copies {
                    li { (copy.place()) ": " span.mono { (copy.location) } input type="hidden" name=(CONFIRMED_FIELD) value=(copy.place()); }
                } }
                div.actions {
                    button.danger.first name="act" value=(self.button_value()) disabled[session.is_read_only()] { "Delete from " (places) }
                    a.button href=(link("snapshot", "name", &row.name)) { "Cancel" }
                }
            }
        })
    }

    /// Deletes the copies, and returns a success message.
    ///
    /// # Errors
    /// Fails at the first copy that cannot be deleted, and leaves the remaining copies alone.
    pub async fn delete(
        self,
        dashboard: &DashboardContext,
        status: &ServerStatus,
        row: &InventoryEntry,
    ) -> Result<String, AppError> {
        let copies = self.copies(row);
        let (in_bucket, on_servers): (Vec<&SnapshotCopy>, Vec<&SnapshotCopy>) =
            copies.into_iter().partition(|copy| copy.is_in_s3());

        // Include the bucket's copy in the first request, so that the server checks both copies before it deletes
        // either.
        let mut names: Vec<String> = in_bucket.iter().map(|copy| copy.location.clone()).collect();
        let mut nodes: Vec<&str> = on_servers.iter().map(|copy| copy.place()).collect();
        if nodes.is_empty() {
            nodes.push(&status.node);
        }

        for (index, node) in nodes.into_iter().enumerate() {
            names.extend(on_servers.get(index).map(|copy| copy.location.clone()));
            let server =
                if node == status.node { dashboard.target.clone() } else { dashboard.target_for_node(node).await? };
            let request =
                DeleteSnapshotsRequest { names: std::mem::take(&mut names), ..DeleteSnapshotsRequest::default() };

            let answer = server.stream(endpoints::DELETE_SNAPSHOTS, &request, DELETE_TIMEOUT, |_, _, _| {}).await;
            let deleted = answer.map_err(|error| without_flag_advice(ErrorReport::of(&error)))?;
            if let Some(failure) = deleted.failure {
                return Err(failure.into());
            }
            if let Some(kept) = deleted.items.into_iter().find(|item| !item.is_deleted) {
                return Err(CopyKept { location: kept.location, reason: kept.reason.unwrap_or_default() }.into());
            }
        }

        let what = if self == Self::DamagedCopies { "the damaged copy of " } else { "" };
        Ok(format!("Deleted {what}{} from {}.", row.name, listed(&self.store_labels(row))))
    }
}

/// Replaces advice to add a flag, which a browser cannot follow.
fn without_flag_advice(report: ErrorReport) -> ErrorReport {
    match report.code {
        ErrorCode::LastGoodSnapshot => report.with_next("take another snapshot first"),
        _ => report,
    }
}
