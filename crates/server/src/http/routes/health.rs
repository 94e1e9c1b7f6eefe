//! Handles the health probes. `/livez` shows that the launcher is running, and `/readyz` shows that the server can
//! serve clients.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use quorate_api::endpoint::TextReply;
use quorate_plan::health::HealthAssessment;
use quorate_services::condition;
use quorate_services::state::ServerState;

use crate::http::route::Reply;

/// `GET /livez`: always returns 200.
pub async fn live() -> Reply<TextReply> {
    Reply::new("ok\n")
}

/// `GET /readyz`: returns 200 if the server should receive clients, and otherwise 503 with the reason. With `?verbose`,
/// it lists all problems.
pub async fn ready(State(state): State<Arc<ServerState>>, RawQuery(query): RawQuery) -> Reply<TextReply> {
    let found = condition::assess_now(&state);
    let (status, short_body) = match found.problems.iter().find(|problem| problem.prevents_readiness()) {
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", problem.message)),
        None => (StatusCode::OK, "ok\n".to_owned()),
    };
    let is_verbose =
        query.is_some_and(|query| query.split('&').any(|part| part == "verbose" || part == "verbose=true"));
    Reply::new((status, if is_verbose { verbose_body(&found) } else { short_body }))
}

fn verbose_body(found: &HealthAssessment) -> String {
    let mut text = format!("{}\n", found.condition.word());
    for problem in &found.problems {
        let _ = writeln!(text, "[{}] {}: {}", problem.condition.word(), problem.code, problem.message);
        if let Some(next) = &problem.next {
            let _ = writeln!(text, "    next: {next}");
        }
    }
    text
}
