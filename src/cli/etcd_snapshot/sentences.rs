//! Formats the sentences and warnings of plans and results.

use quorate_base::text::commands::find_commands;

use crate::cli::output;

/// Formats `text` as wrapped lines that end with a period, or with a command on a line of its own.
pub(in crate::cli) fn format_sentence(text: &str) -> String {
    let ends_with_command = find_commands(text).last().is_some_and(|command| command.end == text.len());
    let period = if ends_with_command || text.ends_with(['.', ':']) { "" } else { "." };
    output::format_advice(&format!("{text}{period}"), 0)
}

/// Like [`format_sentence`], with the label `Warning:`.
pub(in crate::cli) fn format_warning(text: &str) -> String {
    format_sentence(&format!("Warning: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_never_follows_a_command() {
        assert_eq!(format_warning("values may be outdated"), "Warning: values may be outdated.\n");
        assert!(format_sentence("To undo it, run: quorate revert /a").ends_with(" quorate revert /a\n"));
    }
}
