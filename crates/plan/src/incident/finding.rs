//! The types in which an incident is reported, and the sentences that describe its evidence.

use std::time::{Duration, UNIX_EPOCH};

use quorate_base::clock;
use quorate_base::text::{escape_control, short_age};
use serde::{Deserialize, Serialize};

use crate::incident::evidence::{DiskActivity, FaultKind, Observation, ObservedEvent};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IncidentKind {
    /// The leader has lost or handed over its leadership.
    Election,
    /// A member has stopped working for a while, without causing an election.
    #[serde(other)]
    Stall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IncidentCause {
    /// Leadership was transferred, or etcd was stopped on purpose.
    Planned,
    Exit,
    Disk,
    /// The machine or the process was paused, or starved of CPU time or memory.
    Paused,
    Network,
    /// The shared database did not accept writes.
    Database,
    #[serde(other)]
    Unknown,
}

/// An election or a stall, with its cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// The time, in RFC 3339 format.
    pub time: String,
    pub kind: IncidentKind,
    /// The server that has lost leadership or has stalled.
    pub node: String,
    pub cause: IncidentCause,
    /// The Raft term that an election has ended.
    pub term: Option<u64>,
    /// A sentence that says what has happened.
    pub summary: String,
    /// One or more sentences with the evidence for the cause.
    pub evidence: String,
    #[serde(skip)]
    pub(super) at_ms: u64,
    /// True for an election that is known not to have been planned, even if its cause is unknown.
    #[serde(skip)]
    pub(super) is_unplanned_election: bool,
}

impl Incident {
    pub(super) fn stall(at_ms: u64, node: &str, summary: String, Finding { cause, evidence }: Finding) -> Self {
        let time = clock::rfc3339(UNIX_EPOCH + Duration::from_millis(at_ms.min(MAX_TIME_MS)));
        let kind = IncidentKind::Stall;
        let node = node.to_owned();
        Self { time, kind, node, cause, term: None, summary, evidence, at_ms, is_unplanned_election: false }
    }

    /// Returns the summary, followed by the evidence.
    #[must_use]
    pub fn description(&self) -> String {
        escape_control(&format!("{} {}", self.summary, self.evidence))
    }
}

/// The end of the year 9999. A later time, from a damaged file, could not be formatted.
const MAX_TIME_MS: u64 = 253_402_300_799_000;

/// A cause, and the sentences that support it.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub cause: IncidentCause,
    pub evidence: String,
}

impl Finding {
    pub fn new(cause: IncidentCause, evidence: impl Into<String>) -> Self {
        Self { cause, evidence: evidence.into() }
    }

    /// `clause` says what is known, or why no more is known.
    pub fn unknown(clause: &str) -> Self {
        Self::new(IncidentCause::Unknown, format!("The cause is unknown{clause}."))
    }

    /// Describes a fault, an exit or a stop of one server.
    pub fn of(seen: &Observation) -> Self {
        let (fault, length, activity) = match &seen.event {
            ObservedEvent::Fault { fault, longest_ms, activity } => (*fault, format_length(*longest_ms), *activity),
            ObservedEvent::Exit { status } => {
                return Self::new(IncidentCause::Exit, format!("Its etcd exited with {status}."));
            }
            ObservedEvent::Stop => return Self::new(IncidentCause::Planned, "It was stopped or restarted."),
            _ => return Self::unknown(""),
        };

        let during = match activity {
            Some(DiskActivity::Snapshot) => " while a snapshot was being saved",
            Some(DiskActivity::Defragmentation) => " while the database was being defragmented",
            Some(DiskActivity::Other) | None => "",
        };

        let (cause, evidence) = match fault {
            FaultKind::SlowSync => (IncidentCause::Disk, format!("A disk sync took {length}{during}.")),
            FaultKind::BlockedSync => (IncidentCause::Disk, format!("A disk sync hung for at least {length}{during}.")),
            FaultKind::LateTimer => (
                IncidentCause::Paused,
                format!("quorate could not run for {length}, as on a paused or starved machine."),
            ),
            FaultKind::Suspended => (IncidentCause::Paused, format!("A signal suspended its etcd for {length}.")),
            FaultKind::NoDatabase => {
                (IncidentCause::Database, format!("It could not write to the shared database for {length}."))
            }
            FaultKind::NotServing => return Self::unknown(&format!(", but etcd failed its checks for {length}")),
        };
        Self { cause, evidence }
    }
}

pub(super) fn format_length(ms: u64) -> String {
    if ms < 100_000 { format!("{}.{} s", ms / 1000, ms % 1000 / 100) } else { short_age(ms / 1000) }
}

/// Returns the fault that best explains a stall, out of several faults at the same time.
pub(super) fn main_fault<'a>(faults: impl IntoIterator<Item = &'a Observation>) -> Option<&'a Observation> {
    // A pause also prolongs a sync that is in progress, and is measured up to half a second too short. A failed check
    // is a consequence of any other fault.
    faults.into_iter().max_by_key(|seen| match seen.fault() {
        Some(FaultKind::LateTimer | FaultKind::Suspended) => (2, seen.longest_ms().saturating_add(500)),
        Some(FaultKind::SlowSync | FaultKind::BlockedSync) => (2, seen.longest_ms()),
        Some(FaultKind::NoDatabase) => (1, seen.longest_ms()),
        Some(FaultKind::NotServing) | None => (0, seen.longest_ms()),
    })
}
