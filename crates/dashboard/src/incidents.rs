//! Lists the recent elections and stalls on the overview page.

use maud::{Markup, html};
use quorate_plan::incident::Incident;

use super::formatting::{format_time, parse_time};

const MAX_SHOWN: usize = 8;

/// Renders the newest of `incidents`, or nothing if there are none.
pub fn render_section(incidents: &[Incident], now: u64) -> Markup {
    html! {
        @if !incidents.is_empty() {
            section id="incidents" {
                div.head { h2 { "Elections and stalls" } }
                ul.restores {
                    @for incident in incidents.iter().take(MAX_SHOWN) {
                        li {
                            time datetime=(incident.time) {
                                strong { (parse_time(&incident.time).map(|at| format_time(at, now)).unwrap_or_default()) }
                            }
                            " " (incident.description())
                        }
                    }
                }
                @if incidents.len() > MAX_SHOWN {
                    p.note { "To list the earlier incidents, run " code { "quorate status --verbose" } "." }
                }
            }
        }
    }
}
