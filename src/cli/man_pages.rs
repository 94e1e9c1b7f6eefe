//! Implements the hidden command `quorate man`, which generates manual pages from the clap definitions.

use std::path::PathBuf;

use clap::Command;
use clap_mangen::Man;
use quorate_base::durable;
use quorate_base::error::{AppError, AppExitCode, diagnostic};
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

const FILES: [(&str, &str); 5] = [
    ("/etc/quorate/config.yaml", "The configuration file. /etc/quorate/config.yaml.d/*.yaml is read after it."),
    (
        "/etc/default/quorate-server, /etc/sysconfig/quorate-server, /etc/quorate/server.env",
        "The service's environment files, which override the configuration file. Commands read them too.",
    ),
    ("/var/lib/quorate", "The data directory. To change it, set data-dir."),
    (
        "/var/lib/quorate-clients",
        "The client certificates for applications. To change the location, set directory in client-certificates.",
    ),
    ("/var/lib/quorate/server/db/snapshots", "The snapshot directory. To change it, set etcd-snapshot-dir."),
];

/// Two commands would share a manual page.
#[derive(Debug, thiserror::Error)]
#[error("two commands have the manual page {0}")]
struct DuplicatePage(String);

diagnostic!(DuplicatePage => InternalError("report this bug"));

/// The manual page of one command.
struct Page<'a> {
    name: String,
    /// The name of the parent command's page.
    parent: Option<String>,
    command: &'a Command,
}

/// Writes the pages for `command` and all its subcommands to the output directory. `command` must be built.
pub(super) fn write(args: &ManArgs, command: &Command) -> Result<AppExitCode, AppError> {
    let mut pages = Vec::new();
    collect_pages(Page { name: "quorate".into(), parent: None, command }, &mut pages)?;

    durable::create_dir_all(&args.dir, durable::EXECUTABLE_MODE)?;
    for page in &pages {
        let text = render(page, &pages).map_err(output::OutputError)?;
        durable::write_file(&args.dir.join(format!("{}.1", page.name)), &text, PAGE_MODE)?;
    }
    Ok(AppExitCode::Done)
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help")
}

/// Adds `page` to `pages`, followed by the pages of its subcommands.
fn collect_pages<'a>(page: Page<'a>, pages: &mut Vec<Page<'a>>) -> Result<(), DuplicatePage> {
    if pages.iter().any(|other| other.name == page.name) {
        return Err(DuplicatePage(page.name));
    }

    let parent = page.name.clone();
    let verbs = visible_subcommands(page.command);
    pages.push(page);

    for command in verbs {
        collect_pages(Page { name: page_name(&parent, command), parent: Some(parent.clone()), command }, pages)?;
    }
    Ok(())
}

fn page_name(parent: &str, command: &Command) -> String {
    // RKE1's `etcd snapshot-save` would otherwise have the same name as `etcd-snapshot save`.
    let prefix = if parent == "quorate-etcd" { "quorate-rke-etcd" } else { parent };
    format!("{prefix}-{}", command.get_name())
}

fn render(page: &Page<'_>, pages: &[Page<'_>]) -> std::io::Result<Vec<u8>> {
    let Page { name, command, .. } = page;
    let mut text = Vec::new();

    // Write a custom page header below, with a short title, because the page names are long.
    let man = Man::new((*command).clone().name(name.clone()).display_name(name.clone()));
    let version = concat!("quorate ", env!("CARGO_PKG_VERSION"));
    Roff::new().control("TH", [name.as_str(), "1", "", version, "quorate"]).to_writer(&mut text)?;
    man.render_name_section(&mut text)?;

    let mut synopsis = Roff::new();
    synopsis.control("SH", ["SYNOPSIS"]);
    let usage = (*command).clone().render_usage().to_string();
    for line in usage.trim_start_matches("Usage:").lines().map(str::trim).filter(|line| !line.is_empty()) {
        synopsis.text([bold(line)]);
    }
    synopsis.to_writer(&mut text)?;

    man.render_description_section(&mut text)?;
    if command.get_arguments().any(|arg| !arg.is_hide_set()) {
        man.render_options_section(&mut text)?;
    }

    let mut rest = Roff::new();
    if visible_subcommands(command).next().is_some() {
        rest.control("SH", ["SUBCOMMANDS"]);
    }
    for verb in visible_subcommands(command) {
        let about = verb.get_about().map_or_default(ToString::to_string);
        rest.control("TP", []).text([roman(format!("{}(1)", page_name(name, verb)))]).text([roman(about)]);
    }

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
    rest.text([roman(see_also(page, pages).join(", "))]);
    rest.to_writer(&mut text)?;
    Ok(text)
}

/// Returns the pages to list under SEE ALSO: the parent, the subcommands, the siblings and `etcdctl(1)`.
fn see_also(page: &Page<'_>, pages: &[Page<'_>]) -> Vec<String> {
    let is_near = |other: &&Page<'_>| {
        let is_parent = page.parent.as_ref() == Some(&other.name);
        let is_child = other.parent.as_ref() == Some(&page.name);
        is_parent || is_child || (other.parent == page.parent && other.name != page.name)
    };

    let near = pages.iter().filter(is_near).map(|other| format!("{}(1)", other.name));
    near.chain(["etcdctl(1)".into()]).collect()
}
