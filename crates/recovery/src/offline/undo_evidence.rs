//! Collects the facts for `quorate_plan::restore::undone`. It only reads.

use quorate_base::datadir::{DataDir, Datastore};
use quorate_plan::archive::name::Timeline;
use quorate_plan::restore::RetiredReason;
use quorate_plan::restore::undone::UndoEvidence;
use quorate_snapshot::catalog::Catalog;
use quorate_sql::datastore;

use crate::retired;

pub(super) fn load(data: &DataDir) -> UndoEvidence {
    let mut evidence = UndoEvidence::default();

    if let Ok(Some((old, held))) = retired::find(data, None) {
        if old.reason == Some(RetiredReason::Undo) {
            evidence.undone_here = retired::read_record(&held.dir).ok().flatten().map(|record| record.cluster_id);
        } else if old.reason == Some(RetiredReason::Rejoin) {
            evidence.fetched_ms = Some(old.second.saturating_mul(1000));
        }
    }

    if data.datastore().is_some_and(Datastore::is_shared) {
        evidence.fetched_ms = data.open_member().ok().flatten().and_then(|copy| datastore::sqlite_fetched_ms(&copy));
    }
    evidence
}

/// Checks whether the viewer of `catalog` has left `successor` by an undo.
pub(super) fn is_undone(evidence: &UndoEvidence, catalog: &Catalog, successor: &Timeline) -> bool {
    catalog.viewer.timeline.as_ref().is_some_and(|own| evidence.is_undone(&catalog.facts, own, successor))
}

/// Checks whether the newest backup is from a cluster that this server, which is at `revision`, has left by an undo.
pub(super) fn has_left_newest(data: &DataDir, catalog: &Catalog, revision: i64) -> bool {
    let newest = catalog.newer_than_own(revision);
    newest.is_some_and(|newest| is_undone(&load(data), catalog, &newest.point.timeline))
}
