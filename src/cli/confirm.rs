//! Prompts for confirmation before an irreversible operation. The prompt appears only on a terminal, and `--yes` skips
//! it.

use std::io::{self, IsTerminal as _};
use std::os::unix::fs::MetadataExt as _;

use quorate_base::error::{AppError, diagnostic};
use quorate_recovery::build::BuildError;
use quorate_snapshot::provenance::BackupOrigin;

use crate::cli::output;

/// The user did not answer yes.
#[derive(Debug, thiserror::Error)]
#[error("not confirmed; nothing was changed")]
struct NotConfirmed;

diagnostic!(NotConfirmed => Cancelled);

#[derive(Debug, thiserror::Error)]
#[error("there is no terminal to ask for confirmation; nothing was changed")]
struct NoTerminal;

diagnostic!(NoTerminal => Usage("run this command again with --yes"));

// Lets a script pass `--yes` to every rolling operation. A doc comment here would replace the command's help.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct IgnoredYes {
    /// Has no effect, because this command does not ask for confirmation
    #[arg(id = "yes", long = "yes", short = 'y', hide_short_help = true)]
    _is_given: bool,
}

/// Like [`confirm`], but proceeds if there is no terminal. Only use it for commands whose scripts already rely on that.
pub(super) fn confirm_or_proceed(question: &str, is_confirmed: bool) -> Result<(), AppError> {
    confirm(question, !will_prompt(is_confirmed))
}

/// Like [`confirm`], but also fails if the file of `backup` changes during the prompt.
pub(super) fn confirm_backup(
    question: &str,
    is_confirmed: bool,
    backup: Option<&BackupOrigin>,
) -> Result<(), AppError> {
    let path = backup.and_then(|origin| origin.location.as_deref()).unwrap_or_default();
    let version = || std::fs::metadata(path).ok().map(|file| (file.ino(), file.len(), file.modified().ok()));
    let planned = version();
    confirm(question, is_confirmed)?;
    if version() == planned { Ok(()) } else { Err(BuildError::Changed(path.into()).into()) }
}

/// Prompts with `question`, unless `is_confirmed` is set.
///
/// # Errors
///
/// Fails if the user does not answer yes, or if standard input or standard error is not a terminal.
pub(super) fn confirm(question: &str, is_confirmed: bool) -> Result<(), AppError> {
    if !will_prompt(is_confirmed) {
        return if is_confirmed { Ok(()) } else { Err(NoTerminal.into()) };
    }

    // Ctrl-C is a common way to decline, and must not leave temporary files behind.
    crate::cli::interrupt::listen();
    output::print_stderr(&format!("{question} [y/N] "));
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    if read.is_ok() && is_yes(&answer) { Ok(()) } else { Err(NotConfirmed.into()) }
}

/// Checks whether `confirm` would show a prompt.
pub(super) fn will_prompt(is_confirmed: bool) -> bool {
    !is_confirmed && io::stdin().is_terminal() && io::stderr().is_terminal()
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolling_operations_accept_yes() {
        for command in ["rolling-restart", "defrag", "space", "certificate rotate", "certificate rotate-ca"] {
            for flag in ["-y", "--yes"] {
                let words = ["quorate"].into_iter().chain(command.split(' ')).chain([flag]);
                assert!(
                    <crate::cli::Cli as clap::CommandFactory>::command().try_get_matches_from(words).is_ok(),
                    "{command} {flag}"
                );
            }
        }
    }

    #[test]
    fn only_yes_is_yes() {
        assert!([" y\n", "YES\n"].iter().all(|answer| is_yes(answer)));
        assert!(["", "\n", "n\n", "yes please\n", "ye\n"].iter().all(|answer| !is_yes(answer)));
    }
}
