//! Reports the problems of an external etcd. quorate never repairs such an etcd, so the advice uses etcdctl.

use quorate_base::error::ErrorCode;

use crate::check_row::EXPIRY_WARNING_DAYS;
use crate::command::advise;
use crate::condition::HealthCondition::{Degraded, Unhealthy};
use crate::condition::{HealthProblem, problem};
use crate::external::problems::{ExternalFacts, FailedEndpoint};
use crate::health::facts::ServerFacts;

/// Returns the problems of the external etcd itself. The problems of snapshots and disks are the same as on any server.
pub(super) fn assess(external: &ExternalFacts, seen: &ServerFacts) -> Vec<HealthProblem> {
    let etcdctl = seen.invocation.command("etcdctl");
    let mut problems = Vec::new();

    if let Some(failure) = &external.failure {
        problems.push(problem(Unhealthy, failure.code, failure.message.clone(), failure.advice().unwrap_or_default()));
    } else if let Some(why) = &seen.not_serving {
        problems.push(problem(Unhealthy, ErrorCode::EtcdNotServing, why.clone(), ""));
    }

    problems.extend(seen.alarms.iter().map(|alarm| {
        let (code, next) = match alarm.as_str() {
            "NOSPACE" => (
                ErrorCode::AlarmNoSpace,
                format!(
                    "compact the history: {etcdctl} compaction REVISION. Then defragment and allow writes again: \
                     {etcdctl} defrag --cluster && {etcdctl} alarm disarm"
                )
                .into(),
            ),
            "CORRUPT" => (
                ErrorCode::AlarmCorrupt,
                advise(
                    "find the member that differs",
                    seen.invocation.etcdctl_action(&["endpoint", "hashkv", "--cluster"]),
                ),
            ),
            _ => (ErrorCode::AlarmOther, seen.invocation.etcdctl_action(&["alarm", "list"]).into()),
        };
        problem(Unhealthy, code, format!("etcd has raised an alarm: {alarm}"), next)
    }));

    if let Some(rollback) = &external.rollback {
        let next = rollback.next_step(&seen.invocation);
        problems.push(problem(Degraded, ErrorCode::EtcdWentBack, rollback.message(), next));
    }

    problems.extend(external.failed_endpoints.iter().map(|FailedEndpoint { url, why }| {
        let next = "check that member. If it was removed, remove its URL from datastore-endpoint".to_owned();
        problem(Degraded, ErrorCode::MemberUnreachable, format!("etcd at {url} is not serving: {why}"), next).about(url)
    }));

    if let Some(days) = external.certificate_days_left.filter(|days| *days < EXPIRY_WARNING_DAYS) {
        let next = "renew it with the tool that manages this etcd. quorate uses the new file without a restart";
        let message = format!("the client certificate in datastore-certfile expires in {days} days");
        problems.push(problem(Degraded, ErrorCode::CertificateExpiring, message, next.to_owned()));
    }

    problems
}
