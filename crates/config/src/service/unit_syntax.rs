//! Splits and expands the values in a unit file, by the rules of systemd.syntax(7), systemd.service(5) and
//! systemd.unit(5). A variable or a specifier whose value is unknown is left as it was written.

/// The specifiers that have a fixed value for the system service `quorate-server.service`.
const SPECIFIERS: [(char, &str); 13] = [
    ('%', "%"),
    ('C', "/var/cache"),
    ('E', "/etc"),
    ('h', "/root"),
    ('j', "server"),
    ('L', "/var/log"),
    ('n', "quorate-server.service"),
    ('N', "quorate-server"),
    ('p', "quorate-server"),
    ('S', "/var/lib"),
    ('t', "/run"),
    ('T', "/tmp"),
    ('V', "/var/tmp"),
];

/// Splits `text` at whitespace that is neither quoted nor escaped, and removes the quotes.
pub(super) fn split_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;

    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => word.get_or_insert_default().extend(chars.next()),
            _ if quote == Some(c) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            _ if c.is_whitespace() && quote.is_none() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }

    words.extend(word);
    words
}

pub(super) fn expand_specifiers(text: &str) -> String {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('%') {
        let known = SPECIFIERS.iter().find_map(|(letter, value)| Some((*value, after.strip_prefix(*letter)?)));
        let (value, remainder) = known.unwrap_or(("%", after));
        expanded.extend([before, value]);
        rest = remainder;
    }
    expanded + rest
}

/// Returns the words of a command line, with its variables expanded. If it runs a shell's script, they are the words of
/// that script.
pub(super) fn expand_command(words: &[String], variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let from_shell = words.iter().skip_while(|word| !word.ends_with("sh"));
    let script = from_shell.skip_while(|word| !word.starts_with('-') || !word.ends_with('c')).nth(1);
    if let Some(script) = script.filter(|script| script.contains(' ')) {
        return split_words(&expand_variables(&script.replace("$$", "$"), &variable));
    }

    let expand = |word: &String| match word.strip_prefix('$').and_then(&variable) {
        Some(value) => split_words(&value),
        None => vec![expand_variables(word, &variable)],
    };
    words.iter().flat_map(expand).collect()
}

/// Replaces `${NAME}` and `$NAME` in `text`.
pub(super) fn expand_variables(text: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        let name_length = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(after.len());
        let braced = after.strip_prefix('{').and_then(|inside| inside.split_once('}'));
        let (name, remainder) = braced.unwrap_or(after.split_at(name_length));

        expanded.push_str(before);
        if let Some(value) = variable(name) {
            expanded.push_str(&value);
            rest = remainder;
        } else {
            expanded.push('$');
            rest = after;
        }
    }
    expanded + rest
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn command_lines_are_expanded_as_systemd_expands_them() {
        let variable = |name: &str| match name {
            "DIR" => Some("/srv/my data".to_owned()),
            "OPTIONS" => Some("-d '/srv/my data' --debug".to_owned()),
            _ => None,
        };
        for (line, expected) in [
            ("q \"a b\" 'c' d\\ e ''", &["q", "a b", "c", "d e", ""][..]),
            ("q -d ${DIR}/x", &["q", "-d", "/srv/my data/x"]),
            ("q $OPTIONS", &["q", "-d", "/srv/my data", "--debug"]),
            ("q -d %S/%N 100%%", &["q", "-d", "/var/lib/quorate-server", "100%"]),
            ("q -d /srv/%m/${UNSET} $", &["q", "-d", "/srv/%m/${UNSET}", "$"]),
            ("/bin/sh -ec 'exec q -d \"$$DIR\"'", &["exec", "q", "-d", "/srv/my data"]),
        ] {
            assert_eq!(expand_command(&split_words(&expand_specifiers(line)), variable), expected, "{line}");
        }
    }

    proptest! {
        #[test]
        fn text_without_known_names_is_unchanged(text in "[mx${}é /]{0,12}%?") {
            prop_assert_eq!(expand_variables(&expand_specifiers(&text), |_| None), text);
        }
    }
}
