//! Hides secrets in this process's arguments and environment, so that they do not appear in `ps`.
//!
//! The kernel reads both from the memory of the process, so the secrets are overwritten there, through
//! `/proc/self/mem`. This is best effort, and a failure only leaves the secrets visible. `token-file` is the safer way
//! to pass a token.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom, Write as _};

use quorate_base::environment;
use quorate_base::environment::THIRD_PARTY_SECRET_VARS;
use quorate_config::options::OPTIONS;

use crate::cli::options::short_name;

/// Overwrites the values of all secret options and environment variables. Call this before any thread is started.
pub(super) fn hide_secrets() {
    let (flags, mut variables): (Vec<String>, Vec<String>) = OPTIONS
        .iter()
        .filter(|spec| spec.secret)
        .map(|spec| (format!("--{}", spec.name), format!("{}=", spec.variable())))
        .unzip();
    variables.extend(THIRD_PARTY_SECRET_VARS.map(|name| format!("{name}=")));
    variables.extend(["ETCDCTL_USER=", "ETCDCTL_PASSWORD="].map(str::to_owned));

    move_to_heap(&["ETCDCTL_USER", "ETCDCTL_PASSWORD"]);
    move_to_heap(&THIRD_PARTY_SECRET_VARS);

    let short = OPTIONS.iter().filter(|spec| spec.secret).filter_map(|spec| short_name(spec));
    // The secret flags of the RKE1-compatible commands, the source of an import, and etcdctl's login flags.
    let others = ["--access-key", "--secret-key", "--from", "--user", "--password"].map(str::to_owned);
    let flags: Vec<String> = flags.into_iter().chain(short.map(|name| format!("--{name}"))).chain(others).collect();

    let arguments = fs::read("/proc/self/cmdline").unwrap_or_default();
    let environment = fs::read("/proc/self/environ").unwrap_or_default();
    let in_arguments = secret_ranges(&arguments, &flags);
    let in_environment: Vec<_> = nul_separated_entries(&environment)
        .filter_map(|(start, entry)| {
            let name = variables.iter().find(|name| entry.starts_with(name.as_bytes()))?;
            Some((start + name.len(), start + entry.len()))
        })
        .collect();

    if in_arguments.is_empty() && in_environment.is_empty() {
        return;
    }
    // Ignore errors, because masking is best effort.
    let _ = overwrite_in_memory(&in_arguments, &in_environment);
}

/// Sets the variables again, so that the C library copies their values out of the memory that is about to be
/// overwritten. Libraries such as the AWS SDK then read those copies.
fn move_to_heap(names: &[&str]) {
    for name in names {
        if let Some(value) = environment::var_os(name) {
            // SAFETY: the process has no other thread yet that could read the environment.
            #[allow(unsafe_code, reason = "the SDK has no public way to be given an environment")]
            unsafe {
                std::env::set_var(name, value);
            }
        }
    }
}

/// Splits NUL-separated data into its entries, each with its offset.
fn nul_separated_entries(bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut start = 0;
    bytes.split(|byte| *byte == 0).map(move |entry| {
        let at = start;
        start += entry.len() + 1;
        (at, entry)
    })
}

/// Returns the start and end offsets of the values of `flags`, in both the `--flag=value` and the `--flag value` form.
fn secret_ranges(arguments: &[u8], flags: &[String]) -> Vec<(usize, usize)> {
    let mut ranges = Vec::new();
    let mut is_value = false;
    for (start, entry) in nul_separated_entries(arguments) {
        if std::mem::take(&mut is_value) {
            ranges.push((start, start + entry.len()));
            continue;
        }
        for flag in flags {
            match entry.strip_prefix(flag.as_bytes()) {
                Some([]) => is_value = true,
                Some([b'=', value @ ..]) => ranges.push((start + entry.len() - value.len(), start + entry.len())),
                _ => {}
            }
        }
    }
    ranges
}

#[allow(clippy::disallowed_methods, reason = "this is memory, not a file")]
fn overwrite_in_memory(in_arguments: &[(usize, usize)], in_environment: &[(usize, usize)]) -> io::Result<()> {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat()).map_err(io::Error::other)?;
    let mut memory: File = OpenOptions::new().write(true).open("/proc/self/mem")?;
    for (base, ranges) in [(stat.arg_start, in_arguments), (stat.env_start, in_environment)] {
        let Some(base) = base else { continue };
        for (start, end) in ranges {
            memory.seek(SeekFrom::Start(base + *start as u64))?;
            memory.write_all(&vec![b'*'; end - start])?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_in_both_forms() {
        let flags = ["--token".to_owned()];
        let arguments = b"quorate\0server\0--token=abc\0--token\0def\0--token-file\0/x\0";
        let found: Vec<&[u8]> =
            secret_ranges(arguments, &flags).into_iter().map(|(start, end)| &arguments[start..end]).collect();
        assert_eq!(found, [b"abc", b"def"]);
    }
}
