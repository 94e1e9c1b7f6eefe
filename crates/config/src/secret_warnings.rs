//! Warns about secrets that other users of the machine can read, either on the command line or in a file.
//!
//! The warnings name the option, and never include its value.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quorate_base::{datastore_endpoint, host};

use crate::layers::ResolvedOptions;
use crate::options;
use crate::options::{OPTIONS, OptionSpec};
use crate::problem::{ConfigProblem, OptionOrigin};
use crate::raw_options::RawOptions;

/// Checks whether an option's value contains a secret. A URL counts as a secret only if it contains a password.
fn has_secret(spec: &OptionSpec, text: &str) -> bool {
    if *spec == options::DATASTORE_ENDPOINT
        && let Some(masked) = datastore_endpoint::masked(text)
    {
        return masked != text;
    }
    let may_be_public = spec.name == "etcd-s3-proxy" || *spec == options::DATASTORE_ENDPOINT;
    spec.secret && (!may_be_public || text.contains('@') || text.contains("password="))
}

/// Returns a warning for each secret that was passed as a flag, because `ps` shows the command line to all users (see
/// `cmdline` in proc(5)).
#[must_use]
pub fn secrets_in_flags(given: &RawOptions, resolved: &ResolvedOptions) -> Vec<ConfigProblem> {
    let file = given.config.as_ref().map_or(Path::new(options::DEFAULT_CONFIG), |(path, _)| path);
    let warning = |spec: &OptionSpec| {
        let (text, origin) = resolved.one(spec)?;
        let is_visible = matches!(origin, OptionOrigin::CommandLine(_)) && has_secret(spec, text);
        is_visible.then(|| {
            let message = format!(
                "all users of this machine can read this secret in the process list; write it to {} as `{}`, or set {}",
                file.display(),
                spec.name,
                spec.variable()
            );
            ConfigProblem::new(origin.clone(), message)
        })
    };
    OPTIONS.iter().filter_map(warning).collect()
}

/// Returns a warning for each file that contains a secret and is readable by anyone other than its owner and the root
/// group.
pub(super) fn exposed_secrets(resolved: &ResolvedOptions) -> Vec<ConfigProblem> {
    let mut files: BTreeMap<PathBuf, Vec<&str>> = BTreeMap::new();
    for spec in OPTIONS.iter().filter(|spec| spec.secret) {
        let Some((text, origin)) = resolved.one(spec).cloned() else { continue };
        let (OptionOrigin::File { path, .. } | OptionOrigin::EnvironmentFile { path, .. }) = origin else { continue };
        if has_secret(spec, &text) {
            files.entry(path).or_default().push(spec.name);
        }
    }
    if let Some((path, _)) = resolved.one(&options::TOKEN_FILE) {
        files.entry(path.into()).or_default().push(options::TOKEN.name);
    }
    files.iter().filter_map(|(path, secrets)| exposed_file_warning(path, secrets)).collect()
}

/// Returns a warning if other users can read the token file. Use this for a file that appeared after the configuration
/// was loaded.
#[must_use]
pub fn token_file_warning(path: &Path) -> Option<ConfigProblem> {
    exposed_file_warning(path, &[options::TOKEN.name])
}

fn exposed_file_warning(path: &Path, secrets: &[&str]) -> Option<ConfigProblem> {
    let found = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let mode = found.mode() & 0o7777;
    let is_group_root = found.gid() == 0;
    let exposing = host::exposing_bits(path, mode);
    let is_exposed = exposing & 0o004 != 0 || (exposing & 0o040 != 0 && !is_group_root);
    is_exposed.then(|| {
        let message = format!(
            "this file contains `{}`, and other users can read it (mode {mode:04o}); {}",
            secrets.join("`, `"),
            host::how_to_restrict(path)
        );
        ConfigProblem::new(OptionOrigin::File { path: path.to_path_buf(), line: 0 }, message)
    })
}
