//! Runs the commands in a hint (the `next` step of a problem) in a shell, exactly as they are printed.

use std::os::unix::fs::symlink;

use nix::sys::signal::Signal;
use quorate_base::error::{ActionCondition, ActionKind, AdvisedAction, ErrorCode, ErrorReport};

use super::{Cluster, Node, Ran, eventually};

/// The programs whose commands are run. Commands that only read the journal or the kernel log are skipped.
const PROGRAMS: [&str; 7] = ["quorate", "systemctl", "mkdir", "mv", "rm", "du", "mount"];

/// Extracts the commands from a hint. A command follows a colon or `&&` and runs to the end of its sentence. Commands
/// for another server are left out.
fn commands(hint: &str) -> Vec<&str> {
    let sentences = hint.split(". ").filter(|sentence| !sentence.contains("on node")).flat_map(|text| text.split("; "));
    let parts = sentences.flat_map(|sentence| sentence.rsplit(": ").next().unwrap().split(" && "));
    parts.filter(|part| PROGRAMS.contains(&part.split(' ').next().unwrap())).collect()
}

/// Asserts that all commands succeeded, and returns their combined output.
#[track_caller]
fn printed(ended: &[Ran]) -> String {
    ended.iter().flat_map(|ran| [ran.succeeds(), &ran.err]).collect()
}

impl Ran {
    /// Returns the error of a command that has failed with JSON output.
    pub fn report(&self) -> Option<ErrorReport> {
        self.err.lines().rev().find_map(|line| serde_json::from_str(line).ok())
    }
}

impl Cluster {
    /// Takes those of the `actions` of the server `here` that keep `side`, in order. Each of them must succeed, and a
    /// start waits for the server, as `systemctl start` does.
    #[track_caller]
    pub fn keep_side(&mut self, here: usize, actions: &[AdvisedAction], side: ActionCondition) {
        let steps: Vec<&AdvisedAction> = actions.iter().filter(|action| action.condition == Some(side)).collect();
        assert!(!steps.is_empty(), "no step for {side:?}: {actions:#?}");

        for step in steps {
            let named = |name: &String| self.nodes().iter().position(|node| node.name == *name).unwrap();
            let number = step.server.as_ref().map_or(here, named);
            let node = &mut self[number];
            println!("{}# {}", node.name, step.command);

            let args: Vec<&str> = step.args.iter().map(String::as_str).collect();
            node.has_ended();
            match (step.kind, args[0]) {
                (ActionKind::Service, "stop") if node.is_started() => node.stop(),
                (ActionKind::Service, "stop") => {}
                (ActionKind::Service, "start") => node.start_ready(),
                (ActionKind::Quorate, "server") => _ = node.run_server_with(&args[1..]).succeeds(),
                _ => panic!("not known: {step:?}"),
            }
        }
    }
}

impl Node {
    /// Starts a server whose join keeps failing with `code`, and stops it once it has logged that with these `facts`.
    #[track_caller]
    pub fn fail_to_join(&mut self, code: ErrorCode, facts: &[&str]) -> String {
        self.start();
        let line = self.wait_event("join-waiting", &[&[code.name()], facts].concat());
        self.stop();
        line
    }

    /// Waits until a recovered server does not start without the operator's choice, and returns its advice.
    #[track_caller]
    pub fn wait_blocked(&self, nodes: &[&str]) -> Vec<AdvisedAction> {
        eventually("the wait for a choice", || {
            let report = self.status().report()?;
            let is_blocked = nodes.iter().all(|node| report.message.contains(node))
                && report.actions.iter().any(|action| action.condition == Some(ActionCondition::KeepThisSide));
            is_blocked.then_some(report.actions)
        })
    }

    /// Waits until the status reports the problem `code` with a hint that contains `fact`, and returns the hint.
    #[track_caller]
    pub fn hint(&self, code: ErrorCode, fact: &str) -> String {
        eventually(&format!("{code} with `{fact}` in its next step"), || {
            let problems = self.problems()?;
            let found = problems.iter().filter(|problem| problem["code"] == code.name());
            found.filter_map(|problem| problem["next"].as_str()).find(|next| next.contains(fact)).map(str::to_owned)
        })
    }

    /// Waits until the status has a warning with `code`, and returns its next step.
    #[track_caller]
    pub fn wait_warning(&self, code: ErrorCode) -> String {
        eventually(&format!("the warning {code}"), || {
            let status = self.status_json();
            let warning = status["warnings"].as_array()?.iter().find(|warning| warning["code"] == code.name())?;
            warning["next"].as_str().map(str::to_owned)
        })
    }

    /// Waits until the status no longer reports the problem `code`.
    #[track_caller]
    pub fn wait_resolved(&self, code: ErrorCode) {
        eventually(&format!("{code} to be resolved"), || {
            self.problems()?.iter().all(|problem| problem["code"] != code.name()).then_some(())
        });
    }

    /// Abandons each timeline that the problem `code` names, until it is resolved.
    pub fn abandon_conflicts(&self, code: ErrorCode) {
        self.hint(code, "backups abandon");
        eventually("the decision", || {
            let problems = self.problems()?;
            let Some(problem) = problems.iter().find(|problem| problem["code"] == code.name()) else { return Some(()) };
            self.quorate(&["backups", "abandon", argument_after(problem["next"].as_str()?, "abandon"), "--yes"]);
            None
        });
    }

    /// Restores the other history that the problem `code` names, and waits until it is resolved.
    pub fn restore_conflict(&self, code: ErrorCode) {
        self.quorate(&["restore", argument_after(&self.hint(code, "restore"), "restore"), "--yes"]).succeeds();
        self.wait_resolved(code);
    }

    fn problems(&self) -> Option<Vec<serde_json::Value>> {
        serde_json::from_str::<serde_json::Value>(&self.status().out).ok()?["problems"].as_array().cloned()
    }

    /// Runs each command in `hint`, which must contain at least one. `systemctl` commands are simulated on this node.
    /// Returns the results of the other commands.
    #[track_caller]
    pub fn type_hint(&mut self, hint: &str) -> Vec<Ran> {
        self.type_with(hint, &[])
    }

    /// Runs commands that another server has printed for this server, and asserts that they succeed. Such commands lack
    /// this server's flags, because an installed server needs none, so the settings are passed in the environment
    /// instead.
    #[track_caller]
    pub fn type_from_other(&mut self, commands: &str) -> String {
        let server = self.server_command();
        let words = server.get_args().map(|word| word.to_str().unwrap());
        let mut words = words.skip_while(|word| *word != "server").skip(1).peekable();
        let mut settings = Vec::new();
        while let Some(flag) = words.next() {
            let next_word = || (flag, words.next_if(|word| !word.starts_with("--")).unwrap_or("true"));
            let (name, value) = flag.split_once('=').unwrap_or_else(next_word);
            settings.push((format!("QUORATE_{}", name[2..].replace('-', "_").to_uppercase()), value.to_owned()));
        }
        printed(&self.type_with(commands, &settings))
    }

    #[track_caller]
    fn type_with(&mut self, hint: &str, env: &[(String, String)]) -> Vec<Ran> {
        let commands = commands(hint);
        assert!(!commands.is_empty(), "no command in: {hint}");
        let mut ended = Vec::new();
        for command in commands {
            println!("{}# {command}", self.name);
            match command.strip_prefix("systemctl ").and_then(|rest| rest.strip_suffix(" quorate-server")) {
                None => ended.push(self.type_line(command, env)),
                Some("stop") => self.end_service(),
                Some("start") => self.start_ready(),
                Some("restart") => {
                    self.end_service();
                    self.start_ready();
                }
                Some("reload") => self.signal(Signal::SIGHUP),
                Some(_) => panic!("not known: {command}"),
            }
        }
        ended
    }

    /// Waits for the problem `code`, runs the commands in its hint, and returns their output. They must all succeed.
    #[track_caller]
    pub fn follow(&mut self, code: ErrorCode, fact: &str) -> String {
        let hint = self.hint(code, fact);
        let shown = self.quorate(&["status"]).out;
        let joined = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        for command in commands(&hint).into_iter().filter(|command| joined.contains(command)) {
            assert!(shown.contains(command), "`{command}` is broken at the end of a line:\n{shown}");
        }
        printed(&self.type_hint(&hint))
    }

    /// Stops the server without checking its exit code, because it may already be exiting because of its problem.
    fn end_service(&mut self) {
        self.signal(Signal::SIGTERM);
        self.wait_end();
    }

    fn type_line(&self, line: &str, env: &[(String, String)]) -> Ran {
        let bin = tempfile::tempdir().unwrap();
        symlink(&self.executable, bin.path().join("quorate")).unwrap();
        let path = format!("{}:{}", bin.path().display(), std::env::var("PATH").unwrap());
        let mut shell = self.command_of("/bin/sh".as_ref());
        Ran::of(&shell.args(["-c", line]).env("PATH", path).envs(env.iter().cloned()).output().unwrap())
    }
}

/// Returns the first argument of the command `verb` in `advice` that is not a flag.
fn argument_after<'a>(advice: &'a str, verb: &str) -> &'a str {
    let mut words = advice.split_whitespace().skip_while(|word| *word != verb).skip(1);
    words.find(|word| !word.starts_with('-')).unwrap().trim_matches(['.', '\''])
}
