//! Formats sizes, ages and JSON, and escapes untrusted text so that it is safe to print on a terminal.
//!
//! [`duration`] parses durations, and [`string_enum`] supports enums that are stored as strings.

pub mod commands;
pub mod duration;
pub mod string_enum;

use serde::Serialize;
use serde_json::Value;

/// Formats the fields, in the given order, as a JSON object on a single line that ends with a newline.
#[must_use]
pub fn json_line<'a>(fields: impl IntoIterator<Item = (&'a str, Value)>) -> String {
    let fields = fields.into_iter().map(|(name, value)| format!("{}:{value}", Value::from(name)));
    escape_json(&format!("{{{}}}\n", fields.collect::<Vec<_>>().join(",")))
}

/// Removes percent-encoding. A `%` that is not followed by two hexadecimal digits is kept.
#[must_use]
pub fn percent_decode(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut all = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        let code = (*byte == b'%').then(|| bytes.get(at + 1..at + 3)).flatten();
        if let Some(code) = code.and_then(|code| hex::decode(code).ok()) {
            all.extend(code);
            at += 3;
        } else {
            all.push(*byte);
            at += 1;
        }
    }
    String::from_utf8(all).unwrap_or_else(|_| text.to_owned())
}

/// Serializes a value as the content of a JSON file, with indentation and a trailing newline.
#[must_use]
pub fn json_file(value: &impl Serialize) -> Vec<u8> {
    let mut text = serde_json::to_vec_pretty(value).unwrap_or_default();
    text.push(b'\n');
    text
}

/// Escapes invisible and bidirectional control characters in JSON text. The result has the same values, and is safe to
/// print on a terminal.
#[must_use]
pub fn escape_json(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        if c == '\n' || !is_control(c) {
            text.push(c);
        } else {
            // These characters occur only inside strings, where `serde_json` has already escaped the ASCII control
            // characters.
            let mut units = [0; 2];
            text.extend(c.encode_utf16(&mut units).iter().map(|unit| format!("\\u{unit:04x}")));
        }
    }
    text
}

/// Makes untrusted text safe to print on a terminal, by replacing control, invisible and bidirectional characters with
/// `?`.
#[must_use]
pub fn escape_control(text: &str) -> String {
    text.chars().map(|c| if is_control(c) { '?' } else { c }).collect()
}

/// Checks whether a character can make printed text look different from what it contains.
///
/// These are Unicode's control characters (`Cc`), its format characters (`Cf`: direction marks, joiners, tags and the
/// soft hyphen), and the line and paragraph separators.
#[must_use]
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{600}'..='\u{605}' | '\u{61c}' | '\u{6dd}' | '\u{70f}' | '\u{890}'..='\u{891}' | '\u{8e2}'
            | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
            | '\u{fff9}'..='\u{fffb}' | '\u{110bd}' | '\u{110cd}' | '\u{13430}'..='\u{1343f}' | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e007f}')
}

/// Formats a size in binary units, such as `1.5 GiB`, `300 MiB` or `12 B`.
#[must_use]
#[allow(clippy::cast_precision_loss, reason = "two digits are shown")]
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 || value >= 100.0 {
        format!("{value:.0} {}", UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

/// Formats an age as kubectl does, such as `45s`, `3m20s`, `90m`, `5h30m`, `20h`, `2d4h`, `300d` or `2y10d`.
///
/// The result has at most two units, and the smaller unit is omitted when it is negligible. See `HumanDuration` in
/// Kubernetes' `apimachinery/pkg/util/duration`.
#[must_use]
pub fn short_age(seconds: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 3600;
    const DAY: u64 = 86_400;
    const YEAR: u64 = 365 * DAY;
    let two = |large: u64, unit: char, small: u64, lesser: char| {
        if small == 0 { format!("{large}{unit}") } else { format!("{large}{unit}{small}{lesser}") }
    };
    match seconds {
        ..120 => format!("{seconds}s"),
        120..600 => two(seconds / MINUTE, 'm', seconds % MINUTE, 's'),
        600..10_800 => format!("{}m", seconds / MINUTE),
        10_800..28_800 => two(seconds / HOUR, 'h', seconds % HOUR / MINUTE, 'm'),
        28_800..172_800 => format!("{}h", seconds / HOUR),
        172_800..691_200 => two(seconds / DAY, 'd', seconds % DAY / HOUR, 'h'),
        691_200..63_072_000 => format!("{}d", seconds / DAY),
        63_072_000..252_288_000 => two(seconds / YEAR, 'y', seconds % YEAR / DAY, 'd'),
        _ => format!("{}y", seconds / YEAR),
    }
}

/// Formats the time `at` relative to `now`, as in `3m20s ago` or `just now`. Both arguments are Unix times in seconds.
#[must_use]
pub fn format_ago(at: u64, now: u64) -> String {
    match now.checked_sub(at) {
        Some(0) => "just now".to_owned(),
        Some(seconds) => format!("{} ago", short_age(seconds)),
        None => format!("{} in the future", short_age(at - now)),
    }
}

/// Formats a count with its noun, such as `1 key` or `2 keys`.
#[must_use]
pub fn plural<N: std::fmt::Display + PartialEq + From<u8> + Copy>(count: N, noun: &str) -> String {
    format!("{count} {noun}{}", if count == N::from(1) { "" } else { "s" })
}

/// Capitalizes the first letter, unless the text begins with a name such as `etcd` or `node3`.
#[must_use]
pub fn capitalize(text: &str) -> String {
    let first = text.split(' ').next().unwrap_or_default();
    let is_word = first.chars().all(|c| c.is_ascii_lowercase() || c == '\'') && first != "etcd" && first != "quorate";
    match text.chars().next() {
        Some(letter) if is_word => letter.to_uppercase().chain(text.chars().skip(1)).collect(),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_the_same_values_and_nothing_that_changes_what_is_seen() {
        let value = serde_json::json!({ "a\u{202e}b": "c\u{e0041}\n\u{7f}数" });
        let text = escape_json(&serde_json::to_string_pretty(&value).unwrap());
        assert!(text.chars().all(|c| c == '\n' || !is_control(c)), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), value);
    }

    #[test]
    fn fields_keep_their_order_and_strings_are_escaped() {
        let line = json_line([("time", "1".into()), ("a\n", "b\"\n".into()), ("n", 2.into())]);
        assert_eq!(line, "{\"time\":\"1\",\"a\\n\":\"b\\\"\\n\",\"n\":2}\n");
    }

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        assert_eq!(escape_control("a\u{1b}[31mb\n"), "a?[31mb?");
        assert_eq!(escape_control("a\u{202e}b\u{2066}c\u{200b}\u{feff}\u{e0041}"), "a?b?c???");
        assert_eq!(escape_control("é 数据库 Ω 🙂"), "é 数据库 Ω 🙂");
    }

    #[test]
    fn sizes_are_short() {
        for (bytes, text) in
            [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (160 << 20, "160 MiB"), (8 << 30, "8.0 GiB")]
        {
            assert_eq!(format_bytes(bytes), text);
        }
    }

    #[test]
    fn ages_are_those_of_kubectl() {
        for (seconds, expected) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (200, "3m20s"),
            (600, "10m"),
            (10_799, "179m"),
            (10_800, "3h"),
            (19_800, "5h30m"),
            (28_800, "8h"),
            (172_799, "47h"),
            (172_800, "2d"),
            (187_200, "2d4h"),
            (691_200, "8d"),
            (63_071_999, "729d"),
            (63_072_000, "2y"),
            (63_936_000, "2y10d"),
            (252_288_000, "8y"),
            (u64::MAX, "584942417355y"),
        ] {
            assert_eq!(short_age(seconds), expected, "{seconds}");
        }
        assert_eq!((format_ago(100, 112), format_ago(112, 100)), ("12s ago".into(), "12s in the future".into()));
    }
}
