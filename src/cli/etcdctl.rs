//! Implements `quorate etcdctl`, which runs the real etcdctl with this server's endpoints and certificates. etcdctl
//! replaces this process through `exec`, so it takes over standard input, standard output and the exit code.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode, diagnostic, system_error};
use quorate_config::RawOptions;
use quorate_etcd::binary;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::env::{EtcdctlSettings, etcdctl_variable};

/// Run etcdctl with this server's address and certificates
///
/// Uses the embedded etcdctl, or an etcdctl in the same directory as etcd-binary or in PATH. All arguments after
/// quorate's own options, or after `--`, are passed to etcdctl.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcdctl put hello world
  quorate etcdctl get / --prefix --keys-only
  quorate etcdctl -- --write-out=table endpoint status")]
pub(super) struct EtcdctlArgs {
    /// Arguments passed through to etcdctl
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    args: Vec<OsString>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot run {path}")]
struct CannotRun {
    path: String,
    source: io::Error,
}

diagnostic!(CannotRun => EtcdctlFailed);

pub(super) fn run(given: &RawOptions, args: &EtcdctlArgs) -> Result<AppExitCode, AppError> {
    // Read access is enough. etcdctl may change data, but only on a server that accepts the certificates in this data
    // directory.
    let config = load_config(given, CommandAccess::Read)?;
    let data = DataDir::new(&config.data_dir);

    let mut access = EtcdctlSettings::find(&config)?;
    if is_for_one_member(&args.args) {
        access.endpoints.truncate(1);
    }

    // Prefer the running server's etcd, because its path may have been set on the server's command line.
    let etcd = access.etcd_binary.as_deref().or(config.etcd.binary.as_deref());
    let program = binary::find_etcdctl(etcd, &data)?;
    let mut command = Command::new(&program.path);
    quorate_base::environment::remove_file_variables(&mut command);

    let is_given = |flag: &str| option_arguments(&args.args).any(|arg| is_flag(arg, flag));
    let is_identity_given = is_given("cert") || is_given("key");
    for (flag, value) in access.flags() {
        // etcdctl rejects a flag if the corresponding variable is also set, and the user's flag must take precedence.
        command.env_remove(etcdctl_variable(flag));
        // The certificate and the key are overridden as a pair.
        let is_overridden = is_given(flag) || (is_identity_given && matches!(flag, "cert" | "key"));
        if !is_overridden {
            command.arg(format!("--{flag}={value}"));
        }
    }

    if let Some(login) = access.login
        && !is_given("user")
    {
        // Pass the password in the environment, which other users cannot read.
        let password = login.password.read().map_err(system_error("read datastore-password-file"))?;
        command.env("ETCDCTL_USER", login.user).env("ETCDCTL_PASSWORD", password.reveal());
    }

    command.env_remove("ETCDCTL_API").env_remove("QUORATE_TOKEN").args(&args.args);
    let source = command.exec();
    Err(CannotRun { path: program.path.display().to_string(), source }.into())
}

/// Checks whether the etcdctl command should get only this server's endpoint, which applies to `snapshot` and `defrag`
/// without `--cluster`.
///
/// etcdctl refuses to save a snapshot from several endpoints. It would also defragment every endpoint, and a member
/// serves no requests during defragmentation.
fn is_for_one_member(args: &[OsString]) -> bool {
    let own: Vec<_> = option_arguments(args).map(|arg| arg.to_string_lossy()).collect();
    let takes_value = |arg: &str| {
        let is_switch = arg == "--debug" || arg == "--hex" || arg.starts_with("--insecure");
        arg.starts_with('-') && !arg.contains('=') && !is_switch
    };
    let is_value = |at: usize| at > 0 && takes_value(&own[at - 1]);
    let words: Vec<usize> = (0..own.len()).filter(|at| !own[*at].starts_with('-')).collect();
    // The second word is the command if the first is the value of an option.
    let candidates = words.iter().take(1 + usize::from(words.first().is_some_and(|first| is_value(*first))));
    let command = candidates.map(|at| &*own[*at]).find(|word| matches!(*word, "snapshot" | "defrag"));
    command.is_some() && !own.iter().any(|arg| arg == "--cluster")
}

/// Returns the arguments that may be options. Everything after `--` is a key or a value.
fn option_arguments(args: &[OsString]) -> impl Iterator<Item = &OsString> {
    args.iter().take_while(|arg| *arg != "--")
}

fn is_flag(arg: &OsStr, flag: &str) -> bool {
    let text = arg.to_string_lossy();
    let Some(name) = text.strip_prefix("--") else { return false };
    name == flag || name.strip_prefix(flag).is_some_and(|rest| rest.starts_with('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_and_a_defragmentation_are_of_this_member() {
        for (line, expected) in [
            ("snapshot save x", true),
            ("--debug snapshot save x", true),
            ("-w json snapshot status x", true),
            ("--write-out=json defrag", true),
            ("defrag --cluster", false),
            ("get snapshot", false),
            ("--debug get snapshot", false),
            ("put -- snapshot", false),
            ("", false),
        ] {
            let args: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
            assert_eq!(is_for_one_member(&args), expected, "{line}");
        }
    }

    #[test]
    fn a_flag_of_the_user_is_seen_in_both_forms() {
        for (arg, expected) in [
            ("--endpoints", true),
            ("--endpoints=x", true),
            ("--endpointsx", false),
            ("endpoints", false),
            ("--cert", false),
        ] {
            assert_eq!(is_flag(OsStr::new(arg), "endpoints"), expected, "{arg}");
        }
        assert!(!is_flag(OsStr::new("--cert-x"), "cert"));
        let args = ["put", "--", "k", "--cert"].map(OsString::from);
        assert_eq!(option_arguments(&args).count(), 1, "a value may look like an option");
    }
}
