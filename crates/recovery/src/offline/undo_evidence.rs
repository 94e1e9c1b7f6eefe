//! Collects the facts for `quorate_plan::restore::undone`. It only reads.

use quorate_base::datadir::{DataDir, Datastore};
use quorate_plan::archive::name::Timeline;
use quorate_plan::restore::RetiredReason;
use quorate_plan::restore::undone::UndoEvidence;
use quorate_snapshot::catalog::Catalog;
use quorate_sql::datastore;

use crate::{record_in_use, retired};

pub(super) fn load(data: &DataDir) -> UndoEvidence {
    let record = record_in_use::load(data).ok().flatten().unwrap_or_default();
    let in_lives = record.lives.into_iter().map(|life| life.cluster_id);
    let in_lineage = record.lineage.into_iter().map(|identity| identity.cluster_id);

    let is_shared = data.datastore().is_some_and(Datastore::is_shared);
    let copy = if is_shared { data.open_member().ok().flatten() } else { None };

    UndoEvidence {
        undone_here: undone_cluster_id(data),
        earlier_ids: in_lives.chain(in_lineage).collect(),
        copy_fetched_ms: copy.and_then(|member| datastore::sqlite_fetched_ms(&member)),
    }
}

fn undone_cluster_id(data: &DataDir) -> Option<String> {
    let (old, held) = retired::find(data, None).ok()??;
    if old.reason != Some(RetiredReason::Undo) {
        return None;
    }
    Some(retired::read_record(&held.dir).ok()??.cluster_id)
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
