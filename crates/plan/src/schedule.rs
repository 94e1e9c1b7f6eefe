//! Parses the snapshot schedule, and computes when the next snapshot is due.
//!
//! A schedule consists of five cron fields (minute, hour, day, month, weekday), a shorthand such as `@hourly`, or an
//! interval such as `@every 5m`. Each scheduled time is called a slot.
//!
//! Each slot is used once. The time of the last attempt shows which slots have been used, so a restart neither repeats
//! nor skips a slot. Cron slots are in local time. When the clocks change, a repeated hour counts once, and a skipped
//! hour still counts.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, Duration, TimeZone, Timelike as _, Utc};
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use quorate_base::text::duration;

/// When scheduled snapshots are taken.
#[derive(Clone, Debug)]
pub enum Schedule {
    /// A cron expression, evaluated in local time.
    Calendar(Box<Cron>),
    /// A fixed interval, in seconds.
    Every(u64),
}

impl PartialEq for Schedule {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Calendar(left), Self::Calendar(right)) => left.as_str() == right.as_str(),
            (Self::Every(left), Self::Every(right)) => left == right,
            _ => false,
        }
    }
}

impl Eq for Schedule {}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Calendar(cron) => f.write_str(cron.as_str()),
            Self::Every(seconds) => write!(f, "@every {}", duration::format_go(*seconds)),
        }
    }
}

/// An error that occurred while parsing a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseScheduleError {
    #[error("must be a schedule such as `0 */12 * * *` (minute hour day month weekday), `@hourly` or `@every 5m`")]
    Form,
    /// The schedule starts with `CRON_TZ=…` or `TZ=…`, as k3s allows.
    #[error("must not contain a time zone (set TZ for the service instead)")]
    TimeZone,
    /// The interval is shorter than one minute.
    #[error("must leave at least one minute between two snapshots")]
    TooOften,
    /// The expression never matches, such as one for 31 February.
    #[error("must be a date that exists")]
    Never,
}

const MIN_INTERVAL_SECONDS: u64 = 60;
/// To check that an expression ever matches, the search starts this many years before croner's upper limit. Every real
/// date occurs within eight years, and a search from today would cover three thousand years.
const YEARS_TO_SEARCH: i32 = 40;

fn ever_matches(cron: &Cron) -> bool {
    let from = Utc.with_ymd_and_hms(croner::YEAR_UPPER_LIMIT - YEARS_TO_SEARCH, 1, 1, 0, 0, 0).single();
    from.is_none_or(|from| cron.find_next_occurrence(&from, true).is_ok())
}

/// Returns the first slot after `now`.
fn next_cron_slot<Z: TimeZone>(cron: &Cron, now: &DateTime<Z>) -> Option<DateTime<Z>> {
    let mut shown = now.naive_local().and_utc();
    loop {
        shown = cron.find_next_occurrence(&shown, false).ok()?;
        let slot = resolve_local_time(&now.timezone(), shown)?;
        if slot > *now {
            return Some(slot);
        }
    }
}

/// Returns the last slot at or before `now`.
fn previous_cron_slot<Z: TimeZone>(cron: &Cron, now: &DateTime<Z>) -> Option<DateTime<Z>> {
    // Slots start at whole seconds, but croner matches every instant within that second.
    let shown = cron.find_previous_occurrence(&now.naive_local().with_nanosecond(0)?.and_utc(), true).ok()?;
    let previous = resolve_local_time(&now.timezone(), shown)?;
    // While an hour is being repeated, the last slot is the one at the end of its first pass.
    std::iter::successors(Some(previous), |slot| next_cron_slot(cron, slot)).take_while(|slot| slot <= now).last()
}

/// Returns the first instant at which clocks in `zone` show the time `local`, or a later time if `local` is skipped.
///
/// croner handles skipped and repeated times differently, and is not consistent between forward and backward searches.
/// It is therefore only given naive local times, which this function then resolves.
fn resolve_local_time<Z: TimeZone>(zone: &Z, local: DateTime<Utc>) -> Option<DateTime<Z>> {
    // Search two days ahead, because Samoa once skipped a whole day.
    let minutes = (0..=2 * 24 * 60).map(|minutes| local.naive_utc() + Duration::minutes(minutes));
    minutes.into_iter().find_map(|time| zone.from_local_datetime(&time).earliest())
}

impl FromStr for Schedule {
    type Err = ParseScheduleError;

    fn from_str(text: &str) -> Result<Self, ParseScheduleError> {
        let text = text.trim();
        if ["CRON_TZ=", "TZ="].iter().any(|start| text.starts_with(start)) {
            return Err(ParseScheduleError::TimeZone);
        }
        if let Some(interval) = text.strip_prefix("@every ") {
            let seconds = duration::parse(interval.trim()).ok_or(ParseScheduleError::Form)?;
            return if seconds < MIN_INTERVAL_SECONDS {
                Err(ParseScheduleError::TooOften)
            } else {
                Ok(Self::Every(seconds))
            };
        }
        let text = match text {
            "@midnight" => "@daily",
            other => other,
        };
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).build();
        let cron = parser.parse(text).map_err(|_| ParseScheduleError::Form)?;
        if ever_matches(&cron) { Ok(Self::Calendar(Box::new(cron))) } else { Err(ParseScheduleError::Never) }
    }
}

/// Returns the latest of the given times. Times after `now` come from a wrong clock, and are ignored.
#[must_use]
pub fn newest<Z: TimeZone>(now: &DateTime<Z>, moments: impl Iterator<Item = DateTime<Z>>) -> Option<DateTime<Z>> {
    moments.filter(|moment| moment <= now).max()
}

/// When the next scheduled snapshot is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotDue<Z: TimeZone> {
    /// A snapshot is due now, for the slot that started at this time.
    Now(DateTime<Z>),
    /// The next snapshot is due at this future time.
    At(DateTime<Z>),
    Never,
}

impl Schedule {
    /// Returns the seconds between slots, or `None` if there are not enough slots. For an uneven schedule, this is the
    /// longer of the current and the previous interval.
    #[must_use]
    pub fn interval<Z: TimeZone>(&self, now: &DateTime<Z>) -> Option<u64> {
        match self {
            Self::Every(seconds) => Some(*seconds),
            Self::Calendar(cron) => {
                let next = next_cron_slot(cron, now)?;
                let previous = self.previous_slot(now)?;
                let before = previous_cron_slot(cron, &(previous.clone() - Duration::seconds(1)));
                let between = |later: &DateTime<Z>, earlier: DateTime<Z>| (later.clone() - earlier).num_seconds();
                let longest = before.map_or(0, |before| between(&previous, before)).max(between(&next, previous));
                u64::try_from(longest).ok()
            }
        }
    }

    /// Returns when the next snapshot of a single server is due. Several missed slots count as one.
    ///
    /// `last` is when the last snapshot started, if there was one. `data_created_at` is when this server's data was
    /// created, and earlier slots do not count as missed.
    #[must_use]
    pub fn due<Z: TimeZone>(
        &self,
        now: &DateTime<Z>,
        last: Option<&DateTime<Z>>,
        data_created_at: &DateTime<Z>,
    ) -> SnapshotDue<Z> {
        match self {
            Self::Every(seconds) => {
                let done = slots_used_until(now, last, data_created_at);
                let interval = i64::try_from(*seconds).ok().and_then(Duration::try_seconds);
                let Some(next) = interval.and_then(|interval| done.clone().checked_add_signed(interval)) else {
                    return SnapshotDue::Never;
                };
                if next <= *now { SnapshotDue::Now(next) } else { SnapshotDue::At(next) }
            }
            Self::Calendar(_) => self.due_together(now, last, data_created_at),
        }
    }

    /// Returns when the next snapshot is due in a cluster. Unlike [`Self::due`], this aligns fixed intervals to the
    /// Unix epoch, so that all servers compute the same slots.
    #[must_use]
    pub fn due_together<Z: TimeZone>(
        &self,
        now: &DateTime<Z>,
        last: Option<&DateTime<Z>>,
        data_created_at: &DateTime<Z>,
    ) -> SnapshotDue<Z> {
        let done = slots_used_until(now, last, data_created_at);
        if let Some(previous) = self.previous_slot(now).filter(|previous| previous > done) {
            return SnapshotDue::Now(previous);
        }
        self.next_slot(now).map_or(SnapshotDue::Never, SnapshotDue::At)
    }

    /// Returns the last cluster-wide slot at or before `now`.
    fn previous_slot<Z: TimeZone>(&self, now: &DateTime<Z>) -> Option<DateTime<Z>> {
        match self {
            Self::Every(seconds) => epoch_aligned_slot(now, *seconds, 0),
            Self::Calendar(cron) => previous_cron_slot(cron, now),
        }
    }

    /// Returns the first cluster-wide slot after `now`.
    #[must_use]
    pub fn next_slot<Z: TimeZone>(&self, now: &DateTime<Z>) -> Option<DateTime<Z>> {
        match self {
            Self::Every(seconds) => epoch_aligned_slot(now, *seconds, 1),
            Self::Calendar(cron) => next_cron_slot(cron, now),
        }
    }
}

/// Returns the time up to which all slots count as used. A last attempt in the future comes from a wrong clock, and is
/// ignored.
fn slots_used_until<'t, Z: TimeZone>(
    now: &DateTime<Z>,
    last: Option<&'t DateTime<Z>>,
    data_created_at: &'t DateTime<Z>,
) -> &'t DateTime<Z> {
    last.filter(|last| *last <= now).filter(|last| *last > data_created_at).unwrap_or(data_created_at)
}

/// Rounds `now` down to a multiple of `seconds` since the Unix epoch, and adds `more` intervals.
fn epoch_aligned_slot<Z: TimeZone>(now: &DateTime<Z>, seconds: u64, more: i64) -> Option<DateTime<Z>> {
    let interval = i64::try_from(seconds).ok().filter(|interval| *interval > 0)?;
    let at = now.timestamp().div_euclid(interval).checked_add(more)?.checked_mul(interval)?;
    now.timezone().timestamp_opt(at, 0).single()
}

#[cfg(test)]
mod tests {
    use chrono_tz::Europe::Berlin;
    use chrono_tz::Tz;
    use proptest::prelude::*;

    use super::*;

    fn at(text: &str) -> DateTime<Tz> {
        DateTime::parse_from_rfc3339(text).unwrap().with_timezone(&Berlin)
    }

    fn schedule(text: &str) -> Schedule {
        text.parse().unwrap()
    }

    #[test]
    fn the_interval_is_the_longer_one_of_those_around_now() {
        let now = at("2026-11-25T12:30:00+01:00");
        assert_eq!(schedule("0 */12 * * *").interval(&now), Some(12 * 3600));
        assert_eq!(schedule("@every 5m").interval(&now), Some(300));
        assert_eq!(schedule("0 9,17 * * *").interval(&now), Some(16 * 3600));
    }

    /// Returns the times at which a server that checks the clock every minute takes snapshots.
    fn taken(schedule: &Schedule, from: &DateTime<Tz>, to: &DateTime<Tz>) -> Vec<String> {
        let (mut now, mut last, mut slots) = (*from, None, Vec::new());
        while now < *to {
            if let SnapshotDue::Now(_) = schedule.due(&now, last.as_ref(), from) {
                slots.push(now.format("%m-%d %H:%M%z").to_string());
                last = Some(now);
            }
            now += Duration::minutes(1);
        }
        slots
    }

    /// A stricter parser would keep a server with such a schedule from starting after an upgrade.
    #[test]
    fn lenient_expressions_keep_their_meaning() {
        let from = at("2026-01-01T00:00:00+01:00");
        let to = at("2026-01-06T00:00:00+01:00");

        for (lenient, standard) in [("0 0/6 * * *", "0 */6 * * *"), ("0 0 5, * *", "0 0 5 * *")] {
            assert_eq!(taken(&schedule(lenient), &from, &to), taken(&schedule(standard), &from, &to), "{lenient}");
        }
    }

    #[test]
    fn expressions_are_checked() {
        for good in
            ["0 */12 * * *", "@hourly", "@daily", "@midnight", "@weekly", "@every 5m", "@every 1h30m", " 5 4 * * 1-5 "]
        {
            assert!(good.parse::<Schedule>().is_ok(), "{good}");
        }
        for (bad, why) in [
            ("0 0 31 2 *", ParseScheduleError::Never),
            ("0 0 30 2 *", ParseScheduleError::Never),
            ("0 0 31 4,6,9,11 *", ParseScheduleError::Never),
            ("CRON_TZ=UTC 0 3 * * *", ParseScheduleError::TimeZone),
            ("TZ=Europe/Berlin 0 3 * * *", ParseScheduleError::TimeZone),
            ("@every 30s", ParseScheduleError::TooOften),
            ("@every 0s", ParseScheduleError::TooOften),
            ("@every 30", ParseScheduleError::Form),
            ("0 0 0 * * *", ParseScheduleError::Form),
        ] {
            assert_eq!(bad.parse::<Schedule>(), Err(why), "{bad}");
        }
        assert!("0 0 29 2 *".parse::<Schedule>().is_ok(), "every four years is a schedule");
        assert!("0 0 31 2 1".parse::<Schedule>().is_ok(), "a weekday occurs, too");
        for bad in [
            "",
            "daily",
            "* * * *",
            "0 0 * * * *",
            "60 * * * *",
            "@every",
            "@every 5",
            "@every 5s",
            "@often",
            "0 */12 * * * x",
        ] {
            assert!(bad.parse::<Schedule>().is_err(), "{bad}");
        }
    }

    #[test]
    fn each_slot_is_taken_once_also_when_the_clocks_change() {
        // In Berlin, 02:30 does not exist on 2026-03-29, and occurs twice on 2026-10-25.
        let fixed = schedule("30 2 * * *");
        for (from, to, days) in [
            ("2026-03-28T00:00:00+01:00", "2026-03-31T00:00:00+02:00", 3),
            ("2026-10-24T00:00:00+02:00", "2026-10-27T00:00:00+01:00", 3),
        ] {
            let slots = taken(&fixed, &at(from), &at(to));
            assert_eq!(slots.len(), days, "{slots:?}");
        }
        // The 25-hour day still has 24 distinct local hours, and the short day has 23.
        let hourly = schedule("@hourly");
        for (day, hours) in [("2026-10-25T00:00:00+02:00", 25), ("2026-03-29T00:00:00+01:00", 23)] {
            let from = at(day) - Duration::minutes(1);
            let slots = taken(&hourly, &from, &(from + Duration::hours(hours)));
            assert_eq!(i64::try_from(slots.len()).unwrap(), hours.min(24), "{slots:?}");
        }
    }

    #[test]
    fn a_missed_slot_is_made_up_for_once_and_a_young_server_has_missed_nothing() {
        let schedule = schedule("0 */12 * * *");
        let now = at("2026-06-10T15:00:00+02:00");
        let noon = at("2026-06-10T12:00:00+02:00");
        let old = at("2026-01-01T00:00:00+01:00");
        assert_eq!(schedule.due(&now, None, &old), SnapshotDue::Now(noon));
        assert_eq!(schedule.due(&now, Some(&at("2026-06-08T00:00:00+02:00")), &old), SnapshotDue::Now(noon));
        let midnight = at("2026-06-11T00:00:00+02:00");
        assert_eq!(schedule.due(&now, Some(&at("2026-06-10T12:00:03+02:00")), &old), SnapshotDue::At(midnight));
        assert_eq!(
            schedule.due(&now, None, &at("2026-06-10T14:00:00+02:00")),
            SnapshotDue::At(midnight),
            "data_created_at after the slot"
        );
        // A clock that was wrong once does not stop the schedule.
        assert_eq!(schedule.due(&now, Some(&at("2030-01-01T00:00:00+01:00")), &old), SnapshotDue::Now(noon));
        let every = Schedule::Every(3600);
        assert_eq!(
            every.due(&now, Some(&at("2026-06-10T14:30:00+02:00")), &old),
            SnapshotDue::At(at("2026-06-10T15:30:00+02:00"))
        );
        assert_eq!(
            every.due(&now, Some(&at("2026-06-10T13:30:00+02:00")), &old),
            SnapshotDue::Now(at("2026-06-10T14:30:00+02:00"))
        );
    }

    #[test]
    fn a_snapshot_of_the_future_does_not_hide_the_one_that_was_just_taken() {
        let every = Schedule::Every(60);
        let now = at("2026-06-10T15:00:00+02:00");
        let (taken, wrong) = (at("2026-06-10T14:59:50+02:00"), at("2030-01-01T00:00:00+01:00"));
        let data_created_at = at("2026-01-01T00:00:00+01:00");
        let last = newest(&now, [wrong, taken].into_iter());
        assert_eq!(last, Some(taken));
        assert_eq!(every.due(&now, last.as_ref(), &data_created_at), SnapshotDue::At(at("2026-06-10T15:00:50+02:00")));
        assert_eq!(newest(&now, [wrong].into_iter()), None);
    }

    /// During a repeated hour, a slot from the first pass is in the past, so the scheduler would never sleep.
    #[test]
    fn the_next_slot_is_later_than_now_also_when_the_clocks_go_back() {
        let schedule = schedule("*/7 * * * *");
        for minute in 0..180 {
            let now = Berlin.timestamp_opt(1_729_987_200 + minute * 60, 0).unwrap();
            let SnapshotDue::At(next) = schedule.due(&now, Some(&now), &now) else { panic!("{now} has no next slot") };
            assert!(next > now && next - now <= Duration::minutes(70), "{now}: {next}");
        }
    }

    proptest! {
        /// If this did not hold, a server would skip a slot or use it twice.
        #[test]
        fn the_slots_before_and_after_a_moment_are_those_of_one_list(
            zone in 0usize..4, which in 0usize..5, change in 0i64..8, minutes in -300i64..300, steps in 1i64..400,
        ) {
            let zone = [Berlin, chrono_tz::America::New_York, chrono_tz::Australia::Lord_Howe, chrono_tz::UTC][zone];
            let schedule = schedule(["*/20 * * * *", "@hourly", "*/7 1-3 * * *", "30 2 * * *", "15 */2 * * *"][which]);
            // These are the days in 2026 and 2027 on which the clocks change in one of the zones.
            let days = ["2026-03-08", "2026-03-29", "2026-04-04", "2026-10-03", "2026-10-25", "2026-11-01", "2027-03-28", "2027-10-31"];
            let day: chrono::NaiveDate = days[usize::try_from(change).unwrap()].parse().unwrap();
            let midnight = zone.from_local_datetime(&day.and_hms_opt(0, 0, 0).unwrap()).unwrap();
            let from = midnight + Duration::minutes(180 + minutes);
            let now = from + Duration::minutes(steps);
            let mut slots = vec![schedule.next_slot(&from).unwrap()];
            while slots[slots.len() - 1] <= now {
                slots.push(schedule.next_slot(&slots[slots.len() - 1]).unwrap());
            }
            prop_assert!(slots.windows(2).all(|pair| pair[0] < pair[1]), "{slots:?}");
            let previous = schedule.previous_slot(&now).unwrap();
            let expected = slots.iter().rev().find(|slot| **slot <= now);
            prop_assert_eq!(Some(&previous).filter(|previous| **previous > from), expected, "{} of {:?}", now, slots);
            prop_assert_eq!(Some(&schedule.next_slot(&now).unwrap()), slots.last());
        }

        #[test]
        fn after_a_run_the_same_slot_is_never_due_again(
            start in 1_700_000_000i64..1_900_000_000, which in 0usize..6, wait in 0i64..200_000, nanos in 0u32..999_000_000, minute: bool,
        ) {
            // Also test the exact second in which a slot starts.
            let start = if minute { start / 60 * 60 } else { start };
            let text = ["0 */12 * * *", "@hourly", "*/7 * * * *", "30 2 * * *", "0 0 1 * *", "@every 90m"][which];
            let schedule = schedule(text);
            let data_created_at = Berlin.timestamp_opt(start - 500_000, 0).unwrap();
            let now = Berlin.timestamp_opt(start, nanos).unwrap();
            if let SnapshotDue::Now(slot) = schedule.due(&now, None, &data_created_at) {
                prop_assert!(slot <= now && slot > data_created_at);
                prop_assert!(matches!(schedule.due(&now, Some(&now), &data_created_at), SnapshotDue::At(_)));
                let a_moment_later = Berlin.timestamp_opt(start, nanos + 900_000).unwrap();
                prop_assert!(matches!(schedule.due(&a_moment_later, Some(&now), &data_created_at), SnapshotDue::At(_)));
                // Manifests store whole seconds.
                let written = Berlin.timestamp_opt(start, 0).unwrap();
                prop_assert!(matches!(schedule.due(&a_moment_later, Some(&written), &data_created_at), SnapshotDue::At(_)));
            }
            // The next due time is in the future.
            let later = Berlin.timestamp_opt(start + wait, 0).unwrap();
            if let SnapshotDue::At(next) = schedule.due(&later, Some(&later), &data_created_at) {
                prop_assert!(next > later);
            }
        }
    }
}
