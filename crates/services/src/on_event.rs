//! Runs the operator's `on-event` command when a problem begins or ends, or when this server removes a stalled learner.
//!
//! The command receives the event as one line of JSON on its standard input. Events are handled one at a time from a
//! bounded queue, so a slow command never blocks the server. The operator's other hooks also use [`run_command`].

use std::process::Stdio;
use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_base::text::duration;
use quorate_etcd::child::process::{kill_group, operator_environment, spawn_registered};
use quorate_plan::condition::{HealthCondition, HealthProblem};
use serde::Serialize;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

/// Maximum number of queued events. Further events are logged and dropped.
const MAX_QUEUED_EVENTS: usize = 64;

/// The value of the `event` field in the JSON that the command receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    ProblemBegan,
    ProblemEnded,
    /// A learner was removed because it stopped making progress and prevented other servers from joining.
    LearnerRemoved,
}

/// The JSON that the command receives. Fields may be added, but must never be renamed.
#[derive(Clone, Debug, Serialize)]
struct Event {
    #[serde(rename = "event")]
    kind: EventKind,
    /// When the event occurred, in RFC 3339 format.
    time: String,
    /// The node name of the server that reports the event.
    node: String,
    /// The problem's code, if the event is about a problem.
    code: Option<ErrorCode>,
    condition: Option<HealthCondition>,
    message: String,
    next: Option<String>,
}

/// Queues events for the `on-event` command.
#[derive(Clone, Debug)]
pub struct EventHook {
    node: String,
    /// The queue, or `None` if no command is configured.
    waiting: Option<mpsc::Sender<Event>>,
}

/// The receiving end of the event queue, which [`run`] consumes.
#[derive(Debug)]
pub struct EventRunner {
    command: Option<String>,
    waiting: mpsc::Receiver<Event>,
}

impl EventHook {
    /// Creates both ends of the event queue. Events are discarded if `command` is `None`.
    #[must_use]
    pub fn new(node: &str, command: Option<&str>) -> (Self, EventRunner) {
        let (sender, waiting) = mpsc::channel(MAX_QUEUED_EVENTS);
        let hook = Self { node: node.to_owned(), waiting: command.map(|_| sender) };
        (hook, EventRunner { command: command.map(str::to_owned), waiting })
    }

    /// Queues an event for a problem that has begun or ended.
    pub fn send_problem_event(&self, event: EventKind, problem: &HealthProblem) {
        let HealthProblem { code, condition, message, next, .. } = problem.clone();
        self.send(event, message, (Some(code), Some(condition), next));
    }

    /// Queues an event for the removal of a stalled learner.
    pub fn learner_removed(&self, node: &str, stalled_for: Duration) {
        let stalled_for = duration::format_go(stalled_for.as_secs());
        let message = format!("the learner {node} made no progress for {stalled_for} and was removed");
        self.send(EventKind::LearnerRemoved, message, (None, None, None));
    }

    fn send(
        &self,
        kind: EventKind,
        message: String,
        (code, condition, next): (Option<ErrorCode>, Option<HealthCondition>, Option<String>),
    ) {
        let Some(waiting) = &self.waiting else { return };
        let time = clock::rfc3339(clock::now());
        let node = self.node.clone();
        if waiting.try_send(Event { kind, time, node, code, condition, message, next }).is_err() {
            tracing::warn!(?kind, "skipping on-event because too many events are queued");
        }
    }
}

/// Runs the command for each event, one at a time.
pub async fn run(mut runner: EventRunner) {
    while let (Some(command), Some(event)) = (&runner.command, runner.waiting.recv().await) {
        let line = serde_json::to_string(&event).unwrap_or_default() + "\n";
        run_command("on-event", command, &[], Some(line)).await;
    }
}

/// How long an operator's command may run before its process group is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs an operator's command with `/bin/sh`, with extra environment `variables` and with `input` on its standard
/// input. The result is logged under the name of the configuration `option`, and the command's output is discarded.
pub async fn run_command(option: &'static str, command: &str, variables: &[(&str, &str)], input: Option<String>) {
    let mut shell = std::process::Command::new("/bin/sh");
    operator_environment(&mut shell);
    std::os::unix::process::CommandExt::process_group(&mut shell, 0);
    let stdin = if input.is_some() { Stdio::piped() } else { Stdio::null() };
    shell.args(["-c", command]).stdin(stdin).stdout(Stdio::null()).stderr(Stdio::null());
    shell.envs(variables.iter().copied());

    let (mut child, _registered) = match spawn_registered(shell) {
        Ok(spawned) => spawned,
        Err(error) => return tracing::error!(%error, "cannot run {option}"),
    };

    let stdin = child.stdin.take();
    let running = async {
        if let (Some(mut stdin), Some(input)) = (stdin, input) {
            // Ignore write errors, because the command may exit without reading its input.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait().await
    };

    match tokio::time::timeout(COMMAND_TIMEOUT, running).await {
        Ok(Ok(status)) if status.success() => tracing::info!("{option} was run"),
        Ok(Ok(status)) => tracing::error!(%status, "{option} failed"),
        Ok(Err(error)) => tracing::error!(%error, "cannot wait for {option}"),
        Err(_) => {
            tracing::error!(seconds = COMMAND_TIMEOUT.as_secs(), "{option} timed out and was killed");
            if let Some(pid) = child.id() {
                kill_group(pid);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_removal_reports_how_long_the_learner_was_stalled() {
        let (hook, mut runner) = EventHook::new("node1", Some("true"));
        hook.learner_removed("node2", Duration::from_secs(812));
        let event = runner.waiting.try_recv().unwrap();
        assert_eq!(event.kind, EventKind::LearnerRemoved);
        assert!(event.message.contains("node2") && event.message.contains("13m32s"), "{}", event.message);
    }
}
