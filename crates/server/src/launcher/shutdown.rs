//! The state machine that shuts a server down. It turns events into actions, which the event loop performs.
//!
//! ```text
//! Running
//!    │ signal or failure
//!    ▼
//! Cancelling ────────────── second signal ──┐
//!    │ work is cancelled                    │
//!    ▼                                      │
//! MovingLeadership ──────── second signal ──┤
//!    │ leadership has moved                 │
//!    ▼                                      ▼
//! StoppingEtcd ──────────── second signal ─▶ Killing
//!    │ etcd is gone                         │ etcd is gone
//!    ▼                                      │
//! Done ◀────────────────────────────────────┘
//! ```
//!
//! It never waits or does I/O, so the event loop keeps handling signals and feeding the watchdog during the shutdown.

use std::time::{Duration, Instant};

/// A repeat of the same signal within this time is ignored, because timeout(1) and shells send a signal to both the
/// process and its process group.
const SIGNAL_DEBOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// An input to the shutdown state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownEvent {
    /// A stop signal arrived. The values are its name and the time of arrival.
    Signal(&'static str, Instant),
    /// The server cannot continue, for example because a task ended or etcd cannot be kept running.
    Failure,
    /// All running snapshots and drills have ended, or the wait for them timed out.
    WorkCancelled,
    /// Another member is now the leader, or leadership could not be transferred.
    LeadershipMoved,
    /// etcd has stopped, or could not be killed.
    EtcdGone,
}

/// The next step that the event loop must perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownAction {
    None,
    /// Cancel running snapshots and drills, then report `WorkCancelled`.
    CancelWork,
    /// Transfer leadership if this member is the leader, then report `LeadershipMoved`.
    MoveLeadership,
    /// Stop etcd gracefully, then report `EtcdGone`.
    StopEtcd,
    /// Kill etcd, then report `EtcdGone`.
    KillEtcd,
    /// The shutdown is complete, so leave the event loop.
    Finish,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ShutdownPhase {
    #[default]
    Running,
    Cancelling,
    MovingLeadership,
    StoppingEtcd,
    Killing,
    Done,
}

/// Tracks how far the shutdown has progressed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShutdownState {
    phase: ShutdownPhase,
    /// The name and arrival time of the first signal.
    first: Option<(&'static str, Instant)>,
}

impl ShutdownState {
    /// Returns whether the shutdown has begun.
    pub(crate) fn has_begun(&self) -> bool {
        self.phase != ShutdownPhase::Running
    }

    /// Advances the state machine, and returns the action that the caller must perform.
    pub(crate) fn handle_event(&mut self, event: ShutdownEvent) -> ShutdownAction {
        let (phase, action) = match (self.phase, event) {
            (ShutdownPhase::Running, ShutdownEvent::Signal(signal, at)) => {
                self.first = Some((signal, at));
                (ShutdownPhase::Cancelling, ShutdownAction::CancelWork)
            }
            (ShutdownPhase::Running, ShutdownEvent::Failure) => (ShutdownPhase::Cancelling, ShutdownAction::CancelWork),
            (
                ShutdownPhase::Cancelling | ShutdownPhase::MovingLeadership | ShutdownPhase::StoppingEtcd,
                ShutdownEvent::Signal(signal, at),
            ) if !self.counts_as_first_signal(signal, at) => (ShutdownPhase::Killing, ShutdownAction::KillEtcd),
            (ShutdownPhase::Cancelling, ShutdownEvent::WorkCancelled) => {
                (ShutdownPhase::MovingLeadership, ShutdownAction::MoveLeadership)
            }
            (ShutdownPhase::MovingLeadership, ShutdownEvent::LeadershipMoved) => {
                (ShutdownPhase::StoppingEtcd, ShutdownAction::StopEtcd)
            }
            (ShutdownPhase::StoppingEtcd | ShutdownPhase::Killing, ShutdownEvent::EtcdGone) => {
                (ShutdownPhase::Done, ShutdownAction::Finish)
            }
            (phase, _) => (phase, ShutdownAction::None),
        };

        self.phase = phase;
        action
    }

    /// Returns whether this signal counts as the first signal and so must not kill etcd. That includes the first signal
    /// during a shutdown that a failure began, so a single Ctrl-C is always harmless.
    fn counts_as_first_signal(&mut self, signal: &'static str, at: Instant) -> bool {
        let Some((first, first_at)) = self.first else {
            self.first = Some((signal, at));
            return true;
        };
        first == signal && at.duration_since(first_at) < SIGNAL_DEBOUNCE_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_base::clock;

    use super::*;

    #[test]
    fn a_stop_goes_in_order_and_a_second_signal_kills_whatever_runs() {
        use ShutdownAction::{CancelWork, Finish, KillEtcd, MoveLeadership, None, StopEtcd};
        use ShutdownEvent::{EtcdGone, Failure, LeadershipMoved, Signal, WorkCancelled};
        let now = clock::monotonic();
        let term = |millis| Signal("SIGTERM", now + Duration::from_millis(millis));
        let int = |millis| Signal("SIGINT", now + Duration::from_millis(millis));
        let table: &[(&str, &[(ShutdownEvent, ShutdownAction)])] = &[
            (
                "in order",
                &[
                    (term(0), CancelWork),
                    (WorkCancelled, MoveLeadership),
                    (LeadershipMoved, StopEtcd),
                    (EtcdGone, Finish),
                ],
            ),
            (
                "while work is cancelled",
                &[(term(0), CancelWork), (term(600), KillEtcd), (WorkCancelled, None), (EtcdGone, Finish)],
            ),
            (
                "while leadership is moved",
                &[
                    (term(0), CancelWork),
                    (WorkCancelled, MoveLeadership),
                    (term(10), None),
                    (term(700), KillEtcd),
                    (LeadershipMoved, None),
                    (EtcdGone, Finish),
                ],
            ),
            (
                "while etcd stops",
                &[
                    (term(0), CancelWork),
                    (WorkCancelled, MoveLeadership),
                    (LeadershipMoved, StopEtcd),
                    (term(900), KillEtcd),
                    (EtcdGone, Finish),
                ],
            ),
            (
                "the same signal twice",
                &[
                    (term(0), CancelWork),
                    (term(10), None),
                    (WorkCancelled, MoveLeadership),
                    (LeadershipMoved, StopEtcd),
                    (EtcdGone, Finish),
                ],
            ),
            ("another signal at once", &[(term(0), CancelWork), (int(10), KillEtcd), (EtcdGone, Finish)]),
            ("a third one", &[(term(0), CancelWork), (term(600), KillEtcd), (term(900), None), (EtcdGone, Finish)]),
            (
                "a failure",
                &[
                    (Failure, CancelWork),
                    (Failure, None),
                    (WorkCancelled, MoveLeadership),
                    (LeadershipMoved, StopEtcd),
                    (EtcdGone, Finish),
                ],
            ),
            (
                "a failure and signals",
                &[(Failure, CancelWork), (term(0), None), (term(600), KillEtcd), (EtcdGone, Finish)],
            ),
            (
                "events that are too early",
                &[
                    (EtcdGone, None),
                    (WorkCancelled, None),
                    (LeadershipMoved, None),
                    (term(0), CancelWork),
                    (LeadershipMoved, None),
                ],
            ),
        ];
        for (name, events) in table {
            let mut stop = ShutdownState::default();
            assert!(!stop.has_begun(), "{name}");
            for (event, action) in *events {
                assert_eq!(stop.handle_event(*event), *action, "{name}: {event:?}");
            }
            assert!(stop.has_begun(), "{name}");
        }
    }

    proptest! {
        #[test]
        fn whatever_happens_etcd_is_stopped_or_killed_before_the_end_and_the_end_comes_once(
            events in prop::collection::vec((0usize..5, 0u64..3000), 0..20),
        ) {
            let now = clock::monotonic();
            let mut stop = ShutdownState::default();
            let mut actions = Vec::new();
            for (kind, millis) in events {
                let event = match kind {
                    0 => ShutdownEvent::Signal("SIGTERM", now + Duration::from_millis(millis)),
                    1 => ShutdownEvent::Failure,
                    2 => ShutdownEvent::WorkCancelled,
                    3 => ShutdownEvent::LeadershipMoved,
                    _ => ShutdownEvent::EtcdGone,
                };
                actions.push(stop.handle_event(event));
            }
            let position = |wanted: ShutdownAction| actions.iter().position(|action| *action == wanted);
            if let Some(end) = position(ShutdownAction::Finish) {
                let ended = position(ShutdownAction::StopEtcd).or(position(ShutdownAction::KillEtcd));
                prop_assert!(position(ShutdownAction::CancelWork) < ended && ended < Some(end));
                let stopped = position(ShutdownAction::StopEtcd);
                prop_assert!(stopped.is_none() || position(ShutdownAction::MoveLeadership) < stopped);
            }
            for action in [
                ShutdownAction::CancelWork, ShutdownAction::MoveLeadership, ShutdownAction::StopEtcd, ShutdownAction::KillEtcd,
                ShutdownAction::Finish,
            ] {
                prop_assert!(actions.iter().filter(|other| **other == action).count() <= 1);
            }
        }
    }
}
