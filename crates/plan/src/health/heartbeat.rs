//! Decides whether a server may request `heartbeat-url`.
//!
//! A heartbeat states that the server is serving and that its backups are current. Other problems, such as a lost
//! member or an expiring certificate, do not withhold it.

use crate::condition::{BackupImpact, HealthCondition, HealthProblem};

/// Returns the first problem that withholds the heartbeat, or `None` if the server is serving and its backups are
/// current.
#[must_use]
pub fn heartbeat_blocker(problems: &[HealthProblem]) -> Option<&HealthProblem> {
    let blocks = |problem: &&HealthProblem| {
        problem.condition == HealthCondition::Unhealthy || problem.backup_impact() == BackupImpact::Failing
    };
    problems.iter().find(blocks)
}

#[cfg(test)]
mod tests {
    use quorate_base::error::ErrorCode;

    use super::*;
    use crate::condition::HealthCondition::{Degraded, Unhealthy};
    use crate::condition::problem;

    #[test]
    fn only_outages_and_backup_problems_withhold_the_heartbeat() {
        assert_eq!(heartbeat_blocker(&[]), None);
        for (condition, code, is_withheld) in [
            (Unhealthy, ErrorCode::NoQuorum, true),
            (Unhealthy, ErrorCode::AlarmNoSpace, true),
            (Degraded, ErrorCode::SnapshotOverdue, true),
            (Degraded, ErrorCode::UploadsFailing, true),
            (Degraded, ErrorCode::ArchiveBehind, true),
            (Degraded, ErrorCode::DrillFailed, true),
            (Degraded, ErrorCode::SnapshotDiskLow, false),
            (Degraded, ErrorCode::NoFailureTolerated, false),
            (Degraded, ErrorCode::CertificateExpiring, false),
        ] {
            let unrelated = problem(Degraded, ErrorCode::ClockOffset, String::new(), "");
            let problems = [unrelated, problem(condition, code, String::new(), "")];
            assert_eq!(heartbeat_blocker(&problems).map(|found| found.code), is_withheld.then_some(code));
        }
    }
}
