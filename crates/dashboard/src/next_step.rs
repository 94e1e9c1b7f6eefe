//! Shows the next step of a problem. A command that ends a clause is put on a line of its own, ready to be copied.

use maud::{Markup, html};
use quorate_base::text::capitalize;
use quorate_base::text::commands::{NextStepPart, split_next_step};

/// Renders a next step. A command that ends a clause gets its own block, and a command in the middle of a sentence
/// stays inline.
pub fn render(next_step: &str) -> Markup {
    let parts = split_next_step(next_step);
    // Next steps have no final period, because most of them end in a command.
    let needs_period = matches!(parts.last(), Some(NextStepPart::Text(text)) if text.ends_with(char::is_alphanumeric));
    html! {
        div.advice {
            @for (index, part) in parts.into_iter().enumerate() {
                @match part {
                    NextStepPart::Text(text) => (if index == 0 { capitalize(&text) } else { text }),
                    NextStepPart::Inline(text) => code { (text) },
                    NextStepPart::Command(text) => (render_command(&text)),
                }
            }
            @if needs_period { "." }
        }
    }
}

/// Renders a command with a button that copies it.
pub fn render_command(text: &str) -> Markup {
    html! {
        div.command {
            // Put each word in its own element, so that lines do not break at the hyphens in a flag.
            code { @for (index, word) in text.split(' ').enumerate() { @if index > 0 { " " } span { (word) } } }
            button.copy type="button" aria-label={ "Copy " (text) } { "Copy" }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_begins_with_a_capital_and_its_command_can_be_copied() {
        let page = render("check it: quorate doctor").into_string();
        assert!(page.contains(">Check it:<") && page.contains(r#"aria-label="Copy quorate doctor""#), "{page}");
    }

    #[test]
    fn final_sentence_gets_a_period_but_a_final_command_does_not() {
        assert!(render("check the network").into_string().contains(">Check the network.<"));
        assert!(!render("check it: quorate doctor").into_string().contains('.'));
    }

    #[test]
    fn markup_in_a_command_is_escaped() {
        assert!(!render("<i>: rm '\"><i>'").into_string().contains("<i>"));
    }
}
