//! Parses YAML into nodes with line numbers, and explains common syntax errors.
//!
//! Entries are returned in order, including duplicates, so that the caller can report every problem with its line.
//! `saphyr-parser` parses the syntax, because it reports positions, and `serde_yaml` decides whether a plain scalar is
//! null. Values keep their original spelling, so a token `0123` stays `0123`. Tags, includes and variables are never
//! resolved.

use std::collections::HashMap;

use saphyr_parser::{Event, Marker, Parser, ScalarStyle};

/// A limit that no real configuration reaches. It protects against files that expand exponentially through aliases.
const MAX_NODES: usize = 10_000;
const MAX_DEPTH: usize = 32;

/// The error message for a file whose top level is a scalar or a list.
const NO_MAPPING_MESSAGE: &str = "expected `key: value` lines";

/// A YAML value and its line number, starting at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlNode {
    pub line: usize,
    pub value: YamlValue,
}

impl YamlNode {
    /// Checks whether the value is null, or an empty string, list or mapping. Go programs write these values to mean
    /// "not set".
    #[must_use]
    pub fn is_blank(&self) -> bool {
        match &self.value {
            YamlValue::Nothing => true,
            YamlValue::Text(text) => text.trim().is_empty(),
            YamlValue::List(items) => items.is_empty(),
            YamlValue::Map(entries) => entries.is_empty(),
        }
    }
}

/// A YAML value. Scalars are kept as text, because their type depends on the option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum YamlValue {
    /// `~`, `null` or a missing value.
    Nothing,
    /// A scalar as it was written, without its quotes.
    Text(String),
    List(Vec<YamlNode>),
    /// A mapping, as key-value pairs in their original order.
    Map(Vec<(YamlNode, YamlNode)>),
}

/// The reason why a file is not valid YAML, or does not have the expected structure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// The line number, starting at 1.
    pub line: usize,
    pub message: String,
}

struct YamlReader<'input> {
    parser: Parser<'input, saphyr_parser::StrInput<'input>>,
    anchors: HashMap<usize, YamlNode>,
    nodes: usize,
    /// True after a syntax error, which missing quotes may have caused.
    is_syntax: bool,
}

/// A parser event and its line number.
type Step<'input> = (Event<'input>, usize);

/// Parses `text`, and returns its top-level key-value pairs in order.
///
/// # Errors
/// Fails if the text is not valid YAML, has several documents, or is not a mapping at the top level.
pub fn read(text: &str) -> Result<Vec<(YamlNode, YamlNode)>, SyntaxError> {
    let text = &replace_separator_tabs(text);
    let mut reader =
        YamlReader { parser: Parser::new_from_str(text), anchors: HashMap::new(), nodes: 0, is_syntax: false };
    let read = read_top_level(&mut reader);
    read.map_err(|error| {
        let is_displaced = error.message.starts_with("mapping values are not allowed");
        // The second message occurs if a comment follows the broken line, because the parser then treats that line as a
        // separate document.
        let of_no_key = ["simple key", "did not find expected <document start>"];
        let lacks_key = is_displaced
            || of_no_key.iter().any(|message| error.message.starts_with(message))
            || error.message == NO_MAPPING_MESSAGE;
        if !reader.is_syntax && !lacks_key {
            return error;
        }

        let mut found = find_fault(text, error.line, lacks_key).map(|(line, message)| SyntaxError { line, message });
        if found.is_none() && reader.is_syntax {
            found = find_missing_quotes(text, error.line);
        }

        let displaced = || {
            let message = "either this key is indented more than the previous key, or a value contains `: ` and must \
                 be in quotes";
            is_displaced.then(|| SyntaxError { line: error.line, message: message.into() })
        };
        found.or_else(displaced).unwrap_or(error)
    })
}

/// Replaces the tab after a key's colon with a space, and leaves quoted values and block scalars unchanged.
///
/// A tab is a valid separator (YAML 1.2.2, section 6.2), but the parser rejects it before a word.
fn replace_separator_tabs(text: &str) -> String {
    if !text.contains(":\t") {
        return text.to_owned();
    }
    // Find the values in a copy that the parser accepts. The copy has the same lines and columns as `text`. A plain
    // scalar never contains a colon followed by a tab.
    let parsable = text.replace(":\t", ": ");
    let position = |marker: Marker| (marker.line(), marker.col());
    let mut values = Parser::new_from_str(&parsable)
        .map_while(Result::ok)
        .filter(|(event, _)| matches!(event, Event::Scalar(_, style, ..) if *style != ScalarStyle::Plain))
        .map(|(_, span)| position(span.start)..position(span.end))
        .peekable();
    let mut replaced = String::with_capacity(text.len());
    for (index, line) in text.split_inclusive('\n').enumerate() {
        for (column, c) in line.chars().enumerate() {
            let here = (index + 1, column);
            while values.next_if(|value| value.end <= here).is_some() {}
            let is_in_value = values.peek().is_some_and(|value| value.contains(&here));
            let is_separator = c == '\t' && replaced.ends_with(':') && !is_in_value;
            replaced.push(if is_separator { ' ' } else { c });
        }
    }
    replaced
}

fn read_top_level(reader: &mut YamlReader<'_>) -> Result<Vec<(YamlNode, YamlNode)>, SyntaxError> {
    let mut top = None;
    loop {
        let (event, line) = reader.read_event()?;
        match event {
            Event::StreamEnd => break,
            Event::Nothing | Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd => {}
            other if top.is_none() => top = Some(reader.read_node((other, line), 0)?),
            _ => {
                return Err(SyntaxError {
                    line,
                    message: "a second document begins here; a file must have only one".into(),
                });
            }
        }
    }
    match top {
        None | Some(YamlNode { value: YamlValue::Nothing, .. }) => Ok(Vec::new()),
        Some(YamlNode { value: YamlValue::Map(entries), .. }) => Ok(entries),
        Some(YamlNode { line, .. }) => Err(SyntaxError { line, message: NO_MAPPING_MESSAGE.into() }),
    }
}

impl<'input> YamlReader<'input> {
    fn read_event(&mut self) -> Result<Step<'input>, SyntaxError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start.line())),
            Some(Err(error)) => {
                self.is_syntax = true;
                Err(SyntaxError { line: error.marker().line(), message: error.info().to_owned() })
            }
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    fn read_node(&mut self, (event, line): Step<'input>, depth: usize) -> Result<YamlNode, SyntaxError> {
        self.nodes += 1;
        if self.nodes > MAX_NODES || depth > MAX_DEPTH {
            return Err(SyntaxError { line, message: "the file is too large or too deeply nested".into() });
        }

        let (anchor, value) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                // YAML reads `&abc` and `!abc` as an empty value with an anchor or a tag, so such a password would be
                // silently lost.
                let is_local_tag = tag.is_some_and(|tag| tag.handle == "!");
                if style == ScalarStyle::Plain && (is_local_tag || (anchor != 0 && text.is_empty())) {
                    self.is_syntax = true;
                    return Err(SyntaxError {
                        line,
                        message: "a value that begins with `&` or `!` must be in quotes".into(),
                    });
                }
                (anchor, scalar_value(&text, style))
            }
            Event::SequenceStart(anchor, _) => (anchor, self.read_list(depth)?),
            Event::MappingStart(anchor, _) => (anchor, self.read_map(depth)?),
            Event::Alias(id) => {
                let Some(known) = self.anchors.get(&id).cloned() else {
                    self.is_syntax = true;
                    return Err(SyntaxError {
                        line,
                        message: "an alias refers to an anchor that does not exist".into(),
                    });
                };
                self.nodes += count_nodes(&known);
                return Ok(YamlNode { line, value: known.value });
            }
            other => return Err(SyntaxError { line, message: format!("unexpected {other:?}") }),
        };

        let node = YamlNode { line, value };
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn read_list(&mut self, depth: usize) -> Result<YamlValue, SyntaxError> {
        let mut items = Vec::new();
        loop {
            match self.read_event()? {
                (Event::SequenceEnd, _) => return Ok(YamlValue::List(items)),
                step => items.push(self.read_node(step, depth + 1)?),
            }
        }
    }

    fn read_map(&mut self, depth: usize) -> Result<YamlValue, SyntaxError> {
        let mut entries = Vec::new();
        loop {
            match self.read_event()? {
                (Event::MappingEnd, _) => return Ok(YamlValue::Map(entries)),
                step => {
                    let key = self.read_node(step, depth + 1)?;
                    let step = self.read_event()?;
                    entries.push((key, self.read_node(step, depth + 1)?));
                }
            }
        }
    }
}

/// Looks near `line` for a value that starts with a special character and lacks quotes, which is the likely cause of a
/// syntax error.
fn find_missing_quotes(text: &str, line: usize) -> Option<SyntaxError> {
    const SPECIAL: [char; 6] = ['*', '@', '%', '`', '&', '!'];
    // The parser reports some errors on the following line.
    let first = line.saturating_sub(2);
    let near = text.lines().enumerate().take(line).skip(first).collect::<Vec<_>>();
    near.into_iter().rev().find_map(|(index, content)| {
        let content = content.trim_start();
        let value = [": ", "- ", "[", ", "].iter().find_map(|before| {
            let value = match content.strip_prefix("- ") {
                Some(value) if *before == "- " => value,
                _ => content.split_once(before)?.1,
            };
            Some(value.trim_start()).filter(|value| value.starts_with(SPECIAL))
        })?;

        let is_in_list = content.contains('[');
        let item_end = if is_in_list { value.find([',', ']']) } else { None };
        let end = value.find(" #").into_iter().chain(item_end).min();
        let value = value[..end.unwrap_or(value.len())].trim_end();
        let quoted = quorate_base::text::escape_control(&value.replace('\'', "''"));

        // Keep secrets out of the message, because it is logged.
        let key = content.split(':').next().unwrap_or_default().to_lowercase();
        let is_secret =
            ["token", "secret", "key", "password", "proxy", "heartbeat-url"].iter().any(|word| key.contains(word));
        let quoted = if is_secret { "…".to_owned() } else { quoted };

        let begin = value.chars().next()?;
        let message = format!("a value that begins with `{begin}` must be in quotes: '{quoted}'");
        Some(SyntaxError { line: index + 1, message })
    })
}

/// Counts a node and all of its descendants.
fn count_nodes(node: &YamlNode) -> usize {
    1 + match &node.value {
        YamlValue::List(items) => items.iter().map(count_nodes).sum(),
        YamlValue::Map(entries) => entries.iter().map(|(key, value)| count_nodes(key) + count_nodes(value)).sum(),
        YamlValue::Nothing | YamlValue::Text(_) => 0,
    }
}

fn scalar_value(text: &str, style: ScalarStyle) -> YamlValue {
    let nothing = style == ScalarStyle::Plain && matches!(serde_yaml::from_str(text), Ok(serde_yaml::Value::Null));
    if nothing { YamlValue::Nothing } else { YamlValue::Text(text.to_owned()) }
}

// The functions below diagnose common syntax errors, such as a missing space or a lookalike character. Their messages
// never quote the line, because it may contain a secret.

/// Characters that are invisible or look like a space. YAML treats only space and tab as whitespace (YAML 1.2.2,
/// section 5.5).
const INVISIBLE_CHARS: [(char, &str); 7] = [
    ('\u{a0}', "a no-break space"),
    ('\u{202f}', "a narrow no-break space"),
    ('\u{2009}', "a thin space"),
    ('\u{3000}', "a full-width space"),
    ('\u{200b}', "a zero-width space"),
    ('\u{200e}', "a text direction mark"),
    ('\u{feff}', "a byte order mark"),
];

/// Finds the real cause of a syntax error that the parser reported on line `noticed`, and returns its line number and a
/// message. `lacks_key` is true if the parser expected a key.
///
/// The parser reports a line without `: ` only when it reaches the next line with content, so the cause may be several
/// lines earlier.
fn find_fault(text: &str, noticed: usize, lacks_key: bool) -> Option<(usize, String)> {
    let has_content = |line: &str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let until: Vec<(usize, &str)> =
        text.lines().enumerate().take(noticed).filter(|(_, line)| has_content(line)).collect();
    // A plain scalar may continue on lines with more indentation.
    let indent = |index: usize| until[index].1.chars().take_while(|c| *c == ' ').count();
    // The keys of a list item are aligned with its first key, which follows the `- `.
    let of_keys = |index: usize| {
        let item = until[index].1.trim_start().strip_prefix("- ").filter(|item| item.contains(':'));
        indent(index) + item.map_or(0, |_| 2)
    };
    let continues =
        |index: usize| index > 0 && indent(index) > of_keys(index - 1) && !until[index - 1].1.trim_end().ends_with(':');
    let first_line = |index: usize| (0..=index).rev().find(|index| !continues(*index));
    let near = [until.len().checked_sub(2), until.len().checked_sub(1)].into_iter().flatten().filter_map(first_line);
    // A tab ends a plain scalar, and the parser reports that error on the line where the scalar starts.
    let following = text.lines().enumerate().skip(noticed).find(|(_, line)| has_content(line));
    let following = following.filter(|(_, line)| line.trim_start_matches(' ').starts_with('\t'));
    if let Some(open) = find_unclosed_list(&until) {
        return Some((open + 1, "this list begins with `[` but has no `]`".into()));
    }
    let mut lines = near.map(|index| until[index]).chain(following);
    lines.find_map(|(index, line)| Some((index + 1, describe_line_mistake(line, lacks_key)?)))
}

/// Returns the index of the line that opens a `[` list, if the list is not closed within `lines`.
fn find_unclosed_list(lines: &[(usize, &str)]) -> Option<usize> {
    let is_open = |line: &str| line.split_once(": ").is_some_and(|(_, value)| value.trim_start().starts_with('['));
    let (at, (index, _)) = lines.iter().enumerate().rfind(|(_, (_, line))| is_open(line))?;
    lines[at..].iter().all(|(_, line)| !line.contains(']')).then_some(*index)
}

/// Returns the name and code point of `c` for a message, if it is invisible or only looks like a space.
pub(super) fn describe_invisible(c: char) -> Option<String> {
    let (_, name) = INVISIBLE_CHARS.into_iter().find(|(blank, _)| *blank == c)?;
    Some(format!("{name} (U+{:04X})", u32::from(c)))
}

/// Describes the syntax mistake in a single line, if it has a recognizable one.
fn describe_line_mistake(line: &str, lacks_key: bool) -> Option<String> {
    let content = line.trim_start_matches(' ');
    if content.starts_with("```") {
        return Some("this line is a Markdown code fence; remove it".into());
    }
    if let Some(name) = content.chars().next().and_then(describe_invisible) {
        return Some(format!("{name} at the beginning of the line; use spaces"));
    }
    if content.starts_with('\t') {
        return Some("a tab in the indentation; use spaces".into());
    }

    let is_item = content.starts_with("- ");
    if lacks_key && !is_item && content.starts_with('-') && content.trim_end().len() > 1 && !content.starts_with("--") {
        return Some("no space after the `-` of a list item".into());
    }

    let content = content.strip_prefix("- ").unwrap_or(content);
    let is_in_key = |c: char| c.is_ascii_alphanumeric() || "-_.+\"'".contains(c);
    let after = content.trim_start_matches(is_in_key);
    if after.starts_with('：') {
        return Some("a full-width colon after the key; use `: `".into());
    }
    if let Some(name) = after.chars().next().and_then(describe_invisible) {
        return Some(format!("{name}; use a space"));
    }

    let value = after.strip_prefix(':').unwrap_or(after);
    if let Some(name) = value.chars().next().and_then(describe_invisible) {
        return Some(format!("{name} after the colon; use a space"));
    }
    let is_key = after.starts_with(':') && (value.is_empty() || value.starts_with([' ', '\t']));
    if is_key && value.trim_start().starts_with(['“', '”', '„', '‘', '’', '«', '＂']) {
        return Some("typographic quotes; use \" or '".into());
    }

    // A list item may be a URL or `host:port`, so a colon alone does not indicate a key.
    let is_value =
        after.starts_with(':') && !value.starts_with('/') && content.starts_with(|c: char| c.is_ascii_alphabetic());
    if lacks_key && is_item && !is_key && is_value {
        return Some("no `: ` after the key".into());
    }

    let is_flow = is_item || content.starts_with(['-', '[', '{', '"', '\'']);
    (lacks_key && !is_key && !is_flow).then(|| "no `: ` after the key".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml;

    fn text(line: usize, text: &str) -> YamlNode {
        YamlNode { line, value: YamlValue::Text(text.into()) }
    }

    #[test]
    fn keys_and_values_keep_their_lines_and_their_spelling() {
        let entries = read("# c\ntoken: 0123\n\ntls-san: [a, \"b\"]\nempty:\n").unwrap();
        assert_eq!(
            entries,
            [
                (text(2, "token"), text(2, "0123")),
                (text(4, "tls-san"), YamlNode { line: 4, value: YamlValue::List(vec![text(4, "a"), text(4, "b")]) }),
                (text(5, "empty"), YamlNode { line: entries[2].1.line, value: YamlValue::Nothing }),
            ]
        );
    }

    #[test]
    fn duplicates_are_kept_for_the_caller_to_report() {
        assert_eq!(read("a: 1\na: 2\n").unwrap().len(), 2);
        assert_eq!(read("a:\tb\nc:\t\td\n"), read("a: b\nc:  d\n"));
    }

    /// A tab after a colon may be part of a secret or a command, which must not change.
    #[test]
    fn tabs_inside_values_are_preserved() {
        for (yaml, expected) in [
            ("a:\t\"x:\ty\"\nb:\tc\n", "x:\ty"),
            ("# für:\t日本\n'ä':\t'ö:\ty'\nb:\tc\n", "ö:\ty"),
            ("a:\t|\n  x:\ty\n  z:\t1\nb:\tc\n", "x:\ty\nz:\t1\n"),
            ("a: >-\n  x:\ty\nb:\tc\n", "x:\ty"),
            ("{a:\t\"x:\ty\", b:\tc}", "x:\ty"),
        ] {
            let values: Vec<YamlValue> = read(yaml).unwrap().into_iter().map(|(_, node)| node.value).collect();
            assert_eq!(values, [YamlValue::Text(expected.into()), YamlValue::Text("c".into())], "{yaml:?}");
        }
    }

    /// A stricter parser would keep a server with such a file from starting after an upgrade.
    #[test]
    fn harmless_deviations_from_yaml_are_accepted() {
        for (yaml, expected) in [
            ("# \u{1b}[0m pasted from a terminal\na: [b]\n", "b"),
            ("# decoded twice: \u{e2}\u{80}\u{99}\na: [b]\n", "b"),
            ("a:\n  - \"b\n  c\"\n", "b c"),
        ] {
            let entries = read(yaml).unwrap();
            assert_eq!(entries[0].1.value, YamlValue::List(vec![text(2, expected)]), "{yaml:?}");
        }
    }

    #[test]
    fn nothing_and_comments_are_an_empty_configuration() {
        for empty in ["", "# only a comment\n", "---\n", "~\n"] {
            assert_eq!(read(empty), Ok(vec![]), "{empty:?}");
        }
    }

    #[test]
    fn what_is_no_mapping_is_refused_with_its_line() {
        assert!(read("- a\n").is_err());
        assert!(read("just text\n").is_err());
        assert_eq!(read("a: 1\nb: [1\nc: 2\n").map_err(|error| error.line > 1), Err(true));
        assert!(read("a: 1\n---\nb: 2\n").unwrap_err().message.contains("second document"));
    }

    #[test]
    fn a_file_that_unfolds_itself_is_bounded() {
        let mut bomb = String::from("a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n");
        for level in 1..8 {
            let last = level - 1;
            let aliases = vec![format!("*a{last}"); 10].join(",");
            bomb.push_str(&["a", &level.to_string(), ": &a", &level.to_string(), " [", &aliases, "]\n"].concat());
        }
        assert!(read(&bomb).unwrap_err().message.contains("too large"));
    }

    #[test]
    fn a_value_that_needs_quotes_is_shown_in_quotes() {
        for (text, line, expected) in [
            ("etcd-snapshot-schedule-cron: */5 * * * *\n", 1, "`*` must be in quotes: '*/5 * * * *'"),
            ("debug: true\nx: @daily # each day\ny: 1\n", 2, "`@` must be in quotes: '@daily'"),
            ("tls-san:\n  - *.example.com\n", 2, "in quotes: '*.example.com'"),
            ("tls-san: [a, *.example.com, b]\n", 1, "in quotes: '*.example.com'"),
            ("x: %abc\n", 1, "in quotes: '%abc'"),
            ("x: `it's`\n", 1, "in quotes: '`it''s`'"),
            ("x: &abc\n", 1, "in quotes: '&abc'"),
            ("x: !abc\ndebug: true\n", 1, "in quotes: '!abc'"),
            ("etcd-s3-secret-key: *hunter2\n", 1, "`*` must be in quotes: '…'"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.line == line && error.message.ends_with(expected), "{text}: {error:?}");
        }
        for text in ["a: 5 * 3\n", "a: b@c\n", "a: '*'\n", "a: &x 1\nb: *x\n", "a: !!str 1\n", "a: 50%\n"] {
            assert!(read(text).is_ok(), "{text}: {:?}", read(text));
        }
        assert!(read("a: {b: 1\n").unwrap_err().message.contains("flow mapping"), "other errors are unchanged");
    }

    #[test]
    fn the_line_itself_is_named_with_what_is_wrong_in_it() {
        for (text, line, expected) in [
            ("debug: true\nserver:https://10.0.0.1:9345\n\n# more\n\ntoken: x\n", 2, "no `: ` after the key"),
            ("debug: true\nserver:https://10.0.0.1:9345\n", 2, "no `: ` after the key"),
            ("on-event: one\n  two three\nserver:https://10.0.0.1:9345\n", 3, "no `: ` after the key"),
            ("server:https://10.0.0.1:9345\n  and more\ntoken: x\n", 1, "no `: ` after the key"),
            ("debug:true\n", 1, "no `: ` after the key"),
            ("server:https://10.0.0.1:9345\n# more\ntoken: x\n", 1, "no `: ` after the key"),
            ("tls-san:\n-a.example.net\n", 2, "no space after the `-`"),
            ("tls-san:\n  - a\n  -b\ndebug: true\n", 3, "no space after the `-`"),
            ("debug:true\nnode-name:x\n", 1, "no `: ` after the key"),
            ("node-name=x\ndebug: true\n", 1, "no `: ` after the key"),
            ("debug: true\nserver：https://10.0.0.1:9345\ntoken: x\n", 2, "a full-width colon"),
            ("debug: true\nnode-name：x\n", 2, "a full-width colon"),
            ("debug: true\nnode-name:\u{a0}x\ntoken: x\n", 2, "a no-break space (U+00A0) after the colon"),
            ("node-name:\u{3000}x\n", 1, "a full-width space (U+3000) after the colon"),
            ("tls-san:\n\u{a0}\u{a0}- a\ndebug: true\n", 2, "a no-break space (U+00A0) at the beginning"),
            ("tls-san:\n\t- a\ndebug: true\n", 2, "a tab in the indentation"),
            ("tls-san:\n  - a\n\t- b\ndebug: true\n", 3, "a tab in the indentation"),
            ("node-name: x\non-event: “a: b”\n", 2, "typographic quotes"),
            ("nodes:\n- address: 10.0.0.1\n  user:ubuntu\n  role: [etcd]\n", 3, "no `: ` after the key"),
            ("nodes:\n- address:10.0.0.1\n  role: [etcd]\n", 2, "no `: ` after the key"),
            ("client-certificates:\n- name: patroni\n  owner： postgres\n  dir: /x\n", 3, "a full-width colon"),
            ("tls-san: [a, b\ndebug: true\n", 1, "no `]`"),
            ("node-name: x\n  token: y\n", 2, "indented more"),
            ("node-name: x\non-event: echo: y\n", 2, "in quotes"),
            ("```yaml\nnode-name: x\n```\n", 1, "code fence"),
            ("node-name: x\n```\n", 2, "code fence"),
        ] {
            let error = yaml::read(text).unwrap_err();
            assert!(error.line == line && error.message.contains(expected), "{text:?}: {error:?}");
        }
        let secret = yaml::read("token:\nhunter2\ndebug: true\n").unwrap_err();
        assert!(secret.line == 2 && !secret.message.contains("hunter2"), "{secret:?}");
    }
}
