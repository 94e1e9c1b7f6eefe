//! The period that `--since` and `--until` select in the archive.

use quorate_base::error::AppError;
use quorate_base::shell::quote;
use quorate_plan::archive::deletions::Deletion;
use quorate_plan::archive::moment::{ArchivePosition, Moment, unix_time_hint};
use quorate_plan::archive::name::Timeline;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::local_moment;
use quorate_snapshot::archive::reader::ArchiveReader;

/// The limits of a search, as the operator has typed them.
#[derive(Clone, Copy, Debug)]
pub struct SearchPeriod<'a> {
    pub since: Option<&'a str>,
    pub until: Option<&'a str>,
}

impl SearchPeriod<'_> {
    #[must_use]
    pub const fn is_given(&self) -> bool {
        self.since.is_some() || self.until.is_some()
    }

    /// Returns the flags that repeat the period, each with a leading space.
    pub(super) fn flags(&self) -> String {
        let limits = [("since", self.since), ("until", self.until)];
        limits.into_iter().filter_map(|(flag, limit)| Some(format!(" --{flag}={}", quote(limit?)))).collect()
    }

    pub(super) const fn has_start(&self) -> bool {
        self.since.is_some()
    }

    pub(super) fn starts_at_revision(&self) -> bool {
        let since = self.since.map(local_moment::parse);
        matches!(since, Some(Ok(Moment { position: ArchivePosition::Revision(_), .. })))
    }

    pub fn apply(&self, filter: &mut ChangeFilter) -> Result<(), AppError> {
        let parse = |text: Option<&str>| text.map(local_moment::parse).transpose();
        for (moment, is_start) in [(parse(self.since)?, true), (parse(self.until)?, false)] {
            let Some(Moment { position, timeline }) = moment else { continue };
            filter.timeline = filter.timeline.take().or(timeline);
            match (position, is_start) {
                (ArchivePosition::Time(ms), true) => filter.times = ms..=*filter.times.end(),
                (ArchivePosition::Time(ms), false) => filter.times = *filter.times.start()..=ms,
                (ArchivePosition::Revision(at), true) => filter.revisions = at..=*filter.revisions.end(),
                (ArchivePosition::Revision(at), false) => filter.revisions = *filter.revisions.start()..=at,
                (ArchivePosition::Latest, true) => filter.limit = 1,
                (ArchivePosition::Latest, false) => {}
            }
        }
        Ok(())
    }
}

/// Returns warnings about limits that cannot mean what the operator has intended.
pub async fn period_warnings(reader: &mut ArchiveReader, filter: &ChangeFilter) -> Vec<String> {
    let mut warnings = Vec::new();
    if filter.times.start() >= filter.times.end() || filter.revisions.is_empty() {
        warnings
            .push("the period is empty, because --since is not before --until. A day alone means its start".to_owned());
    }
    let unlimited = ChangeFilter::default().revisions;
    let limits = [
        ("--since", filter.revisions.start(), unlimited.start()),
        ("--until", filter.revisions.end(), unlimited.end()),
    ];
    let Ok(selected) = reader.select(filter.timeline.as_ref(), "the list of changes") else { return warnings };
    // A period that ends on a named timeline can begin on an earlier timeline.
    let history = reader.catalog.graph.with_kept_past(reader.catalog.graph.history(&selected.head));
    for (flag, &revision, _) in limits.into_iter().filter(|(_, given, unlimited)| given != unlimited) {
        if reader.timelines_with(&history, revision).await.is_ok_and(|timelines| timelines.is_empty()) {
            warnings.push(format!(
                "{flag} {revision} was read as a revision, which is not in the archive{}",
                unix_time_hint(revision).map_or_default(|hint| format!(". {hint}"))
            ));
        }
    }
    warnings
}

/// Returns the flags that select exactly `deletion`, each with a leading space.
#[must_use]
pub fn exact_limits(timeline: &Timeline, deletion: &Deletion) -> String {
    format!(" --since={} --until={}:{timeline}", deletion.first_revision, deletion.last_revision)
}
