//! Decides which snapshots `latest` and base names refer to.
//!
//! The catalog chooses the history. Within it, a server prefers its own snapshots and those that were taken for the
//! whole cluster. Snapshots without a manifest are in no history, so they are told apart by their names.

use std::collections::BTreeSet;

use quorate_base::error::{AppError, ErrorCode};
use quorate_base::secret::Secret;
use quorate_base::text::escape_control;
use quorate_plan::history::choose::HistoryChoice;
use quorate_plan::history::graph::History;
use quorate_plan::snapshot_name::NamePrefix;
use quorate_plan::snapshot_owner::{SnapshotOrigin, SnapshotOwner};
use quorate_plan::snapshot_select::LATEST;

use crate::catalog::Catalog;
use crate::list::ListedSnapshot;
use crate::store::error::LocateError;

/// Selects which servers' snapshots a name can refer to. The `Secret` in a variant is the configured token, which
/// identifies the cluster.
#[derive(Clone, Debug, Default)]
pub enum SearchScope {
    /// This server's snapshots, and the scheduled snapshots of its cluster.
    #[default]
    Server,
    /// The snapshots that `Server` selects, or all snapshots of the cluster if there are none.
    ServerElseCluster(Option<Secret>),
    /// All snapshots of the cluster, regardless of which server took them.
    Cluster(Option<Secret>),
}

impl SearchScope {
    pub(super) fn token(&self) -> Option<Secret> {
        match self {
            Self::Server => None,
            Self::ServerElseCluster(token) | Self::Cluster(token) => token.clone(),
        }
    }
}

/// A search for the name `word` among the snapshots `all`.
pub(super) struct ScopeQuery<'a> {
    pub catalog: &'a Catalog,
    pub owner: &'a SnapshotOwner,
    pub whose: &'a SearchScope,
    pub all: &'a [&'a ListedSnapshot],
    pub word: &'a str,
}

/// The snapshots that a name can refer to.
#[derive(Debug, Default)]
pub(super) struct ResolvedScope {
    pub history: Option<History>,
    /// Whether each snapshot of the query counts.
    pub counts: Vec<bool>,
}

/// Returns the part of a snapshot's name before the time, which is the base name and the node name.
fn name_before_time(listed: &ListedSnapshot) -> &str {
    let SnapshotOrigin { stem, taken_at, .. } = listed.origin();
    taken_at.and_then(|at| stem.strip_suffix(&format!("-{at}"))).unwrap_or(stem)
}

impl ScopeQuery<'_> {
    fn has_base(&self, listed: &ListedSnapshot, base: &str) -> bool {
        self.owner.base_of(&listed.origin()) == Some(base)
    }

    fn is_safety_copy(&self, listed: &ListedSnapshot) -> bool {
        self.has_base(listed, &NamePrefix::pre_restore().to_string())
    }

    fn is_meant(&self, listed: &ListedSnapshot) -> bool {
        self.has_base(listed, self.word) || (self.word == LATEST && !self.is_safety_copy(listed))
    }

    fn is_own(&self, listed: &ListedSnapshot) -> bool {
        self.owner.of(&listed.origin()).is_own()
    }

    /// Checks whether the machine has never been part of a cluster.
    fn is_new(&self) -> bool {
        self.owner.lives.is_empty() && self.owner.cluster_id.is_empty()
    }

    fn may_use_others(&self) -> bool {
        self.is_new() || !matches!(self.whose, SearchScope::Server)
    }

    fn in_history<'a>(&'a self, history: &'a History) -> impl Iterator<Item = &'a ListedSnapshot> {
        self.all.iter().copied().filter(|listed| self.catalog.position_of(history, listed).is_some())
    }

    fn has_match(&self, history: &History) -> bool {
        self.in_history(history).any(|listed| self.is_meant(listed))
    }

    /// Returns the histories to search if `own` has no match. `latest` never leaves a cluster that has data for an
    /// unrelated cluster.
    fn fallback(&self, own: &History) -> HistoryChoice {
        let graph = &self.catalog.graph;
        let may_leave =
            |other: &History| self.word != LATEST || !graph.holds_keys(own) || graph.are_related(own, other);
        let mut others = graph.histories();
        others.retain(|other| {
            self.in_history(other).any(|listed| self.is_meant(listed) && self.is_own(listed))
                || (self.may_use_others() && self.has_match(other) && may_leave(other))
        });
        graph.choose_among(&self.catalog.viewer, others)
    }

    fn choose_history(&self) -> Result<Option<History>, AppError> {
        let choice = match &self.catalog.choice {
            HistoryChoice::One(own) if !self.has_match(own) && !self.is_new() => match self.fallback(own) {
                HistoryChoice::None => HistoryChoice::One(own.clone()),
                other => other,
            },
            choice => choice.clone(),
        };
        let HistoryChoice::Several(all) = &choice else { return Ok(choice.chosen().cloned()) };
        let matching: Vec<&History> = all.iter().filter(|history| self.has_match(history)).collect();
        match matching.as_slice() {
            [] => Ok(None),
            [only] if self.word != LATEST => Ok(Some((*only).clone())),
            _ => Err(self.catalog.ambiguous(self.word, all, ErrorCode::SnapshotNotFound).into()),
        }
    }

    /// Checks whether all snapshots without a manifest count, because there are no others and one server took them.
    fn takes_all_unplaced(&self) -> Result<bool, LocateError> {
        let all = || self.all.iter().copied().filter(|listed| !self.is_safety_copy(listed));
        if !self.may_use_others() || all().any(|listed| self.is_own(listed) || !listed.origin().cluster_id.is_empty()) {
            return Ok(false);
        }
        let groups: BTreeSet<&str> = all().map(name_before_time).collect();
        let newest = |group: &&str| {
            let matching = all().filter(|listed| name_before_time(listed) == *group && self.is_meant(listed));
            matching.max_by_key(|listed| listed.created).map(|listed| escape_control(&listed.name))
        };
        let names: Vec<String> = groups.iter().filter_map(newest).collect();
        if groups.len() > 1 && !names.is_empty() {
            return Err(LocateError::SeveralServers {
                name: escape_control(self.word),
                places: self.catalog.places.clone(),
                names,
            });
        }
        Ok(groups.len() == 1)
    }

    /// Decides which of the snapshots count.
    ///
    /// # Errors
    /// If the name could refer to the snapshots of several clusters.
    pub(super) fn resolve(&self) -> Result<ResolvedScope, AppError> {
        let history = self.choose_history()?;
        let takes_unplaced = self.takes_all_unplaced()?;
        let is_member = history
            .as_ref()
            .is_some_and(|history| history.past.iter().any(|timeline| timeline.cluster_id == self.owner.cluster_id));

        let is_for_cluster = |listed: &ListedSnapshot| {
            let automatic = [
                NamePrefix::after_rotation(),
                NamePrefix::after_upgrade(),
                NamePrefix::after_restore(),
                NamePrefix::initial_upload(),
            ];
            listed.origin().slot.is_some() || automatic.iter().any(|base| self.has_base(listed, &base.to_string()))
        };
        let is_preferred = |listed: &ListedSnapshot| self.is_own(listed) || (is_member && is_for_cluster(listed));

        let has_preferred = history
            .iter()
            .flat_map(|history| self.in_history(history))
            .any(|listed| is_preferred(listed) && (!self.is_safety_copy(listed) || self.is_meant(listed)));
        let takes_all =
            self.may_use_others() && (matches!(self.whose, SearchScope::Cluster(_)) || !is_member || !has_preferred);

        let counts = |listed: &&ListedSnapshot| match &history {
            _ if listed.origin().cluster_id.is_empty() => takes_unplaced || self.is_own(listed),
            Some(history) => self.catalog.position_of(history, listed).is_some() && (takes_all || is_preferred(listed)),
            None => false,
        };
        Ok(ResolvedScope { counts: self.all.iter().map(counts).collect(), history })
    }
}
