//! Explores every order in which three servers can be stopped, started, partitioned, reset, restored and undone.
//!
//! At most one cluster may accept writes, unless an accepted limit has applied. That is the case if the operator has
//! forced a recovery against a quorum, or if a server has started etcd while it could not reach another side that was
//! running or had already served. In every state, the printed advice must lead to one cluster.

mod operator;
mod world;

use stateright::{Checker as _, Model, Property};

use self::world::{Process, Recovery, SERVERS, World};

const ONE_CLUSTER: &str = "at most one cluster accepts writes";
const ONE_RESTORED_CLUSTER: &str = "two separately restored servers never both accept writes";
const GOOD_ADVICE: &str = "the advice leads to one cluster";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Start(usize),
    Stop(usize),
    Advance(usize),
    Elect(usize),
    Isolate(usize),
    Heal,
    Recover { server: usize, recovery: Recovery, is_forced: bool },
}

#[derive(Clone, Debug)]
struct Servers {
    /// The recoveries that the operator may run first, second and so on.
    recoveries: Vec<Vec<Recovery>>,
    may_force: bool,
    max_partitions: u8,
    is_guarded: bool,
    /// The most steps in a row, or 0 for no limit.
    max_steps: usize,
}

impl Servers {
    fn new(recoveries: &[&[Recovery]]) -> Self {
        Self {
            recoveries: recoveries.iter().map(|choices| choices.to_vec()).collect(),
            may_force: false,
            max_partitions: 0,
            is_guarded: true,
            max_steps: 0,
        }
    }

    /// Checks the properties, and prints the steps that break one of them.
    fn check(self) {
        let max_steps = self.max_steps;
        let checker = self.checker().target_max_depth(max_steps).threads(2).spawn_bfs().join();
        println!("{} states", checker.unique_state_count());

        if let Some(path) = checker.discovery(GOOD_ADVICE) {
            panic!(
                "{}\nafter {:?}",
                operator::check_advice(path.last_state()).unwrap_err(),
                path.clone().into_actions()
            );
        }
        checker.assert_properties();
    }
}

impl Model for Servers {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self.is_guarded)]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        if world.isolated.is_some() {
            steps.push(Step::Heal);
        } else if world.partitions < self.max_partitions {
            steps.extend(SERVERS.map(Step::Isolate));
        }

        for server in SERVERS {
            if world.servers[server].process != Process::Stopped {
                steps.extend([Step::Stop(server), Step::Advance(server), Step::Elect(server)]);
                continue;
            }
            steps.push(Step::Start(server));

            // The servers are alike, so the first recovery may as well run on the first of them.
            let is_redundant = world.time == 0 && server > 0;
            let recoveries = self.recoveries.get(usize::from(world.time)).filter(|_| !is_redundant);
            for recovery in recoveries.into_iter().flatten().copied() {
                steps.push(Step::Recover { server, recovery, is_forced: false });
                if self.may_force {
                    steps.push(Step::Recover { server, recovery, is_forced: true });
                }
            }
        }
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        match step {
            Step::Start(server) => world.start(server),
            Step::Stop(server) => world.stop(server),
            Step::Advance(server) => world.advance(server),
            Step::Elect(server) => world.elect(server),
            Step::Isolate(server) => {
                world.isolated = Some(server);
                world.partitions += 1;
                world.update_quorums();
            }
            Step::Heal => world.isolated = None,
            Step::Recover { server, recovery, is_forced } => _ = world.recover(server, recovery, is_forced),
        }
        (world != *before).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(ONE_CLUSTER, |_, world: &World| world.is_excused || world.serving().len() < 2),
            Property::always(ONE_RESTORED_CLUSTER, |_, world: &World| world.is_excused || world.serving() != [1, 2]),
        ];

        // Every state leads to a state in which all servers are running or stopped, so those are enough.
        if self.is_guarded {
            properties.push(Property::always(GOOD_ADVICE, |_, world: &World| {
                let is_moving = world.servers.iter().any(|one| matches!(one.process, Process::Starting { .. }));
                is_moving || world.isolated.is_some() || operator::check_advice(world).is_ok()
            }));
        }
        properties
    }
}

const FIRST: &[Recovery] = &[Recovery::Reset, Recovery::Restore(0)];
const ANY: &[Recovery] = &[Recovery::Reset, Recovery::Restore(0), Recovery::Restore(1), Recovery::Undo];
const SAME_SNAPSHOT: &[Recovery] = &[Recovery::Restore(0)];

#[test]
fn one_recovery_and_a_partition_leave_one_cluster() {
    Servers { may_force: true, max_partitions: 1, ..Servers::new(&[FIRST]) }.check();
}

#[test]
fn two_recoveries_in_quick_succession_leave_one_cluster() {
    Servers { max_steps: 17, ..Servers::new(&[SAME_SNAPSHOT, ANY]) }.check();
}

#[test]
#[ignore = "make soak"]
fn two_recoveries_leave_one_cluster() {
    Servers::new(&[FIRST, ANY]).check();
}

#[test]
#[ignore = "make soak"]
fn two_recoveries_and_a_partition_leave_one_cluster() {
    Servers { may_force: true, max_partitions: 1, max_steps: 19, ..Servers::new(&[SAME_SNAPSHOT, ANY]) }.check();
}

#[test]
#[ignore = "make soak"]
fn three_recoveries_leave_one_cluster() {
    Servers { max_steps: 20, ..Servers::new(&[SAME_SNAPSHOT, ANY, ANY]) }.check();
}

#[test]
fn without_the_guard_servers_that_start_too_early_split_the_cluster() {
    let checker = Servers { is_guarded: false, ..Servers::new(&[SAME_SNAPSHOT]) }.checker().spawn_bfs().join();
    let split = checker.discovery(ONE_CLUSTER).unwrap();
    assert_eq!(split.last_state().serving(), [0, 1], "the previous cluster and the restored cluster");
}

#[test]
fn without_the_guard_a_restore_on_several_servers_splits_the_cluster() {
    let servers = Servers { is_guarded: false, ..Servers::new(&[SAME_SNAPSHOT, SAME_SNAPSHOT]) };
    let checker = servers.checker().spawn_bfs().join();
    assert!(checker.discovery(ONE_RESTORED_CLUSTER).is_some());
}
