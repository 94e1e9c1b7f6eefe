//! Implements the hidden command `quorate man`, which generates manual pages from the clap definitions.

use std::path::{Path, PathBuf};

use clap::Command;
use clap_mangen::Man;
use quorate_base::durable;
use quorate_base::error::{AppError, AppExitCode};
use roff::{Roff, bold, roman};

use crate::cli::output;

/// `quorate man`, for packages.
#[derive(Debug, clap::Args)]
pub(super) struct ManArgs {
    /// Output directory, which is created if it does not exist
    dir: PathBuf,
}

/// The file mode of the manual pages.
const PAGE_MODE: u32 = 0o644;

/// The exit codes that all commands share, as listed in `docs/reference/commands.md`.
const EXIT_STATUS: [(&str, &str); 8] = [
    ("0", "The command succeeded, or the server stopped on request."),
    ("1", "The command failed. The message explains what went wrong and what to do."),
    ("2", "The command line or the configuration is invalid."),
    ("3", "The data directory is in use."),
    ("4", "quorate refused to continue in order to protect data."),
    ("5", "A file, snapshot or program that you named does not exist."),
    ("6", "The server is not running or is unreachable."),
    ("75", "The server is busy. Try again later."),
];

const FILES: [(&str, &str); 4] = [
    ("/etc/quorate/config.yaml", "The configuration file. /etc/quorate/config.yaml.d/*.yaml is read after it."),
    ("/var/lib/quorate", "The data directory. To change it, set data-dir."),
    (
        "/var/lib/quorate-clients",
        "The client certificates for applications. To change the location, set directory in client-certificates.",
    ),
    ("/var/lib/quorate/server/db/snapshots", "The snapshot directory. To change it, set etcd-snapshot-dir."),
];

/// Writes the pages for `command` and all its subcommands to the output directory. `command` must be built.
pub(super) fn write(args: &ManArgs, command: &Command) -> Result<AppExitCode, AppError> {
    durable::create_dir_all(&args.dir, durable::EXECUTABLE_MODE)?;
    let mut names = Vec::new();
    collect_page_names("quorate", command, &mut names);
    write_pages("quorate", command, &names, &args.dir)?;
    Ok(AppExitCode::Done)
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help")
}

fn collect_page_names(name: &str, command: &Command, names: &mut Vec<String>) {
    names.push(name.to_owned());
    for verb in visible_subcommands(command) {
        collect_page_names(&format!("{name}-{}", verb.get_name()), verb, names);
    }
}

/// Writes the page of a command, and then the pages of its subcommands.
fn write_pages(name: &str, command: &Command, names: &[String], dir: &Path) -> Result<(), AppError> {
    let text = render(name, command, names).map_err(output::OutputError)?;
    durable::write_file(&dir.join(format!("{name}.1")), &text, PAGE_MODE)?;
    for verb in visible_subcommands(command) {
        write_pages(&format!("{name}-{}", verb.get_name()), verb, names, dir)?;
    }
    Ok(())
}

fn render(name: &str, command: &Command, names: &[String]) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    // Write a custom page header below, with a short title, because the page names are long.
    let man = Man::new(command.clone().name(name.to_owned()));
    let version = concat!("quorate ", env!("CARGO_PKG_VERSION"));
    Roff::new().control("TH", [name, "1", "", version, "quorate"]).to_writer(&mut text)?;
    man.render_name_section(&mut text)?;
    let mut synopsis = Roff::new();
    synopsis.control("SH", ["SYNOPSIS"]);
    let usage = command.clone().render_usage().to_string();
    for line in usage.trim_start_matches("Usage:").lines().map(str::trim).filter(|line| !line.is_empty()) {
        synopsis.text([bold(line)]);
    }
    synopsis.to_writer(&mut text)?;
    man.render_description_section(&mut text)?;
    if command.get_arguments().any(|arg| !arg.is_hide_set()) {
        man.render_options_section(&mut text)?;
    }
    if visible_subcommands(command).next().is_some() {
        man.render_subcommands_section(&mut text)?;
    }
    let mut rest = Roff::new();
    if let Some(examples) = command.get_after_long_help().or_else(|| command.get_after_help()).map(ToString::to_string)
    {
        rest.control("SH", ["EXAMPLES"]).control("nf", []);
        for line in examples.lines().filter(|line| *line != "Examples:") {
            rest.text([roman(line.trim_end())]);
        }
        rest.control("fi", []);
    }
    for (title, rows) in [("EXIT STATUS", EXIT_STATUS.as_slice()), ("FILES", FILES.as_slice())] {
        rest.control("SH", [title]);
        for (word, meaning) in rows {
            rest.control("TP", []).text([bold(*word)]).text([roman(*meaning)]);
        }
    }
    rest.control("SH", ["SEE ALSO"]);
    rest.text([roman(see_also(name, names).join(", "))]);
    rest.to_writer(&mut text)?;
    Ok(text)
}

/// Returns the pages to list under SEE ALSO: the parent, the subcommands, the siblings and `etcdctl(1)`.
fn see_also(name: &str, names: &[String]) -> Vec<String> {
    let parent = |page: &str| -> Option<String> {
        names.iter().filter(|other| page.starts_with(&format!("{other}-"))).max_by_key(|other| other.len()).cloned()
    };
    let above = parent(name);
    let is_near = |other: &&String| {
        let of_other = parent(other);
        Some(*other) == above.as_ref() || of_other.as_deref() == Some(name) || (of_other == above && above.is_some())
    };
    let mut pages: Vec<String> =
        names.iter().filter(|other| *other != name).filter(is_near).map(|page| format!("{page}(1)")).collect();
    pages.push("etcdctl(1)".into());
    pages
}
