//! Reduces a command's output to its wording, which is the same in every run and on every machine.

use std::sync::LazyLock;

use regex_lite::Regex;

/// Matches the first line of a row or log entry that depends on the machine's load.
const LOAD_DEPENDENT_ROW: &str = r"^\s*(incidents?|fsync)\s|disk-slow";

/// The patterns that are replaced, in this order, once the output is a single line.
const MASKS: [(&str, &str); 11] = [
    // IDs and hashes, and then all other numbers, including the numbers in times and in the names of servers.
    (r"\b[0-9a-f]{8,}\b", "0"),
    (r"\d+(\.\d+)?", "#"),
    // Sizes, durations and ages.
    (r"# ?(B|KiB|MiB|GiB|TiB)\b", "SIZE"),
    (r"(#(ms|[smhd]))+\b|# (ms|s)\b", "DURATION"),
    (r"just now|DURATION ago|\bin DURATION", "AGE"),
    (r"seen AGE: ", ""),
    // A time has a date only if it is not from today, and a test can run across midnight.
    (r"(#-#-#[ T])?#:#(:#)?(Z| \+#:#| UTC)?( today| yesterday)?", "TIME"),
    (r"\bto (now|AGE)\b", "to TIME"),
    // The leader.
    (r" \(leader\)|, leader\b", ""),
    (r"\bleader\b", "voter"),
    // The summary of `doctor` counts the rows that depend on the load.
    (r", with # notes?", ""),
];

/// Returns the words of `output` on one line, with placeholders for everything that differs between two runs.
pub fn wording(output: &str) -> String {
    static ROW: LazyLock<Regex> = LazyLock::new(|| Regex::new(LOAD_DEPENDENT_ROW).unwrap());
    static PATTERNS: LazyLock<[Regex; MASKS.len()]> =
        LazyLock::new(|| MASKS.map(|(pattern, _)| Regex::new(pattern).unwrap()));

    let mut words = Vec::new();
    let mut skipped_indent = None;
    for line in output.lines() {
        // A row continues on the lines that are indented further than its first line.
        let indent = line.len() - line.trim_start().len();
        if skipped_indent.is_some_and(|skipped| indent > skipped) {
            continue;
        }
        skipped_indent = ROW.is_match(line).then_some(indent);
        if skipped_indent.is_none() {
            words.extend(line.split_whitespace());
        }
    }

    let mut text = words.join(" ");
    for (pattern, (_, placeholder)) in PATTERNS.iter().zip(MASKS) {
        text = pattern.replace_all(&text, placeholder).into_owned();
    }
    text
}

#[test]
fn only_the_wording_is_compared() {
    for (one, other, is_same) in [
        ("taken at 2027-01-02 11:40:14.025 +00:00 (just now)", "taken at 23:59 (3m20s ago)", true),
        ("since 08:39 today", "since 23:59:58 yesterday", true),
        ("from 08:39:00 to now", "from 08:39:00 to 08:40:12.500 +00:00", true),
        ("980 B of 8.0 GiB, in 12 ms", "1.2 KiB of 8 GiB, in 1.5s", true),
        ("timeline bd5e37c8095bd720-1, revision 7", "timeline 1234567890123456-2, revision 1798890014000", true),
        ("before-upgrade-node1-1798890014", "before-upgrade-node2-1800000000", true),
        ("node1 (this one, leader), node2", "node1 (this one), node2 (leader)", true),
        ("node1*  leader  5\nnode2   voter  12", "node1* voter 5\nnode2 leader 5", true),
        ("servers  seen 4s ago: 3 members", "servers  3 members", true),
        ("keys  one two\n      three", "keys one\n  two three\n", true),
        ("fsync  note  slow,\n       very slow\nclock  ok\n\n9 passed, with 1 note", "clock ok\n8 passed", true),
        ("incident  note  an election\nclock  ok", "clock  ok", true),
        ("Restored 3 keys.", "Copied 3 keys.", false),
        ("health  healthy", "health  healthy\nat risk  nothing", false),
        ("incident  an election\nclock  ok", "incident  an election\nclock  BAD", false),
        ("run quorate restore --undo", "run quorate restore", false),
        ("node1*  voter", "node1*  learner", false),
        ("a decade", "a facade", false),
    ] {
        assert_eq!(wording(one) == wording(other), is_same, "{}\n{}", wording(one), wording(other));
    }
}
