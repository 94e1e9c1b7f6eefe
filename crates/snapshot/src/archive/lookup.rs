//! Resolves a moment to a revision on a timeline of this cluster's history.
//!
//! A time that may select too early gets a note, and commands that write refuse it if there is evidence of that. A time
//! that may select too late is always refused, for example if it occurs twice because a clock was set back, or if two
//! timelines were being written.

use futures_util::future::BoxFuture;
use quorate_base::error::AppError;
use quorate_base::text::escape_control;
use quorate_plan::archive::clock::{CLOCK_TOLERANCE_MS, conflicts, is_dated_ahead};
use quorate_plan::archive::index::{ArchiveIndex, BaseSnapshot, StoredSegment};
use quorate_plan::archive::moment::{ArchivePosition, Moment};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::{
    ArchivePoint, NearestWindows, RevisionError, choose_base, is_exact, look_up_time, nearest_to_revision,
    nearest_to_time, resolve_revision,
};
use quorate_plan::authenticity::SignatureState;
use quorate_plan::history::graph::{History, TimelineGraph};

use crate::archive::changes::ChangeFilter;
use crate::archive::describe::zoned_time;
use crate::archive::error::ArchiveError;
use crate::archive::listing::IgnoredFile;
use crate::archive::protect::SegmentOpenError;
use crate::archive::reader::{ArchiveFreshness, ArchiveReader, MAX_CONCURRENT_READS, TimedRevision};
use crate::archive::segment::Segment;
use crate::catalog::Catalog;
use crate::protection::signature::OUTDATED_TOKEN_WARNING;

const GAP_REASON: &str = "it is in a gap of the archive";
const EARLY_REASON: &str = "it is before the start of the archive";

/// A request to resolve one moment.
struct MomentQuery<'a> {
    history: History,
    /// True if the operator has named the timeline.
    is_named: bool,
    /// The moment as the operator has typed it.
    shown: &'a str,
    freshness: ArchiveFreshness,
}

/// Checks whether `moment` is an earlier state of the cluster, which can be on any of its timelines.
fn is_in_past(moment: &Moment) -> bool {
    moment.timeline.is_none() && moment.position != ArchivePosition::Latest
}

impl ArchiveReader {
    /// Resolves `moment` to a revision. `shown` is the moment as the operator has typed it.
    pub fn resolve<'a>(
        &'a mut self,
        moment: &'a Moment,
        shown: &'a str,
        freshness: ArchiveFreshness,
    ) -> BoxFuture<'a, Result<ArchivePoint, AppError>> {
        Box::pin(async move {
            let history = self.history_for(moment, shown)?;
            let query = MomentQuery { history, is_named: moment.timeline.is_some(), shown, freshness };

            let point = match moment.position {
                ArchivePosition::Revision(revision) => self.resolve_revision(&query, revision).await?,
                ArchivePosition::Latest => self.resolve_latest(&query)?,
                ArchivePosition::Time(at_ms) => Box::pin(self.resolve_time(&query, at_ms)).await?,
            };

            Box::pin(self.check_point(moment, &query.history, &point, shown)).await?;

            if !query.is_named {
                self.notes.extend(self.catalog.rival_notes(&query.history));
                if point.timeline == query.history.head {
                    self.notes.extend(self.catalog.rollback_note(&query.history));
                }
            }

            Ok(point)
        })
    }

    /// Returns the timelines on which `moment` can be.
    pub fn history_for(&self, moment: &Moment, shown: &str) -> Result<History, AppError> {
        let history = self.select(moment.timeline.as_ref(), shown)?;
        Ok(if is_in_past(moment) { self.catalog.graph.with_shared_past(history) } else { history })
    }

    /// Fails if a copy of the cluster may have written `point`, if the operator has abandoned it, or if a reset has
    /// reused its revision. Every point that `moment` selects must pass this check, however it was found.
    pub async fn check_point(
        &mut self,
        moment: &Moment,
        history: &History,
        point: &ArchivePoint,
        shown: &str,
    ) -> Result<(), AppError> {
        let Catalog { graph, facts, bucket, .. } = &self.catalog;

        if let Some(shared) = graph.shared_before_copy(history, point)
            && bucket.is_some()
        {
            let why = format!("a copy of the cluster may have written the changes after revision {}", shared.revision);
            let local = "only a server's own archive, with `quorate etcd-snapshot export --etcd-s3=false`".to_owned();
            let choices = vec![shared.to_string(), local];
            return Err(ArchiveError::AmbiguousTime { moment: shown.to_owned(), why, choices }.into());
        }

        if is_in_past(moment)
            && let Some(revision) = graph.shared_before_abandoned(facts, history, point)
        {
            let why = format!("the changes after revision {revision} of {} were abandoned", point.timeline);
            let choices = vec![ArchivePoint { revision, ..point.clone() }.to_string(), point.to_string()];
            return Err(ArchiveError::AmbiguousTime { moment: shown.to_owned(), why, choices }.into());
        }

        if let ArchivePosition::Revision(_) = moment.position {
            if moment.timeline.is_none() && self.counterpart_after_reset(point).is_some() {
                return Err(ArchiveError::BeforeReset(point.clone()).into());
            }

            self.keep_previous_side(point);
            Box::pin(self.catalog.keep_branch_of(point)).await
        } else {
            Box::pin(self.catalog.refuse_mixed(point)).await
        }
    }

    /// Returns the timelines of `history` on which `revision` can be restored.
    pub async fn timelines_with(&mut self, history: &History, revision: i64) -> Result<Vec<Timeline>, AppError> {
        let mut found = Vec::new();
        for timeline in &history.past {
            self.catalog.list_around(&ArchivePoint { timeline: timeline.clone(), revision }).await?;
            let has_it = self.index().all_windows(timeline).iter().any(|window| window.contains(revision));
            found.extend(has_it.then(|| timeline.clone()));
        }
        Ok(found)
    }

    async fn resolve_revision(&mut self, query: &MomentQuery<'_>, revision: i64) -> Result<ArchivePoint, AppError> {
        self.timelines_with(&query.history, revision).await?;
        match resolve_revision(&self.index_of(&query.history), revision) {
            Ok(point) => Ok(point),
            Err(RevisionError::Ambiguous(timelines)) => Err(ArchiveError::Ambiguous { revision, timelines }.into()),
            Err(RevisionError::Unavailable(nearest)) => {
                let hint = quorate_plan::archive::moment::unix_time_hint(revision);
                let hint = hint.map_or_default(|hint| format!(". The number was read as a revision. {hint}"));
                Err(self.gap(query.shown, &format!("{}{hint}", outside_reason(&nearest)), *nearest))
            }
        }
    }

    /// Returns the last archived revision of the history's newest timeline, or the point that it came from.
    fn end_of(&self, query: &MomentQuery<'_>) -> Option<ArchivePoint> {
        let graph = &self.catalog.graph;
        let facts = &self.catalog.facts;
        query.history.past.iter().find_map(|timeline| {
            let end = self
                .index()
                .last_revision(timeline)
                .map(|revision| ArchivePoint { timeline: timeline.clone(), revision });
            let parent = || graph.restorable(facts, graph.parent(timeline)?).filter(|parent| parent.is_archived);
            end.or_else(|| Some(parent()?.point))
        })
    }

    fn resolve_latest(&mut self, query: &MomentQuery<'_>) -> Result<ArchivePoint, AppError> {
        let Some(end) = self.end_of(query) else {
            return Err(self.gap(query.shown, EARLY_REASON, NearestWindows::default()));
        };

        if !query.is_named {
            let newest = self.catalog.newest(&query.history).filter(|newest| !newest.is_archived);
            if let Some(snapshot) = newest.and_then(|newest| newest.snapshot) {
                return Err(self.outdated(query, &snapshot.name, u64::MAX));
            }
            if self.index().last_revision(&end.timeline) == Some(end.revision) {
                self.check_no_newer_snapshot(query, &end, u64::MAX)?;
            }
        }

        if !query.is_named {
            self.note_doubtful(query);
        }

        let may_need_newer_token = |file: &IgnoredFile| {
            file.signature == SignatureState::UnknownKey
                && query.history.past.iter().any(|timeline| timeline.cluster_id == file.timeline.cluster_id)
        };
        match query.freshness {
            ArchiveFreshness::Behind => self.notes.push("etcd has newer changes that could not be archived".into()),
            ArchiveFreshness::Unknown if self.ignored().iter().any(may_need_newer_token) => {
                self.notes.push(OUTDATED_TOKEN_WARNING.to_owned());
            }
            ArchiveFreshness::Unknown if !query.is_named => self.notes.push(format!(
                "the archive ends at {}, so it lacks any later writes. If a server still has its data, that data may \
                 be newer",
                zoned_time(self.index().last_written_ms(&end.timeline))
            )),
            _ => {}
        }

        if end.timeline != query.history.head {
            let head = self.catalog.describe_timeline(&query.history.head);
            self.notes.push(format!("nothing has been archived yet of the newest {head}"));
            self.notes.extend(self.catalog.shortfall(&query.history, &end, "this data").map(|report| report.message));
        }

        Ok(end)
    }

    /// Casts doubt on the end of the archive, if only a member with wrong data has backed up the later writes.
    fn note_doubtful(&mut self, query: &MomentQuery<'_>) {
        if !matches!(query.freshness, ArchiveFreshness::Current) {
            self.doubt = self.catalog.doubtful_shortfall(&query.history).map(|report| report.message);
        }
    }

    /// Lists the segments around `at_ms`, and returns the timeline that was being written then.
    async fn timeline_at(&mut self, query: &MomentQuery<'_>, at_ms: u64) -> Result<Timeline, AppError> {
        for timeline in self.catalog.graph.timelines_near(&query.history, at_ms) {
            self.catalog.list_around_time(timeline, at_ms).await?;
        }
        match TimelineGraph::timeline_at(&self.catalog.facts, &query.history, at_ms) {
            Ok(Some(timeline)) => Ok(timeline),
            Ok(None) => {
                Err(self.gap(query.shown, EARLY_REASON, nearest_to_time(&self.index_of(&query.history), at_ms)))
            }
            Err(all) => {
                let names: Vec<String> = all.iter().map(|one| self.catalog.describe_timeline(one)).collect();
                let why = format!("several timelines were being written at that time: {}", names.join("; "));
                let on =
                    |timeline| Moment { position: ArchivePosition::Time(at_ms), timeline: Some(timeline) }.to_string();
                let choices = all.into_iter().map(on).collect();
                Err(ArchiveError::AmbiguousTime { moment: query.shown.to_owned(), why, choices }.into())
            }
        }
    }

    /// Finds the last revision of `timeline` that was received at or before `at_ms`.
    async fn revision_at(
        &mut self,
        index: &ArchiveIndex,
        timeline: &Timeline,
        at_ms: u64,
        shown: &str,
    ) -> Result<ArchivePoint, AppError> {
        let Some(lookup) = look_up_time(index, timeline, at_ms) else {
            let nearest = nearest_to_time(index, at_ms);
            return Err(self.gap(shown, if nearest.before.is_some() { GAP_REASON } else { EARLY_REASON }, nearest));
        };

        let point = lookup.at_least;
        let is_usable = |one: &&StoredSegment| one.name.first_ms <= at_ms && one.name.last >= point.revision;
        let mut copies: Vec<&StoredSegment> = index.segments_of(timeline).filter(is_usable).collect();
        if copies.is_empty() {
            return Ok(point);
        }

        // A segment that ends before the time cannot stand in for a segment that spans it.
        copies.retain(|one| lookup.segment.is_none() || one.name.last_ms > at_ms);
        copies.sort_by_key(|one| std::cmp::Reverse((one.name.last, one.is_local)));
        for copy in copies {
            let Some(segment) = self.read_or_discard(copy).await? else { continue };
            let found = segment.revisions().rfind(|one| one.time.ms <= at_ms && one.revision >= point.revision);
            let Some(found) = found else { return Ok(point) };
            let point = ArchivePoint { revision: found.revision, ..point };
            self.timed = Some(TimedRevision { point: point.clone(), time: found.time, digest: found.digest() });
            return Ok(point);
        }
        Err(self.unreachable(shown, &point))
    }

    /// Reads a segment that is only needed for its times, so its key is not required.
    async fn read_times(&mut self, stored: &StoredSegment) -> Result<Option<Segment>, AppError> {
        let read = self.try_decode(stored, self.fetch(stored).await?).await?;
        if let Err(SegmentOpenError::Unusable(why)) = &read {
            self.discard(stored, why)?;
        }
        Ok(read.ok())
    }

    /// Fails if `point`, or a revision before it, is also dated after `at_ms`.
    async fn check_clocks(
        &mut self,
        index: &ArchiveIndex,
        point: &ArchivePoint,
        at_ms: u64,
        shown: &str,
    ) -> Result<(), AppError> {
        let found = conflicts(index, point, at_ms);
        let mut conflict = found.certain.map(|segment| (segment, "was changed, so this time occurs twice"));
        for stored in found.possible.into_iter().take(if conflict.is_some() { 0 } else { MAX_CONCURRENT_READS }) {
            let Some(segment) = self.read_times(stored).await? else { continue };
            let mut earlier = segment.revisions().filter(|one| one.revision <= point.revision && !one.time.is_late);
            if earlier.any(|one| one.time.ms > at_ms.saturating_add(CLOCK_TOLERANCE_MS)) {
                conflict = Some((stored, "disagrees with the clock of another server"));
                break;
            }
        }

        let Some((segment, what)) = conflict else { return Ok(()) };
        let mut before = index.clone();
        before.segments.retain(|one| one.name.writer == segment.name.writer && one.name.last <= segment.name.last);
        before.bases.retain(|base| base.revision < segment.name.first);
        let first = self.revision_at(&before, &point.timeline, at_ms, shown).await.ok().filter(|first| first != point);
        Err(ArchiveError::AmbiguousTime {
            moment: shown.to_owned(),
            why: format!("the clock of {} {what}", escape_control(&segment.name.writer)),
            choices: first.iter().chain([point]).map(ToString::to_string).collect(),
        }
        .into())
    }

    async fn resolve_time(&mut self, query: &MomentQuery<'_>, at_ms: u64) -> Result<ArchivePoint, AppError> {
        let timeline = self.timeline_at(query, at_ms).await?;
        let shown = query.shown;
        self.notes.extend(self.catalog.dead_end_note(&query.history, &timeline));

        let index = &self.index_of(&query.history);
        let point = self.revision_at(index, &timeline, at_ms, shown).await?;
        self.check_clocks(index, &point, at_ms, shown).await?;

        if !is_exact(index, &point) {
            // The time of the window's base is rounded up, so it can be after the time of a later change.
            let window = index.all_windows(&timeline).into_iter().find(|window| window.contains(point.revision));
            let nearest = match window.filter(|window| window.from_ms > at_ms) {
                Some(_) => nearest_to_revision(&index.all_windows(&timeline), point.revision + 1),
                None => nearest_to_time(index, at_ms),
            };
            let why = if nearest.before.is_some() { GAP_REASON } else { outside_reason(&nearest) };
            return Err(self.gap(shown, why, nearest));
        }

        let next = point.revision + 1;
        if let Some(following) = index.segment_with(&timeline, next) {
            if is_dated_ahead(index, following) {
                self.notes.push(format!(
                    "the clock was changed. Revision {next} is dated after some later revisions, so it may have \
                     happened before {shown}"
                ));
            } else if let Some((late, ms)) = self.late_change_after(index, &point).await? {
                self.doubt = Some(format!(
                    "changes were not being recorded at that time. Revision {late} was only recorded at {}, so it may \
                     have happened before {shown}",
                    zoned_time(ms)
                ));
            }
            return Ok(point);
        }

        self.check_no_newer_snapshot(query, &point, at_ms)?;
        let is_current = self.catalog.viewer.timeline.as_ref().is_none_or(|own| *own == timeline);
        let is_newest = is_current && self.end_of(query).is_some_and(|end| end == point);
        match query.freshness {
            ArchiveFreshness::Behind if is_newest => {
                return Err(self.gap(
                    shown,
                    "etcd has changes that could not be archived",
                    nearest_to_time(index, at_ms),
                ));
            }
            ArchiveFreshness::Current if is_newest => {}
            _ => {
                let end = zoned_time(index.last_written_ms(&timeline));
                let known = self.last_recorded_revision(&timeline);
                self.is_past_end = true;
                self.note_doubtful(query);
                if known > point.revision {
                    self.doubt = Some(format!("the archive ends at {end}, and lacks revisions {next} to {known}"));
                } else {
                    self.notes.push(format!(
                        "this timeline ends at {end}. If etcd was changed between then and {shown}, those changes are \
                         missing"
                    ));
                }
            }
        }

        Ok(point)
    }

    /// Sets aside the bases of `point` whose users and roles may be from after `at_ms`, because such changes have no
    /// revision. Returns true if the revision alone may select such a base, now or later.
    pub(crate) async fn exclude_later_users(&mut self, point: &ArchivePoint, at_ms: u64) -> Result<bool, AppError> {
        /// A base's time is rounded up by at most this many milliseconds.
        const ROUNDING_MS: u64 = 1000;

        let is_later = |base: &BaseSnapshot| {
            base.timeline == point.timeline && base.revision == point.revision && base.created_ms > at_ms
        };
        let is_end = self.index().last_revision(&point.timeline) == Some(point.revision);

        let users = |base: &BaseSnapshot| self.manifest_of(base).and_then(|manifest| manifest.auth);
        let earlier =
            self.index().bases_of(&point.timeline).filter(|one| one.revision <= point.revision && !is_later(one));
        let known = earlier.filter_map(users).max();
        let is_unchanged = |base| users(base).is_some_and(|users| users.is_initial() || Some(users) == known);

        let mut later: Vec<_> =
            self.index().bases.iter().filter(|base| is_later(base) && !is_unchanged(base)).cloned().collect();
        later.sort_by_key(|base| base.created_ms);
        let Some(first_ms) = later.first().map(|base| base.created_ms) else { return Ok(is_end) };

        self.catalog.facts.index.bases.retain(|base| !later.contains(base));
        self.catalog.list_around(point).await?;
        if choose_base(self.index(), point).is_none() {
            self.catalog.facts.index.bases.extend(later.into_iter().filter(|base| base.created_ms == first_ms));
            if first_ms > at_ms.saturating_add(ROUNDING_MS) {
                self.doubt = Some(format!("users and roles are only known as of {}", zoned_time(first_ms)));
            }
        }

        Ok(true)
    }

    /// Returns the highest revision of `timeline` that a timeline record names, or 0.
    #[must_use]
    pub fn last_recorded_revision(&self, timeline: &Timeline) -> i64 {
        let records = self.catalog.facts.records.iter().map(|known| &known.record);
        let ends = records.flat_map(|record| record.parent.iter().chain(&record.replaces));
        ends.filter(|end| end.timeline == *timeline).map(|end| end.revision).max().unwrap_or(0)
    }

    /// Returns the first change to a client's key after `point` with its recorded time, unless some segment has its
    /// exact time.
    async fn late_change_after(
        &mut self,
        index: &ArchiveIndex,
        point: &ArchivePoint,
    ) -> Result<Option<(i64, u64)>, AppError> {
        let timeline = &point.timeline;
        let mut next = point.revision + 1;
        let clients = ChangeFilter::default();

        let found = loop {
            let Some(stored) = index.segment_with(timeline, next) else { return Ok(None) };
            let Some(segment) = self.read_times(stored).await? else { return Ok(None) };
            let mut later = segment.revisions().filter(|one| one.revision >= next);
            match later.find(|one| !one.time.is_late || one.changes().any(|change| clients.selects(&change))) {
                Some(one) if one.time.is_late => break (one.revision, one.time.ms),
                Some(_) => return Ok(None),
                None => next = stored.name.last + 1,
            }
        };

        for copy in index.segments_of(timeline).filter(|one| one.name.contains(found.0)).take(MAX_CONCURRENT_READS) {
            let time = self.read_times(copy).await?.and_then(|segment| Some(segment.revision(found.0)?.time));
            if time.is_some_and(|time| !time.is_late) {
                return Ok(None);
            }
        }

        Ok(Some(found))
    }

    /// Returns the error for writing the data at `point`, if the time that was resolved to it is in doubt.
    #[must_use]
    pub fn uncertainty(&self, point: &ArchivePoint, shown: &str) -> Option<ArchiveError> {
        let why = self.doubt.clone()?;
        Some(ArchiveError::Uncertain { moment: shown.to_owned(), why, point: point.clone() })
    }

    /// Fails if a snapshot from before `at_ms` proves that etcd changed after `end`, which ends its timeline.
    fn check_no_newer_snapshot(&self, query: &MomentQuery<'_>, end: &ArchivePoint, at_ms: u64) -> Result<(), AppError> {
        let newer = self.catalog.graph.unarchived_snapshot(&self.catalog.facts, &query.history, end, at_ms);
        newer.map_or(Ok(()), |newer| Err(self.outdated(query, &newer.name, at_ms)))
    }

    fn outdated(&self, query: &MomentQuery<'_>, snapshot: &str, at_ms: u64) -> AppError {
        let nearest = Box::new(nearest_to_time(&self.index_of(&query.history), at_ms));
        ArchiveError::Outdated { moment: query.shown.to_owned(), snapshot: escape_control(snapshot), nearest }.into()
    }
}

fn outside_reason(nearest: &NearestWindows) -> &'static str {
    match (&nearest.before, &nearest.after) {
        (Some(_), Some(_)) => GAP_REASON,
        (Some(_), None) => "it is after the last revision that the archive can restore",
        (None, Some(_)) => EARLY_REASON,
        (None, None) => "the archive has no snapshot to replay the changes onto",
    }
}
