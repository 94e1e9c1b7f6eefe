//! Finds the restores that can still be undone, on any server, and lists them.
//!
//! The list comes from the previous data on disk, so it survives a restart and does not depend on where a restore was
//! started.

use std::time::Duration;

use futures_util::future::join_all;
use maud::{Markup, html};
use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::restore_all::UndoableRestore;
use quorate_api::retired::RetiredData;
use quorate_plan::restore::RetiredReason;

use super::context::AnsweringServer;
use super::document::link;
use super::formatting::{format_time, parse_time};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A restore that can be undone, and a server that can coordinate the undo.
#[derive(Clone, Debug)]
pub struct UndoOffer {
    pub restore: UndoableRestore,
    pub coordinator: ControlTarget,
}

/// Lists the restores that can be undone, newest first. Earlier `servers` are preferred as the coordinator.
pub async fn find_offers(servers: &[AnsweringServer]) -> Vec<UndoOffer> {
    let keeping = servers.iter().filter(|server| server.status.old_data.iter().any(|old| old.operation.is_some()));
    let answers =
        join_all(keeping.map(|server| async move {
            (server, server.target.get(endpoints::UNDOABLE_RESTORES, REQUEST_TIMEOUT).await)
        }));
    let mut offers: Vec<UndoOffer> = Vec::new();
    for (server, restores) in answers.await {
        for restore in restores.unwrap_or_default() {
            if offers.iter().all(|offer| offer.restore.operation != restore.operation) {
                offers.push(UndoOffer { restore, coordinator: server.target.clone() });
            }
        }
    }

    // A later reset or restore of a single server has started a cluster that the undo cannot take back.
    let old_data = servers.iter().flat_map(|server| &server.status.old_data);
    let is_own_recovery = |old: &&RetiredData| {
        old.operation.is_none() && matches!(old.reason, Some(RetiredReason::Reset | RetiredReason::Restore))
    };
    let last_recovery = old_data.filter(is_own_recovery).map(|old| old.second).max();
    offers.retain(|offer| parse_time(&offer.restore.started) >= last_recovery);

    offers.sort_by_key(|offer| std::cmp::Reverse(parse_time(&offer.restore.started)));
    offers
}

/// Formats the start time of a restore for use in a sentence.
pub fn format_start_time(restore: &UndoableRestore, now: u64) -> String {
    parse_time(&restore.started).map_or_else(|| restore.started.clone(), |at| format_time(at, now))
}

/// Renders the list of restores with their undo links. Renders nothing if no previous data is kept.
pub async fn render_section(servers: &[AnsweringServer], now: u64) -> Markup {
    let offers = find_offers(servers).await;
    let statuses = servers.iter().map(|server| &server.status);
    let offline: Vec<Markup> =
        statuses.filter_map(|status| render_own_recovery(&status.node, &status.old_data, now)).collect();

    html! {
        @if !offers.is_empty() || !offline.is_empty() {
            section id="restores" {
                div.head { h2 { "Restores" } span.note { "A restore can be undone for as long as the previous data is kept." } }
                ul.restores {
                    @for UndoOffer { restore, .. } in &offers {
                        li {
                            @match &restore.snapshot {
                                Some(name) => { "Restored " span.mono { (name) } }
                                None => "Undid a restore",
                            }
                            " at " (format_start_time(restore, now)) ". "
                            a href=(link("restore", "undo", &restore.operation)) { "Undo…" }
                        }
                    }
                    @for item in offline { (item) }
                }
            }
        }
    }
}

/// Renders the latest reset or restore of only the server `node`, if its previous data is among `old_data`.
fn render_own_recovery(node: &str, old_data: &[RetiredData], now: u64) -> Option<Markup> {
    let usable = old_data.iter().filter(|old| !old.undo.is_empty());
    let (newer, old, what) = usable.enumerate().find_map(|(newer, old)| match (old.reason, &old.operation) {
        (Some(RetiredReason::Reset), None) => Some((newer, old, "was recovered from its own data")),
        (Some(RetiredReason::Restore), None) => Some((newer, old, "was restored from a backup")),
        _ => None,
    })?;
    Some(html! {
        li {
            (node) " " (what) " at " (format_time(old.second, now)) ". "
            // `quorate restore --undo` only returns to the newest of the previous data directories.
            @if newer == 0 {
                "To undo that, run " code.nowrap { "quorate restore --undo" } " on " (node) "."
            } @else {
                "To return to the data from before, stop quorate on " (node) ", and run "
                code { "quorate server " (old.undo) } " there."
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_undo_is_only_offered_for_the_last_recovery() {
        let old = |reason| RetiredData {
            is_undone: false,
            is_disputed: false,
            path: "etcd-old-1".into(),
            second: 1,
            bytes: 0,
            missing: None,
            reason: Some(reason),
            operation: None,
            revision: None,
            undo: "--undo-reset=etcd-old-1".into(),
        };
        let text = |kept: &[RetiredData]| render_own_recovery("a", kept, 2).map(Markup::into_string);
        assert!(text(&[old(RetiredReason::Reset)]).unwrap().contains("quorate restore --undo"));
        let earlier = text(&[old(RetiredReason::Undo), old(RetiredReason::Restore)]).unwrap();
        assert!(earlier.contains("quorate server --undo-reset=etcd-old-1"), "{earlier}");
        assert_eq!(text(&[old(RetiredReason::Rejoin)]), None);
    }
}
