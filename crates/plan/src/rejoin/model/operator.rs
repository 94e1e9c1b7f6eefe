//! An operator who starts all servers, and then only runs the commands that quorate prints.

use quorate_base::error::{ActionCondition, ActionKind, Advice, AdvisedAction};

use super::world::{Process, Recovery, SERVERS, World, server_named};
use crate::command::CliInvocation;
use crate::recovered::StartBlocked;
use crate::rejoin::{DivergedCluster, RejoinDecision, WaitReason};

/// The most choices that the operator may have to make. Each of them removes a cluster or gives it a quorum.
const MAX_CHOICES: usize = 4;
/// Enough rounds for every server to survey, renew its claim, start and join, one after the other.
const SETTLING_ROUNDS: usize = 12;

/// Lets the running servers act until nothing changes any more.
fn settle(world: &mut World) {
    for _ in 0..SETTLING_ROUNDS {
        let before = world.clone();
        for server in SERVERS {
            world.advance(server);
            world.advance(server);
            world.elect(server);
        }
        if *world == before {
            return;
        }
    }
}

/// Returns the advice that `server` prints, in its status or when it refuses to start.
fn advice_of(world: &World, server: usize) -> Option<Advice> {
    let invocation = CliInvocation::default();
    let other = DivergedCluster::of(&world.own(server), &world.survey(server));

    match (world.servers[server].process, world.decision(server)) {
        (Process::Joining, _) => None,
        (Process::Running { .. }, _) => (!other.nodes.is_empty()).then(|| other.advice(&invocation)),
        (_, RejoinDecision::Wait(WaitReason::PreviousCluster(previous))) => {
            Some(StartBlocked { previous, invocation }.advice())
        }
        (_, RejoinDecision::Conflict(nodes)) => {
            Some(DivergedCluster { nodes, ..other }.advice_after_refusal(&invocation))
        }
        _ => None,
    }
}

/// Runs one command, and fails if it is refused.
fn run(world: &mut World, here: usize, action: &AdvisedAction) -> Result<(), String> {
    let server = action.server.as_deref().map_or(here, server_named);
    let args: Vec<&str> = action.args.iter().map(String::as_str).collect();

    let has_worked = match (action.kind, &args[..]) {
        (ActionKind::Service, ["stop"]) => {
            world.stop(server);
            true
        }
        (ActionKind::Service, ["start"]) => {
            world.start(server);
            settle(world);
            true
        }
        (ActionKind::Quorate, ["server", "--rejoin"]) => world.rejoin(server),
        (ActionKind::Quorate, ["server", "--undo-reset"]) => world.recover(server, Recovery::Undo, false),
        (ActionKind::Quorate, ["server", "--cluster-reset", "--force"]) => world.recover(server, Recovery::Reset, true),
        _ => false,
    };
    if has_worked { Ok(()) } else { Err(format!("`{}` fails on n{server}", action.command)) }
}

/// Checks that every sequence of the advised choices ends with all servers in one serving cluster.
pub(super) fn check_advice(world: &World) -> Result<(), String> {
    follow_advice(World::clone(world), MAX_CHOICES)
}

fn follow_advice(mut world: World, choices_left: usize) -> Result<(), String> {
    world.isolated = None;

    // A server that has refused to start may find at the second attempt that the conflict is over.
    for _ in 0..2 {
        for server in SERVERS {
            world.start(server);
        }
        settle(&mut world);
    }
    if world.serving().len() == 1 && SERVERS.into_iter().all(|server| world.has_quorum(server)) {
        return Ok(());
    }
    let Some(choices_left) = choices_left.checked_sub(1) else { return Err(format!("no end: {world}")) };

    let mut has_choice = false;
    for server in SERVERS {
        let Some(advice) = advice_of(&world, server) else { continue };
        for side in [ActionCondition::KeepThisSide, ActionCondition::KeepOtherSide] {
            let steps: Vec<&AdvisedAction> =
                advice.actions.iter().filter(|step| step.condition == Some(side)).collect();
            if steps.is_empty() {
                continue;
            }
            has_choice = true;

            let mut after = world.clone();
            let ran = steps.into_iter().try_for_each(|step| run(&mut after, server, step));
            let ended = ran.and_then(|()| follow_advice(after, choices_left));
            ended.map_err(|why| format!("{side:?} on n{server} in {world}:\n{why}"))?;
        }
    }
    if has_choice {
        return Ok(());
    }

    // The status of a server without a quorum advises a recovery there.
    let is_without_quorum = |server: &usize| world.servers[*server].process == Process::Running { has_quorum: false };
    let recovered = SERVERS.into_iter().filter(is_without_quorum).find_map(|server| {
        let mut after = world.clone();
        after.stop(server);
        after.recover(server, Recovery::Reset, false).then_some(after)
    });
    follow_advice(recovered.ok_or_else(|| format!("no advice: {world}"))?, choices_left)
}
