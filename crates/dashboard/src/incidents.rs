//! Lists the recent elections and stalls on the overview page.

use maud::{Markup, html};
use quorate_api::health_summary::HealthSummary;
use quorate_api::status::ServerStatus;

use super::formatting::{format_time, parse_time};

const MAX_SHOWN: usize = 8;

/// Renders the newest incidents that no current problem explains, or nothing if there are none.
pub fn render_section(status: &ServerStatus, now: u64) -> Markup {
    let health = HealthSummary::of(status);
    let incidents: Vec<_> = status.incidents.iter().filter(|incident| health.shows(incident)).collect();

    html! {
        @if !incidents.is_empty() {
            section id="incidents" {
                div.head { h2 { "Elections and stalls" } }
                ul.restores {
                    @for incident in incidents.iter().take(MAX_SHOWN) {
                        li {
                            time datetime=(incident.time) {
                                strong { (parse_time(&incident.time).map_or_default(|at| format_time(at, now))) }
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
