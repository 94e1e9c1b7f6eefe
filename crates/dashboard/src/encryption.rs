//! Shows how backups are encrypted and signed. The dashboard never takes a private key, and cannot change these
//! settings.

use maud::{Markup, html};
use quorate_api::status::ServerStatus;
use quorate_base::error::ErrorCode;
use quorate_plan::authenticity::SignatureState;
use quorate_snapshot::list_protection::ListedProtection;

use super::catalog::InventoryEntry;
use super::layout::{self, DisplayedProblem};

/// Renders who can decrypt new backups, and the problems with their keys. It is empty if neither encryption nor
/// signatures are in use.
pub fn render_summary(status: &ServerStatus) -> Markup {
    let about_keys = [ErrorCode::BackupKeyOnlyHere, ErrorCode::BackupKeysNotStored];
    let problems = status.problems.iter().filter(|problem| about_keys.contains(&problem.code));
    let problems: Vec<DisplayedProblem> = problems.map(DisplayedProblem::from).collect();
    let encryption = status.encryption.as_ref().filter(|found| found.is_on() || found.requires_signature);

    html! {
        @if encryption.is_some() || !problems.is_empty() {
            section.stack id="encryption" {
                @if let Some(encryption) = encryption { p {
                    @if encryption.is_on() {
                        "New backups on " (status.node) " are encrypted for " (encryption.describe_keys()) ". "
                        @if !encryption.uses_token() { "Restoring them needs the private key of a recipient. " }
                        @if let Some(count @ 1..) = encryption.plain_snapshots {
                            "Its snapshot directory still has " (layout::spell_count(count, "unencrypted snapshot")) ". "
                        }
                    }
                    "Backups without a valid signature are only restored by their full name."
                } }
                @for problem in &problems {
                    p { span.is.attention { (layout::capitalize(&problem.message)) "." } }
                    @if let Some(next) = &problem.next { (super::next_step::render(next)) }
                }
            }
        }
    }
}

/// Renders the words that follow a snapshot's status in the list.
pub fn render_labels(row: &InventoryEntry) -> Markup {
    html! {
        @if row.is_encrypted() { br; span.note { "encrypted" @if row.lacks_key() { ", no key here" } } }
        @if let Some(label) = row.protection.as_ref().and_then(ListedProtection::warning_label) {
            br; span.is.attention { (label) }
        }
    }
}

/// Renders the entries about encryption and the signature in a snapshot's details.
pub fn render_facts(row: &InventoryEntry) -> Markup {
    let keys = row.manifest.iter().flat_map(|manifest| &manifest.encryption).flat_map(|found| &found.keys);
    html! {
        @if row.is_encrypted() { dt { "Encrypted" } dd { "yes" @for key in keys { div { "for " (key) } } } }
        @if let Some(protection) = &row.protection {
            dt { "Signature" }
            dd {
                (match protection.signature {
                    SignatureState::Current => "valid",
                    SignatureState::Former => "valid, made with a former token",
                    SignatureState::Unsigned => "none",
                    SignatureState::UnknownKey => "not checked, because its token is not available",
                    SignatureState::Invalid => "invalid",
                })
            }
        }
    }
}
