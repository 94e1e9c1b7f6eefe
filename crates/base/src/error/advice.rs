//! Advice as data: the actions that an error or a health problem recommends, and the text that explains them.
//!
//! An action renders its own command line for systemd or for the container runtime, and the text only embeds that line.
//! Rewording the text therefore never changes a command.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::commands::{VerbatimCommand, verbatim, with_given_flags};
use crate::error::container_commands::ServiceVerb;
use crate::host::container_runtime;
use crate::shell::quote;

/// Selects what the arguments of an [`AdvisedAction`] mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ActionKind {
    /// Run `quorate` with the arguments.
    Quorate,
    /// Apply the only argument, such as `start`, to the service or its container.
    Service,
    /// Run the command that has failed again, and add the arguments.
    Repeat,
    /// A kind from a newer version of quorate.
    #[serde(other)]
    Other,
}

/// What the operator has to establish before an action is safe. quorate cannot check any of these itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ActionCondition {
    /// The servers that do not respond are permanently lost, and are not just cut off.
    ServersLost,
    /// This server's data is lost or damaged, and its disk is not just unmounted.
    DataLost,
    /// The operator gives up the data that the message names.
    LossAccepted,
    /// The keys that only the old data has were not deleted on purpose.
    KeysWanted,
    /// The configuration has been changed as the text describes.
    Reconfigured,
    /// Two separate clusters are serving, and the operator wants to keep this server's cluster.
    KeepThisSide,
    KeepOtherSide,
    /// A condition from a newer version of quorate.
    #[serde(other)]
    Other,
}

/// One step of some advice. Steps with the same condition are run in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvisedAction {
    /// The node on which to act, or `None` for the server that gives the advice.
    pub server: Option<String>,
    pub kind: ActionKind,
    /// The arguments, without the flags that select the server's configuration.
    pub args: Vec<String>,
    pub condition: Option<ActionCondition>,
    /// The action as it appears in the text.
    pub command: String,
}

fn shell_words(args: &[String]) -> String {
    args.iter().map(|arg| quote(arg)).collect::<Vec<_>>().join(" ")
}

impl AdvisedAction {
    fn new(kind: ActionKind, args: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let args: Vec<String> = args.into_iter().map(Into::into).collect();
        Self { server: None, kind, command: shell_words(&args), args, condition: None }
    }

    /// Runs `quorate` on this server, with the flags that this process was given.
    pub fn quorate(args: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let action = Self::new(ActionKind::Quorate, args);
        Self { command: with_given_flags(&format!("quorate {}", action.command)), ..action }
    }

    /// Runs `quorate` on another server.
    pub fn quorate_on(node: &str, args: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let action = Self::new(ActionKind::Quorate, args);
        Self { server: Some(node.to_owned()), command: format!("quorate {}", action.command), ..action }
    }

    /// Runs `quorate VERB FLAGS ARGS` on this server. Each of the `flags` is quoted, and has a leading space.
    #[must_use]
    pub fn with_flags(verb: &[&str], flags: &str, args: &[&str]) -> Self {
        let action = Self::new(ActionKind::Quorate, [verb, args].concat());
        let (verb, args) = action.args.split_at(verb.len());
        let command = format!("quorate {}{flags} {}", shell_words(verb), shell_words(args)).trim_end().to_owned();
        Self { command, ..action }
    }

    pub fn repeat_with(args: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self::new(ActionKind::Repeat, args)
    }

    #[must_use]
    pub fn service(verb: ServiceVerb) -> Self {
        Self { command: verb.command(container_runtime(), None), ..Self::new(ActionKind::Service, [verb.word()]) }
    }

    #[must_use]
    pub fn service_on(node: &str, verb: ServiceVerb) -> Self {
        let command = verb.command(container_runtime(), Some(node));
        Self { server: Some(node.to_owned()), command, ..Self::service(verb) }
    }

    #[must_use]
    pub fn when(self, condition: ActionCondition) -> Self {
        Self { condition: Some(condition), ..self }
    }

    /// Returns the steps that run this `quorate server` action while etcd is stopped. A stopped container cannot run
    /// commands, so the action is handed to the running server there.
    #[must_use]
    pub fn while_stopped(mut self) -> Advice {
        if container_runtime().is_some() {
            self.args.push("--yes".to_owned());
            self.command.push_str(" --yes");
            return self.into();
        }

        let stop = self.service_step(ServiceVerb::Stop);
        let rest = self.and_start();
        Advice::new(format!("{stop} && {rest}"), std::iter::once(stop).chain(rest.actions))
    }

    /// Returns the steps that run this action on a stopped server, and then start the service.
    #[must_use]
    pub fn and_start(self) -> Advice {
        let start = self.service_step(ServiceVerb::Start);
        Advice::new(format!("{self} && {start}"), [self, start])
    }

    /// Returns a step for the service on the same server, with the same condition.
    fn service_step(&self, verb: ServiceVerb) -> Self {
        Self { server: self.server.clone(), condition: self.condition, ..Self::service(verb) }
    }
}

/// Writes the command line, for the text of [`Advice::new`].
impl fmt::Display for AdvisedAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        VerbatimCommand(&self.command).fmt(f)
    }
}

/// A next step that is ready to print, and the actions in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advice {
    pub text: String,
    pub actions: Vec<AdvisedAction>,
}

impl Advice {
    /// Combines `actions` with the text in which they have been formatted.
    pub fn new(text: impl AsRef<str>, actions: impl IntoIterator<Item = AdvisedAction>) -> Self {
        Self { text: with_given_flags(text.as_ref()), actions: actions.into_iter().collect() }
    }
}

/// Writes the text, for the text of a larger [`Advice::new`].
impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        VerbatimCommand(&self.text).fmt(f)
    }
}

impl From<AdvisedAction> for Advice {
    fn from(action: AdvisedAction) -> Self {
        Self { text: action.command.clone(), actions: vec![action] }
    }
}

impl<T: AsRef<str>> From<T> for Advice {
    fn from(text: T) -> Self {
        Self { text: text.as_ref().to_owned(), actions: Vec::new() }
    }
}

/// Returns the text as the next step of a `Diagnostic`.
impl From<Advice> for String {
    fn from(advice: Advice) -> Self {
        verbatim(&advice.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_rendered_from_the_actions() {
        let rejoin = AdvisedAction::quorate_on("n2", ["server", "--rejoin"]).when(ActionCondition::KeepThisSide);
        let Advice { text, actions } = rejoin.while_stopped();
        assert_eq!(text, "systemctl stop quorate-server && quorate server --rejoin && systemctl start quorate-server");
        assert!(actions.iter().all(|one| one.server.as_deref() == Some("n2") && one.condition.is_some()));

        let restore = AdvisedAction::with_flags(&["restore"], " --config=/c", &["a b"]);
        assert_eq!(restore.command, "quorate restore --config=/c 'a b'");
        assert_eq!(restore.args, ["restore", "a b"]);
    }

    #[test]
    fn an_unknown_condition_is_still_a_condition() {
        let action = r#"{"server":null,"kind":"later","args":[],"condition":"later","command":""}"#;
        let action: AdvisedAction = serde_json::from_str(action).unwrap();
        assert_eq!((action.kind, action.condition), (ActionKind::Other, Some(ActionCondition::Other)));
    }
}
