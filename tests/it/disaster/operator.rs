//! An operator who knows which disks have died, and otherwise only follows the manual and the advised actions.

use std::fs;

use quorate_base::error::{ActionCondition, ActionKind, AdvisedAction, ErrorCode, ErrorReport};
use quorate_plan::condition::HealthProblem;

use super::world::{Disk, World};
use crate::kit::{Node, Ran, eventually, eventually_or};

/// The number of refusals after which one recovery counts as failed.
const MAX_REFUSALS: usize = 6;

fn problems(node: &Node) -> Option<Vec<HealthProblem>> {
    serde_json::from_value(serde_json::from_str::<serde_json::Value>(&node.status().out).ok()?["problems"].take()).ok()
}

fn set_flag(node: &mut Node, name: &str, value: &str) {
    node.args.retain(|arg| !arg.starts_with(&format!("--{name}=")));
    node.args.push(format!("--{name}={value}"));
}

impl World {
    fn target(&self, action: &AdvisedAction, here: usize) -> usize {
        let named = |name: &String| self.cluster.nodes().iter().position(|node| node.name == *name).unwrap();
        action.server.as_ref().map_or(here, named)
    }

    /// Starts a server unless it is running, as systemd would.
    fn ensure_started(&mut self, node: usize) {
        self.cluster[node].has_ended();
        if self.cluster[node].is_started() {
            return;
        }

        // A rotation can change the token's hash or password after the operator has copied it, and both errors advise
        // copying it again. A server that has kept its disk must get the new password without the operator.
        let log = self.cluster[node].log_since_start();
        let is_replacement = !self.cluster[node].server_dir().join("cluster.json").exists();
        let has_old_password = is_replacement && log.contains(ErrorCode::WrongToken.name());
        if (log.contains(ErrorCode::WrongCaHash.name()) || has_old_password)
            && let Some(serving) = self.cluster.nodes().iter().position(|one| one.is_started() && one.is_serving())
        {
            self.configure_replacement(node, serving);
        }

        // A server that finds the other side at startup exits, so its advice is not in any status.
        let has_exited_on_conflict = log.contains(&format!("\n  code: {}", ErrorCode::ClusterConflict.name()));
        if has_exited_on_conflict && log.contains("--rejoin") && self.disks[node] == Disk::Intact {
            println!("{}# quorate server --rejoin", self.cluster[node].name);
            print!("{}", self.cluster[node].run_server_with(&["--rejoin"]).err);
        }
        self.cluster[node].start();
    }

    pub fn start_all(&mut self, nodes: &[usize]) {
        for node in nodes {
            self.ensure_started(*node);
        }
    }

    fn quorate(&mut self, node: usize, args: &[String]) -> Ran {
        let server = &mut self.cluster[node];
        server.has_ended();
        println!("{}# quorate {}", server.name, args.join(" "));
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let mut command =
            if server.is_started() { server.quorate_command(&args) } else { server.with_server_flags(&args) };
        let piped = std::process::Stdio::piped;
        let mut child = command.stdout(piped()).stderr(piped()).spawn().unwrap();
        eventually("the operator's command to end", || child.try_wait().unwrap());
        Ran::of(&child.wait_with_output().unwrap())
    }

    /// Checks whether the operator is willing to take `action`, which the server `here` has advised.
    fn agrees(&self, action: &AdvisedAction, here: usize) -> bool {
        let has_survivor = !self.with_disk(&[Disk::Intact]).is_empty();
        let node = self.target(action, here);
        let applies = match action.condition {
            None => true,
            Some(ActionCondition::ServersLost) => self.is_majority_lost(),
            Some(ActionCondition::LossAccepted) => !has_survivor || self.disks[here] == Disk::Intact,
            _ => false,
        };
        applies && action.kind != ActionKind::Service && (node == here || self.disks[node] == Disk::Intact)
    }

    /// Runs `quorate restore` on `node`, and follows the refusals until the cluster has been recovered somewhere.
    fn restore(&mut self, mut node: usize, source: Option<&str>) {
        let mut args: Vec<String> = ["restore"].into_iter().chain(source).map(str::to_owned).collect();
        let mut tokens = self.tokens.clone();
        for _ in 0..MAX_REFUSALS {
            if self.disks[node] == Disk::Wiped {
                set_flag(&mut self.cluster[node], "token", tokens.last().expect("no saved token works"));
            }
            args.retain(|arg| arg != "--yes" && arg != "--dry-run");
            let ran = self.quorate(node, &[args.clone(), vec!["--yes".into(), "--output=json".into()]].concat());
            if ran.code == Some(0) {
                assert!(self.is_majority_lost(), "a cluster with a quorum was restored: {ran:#?}");
                self.may_have_gap = true;
                self.disks[node] = Disk::Intact;
                return self.ensure_started(node);
            }
            let refusal = ran.err.lines().rev().find_map(|line| serde_json::from_str::<ErrorReport>(line).ok());
            let refusal = refusal.unwrap_or_else(|| panic!("{ran:#?}"));
            println!("  {}: {}", refusal.code, refusal.message_with_causes());
            self.refusals.push(refusal.code.name().to_owned());
            let action = refusal.actions.iter().find(|action| self.agrees(action, node));
            match (refusal.code, action) {
                (ErrorCode::RestoreNotNeeded | ErrorCode::ClusterHasQuorum, _) => return,
                (ErrorCode::NewerDataElsewhere, None) if !self.is_majority_lost() => return,
                (ErrorCode::WrongToken | ErrorCode::NoGoodSnapshot | ErrorCode::SnapshotKeyMissing, _)
                    if self.disks[node] == Disk::Wiped =>
                {
                    tokens.pop();
                }
                (_, Some(action)) if action.kind == ActionKind::Repeat => args.extend(action.args.clone()),
                (_, Some(action)) => (node, args) = (self.target(action, node), action.args.clone()),
                // A rolling restart can end the server during the request, so the operator checks its status.
                (ErrorCode::OutcomeUnknown | ErrorCode::NotRunning, None) => {
                    self.cluster[node].wait_event("starting-again", &[]);
                    eventually("the status after the restart", || problems(&self.cluster[node]));
                }
                // A start settles an interrupted operation, even if etcd then fails on damaged data.
                (ErrorCode::OperationUndecided, None) if !self.cluster[node].is_started() => {
                    self.cluster[node].start();
                    let journal = self.cluster[node].server_dir().join("db/restore/journal.json");
                    eventually("the interrupted operation to end", || (!journal.exists()).then_some(()));
                    self.power_off(&[node]);
                }
                _ => panic!("the advice leads nowhere: {refusal:#?}"),
            }
            if refusal.code == ErrorCode::NewestStateMissing {
                assert!(self.may_have_gap, "nothing is missing: {refusal:#?}");
                self.allow_loss_after(self.backed_up);
            }
        }
        panic!("too many refusals: {:?}", self.refusals);
    }

    /// Gives a replacement the configuration that the manual asks for.
    fn configure_replacement(&mut self, node: usize, serving: usize) {
        let token = fs::read_to_string(self.cluster[serving].server_dir().join("token")).unwrap();
        set_flag(&mut self.cluster[node], "token", token.trim());
        if self.database.is_none() {
            let all = self.cluster.all(Node::control_url).join(",");
            self.cluster[node].args.retain(|arg| arg != "--cluster-init");
            set_flag(&mut self.cluster[node], "server", &all);
        }
    }

    /// Takes the actions that the status of `node` advises, and returns true if it is healthy.
    fn attend_to(&mut self, node: usize) -> bool {
        self.ensure_started(node);
        let Some(problems) = problems(&self.cluster[node]) else { return false };
        let is_crashing = problems.iter().any(|problem| problem.code == ErrorCode::EtcdRestarting)
            && !self.cluster[node].is_serving();
        for problem in &problems {
            let condition = match problem.code {
                ErrorCode::WritesNotInCluster => ActionCondition::LossAccepted,
                ErrorCode::ClusterConflict if is_crashing || self.cluster[node].sees_voters(1) => {
                    ActionCondition::KeepOtherSide
                }
                _ => continue,
            };
            self.reporters.extend((problem.code == ErrorCode::WritesNotInCluster).then_some(node));
            for action in problem.actions.iter().filter(|action| action.condition == Some(condition)) {
                match (action.kind, action.args[0].as_str()) {
                    (ActionKind::Service, "stop") => self.cluster[node].stop(),
                    (ActionKind::Service, _) => self.ensure_started(node),
                    _ => print!("{}", self.quorate(node, &action.args).err),
                }
            }
        }

        // The operator can do nothing about a server that is away, or about a bucket that is down.
        problems.iter().all(|problem| match problem.code {
            ErrorCode::NoFailureTolerated => !self.with_disk(&[Disk::Away]).is_empty(),
            ErrorCode::UploadsFailing | ErrorCode::ArchiveBehind | ErrorCode::ArchiveNotPruned => self.is_bucket_down,
            _ => false,
        })
    }

    /// Brings the cluster back to health, and checks its data. With `first`, the operator begins with a restore on that
    /// server, even if that is the wrong server or no restore is needed.
    pub fn recover(&mut self, first: Option<usize>, source: Option<&str>) {
        self.check_promise();
        if let Some(point) = self.engaged.take() {
            self.holds[&point].release();
        }
        let intact = self.with_disk(&[Disk::Intact]);
        self.start_all(&intact);
        if self.is_majority_lost() {
            // People need longer to log in than a server needs to start, and to notice that it has no quorum.
            for node in intact.iter().map(|node| &self.cluster[*node]) {
                eventually("the survivor's diagnosis", || {
                    let is_alone = || node.is_serving() && node.sees_voters(1);
                    let is_waiting =
                        || node.log_since_start().lines().last().is_some_and(|line| line.contains("-waiting"));
                    let has_lost =
                        |one: &HealthProblem| [ErrorCode::NoQuorum, ErrorCode::OperationUndecided].contains(&one.code);
                    problems(node).map_or_else(is_waiting, |all| all.iter().any(has_lost) || is_alone()).then_some(())
                });
            }
            self.read_disks();
            self.allow_loss_after(intact.iter().map(|node| self.on_disk[*node]).fold(self.in_bucket(), usize::max));
        }
        if first.is_some() || self.is_majority_lost() {
            self.restore(first.or(intact.first().copied()).unwrap_or(0), source);
        }
        let present = self.with_disk(&[Disk::Intact, Disk::Wiped, Disk::Damaged]);
        let intact = self.with_disk(&[Disk::Intact]);
        if !intact.is_empty() {
            let serving = eventually("a server that serves", || {
                self.start_all(&intact);
                intact.iter().copied().find(|node| self.cluster[*node].is_serving())
            });
            self.with_disk(&[Disk::Wiped]).into_iter().for_each(|node| self.configure_replacement(node, serving));
        }
        for node in &present {
            self.disks[*node] = Disk::Intact;
        }
        self.wait_until_healthy(&present);
        if self.finish_command().is_some() {
            self.wait_until_healthy(&present);
        }
        self.check();
    }

    fn wait_until_healthy(&mut self, nodes: &[usize]) {
        let world = std::cell::RefCell::new(self);
        eventually_or(
            || format!("a healthy cluster: {:#?}", world.borrow().cluster.all(|node| node.quorate(&["status"]))),
            || {
                let mut world = world.borrow_mut();
                world.start_all(nodes);
                // A server whose reset has left it with damaged data only serves again after the operator's undo.
                if let Some(down) = nodes.iter().copied().find(|node| !world.cluster[*node].is_serving()) {
                    // If the other servers have accepted a write first, that server does not even start etcd.
                    let keeps_others =
                        |action: &AdvisedAction| action.condition == Some(ActionCondition::KeepOtherSide);
                    if let Some(waiting) = world.cluster[down].status().report()
                        && waiting.actions.iter().any(keeps_others)
                    {
                        world.cluster.keep_side(down, &waiting.actions, ActionCondition::KeepOtherSide);
                        return None;
                    }

                    let is_conflict = |problem: &HealthProblem| problem.code == ErrorCode::ClusterConflict;
                    if problems(&world.cluster[down])?.iter().any(is_conflict) {
                        world.attend_to(down);
                    }
                    return None;
                }
                let healthy = nodes.iter().filter(|node| world.attend_to(**node)).count();
                (healthy == nodes.len()).then_some(())
            },
        );
    }
}
