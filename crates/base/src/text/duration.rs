//! Parses and formats durations, both in quorate's own syntax and in Go's.

use std::fmt::Write as _;
use std::time::Duration;

/// The length of each unit in seconds. A month is 30 days, and a year is 365 days.
const UNITS: [(&str, u64); 8] = [
    ("s", 1),
    ("m", 60),
    ("min", 60),
    ("h", 3600),
    ("d", 86_400),
    ("w", 604_800),
    ("mo", 2_592_000),
    ("y", 31_536_000),
];

/// Parses a duration such as `90m`, `36h`, `30d`, `2w` or `1h30m0s`, and returns it in seconds.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let mut total = 0u64;
    for (number, unit) in split_into_units(text)? {
        total = total.checked_add(number.checked_mul(unit_seconds(unit)?)?)?;
    }
    Some(total)
}

/// The reason why [`parse_age`] rejected a retention age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseAgeError {
    /// The text is not a duration.
    #[error("must be a duration such as 36h, 30d or 8w")]
    Form,
    /// The text uses `m`, which means minutes in Go but months in other backup tools.
    #[error("must use `min` for minutes or `mo` for months: `m` alone is ambiguous")]
    Ambiguous,
}

/// Parses a retention age, and returns it in seconds.
///
/// The syntax is the same as for [`parse`], except that `m` is rejected because it means months in restic. Directly
/// after hours, as in Go's `1h30m0s`, `m` is accepted as minutes.
pub fn parse_age(text: &str) -> Result<u64, ParseAgeError> {
    let parts = split_into_units(text).ok_or(ParseAgeError::Form)?;
    let is_ambiguous =
        parts.iter().enumerate().any(|(index, (_, unit))| *unit == "m" && (index == 0 || parts[index - 1].1 != "h"));
    if is_ambiguous { Err(ParseAgeError::Ambiguous) } else { parse(text).ok_or(ParseAgeError::Form) }
}

fn unit_seconds(unit: &str) -> Option<u64> {
    UNITS.into_iter().find(|(name, _)| *name == unit).map(|(_, seconds)| seconds)
}

/// Splits a duration into pairs of a number and a unit. Returns `None` if the text is empty or malformed.
fn split_into_units(text: &str) -> Option<Vec<(u64, &str)>> {
    let mut parts = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let unit = rest.find(|c: char| !c.is_ascii_digit())?;
        let end = rest[unit..].find(|c: char| c.is_ascii_digit()).map_or(rest.len(), |length| unit + length);
        parts.push((rest[..unit].parse().ok()?, &rest[unit..end]));
        rest = &rest[end..];
    }
    (!parts.is_empty()).then_some(parts)
}

/// Parses an unsigned duration as Go's flags do, such as `1h30m`, `1.5s` or `100ms`
/// (<https://pkg.go.dev/time#ParseDuration>).
#[must_use]
pub fn parse_go(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 7] =
        [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text;
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let seconds = UNITS.iter().find(|(name, _)| *name == unit)?.1;
        total = total.checked_add(Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?)?;
        rest = after;
    }
    (!text.is_empty()).then_some(total)
}

/// Formats seconds as Go does, such as `12h0m0s`, `5m0s` or `30s` (<https://pkg.go.dev/time#Duration.String>).
#[must_use]
pub fn format_go(seconds: u64) -> String {
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    let seconds = seconds % 60;
    let mut text = String::new();
    if hours > 0 {
        let _ = write!(text, "{hours}h");
    }
    if hours > 0 || minutes > 0 {
        let _ = write!(text, "{minutes}m");
    }
    let _ = write!(text, "{seconds}s");
    text
}

/// Formats seconds as a retention age that [`parse_age`] accepts, such as `72h`, `90min` or `45s`.
#[must_use]
pub fn format_age(seconds: u64) -> String {
    match seconds {
        _ if seconds.is_multiple_of(3600) => format!("{}h", seconds / 3600),
        _ if seconds.is_multiple_of(60) => format!("{}min", seconds / 60),
        _ => format!("{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_of_go_are_read() {
        for (text, millis) in [("1h30m", 5_400_000), ("1.5s", 1500), ("100ms", 100), ("1m0.5s", 60_500), ("0s", 0)] {
            assert_eq!(parse_go(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for wrong in ["", "5", "1d", "-1s", "s", "1..2s", "1h30"] {
            assert_eq!(parse_go(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn lengths_are_read() {
        for (text, expected) in [
            ("90m", Some(5400)),
            ("30d", Some(2_592_000)),
            ("2w", Some(1_209_600)),
            ("1h30m", Some(5400)),
            ("6h0s", Some(21_600)),
            ("90min", Some(5400)),
            ("2mo", Some(5_184_000)),
            ("0s", Some(0)),
            ("", None),
            ("5", None),
            ("m", None),
            ("5x", None),
            ("-5m", None),
            ("1.5h", None),
            ("5m3", None),
            ("5é", None),
            ("99999999999999999999h", None),
            ("18446744073709551615h", None),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    #[test]
    fn an_age_says_whether_it_means_minutes_or_months() {
        for (text, expected) in [
            ("36h", Ok(129_600)),
            ("2min", Ok(120)),
            ("2mo", Ok(5_184_000)),
            ("1y6mo", Ok(47_088_000)),
            ("24h0m0s", Ok(86_400)),
            ("1h30m", Ok(5400)),
            ("2m", Err(ParseAgeError::Ambiguous)),
            ("2y5m7d3h", Err(ParseAgeError::Ambiguous)),
            ("90m0s", Err(ParseAgeError::Ambiguous)),
            ("", Err(ParseAgeError::Form)),
            ("30", Err(ParseAgeError::Form)),
            ("2M", Err(ParseAgeError::Form)),
        ] {
            assert_eq!(parse_age(text), expected, "{text}");
        }
        for seconds in [1, 60, 90, 3600, 5400, 86_400, 259_200] {
            assert_eq!(parse_age(&format_age(seconds)), Ok(seconds));
        }
    }

    proptest! {
        #[test]
        fn what_go_writes_is_read_back(seconds in 0u64..1 << 40) {
            prop_assert_eq!(parse(&format_go(seconds)), Some(seconds));
        }

        #[test]
        fn nothing_makes_it_panic(text: String) {
            let _ = parse(&text);
        }
    }
}
