//! Collects the facts for `quorate_plan::restore::undone`. It only reads.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use quorate_base::datadir::Datastore;
use quorate_config::Config;
use quorate_plan::archive::name::Timeline;
use quorate_plan::restore::undone::SuccessorFacts;
use quorate_snapshot::catalog::Catalog;

use crate::record_in_use;

/// The facts about this server that show whether it has returned to its cluster from a later cluster.
pub(super) struct UndoEvidence {
    cluster_id: String,
    earlier_ids: BTreeSet<String>,
    is_shared: bool,
    configured_bump: Option<u64>,
}

impl UndoEvidence {
    pub(super) fn load(config: &Config) -> Self {
        let data = config.data();
        let record = record_in_use::load(&data).ok().flatten().unwrap_or_default();
        let in_lives = record.lives.into_iter().map(|life| life.cluster_id);
        let in_lineage = record.lineage.into_iter().map(|identity| identity.cluster_id);

        Self {
            cluster_id: record.cluster_id,
            earlier_ids: in_lives.chain(in_lineage).collect(),
            is_shared: data.datastore().is_some_and(Datastore::is_shared),
            configured_bump: config.revision_bump(),
        }
    }

    /// Checks whether this server's data, which is at `revision`, has been brought back after `successor` replaced it.
    pub(super) fn is_undone(&self, catalog: &Catalog, successor: &Timeline, revision: i64) -> bool {
        let summary = catalog.graph.summary(successor);
        let facts = SuccessorFacts {
            own_revision: revision,
            successor_revision: summary.last_revision,
            successor_began: UNIX_EPOCH + Duration::from_millis(summary.first_ms),
            has_left_successor: self.earlier_ids.contains(&successor.cluster_id),
            is_shared: self.is_shared,
            configured_bump: self.configured_bump,
        };
        successor.cluster_id != self.cluster_id && facts.is_undone()
    }
}
