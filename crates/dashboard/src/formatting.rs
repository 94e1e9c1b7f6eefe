//! Formats numbers, times and names for the dashboard. All times are in UTC.

use chrono::{DateTime, Datelike as _};
use maud::{Markup, PreEscaped, html};
use quorate_base::clock;
pub use quorate_base::text::capitalize;

/// Formats a count with its noun, such as `one server`, `three servers` or `17 servers`.
pub fn spell_count(number: usize, what: &str) -> String {
    format!("{} {what}{}", spell_number(number), if number == 1 { "" } else { "s" })
}

/// Spells out a number up to twelve, and uses digits for larger numbers. Zero is `no`.
pub fn spell_number(number: usize) -> String {
    const WORDS: [&str; 13] =
        ["no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve"];
    WORDS.get(number).map_or_else(|| with_thousands_separators(number as u64), |word| (*word).to_owned())
}

/// Formats a number with thousands separators, such as `8,395,167`.
pub fn with_thousands_separators(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (place, digit) in digits.char_indices() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a duration with at most two units, such as `2 h 27 min`.
pub fn format_duration(seconds: u64) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    let two = |large: u64, unit: &str, small: u64, lesser: &str| {
        if small == 0 { format!("{large} {unit}") } else { format!("{large} {unit} {small} {lesser}") }
    };
    match seconds {
        ..60 => format!("{seconds} s"),
        60..3600 => format!("{minutes} min"),
        3600..86_400 => two(hours, "h", minutes, "min"),
        86_400..864_000 => two(days, "d", hours, "h"),
        _ => format!("{days} d"),
    }
}

fn to_utc(seconds: u64) -> DateTime<chrono::Utc> {
    i64::try_from(seconds).ok().and_then(|seconds| DateTime::from_timestamp(seconds, 0)).unwrap_or_default()
}

/// Formats the age of the Unix time `at`.
pub fn format_ago(at: u64, now: u64) -> String {
    if at >= now { "just now".to_owned() } else { format!("{} ago", format_duration(now - at)) }
}

/// Formats a Unix time as the time of day, such as `14:31:07`.
pub fn format_time_of_day(seconds: u64) -> String {
    to_utc(seconds).format("%H:%M:%S").to_string()
}

/// Formats a Unix time as `12:04 UTC` if it is today, as `17 June, 12:04 UTC` if it is this year, and otherwise with
/// the year. It always names the zone, because `--to` reads a bare time as local time.
pub fn format_time(seconds: u64, now: u64) -> String {
    format_with_day(seconds, now, "%H:%M")
}

/// Like [`format_time`], but takes Unix milliseconds and includes the seconds.
pub(crate) fn format_second(ms: u64, now_ms: u64) -> String {
    format_with_day(ms / 1000, now_ms / 1000, "%H:%M:%S")
}

fn format_with_day(seconds: u64, now: u64, time_format: &str) -> String {
    let at = to_utc(seconds);
    let now = to_utc(now);
    let day_format = match at.date_naive() {
        day if day == now.date_naive() => "",
        day if day.year() == now.year() => "%-d %B, ",
        _ => "%-d %B %Y, ",
    };
    format!("{}{} UTC", at.format(day_format), at.format(time_format))
}

/// Converts an RFC 3339 timestamp to Unix time.
pub fn parse_time(rfc3339: &str) -> Option<u64> {
    clock::parse_rfc3339(rfc3339).map(clock::unix_seconds)
}

/// Escapes a long name or path, and allows line breaks after hyphens, slashes and dots.
pub fn breakable(name: &str) -> Markup {
    let mut text = String::new();
    for part in name.split_inclusive(['-', '/', '.']) {
        text.push_str(&html! { (part) }.into_string());
        text.push_str("<wbr>");
    }
    PreEscaped(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_have_words() {
        assert_eq!((spell_count(0, "server"), spell_count(1, "server")), ("no servers".into(), "one server".into()));
        assert_eq!((spell_count(3, "server"), spell_count(1300, "key")), ("three servers".into(), "1,300 keys".into()));
        for (number, text) in [(0, "0"), (999, "999"), (1000, "1,000"), (8_395_167, "8,395,167")] {
            assert_eq!(with_thousands_separators(number), text);
        }
        for (seconds, text) in [
            (0, "0 s"),
            (59, "59 s"),
            (60, "1 min"),
            (3600, "1 h"),
            (8820, "2 h 27 min"),
            (86_400, "1 d"),
            (100_800, "1 d 4 h"),
            (9_000_000, "104 d"),
        ] {
            assert_eq!(format_duration(seconds), text);
        }
        let now = 1_781_706_667;
        assert_eq!((format_time_of_day(now), format_time(now, now)), ("14:31:07".into(), "14:31 UTC".into()));
        assert_eq!(format_time(now - 86_400, now), "16 June, 14:31 UTC");
        assert_eq!(format_time(now - 400 * 86_400, now), "13 May 2025, 14:31 UTC");
        assert_eq!(
            ["the disk is full", "etcd has ended", "node3 is not reachable"].map(capitalize),
            ["The disk is full", "etcd has ended", "node3 is not reachable"]
        );
    }

    #[test]
    fn texts_stay_texts() {
        let name = "<b>-\"x\"&/y";
        assert_eq!(breakable(name).into_string(), "&lt;b&gt;-<wbr>&quot;x&quot;&amp;/<wbr>y<wbr>");
    }
}
