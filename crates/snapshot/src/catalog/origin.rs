//! Describes where the data of a timeline came from, so that an operator can tell production from a copy. It only uses
//! the timeline records, and never decides anything.

use quorate_base::text::{escape_control, plural};
use quorate_plan::archive::name::Timeline;
use quorate_plan::history::moved::{ClusterMove, MAX_START_SPREAD_MS};
use quorate_plan::history::record::{DivergenceCause, RecordReason, TimelineRecord};

use crate::archive::describe::zoned_second;
use crate::catalog::Catalog;
use crate::catalog::describe::MAX_NAMED;

impl Catalog {
    /// Names a timeline, its servers, and how it began.
    #[must_use]
    pub fn describe_timeline(&self, timeline: &Timeline) -> String {
        let events = self.origin_events(timeline);
        let events = if events.is_empty() { String::new() } else { format!(", which {}", events.join(", and ")) };
        escape_control(&format!("timeline {timeline}{}{events}", self.describe_servers(timeline)))
    }

    /// Like [`Self::describe_timeline`], but without the ID. Returns `None` unless `timeline` is in the only history.
    #[must_use]
    pub fn describe_only_cluster(&self, timeline: &Timeline) -> Option<String> {
        let is_only = matches!(self.graph.histories().as_slice(), [only] if only.contains(timeline));
        if !is_only {
            return None;
        }

        let events = self.origin_events(timeline).join(" and ");
        let text = match self.server_names(timeline) {
            None if events.is_empty() => return None,
            None => format!("the cluster that {events}"),
            Some(names) if events.is_empty() => format!("the cluster backed up by {names}"),
            Some(names) => format!("the cluster that {events}, as backed up by {names}"),
        };
        Some(escape_control(&text))
    }

    /// Returns clauses that say how `timeline` began, such as "was created at 12:00".
    fn origin_events(&self, timeline: &Timeline) -> Vec<String> {
        let summary = self.graph.summary(timeline);
        let fork = summary.divergences.iter().find(|record| record.parent.is_some());

        let mut events = Vec::new();
        if let Some(origin) = &summary.origin {
            events.push(describe_beginning(origin));
            events.extend(self.describe_discarded(origin));
        } else if let Some(fork) = fork {
            events.push(describe_fork(fork));
        } else if self.is_external(timeline) && self.graph.history(timeline).past.len() > 1 {
            // quorate does not start an external etcd, so no record says which backup it was restored from.
            events.push(format!("had been restored or set up again by {}", zoned_second(summary.first_ms)));
        }

        let timed = |(one, node): (ClusterMove<'_>, &str)| (one.start.time_ms, node.to_owned());
        let own_move = self.last_move(timeline).map(timed);
        let other_move = summary.diverged_from().and_then(|left| self.last_move(&left.timeline)).map(timed);
        let is_later = |(ms, _): &(u64, String)| {
            own_move.as_ref().is_none_or(|(own_ms, _)| own_ms.saturating_add(MAX_START_SPREAD_MS) < *ms)
        };
        if let Some((ms, _)) = other_move.filter(is_later) {
            events.push(format!("is not from the other machine on which the data was started at {}", zoned_second(ms)));
        } else if let Some((ms, node)) = own_move {
            events.push(format!("was started on another machine, as {node}, at {}", zoned_second(ms)));
        }
        events
    }

    /// Names the servers of `timeline`, to follow a noun.
    fn describe_servers(&self, timeline: &Timeline) -> String {
        self.server_names(timeline).map_or_default(|names| format!(" of {names}"))
    }

    /// Lists the servers that have left records of `timeline`. The cluster may have more servers.
    fn server_names(&self, timeline: &Timeline) -> Option<String> {
        let nodes = self.graph.summary(timeline).nodes.iter().map(String::as_str);
        let nodes: Vec<&str> = nodes.filter(|node| !node.is_empty()).collect();
        match nodes.as_slice() {
            [] => None,
            all if all.len() > MAX_NAMED => Some(format!("{} and others", all[..MAX_NAMED].join(", "))),
            all => Some(all.join(", ")),
        }
    }

    /// Says which writes the restore or reset in `origin` has left behind, if there are any.
    fn describe_discarded(&self, origin: &TimelineRecord) -> Option<String> {
        let is_parent = |timeline: &Timeline| origin.parent.as_ref().is_some_and(|parent| parent.timeline == *timeline);
        let mut others = origin.replaces.iter().filter(|end| !is_parent(&end.timeline));
        if origin.reason == RecordReason::Restored
            && let Some(end) = others.rfind(|end| self.graph.summary(&end.timeline).holds_keys)
        {
            let servers = self.describe_other_servers(&end.timeline, &origin.timeline);
            return Some(format!("replaced the earlier data{servers}"));
        }

        let parent = origin.parent.as_ref()?;
        let claimed = origin.replaces.iter().filter(|end| is_parent(&end.timeline)).map(|end| end.revision);
        let last = claimed.fold(self.graph.summary(&parent.timeline).last_revision, i64::max);
        let count = usize::try_from(last - parent.revision).ok().filter(|count| *count > 0)?;
        let servers = self.describe_other_servers(&parent.timeline, &origin.timeline);
        let at_least = if origin.may_keep_uncommitted_writes() { "at least " } else { "" };
        Some(format!("discarded {at_least}{}{servers}", plural(count, "later revision")))
    }

    /// Like [`Self::describe_servers`], but returns nothing if they are among the servers of `named`.
    fn describe_other_servers(&self, timeline: &Timeline, named: &Timeline) -> String {
        let is_named = self.graph.summary(timeline).nodes.is_subset(&self.graph.summary(named).nodes);
        if is_named { String::new() } else { self.describe_servers(timeline) }
    }
}

fn describe_beginning(origin: &TimelineRecord) -> String {
    let how = match origin.reason {
        RecordReason::Created => "created",
        RecordReason::Reset => "reset or migrated",
        _ => "restored",
    };
    format!("was {how} at {}", zoned_second(origin.time_ms))
}

fn describe_fork(fork: &TimelineRecord) -> String {
    let why = match fork.divergence {
        Some(DivergenceCause::WentBack) => "started with older data than the backups had",
        _ => "found a copy's writes in its backups",
    };
    format!("began at {} when {} {why}", zoned_second(fork.time_ms), fork.node)
}
