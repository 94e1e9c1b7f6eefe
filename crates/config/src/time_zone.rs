//! Checks the `TZ` environment variable, which sets the time zone of schedules.
//!
//! The C library and chrono silently treat an unknown time zone as UTC, so quorate warns about it.

use std::path::Path;

use quorate_base::text::escape_control;

use crate::problem::{ConfigProblem, OptionOrigin};

/// The directories in which chrono looks for time zone files.
const ZONEINFO_DIRS: [&str; 3] = ["/usr/share/zoneinfo", "/share/zoneinfo", "/etc/zoneinfo"];

/// Returns a warning if `value`, the value of `TZ`, is not a known time zone.
pub(super) fn time_zone_problem(value: Option<&str>) -> Option<ConfigProblem> {
    let zone = value.filter(|zone| !zone.is_empty() && !is_known_zone(zone, &ZONEINFO_DIRS.map(Path::new)))?;
    let message =
        format!("unknown time zone `{}`, so schedules use UTC; correct it, or install tzdata", escape_control(zone));
    Some(ConfigProblem::new(OptionOrigin::Environment("TZ".into()), message))
}

/// Returns the value of `TZ` if it is not a known time zone.
#[must_use]
pub fn unknown_time_zone() -> Option<&'static str> {
    let zone = quorate_base::environment::var("TZ");
    time_zone_problem(zone).and(zone)
}

fn is_known_zone(zone: &str, directories: &[&Path]) -> bool {
    let name = zone.strip_prefix(':').unwrap_or(zone);
    let is_utc = ["UTC", "UTC0", "GMT", "Etc/UTC", "Zulu", "localtime"].contains(&name);
    // If the name is an absolute path, `join` ignores the directory.
    is_utc || is_zone_rule(zone) || directories.iter().any(|directory| directory.join(name).is_file())
}

/// Checks whether `zone` is a POSIX rule such as `CET-1CEST,M3.5.0,M10.5.0/3` (XBD 8.3), which starts with a name of at
/// least three letters and an offset.
///
/// A rule with daylight saving time must include its start and end dates. Without them, chrono falls back to UTC.
fn is_zone_rule(zone: &str) -> bool {
    let rest = if let Some(quoted) = zone.strip_prefix('<') {
        quoted.split_once('>').map(|(_, rest)| rest)
    } else {
        let letters = zone.chars().take_while(char::is_ascii_alphabetic).count();
        (letters >= 3).then(|| &zone[letters..])
    };
    rest.is_some_and(|rest| {
        let offset = rest.trim_start_matches(['+', '-']);
        let summer = offset.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':');
        summer.len() < offset.len() && (summer.is_empty() || summer.contains(','))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_zone_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("Europe")).unwrap();
        std::fs::write(dir.path().join("Europe/Berlin"), "TZif").unwrap();
        let absolute = dir.path().join("Europe/Berlin").display().to_string();
        for (zone, expected) in [
            ("Europe/Berlin", true),
            (":Europe/Berlin", true),
            (&absolute, true),
            ("UTC", true),
            ("CET-1CEST,M3.5.0,M10.5.0/3", true),
            ("CET-1", true),
            ("CET-1CEST", false),
            ("<+03>-3", true),
            ("No/Where", false),
            ("Europe", false),
            ("Berlin", false),
            ("Nowhere", false),
            ("é", false),
        ] {
            assert_eq!(is_known_zone(zone, &[dir.path()]), expected, "{zone}");
        }
        assert!(time_zone_problem(None).is_none() && time_zone_problem(Some("")).is_none());
        assert!(time_zone_problem(Some("No/Where")).unwrap().message.contains("use UTC"));
    }
}
