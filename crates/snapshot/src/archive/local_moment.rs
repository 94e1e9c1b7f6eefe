//! Parses moments and times in this process's time zone.
//!
//! An unknown `TZ` silently means UTC, which would select data that is hours too old or too new. A text whose meaning
//! depends on the zone is therefore rejected in that case.

use chrono::{DateTime, Datelike as _, FixedOffset, Local};
use quorate_base::clock;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::text::escape_control;
use quorate_plan::archive::moment::{self, Moment, to_utc};

#[derive(Debug, thiserror::Error)]
#[error("`{text}` has no offset from UTC, and the time zone `{zone}` in TZ is unknown")]
struct UnknownZone {
    text: String,
    zone: String,
}

diagnostic!(UnknownZone => Usage("correct TZ, install tzdata, or add the offset, as in 2026-03-02T14:03:00+01:00"));

/// Parses a moment, with or without its `@`.
pub fn parse(text: &str) -> Result<Moment, AppError> {
    check_zone(text, quorate_config::unknown_time_zone())?;
    Ok(Moment::parse(text, &DateTime::<Local>::from(clock::now()))?)
}

/// Parses a time, and returns it in Unix milliseconds.
pub fn parse_time(text: &str) -> Result<u64, AppError> {
    check_zone(text, quorate_config::unknown_time_zone())?;
    Ok(moment::parse_time(text, &DateTime::<Local>::from(clock::now()))?)
}

fn check_zone(text: &str, unknown: Option<&str>) -> Result<(), UnknownZone> {
    let Some(zone) = unknown else { return Ok(()) };
    // At the end of a day in the far future, no time is rejected for being in the future.
    let now = to_utc(0).with_year(9999).unwrap_or_default() + chrono::Duration::seconds(86_399);
    let in_zone = |seconds| FixedOffset::west_opt(seconds).map(|zone| Moment::parse(text, &now.with_timezone(&zone)));
    if in_zone(0) == in_zone(1) {
        return Ok(());
    }
    Err(UnknownZone { text: escape_control(text.trim()), zone: escape_control(zone) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_zone_only_rejects_what_depends_on_it() {
        for text in ["14:03", "@2026-03-02 14:03:00", "2026-03-02", "yesterday 23:58", "14:03:5f2c9a0e41b7d3c8-1"] {
            check_zone(text, None).unwrap();
            assert!(check_zone(text, Some("Asia/Seul")).is_err(), "{text}");
        }
        for text in ["-5m", "@latest", "8812043", "2026-03-02T14:03:00Z", "2026-03-02 14:03 +09:00", "nonsense"] {
            assert!(check_zone(text, Some("Asia/Seul")).is_ok(), "{text}");
        }
    }
}
