//! Quotes values for POSIX shells, so that the commands in messages can be pasted as they are.

use std::path::Path;

/// The programs that quorate suggests in its messages. This list is used to recognise commands in text.
pub const KNOWN_PROGRAMS: &[&str] = &[
    "quorate",
    "systemctl",
    "journalctl",
    "podman",
    "docker",
    "kubectl",
    "rm",
    "mv",
    "du",
    "df",
    "ls",
    "chmod",
    "chown",
    "mount",
    "umount",
    "fsck",
    "readlink",
    "ip",
    "timedatectl",
    "mkdir",
    "dmesg",
    "fuser",
    "useradd",
    "apt-get",
    "tar",
    "xz",
];

/// Quotes `text` as a single shell word. Text without special characters is returned unchanged.
#[must_use]
pub fn quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,@%+=".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Quotes a path as a single shell word, for use in a printed command.
#[must_use]
pub fn quote_path(path: &Path) -> String {
    quote(&path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_the_shell() {
        for (text, expected) in
            [("/var/lib/q", "/var/lib/q"), ("a b", "'a b'"), ("it's", r"'it'\''s'"), ("$(x)", "'$(x)'"), ("", "''")]
        {
            assert_eq!(quote(text), expected);
        }
    }
}
