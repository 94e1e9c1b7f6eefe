//! Turns what happens to the local etcd into observations. It only reads memory and `/proc`, so it keeps working while
//! the disk hangs.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_etcd::child::handle::{ChildState, ChildStatus};
use quorate_etcd::child::output::OutputTail;
use quorate_plan::incident::{DiskActivity, FaultKind, Observation, ObservedEvent};

use crate::context::ServerContext;
use crate::database_lock::DatabaseLock;
use crate::etcd_health::EtcdHealth;
use crate::incidents::journal::IncidentJournal;
use crate::incidents::process_probe::{self, SyncCall};

/// A shorter fault cannot cause an election, and is not recorded.
const MIN_FAULT: Duration = Duration::from_millis(600);
/// A timer that is later than this shows a lack of CPU time. Consecutive delays are added up.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(150);

/// The state between two looks at the local etcd.
pub(super) struct Recorder<'a> {
    context: &'a ServerContext,
    journal: &'a IncidentJournal,
    lock: &'a DatabaseLock,
    /// The generation and the output of the etcd process, until its end has been recorded.
    process: Option<(u64, OutputTail)>,
    last_generation: u64,
    last_exit: Option<Instant>,
    timer_delay: Duration,
    suspended_since: Option<Instant>,
    failing_since: Option<Instant>,
    syncs: BTreeMap<SyncCall, Instant>,
}

impl<'a> Recorder<'a> {
    pub fn new(context: &'a ServerContext, journal: &'a IncidentJournal, lock: &'a DatabaseLock) -> Self {
        Self {
            context,
            journal,
            lock,
            process: None,
            last_generation: 0,
            last_exit: None,
            timer_delay: Duration::ZERO,
            suspended_since: None,
            failing_since: None,
            syncs: BTreeMap::new(),
        }
    }

    /// Records what has happened since the last call, which was due `delay` ago.
    pub fn look(&mut self, delay: Duration) {
        let is_external = self.context.external.is_some();
        self.timer_delay = if delay > MAX_TIMER_DELAY { self.timer_delay + delay } else { Duration::ZERO };
        if !is_external {
            self.add_fault(FaultKind::LateTimer, self.timer_delay);
        }
        let has_changed_leader = self.read_log();
        let (pid, state) = self.follow_process();
        let is_suspended = pid.is_some_and(process_probe::is_suspended);
        let suspended_for = elapsed_while(is_suspended, &mut self.suspended_since);
        self.add_fault(FaultKind::Suspended, suspended_for);

        let is_expected = !matches!(state, ChildState::Running(_))
            || *self.context.stopping.borrow()
            || self.activity() == Some(DiskActivity::Defragmentation);
        let failure = match *self.context.health.borrow() {
            EtcdHealth::Unhealthy(_) if !is_expected => Some(FaultKind::NotServing),
            EtcdHealth::NoDatabase { .. } if !is_expected => Some(FaultKind::NoDatabase),
            _ => None,
        };
        let failing_for = elapsed_while(failure.is_some(), &mut self.failing_since);
        if let Some(fault) = failure {
            self.add_fault(fault, failing_for);
        }
        if has_changed_leader || failure.is_some() || !self.syncs.is_empty() {
            self.follow_syncs(if is_suspended { None } else { pid });
        }
    }

    fn activity(&self) -> Option<DiskActivity> {
        if self.context.defragmentation.is_running.load(Ordering::Relaxed) {
            return Some(DiskActivity::Defragmentation);
        }
        self.lock.is_saving_snapshot().then_some(DiskActivity::Snapshot)
    }

    fn add_fault(&self, fault: FaultKind, length: Duration) {
        if length >= MIN_FAULT {
            let longest_ms = u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
            self.add_now(ObservedEvent::Fault { fault, longest_ms, activity: self.activity() });
        }
    }

    fn add_now(&self, event: ObservedEvent) {
        self.journal.add(Observation::at(clock::unix_millis(clock::now()), event));
    }

    /// Records the evidence in etcd's log, and returns whether there was any about the leader.
    fn read_log(&self) -> bool {
        let mut has_changed_leader = false;
        for mut seen in self.process.iter().flat_map(|(_, output)| output.take_observations()) {
            match &mut seen.event {
                ObservedEvent::Fault { activity, .. } => *activity = self.activity(),
                _ => has_changed_leader = true,
            }
            self.journal.add(seen);
        }
        has_changed_leader
    }

    /// Records the end of an etcd process, and starts to follow the next process. Returns its ID and its state.
    fn follow_process(&mut self) -> (Option<i32>, ChildState) {
        let child = self.context.child.borrow();
        let is_gone = child.pid.is_none();
        if self.process.as_ref().is_some_and(|(generation, _)| is_gone || *generation != child.generation) {
            self.read_log();
            self.process = None;
            let has_failed = child.failure.as_ref().is_some_and(|failure| failure.code != ErrorCode::MemberRemoved);
            let has_exited = child.exits.last() != self.last_exit.as_ref() || child.waits_for_disk || has_failed;
            self.last_exit = child.exits.last().copied();
            self.add_now(if has_exited {
                ObservedEvent::Exit { status: exit_status(&child) }
            } else {
                ObservedEvent::Stop
            });
        }
        if child.generation != self.last_generation {
            self.last_generation = child.generation;
            self.process = Some((child.generation, child.tail.clone()));
        }
        (child.pid, child.state)
    }

    /// Records a sync that has not returned since an earlier look.
    fn follow_syncs(&mut self, pid: Option<i32>) {
        let calls = pid.map_or_default(process_probe::syncs_in_progress);
        let since = |call| self.syncs.get(&call).copied().map_or((call.clone(), clock::monotonic()), |at| (call, at));
        self.syncs = calls.into_iter().map(since).collect();
        if let Some(oldest) = self.syncs.values().min() {
            self.add_fault(FaultKind::BlockedSync, oldest.elapsed());
        }
    }
}

/// Returns for how long a condition has held, and keeps its start in `since`.
fn elapsed_while(holds: bool, since: &mut Option<Instant>) -> Duration {
    *since = holds.then(|| since.unwrap_or_else(clock::monotonic));
    since.map_or_default(|since| since.elapsed())
}

/// Returns the exit code or the signal of the last exit. etcd's last words are left out, because they can quote keys.
fn exit_status(child: &ChildStatus) -> String {
    let described = child.last_exit.as_deref().unwrap_or_default();
    let status = described.split([':', '(', ';', ',']).next().unwrap_or_default().trim();
    if status.starts_with("exit code ") || status.starts_with("signal ") {
        status.to_owned()
    } else {
        "an error".into()
    }
}
