//! Reports the members whose data differs from a quorum's, and members that differ without any quorum.

use quorate_base::error::{Advice, ErrorCode};

use crate::command::listed;
use crate::condition::HealthCondition::Degraded;
use crate::condition::{HealthProblem, problem};
use crate::health::facts::{ServerFacts, WrongMember};

pub(super) fn assess(seen: &ServerFacts) -> Vec<HealthProblem> {
    let mut problems: Vec<HealthProblem> =
        seen.wrong_members.iter().map(|member| wrong_member_problem(seen, member)).collect();

    if !seen.split_nodes.is_empty() {
        let nodes = listed(&seen.split_nodes.iter().map(String::as_str).collect::<Vec<_>>());
        let message = format!("{nodes} do not have the same data, and no quorum of the members agrees");
        let save = seen.invocation.action(&["etcd-snapshot", "save"]);
        let text = format!(
            "start any server that is down, because a quorum decides which member is wrong. Otherwise, you have to \
             choose: run `{save}` on each server, compare the snapshots with `quorate etcd-snapshot diff`, and remove \
             the wrong member or restore the right snapshot"
        );
        problems.push(problem(Degraded, ErrorCode::CopiesDiffer, message, Advice::new(text, [save])));
    }

    problems
}

fn wrong_member_problem(seen: &ServerFacts, WrongMember { node, difference }: &WrongMember) -> HealthProblem {
    let message = format!("{node} {}, so its clients get wrong data", difference.clause());
    let next = format!(
        "{node} replaces its data with a copy from the other servers by itself, and keeps the old data. If maintenance \
         mode is on, end it: {}. If {node} runs an earlier version or is not adopted, stop it, remove its member, and \
         let it join again: {}",
        seen.invocation.command("maintenance off"),
        seen.invocation.command(&format!("member remove {node} --may-return"))
    );
    problem(Degraded, ErrorCode::CopiesDiffer, message, next)
}
