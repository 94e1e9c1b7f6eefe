//! Parses a *moment*, which is a name such as `@8812043`, `@2026-03-02 14:03`, `@-15m` or `@latest`.
//!
//! A time without a zone is local. If it occurs twice or not at all, because the clocks change, it is rejected.

use std::fmt;

use chrono::{
    DateTime, Datelike as _, FixedOffset, MappedLocalTime, Month, NaiveDate, NaiveTime, SecondsFormat, TimeZone, Utc,
};
use quorate_base::error::diagnostic;
use quorate_base::text::{duration, escape_control};

use crate::archive::name::Timeline;

/// A time may be this many milliseconds in the future, because it may have been read from another clock.
const MAX_FUTURE_MS: i64 = 2000;
/// No moment is longer than this, in bytes.
const MAX_MOMENT_BYTES: usize = 100;
/// After a time, a timeline is only recognised if its cluster ID has at least this many digits.
const MIN_CLUSTER_ID_DIGITS: usize = 8;

/// A position in the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchivePosition {
    Latest,
    Revision(i64),
    /// A time in Unix milliseconds.
    Time(u64),
}

/// A position in the archive, and optionally the timeline that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moment {
    pub position: ArchivePosition,
    pub timeline: Option<Timeline>,
}

/// The reason why a text is not a moment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseMomentError {
    #[error("`{0}` is neither a time nor a revision")]
    Form(String),
    #[error("`{0}` is not a time")]
    NotATime(String),
    #[error("`{text}` is ambiguous, because the clocks go back at that time: it is either {earlier} or {later}")]
    Ambiguous { text: String, earlier: String, later: String },
    #[error("`{0}` does not exist in the local time zone, because the clocks go forward at that time")]
    Skipped(String),
    #[error("the time zone in `{text}` is ambiguous, because zones in different places share their abbreviations")]
    ZoneName { text: String, local: String },
    #[error("`{text}` is in the future; it is now {now}")]
    Future { text: String, now: String },
}

diagnostic! { ParseMomentError {
    Self::Form(_) => Usage("use a form such as '2026-03-02 14:03:00', 14:03, -15m, 2026-03-02T13:03:00Z or 8812043"),
    Self::NotATime(text) => Usage(
        "{}use a form such as '2026-03-02 14:03:00', 14:03, -15m or 2026-03-02T13:03:00Z",
        text.parse().ok().and_then(unix_time_hint).map_or_default(|hint| format!("{hint}. Otherwise, "))
    ),
    Self::Ambiguous { .. } => Usage("use one of these two times"),
    Self::ZoneName { local, .. } => Usage(
        "if it is this machine's time zone, omit it: '{local}'. Otherwise, replace it with its offset from UTC, as +HH:MM or -HH:MM"
    ),
    Self::Skipped(_) => Usage("add the offset from UTC, as in 2026-03-29T02:30:00+01:00"),
    Self::Future { .. } => Usage("check the time zone, or add the day, as in 'yesterday 23:58'. For the newest archived change, use @latest"),
}}

/// Checks whether a snapshot name is meant as a moment.
#[must_use]
pub fn is_moment(name: &str) -> bool {
    name.trim_start().starts_with('@')
}

impl Moment {
    /// Returns the moment `@REVISION:TIMELINE`, which always refers to the same data.
    #[must_use]
    pub const fn exact(timeline: Timeline, revision: i64) -> Self {
        Self { position: ArchivePosition::Revision(revision), timeline: Some(timeline) }
    }

    /// Parses a moment, with or without its `@`. `now` provides the current time and the local time zone.
    pub fn parse<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<Self, ParseMomentError> {
        let text = text.trim().trim_start_matches('@').trim();
        if text.len() > MAX_MOMENT_BYTES {
            return Err(ParseMomentError::Form(escape_control(&text.chars().take(40).collect::<String>())));
        }
        let lower = text.to_lowercase();
        if let Some((head, timeline)) = lower.rsplit_once(':').and_then(|(head, tail)| Some((head, tail.parse().ok()?)))
        {
            let timeline: Timeline = timeline;
            if let Some(position) = parse_exact(head) {
                return Ok(Self { position, timeline: Some(timeline) });
            }
            // The end of a time with an offset, as in 14:03:17-10, also has the form of a timeline.
            if timeline.cluster_id.len() >= MIN_CLUSTER_ID_DIGITS
                && let Some((time, _)) = text.rsplit_once(':')
            {
                return Ok(Self { position: ArchivePosition::Time(parse_time(time, now)?), timeline: Some(timeline) });
            }
        }
        let position = match parse_exact(&lower).map_or_else(|| parse_time(text, now).map(ArchivePosition::Time), Ok) {
            Err(ParseMomentError::NotATime(text)) => return Err(ParseMomentError::Form(text)),
            position => position?,
        };
        Ok(Self { position, timeline: None })
    }
}

/// Formats the moment so that it has the same meaning on any machine and at any later time.
impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            ArchivePosition::Latest => f.write_str("@latest")?,
            ArchivePosition::Revision(revision) => write!(f, "@{revision}")?,
            ArchivePosition::Time(ms) => write!(f, "@{}", to_utc(ms).to_rfc3339_opts(SecondsFormat::Millis, true))?,
        }
        self.timeline.as_ref().map_or(Ok(()), |timeline| write!(f, ":{timeline}"))
    }
}

/// Converts Unix milliseconds to a time.
#[must_use]
pub fn to_utc(ms: u64) -> DateTime<Utc> {
    i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default()
}

/// Says how to write the time, if `number` looks like a Unix time in seconds or milliseconds. A number always means a
/// revision.
#[must_use]
pub fn unix_time_hint(number: i64) -> Option<String> {
    // The years 2015 to 2099.
    const SECONDS: std::ops::Range<i64> = 1_420_070_400..4_102_444_800;
    let seconds = [number, number / 1000].into_iter().find(|seconds| SECONDS.contains(seconds))?;
    let time = DateTime::from_timestamp(seconds, 0)?.to_rfc3339_opts(SecondsFormat::Secs, true);
    Some(format!("For the Unix time {number}, write {time}"))
}

fn parse_exact(text: &str) -> Option<ArchivePosition> {
    if text == "latest" {
        return Some(ArchivePosition::Latest);
    }
    let digits = text.replace(',', "");
    let revision = digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok()).flatten();
    revision.filter(|revision| (1..=i64::MAX / 2).contains(revision)).map(ArchivePosition::Revision)
}

/// Parses a time as people type it, and returns it in Unix milliseconds. A duration means that long ago.
pub fn parse_time<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<u64, ParseMomentError> {
    let shown = || escape_control(text.trim());
    let lower = text.split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase();
    let ms = match parse_age(&lower) {
        Some(seconds) => now.timestamp_millis().saturating_sub(seconds.saturating_mul(1000)),
        None => match parse_from_tool(&lower)
            .or_else(|| parse_date_time(&lower, now))
            .ok_or_else(|| explain_failure(text, now))?
        {
            MappedLocalTime::Single(time) => time.timestamp_millis(),
            MappedLocalTime::Ambiguous(one, other) => {
                let earlier = one.min(other).to_rfc3339();
                let later = one.max(other).to_rfc3339();
                return Err(ParseMomentError::Ambiguous { text: shown(), earlier, later });
            }
            MappedLocalTime::None => return Err(ParseMomentError::Skipped(shown())),
        },
    };
    if ms > now.timestamp_millis() + MAX_FUTURE_MS {
        let now = now.fixed_offset().to_rfc3339_opts(SecondsFormat::Secs, true);
        return Err(ParseMomentError::Future { text: shown(), now });
    }
    Ok(u64::try_from(ms).unwrap_or(0))
}

/// Returns the error for a text that is not a time, which may only be due to the abbreviation of its zone.
fn explain_failure<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> ParseMomentError {
    let is_zone = |word: &str| (3..=5).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_uppercase());
    let local = text.trim().rsplit_once(' ');
    let text = escape_control(text.trim());
    match local.filter(|(local, zone)| is_zone(zone) && parse_date_time(&local.to_lowercase(), now).is_some()) {
        Some((local, _)) => ParseMomentError::ZoneName { text, local: escape_control(local) },
        None => ParseMomentError::NotATime(text),
    }
}

/// Parses `now`, `-15m`, `15m` or `15 minutes ago`, and returns the number of seconds.
fn parse_age(text: &str) -> Option<i64> {
    if text == "now" {
        return Some(0);
    }
    let mut short = text.trim_start_matches('-').trim_end_matches("ago").replace(' ', "");
    for (word, unit) in
        [("second", "s"), ("sec", "s"), ("minute", "m"), ("min", "m"), ("hour", "h"), ("day", "d"), ("week", "w")]
    {
        short = short.replace(&format!("{word}s"), unit).replace(word, unit);
    }
    i64::try_from(duration::parse(&short)?).ok()
}

/// Parses a time with an offset as Go, `date` and S3 print it. `text` is in lower case, with single spaces.
fn parse_from_tool(text: &str) -> Option<MappedLocalTime<DateTime<FixedOffset>>> {
    const FORMATS: [&str; 10] = [
        "%Y-%m-%d %H:%M:%S%.f %z",
        "%Y-%m-%dt%H:%M:%S%.f%:z",
        "%Y%m%dt%H%M%S%z",
        "%a %d %b %Y %H:%M:%S %z",
        "%a %d %b %Y %I:%M:%S %p %z",
        "%a %b %d %H:%M:%S %z %Y",
        "%a %b %d %I:%M:%S %p %z %Y",
        "%d %b %Y %H:%M:%S %z",
        "%d %B %Y %H:%M %z",
        "%d %B %Y %H:%M:%S %z",
    ];

    // Go repeats the offset as the name of the zone, and may add a reading of its monotonic clock.
    let mut words: Vec<&str> = text.split(' ').filter(|word| !word.starts_with("m=")).collect();
    if let [date, _, offset, _] = words[..]
        && date.contains('-')
        && offset.len() == 5
        && offset.starts_with(['+', '-'])
    {
        words.pop();
    }

    let word = |word: &&str| match *word {
        "utc" | "gmt" => "+0000".to_owned(),
        word if word.ends_with(',') => word.trim_end_matches(',').to_owned(),
        word => word.strip_suffix('z').map_or_else(|| word.replace(',', "."), |time| format!("{time}+0000")),
    };
    let text = words.iter().map(word).collect::<Vec<_>>().join(" ");

    let parsed = FORMATS.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok());
    // A year with fewer digits could also be a day or a month.
    parsed.filter(|time| time.year() >= 1000).map(MappedLocalTime::Single)
}

/// Parses a date as systemctl prints it (`wed 2026-12-30`), as journalctl does (`dec 30`), or as the dashboard does
/// (`30 december,`). Returns the rest of the text too. `text` is in lower case, with periods in place of commas.
fn parse_named_date(text: &str, today: NaiveDate) -> Option<(NaiveDate, &str)> {
    if let Ok(parsed) = NaiveDate::parse_and_remainder(text, "%a %Y-%m-%d") {
        return Some(parsed).filter(|(date, _)| date.year() >= 1000);
    }
    let (first, rest) = text.split_once(' ')?;
    let (second, rest) = rest.split_once(' ')?;
    let second = second.trim_end_matches('.');
    let (month, day) = if first.parse::<Month>().is_ok() { (first, second) } else { (second, first) };
    let month = month.parse::<Month>().ok()?.number_from_month();
    let day = day.parse().ok()?;
    // Tomorrow's date is from another zone, and not from last year.
    let dates =
        [today.year() + 1, today.year(), today.year() - 1].map(|year| NaiveDate::from_ymd_opt(year, month, day));
    Some((dates.into_iter().flatten().find(|date| Some(*date) <= today.succ_opt())?, rest))
}

/// Parses an optional date, an optional time of day and an optional zone. `text` is in lower case.
fn parse_date_time<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Option<MappedLocalTime<DateTime<FixedOffset>>> {
    let today = now.date_naive();
    // Python's logging, which Patroni uses, puts a comma before the milliseconds.
    let text = &*text.replace(',', ".");
    let with_dashes = text.replace('/', "-");

    let is_relative = text.starts_with("yesterday") || text.starts_with("today");
    let (date, rest) = if let Some(rest) = text.strip_prefix("yesterday") {
        (Some(today.pred_opt()?), rest)
    } else if let Some(rest) = text.strip_prefix("today") {
        (Some(today), rest)
    } else if let Some((date, rest)) = parse_named_date(text, today) {
        (Some(date), rest)
    } else {
        // A year with fewer digits could also be a day or a month.
        let has_year = text.bytes().take_while(u8::is_ascii_digit).count() == 4;
        match NaiveDate::parse_and_remainder(&with_dashes, "%Y-%m-%d") {
            Ok((date, rest)) if has_year => (Some(date), rest),
            _ => (None, text),
        }
    };

    let rest = rest.trim_start_matches(['t', ' ', '_']);
    let (time, zone) = if rest.is_empty() && date.is_some() {
        (NaiveTime::MIN, "")
    } else {
        ["%H:%M:%S%.f", "%H:%M"].iter().find_map(|format| NaiveTime::parse_and_remainder(rest, format).ok())?
    };

    let offset = match zone.trim() {
        "" => {
            return Some(
                now.timezone().from_local_datetime(&date.unwrap_or(today).and_time(time)).map(|at| at.fixed_offset()),
            );
        }
        "z" | "utc" | "gmt" => FixedOffset::east_opt(0)?,
        hours if hours.len() == 3 => format!("{hours}:00").parse().ok()?,
        offset if offset.len() <= 6 => offset.parse().ok()?,
        _ => return None,
    };

    // The named zone may already or still be on another day than this machine.
    let today_there = now.with_timezone(&offset).date_naive();
    let date = match date {
        Some(date) if is_relative => today_there.checked_add_signed(date - today)?,
        date => date.unwrap_or(today_there),
    };
    Some(offset.from_local_datetime(&date.and_time(time)))
}

#[cfg(test)]
mod tests {
    use chrono_tz::Europe::Berlin;
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<String, ParseMomentError> {
        let now = Berlin.with_ymd_and_hms(2026, 11, 2, 15, 0, 0).unwrap();
        Moment::parse(text, &now).map(|moment| moment.to_string())
    }

    #[test]
    fn moments_are_read_as_people_type_them() {
        for (texts, expected) in [
            (&["@latest", " @ LATEST\r\n"][..], "@latest"),
            (&["@8812043", "8,812,043"], "@8812043"),
            (&["@41:AB12-2"], "@41:ab12-2"),
            (&["@latest:ab12-2"], "@latest:ab12-2"),
            (&["@-15m", "15m", "15 minutes ago", "-900s", "15 min ago"], "@2026-11-02T13:45:00.000Z"),
            (&["now"], "@2026-11-02T14:00:00.000Z"),
            (
                &[
                    "2026-11-02 14:03",
                    "2026/11/02  14:03:00",
                    "2026-11-02T13:03:00Z",
                    "2026-11-02 13:03 UTC",
                    "2026-11-02T08:03:00-05:00",
                    "2026-11-02 15:03:00 +0200",
                    "2026-11-02 14:03:00+01",
                    "14:03",
                    "Today 14:03",
                    "13:03z",
                    "Nov 02 14:03:00",
                    "Nov  2 14:03:00.000000",
                    "Mon 2026-11-02 13:03:00 UTC",
                    "Mon 2026-11-02 16:03:00 +03",
                    "Mon 2026-11-02 14:03:00",
                    "2026-11-02T14:03:00+0100",
                    "2026-11-02 14:03:00.000 +01:00",
                    "2 November 2026, 13:03 UTC",
                    "2 November 2026, 13:03:00 UTC",
                    "2 November, 13:03 UTC",
                    "2 November, 13:03:00 UTC",
                    "13:03 UTC",
                    // It is already 3 November in these zones.
                    "today 01:03 +12:00",
                    "yesterday 23:03 +10:00",
                ],
                "@2026-11-02T13:03:00.000Z",
            ),
            (&["2026-11-02 14:03:07.412", "2026-11-02 14:03:07,412"], "@2026-11-02T13:03:07.412Z"),
            (&["Dec 31 23:00:00"], "@2025-12-31T22:00:00.000Z"),
            (&["yesterday", "2026-11-01"], "@2026-10-31T23:00:00.000Z"),
        ] {
            for text in texts {
                assert_eq!(parse(text).as_deref(), Ok(expected), "{text}");
            }
        }
    }

    #[test]
    fn another_zone_may_already_be_in_the_next_year() {
        let now = DateTime::parse_from_rfc3339("2026-12-31T20:00:00-05:00").unwrap();
        assert_eq!(Moment::parse("1 January, 00:30 UTC", &now).unwrap().to_string(), "@2027-01-01T00:30:00.000Z");
    }

    #[test]
    fn unclear_times_are_rejected() {
        for text in [
            "@",
            "@0",
            "-5",
            "monday",
            "02/11/26",
            "11/02/2026",
            "Tue 2026-11-02 9:00",
            "2:03 pm",
            "25:00",
            "2026-02-30",
        ] {
            assert!(matches!(parse(text), Err(ParseMomentError::Form(_))), "{text}");
        }
        for text in ["15:01", "Nov 03 01:00:00"] {
            assert!(matches!(parse(text), Err(ParseMomentError::Future { .. })), "{text}");
        }
        let Err(ParseMomentError::ZoneName { local, .. }) = parse("Mon 2026-11-02 14:03:00 CET") else { panic!() };
        assert_eq!(parse(&local).unwrap(), "@2026-11-02T13:03:00.000Z");
        assert!(matches!(parse("2026-03-29 02:30"), Err(ParseMomentError::Skipped(_))));
        let Err(ParseMomentError::Ambiguous { earlier, later, .. }) = parse("2026-10-25 02:30") else { panic!() };
        assert_eq!([earlier, later], ["2026-10-25T02:30:00+02:00", "2026-10-25T02:30:00+01:00"]);
    }

    proptest! {
        #[test]
        fn a_formatted_moment_keeps_its_meaning(text in "[-@0-9:TZ +./a-z]{0,24}|\\PC{0,12}") {
            if let Ok(formatted) = parse(&text) {
                prop_assert_eq!(parse(&formatted), Ok(formatted));
            }
        }
    }

    #[test]
    fn times_from_other_tools_are_accepted() {
        let now = to_utc(1_800_000_000_000);
        for text in [
            "2026-03-02 13:03:00 +0000 UTC",
            "2026-03-02 14:03:00.000000001 +0100 CET m=+12.345",
            "Mon, 02 Mar 2026 14:03:00 +0100",
            "Mon, 02 Mar 2026 13:03:00 GMT",
            "Mon Mar  2 13:03:00 UTC 2026",
            "Mon Mar  2 01:03:00 PM UTC 2026",
            "Mon 02 Mar 2026 01:03:00 PM UTC",
            "2026-03-02T14:03:00,000000001+01:00",
            "20260302T130300Z",
        ] {
            assert_eq!(parse_time(text, &now), Ok(1_772_456_580_000), "{text}");
        }
        assert_eq!(parse_time("1 week ago", &now), Ok(1_800_000_000_000 - 604_800_000));
        // The name of a zone is ambiguous, and the weekday must be right.
        for text in ["Mon Mar  2 13:03:00 CST 2026", "Tue Mar  2 13:03:00 UTC 2026", "1772456580"] {
            assert_eq!(parse_time(text, &now), Err(ParseMomentError::NotATime(text.to_owned())));
        }
        assert!(unix_time_hint(1_772_456_580_000).unwrap().ends_with("2026-03-02T13:03:00Z"));
        assert_eq!(unix_time_hint(8_812_043), None);
    }
}
